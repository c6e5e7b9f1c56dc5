//! The passive side of the failure detector: acks for pings, and indirect probes on behalf of other
//! nodes.
//!
//! A ping names the address for its ack, and anyone can spoof that address. To limit amplification
//! attacks, each incoming packet has a budget for the bytes sent in response, and only members get
//! the data that the delegate (the Serf layer above) attaches to acks. Source:
//! hashicorp/memberlist, `net.go` (`handlePing`, `handleIndirectPing`).

use std::net::SocketAddr;

use crate::cluster::gossip::anti_entropy::digest::StateDigest;
use crate::cluster::gossip::challenge::{
    Challenge, ChallengePurpose, PingSchedule, RelayRequester,
};
use crate::cluster::gossip::codec::extension::Extensions;
use crate::cluster::gossip::codec::message::{Ack, GossipMessage, Ping};
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::membership::record::NodeId;
use crate::cluster::gossip::membership::state::Membership;
use crate::util::log::debug;

/// Limits the bytes sent in response to a packet, as a multiple of the packet's size. Once the
/// limit is reached, the packet's remaining pings are ignored. The first ping always gets an ack.
const AMPLIFICATION_FACTOR_MAX: usize = 2;

/// Acks pings, and acts as the *relay* of indirect probes: pings the target, and reports its ack or
/// a nack to the requester.
#[derive(Debug, Default)]
pub(crate) struct PingResponder {
    /// The delegate's payload for acks to members.
    pub(crate) ack_payload: Vec<u8>,
    /// The delegate's extension records for acks to serfling members.
    pub(crate) ack_extensions: Vec<u8>,
    /// The delegate's part of the digest.
    pub(crate) delegate_hash: u32,
    /// Whether this node has lost a name conflict, and so no longer acks pings.
    pub(crate) has_lost_name: bool,
    /// Bytes that may still be sent in response to the current packet.
    amplification_budget: usize,
}

impl PingResponder {
    /// The summary of this node's state that acks to serfling nodes carry, so that divergence is
    /// detected cheaply.
    pub(crate) fn digest(&self, members: &Membership) -> StateDigest {
        let live_hash = members.nodes.totals().members_hash;
        StateDigest {
            member_count: u16::try_from(members.live_peer_count() + 1).unwrap_or(u16::MAX),
            members_hash: live_hash.wrapping_add(members.nodes.departures_hash()),
            delegate_hash: self.delegate_hash,
        }
    }

    /// Resets the amplification budget for an incoming packet.
    pub(crate) const fn begin_packet(&mut self, packet_len: usize) {
        self.amplification_budget = AMPLIFICATION_FACTOR_MAX * packet_len;
    }

    /// Charges `len` bytes to the amplification budget of the latest packet, if they fit. Returns
    /// whether they did.
    pub(crate) fn try_charge(&mut self, len: usize) -> bool {
        if len > self.amplification_budget {
            self.amplification_budget = 0;
            return false;
        }
        self.amplification_budget -= len;
        true
    }

    /// Sends the ack for a ping to `to`. `member_id` identifies the sender, if the sender is a
    /// member at that address.
    pub(crate) fn handle_ping(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        (to, member_id): (SocketAddr, Option<NodeId>),
        ping: &Ping<'_>,
    ) {
        if self.amplification_budget == 0 || self.has_lost_name {
            return;
        }

        let payload: &[u8] = if member_id.is_some() {
            &self.ack_payload
        } else {
            &[]
        };
        let mut ack = Ack::new(ping.seq, payload);
        let mut extensions = Vec::new();
        // Only serfling nodes send the extensions field. Include the field in the ack, so that the
        // sender learns that this node runs serfling too. A non-member needs the digest most,
        // because this node may have restarted and forgotten it.
        if ping.extensions.is_present() {
            self.digest(members).encode(&mut extensions);
            if ping.extensions.version().is_some() {
                extensions.extend_from_slice(Extensions::VERSION.as_bytes());
            }
            if member_id.is_some() {
                extensions.extend_from_slice(&self.ack_extensions);
            }
            ack.extensions = Extensions::new(&extensions);
        }

        let encoded_ack = GossipMessage::Ack(ack).to_bytes();
        self.send_and_charge(cx, to, member_id, encoded_ack);
    }

    /// Pings a node on behalf of the sender of `request`.
    pub(crate) fn handle_indirect_ping(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        from: SocketAddr,
        request: &Ping<'_>,
    ) {
        let Some(target_ip) = request.target else {
            cx.stats.malformed += 1;
            return;
        };
        if self.amplification_budget == 0 {
            return;
        }

        let requester_addr = request.reply_addr(from);
        let is_requester_member = members
            .find_by_name_and_addr(&request.source_node, requester_addr)
            .is_some();
        // If neither the requester nor the target is known, the request was meant for the previous
        // owner of this address. Serving it would introduce this node to another cluster.
        if !is_requester_member && members.get_by_name(&request.node).is_none() {
            return;
        }

        let port = match request.port {
            0 => members.default_port,
            port => port,
        };
        let target_addr = SocketAddr::new(target_ip.to_canonical(), port);
        let challenge = Challenge {
            purpose: ChallengePurpose::Relay(RelayRequester {
                addr: requester_addr,
                seq: request.seq,
                wants_nack: request.nack,
                wants_digest: is_requester_member && request.extensions.is_present(),
            }),
            name: (&*request.node).into(),
            addr: target_addr,
        };

        let expiry = cx.now + cx.timing.probe_timeout;
        let Some(nonce) = cx.register_challenge(challenge, PingSchedule::Once { expiry }) else {
            debug!("memberlist: Too many concurrent indirect pings, from={from}");
            return;
        };
        let ping = members.encode_ping(nonce, &request.node);
        let target_id = members.find_by_name_and_addr(&request.node, target_addr);
        self.send_and_charge(cx, target_addr, target_id, ping);
    }

    /// Notifies the requester of an indirect probe that the target has acked.
    ///
    /// The ack carries this node's digest rather than the target's. A digest mismatch leads to a
    /// push/pull, and in a hub-and-spoke network the relay is the only node that the requester can
    /// connect to.
    pub(crate) fn relay_ack(
        &self,
        cx: &mut GossipContext,
        members: &Membership,
        requester: &RelayRequester,
    ) {
        let mut ack = Ack::new(requester.seq, &[]);
        let mut extensions = Vec::new();
        if requester.wants_digest {
            self.digest(members).encode(&mut extensions);
            ack.extensions = Extensions::new(&extensions);
        }
        cx.send_without_rumors(requester.addr, &GossipMessage::Ack(ack).to_bytes());
    }

    /// Notifies the requester of an indirect probe that the target has not acked.
    pub(crate) fn relay_nack(cx: &mut GossipContext, requester: &RelayRequester) {
        if requester.wants_nack {
            let nack = GossipMessage::Nack(requester.seq);
            cx.send_without_rumors(requester.addr, &nack.to_bytes());
        }
    }

    /// Sends a message and charges its size to the amplification budget. A packet to a member may
    /// be filled with rumors, so it counts as a full packet.
    fn send_and_charge(
        &mut self,
        cx: &mut GossipContext,
        to: SocketAddr,
        member_id: Option<NodeId>,
        message: Vec<u8>,
    ) {
        let bytes_before = cx.stats.bytes_out;
        cx.send(to, member_id, message);
        let sent_bytes = match member_id {
            Some(_) => cx.envelope.config.packet_bytes,
            None => usize::try_from(cx.stats.bytes_out - bytes_before).unwrap_or(usize::MAX),
        };
        self.amplification_budget = self.amplification_budget.saturating_sub(sent_bytes);
    }
}
