//! Measures how long a node has been healthy, as Nomad's `min_healthy_time` does.
//!
//! One `ok` to the gate's request proves little, because it may come from the old release, or from
//! between two crashes. A *streak* is the time from a first `ok` to the latest. A *refusal* is any
//! other outcome of the gate's request or of a ping. A *break* ends the streak: several refusals in
//! a row, a slow failure, or direct evidence such as a restart. A break after an `ok` is a
//! *relapse*.

use std::time::{Duration, Instant};

/// This many refusals in a row end a streak. Fewer are tolerated, so that a flaky health check does
/// not stop a good rollout.
const BREAK_REFUSALS_MIN: usize = 3;
/// A health check that still fails this long after the latest `ok` is not flaky.
const FLAKY_DURATION_MAX: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Streak {
    /// The times of the first and the latest `ok` since the latest break.
    span: Option<(Instant, Instant)>,
    /// The number of refusals since the latest `ok`.
    refusal_count: usize,
    has_break: bool,
    has_relapse: bool,
}

impl Streak {
    pub(super) fn record_ok(&mut self, now: Instant) {
        let start = self.span.map_or(now, |(start, _)| start);
        self.span = Some((start, now));
        self.refusal_count = 0;
    }

    pub(super) fn record_refusal(&mut self) {
        self.refusal_count += 1;
        if self.refusal_count >= BREAK_REFUSALS_MIN {
            self.record_break();
        }
    }

    pub(super) fn record_break(&mut self) {
        self.has_break = true;
        self.has_relapse |= self.span.take().is_some();
    }

    /// `None` unless the node has answered `ok` since its latest break.
    pub(super) fn length(&self) -> Option<Duration> {
        self.span.map(|(start, end)| end - start)
    }

    /// Whether the latest answer was a refusal.
    pub(super) const fn is_refusing(&self) -> bool {
        self.refusal_count > 0
    }

    /// Whether the latest refusals may still be those of a flaky health check.
    pub(super) const fn may_be_flaky(&self) -> bool {
        self.is_refusing() && self.refusal_count < BREAK_REFUSALS_MIN
    }

    /// Whether the streak's latest `ok` is older than `FLAKY_DURATION_MAX`. A single failed health
    /// check then ends the streak.
    pub(super) fn is_stale(&self, now: Instant) -> bool {
        self.span
            .is_some_and(|(_, end)| now > end + FLAKY_DURATION_MAX)
    }

    pub(super) const fn has_break(&self) -> bool {
        self.has_break
    }

    pub(super) const fn has_relapse(&self) -> bool {
        self.has_relapse
    }
}
