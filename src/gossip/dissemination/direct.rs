//! Direct send: the origin of a broadcast transmits it to every member itself.
//!
//! This is "direct mail" from Demers et al., "Epidemic Algorithms for Replicated Database
//! Maintenance" (1987). Broadcasts wait in one FIFO queue. The head of the queue forms a *batch*
//! of at most one packet, which is fanned out to the members. An idle node therefore sends each
//! message immediately, and a loaded node sends full packets, without a batching timer.
//!
//! One token bucket limits the bytes sent to all members together. The queue itself never drops
//! a message: producers check [`DirectSend::has_room`] and apply backpressure.
//!
//! A Serf agent handles waiting messages last in, first out. While a member may be a Serf agent,
//! batches are therefore spaced so that the agent has handled one before the next arrives.
//!
//! Invariant: `queued` and `keyed` summarize exactly the entries of `queue`.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::broadcast::{Broadcast, Queue};
use crate::gossip::action::Action;
use crate::gossip::codec::packet::COMPOUND_MESSAGES_MAX;
use crate::gossip::context::Context;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::NodeId;
use crate::util::token_bucket::TokenBucket;

/// Maximum number of receivers of a direct send. Further members rely on rumors.
pub(crate) const RECEIVERS_MAX: usize = 1024;
/// Size of the IPv6 and UDP headers, which count against the rate.
pub(crate) const HEADER_BYTES: usize = 48;
/// Capacity of the token bucket. It is small so that a burst fits into a receiver's socket buffer.
const BURST: Duration = Duration::from_millis(25);
/// Each kind of broadcast may queue as much as can be sent in this time.
const BACKLOG: Duration = Duration::from_millis(50);
/// Minimum backlog of queries, in packets. Overload rejects queries instead of delaying them, so
/// a few dozen concurrent queries must fit even in a large cluster.
const QUERY_BACKLOG_PACKETS: usize = 8;
/// Maximum number of packets per event loop iteration. This is a count and not a time slice,
/// because the system calls that take the time happen after the core returns.
const PACKETS_PER_TURN: usize = 64;

/// Minimum time between batches while a member may be a Serf agent. A busy agent reorders about
/// 5 % of the packets that are 1 ms apart, and 0.1 % of those that are 5 ms apart.
const SERF_SPACING: Duration = Duration::from_millis(5);

/// The size of a backlog.
#[derive(Debug, Clone, Copy, Default)]
struct Backlog {
    messages: usize,
    bytes: usize,
}

/// The send queue, and the fan-out in progress.
#[derive(Debug)]
pub(super) struct DirectSend {
    queue: VecDeque<Broadcast>,
    /// Indexed by [`Queue`].
    queued: [Backlog; Queue::COUNT],
    /// Number of entries with a key. It saves searching a queue full of events.
    keyed: usize,
    /// The batch that is being fanned out, oldest message first.
    batch: Vec<Broadcast>,
    /// The members that have not been sent the batch yet, verified members first.
    receivers: VecDeque<NodeId>,
    bucket: TokenBucket,
    /// The next batch does not start before this time.
    next_batch: Instant,
    due: Option<Instant>,
}

impl DirectSend {
    /// Creates an empty queue that sends at most `rate` bytes per second.
    pub(super) fn new(now: Instant, rate: usize) -> Self {
        Self {
            queue: VecDeque::new(),
            queued: Default::default(),
            keyed: 0,
            batch: Vec::new(),
            receivers: VecDeque::new(),
            bucket: TokenBucket::new(now, rate, BURST),
            next_batch: now,
            due: None,
        }
    }

    /// Number of queued broadcasts of one kind.
    pub(super) const fn queued(&self, queue: Queue) -> usize {
        self.queued[queue as usize].messages
    }

    /// Number of queued broadcasts.
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Whether every broadcast of this kind has been sent to all of its receivers.
    pub(super) fn is_flushed(&self, queue: Queue) -> bool {
        self.queued(queue) == 0 && self.batch.iter().all(|sent| sent.queue != queue)
    }

    /// Whether the backlog of this kind is below its limit, which is at least one packet.
    pub(super) fn has_room(&self, cx: &Context, members: &Members, queue: Queue) -> bool {
        let bytes = self.queued[queue as usize].bytes;
        let packets = match queue {
            Queue::Queries => QUERY_BACKLOG_PACKETS,
            _ => 1,
        };
        if bytes < packets * cx.envelope.packet_room() {
            return true;
        }
        let receivers = members.peers_active.clamp(1, RECEIVERS_MAX);
        let rate = cx.timing.broadcast_rate / receivers;
        let spaced = BACKLOG.as_millis() / SERF_SPACING.as_millis();
        let spaced = spaced as usize * cx.envelope.packet_room();
        bytes < rate / 1000 * BACKLOG.as_millis() as usize
            && (bytes < spaced || !members.nodes.may_have_serf_agents())
    }

    /// Appends a broadcast.
    pub(super) fn push(&mut self, now: Instant, broadcast: Broadcast) {
        let queued = &mut self.queued[broadcast.queue as usize];
        queued.messages += 1;
        queued.bytes += broadcast.bytes();
        self.keyed += usize::from(broadcast.key.is_some());
        self.queue.push_back(broadcast);
        if self.due.is_none() {
            self.schedule(now);
        }
    }

    /// Whether a broadcast with this key is queued.
    pub(super) fn contains(&self, queue: Queue, key: &str) -> bool {
        self.position(queue, key).is_some()
    }

    /// Removes the queued broadcast with this key.
    pub(super) fn remove(&mut self, queue: Queue, key: &str) -> Option<Broadcast> {
        self.remove_at(self.position(queue, key)?)
    }

    fn position(&self, queue: Queue, key: &str) -> Option<usize> {
        if self.keyed == 0 {
            return None;
        }
        let mut queued = self.queue.iter();
        queued.position(|other| other.queue == queue && other.key.as_deref() == Some(key))
    }

    fn remove_at(&mut self, index: usize) -> Option<Broadcast> {
        let broadcast = self.queue.remove(index)?;
        let queued = &mut self.queued[broadcast.queue as usize];
        queued.messages -= 1;
        queued.bytes -= broadcast.bytes();
        self.keyed -= usize::from(broadcast.key.is_some());
        Some(broadcast)
    }

    /// When to call [`transmit`](Self::transmit) next.
    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Sends as many packets as the token bucket and the limit per iteration allow.
    ///
    /// `on_dequeue` is called for each broadcast that leaves the queue, with the number of
    /// verified members that it is sent to.
    pub(super) fn transmit(
        &mut self,
        cx: &mut Context,
        members: &Members,
        mut on_dequeue: impl FnMut(&mut Context, Broadcast, usize),
    ) {
        if self.due.is_none_or(|due| due > cx.now) {
            return;
        }
        let mut budget = PACKETS_PER_TURN;
        while budget > 0 && self.ready_at(cx.now) <= cx.now {
            if self.batch.is_empty() {
                if self.queue.is_empty() {
                    break;
                }
                let verified = self.start_batch(cx, members);
                for broadcast in &self.batch {
                    on_dequeue(cx, broadcast.clone(), verified);
                }
            }
            budget -= self.fan_out(cx, members, budget);
        }
        self.schedule(cx.now);
    }

    /// The earliest time, not before `now`, at which the next packet may be sent.
    fn ready_at(&self, now: Instant) -> Instant {
        let tokens = self.bucket.ready_at(now);
        if self.batch.is_empty() {
            tokens.max(self.next_batch)
        } else {
            tokens
        }
    }

    fn schedule(&mut self, now: Instant) {
        let ready_at = self.ready_at(now);
        if self.queue.is_empty() && self.batch.is_empty() {
            self.due = None;
            self.queue.shrink_to(PACKETS_PER_TURN);
        } else if ready_at <= now {
            // An overdue time stays as it is, because the event loop serves incoming packets
            // before timers that have only just become due.
            self.due.get_or_insert(now);
        } else {
            self.due = Some(ready_at);
        }
    }

    /// Moves one packet's worth of broadcasts, or one oversized broadcast, into the batch and
    /// selects its receivers. Returns how many of them are verified.
    fn start_batch(&mut self, cx: &mut Context, members: &Members) -> usize {
        let room = cx.envelope.packet_room();
        let mut bytes = 0;
        while let Some(next) = self.queue.front()
            && self.batch.len() < COMPOUND_MESSAGES_MAX
            && (bytes == 0 || bytes + next.bytes() <= room)
        {
            bytes += next.bytes();
            let next = self.remove_at(0);
            self.batch.extend(next);
        }
        if members.nodes.may_have_serf_agents() {
            self.next_batch = cx.now + SERF_SPACING;
        }
        self.receivers = members.pick_active(&mut cx.rng, RECEIVERS_MAX).into();
        let receivers = self.receivers.iter().filter_map(|id| members.get(*id));
        receivers.filter(|node| node.answered).count()
    }

    /// Sends the batch to at most `budget` further receivers. Returns their number.
    fn fan_out(&mut self, cx: &mut Context, members: &Members, budget: usize) -> usize {
        let now = cx.now;
        self.batch.retain(|broadcast| !broadcast.is_expired(now));
        let Some(oldest) = self.batch.first().map(|broadcast| broadcast.number) else {
            return 0;
        };
        let cost = HEADER_BYTES + self.batch.iter().map(Broadcast::bytes).sum::<usize>();
        let mut ids = Vec::with_capacity(budget.min(self.receivers.len()));
        let mut count = 0;
        while count < budget
            && self.bucket.is_ready(now)
            && let Some(id) = self.receivers.pop_front()
        {
            count += 1;
            self.bucket.spend(now, cost);
            match members.get(id).filter(|node| !node.is_gone()) {
                Some(node) if node.since <= oldest => ids.push(id),
                Some(newcomer) => self.send(cx, vec![id], newcomer.since),
                None => {}
            }
        }
        self.send(cx, ids, oldest);
        if self.receivers.is_empty() {
            self.batch.clear();
        }
        count
    }

    /// Sends the batch to members that joined before broadcast `since`.
    fn send(&self, cx: &mut Context, ids: Vec<NodeId>, since: u64) {
        // memberlist handles the last message of a packet first, so the newest goes in front.
        let batch = self.batch.iter().rev();
        let batch = batch.filter(|broadcast| broadcast.is_for(cx.now, since));
        let mut messages = Vec::with_capacity(self.batch.len());
        messages.extend(batch.map(|broadcast| broadcast.message.clone()));
        if !ids.is_empty() && !messages.is_empty() {
            cx.act(Action::SendToMany { ids, messages });
        }
    }
}
