//! Connects the parts of the loop: a cluster, its clients, their protocols, and the program around them.
//!
//! [`Node`] does no I/O and reads no clock. It owns the cluster and the [`Sessions`], and lends them to RPC, HTTP and DNS with
//! each request. What the cluster says goes to clients, and what is for the program around it waits in a queue
//! ([`poll_event`](Node::poll_event)). [`Server`] is a node on real sockets; the simulator drives the same [`Node`] with a
//! simulated network and clock.
//!
//! One rule keeps the loop prompt: **when it waits, nothing is pending anywhere.** After every call that takes `&mut
//! self`, the owner of a node polls [`poll_network`](Node::poll_network), [`poll_dirty`](crate::rpc::Connections::poll_dirty) and [`poll_close`](crate::rpc::Connections::poll_close) until
//! they return `None`, and then sleeps no longer than [`poll_timeout`](Node::poll_timeout) allows.
//! [`unmoved`](Node::unmoved) is called before each wait and names the output that was forgotten.

#[cfg(feature = "reactor")]
mod exit;
#[cfg(all(unix, feature = "reactor", feature = "serf"))]
pub(crate) mod files;
#[cfg(feature = "reactor")]
mod handle;
#[cfg(feature = "reactor")]
mod keeper;
#[cfg(feature = "reactor")]
mod server;

#[cfg(feature = "reactor")]
pub use exit::{END_SIGNALS, Exit, RunError};
#[cfg(feature = "reactor")]
pub use handle::{Handle, HandleError, Reply};
#[cfg(feature = "reactor")]
pub(crate) use server::exposure;
#[cfg(feature = "reactor")]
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

/// Events that are kept for an owner that does not poll them; then the oldest go.
pub const UNPOLLED_EVENTS_MAX: usize = 16 * 1024;

/// An event for the program around the node.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum NodeEvent {
    /// An event of the cluster.
    Event(Event),
    /// An answer to one of the program's queries, the result of one of its operations, a report of lost events, news of the seeds, or the end of the
    /// node. This is no [`Output::Event`].
    Output(Output),
    /// This many events are missing before the next one, because they were not polled in time.
    Dropped(u64),
    /// The node has left the cluster, because a client or the program wanted it. The loop ends.
    Left,
    /// One of the watched signals arrived.
    Signal(i32),
    /// Addresses were added to this machine or removed, if the owner [watches](Server::watch_addresses) them.
    AddressesChanged,
    /// An event of a child process, with the number from its [`ChildSpec`](crate::reactor::ChildSpec).
    #[cfg(all(unix, feature = "reactor"))]
    Child(u64, crate::reactor::ChildEvent),
    /// A packet arrived for multicast DNS.
    #[cfg(feature = "mdns")]
    Multicast {
        /// The socket on which it arrived.
        via: crate::mdns::Via,
        /// The sender.
        from: std::net::SocketAddr,
        /// The packet.
        payload: Vec<u8>,
    },
}

impl NodeEvent {
    /// Whether others can cause any number of them.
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

/// A cluster, its clients with their protocols, and the events for the program around them.
pub struct Node<C> {
    cluster: C,
    pub(crate) sessions: Sessions,
    pub(crate) rpc: Rpc,
    #[cfg(feature = "http")]
    http: Option<HttpServer>,
    #[cfg(feature = "dns")]
    dns: Option<Dns>,
    /// Events that the owner has not polled.
    events: VecDeque<NodeEvent>,
    /// Whether events of the cluster are among them. Many owners do not need them.
    keeps_events: bool,
    /// Number of events that the owner has had an opportunity to poll.
    offered: usize,
    /// Number of events that were dropped since the owner was last told.
    dropped: u64,
    /// Whether the node has left.
    has_left: bool,
    /// Why it was evicted, if it was.
    evicted: Option<String>,
    /// Whether a client made it leave.
    left_by_client: bool,
    /// Where RPC is, for clients that look for it at another port.
    pub(crate) rpc_address: Option<RpcAddr>,
}

impl<C: Cluster> Node<C> {
    /// Creates a node and passes on the outputs that the cluster already has.
    pub fn new(now: Instant, cluster: C, mut sessions: Sessions) -> Self {
        #[cfg(all(unix, feature = "reactor"))]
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
            evicted: None,
            left_by_client: false,
            rpc_address: None,
        };
        node.settle(now);
        node
    }

    /// Sets the clock that measures shares of the loop's time. By default they are simulated.
    pub fn set_clock(&mut self, clock: Clock) {
        self.cluster.set_clock(clock);
        self.sessions.set_clock(clock);
    }

    /// The cluster.
    pub const fn cluster(&self) -> &C {
        &self.cluster
    }

    /// Its clients, with their figures.
    pub const fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// What RPC keeps of its clients.
    pub const fn rpc(&self) -> &Rpc {
        &self.rpc
    }

    /// Lets clients of this node speak HTTP.
    #[cfg(feature = "http")]
    pub fn set_http(&mut self, http: HttpServer) {
        self.http = Some(http);
    }

    /// Answers questions about members over DNS.
    #[cfg(feature = "dns")]
    pub fn set_dns(&mut self, dns: Dns) {
        self.dns = Some(dns);
    }

    /// What the program adds to `stats`.
    pub const fn owner_stats(&mut self) -> &mut OwnerStats {
        &mut self.sessions.owner
    }

    /// Makes [`poll_event`](Self::poll_event) return events of the cluster too.
    pub fn enable_events(&mut self) {
        self.keeps_events = true;
    }

    /// The next event for the program.
    pub fn poll_event(&mut self) -> Option<NodeEvent> {
        if self.dropped > 0 {
            return Some(NodeEvent::Dropped(std::mem::take(&mut self.dropped)));
        }
        let event = pop_and_shrink(&mut self.events);
        self.offered = self.offered.min(self.events.len());
        event
    }

    /// Keeps an event for the program.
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

    /// Notes the end of the loop's turn, after which the owner can poll the events.
    fn end_turn(&mut self, took: Duration) {
        let stats = self.owner_stats();
        stats.turn_times.add(took);
        stats.longest_turn = stats.longest_turn.max(took);
        self.offered = self.events.len();
    }

    /// Whether the node has left the cluster or was evicted, so that its loop must end.
    pub const fn has_ended(&self) -> bool {
        self.has_left || self.evicted.is_some()
    }

    /// Changes the cluster from outside, and passes its outputs to clients and application.
    pub fn with_cluster<R>(&mut self, now: Instant, change: impl FnOnce(&mut C) -> R) -> R {
        let result = change(&mut self.cluster);
        self.settle(now);
        result
    }

    /// Handles an event of the network.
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
                self.tell_who_waits(output);
            }
            self.settle(now);
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next. This is at once if something waits for the next
    /// turn.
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

    /// The cluster's next command for the network.
    pub fn poll_network(&mut self) -> Option<NetworkCommand> {
        self.cluster.poll_network()
    }

    /// The output that should have been polled, unless [`has_work`](Self::has_work) covers it. It is `None` unless the
    /// owner of the node has forgotten something.
    pub fn unmoved(&mut self) -> Option<&'static str> {
        let output = self.cluster.poll_output();
        let output = output.map(|_| "an output of the cluster");
        let network = self.cluster.poll_network();
        output.or_else(|| network.map(|_| "a command for the network"))
    }

    /// Whether something waits for the next turn, so that the loop must not sleep.
    pub fn has_work(&self) -> bool {
        self.has_ready()
            || self.rpc.has_log()
            || self.connections().has_unsent()
            || self.has_untold()
    }

    /// Whether there are events that the owner had no chance to poll.
    fn has_untold(&self) -> bool {
        self.events.len() > self.offered
    }

    /// The connections of its clients.
    pub const fn connections(&self) -> &Connections {
        &self.sessions.connections
    }

    /// The connections, for the owner of their sockets.
    pub const fn connections_mut(&mut self) -> &mut Connections {
        &mut self.sessions.connections
    }

    /// Handles a new client.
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

    /// Lets a client's protocol handle what the client has sent, request by request, until its share is over. Then it continues
    /// when the others have had their turn.
    fn converse(&mut self, now: Instant, id: SessionId, bytes: &[u8]) {
        let Some(service) = self.connections().service(id) else {
            return;
        };
        if self.turn_away(id, service, bytes) || self.go_on_sending(now, id, service, bytes) {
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
            // Publish an event before the next request, so that a burst soon shows which subscribers are slow.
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
        self.rpc.keep_to_memory(&mut self.sessions);
    }

    /// Handles the first part of a client's input. Returns the part's length, or `None` if it is incomplete or has to wait.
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

    /// Sends a client more of a list or of its stream. Returns whether there was one: then its requests wait.
    fn go_on_sending(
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
            self.rpc.keep_to_memory(&mut self.sessions);
            return true;
        }
        false
    }

    /// Memory of a client's request that is arriving, besides its inbox, in bytes.
    fn request_bytes(&self, id: SessionId, service: Service) -> usize {
        #[cfg(feature = "http")]
        if service != Service::Rpc
            && let Some(http) = &self.http
        {
            return http.request_bytes(id);
        }
        0
    }

    /// Tells a client where RPC is that looks for it at another port. Returns whether it did.
    fn turn_away(&mut self, id: SessionId, service: Service, bytes: &[u8]) -> bool {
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
        // The client closes the connection: Serf's may miss the answer if that happens here.
        let connections = self.connections_mut();
        connections.append(id, |out: &mut Vec<u8>| out.extend(answer));
        true
    }

    /// Answers a packet with a question about members.
    #[cfg(feature = "dns")]
    pub fn answer_packet(&mut self, source: dns::Source, packet: &[u8]) -> Option<Vec<u8>> {
        let dns = self.dns.as_mut()?;
        dns.answer(packet, source, &self.cluster)
    }

    /// Handles that a client has closed its side.
    pub fn handle_eof(&mut self, now: Instant, id: SessionId) {
        self.connections_mut().handle_eof(now, id);
        self.settle(now);
    }

    /// Handles that a client is gone.
    pub fn handle_gone(&mut self, now: Instant, id: SessionId) {
        self.connections_mut().handle_gone(id);
        self.settle(now);
    }

    /// Continues with requests that had to wait for this turn. Call this once per turn. Returns whether there are more.
    pub fn handle_ready(&mut self, now: Instant) -> bool {
        self.continue_requests(now, true)
    }

    /// Like [`handle_ready`](Self::handle_ready), but expensive requests keep waiting unless `may_take_long` is set.
    pub(crate) fn continue_requests(&mut self, now: Instant, may_take_long: bool) -> bool {
        self.begin_turn();
        self.rpc.report_drops(&mut self.sessions);
        Rpc::look_for_room(&mut self.sessions, &self.cluster);
        #[cfg(feature = "http")]
        if let Some(http) = &mut self.http {
            http.wake(now, &mut self.sessions, &self.cluster);
        }
        // Each of them has much to do.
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

    /// Resets the limits of a turn.
    const fn begin_turn(&mut self) {
        self.sessions.begin_turn();
        self.rpc.begin_turn();
    }

    /// Whether requests or streams wait for the next turn.
    pub fn has_ready(&self) -> bool {
        #[cfg(feature = "http")]
        if let Some(http) = &self.http
            && http.has_news(&self.cluster)
        {
            return true;
        }
        self.sessions.has_ready()
            || self.rpc.has_drops_to_report(&self.sessions)
            || self.connections().waits_for_room() && self.cluster.has_room_for_event()
    }

    /// Sends new log lines to monitors.
    pub fn handle_log(&mut self, now: Instant) {
        self.rpc.handle_log(&mut self.sessions, now);
    }

    /// Forgets clients that are gone, and passes on the cluster's outputs until there are none left.
    fn settle(&mut self, now: Instant) {
        // Many clients may have ended together, each with an operation to cancel. The rest is done in the next turn.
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
        self.rpc.hand_out(&mut self.sessions, None);
        self.rpc.handle_log(&mut self.sessions, now);
    }

    /// Passes on what the cluster says: events to all, the rest to who waits for it.
    fn pass_on(&mut self, now: Instant) {
        self.connections_mut().now = now;
        while let Some(output) = self.cluster.poll_output() {
            match output {
                Output::Event(event) => self.publish(now, event),
                Output::EventsLost { sender, count } => self.publish_loss(now, sender, count),
                output => self.tell_who_waits(output),
            }
        }
    }

    /// Passes on a reply to the client that asked, and anything else to the program.
    fn tell_who_waits(&mut self, mut output: Output) {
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
            output if asker.is_none() => self.tell(NodeEvent::Output(output)),
            // Only a client waits for it.
            _ => {}
        }
    }

    /// Passes an event on to clients and the program.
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
    pub(crate) fn publish_loss(&mut self, now: Instant, sender: NodeName, count: u64) {
        self.rpc.publish_loss(&mut self.sessions, &sender, count);
        #[cfg(feature = "http")]
        if let Some(http) = &mut self.http {
            http.handle_loss(now, &sender, count);
        }
        self.tell(NodeEvent::Output(Output::EventsLost { sender, count }));
    }

    /// Sends a client what it waits for.
    fn reply(&mut self, asker: RequestId, body: Body, output: &Output) {
        #[cfg(feature = "http")]
        if self.connections().service(asker.session) == Some(Service::Http) {
            if let Some(http) = &mut self.http {
                http.handle_reply(&mut self.sessions, asker.session, output);
                self.rpc.keep_to_memory(&mut self.sessions);
            }
            return;
        }
        self.rpc
            .handle_reply(&mut self.sessions, asker, body, output);
    }
}

/// A join succeeds if it reaches one of its addresses. Then the others are a matter of the log.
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
    use crate::lone::{lone_config, lone_node};
    use crate::model::QueryId;

    #[test]
    fn what_nobody_polls_is_bounded_and_the_owner_is_told() {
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
        assert_eq!(node.poll_event(), oldest, "the oldest go first");
        let rest = std::iter::from_fn(|| node.poll_event()).count();
        assert_eq!(rest, UNPOLLED_EVENTS_MAX - 2);
        // There is room again.
        node.tell(done(0));
        assert_eq!(
            [node.poll_event(), node.poll_event()],
            [Some(done(0)), None]
        );
    }
}
