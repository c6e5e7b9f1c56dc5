//! Join announcements: after its first join, a node sends its alive message directly to every member.
//!
//! Gossip alone converges slowly in a join storm, because every node has more new members to report than its packets
//! hold. An announcement reaches each member in a single hop instead.
//!
//! Each announcement starts with a [challenge](crate::gossip::challenge), a ping with a random nonce that names the
//! receiver. A serfling node of another cluster that has taken over a member's address drops the whole packet. The
//! intended receiver acks, which proves that the member is not spoofed. The ping and the ack also tell each side
//! whether the other runs Serf or serfling. A lost announcement is not repeated: rumors and anti-entropy cover the
//! loss.
//!
//! Members that this node learns of later need no announcement. They are
//! [pinged](JoinAnnouncer::probe_implementations), without the alive message, only when a direct send needs to know
//! whether they run Serf or serfling.
//!
//! A sliding window of unacked announcements paces the send, so the acks cannot overflow the socket buffer.

use std::time::Instant;

use crate::gossip::challenge::{Challenge, ChallengePurpose, PingSchedule};
use crate::gossip::codec::message::GossipMessage;
use crate::gossip::context::GossipContext;
use crate::gossip::dissemination::direct::RECEIVERS_MAX;
use crate::gossip::membership::state::Membership;
use crate::gossip::membership::table::{NodeEntry, NodeId};

/// Maximum number of unacked announcements.
const UNACKED_ANNOUNCEMENTS_MAX: usize = 64;

/// Whether this node has announced its join. A node announces only its first join, because announcing every rejoin
/// would cost O(n²) packets when a partition heals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum AnnouncementPhase {
    #[default]
    BeforeJoin,
    /// The cluster knows this node's name at another address: this node has either moved or is a duplicate. The
    /// announcements wait until a member pings this node by name, which happens only if the other address is
    /// unresponsive.
    NameConflict,
    Announced,
}

/// What the packets of a round contain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum RoundKind {
    /// Only a ping, whose ack reveals whether the member runs Serf or serfling.
    #[default]
    PingOnly,
    /// A ping, followed by this node's alive message.
    PingAndAlive,
}

/// Sends announcements in rounds, paced by a sliding window.
#[derive(Debug, Default)]
pub(crate) struct JoinAnnouncer {
    /// The members that have not been pinged yet in the current round.
    pending_receivers: Vec<NodeId>,
    round_kind: RoundKind,
    phase: AnnouncementPhase,
    /// The earliest time at which [`probe_implementations`](Self::probe_implementations) may start another round.
    next_round_at: Option<Instant>,
}

impl JoinAnnouncer {
    /// Announces this node to the members, if this was its first successful join.
    pub(crate) fn announce_first_join(&mut self, cx: &mut GossipContext, members: &Membership) {
        if members.live_peer_count > 0 && self.phase == AnnouncementPhase::BeforeJoin {
            self.phase = AnnouncementPhase::Announced;
            // Skip the members whose implementation is known. The implementation is learned from a member's own
            // messages, so those members have already been in contact with this node.
            let receivers = pick_with_unknown_implementation(cx, members);
            self.start_round(cx, members, receivers, RoundKind::PingAndAlive);
        }
    }

    /// Postpones the announcements, because an update lists this node's name at another address.
    pub(crate) fn handle_name_conflict(&mut self) {
        if self.phase == AnnouncementPhase::BeforeJoin {
            self.phase = AnnouncementPhase::NameConflict;
        }
    }

    /// Sends the postponed announcements once a member has pinged this node by name.
    pub(crate) fn handle_ping(&mut self, cx: &mut GossipContext, members: &Membership) {
        if self.phase == AnnouncementPhase::NameConflict {
            self.phase = AnnouncementPhase::Announced;
            let receivers = members.pick_live(&mut cx.rng, RECEIVERS_MAX);
            self.start_round(cx, members, receivers, RoundKind::PingAndAlive);
        }
    }

    /// Pings the members whose implementation is unknown, unless a round is in progress or began less than a probe
    /// interval ago.
    pub(crate) fn probe_implementations(&mut self, cx: &mut GossipContext, members: &Membership) {
        let is_round_due = self.next_round_at.is_none_or(|round_at| round_at <= cx.now);
        if is_round_due && unacked_count(cx) == 0 {
            let receivers = pick_with_unknown_implementation(cx, members);
            self.start_round(cx, members, receivers, RoundKind::PingOnly);
        }
    }

    fn start_round(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        receivers: Vec<NodeId>,
        round_kind: RoundKind,
    ) {
        (self.pending_receivers, self.round_kind) = (receivers, round_kind);
        self.next_round_at = Some(cx.now + cx.timing.probe_interval);
        self.fill_window(cx, members);
    }

    /// Sends queued announcements while the window has capacity. Call it whenever an announcement is acked, expires
    /// or is invalidated.
    pub(crate) fn fill_window(&mut self, cx: &mut GossipContext, members: &Membership) {
        while !members.has_left && unacked_count(cx) < UNACKED_ANNOUNCEMENTS_MAX {
            let Some(id) = self.pending_receivers.pop() else {
                // The round is complete, so release the list's memory.
                self.pending_receivers = Vec::new();
                return;
            };
            if let Some(node) = members.get(id).filter(|node| !node.is_departed()) {
                send_announcement(cx, members, node, self.round_kind);
            }
        }
    }
}

/// Number of announcements that await their ack.
fn unacked_count(cx: &GossipContext) -> usize {
    cx.challenges
        .count_with_purpose(&ChallengePurpose::JoinAnnouncement)
}

/// Picks the live members whose implementation is unknown, in random order.
fn pick_with_unknown_implementation(cx: &mut GossipContext, members: &Membership) -> Vec<NodeId> {
    let count = members
        .nodes
        .unknown_implementation_count()
        .min(RECEIVERS_MAX);
    let is_unknown = |_, node: &NodeEntry| node.has_unknown_implementation();
    members.nodes.pick(&mut cx.rng, count, is_unknown)
}

/// Sends one member the packet of a round, and registers its ping as a challenge.
fn send_announcement(
    cx: &mut GossipContext,
    members: &Membership,
    node: &NodeEntry,
    round_kind: RoundKind,
) {
    let addr = node.info.socket_addr();
    let challenge = Challenge {
        purpose: ChallengePurpose::JoinAnnouncement,
        name: node.info.name.clone(),
        addr,
    };
    let expiry = cx.now + cx.timing.probe_timeout;
    if let Some(nonce) = cx.register_challenge(challenge, PingSchedule::Once { expiry }) {
        let mut messages = vec![members.encode_ping(nonce, &node.info.name)];
        if round_kind == RoundKind::PingAndAlive {
            messages.push(GossipMessage::Update(members.nodes.local().to_update()).to_bytes());
        }
        cx.send_packet(addr, &messages, node.info.protocol.max);
    }
}
