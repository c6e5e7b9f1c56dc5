//! The buffer between a node and the consumer of its events.
//!
//! The buffer is bounded in bytes, and drops its oldest entries on overflow, so the consumer reads one loss report and
//! then an unbroken run of the newest events. User events and queries have a lane each, so that a flood of one kind
//! does not displace the other. Sequence numbers restore the order of arrival across the lanes.

use std::collections::VecDeque;
use std::task::{Poll, Waker};
use std::time::Instant;

use super::Lost;
use crate::model::{QueryEvent, UserEvent};
use crate::util::queue::pop_and_shrink;

/// The memory of an entry besides its name and payload: its slot in a half-full ring buffer, and two allocations.
const ENTRY_OVERHEAD_BYTES: usize = 2 * size_of::<(u64, Entry)>() + 32;

pub(super) enum Entry {
    User(UserEvent),
    Query(QueryEvent),
    Lost(Lost),
}

impl Entry {
    fn memory_bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES
            + match self {
                Self::User(event) => event.name.len() + event.payload.len(),
                Self::Query(query) => query.name.len() + query.payload.len(),
                Self::Lost(_) => 0,
            }
    }
}

#[derive(Default)]
struct Lane {
    entries: VecDeque<(u64, Entry)>,
    bytes: usize,
}

impl Lane {
    fn next_seq(&self) -> u64 {
        self.entries.front().map_or(u64::MAX, |(seq, _)| *seq)
    }

    fn pop(&mut self) -> Option<Entry> {
        let (_, entry) = pop_and_shrink(&mut self.entries)?;
        self.bytes -= entry.memory_bytes();
        Some(entry)
    }
}

#[derive(Default)]
pub(super) struct EventQueue {
    /// User events, and the loss reports that belong between them.
    user_events: Lane,
    queries: Lane,
    lane_bytes_max: usize,
    last_seq: u64,
    /// Number of events that were dropped and have not been reported yet.
    dropped_count: u64,
    /// Wakes the consumer, if it is waiting.
    waker: Option<Waker>,
    is_consumer_detached: bool,
    is_closed: bool,
}

impl EventQueue {
    pub(super) fn new(lane_bytes_max: usize) -> Self {
        Self {
            lane_bytes_max,
            ..Self::default()
        }
    }

    /// Appends an entry, and drops the oldest ones of its lane if they do not fit.
    pub(super) fn push(&mut self, now: Instant, entry: Entry) {
        if self.is_consumer_detached {
            return;
        }
        let lane = match entry {
            Entry::Query(_) => &mut self.queries,
            Entry::User(_) | Entry::Lost(_) => &mut self.user_events,
        };
        lane.bytes += entry.memory_bytes();
        while lane.bytes > self.lane_bytes_max
            && let Some(oldest) = lane.pop()
        {
            let count = match oldest {
                Entry::User(_) => 1,
                // An expired query could not have been answered anymore.
                Entry::Query(query) => u64::from(query.deadline > now),
                Entry::Lost(lost) => lost.count,
            };
            self.dropped_count = self.dropped_count.saturating_add(count);
        }
        self.last_seq += 1;
        lane.entries.push_back((self.last_seq, entry));
    }

    pub(super) fn pop(&mut self) -> Option<Entry> {
        if self.dropped_count > 0 {
            return Some(Entry::Lost(Lost {
                count: std::mem::take(&mut self.dropped_count),
                sender: None,
            }));
        }
        if self.queries.next_seq() < self.user_events.next_seq() {
            self.queries.pop()
        } else {
            self.user_events.pop()
        }
    }

    /// Returns the next entry, or `None` if the queue is closed and empty. Otherwise stores `waker`.
    pub(super) fn poll_pop(&mut self, waker: &Waker) -> Poll<Option<Entry>> {
        let entry = self.pop();
        if entry.is_some() || self.is_closed {
            return Poll::Ready(entry);
        }
        self.waker = Some(waker.clone());
        Poll::Pending
    }

    /// Returns the waker of a waiting consumer, to be called after the queue has been unlocked.
    pub(super) const fn take_waker(&mut self) -> Option<Waker> {
        self.waker.take()
    }

    /// Removes the unread loss reports and user events, and returns the total count and the events.
    pub(super) fn take_user_events(&mut self) -> (u64, Vec<UserEvent>) {
        let mut events = Vec::new();
        while let Some(entry) = self.user_events.pop() {
            match entry {
                Entry::User(event) => events.push(event),
                Entry::Lost(lost) => {
                    self.dropped_count = self.dropped_count.saturating_add(lost.count);
                }
                Entry::Query(_) => {}
            }
        }
        (std::mem::take(&mut self.dropped_count), events)
    }

    pub(super) const fn has_consumer(&self) -> bool {
        !self.is_consumer_detached
    }

    /// Discards the buffered entries and all later ones.
    pub(super) fn detach_consumer(&mut self) {
        *self = Self {
            is_consumer_detached: true,
            ..Self::default()
        };
    }

    /// Ends the stream after the buffered entries.
    pub(super) const fn close(&mut self) {
        self.is_closed = true;
    }
}
