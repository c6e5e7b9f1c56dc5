//! Join announcements: after its first join, a node sends its alive message directly to every
//! member.
//!
//! Gossip alone converges slowly in a join storm, because every node has more new members to report
//! than its packets hold. An announcement reaches each member in a single hop instead.
//!
//! Each announcement starts with a [challenge](crate::cluster::gossip::challenge), a ping with a
//! random nonce that names the receiver. A serfling node of another cluster that has taken over a
//! member's address drops the whole packet. The intended receiver acks, which proves that the
//! member is not spoofed. The ping and the ack also tell each side whether the other runs Serf or
//! serfling. A lost announcement is not repeated: rumors and anti-entropy cover the loss.
//!
//! A sliding window of unacked announcements paces the send, so the acks cannot overflow the socket
//! buffer.

use crate::cluster::gossip::challenge::{Challenge, ChallengePurpose, PingSchedule};
use crate::cluster::gossip::codec::message::GossipMessage;
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::dissemination::direct::RECEIVERS_MAX;
use crate::cluster::gossip::membership::record::{MemberRecord, NodeId};
use crate::cluster::gossip::membership::state::Membership;

/// Maximum number of unacked announcements.
const UNACKED_ANNOUNCEMENTS_MAX: usize = 64;

/// Whether this node has announced its join. A node announces only its first join, because
/// announcing every rejoin would cost O(n²) packets when a partition heals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum AnnouncementPhase {
    #[default]
    BeforeJoin,
    /// The cluster knows this node's name at another address: this node has either moved or is a
    /// duplicate. The announcements wait until a member pings this node by name, which happens only
    /// if the other address is unresponsive.
    NameConflict,
    Announced,
}

/// Sends the announcements, paced by a sliding window.
#[derive(Debug, Default)]
pub(crate) struct JoinAnnouncer {
    /// The members that have not been sent the announcement yet.
    pending_receivers: Vec<NodeId>,
    phase: AnnouncementPhase,
}

impl JoinAnnouncer {
    /// Announces this node to the members, if this was its first successful join.
    pub(crate) fn announce_first_join(&mut self, cx: &mut GossipContext, members: &Membership) {
        if members.live_peer_count() > 0 && self.phase == AnnouncementPhase::BeforeJoin {
            self.phase = AnnouncementPhase::Announced;
            // A verified member has already been in contact with this node.
            let count = members.nodes.totals().unverified_count.min(RECEIVERS_MAX);
            let is_new = |_, node: &MemberRecord| node.is_live() && !node.is_verified();
            self.pending_receivers = members.nodes.pick(&mut cx.rng, count, is_new);
            self.fill_window(cx, members);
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
            self.pending_receivers = members.pick_live(&mut cx.rng, RECEIVERS_MAX);
            self.fill_window(cx, members);
        }
    }

    /// Sends queued announcements while the window has capacity. Call it whenever an announcement
    /// is acked, expires or is invalidated.
    pub(crate) fn fill_window(&mut self, cx: &mut GossipContext, members: &Membership) {
        while !members.has_left && unacked_count(cx) < UNACKED_ANNOUNCEMENTS_MAX {
            let Some(id) = self.pending_receivers.pop() else {
                // The announcement is complete, so release the list's memory.
                self.pending_receivers = Vec::new();
                return;
            };
            if let Some(node) = members.get(id).filter(|node| node.is_live()) {
                send_announcement(cx, members, node);
            }
        }
    }
}

/// Number of announcements that await their ack.
fn unacked_count(cx: &GossipContext) -> usize {
    cx.challenges
        .count_with_purpose(&ChallengePurpose::JoinAnnouncement)
}

/// Sends one member the announcement, and registers its ping as a challenge.
fn send_announcement(cx: &mut GossipContext, members: &Membership, node: &MemberRecord) {
    let addr = node.info.socket_addr();
    let challenge = Challenge {
        purpose: ChallengePurpose::JoinAnnouncement,
        name: node.info.name.clone(),
        addr,
    };
    let expiry = cx.now + cx.timing.probe_timeout;
    if let Some(nonce) = cx.register_challenge(challenge, PingSchedule::Once { expiry }) {
        let alive = GossipMessage::Update(members.nodes.local().to_update()).to_bytes();
        let messages = [members.encode_ping(nonce, &node.info.name), alive];
        cx.send_packet(addr, &messages, node.info.protocol.max);
    }
}
