//! The command's copy of the member list.
//!
//! Fetching the list takes time in proportion to the cluster, so fetching it for each batch would
//! make a rollout quadratic. The copy is therefore refreshed only as often as keeps the fetches to
//! a small share of the time. In a small cluster, that is practically whenever it is used.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::client::RpcClient;
use crate::model::{Member, MemberStatus, NodeName};
use crate::tools::cli::Result;

/// A copy stays valid for this multiple of the time that its fetch took, up to `LIFETIME_MAX`.
/// Below that limit, fetches take at most 2% of the time.
const LIFETIME_FETCH_MULTIPLE: u32 = 50;
const LIFETIME_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Roster {
    members: HashMap<NodeName, Member>,
    expires_at: Option<Instant>,
    /// Increases with each fetch.
    generation: u64,
}

impl Roster {
    pub(crate) fn get(&self, name: &str) -> Option<&Member> {
        self.members.get(name)
    }

    /// Whether a member has left, or has been removed from the list.
    pub(crate) fn has_left(&self, name: &str) -> bool {
        self.get(name)
            .is_none_or(|member| member.status() == MemberStatus::Left)
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    pub(crate) const fn generation(&self) -> u64 {
        self.generation
    }

    /// Fetches the list if the copy has expired.
    pub(crate) fn refresh(&mut self, client: &RpcClient) -> Result {
        let started_at = Instant::now();
        if self.expires_at.is_some_and(|at| started_at < at) {
            return Ok(());
        }
        self.replace(&client.members().wait()?);
        let lifetime = started_at.elapsed() * LIFETIME_FETCH_MULTIPLE;
        self.expires_at = Some(Instant::now() + lifetime.min(LIFETIME_MAX));
        Ok(())
    }

    pub(crate) fn replace(&mut self, members: &[Member]) {
        let entries = members
            .iter()
            .map(|member| (member.info.name.clone(), member.clone()));
        self.members = entries.collect();
        self.generation += 1;
    }

    /// Makes the next refresh fetch the list.
    pub(crate) const fn expire(&mut self) {
        self.expires_at = None;
    }
}
