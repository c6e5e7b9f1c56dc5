//! The trait [`Cluster`]: the interface between a cluster and the RPC server and loop.
//!
//! A cluster is a protocol core: it does no I/O and reads no clock. Requests are method calls with the current time;
//! events come from [`Cluster::poll_output`]; bytes for the network come from [`Cluster::poll_network`], and received
//! ones go to [`Cluster::handle_network`]. An operation that takes time (a join, a leave, a key operation, new tags) is
//! [started](Cluster::start) under an [`OperationId`] and ends with an [`Output::Completed`], perhaps at once, so no
//! call ever blocks.
//!
//! `serf::Serf` is the real implementation. An embedder can bring another, such as `examples/embed/fleet.rs`, and begins with a
//! [`MemberTable`].

mod filter;
mod member_table;

pub use crate::util::work::{Clock, Share};
pub use filter::QueryFilter;
pub use member_table::MemberTable;

use std::time::{Duration, Instant};

use crate::model::{
    ClusterError, Coordinate, Event, Histogram, Member, NetworkCommand, NetworkEvent, NodeName,
    Operation, OperationId, Outcome, QueryId, QueryOutcome, QueryRequest, StatVisitor, StatusSince,
};

/// Gets a histogram: the metric's name, its description, and the durations.
pub type HistogramVisitor<'a> = dyn FnMut(&'static str, &'static str, &Histogram) + 'a;

/// Gets refused messages: the source's address, the transport, the reason, and the number. Address or reason is
/// [`OTHERS`] if there are too many to list.
pub type RefusalVisitor<'a> = dyn FnMut(&str, &str, &str, u64) + 'a;
/// Stands for all sources or reasons that are not listed.
pub const OTHERS: &str = "others";

/// Something that the cluster reports to its owner.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Output {
    /// An event for streams and event handlers.
    Event(Event),
    /// This node has skipped user events, because no member that it could reach still had them. The later events of the sender
    /// follow.
    EventsLost {
        /// Name of the node that sent the events. It is empty if no reachable member knew the name.
        sender: NodeName,
        /// An upper bound of the number of events.
        count: u64,
    },
    /// `from` has received the query.
    QueryAck {
        /// The query, which this node sent.
        query: QueryId,
        /// Name of the node that acknowledges it.
        from: String,
    },
    /// `from` has answered the query.
    QueryResponse {
        /// The query, which this node sent.
        query: QueryId,
        /// Name of the node that answers.
        from: String,
        /// The answer.
        payload: Vec<u8>,
    },
    /// The nodes that a query targets. This is the first output of a query that
    /// [requests outcomes](QueryRequest::request_outcomes).
    QueryTargets {
        /// The query, which this node sent.
        query: QueryId,
        /// The names of the nodes, sorted.
        nodes: Vec<String>,
    },
    /// The outcome of a query on one node.
    ///
    /// If the query requests outcomes, this is reported exactly once for each target, and for any other node that replies.
    /// Otherwise only failures are reported, on a best-effort basis.
    QueryOutcome {
        /// The query, which this node sent.
        query: QueryId,
        /// The name of the node.
        node: String,
        /// The outcome.
        outcome: Box<QueryOutcome>,
    },
    /// The query has reached its deadline, or all requested outcomes are known. This is the last output of every query that
    /// this node sent.
    QueryDone {
        /// The query, which this node sent.
        query: QueryId,
    },
    /// The node has found its cluster: the members are known, and the node owns its name among them. This is reported once to each
    /// node that has seeds or knows others from its snapshot. If another node has the same name, it comes after the members have
    /// voted, and never to the one that is [evicted](Self::Evicted). A node that is a seed itself does not count.
    SeedAnswered {
        /// The seed as configured. It is the name of a member if that one was in the snapshot, or has found this node first.
        seed: NodeName,
    },
    /// A seed does not answer. The node goes on trying. This is reported once for each seed, and again if it has answered
    /// since.
    SeedFailed {
        /// The seed as configured.
        seed: NodeName,
        /// The reason, for people.
        reason: String,
    },
    /// The cluster has decided that another node owns this node's name, so this node must end.
    Evicted {
        /// The reason, for people.
        reason: String,
    },
    /// An operation has ended. This is reported once for every [`Cluster::start`], unless [`Cluster::cancel`] gave the
    /// operation up.
    Completed {
        /// The value that [`Cluster::start`] returned.
        operation_id: OperationId,
        /// The result.
        outcome: Outcome,
    },
}

/// A cluster as the RPC server and the loop use it.
///
/// After any call that takes `&mut self` and a time, poll [`poll_output`](Self::poll_output),
/// [`poll_network`](Self::poll_network) and [`poll_timeout`](Self::poll_timeout) again. Spurious polls are harmless.
///
/// If a method panics, the thread ends that runs the server, and calls by a `Handle` return errors.
///
/// The methods with a default are for clusters with timers, a network, coordinates or counters.
/// `examples/embed/fleet.rs` needs few of them.
#[expect(unused_variables, reason = "by the defaults")]
pub trait Cluster {
    /// This node, as a member.
    fn local(&self) -> &Member;

    /// A number that grows with every change that [`visit_members`](Self::visit_members) would show.
    ///
    /// The RPC server uses it to cache its answer to `members`.
    fn members_version(&self) -> u64;

    /// Visits every member, this node included, in a stable order.
    fn visit_members(&self, visit: &mut dyn FnMut(&Member));

    /// Number of members of any status.
    fn member_count(&self) -> usize;

    /// Every member, this node included. They share the memory of the cluster's own.
    fn members(&self) -> Vec<Member> {
        let mut members = Vec::with_capacity(self.member_count());
        self.visit_members(&mut |member| members.push(member.clone()));
        members
    }

    /// The member with this name.
    fn member(&self, name: &str) -> Option<Member> {
        self.members()
            .into_iter()
            .find(|member| *member.name == *name)
    }

    /// Sends a user event to every node, this one included.
    ///
    /// # Errors
    /// [`ClusterError::EventTooLarge`], [`ClusterError::EncodedEventTooLarge`] and [`ClusterError::Leaving`]. While there is
    /// [no room](Self::has_room_for_event), [`ClusterError::TooManyEvents`] or [`ClusterError::JoinInProgress`].
    fn user_event(
        &mut self,
        now: Instant,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), ClusterError>;

    /// Whether another user event can be submitted now. While this is false, RPC clients and `Handle::user_event` wait.
    ///
    /// If only the passage of time makes room, [`poll_timeout`](Self::poll_timeout) must return that time.
    fn has_room_for_event(&self) -> bool {
        true
    }

    /// Sends a query to every node that matches the request's filters.
    ///
    /// Acknowledgements and answers arrive as outputs, and [`Output::QueryDone`] at the deadline. [`QueryFilter`] tells which
    /// members match. Serf's command `reachability` asks `_serf_ping`, which is acknowledged and not answered.
    ///
    /// # Errors
    /// [`ClusterError::ReservedQueryName`], [`ClusterError::InvalidFilter`], [`ClusterError::QueryTooLarge`],
    /// [`ClusterError::NoMatchingMember`], [`ClusterError::TooManyQueries`] and [`ClusterError::QueryRateExceeded`].
    fn query(&mut self, now: Instant, request: QueryRequest) -> Result<QueryId, ClusterError>;

    /// Answers a query that arrived as an [`Event::Query`]. A node can answer a query once.
    ///
    /// Late answers are normal, as every node can ask with any timeout. An error here is no reason to end.
    ///
    /// # Errors
    /// [`ClusterError::UnknownQuery`], [`ClusterError::AlreadyResponded`], [`ClusterError::ResponsePastDeadline`] and
    /// [`ClusterError::ResponseTooLarge`].
    fn respond(&mut self, now: Instant, query: QueryId, payload: &[u8])
    -> Result<(), ClusterError>;

    /// Whether [`query`](Self::query) honors [`QueryRequest::request_outcomes`]. If not, the server rejects such queries.
    fn supports_outcomes(&self) -> bool {
        false
    }

    /// Reports this node's outcome of a query that arrived as an [`Event::Query`]: a failure, a missing handler, or a success
    /// without a response. [`respond`](Self::respond) reports success implicitly.
    ///
    /// Only the first outcome counts. The call does nothing if the query has expired or its sender does not want the outcome.
    fn report_outcome(&mut self, now: Instant, query: QueryId, outcome: &QueryOutcome) {}

    /// Stops retransmitting a query whose outcomes nobody waits for anymore, so that it does not start on further nodes.
    /// Running handlers continue, and [`Output::QueryDone`] follows at the deadline.
    fn abandon_query(&mut self, now: Instant, query: QueryId) {}

    /// Starts an operation that may take time. Its end is reported as [`Output::Completed`].
    fn start(&mut self, now: Instant, operation: Operation) -> OperationId;

    /// Starts an operation of the node's own, such as the joins of its configuration. Operations that were
    /// [started](Self::start) for others do not delay it.
    fn start_own(&mut self, now: Instant, operation: Operation) -> OperationId {
        self.start(now, operation)
    }

    /// Starts to set one tag of this node, or to remove it, and leaves the others as they are. Wait for the end of a change before you
    /// change the same tag again.
    fn set_tag(&mut self, now: Instant, tag: &str, value: Option<&str>) -> OperationId {
        let removed = value.is_none().then_some(tag);
        let set = value.map(|value| (tag, value));
        let tags = self.local().tags.changed(removed, set);
        self.start(now, Operation::SetTags(tags))
    }

    /// Tells the cluster that no client waits for the operation any longer. It gives up joins, and key operations that
    /// have not begun, and reports no [`Output::Completed`] for them. Other operations continue and are reported as
    /// usual.
    fn cancel(&mut self, now: Instant, operation_id: OperationId) {}

    /// Tells the cluster that the server is stopping. The cluster should emit the events that it has been holding back, and
    /// leave new ones to its next run.
    fn shutdown(&mut self, now: Instant) {}

    /// How long a client waits for the end of an operation, or of a query without a timeout. Then the server tells it that the time is
    /// over, and [cancels](Self::cancel) the operation. `None` is for clusters that end each one themselves, whatever happens.
    fn time_limit(&self) -> Option<Duration> {
        Some(Duration::from_secs(30))
    }

    /// Since when a member has its status, which member reported it, and why it failed; `None` if nothing is known.
    fn status_since(&self, node: &str) -> Option<StatusSince> {
        None
    }

    /// Visits the nodes that do not answer and are not known to be gone: suspected members, each with the names of those
    /// that suspect it, and nodes that were here before the start, which no node suspects.
    fn visit_missing(&self, visit: &mut dyn FnMut(&str, &[Box<str>])) {}

    /// The network coordinate of a node, if one is known.
    fn coordinate(&self, node: &str) -> Option<&Coordinate> {
        None
    }

    /// Visits the counters for the section `serf` of `stats`, in the order of their names.
    fn visit_stats(&self, visit: &mut StatVisitor<'_>) {}

    /// Visits the counters for the section `gossip` of `stats`, which Serf does not have, in the order of
    /// their names.
    fn visit_counters(&self, visit: &mut StatVisitor<'_>) {}

    /// Visits the histograms for the metrics.
    fn visit_histograms(&self, visit: &mut HistogramVisitor<'_>) {}

    /// Visits the sources of refused packets and streams, with the reasons, for the section `refused` of `stats`.
    fn visit_refusals(&self, visit: &mut RefusalVisitor<'_>) {}

    /// Fires the timers that are due at `now`.
    fn handle_timeout(&mut self, now: Instant) {}

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    fn poll_timeout(&self) -> Option<Instant> {
        None
    }

    /// The next output.
    fn poll_output(&mut self) -> Option<Output>;

    /// Sets the clock that measures shares of the loop's time. Implementations ask it whenever they handle many items of others,
    /// and leave the rest for the next [`handle_timeout`](Self::handle_timeout).
    fn set_clock(&mut self, clock: Clock) {}

    /// Handles an event of the network.
    fn handle_network(&mut self, now: Instant, event: NetworkEvent<'_>) {}

    /// The next command for the network.
    fn poll_network(&mut self) -> Option<NetworkCommand> {
        None
    }
}
