//! The state of each client's connection, and the table of all.

use std::fmt;
use std::net::SocketAddr;
use std::time::Instant;

use slab::Slab;

use super::outbox::Outbox;
use crate::model::OperationId;
use crate::util::msgpack::frame::Scanner;
use crate::util::timer_wheel::TimerKey;
use crate::wire::rpc::Command;

/// The connection is closed after this many wrong auth keys.
pub const FAILED_AUTHS_MAX: u8 = 16;

/// Identifies a client while it is connected. The ID of a disconnected client is never mistaken for another's. Older clients
/// have lower IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionId {
    generation: u32,
    slot: u32,
}

impl SessionId {
    /// The ID for a slot of the table; `generation` counts the clients that used the slot.
    pub(crate) fn new(slot: usize, generation: u32) -> Self {
        // The process runs out of file descriptors far below this.
        let slot = u32::try_from(slot).unwrap_or(u32::MAX);
        Self { slot, generation }
    }

    /// Index in the table, which is small and unique among connected clients.
    pub(crate) const fn slot(self) -> usize {
        self.slot as usize
    }

    /// The ID as one number, for log lines.
    #[must_use]
    pub const fn number(self) -> u64 {
        ((self.generation as u64) << 32) | self.slot as u64
    }
}

/// A client's request: what is sent for it has its number, also records of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequestId {
    pub(crate) session: SessionId,
    /// Its Seq.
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

/// What a listener offers, and its clients speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub enum Service {
    /// Serf's RPC protocol.
    Rpc,
    /// The HTTP API.
    Http,
    /// The metrics page over HTTP, without a key.
    Metrics,
    /// Names of members over DNS, without a key.
    Dns,
}

/// What the client sends next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expect {
    /// The header of a request.
    Header,
    /// The body of this request.
    Body { command: Command, seq: u64 },
    /// The body of a request that was already answered. Some clients don't send it.
    SkippedBody,
}

/// Why a client's requests wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pause {
    /// An operation is in progress.
    Operation(OperationId),
    /// A query over HTTP is in progress.
    Query,
    /// Its next event waits for slow subscribers, or for room in the cluster.
    BackPressure,
    /// Its next response needs memory that others take.
    Memory,
    /// It is being sent a response in parts.
    Response,
    /// It waits over HTTP until members change.
    Change,
    /// It only receives from now on.
    Stream,
}

/// Progress of handshake and auth.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// The handshake is to come.
    AwaitHandshake,
    /// Authentication is to come.
    AwaitAuth,
    /// All commands are allowed.
    Granted,
}

/// Whether the connection is open or closing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Life {
    Open,
    /// No more requests are accepted. The connection is closed once the outbox is empty.
    Finishing,
    /// Everything is sent, and the client has not closed its side yet.
    Lingering,
}

/// Whether a subscriber takes records as fast as they are queued for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    KeepsUp,
    /// Behind but reading: publishers wait.
    Behind {
        timer: TimerKey,
        /// Bytes sent since the timer was set.
        taken: usize,
    },
    /// Behind and not reading: publishers don't wait.
    Stalled,
}

/// What to do with a connection once its outbox is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flushed {
    /// Nothing.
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
    /// Why requests wait until the client is [released](super::Connections::release).
    pub(crate) pause: Option<Pause>,
    pub(super) life: Life,
    /// The client has closed its sending side.
    pub(super) eof: bool,
    /// Number of wrong auth keys.
    pub(crate) failed_auths: u8,
    /// Whether the client understands what Serf's agents do not send.
    pub(crate) is_extended: bool,
    /// Whether it gets the log.
    pub(crate) has_monitor: bool,
    /// Number of records that it has lost because it does not read.
    pub(crate) lost: u64,
    /// Whether it is in a queue of clients with bytes to send.
    pub(super) is_dirty: bool,
    /// Whether it is in one of the queues of clients with requests to continue.
    pub(super) is_ready: bool,
    /// Whether there is more to send to it once its outbox is empty.
    pub(super) feeds: bool,
    /// Whether it waits for memory.
    pub(super) waits_for_memory: bool,
    /// Closes the client if it is too slow.
    pub(super) deadline: Option<TimerKey>,
    /// Over HTTP, what to send if nothing else was sent for a while; `None` before the first request.
    pub(super) pulse: Option<&'static [u8]>,
    /// When it last sent a request, took bytes, or was sent the first of those that wait.
    pub(super) progress: Instant,
    pub(super) pace: Pace,
    /// Memory of requests that are not complete or wait, in bytes.
    pub(super) request_bytes: usize,
    /// Received bytes that are not processed yet. The first one is the start of an object.
    pub(super) inbox: Vec<u8>,
    /// Progress of the search for the end of the first object, if that is incomplete.
    pub(crate) scanner: Option<Scanner>,
    pub(crate) outbox: Outbox,
}

impl Session {
    pub(super) fn is_open(&self) -> bool {
        self.life == Life::Open
    }

    /// Whether the client can be scheduled. One that has closed its sending side is included, because it is to be
    /// closed after its last response.
    pub(super) fn has_more(&self) -> bool {
        !self.inbox.is_empty() || self.eof || self.feeds
    }

    /// Whether requests can be carried out now.
    pub(super) fn may_proceed(&self, outbox_high_water: usize) -> bool {
        self.is_open() && self.pause.is_none() && self.outbox.len() < outbox_high_water
    }
}

/// The table of sessions by ID. IDs are not reused, so that of a closed session finds nothing.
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
            life: Life::Open,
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
            // Releases memory after many clients have disconnected.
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
