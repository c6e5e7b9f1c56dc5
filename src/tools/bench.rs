//! A load generator for the RPC protocol, used by `serfling bench`. It works against both serfling
//! and Serf agents.
//!
//! A run opens all connections, distributes them over [`worker`] threads, and sends commands for
//! the planned duration. It then drains, which means that it waits up to a timeout for outstanding
//! responses and event deliveries. The calling thread only coordinates the workers.
//!
//! There are two load models:
//!
//! - **Closed loop** (no rate): each client keeps `pipeline_depth` commands in flight and sends the
//!   next one when a response arrives.
//! - **Open loop** (with a rate): a [`schedule`] fixes when each command is due. Latency is
//!   measured from that time even if the command was sent late, so a stalled agent cannot hide the
//!   delay that it causes. This avoids coordinated omission, as Gil Tene's wrk2 does.
//!
//! Every scheduled command is reported as exactly one of completed, rejected, timed out or, for a
//! query, incomplete. Events carry a per-client sequence number, from which each subscriber counts
//! lost, duplicate and reordered deliveries ([`sequence`]). All connections belong to one process,
//! so measuring latency across agents needs no clock synchronization.
//!
//! The generated events, queries and tags are real and reach the whole cluster, under the name
//! `serfling-bench`.

mod agent_stats;
mod chart;
mod connection;
mod endpoint;
mod latency;
mod messages;
mod plan;
mod recorder;
mod report;
mod runner;
mod schedule;
mod sequence;
mod setup;
mod sweep;
mod warning;
mod worker;

pub use chart::{LatencyChart, Marker, MarkerKind, Series, VerticalUnit};
#[cfg(feature = "internal")]
pub use latency::LatencyHistogram;
pub use latency::{DistributionPoint, LatencySummary};
#[cfg(feature = "internal")]
pub use messages::CommandTemplate;
pub use plan::{BenchPlan, MemberFilter, PlanError, Workload};
pub use report::{BenchReport, PeriodStats, RunCounters};
pub use runner::run;
pub use sweep::RateSearch;
#[cfg(feature = "internal")]
pub use warning::OpenQueryLimit;
pub use warning::RunWarning;

use crate::client::ClientError;

/// Why a run produced no report.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The plan is invalid.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The agent is unreachable, or did not complete a single command.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The progress observer interrupted the run before the load started.
    #[error("the run was interrupted during its setup")]
    Interrupted,
}
