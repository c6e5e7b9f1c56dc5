//! A token bucket rate limiter.
//!
//! The bucket is stored as the time at which it will be full again (the generic cell rate
//! algorithm), so it needs no refill timer. A caller may spend whenever the balance is not
//! negative, and may overdraw. An item that costs more than the capacity therefore still passes,
//! and delays the next item accordingly.

use std::time::{Duration, Instant};

/// Limits the average rate of some cost, such as bytes or messages, and allows a bounded burst.
#[derive(Debug, Clone)]
pub(crate) struct TokenBucket {
    /// Tokens added per second.
    rate: u64,
    /// The capacity, as the time that an empty bucket takes to refill.
    burst: Duration,
    full_at: Instant,
}

impl TokenBucket {
    /// Creates a full bucket that gains `rate` tokens per second and holds `burst` worth of them.
    pub(crate) fn new(now: Instant, rate: usize, burst: Duration) -> Self {
        Self {
            rate: rate.max(1) as u64,
            burst,
            full_at: now,
        }
    }

    /// The earliest time, not before `now`, at which the caller may spend.
    pub(crate) fn ready_at(&self, now: Instant) -> Instant {
        now + self.debt(now)
    }

    /// Whether the caller may spend now.
    pub(crate) fn is_ready(&self, now: Instant) -> bool {
        self.debt(now).is_zero()
    }

    /// Removes `tokens`, even if that overdraws the bucket.
    pub(crate) fn spend(&mut self, now: Instant, tokens: usize) {
        let nanos = (tokens as u64).saturating_mul(1_000_000_000) / self.rate;
        self.full_at = self.full_at.max(now) + Duration::from_nanos(nanos);
    }

    fn debt(&self, now: Instant) -> Duration {
        let refill = self.full_at.saturating_duration_since(now);
        refill.saturating_sub(self.burst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn drain(bucket: &mut TokenBucket, now: Instant) -> usize {
        let mut spent = 0;
        while bucket.is_ready(now) {
            bucket.spend(now, 1);
            spent += 1;
        }
        spent
    }

    #[test]
    fn idle_time_refills_the_bucket_only_to_its_capacity() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(start, 100, SECOND / 2);
        assert_eq!(drain(&mut bucket, start), 51);
        assert_eq!(drain(&mut bucket, start + SECOND / 10), 10);
        assert_eq!(drain(&mut bucket, start + 60 * SECOND), 51);
    }

    #[test]
    fn overdraft_delays_the_next_item() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(start, 100, SECOND);
        bucket.spend(start, 300);
        assert_eq!(bucket.ready_at(start), start + 2 * SECOND);
        assert!(bucket.is_ready(start + 2 * SECOND));
    }
}
