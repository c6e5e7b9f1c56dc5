//! Rumor mongering: every node that learns of a broadcast retransmits it a limited number of times.
//! While a broadcast is queued for retransmission, it is called a *rumor*.
//!
//! Once per `gossip_interval`, a node sends its queued rumors to `gossip_nodes` random members.
//! Rumors are also piggybacked on pings and acks. Source: hashicorp/memberlist, `state.go`
//! (`gossip`) and `net.go` (`getBroadcasts`).
//!
//! Rumors are best effort. A full queue drops entries, and events and queries expire; anti-entropy
//! repairs what is lost. Three details differ from memberlist:
//!
//! - A quarter of each packet is reserved for user messages, so membership churn cannot starve
//!   them. Only an update that is too large for the other three quarters may use the reserve.
//! - Targets are sampled without replacement. memberlist samples each round independently, and so
//!   misses a member of a five-node cluster with about one query in 200.
//! - While a gossip round has a live verified target, its transmissions to unverified members
//!   (which have never acked a ping from this node) do not count toward the retransmit limit, so
//!   spoofed members cannot absorb a rumor in those rounds. Piggybacked transmissions count whether
//!   or not the member is verified.
//!
//! Departed members get no rumors, so a round that has picked only those also goes to live members.
//! The queues for events and queries hold 512 entries each. An entry expires after 50 gossip
//! intervals, or at the query's timeout.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Instant;

use super::broadcast::{Broadcast, BroadcastKind};
use super::rumor_queue::{RUMOR_OVERHEAD_BYTES, RumorCapacity, RumorQueue, TransmitParams};
use crate::cluster::gossip::action::{GossipAction, Urgency};
use crate::cluster::gossip::codec::message::GossipMessage;
use crate::cluster::gossip::codec::packet::COMPOUND_ENTRY_BYTES;
use crate::cluster::gossip::codec::shared_message::SharedMessage;
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::event::GossipEvent;
use crate::cluster::gossip::membership::record::{LOCAL_ID, MemberRecord, NodeId};
use crate::cluster::gossip::membership::state::Membership;
use crate::model::{NodeName, TrafficClass};

/// Capacity of the event and query queues. A longer queue would not help, because Serf agents
/// reject a message whose Lamport time is more than 512 behind the latest one.
const EVENT_OR_QUERY_RUMORS_MAX: usize = 512;
/// Capacity of the membership and intent queues in a small cluster.
const RUMORS_ABOUT_NODES_MIN: usize = 4096;
/// The free space of a packet is divided by this value to get the part that is reserved for user
/// messages.
const USER_MESSAGE_RESERVE_DIVISOR: usize = 4;
/// Lifetime of an event or query rumor, in gossip intervals: 10 s with the LAN profile.
const EVENT_OR_QUERY_TTL_ROUNDS: u32 = 50;

/// Which members to pick gossip targets from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TargetPool {
    Verified,
    Unverified,
}

/// Gossips the queued rumors: runs the gossip rounds, picks their targets, and fills each packet
/// from one queue per kind of broadcast.
#[derive(Debug)]
pub(super) struct RumorMonger {
    /// Indexed by [`BroadcastKind`].
    queues: [RumorQueue; BroadcastKind::COUNT],
    /// The order in which the queues of user messages (all kinds except membership updates) fill
    /// the next packet. The order rotates, so that no queue is starved.
    user_queue_order: [BroadcastKind; 3],
    /// The targets of the latest transmissions, most recent last. Avoiding these members implements
    /// sampling without replacement.
    recent_targets: VecDeque<NodeId>,
    /// When the next gossip round is due. The timer runs only while there are rumors, so that an
    /// idle node does not wake up.
    next_round_at: Option<Instant>,
}

impl RumorMonger {
    pub(super) fn new() -> Self {
        Self {
            queues: Default::default(),
            user_queue_order: [
                BroadcastKind::Intents,
                BroadcastKind::Queries,
                BroadcastKind::Events,
            ],
            recent_targets: VecDeque::new(),
            next_round_at: None,
        }
    }

    /// Number of queued rumors.
    pub(super) fn total_queued_count(&self) -> usize {
        self.queues.iter().map(RumorQueue::len).sum()
    }

    /// Number of queued rumors of one kind.
    pub(super) fn queued_count(&self, kind: BroadcastKind) -> usize {
        self.queues[kind as usize].len()
    }

    /// Whether a rumor about the node `subject` is queued.
    pub(super) fn contains(&self, kind: BroadcastKind, subject: &NodeName) -> bool {
        self.queues[kind as usize].contains(subject)
    }

    /// Queues a rumor that has already been sent to `transmit_count` verified members.
    pub(super) fn push(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        mut rumor: Broadcast,
        transmit_count: usize,
    ) {
        let kind = rumor.kind;
        let bytes = cx.memory_budget.queued_broadcast_bytes_max();
        let capacity = if kind.is_event_or_query() {
            let expires_at = cx.now + cx.timing.gossip_interval * EVENT_OR_QUERY_TTL_ROUNDS;
            rumor.deadline = match rumor.deadline {
                Some(deadline) => Some(deadline.min(expires_at)),
                None => Some(expires_at),
            };
            let count = EVENT_OR_QUERY_RUMORS_MAX;
            RumorCapacity { count, bytes }
        } else {
            // Each node may have a rumor about it, so the capacity grows with the cluster.
            RumorCapacity {
                count: RUMORS_ABOUT_NODES_MIN.max(2 * members.nodes.len()),
                bytes: bytes.max(2 * RUMOR_OVERHEAD_BYTES * members.nodes.len()),
            }
        };

        let rumor_queue = &mut self.queues[kind as usize];
        if transmit_count >= retransmit_limit(cx, members)
            || rumor.encoded_len() > cx.envelope.payload_bytes_max()
        {
            rumor_queue.discard(rumor);
        } else {
            let dropped_count = rumor_queue.push(rumor, transmit_count, capacity);
            // Dropping event and query rumors is routine under load, and their source has already
            // sent them directly.
            if !kind.is_event_or_query() {
                cx.stats.queue_drops += dropped_count;
            }
        }

        self.emit_finished_broadcasts(cx);
        self.schedule_round(cx, members);
    }

    /// Starts the gossip timer if there are rumors and other nodes.
    pub(super) fn schedule_round(&mut self, cx: &mut GossipContext, members: &Membership) {
        if self.next_round_at.is_none() && self.total_queued_count() > 0 && members.nodes.len() > 1
        {
            // Start at a random point of the interval, as if memberlist's free-running ticker had
            // never stopped.
            self.next_round_at = Some(cx.now + cx.random_fraction_of(cx.timing.gossip_interval));
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.next_round_at
    }

    /// Runs a gossip round if one is due.
    pub(super) fn handle_timeout(&mut self, cx: &mut GossipContext, members: &Membership) {
        if self.next_round_at.is_none_or(|deadline| deadline > cx.now) {
            return;
        }
        self.next_round_at = None;

        for kind in [BroadcastKind::Queries, BroadcastKind::Events] {
            self.queues[kind as usize].expire(cx.now);
        }
        self.emit_finished_broadcasts(cx);
        if self.total_queued_count() == 0 {
            return;
        }

        // Prefer verified members, but always include at least one unverified member, so that
        // members that have just joined receive gossip too.
        let fanout = cx.timing.gossip_nodes;
        let now = cx.now;
        let retention = cx.timing.gossip_to_the_dead;
        let is_gossiped =
            |node: &MemberRecord| node.is_live() || now <= node.state.since + retention;
        let mut verified =
            self.pick_targets(cx, members, fanout, TargetPool::Verified, is_gossiped);
        let unverified_count = (fanout - verified.len()).max(1);
        let mut unverified = self.pick_targets(
            cx,
            members,
            unverified_count,
            TargetPool::Unverified,
            is_gossiped,
        );
        if verified.is_empty() && unverified.is_empty() {
            return;
        }

        // Departed members get no rumors, and so never become recent targets. A few of them would
        // take every round from the live members.
        let is_live = MemberRecord::is_live;
        if !verified.is_empty() && !has_live_member(members, &verified) {
            verified.extend(self.pick_targets(cx, members, fanout, TargetPool::Verified, is_live));
        }
        let has_verified_receiver = has_live_member(members, &verified);
        if !has_verified_receiver && !has_live_member(members, &unverified) {
            unverified.extend(self.pick_targets(
                cx,
                members,
                fanout,
                TargetPool::Unverified,
                is_live,
            ));
        }

        // Transmissions to unverified members count only if no verified member gets the rumors.
        // Otherwise a rumor could never finish.
        for id in unverified {
            self.gossip_to(cx, members, id, !has_verified_receiver);
        }
        for id in verified {
            self.gossip_to(cx, members, id, true);
        }
        self.next_round_at = Some(cx.now + cx.timing.gossip_interval);
    }

    /// Sends a packet of rumors to a member, if there are any for that member.
    fn gossip_to(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        id: NodeId,
        counts_toward_limit: bool,
    ) {
        let mut messages = Vec::new();
        self.fill_packet(cx, members, id, counts_toward_limit, &mut messages);
        if !messages.is_empty() {
            cx.queue_action(GossipAction::SendToMany {
                ids: vec![id],
                messages,
                urgency: Urgency::Background,
                class: TrafficClass::Bulk,
            });
        }
    }

    /// Sends a message to a member, and piggybacks as many rumors as fit.
    ///
    /// `is_udp_reachable` is false if UDP packets to the member are known to get lost. The packet
    /// then carries no rumors, so that probes stay small enough to survive a path MTU black hole.
    pub(super) fn piggyback(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        (to, id): (SocketAddr, NodeId),
        message: &[u8],
        is_udp_reachable: bool,
    ) {
        let mut messages = vec![message.into()];
        if is_udp_reachable {
            // A packet to a recent target does not count toward the retransmit limit. Otherwise one
            // member could use up all transmissions of a rumor by sending a flood of pings.
            let counts_toward_limit = !self.recent_targets.contains(&id);
            self.fill_packet(cx, members, id, counts_toward_limit, &mut messages);
        } else {
            messages.extend(encode_accusation(members, id));
        }
        cx.send_piggybacked(to, &messages);
    }

    /// Picks up to `count` random targets from `pool` that satisfy `predicate`. Recent targets are
    /// picked only if there are no others.
    fn pick_targets(
        &self,
        cx: &mut GossipContext,
        members: &Membership,
        count: usize,
        pool: TargetPool,
        predicate: impl Fn(&MemberRecord) -> bool,
    ) -> Vec<NodeId> {
        let is_verified = pool == TargetPool::Verified;
        let nodes = &members.nodes;
        let is_eligible = |id: NodeId, node: &MemberRecord| {
            id != LOCAL_ID && node.is_verified() == is_verified && predicate(node)
        };
        let is_eligible_and_not_recent =
            |id, node: &MemberRecord| is_eligible(id, node) && !self.recent_targets.contains(&id);
        let mut targets = if is_verified {
            nodes.pick_verified(&mut cx.rng, count, is_eligible_and_not_recent)
        } else {
            nodes.pick(&mut cx.rng, count, is_eligible_and_not_recent)
        };

        let recent_targets = self.recent_targets.iter().copied();
        let recent_targets =
            recent_targets.filter(|id| nodes.get(*id).is_some_and(|node| is_eligible(*id, node)));
        targets.extend(recent_targets.take(count - targets.len()));
        targets
    }

    /// Appends rumors for a member to `messages` until the packet is full.
    ///
    /// A member that is not alive first gets the suspect or dead message about itself, so that it
    /// can refute. A failed or left member gets nothing else, because a node of another cluster may
    /// have taken over its address.
    fn fill_packet(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        id: NodeId,
        counts_toward_limit: bool,
        messages: &mut Vec<SharedMessage>,
    ) {
        let Some(node) = members.get(id) else {
            return;
        };
        messages.extend(encode_accusation(members, id));
        if !node.is_live() || self.total_queued_count() == 0 {
            return;
        }

        let limit = retransmit_limit(cx, members);
        let transmission = TransmitParams {
            now: cx.now,
            first_seq: node.first_broadcast_seq,
            retransmit_limit: counts_toward_limit.then_some(limit),
        };
        let encoded_lens = messages
            .iter()
            .map(|message| message.len() + COMPOUND_ENTRY_BYTES);
        let mut remaining_bytes = cx
            .envelope
            .payload_bytes_max()
            .saturating_sub(encoded_lens.sum());
        let has_user_rumors =
            self.total_queued_count() > self.queued_count(BroadcastKind::Membership);
        let reserved_bytes = if has_user_rumors {
            remaining_bytes / USER_MESSAGE_RESERVE_DIVISOR
        } else {
            0
        };

        let mut packet_rumors = Vec::new();
        let membership_queue = &mut self.queues[BroadcastKind::Membership as usize];
        let mut membership_bytes = membership_queue.fill_packet(
            transmission,
            remaining_bytes - reserved_bytes,
            &mut packet_rumors,
        );
        if membership_bytes == 0 && reserved_bytes > 0 {
            // With long tags and small packets, a refutation fits only without the reserve.
            membership_bytes =
                membership_queue.fill_packet(transmission, remaining_bytes, &mut packet_rumors);
        }
        remaining_bytes -= membership_bytes;

        let first_user_index = packet_rumors.len();
        for kind in self.user_queue_order {
            let queue = &mut self.queues[kind as usize];
            let used_bytes = queue.fill_packet(transmission, remaining_bytes, &mut packet_rumors);
            remaining_bytes -= used_bytes;
        }
        self.user_queue_order.rotate_left(1);

        // memberlist handles the last message of a packet first, so the newest goes in front.
        packet_rumors[first_user_index..].sort_by_key(|(seq, _)| Reverse(*seq));
        if counts_toward_limit && !packet_rumors.is_empty() {
            self.recent_targets.retain(|target_id| *target_id != id);
            self.recent_targets.push_back(id);
            let excess_count = self.recent_targets.len().saturating_sub(limit);
            self.recent_targets.drain(..excess_count);
        }
        messages.extend(packet_rumors.into_iter().map(|(_, message)| message));
        self.emit_finished_broadcasts(cx);
    }

    /// Emits `BroadcastDone` for each finished rumor that has a token.
    fn emit_finished_broadcasts(&mut self, cx: &mut GossipContext) {
        for queue in &mut self.queues {
            while let Some(token) = queue.poll_finished() {
                cx.emit(GossipEvent::BroadcastDone(token));
            }
        }
    }
}

/// Encodes the suspect or dead message about a member. Returns `None` if the member is alive.
fn encode_accusation(members: &Membership, id: NodeId) -> Option<SharedMessage> {
    let update = members.get(id)?.to_accusation(&members.name)?;
    Some(GossipMessage::Update(update).to_bytes().as_slice().into())
}

fn has_live_member(members: &Membership, ids: &[NodeId]) -> bool {
    ids.iter()
        .any(|id| members.get(*id).is_some_and(MemberRecord::is_live))
}

fn retransmit_limit(cx: &GossipContext, members: &Membership) -> usize {
    cx.timing.retransmit_limit(members.nodes.len()) as usize
}
