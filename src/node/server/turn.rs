//! The phases of an event loop iteration: waiting, handling input and dispatching output.

use std::io;
use std::time::{Duration, Instant};

use log::{debug, warn};
#[cfg(unix)]
use signal_hook::consts::SIGCHLD;

#[cfg(target_os = "linux")]
use super::ADDRESSES;
#[cfg(feature = "mdns")]
use super::FIRST_MULTICAST;
use super::{
    EVENTS_MAX, FIRST_CHILD, FIRST_LISTENER, FIRST_STREAM, PACKETS, PARTING_TIMEOUT, QUESTIONS,
    SIGNALS, STREAMS, Server, ShutdownState, WAKER,
};
use crate::cluster::Cluster;
#[cfg(feature = "dns")]
use crate::dns::Source;
use crate::model::NetworkEvent;
use crate::node::{Node, NodeEvent};
use crate::reactor::socket::PacketSocket;
use crate::reactor::{Signals, process};
use crate::util::work::{Clock, TURN_SLICE};

/// The clock that measures time slices.
pub(super) const CLOCK: Clock = Clock::Real(Instant::now);
/// Packets are read before timers fire, but a packet flood can delay timers by at most this long.
const TIMERS_WAIT_MAX: Duration = Duration::from_millis(50);
/// Maximum rounds of output dispatch per event loop iteration. A few rounds normally suffice. Needing more means that two
/// components keep triggering each other.
const ROUNDS_MAX: usize = 64;

impl<C: Cluster> Server<C> {
    /// Whether work is left over from the last iteration or has been requested since.
    pub(super) fn has_work(&self, now: Instant) -> bool {
        #[cfg(feature = "mdns")]
        if self
            .multicast
            .as_ref()
            .is_some_and(crate::reactor::MulticastPort::has_packets)
        {
            return true;
        }
        #[cfg(unix)]
        if self.children.has_work() {
            return true;
        }
        let files = self.files.as_ref();
        self.more_events
            || self.clients.has_work()
            || self.network.has_work(now)
            || self
                .questions
                .as_ref()
                .is_some_and(PacketSocket::has_packets)
            || self.handle.has_jobs(self.node.cluster())
            || self.handle.is_stopping() && self.life == ShutdownState::Serving
            || matches!(self.life, ShutdownState::Stopping { .. })
                && !self.is_stop_deferred
                && !self.has_unsent_output()
            || self.node.has_work()
            || files.is_some_and(|files| files.is_pending(self.node.cluster()))
            || self.may_accept(now)
    }

    /// Whether clients or other members are still owed output, which shutdown waits for.
    fn has_unsent_output(&self) -> bool {
        self.node.connections().has_waiting() || self.node.cluster().has_unsent_events()
    }

    /// Whether a connection may be pending and can be accepted. At the file descriptor limit, the event loop sleeps until a
    /// client disconnects.
    fn may_accept(&self, now: Instant) -> bool {
        self.listeners.iter().any(|(listener, service)| {
            let connections = self.node.connections();
            listener.may_accept(now) && connections.may_accept(*service, process::clients_max())
        })
    }

    /// Waits for readiness events. Anything pending at this point must be reported by `has_work`.
    pub(super) fn wait(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        debug_assert_eq!(
            self.node.unmoved(),
            None,
            "the event loop would sleep on pending output"
        );
        // From now on a new log line wakes the loop.
        self.log.watch();
        let timeout = [self.poll_timeout(), timeout].into_iter().flatten().min();
        let polled = self.poll.poll(&mut self.events, timeout);
        self.log.unwatch();
        self.handle.look();
        match polled {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            Err(_) => self.events.clear(),
            Ok(()) => {}
        }
        // If the event buffer is full, more events may be pending, and an outer edge-triggered loop would not be woken for them
        // again.
        self.more_events = self.events.iter().nth(EVENTS_MAX - 1).is_some();
        Ok(())
    }

    /// Handles input and fires timers.
    pub(super) fn take_in(&mut self, now: Instant) {
        self.note_ready(now);
        if self.handle.is_stopping() {
            self.stop();
        }
        self.read_network(now);
        self.read_clients(now);
        // Accept after reading: clients that have just authenticated can't be evicted any more.
        self.accept(now);
        #[cfg(feature = "mdns")]
        self.read_multicast();
        #[cfg(feature = "dns")]
        self.answer_packets();
        #[cfg(unix)]
        self.children.read(&mut self.scratch);
        self.run_jobs(now);
        // Drain packets before firing timers, so that a packet waiting in the socket buffer is not mistaken for a timeout.
        let packets_wait = self.network.has_packets();
        let due = self.node.poll_timeout();
        if due.is_some_and(|due| due <= now && (!packets_wait || due + TIMERS_WAIT_MAX <= now)) {
            self.node.handle_timeout(now);
        }
        // Sending has made room for events. Waiting jobs and waiting clients take turns at using it.
        if self.node.connections().awaits_cluster_capacity()
            && self.handle.has_jobs(self.node.cluster())
        {
            self.jobs_go_first = !self.jobs_go_first;
            if self.jobs_go_first {
                self.run_jobs(now);
            }
        }
        // Unread clients may have cheap requests, which go before expensive ones.
        let may_take_long = self.clients.is_pass_complete();
        self.node.continue_requests(now, may_take_long);
        self.clients.write_rest(self.node.connections_mut());
    }

    /// Handles input from other nodes.
    fn read_network(&mut self, now: Instant) {
        let (network, scratch) = (&mut self.network, &mut self.scratch);
        let mut sink = sink(&mut self.node, now);
        network.accept(now, CLOCK, self.poll.registry(), &mut sink);
        network.read_packets(CLOCK, &mut sink, scratch);
        network.serve(CLOCK, &mut sink, scratch);
    }

    /// Dispatches outputs until none remain.
    pub(super) fn drain_outputs(&mut self, now: Instant) {
        for _ in 0..ROUNDS_MAX {
            // Handle files first, because their results may cause the cluster to send messages.
            let files = self.files.as_mut();
            let mut moved = files.is_some_and(|files| files.carry_out(now, &mut self.node.cluster));
            if moved {
                self.node.settle(now);
            }
            while let Some(command) = self.node.poll_network() {
                moved = true;
                let mut sink = sink(&mut self.node, now);
                self.network
                    .carry_out(self.poll.registry(), command, &mut sink);
            }
            #[cfg(unix)]
            while let Some((number, event)) = self.children.poll_event() {
                self.node.tell(NodeEvent::Child(number, event));
            }
            if self.node.rpc.has_log() {
                moved = true;
                self.node.handle_log(now);
            }
            moved |= self.clients.write(self.node.connections_mut());
            if self.node.has_ended() {
                self.stop();
            }
            if !moved {
                return;
            }
        }
    }

    /// Runs jobs submitted by other threads.
    fn run_jobs(&mut self, now: Instant) {
        let mut share = CLOCK.share(TURN_SLICE);
        while let Some(job) = self.handle.pop(self.node.cluster()) {
            self.node.with_cluster(now, |cluster| job(cluster, now));
            if share.is_over() {
                return;
            }
        }
    }

    /// Routes each readiness event to the component that owns its token.
    fn note_ready(&mut self, now: Instant) {
        let node = &mut self.node;
        for event in &self.events {
            match event.token() {
                // Nothing to do here: logs, jobs and helper results are checked in every iteration.
                WAKER => {}
                SIGNALS => {
                    for signal in self.signals.iter_mut().flat_map(Signals::pending) {
                        #[cfg(unix)]
                        if signal == SIGCHLD {
                            self.children.reap(self.poll.registry());
                            continue;
                        }
                        node.tell(NodeEvent::Signal(signal));
                    }
                }
                #[cfg(target_os = "linux")]
                ADDRESSES => {
                    if let Some(watch) = &self.addresses {
                        watch.clear(&mut self.scratch);
                        node.tell(NodeEvent::AddressesChanged);
                    }
                }
                PACKETS => {
                    if let Some(port) = &mut self.network.port {
                        port.packets.note_ready(self.poll.registry(), event);
                    }
                }
                STREAMS => {
                    if let Some(port) = &mut self.network.port {
                        port.listener.note_ready();
                    }
                }
                QUESTIONS => {
                    if let Some(questions) = &mut self.questions {
                        questions.note_ready(self.poll.registry(), event);
                    }
                }
                token if token.0 < FIRST_LISTENER => {
                    self.clients.note_ready(node.connections(), token, event);
                }
                token if token.0 < FIRST_CHILD => {
                    if let Some((listener, _)) = self.listeners.get_mut(token.0 - FIRST_LISTENER) {
                        listener.note_ready();
                    }
                }
                #[cfg(feature = "mdns")]
                token if (FIRST_MULTICAST..FIRST_STREAM).contains(&token.0) => {
                    if let Some(port) = &mut self.multicast {
                        port.note_ready(self.poll.registry(), token.0 - FIRST_MULTICAST, event);
                    }
                }
                #[cfg(unix)]
                token if token.0 < FIRST_STREAM => self.children.note_ready(token, event),
                token => self.network.note_ready(token, event),
            }
        }
        self.network.take_completed(&mut sink(node, now));
        #[cfg(unix)]
        self.children.take_started(self.poll.registry());
    }

    #[cfg(feature = "mdns")]
    fn read_multicast(&mut self) {
        let Some(port) = &mut self.multicast else {
            return;
        };
        for _ in 0..crate::reactor::multicast::PACKETS_PER_TURN {
            let Some((length, via, from)) = port.receive(&mut self.scratch) else {
                return;
            };
            let payload = self.scratch.get(..length).unwrap_or_default().to_vec();
            let event = NodeEvent::Multicast { via, from, payload };
            self.node.tell(event);
        }
    }

    /// Responds to DNS query packets for at most one time slice.
    #[cfg(feature = "dns")]
    fn answer_packets(&mut self) {
        let mut share = CLOCK.share(TURN_SLICE);
        while let Some(questions) = &mut self.questions
            && let Some((length, from)) = questions.receive(&mut self.scratch)
        {
            let packet = self.scratch.get(..length).unwrap_or_default();
            let source = if questions.is_own(from.ip()) {
                Source::Here
            } else {
                Source::Elsewhere
            };
            if let Some(answer) = self.node.answer_packet(source, packet) {
                // If the response is lost, the resolver retries.
                let _ = questions.send(self.poll.registry(), from, &answer);
            }
            if share.is_over() {
                return;
            }
        }
    }

    fn accept(&mut self, now: Instant) {
        if !self.may_accept(now) {
            return;
        }
        let clients_max = process::clients_max();
        let each = TURN_SLICE / u32::try_from(self.listeners.len()).unwrap_or(u32::MAX);
        for (listener, service) in &mut self.listeners {
            let mut share = CLOCK.share(each);
            while !share.is_over() {
                let connections = self.node.connections();
                if !listener.may_accept(now) || !connections.may_accept(*service, clients_max) {
                    break;
                }
                let Some((socket, peer)) = listener.accept(now) else {
                    break;
                };
                if let Some(bytes) = self.node.sessions().config.socket_buffer_bytes {
                    socket.set_buffer_bytes(bytes);
                }
                let id = self.node.accept(now, peer, *service);
                if let Err(error) = self.clients.add(self.poll.registry(), socket, id) {
                    debug!("agent.ipc: Closing client {peer}: {error}");
                    self.node.handle_gone(now, id);
                }
                let clients = self.node.connections().count();
                if clients == clients_max {
                    warn!(
                        "agent.ipc: Running out of file descriptors with {clients} clients connected; new clients must wait until others disconnect. Raise the limit (LimitNOFILE or ulimit -n)"
                    );
                }
                if clients > clients_max {
                    self.node.connections_mut().evict_unauthenticated(*service);
                    self.clients.close_one(self.node.connections_mut());
                    // Stop accepting, so that the new client is read from before another connection can evict it.
                    break;
                }
            }
        }
    }

    /// Reads once from each readable client that is not paused, for at most one time slice.
    fn read_clients(&mut self, now: Instant) {
        let mut share = self.node.sessions().clients_share().every(4);
        for _ in 0..self.clients.continue_pass() {
            match self
                .clients
                .read(self.node.connections_mut(), &mut self.scratch)
            {
                Some((id, [])) => self.node.handle_eof(now, id),
                Some((id, bytes)) => self.node.handle_bytes(now, id, bytes),
                None => {}
            }
            if share.is_over() {
                return;
            }
        }
    }

    /// Advances shutdown. The server stops once all client output and application events have been delivered, or the deadline
    /// has passed.
    pub(super) fn advance_shutdown(&mut self, now: Instant) {
        let clients_remain = self.node.connections().count() > 0;
        match self.life {
            ShutdownState::Serving | ShutdownState::Stopped => return,
            ShutdownState::Stopping { .. } if self.is_stop_deferred => return,
            ShutdownState::Stopping { until }
                if (self.has_unsent_output() || self.node.has_unseen_events()) && now < until =>
            {
                return;
            }
            ShutdownState::Stopping { .. } if self.node.left_by_client && clients_remain => {
                let until = now + PARTING_TIMEOUT;
                self.life = ShutdownState::Parting { until };
                return;
            }
            ShutdownState::Parting { until } if clients_remain && now < until => return,
            ShutdownState::Stopping { .. } | ShutdownState::Parting { .. } => {}
        }
        self.clients.close_all(self.node.connections_mut());
        if let Some(files) = &mut self.files {
            files.finish(now, &mut self.node.cluster);
        }
        self.node.settle(now);
        self.life = ShutdownState::Stopped;
        self.handle.close();
    }
}

/// Returns a callback that forwards network events to the node.
fn sink<C: Cluster>(node: &mut Node<C>, now: Instant) -> impl FnMut(NetworkEvent<'_>) {
    move |event| node.handle_network(now, event)
}
