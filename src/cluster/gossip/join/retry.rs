//! The reconnect schedule of one target: exponential backoff whose attempts are divided among the
//! live members.
//!
//! All members notice the same departure and run the same schedule. To avoid `n` live members all
//! dialing the target at every step, each node earns a *credit* of `1 / n` per step, and makes an
//! attempt once its credit reaches 1. The initial credit is random, so the members take turns. Serf
//! draws a random number at each step instead; the average rate is the same, but accumulating
//! credit also bounds the time to the next attempt.
//!
//! Each seed and each failed member has its own schedule. The delay starts at `probe_interval` and
//! grows by a factor of 1.25, so it is about a quarter of the time that the target has been
//! unreachable, up to `reconnect_interval`. In the long run, a node makes at most four attempts per
//! `reconnect_interval` for all failed members together. A node that is alone always uses that
//! whole budget, because it sends no probes.
//!
//! An attempt to reach a failed member is a UDP ping by name to its last known address, followed by
//! a join if the ping is acknowledged. The members that were alive most recently go first. A node
//! repeats at most one unanswered ping per `reconnect_interval` over TCP, in case UDP is blocked.
//! Unless it is alone, it does so only for verified members, because the address of any other may
//! be forged. Without encryption, a forged member that moves between a probe and its ack counts as
//! verified at the new address, which the node then dials once per `reconnect_interval`.

use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;

use crate::util::backoff::{Backoff, BackoffPolicy};

/// With this multiplier, the delay is about a quarter of the time that the target has been
/// unreachable. A short partition heals within seconds, and the LAN profile reaches its ceiling
/// after two minutes.
const BACKOFF_POLICY: BackoffPolicy = BackoffPolicy {
    multiplier: 1.25,
    jitter: 0.2,
};

/// Decides when this node makes its next attempt to reach a target, which is a seed or a departed
/// member.
#[derive(Debug)]
pub(crate) struct RetrySchedule {
    backoff: Backoff,
    next_step_at: Instant,
    /// Grows by `1 / n` at each step of the schedule, where `n` is the number of live members. An
    /// attempt is ready once the credit reaches 1, and costs 1.
    attempt_credit: f64,
}

impl RetrySchedule {
    /// Starts a schedule whose first step is due immediately, and whose delays start at
    /// `delay_min`.
    pub(super) fn new(now: Instant, rng: &mut StdRng, delay_min: Duration) -> Self {
        Self::resume(now, rng, delay_min, Duration::ZERO)
    }

    /// Like [`new`](Self::new), but continues with the delay that a schedule has reached after
    /// `elapsed`.
    pub(super) fn resume(
        now: Instant,
        rng: &mut StdRng,
        delay_min: Duration,
        elapsed: Duration,
    ) -> Self {
        let delay = elapsed.mul_f64(BACKOFF_POLICY.multiplier - 1.0);
        // In a partition, many schedules start at the same time. A random phase spreads their steps
        // evenly, so the first attempt after the network heals comes sooner.
        let phase = rng.random_range(1.0..BACKOFF_POLICY.multiplier);
        Self {
            backoff: Backoff::new(delay.max(delay_min).mul_f64(phase)),
            next_step_at: now,
            attempt_credit: rng.random(),
        }
    }

    /// Starts a schedule whose first step is due after `delay`, and results in an attempt
    /// regardless of the cluster size.
    pub(super) fn with_initial_attempt(
        now: Instant,
        rng: &mut StdRng,
        delay_min: Duration,
        delay: Duration,
    ) -> Self {
        let schedule = Self::new(now, rng, delay_min);
        Self {
            next_step_at: now + delay,
            attempt_credit: 1.0 + schedule.attempt_credit,
            ..schedule
        }
    }

    /// When to call [`poll_attempt_ready`](Self::poll_attempt_ready) next.
    pub(super) const fn deadline(&self) -> Instant {
        self.next_step_at
    }

    /// Advances the schedule in a cluster of `live_count` members, with `backoff_max` as the
    /// longest backoff delay. Returns whether an attempt is ready. The attempt stays ready, and the
    /// deadline does not move, until the attempt is [recorded](Self::record_attempt).
    pub(super) fn poll_attempt_ready(
        &mut self,
        now: Instant,
        rng: &mut StdRng,
        live_count: usize,
        backoff_max: Duration,
    ) -> bool {
        if now < self.next_step_at {
            return false;
        }
        if self.attempt_credit < 1.0 {
            self.attempt_credit += 1.0 / live_count as f64;
        }
        if self.attempt_credit < 1.0 {
            self.schedule_next_step(now, rng, backoff_max);
        }
        self.attempt_credit >= 1.0
    }

    /// Spends the credit for the ready attempt, and backs off until the next step.
    pub(super) fn record_attempt(&mut self, now: Instant, rng: &mut StdRng, backoff_max: Duration) {
        self.attempt_credit -= 1.0;
        self.schedule_next_step(now, rng, backoff_max);
    }

    fn schedule_next_step(&mut self, now: Instant, rng: &mut StdRng, backoff_max: Duration) {
        self.next_step_at = now + self.backoff.next_delay(BACKOFF_POLICY, backoff_max, rng);
    }
}
