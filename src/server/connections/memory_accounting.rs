//! Memory accounting for data shared between clients, such as a response part that is sent to many
//! of them.
//!
//! A shared slice counts against the memory budget once, and only while at least one client holds a
//! [`UsageGuard`] for it. A slice that is merely cached is not counted.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// An immutable, shareable slice with memory accounting.
#[derive(Debug)]
pub(crate) struct AccountedSlice<T> {
    items: Box<[T]>,
    /// Size of the items plus any associated overhead, in bytes.
    accounted_bytes: usize,
    /// Number of live `UsageGuard`s. The slice counts against the budget while this is nonzero.
    guard_count: AtomicUsize,
    /// Total size of all in-use slices that share this counter, in bytes.
    in_use_bytes: Arc<AtomicUsize>,
}

/// One part of a large response, encoded once and shared by all clients that receive the response.
pub(crate) type SharedResponsePart = Arc<AccountedSlice<u8>>;

impl<T> AccountedSlice<T> {
    /// Wraps `items`. While the slice is in use, its size plus `overhead_bytes` is added to
    /// `in_use_bytes`.
    pub(super) fn new(
        items: Vec<T>,
        overhead_bytes: usize,
        in_use_bytes: &Arc<AtomicUsize>,
    ) -> Arc<Self> {
        let items = items.into_boxed_slice();
        Arc::new(Self {
            accounted_bytes: size_of_val(&*items) + overhead_bytes,
            items,
            guard_count: AtomicUsize::new(0),
            in_use_bytes: Arc::clone(in_use_bytes),
        })
    }
}

impl<T> Deref for AccountedSlice<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.items
    }
}

/// An RAII guard that marks a slice as in use by a client. The first guard adds the slice's size to
/// the shared total, and dropping the last guard subtracts it.
#[derive(Debug)]
pub(crate) struct UsageGuard<T>(Arc<AccountedSlice<T>>);

impl<T> UsageGuard<T> {
    pub(crate) fn new(slice: &Arc<AccountedSlice<T>>) -> Self {
        if slice.guard_count.fetch_add(1, Ordering::Relaxed) == 0 {
            slice
                .in_use_bytes
                .fetch_add(slice.accounted_bytes, Ordering::Relaxed);
        }
        Self(Arc::clone(slice))
    }
}

impl<T> Deref for UsageGuard<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0.items
    }
}

impl<T> Drop for UsageGuard<T> {
    fn drop(&mut self) {
        if self.0.guard_count.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0
                .in_use_bytes
                .fetch_sub(self.0.accounted_bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_slice_is_counted_once_while_in_use() {
        let in_use_bytes = Arc::default();
        let slice = AccountedSlice::new(vec![0u16; 100], 5, &in_use_bytes);
        let read_in_use_bytes = || in_use_bytes.load(Ordering::Relaxed);
        assert_eq!(read_in_use_bytes(), 0);
        let first_guard = UsageGuard::new(&slice);
        let second_guard = UsageGuard::new(&slice);
        // 100 items of 2 bytes each, plus 5 bytes of overhead.
        assert_eq!((read_in_use_bytes(), first_guard.len()), (205, 100));
        drop((first_guard, slice));
        assert_eq!(read_in_use_bytes(), 205);
        drop(second_guard);
        assert_eq!(read_in_use_bytes(), 0);
    }
}
