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
    /// The refill rate. At least 1, so that it can be used as a divisor.
    tokens_per_second: u64,
    /// The bucket's capacity, expressed as the time that an empty bucket takes to refill.
    burst: Duration,
    /// When the bucket will be full again if nothing more is spent.
    full_at: Instant,
    /// `burst` before `full_at`, if the bucket has been used. Callers check far more often than
    /// they spend.
    ready_at: Option<Instant>,
}

impl TokenBucket {
    /// Creates a full bucket that gains `tokens_per_second` and holds as many tokens as accumulate
    /// during `burst`.
    pub(crate) fn new(now: Instant, tokens_per_second: usize, burst: Duration) -> Self {
        Self {
            tokens_per_second: tokens_per_second.max(1) as u64,
            burst,
            full_at: now,
            ready_at: None,
        }
    }

    /// The earliest time, not before `now`, at which the caller may spend.
    pub(crate) fn ready_at(&self, now: Instant) -> Instant {
        self.ready_at.map_or(now, |ready_at| ready_at.max(now))
    }

    /// Whether the caller may spend now.
    pub(crate) fn is_ready(&self, now: Instant) -> bool {
        self.ready_at.is_none_or(|ready_at| ready_at <= now)
    }

    /// Removes `tokens`, even if that overdraws the bucket.
    pub(crate) fn spend(&mut self, now: Instant, tokens: usize) {
        let refill_nanos = (tokens as u64).saturating_mul(1_000_000_000) / self.tokens_per_second;
        self.full_at = self.full_at.max(now) + Duration::from_nanos(refill_nanos);
        self.ready_at = self.full_at.checked_sub(self.burst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Spends one token at a time until the bucket is overdrawn, and returns the number spent.
    fn drain(bucket: &mut TokenBucket, now: Instant) -> usize {
        let mut spent_tokens = 0;
        while bucket.is_ready(now) {
            bucket.spend(now, 1);
            spent_tokens += 1;
        }
        spent_tokens
    }

    #[test]
    fn idle_time_refills_bucket_only_to_capacity() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(start, 100, SECOND / 2);
        // The capacity is 50 tokens, and the last call overdraws the bucket by one.
        assert_eq!(drain(&mut bucket, start), 51);
        assert_eq!(drain(&mut bucket, start + SECOND / 10), 10);
        assert_eq!(drain(&mut bucket, start + 60 * SECOND), 51);
    }

    #[test]
    fn overdraft_delays_next_item() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(start, 100, SECOND);
        bucket.spend(start, 300);
        assert_eq!(bucket.ready_at(start), start + 2 * SECOND);
        assert!(bucket.is_ready(start + 2 * SECOND));
    }
}
