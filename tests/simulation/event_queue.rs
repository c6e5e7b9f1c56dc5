//! The simulator's event queue, ordered by time. Simultaneous events keep their insertion order, which makes
//! simulations deterministic.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::time::Instant;

struct Entry<T> {
    at: Instant,
    /// The insertion order, which breaks ties between simultaneous events.
    seq: u64,
    event: T,
}

impl<T> PartialEq for Entry<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<T> Eq for Entry<T> {}

impl<T> PartialOrd for Entry<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> Ord for Entry<T> {
    /// Orders earlier entries as greater, because `BinaryHeap` is a max-heap.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.seq).cmp(&(self.at, self.seq))
    }
}

/// A priority queue of future events.
pub(crate) struct EventQueue<T> {
    entries: BinaryHeap<Entry<T>>,
    next_seq: u64,
}

impl<T> EventQueue<T> {
    pub(crate) const fn new() -> Self {
        Self {
            entries: BinaryHeap::new(),
            next_seq: 0,
        }
    }

    /// Queues `event` for time `at`, after any events that are already queued for the same time.
    pub(crate) fn schedule(&mut self, at: Instant, event: T) {
        let seq = self.next_seq;
        self.next_seq += 1;
        self.entries.push(Entry { at, seq, event });
    }

    /// The time of the next event.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.entries.peek().map(|entry| entry.at)
    }

    /// Removes the next event if it is due by `deadline`.
    pub(crate) fn pop_due(&mut self, deadline: Instant) -> Option<T> {
        self.next_deadline().filter(|at| *at <= deadline)?;
        self.entries.pop().map(|entry| entry.event)
    }
}
