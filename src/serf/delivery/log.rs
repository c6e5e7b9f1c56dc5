//! The event log, which stores recent user events by *origin* (one run of a sender). For each origin, the log holds
//! a *cursor*, the sequence number of the last delivered event. Delivered events are *retained* so that peers can
//! fetch them, and events that arrived out of order are *pending*.
//!
//! The log only stores events. It accounts for their memory and maintains the digest of the cursors, but makes no
//! delivery decisions.
//!
//! Invariants: the retained events of an origin are consecutive, end at its cursor, and have nondecreasing send
//! times. Pending events are beyond the cursor.

use std::collections::{BTreeMap, VecDeque};

use crate::model::NodeName;
use crate::serf::lamport::PUSH_PULL_WINDOW_LTIMES;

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
/// Maximum extra memory for catch-up events, which a sync has fetched in order. They may use twice the regular limit
/// for pending events, but at most this many bytes more.
const CATCH_UP_EXTRA_BYTES_MAX: usize = 1024 * 1024;
/// One eviction pass frees up to the capacity divided by this number, which amortizes the search for the largest
/// origin.
const EVICTION_BATCH_DIVISOR: usize = 64;

/// An event in the log. It stays encoded, so that it can be sent to peers unchanged.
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
    events: VecDeque<StoredEvent>,
    bytes: usize,
}

impl RetainedEvents {
    fn push(&mut self, event: StoredEvent) {
        self.bytes += event.memory_bytes();
        self.events.push_back(event);
    }

    fn pop(&mut self) -> Option<StoredEvent> {
        let event = self.events.pop_front()?;
        self.bytes -= event.memory_bytes();
        // Release memory once the queue is less than a quarter full.
        if self.events.len() * 4 < self.events.capacity() {
            self.events.shrink_to(self.events.len() * 2);
        }
        Some(event)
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
    /// Whether the origin has sent an event since the delivery cutoff, the time before which events are stale. If so,
    /// none of its later events can be stale.
    pub(super) has_sent_since_cutoff: bool,
    /// The last event that was delivered or skipped. `None` until the node knows which event is the first after its
    /// cutoff.
    cursor: Option<u64>,
    retained: RetainedEvents,
    /// An upper bound on the send time of the last event that is no longer retained.
    last_evicted_sent_at: Millis,
    pending: BTreeMap<u64, StoredEvent>,
    /// Whether the origin is listed in [`EventLog::dirty_origins`].
    is_dirty: bool,
}

impl OriginLog {
    pub(super) const fn cursor(&self) -> Option<u64> {
        self.cursor
    }

    /// The sequence number of the first retained event, or one past the cursor if no event is retained.
    pub(super) fn first_retained_seq(&self) -> u64 {
        self.cursor.unwrap_or(0) + 1 - self.retained.events.len() as u64
    }

    /// The sequence number of the first retained event that was sent at `time` or later.
    pub(super) fn first_seq_since(&self, time: Millis) -> u64 {
        let events = &self.retained.events;
        self.first_retained_seq() + events.partition_point(|event| event.sent_at < time) as u64
    }

    /// The event with this sequence number, if it is still retained.
    pub(super) fn retained(&self, seq: u64) -> Option<&StoredEvent> {
        let index = seq.checked_sub(self.first_retained_seq())?;
        self.retained.events.get(usize::try_from(index).ok()?)
    }

    /// When an event up to the cursor was sent. For events that are not retained, this is an upper bound.
    pub(super) fn sent_at_or_upper_bound(&self, seq: u64) -> Millis {
        self.retained(seq)
            .map_or(self.last_evicted_sent_at, |event| event.sent_at)
    }

    /// When the event at the cursor was sent.
    pub(super) fn last_sent_at(&self) -> Millis {
        self.sent_at_or_upper_bound(self.cursor.unwrap_or(0))
    }

    /// The pending events with their sequence numbers, in order.
    pub(super) fn pending(&self) -> impl DoubleEndedIterator<Item = (u64, &StoredEvent)> {
        self.pending.iter().map(|(seq, event)| (*seq, event))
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

/// The cursors and stored events of all origins, within a memory limit.
///
/// When the log is full, the oldest retained events of the largest origin are evicted. Pending events are never
/// evicted; instead, new ones are dropped.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    origins: BTreeMap<OriginId, OriginLog>,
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
    /// Creates a log that holds up to `capacity_bytes` of events.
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

    /// Returns an origin's log, inserting an empty log without a cursor if the origin is unknown.
    pub(super) fn entry(&mut self, id: OriginId) -> &mut OriginLog {
        self.origins.entry(id).or_default()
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
        let origin = self.origins.entry(id).or_default();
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
    pub(super) fn append(&mut self, id: OriginId, seq: u64, mut event: StoredEvent) {
        self.retained_bytes += event.memory_bytes();
        let origin = self.set_cursor(id, seq);
        // Transit times vary, but `first_seq_since` needs sorted send times for its binary search.
        if let Some(previous) = origin.retained.events.back() {
            event.sent_at = event.sent_at.max(previous.sent_at);
        }
        origin.retained.push(event);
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
        event: StoredEvent,
        is_catch_up: bool,
    ) -> bool {
        let mut pending_bytes_max = self.capacity_bytes.max(PENDING_BYTES_MIN);
        if is_catch_up {
            pending_bytes_max =
                pending_bytes_max.saturating_add(pending_bytes_max.min(CATCH_UP_EXTRA_BYTES_MAX));
        }
        let origin = self.origins.entry(id).or_default();
        if let Some(stored_copy) = origin.pending.get_mut(&seq) {
            // Estimates are always late, so the earlier one is more accurate.
            stored_copy.sent_at = stored_copy.sent_at.min(event.sent_at);
            return false;
        }
        if origin.cursor >= Some(seq)
            || self.pending_bytes + event.memory_bytes() > pending_bytes_max
        {
            return false;
        }
        self.pending_bytes += event.memory_bytes();
        origin.pending.insert(seq, event);
        self.evict_to_capacity();
        true
    }

    /// Removes the first pending event of an origin.
    pub(super) fn pop_pending(&mut self, id: OriginId) -> Option<(u64, StoredEvent)> {
        let (seq, event) = self.origins.get_mut(&id)?.pending.pop_first()?;
        self.pending_bytes -= event.memory_bytes();
        Some((seq, event))
    }

    /// Retains an anonymous event, and drops those that have fallen out of the Lamport window.
    pub(super) fn append_anonymous(&mut self, event: StoredEvent) {
        let window_start = event.ltime.saturating_sub(PUSH_PULL_WINDOW_LTIMES as u64);
        self.retained_bytes += event.memory_bytes();
        self.anonymous.push(event);
        while let Some(oldest) = self.anonymous.events.front()
            && oldest.ltime < window_start
        {
            self.retained_bytes -= self.anonymous.pop().map_or(0, |event| event.memory_bytes());
        }
        self.evict_to_capacity();
    }

    /// The retained events without an ID whose Lamport time is at least `ltime`.
    pub(super) fn anonymous_since(&self, ltime: u64) -> impl Iterator<Item = &StoredEvent> {
        let events = self.anonymous.events.iter();
        events.filter(move |event| event.ltime >= ltime)
    }

    /// The retained events of all origins whose Lamport time is at least `ltime`.
    pub(super) fn identified_since(&self, ltime: u64) -> impl Iterator<Item = &StoredEvent> {
        self.origins.values().flat_map(move |origin| {
            // A sender's Lamport times ascend, so at most `PUSH_PULL_WINDOW_LTIMES` of its events are in Serf's window.
            let newest_first = origin
                .retained
                .events
                .iter()
                .rev()
                .take(PUSH_PULL_WINDOW_LTIMES);
            newest_first.take_while(move |event| event.ltime >= ltime)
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
            // Anonymous events compete like another origin, but have no eviction time to update.
            let origins = self.origins.values_mut();
            let origin_queues = origins
                .map(|origin| (&mut origin.retained, Some(&mut origin.last_evicted_sent_at)));
            let queues = origin_queues.chain([(&mut self.anonymous, None)]);
            let Some((retained, mut last_evicted_sent_at)) =
                queues.max_by_key(|(retained, _)| retained.bytes)
            else {
                return;
            };
            let batch_bytes =
                (self.capacity_bytes / EVICTION_BATCH_DIVISOR).min(retained.bytes / 2);
            let target_bytes = retained.bytes.saturating_sub(batch_bytes.max(1));
            while retained.bytes > target_bytes
                && let Some(event) = retained.pop()
            {
                self.retained_bytes -= event.memory_bytes();
                if let Some(last_evicted_sent_at) = &mut last_evicted_sent_at {
                    **last_evicted_sent_at = event.sent_at;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn stored_event(sent_at: Millis, message_len: usize) -> StoredEvent {
        StoredEvent {
            sent_at,
            ltime: 1,
            message: vec![0; message_len].into(),
        }
    }

    #[test]
    fn busy_origin_does_not_evict_quiet_origin() {
        let (quiet_id, busy_id) = (1, 2);
        let mut log = EventLog::new(10_000);
        // Each event takes 100 bytes, including its overhead, so the log holds 100 events.
        (1..=5).for_each(|seq| log.append(quiet_id, seq, stored_event(0, 52)));
        (1..=1000).for_each(|seq| log.append(busy_id, seq, stored_event(seq as Millis, 52)));
        assert_eq!(log.get(quiet_id).unwrap().first_retained_seq(), 1);
        let busy = log.get(busy_id).unwrap();
        let first_retained_seq = busy.first_retained_seq();
        assert!(
            (900..920).contains(&first_retained_seq),
            "{first_retained_seq}"
        );
        assert_eq!(
            busy.sent_at_or_upper_bound(1),
            first_retained_seq as Millis - 1
        );
    }

    #[test]
    fn digest_depends_only_on_cursors() {
        // Both logs reach event 3 of origin 7. Only `skipped` has a cursor for origin 8, and neither for origin 9.
        let (mut appended, mut skipped) = (EventLog::new(1000), EventLog::new(0));
        (1..=3).for_each(|seq| appended.append(7, seq, stored_event(0, 1)));
        skipped.skip_to(7, 3, 0);
        skipped.skip_to(8, 1, 0);
        skipped.entry(9).high_watermark = 4;
        assert_ne!(
            appended.digest([].into_iter()),
            skipped.digest([].into_iter())
        );
        assert_eq!(
            appended.digest([8].into_iter()),
            skipped.digest([8].into_iter())
        );
        skipped.remove(8);
        assert_eq!(
            appended.digest([].into_iter()),
            skipped.digest([].into_iter())
        );
    }

    proptest! {
        #[test]
        fn memory_is_accounted_and_bounded_at_any_capacity(
            capacity in prop_oneof![Just(0usize), 0usize..20_000],
            steps in proptest::collection::vec((0u8..6, 0u64..4, 0usize..400, -50i64..50), 1..300),
        ) {
            let mut log = EventLog::new(capacity);
            for (operation, id, len, sent_at) in steps {
                let next_seq = log.cursor(id).unwrap_or(0) + 1;
                let event = stored_event(sent_at, len);
                match operation {
                    0 | 1 if log.entry(id).next_pending().is_none() => log.append(id, next_seq, event),
                    2 => drop(log.insert_pending(id, next_seq + len as u64 % 5, event, false)),
                    3 => log.skip_to(id, next_seq, sent_at),
                    4 => log.append_anonymous(event),
                    _ => log.remove(id),
                }
                let retained = log.iter().flat_map(|(_, origin)| &origin.retained.events);
                let retained_bytes: usize = retained.chain(&log.anonymous.events).map(StoredEvent::memory_bytes).sum();
                let pending = log.iter().flat_map(|(_, origin)| origin.pending.values());
                let pending_bytes: usize = pending.map(StoredEvent::memory_bytes).sum();
                prop_assert_eq!((retained_bytes, pending_bytes), (log.retained_bytes, log.pending_bytes));
                prop_assert!(retained_bytes == 0 || log.bytes() <= capacity);
                for (_, origin) in log.iter() {
                    prop_assert!(origin.retained.events.iter().is_sorted_by_key(|event| event.sent_at));
                }
            }
        }
    }
}
