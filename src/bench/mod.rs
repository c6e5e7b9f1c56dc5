//! A load generator for the RPC protocol, which works against serfling and Serf agents: `serfling bench`.
//!
//! A run opens all connections, distributes them over [`worker`] threads, sends requests for the planned duration, and then
//! drains: it waits for outstanding responses and deliveries until the timeout. The calling thread only coordinates.
//!
//! - **Closed loop** (no rate): each client keeps `depth` requests in flight and sends the next one when a response arrives.
//! - **Open loop** (with a rate): a [`schedule`] fixes when each request is due. Latency counts from that time, even if the
//!   request had to wait, so a stalled agent cannot hide the delay that it causes (coordinated omission, after Gil Tene's wrk2).
//!
//! Invariant: every scheduled request is reported as exactly one of answered, rejected, unanswered or, for a query, incomplete.
//! Events carry a sequence number per client, from which each subscriber counts lost, duplicate and reordered deliveries
//! ([`sequence`]). All connections belong to one process, so latency across agents needs no clock synchronization.
//!
//! Events, queries and tags are real and reach the whole cluster, under the name `serfling-bench`.

mod chart;
mod connection;
mod latency;
mod messages;
mod plan;
mod report;
mod runner;
mod schedule;
mod sequence;
mod sweep;
mod worker;

pub use chart::{Chart, Series};
pub use latency::{Distribution, Latencies};
pub use messages::Request;
pub use plan::{Plan, PlanError, Workload};
pub use report::{Figures, Part, Report, Totals, Warning};
pub use runner::{Observer, Progress, run};
pub use sweep::RateSearch;

use crate::client::ClientError;

/// Why a run produced no report.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The plan is invalid.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The agent is unreachable, or did not complete a single request.
    #[error(transparent)]
    Client(#[from] ClientError),
}
