//! A hierarchical timer wheel with O(1) insertion, cancellation and expiry (Varghese and Lauck,
//! "Hashed and Hierarchical Timing Wheels").
//!
//! Time is measured in 1 ms ticks since the wheel's start. Each level has 64 slots, and a slot at
//! level `n` spans 64^n ticks. A timer is stored at the level of the most significant base-64 digit
//! in which its tick differs from the current tick, and cascades to lower levels as its deadline
//! approaches. A timer's slot can therefore always be derived from those two ticks.
//!
//! Deadlines are rounded up to the next tick. Timers fire in tick order, and never early or twice.
//!
//! Invariant: a level's slots never wrap around. Every timer at a level lies at or after the slot
//! that contains the current tick. Only level 0 uses its current slot, for timers that are due. The
//! first occupied slot of the lowest occupied level is therefore the next to expire.

use std::time::{Duration, Instant};

use slab::Slab;

const NANOS_PER_TICK: u128 = 1_000_000;
/// Number of bits of a tick that select the slot within one level.
const SLOT_BITS: u32 = 6;
const SLOTS_PER_LEVEL: usize = 1 << SLOT_BITS;
/// Enough levels to cover every `u64` tick.
const LEVEL_COUNT: usize = u64::BITS.div_ceil(SLOT_BITS) as usize;
/// An empty wheel frees its memory if its capacity exceeds this many timers.
const IDLE_CAPACITY_MAX: usize = 1024;
/// Maximum number of timers in a slot that are scanned to find the exact next deadline.
const SCANNED_TIMERS_MAX: usize = 16;

/// Identifies a timer. The key of an expired or canceled timer never matches a later timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimerKey {
    index: usize,
    generation: u32,
}

#[derive(Debug)]
struct TimerEntry<T> {
    generation: u32,
    /// The tick at which the timer expires.
    expiry_tick: u64,
    /// Index of this entry within its slot.
    position_in_slot: usize,
    value: T,
}

/// A set of timers, each carrying a value of type `T`.
///
/// The wheel never reads the clock. The caller sleeps until [`next_deadline`](Self::next_deadline),
/// and then collects the due timers with [`pop_expired`](Self::pop_expired).
#[derive(Debug)]
pub struct TimerWheel<T> {
    started_at: Instant,
    /// The current tick. No timer has an earlier tick.
    current_tick: u64,
    entries: Slab<TimerEntry<T>>,
    /// The indices in `entries` of each slot's timers. The slots of level 0 come first, then those
    /// of level 1, and so on. Grows on demand up to the highest slot used.
    slots: Vec<Vec<usize>>,
    /// Bitmap of the occupied slots at each level.
    occupied_slots: [u64; LEVEL_COUNT],
    /// Incremented for each new timer, to distinguish timers that reuse the same slab index.
    generation: u32,
}

impl<T> TimerWheel<T> {
    /// Creates an empty wheel with tick 0 at `start`.
    pub const fn new(start: Instant) -> Self {
        Self {
            started_at: start,
            current_tick: 0,
            entries: Slab::new(),
            slots: Vec::new(),
            occupied_slots: [0; LEVEL_COUNT],
            generation: 0,
        }
    }

    /// Number of timers.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no timers.
    #[cfg(feature = "internal")]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Schedules a timer. A deadline in the past fires at the current tick.
    pub fn insert(&mut self, deadline: Instant, value: T) -> TimerKey {
        let elapsed = deadline.saturating_duration_since(self.started_at);
        let deadline_tick = elapsed.as_nanos().div_ceil(NANOS_PER_TICK) as u64;
        self.generation = self.generation.wrapping_add(1);
        let generation = self.generation;
        let index = self.entries.insert(TimerEntry {
            generation,
            expiry_tick: deadline_tick.max(self.current_tick),
            position_in_slot: 0,
            value,
        });
        self.link(index);
        TimerKey { index, generation }
    }

    /// Cancels a timer and returns its value, or `None` if the timer has already fired or been
    /// canceled.
    pub fn cancel(&mut self, key: TimerKey) -> Option<T> {
        let entry = self.entries.get(key.index)?;
        if entry.generation != key.generation {
            return None;
        }
        Some(self.unlink(key.index))
    }

    /// Removes and returns the next timer that is due at `now`. Call this until it returns `None`.
    pub fn pop_expired(&mut self, now: Instant) -> Option<T> {
        let now_tick = now.saturating_duration_since(self.started_at).as_millis() as u64;
        while let Some((slot, slot_start)) = self.first_occupied_slot()
            && slot_start <= now_tick
        {
            self.current_tick = slot_start;
            // A slot at level 0 spans a single tick, so all of its timers are due.
            if slot < SLOTS_PER_LEVEL {
                let index = *self.slots[slot].last()?;
                return Some(self.unlink(index));
            }
            // The current tick has reached a slot at a higher level, so cascade its timers to lower
            // levels.
            self.occupied_slots[slot / SLOTS_PER_LEVEL] &= !(1 << (slot % SLOTS_PER_LEVEL));
            for index in std::mem::take(&mut self.slots[slot]) {
                self.link(index);
            }
        }
        self.current_tick = self.current_tick.max(now_tick);
        None
    }

    /// Returns a lower bound on the next deadline.
    ///
    /// The result is exact unless the next timer shares its slot with too many timers to scan. In
    /// that case, the result is the start of that slot, when its timers cascade to a lower level.
    pub fn next_deadline(&self) -> Option<Instant> {
        let (slot, slot_start) = self.first_occupied_slot()?;
        let slot_timers = &self.slots[slot];
        let mut earliest_tick = slot_start;
        if slot_timers.len() <= SCANNED_TIMERS_MAX {
            earliest_tick = slot_timers
                .iter()
                .map(|index| self.entries[*index].expiry_tick)
                .min()?;
        }
        self.started_at
            .checked_add(Duration::from_millis(earliest_tick))
    }

    /// Returns the index of the first occupied slot and the tick at which that slot starts.
    fn first_occupied_slot(&self) -> Option<(usize, u64)> {
        let level = self.occupied_slots.iter().position(|bitmap| *bitmap != 0)?;
        let slot_in_level = self.occupied_slots[level].trailing_zeros() as usize;
        let shift = SLOT_BITS * level as u32;
        // The slot's start tick shares its higher digits with the current tick, and its lower
        // digits are zero.
        let rotation_start = (self.current_tick >> shift) & !(SLOTS_PER_LEVEL as u64 - 1);
        let slot_start = (rotation_start | slot_in_level as u64) << shift;
        let slot = level * SLOTS_PER_LEVEL + slot_in_level;
        Some((slot, slot_start))
    }

    /// Returns the index of the slot for a timer that expires at `expiry_tick`. The XOR isolates
    /// the digits that differ from the current tick, and `| 1` maps equal ticks to level 0.
    const fn slot_for_tick(&self, expiry_tick: u64) -> usize {
        let differing_bits = expiry_tick ^ self.current_tick;
        let level = (differing_bits | 1).ilog2() / SLOT_BITS;
        let slot_in_level = (expiry_tick >> (level * SLOT_BITS)) as usize % SLOTS_PER_LEVEL;
        level as usize * SLOTS_PER_LEVEL + slot_in_level
    }

    /// Adds an entry to its slot.
    fn link(&mut self, index: usize) {
        let slot = self.slot_for_tick(self.entries[index].expiry_tick);
        if slot >= self.slots.len() {
            self.slots.resize_with(slot + 1, Vec::new);
        }
        self.occupied_slots[slot / SLOTS_PER_LEVEL] |= 1 << (slot % SLOTS_PER_LEVEL);
        let slot_timers = &mut self.slots[slot];
        self.entries[index].position_in_slot = slot_timers.len();
        slot_timers.push(index);
    }

    /// Removes an entry, moving the slot's last entry into its position.
    fn unlink(&mut self, index: usize) -> T {
        let TimerEntry {
            expiry_tick,
            position_in_slot: position,
            value,
            ..
        } = self.entries.remove(index);
        let slot = self.slot_for_tick(expiry_tick);
        let slot_timers = &mut self.slots[slot];
        slot_timers.swap_remove(position);
        if let Some(moved_index) = slot_timers.get(position) {
            self.entries[*moved_index].position_in_slot = position;
        } else if slot_timers.is_empty() {
            self.occupied_slots[slot / SLOTS_PER_LEVEL] &= !(1 << (slot % SLOTS_PER_LEVEL));
        }
        if self.entries.is_empty() && self.entries.capacity() > IDLE_CAPACITY_MAX {
            // Keys remain unique because the generation counter is not reset.
            self.entries = Slab::new();
            self.slots = Vec::new();
        }
        value
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn drain_expired(wheel: &mut TimerWheel<u64>, now: Instant) -> Vec<u64> {
        std::iter::from_fn(|| wheel.pop_expired(now)).collect()
    }

    #[test]
    fn timers_fire_in_order_and_never_early() {
        let start = Instant::now();
        let mut wheel = TimerWheel::new(start);
        for millis in [70, 5, 5000, 64, 63, 4096, 0] {
            wheel.insert(start + ms(millis), millis);
        }
        assert_eq!(drain_expired(&mut wheel, start), [0]);
        assert_eq!(drain_expired(&mut wheel, start + ms(62)), [5]);
        assert_eq!(drain_expired(&mut wheel, start + ms(64)), [63, 64]);
        assert!(drain_expired(&mut wheel, start + ms(10)).is_empty());
        assert_eq!(
            drain_expired(&mut wheel, start + ms(100_000)),
            [70, 4096, 5000]
        );
        assert!(wheel.is_empty() && wheel.next_deadline().is_none());
    }

    #[test]
    fn next_deadline_is_exact_for_sparse_slots() {
        let start = Instant::now();
        let mut wheel = TimerWheel::new(start);
        for millis in [5000, 4999, 300_000] {
            wheel.insert(start + ms(millis), millis);
        }
        for millis in [4999, 5000, 300_000] {
            assert_eq!(wheel.next_deadline(), Some(start + ms(millis)));
            assert_eq!(drain_expired(&mut wheel, start + ms(millis)), [millis]);
        }
    }

    #[test]
    fn deadlines_round_up_to_next_tick() {
        let start = Instant::now();
        let mut wheel = TimerWheel::new(start);
        wheel.insert(start + Duration::from_micros(1001), 1);
        assert!(drain_expired(&mut wheel, start + Duration::from_micros(1999)).is_empty());
        assert_eq!(drain_expired(&mut wheel, start + ms(2)), [1]);
    }

    #[test]
    fn cancel_ignores_stale_key() {
        let start = Instant::now();
        let mut wheel = TimerWheel::new(start);
        let stale_key = wheel.insert(start + ms(1), 1);
        assert_eq!(wheel.cancel(stale_key), Some(1));
        let current_key = wheel.insert(start + ms(1), 2);
        assert_eq!(wheel.cancel(stale_key), None);
        assert_eq!(wheel.len(), 1);
        assert_eq!(wheel.cancel(current_key), Some(2));
    }

    #[test]
    fn distant_deadlines_do_not_fire_early() {
        let start = Instant::now();
        let mut wheel = TimerWheel::new(start);
        wheel.insert(start + Duration::from_secs(1 << 40), 1);
        wheel.insert(start + Duration::from_secs(86_400 * 365), 2);
        assert_eq!(
            drain_expired(&mut wheel, start + Duration::from_secs(86_400 * 365)),
            [2]
        );
        assert_eq!(wheel.len(), 1);
    }

    #[test]
    fn drained_wheel_releases_memory() {
        let start = Instant::now();
        let mut wheel = TimerWheel::new(start);
        for millis in 0..100_000 {
            // Multiplying by a prime shuffles the order of the deadlines.
            wheel.insert(start + ms(millis * 7919 % 100_000), millis);
        }
        assert_eq!(
            drain_expired(&mut wheel, start + ms(100_000)).len(),
            100_000
        );
        assert_eq!(wheel.entries.capacity(), 0);
    }

    #[derive(Debug, Clone)]
    enum Operation {
        Insert(u64),
        Cancel(proptest::sample::Index),
        Advance(u64),
    }

    fn arbitrary_operation() -> impl Strategy<Value = Operation> {
        let millis = prop_oneof![
            0..100u64,
            0..10_000u64,
            0..10_000_000u64,
            0..100_000_000_000u64
        ];
        prop_oneof![
            4 => millis.clone().prop_map(Operation::Insert),
            1 => any::<proptest::sample::Index>().prop_map(Operation::Cancel),
            2 => millis.prop_map(Operation::Advance),
        ]
    }

    proptest! {
        #[test]
        fn wheel_matches_sorted_map_model(operations in proptest::collection::vec(arbitrary_operation(), 1..200)) {
            let start = Instant::now();
            let mut now_millis = 0;
            let mut wheel = TimerWheel::new(start);
            let mut model: BTreeMap<(u64, u64), TimerKey> = BTreeMap::new();
            for (id, operation) in (0u64..).zip(operations) {
                match operation {
                    Operation::Insert(delay) => {
                        let key = wheel.insert(start + ms(now_millis + delay), id);
                        model.insert((now_millis + delay, id), key);
                    }
                    Operation::Cancel(index) if !model.is_empty() => {
                        let (&(millis, id), &key) = model.iter().nth(index.index(model.len())).unwrap();
                        prop_assert_eq!(wheel.cancel(key), Some(id));
                        prop_assert_eq!(wheel.cancel(key), None);
                        model.remove(&(millis, id));
                    }
                    Operation::Cancel(_) => {}
                    Operation::Advance(elapsed) => {
                        now_millis += elapsed;
                        let pending = model.split_off(&(now_millis + 1, 0));
                        let due = std::mem::replace(&mut model, pending);
                        let fired = drain_expired(&mut wheel, start + ms(now_millis));
                        let mut expected: Vec<_> = due.keys().copied().collect();
                        let mut actual: Vec<_> =
                            fired.iter().map(|id| *due.keys().find(|(_, due_id)| due_id == id).unwrap()).collect();
                        // Timers fire in tick order. The order within a tick is unspecified.
                        prop_assert!(actual.is_sorted_by_key(|(millis, _)| *millis));
                        actual.sort_unstable();
                        expected.sort_unstable();
                        prop_assert_eq!(actual, expected);
                    }
                }
                prop_assert_eq!(wheel.len(), model.len());
                match (wheel.next_deadline(), model.keys().next()) {
                    (Some(next), Some((earliest, _))) => prop_assert!(next <= start + ms(*earliest)),
                    (next, earliest) => prop_assert!(next.is_none() && earliest.is_none()),
                }
            }
        }
    }
}
