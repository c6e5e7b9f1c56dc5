//! The receive side of client connections: read backpressure, request scheduling and buffering of unprocessed input.
//!
//! Input is normally processed in place in the event loop's read buffer. Only incomplete frames and deferred requests are copied
//! into a client's inbox.

use std::borrow::Cow;
use std::time::Instant;

use super::{Access, Connections, OUTBOX_HIGH_WATER_BYTES, Pause, Session, SessionId};
use crate::util::msgpack::frame::{Scanner, TooLong};

/// Maximum bytes of pipelined requests buffered while a client is paused.
const INBOX_HELD_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of a header or body before the handshake and authentication complete, in bytes.
const HANDSHAKE_BYTES_MAX: usize = 16 * 1024;

impl Connections {
    /// Outbox size, in bytes, at which a client's requests stop being processed.
    #[inline]
    fn high_water(&self) -> usize {
        if self.shared.responses() > self.config.memory_bytes_max / 2 {
            1
        } else {
            OUTBOX_HIGH_WATER_BYTES
        }
    }

    /// Whether a client's requests can be executed immediately, without going through a scheduling queue.
    pub(crate) fn may_proceed(&self, id: SessionId) -> bool {
        let high_water = self.high_water();
        self.get(id)
            .is_some_and(|session| !session.is_ready && session.may_proceed(high_water))
    }

    /// Whether to read from the client. For fairness, a client that is already in a scheduling queue is not read from.
    pub fn wants_read(&self, id: SessionId) -> bool {
        self.get(id).is_some_and(|session| {
            !session.is_open()
                || !session.is_ready && session.inbox.len() < INBOX_HELD_BYTES_MAX
                || session.scanner.is_some() && session.may_proceed(self.high_water())
        })
    }

    /// Returns the client's buffered input followed by `bytes`, or `None` if the client no longer accepts requests. Call
    /// [`keep_rest`](Self::keep_rest) after processing the input.
    pub(crate) fn take_input<'a>(
        &mut self,
        now: Instant,
        id: SessionId,
        bytes: &'a [u8],
    ) -> Option<Cow<'a, [u8]>> {
        self.now = now;
        let session = self.get_mut(id).filter(|session| session.is_open())?;
        if session.inbox.is_empty() {
            return Some(bytes.into());
        }
        let mut inbox = std::mem::take(&mut session.inbox);
        inbox.extend_from_slice(bytes);
        Some(inbox.into())
    }

    /// Buffers the input that remains after the first `used` bytes. `elsewhere` is the number of request bytes that the protocol
    /// buffers itself.
    ///
    /// If the client has reached end of stream and nothing is in progress, closes the connection instead.
    pub(crate) fn keep_rest(
        &mut self,
        id: SessionId,
        input: Cow<'_, [u8]>,
        used: usize,
        elsewhere: usize,
    ) {
        self.finish_after_eof(id);
        if used < input.len()
            && let Some(session) = self.get_mut(id)
            && session.is_open()
        {
            session.inbox = match input {
                Cow::Borrowed(bytes) => bytes.get(used..).unwrap_or_default().to_vec(),
                Cow::Owned(mut bytes) => {
                    bytes.drain(..used);
                    bytes
                }
            };
        }
        self.update_request_memory(id, elsewhere);
    }

    /// Updates the memory charged for a client's incomplete or deferred requests: the inbox plus `elsewhere` bytes.
    pub(crate) fn update_request_memory(&mut self, id: SessionId, elsewhere: usize) {
        if let Some(session) = self.table.get_mut(id) {
            let bytes = session.inbox.capacity() + elsewhere;
            let before = std::mem::replace(&mut session.request_bytes, bytes);
            let total = &mut self.shared.taken.requests;
            *total = *total + bytes - before;
        }
    }

    /// Length of the object at the start of `input`, or `None` if it is incomplete.
    pub(crate) fn next_frame(
        &mut self,
        id: SessionId,
        input: &[u8],
    ) -> Result<Option<usize>, TooLong> {
        let most = self.config.request_bytes_max;
        let Some(session) = self.get_mut(id).filter(|_| !input.is_empty()) else {
            return Ok(None);
        };
        let most = match session.access {
            Access::Granted => most,
            Access::AwaitHandshake | Access::AwaitAuth => most.min(HANDSHAKE_BYTES_MAX),
        };
        let mut scanner = session.scanner.take().unwrap_or_else(|| Scanner::new(most));
        let length = scanner.scan(input)?;
        session.scanner = length.is_none().then_some(scanner);
        Ok(length)
    }

    /// Handles end of stream from a client. Requests that were already received still get responses.
    pub(crate) fn handle_eof(&mut self, now: Instant, id: SessionId) {
        self.now = now;
        if let Some(session) = self.get_mut(id) {
            session.eof = true;
            if matches!(session.pause, Some(Pause::Stream | Pause::Change)) {
                return self.closing.push(id);
            }
            self.finish_after_eof(id);
            // The client can be closed now if its outbox is already empty.
            self.mark_dirty(id);
        }
    }

    /// Closes a half-closed client once all of its requests have been handled.
    fn finish_after_eof(&mut self, id: SessionId) {
        if let Some(session) = self.get(id)
            && session.eof
            && !session.is_ready
            && session.may_proceed(self.high_water())
        {
            self.finish(id);
        }
    }

    /// Unpauses a client and schedules its remaining requests.
    pub(crate) fn resume(&mut self, id: SessionId) {
        if let Some(session) = self.get_mut(id) {
            session.pause = None;
            self.mark_ready_if_more(id);
        }
    }

    /// Schedules a client if it has requests left.
    pub(super) fn mark_ready_if_more(&mut self, id: SessionId) {
        if self.get(id).is_some_and(Session::has_more) {
            self.mark_ready(id);
        }
    }

    /// Queues the client for [`next_ready`](Self::next_ready).
    pub(crate) fn mark_ready(&mut self, id: SessionId) {
        if self.begin_queueing(id) {
            self.ready.push_back(id);
        }
    }

    /// Queues the client for [`next_slow`](Self::next_slow).
    pub(crate) fn mark_slow(&mut self, id: SessionId) {
        if self.begin_queueing(id) {
            self.slow.push_back(id);
        }
    }

    /// Marks a client as queued. Returns `false` if it was already queued or has disconnected.
    fn begin_queueing(&mut self, id: SessionId) -> bool {
        let session = self.get_mut(id);
        session.is_some_and(|session| !std::mem::replace(&mut session.is_ready, true))
    }

    /// Marks a client as dequeued. Returns whether it is still connected.
    fn end_queueing(&mut self, id: SessionId) -> bool {
        let Some(session) = self.get_mut(id) else {
            return false;
        };
        session.is_ready = false;
        // Reading resumes after the next flush.
        self.mark_dirty(id);
        true
    }

    /// Number of clients in the ready queue.
    pub(crate) fn ready_len(&self) -> usize {
        self.ready.len()
    }

    /// Pops the next client from the ready queue.
    pub(crate) fn next_ready(&mut self) -> Option<SessionId> {
        while let Some(id) = self.ready.pop_front() {
            if self.end_queueing(id) {
                return Some(id);
            }
        }
        None
    }

    /// Whether any clients are waiting with expensive requests.
    pub(crate) fn has_slow(&self) -> bool {
        !self.slow.is_empty()
    }

    /// Pops the next client with an expensive request.
    pub(crate) fn next_slow(&mut self) -> Option<SessionId> {
        while let Some(id) = self.slow.pop_front() {
            if self.end_queueing(id) {
                return Some(id);
            }
        }
        None
    }
}
