//! Per-connection state and the session table.

use std::fmt;
use std::net::SocketAddr;
use std::time::Instant;

use slab::Slab;

use super::outbox::Outbox;
use crate::model::OperationId;
use crate::util::msgpack::frame::Scanner;
use crate::util::timer_wheel::TimerKey;
use crate::wire::rpc::Command;

/// Number of failed authentication attempts after which the connection is closed.
pub const FAILED_AUTHS_MAX: u8 = 16;

/// Identifies a connected client. IDs are generational, so a stale ID never refers to another client. Older clients have lower
/// IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionId {
    generation: u32,
    slot: u32,
}

impl SessionId {
    /// Creates the ID for a table slot. `generation` distinguishes successive clients in the same slot.
    pub(crate) fn new(slot: usize, generation: u32) -> Self {
        // The process runs out of file descriptors far below this.
        let slot = u32::try_from(slot).unwrap_or(u32::MAX);
        Self { slot, generation }
    }

    /// Returns the table index, which is small and unique among connected clients.
    pub(crate) const fn slot(self) -> usize {
        self.slot as usize
    }

    /// Returns the ID as a single integer, for logging.
    #[must_use]
    pub const fn number(self) -> u64 {
        ((self.generation as u64) << 32) | self.slot as u64
    }
}

/// Identifies a client's request. Responses and subscription records carry the request's sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequestId {
    pub(crate) session: SessionId,
    /// The request's `Seq`.
    pub(crate) seq: u64,
}

/// The remote end of a connection, for log lines and `stats`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Peer {
    /// A TCP client with this address.
    Tcp(SocketAddr),
    /// A client on a Unix socket. The number distinguishes such clients.
    Unix(u64),
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(number) => write!(f, "unix:{number}"),
        }
    }
}

/// The protocol that a listener serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Service {
    /// Serf's RPC protocol.
    Rpc,
    /// The HTTP API.
    Http,
    /// The metrics page over HTTP, without authentication.
    Metrics,
    /// Member lookups over DNS, without authentication.
    Dns,
}

/// The frame expected next from a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expect {
    /// The header of a request.
    Header,
    /// The body of this request.
    Body { command: Command, seq: u64 },
    /// The body of a request that has already received its response. Some clients omit this body.
    SkippedBody,
}

/// The reason a client's requests are paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(
    not(feature = "http"),
    expect(dead_code, reason = "some variants are only for HTTP")
)]
pub(crate) enum Pause {
    /// An operation is in progress.
    Operation(OperationId),
    /// A query over HTTP is in progress.
    Query,
    /// Its next event waits for slow subscribers, or for room in the cluster.
    BackPressure,
    /// The next response is waiting for memory.
    Memory,
    /// A multipart response is being sent.
    Response,
    /// An HTTP blocking query is waiting for a membership change.
    Change,
    /// The connection has become a receive-only stream.
    Stream,
}

/// A client's progress through the handshake and authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Waiting for the handshake.
    AwaitHandshake,
    /// Waiting for authentication.
    AwaitAuth,
    /// All commands are allowed.
    Granted,
}

/// Whether the connection is open or closing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lifecycle {
    Open,
    /// No more requests are accepted. The connection is closed once the outbox is empty.
    Finishing,
    /// All output has been sent, but the client has not closed its side yet.
    Lingering,
}

/// Whether a subscriber is keeping up with its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    KeepsUp,
    /// Behind but still reading, so publishers are paused.
    Behind {
        timer: TimerKey,
        /// Bytes sent since the timer was set.
        taken: usize,
    },
    /// Behind and not reading, so publishers are not paused.
    Stalled,
}

/// What to do with a connection once its outbox has drained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flushed {
    /// Keep the connection open.
    Keep,
    /// Shut down the sending side, and wait until the client closes its own.
    EndOurSide,
    /// Close the connection.
    Close,
}

/// The state of one client. Kept small, because most clients are idle.
#[derive(Debug)]
pub(crate) struct Session {
    generation: u32,
    pub(crate) service: Service,
    pub(crate) peer: Peer,
    pub(crate) access: Access,
    pub(crate) expect: Expect,
    /// The reason the client's requests are paused, if they are.
    pub(crate) pause: Option<Pause>,
    pub(super) life: Lifecycle,
    /// The client has closed its sending side.
    pub(super) eof: bool,
    /// Number of failed authentication attempts.
    pub(crate) failed_auths: u8,
    /// Whether the client supports serfling's protocol extensions.
    pub(crate) is_extended: bool,
    /// Whether the client is monitoring the log.
    pub(crate) has_monitor: bool,
    /// Number of records dropped because the client fell behind.
    pub(crate) lost: u64,
    /// Whether the client is in a flush queue.
    pub(super) is_dirty: bool,
    /// Whether the client is in the ready queue or the slow queue.
    pub(super) is_ready: bool,
    /// Whether more output will be produced once the outbox drains.
    pub(super) feeds: bool,
    /// Whether the client is waiting for memory.
    pub(super) waits_for_memory: bool,
    /// Timer that closes the client if it times out.
    pub(super) deadline: Option<TimerKey>,
    /// The heartbeat to send while the connection is idle. For HTTP and DNS, `None` until the first request.
    pub(super) pulse: Option<&'static [u8]>,
    /// When the client last sent a request, read output, or had output queued into an empty outbox.
    pub(super) progress: Instant,
    pub(super) pace: Pace,
    /// Memory used by incomplete or deferred requests, in bytes.
    pub(super) request_bytes: usize,
    /// Unprocessed input, which always starts at a frame boundary.
    pub(super) inbox: Vec<u8>,
    /// Framing state, if the first frame is incomplete.
    pub(crate) scanner: Option<Scanner>,
    pub(crate) outbox: Outbox,
}

impl Session {
    pub(super) fn is_open(&self) -> bool {
        self.life == Lifecycle::Open
    }

    /// Whether the client has pending work. This includes a half-closed client, which must be closed after its last response.
    pub(super) fn has_more(&self) -> bool {
        !self.inbox.is_empty() || self.eof || self.feeds
    }

    /// Whether requests can be executed now.
    pub(super) fn may_proceed(&self, outbox_high_water: usize) -> bool {
        self.is_open() && self.pause.is_none() && self.outbox.len() < outbox_high_water
    }
}

/// Sessions indexed by ID. IDs are not reused, so looking up a closed session finds nothing.
#[derive(Debug, Default)]
pub(super) struct Table {
    sessions: Slab<Session>,
    generation: u32,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    pub(super) fn insert(&mut self, now: Instant, peer: Peer, service: Service) -> SessionId {
        self.generation = self.generation.wrapping_add(1);
        let slot = self.sessions.insert(Session {
            generation: self.generation,
            service,
            peer,
            access: Access::AwaitHandshake,
            expect: Expect::Header,
            pause: None,
            life: Lifecycle::Open,
            eof: false,
            failed_auths: 0,
            is_extended: false,
            has_monitor: false,
            lost: 0,
            is_dirty: false,
            is_ready: false,
            feeds: false,
            waits_for_memory: false,
            deadline: None,
            pulse: None,
            progress: now,
            pace: Pace::KeepsUp,
            request_bytes: 0,
            inbox: Vec::new(),
            scanner: None,
            outbox: Outbox::default(),
        });
        SessionId::new(slot, self.generation)
    }

    pub(super) fn get(&self, id: SessionId) -> Option<&Session> {
        let session = self.sessions.get(id.slot());
        session.filter(|session| session.generation == id.generation)
    }

    pub(super) fn get_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        let session = self.sessions.get_mut(id.slot());
        session.filter(|session| session.generation == id.generation)
    }

    pub(super) fn remove(&mut self, id: SessionId) -> Option<Session> {
        self.get(id)?;
        let session = self.sessions.remove(id.slot());
        if self.sessions.is_empty() {
            // Release the capacity left over from a large number of clients.
            self.sessions = Slab::new();
        }
        Some(session)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (SessionId, &Session)> {
        let sessions = self.sessions.iter();
        sessions.map(|(slot, session)| (SessionId::new(slot, session.generation), session))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (SessionId, &mut Session)> {
        let sessions = self.sessions.iter_mut();
        sessions.map(|(slot, session)| (SessionId::new(slot, session.generation), session))
    }
}
