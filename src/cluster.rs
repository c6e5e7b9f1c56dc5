//! The [`ClusterProtocol`] trait, which connects a cluster backend to the RPC server and the event loop.
//!
//! A backend is a sans-I/O state machine. Requests are method calls that take the current time, and events come from
//! [`ClusterProtocol::poll_output`]. Outgoing network traffic comes from [`ClusterProtocol::poll_network`], and incoming traffic
//! goes to [`ClusterProtocol::handle_network`].
//!
//! No call ever blocks. A long-running operation (a join, a leave, a key operation or a tag update) is
//! [started](Cluster::start) under an [`OperationId`] and later completes, possibly immediately, with an
//! [`Output::Completed`].
//!
//! `serf::Serf` is the standard implementation. `node::backend` implements the trait for custom backends, on top of a
//! [`BackendState`].

mod backend_state;
mod filter;
#[cfg(test)]
pub(crate) mod testing;

pub use crate::util::time_slice::Clock;
pub use backend_state::BackendState;
pub use filter::matching_members;
pub(crate) use filter::{check_tag_filters, select_targets};

use std::time::Instant;

use crate::model::{
    ClusterError, ClusterEvent, Coordinate, DurationHistogram, Member, NetworkCommand,
    NetworkEvent, NodeName, Operation, OperationId, OperationOutcome, Problem, QueryId,
    QueryOutcome, QueryRequest, SeedCommand, StatVisitor, StatusChange,
};

/// Callback whose arguments are a metric's name, its description, and its histogram.
pub type HistogramVisitor<'a> = dyn FnMut(&'static str, &'static str, &DurationHistogram) + 'a;

/// Callback for the counts of rejected packets and streams. The arguments are the source address, the transport, the
/// reason and the count. If there are too many distinct sources to list, the remainder is reported under
/// [`OVERFLOW_LABEL`].
pub type RejectionVisitor<'a> = dyn FnMut(&str, &str, &str, u64) + 'a;
/// Placeholder for all sources or reasons that are not listed individually.
pub const OVERFLOW_LABEL: &str = "others";

/// An event or result that the cluster reports through [`ClusterProtocol::poll_output`].
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Output {
    /// A member event, user event or query, for delivery to event streams and handlers.
    Event(ClusterEvent),
    /// This node has skipped user events, because no reachable member still had them. Delivery resumes with the
    /// sender's later events.
    EventsLost {
        /// Name of the node that sent the events, or empty if no reachable member knew the name.
        sender: NodeName,
        /// An upper bound on the number of skipped events.
        count: u64,
    },
    /// A node has acknowledged a query.
    QueryAck {
        /// The ID that [`ClusterProtocol::query`] returned.
        query: QueryId,
        /// Name of the acknowledging node.
        from: String,
    },
    /// A node has responded to a query.
    QueryResponse {
        /// The ID that [`ClusterProtocol::query`] returned.
        query: QueryId,
        /// Name of the responding node.
        from: String,
        /// The response payload.
        payload: Vec<u8>,
    },
    /// The nodes that a query targets. This is the first output of a query that
    /// [requests outcomes](QueryRequest::request_outcomes).
    QueryTargets {
        /// The ID that [`ClusterProtocol::query`] returned.
        query: QueryId,
        /// The names of the nodes, sorted.
        nodes: Vec<String>,
    },
    /// The outcome of a query on one node.
    ///
    /// If the query requests outcomes, this is reported exactly once for each target, and for any other node that
    /// replies. [`ClusterProtocol::request`] reports it for each target that sends no response. Otherwise only failures are
    /// reported, on a best-effort basis.
    QueryOutcome {
        /// The ID that [`ClusterProtocol::query`] returned.
        query: QueryId,
        /// Name of the node that the outcome belongs to.
        node: String,
        /// Whether the node's handler succeeded, with its output or the reason for the failure.
        outcome: Box<QueryOutcome>,
    },
    /// The query has reached its deadline, or all requested outcomes are known. This is the last output of every
    /// query that this node sent.
    QueryDone {
        /// The ID that [`ClusterProtocol::query`] returned.
        query: QueryId,
    },
    /// The node has found its cluster: it knows the members, and no other node uses its name.
    ///
    /// This is reported once by a node that has seeds (configured addresses to join) or knows other nodes from its
    /// snapshot. If there is a name conflict, it is reported after the members have voted, and never on the node that
    /// [loses the vote](Self::NameConflictLost). A node whose seeds all refer to itself reports its own name.
    SeedReached {
        /// The seed as configured, or the name of a member that was in the snapshot or contacted this node first.
        seed: NodeName,
    },
    /// A seed is not responding, and the node will keep retrying. This is reported once per seed, and again only if
    /// the seed has responded in the meantime.
    SeedFailed {
        /// The seed as configured.
        seed: NodeName,
        /// Why the last attempt failed, such as a refused connection.
        reason: String,
    },
    /// A join waits until the agent has run the command of an `exec=` seed, and has passed the result to
    /// `Serf::handle_seed_command_output`.
    SeedCommandRequested {
        /// Identifies the request in the result.
        request_id: u64,
        /// The command from the agent's configuration.
        command: SeedCommand,
    },
    /// This node lost a name conflict and must shut down.
    NameConflictLost {
        /// A description of the conflict, for the operator.
        reason: String,
    },
    /// An operation has completed. This is reported once for every [`ClusterProtocol::start`], unless [`ClusterProtocol::cancel`]
    /// aborted the operation.
    Completed {
        /// The value that [`ClusterProtocol::start`] returned.
        operation_id: OperationId,
        /// The operation's result, whose variant depends on the kind of operation.
        outcome: OperationOutcome,
    },
}

/// A cluster backend, as used by the RPC server and the event loop.
///
/// After any call that takes `&mut self` and a time, call [`poll_output`](Self::poll_output),
/// [`poll_network`](Self::poll_network) and [`poll_timeout`](Self::poll_timeout) again. Spurious polls are harmless.
///
/// The provided methods suit a backend without timers, a network, coordinates or counters.
#[expect(
    unused_variables,
    reason = "the provided methods ignore their arguments"
)]
pub trait ClusterProtocol {
    /// Returns the local node's member entry.
    fn local_member(&self) -> &Member;

    /// Returns a counter that increases with every change visible through [`visit_members`](Self::visit_members).
    ///
    /// The RPC server uses it to invalidate its cached `members` response.
    fn members_version(&self) -> u64;

    /// Visits every member, this node included, in a stable order.
    fn visit_members(&self, visit: &mut dyn FnMut(&Member));

    /// Number of members of any status.
    fn member_count(&self) -> usize;

    /// Returns all members, including this node. The entries share their data with the cluster's own copies.
    fn members(&self) -> Vec<Member> {
        let mut members = Vec::with_capacity(self.member_count());
        self.visit_members(&mut |member| members.push(member.clone()));
        members
    }

    /// Looks up a member by name.
    fn member(&self, name: &str) -> Option<Member> {
        self.members()
            .into_iter()
            .find(|member| *member.info.name == *name)
    }

    /// Whether the node is ready for traffic: it has found its cluster, and has not begun to leave or stop. Losing
    /// contact with the other members later does not make a node unready.
    fn is_ready(&self) -> bool {
        true
    }

    /// Sends a user event to every node, including the local node.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::EventTooLarge`], [`ClusterError::EncodedEventTooLarge`] or [`ClusterError::Leaving`].
    /// While there is [no capacity](Self::has_event_capacity), returns [`ClusterError::TooManyEvents`] or
    /// [`ClusterError::JoinInProgress`].
    fn user_event(
        &mut self,
        now: Instant,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), ClusterError>;

    /// Whether another user event can be submitted now. While this is false, RPC clients and `Node::broadcast`
    /// wait (backpressure).
    ///
    /// If the limit is a rate limit, [`poll_timeout`](Self::poll_timeout) must return the time at which the next
    /// event is allowed, so that the waiting callers are woken up.
    fn has_event_capacity(&self) -> bool {
        true
    }

    /// Whether accepted events are still waiting to be sent. A server that is stopping waits up to a second for them.
    fn has_unsent_events(&self) -> bool {
        false
    }

    /// Sends a query to every node that matches the request's filters.
    ///
    /// Acks and responses arrive as outputs, followed by [`Output::QueryDone`] at the deadline. [`matching_members`]
    /// determines which members match. Serf's `reachability` command sends the query `_serf_ping`, which gets acks
    /// but no responses.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::ReservedQueryName`], [`ClusterError::InvalidFilter`],
    /// [`ClusterError::QueryTooLarge`], [`ClusterError::NoMatchingMember`], [`ClusterError::TooManyQueries`] or
    /// [`ClusterError::QueryRateExceeded`].
    fn query(&mut self, now: Instant, request: QueryRequest) -> Result<QueryId, ClusterError>;

    /// Returns the nodes that would get an outcome of `request`, sorted by name.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::InvalidFilter`] or [`ClusterError::NoMatchingMember`].
    fn query_targets(&self, request: &QueryRequest) -> Result<Vec<NodeName>, ClusterError> {
        select_targets(request, self.members().into_iter())
    }

    /// Like [`query`](Self::query), but accounts for every target with either an [`Output::QueryResponse`] or an
    /// [`Output::QueryOutcome`], and completes as soon as each has one. If the query names its targets, it reaches them
    /// reliably and at most once.
    ///
    /// # Errors
    ///
    /// Fails like `query`, or with [`ClusterError::OutcomesNotSupported`].
    fn request(&mut self, now: Instant, request: QueryRequest) -> Result<QueryId, ClusterError> {
        Err(ClusterError::OutcomesNotSupported)
    }

    /// Responds to a query that arrived as a [`ClusterEvent::Query`]. A node can respond to each query only once.
    ///
    /// Late responses are normal, because the sender can choose any timeout. Errors from this method should not be
    /// treated as fatal.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::UnknownQuery`], [`ClusterError::AlreadyResponded`],
    /// [`ClusterError::ResponsePastDeadline`] or [`ClusterError::ResponseTooLarge`].
    fn respond(&mut self, now: Instant, query: QueryId, payload: &[u8])
    -> Result<(), ClusterError>;

    /// Whether [`query`](Self::query) honors [`QueryRequest::request_outcomes`]. If not, the server rejects such
    /// queries.
    fn supports_outcomes(&self) -> bool {
        false
    }

    /// Reports this node's outcome of a query that arrived as a [`ClusterEvent::Query`]: a failure, a missing handler, or a
    /// success without a response. [`respond`](Self::respond) reports success implicitly.
    ///
    /// Only the first outcome counts. The call does nothing if the query has expired or its sender does not want the
    /// outcome.
    fn report_outcome(&mut self, now: Instant, query: QueryId, outcome: &QueryOutcome) {}

    /// Stops retransmitting a query whose outcomes are no longer needed, so that the query does not start on further
    /// nodes. Running handlers continue, and [`Output::QueryDone`] follows.
    fn abandon_query(&mut self, now: Instant, query: QueryId) {}

    /// Starts an asynchronous operation. Its result is reported as [`Output::Completed`].
    fn start(&mut self, now: Instant, operation: Operation) -> OperationId;

    /// Starts an operation that the node itself needs, such as a join from its configuration. Unlike an operation
    /// from [`start`](Self::start), it does not queue behind the operations of clients.
    fn start_internal(&mut self, now: Instant, operation: Operation) -> OperationId {
        self.start(now, operation)
    }

    /// Starts setting or removing one of this node's tags, leaving the other tags unchanged.
    #[cfg(feature = "internal")]
    fn set_tag(&mut self, now: Instant, tag: &str, value: Option<&str>) -> OperationId {
        use crate::model::TagChange;

        let change = match value {
            Some(value) => TagChange::set([(tag, value)]),
            None => TagChange::remove([tag]),
        };
        self.start(now, Operation::UpdateTags(change))
    }

    /// Notifies the cluster that no client is waiting for the operation anymore.
    ///
    /// The cluster aborts joins, as well as key operations that have not started, and reports no
    /// [`Output::Completed`] for them. Other operations continue and are reported as usual.
    fn cancel(&mut self, now: Instant, operation_id: OperationId) {}

    /// Notifies the cluster that the server is stopping. The cluster should emit any events that it has buffered.
    /// Events that arrive after this call should not be marked as delivered, so that the node receives them again
    /// after a restart.
    fn shutdown(&mut self, now: Instant) {}

    /// Returns when a member's status last changed, which member reported the change, and the cause of a failure, if
    /// known.
    fn last_status_change(&self, node: &str) -> Option<StatusChange> {
        None
    }

    /// Visits the name of each suspected member, with the names of the members that suspect it of having failed.
    fn visit_suspects(&self, visit: &mut dyn FnMut(&str, &[Box<str>])) {}

    /// Returns the problems that the cluster currently observes, at most one of each kind.
    fn problems(&self, now: Instant) -> Vec<Problem> {
        Vec::new()
    }

    /// Returns a node's network coordinate, if known.
    fn coordinate(&self, node: &str) -> Option<&Coordinate> {
        None
    }

    /// Visits the values of the `serf` section of `stats`, in name order.
    fn visit_stats(&self, visit: &mut StatVisitor<'_>) {}

    /// Visits the values of the `gossip` section of `stats`, in name order. Serf has no such section.
    fn visit_gossip_stats(&self, visit: &mut StatVisitor<'_>) {}

    /// Visits the histograms to export as metrics.
    fn visit_histograms(&self, visit: &mut HistogramVisitor<'_>) {}

    /// Visits the sources of rejected packets and streams, with the reasons, for the `refused` section of `stats`.
    fn visit_rejections(&self, visit: &mut RejectionVisitor<'_>) {}

    /// Fires the timers that are due at `now`, and resumes any deferred work.
    fn handle_timeout(&mut self, now: Instant) {}

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    fn poll_timeout(&self) -> Option<Instant> {
        None
    }

    /// Returns the next event, query reply or operation result. Call it until it returns `None`.
    fn poll_output(&mut self) -> Option<Output>;

    /// Sets the clock that measures time slices, which bound the work done in one call. While looping over untrusted
    /// input, an implementation should check its slice, and defer the remainder to the next
    /// [`handle_timeout`](Self::handle_timeout).
    fn set_clock(&mut self, clock: Clock) {}

    /// Handles incoming traffic, or the result of an earlier network command.
    fn handle_network(&mut self, now: Instant, event: NetworkEvent<'_>) {}

    /// Returns the next command for the network driver to execute, such as sending a packet.
    fn poll_network(&mut self) -> Option<NetworkCommand> {
        None
    }
}
