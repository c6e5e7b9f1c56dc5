//! Stream timeouts that are extended as long as data keeps flowing.
//!
//! A fixed deadline makes a large state on a slow link time out and start over forever. A pure idle timeout lets a
//! peer hold a stream open with one byte now and then (slowloris). This deadline combines an idle timeout with a
//! minimum data rate, like Apache's `mod_reqtimeout`: every KiB transferred extends the deadline by one second.

use std::time::{Duration, Instant};

/// The slowest transfer that does not time out, in bytes per second.
const BYTES_PER_SECOND_MIN: usize = 1024;
/// The longest time that written bytes are given to reach the peer.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(60);

/// Tracks how much data a stream has transferred, and derives the stream's deadline from it.
#[derive(Debug)]
pub(super) struct StreamProgress {
    opened_at: Instant,
    /// The start of the idle timeout. It is in the future while written bytes may still be in transit.
    idle_since: Instant,
    transferred_bytes: usize,
}

impl StreamProgress {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            opened_at: now,
            idle_since: now,
            transferred_bytes: 0,
        }
    }

    /// When the stream was opened or accepted.
    pub(super) const fn opened_at(&self) -> Instant {
        self.opened_at
    }

    /// Records received bytes, which restart the idle timeout.
    pub(super) fn record_received(&mut self, now: Instant, len: usize) {
        if len > 0 {
            self.transferred_bytes = self.transferred_bytes.saturating_add(len);
            self.idle_since = self.idle_since.max(now);
        }
    }

    /// Records written bytes. The kernel buffers them, so their progress cannot be observed; they are assumed to
    /// drain at the minimum rate.
    pub(super) fn record_written(&mut self, now: Instant, len: usize) {
        self.transferred_bytes = self.transferred_bytes.saturating_add(len);
        let drained_at = now + transfer_time(len).min(DRAIN_TIME_MAX);
        self.idle_since = self.idle_since.max(drained_at);
    }

    /// When the stream times out unless it makes more progress: the earlier of the minimum-rate deadline and the
    /// idle deadline.
    pub(super) fn deadline(&self, timeout: Duration) -> Instant {
        let rate_deadline = self.opened_at + transfer_time(self.transferred_bytes);
        rate_deadline.min(self.idle_since) + timeout
    }
}

/// The time that `bytes` take at the minimum rate, rounded down to seconds.
const fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// Simulates a stream that receives `bytes_per_second` for `seconds`, and returns when it times out.
    fn seconds_until_timeout(bytes_per_second: usize, seconds: u64) -> u64 {
        let start = Instant::now();
        let mut progress = StreamProgress::new(start);
        for now in (1..=seconds).map(|second| start + Duration::from_secs(second)) {
            if now < progress.deadline(TIMEOUT) {
                progress.record_received(now, bytes_per_second);
            }
        }
        (progress.deadline(TIMEOUT) - start).as_secs()
    }

    #[test]
    fn slow_transfer_times_out_only_after_it_stops() {
        assert_eq!(seconds_until_timeout(1024, 600), 610);
    }

    #[test]
    fn trickle_does_not_extend_the_deadline() {
        assert_eq!(seconds_until_timeout(1, 600), 10);
    }

    #[test]
    fn burst_does_not_extend_the_idle_timeout() {
        assert_eq!(seconds_until_timeout(1 << 20, 1), 11);
    }

    #[test]
    fn written_bytes_get_bounded_time_to_drain() {
        for (bytes, seconds) in [(500, 10), (16 << 10, 26), (20 << 20, 70)] {
            let start = Instant::now();
            let mut progress = StreamProgress::new(start);
            progress.record_written(start, bytes);
            assert_eq!((progress.deadline(TIMEOUT) - start).as_secs(), seconds);
        }
    }
}
