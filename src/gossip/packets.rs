//! Routes the messages of incoming UDP packets, and the results of [challenges](super::challenge), to the components.
//!
//! An address can pass from one cluster to another while the previous cluster still gossips to it. Without an encryption key or a
//! label, such packets look valid, so three rules keep the clusters apart:
//!
//! - A packet that starts with a ping for another node is dropped.
//! - An alive message about an unknown node is accepted only from a member's host, or in a packet that pings this node by name.
//! - An indirect ping is served only if its source or its target is known.

use std::net::SocketAddr;

use log::{error, warn};
use zeroize::Zeroizing;

use super::Gossip;
use super::challenge::{Challenge, Due, Goal};
use super::codec::message::{Ack, Claim, Message, NodeState, Ping};
use super::codec::packet::{Messages, Nesting, PacketError};
use super::diagnostics::journal::Observation;
use super::diagnostics::rejections::{Reason, Transport};
use super::event::GossipEvent;
use super::failure_detector::probe::send_indirect_pings;
use super::failure_detector::responder::Responder;
use super::join::reconnect::Reconnect;
use super::membership::state::{Members, Trust};
use super::membership::table::Implementation;
use super::membership::updates::Rebroadcast;
use super::membership::validation::Validator;
use crate::model::NodeName;

/// What the messages of a packet have revealed about its sender so far.
struct Sender {
    addr: SocketAddr,
    /// Whether the packet contains a ping that names this node.
    knows_this_node: bool,
    /// The source of that ping, if it is not a member. The rest of the packet may make it one, as a greeting does.
    newcomer: Option<(NodeName, SocketAddr, Implementation)>,
}

impl Sender {
    /// Whether a claim from this sender is plausibly about this node's cluster.
    fn may_claim(&self, members: &Members, claim: &Claim<'_>) -> bool {
        claim.state != NodeState::Alive
            || self.knows_this_node
            || members.named(&claim.node).is_some()
            || members.has_host(self.addr.ip())
    }
}

/// Packets.
impl Gossip {
    pub(super) fn handle_packet(&mut self, from: SocketAddr, packet: &[u8]) {
        let cx = &mut self.cx;
        cx.counters.packets_in += 1;
        cx.counters.bytes_in += packet.len() as u64;
        if let Err(error) = self.members.admission.check_ip(from.ip()) {
            cx.rejections
                .add(cx.now, from, Transport::Packet, Reason::NotAllowed);
            warn!("memberlist: Rejecting a packet: {error} from={from}");
            return;
        }
        let mut sender = Sender {
            addr: from,
            knows_this_node: false,
            newcomer: None,
        };
        let mut scratch = std::mem::take(&mut self.scratch);
        match cx.envelope.open_packet(packet, &mut scratch) {
            // The borrow of the envelope has ended; the messages borrow from the scratch buffer.
            Ok(messages) => {
                self.paths.handle_packet(from);
                self.responder.begin_packet(packet.len());
                self.handle_messages(&mut sender, messages, &mut Nesting::default());
            }
            Err(error) => self.refuse_packet(from, &error),
        }
        scratch.wipe();
        self.scratch = scratch;
        if let Some((name, addr, implementation)) = sender.newcomer
            && let Some(id) = self.members.at(&name, addr)
        {
            self.members.nodes.set_implementation(id, implementation);
        }
    }

    /// Handles messages, including nested ones.
    fn handle_messages(
        &mut self,
        sender: &mut Sender,
        messages: Messages<'_>,
        nesting: &mut Nesting,
    ) {
        let truncated = messages.truncated;
        for message in messages.in_order() {
            let mut unpacked = Zeroizing::new(Vec::new());
            match nesting.enter(message, &mut unpacked) {
                Ok(None) => {
                    let is_for_this_node = self.handle_message(sender, message);
                    self.perform();
                    if !is_for_this_node {
                        return;
                    }
                }
                Ok(Some(inner)) => {
                    self.handle_messages(sender, inner, nesting);
                    nesting.leave();
                }
                Err(error) => {
                    self.refuse_packet(sender.addr, &error);
                    if matches!(error, PacketError::TooMany) {
                        return;
                    }
                }
            }
        }
        if truncated > 0 {
            self.refuse_packet(sender.addr, &PacketError::Missing(truncated));
        }
    }

    fn refuse_packet(&mut self, from: SocketAddr, error: &PacketError) {
        let counters = &mut self.cx.counters;
        let (counter, reason) = match error {
            PacketError::Label(_) => (&mut counters.label_errors, Reason::Label),
            PacketError::Decrypt(_) => (&mut counters.decrypt_errors, Reason::Decrypt),
            PacketError::Checksum { .. } => (&mut counters.checksum_errors, Reason::Checksum),
            _ => (&mut counters.malformed, Reason::Malformed),
        };
        *counter += 1;
        self.cx
            .rejections
            .add(self.cx.now, from, Transport::Packet, reason);
        error!("memberlist: {error} from={from}");
    }

    /// Handles one message. Returns whether the rest of the packet is meant for this node.
    fn handle_message(&mut self, sender: &mut Sender, message: &[u8]) -> bool {
        let (cx, members, from) = (&mut self.cx, &self.members, sender.addr);
        match Message::decode(message) {
            Ok(Message::Ping(ping)) if !ping.node.is_empty() && *ping.node != *members.name => {
                let node = &ping.node;
                warn!("memberlist: Got ping for unexpected node '{node}' from={from}");
                cx.record(members, node, Observation::MisdirectedPing);
                return false;
            }
            Ok(Message::Ping(ping)) => self.handle_ping(sender, &ping),
            Ok(Message::IndirectPing(request)) => {
                self.responder
                    .handle_indirect_ping(cx, members, from, &request);
            }
            Ok(Message::Ack(ack)) => self.handle_ack(from, &ack),
            Ok(Message::Nack(sequence)) => self.probes.handle_nack(cx, sequence),
            Ok(Message::Claim(claim)) if sender.may_claim(members, &claim) => {
                self.handle_claim(&claim, Trust::Hearsay, Rebroadcast::All);
            }
            // The sender may be a member behind NAT, whose packets come from another host than it advertises.
            Ok(Message::Claim(_)) => self.scheduler.handle_dropped_update(),
            Ok(Message::User(user)) => cx.emit_message(from, user),
            Err(error) => self.refuse_packet(from, &error.into()),
        }
        true
    }

    fn handle_ping(&mut self, sender: &mut Sender, ping: &Ping<'_>) {
        let (cx, members) = (&mut self.cx, &mut self.members);
        let challenge = cx.challenges.get(ping.seq);
        if challenge.is_some_and(|challenge| matches!(challenge.goal, Goal::Rival)) {
            // This node has received its own challenge, so the rival's address is another address of this host.
            cx.challenges.take(ping.seq);
            return cx.emit(GossipEvent::Unrivalled);
        }
        sender.knows_this_node |= !ping.node.is_empty();
        let (name, addr) = (&*ping.source_node, ping.answer_to(sender.addr));
        let implementation = Implementation::of(ping.extensions);
        let member = members.at(name, addr);
        if let Some(id) = member {
            members.nodes.set_implementation(id, implementation);
            if sender.knows_this_node {
                self.greetings.handle_ping(cx, members);
            }
        } else if !name.is_empty() && members.named(name).is_none() {
            // A member that has just left may ping one last time, and must not be joined.
            self.reconnect
                .handle_unknown_pinger(cx, members, name, addr);
            sender.newcomer = Some((name.into(), addr, implementation));
        }
        // The sender may also have come back at another address, which it cannot confirm if it receives nothing.
        let known = member.map_or_else(|| members.named(name), |id| members.get(id));
        if known.is_some_and(|node| node.state != NodeState::Alive) {
            cx.record(members, name, Observation::HeardFrom(sender.addr));
        }
        self.probes.handle_ping(cx);
        self.responder
            .handle_ping(cx, members, (addr, member), ping);
    }
}

/// Challenges.
impl Gossip {
    fn handle_ack(&mut self, from: SocketAddr, ack: &Ack<'_>) {
        let (cx, members) = (&mut self.cx, &mut self.members);
        let Some(challenge) = cx.challenges.take(ack.seq) else {
            return;
        };
        self.probes.handle_contact(cx);
        let Challenge { goal, name, addr } = &challenge;
        match goal {
            Goal::Probe => self.probes.handle_ack(cx, members, from, ack),
            Goal::Relay(requester) => {
                self.responder.relay_ack(cx, members, requester);
                if let Some(id) = members.at(name, *addr) {
                    self.dissemination.handle_relayed(cx, members, id);
                }
            }
            Goal::Greeting => {
                self.greetings.fill_window(cx, members);
                if members.at(name, *addr).is_some() {
                    members.set_implementation(name, Implementation::of(ack.extensions));
                    self.set_answered(name);
                }
            }
            Goal::Reconnect => Reconnect::handle_ack(cx, name, *addr),
            _ => Validator::handle_ack(cx, challenge),
        }
    }

    /// Retries and expires the challenges that are due, for one time slice.
    pub(super) fn handle_challenge_timeouts(&mut self) {
        let (now, timeout) = (self.cx.now, self.cx.timing.probe_timeout);
        let mut share = self.cx.share();
        while let Some(due) = self.cx.challenges.poll_due(now, timeout) {
            let (cx, members) = (&mut self.cx, &self.members);
            match due {
                Due::Ping {
                    nonce,
                    name,
                    addr,
                    indirect,
                } => {
                    // The target may be dead or spoofed, so no rumors are piggybacked.
                    cx.send_alone(addr, &members.ping(nonce, &name));
                    if indirect {
                        send_indirect_pings(cx, members, &self.paths, (&name, addr), nonce);
                    }
                }
                Due::Expired(challenge) => match &challenge.goal {
                    Goal::Probe | Goal::Reconnect => {}
                    Goal::Relay(requester) => Responder::relay_nack(cx, requester),
                    Goal::Greeting => self.greetings.fill_window(cx, members),
                    _ => self.validator.handle_silence(cx, members, challenge),
                },
            }
            self.perform();
            if share.is_over() {
                return;
            }
        }
    }
}
