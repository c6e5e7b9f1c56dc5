//! Routes the messages of incoming UDP packets, and the results of [challenges](super::challenge)
//! (pings that await their ack), to the components.
//!
//! An address can pass from one cluster to another while the previous cluster still gossips to it.
//! Without an encryption key or a label, such packets look valid, so three rules keep the clusters
//! apart:
//!
//! - A packet that starts with a ping for another node is dropped.
//! - An alive message about an unknown node is accepted only from a member's host, or in a packet
//!   that pings this node by name.
//! - An indirect ping is served only if its source or its target is known.

use std::net::SocketAddr;
use std::ops::ControlFlow;

use super::Gossip;
use super::action::StreamPurpose;
use super::challenge::{Challenge, ChallengeEvent, ChallengePurpose};
use super::codec::message::{Ack, GossipMessage, MembershipUpdate, NodeState, Ping};
use super::codec::packet::{NestingBudget, PacketError, PacketMessages};
use super::diagnostics::observations::{Observation, TcpOutcome};
use super::diagnostics::rejections::{RejectionReason, Transport};
use super::event::GossipEvent;
use super::failure_detector::probe::send_indirect_pings;
use super::failure_detector::responder::PingResponder;
use super::join::knock::Knock;
use super::join::ping_request::is_ping_request;
use super::join::reconnect::Reconnector;
use super::membership::record::{Implementation, NodeId};
use super::membership::state::Membership;
use super::membership::transition::UpdateTrust;
use super::membership::updates::RebroadcastPolicy;
use super::membership::validation::UpdateValidator;
use super::protected_mode::REFUSAL;
use crate::model::{NodeName, is_gossip_packet};
use crate::util::log::{error, warn};
use crate::util::wiped_buffer::WipedBuffer;

/// A challenge gets no TCP fallback while this many TCP pings are open, because spoofed updates can
/// start hundreds of challenges per second.
const TCP_PINGS_MAX: usize = 8;

/// What the messages of a packet have revealed about its sender so far.
struct PacketSender {
    addr: SocketAddr,
    /// Whether the packet contains a ping that names this node.
    has_pinged_by_name: bool,
    /// The ping's source, if that node is a member.
    member_id: Option<NodeId>,
    /// The ping's source, if that node is not a member yet. A later message in the packet may add
    /// the node, as in a join announcement; its implementation is then recorded.
    unknown_source: Option<PingSource>,
}

/// The node that sent a ping, as described by the ping itself.
struct PingSource {
    name: NodeName,
    addr: SocketAddr,
    implementation: Implementation,
}

impl PacketSender {
    /// Whether an update completes a member's [announcement](super::join::announcement) of itself.
    fn is_announcement(&self, members: &Membership, update: &MembershipUpdate<'_>) -> bool {
        let member = self.member_id.and_then(|id| members.get(id));
        update.state == NodeState::Alive
            && member.is_some_and(|member| *member.info.name == *update.node)
    }

    /// How far to trust an update in this packet. A node that announces its return after a long
    /// absence describes itself.
    fn trust_in(&self, update: &MembershipUpdate<'_>) -> UpdateTrust {
        match &self.unknown_source {
            Some(source) if *source.name == *update.node => UpdateTrust::Sender,
            _ => UpdateTrust::ThirdParty,
        }
    }

    /// Whether an update from this sender is plausibly about this node's cluster.
    fn is_plausible_update(&self, members: &Membership, update: &MembershipUpdate<'_>) -> bool {
        update.state != NodeState::Alive
            || self.has_pinged_by_name
            || members.get_by_name(&update.node).is_some()
            || members.has_member_with_ip(self.addr.ip())
    }
}

/// Decoding and dispatching packets.
impl Gossip {
    /// Opens a received packet and dispatches its messages, unless the sender or the envelope is
    /// rejected.
    pub(super) fn handle_packet(&mut self, from: SocketAddr, packet: &[u8]) {
        let is_untrusted = self.is_untrusted(from);
        let cx = &mut self.cx;
        cx.stats.packets_in += 1;
        cx.stats.bytes_in += packet.len() as u64;
        let refusal = match self.members.admission.check_ip(from.ip()) {
            Err(error) => Some(error.to_string()),
            Ok(()) => is_untrusted.then(|| REFUSAL.to_owned()),
        };
        if let Some(error) = refusal {
            cx.rejections
                .record(cx.now, from, Transport::Packet, RejectionReason::NotAllowed);
            warn!("memberlist: Rejecting a packet: {error} from={from}");
            return;
        }

        let mut sender = PacketSender {
            addr: from,
            has_pinged_by_name: false,
            member_id: None,
            unknown_source: None,
        };
        let mut scratch = std::mem::take(&mut self.scratch);
        match cx.envelope.open_packet(packet, &mut scratch) {
            // The messages borrow from the scratch buffer, which was moved out of `self` so that
            // the handlers can borrow `self` mutably.
            Ok(messages) => {
                self.paths.record_packet(from);
                self.responder.begin_packet(packet.len());
                self.handle_messages(&mut sender, messages, &mut NestingBudget::default());
            }
            // Another protocol has no label and cannot be decrypted, but that is not a key
            // mismatch.
            Err(error @ (PacketError::Label(_) | PacketError::Decrypt(_)))
                if !is_gossip_packet(packet) =>
            {
                self.reject_packet(from, &PacketError::NotGossip(Box::new(error)));
            }
            Err(error) => self.reject_packet(from, &error),
        }

        scratch.wipe();
        self.scratch = scratch;
        if let Some(PingSource {
            name,
            addr,
            implementation,
        }) = sender.unknown_source
            && let Some(id) = self.members.find_by_name_and_addr(&name, addr)
        {
            self.members.nodes.set_implementation(id, implementation);
        }
    }

    /// Handles the messages of a packet, and recurses into compound and compressed messages as far
    /// as `nesting_budget` allows.
    fn handle_messages(
        &mut self,
        sender: &mut PacketSender,
        messages: PacketMessages<'_>,
        nesting_budget: &mut NestingBudget,
    ) {
        let truncated_count = messages.truncated_count;
        for message in messages.in_processing_order() {
            let mut decompressed = WipedBuffer(Vec::new());
            match nesting_budget.enter(message, &mut decompressed) {
                Ok(None) => {
                    let flow = self.handle_message(sender, message);
                    self.execute_actions();
                    if flow.is_break() {
                        return;
                    }
                }
                Ok(Some(nested_messages)) => {
                    self.handle_messages(sender, nested_messages, nesting_budget);
                    nesting_budget.leave();
                }
                Err(error) => {
                    self.reject_packet(sender.addr, &error);
                    if matches!(error, PacketError::TooManyMessages) {
                        return;
                    }
                }
            }
        }
        if truncated_count > 0 {
            self.reject_packet(sender.addr, &PacketError::MissingMessages(truncated_count));
        }
    }

    /// Counts and logs an invalid packet or message.
    fn reject_packet(&mut self, from: SocketAddr, error: &PacketError) {
        let stats = &mut self.cx.stats;
        let (counter, reason) = match error {
            PacketError::Label(_) => (&mut stats.label_errors, RejectionReason::LabelMismatch),
            PacketError::Decrypt(_) => {
                (&mut stats.decrypt_errors, RejectionReason::DecryptionFailed)
            }
            PacketError::ChecksumMismatch { .. } => (
                &mut stats.checksum_errors,
                RejectionReason::ChecksumMismatch,
            ),
            _ => (&mut stats.malformed, RejectionReason::Malformed),
        };
        *counter += 1;
        self.cx
            .rejections
            .record(self.cx.now, from, Transport::Packet, reason);
        error!("memberlist: {error} from={from}");
    }

    /// Handles one message. Breaks if the packet is meant for another node, so that its remaining
    /// messages are dropped.
    fn handle_message(&mut self, sender: &mut PacketSender, message: &[u8]) -> ControlFlow<()> {
        let cx = &mut self.cx;
        let members = &self.members;
        let from = sender.addr;
        match GossipMessage::decode(message) {
            Ok(GossipMessage::Ping(ping))
                if !ping.node.is_empty() && *ping.node != *members.name =>
            {
                let target_name = &ping.node;
                warn!("memberlist: Got ping for unexpected node '{target_name}' from={from}");
                cx.record_observation(members, target_name, Observation::MisdirectedPing);
                return ControlFlow::Break(());
            }
            Ok(GossipMessage::Ping(ping)) => self.handle_ping(sender, &ping),
            Ok(GossipMessage::IndirectPing(request)) => {
                self.responder
                    .handle_indirect_ping(cx, members, from, &request);
            }
            Ok(GossipMessage::Ack(ack)) if is_ping_request(&ack) => {
                self.ping_requests.handle(cx, members, from);
            }
            Ok(GossipMessage::Ack(ack)) => match Knock::decode(&ack) {
                Some(knock) => self.reconnector.handle_knock(cx, members, from, knock),
                None => self.handle_ack(from, &ack),
            },
            Ok(GossipMessage::Nack(nonce)) => self.prober.handle_nack(cx, nonce),
            Ok(GossipMessage::Update(update)) if sender.is_plausible_update(members, &update) => {
                if sender.is_announcement(members, &update) {
                    cx.join_sign_count += 1;
                }
                self.handle_update(&update, sender.trust_in(&update), RebroadcastPolicy::All);
            }
            // Drop the update, but let anti-entropy repair the loss: the sender may be a member
            // behind NAT, whose packets do not come from its advertised address.
            Ok(GossipMessage::Update(_)) => self.push_pull_scheduler.record_dropped_update(),
            Ok(GossipMessage::User(body)) => cx.emit_user_message(from, body),
            Err(error) => self.reject_packet(from, &error.into()),
        }
        ControlFlow::Continue(())
    }

    /// Records what a ping reveals about its sender, and acks the ping.
    fn handle_ping(&mut self, sender: &mut PacketSender, ping: &Ping<'_>) {
        let cx = &mut self.cx;
        let members = &mut self.members;
        if let Some(challenge) = cx.challenges.get(ping.seq)
            && matches!(challenge.purpose, ChallengePurpose::NameConflict)
        {
            // This node has received its own challenge, so the suspected name conflict is with
            // another address of the same host.
            cx.challenges.remove(ping.seq);
            cx.emit(GossipEvent::NameUncontested);
            return;
        }

        if !ping.node.is_empty() {
            sender.has_pinged_by_name = true;
        }
        let name = &*ping.source_node;
        let addr = ping.reply_addr(sender.addr);
        let implementation = Implementation::from_extensions(ping.extensions);
        let member_id = members.find_by_name_and_addr(name, addr);
        sender.member_id = member_id;
        if let Some(id) = member_id {
            members.nodes.set_implementation(id, implementation);
            if sender.has_pinged_by_name {
                self.announcer.handle_ping(cx, members);
            }
        } else if !name.is_empty() && members.get_by_name(name).is_none() {
            // A node that is alone pings an unknown sender back and then joins it. Known names are
            // excluded, because a member that has just left may ping one last time and must not be
            // rejoined.
            self.reconnector
                .handle_ping_from_non_member(cx, members, name, addr);
            sender.unknown_source = Some(PingSource {
                name: name.into(),
                addr,
                implementation,
            });
        }

        // Record pings from suspect and failed members, to diagnose one-way connectivity. A member
        // that has left pings whenever it restarts, which indicates no fault. Match by name if the
        // address differs, because the member may have come back where it cannot receive.
        let known_node = match member_id {
            Some(id) => members.get(id),
            None => members.get_by_name(name),
        };
        if let Some(node) = known_node
            && matches!(node.node_state(), NodeState::Suspect | NodeState::Dead)
        {
            cx.record_observation(members, name, Observation::HeardFrom(sender.addr));
        }

        self.prober.record_ping_received(cx);
        self.responder
            .handle_ping(cx, members, (addr, member_id), ping);
    }
}

/// Dispatching the acks and timeouts of challenges.
impl Gossip {
    /// Routes an ack to the component that sent the ping. An ack with an unknown nonce is ignored.
    fn handle_ack(&mut self, from: SocketAddr, ack: &Ack<'_>) {
        if let Some(addr) = self.cx.challenges.sole_receiver(ack.seq) {
            self.validate_addr(addr);
        }
        let cx = &mut self.cx;
        let members = &mut self.members;
        let Some(challenge) = cx.challenges.remove(ack.seq) else {
            return;
        };
        self.prober.record_response(cx);
        let Challenge {
            purpose,
            name,
            addr,
        } = &challenge;
        match purpose {
            ChallengePurpose::Probe => self.prober.handle_ack(cx, members, from, ack),
            ChallengePurpose::Relay(requester) => {
                self.responder.relay_ack(cx, members, requester);
                if let Some(id) = members.find_by_name_and_addr(name, *addr) {
                    self.dissemination.record_relayed_ack(cx, members, id);
                }
            }
            ChallengePurpose::JoinAnnouncement => {
                self.announcer.fill_window(cx, members);
                if members.find_by_name_and_addr(name, *addr).is_some() {
                    members
                        .set_implementation(name, Implementation::from_extensions(ack.extensions));
                    self.mark_verified(name);
                }
            }
            ChallengePurpose::Reconnect => Reconnector::handle_ack(cx, name, *addr),
            ChallengePurpose::PathRecheck => self.paths.record_recheck_ack(*addr),
            ChallengePurpose::Joiner(stream) => {
                if let Some((from, state)) = self.protected_mode.admit_join(*stream) {
                    self.serve_push_pull(*stream, from, state);
                }
            }
            ChallengePurpose::OldAddress(_) => {
                // A multihomed member also acks at an address that it no longer advertises. Each
                // ack would repeat its refutation, and so start the next challenge.
                if let Some(id) = members.find_by_name_and_addr(name, *addr)
                    && let Some(node) = members.get(id)
                    && matches!(node.node_state(), NodeState::Suspect | NodeState::Dead)
                {
                    self.validator.confirm_by_push_pull(cx, members, id);
                }
            }
            // All other purposes validate a membership update.
            _ => UpdateValidator::handle_ack(cx, challenge),
        }
    }

    /// Routes the ack of a TCP ping to the component that sent the ping.
    pub(super) fn handle_tcp_ack(&mut self, nonce: u32) {
        let cx = &mut self.cx;
        self.prober.handle_tcp_outcome(cx, nonce, TcpOutcome::Acked);
        // A probe keeps waiting for a UDP ack.
        let purpose = cx.challenges.get(nonce).map(|challenge| &challenge.purpose);
        if matches!(purpose, Some(ChallengePurpose::Probe)) {
            return;
        }
        let Some(challenge) = cx.challenges.remove(nonce) else {
            return;
        };
        match challenge.purpose {
            ChallengePurpose::Reconnect => {
                Reconnector::handle_ack(cx, &challenge.name, challenge.addr)
            }
            _ => UpdateValidator::handle_ack(cx, challenge),
        }
    }

    /// Repeats the challenge of a returning member over TCP. As in a probe, a member that only TCP
    /// reaches counts as alive.
    fn send_tcp_fallback(&mut self, nonce: u32) {
        if let Some(challenge) = self.cx.challenges.get(nonce)
            && matches!(challenge.purpose, ChallengePurpose::Rejoin(_))
            && self.streams.tcp_ping_count() < TCP_PINGS_MAX
        {
            let addr = challenge.addr;
            let ping = self.members.encode_ping(nonce, &challenge.name);
            let purpose = StreamPurpose::TcpPing {
                seq: nonce,
                ping,
                may_be_reassigned: false,
                observed_member: None,
            };
            self.cx.open_stream(addr, purpose);
        }
    }

    /// Retries or expires the challenges whose deadline has passed, for one time slice.
    pub(super) fn handle_challenge_timeouts(&mut self) {
        let now = self.cx.now;
        let probe_timeout = self.cx.timing.probe_timeout;
        let mut slice = self.cx.new_time_slice();
        while let Some(event) = self.cx.challenges.poll_event(now, probe_timeout) {
            let cx = &mut self.cx;
            let members = &self.members;
            match event {
                ChallengeEvent::Ping {
                    nonce,
                    name,
                    addr,
                    is_indirect,
                } => {
                    // The target may be dead or spoofed, so no rumors are piggybacked.
                    cx.send_without_rumors(addr, &members.encode_ping(nonce, &name));
                    if is_indirect {
                        send_indirect_pings(cx, members, &self.paths, (&name, addr), nonce);
                        self.send_tcp_fallback(nonce);
                    }
                }
                ChallengeEvent::Expired(challenge) => match &challenge.purpose {
                    ChallengePurpose::Probe | ChallengePurpose::PathRecheck => {}
                    ChallengePurpose::Reconnect => {
                        self.reconnector.handle_ping_timeout(cx, members, challenge)
                    }
                    ChallengePurpose::Joiner(stream) => {
                        let streams = &mut self.streams;
                        self.protected_mode
                            .decline_held_join(cx, members, streams, *stream);
                    }
                    ChallengePurpose::Relay(requester) => PingResponder::relay_nack(cx, requester),
                    ChallengePurpose::JoinAnnouncement => self.announcer.fill_window(cx, members),
                    _ => self.validator.handle_timeout(cx, members, challenge),
                },
            }
            self.execute_actions();
            if slice.tick().is_expired() {
                return;
            }
        }
    }
}
