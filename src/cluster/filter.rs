//! Query filter evaluation, for custom backends that respond on behalf of their members.

use crate::model::{ClusterError, Member, QueryRequest};
use crate::util::expression::{Anchors, Budget, Expression, ExpressionError, Matcher};

/// Determines which members a query applies to.
///
/// If the query lists node names, the member must be one of them. In addition, each tag pattern must match a substring of the
/// corresponding tag's value. A missing tag is treated as empty.
///
/// ```
/// use serfling::cluster::QueryFilter;
/// use serfling::model::{Member, QueryRequest};
///
/// let mut request = QueryRequest::default();
/// request.filter_tags = vec![("site".into(), "^north".into())];
/// let north = Member::alive("a", [10, 0, 0, 1].into(), 7946).with_tags([("site", "north-2")].into());
/// let south = Member::alive("b", [10, 0, 0, 2].into(), 7946).with_tags([("site", "south")].into());
///
/// let mut filter = QueryFilter::new(&request)?;
/// assert!(filter.matches(&north)?);
/// assert!(!filter.matches(&south)?);
/// # Ok::<(), serfling::model::ClusterError>(())
/// ```
#[derive(Debug)]
pub struct QueryFilter<'a> {
    nodes: &'a [String],
    tags: Vec<(&'a str, Expression)>,
    matcher: Matcher,
    budget: Budget,
}

impl<'a> QueryFilter<'a> {
    /// Compiles a query's filters.
    ///
    /// # Errors
    /// Returns [`ClusterError::InvalidFilter`] if a regular expression is invalid or too large.
    pub fn new(request: &'a QueryRequest) -> Result<Self, ClusterError> {
        let mut budget = Budget::request();
        let tags = request.filter_tags.iter().map(|(tag, expression)| {
            let compiled = Expression::compile(expression, Anchors::None, &mut budget);
            Ok::<_, ExpressionError>((&**tag, compiled?))
        });
        let tags: Result<_, _> = tags.collect();
        Ok(Self {
            nodes: &request.filter_nodes,
            tags: tags.map_err(invalid)?,
            matcher: Matcher::default(),
            budget,
        })
    }

    /// Whether the query applies to `member`.
    ///
    /// # Errors
    /// Returns [`ClusterError::InvalidFilter`] if matching exceeds the filter's budget, which is about 10 ms for all members
    /// together.
    pub fn matches(&mut self, member: &Member) -> Result<bool, ClusterError> {
        let Self {
            nodes,
            tags,
            matcher,
            budget,
        } = self;
        budget.charge_steps(1 + nodes.len()).map_err(invalid)?;
        if !nodes.is_empty() && !nodes.iter().any(|name| **name == *member.name) {
            return Ok(false);
        }
        for (tag, expression) in tags {
            let value = member.tags.get(tag).unwrap_or_default();
            let matches = matcher.matches(expression, value, budget);
            if !matches.map_err(invalid)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn invalid(error: impl ToString) -> ClusterError {
    ClusterError::InvalidFilter(error.to_string())
}
