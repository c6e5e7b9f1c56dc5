//! The delivery cutoff: the time before which events are stale for this node, and are not delivered.
//!
//! The cutoff keeps a new node from running handlers for the cluster's past events. It starts as the node's start
//! time, or as the value in its snapshot. Until the node has had a peer, each join provisionally moves the cutoff
//! to the start of that join, and the first contact with another node makes the value final. After that, the cutoff
//! advances only when the node evicts the state of an idle sender, so that the sender's events cannot be delivered
//! twice.

use super::log::Millis;
use crate::serf::context::SerfContext;

/// Allowance for the error in an event's estimated send time, in milliseconds.
const TRANSIT_MARGIN_MILLIS: Millis = 1000;
/// The clocks of two nodes are assumed to drift apart by less than the elapsed time divided by this number (0.1%).
const CLOCK_DRIFT_DIVISOR: Millis = 1000;
/// A time before any real event, yet far enough from the minimum that arithmetic cannot overflow.
pub(super) const DISTANT_PAST: Millis = Millis::MIN / 4;

/// The current time, in milliseconds since this node started. Unlike `Instant`, it includes the time for which the
/// host was suspended.
pub(super) fn now_millis(cx: &SerfContext) -> Millis {
    Millis::try_from((cx.uptime() + cx.suspended_duration).as_millis()).unwrap_or(-DISTANT_PAST)
}

/// Converts an untrusted age from a peer to a local time.
pub(super) fn time_from_age(now: Millis, age_millis: u64) -> Millis {
    now.saturating_sub_unsigned(age_millis).max(DISTANT_PAST)
}

/// Converts a local time to an age in milliseconds, for sending to a peer.
pub(super) fn age_from_time(now: Millis, time: Millis) -> u64 {
    now.saturating_sub(time).try_into().unwrap_or(0)
}

/// The boundary between stale events and the events that this node must deliver.
#[derive(Debug)]
pub(super) struct DeliveryCutoff {
    /// Events that were sent before this time are stale.
    time: Millis,
    /// When the earliest of the joins in progress started. It overrides `time` until those joins complete.
    join_started_at: Option<Millis>,
    is_final: bool,
    is_replaying: bool,
}

impl DeliveryCutoff {
    /// The cutoff of a node that has never had a peer.
    pub(super) const fn new(is_replaying: bool) -> Self {
        Self {
            time: 0,
            join_started_at: None,
            is_final: false,
            is_replaying,
        }
    }

    /// The cutoff of a node that rejoins its cluster after a restart. If the snapshot has no usable cutoff, as when
    /// Serf wrote it, the node delivers all events with a higher Lamport time than the last event in the snapshot.
    pub(super) fn restored(saved_cutoff: Option<Millis>, is_replaying: bool) -> Self {
        Self {
            time: saved_cutoff.unwrap_or(0),
            join_started_at: None,
            is_final: true,
            is_replaying: is_replaying || saved_cutoff.is_none(),
        }
    }

    /// The cutoff in effect, which is provisional during a join.
    pub(super) fn time(&self) -> Millis {
        self.join_started_at.unwrap_or(self.time)
    }

    /// Whether joins no longer move the cutoff, which is the case once the node has had a peer.
    pub(super) const fn is_final(&self) -> bool {
        self.is_final
    }

    /// Whether events from before the cutoff are delivered too, provided that their Lamport time is at least the
    /// node's minimum (Serf's `eventMinTime`). If such an event is missing, it is not reported as lost.
    pub(super) const fn is_replaying(&self) -> bool {
        self.is_replaying
    }

    /// Provisionally moves the cutoff to the start of a join, unless the node has already had a peer.
    pub(super) fn handle_join_started(&mut self, now: Millis, replay: bool) {
        self.is_replaying |= replay;
        if !self.is_final {
            self.join_started_at.get_or_insert(now);
        }
    }

    /// Reverts to the previous cutoff if all joins have completed without reaching a peer.
    pub(super) const fn handle_joins_completed(&mut self) {
        self.join_started_at = None;
    }

    /// Freezes the cutoff at its current value, on the first contact with another node.
    pub(super) fn finalize(&mut self) {
        self.time = self.join_started_at.take().unwrap_or(self.time);
        self.is_final = true;
    }

    /// Advances the cutoff past an event that was sent at `sent_at`. A margin is added, because transit delays and
    /// clock drift can make peers estimate a later send time for the same event.
    pub(super) fn advance_past(&mut self, now: Millis, sent_at: Millis) {
        let margin = TRANSIT_MARGIN_MILLIS + (now - sent_at) / CLOCK_DRIFT_DIVISOR;
        self.time = self.time.max((sent_at + margin).min(now));
        self.is_replaying = false;
    }
}
