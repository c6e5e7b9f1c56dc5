//! Stream deadlines that measure progress.
//!
//! A fixed deadline makes a large state on a slow link time out and start over forever. A pure idle timeout lets a peer hold a
//! stream open with one byte now and then (slowloris). This deadline combines an idle timeout with a minimum data rate, like
//! Apache's `mod_reqtimeout`: every KiB transferred buys one more second.

use std::time::{Duration, Instant};

/// The slowest transfer that does not time out, in bytes per second.
const BYTES_PER_SECOND_MIN: usize = 1024;
/// The longest time that written bytes are given to reach the peer.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(60);

/// The progress of a stream, and the deadline that follows from it.
#[derive(Debug)]
pub(super) struct Progress {
    opened: Instant,
    /// The start of the idle timeout. It is in the future while written bytes may still be in transit.
    active_until: Instant,
    bytes: usize,
}

impl Progress {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            opened: now,
            active_until: now,
            bytes: 0,
        }
    }

    /// When the stream was opened or accepted.
    pub(super) const fn opened(&self) -> Instant {
        self.opened
    }

    pub(super) fn handle_received(&mut self, now: Instant, bytes: usize) {
        if bytes > 0 {
            self.bytes = self.bytes.saturating_add(bytes);
            self.active_until = self.active_until.max(now);
        }
    }

    /// The kernel buffers written bytes, so their progress cannot be observed. They are assumed to drain at the minimum rate.
    pub(super) fn handle_written(&mut self, now: Instant, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
        let drained = now + transfer_time(bytes).min(DRAIN_TIME_MAX);
        self.active_until = self.active_until.max(drained);
    }

    /// When the stream times out unless it makes more progress.
    pub(super) fn deadline(&self, timeout: Duration) -> Instant {
        let earned = self.opened + transfer_time(self.bytes);
        earned.min(self.active_until) + timeout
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

    /// Seconds until a stream times out that receives `bytes` every second for `seconds`.
    fn lifetime(bytes: usize, seconds: u64) -> u64 {
        let start = Instant::now();
        let mut progress = Progress::new(start);
        for now in (1..=seconds).map(|second| start + Duration::from_secs(second)) {
            if now < progress.deadline(TIMEOUT) {
                progress.handle_received(now, bytes);
            }
        }
        (progress.deadline(TIMEOUT) - start).as_secs()
    }

    #[test]
    fn slow_transfer_times_out_only_after_it_stops() {
        assert_eq!(lifetime(1024, 600), 610);
    }

    #[test]
    fn trickle_does_not_extend_the_deadline() {
        assert_eq!(lifetime(1, 600), 10);
    }

    #[test]
    fn burst_buys_no_idle_time() {
        assert_eq!(lifetime(1 << 20, 1), 11);
    }

    #[test]
    fn written_bytes_get_bounded_time_to_drain() {
        for (bytes, seconds) in [(500, 10), (16 << 10, 26), (20 << 20, 70)] {
            let start = Instant::now();
            let mut progress = Progress::new(start);
            progress.handle_written(start, bytes);
            assert_eq!((progress.deadline(TIMEOUT) - start).as_secs(), seconds);
        }
    }
}
