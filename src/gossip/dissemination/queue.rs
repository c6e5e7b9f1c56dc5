//! A transmit-limited queue of broadcasts: each is retransmitted a limited number of times, piggybacked on packets with
//! room left.
//!
//! The longest that fits goes first, then the newest. A broadcast replaces an older one with the same key. Source:
//! hashicorp/memberlist, `queue.go`. The owner numbers the broadcasts of all its queues together, so that a packet can be put into
//! the order in which they were queued.
//!
//! Three things differ from memberlist. It sends those with the fewest transmissions first, so in a burst, the same nodes
//! may get the same packet each time, and others never. Here, a broadcast is in consecutive packets, which go to different
//! nodes. The queue is bounded when a message is queued: another broadcast is dropped and counted. And urgent broadcasts
//! go first, because a node that waits to leave must not wait for a flood of forwarded broadcasts. They are sent to all
//! nodes at once, so among them, those with the fewest transmissions do go first, then the oldest: so a burst of events arrives in
//! its order.
//!
//! Invariant: `names` holds exactly the keys of the keyed broadcasts in `entries`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

use crate::gossip::codec::packet::COMPOUND_ENTRY_BYTES;
use crate::gossip::codec::shared_message::SharedMessage;
use crate::model::NodeName;
use crate::name_map::NameMap;

/// So many broadcasts are searched for a message: more events than fit into a packet.
const SEARCHED_MAX: usize = 64;

/// Identifies a broadcast whose end the caller waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct BroadcastToken(pub u64);

/// Options of a broadcast.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct BroadcastOptions {
    /// The node name that the broadcast is about. It replaces a queued broadcast with the same key.
    pub key: Option<NodeName>,
    /// Returned when the broadcast has ended.
    pub token: Option<BroadcastToken>,
    /// Whether it goes ahead of all others.
    pub urgent: bool,
    /// Whether it only tells that another node has joined, which comparisons of states tell as well.
    pub is_join: bool,
    /// Transmissions that it is spared. It goes after broadcasts with fewer.
    pub(crate) spared: u32,
    /// Whether the node that it comes from says that it has sent it to all nodes.
    pub(crate) is_sent_to_all: bool,
}

/// A broadcast that was taken for a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Taken {
    /// Its place among the broadcasts of all queues.
    pub(crate) number: u64,
    /// The encoded message.
    pub(crate) message: SharedMessage,
}

impl Taken {
    /// Bytes that it needs in a packet.
    pub(crate) fn bytes(&self) -> usize {
        self.message.len() + COMPOUND_ENTRY_BYTES
    }
}

/// The queues of broadcasts: claims about nodes, and user messages in Serf's order of priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queue {
    /// Claims about nodes, which are gossip's own.
    Membership = 0,
    /// Join and leave intents.
    Intents = 1,
    /// Queries.
    Queries = 2,
    /// User events.
    Events = 3,
}

impl Queue {
    pub(crate) const ALL: [Self; 4] =
        [Self::Membership, Self::Intents, Self::Queries, Self::Events];
    pub(crate) const USERS: [Self; 3] = [Self::Intents, Self::Queries, Self::Events];
}

/// The broadcasts of a packet, by queue.
#[derive(Debug, Default)]
pub(crate) struct News(pub(crate) [Vec<Taken>; 4]);

impl News {
    /// The messages for a node that gets only those from a number on, which depends on the queue. The newest user message is first.
    pub(crate) fn messages(&self, first: impl Fn(Queue) -> u64) -> Vec<SharedMessage> {
        let [membership, ..] = &self.0;
        let users = Queue::USERS.into_iter().flat_map(|queue| {
            let first = first(queue);
            let taken = self.0[queue as usize].iter();
            taken.filter(move |taken| taken.number >= first)
        });
        let mut users: Vec<_> = users.collect();
        users.sort_by_key(|taken| Reverse(taken.number));
        let all = membership.iter().chain(users);
        all.map(|taken| taken.message.clone()).collect()
    }

    /// The oldest event or query; nodes that have come before it get all.
    pub(crate) fn oldest(&self) -> u64 {
        let [.., queries, events] = &self.0;
        let numbers = queries.iter().chain(events).map(|taken| taken.number);
        numbers.min().unwrap_or(u64::MAX)
    }
}

/// The sort key of the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    urgent: Reverse<bool>,
    spared: u32,
    /// The transmissions so far. They are negative if the broadcast is not urgent, so that it stays first until it ends.
    transmits: i64,
    /// The place in the order of urgent broadcasts, from 1; 0 for others.
    turn: u64,
    length: Reverse<usize>,
    number: Reverse<u64>,
}

#[derive(Debug)]
struct Entry {
    message: SharedMessage,
    name: Option<NodeName>,
    token: Option<BroadcastToken>,
    is_sent_to_all: bool,
}

/// A transmit-limited queue of broadcasts.
#[derive(Debug, Default)]
pub struct BroadcastQueue {
    entries: BTreeMap<Key, Entry>,
    names: NameMap<Key>,
    /// Number of broadcasts that were dropped because the queue was full.
    pub(crate) dropped: u64,
    /// Broadcasts that have ended: retransmitted often enough, replaced or dropped. The owner takes them.
    pub(crate) finished: Vec<BroadcastToken>,
}

impl BroadcastQueue {
    /// Number of broadcasts.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no broadcasts.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether there is news of this name.
    pub(crate) fn has(&self, name: &NodeName) -> bool {
        self.names.get(name).is_some()
    }

    /// Whether an urgent broadcast, from number `first` on, was never sent.
    pub fn is_pressing(&self, first: u64) -> bool {
        let start = Key {
            urgent: Reverse(true),
            spared: 0,
            transmits: 0,
            turn: first + 1,
            length: Reverse(usize::MAX),
            number: Reverse(u64::MAX),
        };
        let next = self.entries.range(start..).next();
        next.is_some_and(|(key, _)| key.urgent.0 && key.transmits == 0)
    }

    /// Whether another broadcast would take the place of an urgent one that was never sent.
    pub fn is_full_of_news(&self, count_max: usize) -> bool {
        let last = self.entries.last_key_value();
        let is_news = |key: &Key| key.urgent.0 && key.transmits == 0;
        self.entries.len() >= count_max && last.is_some_and(|(key, _)| is_news(key))
    }

    /// Notes that this message was sent to all nodes, if it is among the broadcasts that this node has sent least.
    pub(crate) fn note_sent_to_all(&mut self, message: &[u8]) {
        let mut least_sent = self.entries.values_mut().rev().take(SEARCHED_MAX);
        if let Some(entry) = least_sent.find(|entry| *entry.message == *message) {
            entry.is_sent_to_all = true;
        }
    }

    /// Whether each broadcast was sent to all nodes, and all fit into this room, in bytes.
    pub(crate) fn has_only_repairs(&self, room: usize) -> bool {
        let mut bytes = 0;
        self.entries.values().all(|entry| {
            bytes += entry.message.len() + COMPOUND_ENTRY_BYTES;
            entry.is_sent_to_all && bytes <= room
        })
    }

    /// Takes the broadcast that is needed least: the last one. Of urgent ones that were sent equally often it is the oldest, as other
    /// nodes refuse what is much older than the latest that they have heard.
    fn take_least_needed(&mut self) -> Option<Entry> {
        let last = self.entries.last_entry()?;
        let key = *last.key();
        if !key.urgent.0 || key.transmits == 0 {
            return Some(last.remove());
        }
        let mut alike = self.entries.range(Key { turn: 0, ..key }..);
        let oldest = *alike.next()?.0;
        self.entries.remove(&oldest)
    }

    /// Queues a broadcast with the next number. If there are more than `count_max`, the
    /// [least needed](Self::take_least_needed) is dropped.
    pub fn push(
        &mut self,
        number: u64,
        message: SharedMessage,
        options: BroadcastOptions,
        count_max: usize,
    ) {
        let old = options.key.as_ref().and_then(|name| self.names.get(name));
        if let Some(old) = old.and_then(|key| self.entries.remove(key)) {
            self.end(old);
        }
        while self.entries.len() >= count_max.max(1)
            && let Some(dropped) = self.take_least_needed()
        {
            self.end(dropped);
            self.dropped += 1;
        }
        let key = Key {
            urgent: Reverse(options.urgent),
            spared: options.spared,
            transmits: 0,
            turn: if options.urgent { number + 1 } else { 0 },
            length: Reverse(message.len()),
            number: Reverse(number),
        };
        let entry = Entry {
            message,
            name: options.key,
            token: options.token,
            is_sent_to_all: options.is_sent_to_all,
        };
        self.insert(key, entry);
    }

    /// Takes messages for a packet to `receivers` nodes and counts one transmission per receiver. The packet has `room`
    /// bytes left. Only broadcasts from number `first` on are taken. Those that reach `transmit_limit` end. Returns the bytes used.
    pub fn take(
        &mut self,
        room: usize,
        first: u64,
        receivers: u32,
        transmit_limit: u32,
        messages: &mut Vec<Taken>,
    ) -> usize {
        let (chosen, used) = self.choose(room, first);
        for key in chosen {
            let Some(entry) = self.entries.remove(&key) else {
                continue;
            };
            messages.push(Taken {
                number: key.number.0,
                message: entry.message.clone(),
            });
            let count = key.transmits.abs() + i64::from(receivers);
            if receivers > 0 && count + i64::from(key.spared) >= i64::from(transmit_limit) {
                self.end(entry);
            } else {
                let transmits = if key.urgent.0 { count } else { -count };
                self.insert(Key { transmits, ..key }, entry);
            }
        }
        used
    }

    /// Chooses the next messages from number `first` on. Returns them and the bytes that they need.
    fn choose(&self, room: usize, first: u64) -> (Vec<Key>, usize) {
        let mut left = room;
        let mut chosen: Vec<Key> = Vec::new();
        let mut after = Bound::Unbounded;
        while let Some(free) = left.checked_sub(COMPOUND_ENTRY_BYTES)
            && free > 0
        {
            let Some((&key, _)) = self.entries.range((after, Bound::Unbounded)).next() else {
                break;
            };
            let length = key.length.0;
            if key.number.0 < first {
                after = Bound::Excluded(key);
            } else if length <= free {
                left -= COMPOUND_ENTRY_BYTES + length;
                chosen.push(key);
                after = Bound::Excluded(key);
            } else if key.urgent.0 {
                // Newer ones don't overtake it.
                after = Bound::Excluded(Key {
                    turn: u64::MAX,
                    ..key
                });
            } else {
                // Among those with the same number of transmissions, the ones that fit come after this key.
                after = Bound::Included(Key {
                    length: Reverse(free),
                    number: Reverse(u64::MAX),
                    ..key
                });
            }
        }
        (chosen, room - left)
    }

    fn insert(&mut self, key: Key, entry: Entry) {
        if let Some(name) = &entry.name {
            self.names.insert(name, key);
        }
        self.entries.insert(key, entry);
    }

    /// Accounts for a broadcast that was removed.
    fn end(&mut self, entry: Entry) {
        if let Some(name) = entry.name {
            self.names.remove(&name);
        }
        self.finished.extend(entry.token);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    impl BroadcastQueue {
        /// Queues a broadcast after all earlier ones.
        fn add(&mut self, message: SharedMessage, options: BroadcastOptions, count_max: usize) {
            static NEXT: AtomicU64 = AtomicU64::new(0);
            let number = NEXT.fetch_add(1, Ordering::Relaxed);
            self.push(number, message, options, count_max);
        }
    }

    fn message(text: &str) -> SharedMessage {
        text.as_bytes().into()
    }

    fn about(name: Option<&str>, token: Option<u64>) -> BroadcastOptions {
        BroadcastOptions {
            key: name.map(Into::into),
            token: token.map(BroadcastToken),
            ..BroadcastOptions::default()
        }
    }

    fn taken(queue: &mut BroadcastQueue, room: usize, limit: u32) -> Vec<String> {
        let mut messages = Vec::new();
        queue.take(room, 0, 1, limit, &mut messages);
        messages
            .iter()
            .map(|taken| String::from_utf8_lossy(&taken.message).into_owned())
            .collect()
    }

    #[test]
    fn what_was_begun_goes_first_then_the_longest_then_the_newest() {
        let mut queue = BroadcastQueue::default();
        for text in ["old", "long one", "new"] {
            queue.add(message(text), BroadcastOptions::default(), 100);
        }
        assert_eq!(taken(&mut queue, 15, 3), ["long one", "new"]);
        queue.add(message("the longest"), BroadcastOptions::default(), 100);
        assert_eq!(taken(&mut queue, 15, 3), ["long one", "new"]);
        assert_eq!(taken(&mut queue, 5, 3), ["new"]);
        assert_eq!(taken(&mut queue, 15, 3), ["long one", "old"]);
        assert_eq!(taken(&mut queue, 4, 3), Vec::<String>::new());
    }

    #[test]
    fn what_is_new_does_not_wait_for_what_all_have_been_sent() {
        let mut queue = BroadcastQueue::default();
        for text in ["first", "other"] {
            let urgent = true;
            queue.add(
                message(text),
                BroadcastOptions {
                    urgent,
                    ..BroadcastOptions::default()
                },
                100,
            );
            assert!(queue.is_pressing(0));
            assert_eq!(taken(&mut queue, 7, 3), [text]);
            assert!(!queue.is_pressing(0));
        }
    }

    #[test]
    fn each_message_of_a_burst_is_in_consecutive_packets() {
        let mut queue = BroadcastQueue::default();
        for number in 10..50 {
            queue.add(
                message(&number.to_string()),
                BroadcastOptions::default(),
                100,
            );
        }
        // Consecutive packets go to different nodes.
        let mut packets = BTreeMap::<_, Vec<_>>::new();
        for packet in 0.. {
            let messages = taken(&mut queue, 10 * 4, 4);
            if messages.is_empty() {
                break;
            }
            for message in messages {
                packets.entry(message).or_default().push(packet);
            }
        }
        assert_eq!(packets.len(), 40);
        let in_a_row = |packets: &Vec<i32>| packets.len() == 4 && packets[3] - packets[0] == 3;
        assert!(packets.values().all(in_a_row), "{packets:?}");
    }

    #[test]
    fn a_message_ends_after_its_transmits_and_is_in_no_packet_twice() {
        let mut queue = BroadcastQueue::default();
        queue.add(message("x"), about(None, Some(7)), 100);
        assert_eq!(taken(&mut queue, 1000, 3), ["x"]);
        assert_eq!(taken(&mut queue, 1000, 3), ["x"]);
        assert_eq!(queue.finished, []);
        assert_eq!(taken(&mut queue, 1000, 3), ["x"]);
        assert_eq!(queue.finished, [BroadcastToken(7)]);
        assert!(queue.is_empty() && queue.names.is_empty());
    }

    #[test]
    fn news_of_a_name_replaces_what_was_said_of_it() {
        let mut queue = BroadcastQueue::default();
        queue.add(message("alive"), about(Some("node"), Some(1)), 100);
        taken(&mut queue, 1000, 9);
        queue.add(message("dead"), about(Some("node"), None), 100);
        assert_eq!(queue.finished, [BroadcastToken(1)]);
        assert_eq!(taken(&mut queue, 1000, 9), ["dead"]);
        assert_eq!(queue.len(), 1);
    }

    #[test]
    fn a_look_counts_for_nothing() {
        let mut queue = BroadcastQueue::default();
        for text in ["a", "b", "long"] {
            queue.add(message(text), BroadcastOptions::default(), 100);
        }
        let mut seen = Vec::new();
        for _ in 0..3 {
            seen.clear();
            assert_eq!(queue.take(9, 0, 0, 9, &mut seen), 9);
        }
        let seen = seen.into_iter().map(|taken| taken.message);
        assert_eq!(Vec::from_iter(seen), [message("long"), message("b")]);
        assert_eq!(taken(&mut queue, 9, 1), ["long", "b"]);
        assert_eq!(taken(&mut queue, 9, 1), ["a"]);
    }

    #[test]
    fn urgent_broadcasts_keep_their_order() {
        let mut queue = BroadcastQueue::default();
        for text in ["1", "the 2nd", "3", "4", "5"] {
            let options = BroadcastOptions {
                urgent: true,
                ..BroadcastOptions::default()
            };
            queue.add(message(text), options, 100);
        }
        assert_eq!(taken(&mut queue, 9, 2), ["1"]);
        assert_eq!(taken(&mut queue, 15, 2), ["the 2nd", "3", "4"]);
        assert_eq!(taken(&mut queue, 4, 2), ["5"]);
    }

    #[test]
    fn only_later_ones_are_taken_for_a_newcomer() {
        let mut queue = BroadcastQueue::default();
        for number in 0..6 {
            let text = number.to_string();
            let urgent = number % 2 == 0;
            let options = BroadcastOptions {
                urgent,
                ..BroadcastOptions::default()
            };
            queue.push(number, message(&text), options, 100);
        }
        let mut seen = Vec::new();
        queue.take(1000, 3, 1, 9, &mut seen);
        let numbers: Vec<_> = seen.iter().map(|taken| taken.number).collect();
        assert_eq!(numbers, [4, 5, 3]);
    }

    #[test]
    fn urgent_broadcasts_go_first() {
        let mut queue = BroadcastQueue::default();
        queue.add(message("a long one"), BroadcastOptions::default(), 100);
        let options = BroadcastOptions {
            urgent: true,
            ..BroadcastOptions::default()
        };
        queue.add(message("now"), options, 100);
        assert_eq!(taken(&mut queue, 12, 2), ["now"]);
        assert_eq!(taken(&mut queue, 1000, 2), ["now", "a long one"]);
        assert_eq!(taken(&mut queue, 1000, 2), ["a long one"]);
        assert!(queue.is_empty());
    }

    #[test]
    fn transmissions_count_for_each_receiver() {
        let mut queue = BroadcastQueue::default();
        let options = BroadcastOptions {
            urgent: true,
            ..BroadcastOptions::default()
        };
        queue.add(message("x"), options, 100);
        let mut messages = Vec::new();
        for (receivers, left) in [(3, 1), (1, 0)] {
            assert_eq!(queue.is_pressing(0), messages.is_empty());
            queue.take(100, 0, receivers, 4, &mut messages);
            assert_eq!(queue.len(), left);
        }
    }

    #[test]
    fn a_full_queue_drops_what_would_be_sent_last() {
        let mut queue = BroadcastQueue::default();
        queue.add(message("sent"), BroadcastOptions::default(), 2);
        taken(&mut queue, 1000, 9);
        queue.add(message("a"), BroadcastOptions::default(), 2);
        queue.add(message("b"), BroadcastOptions::default(), 2);
        assert_eq!(queue.dropped, 1);
        assert_eq!(taken(&mut queue, 1000, 9), ["sent", "b"]);
    }

    #[test]
    fn of_urgent_ones_that_were_sent_the_oldest_is_dropped_first() {
        let mut queue = BroadcastQueue::default();
        for text in ["1", "2", "3", "4"] {
            let options = BroadcastOptions {
                urgent: true,
                ..BroadcastOptions::default()
            };
            queue.add(message(text), options, 3);
            assert_eq!(taken(&mut queue, 4, 9), [text]);
        }
        assert_eq!(taken(&mut queue, 1000, 9), ["2", "3", "4"]);
    }

    proptest! {
        #[test]
        fn packets_are_never_overfull_and_everything_is_sent_often_enough(
            lengths in proptest::collection::vec(1usize..300, 1..60),
            room in 310usize..1400,
            limit in 1u32..6,
        ) {
            let mut queue = BroadcastQueue::default();
            for length in &lengths {
                let urgent = length % 7 == 0;
                queue.add(vec![0; *length][..].into(), BroadcastOptions { urgent, ..BroadcastOptions::default() }, 1000);
            }
            let mut sent = 0;
            while !queue.is_empty() {
                let mut messages = Vec::new();
                let used = queue.take(room, 0, 1, limit, &mut messages);
                prop_assert!(used <= room && !messages.is_empty());
                prop_assert_eq!(used, messages.iter().map(|taken| taken.message.len() + 2).sum::<usize>());
                sent += messages.len();
            }
            prop_assert_eq!(sent, lengths.len() * limit as usize);
        }
    }
}
