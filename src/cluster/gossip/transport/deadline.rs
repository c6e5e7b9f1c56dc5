//! Stream timeouts that are extended as long as data keeps flowing.
//!
//! A fixed deadline makes a large state on a slow link time out and start over forever. A pure idle
//! timeout lets a peer hold a stream open with one byte now and then (slowloris). This deadline
//! combines an idle timeout with a minimum data rate, like Apache's `mod_reqtimeout`: every KiB
//! transferred extends the deadline by one second.

use std::time::{Duration, Instant};

/// The slowest transfer that does not time out, in bytes per second.
const BYTES_PER_SECOND_MIN: usize = 1024;
/// The longest time that written bytes are given to reach the peer.
const DRAIN_DURATION_MAX: Duration = Duration::from_secs(60);

/// Tracks how much data a stream has transferred, and derives the stream's deadline from it.
#[derive(Debug)]
pub(super) struct StreamProgress {
    started_at: Instant,
    /// The start of the idle timeout. It is in the future while written bytes may still be in
    /// transit.
    idle_since: Instant,
    /// Total for both directions.
    transferred_bytes: usize,
}

impl StreamProgress {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            started_at: now,
            idle_since: now,
            transferred_bytes: 0,
        }
    }

    /// When the stream was opened, or began its current batch or pause.
    pub(super) const fn started_at(&self) -> Instant {
        self.started_at
    }

    /// Records received bytes, which restart the idle timeout.
    pub(super) fn record_received(&mut self, now: Instant, len: usize) {
        if len > 0 {
            self.transferred_bytes = self.transferred_bytes.saturating_add(len);
            self.idle_since = self.idle_since.max(now);
        }
    }

    /// Records written bytes. The kernel buffers them, so their progress cannot be observed; they
    /// are assumed to drain at the minimum rate.
    pub(super) fn record_written(&mut self, now: Instant, len: usize) {
        self.transferred_bytes = self.transferred_bytes.saturating_add(len);
        let drained_at = now + transfer_duration(len).min(DRAIN_DURATION_MAX);
        self.idle_since = self.idle_since.max(drained_at);
    }

    /// When the stream times out unless it makes more progress: the earlier of the minimum-rate
    /// deadline and the idle deadline.
    pub(super) fn deadline(&self, timeout: Duration) -> Instant {
        let rate_deadline = self.started_at + transfer_duration(self.transferred_bytes);
        rate_deadline.min(self.idle_since) + timeout
    }
}

/// The time that `len` bytes take at the minimum rate, rounded down to seconds.
const fn transfer_duration(len: usize) -> Duration {
    Duration::from_secs((len / BYTES_PER_SECOND_MIN) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// Simulates a stream that receives `bytes_per_second` for `transfer_secs`. Returns the time
    /// from opening the stream to its timeout.
    fn secs_until_timeout(bytes_per_second: usize, transfer_secs: u64) -> u64 {
        let opened_at = Instant::now();
        let mut progress = StreamProgress::new(opened_at);
        for now in (1..=transfer_secs).map(|second| opened_at + Duration::from_secs(second)) {
            if now < progress.deadline(TIMEOUT) {
                progress.record_received(now, bytes_per_second);
            }
        }
        (progress.deadline(TIMEOUT) - opened_at).as_secs()
    }

    #[test]
    fn transfer_at_minimum_rate_times_out_only_when_idle() {
        assert_eq!(
            secs_until_timeout(BYTES_PER_SECOND_MIN, 600),
            600 + TIMEOUT.as_secs()
        );
    }

    #[test]
    fn trickle_does_not_extend_deadline() {
        assert_eq!(secs_until_timeout(1, 600), TIMEOUT.as_secs());
    }

    #[test]
    fn burst_does_not_extend_idle_timeout() {
        assert_eq!(secs_until_timeout(1 << 20, 1), 1 + TIMEOUT.as_secs());
    }

    #[test]
    fn written_bytes_get_bounded_time_to_drain() {
        // The timeout of 10 seconds grows by one second per KiB, and by at most 60 seconds.
        for (written_len, expected_timeout_secs) in [(500, 10), (16 << 10, 26), (20 << 20, 70)] {
            let opened_at = Instant::now();
            let mut progress = StreamProgress::new(opened_at);
            progress.record_written(opened_at, written_len);
            assert_eq!(
                (progress.deadline(TIMEOUT) - opened_at).as_secs(),
                expected_timeout_secs
            );
        }
    }
}
