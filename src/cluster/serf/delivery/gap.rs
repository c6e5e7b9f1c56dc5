//! Retry state for a *gap*: consecutive user events of one sender that this node is missing, and
//! must fetch from a peer.
//!
//! Repair attempts use truncated exponential backoff. A member that responds to a sync without the
//! next event gives a negative acknowledgment (NACK). Skipping a gap loses its events for good, so
//! a gap has no deadline. Only the time between consecutive NACKs counts toward the
//! [limit](unavailable_limit), and a node that reaches no peer waits.
//!
//! In a partition, the members on this node's side send NACKs although the sender, on the other
//! side, still has the events. The wait therefore depends on what is known of the sender:
//!
//! - The regular limit applies once the sender has responded, even after a restart, or is known to
//!   be gone. It also applies if the sender is alive, and a member reports an eviction.
//! - The partition limit, 20 times as long, applies if the sender is suspect or failed, or is alive
//!   while no member reports an eviction.
//! - The short limit applies if the sender reports that it has evicted events of its current
//!   origin. Any other eviction, even by a sender that has since restarted, proves little, because
//!   a restart empties the history.
//!
//! | Profile | Limit | Short limit |
//! |---|---|---|
//! | `lan` | 30 s | 1 s |
//! | `local`, `fast` | 30 s | 0.4 s, 0.08 s |
//! | `wan` | 60 s | 6 s |
//! | `metered` | 6 min | 10 s |
//!
//! The partition limit can also apply to an event that a node knows of only from a member's ack or
//! from its own snapshot (see [`skip`](super::skip)). A member that learns of a gap late starts its
//! own wait then. A node can wait once for each sequence number at which members have restarted.

use std::time::{Duration, Instant};

use super::log::EventPosition;
use super::loss::LossCause;
use crate::cluster::gossip::Timing;

/// Lower bound on [`unavailable_limit`].
const UNAVAILABLE_LIMIT_MIN: Duration = Duration::from_secs(30);
/// [`unavailable_limit`] in probe intervals.
const UNAVAILABLE_LIMIT_PROBE_INTERVALS: u32 = 12;
/// While the sender may be on the other side of a partition, the limit is this many times as long.
const PARTITION_LIMIT_FACTOR: u32 = 20;
/// The backoff is truncated so that at least this many attempts fit into the limit.
const ATTEMPTS_PER_LIMIT_MIN: u32 = 15;
/// Two NACKs are consecutive if they are at most the limit divided by this number apart. That is
/// more than two probe intervals, because a node that cannot open connections gets a response only
/// after it has been probed.
const NACK_INTERVAL_DIVISOR: u32 = 5;

/// For how long members must keep responding without a missing event before the event is skipped.
pub(super) fn unavailable_limit(timing: &Timing) -> Duration {
    UNAVAILABLE_LIMIT_MIN.max(UNAVAILABLE_LIMIT_PROBE_INTERVALS * timing.probe_interval)
}

/// A member's report that its cursor is past the missing events, but that it cannot supply them.
#[derive(Debug, Clone, Copy)]
pub(super) struct EvictionReport {
    /// The last event that the member no longer has.
    pub(super) last_evicted: EventPosition,
    /// Whether the member is the process that sent the events.
    pub(super) is_from_sender: bool,
    pub(super) cause: LossCause,
}

/// What a NACK implies about the node that sent the missing events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SenderStatus {
    /// The NACK is the sender's own.
    Responded,
    /// The sender has left, is unknown, or cannot sync.
    Gone,
    /// The sender counts as alive, but the NACK is another member's.
    Alive,
    /// The sender is suspect or failed, and may only be partitioned from this node.
    Unreachable,
}

/// The repair state of one gap. It is reset whenever the sender's next event is delivered or
/// skipped.
#[derive(Debug)]
pub(super) struct GapRepair {
    /// When the node noticed that events were missing.
    pub(super) opened_at: Instant,
    /// When the next repair attempt is due.
    pub(super) retry_at: Instant,
    last_nack_at: Option<Instant>,
    /// The total time between consecutive NACKs.
    unavailable_for: Duration,
    /// The part of `unavailable_for` in which a partition could not explain the NACKs.
    conclusive_for: Duration,
    /// The status of the sender at the last NACK. Once the sender has responded, the status no
    /// longer changes.
    pub(super) sender: SenderStatus,
    /// Of the evictions that members have reported, the one with the lowest sequence number.
    pub(super) lowest_eviction: Option<EventPosition>,
    has_sender_evicted: bool,
    /// Whether the member that claimed to have the events has responded without them.
    pub(super) has_holder_responded: bool,
    /// Why the members lack the events.
    pub(super) cause: LossCause,
}

impl GapRepair {
    /// Opens a gap. The first repair waits for `first_retry_delay`, so that reordered packets can
    /// still arrive.
    pub(super) fn new(now: Instant, first_retry_delay: Duration) -> Self {
        Self {
            opened_at: now,
            retry_at: now + first_retry_delay,
            last_nack_at: None,
            unavailable_for: Duration::ZERO,
            conclusive_for: Duration::ZERO,
            sender: SenderStatus::Alive,
            lowest_eviction: None,
            has_sender_evicted: false,
            has_holder_responded: false,
            cause: LossCause::NotReceived,
        }
    }

    /// Schedules the next attempt after half the age of the gap, but at least `delay_min`. Each
    /// delay adds to the age, so the delays grow exponentially.
    pub(super) fn back_off(&mut self, now: Instant, timing: &Timing, delay_min: Duration) {
        let age = now.saturating_duration_since(self.opened_at);
        let delay_max = unavailable_limit(timing) / ATTEMPTS_PER_LIMIT_MIN;
        self.retry_at = now + (age / 2).min(delay_max).max(delay_min);
    }

    /// Records that a member does not have the next event.
    pub(super) fn record_nack(
        &mut self,
        now: Instant,
        timing: &Timing,
        eviction: Option<EvictionReport>,
        sender: SenderStatus,
    ) {
        if self.sender != SenderStatus::Responded {
            self.sender = sender;
        }
        if let Some(eviction) = eviction {
            self.cause = self.cause.max(eviction.cause);
            if eviction.is_from_sender {
                self.has_sender_evicted = true;
            }
            // Estimates of a send time are always late, so the earlier one is more accurate.
            let rank = |position: EventPosition| (position.seq, position.sent_at);
            let is_lowest = self
                .lowest_eviction
                .is_none_or(|lowest| rank(eviction.last_evicted) < rank(lowest));
            if is_lowest {
                self.lowest_eviction = Some(eviction.last_evicted);
            }
        }
        // The failure detector can take longer than the limit to suspect a partitioned sender. A
        // sender that counts as alive is therefore waited for too, unless an eviction shows that
        // the events are old.
        let is_conclusive = match self.sender {
            SenderStatus::Responded | SenderStatus::Gone => true,
            SenderStatus::Alive => self.lowest_eviction.is_some(),
            SenderStatus::Unreachable => false,
        };
        let previous_nack_at = self.last_nack_at.replace(now).unwrap_or(now);
        let interval = now.saturating_duration_since(previous_nack_at);
        if interval <= unavailable_limit(timing) / NACK_INTERVAL_DIVISOR {
            self.unavailable_for += interval;
            if is_conclusive {
                self.conclusive_for += interval;
            }
        }
    }

    /// Whether the repair has been failing for [`unavailable_limit`], because no peer responds or
    /// because those that respond lack the event. Age alone does not show that, since a gap can
    /// wait its turn during a long catch-up.
    pub(super) fn is_stalled(&self, now: Instant, timing: &Timing, has_sync_failed: bool) -> bool {
        let limit = unavailable_limit(timing);
        if has_sync_failed {
            self.opened_at + limit <= now
        } else {
            self.unavailable_for >= limit
        }
    }

    /// Whether members have responded without the next event for the whole limit.
    pub(super) fn has_reached_limit(&self, timing: &Timing) -> bool {
        self.conclusive_for >= unavailable_limit(timing) || self.has_outlasted_partition(timing)
    }

    /// Whether members have responded without the next event for so long that this node no longer
    /// waits for an unreachable sender or holder.
    pub(super) fn has_outlasted_partition(&self, timing: &Timing) -> bool {
        self.unavailable_for >= PARTITION_LIMIT_FACTOR * unavailable_limit(timing)
    }

    /// Whether to skip the missing events. If their sender has evicted them, other members have
    /// probably done so too, and are asked only briefly. Any other eviction proves little, because
    /// a member that restarts loses its history.
    pub(super) fn should_skip(&self, timing: &Timing) -> bool {
        self.has_reached_limit(timing)
            || (self.has_sender_evicted && self.conclusive_for >= 2 * timing.probe_timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Records one NACK per `interval`, and returns the time after which the gap is skipped.
    fn time_until_skip(
        timing: &Timing,
        interval: Duration,
        eviction: Option<EvictionReport>,
    ) -> Option<Duration> {
        time_until_skip_with(timing, interval, eviction, SenderStatus::Responded)
    }

    fn time_until_skip_with(
        timing: &Timing,
        interval: Duration,
        eviction: Option<EvictionReport>,
        sender: SenderStatus,
    ) -> Option<Duration> {
        let opened_at = Instant::now();
        let mut gap = GapRepair::new(opened_at, Duration::ZERO);
        for count in 0..1000 {
            let age = count * interval;
            gap.record_nack(opened_at + age, timing, eviction, sender);
            if gap.should_skip(timing) {
                return Some(age);
            }
        }
        None
    }

    #[test]
    fn limit_scales_with_profile_and_excludes_outages() {
        for (timing, secs) in [
            (Timing::FAST, 30),
            (Timing::WAN, 60),
            (Timing::METERED, 360),
        ] {
            assert_eq!(time_until_skip(&timing, SECOND, None), Some(secs * SECOND));
        }
        assert_eq!(time_until_skip(&Timing::LAN, 7 * SECOND, None), None);
    }

    #[test]
    fn sender_that_has_not_responded_extends_limit() {
        let eviction = Some(EvictionReport {
            last_evicted: EventPosition::default(),
            is_from_sender: false,
            cause: LossCause::Restart,
        });
        for (sender, eviction, secs) in [
            (SenderStatus::Unreachable, None, 600),
            (SenderStatus::Unreachable, eviction, 600),
            (SenderStatus::Alive, None, 600),
            (SenderStatus::Alive, eviction, 30),
        ] {
            let time = time_until_skip_with(&Timing::LAN, SECOND, eviction, sender);
            assert_eq!(time, Some(secs * SECOND), "{sender:?}");
        }
    }

    #[test]
    fn only_eviction_by_sender_shortens_limit() {
        for (is_from_sender, secs) in [(false, 30), (true, 1)] {
            let eviction = EvictionReport {
                last_evicted: EventPosition::default(),
                is_from_sender,
                cause: LossCause::HistoryFull,
            };
            let time = time_until_skip(&Timing::LAN, SECOND, Some(eviction));
            assert_eq!(time, Some(secs * SECOND));
        }
    }
}
