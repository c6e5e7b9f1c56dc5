//! Connects a cluster to its clients, their protocols, and the embedding application.
//!
//! [`Node`] is sans-I/O and never reads the clock. It owns the cluster and the [`Sessions`], and lends both to the RPC, HTTP and
//! DNS modules for each request. Cluster outputs are routed to clients or queued for the application
//! ([`poll_event`](Node::poll_event)). [`Server`] drives a node over real sockets, and the simulator drives the same [`Node`]
//! with a simulated network and clock.
//!
//! One invariant keeps latency low: **the event loop never sleeps on pending work.** After every call that takes `&mut self`,
//! the owner must call [`poll_network`](Node::poll_network), [`poll_dirty`](crate::rpc::Connections::poll_dirty) and
//! [`poll_close`](crate::rpc::Connections::poll_close) until they return `None`, and then sleep no longer than
//! [`poll_timeout`](Node::poll_timeout) allows. [`unmoved`](Node::unmoved) checks this invariant before each wait and identifies
//! any output that was missed.

mod exit;
#[cfg(all(unix, feature = "serf"))]
pub(crate) mod files;
mod handle;
mod keeper;
mod server;

pub use exit::{END_SIGNALS, Exit, RunError};
pub use handle::{Handle, HandleError, Reply};
#[cfg(feature = "cli")]
pub(crate) use server::exposure;
pub use server::{Server, ServerError};

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use log::{info, warn};

use crate::cluster::{Clock, Cluster, Output};
#[cfg(feature = "dns")]
use crate::dns::{self, Dns};
#[cfg(feature = "http")]
use crate::http::HttpServer;
use crate::model::{
    Event, NetworkCommand, NetworkEvent, NodeName, Outcome, QueryEvent, QueryOutcome, no_rpc,
};
use crate::rpc::Rpc;
use crate::sessions::{
    Body, Connections, OwnerStats, Peer, RequestId, Service, SessionId, Sessions,
};
use crate::util::address::RpcAddr;
use crate::util::queue::pop_and_shrink;

/// Maximum number of events queued for the application. Beyond this limit, the oldest events are dropped.
pub const UNPOLLED_EVENTS_MAX: usize = 16 * 1024;

/// An event for the embedding application.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum NodeEvent {
    /// A cluster event.
    Event(Event),
    /// An answer to one of the program's queries, the result of one of its operations, a report of lost events, news of the seeds, or the end of the
    /// node. This is no [`Output::Event`].
    Output(Output),
    /// This many events were dropped because the application did not poll them in time.
    Dropped(u64),
    /// The node has left the cluster at the request of a client or the application. The event loop is stopping. If events may
    /// be lost, an output with [`Outcome::LeftUnconfirmed`] comes first.
    Left,
    /// One of the watched signals arrived.
    Signal(i32),
    /// A local IP address was added or removed. Reported only after [`watch_addresses`](Server::watch_addresses).
    AddressesChanged,
    /// An event from a child process, identified by the number in its [`ChildSpec`](crate::reactor::ChildSpec).
    #[cfg(unix)]
    Child(u64, crate::reactor::ChildEvent),
    /// A multicast DNS packet arrived.
    #[cfg(feature = "mdns")]
    Multicast {
        /// The socket that received the packet.
        via: crate::mdns::Via,
        /// The sender.
        from: std::net::SocketAddr,
        /// The packet.
        payload: Vec<u8>,
    },
}

impl NodeEvent {
    /// Whether peers or clients can trigger this kind of event without limit. Such events are dropped first on overflow.
    const fn may_be_dropped(&self) -> bool {
        match self {
            Self::Event(_) => true,
            Self::Output(output) => !matches!(
                output,
                Output::Completed { .. }
                    | Output::SeedAnswered { .. }
                    | Output::SeedFailed { .. }
                    | Output::Evicted { .. }
            ),
            _ => false,
        }
    }
}

/// A sans-I/O node: a cluster, its client sessions, and an event queue for the application.
pub struct Node<C> {
    cluster: C,
    pub(crate) sessions: Sessions,
    pub(crate) rpc: Rpc,
    #[cfg(feature = "http")]
    http: Option<HttpServer>,
    #[cfg(feature = "dns")]
    dns: Option<Dns>,
    /// Events that the application has not polled yet.
    events: VecDeque<NodeEvent>,
    /// Whether cluster events are queued too. Many applications do not need them.
    keeps_events: bool,
    /// Number of queued events that the application has already had a chance to poll.
    offered: usize,
    /// Number of events dropped since the last `Dropped` event.
    dropped: u64,
    /// Whether the node has left.
    has_left: bool,
    /// Number of user events that no member had confirmed when the node left.
    unconfirmed_events: u64,
    /// The reason for the node's eviction, if it was evicted.
    evicted: Option<String>,
    /// Whether a client requested the leave.
    left_by_client: bool,
    /// The RPC address, which is reported to RPC clients that connect to the wrong port.
    pub(crate) rpc_address: Option<RpcAddr>,
}

impl<C: Cluster> Node<C> {
    /// Creates a node and dispatches any outputs that the cluster already has.
    pub fn new(now: Instant, cluster: C, mut sessions: Sessions) -> Self {
        #[cfg(unix)]
        {
            sessions.owner.resident_bytes = Some(crate::reactor::resident_bytes);
        }
        let mut node = Self {
            cluster,
            rpc: Rpc::new(Arc::clone(&sessions.log)),
            sessions,
            #[cfg(feature = "http")]
            http: None,
            #[cfg(feature = "dns")]
            dns: None,
            events: VecDeque::new(),
            keeps_events: false,
            offered: 0,
            dropped: 0,
            has_left: false,
            unconfirmed_events: 0,
            evicted: None,
            left_by_client: false,
            rpc_address: None,
        };
        node.settle(now);
        node
    }

    /// Sets the clock that measures time slices. The default clock is simulated.
    pub fn set_clock(&mut self, clock: Clock) {
        self.cluster.set_clock(clock);
        self.sessions.set_clock(clock);
    }

    /// Returns the cluster.
    pub const fn cluster(&self) -> &C {
        &self.cluster
    }

    /// Returns the client sessions and their statistics.
    pub const fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Returns the RPC-specific client state.
    pub const fn rpc(&self) -> &Rpc {
        &self.rpc
    }

    /// Enables the HTTP API.
    #[cfg(feature = "http")]
    pub fn set_http(&mut self, http: HttpServer) {
        self.http = Some(http);
    }

    /// Enables member lookups over DNS.
    #[cfg(feature = "dns")]
    pub fn set_dns(&mut self, dns: Dns) {
        self.dns = Some(dns);
    }

    /// Returns the `stats` values supplied by the application, for modification.
    pub const fn owner_stats(&mut self) -> &mut OwnerStats {
        &mut self.sessions.owner
    }

    /// Makes [`poll_event`](Self::poll_event) also return cluster events.
    pub fn enable_events(&mut self) {
        self.keeps_events = true;
    }

    /// Returns the next event for the application.
    pub fn poll_event(&mut self) -> Option<NodeEvent> {
        if self.dropped > 0 {
            return Some(NodeEvent::Dropped(std::mem::take(&mut self.dropped)));
        }
        let event = pop_and_shrink(&mut self.events);
        self.offered = self.offered.min(self.events.len());
        event
    }

    /// Queues an event for the application.
    pub fn tell(&mut self, event: NodeEvent) {
        match &event {
            NodeEvent::Left => self.has_left = true,
            NodeEvent::Output(Output::Evicted { reason }) => self.evicted = Some(reason.clone()),
            _ => {}
        }
        if self.events.len() >= UNPOLLED_EVENTS_MAX {
            let oldest = self.events.iter().position(NodeEvent::may_be_dropped);
            self.events.remove(oldest.unwrap_or_default());
            self.offered = self.offered.saturating_sub(1);
            self.dropped += 1;
        }
        self.events.push_back(event);
    }

    /// Records the end of an event loop iteration, after which the application can poll the queued events.
    fn end_turn(&mut self, took: Duration) {
        let stats = self.owner_stats();
        stats.turn_times.add(took);
        stats.longest_turn = stats.longest_turn.max(took);
        self.offered = self.events.len();
    }

    /// Whether the node has left the cluster or been evicted, in which case the event loop must stop.
    pub const fn has_ended(&self) -> bool {
        self.has_left || self.evicted.is_some()
    }

    /// Runs `change` on the cluster, then dispatches the resulting outputs to clients and the application.
    pub fn with_cluster<R>(&mut self, now: Instant, change: impl FnOnce(&mut C) -> R) -> R {
        let result = change(&mut self.cluster);
        self.settle(now);
        result
    }

    /// Handles a network event.
    pub fn handle_network(&mut self, now: Instant, event: NetworkEvent<'_>) {
        self.cluster.handle_network(now, event);
        self.settle(now);
    }

    /// Fires the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.cluster.handle_timeout(now);
        self.sessions.handle_timeout(now);
        self.rpc.handle_timeout(&mut self.sessions, now);
        #[cfg(feature = "http")]
        if let Some(http) = &mut self.http {
            http.handle_timeout(now, &mut self.sessions, &self.cluster);
        }
        self.settle(now);
        let forgotten = self.sessions.end_overdue(&mut self.cluster);
        if !forgotten.is_empty() {
            for output in forgotten {
                self.route_output(output);
            }
            self.settle(now);
        }
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) should be called next. The time is already due if work was deferred
    /// to the next event loop iteration.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let cluster = self.cluster.poll_timeout();
        let clients = self.sessions.poll_timeout();
        let rpc = self.rpc.poll_timeout();
        #[cfg(feature = "http")]
        let http = self.http.as_ref().and_then(HttpServer::poll_timeout);
        #[cfg(not(feature = "http"))]
        let http = None;
        [cluster, clients, rpc, http].into_iter().flatten().min()
    }

    /// Returns the cluster's next network command.
    pub fn poll_network(&mut self) -> Option<NetworkCommand> {
        self.cluster.poll_network()
    }

    /// Describes an output that should have been polled but is not covered by [`has_work`](Self::has_work). Any result other
    /// than `None` indicates a bug in the node's driver.
    pub fn unmoved(&mut self) -> Option<&'static str> {
        let output = self.cluster.poll_output();
        let output = output.map(|_| "an output of the cluster");
        let network = self.cluster.poll_network();
        output.or_else(|| network.map(|_| "a command for the network"))
    }

    /// Whether work is pending, in which case the event loop must not sleep.
    pub fn has_work(&self) -> bool {
        self.has_ready()
            || self.rpc.has_log()
            || self.connections().has_unsent()
            || self.has_unseen_events()
    }

    /// Whether there are events that the application has not had a chance to poll.
    fn has_unseen_events(&self) -> bool {
        self.events.len() > self.offered
    }

    /// Returns the client connections.
    pub const fn connections(&self) -> &Connections {
        &self.sessions.connections
    }

    /// Returns the client connections mutably, for use by the socket layer.
    pub const fn connections_mut(&mut self) -> &mut Connections {
        &mut self.sessions.connections
    }

    /// Registers a new client connection.
    pub fn accept(&mut self, now: Instant, peer: Peer, service: Service) -> SessionId {
        let accepted = self.connections_mut().accept(now, peer, service);
        self.settle(now);
        accepted
    }

    /// Handles bytes from a client.
    pub fn handle_bytes(&mut self, now: Instant, id: SessionId, bytes: &[u8]) {
        self.converse(now, id, bytes);
        self.settle(now);
    }

    /// Processes a client's requests one at a time until its time slice expires. Any remaining requests are rescheduled behind
    /// the other clients.
    fn converse(&mut self, now: Instant, id: SessionId, bytes: &[u8]) {
        let Some(service) = self.connections().service(id) else {
            return;
        };
        if self.redirect_rpc_client(id, service, bytes)
            || self.continue_sending(now, id, service, bytes)
        {
            return;
        }
        let Some(input) = self.connections_mut().take_input(now, id, bytes) else {
            return;
        };
        let mut used = 0;
        let mut share = self.sessions.client_share();
        while self.connections().may_proceed(id) {
            let rest = input.get(used..).unwrap_or_default();
            let Some(length) = self.handle_part(id, service, rest) else {
                break;
            };
            used += length;
            // Publish the event before handling the next request, so that slow subscribers are detected early in a burst.
            if std::mem::take(&mut self.sessions.has_new_event) {
                self.pass_on(now);
            }
            self.rpc.follow_up(&mut self.sessions);
            if share.is_over() {
                self.connections_mut().mark_ready(id);
                break;
            }
        }
        let elsewhere = self.request_bytes(id, service);
        self.connections_mut().keep_rest(id, input, used, elsewhere);
        self.rpc.enforce_memory_budget(&mut self.sessions);
    }

    /// Passes input to the client's protocol. Returns the number of bytes consumed, or `None` if the request is incomplete or
    /// deferred.
    fn handle_part(&mut self, id: SessionId, service: Service, input: &[u8]) -> Option<usize> {
        let (sessions, cluster) = (&mut self.sessions, &mut self.cluster);
        match service {
            Service::Rpc => self.rpc.handle_part(sessions, cluster, id, input),
            #[cfg(feature = "http")]
            Service::Http | Service::Metrics => {
                let http = self.http.as_mut()?;
                http.handle_part(sessions, cluster, id, input)
            }
            #[cfg(feature = "dns")]
            Service::Dns => {
                let dns = self.dns.as_mut()?;
                dns.handle_part(sessions, cluster, id, input)
            }
            #[cfg(not(all(feature = "http", feature = "dns")))]
            _ => None,
        }
    }

    /// Continues a client's in-progress list or stream. Returns whether there was one, in which case the client's requests must
    /// wait.
    #[cfg_attr(not(feature = "http"), expect(unused_variables))]
    fn continue_sending(
        &mut self,
        now: Instant,
        id: SessionId,
        service: Service,
        bytes: &[u8],
    ) -> bool {
        if bytes.is_empty()
            && let Some(asker) = self.sessions.lists.asker(id)
        {
            self.connections_mut().now = now;
            #[cfg(feature = "http")]
            if service != Service::Rpc
                && let Some(http) = &mut self.http
            {
                http.send_list(&mut self.sessions, &self.cluster, id);
                return true;
            }
            Rpc::send_list(&mut self.sessions, &self.cluster, asker);
            return true;
        }
        #[cfg(feature = "http")]
        if service == Service::Http
            && let Some(http) = &mut self.http
            && http.feed(&mut self.sessions, id)
        {
            self.rpc.enforce_memory_budget(&mut self.sessions);
            return true;
        }
        false
    }

    /// Returns the memory used by a client's partially received request outside its inbox, in bytes.
    #[cfg_attr(not(feature = "http"), expect(unused_variables))]
    fn request_bytes(&self, id: SessionId, service: Service) -> usize {
        #[cfg(feature = "http")]
        if service != Service::Rpc
            && let Some(http) = &self.http
        {
            return http.request_bytes(id);
        }
        0
    }

    /// Reports the RPC address to an RPC client that has connected to the wrong port. Returns whether it did.
    fn redirect_rpc_client(&mut self, id: SessionId, service: Service, bytes: &[u8]) -> bool {
        let here = match service {
            Service::Rpc => return false,
            Service::Http => "HTTP",
            Service::Metrics => "metrics",
            Service::Dns => "DNS",
        };
        if !self.connections().is_new(id) {
            return false;
        }
        let rpc = self.rpc_address.as_ref().map(ToString::to_string);
        let rpc = rpc.unwrap_or_else(|| "rpc_addr, which is disabled".to_owned());
        let Some(answer) = no_rpc(bytes, here, &rpc) else {
            return false;
        };
        // Leave closing to the client, because Serf's client can miss the response if the server closes first.
        let connections = self.connections_mut();
        connections.append(id, |out: &mut Vec<u8>| out.extend(answer));
        true
    }

    /// Handles a DNS query packet and returns the response, if any.
    #[cfg(feature = "dns")]
    pub fn answer_packet(&mut self, source: dns::Source, packet: &[u8]) -> Option<Vec<u8>> {
        let dns = self.dns.as_mut()?;
        dns.answer(packet, source, &self.cluster)
    }

    /// Handles end of stream from a client.
    pub fn handle_eof(&mut self, now: Instant, id: SessionId) {
        self.connections_mut().handle_eof(now, id);
        self.settle(now);
    }

    /// Handles a client disconnecting.
    pub fn handle_gone(&mut self, now: Instant, id: SessionId) {
        self.connections_mut().handle_gone(id);
        self.settle(now);
    }

    /// Resumes deferred requests, and returns whether more remain. Call this once per event loop iteration.
    pub fn handle_ready(&mut self, now: Instant) -> bool {
        self.continue_requests(now, true)
    }

    /// Like [`handle_ready`](Self::handle_ready), but expensive requests keep waiting unless `may_take_long` is set.
    pub(crate) fn continue_requests(&mut self, now: Instant, may_take_long: bool) -> bool {
        self.begin_turn();
        self.rpc.report_drops(&mut self.sessions);
        Rpc::check_cluster_capacity(&mut self.sessions, &self.cluster);
        #[cfg(feature = "http")]
        if let Some(http) = &mut self.http {
            http.wake(now, &mut self.sessions, &self.cluster);
        }
        // Each of these clients has a backlog, so check the time slice after every client.
        let mut share = self.sessions.clients_share();
        for _ in 0..self.connections().ready_len() {
            if let Some(id) = self.rpc.poll_ready(&mut self.sessions) {
                self.converse(now, id, &[]);
            }
            if share.is_over() {
                break;
            }
        }
        if may_take_long && let Some(mut share) = self.sessions.slow_share() {
            while let Some(id) = self.sessions.poll_slow() {
                self.converse(now, id, &[]);
                if share.is_over() {
                    break;
                }
            }
        }
        self.settle(now);
        self.begin_turn();
        self.has_ready()
    }

    /// Resets the per-iteration quotas.
    const fn begin_turn(&mut self) {
        self.sessions.begin_turn();
        self.rpc.begin_turn();
    }

    /// Whether any requests or streams have been deferred to the next event loop iteration.
    pub fn has_ready(&self) -> bool {
        #[cfg(feature = "http")]
        if let Some(http) = &self.http
            && http.has_news(&self.cluster)
        {
            return true;
        }
        self.sessions.has_ready()
            || self.rpc.has_drops_to_report(&self.sessions)
            || self.connections().awaits_cluster_capacity() && self.cluster.has_room_for_event()
    }

    /// Sends new log lines to monitors.
    pub fn handle_log(&mut self, now: Instant) {
        self.rpc.handle_log(&mut self.sessions, now);
    }

    /// Cleans up disconnected clients and dispatches all of the cluster's outputs.
    #[inline(never)]
    fn settle(&mut self, now: Instant) {
        // Many clients can disconnect together, each with an operation to cancel. Any left over are handled in the next
        // iteration.
        let mut share = self.sessions.clients_share();
        while let Some(gone) = self.sessions.poll_gone(now, &mut self.cluster) {
            self.rpc.remove_client(&mut self.sessions, gone);
            #[cfg(feature = "http")]
            if let Some(http) = &mut self.http {
                http.handle_gone(&mut self.sessions, gone);
            }
            if share.is_over() {
                break;
            }
        }
        self.pass_on(now);
        self.rpc.flush_burst(&mut self.sessions, None);
        self.rpc.handle_log(&mut self.sessions, now);
    }

    /// Dispatches the cluster's outputs. Events are published, and everything else goes to the requester.
    fn pass_on(&mut self, now: Instant) {
        self.connections_mut().now = now;
        while let Some(output) = self.cluster.poll_output() {
            match output {
                Output::Event(event) => self.publish(now, event),
                Output::EventsLost { sender, count } => self.publish_loss(now, sender, count),
                output => self.route_output(output),
            }
        }
    }

    /// Routes an output to the client that requested it, or to the application if no client did.
    fn route_output(&mut self, mut output: Output) {
        log_failed_addresses(&mut output);
        let asker = self.sessions.asker(&output);
        if let Some((asker, body)) = asker {
            self.reply(asker, body, &output);
        }
        match output {
            Output::Completed {
                outcome: Outcome::Left,
                ..
            } => {
                self.left_by_client |= asker.is_some();
                self.tell(NodeEvent::Left);
            }
            Output::Completed {
                outcome: Outcome::LeftUnconfirmed { events },
                ..
            } => {
                self.left_by_client |= asker.is_some();
                self.unconfirmed_events = events;
                self.tell(NodeEvent::Output(output));
                self.tell(NodeEvent::Left);
            }
            output if asker.is_none() => self.tell(NodeEvent::Output(output)),
            // The output was only for the client.
            _ => {}
        }
    }

    /// Publishes an event to clients and the application.
    fn publish(&mut self, now: Instant, event: Event) {
        info!("agent: Received event: {event}");
        self.connections_mut().counters.events += 1;
        self.rpc.publish_event(&mut self.sessions, &event);
        #[cfg(feature = "http")]
        if let Some(http) = &mut self.http {
            http.handle_event(now, &event);
        }
        if self.keeps_events {
            self.tell(NodeEvent::Event(event));
        } else if let Event::Query(query) = &event
            && !self.has_responder(query)
        {
            let outcome = QueryOutcome::no_handler();
            self.cluster.report_outcome(now, query.id, &outcome);
        }
    }

    /// Whether an RPC client subscribes to this query, and may therefore respond to it.
    pub fn has_responder(&self, query: &QueryEvent) -> bool {
        self.sessions.subscriptions.has_responder(&query.name)
    }

    /// Passes a report of lost events on to clients and the program.
    #[cfg_attr(not(feature = "http"), expect(unused_variables))]
    pub(crate) fn publish_loss(&mut self, now: Instant, sender: NodeName, count: u64) {
        self.rpc.publish_loss(&mut self.sessions, &sender, count);
        #[cfg(feature = "http")]
        if let Some(http) = &mut self.http {
            http.handle_loss(now, &sender, count);
        }
        self.tell(NodeEvent::Output(Output::EventsLost { sender, count }));
    }

    /// Sends an output to the requesting client in that client's protocol.
    fn reply(&mut self, asker: RequestId, body: Body, output: &Output) {
        #[cfg(feature = "http")]
        if self.connections().service(asker.session) == Some(Service::Http) {
            if let Some(http) = &mut self.http {
                http.handle_reply(&mut self.sessions, asker.session, output);
                self.rpc.enforce_memory_budget(&mut self.sessions);
            }
            return;
        }
        self.rpc
            .handle_reply(&mut self.sessions, asker, body, output);
    }
}

/// A join succeeds if it reaches any of its addresses. In that case, the failures are logged instead of returned.
fn log_failed_addresses(output: &mut Output) {
    if let Output::Completed {
        outcome: Outcome::Joined {
            count: 1..,
            failures,
        },
        ..
    } = output
    {
        for failure in failures.take().into_iter().flat_map(|failures| failures.0) {
            warn!("agent: {failure}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::QueryId;
    use crate::serf::testing::{lone_config, lone_node};

    #[test]
    fn unpolled_events_are_bounded_and_drops_are_reported() {
        const TOO_MANY: u64 = 100;
        let now = Instant::now();
        let sessions = Sessions::new(now, Default::default(), Arc::default()).unwrap();
        let mut node = Node::new(now, lone_node(now, lone_config("n1")), sessions);
        let done = |ltime| {
            let query = QueryId { ltime, id: 1 };
            NodeEvent::Output(Output::QueryDone { query })
        };
        node.tell(NodeEvent::Signal(1));
        for ltime in 1..UNPOLLED_EVENTS_MAX as u64 + TOO_MANY {
            node.tell(done(ltime));
        }
        assert_eq!(node.poll_event(), Some(NodeEvent::Dropped(TOO_MANY)));
        assert_eq!(node.poll_event(), Some(NodeEvent::Signal(1)));
        let oldest = Some(done(TOO_MANY + 1));
        assert_eq!(
            node.poll_event(),
            oldest,
            "the oldest events are dropped first"
        );
        let rest = std::iter::from_fn(|| node.poll_event()).count();
        assert_eq!(rest, UNPOLLED_EVENTS_MAX - 2);
        // The queue has capacity again.
        node.tell(done(0));
        assert_eq!(
            [node.poll_event(), node.poll_event()],
            [Some(done(0)), None]
        );
    }
}
