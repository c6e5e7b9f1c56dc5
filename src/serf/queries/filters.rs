//! Query filters, which select the nodes that respond.
//!
//! Filters are untrusted input, so all filters of a query share one [`Budget`]. This node does not respond to a query that
//! exceeds the budget or has an invalid filter. The query is still rebroadcast, because other nodes may accept it.

use std::collections::HashSet;

use log::warn;

use crate::model::{Member, Tags};
use crate::serf::message::{DecodeError, Filter, TagFilter};
use crate::util::expression::{Anchors, Budget, Expression, ExpressionError, Matcher, OverBudget};
use crate::util::lossless;

/// Cost of checking a member, and of each of its tags.
const STEPS_PER_CHECK: usize = 2;

/// Evaluates query filters, and counts their cost and failures.
#[derive(Debug, Default)]
pub(crate) struct QueryFilters {
    /// Number of queries that were ignored because their filters were invalid or over budget.
    pub(crate) refused: u64,
    /// Total cost of evaluating filters, in steps.
    pub(crate) steps: u64,
}

/// Why a filter could not be evaluated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FilterError {
    #[error("failed to decode query filter: {0}")]
    Decode(#[from] DecodeError),
    /// The expression can be of any length; the error quotes only the relevant part.
    #[error("failed to compile filter regex: {0}")]
    Compile(#[from] ExpressionError),
    #[error("failed to match filter regex: {0}")]
    OverBudget(#[from] OverBudget),
}

impl QueryFilters {
    /// Whether a node matches all filters of a received query.
    pub(crate) fn matches_all_filters(&mut self, filters: &[&[u8]], node: &Member) -> bool {
        let count = self.count(filters, std::iter::once(node));
        count.map_or_else(
            |error| {
                self.refused += 1;
                warn!("serf: {error}");
                false
            },
            |count| count > 0,
        )
    }

    /// Number of these nodes that pass all filters.
    pub(crate) fn count<'m>(
        &mut self,
        filters: &[&[u8]],
        nodes: impl Iterator<Item = &'m Member>,
    ) -> Result<usize, FilterError> {
        let mut budget = Budget::query();
        let count = count(filters, nodes.collect(), &mut budget);
        self.steps += budget.steps();
        count
    }
}

/// Applies each filter in turn to the remaining nodes, and stops early when no node is left.
fn count(
    filters: &[&[u8]],
    mut through: Vec<&Member>,
    budget: &mut Budget,
) -> Result<usize, FilterError> {
    let mut matcher = Matcher::default();
    for filter in filters {
        if through.is_empty() {
            break;
        }
        budget.charge_steps(STEPS_PER_CHECK * through.len() + filter.len())?;
        match Filter::decode(filter)? {
            Filter::Nodes(names) => match through[..] {
                // Fast path for the common case of checking only the local node.
                [node] if !names.contains(&&*lossless::to_bytes(&node.name)) => through.clear(),
                [_] => {}
                _ => {
                    let names: HashSet<&[u8]> = names.into_iter().collect();
                    through.retain(|node| names.contains(&*lossless::to_bytes(&node.name)));
                }
            },
            Filter::Tag(TagFilter { tag, expression }) => {
                let expression = Expression::compile(&expression, Anchors::None, budget)?;
                let mut matches = |tags: &Tags| {
                    budget.charge_steps(STEPS_PER_CHECK * tags.len())?;
                    let value = tags.get(&tag).unwrap_or_default();
                    matcher.matches(&expression, value, budget)
                };
                let mut passed = Vec::new();
                for node in through {
                    if matches(&node.tags)? {
                        passed.push(node);
                    }
                }
                through = passed;
            }
        }
    }
    Ok(through.len())
}
