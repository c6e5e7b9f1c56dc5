//! A fair queue for received queries that cannot be processed immediately.
//!
//! A packet can contain hundreds of queries, whose filters and responses can be expensive. They are
//! rebroadcast immediately, but processed locally for only one [`TimeSlice`] per event loop
//! iteration, and the remainder wait here. Senders are served round-robin. On overflow, the sender
//! with the longest queue loses its newest query (longest queue drop), so a flood from one address
//! cannot starve other senders.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use crate::util::time_slice::TimeSlice;
use crate::util::wiped_buffer::WipedBuffer;

/// Memory that a queued query uses in addition to its content, in bytes. A sender's first query
/// allocates its queue.
const ENTRY_OVERHEAD_BYTES: usize = 192;
/// The capacity to which `sender_queues` shrinks after a flood from many senders.
const RETAINED_SENDER_CAPACITY: usize = 16;

/// A received query that waits to be processed.
#[derive(Debug)]
pub(in crate::cluster::serf) struct DeferredQuery {
    /// The address that the query arrived from, which may belong to a forwarding node.
    pub(in crate::cluster::serf) from: SocketAddr,
    /// The encoded query. Zeroized because it may contain an encryption key.
    pub(in crate::cluster::serf) message: WipedBuffer,
    pub(in crate::cluster::serf) deadline: Instant,
}

/// Deferred queries, grouped by sender.
#[derive(Debug)]
pub(in crate::cluster::serf) struct DeferredQueries {
    /// Each sender's queries, oldest first. The sender at the front is served next.
    sender_queues: VecDeque<(IpAddr, VecDeque<DeferredQuery>)>,
    queued_bytes: usize,
    queued_bytes_max: usize,
    /// The current time slice; `None` once it is used up.
    slice: Option<TimeSlice>,
}

impl DeferredQueries {
    pub(super) const fn new(queued_bytes_max: usize) -> Self {
        Self {
            sender_queues: VecDeque::new(),
            queued_bytes: 0,
            queued_bytes_max,
            slice: None,
        }
    }

    /// Starts a new time slice. Call this at the start of an event loop iteration, and on network
    /// input. While queries are deferred, only a new iteration starts a slice, because otherwise
    /// every packet of a flood would get a slice of its own.
    pub(in crate::cluster::serf) fn begin_slice(
        &mut self,
        slice: TimeSlice,
        is_new_iteration: bool,
    ) {
        if is_new_iteration || self.sender_queues.is_empty() {
            self.slice = Some(slice);
        }
    }

    /// Whether a query may be processed now. The first call after `begin_slice` starts the slice's
    /// clock.
    pub(in crate::cluster::serf) fn try_start_processing(&mut self) -> bool {
        self.slice = self.slice.map(TimeSlice::start_now);
        self.slice.is_some()
    }

    /// Records that a query was processed, and ends the time slice if it is used up.
    pub(in crate::cluster::serf) fn record_processed(&mut self) {
        if let Some(slice) = &mut self.slice
            && slice.tick().is_expired()
        {
            self.slice = None;
        }
    }

    /// Whether any queries are deferred.
    pub(in crate::cluster::serf) fn has_pending(&self) -> bool {
        !self.sender_queues.is_empty()
    }

    /// Queues a query that expires at `deadline`. On overflow, drops the newest queries of the
    /// longest queue.
    pub(in crate::cluster::serf) fn push(
        &mut self,
        from: SocketAddr,
        message: &[u8],
        deadline: Instant,
    ) {
        self.queued_bytes += ENTRY_OVERHEAD_BYTES + message.len();
        let message = WipedBuffer(message.to_vec());
        let query = DeferredQuery {
            from,
            message,
            deadline,
        };
        let sender_queue = self
            .sender_queues
            .iter_mut()
            .find(|(ip, _)| *ip == from.ip());
        match sender_queue {
            Some((_, queue)) => queue.push_back(query),
            None => self
                .sender_queues
                .push_back((from.ip(), VecDeque::from([query]))),
        }

        while self.queued_bytes > self.queued_bytes_max
            && let Some((_, longest_queue)) = self
                .sender_queues
                .iter_mut()
                .max_by_key(|(_, queue)| queue.len())
        {
            if let Some(dropped) = longest_queue.pop_back() {
                self.queued_bytes -= ENTRY_OVERHEAD_BYTES + dropped.message.len();
            }
            self.sender_queues.retain(|(_, queue)| !queue.is_empty());
        }
    }

    /// Returns the next unexpired query, unless the time slice is used up.
    pub(in crate::cluster::serf) fn pop(&mut self, now: Instant) -> Option<DeferredQuery> {
        while let Some(query) = self.pop_round_robin() {
            if now <= query.deadline {
                return Some(query);
            }
        }
        None
    }

    /// Removes the oldest query of the sender at the front, and moves that sender to the back.
    fn pop_round_robin(&mut self) -> Option<DeferredQuery> {
        if self.sender_queues.is_empty() || !self.try_start_processing() {
            return None;
        }
        let (from, mut queue) = self.sender_queues.pop_front()?;
        let query = queue.pop_front()?;
        self.queued_bytes -= ENTRY_OVERHEAD_BYTES + query.message.len();
        if queue.is_empty() {
            // Release the capacity that a flood from many senders has left allocated.
            self.sender_queues.shrink_to(RETAINED_SENDER_CAPACITY);
        } else {
            self.sender_queues.push_back((from, queue));
        }
        Some(query)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::util::time_slice::Clock;

    const QUEUED_BYTES_MAX: usize = 256 * 1024;

    fn sender_addr(last_octet: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, last_octet], 7946))
    }

    #[test]
    fn senders_are_served_round_robin_after_overflow() {
        let mut deferred = DeferredQueries::new(QUEUED_BYTES_MAX);
        let now = Instant::now();
        // Sender 1 floods the queue with 400 KB, and senders 2 and 3 then send one query each.
        for index in 0..200_u8 {
            deferred.push(sender_addr(1), &[index; 2000], now);
        }
        deferred.push(sender_addr(2), &[0; 2000], now);
        deferred.push(sender_addr(3), &[1; 2000], now);
        assert!(deferred.queued_bytes <= QUEUED_BYTES_MAX);
        let slice = Clock::Simulated.new_slice(Duration::from_secs(1));
        deferred.begin_slice(slice, true);
        let served_senders = [(); 5].map(|()| deferred.pop(now).unwrap().from);
        assert_eq!(served_senders, [1, 2, 3, 1, 1].map(sender_addr));
        while deferred.pop(now).is_some() {}
        assert_eq!(
            (deferred.queued_bytes, deferred.sender_queues.len()),
            (0, 0)
        );
    }

    #[test]
    fn deferred_query_waits_for_next_iteration() {
        let mut deferred = DeferredQueries::new(QUEUED_BYTES_MAX);
        let now = Instant::now();
        // On the simulated clock, this slice lasts for two queries.
        let slice = Clock::Simulated.new_slice(Duration::from_micros(4));
        deferred.begin_slice(slice, false);
        deferred.record_processed();
        assert!(deferred.try_start_processing());
        deferred.record_processed();
        assert!(!deferred.try_start_processing());
        deferred.push(sender_addr(1), b"a", now);
        // A second packet arrives in the same iteration.
        deferred.begin_slice(slice, false);
        assert!(deferred.pop(now).is_none() && deferred.has_pending());
        deferred.begin_slice(slice, true);
        assert!(deferred.pop(now).is_some() && !deferred.has_pending());
    }

    #[test]
    fn expired_query_is_skipped() {
        let mut deferred = DeferredQueries::new(QUEUED_BYTES_MAX);
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        deferred.push(sender_addr(1), b"expired", now);
        deferred.push(sender_addr(2), b"valid", later);
        deferred.begin_slice(Clock::Simulated.new_slice(Duration::from_secs(1)), true);
        assert_eq!(deferred.pop(later).unwrap().from, sender_addr(2));
        assert!(!deferred.has_pending());
    }
}
