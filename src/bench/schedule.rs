//! The arrival schedule of one worker: when each request is due, and when the load ends.
//!
//! All times are in nanoseconds since the start of the run.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::plan::Plan;

/// An abandoned backlog is reported in this many batches, however large it is.
const BACKLOG_BATCHES: u64 = 1024;

#[derive(Debug)]
pub(super) struct Schedule {
    /// Mean time between requests; `None` in a closed loop.
    period: Option<f64>,
    /// Set if arrivals follow a Poisson process. The seed is fixed, so that runs are comparable.
    poisson: Option<StdRng>,
    next_due: f64,
    /// Requests left of `Plan::requests`.
    remaining: u64,
    /// No request is due from this time on.
    end: u64,
}

impl Schedule {
    /// The share of a worker that owns the clients with the indexes `first..first + count`.
    pub(super) fn new(plan: &Plan, first: usize, count: usize) -> Self {
        let share_up_to = |total: u64, client: usize| {
            (u128::from(total) * client as u128 / plan.clients as u128) as u64
        };
        let total = plan.requests.unwrap_or(u64::MAX);
        let remaining = share_up_to(total, first + count) - share_up_to(total, first);
        let duration = u64::try_from(plan.duration.as_nanos()).unwrap_or(u64::MAX);
        let overall_period = plan.rate.map(|rate| 1e9 / rate as f64);
        let slowdown = plan.clients as f64 / count.max(1) as f64;
        let phase = first as f64 / count.max(1) as f64;
        Self {
            period: overall_period.map(|period| period * slowdown),
            poisson: plan.poisson.then(|| StdRng::seed_from_u64(first as u64)),
            next_due: overall_period.map_or(0.0, |period| period * phase),
            remaining,
            end: if remaining > 0 { duration } else { 0 },
        }
    }

    /// When the next request is due, which may be in the past; `None` if there are no more.
    pub(super) fn peek(&self, now: u64) -> Option<u64> {
        let due = self.period.map_or(now, |_| self.next_due as u64);
        (self.remaining > 0 && due < self.end).then_some(due)
    }

    /// Takes the next request if it is due, and returns the time at which it became due.
    pub(super) fn pop_due(&mut self, now: u64) -> Option<u64> {
        let due = self.peek(now).filter(|due| *due <= now)?;
        self.remaining -= 1;
        if self.remaining == 0 {
            self.end = due;
        }
        // The random number is below 1, so the logarithm is finite.
        let factor =
            (self.poisson.as_mut()).map_or(1.0, |rng| -libm::log(1.0 - rng.random::<f64>()));
        self.next_due += factor * self.period.unwrap_or_default();
        Some(due)
    }

    /// The time at which the load ends.
    pub(super) const fn end(&self) -> u64 {
        self.end
    }

    /// Ends the load early. Requests that are already due remain so.
    pub(super) fn end_at(&mut self, now: u64) {
        self.end = self.end.min(now);
    }

    /// Removes the requests that are due but were never sent. Returns batches of a due time and a number of requests.
    pub(super) fn take_backlog(&mut self) -> impl Iterator<Item = (u64, u64)> + use<> {
        let (first, period) = (self.next_due, self.period.unwrap_or(f64::INFINITY));
        let count = libm::ceil((self.end as f64 - first) / period) as u64;
        let count = count.min(std::mem::take(&mut self.remaining));
        let batch = count.div_ceil(BACKLOG_BATCHES).max(1);
        (0..count.div_ceil(batch)).map(move |index| {
            let skipped = index * batch;
            let due = first + skipped as f64 * period;
            (due as u64, batch.min(count - skipped))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::bench::Workload;
    use crate::client::Options;

    fn plan(rate: u64) -> Plan {
        let agent = Options::new("127.0.0.1:1".parse().unwrap());
        Plan {
            rate: Some(rate),
            duration: Duration::from_secs(3),
            ..Plan::new(agent, Workload::Members)
        }
    }

    #[test]
    fn sent_requests_and_backlog_add_up_to_the_planned_load() {
        let mut schedule = Schedule::new(&plan(1_000_000), 0, 16);
        let sent = std::iter::from_fn(|| schedule.pop_due(1_999_999)).count();
        assert_eq!(sent, 2000);
        let backlog: Vec<_> = schedule.take_backlog().collect();
        assert_eq!(backlog[0].0, 2_000_000);
        let unsent: u64 = backlog.iter().map(|(_, count)| count).sum();
        assert_eq!(unsent, 2_998_000);
        assert_eq!(schedule.peek(u64::MAX), None);
    }

    #[test]
    fn workers_divide_a_request_limit_exactly() {
        let plan = Plan {
            requests: Some(101),
            ..plan(1000)
        };
        let sent = [(0, 5), (5, 0), (5, 11)].map(|(first, count)| {
            let mut schedule = Schedule::new(&plan, first, count);
            std::iter::from_fn(|| schedule.pop_due(u64::MAX)).count()
        });
        assert_eq!(sent, [31, 0, 70]);
    }
}
