//! Carries out a cluster's commands for the network, and passes the network's events to it.
//!
//! It owns the sockets of the gossip port and the streams to other nodes. The work per turn is bounded: one buffer is
//! read from each stream, and datagrams and streams are handled within their [`Share`](crate::util::work::Share) of the turn. Further
//! datagrams wait in the socket's buffer.
//!
//! A node at a link-local IPv6 address (`fe80::1%eth0`) reaches others through the same interface. Gossip can't express such
//! a zone, so it is added here to the addresses that packets and streams go to, and removed from those they come from.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use mio::net::TcpStream;
use mio::{Registry, Token, Waker};

use super::helpers::Resolver;
use super::listener::Listener;
use super::socket::{PacketSocket, Progress, Socket};
use super::{bind, process};
use crate::model::{NetworkCommand, NetworkEvent, StreamId};
use crate::sessions::Peer;
use crate::util::work::{Clock, TURN_SHARE};

/// Most bytes written to a stream per turn: the state of a node in a large cluster can have megabytes.
const WRITTEN_PER_TURN: usize = 256 * 1024;

/// Handles the network's events.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(NetworkEvent<'_>);

/// A stream to another node.
#[derive(Debug)]
struct Stream {
    token: usize,
    socket: Socket,
    connected: bool,
    /// The poll has called the socket writable: it is connected, or that has failed.
    writable: bool,
    closing: bool,
    /// Whether the stream is in the queue.
    queued: bool,
    outgoing: VecDeque<u8>,
}

/// Carries out a cluster's commands for the network.
pub(crate) struct Network {
    pub(crate) port: Option<GossipPort>,
    resolver: Resolver,
    first_token: usize,
    streams: HashMap<StreamId, Stream>,
    /// The streams of the poll's tokens. Numbers are not reused until 2^31 streams have been opened.
    tokens: HashMap<usize, StreamId>,
    next_token: usize,
    /// Streams that may have something to read, or whose socket may take more.
    ready: VecDeque<StreamId>,
}

impl Network {
    pub(crate) fn new(waker: Arc<Waker>, first_token: usize) -> Self {
        Self {
            port: None,
            resolver: Resolver::resolver(waker),
            first_token,
            streams: HashMap::new(),
            tokens: HashMap::new(),
            next_token: 0,
            ready: VecDeque::new(),
        }
    }

    /// Whether there is something to do without waiting for the poll.
    pub(crate) fn has_work(&self, now: Instant) -> bool {
        let accepts = |port: &GossipPort| port.listener.may_accept(now);
        !self.ready.is_empty() || self.has_packets() || self.port.as_ref().is_some_and(accepts)
    }

    /// Whether packets may wait.
    pub(crate) fn has_packets(&self) -> bool {
        let port = self.port.as_ref();
        port.is_some_and(|port| port.packets.has_packets())
    }

    /// The end of the listener's pause, if there is one.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.port.as_ref()?.listener.rest_ends()
    }

    /// Accepts streams from other nodes, within their share of the turn.
    pub(crate) fn accept(
        &mut self,
        now: Instant,
        clock: Clock,
        registry: &Registry,
        sink: Sink<'_>,
    ) {
        let mut share = clock.share(TURN_SHARE);
        while !share.is_over() {
            let port = self.port.as_mut();
            let port = port.filter(|port| port.listener.may_accept(now));
            let Some((socket, from)) = port.and_then(|port| port.accept(now)) else {
                return;
            };
            let id = StreamId::accepted(self.next_token as u64);
            match self.add(registry, id, socket, true) {
                Ok(()) => {
                    let from = bind::with_zone(from, 0);
                    sink(NetworkEvent::Accepted { stream: id, from });
                }
                Err(error) => {
                    log::error!("memberlist: Failed to accept a connection from {from}: {error}")
                }
            }
        }
    }

    /// Reads packets, within their share of the turn.
    pub(crate) fn read_packets(&mut self, clock: Clock, sink: Sink<'_>, scratch: &mut [u8]) {
        if !self.has_packets() {
            return;
        }
        let mut share = clock.share(TURN_SHARE).begun();
        while let Some(port) = &mut self.port
            && let Some((length, from)) = port.packets.receive(scratch)
        {
            let payload = scratch.get(..length).unwrap_or_default();
            let from = bind::with_zone(from, 0);
            sink(NetworkEvent::Packet { from, payload });
            if share.is_over() {
                return;
            }
        }
    }

    /// Passes the results of look-ups to the cluster.
    pub(crate) fn take_resolved(&mut self, sink: Sink<'_>) {
        while let Some((request, result)) = self.resolver.poll() {
            sink(NetworkEvent::Resolved { request, result });
        }
    }

    /// Carries out a command of the cluster.
    pub(crate) fn carry_out(
        &mut self,
        registry: &Registry,
        command: NetworkCommand,
        sink: Sink<'_>,
    ) {
        match command {
            NetworkCommand::Resolve { request, host } => self.resolver.look_up(request, host),
            NetworkCommand::Connect { stream, to } => {
                let zone = self.port.as_ref().map_or(0, GossipPort::zone);
                let connected = TcpStream::connect(bind::with_zone(to, zone))
                    .and_then(|socket| self.add(registry, stream, socket.into(), false));
                if let Err(error) = connected {
                    self.end(sink, stream, Some(&error));
                }
            }
            NetworkCommand::Write { stream, bytes } => self.change(sink, stream, |stream| {
                if stream.outgoing.is_empty() {
                    stream.outgoing = bytes.into();
                } else {
                    stream.outgoing.extend(bytes);
                }
            }),
            NetworkCommand::Close { stream } => {
                self.change(sink, stream, |stream| stream.closing = true);
            }
            NetworkCommand::Reset { stream } => {
                self.remove(stream);
            }
            NetworkCommand::SendPacket { to, payload } => {
                let sent = match &mut self.port {
                    Some(port) => {
                        let to = bind::with_zone(to, port.zone());
                        port.packets.send(registry, to, &payload)
                    }
                    None => Err(io::ErrorKind::NotConnected.into()),
                };
                if let Err(error) = sent {
                    let error = bind::words(&error);
                    sink(NetworkEvent::PacketFailed { to, error });
                }
            }
        }
    }

    /// Changes a stream, and writes what waits.
    fn change(&mut self, sink: Sink<'_>, id: StreamId, change: impl FnOnce(&mut Stream)) {
        if let Some(stream) = self.streams.get_mut(&id) {
            change(stream);
            self.write(sink, id);
        }
    }

    fn add(
        &mut self,
        registry: &Registry,
        id: StreamId,
        mut socket: Socket,
        connected: bool,
    ) -> io::Result<()> {
        let token = self.first_token + self.next_token;
        socket.register(registry, Token(token))?;
        self.next_token += 1;
        let stream = Stream {
            token,
            socket,
            connected,
            writable: connected,
            closing: false,
            queued: false,
            outgoing: VecDeque::new(),
        };
        self.streams.insert(id, stream);
        self.tokens.insert(token, id);
        Ok(())
    }

    /// Notes an event of the poll for the stream with this token.
    pub(crate) fn note_ready(&mut self, token: Token, event: &mio::event::Event) {
        if let Some(&id) = self.tokens.get(&token.0) {
            let Some(stream) = self.streams.get_mut(&id) else {
                return;
            };
            stream.writable |= event.is_writable();
            // After each read that would block, Windows reports again that there is room.
            let is_news = event.is_readable() || event.is_read_closed() || event.is_error();
            if is_news || !stream.connected || !stream.outgoing.is_empty() {
                self.enqueue(id);
            }
        }
    }

    /// Whether a stream is connected. The cluster is told when that is decided.
    fn is_connected(&mut self, sink: Sink<'_>, id: StreamId) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else {
            return false;
        };
        if stream.connected {
            return true;
        }
        match stream.socket.take_error() {
            Ok(()) if stream.writable => {
                stream.connected = true;
                sink(NetworkEvent::Connected { stream: id });
                true
            }
            Ok(()) => false,
            Err(error) => {
                self.end(sink, id, Some(&error));
                false
            }
        }
    }

    fn enqueue(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id)
            && !std::mem::replace(&mut stream.queued, true)
        {
            self.ready.push_back(id);
        }
    }

    /// Writes to every stream that may be ready and reads from it, once, within the turn's share.
    pub(crate) fn serve(&mut self, clock: Clock, sink: Sink<'_>, scratch: &mut [u8]) {
        if self.ready.is_empty() {
            return;
        }
        let mut share = clock.share(TURN_SHARE).begun();
        for _ in 0..self.ready.len() {
            if let Some(id) = self.ready.pop_front() {
                self.serve_one(sink, scratch, id);
            }
            if share.is_over() {
                return;
            }
        }
    }

    fn serve_one(&mut self, sink: Sink<'_>, scratch: &mut [u8], id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.queued = false;
        }
        if !self.is_connected(sink, id) {
            return;
        }
        self.write(sink, id);
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        match stream.socket.read(scratch) {
            Progress::Bytes(count) => {
                let bytes = scratch.get(..count).unwrap_or_default();
                sink(NetworkEvent::Received { stream: id, bytes });
                self.enqueue(id);
            }
            Progress::Blocked => {}
            Progress::Ended => self.end(sink, id, None),
            Progress::Broken(error) => self.end(sink, id, Some(&error)),
        }
    }

    /// Writes as much as the socket takes, within the limit per turn.
    fn write(&mut self, sink: Sink<'_>, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let mut left = WRITTEN_PER_TURN;
        while stream.connected && !stream.outgoing.is_empty() {
            if left == 0 {
                return self.enqueue(id);
            }
            let (front, _) = stream.outgoing.as_slices();
            match stream.socket.write(front.get(..left).unwrap_or(front)) {
                Progress::Bytes(count) => {
                    left -= count;
                    stream.outgoing.drain(..count);
                }
                Progress::Blocked | Progress::Ended => return,
                Progress::Broken(error) => return self.end(sink, id, Some(&error)),
            }
        }
        if stream.closing && (stream.outgoing.is_empty() || !stream.connected) {
            self.end(sink, id, None);
        }
    }

    fn end(&mut self, sink: Sink<'_>, stream: StreamId, error: Option<&io::Error>) {
        self.remove(stream);
        let is_refusal = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        if error.is_some_and(is_refusal) {
            sink(NetworkEvent::Refused { stream });
        } else {
            let error = error.map(bind::words);
            sink(NetworkEvent::Ended { stream, error });
        }
    }

    fn remove(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.remove(&id) {
            self.tokens.remove(&stream.token);
        }
    }
}

/// Size of the system's buffer for received packets, in bytes (memberlist's `udpRecvBufSize`).
const RECEIVE_BUFFER_BYTES: usize = 2 * 1024 * 1024;
/// Number of attempts to find a port that is free for both TCP and UDP.
const BIND_ATTEMPTS: usize = 10;

/// A UDP socket and a TCP listener at one address.
#[derive(Debug)]
pub struct GossipPort {
    pub(crate) packets: PacketSocket,
    pub(crate) listener: Listener,
    addr: SocketAddr,
}

impl GossipPort {
    /// Binds both. For port 0 the system chooses one port for both. A wildcard covers IPv4 and IPv6.
    ///
    /// # Errors
    /// The address is in use or does not belong to this machine.
    pub fn bind(addr: SocketAddr) -> io::Result<Self> {
        let mut left = if addr.port() == 0 { BIND_ATTEMPTS } else { 1 };
        loop {
            left -= 1;
            match Self::bind_once(addr) {
                Err(error) if left > 0 && error.kind() == io::ErrorKind::AddrInUse => {}
                bound => return bound,
            }
        }
    }

    fn bind_once(addr: SocketAddr) -> io::Result<Self> {
        let listener = Listener::bind(addr)?;
        let addr = listener.socket_address().unwrap_or(addr);
        let packets = PacketSocket::bind(addr)?;
        packets.ask_for_buffer(RECEIVE_BUFFER_BYTES);
        Ok(Self {
            packets,
            listener,
            addr,
        })
    }

    /// The bound address with its port. For a wildcard it has the requested family, although both are covered.
    pub const fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    /// The zone of link-local addresses.
    fn zone(&self) -> u32 {
        bind::zone(self.addr)
    }

    pub(crate) fn register(
        &mut self,
        registry: &Registry,
        packets: Token,
        listener: Token,
    ) -> io::Result<()> {
        self.packets.register(registry, packets)?;
        self.listener.register(registry, listener)
    }

    /// The next stream that another node has opened.
    pub(crate) fn accept(&mut self, now: Instant) -> Option<(Socket, SocketAddr)> {
        let (socket, Peer::Tcp(from)) = self.listener.accept(now)? else {
            return None;
        };
        // The other node will try again, but files and event handlers would fail.
        if process::is_last(&socket) {
            if self.listener.begin_rest(now) {
                log::error!(
                    "memberlist: Closing a TCP connection: the remaining file descriptors are reserved for files and event handlers"
                );
            }
            return None;
        }
        Some((socket, from))
    }
}
