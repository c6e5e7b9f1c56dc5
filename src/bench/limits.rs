//! Finds out which of an agent's rate limits throttled a run.
//!
//! To a client, backpressure looks like an overloaded agent. A serfling agent counts how often it reaches each limit,
//! so the counters are read before and after the run. Serf agents have no such limits.

use std::time::Duration;

use super::plan::{BenchPlan, Workload};
use super::report::RunWarning;
use crate::client::{Client, ClientOptions};

/// How long to wait for the counters. A stalled agent must not hold up the report.
const STATS_TIMEOUT: Duration = Duration::from_secs(1);

/// Each counter in the `gossip` section of `stats`, and the limit that it belongs to.
const LIMITS: [(&str, &str); 4] = [
    ("throttled_by_broadcast_rate", "broadcast_rate"),
    (
        "throttled_by_event_history",
        "its limit of half of event_history_bytes per second",
    ),
    (
        "throttled_by_query_responses",
        "broadcast_rate, counting the expected query responses",
    ),
    (
        "throttled_by_serf_agents",
        "its limit of 100 events or queries per second for clusters with Serf agents",
    ),
];

/// The counters of all sending agents together, in the order of [`LIMITS`].
pub(super) struct ThrottleCounts([u64; LIMITS.len()]);

impl ThrottleCounts {
    /// Reads the counters. Returns `None` if no limit applies to the workloads, or an agent does not report them.
    pub(super) fn read(plan: &BenchPlan) -> Option<Self> {
        let mut limited = [Workload::Event, Workload::FanOut, Workload::Query].into_iter();
        limited.find(|workload| plan.has_workload(*workload))?;
        let mut counts = [0_u64; LIMITS.len()];
        for agent in plan.senders.iter().chain([&plan.agent]) {
            let options = ClientOptions {
                connect_timeout: STATS_TIMEOUT,
                request_timeout: STATS_TIMEOUT,
                ..agent.clone()
            };
            let stats = Client::connect(&options).ok()?.stats().ok()?;
            for (count, (key, _)) in counts.iter_mut().zip(LIMITS) {
                *count = count.saturating_add(stats.get("gossip")?.get(key)?.parse().ok()?);
            }
        }
        Some(Self(counts))
    }

    /// Returns a warning for each limit that has been reached since `earlier`.
    pub(super) fn warnings_since(self, earlier: Self) -> impl Iterator<Item = RunWarning> {
        let counts = self.0.into_iter().zip(earlier.0).zip(LIMITS);
        counts.filter_map(|((now, before), (_, limit))| {
            let count = now.saturating_sub(before);
            (count > 0).then_some(RunWarning::Throttled { limit, count })
        })
    }
}
