//! The start of a node: whether it has found its cluster, and what it knows until then.
//!
//! [`Startup`] lives in the `SerfContext`. The components report to it what they observe, and it
//! calls none of them. Everything that needs the cluster asks it for the node's [`Readiness`].
//!
//! A joining node counts as having found its cluster only once its name is undisputed, because
//! applications then make decisions based on member names.
//!
//! | module | responsibility |
//! |---|---|
//! | [`rejoin`] | the search for the members in the snapshot, and how far to trust the snapshot |
//! | [`first_join`] | the node's first join intent, and holding its events during its first join |
//! | [`buffer`] | holding received messages until its owner, `MessageClocks`, releases them |

mod buffer;
mod first_join;
mod rejoin;

pub(super) use self::buffer::{HOLD_DURATION_MAX, StartupBuffer};
use self::first_join::FirstJoin;
pub(super) use self::rejoin::Rejoin;
use super::snapshot::SavedPeers;
use crate::cluster::gossip::{Gossip, RejoinStage};

/// How far a node's member list can stand for its cluster. Each state includes the ones before it.
///
/// Losing contact with members later lowers no state. Only the discovery that most seeds reject the
/// key of a new node does, until that is no longer so.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Readiness {
    /// The node awaits its seeds or the members from its snapshot, or most seeds reject its key.
    Searching,
    /// A node that is missing from the member list can be said not to exist. This node knows as
    /// much as one that had kept running, or is the first node: a seed that remembers no members.
    ListUsable,
    /// A seed or a member has responded, and this node's name is undisputed. A node without seeds
    /// and without peers in its snapshot starts a new cluster, and so begins in this state.
    Found,
}

/// Progress in finding the cluster.
#[derive(Debug, PartialEq, Eq)]
enum Stage {
    /// No seed or member has responded yet.
    Searching,
    /// A peer's push/pull state has been merged. Any live member now stands in for a seed.
    StateMerged,
    /// A seed or member has responded, and any conflict over the local name is yet to be resolved.
    AwaitingNameCheck,
    /// The search has ended, or the node has no seeds or previous peers to contact.
    Complete,
}

/// The state of a node's start.
#[derive(Debug)]
pub(super) struct Startup {
    stage: Stage,
    pub(super) rejoin: Rejoin,
    pub(super) first_join: FirstJoin,
    has_snapshot_peers: bool,
    has_learned_members: bool,
    /// The largest number of members that this run has listed.
    peak_member_count: usize,
}

/// What the node observes.
impl Startup {
    pub(super) fn new(has_seeds: bool, peers: &SavedPeers, rejoin: Rejoin) -> Self {
        let stage = if has_seeds || peers.target_count() > 0 {
            Stage::Searching
        } else {
            Stage::Complete
        };
        Self {
            stage,
            rejoin,
            first_join: FirstJoin::new(peers.has_former_peers()),
            has_snapshot_peers: peers.has_former_peers(),
            has_learned_members: !peers.members.is_empty(),
            peak_member_count: 1,
        }
    }

    /// Whether the node is still waiting for a seed or a member to respond.
    const fn awaits_response(&self) -> bool {
        matches!(self.stage, Stage::Searching | Stage::StateMerged)
    }

    /// Handles a response from a seed. Returns whether it is the first one, after which the caller
    /// must have the local name checked.
    #[must_use]
    pub(super) const fn handle_seed_reached(&mut self) -> bool {
        if !self.awaits_response() {
            return false;
        }
        self.stage = Stage::AwaitingNameCheck;
        true
    }

    /// Records that a peer's state has been merged. This also counts as finding the cluster,
    /// because a node with a snapshot may have no seeds, and peers may contact this node first.
    pub(super) fn handle_state_merged(&mut self) {
        if self.stage == Stage::Searching {
            self.stage = Stage::StateMerged;
        }
    }

    /// Whether a member counts as reached in place of a seed: a live member that a merged state has
    /// produced, or this node once no other is left to wait for. Call this after handling all
    /// gossip events.
    #[inline]
    pub(super) fn has_substitute_seed(&self, gossip: &Gossip, is_leaving: bool) -> bool {
        if self.stage == Stage::StateMerged && gossip.members().has_live_peer() {
            return true;
        }
        self.awaits_response()
            && !is_leaving
            && gossip.reconnector().are_seeds_local()
            && !self.rejoin.is_searching()
    }

    /// Ends the search, if a seed has responded.
    pub(super) fn handle_name_undisputed(&mut self) {
        if self.stage == Stage::AwaitingNameCheck {
            self.stage = Stage::Complete;
        }
    }

    /// Records that this node has merged the list of a peer that withholds none of its members.
    pub(super) const fn handle_members_learned(&mut self) {
        self.has_learned_members = true;
    }

    pub(super) fn record_member_count(&mut self, member_count: usize) {
        self.peak_member_count = self.peak_member_count.max(member_count);
    }
}

/// What the node may conclude.
impl Startup {
    pub(super) fn readiness(&self, gossip: &Gossip) -> Readiness {
        if self.is_shut_out(gossip) {
            return Readiness::Searching;
        }
        if self.is_complete() {
            return Readiness::Found;
        }
        let is_list_usable = match self.rejoin.stage() {
            RejoinStage::Searching => false,
            RejoinStage::Unanswered => true,
            RejoinStage::Upheld | RejoinStage::Superseded => {
                gossip.reconnector().has_reached_seed()
            }
        };
        if is_list_usable {
            Readiness::ListUsable
        } else {
            Readiness::Searching
        }
    }

    /// Whether the search for the cluster has ended, even if the node is shut out.
    pub(super) const fn is_complete(&self) -> bool {
        matches!(self.stage, Stage::Complete)
    }

    /// Whether this node is new, and more of its seeds reject its key than it has ever listed
    /// members. Those members are then probably not the cluster, but other nodes with a retired
    /// key. A node that has been a member before is exempt, because the others may as well have the
    /// wrong key.
    fn is_shut_out(&self, gossip: &Gossip) -> bool {
        let mismatch_count = gossip.reconnector().key_mismatch_count();
        !self.has_snapshot_peers && mismatch_count > self.peak_member_count
    }

    /// Whether the snapshot listed other nodes that may still be running.
    pub(super) const fn has_snapshot_peers(&self) -> bool {
        self.has_snapshot_peers
    }

    /// Whether this node has members from its snapshot, or has merged the list of a peer that
    /// withholds none of its own.
    pub(super) const fn has_learned_members(&self) -> bool {
        self.has_learned_members
    }
}
