//! Tracks how much the unauthenticated RPC and HTTP clients have buffered.
//!
//! There can be tens of thousands of them, and each of their commands can exceed the memory limit,
//! so this index finds the largest buffer without a scan.
//!
//! Unauthenticated connections borrow the unused part of the client limit, and memory that other
//! clients do not need. They return the memory by longest queue drop, before any record is evicted.
//! A pipeline can arrive together with the handshake, so `auth` runs in the same turn even if
//! memory for responses is scarce. The pipeline then waits as the input of an authenticated client.
//!
//! Invariant: both collections list the same connections, and none with an empty buffer.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{AuthState, Connection, ConnectionId, Service};

#[derive(Debug, Default)]
pub(super) struct UnauthenticatedBuffers {
    bytes_by_id: BTreeMap<ConnectionId, usize>,
    /// The largest buffer comes first, and among equals, the oldest connection.
    ranking: BTreeSet<(Reverse<usize>, ConnectionId)>,
    total_bytes: usize,
}

impl UnauthenticatedBuffers {
    pub(super) const fn total_bytes(&self) -> usize {
        self.total_bytes
    }

    /// Call this whenever the input or the output of a connection has changed in size.
    #[inline]
    pub(super) fn update(&mut self, id: ConnectionId, connection: &Connection) {
        if connection.auth_state != AuthState::Authenticated
            && matches!(connection.service, Service::Rpc | Service::Http)
        {
            self.set(
                id,
                connection.inbox.accounted_bytes() + connection.outbox.owned_bytes(),
            );
        }
    }

    #[cold]
    fn set(&mut self, id: ConnectionId, bytes: usize) {
        self.remove(id);
        if bytes > 0 {
            self.bytes_by_id.insert(id, bytes);
            self.ranking.insert((Reverse(bytes), id));
            self.total_bytes += bytes;
        }
    }

    pub(super) fn remove(&mut self, id: ConnectionId) {
        if let Some(bytes) = self.bytes_by_id.remove(&id) {
            self.ranking.remove(&(Reverse(bytes), id));
            self.total_bytes -= bytes;
        }
    }

    pub(super) fn pop_largest(&mut self) -> Option<ConnectionId> {
        let (_, id) = *self.ranking.first()?;
        self.remove(id);
        Some(id)
    }
}
