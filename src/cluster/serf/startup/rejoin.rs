//! The *rejoin*, in which a restarted node looks for the members in its snapshot, and decides how
//! far to trust the snapshot.
//!
//! The first peer with a complete member list settles that: if its Lamport clock is no older than
//! the snapshot's, the saved members that no peer lists have been reaped. Otherwise, as after a
//! restart of the whole cluster, they count as failed. A list is not complete while its node has
//! only started without a snapshot and met others of that kind: it lacks members because it has
//! never known them.

use std::time::Instant;

use crate::cluster::gossip::{Gossip, RejoinStage};
use crate::cluster::serf::lamport::LamportClock;
use crate::cluster::serf::snapshot::SavedPeers;
use crate::util::deadline::earliest;

/// How long a restarted node looks for the members in its snapshot before it declares them failed,
/// in suspicion timeouts. Like a suspicion, the search gets the maximum timeout at first, and the
/// minimum once a peer has confirmed that it does not know better.
const REJOIN_SUSPICION_TIMEOUTS: u32 = 2;
/// The time of a new node's clock after it has joined itself. A cluster whose members joined
/// together has the same time.
const SELF_JOINED_LTIME: u64 = 2;

/// The search for the members from the snapshot. The member table applies its outcome.
#[derive(Debug)]
pub(in crate::cluster::serf) struct Rejoin {
    stage: RejoinStage,
    /// When `stage` advances.
    deadline: Option<Instant>,
    /// Whether this node has merged the state of a peer while its snapshot was unchecked.
    is_answered: bool,
    /// The time of the member clock at the start of this run.
    saved_ltime: u64,
    /// Whether the first peer with a complete member list knew the cluster at least as recently as
    /// the snapshot.
    is_snapshot_outdated: Option<bool>,
    /// Whether this node, an earlier run of it, or a peer from which it has its list may have
    /// reaped a member.
    may_have_reaped: bool,
}

impl Rejoin {
    /// `last_ltime` is the member clock in the snapshot, and `clock` has been restored from it.
    pub(in crate::cluster::serf) fn new(
        now: Instant,
        gossip: &Gossip,
        peers: &SavedPeers,
        last_ltime: u64,
        clock: &LamportClock,
    ) -> Self {
        let stage = match (peers.target_count(), peers.members.len()) {
            (1.., _) => RejoinStage::Searching,
            (0, 1..) => RejoinStage::Unanswered,
            (0, 0) => RejoinStage::Upheld,
        };
        let timing = gossip.timing();
        let timeout =
            REJOIN_SUSPICION_TIMEOUTS * timing.suspicion_timeout_max(peers.target_count() + 1);
        Self {
            stage,
            deadline: (stage == RejoinStage::Searching).then(|| now + timeout),
            is_answered: false,
            saved_ltime: clock.time(),
            is_snapshot_outdated: None,
            may_have_reaped: !peers.members.is_empty() || last_ltime > SELF_JOINED_LTIME,
        }
    }

    pub(in crate::cluster::serf) const fn stage(&self) -> RejoinStage {
        self.stage
    }

    /// Whether this node is still looking for the members from its snapshot.
    pub(in crate::cluster::serf) const fn is_searching(&self) -> bool {
        matches!(self.stage, RejoinStage::Searching)
    }

    /// Whether this node has members from its snapshot that it does not pass on to peers yet.
    pub(in crate::cluster::serf) const fn has_unchecked_snapshot(&self) -> bool {
        matches!(self.stage, RejoinStage::Searching | RejoinStage::Unanswered)
    }

    /// Whether a member that neither this node nor its snapshot lists can be taken for reaped.
    pub(in crate::cluster::serf) const fn may_have_reaped(&self) -> bool {
        self.may_have_reaped
    }

    pub(in crate::cluster::serf) const fn handle_member_reaped(&mut self) {
        self.may_have_reaped = true;
    }

    /// Handles the state of a peer that lists all members that it knows. `ltime` is the time of the
    /// peer's clock.
    pub(in crate::cluster::serf) fn handle_complete_list(
        &mut self,
        ltime: u64,
        is_peer_alone: bool,
    ) {
        let is_peer_new = is_peer_alone && ltime <= SELF_JOINED_LTIME;
        self.may_have_reaped |= !is_peer_new;
        let is_current = ltime >= self.saved_ltime && !is_peer_new;
        self.is_snapshot_outdated.get_or_insert(is_current);
    }

    /// Shortens the search after a merge, if this is the first peer to list the members that are
    /// alive. Returns whether the deadline may have changed.
    #[must_use]
    pub(in crate::cluster::serf) fn shorten_search(
        &mut self,
        now: Instant,
        gossip: &Gossip,
    ) -> bool {
        let live_count = gossip.members().live_count();
        if live_count <= 1 || !self.has_unchecked_snapshot() || self.is_answered {
            return false;
        }
        self.is_answered = true;
        let timeout = gossip.timing().suspicion_timeout_min(live_count);
        let deadline = now + REJOIN_SUSPICION_TIMEOUTS * timeout;
        self.deadline = earliest([self.deadline, Some(deadline)]);
        true
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(in crate::cluster::serf) const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Ends the search if its time is up.
    pub(in crate::cluster::serf) fn handle_timeout(&mut self, now: Instant) {
        if let Some(deadline) = self.deadline
            && deadline <= now
        {
            self.deadline = None;
            self.stage = match (self.is_answered, self.is_snapshot_outdated) {
                (false, _) => RejoinStage::Unanswered,
                (true, Some(true)) => RejoinStage::Superseded,
                (true, _) => RejoinStage::Upheld,
            };
        }
    }
}
