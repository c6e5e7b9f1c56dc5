//! Which nodes are new: they may not have merged the state of a member yet.

use std::time::{Duration, Instant};

/// Tells nodes that are new by the number of the first broadcast after they had come. In two periods: a node is new during the one in
/// which it came, and the next one.
#[derive(Debug)]
pub(crate) struct Newcomers {
    /// Nodes from before this number are no newcomers.
    pub(crate) settled: u64,
    /// Nodes from before this number are none any more at the end of the period.
    next: u64,
    end: Instant,
}

impl Newcomers {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            settled: 0,
            next: 0,
            end: now,
        }
    }

    /// Ends the period if it is over; `number` is that of the next broadcast.
    pub(crate) fn update(&mut self, now: Instant, number: u64, period: Duration) {
        if now >= self.end {
            let is_long_over = now >= self.end + period;
            self.settled = if is_long_over { number } else { self.next };
            self.next = number;
            self.end = now + period;
        }
    }
}
