//! Queries and requests: what a node sends, and what its receivers get.

use std::time::{Duration, Instant};

use serde::Serialize;

use super::member::NodeName;

/// A cluster-wide query identifier, which is also used on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
pub struct QueryId {
    /// Lamport time of the query.
    pub ltime: u64,
    /// A random number that distinguishes queries with the same Lamport time.
    pub id: u32,
}

/// Numbers the requests that a node has accepted in this run. Unlike a [`QueryId`], a sender cannot
/// choose it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// One of the two steps in which an operator cancels the requests that a responder is running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CancelStep {
    /// Note which requests have started.
    Announce,
    /// Stop the noted requests.
    Order {
        /// The newest request that the operator has seen.
        newest: Ticket,
    },
}

/// A query or a request that this node can respond to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct QueryEvent {
    /// The ID to pass when responding to the query.
    pub id: QueryId,
    /// The Lamport time that handlers see. A request has none of its own, and shows the receiver's
    /// clock.
    #[serde(skip)]
    pub ltime: u64,
    /// The name that handlers and event streams filter on, such as `deploy`.
    pub name: String,
    /// Opaque application data, which script handlers receive on standard input.
    pub payload: Vec<u8>,
    /// The node that sent the query. Old Serf agents do not send their name.
    #[serde(skip)]
    pub sender: Option<NodeName>,
    /// The deadline for responses.
    #[serde(skip)]
    pub deadline: Instant,
    /// Whether the sender awaits a result, as for a request or a query with
    /// [outcomes](QueryParams::request_outcomes). Work on such a query should not start after the
    /// deadline, when the sender has already reported a timeout.
    pub requests_outcome: bool,
    /// Set for a request, which goes to one responder, whereas a query goes to every subscriber.
    #[serde(skip)]
    pub ticket: Option<Ticket>,
}

impl QueryEvent {
    /// The sender's name for the log.
    pub(crate) fn sender_name(&self) -> &str {
        self.sender.as_deref().unwrap_or("an unknown node")
    }
}

/// A query to send to the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueryParams {
    /// The name that handlers and event streams filter on, such as `deploy`.
    pub name: String,
    /// Opaque application data. `None` is treated like an empty payload, except by the internal
    /// ping query.
    pub payload: Option<Vec<u8>>,
    /// The nodes that may respond, or empty for all nodes.
    pub filter_nodes: Vec<String>,
    /// Pairs of tag name and regular expression. Only matching nodes respond. As in Serf, a pattern
    /// may match any part of the value. With [`request_outcomes`](Self::request_outcomes), it must
    /// match the whole value, as in a member filter. An RPC client accepts one pattern per tag.
    pub filter_tags: Vec<(String, String)>,
    /// Whether every matching node acknowledges the query.
    pub request_ack: bool,
    /// Whether to send a *request*, which reports a [`QueryOutcome`](super::QueryOutcome) for every
    /// matching member. It is retransmitted to members that do not reply, and completes as soon as
    /// all outcomes are known. A handler runs at most once.
    pub request_outcomes: bool,
    /// Number of other nodes that relay each response, as protection against packet loss.
    pub relay_factor: u8,
    /// How long to wait for responses, or `None` for the cluster's default. A request can wait for
    /// at most 24 hours.
    pub timeout: Option<Duration>,
}

impl QueryParams {
    /// Creates a query with no payload, filters or relaying.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// Name prefix reserved for internal queries.
    pub(crate) const INTERNAL_PREFIX: &str = "_serf_";
    /// The name, without the prefix, of the only internal query that clients may send.
    pub(crate) const PING_NAME: &str = "ping";

    /// Name prefix of the request that a running rollout answers, so that others can find it.
    pub(crate) const ROLLOUT_LOCK_PREFIX: &str = "_serf_rollout:";
    /// Name prefix of the request that cancels the running requests of another name.
    pub(crate) const CANCEL_PREFIX: &str = "_serf_cancel:";

    /// The longest time that a receiver keeps a query, and therefore the longest timeout of a
    /// request.
    pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);
    /// The default timeout of a request in the CLI and the HTTP API. It is long enough for a
    /// deployment, and costs nothing once all outcomes are known.
    #[cfg(feature = "node")]
    pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5 * 60);

    /// Whether the name is reserved for internal queries between nodes, which clients may not send.
    pub(crate) fn has_reserved_name(&self) -> bool {
        let internal_name = self.name.strip_prefix(Self::INTERNAL_PREFIX);
        internal_name.is_some_and(|name| name != Self::PING_NAME)
            && !self.is_rollout_lock()
            && !self.is_cancel()
    }

    /// Whether this is a request that looks for running requests, or cancels them.
    pub(crate) fn is_cancel(&self) -> bool {
        self.request_outcomes && self.name.starts_with(Self::CANCEL_PREFIX)
    }

    /// Whether this is a request that looks for a running rollout.
    pub(crate) fn is_rollout_lock(&self) -> bool {
        self.request_outcomes && self.name.starts_with(Self::ROLLOUT_LOCK_PREFIX)
    }
}
