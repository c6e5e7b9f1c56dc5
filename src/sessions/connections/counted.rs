//! Memory accounting for data shared between clients, such as a response part that is sent to many of them.
//!
//! Shared data is charged to the memory budget once, and only while at least one client is waiting for it.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// An immutable, shareable slice with memory accounting.
#[derive(Debug)]
pub(crate) struct Counted<T> {
    items: Box<[T]>,
    /// Size of the items plus any associated overhead, in bytes.
    bytes: usize,
    uses: AtomicUsize,
    /// Total size of all in-use slices that share this counter, in bytes.
    total: Arc<AtomicUsize>,
}

/// A shared part of a response.
pub(crate) type Part = Arc<Counted<u8>>;

impl<T> Counted<T> {
    pub(super) fn new(items: Vec<T>, besides: usize, total: &Arc<AtomicUsize>) -> Arc<Self> {
        let items = items.into_boxed_slice();
        Arc::new(Self {
            bytes: size_of_val(&*items) + besides,
            items,
            uses: AtomicUsize::new(0),
            total: Arc::clone(total),
        })
    }
}

impl<T> Deref for Counted<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.items
    }
}

/// A guard that marks a slice as in use by a client. The slice is charged once, however many guards exist.
#[derive(Debug)]
pub(crate) struct InUse<T>(Arc<Counted<T>>);

impl<T> InUse<T> {
    pub(crate) fn new(counted: &Arc<Counted<T>>) -> Self {
        if counted.uses.fetch_add(1, Ordering::Relaxed) == 0 {
            counted.total.fetch_add(counted.bytes, Ordering::Relaxed);
        }
        Self(Arc::clone(counted))
    }
}

impl<T> Deref for InUse<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0.items
    }
}

impl<T> Drop for InUse<T> {
    fn drop(&mut self) {
        if self.0.uses.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0.total.fetch_sub(self.0.bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_memory_is_charged_once_while_in_use() {
        let total = Arc::default();
        let counted = Counted::new(vec![0u16; 100], 5, &total);
        let count = || total.load(Ordering::Relaxed);
        assert_eq!(count(), 0);
        let (one, other) = (InUse::new(&counted), InUse::new(&counted));
        assert_eq!((count(), one.len()), (205, 100));
        drop((one, counted));
        assert_eq!(count(), 205);
        drop(other);
        assert_eq!(count(), 0);
    }
}
