//! An ordered map with little generated code.
//!
//! A `BTreeMap` is instantiated anew for every pair of key and value types, at about 8 KB of code each. [`SlabMap`]
//! keeps its values in a slab, and a B-tree maps each key to the value's slot. All maps with the same key type
//! therefore share one copy of the B-tree code. Operations have the same complexity as those of a `BTreeMap`,
//! amortized.
//!
//! Invariants:
//! - Every slot is either occupied and listed once in the B-tree, or vacant and listed once in the free list.
//! - Unless the slab is small, at least a quarter of its slots are occupied, so the memory of a burst is released.

use std::borrow::Borrow;
use std::collections::{BTreeMap, btree_map};
use std::fmt;
use std::ops::{Bound, RangeBounds};

/// A slab with at most this many slots is never compacted, so that a small map does not allocate in the steady state.
const UNCOMPACTED_SLOTS_MAX: usize = 16;

/// A larger slab is compacted once it has more than this many slots per entry.
const SLOTS_PER_ENTRY_MAX: usize = 4;

/// A map that is ordered by key. Methods behave like the `BTreeMap` methods of the same name.
#[derive(Clone)]
pub struct SlabMap<K, V> {
    index: SlotIndex<K>,
    /// The values, indexed by slot. A vacant slot is `None`.
    slab: Vec<Option<V>>,
}

impl<K, V> SlabMap<K, V> {
    /// Creates an empty map, without allocating.
    pub const fn new() -> Self {
        Self {
            index: SlotIndex {
                slots: BTreeMap::new(),
                free_list: Vec::new(),
            },
            slab: Vec::new(),
        }
    }

    /// Number of entries.
    pub fn len(&self) -> usize {
        self.index.slots.len()
    }

    /// Whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.index.slots.is_empty()
    }

    /// Iterates over the entries in key order.
    pub fn iter(&self) -> Entries<'_, btree_map::Iter<'_, K, usize>, V> {
        Entries {
            slots: self.index.slots.iter(),
            slab: &self.slab,
        }
    }

    /// Iterates over the keys in order.
    pub fn keys(&self) -> btree_map::Keys<'_, K, usize> {
        self.index.slots.keys()
    }

    /// Iterates over the values in key order.
    pub fn values(&self) -> impl ExactSizeIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// Iterates mutably over the entries in key order. This allocates a reference for each slot.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        let mut values: Vec<Option<&mut V>> = self.slab.iter_mut().map(Option::as_mut).collect();
        let entries = self.index.slots.iter();
        entries.filter_map(move |(key, slot)| Some((key, values[*slot].take()?)))
    }

    /// Iterates mutably over the values, without allocating. The order is deterministic, but is not the key order.
    pub fn unordered_values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.slab.iter_mut().flatten()
    }

    /// Consumes the map, and iterates over its entries in key order.
    pub fn into_entries(self) -> impl Iterator<Item = (K, V)> {
        let Self { index, mut slab } = self;
        let entries = index.slots.into_iter();
        entries.filter_map(move |(key, slot)| Some((key, slab[slot].take()?)))
    }
}

impl<K: Ord, V> SlabMap<K, V> {
    /// Whether the map has a value for `key`.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.index.find(key).is_some()
    }

    /// Returns the value for `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.slab.get(self.index.find(key)?)?.as_ref()
    }

    /// Returns the value for `key` mutably.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.slab.get_mut(self.index.find(key)?)?.as_mut()
    }

    /// Iterates in key order over the entries whose keys are in `range`.
    pub fn range(
        &self,
        range: impl RangeBounds<K>,
    ) -> Entries<'_, btree_map::Range<'_, K, usize>, V> {
        let slots = self.index.range(range.start_bound(), range.end_bound());
        Entries {
            slots,
            slab: &self.slab,
        }
    }

    /// Inserts a value, and returns the previous value for `key`.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.find_or_assign_slot(key).replace(value)
    }

    /// Returns the value for `key`, which is first inserted if it is missing.
    pub fn get_or_insert_with(&mut self, key: K, new_value: impl FnOnce() -> V) -> &mut V {
        self.find_or_assign_slot(key).get_or_insert_with(new_value)
    }

    /// Returns the value for `key`. A missing value is first inserted as the default.
    pub fn get_or_insert_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        self.get_or_insert_with(key, V::default)
    }

    /// Removes and returns the value for `key`.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let slot = self.index.remove(key)?;
        let value = self.slab[slot].take();
        if self.slab.len() > UNCOMPACTED_SLOTS_MAX.max(SLOTS_PER_ENTRY_MAX * self.len()) {
            self.compact();
        }
        value
    }

    /// Returns the lowest key.
    pub fn first_key(&self) -> Option<&K> {
        self.index.slots.first_key_value().map(|(key, _)| key)
    }

    /// Removes and returns the entry with the lowest key.
    pub fn pop_first(&mut self) -> Option<(K, V)>
    where
        K: Clone,
    {
        let key = self.first_key()?.clone();
        self.remove(&key).map(|value| (key, value))
    }

    /// Removes the entries that match `predicate`, and returns them in key order.
    pub fn remove_where(&mut self, mut predicate: impl FnMut(&K, &V) -> bool) -> Vec<(K, V)>
    where
        K: Clone,
    {
        let mut matching_keys = Vec::new();
        for (key, value) in self.iter() {
            if predicate(key, value) {
                matching_keys.push(key.clone());
            }
        }
        let mut removed = Vec::with_capacity(matching_keys.len());
        for key in matching_keys {
            if let Some(value) = self.remove(&key) {
                removed.push((key, value));
            }
        }
        removed
    }

    /// Returns the slot for `key`. If the key is new, the slot is vacant and the caller must fill it.
    fn find_or_assign_slot(&mut self, key: K) -> &mut Option<V> {
        let slot = self.index.find_or_assign(key);
        if slot == self.slab.len() {
            self.slab.push(None);
        }
        &mut self.slab[slot]
    }

    /// Moves the values into a new slab without vacant slots.
    #[cold]
    fn compact(&mut self) {
        let old_slots = self.index.renumber();
        self.slab = old_slots
            .iter()
            .map(|slot| self.slab[*slot].take())
            .collect();
    }
}

impl<K, V> Default for SlabMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord, V> Extend<(K, V)> for SlabMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SlabMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SlabMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for SlabMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SlabMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// An iterator over the entries of a [`SlabMap`]. `I` yields the keys and their slots.
pub struct Entries<'a, I, V> {
    slots: I,
    slab: &'a [Option<V>],
}

impl<'a, K: 'a, V, I: Iterator<Item = (&'a K, &'a usize)>> Iterator for Entries<'a, I, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, slot) = self.slots.next()?;
        Some((key, self.slab.get(*slot)?.as_ref()?))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.slots.size_hint()
    }
}

impl<'a, K: 'a, V, I: DoubleEndedIterator<Item = (&'a K, &'a usize)>> DoubleEndedIterator
    for Entries<'a, I, V>
{
    fn next_back(&mut self) -> Option<Self::Item> {
        let (key, slot) = self.slots.next_back()?;
        Some((key, self.slab.get(*slot)?.as_ref()?))
    }
}

impl<'a, K, V> ExactSizeIterator for Entries<'a, btree_map::Iter<'a, K, usize>, V> {}

// A derived implementation would require `V: Clone`.
impl<I: Clone, V> Clone for Entries<'_, I, V> {
    fn clone(&self) -> Self {
        Self {
            slots: self.slots.clone(),
            slab: self.slab,
        }
    }
}

/// The part of a map that does not depend on the value type. Its methods are never inlined, so that maps share their
/// code.
#[derive(Clone)]
struct SlotIndex<K> {
    slots: BTreeMap<K, usize>,
    /// The vacant slots, which are reused before the slab grows.
    free_list: Vec<usize>,
}

impl<K: Ord> SlotIndex<K> {
    #[inline(never)]
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> Option<usize>
    where
        K: Borrow<Q>,
    {
        self.slots.get(key).copied()
    }

    #[inline(never)]
    fn range(&self, start: Bound<&K>, end: Bound<&K>) -> btree_map::Range<'_, K, usize> {
        self.slots.range::<K, _>((start, end))
    }

    /// Returns the slot of `key`. A new key gets a vacant slot or, if there is none, the slot past the end of the slab.
    #[inline(never)]
    fn find_or_assign(&mut self, key: K) -> usize {
        let occupied_count = self.slots.len();
        let entry = self.slots.entry(key);
        *entry.or_insert_with(|| self.free_list.pop().unwrap_or(occupied_count))
    }

    /// Removes `key`, and returns its slot, which becomes vacant.
    #[inline(never)]
    fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<usize>
    where
        K: Borrow<Q>,
    {
        let slot = self.slots.remove(key)?;
        self.free_list.push(slot);
        Some(slot)
    }

    /// Assigns consecutive slots in key order, and returns the previous slots in the same order.
    #[inline(never)]
    fn renumber(&mut self) -> Vec<usize> {
        self.free_list = Vec::new();
        let slots = self.slots.values_mut().enumerate();
        slots
            .map(|(new_slot, slot)| std::mem::replace(slot, new_slot))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn operations_match_btree_map_and_slab_stays_compact(
            operations in proptest::collection::vec((0u8..100, any::<u8>(), any::<u8>()), 0..300),
        ) {
            let (mut map, mut model) = (SlabMap::new(), BTreeMap::new());
            for (percentile, key, value) in operations {
                // The width of each range is the operation's probability in percent.
                match percentile {
                    0..40 => prop_assert_eq!(map.insert(key, value), model.insert(key, value)),
                    40..60 => prop_assert_eq!(map.get_or_insert_with(key, || value), model.entry(key).or_insert(value)),
                    60..80 => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                    80..90 => prop_assert_eq!(map.pop_first(), model.pop_first()),
                    90..98 => prop_assert!(map.iter_mut().eq(&mut model)),
                    _ => {
                        let expected: Vec<_> = model.extract_if(.., |_, stored| *stored < value).collect();
                        prop_assert_eq!(map.remove_where(|_, stored| *stored < value), expected);
                    }
                }
                prop_assert_eq!(map.get(&value), model.get(&value));
                prop_assert_eq!(map.range(..=key).next_back(), model.range(..=key).next_back());
                prop_assert_eq!(map.unordered_values_mut().count(), model.len());
                prop_assert_eq!(map.slab.len(), map.len() + map.index.free_list.len());
                prop_assert!(map.slab.len() <= UNCOMPACTED_SLOTS_MAX.max(SLOTS_PER_ENTRY_MAX * map.len()));
            }
            prop_assert!(map.iter().eq(&model));
            prop_assert!(map.into_entries().eq(model));
        }
    }
}
