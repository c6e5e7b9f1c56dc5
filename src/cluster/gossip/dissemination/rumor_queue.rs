//! A transmit-limited queue of rumors, after hashicorp/memberlist's `queue.go`. A *rumor* is a
//! broadcast that is gossiped to random members until it reaches the retransmit limit.
//!
//! The longest rumor that fits goes first, then the newest. A rumor replaces an older one with the
//! same *subject*, the node that it is about. Two things differ from memberlist:
//!
//! - The queue is bounded on insertion, in entries and in bytes: the rumor that would be sent last
//!   is dropped.
//! - A rumor that has been transmitted once stays at the front until it reaches the retransmit
//!   limit. memberlist sends the least transmitted rumor first, so during a burst the same members
//!   can get the same packet in every round while others never do.
//!
//! Under load, nearly every event is evicted before the next packet is filled. A rumor without a
//! subject therefore waits in a ring buffer, and is sorted into the queue only if it lasts until
//! then.
//!
//! Invariant: `priority_by_subject` has exactly one entry for each rumor in `rumors` that has a
//! subject.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::time::Instant;

use super::broadcast::Broadcast;
use crate::cluster::gossip::BroadcastToken;
use crate::cluster::gossip::codec::shared_message::SharedMessage;
use crate::model::NodeName;
use crate::util::queue::pop_and_shrink;

/// Memory that a queued rumor uses in addition to its message and its subject, in bytes.
pub(super) const RUMOR_OVERHEAD_BYTES: usize = 320;

/// The limits of a queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct RumorCapacity {
    pub(super) count: usize,
    pub(super) bytes: usize,
}

/// The position of a rumor in the queue: most transmissions first, then longest, then newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RumorPriority {
    transmit_count: Reverse<usize>,
    encoded_len: Reverse<usize>,
    seq: Reverse<u64>,
}

impl RumorPriority {
    fn new(rumor: &Broadcast, transmit_count: usize) -> Self {
        Self {
            transmit_count: Reverse(transmit_count),
            encoded_len: Reverse(rumor.encoded_len()),
            seq: Reverse(rumor.seq),
        }
    }
}

/// The parameters of one outgoing packet, which determine the rumors that it may carry.
#[derive(Debug, Clone, Copy)]
pub(super) struct TransmitParams {
    pub(super) now: Instant,
    /// The sequence number of the first broadcast after the receiver joined. Older events and
    /// queries are skipped.
    pub(super) first_seq: u64,
    /// The retransmit limit, or `None` if this transmission does not count toward it.
    pub(super) retransmit_limit: Option<usize>,
}

/// The rumors of one broadcast kind, ordered by when they are sent.
#[derive(Debug, Default)]
pub(super) struct RumorQueue {
    rumors: BTreeMap<RumorPriority, Broadcast>,
    priority_by_subject: BTreeMap<NodeName, RumorPriority>,
    /// The rumors without a subject that have yet to be moved to `rumors`, oldest first, with their
    /// transmit counts.
    unsorted: VecDeque<(Broadcast, usize)>,
    /// Memory used by the queued rumors, in bytes.
    bytes: usize,
    /// The tokens that wait for [`poll_finished`](Self::poll_finished).
    finished_tokens: VecDeque<BroadcastToken>,
}

impl RumorQueue {
    pub(super) fn len(&self) -> usize {
        self.rumors.len() + self.unsorted.len()
    }

    pub(super) fn contains(&self, subject: &NodeName) -> bool {
        self.priority_by_subject.contains_key(subject)
    }

    /// Returns the next token of a rumor that was fully transmitted, replaced, dropped or expired.
    pub(super) fn poll_finished(&mut self) -> Option<BroadcastToken> {
        self.finished_tokens.pop_front()
    }

    /// Queues a rumor that has already been transmitted `transmit_count` times. Returns the number
    /// of rumors that were dropped to stay within `capacity`.
    pub(super) fn push(
        &mut self,
        rumor: Broadcast,
        transmit_count: usize,
        capacity: RumorCapacity,
    ) -> u64 {
        self.remove_superseded(&rumor);

        let mut dropped_count = 0;
        self.bytes += memory_bytes(&rumor);
        while (self.len() >= capacity.count || self.bytes > capacity.bytes)
            && let Some(evicted) = self.pop_least_urgent()
        {
            self.finish(evicted);
            dropped_count += 1;
        }

        if rumor.subject.is_some() {
            self.insert(rumor, transmit_count);
        } else {
            self.unsorted.push_back((rumor, transmit_count));
        }
        dropped_count
    }

    /// Removes the last sorted rumor or the oldest unsorted one, whichever would be sent later.
    fn pop_least_urgent(&mut self) -> Option<Broadcast> {
        let unsorted = self.unsorted.front();
        let unsorted_priority = unsorted.map(|(rumor, count)| RumorPriority::new(rumor, *count));
        match self.rumors.last_entry() {
            Some(last) if Some(*last.key()) > unsorted_priority => Some(last.remove()),
            _ => self.unsorted.pop_front().map(|(rumor, _)| rumor),
        }
    }

    fn sort(&mut self) {
        while let Some((rumor, transmit_count)) = pop_and_shrink(&mut self.unsorted) {
            self.insert(rumor, transmit_count);
        }
    }

    /// Reports a rumor as finished without queuing it. An older rumor with the same subject is
    /// still removed, because it is out of date.
    pub(super) fn discard(&mut self, rumor: Broadcast) {
        self.remove_superseded(&rumor);
        self.report_finished(rumor.token);
    }

    /// Removes the rumors whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant) {
        self.sort();
        let expired = self.rumors.extract_if(.., |_, rumor| rumor.is_expired(now));
        for (_, rumor) in expired.collect::<Vec<_>>() {
            self.finish(rumor);
        }
    }

    /// Fills `available_bytes` with rumors, and appends their sequence numbers and messages to
    /// `packet_rumors`. A rumor stays queued until it reaches the retransmit limit. Returns the
    /// number of bytes used.
    pub(super) fn fill_packet(
        &mut self,
        transmission: TransmitParams,
        available_bytes: usize,
        packet_rumors: &mut Vec<(u64, SharedMessage)>,
    ) -> usize {
        self.sort();
        let mut used_bytes = 0;
        for priority in self.select_fitting(transmission, available_bytes) {
            let Some(rumor) = self.rumors.remove(&priority) else {
                continue;
            };
            used_bytes += rumor.encoded_len();
            packet_rumors.push((rumor.seq, rumor.message.clone()));
            let transmit_count = priority.transmit_count.0;
            match transmission.retransmit_limit {
                Some(limit) if transmit_count + 1 >= limit => self.finish(rumor),
                Some(_) => self.insert(rumor, transmit_count + 1),
                None => self.insert(rumor, transmit_count),
            }
        }
        used_bytes
    }

    /// Selects rumors greedily, in priority order, until no further rumor fits into
    /// `available_bytes`.
    fn select_fitting(
        &self,
        transmission: TransmitParams,
        mut available_bytes: usize,
    ) -> Vec<RumorPriority> {
        let mut selected = Vec::new();
        let mut lower_bound = Bound::Unbounded;
        while let Some((&priority, rumor)) =
            self.rumors.range((lower_bound, Bound::Unbounded)).next()
        {
            if rumor.encoded_len() > available_bytes {
                // Skip the rumors with the same transmit count that are also too long.
                lower_bound = Bound::Included(RumorPriority {
                    encoded_len: Reverse(available_bytes),
                    seq: Reverse(u64::MAX),
                    ..priority
                });
                continue;
            }
            if rumor.should_send(transmission.now, transmission.first_seq) {
                available_bytes -= rumor.encoded_len();
                selected.push(priority);
            }
            lower_bound = Bound::Excluded(priority);
        }
        selected
    }

    fn insert(&mut self, rumor: Broadcast, transmit_count: usize) {
        let priority = RumorPriority::new(&rumor, transmit_count);
        if let Some(subject) = &rumor.subject {
            self.priority_by_subject.insert(subject.clone(), priority);
        }
        self.rumors.insert(priority, rumor);
    }

    /// Finishes the queued rumor that has the same subject as `replacement`, if there is one.
    fn remove_superseded(&mut self, replacement: &Broadcast) {
        if let Some(subject) = &replacement.subject
            && let Some(priority) = self.priority_by_subject.get(subject)
            && let Some(superseded) = self.rumors.remove(priority)
        {
            self.finish(superseded);
        }
    }

    /// Removes a rumor that has left the queue from the subject index, and stores its token for
    /// `poll_finished`.
    fn finish(&mut self, rumor: Broadcast) {
        self.bytes -= memory_bytes(&rumor);
        if let Some(subject) = rumor.subject {
            self.priority_by_subject.remove(&subject);
        }
        self.report_finished(rumor.token);
    }

    fn report_finished(&mut self, token: Option<BroadcastToken>) {
        if let Some(token) = token {
            self.finished_tokens.push_back(token);
        }
    }
}

fn memory_bytes(rumor: &Broadcast) -> usize {
    let subject_len = rumor.subject.as_ref().map_or(0, |subject| subject.len());
    RUMOR_OVERHEAD_BYTES + rumor.message.len() + subject_len
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::cluster::gossip::codec::packet::COMPOUND_ENTRY_BYTES;

    const NO_RUMORS: [&str; 0] = [];
    /// A queue capacity that no test reaches.
    const AMPLE_CAPACITY: RumorCapacity = RumorCapacity {
        count: 1000,
        bytes: usize::MAX,
    };
    /// Enough space in a packet for all rumors of a test.
    const AMPLE_BYTES: usize = 1000;

    fn queue_of(messages: &[&str]) -> RumorQueue {
        let mut queue = RumorQueue::default();
        for (seq, message) in (0..).zip(messages) {
            queue.push(
                Broadcast::for_tests(seq, message.as_bytes()),
                0,
                AMPLE_CAPACITY,
            );
        }
        queue
    }

    fn rumor_with_subject(seq: u64, message: &str) -> Broadcast {
        Broadcast {
            subject: Some("node".into()),
            token: Some(BroadcastToken(seq)),
            ..Broadcast::for_tests(seq, message.as_bytes())
        }
    }

    /// Parameters for a packet that counts toward this retransmit limit.
    fn counted_transmission(retransmit_limit: usize) -> TransmitParams {
        TransmitParams {
            now: Instant::now(),
            first_seq: 0,
            retransmit_limit: Some(retransmit_limit),
        }
    }

    /// Fills one packet from the queue, and returns its messages. Each takes two bytes more than
    /// its length.
    fn transmit(
        queue: &mut RumorQueue,
        available_bytes: usize,
        transmission: TransmitParams,
    ) -> Vec<String> {
        let mut packet_rumors = Vec::new();
        queue.fill_packet(transmission, available_bytes, &mut packet_rumors);
        let to_string =
            |(_, message): &(u64, SharedMessage)| String::from_utf8_lossy(message).into();
        packet_rumors.iter().map(to_string).collect()
    }

    fn drain_finished_tokens(queue: &mut RumorQueue) -> Vec<u64> {
        std::iter::from_fn(|| queue.poll_finished())
            .map(|token| token.0)
            .collect()
    }

    #[test]
    fn started_rumors_go_first_then_longest_then_newest() {
        let mut queue = queue_of(&["old", "long one", "new"]);
        assert_eq!(
            transmit(&mut queue, 15, counted_transmission(3)),
            ["long one", "new"]
        );
        queue.push(Broadcast::for_tests(3, b"the longest"), 0, AMPLE_CAPACITY);
        assert_eq!(
            transmit(&mut queue, 15, counted_transmission(3)),
            ["long one", "new"]
        );
        assert_eq!(transmit(&mut queue, 5, counted_transmission(3)), ["new"]);
        assert_eq!(
            transmit(&mut queue, 15, counted_transmission(3)),
            ["long one", "old"]
        );
        assert_eq!(transmit(&mut queue, 4, counted_transmission(3)), NO_RUMORS);
    }

    #[test]
    fn rumor_finishes_at_retransmit_limit_including_earlier_transmissions() {
        let mut queue = RumorQueue::default();
        queue.push(rumor_with_subject(7, "x"), 1, AMPLE_CAPACITY);
        assert_eq!(
            transmit(&mut queue, AMPLE_BYTES, counted_transmission(3)),
            ["x"]
        );
        assert!(drain_finished_tokens(&mut queue).is_empty());
        assert_eq!(
            transmit(&mut queue, AMPLE_BYTES, counted_transmission(3)),
            ["x"]
        );
        assert_eq!(drain_finished_tokens(&mut queue), [7]);
        assert!(queue.len() == 0 && queue.priority_by_subject.is_empty());
    }

    #[test]
    fn rumor_replaces_older_rumor_with_same_subject() {
        let mut queue = RumorQueue::default();
        queue.push(rumor_with_subject(1, "alive"), 0, AMPLE_CAPACITY);
        queue.push(rumor_with_subject(2, "suspect"), 0, AMPLE_CAPACITY);
        assert_eq!(drain_finished_tokens(&mut queue), [1]);
        assert_eq!(
            transmit(&mut queue, AMPLE_BYTES, counted_transmission(9)),
            ["suspect"]
        );
        queue.discard(rumor_with_subject(3, "dead"));
        assert_eq!(drain_finished_tokens(&mut queue), [2, 3]);
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn uncounted_transmission_leaves_queue_unchanged() {
        let mut queue = queue_of(&["a", "b", "long"]);
        let uncounted = TransmitParams {
            retransmit_limit: None,
            ..counted_transmission(1)
        };
        for transmission in [uncounted, uncounted, counted_transmission(1)] {
            assert_eq!(transmit(&mut queue, 9, transmission), ["long", "b"]);
        }
        assert_eq!(transmit(&mut queue, 9, counted_transmission(1)), ["a"]);
    }

    #[test]
    fn newcomer_gets_only_later_events() {
        let mut queue = queue_of(&["0", "1", "2", "3"]);
        let newcomer = TransmitParams {
            first_seq: 2,
            ..counted_transmission(9)
        };
        assert_eq!(transmit(&mut queue, AMPLE_BYTES, newcomer), ["3", "2"]);
    }

    #[test]
    fn expired_rumor_is_not_sent_and_is_removed() {
        let mut queue = RumorQueue::default();
        let mut transmission = counted_transmission(9);
        let rumor = Broadcast {
            deadline: Some(transmission.now),
            ..rumor_with_subject(1, "query")
        };
        queue.push(rumor, 0, AMPLE_CAPACITY);
        assert_eq!(transmit(&mut queue, AMPLE_BYTES, transmission), ["query"]);
        transmission.now += Duration::from_millis(1);
        assert_eq!(transmit(&mut queue, AMPLE_BYTES, transmission), NO_RUMORS);
        queue.expire(transmission.now);
        assert_eq!(
            (queue.len(), drain_finished_tokens(&mut queue)),
            (0, vec![1])
        );
    }

    #[test]
    fn full_queue_evicts_lowest_priority_rumor() {
        let mut queue = queue_of(&["sent"]);
        transmit(&mut queue, AMPLE_BYTES, counted_transmission(9));
        let capacity = RumorCapacity {
            count: 2,
            ..AMPLE_CAPACITY
        };
        assert_eq!(queue.push(Broadcast::for_tests(1, b"a"), 0, capacity), 0);
        assert_eq!(queue.push(Broadcast::for_tests(2, b"b"), 0, capacity), 1);
        assert_eq!(
            transmit(&mut queue, AMPLE_BYTES, counted_transmission(9)),
            ["sent", "b"]
        );
    }

    #[test]
    fn overload_keeps_started_and_newest_rumors() {
        let mut queue = queue_of(&["00", "01"]);
        transmit(&mut queue, 4, counted_transmission(9));
        let capacity = RumorCapacity {
            count: 3,
            ..AMPLE_CAPACITY
        };
        for seq in 10..100 {
            let rumor = Broadcast::for_tests(seq, seq.to_string().as_bytes());
            queue.push(rumor, 0, capacity);
        }
        assert_eq!(
            transmit(&mut queue, AMPLE_BYTES, counted_transmission(9)),
            ["01", "99", "98"]
        );
    }

    proptest! {
        #[test]
        fn packets_fit_and_every_rumor_reaches_retransmit_limit(
            message_lens in proptest::collection::vec(1usize..300, 1..60),
            available_bytes in 310usize..1400,
            limit in 1usize..6,
        ) {
            let mut queue = RumorQueue::default();
            for (seq, message_len) in (0..).zip(&message_lens) {
                queue.push(Broadcast::for_tests(seq, &vec![0; *message_len]), 0, AMPLE_CAPACITY);
            }
            let mut sent_count = 0;
            while queue.len() > 0 {
                let mut packet_rumors = Vec::new();
                let used_bytes = queue.fill_packet(counted_transmission(limit), available_bytes, &mut packet_rumors);
                prop_assert!(used_bytes <= available_bytes && !packet_rumors.is_empty());
                let encoded_lens = packet_rumors.iter().map(|(_, message)| message.len() + COMPOUND_ENTRY_BYTES);
                prop_assert_eq!(used_bytes, encoded_lens.sum::<usize>());
                sent_count += packet_rumors.len();
            }
            prop_assert_eq!(sent_count, message_lens.len() * limit);
        }
    }
}
