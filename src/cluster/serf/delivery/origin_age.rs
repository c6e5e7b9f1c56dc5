//! What a node knows of an origin's age, and what follows for its events below the floor.
//!
//! Such an event may have run before the node forgot the origin. [`floor`](super::floor) explains
//! the start times that rule this out.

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
    /// The log's floor when the origin was added. Earlier events may have been delivered before the
    /// origin was forgotten. It is 0 if the origin's start time rules that out. A cursor does not,
    /// because its promotion may rest on a replayed packet.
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

    /// Judges the event that follows a cursor.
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

    /// Applies the restored floor to a restored cursor. The events after a cursor are below its
    /// time only if the origin was promoted. The floor must still apply to those, because this node
    /// may have run them before it forgot the origin.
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
