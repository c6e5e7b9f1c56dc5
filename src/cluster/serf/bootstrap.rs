//! The *bootstrap*, in which a node finds its cluster after startup.
//!
//! A joining node reports that it has found its cluster only once its name is undisputed, because
//! applications then make decisions based on member names. It reports that exactly once.

use super::conflict::NameConflictResolver;
use super::context::SerfContext;
use super::member_manager::MemberManager;
use crate::cluster::Output;
use crate::model::NodeName;

/// Progress in finding the cluster after startup.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Bootstrap {
    /// The cluster was found, or the node has no seeds or previous peers to contact.
    Complete,
    Searching,
    /// A peer's push/pull state has been merged. Unless a seed responds first,
    /// `Output::SeedReached` names any live member instead.
    StateMerged,
    /// This seed or member has responded. It is reported as `Output::SeedReached` once any conflict
    /// over the local name is resolved.
    AwaitingNameCheck(NodeName),
}

impl Bootstrap {
    /// `has_known_peers` is set if the node has seeds, or members from a snapshot.
    pub(super) const fn new(has_known_peers: bool) -> Self {
        if has_known_peers {
            Self::Searching
        } else {
            Self::Complete
        }
    }

    /// Whether the node has found its cluster and its name is undisputed.
    pub(super) const fn has_found_cluster(&self) -> bool {
        matches!(self, Self::Complete)
    }

    /// Whether the node is still waiting for a seed or a member to respond.
    const fn is_searching(&self) -> bool {
        matches!(self, Self::Searching | Self::StateMerged)
    }

    /// Handles a response from a seed. The seed is reported once, and only after any conflict over
    /// the local name is resolved.
    pub(super) fn handle_seed_reached(
        &mut self,
        cx: &mut SerfContext,
        resolver: &mut NameConflictResolver,
        seed: NodeName,
    ) {
        if !self.is_searching() {
            return;
        }
        *self = Self::AwaitingNameCheck(seed);
        if resolver.has_conflict() {
            // A conflict that was detected earlier may have had no voters, so vote now.
            resolver.start_resolution(cx);
        } else {
            self.handle_name_undisputed(cx);
        }
    }

    /// Records that a peer's state has been merged. This also counts as finding the cluster,
    /// because a node with a snapshot may have no seeds, and peers may contact this node first.
    pub(super) fn handle_state_merged(&mut self) {
        if *self == Self::Searching {
            *self = Self::StateMerged;
        }
    }

    /// Advances once a merged state has produced a live member, or once no other node is left to
    /// wait for. Call this after handling all gossip events.
    #[inline]
    pub(super) fn advance(
        &mut self,
        cx: &mut SerfContext,
        resolver: &mut NameConflictResolver,
        members: &MemberManager,
    ) {
        if *self == Self::StateMerged
            && let Some(member) = cx.gossip.members().any_live_peer()
        {
            let name = member.info.name.clone();
            self.handle_seed_reached(cx, resolver, name);
        } else if self.is_searching()
            && !members.is_leaving
            && cx.gossip.reconnector().are_seeds_local()
            && !members.is_rejoining()
        {
            let name = cx.gossip.members().local_name().clone();
            self.handle_seed_reached(cx, resolver, name);
        }
    }

    /// Reports the seed that has responded, if any.
    pub(super) fn handle_name_undisputed(&mut self, cx: &mut SerfContext) {
        if let Self::AwaitingNameCheck(seed) = self {
            let seed = seed.clone();
            cx.outputs.push(Output::SeedReached { seed });
            *self = Self::Complete;
        }
    }
}
