//! Received queries that wait for this node: their filters, and its answers, may take long.
//!
//! A packet can contain hundreds of queries. They are passed on to other nodes at once, and this node looks at them one by one within
//! its [share](crate::util::work) of the turn. Senders take turns, and when there is no room, the one with most queries loses its last.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Instant;

use zeroize::Zeroizing;

use crate::util::work::Share;

/// Most bytes of queries that wait.
const BYTES_MAX: usize = 256 * 1024;

/// An encoded query. There may be a key in it.
type Message = Zeroizing<Vec<u8>>;

/// Queries that wait, by their senders.
#[derive(Debug, Default)]
pub(in crate::serf) struct WaitingQueries {
    /// The sender that is next comes first.
    senders: VecDeque<(IpAddr, VecDeque<(Message, Instant)>)>,
    bytes: usize,
    /// What is left of this turn; `None` once the share is over.
    share: Option<Share>,
}

impl WaitingQueries {
    /// Begins a turn, or handles other input. Queries that wait already have to wait for the next turn.
    pub(in crate::serf) fn begin(&mut self, share: Share, is_turn: bool) {
        if is_turn || self.senders.is_empty() {
            self.share = Some(share);
        }
    }

    /// Whether a query may be handled now. Its time counts from here on.
    pub(in crate::serf) fn is_open(&mut self) -> bool {
        self.share = self.share.map(Share::begun);
        self.share.is_some()
    }

    /// Notes that a query was handled.
    pub(in crate::serf) fn note_handled(&mut self) {
        self.share.take_if(Share::is_over);
    }

    /// Whether there is a query for the next turn.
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
            // Releases the memory of a flood.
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
    fn senders_take_turns_and_the_greediest_loses() {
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
    fn what_waits_has_its_turn_in_the_next() {
        let (mut waiting, now) = (WaitingQueries::default(), Instant::now());
        let share = Clock::Simulated.share(Duration::from_micros(4));
        waiting.begin(share, false);
        waiting.note_handled();
        assert!(waiting.is_open());
        waiting.note_handled();
        assert!(!waiting.is_open());
        waiting.push(host(1), b"a", now);
        // Another packet comes in the same turn.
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
