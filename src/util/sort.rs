//! Sorting with little generated code, for callers that are not performance-critical.
//!
//! The standard library's sort is instantiated anew for every element type and comparator, at 4 to 8 KB of code each.
//! These functions share one instance: they sort indices through a dynamic comparator, and then permute the elements.
//! That costs an allocation and an indirect call per comparison, so hot paths use the slice methods instead.

use std::cmp::Ordering;

/// Sorts stably by a comparator, like [`slice::sort_by`].
pub(crate) fn by<T>(items: &mut [T], mut compare: impl FnMut(&T, &T) -> Ordering) {
    if items.len() < 2 {
        return;
    }
    let permutation = sorted_indices(items.len(), &mut |left, right| {
        compare(&items[left], &items[right])
    });
    permute(items, permutation);
}

/// Sorts stably by a key, like [`slice::sort_by_key`].
pub(crate) fn by_key<T, K: Ord>(items: &mut [T], mut key_of: impl FnMut(&T) -> K) {
    by(items, |left, right| key_of(left).cmp(&key_of(right)));
}

/// Sorts stably by a key that is computed once for each element, in order, like [`slice::sort_by_cached_key`].
pub fn by_cached_key<T, K: Ord>(items: &mut [T], key_of: impl FnMut(&T) -> K) {
    let keys: Vec<K> = items.iter().map(key_of).collect();
    permute(
        items,
        sorted_indices(keys.len(), &mut |left, right| keys[left].cmp(&keys[right])),
    );
}

/// Collects into a `BTreeMap` or `BTreeSet` by insertion. [`Iterator::collect`] would instantiate a sort for every
/// caller.
pub fn collect<T, C: Default + Extend<T>>(items: impl IntoIterator<Item = T>) -> C {
    let mut collection = C::default();
    collection.extend(items);
    collection
}

/// Reorders `items` according to the result of [`sorted_indices`].
fn permute<T>(items: &mut [T], mut permutation: Vec<usize>) {
    // Apply the permutation in place, one cycle at a time. `permutation[i]` is the index of the element that belongs
    // at `i`, and is set to `i` once that element is in place.
    for start in 0..items.len() {
        let mut index = start;
        while permutation[index] != start {
            let source_index = std::mem::replace(&mut permutation[index], index);
            items.swap(index, source_index);
            index = source_index;
        }
        permutation[index] = index;
    }
}

/// Returns the indices `0..len` in sorted order. Never inlined, so that the binary holds a single copy of the sort.
#[inline(never)]
fn sorted_indices(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indices: Vec<usize> = (0..len).collect();
    indices.sort_by(|left, right| compare(*left, *right));
    indices
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
            #[test]
            fn sorts_by_key_match_std_stable_sort(mut items in proptest::collection::vec((0u8..8, any::<u8>()), 0..100)) {
                // The keys repeat, and the second field reveals whether equal keys keep their order.
    let mut expected = items.clone();
                expected.sort_by_key(|&(key, _)| key);
                let mut sorted_by_cached_key = items.clone();
                super::by_cached_key(&mut sorted_by_cached_key, |&(key, _)| key);
                prop_assert_eq!(&sorted_by_cached_key, &expected);
                super::by_key(&mut items, |&(key, _)| key);
                prop_assert_eq!(items, expected);
            }
        }
}
