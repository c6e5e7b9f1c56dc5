//! The settings of a load test, and their validation.
//!
//! A [`BenchPlan`] combines one or more weighted workloads (the mix) with the agents to connect to,
//! the number of connections of each kind, and the load model.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};

use crate::client::ClientOptions;

/// The size of the stamp at the start of an event's payload, which identifies the event to
/// subscribers. This is also the minimum payload size when deliveries are measured.
pub(super) const EVENT_STAMP_BYTES: usize = 20;
const CONNECTIONS_MAX: usize = 100_000;
/// The maximum number of client-subscriber pairs. Every subscriber tracks the sequence numbers of
/// every client, which takes 32 bytes per pair.
const CLIENT_SUBSCRIBER_PAIRS_MAX: usize = 4_000_000;
/// The maximum number of commands in flight per client.
const PIPELINE_DEPTH_MAX: usize = 65_536;
const PAYLOAD_BYTES_MAX: usize = 65_536;
const THREADS_MAX: usize = 256;
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The longest time to wait for outstanding responses and deliveries after the user interrupts the
/// run.
const INTERRUPT_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a plan is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum PlanError {
    #[error("the workload mix is empty, or its weights are too large")]
    InvalidWeights,
    #[error("connect and idle cannot be mixed with other workloads; use -idle to add idle clients")]
    ExclusiveWorkload,
    #[error("event and fan-out cannot be mixed, because fan-out already sends events")]
    EventWithFanOut,
    #[error("-listen needs the workload event, fan-out, query or request")]
    UnusedListeners,
    #[error("-clients must be at least 1 for each agent that receives commands")]
    TooFewClients,
    #[error("too many connections; the limit is {CONNECTIONS_MAX}")]
    TooManyConnections,
    #[error("clients times subscribers must not exceed {CLIENT_SUBSCRIBER_PAIRS_MAX}")]
    TooManyClientSubscriberPairs,
    #[error("-depth must be between 1 and {PIPELINE_DEPTH_MAX}")]
    InvalidDepth,
    #[error("-threads must be between 1 and {THREADS_MAX}")]
    InvalidThreadCount,
    #[error("-payload must not exceed {PAYLOAD_BYTES_MAX} bytes")]
    PayloadTooLarge,
    #[error("-rate must be at least 1")]
    ZeroRate,
    #[error("-poisson needs -rate")]
    PoissonWithoutRate,
    #[error("-interval must be at least {REPORT_INTERVAL_MIN:?}")]
    IntervalTooShort,
    #[error("-idle-streams must not exceed -idle")]
    TooManyIdleStreams,
}

/// The kind of command that clients send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// List all members.
    Members,
    /// List the members that match a filter.
    MembersFiltered,
    /// Read the agent's statistics.
    Stats,
    /// Read a node's network coordinate.
    GetCoordinate,
    /// Send user events. Their delivery is measured only if the plan has listeners.
    Event,
    /// Send queries, to which one additional connection per listening agent responds.
    Query,
    /// Send requests to the member [`BenchPlan::node`], on which one additional connection
    /// responds, unless the plan has a [`request_name`](BenchPlan::request_name).
    Request,
    /// Send user events and measure their delivery to subscribers.
    FanOut,
    /// Set one tag to a new value each time.
    Tags,
    /// Join the cluster at [`BenchPlan::join_address`].
    Join,
    /// Connect, perform the handshake, and disconnect.
    Connect,
    /// Stay connected without sending commands.
    Idle,
}

impl fmt::Display for Workload {
    /// Writes the name that the command line uses.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The settings of a load test. The fields that are serialized appear in the JSON report.
#[derive(Debug, Clone, Serialize)]
pub struct BenchPlan {
    /// The workloads and their weights.
    #[serde(skip)]
    pub mix: Vec<(Workload, u32)>,
    /// The agent that receives commands.
    #[serde(serialize_with = "serialize_address")]
    pub agent: ClientOptions,
    /// Additional agents that receive commands. Clients are assigned to all agents round-robin.
    #[serde(serialize_with = "serialize_addresses")]
    pub senders: Vec<ClientOptions>,
    /// The agents on which subscribers and query responders listen. If empty, they listen on
    /// `agent`.
    #[serde(serialize_with = "serialize_addresses")]
    pub listeners: Vec<ClientOptions>,
    /// Number of connections that send commands.
    #[serde(rename = "clients")]
    pub client_count: usize,
    /// Maximum number of commands in flight per client.
    #[serde(rename = "depth")]
    pub pipeline_depth: usize,
    /// Number of event subscribers per listening agent.
    #[serde(rename = "subscribers")]
    pub subscribers_per_agent: usize,
    /// Number of additional idle connections.
    #[serde(rename = "idle")]
    pub idle_count: usize,
    /// Number of idle connections that subscribe to an event that never occurs.
    #[serde(rename = "idle_streams")]
    pub idle_stream_count: usize,
    /// Number of additional connections that monitor the agent's log at level `debug`.
    #[serde(rename = "monitors")]
    pub monitor_count: usize,
    /// Number of worker threads.
    #[serde(rename = "threads")]
    pub thread_count: usize,
    /// Payload size of events, queries and query responses, in bytes. At least 20 if deliveries are
    /// measured.
    pub payload_bytes: usize,
    /// Total commands per second; `None` for a closed loop.
    pub rate: Option<u64>,
    /// Whether arrivals follow a Poisson process instead of being evenly spaced.
    #[serde(rename = "poisson")]
    pub is_poisson: bool,
    /// How long commands are scheduled.
    #[serde(skip)]
    pub duration: Duration,
    /// How long to wait afterwards for outstanding responses and deliveries.
    #[serde(skip)]
    pub drain_timeout: Duration,
    /// The timeout of each query or request.
    #[serde(skip)]
    pub query_timeout: Duration,
    /// Stop after this many commands.
    #[serde(skip)]
    pub command_limit: Option<u64>,
    /// Length of the reporting intervals, if any.
    #[serde(skip)]
    pub interval: Option<Duration>,
    /// The gossip address for [`Workload::Join`]. `None` selects a closed port, so that every join
    /// fails immediately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_address: Option<String>,
    /// The node that requests are sent to, or whose coordinate is read.
    #[serde(skip)]
    pub node: String,
    /// The name that requests call. With `None`, the generator responds to its own requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_name: Option<String>,
    /// The filter for [`Workload::MembersFiltered`].
    #[serde(skip_serializing_if = "MemberFilter::is_default")]
    pub member_filter: MemberFilter,
}

/// Regular expressions that select members. An empty `name` or `status` matches every member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberFilter {
    /// The pattern for the node name.
    pub name: String,
    /// The pattern for the status, such as `alive`.
    pub status: String,
    /// Pairs of a tag name and the pattern for its value.
    pub tags: Vec<(String, String)>,
}

impl Default for MemberFilter {
    /// Selects the live members.
    fn default() -> Self {
        Self {
            name: String::new(),
            status: "alive".to_owned(),
            tags: Vec::new(),
        }
    }
}

impl MemberFilter {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

fn serialize_address<S: Serializer>(
    agent: &ClientOptions,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&agent.address)
}

fn serialize_addresses<S: Serializer>(
    agents: &[ClientOptions],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(agents.iter().map(|agent| agent.address.to_string()))
}

impl BenchPlan {
    /// Creates the default plan for a workload: a closed loop of ten seconds, with 16 clients that
    /// each have one command in flight.
    pub fn new(agent: ClientOptions, workload: Workload) -> Self {
        Self {
            mix: vec![(workload, 1)],
            agent,
            senders: Vec::new(),
            listeners: Vec::new(),
            client_count: 16,
            pipeline_depth: 1,
            subscribers_per_agent: 100,
            idle_count: 0,
            idle_stream_count: 0,
            monitor_count: 0,
            thread_count: 1,
            payload_bytes: 64,
            rate: None,
            is_poisson: false,
            duration: Duration::from_secs(10),
            drain_timeout: Duration::from_secs(10),
            query_timeout: Duration::from_secs(1),
            command_limit: None,
            interval: None,
            join_address: None,
            node: String::new(),
            request_name: None,
            member_filter: MemberFilter::default(),
        }
    }

    /// Formats the mix in command-line syntax, such as `members:3,event:1`.
    pub fn format_mix(&self) -> String {
        if let [(workload, _)] = self.mix[..] {
            return workload.to_string();
        }
        let mut parts = Vec::new();
        for (workload, weight) in &self.mix {
            parts.push(format!("{workload}:{weight}"));
        }
        parts.join(",")
    }

    /// How long a run waits for outstanding responses and deliveries after its load has ended.
    pub fn effective_drain_timeout(&self, is_interrupted: bool) -> Duration {
        if is_interrupted {
            self.drain_timeout.min(INTERRUPT_DRAIN_TIMEOUT)
        } else {
            self.drain_timeout
        }
    }

    /// Whether the mix contains this workload.
    pub fn has_workload(&self, workload: Workload) -> bool {
        self.mix.iter().any(|(listed, _)| *listed == workload)
    }

    /// Whether a command succeeds only once a member has responded.
    pub(super) fn awaits_members(&self) -> bool {
        self.has_workload(Workload::Query) || self.has_workload(Workload::Request)
    }

    /// Whether the listening agents need a connection that responds to queries and requests.
    pub(super) fn needs_responders(&self) -> bool {
        self.has_workload(Workload::Query)
            || self.has_workload(Workload::Request) && self.request_name.is_none()
    }

    /// Returns the index in the mix of the workload whose events are stamped so that their delivery
    /// can be measured, if there is one.
    pub(super) fn stamped_workload_index(&self) -> Option<usize> {
        self.mix.iter().position(|(workload, _)| match workload {
            Workload::FanOut => true,
            Workload::Event => !self.listeners.is_empty(),
            _ => false,
        })
    }

    /// Splits `0..count` evenly across the workers, and returns the range of one worker.
    pub(super) const fn worker_range(&self, worker_index: usize, count: usize) -> Range<usize> {
        let start = count * worker_index / self.thread_count;
        let end = count * (worker_index + 1) / self.thread_count;
        start..end
    }

    /// The agents on which subscribers and responders listen.
    pub fn listening_agents(&self) -> &[ClientOptions] {
        match &self.listeners[..] {
            [] => std::slice::from_ref(&self.agent),
            listeners => listeners,
        }
    }

    /// The number of subscribers on all listening agents.
    pub(super) fn total_subscriber_count(&self) -> usize {
        let agent_count = self.listening_agents().len();
        self.subscribers_per_agent.saturating_mul(agent_count)
    }

    /// Whether a client can have several commands in flight. A client of `connect` opens one
    /// connection at a time.
    pub(super) fn can_pipeline(&self) -> bool {
        !self.has_workload(Workload::Connect)
    }

    /// Validates the plan, and returns a copy with the adjustments that its workloads require: a
    /// payload large enough for the stamp, no subscribers unless deliveries are measured, and a
    /// depth of 1 for `connect`.
    ///
    /// # Errors
    ///
    /// Fails if a setting is out of range, or contradicts another.
    pub fn validated(&self) -> Result<Self, PlanError> {
        let mut plan = self.clone();
        let has_subscribers = plan.stamped_workload_index().is_some();
        if has_subscribers {
            plan.payload_bytes = plan.payload_bytes.max(EVENT_STAMP_BYTES);
        } else {
            plan.subscribers_per_agent = 0;
        }
        if !plan.can_pipeline() {
            plan.pipeline_depth = 1;
        }
        plan.check_workloads()?;
        plan.check_connection_counts()?;
        plan.check_settings()?;
        Ok(plan)
    }

    fn check_workloads(&self) -> Result<(), PlanError> {
        let has_exclusive_workload =
            self.has_workload(Workload::Connect) || self.has_workload(Workload::Idle);
        if has_exclusive_workload && self.mix.len() > 1 {
            return Err(PlanError::ExclusiveWorkload);
        }
        if self.has_workload(Workload::Event) && self.has_workload(Workload::FanOut) {
            return Err(PlanError::EventWithFanOut);
        }
        let uses_listeners = self.stamped_workload_index().is_some() || self.awaits_members();
        if !self.listeners.is_empty() && !uses_listeners {
            return Err(PlanError::UnusedListeners);
        }
        Ok(())
    }

    fn check_connection_counts(&self) -> Result<(), PlanError> {
        if self.client_count <= self.senders.len() {
            return Err(PlanError::TooFewClients);
        }
        let subscriber_count = self.total_subscriber_count();
        let connection_count = self
            .client_count
            .saturating_add(subscriber_count)
            .saturating_add(self.monitor_count)
            .saturating_add(self.idle_count);
        if connection_count > CONNECTIONS_MAX {
            return Err(PlanError::TooManyConnections);
        }
        if self.client_count.saturating_mul(subscriber_count) > CLIENT_SUBSCRIBER_PAIRS_MAX {
            return Err(PlanError::TooManyClientSubscriberPairs);
        }
        Ok(())
    }

    fn check_settings(&self) -> Result<(), PlanError> {
        if !(1..=PIPELINE_DEPTH_MAX).contains(&self.pipeline_depth) {
            return Err(PlanError::InvalidDepth);
        }
        if !(1..=THREADS_MAX).contains(&self.thread_count) {
            return Err(PlanError::InvalidThreadCount);
        }
        if self.payload_bytes > PAYLOAD_BYTES_MAX {
            return Err(PlanError::PayloadTooLarge);
        }
        if self.rate == Some(0) {
            return Err(PlanError::ZeroRate);
        }
        if self.is_poisson && self.rate.is_none() {
            return Err(PlanError::PoissonWithoutRate);
        }
        if let Some(interval) = self.interval
            && interval < REPORT_INTERVAL_MIN
        {
            return Err(PlanError::IntervalTooShort);
        }
        if self.idle_stream_count > self.idle_count {
            return Err(PlanError::TooManyIdleStreams);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contradictory_mixes_are_rejected() {
        use Workload::{Connect, Event, FanOut, Idle, Join, Members, Query, Tags};
        let plan = BenchPlan::new(ClientOptions::new("127.0.0.1:1".parse().unwrap()), Members);
        for (mix, expected_error) in [
            (&[Members, Event, Query, Tags, Join][..], None),
            (&[Members, Idle], Some(PlanError::ExclusiveWorkload)),
            (&[Connect, Members], Some(PlanError::ExclusiveWorkload)),
            (&[Event, FanOut], Some(PlanError::EventWithFanOut)),
            (&[Idle], None),
        ] {
            let plan = BenchPlan {
                mix: mix.iter().map(|workload| (*workload, 1)).collect(),
                ..plan.clone()
            };
            assert_eq!(plan.validated().err(), expected_error, "{mix:?}");
        }
    }
}
