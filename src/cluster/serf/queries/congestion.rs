//! The congestion window of the calls to one target: how many may be in the network without a
//! reply.
//!
//! The window doubles per round trip until the first sign of congestion (slow start, RFC 5681), and
//! grows slowly afterwards. It shrinks on loss, which reveals a small buffer on the path, and on
//! delay, which reveals a large one before the probes of the failure detector time out in it.
//!
//! A slow handler looks like either. Therefore the calls in the upper half of the window ask for an
//! immediate ack, and only those *samples* measure the path and change the window. A sender that
//! does not need a larger window causes no acks, and gets no window that it has never tested (RFC
//! 7661).
//!
//! Loss means repeated timeouts, and delay a median round trip above half of `probe_timeout`.

use std::time::Duration;

/// Maximum number of calls in flight to one target.
pub(super) const WINDOW_MAX: usize = 512;

const INITIAL_SIZE: f64 = 32.0;
const SIZE_MIN: f64 = 4.0;
/// At this size, the target's slots are the limit, and no call is a sample.
const SIZE_MAX: f64 = 2.0 * WINDOW_MAX as f64;

/// After slow start, this many samples at most grow the window by one call. Each repeated timeout
/// takes one call away, so the window withstands a random loss of about a tenth of the packets.
const SAMPLES_PER_CALL_MAX: f64 = 16.0;

#[derive(Debug)]
pub(super) struct CongestionWindow {
    /// The limit for `unacked_count`, in calls.
    size: f64,
    unacked_count: usize,
    is_slow_start: bool,
    round_trip_min: Duration,
}

impl Default for CongestionWindow {
    fn default() -> Self {
        Self {
            size: INITIAL_SIZE,
            unacked_count: 0,
            is_slow_start: true,
            round_trip_min: Duration::MAX,
        }
    }
}

impl CongestionWindow {
    pub(super) fn has_room(&self) -> bool {
        self.unacked_count < self.size as usize
    }

    /// Counts a call until [`release`](Self::release). Returns whether the call is a sample.
    pub(super) fn acquire(&mut self) -> bool {
        self.unacked_count += 1;
        self.unacked_count as f64 > self.size / 2.0
    }

    /// Stops counting a call, because it has its first reply or has ended.
    pub(super) const fn release(&mut self) {
        self.unacked_count -= 1;
    }

    /// Records the time until the first reply to a sample. The path counts as congested by the
    /// `median` of such times, which ignores the calls that were merely retransmitted.
    pub(super) fn record_sample(
        &mut self,
        round_trip: Duration,
        median: Duration,
        probe_timeout: Duration,
    ) {
        self.round_trip_min = self.round_trip_min.min(round_trip);
        if median > (probe_timeout / 2).max(2 * self.round_trip_min) {
            // This halves the window in one round trip.
            self.shrink(0.5);
        } else if self.is_slow_start {
            self.grow(1.0);
        } else {
            self.grow(1.0 / self.size.min(SAMPLES_PER_CALL_MAX));
        }
    }

    /// Records that a sample has timed out repeatedly. Single timeouts do not count, because random
    /// loss and slow handlers cause them too.
    pub(super) fn record_loss(&mut self) {
        self.shrink(1.0);
    }

    fn grow(&mut self, call_count: f64) {
        self.size = (self.size + call_count).min(SIZE_MAX);
    }

    fn shrink(&mut self, call_count: f64) {
        self.is_slow_start = false;
        self.size = (self.size - call_count).max(SIZE_MIN);
    }
}
