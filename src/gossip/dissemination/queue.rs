//! A transmit-limited queue of rumors, after hashicorp/memberlist's `queue.go`.
//!
//! The longest rumor that fits goes first, then the newest. A rumor replaces an older one with the
//! same key. Two things differ from memberlist:
//!
//! - The queue is bounded on insertion: the rumor that would be sent last is dropped.
//! - A rumor whose transmissions have begun stays in front until it is finished. memberlist sends
//!   the least transmitted rumor first, so during a burst the same members can get the same packet
//!   in every round while others never do.
//!
//! Invariant: `keys` holds exactly the keys of the keyed rumors in `entries`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Instant;

use super::broadcast::{Broadcast, BroadcastToken};
use crate::gossip::codec::shared_message::SharedMessage;
use crate::model::NodeName;
use crate::name_map::NameMap;

/// The sort key of the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    transmits: Reverse<usize>,
    bytes: Reverse<usize>,
    number: Reverse<u64>,
}

/// Describes the packet for which rumors are taken.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transmission {
    pub(super) now: Instant,
    /// The number of the first broadcast after the receiver joined.
    pub(super) since: u64,
    /// The retransmit limit, or `None` if this transmission does not count toward it.
    pub(super) limit: Option<usize>,
}

/// A transmit-limited queue of rumors.
#[derive(Debug, Default)]
pub(super) struct RumorQueue {
    entries: BTreeMap<Priority, Broadcast>,
    keys: NameMap<Priority>,
    finished: Vec<BroadcastToken>,
}

impl RumorQueue {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn contains(&self, key: &NodeName) -> bool {
        self.keys.get(key).is_some()
    }

    /// Returns the tokens of rumors that were fully transmitted, replaced, dropped or expired.
    pub(super) fn drain_finished(&mut self) -> impl Iterator<Item = BroadcastToken> {
        self.finished.drain(..)
    }

    /// Queues a rumor that has been transmitted `transmits` times. Returns the number of rumors
    /// that were dropped to stay within `capacity`.
    pub(super) fn push(&mut self, rumor: Broadcast, transmits: usize, capacity: usize) -> u64 {
        self.remove_superseded(&rumor);
        let mut dropped = 0;
        while self.entries.len() >= capacity
            && let Some((_, last)) = self.entries.pop_last()
        {
            self.finish(last);
            dropped += 1;
        }
        self.insert(rumor, transmits);
        dropped
    }

    /// Finishes a rumor that needs no transmissions. It still replaces one with the same key.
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

    /// Appends the numbers and messages of the rumors that fit into `room` bytes to `taken`.
    /// Returns the bytes used.
    pub(super) fn take(
        &mut self,
        transmission: Transmission,
        room: usize,
        taken: &mut Vec<(u64, SharedMessage)>,
    ) -> usize {
        let mut used = 0;
        for priority in self.choose(transmission, room) {
            let Some(rumor) = self.entries.remove(&priority) else {
                continue;
            };
            used += rumor.bytes();
            taken.push((rumor.number, rumor.message.clone()));
            let transmits = priority.transmits.0;
            match transmission.limit {
                Some(limit) if transmits + 1 >= limit => self.finish(rumor),
                Some(_) => self.insert(rumor, transmits + 1),
                None => self.insert(rumor, transmits),
            }
        }
        used
    }

    fn choose(&self, transmission: Transmission, mut room: usize) -> Vec<Priority> {
        let mut chosen = Vec::new();
        let mut start = Bound::Unbounded;
        while let Some((&priority, rumor)) = self.entries.range((start, Bound::Unbounded)).next() {
            if rumor.bytes() > room {
                // Skip to the first rumor with as many transmissions that is short enough.
                start = Bound::Included(Priority {
                    bytes: Reverse(room),
                    number: Reverse(u64::MAX),
                    ..priority
                });
                continue;
            }
            if rumor.is_for(transmission.now, transmission.since) {
                room -= rumor.bytes();
                chosen.push(priority);
            }
            start = Bound::Excluded(priority);
        }
        chosen
    }

    fn insert(&mut self, rumor: Broadcast, transmits: usize) {
        let priority = Priority {
            transmits: Reverse(transmits),
            bytes: Reverse(rumor.bytes()),
            number: Reverse(rumor.number),
        };
        if let Some(key) = &rumor.key {
            self.keys.insert(key, priority);
        }
        self.entries.insert(priority, rumor);
    }

    fn remove_superseded(&mut self, by: &Broadcast) {
        let old = by.key.as_ref().and_then(|key| self.keys.get(key));
        if let Some(old) = old.and_then(|priority| self.entries.remove(priority)) {
            self.finish(old);
        }
    }

    fn finish(&mut self, rumor: Broadcast) {
        if let Some(key) = rumor.key {
            self.keys.remove(&key);
        }
        self.finished.extend(rumor.token);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    const NONE: [&str; 0] = [];

    fn queue_of(messages: &[&str]) -> RumorQueue {
        let mut queue = RumorQueue::default();
        for (number, message) in (0..).zip(messages) {
            queue.push(Broadcast::for_tests(number, message.as_bytes()), 0, 100);
        }
        queue
    }

    fn keyed(number: u64, message: &str) -> Broadcast {
        Broadcast {
            key: Some("node".into()),
            token: Some(BroadcastToken(number)),
            ..Broadcast::for_tests(number, message.as_bytes())
        }
    }

    fn counted(limit: usize) -> Transmission {
        Transmission {
            now: Instant::now(),
            since: 0,
            limit: Some(limit),
        }
    }

    fn take(queue: &mut RumorQueue, room: usize, transmission: Transmission) -> Vec<String> {
        let mut taken = Vec::new();
        queue.take(transmission, room, &mut taken);
        let text = |(_, message): &(u64, SharedMessage)| String::from_utf8_lossy(message).into();
        taken.iter().map(text).collect()
    }

    fn finished(queue: &mut RumorQueue) -> Vec<u64> {
        queue.drain_finished().map(|token| token.0).collect()
    }

    #[test]
    fn started_rumors_go_first_then_the_longest_then_the_newest() {
        let mut queue = queue_of(&["old", "long one", "new"]);
        assert_eq!(take(&mut queue, 15, counted(3)), ["long one", "new"]);
        queue.push(Broadcast::for_tests(3, b"the longest"), 0, 100);
        assert_eq!(take(&mut queue, 15, counted(3)), ["long one", "new"]);
        assert_eq!(take(&mut queue, 5, counted(3)), ["new"]);
        assert_eq!(take(&mut queue, 15, counted(3)), ["long one", "old"]);
        assert_eq!(take(&mut queue, 4, counted(3)), NONE);
    }

    #[test]
    fn rumor_finishes_at_the_retransmit_limit_including_earlier_transmissions() {
        let mut queue = RumorQueue::default();
        queue.push(keyed(7, "x"), 1, 100);
        assert_eq!(take(&mut queue, 1000, counted(3)), ["x"]);
        assert!(finished(&mut queue).is_empty());
        assert_eq!(take(&mut queue, 1000, counted(3)), ["x"]);
        assert_eq!(finished(&mut queue), [7]);
        assert!(queue.len() == 0 && queue.keys.is_empty());
    }

    #[test]
    fn rumor_replaces_an_older_one_with_the_same_key() {
        let mut queue = RumorQueue::default();
        queue.push(keyed(1, "alive"), 0, 100);
        queue.push(keyed(2, "suspect"), 0, 100);
        assert_eq!(finished(&mut queue), [1]);
        assert_eq!(take(&mut queue, 1000, counted(9)), ["suspect"]);
        queue.discard(keyed(3, "dead"));
        assert_eq!(finished(&mut queue), [2, 3]);
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn uncounted_transmission_leaves_the_queue_unchanged() {
        let mut queue = queue_of(&["a", "b", "long"]);
        let uncounted = Transmission {
            limit: None,
            ..counted(1)
        };
        for transmission in [uncounted, uncounted, counted(1)] {
            assert_eq!(take(&mut queue, 9, transmission), ["long", "b"]);
        }
        assert_eq!(take(&mut queue, 9, counted(1)), ["a"]);
    }

    #[test]
    fn newcomer_gets_only_later_events() {
        let mut queue = queue_of(&["0", "1", "2", "3"]);
        let newcomer = Transmission {
            since: 2,
            ..counted(9)
        };
        assert_eq!(take(&mut queue, 1000, newcomer), ["3", "2"]);
    }

    #[test]
    fn expired_rumor_is_not_sent_and_is_removed() {
        let mut queue = RumorQueue::default();
        let mut transmission = counted(9);
        let rumor = Broadcast {
            deadline: Some(transmission.now),
            ..keyed(1, "query")
        };
        queue.push(rumor, 0, 100);
        assert_eq!(take(&mut queue, 1000, transmission), ["query"]);
        transmission.now += Duration::from_millis(1);
        assert_eq!(take(&mut queue, 1000, transmission), NONE);
        queue.expire(transmission.now);
        assert_eq!((queue.len(), finished(&mut queue)), (0, vec![1]));
    }

    #[test]
    fn full_queue_drops_the_rumor_that_would_be_sent_last() {
        let mut queue = queue_of(&["sent"]);
        take(&mut queue, 1000, counted(9));
        assert_eq!(queue.push(Broadcast::for_tests(1, b"a"), 0, 2), 0);
        assert_eq!(queue.push(Broadcast::for_tests(2, b"b"), 0, 2), 1);
        assert_eq!(take(&mut queue, 1000, counted(9)), ["sent", "b"]);
    }

    proptest! {
        #[test]
        fn packets_fit_and_every_rumor_reaches_the_retransmit_limit(
            lengths in proptest::collection::vec(1usize..300, 1..60),
            room in 310usize..1400,
            limit in 1usize..6,
        ) {
            let mut queue = RumorQueue::default();
            for (number, length) in (0..).zip(&lengths) {
                queue.push(Broadcast::for_tests(number, &vec![0; *length]), 0, 1000);
            }
            let mut sent = 0;
            while queue.len() > 0 {
                let mut taken = Vec::new();
                let used = queue.take(counted(limit), room, &mut taken);
                prop_assert!(used <= room && !taken.is_empty());
                let bytes = taken.iter().map(|(_, message)| message.len() + 2);
                prop_assert_eq!(used, bytes.sum::<usize>());
                sent += taken.len();
            }
            prop_assert_eq!(sent, lengths.len() * limit);
        }
    }
}
