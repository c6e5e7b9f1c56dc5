//! Greetings: after its first join, a node sends its alive message directly to every member.
//!
//! Rumors alone spread a mass start slowly, because every node has more new members to report than its packets hold. The direct send
//! takes one round trip instead.
//!
//! Each greeting starts with a [challenge](crate::gossip::challenge) that names the receiver. A serfling node of another cluster that
//! has taken over a member's address drops the whole packet. The intended receiver acks, which verifies that member and tells both
//! sides which implementation the other runs. A lost greeting is not repeated: rumors and anti-entropy cover it.
//!
//! The same ping without the alive message [identifies](Greetings::identify) members that were learned in another way.
//!
//! A sliding window of unanswered greetings paces the send, so the acks cannot overflow the socket buffer.

use std::time::Instant;

use crate::gossip::challenge::{Challenge, Goal, Schedule};
use crate::gossip::codec::message::Message;
use crate::gossip::context::Context;
use crate::gossip::dissemination::direct::RECEIVERS_MAX;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::{Node, NodeId};

/// Maximum number of unanswered greetings.
const WINDOW: usize = 64;

/// Whether this node has announced itself. It does so only once, because greeting at every rejoin would cost O(n²) packets when a
/// partition heals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    BeforeJoin,
    /// The cluster knows this node's name at another address: this node has either moved or is a duplicate. The greetings wait until
    /// a member pings this node by name, which happens only if the other address is silent.
    Disputed,
    Announced,
}

/// The members that are still to be greeted.
#[derive(Debug, Default)]
pub(crate) struct Greetings {
    queue: Vec<NodeId>,
    /// Whether the current round carries this node's alive message.
    announces: bool,
    phase: Phase,
    /// Rate limit for [`identify`](Self::identify).
    next_round: Option<Instant>,
}

impl Greetings {
    /// Handles a successful join.
    pub(crate) fn handle_joined(&mut self, cx: &mut Context, members: &Members) {
        if members.peers_active > 0 && self.phase == Phase::BeforeJoin {
            self.phase = Phase::Announced;
            // A member from which this node has heard knows this node already.
            let receivers = unidentified(cx, members);
            self.start_round(cx, members, receivers, true);
        }
    }

    /// Handles a claim that this node's name belongs to another address.
    pub(crate) fn handle_name_conflict(&mut self) {
        if self.phase == Phase::BeforeJoin {
            self.phase = Phase::Disputed;
        }
    }

    /// Handles a ping from another member that names this node.
    pub(crate) fn handle_ping(&mut self, cx: &mut Context, members: &Members) {
        if self.phase == Phase::Disputed {
            self.phase = Phase::Announced;
            let receivers = members.pick_active(&mut cx.rng, RECEIVERS_MAX);
            self.start_round(cx, members, receivers, true);
        }
    }

    /// Pings the members whose implementation is unknown, unless a round is in progress or began less than a probe interval ago.
    pub(crate) fn identify(&mut self, cx: &mut Context, members: &Members) {
        let is_allowed = self.next_round.is_none_or(|next| next <= cx.now);
        if is_allowed && cx.challenges.count(&Goal::Greeting) == 0 {
            let receivers = unidentified(cx, members);
            self.start_round(cx, members, receivers, false);
        }
    }

    fn start_round(
        &mut self,
        cx: &mut Context,
        members: &Members,
        receivers: Vec<NodeId>,
        announces: bool,
    ) {
        (self.queue, self.announces) = (receivers, announces);
        self.next_round = Some(cx.now + cx.timing.probe_interval);
        self.fill_window(cx, members);
    }

    /// Sends queued greetings while the window has room. Call it whenever a greeting is answered, expires or becomes void.
    pub(crate) fn fill_window(&mut self, cx: &mut Context, members: &Members) {
        while !members.left && cx.challenges.count(&Goal::Greeting) < WINDOW {
            let Some(id) = self.queue.pop() else {
                self.queue = Vec::new();
                return;
            };
            if let Some(node) = members.get(id).filter(|node| !node.is_gone()) {
                greet(cx, members, node, self.announces);
            }
        }
    }
}

/// Picks the live members whose implementation is unknown, in random order.
fn unidentified(cx: &mut Context, members: &Members) -> Vec<NodeId> {
    let count = members.nodes.unidentified().min(RECEIVERS_MAX);
    let is_unidentified = |_, node: &Node| node.is_unidentified();
    members.nodes.pick(&mut cx.rng, count, is_unidentified)
}

fn greet(cx: &mut Context, members: &Members, node: &Node, announces: bool) {
    let addr = node.info.socket_addr();
    let challenge = Challenge {
        goal: Goal::Greeting,
        name: node.info.name.clone(),
        addr,
    };
    let until = cx.now + cx.timing.probe_timeout;
    if let Some(nonce) = cx.challenge(challenge, Schedule::Once { until }) {
        let mut messages = vec![members.ping(nonce, &node.info.name)];
        if announces {
            messages.push(Message::Claim(members.nodes.local().claim()).to_bytes());
        }
        cx.send_packet(addr, &messages, node.info.protocol.max);
    }
}
