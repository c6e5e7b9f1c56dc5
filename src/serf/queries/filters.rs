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

/// Steps deducted from the budget for each member that a filter is applied to.
const STEPS_PER_MEMBER: usize = 2;
/// Steps deducted for each of a member's tags, because looking up a tag is a linear search.
const STEPS_PER_TAG: usize = 2;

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
    /// Whether `member` matches all filters of a received query. A filter that cannot be evaluated is logged, and
    /// counts as a mismatch.
    pub(crate) fn matches_all_filters(&mut self, filters: &[&[u8]], member: &Member) -> bool {
        let match_count = self.count_matching(filters, std::iter::once(member));
        match_count.map_or_else(
            |error| {
                self.rejected_count += 1;
                warn!("serf: {error}");
                false
            },
            |match_count| match_count > 0,
        )
    }

    /// Counts the members that match all of the encoded `filters`, within the budget of one query.
    pub(crate) fn count_matching<'m>(
        &mut self,
        filters: &[&[u8]],
        members: impl Iterator<Item = &'m Member>,
    ) -> Result<usize, FilterError> {
        let mut budget = RegexBudget::for_query();
        let match_count = apply_filters(filters, members.collect(), &mut budget);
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
                [member] if !names.contains(&&*lossless::to_bytes(&member.name)) => {
                    candidates.clear()
                }
                [_] => {}
                _ => {
                    let names: HashSet<&[u8]> = names.into_iter().collect();
                    candidates.retain(|member| names.contains(&*lossless::to_bytes(&member.name)));
                }
            },
            DecodedFilter::Tag(TagFilter {
                tag,
                pattern: expression,
            }) => {
                let regex = GoRegex::compile(&expression, Anchoring::None, budget)?;
                let mut matches_tag_filter = |tags: &Tags| {
                    budget.charge_steps(STEPS_PER_TAG * tags.len())?;
                    // As in Serf, a missing tag matches like an empty value.
                    let tag_value = tags.get(&tag).unwrap_or_default();
                    matcher.matches(&regex, tag_value, budget)
                };
                let mut matching_members = Vec::new();
                for member in candidates {
                    if matches_tag_filter(&member.tags)? {
                        matching_members.push(member);
                    }
                }
                candidates = matching_members;
            }
        }
    }
    Ok(candidates.len())
}
