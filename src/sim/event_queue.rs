//! The simulator's event queue, ordered by time. Simultaneous events keep their insertion order,
//! which makes simulations deterministic.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::time::Instant;

/// An event and its place in the queue. Comparisons ignore the event itself.
struct QueueEntry<T> {
    due_at: Instant,
    /// The insertion order, which breaks ties between simultaneous events.
    seq: u64,
    event: T,
}

impl<T> PartialEq for QueueEntry<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<T> Eq for QueueEntry<T> {}

impl<T> PartialOrd for QueueEntry<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> Ord for QueueEntry<T> {
    /// Orders earlier entries as greater, because `BinaryHeap` is a max-heap.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.due_at, other.seq).cmp(&(self.due_at, self.seq))
    }
}

/// A priority queue of future events, earliest first. Events cannot be canceled, so the caller must
/// ignore those that have become obsolete.
pub(crate) struct EventQueue<T> {
    entries: BinaryHeap<QueueEntry<T>>,
    next_seq: u64,
}

impl<T> EventQueue<T> {
    pub(crate) const fn new() -> Self {
        Self {
            entries: BinaryHeap::new(),
            next_seq: 0,
        }
    }

    /// Queues `event` for time `due_at`, after any events that are already queued for the same
    /// time.
    pub(crate) fn schedule(&mut self, due_at: Instant, event: T) {
        let seq = self.next_seq;
        self.next_seq += 1;
        self.entries.push(QueueEntry { due_at, seq, event });
    }

    /// The time of the next event, or `None` if the queue is empty.
    pub(crate) fn next_due_at(&self) -> Option<Instant> {
        self.entries.peek().map(|entry| entry.due_at)
    }

    /// The next event.
    pub(crate) fn peek(&self) -> Option<&T> {
        self.entries.peek().map(|entry| &entry.event)
    }

    /// Removes the next event if it is due by `deadline`.
    pub(crate) fn pop_due(&mut self, deadline: Instant) -> Option<T> {
        if self.next_due_at()? > deadline {
            return None;
        }
        self.entries.pop().map(|entry| entry.event)
    }
}
