//! A map keyed by node name that grows without latency spikes.
//!
//! A hash table with thousands of entries stalls the event loop for 1 to 2 ms whenever it grows, because it rehashes
//! every name. This map is a B-tree, which grows incrementally. To avoid a string comparison at every level of the
//! tree, it identifies a name by a 64-bit hash. The hash is keyed at random, so collisions cannot be constructed, and
//! their probability is negligible: about one in 10^11 for 20,000 names.

use std::hash::{BuildHasher, RandomState};

use crate::model::NodeName;
use crate::util::slab_map::SlabMap;

/// A map from node names to values, which stores only the hashes of the names and so cannot list them.
#[derive(Debug)]
pub(crate) struct NameMap<V> {
    values_by_hash: SlabMap<u64, V>,
    hasher: RandomState,
}

impl<V> Default for NameMap<V> {
    fn default() -> Self {
        Self {
            values_by_hash: SlabMap::new(),
            hasher: RandomState::new(),
        }
    }
}

impl<V> NameMap<V> {
    fn hash_name(&self, name: &NodeName) -> u64 {
        self.hasher.hash_one(&**name)
    }

    pub(crate) fn get(&self, name: &NodeName) -> Option<&V> {
        self.values_by_hash.get(&self.hash_name(name))
    }

    /// Inserts a value and returns the previous value, if any.
    pub(crate) fn insert(&mut self, name: &NodeName, value: V) -> Option<V> {
        self.values_by_hash.insert(self.hash_name(name), value)
    }

    pub(crate) fn remove(&mut self, name: &NodeName) -> Option<V> {
        self.values_by_hash.remove(&self.hash_name(name))
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.values_by_hash.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insert_replaces_and_remove_deletes_value() {
        let mut map = NameMap::default();
        let name = |number: usize| NodeName::from(&*number.to_string());
        for number in 0..1000 {
            assert_eq!(map.insert(&name(number), 0), None);
            assert_eq!(map.insert(&name(number), number), Some(0));
        }
        for number in 0..1000 {
            assert_eq!(map.get(&name(number)), Some(&number));
            assert_eq!(map.remove(&name(number)), Some(number));
            assert_eq!(map.get(&name(number)), None);
        }
        assert!(map.is_empty());
    }
}
