//! The slab of client connections.
//!
//! A slot is reused as soon as its client leaves, so each ID also carries a generation. An ID that outlives its client,
//! for example in a timer or a pending query, therefore finds nothing instead of the slot's next client.

use std::time::Instant;

use slab::Slab;

use super::session::{ClientAddr, Service, Session, SessionId};
use crate::util::queue::is_mostly_unused;

/// Sessions indexed by ID. IDs are not reused, so looking up a closed session finds nothing.
#[derive(Debug, Default)]
pub(super) struct SessionTable {
    sessions: Slab<Session>,
    /// The generation of the most recently inserted session.
    last_generation: u32,
}

impl SessionTable {
    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    pub(super) fn insert(&mut self, now: Instant, peer: ClientAddr, service: Service) -> SessionId {
        self.last_generation = self.last_generation.wrapping_add(1);
        let slot = self
            .sessions
            .insert(Session::new(now, self.last_generation, peer, service));
        SessionId::new(slot, self.last_generation)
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
        if is_mostly_unused(self.sessions.len(), self.sessions.capacity()) {
            self.sessions.shrink_to_fit();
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
