//! Query filters, which select the nodes that answer.
//!
//! Filters come from the network, and without encryption from any machine, so all filters of a query share a [`Budget`].
//! This node does not answer a query that exceeds it or has an invalid filter. It still rebroadcasts the query, because
//! other nodes may accept it.

use std::collections::HashSet;

use log::warn;

use crate::model::{Member, Tags};
use crate::serf::message::{DecodeError, Filter, TagFilter};
use crate::util::expression::{Anchors, Budget, Expression, ExpressionError, Matcher, OverBudget};
use crate::util::lossless;

/// Cost of checking a member, and of each of its tags.
const STEPS_PER_LOOK: usize = 2;

/// Evaluates query filters, and counts their cost and failures.
#[derive(Debug, Default)]
pub(crate) struct QueryFilters {
    /// Queries that were not answered because of their filters.
    pub(crate) refused: u64,
    /// Work done for them, in steps.
    pub(crate) steps: u64,
}

/// Why a filter rejects all nodes.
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
    /// Whether a node passes all filters of a query that it has received.
    pub(crate) fn let_through(&mut self, filters: &[&[u8]], node: &Member) -> bool {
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

/// Evaluates one filter after the other, each for all nodes, and stops when no node is left.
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
        budget.charge_steps(STEPS_PER_LOOK * through.len() + filter.len())?;
        match Filter::decode(filter)? {
            Filter::Nodes(names) => match through[..] {
                // Usually this node is the only one.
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
                    budget.charge_steps(STEPS_PER_LOOK * tags.len())?;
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
