//! Socket I/O for client connections. [`Connections`], passed in by the caller, decides which clients to read from and what to
//! write.
//!
//! Readiness is edge-triggered, so it is cached until a read or write would block. For fairness, each client gets one read and a
//! bounded number of written bytes before the next client is served. Each event loop iteration also writes to a bounded number
//! of clients, so fanning an event out to thousands of subscribers does not delay the next request. Clients that are waiting for
//! a response take priority, and data for the remaining clients accumulates until their next write.

use std::collections::VecDeque;

use log::debug;
use mio::{Registry, Token};

use super::socket::{Progress, SHORT_IO_MEANS_BLOCKED, Socket};
use crate::sessions::{Connections, Flushed, GatherBuffer, SessionId};

/// Maximum bytes written to one client before moving on to the next.
const WRITE_BYTES_PER_TURN: usize = 1024 * 1024;

/// Maximum bytes written to all clients per event loop iteration.
const WRITE_BYTES_FOR_ALL: usize = 4 * 1024 * 1024;
/// Maximum number of clients written to per event loop iteration. The same limit applies to closing clients.
const WRITTEN_TO_PER_TURN: usize = 256;

#[derive(Debug)]
struct Client {
    socket: Socket,
    id: SessionId,
    /// Whether the socket may be readable.
    readable: bool,
    /// Whether the peer has closed its side, in which case the socket is read until end of stream, even after a short read.
    ended: bool,
    /// Whether the socket may be writable.
    writable: bool,
    /// Whether the client is in the read queue.
    queued: bool,
}

/// The sockets of all connected clients.
#[derive(Debug)]
pub(crate) struct ClientSockets {
    /// Clients, indexed by session slot.
    clients: Vec<Option<Client>>,
    /// The first client's token.
    first_token: usize,
    /// Clients that may be readable.
    readable: VecDeque<SessionId>,
    /// How many clients at the front of `readable` belong to the current pass.
    left_in_pass: usize,
    /// Clients with output left over from an earlier write.
    unwritten: VecDeque<SessionId>,
    /// Scratch buffer for coalescing output into a single write.
    gathered: GatherBuffer,
    /// Remaining quotas of bytes, clients and closes for the current event loop iteration.
    bytes_left: usize,
    clients_left: usize,
    closings_left: usize,
}

impl ClientSockets {
    pub(crate) fn new(first_token: usize) -> Self {
        Self {
            clients: Vec::new(),
            first_token,
            readable: VecDeque::new(),
            left_in_pass: 0,
            unwritten: VecDeque::new(),
            gathered: GatherBuffer::default(),
            bytes_left: 0,
            clients_left: 0,
            closings_left: 0,
        }
    }

    /// Adds the socket of a new session.
    pub(crate) fn add(
        &mut self,
        registry: &Registry,
        mut socket: Socket,
        id: SessionId,
    ) -> std::io::Result<()> {
        let slot = id.slot();
        socket.register(registry, Token(self.first_token + slot))?;
        if self.clients.len() <= slot {
            self.clients.resize_with(slot + 1, || None);
        }
        let client = Client {
            socket,
            id,
            readable: false,
            ended: false,
            writable: true,
            queued: false,
        };
        if let Some(place) = self.clients.get_mut(slot) {
            *place = Some(client);
        }
        Ok(())
    }

    /// Records a readiness event for the client with the given token.
    pub(crate) fn note_ready(
        &mut self,
        connections: &Connections,
        token: Token,
        event: &mio::event::Event,
    ) {
        let slot = token.0 - self.first_token;
        let Some(client) = self.clients.get_mut(slot).and_then(Option::as_mut) else {
            return;
        };
        if event.is_writable() && !client.writable {
            client.writable = true;
            if connections.pending_bytes(client.id) > 0 {
                self.unwritten.push_back(client.id);
            }
        }
        if event.is_readable() || event.is_read_closed() || event.is_error() {
            client.readable = true;
            client.ended |= event.is_read_closed() || event.is_error();
            if !client.queued {
                client.queued = true;
                self.readable.push_back(client.id);
            }
        }
    }

    /// Whether work is pending that does not depend on a new readiness event.
    pub(crate) fn has_work(&self) -> bool {
        !self.readable.is_empty() || !self.unwritten.is_empty()
    }

    fn get(&mut self, id: SessionId) -> Option<&mut Client> {
        self.clients
            .get_mut(id.slot())
            .and_then(Option::as_mut)
            .filter(|client| client.id == id)
    }

    /// Number of clients left in the current pass over the readable clients. Starts the next pass if the last one is complete.
    pub(crate) fn continue_pass(&mut self) -> usize {
        if self.left_in_pass == 0 {
            self.left_in_pass = self.readable.len();
        }
        self.left_in_pass
    }

    /// Whether every client that was readable when the pass began has been read once.
    pub(crate) const fn is_pass_complete(&self) -> bool {
        self.left_in_pass == 0
    }

    /// Reads once from the next client in the read queue. Returns the received bytes, which are empty at end of stream.
    pub(crate) fn read<'a>(
        &mut self,
        connections: &mut Connections,
        scratch: &'a mut [u8],
    ) -> Option<(SessionId, &'a [u8])> {
        self.left_in_pass = self.left_in_pass.saturating_sub(1);
        let id = self.readable.pop_front()?;
        let client = self.get(id)?;
        client.queued = false;
        if !connections.wants_read(id) {
            return None;
        }
        match client.socket.read(scratch) {
            Progress::Bytes(count) => {
                // A short read means that the socket is drained, unless the end of the stream is still to be read.
                let is_part = count < scratch.len() && SHORT_IO_MEANS_BLOCKED;
                client.readable = !is_part || client.ended;
                if client.readable {
                    client.queued = true;
                    self.readable.push_back(id);
                }
                Some((id, scratch.get(..count)?))
            }
            Progress::Ended => {
                client.readable = false;
                Some((id, &[]))
            }
            Progress::Blocked => {
                client.readable = false;
                None
            }
            Progress::Broken(error) => {
                self.handle_broken(connections, id, &error);
                None
            }
        }
    }

    /// Resets the write quotas and resumes incomplete writes. Call this once per event loop iteration.
    pub(crate) fn write_rest(&mut self, connections: &mut Connections) {
        (self.bytes_left, self.clients_left) = (WRITE_BYTES_FOR_ALL / 2, WRITTEN_TO_PER_TURN / 2);
        self.closings_left = WRITTEN_TO_PER_TURN;
        for _ in 0..self.unwritten.len() {
            if self.may_write()
                && let Some(id) = self.unwritten.pop_front()
            {
                self.flush(connections, id);
            }
        }
        // The other half of each quota is reserved for new data.
        self.bytes_left += WRITE_BYTES_FOR_ALL / 2;
        self.clients_left += WRITTEN_TO_PER_TURN / 2;
    }

    const fn may_write(&self) -> bool {
        self.bytes_left > 0 && self.clients_left > 0
    }

    /// Writes new output and closes finished clients, within this iteration's quotas. Returns whether any progress was made.
    pub(crate) fn write(&mut self, connections: &mut Connections) -> bool {
        let mut moved = false;
        while self.may_write()
            && let Some(id) = connections.poll_dirty()
        {
            moved = true;
            self.flush(connections, id);
        }
        while self.closings_left > 0 && self.close_one(connections) {
            moved = true;
            self.closings_left -= 1;
        }
        moved
    }

    /// Closes the next client whose session has requested it. Returns `false` if there is none.
    pub(crate) fn close_one(&mut self, connections: &mut Connections) -> bool {
        let next = connections.poll_close();
        if let Some(id) = next {
            self.close(connections, id);
        }
        next.is_some()
    }

    /// Closes all clients.
    pub(crate) fn close_all(&mut self, connections: &mut Connections) {
        for client in std::mem::take(&mut self.clients).into_iter().flatten() {
            connections.handle_gone(client.id);
        }
    }

    fn flush(&mut self, connections: &mut Connections, id: SessionId) {
        let mut budget = WRITE_BYTES_PER_TURN;
        self.clients_left = self.clients_left.saturating_sub(1);
        loop {
            if connections.pending_bytes(id) == 0 {
                break;
            }
            let client = self.clients.get_mut(id.slot()).and_then(Option::as_mut);
            let Some(client) = client.filter(|client| client.id == id) else {
                return;
            };
            if !client.writable {
                return;
            }
            if budget == 0 {
                self.unwritten.push_back(id);
                return;
            }
            let pending = connections.pending(id, &mut self.gathered);
            let chunk = pending.get(..budget.min(pending.len())).unwrap_or_default();
            match client.socket.write(chunk) {
                Progress::Bytes(count) => {
                    budget -= count.min(budget);
                    self.bytes_left = self.bytes_left.saturating_sub(count);
                    // A short write means that the send buffer is full.
                    client.writable = count == chunk.len() || !SHORT_IO_MEANS_BLOCKED;
                    connections.handle_sent(id, count);
                }
                Progress::Blocked => client.writable = false,
                Progress::Ended => return,
                Progress::Broken(error) => return self.handle_broken(connections, id, &error),
            }
        }
        match connections.handle_flushed(id) {
            Flushed::Keep => {}
            Flushed::EndOurSide => {
                if let Some(client) = self.get(id) {
                    client.socket.end();
                }
            }
            Flushed::Close => return self.close(connections, id),
        }
        // Reading may have been paused by backpressure from the outbox.
        if let Some(client) = self.get(id)
            && client.readable
            && !client.queued
            && connections.wants_read(id)
        {
            client.queued = true;
            self.readable.push_back(id);
        }
    }

    /// Logs only at debug level, because a reset is a normal way for a connection to close. Windows reports one on every close.
    fn handle_broken(
        &mut self,
        connections: &mut Connections,
        id: SessionId,
        error: &std::io::Error,
    ) {
        debug!(client = id.number(); "agent.ipc: Connection closed: {error}");
        self.close(connections, id);
    }

    /// Closes a client's socket and ends its session.
    fn close(&mut self, connections: &mut Connections, id: SessionId) {
        if self.get(id).is_some()
            && let Some(place) = self.clients.get_mut(id.slot())
        {
            // Closing the file descriptor also deregisters it from the poller.
            *place = None;
        }
        while let Some(None) = self.clients.last() {
            self.clients.pop();
        }
        if self.clients.is_empty() {
            self.clients = Vec::new();
        }
        connections.handle_gone(id);
    }
}
