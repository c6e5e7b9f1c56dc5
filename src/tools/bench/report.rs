//! The results of a benchmark run, which are serialized as the JSON output.
//!
//! Two latencies are distinguished. Response time is measured from when a command was due, and
//! service time from when it was actually sent. They differ when an open loop falls behind its
//! schedule.
//!
//! Each rate is a count divided by a period that contains all of the counted work. For commands,
//! that period lasts until the end of the load or the last successful response, whichever is later.
//! For deliveries, it also includes the last delivery. The intervals partition the longer period.

use std::time::Duration;

use serde::{Serialize, Serializer};

use super::latency::{LatencyHistogram, LatencySummary};
use super::plan::{BenchPlan, Workload};
use super::warning::RunWarning;
use crate::client::ClientError;

/// Counts the commands of a run, and the ways in which commands and deliveries went wrong.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct RunCounters {
    /// Commands sent.
    pub sent: u64,
    /// Commands that the agent rejected with an error.
    pub errors: u64,
    /// Commands that were due but had no response at the timeout, whether or not they could be
    /// sent.
    #[serde(rename = "unanswered")]
    pub timed_out: u64,
    /// Deliveries of accepted events that never arrived, missing query responses, and idle
    /// connections that the agent closed.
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

impl RunCounters {
    pub(super) const fn merge(&mut self, other: &Self) {
        self.sent += other.sent;
        self.errors += other.errors;
        self.timed_out += other.timed_out;
        self.lost += other.lost;
        self.duplicates += other.duplicates;
        self.reordered += other.reordered;
        self.received_bytes += other.received_bytes;
        self.log_lines += other.log_lines;
    }
}

/// Throughput and latency of a run, an interval or a workload.
#[derive(Debug, Clone, Default, Serialize)]
pub struct PeriodStats {
    /// The end of the period, in seconds since the start of the run. For a whole run, this includes
    /// late deliveries.
    #[serde(rename = "until_seconds")]
    pub until_secs: f64,
    /// Commands that succeeded. A query succeeds when all responders have responded.
    #[serde(rename = "answered")]
    pub completed: u64,
    /// `completed` per second. For a whole run, late deliveries do not lower this rate.
    #[serde(rename = "answered_per_second")]
    pub completed_per_second: f64,
    /// Events that reached a subscriber, not counting duplicates.
    pub delivered: u64,
    /// `delivered` per second.
    pub delivered_per_second: f64,
    /// Latency from when a command was due until its response or, for events with subscribers,
    /// until each delivery. Commands that timed out are included with the time that they had waited
    /// at the timeout.
    pub response: LatencySummary,
}

/// The results of one workload of a mix.
#[derive(Debug, Clone, Serialize)]
pub struct WorkloadStats {
    /// The name of the workload.
    pub workload: String,
    /// The workload's throughput and latency.
    #[serde(flatten)]
    pub stats: PeriodStats,
}

/// The results of a run: throughput, latency and failure counts, overall and per workload and
/// interval.
///
/// The JSON keys double as the metric names in CSV columns and thresholds, so they must stay
/// stable.
#[derive(Debug, Clone, Serialize)]
pub struct BenchReport {
    /// The products and versions of the agents, such as `serfling 0.1.0`, or the main agent's
    /// address if they are unknown.
    pub system: String,
    /// The number of members of any status that the main agent listed before the run, if known.
    #[serde(rename = "members", skip_serializing_if = "Option::is_none")]
    pub member_count: Option<u64>,
    /// When the run started, in the format of RFC 3339.
    pub started_at: String,
    /// The name of the host on which the load generator ran.
    pub host: String,
    /// The workload mix in command-line syntax, such as `members:3,event:1`.
    pub workload: String,
    /// The plan that was run, after validation.
    pub plan: BenchPlan,
    /// The results of all workloads together.
    #[serde(flatten)]
    pub overall: PeriodStats,
    /// The time that it took to open the connections.
    #[serde(rename = "setup_seconds")]
    pub setup_secs: f64,
    /// Counters for commands, failures and received data.
    #[serde(flatten)]
    pub counters: RunCounters,
    /// The fraction of the time in which the busiest generator thread was not waiting.
    pub generator_utilization: f64,
    /// Latency from sending a command until its response, which excludes queueing in the generator.
    /// Only in an open loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<LatencySummary>,
    /// The results per workload, if the mix has several.
    #[serde(rename = "parts", skip_serializing_if = "Vec::is_empty")]
    pub workloads: Vec<WorkloadStats>,
    /// The results per interval. The last interval ends with the run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub intervals: Vec<PeriodStats>,
    /// Conditions that may have distorted the results.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<RunWarning>,
    /// The first error response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_error: Option<String>,
    /// Why the run ended early, if it did. The report covers the time until then.
    #[serde(
        rename = "ended",
        serialize_with = "serialize_message",
        skip_serializing_if = "Option::is_none"
    )]
    pub abort_reason: Option<ClientError>,
    /// Whether the user has interrupted the run. The report covers the time until then.
    #[serde(rename = "interrupted", skip_serializing_if = "std::ops::Not::not")]
    pub is_interrupted: bool,
    /// The distribution behind `overall.response`.
    #[serde(skip)]
    pub latencies: LatencyHistogram,
}

fn serialize_message<S: Serializer>(
    error: &Option<ClientError>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let message = error.as_ref().map(ClientError::describe);
    message.serialize(serializer)
}

impl BenchReport {
    /// Whether the run has lasted as long as planned.
    pub const fn is_finished(&self) -> bool {
        self.abort_reason.is_none() && !self.is_interrupted
    }

    /// Whether events or queries were accepted, and not one of them was delivered or completed.
    pub fn has_lost_everything(&self) -> bool {
        let has_arrivals = self.overall.delivered > 0 || self.has_completed(Workload::Query);
        self.counters.lost > 0 && !has_arrivals && !self.plan.has_workload(Workload::Idle)
    }

    /// Whether an open loop kept up with its schedule. Always true for a closed loop, and at a
    /// limit on open queries, which shows as errors.
    pub fn has_reached_rate(&self) -> bool {
        let mut warnings = self.warnings.iter();
        !warnings.any(|warning| matches!(warning, RunWarning::RateNotReached { .. }))
    }

    /// Whether every command was answered and every message arrived once, however late.
    pub fn is_faultless(&self) -> bool {
        self.faults().is_empty()
    }

    /// Whether the agents sustained the load: at the planned rate, without errors, losses or
    /// duplicates, and with a 99th percentile latency within the bound.
    pub fn is_sustained(&self, p99_bound: Duration) -> bool {
        self.shortfalls(p99_bound).is_empty()
    }

    /// Describes each condition of [`is_sustained`](Self::is_sustained) that the run does not meet.
    pub fn shortfalls(&self, p99_bound: Duration) -> Vec<&'static str> {
        let mut shortfalls = self.faults();
        if !self.has_reached_rate() {
            shortfalls.push("the rate was not reached");
        }
        if self.overall.response.p99 > p99_bound.as_secs_f64() * 1e6 {
            shortfalls.push("p99 exceeded the bound");
        }
        shortfalls
    }

    /// The shortfalls that are not a matter of speed.
    fn faults(&self) -> Vec<&'static str> {
        let counters = &self.counters;
        let conditions = [
            (self.abort_reason.is_some(), "the run ended early"),
            (
                !self.has_measured("response.p99"),
                "no latency was measured",
            ),
            (counters.errors > 0, "commands were rejected"),
            (counters.timed_out > 0, "commands were not answered"),
            (counters.lost > 0, "messages were lost"),
            (counters.duplicates > 0, "messages were duplicated"),
        ];
        let mut faults = Vec::new();
        for (is_unmet, text) in conditions {
            if is_unmet {
                faults.push(text);
            }
        }
        faults
    }

    /// Whether the run could observe the metric with this name. Otherwise the metric is zero
    /// whatever happened, as `lost` is for events without a subscriber.
    pub fn has_measured(&self, metric: &str) -> bool {
        let plan = &self.plan;
        // The idle workload sends no commands, and counts the connections that the agent closes.
        if metric == "lost" && plan.has_workload(Workload::Idle) {
            return true;
        }
        let sends_events =
            plan.has_workload(Workload::Event) || plan.has_workload(Workload::FanOut);
        // Lost responses are counted even if no query has completed.
        if metric == "lost" && self.counters.lost > 0 && !sends_events {
            return true;
        }
        if self.overall.completed == 0 {
            return false;
        }

        let has_accepted_events =
            self.has_completed(Workload::Event) || self.has_completed(Workload::FanOut);
        let tracks_events = plan.subscribers_per_agent > 0 && has_accepted_events;
        let has_deliveries = self.overall.delivered > 0;
        // In a mix, a metric that ignores the events would cover only a part of the load.
        let tracks_queries = !sends_events && self.has_completed(Workload::Query);
        let tracks_idle_connections = !sends_events && plan.idle_count > 0;
        // Such events have a latency only once they arrive, and no service time.
        let times_deliveries = plan.stamped_workload_index().is_some();
        match metric {
            "lost" => tracks_events || tracks_queries || tracks_idle_connections,
            "duplicates" => has_deliveries || tracks_queries,
            "reordered" => has_deliveries,
            "delivered" | "delivered_per_second" => tracks_events,
            "log_lines" => plan.monitor_count > 0,
            _ if metric.starts_with("response.") => has_deliveries || !times_deliveries,
            _ if metric.starts_with("service.") => self.service.is_some() && !times_deliveries,
            _ => true,
        }
    }

    /// Whether a command of this workload has succeeded. A short run may not have drawn every
    /// workload of its mix.
    fn has_completed(&self, workload: Workload) -> bool {
        if self.workloads.is_empty() {
            return self.plan.has_workload(workload) && self.overall.completed > 0;
        }
        let name = workload.to_string();
        self.workloads
            .iter()
            .any(|part| part.workload == name && part.stats.completed > 0)
    }
}
