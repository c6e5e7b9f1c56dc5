//! What a node knows of the origins for which it has no cursor: the floor, the floor's age, and the
//! tombstones. The parent module defines these [terms](super#terms).
//!
//! [`floor`](super::floor) compares this node's floor with the floors of other nodes.
//!
//! Invariant: the floor and its time never fall.

use std::collections::VecDeque;
use std::time::Duration;

use super::cutoff::{Millis, age_from_time};
use super::log::OriginId;

/// The part of the cluster's past that the cursors do not describe.
#[derive(Debug, Default)]
pub(super) struct Past {
    floor: u64,
    /// The time by which all origins had started whose cursors are or were below the floor. `None`
    /// while the floor is 0.
    floor_time: Option<Millis>,
    /// The tombstones, oldest first: the most recently forgotten origins for which peers may have a
    /// start time. Unlike a comparison of ages, a tombstone does not depend on a peer's clock.
    forgotten_ids: VecDeque<OriginId>,
    /// Whether the cursors and the floor account for the cluster's past, because this node has
    /// compared them with those of a member. Until then, only the event clock can tell a later run
    /// which events are old.
    is_covered: bool,
    /// When this run first caught up with the event clock of a member that has a floor, or of a
    /// Serf agent.
    old_cluster_met_at: Option<Millis>,
}

impl Past {
    pub(super) const fn floor(&self) -> u64 {
        self.floor
    }

    /// A lower bound on the age of the origins that the floor stands for, in milliseconds. `None`
    /// without a floor.
    pub(super) fn floor_age_millis(&self, now: Millis) -> Option<u64> {
        self.floor_time.map(|time| age_from_time(now, time))
    }

    /// Raises the floor to `ltime`, so that it stands for origins that had started by `time`.
    pub(super) fn raise(&mut self, ltime: u64, time: Millis) {
        self.floor = self.floor.max(ltime);
        self.floor_time = self.floor_time.max(Some(time));
    }

    /// If a cursor is below the floor, advances the floor's time to the cursor's send time. The
    /// snapshot drops cursors below the floor even while the log still has them, so the floor must
    /// stand for their origins too.
    pub(super) fn cover_cursor(&mut self, ltime: u64, sent_at: Millis) {
        if ltime < self.floor {
            self.floor_time = self.floor_time.max(Some(sent_at));
        }
    }

    /// Adds a tombstone, and keeps at most `count_max` of them.
    pub(super) fn record_forgotten(&mut self, id: OriginId, count_max: usize) {
        if self.forgotten_ids.len() >= count_max {
            self.forgotten_ids.pop_front();
        }
        self.forgotten_ids.push_back(id);
    }

    /// Whether this node is certain to have forgotten the origin.
    pub(super) fn has_forgotten(&self, id: OriginId) -> bool {
        self.forgotten_ids.contains(&id)
    }

    /// Whether the cursors and the floor account for the cluster's past.
    pub(super) const fn is_covered(&self) -> bool {
        self.is_covered
    }

    pub(super) const fn mark_covered(&mut self) {
        self.is_covered = true;
    }

    /// Records that this node has caught up with the event clock of a member that has a floor, or
    /// of a Serf agent.
    pub(super) fn record_old_cluster_clock(&mut self, now: Millis) {
        self.old_cluster_met_at.get_or_insert(now);
    }

    /// Whether an origin that this node starts now may be below a floor that it has yet to meet.
    pub(super) const fn may_start_young_origin(&self) -> bool {
        self.floor == 0 && self.old_cluster_met_at.is_none()
    }

    /// Whether this node has yet to meet an old cluster, or first met one less than `period` ago.
    /// Start times are kept during a merge, because the first member that this node meets may have
    /// restarted. That member's floor then looks more recent than the floors of the other members,
    /// which still need the start times.
    pub(super) fn is_merging(&self, now: Millis, period: Duration) -> bool {
        self.old_cluster_met_at
            .is_none_or(|met_at| Duration::from_millis(age_from_time(now, met_at)) < period)
    }
}
