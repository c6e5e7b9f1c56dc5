//! The slab of client connections.
//!
//! A slot is reused as soon as its client leaves, so each ID also carries a generation. An ID that
//! outlives its client, for example in a timer or a pending query, therefore finds nothing instead
//! of the slot's next client.

use std::time::Instant;

use slab::Slab;

use super::connection::{ClientAddr, Connection, ConnectionId, Service};
use crate::util::queue::is_mostly_unused;

/// Connections indexed by ID. IDs are not reused, so looking up a closed connection finds nothing.
#[derive(Debug, Default)]
pub(super) struct ConnectionSlab {
    connections: Slab<Connection>,
    /// The generation of the most recently inserted connection.
    last_generation: u32,
}

impl ConnectionSlab {
    pub(super) fn len(&self) -> usize {
        self.connections.len()
    }

    pub(super) fn insert(
        &mut self,
        now: Instant,
        peer: ClientAddr,
        service: Service,
    ) -> ConnectionId {
        self.last_generation = self.last_generation.wrapping_add(1);
        let connection = Connection::new(now, self.last_generation, peer, service);
        let slot = self.connections.insert(connection);
        ConnectionId::new(slot, self.last_generation)
    }

    pub(super) fn get(&self, id: ConnectionId) -> Option<&Connection> {
        let connection = self.connections.get(id.slot());
        connection.filter(|connection| connection.generation == id.generation)
    }

    pub(super) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        let connection = self.connections.get_mut(id.slot());
        connection.filter(|connection| connection.generation == id.generation)
    }

    pub(super) fn remove(&mut self, id: ConnectionId) -> Option<Connection> {
        self.get(id)?;
        let connection = self.connections.remove(id.slot());
        if is_mostly_unused(self.connections.len(), self.connections.capacity()) {
            self.connections.shrink_to_fit();
        }
        Some(connection)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (ConnectionId, &Connection)> {
        let connections = self.connections.iter();
        connections
            .map(|(slot, connection)| (ConnectionId::new(slot, connection.generation), connection))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (ConnectionId, &mut Connection)> {
        let connections = self.connections.iter_mut();
        connections
            .map(|(slot, connection)| (ConnectionId::new(slot, connection.generation), connection))
    }
}
