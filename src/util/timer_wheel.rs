//! A hierarchical timer wheel with O(1) insertion, cancellation and expiry.
//!
//! Time is measured in 1 ms ticks since the wheel's start. Each level has 64 slots, and a slot at level `n` spans 64^n ticks. A
//! timer is stored at the level of the most significant base-64 digit in which its tick differs from the current tick, and
//! cascades to lower levels as its deadline approaches. A timer's slot can therefore always be derived from those two ticks.
//!
//! Deadlines are rounded up to the next tick. Timers fire in tick order, and never early or twice.
//!
//! Invariant: all timers at a level belong to that level's current rotation and lie at or after its current slot. Only level 0
//! uses its current slot, for timers that are due. The first occupied slot of the lowest occupied level is therefore the next to
//! expire.

use std::time::{Duration, Instant};

use slab::Slab;

const SLOT_BITS: u32 = 6;
const SLOTS: usize = 1 << SLOT_BITS;
/// Enough levels to cover every `u64` tick.
const LEVELS: usize = u64::BITS.div_ceil(SLOT_BITS) as usize;
/// An empty wheel frees its memory if its capacity exceeds this many timers.
const KEPT_ENTRIES_MAX: usize = 1024;
/// Maximum number of timers in a slot that are scanned to find the exact next deadline.
const COMPARED_MAX: usize = 16;

/// Identifies a timer. The key of an expired or canceled timer never matches a later timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimerKey {
    index: usize,
    generation: u32,
}

#[derive(Debug)]
struct Entry<T> {
    generation: u32,
    tick: u64,
    /// Index of this entry within its slot.
    at: usize,
    value: T,
}

/// A hierarchical timer wheel.
#[derive(Debug)]
pub struct TimerWheel<T> {
    start: Instant,
    /// The current tick. No timer has an earlier tick.
    tick: u64,
    entries: Slab<Entry<T>>,
    /// Entry indices for each slot, ordered by level. Grows on demand up to the highest slot used.
    slots: Vec<Vec<usize>>,
    /// Bitmap of the occupied slots at each level.
    occupied: [u64; LEVELS],
    generation: u32,
}

impl<T> TimerWheel<T> {
    /// Creates an empty wheel with tick 0 at `start`.
    pub const fn new(start: Instant) -> Self {
        Self {
            start,
            tick: 0,
            entries: Slab::new(),
            slots: Vec::new(),
            occupied: [0; LEVELS],
            generation: 0,
        }
    }

    /// Number of timers.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no timers.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Sets a timer.
    pub fn insert(&mut self, deadline: Instant, value: T) -> TimerKey {
        let elapsed = deadline.saturating_duration_since(self.start);
        let tick = elapsed.as_nanos().div_ceil(1_000_000) as u64;
        self.generation = self.generation.wrapping_add(1);
        let generation = self.generation;
        let index = self.entries.insert(Entry {
            generation,
            tick: tick.max(self.tick),
            at: 0,
            value,
        });
        self.link(index);
        TimerKey { index, generation }
    }

    /// Cancels a timer and returns its value, or `None` if the timer has already fired or been canceled.
    pub fn cancel(&mut self, key: TimerKey) -> Option<T> {
        let entry = self.entries.get(key.index)?;
        let is_set = entry.generation == key.generation;
        is_set.then(|| self.unlink(key.index))
    }

    /// Removes and returns the next timer that is due at `now`. Call this until it returns `None`.
    pub fn pop_expired(&mut self, now: Instant) -> Option<T> {
        let now = now.saturating_duration_since(self.start).as_millis() as u64;
        while let Some((slot, first)) = self.next_slot().filter(|(_, first)| *first <= now) {
            self.tick = first;
            if slot < SLOTS {
                let index = *self.slots[slot].last()?;
                return Some(self.unlink(index));
            }
            self.occupied[slot / SLOTS] &= !(1 << (slot % SLOTS));
            for index in std::mem::take(&mut self.slots[slot]) {
                self.link(index);
            }
        }
        self.tick = self.tick.max(now);
        None
    }

    /// Returns a lower bound on the next deadline.
    ///
    /// The result is exact unless the next timer is in a crowded slot, in which case it may be the time at which that slot
    /// cascades.
    pub fn next_deadline(&self) -> Option<Instant> {
        let (slot, first) = self.next_slot()?;
        let timers = &self.slots[slot];
        let mut tick = first;
        if timers.len() <= COMPARED_MAX {
            tick = timers.iter().map(|index| self.entries[*index].tick).min()?;
        }
        self.start.checked_add(Duration::from_millis(tick))
    }

    /// Returns the index of the first occupied slot and the tick at which that slot starts.
    fn next_slot(&self) -> Option<(usize, u64)> {
        let level = self.occupied.iter().position(|slots| *slots != 0)?;
        let slot = self.occupied[level].trailing_zeros() as usize;
        let shift = SLOT_BITS * level as u32;
        let turn = self.tick >> shift & !(SLOTS as u64 - 1);
        Some((level * SLOTS + slot, (turn | slot as u64) << shift))
    }

    /// Returns the index of the slot for a timer that expires at `tick`.
    const fn slot_of(&self, tick: u64) -> usize {
        let level = (tick ^ self.tick | 1).ilog2() / SLOT_BITS;
        level as usize * SLOTS + (tick >> (level * SLOT_BITS)) as usize % SLOTS
    }

    /// Adds an entry to its slot.
    fn link(&mut self, index: usize) {
        let slot = self.slot_of(self.entries[index].tick);
        if slot >= self.slots.len() {
            self.slots.resize_with(slot + 1, Vec::new);
        }
        self.occupied[slot / SLOTS] |= 1 << (slot % SLOTS);
        self.entries[index].at = self.slots[slot].len();
        self.slots[slot].push(index);
    }

    /// Removes an entry, moving the slot's last entry into its position.
    fn unlink(&mut self, index: usize) -> T {
        let Entry {
            tick, at, value, ..
        } = self.entries.remove(index);
        let slot = self.slot_of(tick);
        self.slots[slot].swap_remove(at);
        if let Some(moved) = self.slots[slot].get(at) {
            self.entries[*moved].at = at;
        }
        if self.slots[slot].is_empty() {
            self.occupied[slot / SLOTS] &= !(1 << (slot % SLOTS));
        }
        if self.entries.is_empty() && self.entries.capacity() > KEPT_ENTRIES_MAX {
            // Keys remain unique because the generation counter is not reset.
            (self.entries, self.slots) = (Slab::new(), Vec::new());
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

    fn fire(wheel: &mut TimerWheel<u64>, now: Instant) -> Vec<u64> {
        std::iter::from_fn(|| wheel.pop_expired(now)).collect()
    }

    #[test]
    fn timers_fire_in_order_and_never_early() {
        let start = Instant::now();
        let mut wheel = TimerWheel::new(start);
        for at in [70, 5, 5000, 64, 63, 4096, 0] {
            wheel.insert(start + ms(at), at);
        }
        assert_eq!(fire(&mut wheel, start), [0]);
        assert_eq!(fire(&mut wheel, start + ms(62)), [5]);
        assert_eq!(fire(&mut wheel, start + ms(64)), [63, 64]);
        assert!(fire(&mut wheel, start + ms(10)).is_empty());
        assert_eq!(fire(&mut wheel, start + ms(100_000)), [70, 4096, 5000]);
        assert!(wheel.is_empty() && wheel.next_deadline().is_none());
    }

    #[test]
    fn next_deadline_is_exact_for_sparse_slots() {
        let start = Instant::now();
        let mut wheel = TimerWheel::new(start);
        for at in [5000, 4999, 300_000] {
            wheel.insert(start + ms(at), at);
        }
        for at in [4999, 5000, 300_000] {
            assert_eq!(wheel.next_deadline(), Some(start + ms(at)));
            assert_eq!(fire(&mut wheel, start + ms(at)), [at]);
        }
    }

    #[test]
    fn deadlines_round_up_to_next_tick() {
        let start = Instant::now();
        let mut wheel = TimerWheel::new(start);
        wheel.insert(start + Duration::from_micros(1001), 1);
        assert!(fire(&mut wheel, start + Duration::from_micros(1999)).is_empty());
        assert_eq!(fire(&mut wheel, start + ms(2)), [1]);
    }

    #[test]
    fn a_stale_key_cancels_nothing() {
        let start = Instant::now();
        let mut wheel = TimerWheel::new(start);
        let old = wheel.insert(start + ms(1), 1);
        assert_eq!(wheel.cancel(old), Some(1));
        let new = wheel.insert(start + ms(1), 2);
        assert_eq!(wheel.cancel(old), None);
        assert_eq!(wheel.len(), 1);
        assert_eq!(wheel.cancel(new), Some(2));
    }

    #[test]
    fn far_deadlines_are_kept() {
        let start = Instant::now();
        let mut wheel = TimerWheel::new(start);
        wheel.insert(start + Duration::from_secs(1 << 40), 1);
        wheel.insert(start + Duration::from_secs(86_400 * 365), 2);
        assert_eq!(
            fire(&mut wheel, start + Duration::from_secs(86_400 * 365)),
            [2]
        );
        assert_eq!(wheel.len(), 1);
    }

    #[test]
    fn drained_wheel_releases_memory() {
        let start = Instant::now();
        let mut wheel = TimerWheel::new(start);
        for at in 0..100_000 {
            wheel.insert(start + ms(at * 7919 % 100_000), at);
        }
        assert_eq!(fire(&mut wheel, start + ms(100_000)).len(), 100_000);
        assert_eq!(wheel.entries.capacity(), 0);
    }

    #[derive(Debug, Clone)]
    enum Step {
        Insert(u64),
        Cancel(proptest::sample::Index),
        Advance(u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        let span = prop_oneof![
            0..100u64,
            0..10_000u64,
            0..10_000_000u64,
            0..100_000_000_000u64
        ];
        prop_oneof![
            4 => span.clone().prop_map(Step::Insert),
            1 => any::<proptest::sample::Index>().prop_map(Step::Cancel),
            2 => span.prop_map(Step::Advance),
        ]
    }

    proptest! {
        #[test]
        fn behaves_as_a_sorted_list(steps in proptest::collection::vec(step(), 1..200)) {
            let start = Instant::now();
            let mut now = 0;
            let mut wheel = TimerWheel::new(start);
            let mut model: BTreeMap<(u64, u64), TimerKey> = BTreeMap::new();
            for (number, step) in (0u64..).zip(steps) {
                match step {
                    Step::Insert(after) => {
                        let key = wheel.insert(start + ms(now + after), number);
                        model.insert((now + after, number), key);
                    }
                    Step::Cancel(which) if !model.is_empty() => {
                        let (&(at, id), &key) = model.iter().nth(which.index(model.len())).unwrap();
                        prop_assert_eq!(wheel.cancel(key), Some(id));
                        prop_assert_eq!(wheel.cancel(key), None);
                        model.remove(&(at, id));
                    }
                    Step::Cancel(_) => {}
                    Step::Advance(by) => {
                        now += by;
                        let later = model.split_off(&(now + 1, 0));
                        let due = std::mem::replace(&mut model, later);
                        let fired = fire(&mut wheel, start + ms(now));
                        let mut want: Vec<_> = due.keys().copied().collect();
                        let mut got: Vec<_> =
                            fired.iter().map(|id| *due.keys().find(|(_, want)| want == id).unwrap()).collect();
                        // Timers fire in tick order. The order within a tick is unspecified.
                        prop_assert!(got.is_sorted_by_key(|(at, _)| *at));
                        got.sort_unstable();
                        want.sort_unstable();
                        prop_assert_eq!(got, want);
                    }
                }
                prop_assert_eq!(wheel.len(), model.len());
                match (wheel.next_deadline(), model.keys().next()) {
                    (Some(next), Some((first, _))) => prop_assert!(next <= start + ms(*first)),
                    (next, first) => prop_assert!(next.is_none() && first.is_none()),
                }
            }
        }
    }
}
