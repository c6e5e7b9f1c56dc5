//! Dissemination: gets each broadcast to all members.
//!
//! Two mechanisms from Demers et al. (1987) work together; anti-entropy repairs what both miss.
//!
//! | mechanism | used for | properties |
//! |---|---|---|
//! | [`direct`] send | broadcasts that originate here | one hop, FIFO, rate limited, never dropped |
//! | [`rumors`] | all other broadcasts | memberlist's gossip; may be dropped under load |
//!
//! A direct send counts toward the broadcast's retransmit limit, and the remaining transmissions
//! are made as a rumor. A [`hub`] also direct-sends the broadcasts that it forwards, because its
//! spokes cannot hear them from anyone else.
//!
//! Invariant: of two broadcasts with the same key, the older one never replaces the newer one.

mod broadcast;
pub(crate) mod direct;
mod hub;
mod queue;
mod rumors;

use std::net::SocketAddr;
use std::time::Instant;

use self::broadcast::Broadcast;
pub use self::broadcast::{BroadcastOptions, BroadcastToken, Queue};
use self::direct::DirectSend;
use self::hub::Spokes;
use self::rumors::Rumors;
use crate::gossip::action::Action;
use crate::gossip::codec::shared_message::SharedMessage;
use crate::gossip::context::Context;
use crate::gossip::event::GossipEvent;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::NodeId;
use crate::gossip::timing::Timing;
use crate::model::NodeName;

/// Routes broadcasts to the direct send queue or the rumor queues.
#[derive(Debug)]
pub(crate) struct Dissemination {
    direct: DirectSend,
    rumors: Rumors,
    spokes: Spokes,
    next_number: u64,
}

impl Dissemination {
    pub(crate) fn new(now: Instant, timing: &Timing) -> Self {
        Self {
            direct: DirectSend::new(now, timing.broadcast_rate),
            rumors: Rumors::new(),
            spokes: Spokes::default(),
            next_number: 0,
        }
    }

    /// Queues an encoded message of any size for all members.
    pub(crate) fn broadcast(
        &mut self,
        cx: &mut Context,
        members: &Members,
        queue: Queue,
        message: SharedMessage,
        options: BroadcastOptions,
    ) {
        let broadcast = Broadcast {
            queue,
            number: self.next_number,
            message,
            key: options.key,
            token: options.token,
            deadline: options.deadline,
        };
        self.next_number += 1;
        let is_alone = members.peers_active == 0;
        if is_alone && queue.is_transient() {
            // Members that join later are not sent this message anyway.
            return finish(cx, &broadcast);
        }
        // A broadcast inherits the direct send of the one that it replaces.
        let key = broadcast.key.as_ref();
        let replaced = key.and_then(|key| self.direct.remove(queue, key));
        let replaced = replaced.inspect(|replaced| finish(cx, replaced));
        let is_direct = options.direct
            || replaced.is_some()
            || self.spokes.is_hub(cx.now) && self.has_room(cx, members, queue);
        if is_direct && !is_alone {
            return self.direct.push(cx.now, broadcast);
        }
        if broadcast.bytes() > cx.envelope.packet_room() {
            // An oversized message cannot share a packet, so it gets a single round of its own.
            let ids = members.pick_active(&mut cx.rng, cx.timing.gossip_nodes);
            let messages = vec![broadcast.message.clone()];
            cx.act(Action::SendToMany { ids, messages });
        }
        self.rumors.push(cx, members, broadcast, 0);
    }

    /// Sends a message to a member, and piggybacks as many rumors as fit.
    ///
    /// `arrives` is false if packets to the member are known to get lost.
    pub(crate) fn send(
        &mut self,
        cx: &mut Context,
        members: &Members,
        to: (SocketAddr, NodeId),
        message: &[u8],
        arrives: bool,
    ) {
        self.rumors.piggyback(cx, members, to, message, arrives);
    }

    /// Restarts the gossip timer. Call it when a member joins or returns.
    pub(crate) fn resume(&mut self, cx: &mut Context, members: &Members) {
        self.rumors.schedule(cx, members);
    }

    /// Records that a member has answered a ping that this node relayed.
    pub(crate) fn handle_relayed(&mut self, cx: &Context, members: &Members, id: NodeId) {
        self.spokes.handle_relayed(cx, members, id);
    }

    /// Transmits the direct sends and rumors that are due.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context, members: &Members) {
        self.direct.transmit(cx, members, |cx, sent, verified| {
            self.rumors.push(cx, members, sent, verified);
        });
        self.rumors.handle_timeout(cx, members);
    }

    /// The time of the next gossip round.
    pub(crate) const fn next_round(&self) -> Option<Instant> {
        self.rumors.poll_timeout()
    }

    /// The time of the next direct send. It stays in the past while a backlog is worked off, so
    /// unlike a late timer it does not indicate a stall.
    pub(crate) const fn next_direct_send(&self) -> Option<Instant> {
        self.direct.poll_timeout()
    }

    /// The number that the next broadcast will get.
    pub(crate) const fn next_number(&self) -> u64 {
        self.next_number
    }

    /// Whether the direct send queue has room for another broadcast of this kind.
    pub(crate) fn has_room(&self, cx: &Context, members: &Members, queue: Queue) -> bool {
        self.direct.has_room(cx, members, queue)
    }

    /// Whether all direct sends of this kind are complete.
    pub(crate) fn is_flushed(&self, queue: Queue) -> bool {
        self.direct.is_flushed(queue)
    }

    /// Number of queued broadcasts.
    pub(crate) fn len(&self) -> usize {
        self.direct.len() + self.rumors.len()
    }

    /// Number of queued broadcasts of one kind.
    pub(crate) fn queued(&self, queue: Queue) -> usize {
        self.direct.queued(queue) + self.rumors.queued(queue)
    }

    /// Whether a membership update about this node is queued.
    pub(crate) fn has_update(&self, name: &NodeName) -> bool {
        let queue = Queue::Membership;
        self.rumors.contains(queue, name) || self.direct.contains(queue, name)
    }
}

fn finish(cx: &mut Context, broadcast: &Broadcast) {
    if let Some(token) = broadcast.token {
        cx.emit(GossipEvent::BroadcastDone(token));
    }
}
