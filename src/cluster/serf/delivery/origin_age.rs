//! Decides whether to deliver an event that is below the floor, from what the node knows of the age
//! of the event's origin.
//!
//! The node may have delivered an event below the floor before it forgot the origin.
//! [`floor`](super::floor) explains how a start time rules that out.

use super::cutoff::Millis;

/// What the floor says of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The node has not run the event.
    New,
    /// The event counts as having run.
    Seen,
    /// The origin was promoted, but no start time rules out that the event is a duplicate.
    Doubtful,
}

/// The facts about one origin that decide whether the floor applies to it.
#[derive(Debug, Default)]
pub(super) struct OriginAge {
    /// The log's floor when the origin was added. Events below this Lamport time may have been
    /// delivered before the origin was forgotten. A start time that proves the origin young resets
    /// the value to 0. A promoted cursor does not, because a replayed packet can cause a promotion.
    floor_at_admission: u64,
    /// A lower bound on the send time of event 1, if the origin may be young.
    started_at: Option<Millis>,
    /// The cursor that the snapshot has supplied, or 0.
    restored_seq: u64,
}

impl OriginAge {
    /// The age of an origin that is added while the log has this floor.
    pub(super) fn admitted_at(floor: u64) -> Self {
        Self {
            floor_at_admission: floor,
            ..Self::default()
        }
    }

    /// Decides whether the event that follows a cursor is new, given the Lamport times of both.
    pub(super) const fn judge(&self, event_ltime: u64, cursor_ltime: u64) -> Verdict {
        if !self.is_below_floor(event_ltime) {
            Verdict::New
        } else if self.is_below_floor(cursor_ltime) {
            Verdict::Seen
        } else {
            Verdict::Doubtful
        }
    }

    /// Whether an event of this origin with this Lamport time may have run already.
    pub(super) const fn is_below_floor(&self, ltime: u64) -> bool {
        ltime < self.floor_at_admission
    }

    pub(super) const fn started_at(&self) -> Option<Millis> {
        self.started_at
    }

    /// Whether the snapshot has supplied the cursor at event `seq`.
    pub(super) const fn is_restored(&self, seq: u64) -> bool {
        seq == self.restored_seq
    }

    /// Whether peers may have a start time for this origin, which a tombstone must overrule once
    /// the origin is forgotten.
    pub(super) const fn may_look_young(&self) -> bool {
        self.floor_at_admission == 0 || self.restored_seq > 0
    }

    /// Records the start time, unless one is known.
    pub(super) fn record_start_time(&mut self, time: Millis) {
        self.started_at.get_or_insert(time);
    }

    /// Drops the start time, because a floor may stand for this origin.
    pub(super) const fn discard_start_time(&mut self) {
        self.started_at = None;
    }

    /// Records that a start time has proved the origin younger than the floor.
    pub(super) const fn exempt_from_floor(&mut self) {
        self.floor_at_admission = 0;
    }

    /// Applies a floor that the node has adopted after it added the origin.
    pub(super) fn adopt_floor(&mut self, floor: u64) {
        self.floor_at_admission = self.floor_at_admission.max(floor);
    }

    pub(super) const fn record_restored_cursor(&mut self, seq: u64) {
        self.restored_seq = seq;
    }

    /// Applies the restored floor to an origin from the snapshot, but only up to the Lamport time
    /// of the cursor. Later events are below the cursor's time only if the origin was promoted. The
    /// floor must still apply to these events, because this node may have delivered them before it
    /// forgot the origin.
    pub(super) fn restore_floor(&mut self, floor: u64, cursor_ltime: u64) {
        self.floor_at_admission = floor.min(cursor_ltime);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_start_time_makes_an_event_below_the_floor_new() {
        let mut age = OriginAge::admitted_at(10);
        assert_eq!(age.judge(10, 9), Verdict::New);
        assert_eq!(age.judge(9, 8), Verdict::Seen);
        assert_eq!(age.judge(9, 10), Verdict::Doubtful);
        age.exempt_from_floor();
        assert_eq!(age.judge(9, 10), Verdict::New);
    }
}
