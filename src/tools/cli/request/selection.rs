//! Asks the agent which members the filters of a request select.

use std::collections::HashSet;

use super::plan::{Policy, arrange};
use super::roster::Roster;
use super::targets::Target;
use crate::client::RpcClient;
use crate::model::{Member, QueryParams};
use crate::tools::cli::Result;
use crate::tools::cli::error::invalid_flag_value_error;
use crate::tools::cli::tag_filters::Exclusions;

pub(super) struct Selection {
    /// In the order of their batches. This is empty only if the negated filters leave out all
    /// members that the others select.
    pub(super) targets: Vec<Target>,
    /// How many members only the negated filters leave out.
    pub(super) excluded_count: usize,
    /// The member list that the negated filters were applied to.
    pub(super) roster: Roster,
}

impl Selection {
    pub(super) fn fetch(
        client: &RpcClient,
        request: &QueryParams,
        exclusions: &Exclusions,
        policy: Option<&Policy>,
    ) -> Result<Self> {
        let names = client.query_targets(request).wait()?;
        let mut roster = Roster::default();
        roster.refresh(client)?;

        let named = HashSet::<&String>::from_iter(&request.filter_nodes);
        let group_tag = policy.and_then(|policy| policy.group_tag.as_deref());
        // A typo would otherwise put all zones into one group.
        if group_tag.is_some_and(|tag| !roster.has_tag(tag)) {
            return Err(invalid_flag_value_error("by")("no member has this tag"));
        }
        let mut targets = Vec::new();
        let mut excluded_count = 0;
        for name in names {
            let member = roster.get(&name);
            if member.is_some_and(|member| exclusions.excludes(member)) {
                excluded_count += 1;
                continue;
            }
            let mut target = Target::new(name, member.map(Member::status));
            target.is_unknown = member.is_none() && named.contains(&target.name);
            let group = member
                .zip(group_tag)
                .and_then(|(member, tag)| member.tag(tag));
            target.group = group.map(str::to_owned);
            targets.push(target);
        }
        arrange(&mut targets, &request.filter_nodes, policy);
        Ok(Self {
            targets,
            excluded_count,
            roster,
        })
    }

    /// The values of `-node` that name no member.
    pub(super) fn unknown_nodes(&self) -> Vec<String> {
        let unknown = self.targets.iter().filter(|target| target.is_unknown);
        Vec::from_iter(unknown.map(|target| target.name.clone()))
    }
}
