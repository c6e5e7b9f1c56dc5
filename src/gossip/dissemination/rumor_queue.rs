//! A transmit-limited queue of rumors, after hashicorp/memberlist's `queue.go`. A *rumor* is a broadcast that is
//! gossiped to random members until it reaches the retransmit limit.
//!
//! The longest rumor that fits goes first, then the newest. A rumor replaces an older one with the same key. Two
//! things differ from memberlist:
//!
//! - The queue is bounded on insertion: the rumor that would be sent last is dropped.
//! - A rumor that has been transmitted once stays at the front until it reaches the retransmit limit. memberlist
//!   sends the least transmitted rumor first, so during a burst the same members can get the same packet in every
//!   round while others never do.
//!
//! Invariant: `priority_by_subject` has exactly one entry for each rumor in `entries` that has a key.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Instant;

use super::broadcast::{Broadcast, BroadcastToken};
use crate::gossip::codec::shared_message::SharedMessage;
use crate::model::NodeName;
use crate::name_map::NameMap;

/// The sort key of the queue: most transmissions first, then longest, then newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RumorPriority {
    transmit_count: Reverse<usize>,
    encoded_len: Reverse<usize>,
    seq: Reverse<u64>,
}

/// The parameters of one outgoing packet, which determine the rumors that it may carry.
#[derive(Debug, Clone, Copy)]
pub(super) struct TransmitParams {
    pub(super) now: Instant,
    /// The sequence number of the first broadcast after the receiver joined. Older events and queries are skipped.
    pub(super) first_seq: u64,
    /// The retransmit limit, or `None` if this transmission does not count toward it.
    pub(super) retransmit_limit: Option<usize>,
}

/// A transmit-limited queue of rumors.
#[derive(Debug, Default)]
pub(super) struct RumorQueue {
    entries: BTreeMap<RumorPriority, Broadcast>,
    priority_by_subject: NameMap<RumorPriority>,
    finished_tokens: Vec<BroadcastToken>,
}

impl RumorQueue {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn contains(&self, key: &NodeName) -> bool {
        self.priority_by_subject.get(key).is_some()
    }

    /// Returns the tokens of rumors that were fully transmitted, replaced, dropped or expired.
    pub(super) fn drain_finished(&mut self) -> impl Iterator<Item = BroadcastToken> {
        self.finished_tokens.drain(..)
    }

    /// Queues a rumor that has already been transmitted `transmit_count` times. Returns the number of rumors that
    /// were dropped to stay within `capacity`.
    pub(super) fn push(&mut self, rumor: Broadcast, transmit_count: usize, capacity: usize) -> u64 {
        self.remove_superseded(&rumor);
        let mut dropped_count = 0;
        while self.entries.len() >= capacity
            && let Some((_, evicted)) = self.entries.pop_last()
        {
            self.finish(evicted);
            dropped_count += 1;
        }
        self.insert(rumor, transmit_count);
        dropped_count
    }

    /// Reports a rumor as finished without queuing it. An older rumor with the same key is still removed, because it
    /// is out of date.
    pub(super) fn discard(&mut self, rumor: Broadcast) {
        self.remove_superseded(&rumor);
        self.finish(rumor);
    }

    /// Removes the rumors whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant) {
        let expired = self
            .entries
            .extract_if(.., |_, rumor| rumor.is_expired(now));
        for (_, rumor) in expired.collect::<Vec<_>>() {
            self.finish(rumor);
        }
    }

    /// Fills `available_bytes` with rumors, and appends their sequence numbers and messages to `taken`. A rumor
    /// stays queued until it reaches the retransmit limit. Returns the number of bytes used.
    pub(super) fn fill_packet(
        &mut self,
        transmission: TransmitParams,
        available_bytes: usize,
        taken: &mut Vec<(u64, SharedMessage)>,
    ) -> usize {
        let mut used_bytes = 0;
        for priority in self.select_fitting(transmission, available_bytes) {
            let Some(rumor) = self.entries.remove(&priority) else {
                continue;
            };
            used_bytes += rumor.encoded_len();
            taken.push((rumor.seq, rumor.message.clone()));
            let transmit_count = priority.transmit_count.0;
            match transmission.retransmit_limit {
                Some(limit) if transmit_count + 1 >= limit => self.finish(rumor),
                Some(_) => self.insert(rumor, transmit_count + 1),
                None => self.insert(rumor, transmit_count),
            }
        }
        used_bytes
    }

    /// Selects rumors greedily, in priority order, until no further rumor fits into `available_bytes`.
    fn select_fitting(
        &self,
        transmission: TransmitParams,
        mut available_bytes: usize,
    ) -> Vec<RumorPriority> {
        let mut chosen = Vec::new();
        let mut start = Bound::Unbounded;
        while let Some((&priority, rumor)) = self.entries.range((start, Bound::Unbounded)).next() {
            if rumor.encoded_len() > available_bytes {
                // Skip the rumors with the same transmit count that are also too long.
                start = Bound::Included(RumorPriority {
                    encoded_len: Reverse(available_bytes),
                    seq: Reverse(u64::MAX),
                    ..priority
                });
                continue;
            }
            if rumor.should_send(transmission.now, transmission.first_seq) {
                available_bytes -= rumor.encoded_len();
                chosen.push(priority);
            }
            start = Bound::Excluded(priority);
        }
        chosen
    }

    fn insert(&mut self, rumor: Broadcast, transmit_count: usize) {
        let priority = RumorPriority {
            transmit_count: Reverse(transmit_count),
            encoded_len: Reverse(rumor.encoded_len()),
            seq: Reverse(rumor.seq),
        };
        if let Some(key) = &rumor.subject {
            self.priority_by_subject.insert(key, priority);
        }
        self.entries.insert(priority, rumor);
    }

    /// Finishes the queued rumor that has the same key as `replacement`, if there is one.
    fn remove_superseded(&mut self, replacement: &Broadcast) {
        let superseded_priority = replacement
            .subject
            .as_ref()
            .and_then(|key| self.priority_by_subject.get(key));
        if let Some(superseded) =
            superseded_priority.and_then(|priority| self.entries.remove(priority))
        {
            self.finish(superseded);
        }
    }

    /// Releases the key of a rumor that has left the queue, and stores its token for `drain_finished`.
    fn finish(&mut self, rumor: Broadcast) {
        if let Some(key) = rumor.subject {
            self.priority_by_subject.remove(&key);
        }
        self.finished_tokens.extend(rumor.token);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    const NO_RUMORS: [&str; 0] = [];

    fn queue_of(messages: &[&str]) -> RumorQueue {
        let mut queue = RumorQueue::default();
        for (seq, message) in (0..).zip(messages) {
            queue.push(Broadcast::for_tests(seq, message.as_bytes()), 0, 100);
        }
        queue
    }

    fn keyed_rumor(seq: u64, message: &str) -> Broadcast {
        Broadcast {
            subject: Some("node".into()),
            token: Some(BroadcastToken(seq)),
            ..Broadcast::for_tests(seq, message.as_bytes())
        }
    }

    fn counted_transmission(limit: usize) -> TransmitParams {
        TransmitParams {
            now: Instant::now(),
            first_seq: 0,
            retransmit_limit: Some(limit),
        }
    }

    fn take(
        queue: &mut RumorQueue,
        available_bytes: usize,
        transmission: TransmitParams,
    ) -> Vec<String> {
        let mut taken = Vec::new();
        queue.fill_packet(transmission, available_bytes, &mut taken);
        let to_string =
            |(_, message): &(u64, SharedMessage)| String::from_utf8_lossy(message).into();
        taken.iter().map(to_string).collect()
    }

    fn drain_finished_tokens(queue: &mut RumorQueue) -> Vec<u64> {
        queue.drain_finished().map(|token| token.0).collect()
    }

    #[test]
    fn started_rumors_go_first_then_the_longest_then_the_newest() {
        let mut queue = queue_of(&["old", "long one", "new"]);
        assert_eq!(
            take(&mut queue, 15, counted_transmission(3)),
            ["long one", "new"]
        );
        queue.push(Broadcast::for_tests(3, b"the longest"), 0, 100);
        assert_eq!(
            take(&mut queue, 15, counted_transmission(3)),
            ["long one", "new"]
        );
        assert_eq!(take(&mut queue, 5, counted_transmission(3)), ["new"]);
        assert_eq!(
            take(&mut queue, 15, counted_transmission(3)),
            ["long one", "old"]
        );
        assert_eq!(take(&mut queue, 4, counted_transmission(3)), NO_RUMORS);
    }

    #[test]
    fn rumor_finishes_at_the_retransmit_limit_including_earlier_transmissions() {
        let mut queue = RumorQueue::default();
        queue.push(keyed_rumor(7, "x"), 1, 100);
        assert_eq!(take(&mut queue, 1000, counted_transmission(3)), ["x"]);
        assert!(drain_finished_tokens(&mut queue).is_empty());
        assert_eq!(take(&mut queue, 1000, counted_transmission(3)), ["x"]);
        assert_eq!(drain_finished_tokens(&mut queue), [7]);
        assert!(queue.len() == 0 && queue.priority_by_subject.is_empty());
    }

    #[test]
    fn rumor_replaces_an_older_one_with_the_same_key() {
        let mut queue = RumorQueue::default();
        queue.push(keyed_rumor(1, "alive"), 0, 100);
        queue.push(keyed_rumor(2, "suspect"), 0, 100);
        assert_eq!(drain_finished_tokens(&mut queue), [1]);
        assert_eq!(take(&mut queue, 1000, counted_transmission(9)), ["suspect"]);
        queue.discard(keyed_rumor(3, "dead"));
        assert_eq!(drain_finished_tokens(&mut queue), [2, 3]);
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn uncounted_transmission_leaves_the_queue_unchanged() {
        let mut queue = queue_of(&["a", "b", "long"]);
        let uncounted = TransmitParams {
            retransmit_limit: None,
            ..counted_transmission(1)
        };
        for transmission in [uncounted, uncounted, counted_transmission(1)] {
            assert_eq!(take(&mut queue, 9, transmission), ["long", "b"]);
        }
        assert_eq!(take(&mut queue, 9, counted_transmission(1)), ["a"]);
    }

    #[test]
    fn newcomer_gets_only_later_events() {
        let mut queue = queue_of(&["0", "1", "2", "3"]);
        let newcomer = TransmitParams {
            first_seq: 2,
            ..counted_transmission(9)
        };
        assert_eq!(take(&mut queue, 1000, newcomer), ["3", "2"]);
    }

    #[test]
    fn expired_rumor_is_not_sent_and_is_removed() {
        let mut queue = RumorQueue::default();
        let mut transmission = counted_transmission(9);
        let rumor = Broadcast {
            deadline: Some(transmission.now),
            ..keyed_rumor(1, "query")
        };
        queue.push(rumor, 0, 100);
        assert_eq!(take(&mut queue, 1000, transmission), ["query"]);
        transmission.now += Duration::from_millis(1);
        assert_eq!(take(&mut queue, 1000, transmission), NO_RUMORS);
        queue.expire(transmission.now);
        assert_eq!(
            (queue.len(), drain_finished_tokens(&mut queue)),
            (0, vec![1])
        );
    }

    #[test]
    fn full_queue_drops_the_rumor_that_would_be_sent_last() {
        let mut queue = queue_of(&["sent"]);
        take(&mut queue, 1000, counted_transmission(9));
        assert_eq!(queue.push(Broadcast::for_tests(1, b"a"), 0, 2), 0);
        assert_eq!(queue.push(Broadcast::for_tests(2, b"b"), 0, 2), 1);
        assert_eq!(
            take(&mut queue, 1000, counted_transmission(9)),
            ["sent", "b"]
        );
    }

    proptest! {
        #[test]
        fn packets_fit_and_every_rumor_reaches_the_retransmit_limit(
            lengths in proptest::collection::vec(1usize..300, 1..60),
            available_bytes in 310usize..1400,
            limit in 1usize..6,
        ) {
            let mut queue = RumorQueue::default();
            for (seq, length) in (0..).zip(&lengths) {
                queue.push(Broadcast::for_tests(seq, &vec![0; *length]), 0, 1000);
            }
            let mut sent_count = 0;
            while queue.len() > 0 {
                let mut taken = Vec::new();
                let used_bytes = queue.fill_packet(counted_transmission(limit), available_bytes, &mut taken);
                prop_assert!(used_bytes <= available_bytes && !taken.is_empty());
                let bytes = taken.iter().map(|(_, message)| message.len() + 2);
                prop_assert_eq!(used_bytes, bytes.sum::<usize>());
                sent_count += taken.len();
            }
            prop_assert_eq!(sent_count, lengths.len() * limit);
        }
    }
}
