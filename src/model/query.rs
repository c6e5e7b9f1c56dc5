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

/// A query that this node can respond to, or the content of a [request](RequestEvent).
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
    /// Whether the sender awaits a result, as for every [kind](QueryKind) but a plain query. Work
    /// should then not start after the deadline, when the sender has already reported a timeout.
    pub requests_outcome: bool,
    /// Whether this is a request that its sender has *marked*, because an unprivileged client has
    /// sent it. Such a request must not run or cancel a `request:` handler.
    #[serde(skip)]
    pub is_unprivileged: bool,
}

impl QueryEvent {
    /// The sender's name for the log.
    pub(crate) fn sender_name(&self) -> &str {
        self.sender.as_deref().unwrap_or("an unknown node")
    }
}

/// A request that this node has accepted. It goes to one responder, whereas a query goes to every
/// subscriber.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RequestEvent {
    /// Identifies the request to its responder.
    #[serde(skip)]
    pub ticket: Ticket,
    /// Whether it is a [`QueryKind::GroupRequest`], as operators send. Clients cannot tell.
    #[serde(skip)]
    pub is_group_request: bool,
    /// The content.
    pub query: QueryEvent,
}

/// What the sender of a query or a request waits for. The interface that a user calls chooses it.
///
/// | Kind | Sent by | Travels as | Arrives as | Each target reports |
/// |---|---|---|---|---|
/// | `Query` | `serfling query`, a query over RPC or HTTP | a broadcast, or calls if it is large | a query | a failure, if it can |
/// | `AwaitedQuery` | `Node::query` | a broadcast | a query | a response or an outcome |
/// | `Request` | `Node::request`, the RPC command `request` | calls | a request | a response or an outcome |
/// | `GroupRequest` | `serfling request`, a request over HTTP, an RPC `query` with `Outcomes` | calls | a request | an outcome, with any response |
///
/// If a target of a request may be a Serf agent, an invitation is broadcast before the calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryKind {
    /// Serf's query: best effort, until the deadline.
    Query,
    /// A broadcast that accounts for every live member, and ends once each has replied.
    AwaitedQuery,
    /// A reliable call to named members, which ends with a response or an outcome.
    Request,
    /// A reliable call to all members that the filters select, with an outcome for each.
    GroupRequest,
}

impl QueryKind {
    /// The kind of an RPC or HTTP client's query.
    pub const fn of_client(params: &QueryParams) -> Self {
        if params.request_outcomes {
            Self::GroupRequest
        } else {
            Self::Query
        }
    }

    /// Whether one responder on each target gets it, instead of every subscriber.
    pub const fn is_request(self) -> bool {
        matches!(self, Self::Request | Self::GroupRequest)
    }

    /// Whether a tag filter must match the whole value, as in `members`. In Serf's queries, it may
    /// match any part.
    pub const fn anchors_patterns(self) -> bool {
        matches!(self, Self::GroupRequest)
    }

    /// Whether the node must know its cluster, because the member list selects the targets.
    pub const fn needs_ready_node(self) -> bool {
        matches!(self, Self::GroupRequest)
    }

    /// Whether a target that has acked is awaited even if it fails. A deployment may well make its
    /// node unreachable for a while.
    pub const fn outlasts_failure(self) -> bool {
        matches!(self, Self::GroupRequest)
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
    /// Whether to [mark](QueryEvent::is_unprivileged) a request. Only the server sets this.
    pub(crate) is_unprivileged: bool,
}

impl QueryParams {
    /// Creates a query with no payload, filters or relaying.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// The longest time that a receiver keeps a query, and therefore the longest timeout of a
    /// request.
    pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);
    /// The default timeout of a request in the CLI and the HTTP API. It is long enough for a
    /// deployment, and costs nothing once all outcomes are known.
    #[cfg(feature = "node")]
    pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5 * 60);
}
