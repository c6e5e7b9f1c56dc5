//! Lamport clocks, and deduplication of events and queries.
//!
//! As in Serf (`serf/lamport.go`), a clock holds the time of this node's next message, and each
//! received message advances the clock past the message's time. Unlike in Serf, a clock ignores
//! implausibly high times, which would make it wrap around:
//!
//! | source of the time | highest accepted value |
//! |---|---|
//! | a message | [`LTIME_LEAD_MAX`] above the clock or above [`LTIME_MAX`], whichever is higher |
//! | a snapshot or a peer's clock | `ADOPTED_LTIME_MAX` |
//!
//! A cluster therefore keeps working if a forged message has pushed its clocks to `LTIME_MAX`, and
//! a node that restarts or joins later can still [adopt](LamportClock::adopt) them.
//!
//! A [`DedupIndex`] owns the clock of one kind of message, and indexes recent messages by hash. It
//! implements **Serf's rule** (`handleUserEvent` and `handleQuery` in `serf/serf.go`), which
//! applies to queries and to *anonymous* events, which lack the ID that serfling nodes attach. A
//! message is new if it is not in the index, and the index would show an earlier copy. That
//! excludes three kinds of old Lamport times:
//!
//! - Those before the *window*, which covers the last [`DEDUP_WINDOW_LTIMES`] times of the clock.
//! - Those below the *minimum Lamport time*, which a snapshot or a join has set.
//! - Those whose messages a full index has evicted.
//!
//! Invariant: a message is accepted at most once, as long as Lamport times stay plausible.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{BuildHasher, Hash, RandomState};

use crate::util::log::warn;

/// Lamport times up to this value are always plausible. At a million messages per second, reaching
/// it takes 292,000 years.
pub const LTIME_MAX: u64 = u64::MAX / 2;
/// How far a plausible time may be ahead of the local clock or of [`LTIME_MAX`], whichever is
/// higher.
pub const LTIME_LEAD_MAX: u64 = 1 << 32;

/// The highest time that a clock adopts. Reaching it by plausible steps takes a billion forged
/// messages.
const ADOPTED_LTIME_MAX: u64 = LTIME_MAX + (1 << 62);

/// A Lamport clock, which holds the time of the next local message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LamportClock(u64);

impl Default for LamportClock {
    /// Starts at 1, because time 0 means "never".
    fn default() -> Self {
        Self(1)
    }
}

impl LamportClock {
    /// The time of this node's next message.
    pub const fn time(&self) -> u64 {
        self.0
    }

    /// The latest time that the clock has issued or witnessed, or 0 if there is none.
    pub const fn last_ltime(&self) -> u64 {
        self.0.saturating_sub(1)
    }

    /// Returns the time for a local message, and advances the clock.
    pub const fn increment(&mut self) -> u64 {
        let ltime = self.0;
        self.0 = self.0.saturating_add(1);
        ltime
    }

    /// Whether `ltime` is low enough to be genuine. Witnessing a higher time could make the clock
    /// overflow.
    pub fn is_plausible(&self, ltime: u64) -> bool {
        ltime <= self.0.max(LTIME_MAX).saturating_add(LTIME_LEAD_MAX) && ltime < u64::MAX
    }

    /// Advances the clock past the time of a received message, unless that time is implausible.
    pub fn witness(&mut self, ltime: u64) {
        if ltime >= self.0 && self.is_plausible(ltime) {
            self.0 = ltime + 1;
        }
    }

    /// Advances the clock past the last time of another clock: a peer's, or this node's in its
    /// previous run. That clock may have advanced in many plausible steps, so the limit is higher
    /// than for a message.
    pub fn adopt(&mut self, ltime: u64) {
        if ltime <= ADOPTED_LTIME_MAX {
            self.0 = self.0.max(ltime + 1);
        }
    }
}

/// A push/pull carries the user events of this many of the latest Lamport times. Serf agents reject
/// older events.
pub const PUSH_PULL_WINDOW_LTIMES: usize = 512;
/// Number of Lamport times that the index covers. This is more than Serf's 512, because the last
/// event of a large burst may arrive before the first.
pub const DEDUP_WINDOW_LTIMES: u64 = 4096;

/// The outcome of deduplicating a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Novelty {
    /// The message has arrived for the first time.
    New,
    /// The message is a duplicate, or cannot be told from one, for example because it is too old.
    Stale,
}

/// Whether a message has arrived with the ID that serfling nodes attach to events.
#[derive(Debug, PartialEq, Eq)]
enum Identification {
    /// Only without an ID so far. A later copy with an ID must not be delivered again.
    Anonymous,
    Identified,
}

/// The Lamport time and the content hash of a message.
type MessageKey = (u64, u64);

/// The Lamport clock and the deduplication index for one kind of message.
#[derive(Debug)]
pub struct DedupIndex {
    /// The Lamport clock, which every recorded message advances.
    pub clock: LamportClock,
    /// The lowest accepted Lamport time, as set by a snapshot or a join.
    min_ltime: u64,
    /// Messages below this time may have been evicted from the index.
    evicted_below: u64,
    /// The index, sorted by key. Messages arrive nearly in order and leave in order, so a ring
    /// buffer is much cheaper than a tree.
    messages: VecDeque<(MessageKey, Identification)>,
    /// Maximum number of messages in the index.
    capacity: usize,
    hasher: RandomState,
}

impl DedupIndex {
    /// Creates an index for `capacity` messages. Beyond that, the oldest Lamport times are no
    /// longer accepted.
    pub fn new(capacity: usize) -> Self {
        Self {
            clock: LamportClock::default(),
            min_ltime: 0,
            evicted_below: 0,
            messages: VecDeque::new(),
            capacity,
            hasher: RandomState::new(),
        }
    }

    /// The highest Lamport time in the index, or 0 if the index is empty.
    pub fn latest_ltime(&self) -> u64 {
        let latest_message = self.messages.back();
        latest_message.map_or(0, |((ltime, _), _)| *ltime)
    }

    /// The highest value passed to [`raise_min_ltime`](Self::raise_min_ltime).
    pub const fn min_ltime(&self) -> u64 {
        self.min_ltime
    }

    /// Rejects messages older than `ltime` from now on.
    pub fn raise_min_ltime(&mut self, ltime: u64) {
        if self.clock.is_plausible(ltime) {
            self.min_ltime = self.min_ltime.max(ltime);
        }
    }

    /// The lowest Lamport time at which a message can still be accepted.
    pub fn oldest_accepted_ltime(&self) -> u64 {
        self.window_start()
            .max(self.min_ltime)
            .max(self.evicted_below)
    }

    /// The oldest of the Lamport times that the index covers.
    const fn window_start(&self) -> u64 {
        self.clock.time().saturating_sub(DEDUP_WINDOW_LTIMES)
    }

    /// Records a message without an ID. `content` distinguishes messages with the
    /// same Lamport time, and `description` identifies the message in the log.
    pub fn record_anonymous(
        &mut self,
        description: fmt::Arguments<'_>,
        ltime: u64,
        content: impl Hash,
    ) -> Novelty {
        if !self.clock.is_plausible(ltime) {
            return Novelty::Stale;
        }
        self.clock.witness(ltime);

        // Such messages are expected after a restart, a join or a flood, and are not worth a
        // warning.
        if ltime < self.min_ltime || ltime < self.evicted_below {
            return Novelty::Stale;
        }
        if ltime < self.window_start() {
            let clock_ltime = self.clock.time();
            warn!("serf: received old {description} from time {ltime} (current: {clock_ltime})");
            return Novelty::Stale;
        }

        let key = (ltime, self.hasher.hash_one(content));
        match self.find_or_insert(key, Identification::Anonymous) {
            Some(_) => Novelty::Stale,
            None => Novelty::New,
        }
    }

    /// Records a message whose ID shows that it is new. The message is still stale if it was
    /// already accepted without its ID. An anonymous copy suppresses only one message with an ID,
    /// because two senders can produce the same Lamport time and content.
    pub fn record_identified(&mut self, ltime: u64, content: impl Hash) -> Novelty {
        self.clock.witness(ltime);
        let key = (ltime, self.hasher.hash_one(content));
        match self.find_or_insert(key, Identification::Identified) {
            Some(earlier_copy) if *earlier_copy == Identification::Anonymous => {
                *earlier_copy = Identification::Identified;
                Novelty::Stale
            }
            _ => Novelty::New,
        }
    }

    /// Returns the entry of an earlier copy of a message. If there is none, adds the message, and
    /// evicts those that are older than the window, and the oldest ones while the index is over
    /// capacity.
    fn find_or_insert(
        &mut self,
        key: MessageKey,
        identification: Identification,
    ) -> Option<&mut Identification> {
        let index = if self.messages.back().is_none_or(|(latest, _)| *latest < key) {
            self.messages.len()
        } else {
            match self.messages.binary_search_by_key(&key, |(key, _)| *key) {
                Ok(index) => return self.messages.get_mut(index).map(|(_, copy)| copy),
                Err(index) => index,
            }
        };

        let window_start = self.window_start();
        let messages = &mut self.messages;
        if messages.len() == messages.capacity() {
            // Doubling would exceed the memory that is budgeted for an entry.
            messages.reserve_exact(1 + messages.len() / 4);
        }
        messages.insert(index, (key, identification));

        while let Some(&((ltime, _), _)) = messages.front()
            && (ltime < window_start || messages.len() > self.capacity)
        {
            messages.pop_front();
            self.evicted_below = self.evicted_below.max(ltime + 1);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::Novelty::{New, Stale};
    use super::*;

    const INDEX_ENTRIES_MAX: usize = 32 * 1024;

    fn receive(index: &mut DedupIndex, ltime: u64, content: &str) -> Novelty {
        index.record_anonymous(format_args!("message"), ltime, content)
    }

    #[test]
    fn clock_advances_past_witnessed_time() {
        let mut clock = LamportClock::default();
        clock.witness(41);
        assert_eq!(clock.time(), 42);
        clock.witness(41);
        clock.witness(7);
        assert_eq!(clock.time(), 42);
        clock.witness(42);
        assert_eq!(clock.time(), 43);
    }

    #[test]
    fn implausible_times_are_ignored() {
        let mut clock = LamportClock::default();
        clock.witness(u64::MAX);
        clock.witness(LTIME_MAX + LTIME_LEAD_MAX + 1);
        assert_eq!(clock.time(), 1);
    }

    #[test]
    fn clock_keeps_advancing_beyond_ltime_max() {
        let mut clock = LamportClock::default();
        clock.witness(LTIME_MAX + LTIME_LEAD_MAX);
        let next_ltime = LTIME_MAX + LTIME_LEAD_MAX + 1;
        assert_eq!(clock.increment(), next_ltime);
        assert!(clock.is_plausible(next_ltime) && clock.is_plausible(next_ltime + 1));
        assert!(!clock.is_plausible(u64::MAX));
        clock.witness(next_ltime + 1);
        assert_eq!(clock.time(), next_ltime + 2);
    }

    #[test]
    fn message_is_accepted_only_once() {
        let mut index = DedupIndex::new(INDEX_ENTRIES_MAX);
        assert_eq!(receive(&mut index, 1, "deploy"), New);
        assert_eq!(receive(&mut index, 1, "deploy"), Stale);
        assert_eq!(receive(&mut index, 1, "backup"), New);
        assert_eq!(receive(&mut index, 2, "deploy"), New);
        assert_eq!(index.clock.time(), 3);
    }

    #[test]
    fn dedup_window_spans_4096_lamport_times() {
        let mut index = DedupIndex::new(INDEX_ENTRIES_MAX);
        index.clock.witness(5000);
        // The clock is at 5001, so the window starts at 5001 - 4096 = 905.
        assert_eq!(
            [904, 905, 905].map(|ltime| receive(&mut index, ltime, "x")),
            [Stale, New, Stale]
        );
    }

    #[test]
    fn anonymous_and_identified_copies_are_deduplicated_in_either_order() {
        let mut index = DedupIndex::new(INDEX_ENTRIES_MAX);
        assert_eq!(index.record_identified(1, "x"), New);
        assert_eq!(receive(&mut index, 1, "x"), Stale);
        assert_eq!(receive(&mut index, 2, "x"), New);
        assert_eq!(index.record_identified(2, "x"), Stale);
        // A second sender produces an identical event.
        assert_eq!(index.record_identified(2, "x"), New);
    }

    #[test]
    fn message_below_min_ltime_is_rejected_but_witnessed() {
        let mut index = DedupIndex::new(INDEX_ENTRIES_MAX);
        index.raise_min_ltime(10);
        index.raise_min_ltime(5);
        assert_eq!(receive(&mut index, 9, "x"), Stale);
        assert_eq!(index.clock.time(), 10);
        assert_eq!(receive(&mut index, 10, "x"), New);
    }

    #[test]
    fn implausible_time_affects_neither_clock_nor_min_ltime() {
        let mut index = DedupIndex::new(INDEX_ENTRIES_MAX);
        assert_eq!(receive(&mut index, u64::MAX, "x"), Stale);
        index.raise_min_ltime(u64::MAX);
        assert_eq!(receive(&mut index, 1, "x"), New);
        assert_eq!(index.clock.time(), 2);
    }

    #[test]
    fn message_evicted_from_full_index_is_not_accepted_again() {
        let mut index = DedupIndex::new(INDEX_ENTRIES_MAX);
        assert_eq!(receive(&mut index, 1, "first"), New);
        for content in 0..INDEX_ENTRIES_MAX {
            assert_eq!(receive(&mut index, 2, &content.to_string()), New);
        }
        assert_eq!(index.messages.len(), INDEX_ENTRIES_MAX);
        assert_eq!(receive(&mut index, 1, "first"), Stale);
    }

    proptest! {
        #[test]
        fn messages_are_deduplicated_in_bounded_memory(
            messages in proptest::collection::vec((0u64..150, 0u8..3), 1..400),
        ) {
            let mut index = DedupIndex::new(INDEX_ENTRIES_MAX);
            let mut accepted = HashSet::new();
            for (step, content) in messages {
                // Spread the times over more than `DEDUP_WINDOW_LTIMES`, so that messages get
                // evicted.
                let ltime = 50 * step;
                if index.record_anonymous(format_args!("event"), ltime, content) == New {
                    prop_assert!(accepted.insert((ltime, content)));
                    prop_assert!(index.messages.iter().all(|((indexed_ltime, _), _)| *indexed_ltime >= index.oldest_accepted_ltime()));
                }
                prop_assert!(index.clock.time() > ltime);
            }
        }
    }
}
