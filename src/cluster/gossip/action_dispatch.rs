//! Routes the [actions](super::action) that components have queued to the components that execute
//! them.

use std::net::SocketAddr;

use super::Gossip;
use super::action::{GossipAction, PushPullKind, StreamPurpose, Urgency};
use super::anti_entropy::digest::StateDigest;
use super::codec::message::GossipMessage;
use super::codec::shared_message::SharedMessage;
use super::diagnostics::observations::Observation;
use super::failure_detector::paths::UdpPathState;
use super::join::{JoinInitiator, nonce_challenge};
use super::membership::record::{MemberRecord, NodeId};
use super::membership::transition::UpdateTrust;
use super::membership::updates::RebroadcastPolicy;
use crate::model::{NodeName, StreamId, TrafficClass};
use crate::util::log::debug;

impl Gossip {
    /// Executes the actions that components have queued.
    pub(super) fn execute_actions(&mut self) {
        while let Some(action) = self.cx.pop_action() {
            let cx = &mut self.cx;
            let members = &self.members;
            match action {
                GossipAction::SendWithRumors { to, id, message } => {
                    let is_udp_reachable = self.paths.udp_path_to(to) == UdpPathState::Direct;
                    let bytes_before = cx.stats.bytes_out;
                    let dissemination = &mut self.dissemination;
                    dissemination.send_with_rumors(
                        cx,
                        members,
                        (to, id),
                        &message,
                        is_udp_reachable,
                    );
                    self.prober
                        .record_ping_size(to, cx.stats.bytes_out - bytes_before);
                }
                GossipAction::SendToMany {
                    ids,
                    messages,
                    urgency,
                    class,
                } => self.send_to_many(&ids, messages, urgency, class),
                GossipAction::StreamToAll(runs) => {
                    // A Serf agent ends the streaming, so it has joined after these events.
                    let nodes = members
                        .live_peers()
                        .filter(|node| node.implementation.is_serfling);
                    let nodes = Vec::from_iter(nodes);
                    self.reliable_sender
                        .send_runs(cx, runs, nodes.iter().copied());
                    self.update_flow_control();
                }
                GossipAction::OpenStream(stream, to, purpose) => {
                    self.open_stream(stream, to, purpose)
                }
                GossipAction::WriteStream(stream, bytes) => {
                    self.streams.write_bytes(cx, stream, bytes)
                }
                GossipAction::CloseStream(stream) => self.streams.close(cx, stream),
                GossipAction::AbortStream(stream) => self.streams.abort(cx, stream),
                GossipAction::RejectStream(stream, reason, error) => {
                    self.streams.fail(cx, stream, reason, error);
                }
                GossipAction::DispatchStreamMessage(received) => {
                    self.handle_stream_message(*received)
                }
                GossipAction::HandleStreamFailure(failed) => self.handle_stream_failure(*failed),
                GossipAction::SendUserMessages(to, stream) => {
                    self.reliable_sender.handle_connected(cx, to, stream);
                }
                GossipAction::RecordProbeAck {
                    name,
                    addr,
                    udp_path,
                } => {
                    // The member may have left or moved during the probe.
                    if members.is_live_at(&name, addr) {
                        self.paths.record_probe_ack(&name, addr, udp_path);
                    }
                    if udp_path == UdpPathState::Direct && cx.observations.is_degraded(&name) {
                        cx.record_observation(members, &name, Observation::DirectAck);
                    }
                    self.mark_verified(&name);
                }
                GossipAction::CompareDigest(name, addr, remote_digest) => {
                    self.compare_digest(name, addr, remote_digest);
                }
                GossipAction::Suspect {
                    name,
                    incarnation,
                    tcp_outcome,
                    sweep_count,
                } => {
                    self.suspect_member(&name, incarnation, tcp_outcome);
                    self.validator
                        .sweep_unverified(&mut self.cx, &self.members, sweep_count);
                }
                GossipAction::RecordTcpOutcome(nonce, tcp_outcome) => {
                    self.prober.handle_tcp_outcome(cx, nonce, tcp_outcome)
                }
                GossipAction::MarkVerified(name) => self.mark_verified(&name),
                GossipAction::ApplyUpdate(encoded_update) => {
                    if let Ok(GossipMessage::Update(update)) =
                        GossipMessage::decode(&encoded_update)
                    {
                        self.handle_update(&update, UpdateTrust::Validated, RebroadcastPolicy::All);
                    }
                }
                GossipAction::Join(reconnect_reason, target) => {
                    if !self.joins.is_attempting(&target) {
                        let initiator = JoinInitiator::Node;
                        self.joins
                            .start(cx, members, initiator, Some(reconnect_reason), &[target]);
                    }
                }
                GossipAction::FinishJoin(report) => self.finish_join(report),
            }
        }
    }

    fn open_stream(&mut self, stream: StreamId, to: SocketAddr, mut purpose: StreamPurpose) {
        let cx = &mut self.cx;
        let members = &self.members;

        // With encryption, a join or the first push/pull is preceded by a check against replays.
        let is_join = matches!(purpose, StreamPurpose::PushPull(PushPullKind::Join(_)));
        if is_join || self.push_pull_server.needs_nonce_challenge(cx) {
            purpose = nonce_challenge::wrap_in_nonce_challenge(cx, members, purpose);
        }

        let (stream, purpose) = self
            .validated_addrs
            .guard(cx, members, to, (stream, purpose));
        self.streams.open(cx, stream, to, purpose);
    }

    /// Compares the digest in a member's ack with the local digest, and starts a push/pull if one
    /// is needed.
    fn compare_digest(
        &mut self,
        name: NodeName,
        addr: SocketAddr,
        remote_digest: Option<StateDigest>,
    ) {
        let local_digest = self.responder.digest(&self.members);
        let remote_digest = remote_digest.map(|digest| {
            let local_hash = self.members.nodes.departures_hash();
            self.merged_departures
                .discount(local_hash, local_digest, digest)
        });

        // The digest does not cover events that Serf agents originate, so only periodic push/pulls
        // can repair those. Nor does the digest show whether a blocked TCP path works again.
        let may_skip =
            !self.members.nodes.may_have_serf_agents() && !self.paths.is_tcp_blocked(addr);
        let is_due = self
            .push_pull_scheduler
            .try_start(local_digest, remote_digest, may_skip);
        if is_due || self.push_pull_server.needs_nonce_challenge(&self.cx) {
            debug!("memberlist: Initiating push/pull sync with: {name} {addr}");
            let kind = PushPullKind::AntiEntropy(name);
            self.cx.open_stream(addr, StreamPurpose::PushPull(kind));
        }
    }

    /// Sends the same messages, which are listed newest first, to several members. User messages
    /// have a TCP fallback:
    ///
    /// - One that exceeds the packet size goes over TCP only.
    /// - Members that are unreachable over UDP get the others over TCP in addition to the packets.
    fn send_to_many(
        &mut self,
        ids: &[NodeId],
        mut messages: Vec<SharedMessage>,
        urgency: Urgency,
        class: TrafficClass,
    ) {
        let cx = &mut self.cx;
        let paths = &self.paths;
        let nodes = ids.iter().filter_map(|id| self.members.get(*id));
        let is_oversized = |message: &mut SharedMessage| {
            message
                .user_body()
                .is_some_and(|body| cx.is_oversized(body))
        };
        let oversized = Vec::from_iter(messages.extract_if(.., is_oversized));
        for message in &oversized {
            cx.own_events.remove_message(message);
        }

        let has_user_message = messages.iter().any(|message| message.user_body().is_some());
        let class = if has_user_message {
            class
        } else {
            TrafficClass::Expedited
        };
        cx.send_to_all(
            nodes.clone().map(MemberRecord::recipient),
            &messages,
            urgency,
            class,
        );

        let mut udp_blocked = nodes
            .clone()
            .filter(|node| paths.udp_path_to(node.info.socket_addr()) == UdpPathState::Blocked)
            .peekable();
        if udp_blocked.peek().is_some() {
            for message in &messages {
                cx.own_events.remove_message(message);
            }
        }
        let sender = &mut self.reliable_sender;
        sender.send(cx, oversized.iter().rev(), nodes);
        sender.send(cx, messages.iter().rev(), udp_blocked);
    }
}
