//! Evaluates query filters, which select the nodes that respond to a query by name or by tag.
//!
//! Filters are untrusted input and may contain expensive regular expressions. All filters of a query therefore share
//! one [`RegexBudget`], which counts work in abstract *steps*. This node does not respond to a query that exceeds the
//! budget or has an invalid filter. The query is still rebroadcast, because other nodes may accept it.

use std::collections::HashSet;

use log::warn;

use crate::model::{Member, Tags};
use crate::serf::message::{DecodeError, DecodedFilter, TagFilter};
use crate::util::go_regex::{
    Anchoring, BudgetExceeded, GoRegex, RegexBudget, RegexError, RegexMatcher,
};
use crate::util::lossless;

/// Steps deducted from the budget for each member that is checked, and for each tag that is searched.
const STEPS_PER_MEMBER: usize = 2;

/// Evaluates query filters, and counts their cost and failures.
#[derive(Debug, Default)]
pub(crate) struct FilterEvaluator {
    /// Number of queries that were ignored because their filters were invalid or over budget.
    pub(crate) rejected_count: u64,
    /// Total cost of evaluating filters, in steps.
    pub(crate) total_steps: u64,
}

/// Why a filter could not be evaluated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FilterError {
    #[error("failed to decode query filter: {0}")]
    Decode(#[from] DecodeError),
    /// The regular expression is invalid. It can be of any length, so the message quotes only the relevant part.
    #[error("failed to compile filter regex: {0}")]
    Compile(#[from] RegexError),
    #[error("failed to match filter regex: {0}")]
    BudgetExceeded(#[from] BudgetExceeded),
}

impl FilterEvaluator {
    /// Whether a node matches all filters of a received query. A filter that cannot be evaluated is logged, and
    /// counts as a mismatch.
    pub(crate) fn matches_all_filters(&mut self, filters: &[&[u8]], node: &Member) -> bool {
        let match_count = self.count_matching(filters, std::iter::once(node));
        match_count.map_or_else(
            |error| {
                self.rejected_count += 1;
                warn!("serf: {error}");
                false
            },
            |match_count| match_count > 0,
        )
    }

    /// Counts the nodes that match all of the encoded `filters`, within the budget of one query.
    pub(crate) fn count_matching<'m>(
        &mut self,
        filters: &[&[u8]],
        nodes: impl Iterator<Item = &'m Member>,
    ) -> Result<usize, FilterError> {
        let mut budget = RegexBudget::for_query();
        let match_count = apply_filters(filters, nodes.collect(), &mut budget);
        self.total_steps += budget.charged_steps();
        match_count
    }
}

/// Applies each filter in turn to the remaining candidates, and returns how many are left. Stops early when none is
/// left.
fn apply_filters(
    filters: &[&[u8]],
    mut candidates: Vec<&Member>,
    budget: &mut RegexBudget,
) -> Result<usize, FilterError> {
    let mut matcher = RegexMatcher::default();
    for filter in filters {
        if candidates.is_empty() {
            break;
        }
        budget.charge_steps(STEPS_PER_MEMBER * candidates.len() + filter.len())?;
        match DecodedFilter::decode(filter)? {
            DecodedFilter::Nodes(names) => match candidates[..] {
                // Fast path for the common case of checking only the local node, which needs no hash set.
                [node] if !names.contains(&&*lossless::to_bytes(&node.name)) => candidates.clear(),
                [_] => {}
                _ => {
                    let names: HashSet<&[u8]> = names.into_iter().collect();
                    candidates.retain(|node| names.contains(&*lossless::to_bytes(&node.name)));
                }
            },
            DecodedFilter::Tag(TagFilter { tag, expression }) => {
                let expression = GoRegex::compile(&expression, Anchoring::None, budget)?;
                let mut matches = |tags: &Tags| {
                    budget.charge_steps(STEPS_PER_MEMBER * tags.len())?;
                    let value = tags.get(&tag).unwrap_or_default();
                    matcher.matches(&expression, value, budget)
                };
                let mut matching_nodes = Vec::new();
                for node in candidates {
                    if matches(&node.tags)? {
                        matching_nodes.push(node);
                    }
                }
                candidates = matching_nodes;
            }
        }
    }
    Ok(candidates.len())
}
