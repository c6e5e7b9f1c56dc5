//! A case-insensitive index of members by name, which avoids scanning thousands of members for each lookup.
//!
//! The index is built lazily, when a second query arrives with no membership change in between. In a cluster with constant
//! churn, building it would cost more than it saves.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use crate::cluster::Cluster;
use crate::model::{Member, MemberStatus, NodeName};

/// The members that a query might match.
#[derive(Debug)]
pub(super) enum Candidates {
    /// At most one member.
    One(Option<Member>),
    All,
}

/// A lazily built index of member names.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// The member list version at the time of the last query.
    version: Option<u64>,
    /// Names, keyed by the hash of their lowercase form. An entry is `None` if several members share the hash. The map is empty
    /// until the index is built.
    by_hash: HashMap<u64, Option<NodeName>>,
    hasher: RandomState,
    /// Whether any member's name contains a dot. If so, a name without a member may still be the parent of other names.
    have_dots: bool,
}

impl Index {
    /// Returns the members that might have this name, ignoring case.
    pub(super) fn look_up<C: Cluster + ?Sized>(&mut self, name: &str, cluster: &C) -> Candidates {
        let version = cluster.members_version();
        if self.version.replace(version) != Some(version) {
            self.by_hash = HashMap::new();
            return Candidates::All;
        }
        if self.by_hash.is_empty() {
            self.fill(cluster);
        }
        let found = self.by_hash.get(&self.hash(name)).map(|name| {
            let name = name.as_ref()?;
            cluster.member(name)
        });
        // If no live member has this name, its subdomains decide whether the name exists, which requires a full scan.
        let is_it = |member: &Member| {
            member.name.eq_ignore_ascii_case(name)
                && (member.status == MemberStatus::Alive || !self.have_dots)
        };
        match found {
            Some(Some(member)) if is_it(&member) => Candidates::One(Some(member)),
            None if !self.have_dots => Candidates::One(None),
            _ => Candidates::All,
        }
    }

    #[cfg(test)]
    pub(super) fn has_index(&self) -> bool {
        !self.by_hash.is_empty()
    }

    fn fill<C: Cluster + ?Sized>(&mut self, cluster: &C) {
        self.have_dots = false;
        cluster.visit_members(&mut |member| {
            self.have_dots |= member.name.contains('.');
            let hash = self.hash(&member.name);
            self.by_hash
                .entry(hash)
                .and_modify(|name| *name = None)
                .or_insert_with(|| Some(member.name.clone()));
        });
    }

    fn hash(&self, name: &str) -> u64 {
        self.hasher.hash_one(name.to_ascii_lowercase())
    }
}
