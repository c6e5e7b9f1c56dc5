//! What all protocols need for their clients, and nothing of the protocols themselves.
//!
//! [`Sessions`] owns the connections, and knows each client's share of the turn, who waits for which operation or query, which
//! lists clients are being sent, and all figures. RPC, HTTP and DNS are lent it with each request.
//!
//! ```text
//! requests                      what clients want of the cluster, and whose turn it is
//! lists  filter                 answers that list members, in parts
//! stats  metrics                figures
//! subscriptions                 who gets which events and answers
//! overdue                       ends what the cluster forgets
//! connections                   received bytes, outboxes, limits
//! ```
//!
//! Invariants:
//! - All state of a client is removed when it disconnects.
//! - No client can delay another, with one bounded exception: back pressure, see `connections::outboxes`.

pub(crate) mod connections;
pub(crate) mod filter;
pub(crate) mod lists;
mod metrics;
mod overdue;
mod requests;
mod stats;
pub(crate) mod subscriptions;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(crate) use self::connections::{Access, Expect, Part, Pause, RequestId};
pub use self::connections::{
    Connections, FAILED_AUTHS_MAX, Flushed, Gathered, OUTBOX_HIGH_WATER_BYTES, Peer, Service,
    SessionId,
};
use self::lists::Lists;
#[cfg(feature = "http")]
pub(crate) use self::metrics::{MetricKind, MetricValue, MetricsForm};
use self::requests::Pending;
pub(crate) use self::requests::{Body, KeyCheck, QUICK_BYTES_MAX};
pub(crate) use self::stats::SECTIONS;
pub use self::stats::{OwnerStats, ProcessFigures};
use self::subscriptions::Queries;
pub(crate) use self::subscriptions::Subscriptions;
use crate::model::{InvalidField, OperationId, check_auth_key, check_duration, check_room};
use crate::util::log_ring::LogRing;
use crate::util::secret::Secret;
use crate::util::work::Clock;

/// The clients of all protocols.
pub struct Sessions {
    pub(crate) config: Arc<Config>,
    /// The log that clients can follow.
    pub(crate) log: Arc<LogRing>,
    pub(crate) connections: Connections,
    /// The streams of RPC.
    pub(crate) subscriptions: Subscriptions,
    pub(crate) queries: Queries,
    /// Clients' operations in progress.
    operations: HashMap<OperationId, Pending>,
    /// When to look next for queries and operations that the cluster has not ended in time.
    overdue_at: Option<Instant>,
    pub(crate) lists: Lists,
    /// The owner's part of `stats`.
    pub(crate) owner: OwnerStats,
    /// Measures the shares of clients.
    clock: Clock,
    /// Whether the next request may take long: it is the turn of such requests.
    may_take_long: bool,
    /// Whether a client has sent an event that was not passed on.
    pub(crate) has_new_event: bool,
}

impl Sessions {
    /// No clients yet. They can follow `log`.
    ///
    /// # Errors
    /// The field of the configuration with which it cannot work.
    pub fn new(now: Instant, config: Config, log: Arc<LogRing>) -> Result<Self, InvalidField> {
        config.check()?;
        let config = Arc::new(config);
        Ok(Self {
            connections: Connections::new(now, Arc::clone(&config)),
            config,
            log,
            subscriptions: Subscriptions::default(),
            queries: Queries::default(),
            operations: HashMap::new(),
            overdue_at: None,
            lists: Lists::default(),
            owner: OwnerStats::default(),
            clock: Clock::default(),
            may_take_long: false,
            has_new_event: false,
        })
    }

    /// Sets the clock that measures the clients' shares. By default they are simulated.
    pub(crate) const fn set_clock(&mut self, clock: Clock) {
        self.clock = clock;
    }

    /// The time of the last call that was given one.
    pub(crate) const fn now(&self) -> Instant {
        self.connections.now
    }

    /// Whether clients must authenticate.
    pub fn has_auth_key(&self) -> bool {
        self.config.auth_key.is_some()
    }

    /// Fires timers that are due.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        let share = self.clients_share();
        self.connections.handle_timeout(now, share);
        self.lists.answers.handle_timeout(now);
    }

    /// When to call `handle_timeout` next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let connections = self.connections.poll_timeout().into_iter();
        connections.chain(self.overdue_at).min()
    }

    /// Resets the limits of a turn.
    pub(crate) const fn begin_turn(&mut self) {
        self.may_take_long = false;
    }
}

/// Limits and timeouts for clients. Take the default and change what should differ.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The key that clients must send; `None` if no authentication is required.
    pub auth_key: Option<Secret>,
    /// Most clients that are done with handshake and auth.
    pub clients_max: usize,
    /// Most connections that are not done with them. If there are more, the oldest one is closed.
    pub handshakes_max: usize,
    /// Most filters of a client's streams, in total.
    pub filters_max: usize,
    /// Most queries of a client that are not done.
    pub queries_max: usize,
    /// Longest header or body of a request, in bytes.
    pub request_bytes_max: usize,
    /// Longest time for handshake and auth together.
    pub handshake_timeout: Duration,
    /// Most bytes in a client's outbox. Beyond it, its records are dropped.
    pub outbox_bytes_max: usize,
    /// Most memory for everything that waits for clients, in bytes. Beyond it, the oldest records are dropped, long
    /// responses wait, and clients that don't read are closed. Short responses can exceed it until then.
    pub memory_bytes_max: usize,
    /// Size of the kernel's send and receive buffers of each TCP client, in bytes. `None` lets the kernel tune them.
    pub socket_buffer_bytes: Option<usize>,
    /// What happens to a client whose outbox is full.
    pub overflow: Overflow,
    /// Most members that have their own series in metrics.
    pub metrics_members_max: usize,
}

impl Config {
    fn check(&self) -> Result<(), InvalidField> {
        check_auth_key("auth_key", self.auth_key.as_ref().map(Secret::as_str))?;
        for (field, value) in [
            ("clients_max", self.clients_max),
            ("handshakes_max", self.handshakes_max),
            ("filters_max", self.filters_max),
            ("queries_max", self.queries_max),
            ("request_bytes_max", self.request_bytes_max),
            ("outbox_bytes_max", self.outbox_bytes_max),
            ("memory_bytes_max", self.memory_bytes_max),
        ] {
            check_room(field, value)?;
        }
        check_duration("handshake_timeout", self.handshake_timeout)
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            auth_key: None,
            clients_max: 65_536,
            handshakes_max: 1024,
            filters_max: 4096,
            queries_max: 4096,
            request_bytes_max: 1024 * 1024,
            handshake_timeout: Duration::from_secs(10),
            outbox_bytes_max: 4 * 1024 * 1024,
            memory_bytes_max: 8 * 1024 * 1024,
            socket_buffer_bytes: None,
            overflow: Overflow::Drop,
            metrics_members_max: 100,
        }
    }
}

/// What happens to a client whose outbox is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Overflow {
    /// Its records are dropped and counted until there is room.
    Drop,
    /// It is disconnected.
    Disconnect,
}
