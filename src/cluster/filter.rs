//! Evaluates the node and tag filters of a query against members, for custom backends that respond on behalf of
//! their members.
//!
//! Filters come from clients, so compiling and matching their regular expressions share one work budget.

#[cfg(feature = "serf")]
use std::{borrow::Borrow, collections::BTreeSet};

#[cfg(feature = "serf")]
use crate::model::NodeName;
use crate::model::{ClusterError, Member, QueryRequest};
use crate::util::go_regex::{Anchoring, GoRegex, RegexBudget, RegexError, RegexMatcher};

/// Determines which members a query applies to.
///
/// If the query lists node names, the member must be one of them. In addition, each tag pattern must match a
/// substring of the corresponding tag's value. A missing tag is treated as empty.
#[derive(Debug)]
pub struct QueryFilter<'a> {
    /// The nodes that the query is limited to, or empty for all nodes.
    node_names: &'a [String],
    /// Pairs of tag name and the regex that the tag's value must match.
    tag_regexes: Vec<(&'a str, GoRegex)>,
    matcher: RegexMatcher,
    /// The work that remains for all calls to `matches` together.
    budget: RegexBudget,
}

impl<'a> QueryFilter<'a> {
    /// Compiles a query's filters.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::InvalidFilter`] if a regular expression is invalid or too large.
    pub fn new(request: &'a QueryRequest) -> Result<Self, ClusterError> {
        let mut budget = RegexBudget::for_request();
        let tag_regexes = request.filter_tags.iter().map(|(tag, pattern)| {
            let regex = GoRegex::compile(pattern, Anchoring::None, &mut budget);
            Ok::<_, RegexError>((&**tag, regex?))
        });
        let tag_regexes: Result<_, _> = tag_regexes.collect();
        Ok(Self {
            node_names: &request.filter_nodes,
            tag_regexes: tag_regexes.map_err(invalid_filter_error)?,
            matcher: RegexMatcher::default(),
            budget,
        })
    }

    /// Whether the query applies to `member`.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::InvalidFilter`] if matching exceeds the filter's budget, which is about 10 ms for all
    /// members together.
    pub fn matches(&mut self, member: &Member) -> Result<bool, ClusterError> {
        let Self {
            node_names,
            tag_regexes,
            matcher,
            budget,
        } = self;
        // One step for the member, and one for each name that it is compared with.
        budget
            .charge_steps(1 + node_names.len())
            .map_err(invalid_filter_error)?;
        if !node_names.is_empty() && !node_names.iter().any(|name| **name == *member.name) {
            return Ok(false);
        }
        for (tag, regex) in tag_regexes {
            let tag_value = member.tags.get(tag).unwrap_or_default();
            let is_match = matcher.matches(regex, tag_value, budget);
            if !is_match.map_err(invalid_filter_error)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the nodes that get an outcome of `request`, sorted by name: the matching members of any status, and the
/// names in the node filter that are not members. A rollout that silently skips any of them is incomplete.
///
/// # Errors
///
/// Returns [`ClusterError::InvalidFilter`] or [`ClusterError::NoMatchingMember`].
#[cfg(feature = "serf")]
pub(crate) fn select_targets(
    request: &QueryRequest,
    members: impl Iterator<Item = impl Borrow<Member>>,
) -> Result<Vec<NodeName>, ClusterError> {
    let mut filter = QueryFilter::new(request)?;
    let named_nodes = request.filter_nodes.iter();
    let mut targets: BTreeSet<NodeName> = named_nodes.map(|name| NodeName::from(&**name)).collect();
    for member in members {
        let member = member.borrow();
        if filter.matches(member)? {
            targets.insert(member.name.clone());
        } else {
            targets.remove(&member.name);
        }
    }
    if targets.is_empty() {
        return Err(ClusterError::NoMatchingMember);
    }
    Ok(targets.into_iter().collect())
}

fn invalid_filter_error(error: impl ToString) -> ClusterError {
    ClusterError::InvalidFilter(error.to_string())
}
