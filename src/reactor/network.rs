//! The cluster's network driver: executes network commands and feeds network events back to the cluster.
//!
//! The driver owns the gossip port's sockets and the streams to other nodes. Work per event loop iteration is bounded: each
//! stream gets one read, and datagrams and streams each have a time slice ([`TimeSlice`](crate::util::work::TimeSlice)). Unread
//! datagrams stay in the socket's receive buffer.
//!
//! A node bound to a link-local IPv6 address (`fe80::1%eth0`) reaches its peers through the same interface. The gossip protocol
//! cannot carry a zone, so the driver adds the zone to destination addresses and strips it from source addresses.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use mio::net::TcpStream;
use mio::{Registry, Token, Waker};

use super::helpers::{Helpers, Resolver};
use super::listener::Listener;
use super::socket::{PacketSocket, Progress, Socket};
use super::{bind, process};
use crate::model::{NetworkCommand, NetworkEvent, StreamId, TaskOutput};
use crate::sessions::Peer;
use crate::util::work::{Clock, TURN_SLICE};

/// Maximum bytes written to a stream per event loop iteration. In a large cluster, the push/pull state can be several megabytes.
const WRITTEN_PER_TURN: usize = 256 * 1024;

/// Callback that receives network events.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(NetworkEvent<'_>);

/// A stream to another node.
#[derive(Debug)]
struct Stream {
    token: usize,
    socket: Socket,
    connected: bool,
    /// Whether the poller has reported the socket as writable, meaning that the connection attempt has succeeded or failed.
    writable: bool,
    closing: bool,
    /// Whether the stream is in the ready queue.
    queued: bool,
    outgoing: VecDeque<u8>,
}

/// Executes a cluster's network commands.
pub(crate) struct Network {
    pub(crate) port: Option<GossipPort>,
    resolver: Resolver,
    /// Runs the cluster's CPU-bound tasks.
    worker: Helpers<TaskOutput>,
    first_token: usize,
    streams: HashMap<StreamId, Stream>,
    /// Maps poll tokens to streams. Tokens are not reused until 2^31 streams have been opened.
    tokens: HashMap<usize, StreamId>,
    next_token: usize,
    /// Streams that may be readable or writable.
    ready: VecDeque<StreamId>,
}

impl Network {
    pub(crate) fn new(waker: Arc<Waker>, first_token: usize) -> Self {
        Self {
            port: None,
            resolver: Resolver::resolver(Arc::clone(&waker)),
            worker: Helpers::new("worker", 1, Some(waker)),
            first_token,
            streams: HashMap::new(),
            tokens: HashMap::new(),
            next_token: 0,
            ready: VecDeque::new(),
        }
    }

    /// Whether work is pending that does not depend on a new readiness event.
    pub(crate) fn has_work(&self, now: Instant) -> bool {
        let accepts = |port: &GossipPort| port.listener.may_accept(now);
        !self.ready.is_empty() || self.has_packets() || self.port.as_ref().is_some_and(accepts)
    }

    /// Whether the UDP socket may be readable.
    pub(crate) fn has_packets(&self) -> bool {
        let port = self.port.as_ref();
        port.is_some_and(|port| port.packets.has_packets())
    }

    /// Returns when the listener's backoff expires, if there is one.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.port.as_ref()?.listener.accept_backoff_deadline()
    }

    /// Accepts streams from other nodes for at most one time slice.
    pub(crate) fn accept(
        &mut self,
        now: Instant,
        clock: Clock,
        registry: &Registry,
        sink: Sink<'_>,
    ) {
        let mut share = clock.share(TURN_SLICE);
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

    /// Reads packets for at most one time slice.
    pub(crate) fn read_packets(&mut self, clock: Clock, sink: Sink<'_>, scratch: &mut [u8]) {
        if !self.has_packets() {
            return;
        }
        let mut share = clock.share(TURN_SLICE).begun();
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

    /// Delivers completed name lookups and tasks to the cluster.
    pub(crate) fn take_completed(&mut self, sink: Sink<'_>) {
        while let Some((request, result)) = self.resolver.poll() {
            sink(NetworkEvent::Resolved { request, result });
        }
        while let Some(output) = self.worker.poll() {
            sink(NetworkEvent::Computed(output));
        }
    }

    /// Executes a network command from the cluster.
    pub(crate) fn carry_out(
        &mut self,
        registry: &Registry,
        command: NetworkCommand,
        sink: Sink<'_>,
    ) {
        match command {
            NetworkCommand::Resolve { request, host } => self.resolver.look_up(request, host),
            // If no thread can be spawned, the task runs on the event loop, because a stall is better than a failed state sync.
            NetworkCommand::Compute(task) => self.worker.start(move |_| task.run()),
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

    /// Applies `change` to a stream, then writes its pending output.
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

    /// Records a readiness event for the stream with the given token.
    pub(crate) fn note_ready(&mut self, token: Token, event: &mio::event::Event) {
        if let Some(&id) = self.tokens.get(&token.0) {
            let Some(stream) = self.streams.get_mut(&id) else {
                return;
            };
            stream.writable |= event.is_writable();
            // Windows reports writability again after every read that would block, so ignore it unless there is something to
            // write.
            let is_news = event.is_readable() || event.is_read_closed() || event.is_error();
            if is_news || !stream.connected || !stream.outgoing.is_empty() {
                self.enqueue(id);
            }
        }
    }

    /// Whether a stream is connected. Notifies the cluster when a connection attempt succeeds or fails.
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

    /// Writes to and reads from each ready stream once, for at most one time slice.
    pub(crate) fn serve(&mut self, clock: Clock, sink: Sink<'_>, scratch: &mut [u8]) {
        if self.ready.is_empty() {
            return;
        }
        let mut share = clock.share(TURN_SLICE).begun();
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

    /// Writes pending output until the socket would block or the per-iteration limit is reached.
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

/// Requested size of the UDP receive buffer, in bytes (memberlist's `udpRecvBufSize`).
const RECEIVE_BUFFER_BYTES: usize = 2 * 1024 * 1024;
/// Number of attempts to find a port that is free for both TCP and UDP.
const BIND_ATTEMPTS: usize = 10;

/// A UDP socket and a TCP listener bound to the same address.
#[derive(Debug)]
pub struct GossipPort {
    pub(crate) packets: PacketSocket,
    pub(crate) listener: Listener,
    addr: SocketAddr,
}

impl GossipPort {
    /// Binds both sockets. With port 0, both get the same ephemeral port. A wildcard address covers IPv4 and IPv6.
    ///
    /// # Errors
    /// Fails if the address is in use or is not a local address.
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
        packets.request_recv_buffer(RECEIVE_BUFFER_BYTES);
        Ok(Self {
            packets,
            listener,
            addr,
        })
    }

    /// Returns the bound address and port. A wildcard is reported in the requested address family, although it covers both.
    pub const fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the zone to use for link-local addresses.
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

    /// Accepts the next inbound stream from another node.
    pub(crate) fn accept(&mut self, now: Instant) -> Option<(Socket, SocketAddr)> {
        let (socket, Peer::Tcp(from)) = self.listener.accept(now)? else {
            return None;
        };
        // Keep the last file descriptors for files and event handlers, which would fail without them. The peer will retry.
        if process::is_last(&socket) {
            if self.listener.start_accept_backoff(now) {
                log::error!(
                    "memberlist: Closing a TCP connection: the remaining file descriptors are reserved for files and event handlers"
                );
            }
            return None;
        }
        Some((socket, from))
    }
}
