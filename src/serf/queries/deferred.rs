//! A fair queue for received queries that cannot be processed immediately.
//!
//! A packet can contain hundreds of queries, whose filters and responses can be expensive. They are rebroadcast
//! immediately, but processed locally for only one [`TimeSlice`] per event loop iteration, and the remainder wait
//! here. Senders are served round-robin. On overflow, the sender with the longest queue loses its newest query
//! (longest queue drop), so a flood from one address cannot starve other senders.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Instant;

use zeroize::Zeroizing;

use crate::util::time_slice::TimeSlice;

/// Maximum size of the queued queries, in bytes.
const QUEUED_BYTES_MAX: usize = 256 * 1024;
/// The capacity to which `sender_queues` shrinks after a flood from many senders.
const RETAINED_SENDER_CAPACITY: usize = 16;

/// An encoded query. Zeroized because it may contain an encryption key.
type EncodedQuery = Zeroizing<Vec<u8>>;

/// Deferred queries, grouped by sender.
#[derive(Debug, Default)]
pub(in crate::serf) struct DeferredQueries {
    /// Each sender's queries with their deadlines, oldest first. The sender at the front is served next.
    sender_queues: VecDeque<(IpAddr, VecDeque<(EncodedQuery, Instant)>)>,
    queued_bytes: usize,
    /// The current time slice; `None` once it is used up.
    slice: Option<TimeSlice>,
}

impl DeferredQueries {
    /// Starts a new time slice. Call this at the start of an event loop iteration, and on network input. While
    /// queries are deferred, only a new iteration starts a slice, because otherwise every packet of a flood would
    /// get a slice of its own.
    pub(in crate::serf) fn begin_slice(&mut self, slice: TimeSlice, is_new_iteration: bool) {
        if is_new_iteration || self.sender_queues.is_empty() {
            self.slice = Some(slice);
        }
    }

    /// Whether a query may be processed now. The first call after `begin_slice` starts the slice's clock.
    pub(in crate::serf) fn try_start_processing(&mut self) -> bool {
        self.slice = self.slice.map(TimeSlice::started);
        self.slice.is_some()
    }

    /// Records that a query was processed, and ends the time slice if it is used up.
    pub(in crate::serf) fn record_processed(&mut self) {
        self.slice.take_if(TimeSlice::is_expired);
    }

    /// Whether any queries are deferred.
    pub(in crate::serf) fn has_pending(&self) -> bool {
        !self.sender_queues.is_empty()
    }

    /// Queues a query that expires at `deadline`.
    pub(in crate::serf) fn push(&mut self, from: IpAddr, message: &[u8], deadline: Instant) {
        self.queued_bytes += message.len();
        let entry = (Zeroizing::new(message.to_vec()), deadline);
        let sender_entry = self.sender_queues.iter_mut().find(|(ip, _)| *ip == from);
        match sender_entry {
            Some((_, queue)) => queue.push_back(entry),
            None => self
                .sender_queues
                .push_back((from, VecDeque::from([entry]))),
        }
        while self.queued_bytes > QUEUED_BYTES_MAX
            && let Some((_, longest_queue)) = self
                .sender_queues
                .iter_mut()
                .max_by_key(|(_, queue)| queue.len())
        {
            self.queued_bytes -= longest_queue
                .pop_back()
                .map_or(0, |(message, _)| message.len());
            self.sender_queues.retain(|(_, queue)| !queue.is_empty());
        }
    }

    /// Returns the next unexpired query with its sender and deadline, unless the time slice is used up.
    pub(in crate::serf) fn pop(&mut self, now: Instant) -> Option<(IpAddr, EncodedQuery, Instant)> {
        let mut queries = std::iter::from_fn(|| self.pop_round_robin());
        queries.find(|(.., deadline)| now <= *deadline)
    }

    fn pop_round_robin(&mut self) -> Option<(IpAddr, EncodedQuery, Instant)> {
        if self.sender_queues.is_empty() || !self.try_start_processing() {
            return None;
        }
        let (from, mut queue) = self.sender_queues.pop_front()?;
        let (message, deadline) = queue.pop_front()?;
        self.queued_bytes -= message.len();
        if queue.is_empty() {
            // Release the capacity that a flood from many senders has left allocated.
            self.sender_queues.shrink_to(RETAINED_SENDER_CAPACITY);
        } else {
            self.sender_queues.push_back((from, queue));
        }
        Some((from, message, deadline))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::util::time_slice::Clock;

    fn host(last_octet: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last_octet])
    }

    #[test]
    fn senders_are_served_round_robin_after_overflow() {
        let (mut deferred, now) = (DeferredQueries::default(), Instant::now());
        for index in 0..200_u8 {
            deferred.push(host(1), &[index; 2000], now);
        }
        deferred.push(host(2), &[0; 2000], now);
        deferred.push(host(3), &[1; 2000], now);
        assert!(deferred.queued_bytes <= QUEUED_BYTES_MAX);
        let slice = Clock::Simulated.new_slice(Duration::from_secs(1));
        deferred.begin_slice(slice, true);
        let served_senders = [(); 5].map(|()| deferred.pop(now).unwrap().0);
        assert_eq!(served_senders, [1, 2, 3, 1, 1].map(host));
        while deferred.pop(now).is_some() {}
        assert_eq!(
            (deferred.queued_bytes, deferred.sender_queues.len()),
            (0, 0)
        );
    }

    #[test]
    fn deferred_query_waits_for_next_iteration() {
        let (mut deferred, now) = (DeferredQueries::default(), Instant::now());
        // On the simulated clock, this slice lasts for two queries.
        let slice = Clock::Simulated.new_slice(Duration::from_micros(4));
        deferred.begin_slice(slice, false);
        deferred.record_processed();
        assert!(deferred.try_start_processing());
        deferred.record_processed();
        assert!(!deferred.try_start_processing());
        deferred.push(host(1), b"a", now);
        // A second packet arrives in the same iteration.
        deferred.begin_slice(slice, false);
        assert!(deferred.pop(now).is_none() && deferred.has_pending());
        deferred.begin_slice(slice, true);
        assert!(deferred.pop(now).is_some() && !deferred.has_pending());
    }

    #[test]
    fn expired_query_is_skipped() {
        let (mut deferred, now) = (DeferredQueries::default(), Instant::now());
        let later = now + Duration::from_secs(1);
        deferred.push(host(1), b"expired", now);
        deferred.push(host(2), b"valid", later);
        deferred.begin_slice(Clock::Simulated.new_slice(Duration::from_secs(1)), true);
        assert_eq!(deferred.pop(later).unwrap().0, host(2));
        assert!(!deferred.has_pending());
    }
}
