//! Truncated exponential backoff with jitter.
//!
//! Each delay is a constant factor longer than the previous one, up to a limit. A random fraction
//! is subtracted from every delay, so that nodes that started retrying together drift apart. See
//! "GRPC Connection Backoff Protocol" for the same algorithm.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

/// Parameters that control how the delays grow and how much they vary.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BackoffPolicy {
    /// Ratio between consecutive delays. At least 1.
    pub(crate) multiplier: f64,
    /// Largest fraction of a delay that is subtracted at random. Between 0 and 1.
    pub(crate) jitter: f64,
}

/// The state of one sequence of retries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Backoff {
    /// The next delay, before truncation and jitter.
    nominal_delay: Duration,
}

impl Backoff {
    /// Starts a schedule whose first delay is `initial_delay`.
    pub(crate) const fn new(initial_delay: Duration) -> Self {
        Self {
            nominal_delay: initial_delay,
        }
    }

    /// Returns the next delay, which is at most `delay_max`. The limit may change between calls.
    pub(crate) fn next_delay(
        &mut self,
        policy: BackoffPolicy,
        delay_max: Duration,
        rng: &mut StdRng,
    ) -> Duration {
        let nominal_delay = self.nominal_delay.min(delay_max);
        self.nominal_delay = nominal_delay.mul_f64(policy.multiplier);
        nominal_delay.mul_f64(1.0 - policy.jitter * rng.random::<f64>())
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn delays_grow_to_limit_and_vary_within_jitter() {
        let policy = BackoffPolicy {
            multiplier: 2.0,
            jitter: 0.25,
        };
        let mut rng = StdRng::seed_from_u64(1);
        let mut backoff = Backoff::new(Duration::from_secs(1));
        for nominal_secs in [1.0, 2.0, 4.0, 8.0, 10.0, 10.0] {
            let delay = backoff.next_delay(policy, Duration::from_secs(10), &mut rng);
            let ratio = delay.as_secs_f64() / nominal_secs;
            assert!(
                (0.75..1.0).contains(&ratio),
                "{delay:?} for {nominal_secs} s"
            );
        }
    }
}
