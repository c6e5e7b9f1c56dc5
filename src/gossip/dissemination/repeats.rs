//! What an announcement repeats: the user messages that were announced just before. memberlist handles the last packet that waits
//! first, so a busy node still handles the messages in the order in which they were sent.

use std::collections::VecDeque;
use std::time::Instant;

use crate::gossip::codec::packet::PACKET_BYTES_BUDGET;
use crate::gossip::dissemination::queue::{News, Queue, Taken};

/// The user messages that were announced just before, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct Repeats(VecDeque<(Instant, Queue, Taken)>);

impl Repeats {
    /// When to call [`expire`](Self::expire) next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.0.front().map(|(end, ..)| *end)
    }

    /// Forgets what even a busy node has handled by now.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.0.retain(|(end, ..)| *end > now);
    }

    /// Adds the latest ones to news that leave this much room in their packet, and remembers these until `end`.
    pub(crate) fn add_to(&mut self, news: &mut News, mut room: usize, end: Instant) {
        let mut announced = Vec::new();
        for queue in Queue::USERS {
            let new = news.0[queue as usize].iter().cloned();
            announced.extend(new.map(|taken| (end, queue, taken)));
        }
        announced.sort_by_key(|(.., taken)| taken.number);
        let is_new = |number: u64| announced.iter().any(|(.., new)| new.number == number);
        self.0.retain(|(.., taken)| !is_new(taken.number));
        for (_, queue, earlier) in self.0.iter().rev() {
            let Some(left) = room.checked_sub(earlier.bytes()) else {
                break;
            };
            room = left;
            news.0[*queue as usize].push(earlier.clone());
        }
        self.0.extend(announced);
        // No packet has room for more.
        let mut bytes: usize = self.0.iter().map(|(.., taken)| taken.bytes()).sum();
        while bytes > PACKET_BYTES_BUDGET
            && let Some((.., first)) = self.0.pop_front()
        {
            bytes -= first.bytes();
        }
    }
}
