//! What is special about a node's first join: the node announces itself, and its events wait.
//!
//! A *first join* is one that begins while the node has no live peer. Joins that overlap count as
//! one, from the start of the earliest until none is left.

use std::time::{Duration, Instant};

/// How long events wait for a join that may bring the first peer. Most joins take less, and the
/// events then go to all members directly. The wait has to end before a client gives up, because
/// its event would still be sent.
const JOIN_HOLD_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// No first join is in progress.
    Idle,
    /// Events wait for the cluster's event clock, but no longer than until this time.
    AwaitingClock(Instant),
    /// A peer's state has brought the event clock, and the join has yet to complete.
    HasClock,
}

/// Follows the joins that the `OperationTracker` runs.
#[derive(Debug)]
pub(in crate::cluster::serf) struct FirstJoin {
    progress: Progress,
    is_announced: bool,
}

impl FirstJoin {
    pub(super) const fn new(has_snapshot_peers: bool) -> Self {
        Self {
            progress: Progress::Idle,
            is_announced: !has_snapshot_peers,
        }
    }

    /// Handles a join that begins while the node has no live peer, and no other join.
    pub(in crate::cluster::serf) fn start(&mut self, now: Instant) {
        self.progress = Progress::AwaitingClock(now + JOIN_HOLD_MAX);
    }

    /// Handles a peer's state that has brought the cluster's event clock.
    pub(in crate::cluster::serf) fn handle_clock_adopted(&mut self) {
        if self.is_in_progress() {
            self.progress = Progress::HasClock;
        }
    }

    /// Handles the end of the last join that was in progress.
    pub(in crate::cluster::serf) const fn finish(&mut self) {
        self.progress = Progress::Idle;
    }

    pub(in crate::cluster::serf) fn is_in_progress(&self) -> bool {
        self.progress != Progress::Idle
    }

    /// Until when events wait, because this node has just begun to join its first cluster.
    pub(in crate::cluster::serf) fn events_held_until(&self, now: Instant) -> Option<Instant> {
        match self.progress {
            Progress::AwaitingClock(deadline) if now < deadline => Some(deadline),
            _ => None,
        }
    }

    /// Whether this node's join intent has been broadcast, or none is needed. A node that restarts
    /// from a snapshot must broadcast one, even if a peer makes contact first.
    pub(in crate::cluster::serf) const fn is_announced(&self) -> bool {
        self.is_announced
    }

    pub(in crate::cluster::serf) const fn mark_announced(&mut self) {
        self.is_announced = true;
    }
}
