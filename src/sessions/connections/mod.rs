//! The connection table for RPC, HTTP and DNS clients, including their authentication state and their input and output buffers.
//!
//! [`Connections`] does not interpret requests or subscriptions. It queues output in order, schedules clients that have pending
//! work, and keeps all buffered data within [`Config::memory_bytes_max`]. The socket layer borrows it to read from and write to
//! clients.
//!
//! This module handles the connection lifecycle. `inbox` covers the receive side, and `outboxes` covers the send side.
//!
//! Invariants:
//! - Responses are never dropped. Instead, backpressure stops reads from a client while its outbox exceeds
//!   [`OUTBOX_HIGH_WATER_BYTES`], or while its outbox is nonempty and responses use more than half of
//!   [`Config::memory_bytes_max`] in total. The next part of a large response is produced only when memory is available.
//! - A client that does not read its responses is closed when other clients need the memory, or after a minute if more of the
//!   response is still to come.
//! - A client has a deadline until it completes the handshake and authentication, and again while its final bytes are being
//!   flushed. HTTP clients also have an idle timeout.
//! - Unauthenticated clients have a separate, small limit and are evicted to make way for new connections.

mod counted;
mod inbox;
mod outbox;
mod outboxes;
mod records;
mod session;
mod spares;

pub(crate) use counted::{Counted, InUse, Part};
pub use outbox::GatherBuffer;
pub use session::{FAILED_AUTHS_MAX, Flushed, Peer, Service, SessionId};

pub(crate) use session::{Access, Expect, Session};
pub(crate) use session::{Pause, RequestId};

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use log::{Level, debug, log, warn};

use self::outbox::Shared;
use self::session::{Lifecycle, Table};
use super::Config;
use crate::model::RpcFigures;
use crate::model::agent_error::TOO_MANY_CLIENTS;
use crate::util::timer_wheel::{TimerKey, TimerWheel};
use crate::util::work::TimeSlice;

/// Outbox size above which reads from a client are paused.
pub const OUTBOX_HIGH_WATER_BYTES: usize = 256 * 1024;
/// How long a connection lingers after the final write, so that the data can reach the client.
const LINGER: Duration = Duration::from_secs(1);
/// How long an HTTP or DNS client may go without sending a request or reading pending output. Also bounds the final flush to any
/// client.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between idle checks, and between heartbeats on idle streams.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum number of clients for each unauthenticated service: the metrics page and DNS over TCP.
const PUBLIC_CLIENTS_MAX: usize = 16;

/// The client limit has been reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{TOO_MANY_CLIENTS}: the limit of {limit} is reached")]
pub(crate) struct TooManyClients {
    limit: usize,
}

/// A connection timer.
#[derive(Debug, Clone, Copy)]
enum Timer {
    /// Closes the client if it has timed out.
    Deadline(SessionId),
    /// Checks whether a lagging subscriber is making progress.
    Pace(SessionId),
    /// Closes stalled clients to free memory for waiting clients.
    Memory,
}

/// The connected clients.
pub struct Connections {
    config: Arc<Config>,
    /// The most recent time passed in by the caller.
    pub(crate) now: Instant,
    table: Table,
    /// Unauthenticated clients in three groups: RPC and HTTP, the metrics page, and DNS.
    ///
    /// Each group has its own small limit, so that idle connections cannot lock out other clients. At the limit, the oldest
    /// connection is evicted. A legitimate client needs only one round trip, so it is unlikely to be the oldest.
    unauthenticated: [BTreeSet<SessionId>; 3],
    /// Number of clients that have completed the handshake and authentication.
    granted: usize,
    timers: TimerWheel<Timer>,
    shared: Shared,
    /// Number of lagging subscribers that are applying backpressure to publishers.
    behind: usize,
    /// Whether the cluster is at capacity for events, which also applies backpressure to publishers.
    cluster_is_full: bool,
    /// Publishers paused by backpressure.
    paused_publishers: Vec<SessionId>,
    /// The publisher that was first when they were last resumed.
    first_resumed: Option<SessionId>,
    /// Clients that have responses to flush or need to be closed.
    dirty: VecDeque<SessionId>,
    /// Clients that had only records to flush when they were queued.
    dirty_subscribers: VecDeque<SessionId>,
    ready: VecDeque<SessionId>,
    /// Clients whose next request is expensive.
    slow: VecDeque<SessionId>,
    closing: Vec<SessionId>,
    /// Clients waiting for memory to continue a response. `memory_timer` ensures that they eventually get it.
    waiting_for_memory: VecDeque<SessionId>,
    memory_timer: Option<TimerKey>,
    /// A time range in which no client can qualify as stalled, cached to avoid rescanning the table.
    all_read: Option<(Instant, Instant)>,
    /// Disconnected clients whose subscriptions and operations still need cleanup, each with its pause reason.
    pub(crate) gone: Vec<(SessionId, Option<Pause>)>,
    /// Client counters, which the protocol modules also update.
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

    /// Returns this component's part of the `rpc` section of `stats`.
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

    /// Returns the client's protocol, or `None` if it has disconnected.
    pub(crate) fn service(&self, id: SessionId) -> Option<Service> {
        self.get(id).map(|session| session.service)
    }

    /// Whether an HTTP or DNS client has yet to make an authorized request.
    pub(crate) fn is_new(&self, id: SessionId) -> bool {
        self.get(id).is_some_and(|session| session.pulse.is_none())
    }

    /// Adds a new, unauthenticated client.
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
            self.evict_unauthenticated(service);
        }
        id
    }

    /// Whether a new connection can be accepted, either because there are fewer than `most` or because one can be evicted.
    pub(crate) fn may_accept(&self, service: Service, most: usize) -> bool {
        let mut groups = self.unauthenticated[first_group(service)..].iter();
        self.count() < most || groups.any(|group| !group.is_empty())
    }

    /// Evicts the oldest unauthenticated connection to make way for a new one.
    pub(crate) fn evict_unauthenticated(&mut self, service: Service) {
        let mut groups = self.unauthenticated[first_group(service)..].iter_mut();
        if let Some(oldest) = groups.find_map(BTreeSet::pop_first) {
            self.counters.clients_evicted += 1;
            debug!(client = oldest.number(); "agent.ipc: Closing the oldest unauthenticated connection to make room for a new one");
            self.closing.push(oldest);
        }
    }

    /// Marks a client as having completed the handshake and authentication.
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

    /// Records an authorized request from an HTTP or DNS client, which resets its idle timeout. HTTP clients count toward the
    /// client limit, and a rejected client may retry.
    #[cfg(any(feature = "dns", feature = "http"))]
    pub(crate) fn permit(&mut self, id: SessionId) -> Result<(), TooManyClients> {
        if self.service(id) == Some(Service::Http) {
            self.grant(id)?;
        }
        let now = self.now;
        if let Some(session) = self.get_mut(id) {
            session.progress = now;
            if session.pulse.is_none() {
                session.pulse = Some(b"");
                self.set_deadline(id, now + HEARTBEAT_INTERVAL);
            }
        }
        Ok(())
    }

    /// Pauses a client's subsequent requests. From now on, the client times out unless it reads its output. `pulse` is sent as a
    /// heartbeat while the connection is idle.
    pub(crate) fn pause(&mut self, id: SessionId, why: Pause, pulse: &'static [u8]) {
        let at = self.now + HEARTBEAT_INTERVAL;
        if let Some(session) = self.get_mut(id) {
            session.pause = Some(why);
            session.pulse = Some(pulse);
            if session.deadline.is_none() {
                self.set_deadline(id, at);
            }
        }
    }

    /// Completes a multipart response, and resumes the client if the response had paused it.
    pub(crate) fn end_response(&mut self, id: SessionId) {
        self.set_incomplete(id, false);
        if self
            .get(id)
            .is_none_or(|session| session.pause != Some(Pause::Response))
        {
            return;
        }
        self.set_has_more_output(id, false);
        if let Some(session) = self.get_mut(id)
            && session.service == Service::Rpc
        {
            session.pulse = None;
            self.clear_deadline(id);
        }
        self.resume(id);
    }

    /// The memory budget for all client buffers, in bytes.
    pub(crate) fn memory_bytes_max(&self) -> usize {
        self.config.memory_bytes_max
    }

    /// Records whether a client has more output to come beyond its outbox. If so, the client is scheduled as soon as the outbox
    /// drains.
    pub(crate) fn set_has_more_output(&mut self, id: SessionId, feeds: bool) {
        if let Some(session) = self.get_mut(id) {
            session.feeds = feeds;
            if feeds && session.outbox.sendable() == 0 {
                self.mark_ready(id);
            }
        }
    }

    /// Removes a client whose connection has closed.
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
            // Release the capacity left over from a large number of clients.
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

    /// Queues the client for [`poll_close`](Self::poll_close).
    pub(crate) fn close(&mut self, id: SessionId) {
        self.closing.push(id);
    }

    /// Returns the next connection that should be closed immediately.
    pub fn poll_close(&mut self) -> Option<SessionId> {
        self.closing.pop()
    }

    /// Closes the connection once its outbox is empty.
    pub(crate) fn finish(&mut self, id: SessionId) {
        if let Some(session) = self.get_mut(id).filter(|session| session.is_open()) {
            session.life = Lifecycle::Finishing;
            (session.inbox, session.scanner) = (Vec::new(), None);
            self.update_request_memory(id, 0);
            self.mark_dirty(id);
            self.set_deadline(id, self.now + IDLE_TIMEOUT);
        }
    }

    /// Returns what to do with a connection whose outbox has drained.
    pub fn handle_flushed(&mut self, id: SessionId) -> Flushed {
        let Some(session) = self.get_mut(id) else {
            return Flushed::Close;
        };
        match session.life {
            Lifecycle::Finishing | Lifecycle::Lingering if session.eof => Flushed::Close,
            Lifecycle::Finishing => {
                session.life = Lifecycle::Lingering;
                self.set_deadline(id, self.now + LINGER);
                Flushed::EndOurSide
            }
            Lifecycle::Open | Lifecycle::Lingering => Flushed::Keep,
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

    /// Fires expired timers until the time slice ends, and releases pooled memory.
    pub(crate) fn handle_timeout(&mut self, now: Instant, mut share: TimeSlice) {
        self.now = now;
        self.shared.free_spares();
        // Timers left over when the time slice ends remain due.
        while let Some(timer) = self.timers.pop_expired(now) {
            match timer {
                Timer::Pace(id) => self.check_pace(id),
                Timer::Memory => self.reclaim_memory(),
                Timer::Deadline(id) if self.survives_deadline(id) => {
                    self.set_deadline(id, now + HEARTBEAT_INTERVAL)
                }
                Timer::Deadline(id) => self.closing.push(id),
            }
            if share.is_over() {
                break;
            }
        }
        self.resume_publishers();
    }

    /// Decides whether a client stays connected when its deadline fires. Sends a heartbeat on idle streams.
    fn survives_deadline(&mut self, id: SessionId) -> bool {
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

/// Returns the log level for messages about a client. Non-RPC clients connect frequently, so they are logged at debug level.
const fn level(service: Service, of_rpc: Level) -> Level {
    match service {
        Service::Rpc => of_rpc,
        Service::Http | Service::Metrics | Service::Dns => Level::Debug,
    }
}

/// Returns the first group of [unauthenticated clients](Connections::unauthenticated) that a new client of `service` may evict.
/// A service can evict clients from its own group and later groups, but never from earlier groups.
const fn first_group(service: Service) -> usize {
    match service {
        Service::Rpc | Service::Http => 0,
        Service::Metrics => 1,
        Service::Dns => 2,
    }
}
