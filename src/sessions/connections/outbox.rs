//! Per-client output queues.
//!
//! An outbox is a single FIFO queue, so responses and records never interleave. It holds three kinds of data: response bytes
//! owned by the client, response [parts](super::counted) shared with other clients, and [runs](super::records) of shared
//! records. Data for the next write is either borrowed in place or gathered into a buffer supplied by the caller. When the
//! socket accepts only part of a record, the remainder is copied into the outbox so that the shared record can be dropped.
//!
//! A large response is produced incrementally, each part after the previous parts have been sent. A [`Gap`] holds the response's
//! position in the queue until then, and anything queued later waits behind the gap.
//!
//! An empty outbox owns no heap memory: its queue and buffer return to a [shared pool](Shared).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::counted::{InUse, Part};
use super::records::{RecordLog, Run};
use super::spares::BufferPool;

/// Maximum bytes gathered for one write, although the last record may overshoot. Also the compaction threshold: sent bytes are
/// removed from the front of a buffer once they reach this size and make up half of the buffer.
const GATHERED_BYTES: usize = 64 * 1024;
/// Minimum gather size. Less is gathered for sockets that accept little per write, because copying bytes that the socket rejects
/// is wasted work.
const GATHERED_BYTES_MIN: usize = 4 * 1024;
/// Response parts of at least this size are written on their own, without copying.
const BORROWED_BYTES_MIN: usize = 16 * 1024;
/// Capacity retained when a queue shrinks.
const ITEMS_KEPT: usize = 8;

/// Size of one queue item, which is the cost of a reference to records, in bytes.
pub(super) const REFERENCE_BYTES: usize = size_of::<Item>();

/// Memory usage by category, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Memory {
    /// Responses and the remainders of partially sent records.
    pub(crate) responses: usize,
    /// References to records and responses.
    pub(crate) references: usize,
    /// Shared records.
    pub(crate) records: usize,
    /// Incomplete or deferred requests.
    pub(super) requests: usize,
    /// Pooled buffers and queues.
    spare: usize,
}

impl Memory {
    pub(crate) const fn total(self) -> usize {
        self.responses + self.references + self.records + self.requests + self.spare
    }
}

/// An entry in an outbox's queue.
#[derive(Debug)]
enum Item {
    /// This many response bytes from the outbox's own buffer.
    Own(usize),
    /// Like `Own`, but the bytes are the remainder of a partially sent record.
    Rest(usize),
    /// A shared response part, and the number of its bytes already sent.
    Part(InUse<u8>, usize),
    Records(Run),
}

/// The queue position reserved for the rest of an incomplete response.
#[derive(Debug, Clone, Copy)]
struct Gap {
    /// Number of items before the gap.
    at: usize,
    /// Number of bytes queued behind the gap, which cannot be sent yet.
    behind: usize,
}

/// A scratch buffer for gathering the next write. Clients that receive the same records reuse its contents.
#[derive(Debug, Default)]
pub struct GatherBuffer {
    bytes: Vec<u8>,
    /// The run that the buffer was filled from, if the contents are exactly one run.
    of: Option<Run>,
    /// The size limit in effect when the buffer was filled. A client with a higher limit refills the buffer.
    room: usize,
}

/// The output queued for one client.
#[derive(Debug, Default)]
pub(crate) struct Outbox(Option<Box<Queue>>);

/// The contents of a nonempty outbox.
#[derive(Debug, Default)]
struct Queue {
    items: VecDeque<Item>,
    /// Bytes owned by this outbox, of which the first `sent` have been written.
    own: Vec<u8>,
    sent: usize,
    /// Total number of unsent bytes.
    length: usize,
    gap: Option<Gap>,
    /// Number of bytes that the socket accepted in the last write.
    taken: usize,
}

impl Queue {
    /// Number of bytes that can be sent now.
    #[inline]
    fn sendable(&self) -> usize {
        self.length - self.gap.map_or(0, |gap| gap.behind)
    }

    /// Adds response data at the gap, or at the end of the queue if there is no gap.
    fn insert(&mut self, item: Item) {
        match &mut self.gap {
            None => self.items.push_back(item),
            Some(gap) => {
                self.items.insert(gap.at, item);
                gap.at += 1;
            }
        }
    }

    /// Returns the item before the insertion point for response data, so that it can be extended.
    #[inline]
    fn last(&mut self) -> Option<&mut Item> {
        match self.gap {
            None => self.items.back_mut(),
            Some(gap) => self.items.get_mut(gap.at.checked_sub(1)?),
        }
    }

    fn sendable_items(&self) -> usize {
        self.gap.map_or(self.items.len(), |gap| gap.at)
    }

    /// Removes the first item.
    #[inline]
    fn pop(&mut self) {
        self.items.pop_front();
        if let Some(gap) = &mut self.gap {
            gap.at -= 1;
        }
    }

    fn put_back(&mut self, item: Item) {
        self.items.push_front(item);
        if let Some(gap) = &mut self.gap {
            gap.at += 1;
        }
    }

    /// Number of bytes to gather for the next write, based on how much the socket last accepted.
    fn room(&self) -> usize {
        match self.taken {
            0 => GATHERED_BYTES,
            taken => (2 * taken).clamp(GATHERED_BYTES_MIN, GATHERED_BYTES),
        }
    }

    #[inline]
    fn consume(&mut self, count: usize, log: &mut RecordLog) {
        let mut count = count.min(self.sendable());
        self.length -= count;
        self.taken = count;
        while count > 0
            && let Some(item) = self.items.front_mut()
        {
            let bytes = match item {
                Item::Own(bytes) | Item::Rest(bytes) => {
                    let taken = count.min(*bytes);
                    *bytes -= taken;
                    self.sent += taken;
                    if *bytes > 0 {
                        return;
                    }
                    taken
                }
                Item::Part(part, sent) => {
                    let left = part.len() - *sent;
                    if left > count {
                        *sent += count;
                        return;
                    }
                    left
                }
                Item::Records(run) => {
                    let run = *run;
                    if run.bytes > count {
                        self.pop();
                        return self.consume_records(run, count, log);
                    }
                    log.release(run.first, run.count);
                    run.bytes
                }
            };
            count -= bytes;
            self.pop();
        }
    }

    /// Consumes the first `count` bytes of a run, where `count` is less than the run's length. The remainder of a partially sent
    /// record is copied into the outbox's own buffer.
    fn consume_records(&mut self, mut run: Run, mut count: usize, log: &mut RecordLog) {
        let (first, mut rest) = (run.first, Vec::new());
        while count > 0 {
            let length = log.first_length(&run);
            if length > count {
                log.gather(&Run { count: 1, ..run }, usize::MAX, &mut rest);
                rest.drain(..count);
            }
            count = count.saturating_sub(length);
            run.advance(length);
        }
        log.release(first, (run.first - first) as u32);
        if run.count > 0 {
            self.put_back(Item::Records(run));
        }
        if !rest.is_empty() {
            self.put_back(Item::Rest(rest.len()));
            self.own.splice(self.sent..self.sent, rest);
        }
    }

    /// Gathers the next bytes to write into `out`.
    fn gather(&self, log: &RecordLog, out: &mut Vec<u8>) {
        out.clear();
        let room = self.room();
        let mut own = self.own.get(self.sent..).unwrap_or_default();
        for item in self.items.iter().take(self.sendable_items()) {
            if out.len() >= room {
                return;
            }
            match item {
                Item::Own(bytes) | Item::Rest(bytes) => {
                    let (next, rest) = own.split_at(*bytes);
                    out.extend(next.iter().take(room - out.len()));
                    own = rest;
                }
                // Copy the whole part, so that the next part can be borrowed.
                Item::Part(part, sent) => {
                    out.extend_from_slice(part.get(*sent..).unwrap_or_default());
                }
                Item::Records(run) => log.gather(run, room, out),
            }
        }
    }
}

impl Outbox {
    /// Number of queued bytes.
    pub(crate) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |queue| queue.length)
    }

    /// Number of bytes that can be sent now, which excludes anything queued behind an incomplete response.
    pub(super) fn sendable(&self) -> usize {
        self.0.as_ref().map_or(0, |queue| queue.sendable())
    }

    /// Whether the outbox holds an unsent or incomplete response.
    pub(super) fn has_response(&self) -> bool {
        let is_response = |item: &Item| matches!(item, Item::Own(_) | Item::Part(..));
        self.0
            .as_ref()
            .is_some_and(|queue| queue.gap.is_some() || queue.items.iter().any(is_response))
    }

    /// Returns the outbox's memory usage, excluding shared records.
    pub(crate) fn memory(&self) -> Memory {
        let memory = |queue: &Queue| Memory {
            responses: queue.own.capacity(),
            references: size_of::<Queue>() + queue.items.capacity() * REFERENCE_BYTES,
            ..Memory::default()
        };
        self.0.as_deref().map_or_else(Memory::default, memory)
    }

    /// Applies `change` to the queue and updates the shared memory accounting.
    fn change<R>(
        &mut self,
        shared: &mut Shared,
        change: impl FnOnce(&mut Queue, &mut Shared) -> R,
    ) -> R {
        let before = self.memory();
        let queue = self.0.get_or_insert_with(|| shared.queues.take());
        let result = change(queue, shared);
        self.finish_change(shared, before);
        result
    }

    /// Releases what the queue no longer needs, and accounts for the difference from `before`. Kept out of the generic
    /// [`change`](Self::change), which has dozens of instances.
    #[inline(never)]
    fn finish_change(&mut self, shared: &mut Shared, before: Memory) {
        let Some(queue) = &mut self.0 else { return };
        if queue.sent == queue.own.len() {
            queue.sent = 0;
            shared.give_buffer(std::mem::take(&mut queue.own));
        } else if queue.sent >= GATHERED_BYTES && queue.sent * 2 >= queue.own.len() {
            queue.own.drain(..queue.sent);
            queue.own.shrink_to(queue.own.len() * 2);
            queue.sent = 0;
        }
        let is_empty = |queue: &mut Box<Queue>| queue.length == 0 && queue.gap.is_none();
        if let Some(mut queue) = self.0.take_if(is_empty) {
            // Reset the write size estimate, because the next client to use this queue may be faster.
            queue.taken = 0;
            shared.give_queue(queue);
        }
        let (after, taken) = (self.memory(), &mut shared.taken);
        taken.responses = taken.responses + after.responses - before.responses;
        taken.references = taken.references + after.references - before.references;
    }

    /// Appends bytes to the outbox's own buffer.
    pub(super) fn append<R>(
        &mut self,
        shared: &mut Shared,
        append: impl FnOnce(&mut Vec<u8>) -> R,
    ) -> R {
        self.change(shared, |queue, shared| {
            if queue.own.capacity() == 0 {
                queue.own = shared.buffers.take();
            }
            let before = queue.own.len();
            let result = append(&mut queue.own);
            let added = queue.own.len() - before;
            queue.length += added;
            match queue.last() {
                Some(Item::Own(bytes)) => *bytes += added,
                _ if added > 0 => queue.insert(Item::Own(added)),
                _ => {}
            }
            result
        })
    }

    /// Appends a shared response part.
    pub(super) fn append_part(&mut self, shared: &mut Shared, part: &Part) {
        self.change(shared, |queue, _| {
            queue.length += part.len();
            if !part.is_empty() {
                queue.insert(Item::Part(InUse::new(part), 0));
            }
        });
    }

    /// Sets whether the current response has more parts to come. If so, new records queue behind it.
    pub(super) fn set_incomplete(&mut self, shared: &mut Shared, is_incomplete: bool) {
        self.change(shared, |queue, _| {
            queue.gap = match queue.gap {
                _ if !is_incomplete => None,
                None => Some(Gap {
                    at: queue.items.len(),
                    behind: 0,
                }),
                gap => gap,
            };
        });
    }

    /// Appends a run of records, which must already be [held](RecordLog::hold) for this outbox.
    pub(super) fn push(&mut self, shared: &mut Shared, run: Run) {
        self.change(shared, |queue, _| {
            queue.length += run.bytes;
            let is_first_behind = queue.gap.as_mut().is_some_and(|gap| {
                gap.behind += run.bytes;
                gap.at == queue.items.len()
            });
            if !is_first_behind
                && let Some(Item::Records(last)) = queue.items.back_mut()
                && last.extend(&run)
            {
                return;
            }
            queue.items.push_back(Item::Records(run));
        });
    }

    /// Returns the next bytes to write, either borrowed in place or gathered into `gathered`. The result is empty only if there
    /// is nothing to send.
    pub(super) fn pending<'a>(
        &'a self,
        log: &RecordLog,
        gathered: &'a mut GatherBuffer,
    ) -> &'a [u8] {
        let Some(queue) = &self.0 else { return &[] };
        let items = queue.sendable_items();
        let is_alone = items == 1;
        let only = match queue.items.front().filter(|_| items > 0) {
            None => return &[],
            Some(Item::Own(bytes) | Item::Rest(bytes)) if is_alone || *bytes >= GATHERED_BYTES => {
                let own = queue.own.get(queue.sent..queue.sent + bytes);
                return own.unwrap_or_default();
            }
            Some(Item::Part(part, sent)) if is_alone || part.len() - sent >= BORROWED_BYTES_MIN => {
                return part.get(*sent..).unwrap_or_default();
            }
            Some(Item::Records(run)) if is_alone => Some(*run),
            _ => None,
        };
        if only.is_none() || gathered.of != only || gathered.room < queue.room() {
            queue.gather(log, &mut gathered.bytes);
            (gathered.of, gathered.room) = (only, queue.room());
        }
        &gathered.bytes
    }

    /// Removes the first `count` bytes after they have been written.
    pub(super) fn consume(&mut self, shared: &mut Shared, count: usize) {
        self.change(shared, |queue, shared| {
            queue.consume(count, &mut shared.log);
        });
    }

    /// Discards all queued output.
    pub(super) fn clear(&mut self, shared: &mut Shared) {
        self.set_incomplete(shared, false);
        self.consume(shared, usize::MAX);
    }

    /// Drops references to all records numbered below `kept`. Calls `lost` with the `Seq` and the number of dropped records for
    /// each affected run.
    pub(super) fn forget_before(
        &mut self,
        shared: &mut Shared,
        kept: u64,
        mut lost: impl FnMut(u64, u32),
    ) {
        self.change(shared, |queue, Shared { log, .. }| {
            let (length, gap) = (&mut queue.length, &mut queue.gap);
            let mut at = 0;
            let before_gap = gap.map_or(0, |gap| gap.at);
            queue.items.retain_mut(|item| {
                at += 1;
                let Item::Records(run) = item else {
                    return true;
                };
                let (first, before) = (run.first, run.bytes);
                while run.count > 0 && run.first < kept {
                    run.advance(log.first_length(run));
                }
                let count = (run.first - first) as u32;
                if count > 0 {
                    *length -= before - run.bytes;
                    log.release(first, count);
                    lost(run.stamp.seq, count);
                }
                if let Some(gap) = gap {
                    if at > before_gap {
                        gap.behind -= before - run.bytes;
                    } else {
                        gap.at -= usize::from(run.count == 0);
                    }
                }
                run.count > 0
            });
            if queue.items.capacity() > 2 * queue.items.len().max(ITEMS_KEPT) {
                queue.items.shrink_to(ITEMS_KEPT);
            }
        });
    }
}

/// Buffers larger than this many bytes are freed instead of pooled. A response with 1,000 members is well below the limit. At
/// that size, mapping, zeroing and unmapping memory for each response would take longer than copying the data.
const BUFFER_BYTES_EACH_MAX: usize = 512 * 1024;
/// Queues with a larger capacity are freed instead of pooled.
const QUEUE_ITEMS_MAX: usize = 32;

/// State shared by all outboxes: the record log, and pools of buffers and queues that make fan-out to thousands of clients
/// allocation-free.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub(super) log: RecordLog,
    buffers: BufferPool<Vec<u8>>,
    queues: BufferPool<Box<Queue>>,
    /// Total memory usage of all outboxes.
    pub(super) taken: Memory,
    /// Size of the [parts](super::counted) queued for clients, in bytes.
    pub(super) parts: Arc<AtomicUsize>,
    /// Size of the member list snapshots that responses are being built from, in bytes.
    pub(super) lists: Arc<AtomicUsize>,
}

impl Shared {
    fn give_buffer(&mut self, mut buffer: Vec<u8>) {
        buffer.clear();
        let bytes = buffer.capacity();
        if (1..=BUFFER_BYTES_EACH_MAX).contains(&bytes) {
            self.buffers.give(buffer, bytes);
        }
    }

    fn give_queue(&mut self, queue: Box<Queue>) {
        let items = queue.items.capacity();
        if items <= QUEUE_ITEMS_MAX {
            let bytes = size_of::<Queue>() + items * REFERENCE_BYTES;
            self.queues.give(queue, bytes);
        }
    }

    /// Memory used by all queued or in-progress responses, in bytes.
    #[inline]
    pub(super) fn responses(&self) -> usize {
        let made = self.parts.load(Ordering::Relaxed);
        self.taken.responses + made + self.lists.load(Ordering::Relaxed)
    }

    /// Returns the total memory usage of client buffers.
    pub(super) fn memory(&self) -> Memory {
        Memory {
            responses: self.responses(),
            records: self.log.memory(),
            spare: self.buffers.bytes + self.queues.bytes + self.log.spares.bytes,
            ..self.taken
        }
    }

    /// Frees all pooled buffers and queues.
    pub(super) fn free_spares(&mut self) {
        (self.buffers, self.queues) = Default::default();
        self.log.spares = BufferPool::default();
    }
}

#[cfg(test)]
mod tests;
