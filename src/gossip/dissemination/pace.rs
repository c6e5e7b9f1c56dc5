//! When the next round of [dissemination](crate::gossip::dissemination) is due, and how many packets it may send.
//!
//! | what waits | when it is sent |
//! |---|---|
//! | a broadcast of this node | at once, in an **announcement** to all. Among many nodes it waits a little, so that broadcasts that come together share it |
//! | others' broadcasts | in rounds to a few random nodes. After a pause, several rounds are spent at once, so the last node of a large cluster does not wait for a tick of 200 ms |
//! | … events whose sender says that it has announced them to all | slowly, and in part on probes, which are sent anyway. These **repairs** are only for nodes that have lost the packet. Where many nodes share a machine, they would hold up the sender's next announcement |
//! | … new events and queries, among more nodes than an announcement reaches | in several rounds at once, even without a pause: most nodes get them in no other way |
//! | news of joined nodes, while many join | late, and several together |
//!
//! Invariant: on average, rounds are no more frequent than memberlist's, and announcements take no more than a thousand packets a
//! second. What a node does not use is saved, up to what a [burst](BURST) needs.

use std::time::{Duration, Instant};

use crate::gossip::context::Context;
use crate::gossip::timing::MANY;

/// Most receivers of an announcement.
pub(crate) const ANNOUNCED_TO_MAX: usize = 1024;
/// So many events in a row are as quick as a single one, if the node has saved up for them: among a thousand nodes, for ten seconds.
const BURST: u32 = 10;

/// Least delay before an early round that forwards others' broadcasts. Broadcasts that arrive together then share the
/// round. A join, for example, causes two messages, which arrive from different nodes.
const TOGETHER: Duration = Duration::from_millis(1);
/// The delay for each node, if an announcement reaches all: forwarding is for those that it missed, and where many nodes
/// share a machine, it would hold up the first copy for the others.
const TOGETHER_PER_NODE: Duration = Duration::from_micros(100);
/// Least and longest delay if news is sent sparingly, and the delay for each pair of nodes.
const TOGETHER_SPARINGLY: Duration = Duration::from_millis(100);
const TOGETHER_SPARINGLY_MAX: Duration = Duration::from_secs(3);
const TOGETHER_PER_PAIR: Duration = Duration::from_micros(4);
/// Most rounds at once: enough for all transmissions of a broadcast in a cluster of a thousand nodes.
const ROUNDS_AT_ONCE: u32 = 4;
/// After them, rounds follow each other quickly, but each one later than the one before. At the usual pace, a node is
/// this many rounds ahead of one that gossips at fixed intervals: enough for all transmissions of a few broadcasts.
const ROUNDS_AHEAD: u32 = 16;
/// An announcement to many nodes waits so long, so that events that a script sends at once share it. Where the nodes share a machine,
/// the later events would otherwise wait until all have handled the first one.
const GATHERING: Duration = Duration::from_millis(4);
/// What each packet of an announcement takes from the allowance. An announcement takes as much as eight packets or more.
const PACKET_COST: Duration = Duration::from_millis(1);
/// Allowance for announcements that can accumulate besides that for a burst.
const SAVED_BESIDES: Duration = Duration::from_millis(200);
/// Time between rounds of repairs, for each node: a second among a thousand.
const REPAIRS_APART_PER_NODE: Duration = Duration::from_millis(1);

/// A token bucket, measured in time.
#[derive(Debug, Clone, Copy)]
struct Allowance {
    /// When the bucket is full again.
    whole_at: Instant,
}

impl Allowance {
    /// What is missing in the bucket.
    fn spent(self, now: Instant) -> Duration {
        self.whole_at.saturating_duration_since(now)
    }

    /// When no more than `saved` is missing.
    fn next(self, now: Instant, saved: Duration) -> Instant {
        now + self.spent(now).saturating_sub(saved)
    }

    fn spend(&mut self, now: Instant, cost: Duration) {
        self.whole_at = self.whole_at.max(now) + cost;
    }
}

/// The delay before an early round that forwards others' broadcasts to this many nodes.
fn together(nodes: usize) -> Duration {
    match u32::try_from(nodes) {
        Ok(count) if nodes <= ANNOUNCED_TO_MAX => TOGETHER.max(TOGETHER_PER_NODE * count),
        _ => TOGETHER,
    }
}

/// Least time between rounds of repairs among this many nodes.
fn between_repairs(nodes: usize) -> Duration {
    REPAIRS_APART_PER_NODE * u32::try_from(nodes).unwrap_or(u32::MAX)
}

/// What an announcement to this many nodes takes from the allowance.
fn cost(nodes: usize) -> Duration {
    PACKET_COST * nodes.clamp(8, ANNOUNCED_TO_MAX) as u32
}

/// The delay before an announcement to this many nodes.
const fn gathering(nodes: usize) -> Duration {
    if nodes < MANY {
        Duration::ZERO
    } else {
        GATHERING
    }
}

/// The most pressing kind of broadcast in the queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiting {
    /// One of this node that no other has yet.
    Own,
    /// Others', or one that was sent before.
    Forwarded,
    /// Only events that their senders have announced to all, and no more than fit into a packet.
    Repairs,
    /// Only news of nodes, while it is sent sparingly.
    Sparing,
}

/// The receivers of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Round {
    /// A few random nodes, as in this many rounds of memberlist. Each gets the broadcasts that fit.
    Usual(u32),
    /// All nodes, because a broadcast of this node is not known to any other yet.
    Announcement,
}

/// The times of rounds.
#[derive(Debug)]
pub(crate) struct Pace {
    next_round: Option<Instant>,
    rounds: Allowance,
    /// No usual round begins before this, unless it is hurried.
    not_before: Instant,
    /// An event or query has come since the last round, and no announcement can bring it to all.
    is_hurried: bool,
    /// No round of repairs begins before this.
    next_repair: Instant,
    announcements: Allowance,
    /// No announcement begins before this.
    next_announcement: Instant,
}

impl Pace {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            next_round: None,
            rounds: Allowance { whole_at: now },
            not_before: now,
            is_hurried: false,
            next_repair: now,
            announcements: Allowance { whole_at: now },
            next_announcement: now,
        }
    }

    /// When to call [`begin_round`](Self::begin_round) next.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.next_round
    }

    /// Whether a round is due by this time.
    pub(crate) fn is_due(&self, by: Instant) -> bool {
        self.next_round.is_some_and(|due| due <= by)
    }

    /// Drops the round that is due, as probes have taken along what it was for.
    pub(crate) const fn skip_round(&mut self) {
        (self.next_round, self.is_hurried) = (None, false);
    }

    /// Schedules a round for what waits for this many other nodes, unless an earlier one is scheduled.
    pub(crate) fn plan(&mut self, cx: &mut Context, waiting: Waiting, nodes: usize) {
        let now = cx.now;
        let due = match waiting {
            Waiting::Own => self.next_announcement.max(now + gathering(nodes)),
            Waiting::Forwarded if self.is_hurried => {
                let allowed = self.rounds.next(now, saved_for_hurry(cx));
                allowed.min(self.not_before).max(now + together(nodes))
            }
            Waiting::Forwarded => self.not_before.max(now + together(nodes)),
            Waiting::Repairs if self.next_repair > now => self.next_repair.max(self.not_before),
            Waiting::Repairs => {
                let (earliest, apart) = (now + together(nodes), between_repairs(nodes));
                if self.is_due(earliest + apart) {
                    return;
                }
                // All nodes have got the announcement in the same moment.
                self.not_before.max(earliest + cx.stagger(apart))
            }
            Waiting::Sparing => {
                let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
                let delay = TOGETHER_PER_PAIR.saturating_mul(nodes.saturating_mul(nodes));
                let delay = delay.clamp(TOGETHER_SPARINGLY, TOGETHER_SPARINGLY_MAX);
                self.not_before.max(now + delay)
            }
        };
        self.next_round = Some(self.next_round.map_or(due, |planned| planned.min(due)));
    }

    /// Begins the round that is due, unless it has to wait.
    pub(crate) fn begin_round(
        &mut self,
        cx: &Context,
        waiting: Waiting,
        nodes: usize,
    ) -> Option<Round> {
        self.next_round = None;
        match waiting {
            Waiting::Own if self.next_announcement > cx.now => {
                // A usual round would tell a few nodes only, and then it would be no news any more.
                self.next_round = Some(self.next_announcement);
                None
            }
            Waiting::Own => Some(Round::Announcement),
            Waiting::Repairs => {
                self.next_repair = cx.now + between_repairs(nodes);
                Some(self.spend_rounds(cx, Duration::ZERO))
            }
            _ if self.is_hurried => Some(self.spend_rounds(cx, saved_for_hurry(cx))),
            _ => Some(self.spend_rounds(cx, cx.timing.gossip_interval * ROUNDS_AT_ONCE)),
        }
    }

    /// Takes a round from the allowance, and some more as long as less than `saved` is spent.
    fn spend_rounds(&mut self, cx: &Context, saved: Duration) -> Round {
        let (now, interval) = (cx.now, cx.timing.gossip_interval);
        let mut rounds = 0;
        while rounds == 0 || rounds < ROUNDS_AT_ONCE && self.rounds.spent(now) < saved {
            self.rounds.spend(now, interval);
            rounds += 1;
        }
        self.not_before = now + interval.min(self.rounds.spent(now) / ROUNDS_AHEAD);
        self.is_hurried = false;
        Round::Usual(rounds)
    }

    /// Handles that this node has queued another's event or query for this many nodes.
    pub(crate) const fn handle_news(&mut self, nodes: usize) {
        self.is_hurried = nodes > ANNOUNCED_TO_MAX;
    }

    /// Accounts for an announcement to `told` of this many other nodes.
    pub(crate) fn note_announced(&mut self, now: Instant, told: usize, nodes: usize) {
        self.announcements.spend(now, cost(told));
        let saved = SAVED_BESIDES + cost(nodes) * BURST;
        let allowed = self.announcements.next(now, saved);
        // It has more to tell if it waits, and those that forward the last one forward both together.
        self.next_announcement = allowed.max(now + together(told) / 2);
    }

    /// Notes that nobody could get an announcement. The next try can wait for a full interval.
    pub(crate) fn note_unheard(&mut self, cx: &Context) {
        self.next_announcement = cx.now + cx.timing.gossip_interval;
    }

    /// Notes that every node has been sent the latest broadcasts. The next usual round can wait for a full interval.
    pub(crate) fn note_complete(&mut self, cx: &Context) {
        self.not_before = cx.now + cx.timing.gossip_interval;
    }
}

/// The allowance for rounds that hurried ones may use.
fn saved_for_hurry(cx: &Context) -> Duration {
    cx.timing.gossip_interval * (ROUNDS_AT_ONCE * BURST)
}

#[cfg(test)]
mod tests;
