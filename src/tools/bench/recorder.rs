//! Collects the measurements of a run, and derives its report and warnings from them.
//!
//! Each worker thread has its own [`SampleRecorder`]. When the run is over, the recorders are
//! merged and converted into a [`BenchReport`].

use std::time::Duration;

use super::latency::LatencyHistogram;
use super::plan::BenchPlan;
use super::report::{BenchReport, PeriodStats, RunCounters, WorkloadStats};
use super::warning::{OpenQueryLimit, RunWarning};

/// An open-loop run has reached its rate if the agent completes at least this fraction of the
/// offered commands per second.
const ACHIEVED_RATE_RATIO_MIN: f64 = 0.95;
/// A run whose deliveries end at least this long after the load is checked for a backlog at the
/// listeners.
const BACKLOG_DURATION_MIN: Duration = Duration::from_secs(1);
/// A worker that is busy for at least this fraction of the time is reported as a bottleneck.
const SATURATED_UTILIZATION_MIN: f64 = 0.9;
/// A warning is reported if a worker's late wakeups add up to this fraction of the run. From 1% on,
/// the 99th percentile latency reflects the generator's scheduling delays instead of the agent's
/// performance.
const OVERSLEEP_FRACTION_MAX: f64 = 0.01;
/// The same for the time that a worker of a closed loop spends in the kernel's run queue. The limit
/// is higher, because that time includes the normal cost of every wakeup.
const RUN_QUEUE_FRACTION_MAX: f64 = 0.2;
/// The commands in flight count as the limit of a run if it reaches this fraction of the rate that
/// they allow at the shortest round trip. Commands then spend more time traveling than in the
/// agent's queues.
const IN_FLIGHT_CEILING_FRACTION_MIN: f64 = 0.5;
/// In an open loop, at least this fraction of the commands must also have waited for a free slot,
/// which is enough to raise the 99th percentile latency.
const SLOT_WAIT_FRACTION_MIN: f64 = 0.01;

/// What happened to a command or an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SampleKind {
    /// A command received a successful response.
    Completed,
    /// An event reached a subscriber.
    Delivered,
    /// No response arrived. Only the latency is recorded, as a lower bound.
    TimedOut,
}

/// The samples of a run, an interval or a workload.
#[derive(Debug, Clone, Default)]
pub(super) struct Samples {
    pub(super) completed_count: u64,
    pub(super) delivered_count: u64,
    latencies: LatencyHistogram,
}

impl Samples {
    fn record(&mut self, kind: SampleKind, latency_nanos: Option<u64>, count: u64) {
        match kind {
            SampleKind::Completed => self.completed_count += count,
            SampleKind::Delivered => self.delivered_count += count,
            SampleKind::TimedOut => {}
        }
        if let Some(nanos) = latency_nanos {
            self.latencies.record(nanos, count);
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.completed_count += other.completed_count;
        self.delivered_count += other.delivered_count;
        self.latencies.merge(&other.latencies);
    }

    /// Summarizes the samples of the period from `start_nanos` to `end_nanos`, both measured from
    /// the start of the run.
    pub(super) fn summarize(&self, start_nanos: u64, end_nanos: u64) -> PeriodStats {
        let period_nanos = end_nanos.saturating_sub(start_nanos);
        PeriodStats {
            until_secs: end_nanos as f64 / 1e9,
            completed: self.completed_count,
            completed_per_second: per_second(self.completed_count, period_nanos),
            delivered: self.delivered_count,
            delivered_per_second: per_second(self.delivered_count, period_nanos),
            response: self.latencies.summary(),
        }
    }
}

fn per_second(count: u64, period_nanos: u64) -> f64 {
    count as f64 * 1e9 / period_nanos.max(1) as f64
}

/// The period between two samples, in nanoseconds since the start of the run.
#[derive(Debug, Clone, Copy)]
struct TimeSpan {
    first_nanos: u64,
    last_nanos: u64,
}

impl TimeSpan {
    const fn at(now: u64) -> Self {
        Self {
            first_nanos: now,
            last_nanos: now,
        }
    }

    fn union(self, other: Self) -> Self {
        Self {
            first_nanos: self.first_nanos.min(other.first_nanos),
            last_nanos: self.last_nanos.max(other.last_nanos),
        }
    }
}

/// The measurements of one worker, or of all workers after merging. Times are in nanoseconds since
/// the start of the run.
#[derive(Debug)]
pub(super) struct SampleRecorder {
    pub(super) all_samples: Samples,
    /// The samples of the current interval, if intervals are reported.
    pub(super) interval_samples: Option<Samples>,
    /// The samples of each workload, if the mix has several.
    workload_samples: Vec<Samples>,
    /// Service times, measured from when each command was sent. Only recorded in an open loop.
    service_latencies: Option<LatencyHistogram>,
    pub(super) counters: RunCounters,
    /// The first error response.
    pub(super) first_error: Option<String>,
    /// The first limit at which the agent rejected a query.
    pub(super) open_query_limit: Option<OpenQueryLimit>,
    /// When the agent accepted the first and the last command.
    acceptance_span: Option<TimeSpan>,
    /// The time of the last successful response, or the end of the load if that is later.
    commands_ended_at_nanos: u64,
    /// The time of the last delivery, or `commands_ended_at_nanos` if that is later.
    pub(super) ended_at_nanos: u64,
    /// How long the busiest worker had been working when it last received something. Its wakeups
    /// during a later wait for lost messages are not part of the load.
    pub(super) busy_nanos: u64,
    /// How long a worker has waited for a CPU, for the worst worker: the time by which its sleeps
    /// exceeded their deadline and the timer slack or, in a closed loop, its time in the run queue.
    pub(super) cpu_wait_nanos: u64,
    /// The shortest time for which a successful command has occupied its slot.
    shortest_round_trip_nanos: Option<u64>,
    /// The number of commands that were sent late, because all slots were occupied.
    pub(super) slot_wait_count: u64,
}

impl SampleRecorder {
    pub(super) fn new(plan: &BenchPlan) -> Self {
        let workload_samples = if plan.mix.len() > 1 {
            vec![Samples::default(); plan.mix.len()]
        } else {
            Vec::new()
        };
        Self {
            all_samples: Samples::default(),
            interval_samples: plan.interval.map(|_| Samples::default()),
            workload_samples,
            service_latencies: plan.rate.map(|_| LatencyHistogram::default()),
            counters: RunCounters::default(),
            first_error: None,
            open_query_limit: None,
            acceptance_span: None,
            commands_ended_at_nanos: 0,
            ended_at_nanos: 0,
            busy_nanos: 0,
            cpu_wait_nanos: 0,
            shortest_round_trip_nanos: None,
            slot_wait_count: 0,
        }
    }

    /// Records `count` samples for a workload. Latency is measured from `due_at_nanos`, and is not
    /// recorded if that is `None`.
    pub(super) fn record(
        &mut self,
        now: u64,
        workload_index: usize,
        kind: SampleKind,
        due_at_nanos: Option<u64>,
        count: u64,
    ) {
        let latency_nanos = due_at_nanos.map(|due_at_nanos| now.saturating_sub(due_at_nanos));
        self.all_samples.record(kind, latency_nanos, count);
        if let Some(samples) = &mut self.interval_samples {
            samples.record(kind, latency_nanos, count);
        }
        if let Some(samples) = self.workload_samples.get_mut(workload_index) {
            samples.record(kind, latency_nanos, count);
        }
        match kind {
            SampleKind::Completed => self.extend_period(now),
            SampleKind::Delivered => self.ended_at_nanos = now,
            SampleKind::TimedOut => self.counters.timed_out += count,
        }
    }

    /// Records that the agent has accepted a command, which may still have to reach other agents.
    pub(super) fn record_acceptance(&mut self, accepted_at_nanos: u64) {
        self.extend_acceptance_span(TimeSpan::at(accepted_at_nanos));
    }

    fn extend_acceptance_span(&mut self, span: TimeSpan) {
        self.acceptance_span = match self.acceptance_span {
            Some(earlier) => Some(earlier.union(span)),
            None => Some(span),
        };
    }

    /// Makes the periods of all rates last at least until `end_nanos`.
    pub(super) fn extend_period(&mut self, end_nanos: u64) {
        self.commands_ended_at_nanos = self.commands_ended_at_nanos.max(end_nanos);
        self.ended_at_nanos = self.ended_at_nanos.max(end_nanos);
    }

    /// The successful commands per second of the whole run.
    fn completion_rate(&self, samples: &Samples) -> f64 {
        per_second(samples.completed_count, self.commands_ended_at_nanos)
    }

    fn fraction_of_run(&self, nanos: u64) -> f64 {
        (nanos as f64 / self.ended_at_nanos.max(1) as f64).min(1.0)
    }

    /// Records the time between sending a command and its response.
    pub(super) fn record_service_time(&mut self, nanos: u64) {
        if let Some(service_latencies) = &mut self.service_latencies {
            service_latencies.record(nanos, 1);
        }
    }

    pub(super) fn record_round_trip(&mut self, nanos: u64) {
        let shortest = self.shortest_round_trip_nanos.get_or_insert(nanos);
        *shortest = nanos.min(*shortest);
    }

    /// Adds the measurements of another worker, except for its current interval.
    pub(super) fn merge(&mut self, other: Self) {
        self.all_samples.merge(&other.all_samples);
        for (merged, samples) in self
            .workload_samples
            .iter_mut()
            .zip(&other.workload_samples)
        {
            merged.merge(samples);
        }
        if let Some(merged) = &mut self.service_latencies
            && let Some(other) = &other.service_latencies
        {
            merged.merge(other);
        }
        self.counters.merge(&other.counters);
        self.first_error = self.first_error.take().or(other.first_error);
        self.open_query_limit = self.open_query_limit.or(other.open_query_limit);
        if let Some(span) = other.acceptance_span {
            self.extend_acceptance_span(span);
        }
        self.extend_period(other.commands_ended_at_nanos);
        self.ended_at_nanos = self.ended_at_nanos.max(other.ended_at_nanos);
        self.busy_nanos = self.busy_nanos.max(other.busy_nanos);
        self.cpu_wait_nanos = self.cpu_wait_nanos.max(other.cpu_wait_nanos);
        if let Some(nanos) = other.shortest_round_trip_nanos {
            self.record_round_trip(nanos);
        }
        self.slot_wait_count += other.slot_wait_count;
    }

    /// Returns a warning if the number of commands in flight explains the `achieved` rate. By
    /// Little's law, no agent can exceed that number per round trip.
    fn check_commands_in_flight(&self, plan: &BenchPlan, achieved: f64) -> Option<RunWarning> {
        let slot_count = plan.client_count * plan.pipeline_depth;
        let could_use_more_slots = if plan.rate.is_some() {
            self.slot_wait_count as f64 >= SLOT_WAIT_FRACTION_MIN * self.counters.sent as f64
        } else {
            // One command at a time is a deliberate measurement of the round trip.
            slot_count > 1
        };
        let round_trip = Duration::from_nanos(self.shortest_round_trip_nanos?);
        let ceiling = slot_count as f64 / round_trip.as_secs_f64();
        if !could_use_more_slots || achieved < IN_FLIGHT_CEILING_FRACTION_MIN * ceiling {
            return None;
        }
        Some(RunWarning::TooFewInFlight {
            slot_count,
            round_trip,
            can_pipeline: plan.can_pipeline(),
        })
    }

    /// Returns the warnings for the run. `load_end_nanos` is when the schedule ended.
    fn warnings(&self, plan: &BenchPlan, load_end_nanos: u64) -> Vec<RunWarning> {
        let mut warnings = Vec::new();
        let span = self.acceptance_span.unwrap_or(TimeSpan::at(0));
        let achieved = self.completion_rate(&self.all_samples);
        if let Some(requested) = plan.rate {
            let counters = &self.counters;
            let scheduled_count = counters
                .sent
                .max(self.all_samples.completed_count + counters.timed_out);
            // Poisson arrivals and short runs can offer less than the nominal rate, so compare with
            // the rate that was actually scheduled.
            let offered_rate = (requested as f64).min(per_second(scheduled_count, load_end_nanos));
            // Keeping pace is judged from the first response on, so that a high but constant
            // latency is not mistaken for a growing backlog.
            let paced_nanos = (span.last_nanos - span.first_nanos).max(load_end_nanos);
            let pace = per_second(self.all_samples.completed_count, paced_nanos);
            if pace < ACHIEVED_RATE_RATIO_MIN * offered_rate {
                warnings.push(RunWarning::RateNotReached {
                    requested,
                    achieved,
                    can_pipeline: plan.can_pipeline(),
                });
            }
        }
        warnings.extend(self.check_commands_in_flight(plan, achieved));
        // This limit explains a low rate better, and more commands in flight would only add errors.
        if let Some(limit) = self.open_query_limit {
            warnings = vec![RunWarning::TooManyOpenQueries(limit)];
        }
        // A few stragglers leave the median latency low, whereas a growing backlog raises it to
        // half of the final lag.
        let accepted_at_nanos = load_end_nanos.max(span.last_nanos);
        let lag = Duration::from_nanos(self.ended_at_nanos.saturating_sub(accepted_at_nanos));
        let median_secs = self.all_samples.latencies.summary().p50 / 1e6;
        let has_listeners = plan.stamped_workload_index().is_some() || plan.awaits_members();
        if has_listeners && lag >= BACKLOG_DURATION_MIN && median_secs >= lag.as_secs_f64() / 4.0 {
            warnings.push(RunWarning::ListenersFellBehind(lag));
        }
        let utilization = self.fraction_of_run(self.busy_nanos);
        if utilization >= SATURATED_UTILIZATION_MIN {
            warnings.push(RunWarning::GeneratorSaturated(utilization));
        }
        let cpu_wait_fraction_max = match plan.rate {
            Some(_) => OVERSLEEP_FRACTION_MAX,
            None => RUN_QUEUE_FRACTION_MAX,
        };
        let cpu_wait_fraction = self.fraction_of_run(self.cpu_wait_nanos);
        if cpu_wait_fraction >= cpu_wait_fraction_max {
            warnings.push(RunWarning::GeneratorDescheduled(cpu_wait_fraction));
        }
        warnings
    }

    /// Builds the report. The coordinator fills in `intervals`, and where, when and how the run
    /// took place, afterwards.
    pub(super) fn into_report(
        self,
        plan: BenchPlan,
        setup_time: Duration,
        load_end_nanos: u64,
    ) -> BenchReport {
        let summarize = |samples: &Samples| PeriodStats {
            completed_per_second: self.completion_rate(samples),
            ..samples.summarize(0, self.ended_at_nanos)
        };
        let mut workloads = Vec::new();
        for ((workload, _), samples) in plan.mix.iter().zip(&self.workload_samples) {
            workloads.push(WorkloadStats {
                workload: workload.to_string(),
                stats: summarize(samples),
            });
        }
        BenchReport {
            system: String::new(),
            member_count: None,
            started_at: String::new(),
            host: String::new(),
            workload: plan.format_mix(),
            workloads,
            warnings: self.warnings(&plan, load_end_nanos),
            plan,
            overall: summarize(&self.all_samples),
            setup_secs: setup_time.as_secs_f64(),
            counters: self.counters,
            generator_utilization: self.fraction_of_run(self.busy_nanos),
            service: self
                .service_latencies
                .as_ref()
                .map(LatencyHistogram::summary),
            intervals: Vec::new(),
            first_error: self.first_error,
            abort_reason: None,
            is_interrupted: false,
            latencies: self.all_samples.latencies,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ClientOptions;
    use crate::tools::bench::Workload;

    const SECOND_NANOS: u64 = 1_000_000_000;

    /// Returns the warnings for 1,000 commands that were due within one second, and whose first and
    /// last responses arrived at these times.
    fn warnings_for_run(
        first_completion_at: u64,
        last_completion_at: u64,
        utilization: f64,
    ) -> Vec<RunWarning> {
        let agent = ClientOptions::new("127.0.0.1:1".parse().unwrap());
        let plan = BenchPlan {
            rate: Some(1000),
            ..BenchPlan::new(agent, Workload::Members)
        };
        let mut recorder = SampleRecorder::new(&plan);
        recorder.counters.sent = 1000;
        recorder.busy_nanos = (utilization * last_completion_at as f64) as u64;
        recorder.record_acceptance(first_completion_at);
        recorder.record_acceptance(last_completion_at);
        recorder.record(last_completion_at, 0, SampleKind::Completed, None, 1000);
        recorder.warnings(&plan, SECOND_NANOS)
    }

    #[test]
    fn constant_latency_causes_no_rate_warning() {
        assert_eq!(warnings_for_run(SECOND_NANOS, 2 * SECOND_NANOS, 0.5), []);
    }

    #[test]
    fn backlog_at_listeners_is_reported_but_stragglers_are_not() {
        let lag = Duration::from_secs(2);
        for (late_count, expected) in [(10, None), (60, Some(RunWarning::ListenersFellBehind(lag)))]
        {
            let agent = ClientOptions::new("127.0.0.1:1".parse().unwrap());
            let plan = BenchPlan::new(agent, Workload::FanOut);
            let mut recorder = SampleRecorder::new(&plan);
            recorder.record(1000, 0, SampleKind::Delivered, Some(0), 100 - late_count);
            recorder.record(
                3 * SECOND_NANOS,
                0,
                SampleKind::Delivered,
                Some(0),
                late_count,
            );
            assert_eq!(recorder.warnings(&plan, SECOND_NANOS).pop(), expected);
        }
    }

    #[test]
    fn slow_broadcast_of_tags_is_no_backlog_at_listeners() {
        let agent = ClientOptions::new("127.0.0.1:1".parse().unwrap());
        let plan = BenchPlan::new(agent, Workload::Tags);
        let mut recorder = SampleRecorder::new(&plan);
        recorder.record_acceptance(0);
        recorder.record(2 * SECOND_NANOS, 0, SampleKind::Completed, Some(0), 1);
        assert_eq!(recorder.warnings(&plan, 0), []);
    }

    #[test]
    fn closed_loop_reports_starvation_but_not_normal_wakeups() {
        let agent = ClientOptions::new("127.0.0.1:1".parse().unwrap());
        let plan = BenchPlan::new(agent, Workload::Members);
        let mut recorder = SampleRecorder::new(&plan);
        recorder.extend_period(SECOND_NANOS);
        for (fraction, expected) in [
            (0.05, None),
            (0.5, Some(RunWarning::GeneratorDescheduled(0.5))),
        ] {
            recorder.cpu_wait_nanos = (fraction * 1e9) as u64;
            assert_eq!(recorder.warnings(&plan, SECOND_NANOS).pop(), expected);
        }
    }

    /// Whether a run of one second, whose shortest round trip took 50 ms, is attributed to the 16
    /// commands in flight. They allow 320 per second.
    fn is_limited_by_slots(rate: Option<u64>, completed_count: u64, slot_wait_count: u64) -> bool {
        let agent = ClientOptions::new("127.0.0.1:1".parse().unwrap());
        let plan = BenchPlan {
            rate,
            ..BenchPlan::new(agent, Workload::Members)
        };
        let mut recorder = SampleRecorder::new(&plan);
        recorder.counters.sent = completed_count;
        recorder.slot_wait_count = slot_wait_count;
        recorder.record(
            SECOND_NANOS,
            0,
            SampleKind::Completed,
            None,
            completed_count,
        );
        for millis in [70, 50, 900] {
            recorder.record_round_trip(millis * 1_000_000);
        }
        let expected = RunWarning::TooFewInFlight {
            slot_count: 16,
            round_trip: Duration::from_millis(50),
            can_pipeline: true,
        };
        recorder.warnings(&plan, SECOND_NANOS).contains(&expected)
    }

    #[test]
    fn distant_agent_is_told_apart_from_overloaded_agent() {
        assert!(is_limited_by_slots(None, 300, 0));
        assert!(is_limited_by_slots(Some(1000), 300, 280));
        // The commands spent most of their time in the agent's queue.
        assert!(!is_limited_by_slots(None, 100, 0));
        assert!(!is_limited_by_slots(Some(1000), 100, 80));
        // The schedule asked for no more.
        assert!(!is_limited_by_slots(Some(300), 300, 0));
    }

    #[test]
    fn depth_is_advised_only_if_the_workload_uses_it() {
        for (workload, uses_depth) in [(Workload::Members, true), (Workload::Connect, false)] {
            let agent = ClientOptions::new("127.0.0.1:1".parse().unwrap());
            let mut plan = BenchPlan::new(agent, workload);
            plan.rate = Some(1000);
            let mut recorder = SampleRecorder::new(&plan);
            recorder.counters.sent = 1000;
            recorder.slot_wait_count = 1000;
            recorder.record(SECOND_NANOS, 0, SampleKind::Completed, None, 300);
            recorder.record_round_trip(SECOND_NANOS / 20);
            let warnings = recorder.warnings(&plan, SECOND_NANOS);
            assert_eq!(warnings.len(), 2, "{warnings:?}");
            for warning in warnings {
                let text = warning.to_string();
                assert_eq!(text.contains("-depth"), uses_depth, "{text}");
            }
        }
    }

    #[test]
    fn slow_agent_and_busy_generator_are_reported() {
        let rate_warning = RunWarning::RateNotReached {
            requested: 1000,
            achieved: 500.0,
            can_pipeline: true,
        };
        let saturation_warning = RunWarning::GeneratorSaturated(0.97);
        assert_eq!(
            warnings_for_run(0, 2 * SECOND_NANOS, 0.97),
            [rate_warning, saturation_warning]
        );
    }
}
