//! Connections: the connected clients of RPC, HTTP and DNS, with their state of handshake and auth, their received bytes and
//! their outboxes.
//!
//! [`Connections`] does not know the meaning of requests or subscriptions. It queues bytes to send in order, schedules
//! clients that have something to do, and keeps everything that waits within [`Config::memory_bytes_max`]. The owner of
//! the sockets is lent it to read from clients and to write to them.
//!
//! Here clients come, stay and go. `inbox` has what they send and when they are read from, `outboxes` what they are sent.
//!
//! Invariants:
//! - Responses are never dropped. Instead, a client is not read from while its outbox exceeds
//!   [`OUTBOX_HIGH_WATER_BYTES`], or while it is not empty and the responses of all clients take more than half of
//!   [`Config::memory_bytes_max`]. A long response gets its next part only if there is memory for it.
//! - Clients that don't read their responses are closed when others need the memory, and after a minute if more is to come.
//! - A client has a deadline until its handshake and auth are done, and again while its last bytes are being sent. Over
//!   HTTP it must go on asking or reading.
//! - Clients that have not shown the key have a small limit of their own, and make way for others.

mod counted;
mod inbox;
mod outbox;
mod outboxes;
mod records;
mod session;
mod spares;

pub(crate) use counted::{Counted, InUse, Part};
pub use outbox::Gathered;
pub use session::{FAILED_AUTHS_MAX, Flushed, Peer, Service, SessionId};

pub(crate) use session::{Access, Expect, Session};
pub(crate) use session::{Pause, RequestId};

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use log::{Level, debug, log, warn};

use self::outbox::Shared;
use self::session::{Life, Table};
use super::Config;
use crate::model::RpcFigures;
use crate::util::timer_wheel::{TimerKey, TimerWheel};
use crate::util::work::Share;

/// A client with more bytes than this in its outbox is not read from.
pub const OUTBOX_HIGH_WATER_BYTES: usize = 256 * 1024;
/// How long a connection stays open after the last bytes, so that they can arrive.
const LINGER: Duration = Duration::from_secs(1);
/// Longest time that a client of HTTP or DNS may stay without a request, or without taking bytes that wait for it, and longest time to
/// send any client its last bytes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often HTTP clients are checked for that, and quiet streams are sent a sign of life.
const PULSE: Duration = Duration::from_secs(15);
/// Most clients of the metrics page, and of DNS over TCP.
const PUBLIC_CLIENTS_MAX: usize = 16;

/// The limit of clients is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("Too many clients: the limit of {limit} is reached")]
pub(crate) struct TooManyClients {
    limit: usize,
}

/// A timer of a client.
#[derive(Debug, Clone, Copy)]
enum Timer {
    /// Closes it if it is too slow.
    Deadline(SessionId),
    /// Checks whether it takes records.
    Pace(SessionId),
    /// Closes clients that don't read, because others wait for memory.
    Memory,
}

/// The connected clients.
pub struct Connections {
    config: Arc<Config>,
    /// The time of the last call that was given one.
    pub(crate) now: Instant,
    table: Table,
    /// Clients that have not shown the key, those of the metrics page, and those of DNS.
    ///
    /// They have small limits of their own, so that silent connections can't keep others out. When one is reached, the
    /// oldest client goes; an honest one needs only a round trip.
    unauthenticated: [BTreeSet<SessionId>; 3],
    /// Number of clients that are done with handshake and auth.
    granted: usize,
    timers: TimerWheel<Timer>,
    shared: Shared,
    /// Number of subscribers that publishers wait for.
    behind: usize,
    /// The cluster has no room for another event, which publishers wait for too.
    cluster_is_full: bool,
    /// The publishers that wait.
    paused_publishers: Vec<SessionId>,
    /// The publisher that was first when they were last resumed.
    first_resumed: Option<SessionId>,
    /// Clients with responses to send, or to be closed.
    dirty: VecDeque<SessionId>,
    /// Clients that had only records to send when they were added here.
    dirty_subscribers: VecDeque<SessionId>,
    ready: VecDeque<SessionId>,
    /// Clients whose next request may take long.
    slow: VecDeque<SessionId>,
    closing: Vec<SessionId>,
    /// Clients whose responses go on when there is memory, and the timer that makes sure of it.
    waiting_for_memory: VecDeque<SessionId>,
    memory_timer: Option<TimerKey>,
    /// A time in which no client counts as one that does not read.
    all_read: Option<(Instant, Instant)>,
    /// Clients whose connections have ended, and whether an operation of theirs is in progress. Their subscriptions and
    /// operations are to end too.
    pub(crate) gone: Vec<(SessionId, Option<Pause>)>,
    /// What is counted of clients, also by others.
    pub(crate) counters: RpcFigures,
}

impl Connections {
    pub(crate) fn new(now: Instant, config: Arc<Config>) -> Self {
        Self {
            config,
            now,
            table: Table::default(),
            unauthenticated: Default::default(),
            granted: 0,
            timers: TimerWheel::new(now),
            shared: Shared::default(),
            behind: 0,
            cluster_is_full: false,
            paused_publishers: Vec::new(),
            first_resumed: None,
            dirty: VecDeque::new(),
            dirty_subscribers: VecDeque::new(),
            ready: VecDeque::new(),
            slow: VecDeque::new(),
            closing: Vec::new(),
            waiting_for_memory: VecDeque::new(),
            memory_timer: None,
            all_read: None,
            gone: Vec::new(),
            counters: RpcFigures::default(),
        }
    }

    /// Its part of the section `rpc` of `stats`.
    pub(crate) fn figures(&self) -> RpcFigures {
        let memory = self.memory();
        RpcFigures {
            clients: self.table.len() as u64,
            handshakes: self
                .unauthenticated
                .iter()
                .map(|group| group.len() as u64)
                .sum(),
            memory_bytes: memory.total() as u64,
            record_bytes: memory.records as u64,
            records_waiting: self.shared.log.held() as u64,
            response_bytes: memory.responses as u64,
            timers: self.timers.len() as u64,
            ..self.counters
        }
    }

    /// Number of clients.
    pub fn count(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn get(&self, id: SessionId) -> Option<&Session> {
        self.table.get(id)
    }

    pub(crate) fn get_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.table.get_mut(id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SessionId, &Session)> {
        self.table.iter()
    }

    /// What a client speaks; `None` if it has disconnected.
    pub(crate) fn service(&self, id: SessionId) -> Option<Service> {
        self.get(id).map(|session| session.service)
    }

    /// Whether a client of HTTP or DNS has made no request yet that it may make.
    pub(crate) fn is_new(&self, id: SessionId) -> bool {
        self.get(id).is_some_and(|session| session.pulse.is_none())
    }

    /// Adds a client, which has to do the handshake or to show the key.
    pub(crate) fn accept(&mut self, now: Instant, peer: Peer, service: Service) -> SessionId {
        self.now = now;
        let id = self.table.insert(now, peer, service);
        self.set_deadline(id, now + self.config.handshake_timeout);
        self.counters.accepted += 1;
        let most = match service {
            Service::Rpc | Service::Http => self.config.handshakes_max,
            Service::Metrics | Service::Dns => PUBLIC_CLIENTS_MAX,
        };
        log!(level(service, Level::Info), client = id.number(); "agent.ipc: Accepted client: {peer}");
        let unauthenticated = &mut self.unauthenticated[first_group(service)];
        unauthenticated.insert(id);
        if unauthenticated.len() > most {
            self.crowd_out(service);
        }
        id
    }

    /// Whether there are fewer than `most` connections, or some that make room for a new one.
    pub(crate) fn may_accept(&self, service: Service, most: usize) -> bool {
        let mut groups = self.unauthenticated[first_group(service)..].iter();
        self.count() < most || groups.any(|group| !group.is_empty())
    }

    /// Closes the oldest connection that has not shown the key, to make room for a new one.
    pub(crate) fn crowd_out(&mut self, service: Service) {
        let mut groups = self.unauthenticated[first_group(service)..].iter_mut();
        if let Some(oldest) = groups.find_map(BTreeSet::pop_first) {
            self.counters.clients_evicted += 1;
            debug!(client = oldest.number(); "agent.ipc: Closing the oldest unauthenticated connection to make room for a new one");
            self.closing.push(oldest);
        }
    }

    /// Marks a client as done with handshake and auth.
    pub(crate) fn grant(&mut self, id: SessionId) -> Result<(), TooManyClients> {
        let limit = self.config.clients_max;
        if self
            .get(id)
            .is_none_or(|session| session.access == Access::Granted)
        {
            return Ok(());
        }
        if self.granted >= limit {
            self.counters.refused += 1;
            warn!(client = id.number(); "agent.ipc: Rejecting a client: the limit of {limit} connections is reached");
            return Err(TooManyClients { limit });
        }
        if let Some(session) = self.get_mut(id) {
            session.access = Access::Granted;
            self.granted += 1;
            self.unauthenticated[0].remove(&id);
        }
        self.clear_deadline(id);
        Ok(())
    }

    /// Lets a client of HTTP or DNS stay, because it has sent a request that it may send. Those of HTTP count as clients;
    /// one that is refused can try again.
    pub(crate) fn permit(&mut self, id: SessionId) -> Result<(), TooManyClients> {
        if self.service(id) == Some(Service::Http) {
            self.grant(id)?;
        }
        let now = self.now;
        if let Some(session) = self.get_mut(id) {
            session.progress = now;
            if session.pulse.is_none() {
                session.pulse = Some(b"");
                self.set_deadline(id, now + PULSE);
            }
        }
        Ok(())
    }

    /// Lets a client's later requests wait. From now on it must read what it is sent. `pulse` is sent if nothing else was for a
    /// while.
    pub(crate) fn pause(&mut self, id: SessionId, why: Pause, pulse: &'static [u8]) {
        let at = self.now + PULSE;
        if let Some(session) = self.get_mut(id) {
            session.pause = Some(why);
            session.pulse = Some(pulse);
            if session.deadline.is_none() {
                self.set_deadline(id, at);
            }
        }
    }

    /// Ends a response that came in parts, and with it the pause, if there was one.
    pub(crate) fn end_response(&mut self, id: SessionId) {
        self.set_incomplete(id, false);
        if self
            .get(id)
            .is_none_or(|session| session.pause != Some(Pause::Response))
        {
            return;
        }
        self.set_feeds(id, false);
        if let Some(session) = self.get_mut(id)
            && session.service == Service::Rpc
        {
            session.pulse = None;
            self.clear_deadline(id);
        }
        self.resume(id);
    }

    /// Most memory for everything that waits for clients, in bytes.
    pub(crate) fn memory_bytes_max(&self) -> usize {
        self.config.memory_bytes_max
    }

    /// Notes whether there is more for a client than its outbox has. Then it is scheduled as soon as it has taken that.
    pub(crate) fn set_feeds(&mut self, id: SessionId, feeds: bool) {
        if let Some(session) = self.get_mut(id) {
            session.feeds = feeds;
            if feeds && session.outbox.sendable() == 0 {
                self.mark_ready(id);
            }
        }
    }

    /// Handles the end of a client's connection.
    pub fn handle_gone(&mut self, id: SessionId) {
        self.clear_deadline(id);
        let Some(mut session) = self.table.remove(id) else {
            return;
        };
        self.shared.taken.requests -= session.request_bytes;
        // The outbox must be cleared explicitly, because it holds references to records.
        session.outbox.clear(&mut self.shared);
        self.end_wait(session.pace);
        if session.access == Access::Granted {
            self.granted -= 1;
        } else {
            self.unauthenticated[first_group(session.service)].remove(&id);
        }
        if self.table.len() == 0 {
            // Releases memory after many clients have disconnected.
            self.dirty = VecDeque::new();
            self.dirty_subscribers = VecDeque::new();
            self.ready = VecDeque::new();
            self.slow = VecDeque::new();
        }
        self.resume_publishers();
        self.resume_with_memory();
        self.gone.push((id, session.pause));
        debug!(client = id.number(); "agent.ipc: Client disconnected: {}", session.peer);
    }

    /// Makes [`poll_close`](Self::poll_close) return the client.
    pub(crate) fn close(&mut self, id: SessionId) {
        self.closing.push(id);
    }

    /// Returns a connection to close at once.
    pub fn poll_close(&mut self) -> Option<SessionId> {
        self.closing.pop()
    }

    /// Closes the connection once its outbox is empty.
    pub(crate) fn finish(&mut self, id: SessionId) {
        if let Some(session) = self.get_mut(id).filter(|session| session.is_open()) {
            session.life = Life::Finishing;
            (session.inbox, session.scanner) = (Vec::new(), None);
            self.count_request(id, 0);
            self.mark_dirty(id);
            self.set_deadline(id, self.now + IDLE_TIMEOUT);
        }
    }

    /// What to do with a connection once its outbox is empty.
    pub fn handle_flushed(&mut self, id: SessionId) -> Flushed {
        let Some(session) = self.get_mut(id) else {
            return Flushed::Close;
        };
        match session.life {
            Life::Finishing | Life::Lingering if session.eof => Flushed::Close,
            Life::Finishing => {
                session.life = Life::Lingering;
                self.set_deadline(id, self.now + LINGER);
                Flushed::EndOurSide
            }
            Life::Open | Life::Lingering => Flushed::Keep,
        }
    }

    fn set_deadline(&mut self, id: SessionId, at: Instant) {
        self.clear_deadline(id);
        if let Some(session) = self.table.get_mut(id) {
            session.deadline = Some(self.timers.insert(at, Timer::Deadline(id)));
        }
    }

    fn clear_deadline(&mut self, id: SessionId) {
        let session = self.table.get_mut(id);
        if let Some(old) = session.and_then(|session| session.deadline.take()) {
            self.timers.cancel(old);
        }
    }

    /// Handles the timers that are due, within this share, and releases unused memory.
    pub(crate) fn handle_timeout(&mut self, now: Instant, mut share: Share) {
        self.now = now;
        self.shared.free_spares();
        // The remaining ones stay due.
        while let Some(timer) = self.timers.pop_expired(now) {
            match timer {
                Timer::Pace(id) => self.check_pace(id),
                Timer::Memory => self.make_memory(),
                Timer::Deadline(id) if self.goes_on(id) => self.set_deadline(id, now + PULSE),
                Timer::Deadline(id) => self.closing.push(id),
            }
            if share.is_over() {
                break;
            }
        }
        self.resume_publishers();
    }

    /// Whether a client may stay at its deadline. A quiet stream is sent a sign of life.
    fn goes_on(&mut self, id: SessionId) -> bool {
        let Some(session) = self.get(id).filter(|session| session.is_open()) else {
            return false;
        };
        let Some(pulse) = session.pulse else {
            let (peer, limit) = (session.peer, self.config.handshake_timeout);
            log!(level(session.service, Level::Warn), client = id.number(); "agent.ipc: Closing {peer}: handshake and authentication not completed within {limit:?}");
            self.counters.handshake_timeouts += 1;
            return false;
        };
        let waits = session.outbox.sendable() > 0;
        let is_idle = waits || session.pause.is_none();
        if is_idle && self.now.saturating_duration_since(session.progress) >= IDLE_TIMEOUT {
            return false;
        }
        if !waits && !pulse.is_empty() {
            self.append(id, |out| out.extend_from_slice(pulse));
        }
        true
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.timers.next_deadline()
    }
}

/// The level of a log line about a client. Those of other services than RPC come and go often.
const fn level(service: Service, of_rpc: Level) -> Level {
    match service {
        Service::Rpc => of_rpc,
        Service::Http | Service::Metrics | Service::Dns => Level::Debug,
    }
}

/// The first group of [unauthenticated clients](Connections::unauthenticated) that makes room for clients of a service. Those of the
/// metrics page make room for all others, but not the other way round.
const fn first_group(service: Service) -> usize {
    match service {
        Service::Rpc | Service::Http => 0,
        Service::Metrics => 1,
        Service::Dns => 2,
    }
}
