//! Selects the members that the node and tag filters of a query apply to.
//!
//! The selection runs without yielding, because a query is accepted or rejected in one call. Its
//! work is therefore capped: a pattern is matched once per distinct tag value, and must be small if
//! those values are large.

use std::borrow::{Borrow, Cow};
use std::collections::{HashMap, HashSet};

use crate::model::NodeName;
use crate::model::{ClusterError, Member, QueryKind, QueryParams};
use crate::util::go_regex::{Anchoring, RegexCompiler, RegexError};

/// Maximum size of the tags that the filters of a query search, summed over filters and members, in
/// bytes. This allows one filter on 16,384 members with the largest tags.
const SEARCHED_TAG_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Returns the `members` that a query applies to.
///
/// If the query lists node names, the member must be one of them. In addition, each tag pattern
/// must match the corresponding tag's value: any part of it for a query, and all of it for a
/// request. A missing tag is treated as empty.
///
/// # Errors
///
/// Returns [`ClusterError::InvalidFilter`] if a regular expression is invalid, or if the filters
/// are too large for the members' tags.
pub fn matching_members<M: Borrow<Member>>(
    kind: QueryKind,
    params: &QueryParams,
    members: impl IntoIterator<Item = M>,
) -> Result<Vec<M>, ClusterError> {
    let names: HashSet<&str> = params.filter_nodes.iter().map(|name| &**name).collect();
    let is_named = |member: &M| names.is_empty() || names.contains(&*M::borrow(member).info.name);
    let mut members: Vec<M> = members.into_iter().filter(is_named).collect();

    let mut compiler = RegexCompiler::new(params.filter_tags.len());
    let anchoring = if kind.anchors_patterns() {
        Anchoring::Both
    } else {
        Anchoring::None
    };

    let mut searched_bytes = 0;
    for (tag, pattern) in &params.filter_tags {
        searched_bytes += members
            .iter()
            .map(|member| M::borrow(member).info.tags.encoded().len())
            .sum::<usize>();
        if searched_bytes > SEARCHED_TAG_BYTES_MAX {
            let reason = "too many tag filters for a cluster of this size; use fewer";
            return Err(ClusterError::InvalidFilter(reason.to_owned()));
        }

        let values: Vec<&str> = members
            .iter()
            .map(|member| M::borrow(member).info.tags.get(tag).unwrap_or_default())
            .collect();
        let mut distinct_values: HashSet<&str> = values.iter().copied().collect();
        let value_bytes: usize = distinct_values.iter().map(|value| value.len()).sum();
        let input_bytes = value_bytes * params.filter_tags.len();
        let regex = compiler
            .compile(pattern, anchoring, input_bytes)
            .map_err(|error| ClusterError::InvalidFilter(error.to_string()))?;

        distinct_values.retain(|value| regex.is_match(value));
        let is_match: Vec<bool> = values
            .iter()
            .map(|value| distinct_values.contains(value))
            .collect();
        members = members
            .into_iter()
            .zip(is_match)
            .filter(|(_, is_match)| *is_match)
            .map(|(member, _)| member)
            .collect();
    }
    Ok(members)
}

/// The tag filters as they are sent. Receivers search a value for the pattern, so a request anchors
/// it explicitly.
pub(crate) fn encoded_tag_filters(
    kind: QueryKind,
    params: &QueryParams,
) -> impl Iterator<Item = (&str, Cow<'_, str>)> {
    params.filter_tags.iter().map(move |(tag, pattern)| {
        let pattern = if kind.anchors_patterns() {
            Cow::Owned(format!("^(?:{pattern})$"))
        } else {
            Cow::Borrowed(&**pattern)
        };
        (&**tag, pattern)
    })
}

/// Checks that the `members` can evaluate the tag filters of a query. A receiver ignores a query
/// whose filters it cannot compile, so without this check, the query would seem to match no node.
///
/// # Errors
///
/// Fails if a regular expression is invalid, or exceeds the limits at the member with the longest
/// value.
pub(crate) fn check_tag_filters(
    kind: QueryKind,
    params: &QueryParams,
    members: &[Member],
) -> Result<(), RegexError> {
    let filters = params.filter_tags.iter();
    let mut longest_values: HashMap<&str, usize> = filters.map(|(tag, _)| (&**tag, 0)).collect();
    for (tag, value) in members.iter().flat_map(|member| member.info.tags.iter()) {
        if let Some(longest) = longest_values.get_mut(tag) {
            *longest = value.len().max(*longest);
        }
    }

    // At a receiver, the node filter takes a share of the limits too.
    let mut filter_count = params.filter_tags.len();
    if !params.filter_nodes.is_empty() {
        filter_count += 1;
    }

    let mut compiler = RegexCompiler::new(filter_count);
    for (tag, pattern) in encoded_tag_filters(kind, params) {
        let input_bytes = longest_values.get(tag).unwrap_or(&0) * filter_count;
        compiler.compile(&pattern, Anchoring::None, input_bytes)?;
    }
    Ok(())
}

/// Returns the nodes that get an outcome of `params`, sorted by name: the matching members of any
/// status, and the names in the node filter that are not members. A rollout that silently skips any
/// of them is incomplete.
///
/// # Errors
///
/// Returns [`ClusterError::InvalidFilter`] or [`ClusterError::NoMatchingMember`].
pub(crate) fn select_targets<M: Borrow<Member>>(
    kind: QueryKind,
    params: &QueryParams,
    members: impl Iterator<Item = M>,
) -> Result<Vec<NodeName>, ClusterError> {
    let mut unknown_names: HashSet<&str> = params.filter_nodes.iter().map(|name| &**name).collect();
    let mut candidates = Vec::new();
    for member in members {
        let is_named = unknown_names.remove(M::borrow(&member).name());
        if is_named || params.filter_nodes.is_empty() {
            candidates.push(member);
        }
    }

    let matching = matching_members(kind, params, candidates)?;
    let names = matching
        .iter()
        .map(|member| M::borrow(member).info.name.clone());
    let mut targets: Vec<NodeName> = names
        .chain(unknown_names.into_iter().map(NodeName::from))
        .collect();
    if targets.is_empty() {
        return Err(ClusterError::NoMatchingMember);
    }
    targets.sort_unstable();
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns members whose tag `t` is the result of `value_for` their index.
    fn new_members(count: usize, value_for: impl Fn(usize) -> String) -> Vec<Member> {
        let new_member = |index: usize| {
            let member = Member::alive(index.to_string(), ([10, 0, 0, 1], 7946));
            member.with_tags([("t", value_for(index))].into())
        };
        (0..count).map(new_member).collect()
    }

    fn select(members: &[Member], nodes: &[&str], patterns: &[&str]) -> Option<Vec<String>> {
        let request = QueryParams {
            filter_nodes: nodes.iter().map(|name| (*name).into()).collect(),
            filter_tags: patterns
                .iter()
                .map(|pattern| ("t".into(), (*pattern).into()))
                .collect(),
            ..QueryParams::default()
        };
        let selected = matching_members(QueryKind::Query, &request, members).ok()?;
        Some(
            selected
                .iter()
                .map(|member| member.info.name.to_string())
                .collect(),
        )
    }

    #[test]
    fn members_must_match_all_filters() {
        let members = new_members(6, |index| format!("site-{}", index % 3));
        assert_eq!(select(&members, &[], &[]).unwrap().len(), 6);
        assert_eq!(
            select(&members, &[], &["[01]", "[12]"]).unwrap(),
            ["1", "4"]
        );
        assert_eq!(select(&members, &["2", "4"], &["e-1"]).unwrap(), ["4"]);
        assert_eq!(select(&members, &[], &["("]), None);
    }

    #[test]
    fn request_matches_whole_values_at_sender_and_receiver() {
        let roles = ["db", "frontend", "redis", "web", "webhook"];
        let members = new_members(roles.len(), |index| roles[index].to_owned());
        for (pattern, expected) in [("db*", &["0"][..]), ("db|web", &["0", "3"]), ("e", &[])] {
            let request = QueryParams {
                filter_tags: vec![("t".into(), pattern.into())],
                ..QueryParams::default()
            };
            let selected = matching_members(QueryKind::GroupRequest, &request, &members).unwrap();
            assert_eq!(
                Vec::from_iter(selected.iter().map(|member| member.name())),
                expected
            );
            let (_, encoded) = encoded_tag_filters(QueryKind::GroupRequest, &request)
                .next()
                .unwrap();
            assert_eq!(select(&members, &[], &[&encoded]).unwrap(), expected);
        }
    }

    #[test]
    fn work_on_largest_tags_of_many_members_is_capped() {
        let equal = new_members(2000, |_| "a".repeat(500));
        assert_eq!(select(&equal, &[], &["a{400}"]).unwrap().len(), 2000);
        assert_eq!(select(&equal, &[], &["a"; 9]), None);
        let distinct = new_members(2000, |index| format!("{index:a>500}"));
        assert_eq!(select(&distinct, &[], &["a{400}"]), None);
    }
}
