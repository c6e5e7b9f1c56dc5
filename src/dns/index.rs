//! A case-insensitive index of members by name, which avoids scanning thousands of members for each lookup.
//!
//! The index is built lazily, when a second query arrives with no membership change in between. In a cluster with
//! constant churn, building it would cost more than it saves.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use crate::cluster::Cluster;
use crate::model::{Member, MemberStatus, NodeName};

/// The members that a query might match.
#[derive(Debug)]
pub(super) enum MemberCandidates {
    /// The index has resolved the name to this member, or to none.
    AtMostOne(Option<Member>),
    /// The index cannot resolve the name, so all members must be scanned.
    All,
}

/// The members whose names have one particular hash.
#[derive(Debug)]
enum IndexEntry {
    Unique(NodeName),
    /// Several members share the hash, usually because their names differ only in case.
    Ambiguous,
}

/// A lazily built index from case-insensitive DNS names to members.
#[derive(Debug, Default)]
pub(super) struct MemberNameIndex {
    /// The member list version at the time of the last query.
    members_version: Option<u64>,
    /// Names, keyed by the hash of their lowercase form. The map is empty until the index is built.
    names_by_hash: HashMap<u64, IndexEntry>,
    hasher: RandomState,
    /// Whether any member's name contains a dot. If so, a name without a member may still be the parent of other names.
    has_dotted_names: bool,
}

impl MemberNameIndex {
    /// Returns the members that might have this name, ignoring case. Discards or rebuilds the index first if necessary.
    pub(super) fn select_candidates<C: Cluster + ?Sized>(
        &mut self,
        name: &str,
        cluster: &C,
    ) -> MemberCandidates {
        let members_version = cluster.members_version();
        // The members have changed since the last query, so discard the index and scan instead.
        if self.members_version.replace(members_version) != Some(members_version) {
            self.names_by_hash = HashMap::new();
            return MemberCandidates::All;
        }
        if self.names_by_hash.is_empty() {
            self.rebuild(cluster);
        }
        let Some(entry) = self.names_by_hash.get(&self.hash_ignoring_case(name)) else {
            // No member has this name, but the name may still be the parent of a dotted name.
            return if self.has_dotted_names {
                MemberCandidates::All
            } else {
                MemberCandidates::AtMostOne(None)
            };
        };
        let IndexEntry::Unique(member_name) = entry else {
            return MemberCandidates::All;
        };
        // A name without a live member still exists in DNS if it is the parent of a live member's name, as `b` is of
        // `a.b`. Only a full scan can establish that.
        let is_conclusive = |member: &Member| {
            member.name.eq_ignore_ascii_case(name)
                && (member.status == MemberStatus::Alive || !self.has_dotted_names)
        };
        match cluster.member(member_name) {
            Some(member) if is_conclusive(&member) => MemberCandidates::AtMostOne(Some(member)),

            _ => MemberCandidates::All,
        }
    }

    #[cfg(test)]
    pub(super) fn is_built(&self) -> bool {
        !self.names_by_hash.is_empty()
    }

    fn rebuild<C: Cluster + ?Sized>(&mut self, cluster: &C) {
        self.has_dotted_names = false;
        cluster.visit_members(&mut |member| {
            self.has_dotted_names |= member.name.contains('.');
            let hash = self.hash_ignoring_case(&member.name);
            self.names_by_hash
                .entry(hash)
                .and_modify(|entry| *entry = IndexEntry::Ambiguous)
                .or_insert_with(|| IndexEntry::Unique(member.name.clone()));
        });
    }

    fn hash_ignoring_case(&self, name: &str) -> u64 {
        self.hasher.hash_one(name.to_ascii_lowercase())
    }
}
