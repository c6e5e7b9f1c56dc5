//! Protocol-independent client handling, shared by RPC, HTTP and DNS.
//!
//! [`Sessions`] owns the connections and tracks each client's time slice, pending operations and queries, in-progress member
//! lists, and statistics. The protocol modules borrow it for each request.
//!
//! ```text
//! requests                      cluster requests and their scheduling
//! lists  filter                 streaming member list responses
//! stats  metrics                statistics
//! subscriptions                 routing of events and query responses
//! overdue                       timeouts for work that the cluster never completes
//! connections                   input buffers, outboxes, limits
//! ```
//!
//! Invariants:
//! - All of a client's state is removed when it disconnects.
//! - No client can delay another, except through bounded backpressure (see `connections::outboxes`).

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

pub(crate) use self::connections::{Access, Expect, RequestId};
pub use self::connections::{
    Connections, FAILED_AUTHS_MAX, Flushed, GatherBuffer, OUTBOX_HIGH_WATER_BYTES, Peer, Service,
    SessionId,
};
#[cfg(feature = "http")]
pub(crate) use self::connections::{Part, Pause};
use self::lists::Lists;
#[cfg(feature = "http")]
pub(crate) use self::metrics::{MetricKind, MetricValue, MetricsFormat};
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

/// The client sessions of all protocols.
pub struct Sessions {
    pub(crate) config: Arc<Config>,
    /// The log that clients can monitor.
    pub(crate) log: Arc<LogRing>,
    pub(crate) connections: Connections,
    /// RPC event streams.
    pub(crate) subscriptions: Subscriptions,
    pub(crate) queries: Queries,
    /// In-progress operations started by clients.
    operations: HashMap<OperationId, Pending>,
    /// When to next check for queries and operations that the cluster has not completed in time.
    overdue_at: Option<Instant>,
    pub(crate) lists: Lists,
    /// The `stats` values supplied by the embedding application.
    pub(crate) owner: OwnerStats,
    /// Clock for the clients' time slices.
    clock: Clock,
    /// Whether the next request may be expensive, because its client was just taken from the slow queue.
    may_take_long: bool,
    /// Whether a client has published an event that has not been dispatched yet.
    pub(crate) has_new_event: bool,
}

impl Sessions {
    /// Creates an empty session table whose clients can monitor `log`.
    ///
    /// # Errors
    /// Returns the offending field if the configuration is invalid.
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

    /// Sets the clock for the clients' time slices. The default clock is simulated.
    pub(crate) const fn set_clock(&mut self, clock: Clock) {
        self.clock = clock;
    }

    /// The most recent time passed in by the caller.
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

    /// Resets per-iteration state at the start of an event loop iteration.
    pub(crate) const fn begin_turn(&mut self) {
        self.may_take_long = false;
    }
}

/// Limits and timeouts for clients. Start from the default and override fields as needed.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The auth token that clients must present, or `None` to disable authentication.
    pub auth_key: Option<Secret>,
    /// Maximum number of clients that have completed the handshake and authentication.
    pub clients_max: usize,
    /// Maximum number of connections that have not completed the handshake and authentication. Beyond this limit, the oldest
    /// such connection is closed.
    pub handshakes_max: usize,
    /// Maximum total number of filters across a client's streams.
    pub filters_max: usize,
    /// Maximum number of outstanding queries per client.
    pub queries_max: usize,
    /// Maximum size of a request's header or body, in bytes.
    pub request_bytes_max: usize,
    /// Time limit for completing both the handshake and authentication.
    pub handshake_timeout: Duration,
    /// Maximum size of a client's outbox, in bytes. Records that do not fit are dropped.
    pub outbox_bytes_max: usize,
    /// Memory budget for all client buffers, in bytes.
    ///
    /// When the budget is exceeded, the oldest records are dropped, large responses are deferred, and stalled clients are
    /// closed. Small responses can exceed the budget temporarily.
    pub memory_bytes_max: usize,
    /// Size of the kernel's send and receive buffers of each TCP client, in bytes. `None` lets the kernel tune them.
    pub socket_buffer_bytes: Option<usize>,
    /// The policy for a client whose outbox is full.
    pub overflow: Overflow,
    /// Maximum number of members that get their own metric series.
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

/// The policy for a client whose outbox is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Overflow {
    /// Drop and count the client's records until space is available.
    Drop,
    /// Disconnect the client.
    Disconnect,
}
