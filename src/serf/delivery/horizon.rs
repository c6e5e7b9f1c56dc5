//! The horizon: the time before which events are stale for this node.
//!
//! It is the node's start, or the horizon that its snapshot has saved. If the node has never had a peer, a join moves the horizon to
//! the start of that join. From the first contact with another node on, the horizon is fixed, except that forgetting an origin raises it.

use super::log::Millis;
use crate::serf::context::Context;

/// Margin for the error of an event's estimated time, in milliseconds.
const TRANSIT_MARGIN: Millis = 1000;
/// Clocks are assumed to drift apart by less than one part in this many.
const DRIFT_DIVISOR: Millis = 1000;
/// Older than any real time, and far from overflow.
pub(super) const ANCIENT: Millis = Millis::MIN / 4;

/// The current time. Unlike `Instant`, it includes the time for which the machine was suspended.
pub(super) fn millis(cx: &Context) -> Millis {
    Millis::try_from((cx.age() + cx.suspended).as_millis()).unwrap_or(-ANCIENT)
}

/// The time that an untrusted age stands for.
pub(super) fn time_from_age(now: Millis, age: u64) -> Millis {
    now.saturating_sub_unsigned(age).max(ANCIENT)
}

/// The age of a time, in milliseconds.
pub(super) fn age_of(now: Millis, time: Millis) -> u64 {
    now.saturating_sub(time).try_into().unwrap_or(0)
}

#[derive(Debug)]
pub(super) struct Horizon {
    time: Millis,
    /// When the joins in progress began.
    joining_since: Option<Millis>,
    is_fixed: bool,
    replays: bool,
}

impl Horizon {
    /// The horizon of a node that has never had a peer.
    pub(super) const fn new(replays: bool) -> Self {
        Self {
            time: 0,
            joining_since: None,
            is_fixed: false,
            replays,
        }
    }

    /// The horizon of a node that returns to its cluster. If the snapshot has no usable horizon, as when Serf wrote it, the node
    /// replays all events above the snapshot's Lamport floor.
    pub(super) fn restored(saved: Option<Millis>, replays: bool) -> Self {
        Self {
            time: saved.unwrap_or(0),
            joining_since: None,
            is_fixed: true,
            replays: replays || saved.is_none(),
        }
    }

    pub(super) fn time(&self) -> Millis {
        self.joining_since.unwrap_or(self.time)
    }

    /// Whether the node has ever had a peer.
    pub(super) const fn is_fixed(&self) -> bool {
        self.is_fixed
    }

    /// Whether events from before the horizon are delivered too, if they are above the Lamport floor. Missing ones are not reported.
    pub(super) const fn replays(&self) -> bool {
        self.replays
    }

    pub(super) fn handle_join_started(&mut self, now: Millis, replay: bool) {
        self.replays |= replay;
        if !self.is_fixed {
            self.joining_since.get_or_insert(now);
        }
    }

    /// Handles that no join is in progress any more.
    pub(super) const fn handle_joins_ended(&mut self) {
        self.joining_since = None;
    }

    /// Handles contact with another node.
    pub(super) fn fix(&mut self) {
        self.time = self.joining_since.take().unwrap_or(self.time);
        self.is_fixed = true;
    }

    /// Raises the horizon past an event, whose time other nodes may estimate differently.
    pub(super) fn raise_past(&mut self, now: Millis, time: Millis) {
        let margin = TRANSIT_MARGIN + (now - time) / DRIFT_DIVISOR;
        self.time = self.time.max((time + margin).min(now));
        self.replays = false;
    }
}
