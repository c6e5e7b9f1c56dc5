//! Rumor mongering: every node that learns of a broadcast retransmits it a limited number of times.
//!
//! Once per `gossip_interval`, a node sends its queued rumors to `gossip_nodes` random members.
//! Rumors are also piggybacked on pings and acks. Source: hashicorp/memberlist, `state.go`
//! (`gossip`) and `net.go` (`getBroadcasts`).
//!
//! Rumors are best effort. A full queue drops entries, and events and queries expire; anti-entropy
//! repairs what is lost. Three details differ from memberlist:
//!
//! - A quarter of each packet is reserved for user messages, so membership churn cannot starve them.
//! - Targets are sampled without replacement. memberlist samples each round independently, and so
//!   misses a member of a five-node cluster with about one query in 200.
//! - Transmissions to unverified members do not count toward the retransmit limit, so spoofed
//!   members cannot absorb a rumor.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Instant;

use super::broadcast::{Broadcast, Queue};
use super::queue::{RumorQueue, Transmission};
use crate::gossip::action::Action;
use crate::gossip::codec::message::Message;
use crate::gossip::codec::packet::COMPOUND_ENTRY_BYTES;
use crate::gossip::codec::shared_message::SharedMessage;
use crate::gossip::context::Context;
use crate::gossip::event::GossipEvent;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::{LOCAL, Node, NodeId};
use crate::model::NodeName;

/// Capacity of the event and query queues. Serf agents reject messages that are further behind.
const TRANSIENT_QUEUE_MAX: usize = 512;
/// Lifetime of an event or query rumor, in gossip intervals: 10 s with the LAN profile.
const TRANSIENT_ROUNDS: u32 = 50;

/// The rumor queues and the gossip timer.
#[derive(Debug)]
pub(super) struct Rumors {
    /// Indexed by [`Queue`].
    queues: [RumorQueue; Queue::COUNT],
    /// The order in which user queues fill the next packet. It rotates, so none is starved.
    user_queues: [Queue; 3],
    /// The targets of the latest transmissions, most recent last.
    recent: VecDeque<NodeId>,
    /// The timer runs only while there are rumors, so that an idle node does not wake up.
    next_round: Option<Instant>,
}

impl Rumors {
    pub(super) fn new() -> Self {
        Self {
            queues: Default::default(),
            user_queues: [Queue::Intents, Queue::Queries, Queue::Events],
            recent: VecDeque::new(),
            next_round: None,
        }
    }

    /// Number of queued rumors.
    pub(super) fn len(&self) -> usize {
        self.queues.iter().map(RumorQueue::len).sum()
    }

    /// Number of queued rumors of one kind.
    pub(super) fn queued(&self, queue: Queue) -> usize {
        self.queues[queue as usize].len()
    }

    /// Whether a rumor with this key is queued.
    pub(super) fn contains(&self, queue: Queue, key: &NodeName) -> bool {
        self.queues[queue as usize].contains(key)
    }

    /// Queues a rumor that has already been sent to `transmits` verified members.
    pub(super) fn push(
        &mut self,
        cx: &mut Context,
        members: &Members,
        mut rumor: Broadcast,
        transmits: usize,
    ) {
        let queue = rumor.queue;
        let capacity = if queue.is_transient() {
            let expiry = cx.now + cx.timing.gossip_interval * TRANSIENT_ROUNDS;
            rumor.deadline = Some(rumor.deadline.map_or(expiry, |at| at.min(expiry)));
            cx.memory.queued_broadcasts().min(TRANSIENT_QUEUE_MAX)
        } else {
            cx.memory.queued_broadcasts().max(2 * members.nodes.len())
        };
        let rumors = &mut self.queues[queue as usize];
        if transmits >= retransmit_limit(cx, members) || rumor.bytes() > cx.envelope.packet_room() {
            rumors.discard(rumor);
        } else {
            let dropped = rumors.push(rumor, transmits, capacity);
            // Dropping event and query rumors is routine under load: their origin has sent them.
            if !queue.is_transient() {
                cx.counters.queue_drops += dropped;
            }
        }
        self.report_finished(cx);
        self.schedule(cx, members);
    }

    /// Starts the gossip timer if there are rumors and other nodes.
    pub(super) fn schedule(&mut self, cx: &mut Context, members: &Members) {
        if self.next_round.is_none() && self.len() > 0 && members.nodes.len() > 1 {
            // A random phase, as if memberlist's ticker had kept running.
            self.next_round = Some(cx.now + cx.stagger(cx.timing.gossip_interval));
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.next_round
    }

    /// Runs a gossip round if one is due.
    pub(super) fn handle_timeout(&mut self, cx: &mut Context, members: &Members) {
        if self.next_round.take_if(|due| *due <= cx.now).is_none() {
            return;
        }
        for queue in [Queue::Queries, Queue::Events] {
            self.queues[queue as usize].expire(cx.now);
        }
        self.report_finished(cx);
        if self.len() == 0 {
            return;
        }
        // Unverified members fill the places that verified members leave, and always get one.
        let fanout = cx.timing.gossip_nodes;
        let verified = self.pick_targets(cx, members, fanout, true);
        let unverified = self.pick_targets(cx, members, (fanout - verified.len()).max(1), false);
        if verified.is_empty() && unverified.is_empty() {
            return;
        }
        let unverified = unverified.into_iter().map(|id| (id, verified.is_empty()));
        for (id, counts) in unverified.chain(verified.iter().map(|id| (*id, true))) {
            let mut messages = Vec::new();
            self.fill_packet(cx, members, id, counts, &mut messages);
            if !messages.is_empty() {
                let ids = vec![id];
                cx.act(Action::SendToMany { ids, messages });
            }
        }
        self.next_round = Some(cx.now + cx.timing.gossip_interval);
    }

    /// Sends a message to a member, and piggybacks as many rumors as fit.
    ///
    /// `arrives` is false if packets to the member are known to get lost. Such a packet carries no
    /// rumors, so that the next probe is small and succeeds if only large packets are dropped.
    pub(super) fn piggyback(
        &mut self,
        cx: &mut Context,
        members: &Members,
        (to, id): (SocketAddr, NodeId),
        message: &[u8],
        arrives: bool,
    ) {
        let mut messages = vec![message.into()];
        if arrives {
            let counts = !self.recent.contains(&id);
            self.fill_packet(cx, members, id, counts, &mut messages);
        } else {
            messages.extend(accusation(members, id));
        }
        // Protocol version 0, because memberlist only knows the receiver's version when it gossips.
        cx.send_packet(to, &messages, 0);
    }

    /// Picks up to `count` random targets that are `verified`, or are not. Recent targets are
    /// picked only if there are no others.
    fn pick_targets(
        &self,
        cx: &mut Context,
        members: &Members,
        count: usize,
        verified: bool,
    ) -> Vec<NodeId> {
        let (nodes, now, dead_for) = (&members.nodes, cx.now, cx.timing.gossip_to_the_dead);
        let is_eligible = |id: NodeId, node: &Node| {
            id != LOCAL
                && node.answered == verified
                && (!node.is_gone() || nodes.gone_for(now, id) <= dead_for)
        };
        let is_fresh = |id, node: &Node| is_eligible(id, node) && !self.recent.contains(&id);
        let mut targets = if verified {
            nodes.pick_known(&mut cx.rng, count, is_fresh)
        } else {
            nodes.pick(&mut cx.rng, count, is_fresh)
        };
        let recent = self.recent.iter().copied();
        let recent = recent.filter(|id| nodes.get(*id).is_some_and(|node| is_eligible(*id, node)));
        targets.extend(recent.take(count - targets.len()));
        targets
    }

    /// Appends rumors for a member to `messages` until the packet is full. If `counts` is set,
    /// this is one of each rumor's limited transmissions.
    ///
    /// A member that is not alive is told so first, so that it can refute. A failed or left member
    /// gets nothing else, because a node of another cluster may have taken over its address.
    fn fill_packet(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: NodeId,
        counts: bool,
        messages: &mut Vec<SharedMessage>,
    ) {
        let Some(node) = members.get(id) else {
            return;
        };
        messages.extend(accusation(members, id));
        if node.is_gone() || self.len() == 0 {
            return;
        }
        let limit = retransmit_limit(cx, members);
        let transmission = Transmission {
            now: cx.now,
            since: node.since,
            limit: counts.then_some(limit),
        };
        let used = messages
            .iter()
            .map(|used| used.len() + COMPOUND_ENTRY_BYTES);
        let mut room = cx.envelope.packet_room().saturating_sub(used.sum());
        let has_user_rumors = self.len() > self.queued(Queue::Membership);
        let reserved = if has_user_rumors { room / 4 } else { 0 };
        let mut taken = Vec::new();
        let membership = &mut self.queues[Queue::Membership as usize];
        room -= membership.take(transmission, room - reserved, &mut taken);
        let first_user = taken.len();
        for queue in self.user_queues {
            room -= self.queues[queue as usize].take(transmission, room, &mut taken);
        }
        self.user_queues.rotate_left(1);
        // memberlist handles the last message of a packet first, so the newest goes in front.
        taken[first_user..].sort_by_key(|(number, _)| Reverse(*number));
        if counts && !taken.is_empty() {
            self.recent.retain(|recent| *recent != id);
            self.recent.push_back(id);
            self.recent.drain(..self.recent.len().saturating_sub(limit));
        }
        messages.extend(taken.into_iter().map(|(_, message)| message));
        self.report_finished(cx);
    }

    fn report_finished(&mut self, cx: &mut Context) {
        for token in self.queues.iter_mut().flat_map(RumorQueue::drain_finished) {
            cx.emit(GossipEvent::BroadcastDone(token));
        }
    }
}

/// The suspect or dead message about a member that is not alive.
fn accusation(members: &Members, id: NodeId) -> Option<SharedMessage> {
    let claim = members.get(id)?.accusation(&members.name)?;
    Some(Message::Claim(claim).to_bytes().as_slice().into())
}

fn retransmit_limit(cx: &Context, members: &Members) -> usize {
    cx.timing.retransmit_limit(members.nodes.len()) as usize
}
