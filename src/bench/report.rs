//! The results of a run: what each worker records, and the report that combines them.

use std::fmt;
use std::time::Duration;

use serde::{Serialize, Serializer};

use super::latency::{Distribution, Latencies};
use super::plan::Plan;

/// An open loop has reached its rate if the agent completes at least this fraction of it.
const RATE_TOLERANCE: f64 = 0.95;
/// A worker that is busy for this fraction of the time is a bottleneck.
const SATURATION: f64 = 0.9;
/// If workers are descheduled for this fraction of the time, the 99th percentile measures the generator.
const LATENESS_MAX: f64 = 0.01;

/// What happened to a request or an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sample {
    Answered,
    Delivered,
    /// Only the latency is recorded, which is a lower bound.
    Unanswered,
}

/// The samples of a run, an interval or a workload.
#[derive(Debug, Clone, Default)]
pub(super) struct Samples {
    pub(super) answered: u64,
    pub(super) delivered: u64,
    latencies: Distribution,
}

impl Samples {
    pub(super) fn merge(&mut self, other: &Self) {
        self.answered += other.answered;
        self.delivered += other.delivered;
        self.latencies.merge(&other.latencies);
    }

    /// Summarizes samples that were taken between these times, in nanoseconds since the start of the run.
    pub(super) fn figures(&self, since: u64, until: u64) -> Figures {
        let seconds = until.saturating_sub(since).max(1) as f64 / 1e9;
        Figures {
            until_seconds: until as f64 / 1e9,
            answered: self.answered,
            answered_per_second: self.answered as f64 / seconds,
            delivered: self.delivered,
            delivered_per_second: self.delivered as f64 / seconds,
            response: self.latencies.summary(),
        }
    }
}

/// The counters of a run.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Totals {
    /// Requests sent.
    pub sent: u64,
    /// Requests that the agent rejected with an error.
    pub errors: u64,
    /// Requests that were due but had no response at the timeout, whether or not they could be sent.
    pub unanswered: u64,
    /// Deliveries of accepted events that never arrived, missing query responses, and idle connections that the agent closed.
    pub lost: u64,
    /// Events and query responses that arrived more than once.
    pub duplicates: u64,
    /// Events that arrived after a later event of the same client.
    pub reordered: u64,
    /// Bytes received from the agents.
    pub received_bytes: u64,
    /// Log lines received by monitors. Up to 512 per monitor may predate the run.
    pub log_lines: u64,
}

impl Totals {
    const fn merge(&mut self, other: &Self) {
        self.sent += other.sent;
        self.errors += other.errors;
        self.unanswered += other.unanswered;
        self.lost += other.lost;
        self.duplicates += other.duplicates;
        self.reordered += other.reordered;
        self.received_bytes += other.received_bytes;
        self.log_lines += other.log_lines;
    }
}

/// The measurements of one worker, or of all workers after merging. Times are in nanoseconds since the start of the run.
#[derive(Debug)]
pub(super) struct Recorder {
    pub(super) total: Samples,
    /// The samples of the current interval, if intervals are reported.
    pub(super) interval: Option<Samples>,
    /// The samples of each workload, if the mix has several.
    parts: Vec<Samples>,
    /// Latencies since sending, in an open loop.
    service: Option<Distribution>,
    pub(super) totals: Totals,
    /// The first error response.
    pub(super) first_error: Option<String>,
    /// The times of the first and the last completed request.
    completions: Option<(u64, u64)>,
    /// The time of the last sample, or the end of the load if that is later.
    pub(super) end: u64,
    /// The fraction of the time in which the busiest worker was not waiting.
    pub(super) utilization: f64,
    /// The highest fraction of the time for which a worker overslept.
    pub(super) lateness: f64,
}

impl Recorder {
    pub(super) fn new(plan: &Plan) -> Self {
        let parts = plan.mix.iter().filter(|_| plan.mix.len() > 1);
        Self {
            total: Samples::default(),
            interval: plan.interval.map(|_| Samples::default()),
            parts: parts.map(|_| Samples::default()).collect(),
            service: plan.rate.map(|_| Distribution::default()),
            totals: Totals::default(),
            first_error: None,
            completions: None,
            end: 0,
            utilization: 0.0,
            lateness: 0.0,
        }
    }

    /// Records `count` samples for the workload at this position of the mix. Without `due`, they have no latency.
    pub(super) fn record(
        &mut self,
        now: u64,
        workload: usize,
        sample: Sample,
        due: Option<u64>,
        count: u64,
    ) {
        let scopes = std::iter::once(&mut self.total).chain(&mut self.interval);
        for samples in scopes.chain(self.parts.get_mut(workload)) {
            match sample {
                Sample::Answered => samples.answered += count,
                Sample::Delivered => samples.delivered += count,
                Sample::Unanswered => {}
            }
            if let Some(due) = due {
                samples.latencies.record(now.saturating_sub(due), count);
            }
        }
        match sample {
            Sample::Answered => self.completions.get_or_insert((now, now)).1 = now,
            Sample::Delivered => {}
            Sample::Unanswered => return self.totals.unanswered += count,
        }
        self.end = now;
    }

    /// Records the time between sending a request and its response.
    pub(super) fn record_service(&mut self, nanos: u64) {
        if let Some(service) = &mut self.service {
            service.record(nanos, 1);
        }
    }

    /// Adds the measurements of another worker, except for its current interval.
    pub(super) fn merge(&mut self, other: Self) {
        self.total.merge(&other.total);
        for (own, other) in self.parts.iter_mut().zip(&other.parts) {
            own.merge(other);
        }
        if let (Some(own), Some(other)) = (&mut self.service, &other.service) {
            own.merge(other);
        }
        self.totals.merge(&other.totals);
        self.first_error = self.first_error.take().or(other.first_error);
        let spans = self.completions.into_iter().chain(other.completions);
        self.completions = spans.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
        self.end = self.end.max(other.end);
        self.utilization = self.utilization.max(other.utilization);
        self.lateness = self.lateness.max(other.lateness);
    }

    /// `load_end` is the time from which no more requests were due.
    fn warnings(&self, plan: &Plan, load_end: u64) -> Vec<Warning> {
        let mut warnings = Vec::new();
        if let Some(requested) = plan.rate {
            // Measuring from the first completion leaves out a constant latency, which does not limit the rate.
            let (first, last) = self.completions.unwrap_or_default();
            let seconds = (last - first).max(load_end).max(1) as f64 / 1e9;
            let achieved = self.total.answered as f64 / seconds;
            let totals = &self.totals;
            let scheduled = totals.sent.max(self.total.answered + totals.unanswered);
            // Random arrivals and short runs offer less than the nominal rate.
            let offered = (requested as f64).min(scheduled as f64 * 1e9 / load_end.max(1) as f64);
            if achieved < RATE_TOLERANCE * offered {
                warnings.push(Warning::RateNotReached {
                    requested,
                    achieved,
                });
            }
        }
        if self.utilization >= SATURATION {
            warnings.push(Warning::GeneratorSaturated(self.utilization));
        }
        if self.lateness >= LATENESS_MAX {
            warnings.push(Warning::GeneratorDescheduled(self.lateness));
        }
        warnings
    }

    /// Builds the report, without the fields that only the coordinator knows.
    pub(super) fn into_report(self, plan: Plan, setup: Duration, load_end: u64) -> Report {
        let parts = plan.mix.iter().zip(&self.parts);
        let parts = parts.map(|((workload, _), samples)| Part {
            workload: workload.to_string(),
            figures: samples.figures(0, self.end),
        });
        Report {
            workload: plan.mix_text(),
            parts: parts.collect(),
            warnings: self.warnings(&plan, load_end),
            plan,
            total: self.total.figures(0, self.end),
            setup_seconds: setup.as_secs_f64(),
            totals: self.totals,
            generator_utilization: self.utilization,
            service: self.service.as_ref().map(Distribution::summary),
            intervals: Vec::new(),
            first_error: self.first_error,
            ended: None,
            latencies: self.total.latencies,
        }
    }
}

/// A reason to distrust the figures of a run, or to read them differently.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Warning {
    /// The agent completed fewer requests than were scheduled.
    RateNotReached {
        /// The planned requests per second.
        requested: u64,
        /// The completed requests per second.
        achieved: f64,
    },
    /// A worker was busy for this fraction of the time.
    GeneratorSaturated(f64),
    /// A worker woke up late for this fraction of the time.
    GeneratorDescheduled(f64),
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::RateNotReached {
                requested,
                achieved,
            } => write!(
                f,
                "the requested rate was not reached: {achieved:.0} of {requested} requests per second. \
                 The agent is overloaded, or -clients and -depth allow too few requests in flight"
            ),
            Self::GeneratorSaturated(fraction) => write!(
                f,
                "the load generator was saturated ({:.0}% busy), so the agent may be faster than reported. \
                 Use more -threads, or give the generator its own CPU",
                fraction * 100.0
            ),
            Self::GeneratorDescheduled(fraction) => write!(
                f,
                "the load generator waited for a CPU for {:.0}% of the run, which inflates the latencies",
                fraction * 100.0
            ),
        }
    }
}

impl Serialize for Warning {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Throughput and latency of a run, an interval or a workload.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Figures {
    /// The end of the period, in seconds since the start of the run.
    pub until_seconds: f64,
    /// Requests that succeeded. A query succeeds when all responders have responded.
    pub answered: u64,
    /// `answered` per second.
    pub answered_per_second: f64,
    /// Events that reached a subscriber, not counting duplicates.
    pub delivered: u64,
    /// `delivered` per second.
    pub delivered_per_second: f64,
    /// Latency from when a request was due until its response or, for events with subscribers, until each delivery.
    /// Unanswered requests are included with the time that they had waited at the timeout.
    pub response: Latencies,
}

/// The results of one workload of a mix.
#[derive(Debug, Clone, Serialize)]
pub struct Part {
    /// The name of the workload.
    pub workload: String,
    /// Its results.
    #[serde(flatten)]
    pub figures: Figures,
}

/// The results of a run.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// The workload mix.
    pub workload: String,
    /// The settings.
    pub plan: Plan,
    /// The results of all workloads together.
    #[serde(flatten)]
    pub total: Figures,
    /// The time that it took to open the connections.
    pub setup_seconds: f64,
    /// The counters.
    #[serde(flatten)]
    pub totals: Totals,
    /// The fraction of the time in which the busiest generator thread was not waiting.
    pub generator_utilization: f64,
    /// Latency from sending a request until its response, which excludes queueing in the generator. Only in an open loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<Latencies>,
    /// The results per workload, if the mix has several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<Part>,
    /// The results per interval. The last interval includes the drain.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub intervals: Vec<Figures>,
    /// Reasons to distrust the figures.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Warning>,
    /// The first error response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_error: Option<String>,
    /// Why the run ended early, if it did. The report covers the time until then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended: Option<String>,
    /// The distribution behind `total.response`.
    #[serde(skip)]
    pub latencies: Distribution,
}

impl Report {
    /// Whether an open loop kept up with its schedule. Always true for a closed loop.
    pub fn reached_rate(&self) -> bool {
        let mut warnings = self.warnings.iter();
        !warnings.any(|warning| matches!(warning, Warning::RateNotReached { .. }))
    }

    /// Whether the agents sustained the load: at the planned rate, without errors, losses or duplicates, and with a 99th
    /// percentile latency within the bound.
    pub fn is_sustained(&self, p99_bound: Duration) -> bool {
        let totals = &self.totals;
        let failures = totals.errors + totals.unanswered + totals.lost + totals.duplicates;
        let is_complete = self.ended.is_none() && failures == 0 && self.reached_rate();
        is_complete && self.total.response.p99 <= p99_bound.as_secs_f64() * 1e6
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::Workload;
    use crate::client::Options;

    const SECOND: u64 = 1_000_000_000;

    /// The warnings for 1,000 requests that were due within one second and completed evenly between these times.
    fn warnings(first: u64, last: u64, utilization: f64) -> Vec<Warning> {
        let agent = Options::new("127.0.0.1:1".parse().unwrap());
        let plan = Plan {
            rate: Some(1000),
            ..Plan::new(agent, Workload::Members)
        };
        let mut recorder = Recorder::new(&plan);
        recorder.totals.sent = 1000;
        recorder.utilization = utilization;
        recorder.record(first, 0, Sample::Answered, None, 1);
        recorder.record(last, 0, Sample::Answered, None, 999);
        recorder.warnings(&plan, SECOND)
    }

    #[test]
    fn constant_latency_is_not_a_missed_rate() {
        assert_eq!(warnings(SECOND, 2 * SECOND, 0.5), []);
    }

    #[test]
    fn slow_agent_and_busy_generator_are_reported() {
        let missed = Warning::RateNotReached {
            requested: 1000,
            achieved: 500.0,
        };
        let saturated = Warning::GeneratorSaturated(0.97);
        assert_eq!(warnings(0, 2 * SECOND, 0.97), [missed, saturated]);
    }
}
