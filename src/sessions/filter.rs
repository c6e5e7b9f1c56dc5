//! Member filters: by name, status and tags as in the `members-filtered` RPC command, plus the extra conditions used
//! by the HTTP API.
//!
//! The regular expressions are untrusted input, so each request gets a [`RegexBudget`] that bounds the work spent on
//! compiling and matching them.

use crate::cluster::Cluster;
use crate::model::Member;
use crate::model::agent_error::INVALID_REGEX_PREFIX;
use crate::util::go_regex::{
    Anchoring, BudgetExceeded, GoRegex, RegexBudget, RegexError, RegexMatcher,
};
use crate::wire::rpc::MembersFilteredRequest;

/// Cost of scanning one tag during a tag lookup, in the [`RegexBudget`]'s unit of work, the step.
const BUDGET_STEPS_PER_TAG: usize = 2;

/// The reason a filter was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MemberFilterError {
    /// A regular expression is invalid or too large. Clients match on the message prefix.
    #[error("{INVALID_REGEX_PREFIX}: {0}")]
    Compile(#[from] RegexError),
    /// Matching these regular expressions against all members exceeded the budget.
    #[error("Failed to filter members: {0}")]
    BudgetExceeded(#[from] BudgetExceeded),
}

/// A condition that a member must satisfy.
#[derive(Debug)]
enum FilterCondition {
    /// The member's network coordinate is known.
    #[cfg(feature = "http")]
    HasCoordinate,
    /// The member has a [`service_port`] for this tag.
    #[cfg(feature = "http")]
    HasPort(Box<str>),
    /// The value of the named tag matches the regex. A missing tag counts as an empty value.
    Tag(Box<str>, GoRegex),
    /// The member's status, such as `alive`, matches the regex.
    Status(GoRegex),
    /// The member's name matches the regex.
    Name(GoRegex),
}

/// Returns the port of a service on `member`. `tag_or_port` is either the name of a tag that holds the port, or a
/// literal port number.
#[cfg(feature = "http")]
pub(crate) fn service_port(member: &Member, tag_or_port: &str) -> Option<u16> {
    member
        .tags
        .get(tag_or_port)
        .unwrap_or(tag_or_port)
        .parse()
        .ok()
}

/// Selects the members that satisfy all conditions.
#[derive(Debug)]
pub(crate) struct MemberFilter {
    conditions: Vec<FilterCondition>,
    matcher: RegexMatcher,
    /// The work that remains for this request, shared by all conditions and members.
    budget: RegexBudget,
}

impl MemberFilter {
    fn new(conditions: Vec<FilterCondition>, budget: RegexBudget) -> Self {
        Self {
            conditions,
            matcher: RegexMatcher::default(),
            budget,
        }
    }

    /// Compiles the filters of a request. Each pattern is anchored, so it must match the whole value.
    pub(crate) fn compile(request: &MembersFilteredRequest<'_>) -> Result<Self, MemberFilterError> {
        let mut budget = RegexBudget::for_request();
        let mut compile_regex = |pattern| GoRegex::compile(pattern, Anchoring::Both, &mut budget);
        let mut conditions = Vec::new();
        for (tag, pattern) in request.tags.iter() {
            conditions.push(FilterCondition::Tag(
                (**tag).into(),
                compile_regex(pattern)?,
            ));
        }
        // An empty tag pattern matches an empty or missing tag, whereas an empty status or name pattern matches
        // anything.
        if !request.status.is_empty() {
            conditions.push(FilterCondition::Status(compile_regex(&request.status)?));
        }
        if !request.name.is_empty() {
            conditions.push(FilterCondition::Name(compile_regex(&request.name)?));
        }
        Ok(Self::new(conditions, budget))
    }

    /// Selects members whose coordinate is known.
    #[cfg(feature = "http")]
    pub(crate) fn with_coordinate() -> Self {
        Self::new(
            vec![FilterCondition::HasCoordinate],
            RegexBudget::for_request(),
        )
    }

    /// Additionally requires members to have a [`service_port`] for `tag`.
    #[cfg(feature = "http")]
    pub(crate) fn require_port(mut self, tag: &str) -> Self {
        // Check the cheapest condition first.
        self.conditions
            .insert(0, FilterCondition::HasPort(tag.into()));
        self
    }

    /// Returns whether `member` satisfies all conditions. The work is deducted from the filter's budget, and the
    /// call fails once the budget is exhausted.
    #[cfg_attr(not(feature = "http"), expect(unused_variables))]
    pub(crate) fn matches(
        &mut self,
        cluster: &dyn Cluster,
        member: &Member,
    ) -> Result<bool, BudgetExceeded> {
        for condition in &self.conditions {
            let (haystack, regex) = match condition {
                #[cfg(feature = "http")]
                FilterCondition::HasCoordinate if cluster.coordinate(&member.name).is_some() => {
                    continue;
                }
                #[cfg(feature = "http")]
                FilterCondition::HasPort(tag) if service_port(member, tag).is_some() => continue,
                #[cfg(feature = "http")]
                FilterCondition::HasCoordinate | FilterCondition::HasPort(_) => return Ok(false),
                FilterCondition::Tag(tag, regex) => {
                    let step_count = BUDGET_STEPS_PER_TAG * (1 + member.tags.len());
                    self.budget.charge_steps(step_count)?;
                    (member.tags.get(tag).unwrap_or_default(), regex)
                }
                FilterCondition::Status(regex) => (member.status.as_str(), regex),
                FilterCondition::Name(regex) => (&*member.name, regex),
            };
            if !self.matcher.matches(regex, haystack, &mut self.budget)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests;
