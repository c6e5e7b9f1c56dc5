//! The event log, which stores recent user events by *origin* (one run of a sender). For each origin, the log holds
//! a *cursor*, the sequence number of the last delivered event. Delivered events are *retained* so that peers can
//! fetch them, and events that arrived out of order are *pending*.
//!
//! The log only stores events. It accounts for their memory and maintains the digest of the cursors, but makes no
//! delivery decisions.
//!
//! Invariants: the retained events of an origin are consecutive, end at its cursor, and have nondecreasing send
//! times. Pending events are beyond the cursor.

use std::collections::VecDeque;

use crate::model::NodeName;
use crate::serf::lamport::PUSH_PULL_WINDOW_LTIMES;
use crate::util::slab_map::SlabMap;

/// Identifies one run of a sender. It is drawn at random.
pub(super) type OriginId = u64;
/// Milliseconds since this node started, negative for earlier times. Other nodes only ever see ages, so clocks need
/// not be synchronized.
pub(super) type Millis = i64;

/// Memory overhead of a stored event: its queue slot and the allocator's bookkeeping.
pub(super) const ENTRY_OVERHEAD_BYTES: usize = 48;
/// Minimum memory limit for pending events, in bytes. It applies even if the log's capacity is smaller, so that
/// reordered packets never cause loss.
const PENDING_BYTES_MIN: usize = 64 * 1024;
/// How many bytes the events that a sync has fetched in order may use beyond the regular limit for pending events. A
/// regular limit below this value is only doubled.
const CATCH_UP_EXTRA_BYTES_MAX: usize = 1024 * 1024;
/// One eviction pass frees up to the capacity divided by this number, which amortizes the search for the largest
/// origin.
const EVICTION_BATCH_DIVISOR: usize = 64;

/// An encoded event.
#[derive(Debug)]
pub(super) struct StoredEvent {
    /// The estimated send time. The estimate is late by the time that the event spent in transit.
    pub(super) sent_at: Millis,
    pub(super) ltime: u64,
    /// The message as its sender encoded it.
    pub(super) message: Box<[u8]>,
}

impl StoredEvent {
    const fn memory_bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.message.len()
    }
}

/// Delivered events, oldest first.
#[derive(Debug, Default)]
struct RetainedEvents {
    entries: VecDeque<StoredEvent>,
    bytes: usize,
}

impl RetainedEvents {
    fn push(&mut self, entry: StoredEvent) {
        self.bytes += entry.memory_bytes();
        self.entries.push_back(entry);
    }

    fn pop(&mut self) -> Option<StoredEvent> {
        let entry = self.entries.pop_front()?;
        self.bytes -= entry.memory_bytes();
        // Release memory once the queue is less than a quarter full.
        if self.entries.len() * 4 < self.entries.capacity() {
            self.entries.shrink_to(self.entries.len() * 2);
        }
        Some(entry)
    }
}

/// The delivery state of one origin.
#[derive(Debug, Default)]
pub(super) struct OriginLog {
    /// The sender's node name, or empty until event 1 or a sync supplies it.
    pub(super) sender_name: NodeName,
    /// The highest sequence number that any peer has reported. It is an unverified hint.
    pub(super) high_watermark: u64,
    /// Gaps up to this sequence number are skipped without another repair attempt.
    pub(super) last_abandoned_seq: u64,
    /// Whether the origin has sent an event since the horizon, the time before which events are stale. If so, none
    /// of its later events can be stale.
    pub(super) has_sent_since_cutoff: bool,
    /// The last event that was delivered or skipped. `None` until the node knows which event is the first after its
    /// horizon.
    cursor: Option<u64>,
    retained: RetainedEvents,
    /// An upper bound on the send time of the last event that is no longer retained.
    last_evicted_sent_at: Millis,
    pending: SlabMap<u64, StoredEvent>,
    /// Whether the origin is listed in [`EventLog::dirty_origins`].
    is_dirty: bool,
}

impl OriginLog {
    pub(super) const fn cursor(&self) -> Option<u64> {
        self.cursor
    }

    /// The sequence number of the first retained event, or one past the cursor if no event is retained.
    pub(super) fn first_retained_seq(&self) -> u64 {
        self.cursor.unwrap_or(0) + 1 - self.retained.entries.len() as u64
    }

    /// The sequence number of the first retained event that was sent at `time` or later.
    pub(super) fn first_seq_since(&self, time: Millis) -> u64 {
        let entries = &self.retained.entries;
        self.first_retained_seq() + entries.partition_point(|entry| entry.sent_at < time) as u64
    }

    /// The event with this sequence number, if it is still retained.
    pub(super) fn retained(&self, seq: u64) -> Option<&StoredEvent> {
        let index = seq.checked_sub(self.first_retained_seq())?;
        self.retained.entries.get(usize::try_from(index).ok()?)
    }

    /// When an event up to the cursor was sent. For events that are not retained, this is an upper bound.
    pub(super) fn sent_at_of(&self, seq: u64) -> Millis {
        self.retained(seq)
            .map_or(self.last_evicted_sent_at, |entry| entry.sent_at)
    }

    /// When the event at the cursor was sent.
    pub(super) fn last_sent_at(&self) -> Millis {
        self.sent_at_of(self.cursor.unwrap_or(0))
    }

    /// The pending events with their sequence numbers, in order.
    pub(super) fn pending(&self) -> impl DoubleEndedIterator<Item = (u64, &StoredEvent)> {
        self.pending.iter().map(|(seq, entry)| (*seq, entry))
    }

    /// The pending event that follows the cursor.
    pub(super) fn next_pending(&self) -> Option<&StoredEvent> {
        self.pending.get(&(self.cursor? + 1))
    }

    /// This origin's contribution to the digest, which is a sum over all origins.
    fn digest(&self, id: OriginId) -> u64 {
        self.cursor
            .map_or(0, |cursor| mix_bits(id ^ mix_bits(cursor)))
    }
}

/// The finalizer of SplitMix64. Digests are sums of its results, so that they can be updated incrementally.
pub(super) const fn mix_bits(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// The events of all origins, and the anonymous events.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    origins: SlabMap<OriginId, OriginLog>,
    /// Events without an ID, such as those from Serf agents. They are retained only to be sent in push/pulls.
    anonymous: RetainedEvents,
    /// The memory limit for retained and pending events together, in bytes.
    capacity_bytes: usize,
    retained_bytes: usize,
    pending_bytes: usize,
    /// The wrapping sum of the digests of all origins.
    digest: u64,
    /// Origins whose cursors have moved since [`pop_dirty`](Self::pop_dirty) last returned them.
    dirty_origins: Vec<OriginId>,
}

impl EventLog {
    /// Creates a log that holds up to `capacity` bytes.
    pub(super) fn new(capacity_bytes: usize) -> Self {
        Self {
            capacity_bytes,
            ..Self::default()
        }
    }

    /// The memory of all retained and pending events.
    pub(super) const fn bytes(&self) -> usize {
        self.retained_bytes + self.pending_bytes
    }

    /// Number of origins.
    pub(super) fn len(&self) -> usize {
        self.origins.len()
    }

    pub(super) fn get(&self, id: OriginId) -> Option<&OriginLog> {
        self.origins.get(&id)
    }

    /// Returns an origin, which is added without a cursor if it is unknown.
    pub(super) fn entry(&mut self, id: OriginId) -> &mut OriginLog {
        self.origins.get_or_insert_default(id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (OriginId, &OriginLog)> {
        self.origins.iter().map(|(id, origin)| (*id, origin))
    }

    pub(super) fn cursor(&self, id: OriginId) -> Option<u64> {
        self.get(id)?.cursor
    }

    /// A hash of the cursors of all origins except those in `excluded`.
    pub(super) fn digest(&self, excluded: impl Iterator<Item = OriginId>) -> u32 {
        let excluded_digests = excluded.filter_map(|id| Some(self.get(id)?.digest(id)));
        excluded_digests.fold(self.digest, u64::wrapping_sub) as u32
    }

    /// Returns the next origin whose cursor has changed since it was last returned.
    pub(super) fn pop_dirty(&mut self) -> Option<(OriginId, &OriginLog)> {
        loop {
            let id = self.dirty_origins.pop()?;
            if let Some(origin) = self.origins.get_mut(&id) {
                origin.is_dirty = false;
                return self.get(id).map(|origin| (id, origin));
            }
        }
    }

    /// Moves an origin's cursor, updates the digest, and marks the origin as dirty.
    fn set_cursor(&mut self, id: OriginId, cursor: u64) -> &mut OriginLog {
        let origin = self.origins.get_or_insert_default(id);
        self.digest = self.digest.wrapping_sub(origin.digest(id));
        origin.cursor = Some(cursor);
        origin.high_watermark = origin.high_watermark.max(cursor);
        self.digest = self.digest.wrapping_add(origin.digest(id));
        if !std::mem::replace(&mut origin.is_dirty, true) {
            self.dirty_origins.push(id);
        }
        origin
    }

    /// Sets the cursor to `seq`, and drops the retained events, which no longer end at the cursor. `sent_at` is the
    /// send time of event `seq`.
    pub(super) fn skip_to(&mut self, id: OriginId, seq: u64, sent_at: Millis) {
        let origin = self.set_cursor(id, seq);
        origin.last_evicted_sent_at = sent_at;
        let retained = std::mem::take(&mut origin.retained);
        let skipped_count = origin.pending.range(..=seq).count();
        self.retained_bytes -= retained.bytes;
        for _ in 0..skipped_count {
            self.pop_pending(id);
        }
    }

    /// Moves the cursor to the next event, which is `seq`, and retains the event.
    pub(super) fn append(&mut self, id: OriginId, seq: u64, mut entry: StoredEvent) {
        self.retained_bytes += entry.memory_bytes();
        let origin = self.set_cursor(id, seq);
        // Transit times vary, but `first_seq_since` needs sorted send times for its binary search.
        if let Some(previous) = origin.retained.entries.back() {
            entry.sent_at = entry.sent_at.max(previous.sent_at);
        }
        origin.retained.push(entry);
        self.evict_to_capacity();
    }

    /// Stores an event that cannot be delivered yet. Returns `false` if the event is a duplicate or exceeds the
    /// memory limit.
    ///
    /// An event that does not fit is not lost, because a sync fetches it again. `is_catch_up` marks an event that a
    /// sync has fetched in order. Such an event may exceed the limit, so that out-of-order events cannot block their
    /// own repair.
    pub(super) fn insert_pending(
        &mut self,
        id: OriginId,
        seq: u64,
        entry: StoredEvent,
        is_catch_up: bool,
    ) -> bool {
        let mut limit = self.capacity_bytes.max(PENDING_BYTES_MIN);
        if is_catch_up {
            limit = limit.saturating_add(limit.min(CATCH_UP_EXTRA_BYTES_MAX));
        }
        let origin = self.origins.get_or_insert_default(id);
        if let Some(existing) = origin.pending.get_mut(&seq) {
            existing.sent_at = existing.sent_at.min(entry.sent_at);
            return false;
        }
        if origin.cursor >= Some(seq) || self.pending_bytes + entry.memory_bytes() > limit {
            return false;
        }
        self.pending_bytes += entry.memory_bytes();
        origin.pending.insert(seq, entry);
        self.evict_to_capacity();
        true
    }

    /// Removes the first pending event of an origin.
    pub(super) fn pop_pending(&mut self, id: OriginId) -> Option<(u64, StoredEvent)> {
        let (seq, entry) = self.origins.get_mut(&id)?.pending.pop_first()?;
        self.pending_bytes -= entry.memory_bytes();
        Some((seq, entry))
    }

    /// Retains an anonymous event, and drops those that have fallen out of the Lamport window.
    pub(super) fn append_anonymous(&mut self, entry: StoredEvent) {
        let window_start = entry.ltime.saturating_sub(PUSH_PULL_WINDOW_LTIMES as u64);
        self.retained_bytes += entry.memory_bytes();
        self.anonymous.push(entry);
        while let Some(first) = self.anonymous.entries.front()
            && first.ltime < window_start
        {
            self.retained_bytes -= self.anonymous.pop().map_or(0, |entry| entry.memory_bytes());
        }
        self.evict_to_capacity();
    }

    /// The retained events without an ID whose Lamport time is at least `ltime`.
    pub(super) fn anonymous_since(&self, ltime: u64) -> impl Iterator<Item = &StoredEvent> {
        let entries = self.anonymous.entries.iter();
        entries.filter(move |entry| entry.ltime >= ltime)
    }

    /// The retained events of all origins whose Lamport time is at least `ltime`.
    pub(super) fn identified_since(&self, ltime: u64) -> impl Iterator<Item = &StoredEvent> {
        self.origins.values().flat_map(move |origin| {
            // A sender's Lamport times ascend, so at most `PUSH_PULL_WINDOW_LTIMES` of its events are in Serf's window.
            let newest_first = origin
                .retained
                .entries
                .iter()
                .rev()
                .take(PUSH_PULL_WINDOW_LTIMES);
            newest_first.take_while(move |entry| entry.ltime >= ltime)
        })
    }

    /// Removes an origin with all its events.
    pub(super) fn remove(&mut self, id: OriginId) {
        if let Some(origin) = self.origins.remove(&id) {
            self.digest = self.digest.wrapping_sub(origin.digest(id));
            self.retained_bytes -= origin.retained.bytes;
            self.pending_bytes -= origin
                .pending
                .values()
                .map(StoredEvent::memory_bytes)
                .sum::<usize>();
        }
    }

    /// Evicts events until the log fits its capacity. The origin with the most retained bytes loses its oldest
    /// events first, so that a busy sender cannot displace the events of quiet senders.
    fn evict_to_capacity(&mut self) {
        while self.bytes() > self.capacity_bytes && self.retained_bytes > 0 {
            let origins = self.origins.unordered_values_mut();
            let origins = origins
                .map(|origin| (&mut origin.retained, Some(&mut origin.last_evicted_sent_at)));
            let queues = origins.chain([(&mut self.anonymous, None)]);
            let Some((retained, mut last_evicted_sent_at)) =
                queues.max_by_key(|(retained, _)| retained.bytes)
            else {
                return;
            };
            let batch_bytes =
                (self.capacity_bytes / EVICTION_BATCH_DIVISOR).min(retained.bytes / 2);
            let target_bytes = retained.bytes.saturating_sub(batch_bytes.max(1));
            while retained.bytes > target_bytes
                && let Some(entry) = retained.pop()
            {
                self.retained_bytes -= entry.memory_bytes();
                if let Some(last_evicted_sent_at) = &mut last_evicted_sent_at {
                    **last_evicted_sent_at = entry.sent_at;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(sent_at: Millis, length: usize) -> StoredEvent {
        StoredEvent {
            sent_at,
            ltime: 1,
            message: vec![0; length].into(),
        }
    }

    #[test]
    fn busy_origin_does_not_evict_a_quiet_one() {
        let mut log = EventLog::new(10_000);
        // Each entry takes 100 bytes, including its overhead, so the log holds 100 entries.
        (1..=5).for_each(|seq| log.append(1, seq, entry(0, 52)));
        (1..=1000).for_each(|seq| log.append(2, seq, entry(seq as Millis, 52)));
        assert_eq!(log.get(1).unwrap().first_retained_seq(), 1);
        let busy = log.get(2).unwrap();
        let first = busy.first_retained_seq();
        assert!((900..920).contains(&first), "{first}");
        assert_eq!(busy.sent_at_of(1), first as Millis - 1);
    }

    #[test]
    fn digest_depends_only_on_the_cursors() {
        let (mut left, mut right) = (EventLog::new(1000), EventLog::new(0));
        (1..=3).for_each(|seq| left.append(7, seq, entry(0, 1)));
        right.skip_to(7, 3, 0);
        right.skip_to(8, 1, 0);
        right.entry(9).high_watermark = 4;
        assert_ne!(left.digest([].into_iter()), right.digest([].into_iter()));
        assert_eq!(left.digest([8].into_iter()), right.digest([8].into_iter()));
        right.remove(8);
        assert_eq!(left.digest([].into_iter()), right.digest([].into_iter()));
    }

    proptest! {
        #[test]
        fn memory_is_accounted_and_bounded_at_any_capacity(
            capacity in prop_oneof![Just(0usize), 0usize..20_000],
            steps in proptest::collection::vec((0u8..6, 0u64..4, 0usize..400, -50i64..50), 1..300),
        ) {
            let mut log = EventLog::new(capacity);
            for (step, id, length, time) in steps {
                let next = log.cursor(id).unwrap_or(0) + 1;
                match step {
                    0 | 1 if log.entry(id).next_pending().is_none() => log.append(id, next, entry(time, length)),
                    2 => drop(log.insert_pending(id, next + length as u64 % 5, entry(time, length), false)),
                    3 => log.skip_to(id, next, time),
                    4 => log.append_anonymous(entry(time, length)),
                    _ => log.remove(id),
                }
                let retained = log.iter().flat_map(|(_, origin)| &origin.retained.entries);
                let retained: usize = retained.chain(&log.anonymous.entries).map(StoredEvent::memory_bytes).sum();
                let pending = log.iter().flat_map(|(_, origin)| origin.pending.values());
                let pending: usize = pending.map(StoredEvent::memory_bytes).sum();
                prop_assert_eq!((retained, pending), (log.retained_bytes, log.pending_bytes));
                prop_assert!(retained == 0 || log.bytes() <= capacity);
                for (_, origin) in log.iter() {
                    prop_assert!(origin.retained.entries.iter().is_sorted_by_key(|entry| entry.sent_at));
                }
            }
        }
    }
}
