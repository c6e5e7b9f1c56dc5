//! The send side of client connections: write scheduling, memory limits and backpressure on publishers.
//!
//! If a client publishes events faster than a subscriber can read them, the subscriber's outbox overflows and loses records even
//! though the subscriber is reading at full speed. Publishers are therefore paused while a subscriber is [behind](behind_bytes)
//! *and still reading*. A subscriber that reads less than [`PROGRESS_BYTES_MIN`] within [`STALL_TIMEOUT`] is considered stalled, and
//! applies no backpressure until it has caught up. At worst, a slow subscriber can delay publishers by one [`STALL_TIMEOUT`] period
//! or throttle them to that minimum rate.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use log::debug;

use super::counted::{Counted, Part};
use super::outbox::{GatherBuffer, Memory, REFERENCE_BYTES};
use super::records::Stamp;
use super::session::{Pace, RequestId};
use super::{Connections, OUTBOX_HIGH_WATER_BYTES, Pause, SessionId, Timer};
use crate::util::sort;
use crate::wire::encode::{push_error_header, push_header};

/// How long a lagging subscriber may go without progress before it is considered stalled.
const STALL_TIMEOUT: Duration = Duration::from_millis(500);
/// A client that stalls with more than this many request bytes buffered is closed when other clients need the memory. The
/// largest event is smaller than this.
const LONG_REQUEST_BYTES: usize = 16 * 1024;
/// Minimum number of bytes that a subscriber must read within [`STALL_TIMEOUT`] to count as making progress.
const PROGRESS_BYTES_MIN: usize = 32 * 1024;

/// Outbox size above which a subscriber is behind. The threshold leaves headroom for the records that arrive before publishers
/// are paused.
#[inline]
fn behind_bytes(outbox_bytes_max: usize) -> usize {
    (outbox_bytes_max / 4).min(512 * 1024)
}

impl Connections {
    /// Queues the client for [`poll_dirty`](Self::poll_dirty).
    pub(super) fn mark_dirty(&mut self, id: SessionId) {
        if let Some(session) = self.get_mut(id)
            && !session.is_dirty
        {
            session.is_dirty = true;
            self.dirty.push_back(id);
        }
    }

    /// Returns the next client that needs to be flushed or closed. Clients with responses take priority and are returned in FIFO
    /// order.
    pub fn poll_dirty(&mut self) -> Option<SessionId> {
        loop {
            let next = self.dirty.pop_front();
            let id = next.or_else(|| self.dirty_subscribers.pop_front())?;
            if let Some(session) = self.get_mut(id) {
                session.is_dirty = false;
                return Some(id);
            }
        }
    }

    /// Whether any clients need to be flushed, closed or cleaned up.
    pub fn has_unsent(&self) -> bool {
        !self.dirty.is_empty()
            || !self.dirty_subscribers.is_empty()
            || !self.closing.is_empty()
            || !self.gone.is_empty()
    }

    /// Whether any client has queued output or a response in progress.
    pub fn has_waiting(&self) -> bool {
        let mut sessions = self.iter();
        sessions
            .any(|(_, session)| session.outbox.len() > 0 || session.pause == Some(Pause::Response))
    }

    /// Appends bytes to a client's outbox. Returns `None` if the client has disconnected.
    pub(crate) fn append<R>(
        &mut self,
        id: SessionId,
        append: impl FnOnce(&mut Vec<u8>) -> R,
    ) -> Option<R> {
        self.mark_dirty(id);
        let session = self.table.get_mut(id)?;
        if session.outbox.sendable() == 0 {
            session.progress = self.now;
        }
        Some(session.outbox.append(&mut self.shared, append))
    }

    /// Queues a successful response, with the body that `body` appends.
    pub(crate) fn respond(&mut self, to: RequestId, body: impl FnOnce(&mut Vec<u8>)) {
        self.append(to.session, |out| {
            push_header(out, to.seq);
            body(out);
        });
    }

    /// Queues an error response without a body.
    pub(crate) fn respond_error(&mut self, to: RequestId, error: impl fmt::Display) {
        self.append(to.session, |out| {
            push_error_header(out, to.seq, &error.to_string());
        });
    }

    /// Queues one part of a response.
    pub(crate) fn append_part(&mut self, id: SessionId, part: &Part) {
        self.mark_dirty(id);
        if let Some(session) = self.table.get_mut(id) {
            if session.outbox.sendable() == 0 {
                session.progress = self.now;
            }
            session.outbox.append_part(&mut self.shared, part);
        }
    }

    /// Sets whether the client's latest response has more parts to come. Records queue behind the response until it is complete.
    pub(crate) fn set_incomplete(&mut self, id: SessionId, is_incomplete: bool) {
        if let Some(session) = self.table.get_mut(id) {
            session
                .outbox
                .set_incomplete(&mut self.shared, is_incomplete);
        }
    }

    /// Wraps `bytes` as a response part that can be sent to multiple clients.
    pub(crate) fn share_part(&self, bytes: Vec<u8>) -> Part {
        Counted::new(bytes, 0, &self.shared.parts)
    }

    /// Wraps a list that multiple responses are built from. `besides` is the additional memory needed to build them, in bytes.
    pub(crate) fn share_list<T>(&self, items: Vec<T>, besides: usize) -> Arc<Counted<T>> {
        Counted::new(items, besides, &self.shared.lists)
    }

    /// Stores a record to be [delivered](Self::deliver). For a query, `query_id_at` is the offset of a one-byte placeholder for
    /// the query ID, which differs between clients.
    pub(crate) fn add_record(&mut self, body: &[u8], query_id_at: Option<usize>) {
        self.shared.log.add(body, query_id_at);
    }

    /// Number of records awaiting delivery.
    pub(crate) const fn undelivered(&self) -> u32 {
        self.shared.log.fresh()
    }

    /// Queues as many of the new records as fit in a client's outbox. Returns the number queued, or `None` if the client has
    /// disconnected. Call [`end_delivery`](Self::end_delivery) after the last client.
    #[inline]
    pub(crate) fn deliver(&mut self, to: RequestId, query: Option<u64>) -> Option<u32> {
        let id = to.session;
        let session = self.table.get_mut(id)?;
        let most = self.config.outbox_bytes_max;
        let room = most.saturating_sub(session.outbox.len());
        let run = self.shared.log.hold(Stamp { seq: to.seq, query }, room);
        if run.count > 0 {
            session.outbox.push(&mut self.shared, run);
            if !session.is_dirty {
                session.is_dirty = true;
                self.dirty_subscribers.push_back(id);
            }
        }
        if session.outbox.len() > behind_bytes(most) && session.pace == Pace::KeepsUp {
            let timer = self
                .timers
                .insert(self.now + STALL_TIMEOUT, Timer::Pace(id));
            session.pace = Pace::Behind { timer, taken: 0 };
            self.behind += 1;
        }
        Some(run.count)
    }

    /// Completes a delivery, dropping any new records that no client received.
    pub(crate) fn end_delivery(&mut self) {
        self.shared.log.finish_fan_out();
    }

    /// Number of bytes that can be sent to a client now.
    pub fn pending_bytes(&self, id: SessionId) -> usize {
        self.get(id).map_or(0, |session| session.outbox.sendable())
    }

    /// Returns the next bytes to write to a client, either borrowed in place or gathered into `gathered`. The result may be a
    /// prefix of the pending output, but is empty only if there is nothing to send.
    pub fn pending<'a>(&'a self, id: SessionId, gathered: &'a mut GatherBuffer) -> &'a [u8] {
        let session = self.get(id);
        session.map_or(&[], |session| {
            session.outbox.pending(&self.shared.log, gathered)
        })
    }

    /// Removes bytes that have been written, and resumes the client's requests if its outbox has drained far enough.
    pub fn handle_sent(&mut self, id: SessionId, count: usize) {
        let Some(session) = self.table.get_mut(id) else {
            return;
        };
        session.progress = self.now;
        session.outbox.consume(&mut self.shared, count);
        if session.outbox.sendable() < OUTBOX_HIGH_WATER_BYTES / 2 {
            self.mark_ready_if_more(id);
        }
        self.handle_taken(id, count);
        if !self.waiting_for_memory.is_empty() {
            self.resume_with_memory();
        }
    }

    /// Records whether the cluster has capacity for another event.
    pub(crate) fn set_cluster_has_capacity(&mut self, has_room: bool) {
        self.cluster_is_full = !has_room;
        self.resume_publishers();
    }

    /// Whether the cluster is applying backpressure to publishers.
    pub(crate) const fn awaits_cluster_capacity(&self) -> bool {
        self.cluster_is_full
    }

    /// Pauses a publisher if a subscriber is behind or the cluster is at capacity. Returns whether the publisher was paused.
    #[inline]
    pub(crate) fn must_wait(&mut self, publisher: SessionId) -> bool {
        let must_wait = self.behind > 0 || self.cluster_is_full;
        if must_wait && let Some(session) = self.get_mut(publisher) {
            session.pause = Some(Pause::BackPressure);
            self.paused_publishers.push(publisher);
        }
        must_wait
    }

    /// Resumes the waiting publishers once no subscriber is behind and the cluster has room.
    ///
    /// The room may suffice for one publisher only, so the first place goes round robin by ID.
    pub(super) fn resume_publishers(&mut self) {
        if self.paused_publishers.is_empty() || self.behind > 0 || self.cluster_is_full {
            return;
        }
        let mut publishers = std::mem::take(&mut self.paused_publishers);
        publishers.sort_unstable();
        let served = publishers.partition_point(|id| Some(*id) <= self.first_resumed);
        publishers.rotate_left(served);
        self.first_resumed = publishers.first().copied();
        for id in publishers {
            self.resume(id);
        }
    }

    /// Updates a subscriber's pace after it has read `count` bytes.
    fn handle_taken(&mut self, id: SessionId, count: usize) {
        let Some(session) = self.table.get_mut(id) else {
            return;
        };
        if session.outbox.len() < behind_bytes(self.config.outbox_bytes_max) / 2 {
            let pace = std::mem::replace(&mut session.pace, Pace::KeepsUp);
            self.end_wait(pace);
        } else if let Pace::Behind { taken, .. } = &mut session.pace {
            *taken += count;
        }
        self.resume_publishers();
    }

    /// Stops applying backpressure for a subscriber that has caught up or disconnected.
    pub(super) fn end_wait(&mut self, pace: Pace) {
        if let Pace::Behind { timer, .. } = pace {
            self.timers.cancel(timer);
            self.behind -= 1;
        }
    }

    /// Marks a lagging subscriber as stalled unless it has made progress since the last check.
    pub(super) fn check_pace(&mut self, id: SessionId) {
        let Some(session) = self.table.get_mut(id) else {
            return;
        };
        match &mut session.pace {
            Pace::Behind { timer, taken } if *taken >= PROGRESS_BYTES_MIN => {
                *timer = self
                    .timers
                    .insert(self.now + STALL_TIMEOUT, Timer::Pace(id));
                *taken = 0;
            }
            pace @ Pace::Behind { .. } => {
                *pace = Pace::Stalled;
                self.behind -= 1;
            }
            Pace::KeepsUp | Pace::Stalled => {}
        }
    }

    /// Whether `more` additional bytes can be queued for a client that already has `gathered` bytes buffered outside its outbox.
    pub(crate) fn has_room(&self, id: SessionId, gathered: usize, more: usize) -> bool {
        self.pending_bytes(id) + gathered + more <= self.config.outbox_bytes_max
            && self.memory().total() + more <= self.config.memory_bytes_max
    }

    /// Accounts for data buffered outside a client's outbox, whose size has changed from `before` to `now` bytes.
    pub(crate) const fn count_gathered(&mut self, before: usize, now: usize) {
        let taken = &mut self.shared.taken;
        taken.responses = taken.responses + now - before;
    }

    /// Returns the total memory usage of client buffers.
    pub(crate) fn memory(&self) -> Memory {
        self.shared.memory()
    }

    /// Whether there is memory for another response part. One part is always allowed, which guarantees progress.
    pub(crate) fn has_memory_for_part(&self, bytes: usize) -> bool {
        self.shared.parts.load(Ordering::Relaxed) == 0 || self.has_memory(bytes)
    }

    /// Whether there is memory for another list snapshot. One snapshot is always allowed, which guarantees progress.
    pub(crate) fn has_memory_for_list(&self, bytes: usize) -> bool {
        self.shared.lists.load(Ordering::Relaxed) == 0 || self.has_memory(bytes)
    }

    /// Whether responses may grow by `bytes`. A quarter of the memory budget is reserved for records.
    fn has_memory(&self, bytes: usize) -> bool {
        let most = self.config.memory_bytes_max;
        self.shared.responses() + bytes <= most - most / 4
    }

    /// Pauses a client until memory is available. Stalled clients are closed if necessary to free some.
    pub(crate) fn wait_for_memory(&mut self, id: SessionId) {
        if let Some(session) = self.get_mut(id)
            && !session.waits_for_memory
        {
            session.waits_for_memory = true;
            session.pause.get_or_insert(Pause::Memory);
            self.waiting_for_memory.push_back(id);
        }
        if self.memory_timer.is_none() {
            self.memory_timer = Some(self.timers.insert(self.now + STALL_TIMEOUT, Timer::Memory));
        }
    }

    /// Resumes one of the clients waiting for memory, if any memory is available.
    pub(crate) fn resume_with_memory(&mut self) {
        if !self.waiting_for_memory.is_empty()
            && self.has_memory(0)
            && let Some(id) = self.waiting_for_memory.pop_front()
        {
            self.end_wait_for_memory(id);
        }
        if self.waiting_for_memory.is_empty()
            && let Some(timer) = self.memory_timer.take()
        {
            self.timers.cancel(timer);
        }
    }

    /// Closes stalled clients, then resumes all clients that are waiting for memory.
    pub(super) fn reclaim_memory(&mut self) {
        self.memory_timer = None;
        let most = self.config.memory_bytes_max;
        self.close_stalled(|memory| memory.responses <= most / 2);
        for id in std::mem::take(&mut self.waiting_for_memory) {
            self.end_wait_for_memory(id);
        }
    }

    fn end_wait_for_memory(&mut self, id: SessionId) {
        if let Some(session) = self.get_mut(id) {
            session.waits_for_memory = false;
            session.pause.take_if(|pause| *pause == Pause::Memory);
            self.mark_ready(id);
        }
    }

    /// Closes stalled clients until memory usage satisfies `enough`, starting with the client that has been stalled longest.
    ///
    /// A client is stalled if it is not reading its responses or not completing a large request. The grace period is skipped
    /// once usage exceeds twice the memory budget.
    pub(crate) fn close_stalled(&mut self, enough: impl Fn(Memory) -> bool) {
        self.shared.free_spares();
        let now = self.now;
        let is_urgent = self.memory().total() > 2 * self.config.memory_bytes_max;
        let patience = if is_urgent {
            Duration::ZERO
        } else {
            STALL_TIMEOUT
        };
        let is_known = |(since, until)| now == since || !is_urgent && (since..until).contains(&now);
        if enough(self.memory()) || self.all_read.is_some_and(is_known) {
            return;
        }
        let holding = self.table.iter().filter(|(_, session)| {
            // Output that has not been offered to the socket yet is no evidence of a stall.
            let has_response =
                !session.is_dirty && session.outbox.sendable() > 0 && session.outbox.has_response();
            session.progress < now && (has_response || session.request_bytes > LONG_REQUEST_BYTES)
        });
        let mut holding: Vec<_> = holding
            .map(|(id, session)| (session.progress + patience, id))
            .collect();
        sort::by(&mut holding, Ord::cmp);
        // Rate-limit this scan, because it visits every client.
        let mut next = now + STALL_TIMEOUT / 8;
        for (due, id) in holding {
            if due > now {
                next = next.max(due);
                break;
            }
            if enough(self.memory()) {
                return;
            }
            if let Some(session) = self.table.get_mut(id) {
                debug!(client = id.number(); "agent.ipc: Closing {}: the client is stalled and the memory limit is reached", session.peer);
                session.outbox.clear(&mut self.shared);
                session.inbox = Vec::new();
                self.update_request_memory(id, 0);
                self.counters.clients_evicted += 1;
                self.closing.push(id);
            }
        }
        self.all_read = Some((now, next));
    }

    /// Evicts the oldest records until total usage is at most `most` bytes, or until records and their references use at most
    /// `records_most` bytes. Returns the number of records that each subscription lost.
    pub(crate) fn make_room(&mut self, most: usize, records_most: usize) -> Vec<(RequestId, u32)> {
        let mut lost = Vec::new();
        loop {
            let memory = self.memory();
            let over = memory.total().saturating_sub(most);
            let records = memory.records + memory.references;
            let over = over.min(records.saturating_sub(records_most));
            let kept = self.shared.log.oldest_kept(over, REFERENCE_BYTES);
            if over == 0 || kept == self.shared.log.oldest() {
                return lost;
            }
            for (session, state) in self.table.iter_mut() {
                let outbox = &mut state.outbox;
                outbox.forget_before(&mut self.shared, kept, |seq, count| {
                    lost.push((RequestId { session, seq }, count));
                });
            }
            self.shared.free_spares();
        }
    }

    /// Updates a client's state after records were evicted from its outbox.
    pub(crate) fn handle_lost(&mut self, id: SessionId) {
        self.handle_taken(id, 0);
        if self.pending_bytes(id) == 0 {
            self.mark_ready_if_more(id);
            self.mark_dirty(id);
        }
    }
}
