//! The passive side of the failure detector: acks for pings, and indirect probes on behalf of other nodes.
//!
//! A ping names the address for its ack, and anyone can forge that address. To limit amplification, each packet has a budget for the
//! bytes that it may cause, and only members get the delegate's data. Source: hashicorp/memberlist, `net.go` (`handlePing`,
//! `handleIndirectPing`).

use std::net::SocketAddr;

use log::debug;

use crate::gossip::anti_entropy::digest::Digest;
use crate::gossip::challenge::{Challenge, Goal, Requester, Schedule};
use crate::gossip::codec::extension::Extensions;
use crate::gossip::codec::message::{Ack, Message, Ping};
use crate::gossip::context::Context;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::NodeId;

/// The pings in a packet are served until they have caused this many bytes per byte of the packet. The first ping is always served.
const AMPLIFICATION_MAX: usize = 2;

/// Answers pings and indirect pings.
#[derive(Debug, Default)]
pub(crate) struct Responder {
    /// The delegate's payload for acks to members.
    pub(crate) payload: Vec<u8>,
    /// The delegate's extension records for acks to serfling members.
    pub(crate) records: Vec<u8>,
    /// The delegate's part of the digest.
    pub(crate) delegate_digest: u32,
    /// Bytes that the current packet may still cause.
    budget: usize,
}

impl Responder {
    /// This node's digest.
    pub(crate) fn digest(&self, members: &Members) -> Digest {
        Digest {
            count: u16::try_from(members.peers_active + 1).unwrap_or(u16::MAX),
            members: members.nodes.hash(),
            delegate: self.delegate_digest,
        }
    }

    /// Resets the budget for a packet of `length` bytes.
    pub(crate) const fn begin_packet(&mut self, length: usize) {
        self.budget = AMPLIFICATION_MAX * length;
    }

    /// Sends the ack for a ping to `to`, which is the address of `member` if the sender is one.
    pub(crate) fn handle_ping(
        &mut self,
        cx: &mut Context,
        members: &Members,
        (to, member): (SocketAddr, Option<NodeId>),
        ping: &Ping<'_>,
    ) {
        if self.budget == 0 {
            return;
        }
        let mut ack = Ack::new(ping.seq, member.map_or(&[], |_| &self.payload));
        let mut records = Vec::new();
        if ping.extensions.is_present() {
            if member.is_some() {
                self.digest(members).push_to(&mut records);
                records.extend_from_slice(&self.records);
            }
            ack.extensions = Extensions::new(&records);
        }
        let ack = Message::Ack(ack).to_bytes();
        self.send(cx, to, member, ack);
    }

    /// Pings a node on behalf of the sender of `request`.
    pub(crate) fn handle_indirect_ping(
        &mut self,
        cx: &mut Context,
        members: &Members,
        from: SocketAddr,
        request: &Ping<'_>,
    ) {
        let Some(target) = request.target else {
            cx.counters.malformed += 1;
            return;
        };
        let requester = request.answer_to(from);
        let is_member = members.at(&request.source_node, requester).is_some();
        // If neither node is known, the request was meant for the previous owner of this address. Serving it would introduce this
        // node to another cluster.
        if self.budget == 0 || !is_member && members.named(&request.node).is_none() {
            return;
        }
        let port = match request.port {
            0 => members.default_port,
            port => port,
        };
        let addr = SocketAddr::new(target.to_canonical(), port);
        let challenge = Challenge {
            goal: Goal::Relay(Requester {
                addr: requester,
                sequence: request.seq,
                wants_nack: request.nack,
                wants_digest: is_member && request.extensions.is_present(),
            }),
            name: (&*request.node).into(),
            addr,
        };
        let until = cx.now + cx.timing.probe_timeout;
        let Some(nonce) = cx.challenge(challenge, Schedule::Once { until }) else {
            return debug!("memberlist: Too many concurrent indirect pings, from={from}");
        };
        let ping = members.ping(nonce, &request.node);
        self.send(cx, addr, members.at(&request.node, addr), ping);
    }

    /// Tells the requester of an indirect probe that the target has answered.
    ///
    /// The ack carries this node's own digest: in a hub-and-spoke network, the relay is the only node that the requester can reach.
    pub(crate) fn relay_ack(&self, cx: &mut Context, members: &Members, requester: &Requester) {
        let mut ack = Ack::new(requester.sequence, &[]);
        let mut records = Vec::new();
        if requester.wants_digest {
            self.digest(members).push_to(&mut records);
            ack.extensions = Extensions::new(&records);
        }
        cx.send_alone(requester.addr, &Message::Ack(ack).to_bytes());
    }

    /// Tells the requester of an indirect probe that the target has not answered.
    pub(crate) fn relay_nack(cx: &mut Context, requester: &Requester) {
        if requester.wants_nack {
            let nack = Message::Nack(requester.sequence);
            cx.send_alone(requester.addr, &nack.to_bytes());
        }
    }

    /// Sends a message and charges the budget. A packet to a member may be filled with rumors, so it counts as full.
    fn send(&mut self, cx: &mut Context, to: SocketAddr, member: Option<NodeId>, message: Vec<u8>) {
        let before = cx.counters.bytes_out;
        cx.send(to, member, message);
        let sent = match member {
            Some(_) => cx.envelope.config.packet_bytes,
            None => usize::try_from(cx.counters.bytes_out - before).unwrap_or(usize::MAX),
        };
        self.budget = self.budget.saturating_sub(sent);
    }
}
