//! A fair queue for received queries, whose filters and responses can be expensive.
//!
//! A packet can contain hundreds of queries. They are rebroadcast immediately, but processed locally for only one [time
//! slice](crate::util::work) per event loop iteration. Senders are served round-robin, and on overflow the sender with the
//! longest queue loses its newest query.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Instant;

use zeroize::Zeroizing;

use crate::util::work::TimeSlice;

/// Maximum size of the queued queries, in bytes.
const BYTES_MAX: usize = 256 * 1024;

/// An encoded query, which may contain an encryption key.
type Message = Zeroizing<Vec<u8>>;

/// Deferred queries, grouped by sender.
#[derive(Debug, Default)]
pub(in crate::serf) struct WaitingQueries {
    /// Per-sender queues in round-robin order.
    senders: VecDeque<(IpAddr, VecDeque<(Message, Instant)>)>,
    bytes: usize,
    /// The current time slice; `None` once it is used up.
    share: Option<TimeSlice>,
}

impl WaitingQueries {
    /// Starts a new time slice for an event loop iteration (`is_turn`) or for other input. If queries are already deferred, only
    /// a new iteration grants a slice.
    pub(in crate::serf) fn begin(&mut self, share: TimeSlice, is_turn: bool) {
        if is_turn || self.senders.is_empty() {
            self.share = Some(share);
        }
    }

    /// Whether a query may be processed now. Starts the clock of the time slice.
    pub(in crate::serf) fn is_open(&mut self) -> bool {
        self.share = self.share.map(TimeSlice::begun);
        self.share.is_some()
    }

    /// Records that a query was processed, and ends the time slice if it is used up.
    pub(in crate::serf) fn note_handled(&mut self) {
        self.share.take_if(TimeSlice::is_over);
    }

    /// Whether any queries are deferred.
    pub(in crate::serf) fn has_more(&self) -> bool {
        !self.senders.is_empty()
    }

    /// Queues a query that expires at `deadline`.
    pub(in crate::serf) fn push(&mut self, from: IpAddr, message: &[u8], deadline: Instant) {
        self.bytes += message.len();
        let message = (Zeroizing::new(message.to_vec()), deadline);
        let known = self.senders.iter_mut().find(|(ip, _)| *ip == from);
        match known {
            Some((_, queue)) => queue.push_back(message),
            None => self.senders.push_back((from, VecDeque::from([message]))),
        }
        while self.bytes > BYTES_MAX
            && let Some((_, most)) = self.senders.iter_mut().max_by_key(|(_, queue)| queue.len())
        {
            self.bytes -= most.pop_back().map_or(0, |(message, _)| message.len());
            self.senders.retain(|(_, queue)| !queue.is_empty());
        }
    }

    /// Returns the next query that has not expired, with its deadline, unless the time slice is over.
    pub(in crate::serf) fn pop(&mut self, now: Instant) -> Option<(IpAddr, Message, Instant)> {
        let mut queries = std::iter::from_fn(|| self.pop_next());
        queries.find(|(.., deadline)| now <= *deadline)
    }

    fn pop_next(&mut self) -> Option<(IpAddr, Message, Instant)> {
        if self.senders.is_empty() || !self.is_open() {
            return None;
        }
        let (from, mut queue) = self.senders.pop_front()?;
        let (message, deadline) = queue.pop_front()?;
        self.bytes -= message.len();
        if queue.is_empty() {
            // Release the capacity left over from a flood.
            self.senders.shrink_to(16);
        } else {
            self.senders.push_back((from, queue));
        }
        Some((from, message, deadline))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::util::work::Clock;

    fn host(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[test]
    fn senders_are_served_fairly_and_longest_queue_drops() {
        let (mut waiting, now) = (WaitingQueries::default(), Instant::now());
        for at in 0..200_u8 {
            waiting.push(host(1), &[at; 2000], now);
        }
        waiting.push(host(2), &[0; 2000], now);
        waiting.push(host(3), &[1; 2000], now);
        assert!(waiting.bytes <= BYTES_MAX);
        let share = Clock::Simulated.share(Duration::from_secs(1));
        waiting.begin(share, true);
        let order = [(); 5].map(|()| waiting.pop(now).unwrap().0);
        assert_eq!(order, [1, 2, 3, 1, 1].map(host));
        while waiting.pop(now).is_some() {}
        assert_eq!((waiting.bytes, waiting.senders.len()), (0, 0));
    }

    #[test]
    fn deferred_query_waits_for_next_iteration() {
        let (mut waiting, now) = (WaitingQueries::default(), Instant::now());
        let share = Clock::Simulated.share(Duration::from_micros(4));
        waiting.begin(share, false);
        waiting.note_handled();
        assert!(waiting.is_open());
        waiting.note_handled();
        assert!(!waiting.is_open());
        waiting.push(host(1), b"a", now);
        // A second packet arrives in the same iteration.
        waiting.begin(share, false);
        assert!(waiting.pop(now).is_none() && waiting.has_more());
        waiting.begin(share, true);
        assert!(waiting.pop(now).is_some() && !waiting.has_more());
    }

    #[test]
    fn expired_query_is_skipped() {
        let (mut waiting, now) = (WaitingQueries::default(), Instant::now());
        let later = now + Duration::from_secs(1);
        waiting.push(host(1), b"expired", now);
        waiting.push(host(2), b"valid", later);
        waiting.begin(Clock::Simulated.share(Duration::from_secs(1)), true);
        assert_eq!(waiting.pop(later).unwrap().0, host(2));
        assert!(!waiting.has_more());
    }
}
