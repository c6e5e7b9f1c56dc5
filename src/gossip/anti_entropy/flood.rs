//! Notices when many nodes join or return together: after a power failure, or when a split heals.
//!
//! Gossip misses some of them then, as each node has more to tell than its packets hold. So all compare their states again and again
//! until there is no news, and gossip tells each newcomer only once.
//!
//! The rule can't be much simpler. If one comparison without news ended it, and nothing were counted, 300 agents that start at once
//! on a machine would need 15 seconds instead of 5 to know each other, and twice the packets.

use std::time::{Duration, Instant};

use crate::gossip::timing::MANY;

/// Among [many](MANY) nodes, so many new ones, each within [`APART`] of the one before, are a flood.
pub(crate) const FLOOD_NEWS: usize = 8;
const APART: Duration = Duration::from_secs(2);
/// Comparisons after the last news.
const COMPARISONS: u32 = 2;

/// Whether there is a flood of news about nodes.
#[derive(Debug, Default)]
pub(crate) struct Flood {
    /// When the latest node has joined or returned, and how many have in quick succession.
    latest: Option<(Instant, usize)>,
    /// Number of further comparisons, unless there is more news.
    comparisons_left: u32,
}

impl Flood {
    /// Whether states are to be compared until there is no news.
    pub(crate) const fn goes_on(&self) -> bool {
        self.comparisons_left > 0
    }

    /// Handles that a node has joined or returned, and is one of so many. Returns whether it belongs to a flood.
    pub(crate) fn handle_news(&mut self, now: Instant, nodes: usize) -> bool {
        let before = self.latest.filter(|(at, _)| now < *at + APART);
        let together = before.map_or(1, |(_, count)| count + 1);
        self.latest = Some((now, together));
        let is_next = self.goes_on() && together > 1;
        let belongs = nodes >= MANY && (together >= FLOOD_NEWS || is_next);
        if belongs {
            self.comparisons_left = COMPARISONS;
        }
        belongs
    }

    /// Handles that states were compared during a flood. That may have brought news which gossip had missed.
    pub(crate) const fn handle_compared(&mut self, has_news: bool) {
        self.comparisons_left = if has_news {
            COMPARISONS
        } else {
            self.comparisons_left.saturating_sub(1)
        };
    }

    /// Handles that this node has joined the others, and knows so many now. They are news to this node only, but others may be
    /// joining too.
    pub(crate) const fn handle_joined(&mut self, nodes: usize) {
        self.latest = None;
        self.comparisons_left = if nodes >= MANY { COMPARISONS } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn eight_newcomers_among_many_are_a_flood_if_they_follow_each_other() {
        for (nodes, apart, expected) in [
            (MANY, SECOND, true),
            (MANY - 1, SECOND, false),
            (MANY, 2 * SECOND, false),
        ] {
            let mut flood = Flood::default();
            let mut now = Instant::now();
            for number in 1..=FLOOD_NEWS {
                let belongs = flood.handle_news(now, nodes);
                assert_eq!(belongs, expected && number == FLOOD_NEWS);
                now += apart;
            }
            assert_eq!(flood.goes_on(), expected);
        }
    }

    #[test]
    fn it_ends_after_two_comparisons_without_news() {
        let mut flood = Flood::default();
        flood.handle_joined(MANY);
        for (has_news, goes_on) in [(false, true), (true, true), (false, true), (false, false)] {
            flood.handle_compared(has_news);
            assert_eq!(flood.goes_on(), goes_on);
        }
    }
}
