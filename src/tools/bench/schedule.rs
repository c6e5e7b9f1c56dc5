//! The arrival schedule of one worker: when each command is due, and when the load ends.
//!
//! In an open loop, due times follow from the rate alone and do not depend on responses, which
//! avoids coordinated omission. In a closed loop, the next command is always due immediately. All
//! times are in nanoseconds since the start of the run.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::plan::BenchPlan;

/// The maximum number of batches in which unsent commands are reported. This bounds the cost of
/// recording a large backlog.
const BACKLOG_BATCHES_MAX: u64 = 1024;

/// Consecutive commands that were due but never sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct BacklogBatch {
    /// When the first of the commands was due.
    pub(super) due_at_nanos: u64,
    pub(super) command_count: u64,
}

/// Generates the due times of one worker's commands.
#[derive(Debug)]
pub(super) struct ArrivalSchedule {
    /// Mean time between commands; `None` in a closed loop.
    mean_spacing_nanos: Option<f64>,
    /// Mean time between the commands of all workers together; 0 in a closed loop.
    overall_spacing_nanos: u64,
    /// The random source for Poisson arrivals, or `None` for evenly spaced ones. The seed is fixed,
    /// so that runs are comparable.
    poisson_rng: Option<StdRng>,
    /// When the first command of an open loop is due.
    first_due_at_nanos: f64,
    /// The time from the first command to the next one, in units of `mean_spacing_nanos`. With even
    /// spacing, this is a whole number, so rounding errors do not add up.
    elapsed_spacings: f64,
    /// The number of commands left in this worker's part of the plan's command limit.
    remaining_commands: u64,
    /// The end of the load. Only commands that are due before this time are sent.
    load_end_nanos: u64,
}

impl ArrivalSchedule {
    /// Creates the schedule for the worker that owns `client_count` clients, starting at index
    /// `first_client`. The worker gets a proportional part of the rate and of the command limit.
    pub(super) fn new(plan: &BenchPlan, first_client: usize, client_count: usize) -> Self {
        // Returns the part of `total` that belongs to the clients with an index below `client`. A
        // worker's quota is the difference between two such values, so the quotas add up to exactly
        // `total` despite rounding.
        let cumulative_quota = |total: u64, client: usize| {
            (u128::from(total) * client as u128 / plan.client_count as u128) as u64
        };
        let command_limit = plan.command_limit.unwrap_or(u64::MAX);
        let first_command = cumulative_quota(command_limit, first_client);
        let remaining_commands =
            cumulative_quota(command_limit, first_client + client_count) - first_command;
        let duration_nanos = u64::try_from(plan.duration.as_nanos()).unwrap_or(u64::MAX);
        let overall_spacing_nanos = plan.rate.map(|rate| 1e9 / rate as f64);
        // The rate is divided like the commands. With a low limit, some workers have no commands,
        // and the others must make up for them.
        let worker_spacing_factor = command_limit as f64 / remaining_commands.max(1) as f64;
        // Offset each worker's first command, so that the workers do not all send at the same
        // instant.
        let phase = first_command as f64 / remaining_commands.max(1) as f64;
        Self {
            mean_spacing_nanos: overall_spacing_nanos
                .map(|spacing| spacing * worker_spacing_factor),
            overall_spacing_nanos: overall_spacing_nanos.unwrap_or_default() as u64,
            poisson_rng: plan
                .is_poisson
                .then(|| StdRng::seed_from_u64(first_client as u64)),
            first_due_at_nanos: overall_spacing_nanos.map_or(0.0, |spacing| spacing * phase),
            elapsed_spacings: 0.0,
            remaining_commands,
            load_end_nanos: if remaining_commands > 0 {
                duration_nanos
            } else {
                0
            },
        }
    }

    /// When the next command of an open loop is due. The result is half a nanosecond late, so that
    /// truncating it rounds to the nearest nanosecond. Otherwise, a command that is due exactly at
    /// the end of the load could fall just before it.
    fn next_due_at_nanos(&self) -> f64 {
        let mean_spacing_nanos = self.mean_spacing_nanos.unwrap_or_default();
        self.first_due_at_nanos + self.elapsed_spacings * mean_spacing_nanos + 0.5
    }

    /// When the next command is due, which may be in the past; `None` if there are no more.
    pub(super) fn peek_due_time(&self, now: u64) -> Option<u64> {
        let is_open_loop = self.mean_spacing_nanos.is_some();
        let due_at = if is_open_loop {
            self.next_due_at_nanos() as u64
        } else {
            now
        };
        if self.remaining_commands == 0 || due_at >= self.load_end_nanos {
            return None;
        }
        Some(due_at)
    }

    /// Takes the next command if it is due, and returns the time at which it became due.
    pub(super) fn pop_due(&mut self, now: u64) -> Option<u64> {
        let due_at = self.peek_due_time(now)?;
        if due_at > now {
            return None;
        }
        self.remaining_commands -= 1;
        if self.remaining_commands == 0 {
            // The last command takes up its share of the schedule too. Otherwise, two commands at
            // one per second would be reported as two per second.
            self.end_early(due_at + self.overall_spacing_nanos);
        }
        // Poisson arrivals have exponentially distributed spacing (inverse transform sampling). The
        // random number is below 1, so the logarithm is finite.
        self.elapsed_spacings += match &mut self.poisson_rng {
            Some(rng) => -libm::log(1.0 - rng.random::<f64>()),
            None => 1.0,
        };
        Some(due_at)
    }

    pub(super) const fn load_end_nanos(&self) -> u64 {
        self.load_end_nanos
    }

    /// Ends the load at `end_nanos` at the latest. Commands that were due earlier can still be
    /// sent.
    pub(super) fn end_early(&mut self, end_nanos: u64) {
        self.load_end_nanos = self.load_end_nanos.min(end_nanos);
    }

    /// Removes the backlog: the commands that were due but never sent. A closed loop has no
    /// backlog.
    pub(super) fn take_backlog(&mut self) -> Vec<BacklogBatch> {
        let remaining_commands = std::mem::take(&mut self.remaining_commands);
        let Some(mean_spacing_nanos) = self.mean_spacing_nanos else {
            return Vec::new();
        };
        let first_due_nanos = self.next_due_at_nanos();
        let backlog_nanos = self.load_end_nanos as f64 - first_due_nanos;
        let due_count = libm::ceil(backlog_nanos / mean_spacing_nanos) as u64;
        let backlog_count = due_count.min(remaining_commands);
        let batch_size = backlog_count.div_ceil(BACKLOG_BATCHES_MAX).max(1);
        let mut batches = Vec::new();
        for index in 0..backlog_count.div_ceil(batch_size) {
            let batch_offset = index * batch_size;
            let due_at = first_due_nanos + batch_offset as f64 * mean_spacing_nanos;
            batches.push(BacklogBatch {
                due_at_nanos: due_at as u64,
                command_count: batch_size.min(backlog_count - batch_offset),
            });
        }
        batches
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::client::ClientOptions;
    use crate::tools::bench::Workload;

    fn plan_with_rate(rate: u64) -> BenchPlan {
        let agent = ClientOptions::new("127.0.0.1:1".parse().unwrap());
        BenchPlan {
            rate: Some(rate),
            duration: Duration::from_secs(3),
            ..BenchPlan::new(agent, Workload::Members)
        }
    }

    /// Takes the commands that are due at `now`, and returns their number.
    fn pop_all_due(schedule: &mut ArrivalSchedule, now: u64) -> usize {
        let mut count = 0;
        while schedule.pop_due(now).is_some() {
            count += 1;
        }
        count
    }

    #[test]
    fn sent_commands_and_backlog_add_up_to_planned_load() {
        let mut schedule = ArrivalSchedule::new(&plan_with_rate(1_000_000), 0, 16);
        // One command is due per microsecond, so 2,000 of the 3 million commands are due in the
        // first 2 ms.
        let sent_count = pop_all_due(&mut schedule, 1_999_999);
        assert_eq!(sent_count, 2000);
        let backlog = schedule.take_backlog();
        assert_eq!(backlog[0].due_at_nanos, 2_000_000);
        let unsent_count: u64 = backlog.iter().map(|batch| batch.command_count).sum();
        assert_eq!(unsent_count, 2_998_000);
        assert_eq!(schedule.peek_due_time(u64::MAX), None);
    }

    #[test]
    fn workers_divide_command_limit_exactly() {
        let plan = BenchPlan {
            command_limit: Some(101),
            ..plan_with_rate(1000)
        };
        // Three workers own 5, 0 and 11 of the 16 clients.
        let sent_counts = [(0, 5), (5, 0), (5, 11)].map(|(first_client, client_count)| {
            let mut schedule = ArrivalSchedule::new(&plan, first_client, client_count);
            pop_all_due(&mut schedule, u64::MAX)
        });
        assert_eq!(sent_counts, [31, 0, 70]);
    }

    #[test]
    fn command_that_is_due_at_the_end_of_the_load_is_not_part_of_it() {
        for rate in 1..200 {
            let plan = plan_with_rate(rate);
            let mut schedule = ArrivalSchedule::new(&plan, 0, 16);
            let sent_count = pop_all_due(&mut schedule, u64::MAX);
            assert_eq!(sent_count as u64, 3 * rate);
            let backlog = ArrivalSchedule::new(&plan, 0, 16).take_backlog();
            assert_eq!(backlog.len() as u64, 3 * rate);
        }
    }

    #[test]
    fn few_commands_on_many_workers_keep_their_rate() {
        let plan = BenchPlan {
            command_limit: Some(3),
            ..plan_with_rate(2)
        };
        let mut due_times = Vec::new();
        for first_client in 0..16 {
            let mut schedule = ArrivalSchedule::new(&plan, first_client, 1);
            due_times.extend(schedule.pop_due(u64::MAX));
        }
        assert_eq!(due_times, [0, 500_000_000, 1_000_000_000]);
    }
}
