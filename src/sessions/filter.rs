//! Member filters: by name, status and tags as in the `members-filtered` RPC command, plus the extra conditions used
//! by the HTTP API.
//!
//! The regular expressions are untrusted input, so each request gets a [`Budget`] that bounds the work spent on
//! compiling and matching them.

use crate::cluster::Cluster;
use crate::model::Member;
use crate::model::agent_error::INVALID_REGEX;
use crate::util::expression::{Anchors, Budget, Expression, ExpressionError, Matcher, OverBudget};
use crate::wire::rpc::MembersFilteredRequest;

/// The number of steps charged to the [`Budget`] for each tag that a tag lookup has to scan.
const BUDGET_STEPS_PER_TAG: usize = 2;

/// The reason a filter was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FilterError {
    /// A regular expression is invalid or too large. Clients match on the message prefix.
    #[error("{INVALID_REGEX}: {0}")]
    Compile(#[from] ExpressionError),
    /// Matching these regular expressions against all members exceeded the budget.
    #[error("Failed to filter members: {0}")]
    OverBudget(#[from] OverBudget),
}

/// A condition that a member must satisfy.
#[derive(Debug)]
enum Condition {
    /// The member's network coordinate is known.
    #[cfg(feature = "http")]
    HasCoordinate,
    /// The member has a [`service_port`] for this tag.
    #[cfg(feature = "http")]
    HasPort(Box<str>),
    /// The value of the named tag matches the expression. A missing tag counts as an empty value.
    Tag(Box<str>, Expression),
    /// The member's status, such as `alive`, matches the expression.
    Status(Expression),
    /// The member's name matches the expression.
    Name(Expression),
}

/// Returns the port of a service on `member`. `tag` is either the name of a tag that holds the port, or a literal
/// port number.
#[cfg(feature = "http")]
pub(crate) fn service_port(member: &Member, tag: &str) -> Option<u16> {
    member.tags.get(tag).unwrap_or(tag).parse().ok()
}

/// Selects the members that satisfy all conditions.
#[derive(Debug)]
pub(crate) struct MemberFilter {
    conditions: Vec<Condition>,
    matcher: Matcher,
    /// The work that remains for this request, shared by all conditions and members.
    budget: Budget,
}

impl MemberFilter {
    fn new(conditions: Vec<Condition>, budget: Budget) -> Self {
        Self {
            conditions,
            matcher: Matcher::default(),
            budget,
        }
    }

    /// Compiles the filters of a request. Each pattern is anchored, so it must match the whole value.
    pub(crate) fn compile(request: &MembersFilteredRequest<'_>) -> Result<Self, FilterError> {
        let mut budget = Budget::for_request();
        let mut compile = |pattern| Expression::compile(pattern, Anchors::Both, &mut budget);
        let mut conditions = Vec::new();
        for (tag, pattern) in request.tags.iter() {
            conditions.push(Condition::Tag((**tag).into(), compile(pattern)?));
        }
        // An empty tag pattern matches an empty or missing tag, whereas an empty status or name pattern matches anything.
        if !request.status.is_empty() {
            conditions.push(Condition::Status(compile(&request.status)?));
        }
        if !request.name.is_empty() {
            conditions.push(Condition::Name(compile(&request.name)?));
        }
        Ok(Self::new(conditions, budget))
    }

    /// Selects members whose coordinate is known.
    #[cfg(feature = "http")]
    pub(crate) fn with_coordinate() -> Self {
        Self::new(vec![Condition::HasCoordinate], Budget::for_request())
    }

    /// Additionally requires members to have a [`service_port`] for `tag`.
    #[cfg(feature = "http")]
    pub(crate) fn require_port(mut self, tag: &str) -> Self {
        // Check the cheapest condition first.
        self.conditions.insert(0, Condition::HasPort(tag.into()));
        self
    }

    /// Returns whether `member` satisfies all conditions. The work is deducted from the filter's budget, and the
    /// call fails once the budget is exhausted.
    #[cfg_attr(not(feature = "http"), expect(unused_variables))]
    pub(crate) fn matches(
        &mut self,
        cluster: &dyn Cluster,
        member: &Member,
    ) -> Result<bool, OverBudget> {
        for condition in &self.conditions {
            let (text, pattern) = match condition {
                #[cfg(feature = "http")]
                Condition::HasCoordinate if cluster.coordinate(&member.name).is_some() => continue,
                #[cfg(feature = "http")]
                Condition::HasPort(tag) if service_port(member, tag).is_some() => continue,
                #[cfg(feature = "http")]
                Condition::HasCoordinate | Condition::HasPort(_) => return Ok(false),
                Condition::Tag(tag, pattern) => {
                    let steps = BUDGET_STEPS_PER_TAG * (1 + member.tags.len());
                    self.budget.charge_steps(steps)?;
                    (member.tags.get(tag).unwrap_or_default(), pattern)
                }
                Condition::Status(pattern) => (member.status.as_str(), pattern),
                Condition::Name(pattern) => (&*member.name, pattern),
            };
            if !self.matcher.matches(pattern, text, &mut self.budget)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests;
