//! What clients are sent: which clients to write to, how much may wait, and which publishers wait for slow subscribers.
//!
//! If a client sends events faster than a subscriber can read them, the subscriber's outbox fills up and it loses
//! records, even though it reads as fast as it can. While a subscriber is [behind](behind_bytes) *and reads*, clients
//! that send events therefore have to wait. A subscriber that reads nothing, or less than [`PROGRESS_BYTES_MIN`] within
//! [`PATIENCE`], is stalled: publishers don't wait for it until it has caught up. A slow subscriber can thus delay
//! publishers by one [`PATIENCE`], or slow them down to the rate at which it reads, which has that minimum.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use log::debug;

use super::counted::{Counted, Part};
use super::outbox::{Gathered, Memory, REFERENCE_BYTES};
use super::records::Stamp;
use super::session::{Pace, RequestId};
use super::{Connections, OUTBOX_HIGH_WATER_BYTES, Pause, SessionId, Timer};
use crate::util::sort;
use crate::wire::encode::{push_error_header, push_header};

/// How long a subscriber that is behind can go without progress before it is stalled.
const PATIENCE: Duration = Duration::from_millis(500);
/// Memory of a request that a client has to complete when others need it, in bytes. The largest event takes less.
const LONG_REQUEST_BYTES: usize = 16 * 1024;
/// Reading fewer bytes than this within [`PATIENCE`] is not progress.
const PROGRESS_BYTES_MIN: usize = 32 * 1024;

/// A subscriber with more bytes than this in its outbox is behind. There must be room for what comes before publishers wait.
#[inline]
fn behind_bytes(outbox_bytes_max: usize) -> usize {
    (outbox_bytes_max / 4).min(512 * 1024)
}

impl Connections {
    /// Makes [`poll_dirty`](Self::poll_dirty) return the client.
    pub(super) fn mark_dirty(&mut self, id: SessionId) {
        if let Some(session) = self.get_mut(id)
            && !session.is_dirty
        {
            session.is_dirty = true;
            self.dirty.push_back(id);
        }
    }

    /// Returns a client with bytes to send or to be closed. Those with responses come first, in the order in which they
    /// were added.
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

    /// Whether there are clients to write to, to close or to forget.
    pub fn has_unsent(&self) -> bool {
        !self.dirty.is_empty()
            || !self.dirty_subscribers.is_empty()
            || !self.closing.is_empty()
            || !self.gone.is_empty()
    }

    /// Whether data wait for a client, or are being made for it.
    pub fn has_waiting(&self) -> bool {
        let mut sessions = self.iter();
        sessions
            .any(|(_, session)| session.outbox.len() > 0 || session.pause == Some(Pause::Response))
    }

    /// Appends bytes to a client's outbox. `None` if it has disconnected.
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

    /// Queues a part of a response, of which more may come.
    pub(crate) fn append_part(&mut self, id: SessionId, part: &Part) {
        self.mark_dirty(id);
        if let Some(session) = self.table.get_mut(id) {
            if session.outbox.sendable() == 0 {
                session.progress = self.now;
            }
            session.outbox.append_part(&mut self.shared, part);
        }
    }

    /// Sets whether the client's last response has more parts to come. Until then records wait behind it.
    pub(crate) fn set_incomplete(&mut self, id: SessionId, is_incomplete: bool) {
        if let Some(session) = self.table.get_mut(id) {
            session
                .outbox
                .set_incomplete(&mut self.shared, is_incomplete);
        }
    }

    /// Makes bytes a part of responses, which several clients can be sent.
    pub(crate) fn share_part(&self, bytes: Vec<u8>) -> Part {
        Counted::new(bytes, 0, &self.shared.parts)
    }

    /// Makes a list one that several responses are made from. Making them takes so many bytes besides.
    pub(crate) fn share_list<T>(&self, items: Vec<T>, besides: usize) -> Arc<Counted<T>> {
        Counted::new(items, besides, &self.shared.lists)
    }

    /// Stores a record that is to be [delivered](Self::deliver). `query_id_at` is the position of a query's ID, which
    /// differs between clients; one byte stands for it.
    pub(crate) fn add_record(&mut self, body: &[u8], query_id_at: Option<usize>) {
        self.shared.log.add(body, query_id_at);
    }

    /// Number of records that are to be delivered.
    pub(crate) const fn undelivered(&self) -> u32 {
        self.shared.log.fresh()
    }

    /// Queues the new records for a client, as many as its outbox has room for, and returns their number. `None` if it
    /// has disconnected. Call [`end_delivery`](Self::end_delivery) after the last client.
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
            let timer = self.timers.insert(self.now + PATIENCE, Timer::Pace(id));
            session.pace = Pace::Behind { timer, taken: 0 };
            self.behind += 1;
        }
        Some(run.count)
    }

    /// Drops the new records that no client got.
    pub(crate) fn end_delivery(&mut self) {
        self.shared.log.hand_over();
    }

    /// Number of bytes that can be sent to a client now.
    pub fn pending_bytes(&self, id: SessionId) -> usize {
        self.get(id).map_or(0, |session| session.outbox.sendable())
    }

    /// The next bytes to send to a client, borrowed from where they are stored or assembled in `gathered`. They may be
    /// only a part, but are empty only if there is nothing to send.
    pub fn pending<'a>(&'a self, id: SessionId, gathered: &'a mut Gathered) -> &'a [u8] {
        let session = self.get(id);
        session.map_or(&[], |session| {
            session.outbox.pending(&self.shared.log, gathered)
        })
    }

    /// Removes bytes that were sent. If that makes room, the client's next requests continue.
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

    /// Notes whether the cluster has room for another event.
    pub(crate) fn note_room(&mut self, has_room: bool) {
        self.cluster_is_full = !has_room;
        self.resume_publishers();
    }

    /// Whether publishers wait for the cluster.
    pub(crate) const fn waits_for_room(&self) -> bool {
        self.cluster_is_full
    }

    /// Makes a client's next event wait if slow subscribers have to catch up first, or the cluster has no room. Returns whether it
    /// must.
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

    /// Notes that a subscriber has `count` bytes less to receive.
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

    /// Ends the wait for a subscriber that has caught up or disconnected.
    pub(super) fn end_wait(&mut self, pace: Pace) {
        if let Pace::Behind { timer, .. } = pace {
            self.timers.cancel(timer);
            self.behind -= 1;
        }
    }

    /// Checks a subscriber that has been behind for a while: has it made progress?
    pub(super) fn check_pace(&mut self, id: SessionId) {
        let Some(session) = self.table.get_mut(id) else {
            return;
        };
        match &mut session.pace {
            Pace::Behind { timer, taken } if *taken >= PROGRESS_BYTES_MIN => {
                *timer = self.timers.insert(self.now + PATIENCE, Timer::Pace(id));
                *taken = 0;
            }
            pace @ Pace::Behind { .. } => {
                *pace = Pace::Stalled;
                self.behind -= 1;
            }
            Pace::KeepsUp | Pace::Stalled => {}
        }
    }

    /// Whether this many more bytes may wait for a client, for which others are gathered outside its outbox.
    pub(crate) fn has_room(&self, id: SessionId, gathered: usize, more: usize) -> bool {
        self.pending_bytes(id) + gathered + more <= self.config.outbox_bytes_max
            && self.memory().total() + more <= self.config.memory_bytes_max
    }

    /// Counts data that are gathered for a client outside its outbox: their size before and now, in bytes.
    pub(crate) const fn count_gathered(&mut self, before: usize, now: usize) {
        let taken = &mut self.shared.taken;
        taken.responses = taken.responses + now - before;
    }

    /// Memory of everything that waits to be sent.
    pub(crate) fn memory(&self) -> Memory {
        self.shared.memory()
    }

    /// Whether there is memory for another part of a response. There always is for one.
    pub(crate) fn has_memory_for_part(&self, bytes: usize) -> bool {
        self.shared.parts.load(Ordering::Relaxed) == 0 || self.has_memory(bytes)
    }

    /// Whether there is memory for another list that responses are made from. There always is for one.
    pub(crate) fn has_memory_for_list(&self, bytes: usize) -> bool {
        self.shared.lists.load(Ordering::Relaxed) == 0 || self.has_memory(bytes)
    }

    /// Whether responses may take this much more. A quarter of the memory is for records.
    fn has_memory(&self, bytes: usize) -> bool {
        let most = self.config.memory_bytes_max;
        self.shared.responses() + bytes <= most - most / 4
    }

    /// Lets a client wait until there is more memory. Clients that don't read are closed for it.
    pub(crate) fn wait_for_memory(&mut self, id: SessionId) {
        if let Some(session) = self.get_mut(id)
            && !session.waits_for_memory
        {
            session.waits_for_memory = true;
            session.pause.get_or_insert(Pause::Memory);
            self.waiting_for_memory.push_back(id);
        }
        if self.memory_timer.is_none() {
            self.memory_timer = Some(self.timers.insert(self.now + PATIENCE, Timer::Memory));
        }
    }

    /// Continues with one of the clients that wait for memory, if there is some.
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

    /// Makes memory for the clients that have waited for it.
    pub(super) fn make_memory(&mut self) {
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

    /// Closes clients that don't read their responses, or don't complete a long request, until the memory is `enough`: those
    /// without progress for longest first. If everything takes twice the memory that it may take, they are given no time.
    pub(crate) fn close_stalled(&mut self, enough: impl Fn(Memory) -> bool) {
        self.shared.free_spares();
        let now = self.now;
        let is_urgent = self.memory().total() > 2 * self.config.memory_bytes_max;
        let patience = if is_urgent { Duration::ZERO } else { PATIENCE };
        let is_known = |(since, until)| now == since || !is_urgent && (since..until).contains(&now);
        if enough(self.memory()) || self.all_read.is_some_and(is_known) {
            return;
        }
        let holding = self.table.iter().filter(|(_, session)| {
            // What was not offered to its socket yet says nothing about the client.
            let has_response =
                !session.is_dirty && session.outbox.sendable() > 0 && session.outbox.has_response();
            session.progress < now && (has_response || session.request_bytes > LONG_REQUEST_BYTES)
        });
        let mut holding: Vec<_> = holding
            .map(|(id, session)| (session.progress + patience, id))
            .collect();
        sort::by(&mut holding, Ord::cmp);
        // This visits all clients, so not too often.
        let mut next = now + PATIENCE / 8;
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
                self.count_request(id, 0);
                self.counters.clients_evicted += 1;
                self.closing.push(id);
            }
        }
        self.all_read = Some((now, next));
    }

    /// Drops the oldest records until everything takes less than `most` bytes, or until records and references to them
    /// take at most `records_most`. Returns what each subscription loses.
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

    /// Notes that a client has less to receive, because records were dropped.
    pub(crate) fn handle_lost(&mut self, id: SessionId) {
        self.handle_taken(id, 0);
        if self.pending_bytes(id) == 0 {
            self.mark_ready_if_more(id);
            self.mark_dirty(id);
        }
    }
}
