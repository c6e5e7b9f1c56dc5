//! Admission control: which new connections get a place, and which make way for them.
//!
//! A connection starts unauthenticated, in the [`EvictionGroup`] of its service. Each group has its
//! own limit, so that idle connections cannot lock out other clients. At the limit, the oldest
//! connection is evicted. A legitimate client needs only one round trip, so it is unlikely to be
//! the oldest. Once an RPC or HTTP client has authenticated, it counts toward
//! [`Config::clients_max`] instead.
//!
//! If gossip connections, handlers or an embedding application leave fewer than a sixteenth of the
//! process's file descriptors free, and fewer than 32, a new client closes the older half of the
//! connections that have not authenticated, down to eight. That keeps file descriptors for handlers
//! and state files.
//!
//! Invariant: a connection is counted once, either in its group or as authenticated, until it is
//! evicted or disconnects.

use std::collections::BTreeMap;
use std::time::Instant;

use super::connection::Timeout;
use super::unauthenticated_buffers::UnauthenticatedBuffers;
use super::{
    AuthState, ClientAddr, Connection, ConnectionId, Connections, HEARTBEAT_INTERVAL, Service,
    client_log_level,
};
use crate::model::agent_error::TOO_MANY_CLIENTS_PREFIX;
use crate::server::Config;
use crate::util::log::{log, per_message_level, warn};

/// Maximum number of clients for each unauthenticated service: the metrics page and DNS over TCP.
pub(crate) const PUBLIC_CLIENTS_MAX: usize = 16;
/// Number of connections to the metrics port that do not compete with other clients for file
/// descriptors. An unanswered liveness probe would restart a healthy agent.
const RESERVED_PROBE_COUNT: usize = 4;
/// Number of unauthenticated connections that are not shed, so that a few clients can connect
/// concurrently however scarce file descriptors are.
const UNSHED_HANDSHAKES_MIN: usize = 8;

/// The client limit has been reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{TOO_MANY_CLIENTS_PREFIX}: the limit of {limit} is reached; {advice}")]
pub(crate) struct TooManyClients {
    limit: usize,
    advice: &'static str,
}

/// A class of unauthenticated clients with its own connection limit, in order of decreasing
/// priority. A new client can evict clients from its own group and later groups, but from an
/// earlier group only while that group borrows places.
#[derive(Debug, Clone, Copy)]
enum EvictionGroup {
    /// RPC and HTTP clients.
    Api,
    Metrics,
    Dns,
}

impl EvictionGroup {
    const ALL: [Self; 3] = [Self::Api, Self::Metrics, Self::Dns];

    const fn of(service: Service) -> Self {
        match service {
            Service::Rpc | Service::Http => Self::Api,
            Service::Metrics => Self::Metrics,
            Service::Dns => Self::Dns,
        }
    }

    const fn index(self) -> usize {
        self as usize
    }

    /// Tells the operator that the group is full.
    const fn limit_description(self) -> &'static str {
        match self {
            Self::Api => {
                "the connection limit is reached; raise rpc_max_clients, whose default follows from memory_budget_bytes"
            }
            Self::Metrics => "the connection limit of the metrics port is reached",
            Self::Dns => "the connection limit of the DNS port is reached",
        }
    }
}

/// The places that the connections hold.
#[derive(Debug, Default)]
pub(super) struct Admission {
    /// Unauthenticated clients, indexed by [`EvictionGroup`] and then by numeric ID, which sorts
    /// the oldest first.
    unauthenticated: [BTreeMap<u64, ConnectionId>; EvictionGroup::ALL.len()],
    /// What the unauthenticated RPC and HTTP clients have buffered.
    pub(super) buffers: UnauthenticatedBuffers,
    /// Number of clients that have completed the handshake and authentication.
    authenticated_count: usize,
}

impl Admission {
    pub(super) const fn authenticated_count(&self) -> usize {
        self.authenticated_count
    }

    pub(super) fn unauthenticated_count(&self) -> usize {
        self.unauthenticated.iter().map(BTreeMap::len).sum()
    }

    fn count(&self, group: EvictionGroup) -> usize {
        self.unauthenticated[group.index()].len()
    }

    fn insert(&mut self, group: EvictionGroup, id: ConnectionId) {
        self.unauthenticated[group.index()].insert(id.as_u64(), id);
    }

    fn is_over_limit(&self, group: EvictionGroup, config: &Config) -> bool {
        let count_max = match group {
            EvictionGroup::Api => {
                // Handshakes may borrow the places of clients that are not connected, so that all
                // clients can reconnect concurrently.
                let free_count = config.clients_max.saturating_sub(self.authenticated_count);
                config.handshakes_max.saturating_add(free_count)
            }
            EvictionGroup::Metrics | EvictionGroup::Dns => PUBLIC_CLIENTS_MAX,
        };
        self.count(group) > count_max
    }

    /// Returns the group from which a new client of `service` may take a file descriptor.
    fn find_evictable_group(&self, service: Service, config: &Config) -> Option<EvictionGroup> {
        // Borrowed places have no priority, or silent connections could lock out health checks.
        if self.count(EvictionGroup::Api) > config.handshakes_max {
            return Some(EvictionGroup::Api);
        }
        for &group in &EvictionGroup::ALL[EvictionGroup::of(service).index()..] {
            let reserved_count = match group {
                EvictionGroup::Metrics if service != Service::Metrics => RESERVED_PROBE_COUNT,
                _ => 0,
            };
            if self.count(group) > reserved_count {
                return Some(group);
            }
        }
        None
    }

    fn pop_oldest(&mut self, group: EvictionGroup) -> Option<ConnectionId> {
        let (_, id) = self.unauthenticated[group.index()].pop_first()?;
        Some(id)
    }

    fn mark_authenticated(&mut self, id: ConnectionId) {
        self.authenticated_count += 1;
        // Only RPC and HTTP clients authenticate.
        self.remove_unauthenticated(EvictionGroup::Api, id);
    }

    /// Frees the place of a client that has disconnected.
    pub(super) fn remove(&mut self, id: ConnectionId, connection: &Connection) {
        if connection.auth_state == AuthState::Authenticated {
            self.authenticated_count -= 1;
        } else {
            self.remove_unauthenticated(EvictionGroup::of(connection.service), id);
        }
    }

    fn remove_unauthenticated(&mut self, group: EvictionGroup, id: ConnectionId) {
        self.unauthenticated[group.index()].remove(&id.as_u64());
        self.buffers.remove(id);
    }
}

impl Connections {
    /// Adds a new, unauthenticated client.
    pub(crate) fn accept(
        &mut self,
        now: Instant,
        peer: ClientAddr,
        service: Service,
    ) -> ConnectionId {
        self.now = now;
        let id = self.slab.insert(now, peer, service);
        self.set_deadline(id, now + self.config.handshake_timeout);
        self.stats.accepted += 1;

        let group = EvictionGroup::of(service);
        log!(client_log_level(service, per_message_level()), client = id.as_u64(); "agent.ipc: Accepted client: {peer}");
        self.admission.insert(group, id);
        if self.admission.is_over_limit(group, &self.config) {
            self.evict_oldest(group, group.limit_description());
        }
        id
    }

    /// Whether a new connection fits without an eviction: into one of `connections_max` places, or
    /// into a place that is [reserved for probes](RESERVED_PROBE_COUNT).
    pub(crate) fn has_free_place(&self, service: Service, connections_max: usize) -> bool {
        let metrics_count = self.admission.count(EvictionGroup::Metrics);
        if service == Service::Metrics && metrics_count < RESERVED_PROBE_COUNT {
            return true;
        }
        self.client_count() - metrics_count.min(RESERVED_PROBE_COUNT) < connections_max
    }

    /// Whether a new connection can be accepted, either because it has a free place or because an
    /// unauthenticated one can be evicted.
    pub(crate) fn can_accept(&self, service: Service, connections_max: usize) -> bool {
        self.has_free_place(service, connections_max)
            || self
                .admission
                .find_evictable_group(service, &self.config)
                .is_some()
    }

    /// Evicts the oldest unauthenticated connection, to free a file descriptor for a new one.
    pub(crate) fn evict_unauthenticated(&mut self, service: Service) {
        if let Some(group) = self.admission.find_evictable_group(service, &self.config) {
            let cause = "file descriptors have run out; raise LimitNOFILE or ulimit -n";
            self.evict_oldest(group, cause);
        }
    }

    /// Evicts the older half of the unauthenticated RPC and HTTP connections. Evicting only one
    /// would not stop their growth, because a shortage shows only in the number of a new file
    /// descriptor, and the next connection would reuse the low number of the evicted one.
    pub(crate) fn shed_unauthenticated(&mut self) {
        let count = self.admission.count(EvictionGroup::Api);
        let kept_count = UNSHED_HANDSHAKES_MIN.max(count / 2);
        for _ in kept_count..count {
            let cause = "the process is short of file descriptors; raise LimitNOFILE or ulimit -n";
            self.evict_oldest(EvictionGroup::Api, cause);
        }
    }

    /// Closes the oldest connection of a group. `cause` is for the log.
    fn evict_oldest(&mut self, group: EvictionGroup, cause: &str) {
        if let Some(oldest) = self.admission.pop_oldest(group) {
            self.stats.clients_evicted += 1;
            warn!(client = oldest.as_u64(); "agent.ipc: Closing the oldest unauthenticated connection to make room for a new one: {cause}");
            self.close_queue.push(oldest);
        }
    }

    /// Records that an RPC client has completed the handshake, and must now authenticate. Its time
    /// starts again, because it has had to wait for the response, however late that is.
    pub(crate) fn await_auth(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get_mut(id) {
            connection.auth_state = AuthState::AwaitingAuth;
            self.set_deadline(id, self.now + self.config.handshake_timeout);
        }
    }

    /// Marks a client as having completed the handshake and authentication.
    pub(crate) fn mark_authenticated(&mut self, id: ConnectionId) -> Result<(), TooManyClients> {
        let Some(connection) = self.get(id) else {
            return Ok(());
        };
        if connection.auth_state == AuthState::Authenticated {
            return Ok(());
        }

        let clients_max = self.config.clients_max;
        if self.admission.authenticated_count >= clients_max && !self.try_evict_longest_stalled() {
            self.stats.refused += 1;
            let advice = self.config.clients_max_advice();
            warn!(client = id.as_u64(); "agent.ipc: Rejecting a client: the limit of {clients_max} connections is reached; {advice}");
            return Err(TooManyClients {
                limit: clients_max,
                advice,
            });
        }

        if let Some(connection) = self.get_mut(id) {
            connection.auth_state = AuthState::Authenticated;
            connection.timeout = Timeout::Disabled;
            self.admission.mark_authenticated(id);
        }
        self.clear_deadline(id);
        Ok(())
    }

    /// Records an authorized request from an HTTP or DNS client, which resets its idle timeout.
    /// HTTP clients count toward the client limit, and a rejected client may retry.
    pub(crate) fn record_authorized_request(
        &mut self,
        id: ConnectionId,
    ) -> Result<(), TooManyClients> {
        if self.service(id) == Some(Service::Http) {
            self.mark_authenticated(id)?;
        }
        let now = self.now;
        if let Some(connection) = self.get_mut(id) {
            connection.last_progress_at = now;
            if matches!(connection.timeout, Timeout::Handshake | Timeout::Disabled) {
                connection.timeout = Timeout::Idle;
                self.set_deadline(id, now + HEARTBEAT_INTERVAL);
            }
        }
        Ok(())
    }
}
