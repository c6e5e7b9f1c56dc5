//! What the cluster benchmarks of all systems share: their parameters, and the measurements of one
//! step.

use std::time::Duration;

use serfling::internal::tools::bench::LatencySummary;

use crate::page::format_number;

pub(crate) const PAYLOAD_BYTES: usize = 64;
/// Highest 99th percentile latency at which a rate still counts as sustained.
const P99_MICROS_MAX: f64 = 200_000.0;
pub(crate) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// The measurements of one *step*, in which events are sent at a single rate.
pub(crate) struct StepReport {
    /// Events per second.
    pub(crate) requested_rate: u64,
    /// Events per second that the system accepted from the publisher.
    pub(crate) achieved_rate: f64,
    pub(crate) latencies: LatencySummary,
    /// Number of deliveries that never arrived, summed over all subscribers.
    pub(crate) lost_count: u64,
}

impl StepReport {
    /// Whether the system reached 95% of the requested rate without losses and within the latency
    /// limit.
    pub(crate) fn is_sustained(&self) -> bool {
        let is_on_schedule = self.achieved_rate >= 0.95 * self.requested_rate as f64;
        is_on_schedule && self.lost_count == 0 && self.latencies.p99 <= P99_MICROS_MAX
    }

    /// Formats the median and 99th percentile latency as a table cell, in milliseconds.
    pub(crate) fn format_latencies(&self) -> String {
        let [p50, p99] =
            [self.latencies.p50, self.latencies.p99].map(|micros| format_number(micros / 1e3));
        match self.lost_count {
            0 => format!("{p50} / {p99}"),
            lost_count => format!("{p50} / {p99} ({lost_count} lost)"),
        }
    }
}
