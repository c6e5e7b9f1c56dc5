//! The active side of SWIM's failure detector, with Lifeguard's extensions. One probe runs at a
//! time.
//!
//! If a member does not ack a ping in time, this node asks a few other members, the *relays*, to
//! ping the member (indirect probes), and also pings the member over TCP. If there is no ack by the
//! end of the interval, the member is suspected. A relay sends a nack if it gets no ack either, so
//! missing nacks mean that the problem is at this node. Source: hashicorp/memberlist, `state.go`
//! (`probeNode`).
//!
//! A probe that draws no response from any node also marks this node as *isolated*, until the next
//! response arrives.
//!
//! An isolated node still marks members as failed, but it does not broadcast a failure if it was
//! isolated at any time during the suspicion. The member could not have heard that suspicion, so
//! its silence proves nothing. When a cluster splits into large parts, no node is isolated.
//! Failures that are declared just before such a partition heals can still reach the other side,
//! where they are refuted, as in Serf.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::cluster::gossip::action::{GossipAction, StreamPurpose};
use crate::cluster::gossip::anti_entropy::digest::StateDigest;
use crate::cluster::gossip::challenge::{Challenge, ChallengePurpose, PingSchedule};
use crate::cluster::gossip::codec::message::{Ack, GossipMessage, NodeState, Ping};
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::diagnostics::observations::{
    AckPath, DegradedProbe, Observation, TcpOutcome,
};
use crate::cluster::gossip::event::GossipEvent;
use crate::cluster::gossip::failure_detector::paths::{PathTracker, UdpPathState};
use crate::cluster::gossip::membership::record::Implementation;
use crate::cluster::gossip::membership::record::MemberRecord;
use crate::cluster::gossip::membership::record::{LOCAL_ID, NodeId};
use crate::cluster::gossip::membership::state::Membership;
use crate::cluster::gossip::timing::GossipTimer;
use crate::model::{DurationHistogram, NodeName, StreamId};
use crate::util::log::{debug, info, warn};
use crate::util::timer_wheel::TimerKey;

/// First memberlist protocol version that acks pings over TCP.
const TCP_PING_PROTOCOL_MIN: u8 = 3;
/// First memberlist protocol version that sends nacks.
const NACK_PROTOCOL_MIN: u8 = 4;
/// Number of other unverified members that are pinged after a failed probe of an unverified member.
/// Such a member has never acked a ping, so it may be one of many spoofed members.
const SWEEP_COUNT_PER_PROBE: usize = 2;

/// A running probe. The member's details are those at the start of the probe.
struct Probe {
    name: NodeName,
    addr: SocketAddr,
    incarnation: u32,
    protocol_max: u8,
    /// The sequence number of all pings of this probe.
    nonce: u32,
    sent_at: Instant,
    /// Size of the packet that carried the ping, in bytes; 0 if sending failed.
    packet_bytes: u32,
    /// Fires when the direct ping times out, and starts the fallback.
    fallback_timer: TimerKey,
    /// Fires when the probe ends without a UDP ack.
    end_timer: TimerKey,
    fallback: Option<ProbeFallback>,
}

/// The second phase of a probe, after the direct ping has timed out: indirect probes and a TCP
/// ping.
struct ProbeFallback {
    expected_nack_count: u32,
    received_nack_count: u32,
    /// The members that were asked for an indirect probe.
    relays: Vec<Box<str>>,
    /// The stream of the TCP ping; `None` if the member's protocol version predates TCP pings.
    stream: Option<StreamId>,
    tcp_outcome: TcpOutcome,
}

impl Probe {
    /// Records the result as an observation if the probe needed the fallback.
    fn record_observation(&self, cx: &mut GossipContext, members: &Membership, ack_path: AckPath) {
        if let Some(fallback) = &self.fallback {
            let degraded_probe = DegradedProbe {
                ack: ack_path,
                tcp: fallback.tcp_outcome,
                relays: fallback.relays.clone(),
                packet_bytes: self.packet_bytes,
            };
            cx.record_observation(
                members,
                &self.name,
                Observation::DegradedProbe(Box::new(degraded_probe)),
            );
        }
    }

    /// Returns the name of the member at `addr`, if that member is one of this probe's relays.
    fn relay_name_at(&self, members: &Membership, addr: SocketAddr) -> Option<NodeName> {
        let mut relays = self.fallback.iter().flat_map(|fallback| &fallback.relays);
        let id = relays.find_map(|name| members.find_by_name_and_addr(name, addr))?;
        Some(members.get(id)?.info.name.clone())
    }
}

/// A period in which no node has responded to this node.
#[derive(Clone, Copy)]
struct Isolation {
    /// When the first probe without any response was sent.
    since: Instant,
    /// When that probe ended.
    detected_at: Instant,
}

/// An ongoing isolation, as reported to diagnostics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IsolationStatus {
    /// When the first probe without any response was sent.
    pub(crate) since: Instant,
    /// Whether pings have arrived since then, which means that this node can receive but not send.
    pub(crate) receives_pings: bool,
}

/// Runs this node's probes, and tracks whether this node is isolated.
#[derive(Default)]
pub(crate) struct Prober {
    probe: Option<Probe>,
    /// The last failed probe, whose ack may still arrive late.
    last_failed_probe: Option<Probe>,
    isolation: Option<Isolation>,
    /// When the last isolation ended.
    isolation_ended_at: Option<Instant>,
    /// When a ping last arrived.
    last_ping_received_at: Option<Instant>,
    /// Whether [`GossipTimer::Probe`] is running.
    is_timer_running: bool,
    /// Whether the next probe became due during the current one.
    is_next_probe_deferred: bool,
    rtts: DurationHistogram,
}

/// Tracking whether this node is cut off from all other nodes.
impl Prober {
    /// The current isolation, once it has lasted for `grace_period` after its detection.
    pub(crate) fn isolation_status(
        &self,
        now: Instant,
        grace_period: Duration,
    ) -> Option<IsolationStatus> {
        // Wait for the grace period, because the nacks for the last probe may still be in flight.
        let isolation = self.isolation?;
        if now < isolation.detected_at + grace_period {
            return None;
        }

        let receives_pings = self
            .last_ping_received_at
            .is_some_and(|pinged_at| pinged_at > isolation.since);
        Some(IsolationStatus {
            since: isolation.since,
            receives_pings,
        })
    }

    /// Whether this node was isolated at any time from `since` until now.
    pub(crate) fn was_isolated_since(&self, cx: &GossipContext, since: Instant) -> bool {
        let is_isolated = self
            .isolation_status(cx.now, cx.timing.probe_timeout)
            .is_some();
        is_isolated
            || self
                .isolation_ended_at
                .is_some_and(|ended_at| ended_at >= since)
    }

    /// Records that another node has responded to this node, which ends any isolation.
    pub(crate) fn record_response(&mut self, cx: &GossipContext) {
        let isolation = self.isolation_status(cx.now, cx.timing.probe_timeout);
        if isolation.is_some() {
            self.isolation_ended_at = Some(cx.now);
        }
        self.isolation = None;
    }

    /// Records that a ping has arrived. That does not end an isolation, because this node may be
    /// able to receive but not to send.
    pub(crate) const fn record_ping_received(&mut self, cx: &GossipContext) {
        self.last_ping_received_at = Some(cx.now);
    }
}

/// The probe cycle: ping, fallback and verdict.
impl Prober {
    /// Round-trip times of directly acked probes.
    pub(crate) const fn rtts(&self) -> &DurationHistogram {
        &self.rtts
    }

    /// Starts the probe timer, with a random phase, if it is not running.
    pub(crate) fn start_timer(&mut self, cx: &mut GossipContext) {
        if !self.is_timer_running {
            self.is_timer_running = true;
            let deadline = cx.now + cx.random_fraction_of(cx.timing.probe_interval);
            cx.timers.insert(deadline, GossipTimer::Probe);
        }
    }

    /// Prevents probes by pretending that the timer is already running. For tests of other
    /// components.
    #[cfg(test)]
    pub(crate) fn disable(&mut self) {
        self.is_timer_running = true;
    }

    /// Starts the next probe, or defers it until the current one has ended.
    pub(crate) fn handle_probe_timer(&mut self, cx: &mut GossipContext, members: &mut Membership) {
        self.is_timer_running = !members.has_left && members.live_peer_count() > 0;
        if self.is_timer_running {
            let next_probe_at = cx.now + cx.timing.probe_interval;
            cx.timers.insert(next_probe_at, GossipTimer::Probe);
            self.is_next_probe_deferred = self.probe.is_some();
            if !self.is_next_probe_deferred {
                self.start_probe(cx, members);
            }
        }
    }

    /// Pings the next member in the probe ring, and starts the probe's two timers.
    fn start_probe(&mut self, cx: &mut GossipContext, members: &mut Membership) {
        let Some(id) = members.nodes.next_to_probe(&mut cx.rng) else {
            return;
        };
        let Some(node) = members.get(id) else {
            return;
        };

        let name = node.info.name.clone();
        let addr = node.info.socket_addr();
        let probe_duration = cx.local_health.scale_timeout(cx.timing.probe_interval);
        let challenge = Challenge {
            purpose: ChallengePurpose::Probe,
            name: name.clone(),
            addr,
        };
        // The challenge outlives the probe, so that an observation can distinguish a late ack from
        // a missing one.
        let expiry = cx.now + 2 * probe_duration;
        let Some(nonce) = cx.register_challenge(challenge, PingSchedule::Once { expiry }) else {
            return;
        };

        cx.stats.probes += 1;
        cx.send(addr, Some(id), members.encode_ping(nonce, &name));

        let ack_deadline = cx.now + cx.timing.probe_timeout;
        let fallback_timer = cx
            .timers
            .insert(ack_deadline, GossipTimer::ProbeTimeout(nonce));
        let end_timer = cx
            .timers
            .insert(cx.now + probe_duration, GossipTimer::ProbeEnd(nonce));
        self.probe = Some(Probe {
            name,
            addr,
            incarnation: node.state.incarnation,
            protocol_max: node.info.protocol.max,
            nonce,
            sent_at: cx.now,
            packet_bytes: 0,
            fallback_timer,
            end_timer,
            fallback: None,
        });
    }

    /// Records the size of a packet that was sent to this address, if it carried the ping.
    pub(crate) fn record_ping_size(&mut self, to: SocketAddr, packet_bytes: u64) {
        if let Some(probe) = &mut self.probe
            && probe.addr == to
            && probe.packet_bytes == 0
        {
            probe.packet_bytes = u32::try_from(packet_bytes).unwrap_or(u32::MAX);
        }
    }

    /// Ends the current probe and returns it, if it has this nonce or `nonce` is `None`.
    fn take_probe(&mut self, cx: &mut GossipContext, nonce: Option<u32>) -> Option<Probe> {
        let has_nonce = |probe: &mut Probe| nonce.is_none_or(|nonce| probe.nonce == nonce);
        let probe = self.probe.take_if(has_nonce)?;
        for timer in [probe.fallback_timer, probe.end_timer] {
            cx.timers.cancel(timer);
        }
        if let Some(stream) = probe.fallback.as_ref().and_then(|fallback| fallback.stream) {
            cx.queue_action(GossipAction::AbortStream(stream));
        }
        Some(probe)
    }

    /// Cancels the current probe without a verdict.
    pub(crate) fn cancel(&mut self, cx: &mut GossipContext) {
        if self.take_probe(cx, None).is_some() {
            cx.stats.probes_canceled += 1;
        }
    }

    /// Handles the UDP ack of a probe. `from` is the address of the member itself, or of a relay.
    pub(crate) fn handle_ack(
        &mut self,
        cx: &mut GossipContext,
        members: &mut Membership,
        from: SocketAddr,
        ack: &Ack<'_>,
    ) {
        let Some(probe) = self.take_probe(cx, Some(ack.seq)) else {
            // The probe has already ended. Its verdict stands, but an observation shows that the
            // member was only slow.
            if let Some(probe) = self
                .last_failed_probe
                .take_if(|probe| probe.nonce == ack.seq)
            {
                probe.record_observation(cx, members, AckPath::Late);
            }
            return;
        };

        cx.local_health.lower_score();
        let is_direct = probe.fallback.is_none() || from == probe.addr;
        if probe.fallback.is_some() {
            // A late or relayed ack is not a valid sample of the round-trip time.
            cx.stats.probes_recovered += 1;
            let ack_path = if is_direct {
                AckPath::Late
            } else {
                AckPath::Relayed
            };
            probe.record_observation(cx, members, ack_path);
        } else {
            let rtt = cx.now.saturating_duration_since(probe.sent_at);
            cx.stats.probe_acks += 1;
            cx.stats.probe_ack_micros += u64::try_from(rtt.as_micros()).unwrap_or(0);
            self.rtts.record(rtt);
            cx.emit(GossipEvent::ProbeAcked {
                name: probe.name.clone(),
                rtt,
                payload: ack.payload.to_vec(),
                extensions: ack.extensions.as_bytes().to_vec(),
            });
        }

        let digest = StateDigest::decode(ack.extensions);
        if is_direct {
            let implementation = Implementation::from_extensions(ack.extensions);
            members.set_implementation(&probe.name, implementation);
            cx.queue_action(GossipAction::CompareDigest(
                probe.name.clone(),
                probe.addr,
                digest,
            ));
            self.complete_with_ack(cx, members, probe, UdpPathState::Direct);
        } else {
            // The relay wrote this ack, so the digest is the relay's.
            if digest.is_some()
                && let Some(relay) = probe.relay_name_at(members, from)
            {
                cx.queue_action(GossipAction::CompareDigest(relay, from, digest));
            }
            self.complete_with_ack(cx, members, probe, UdpPathState::Indirect);
        }
    }

    /// Reports a successful probe, and starts the next one if it is overdue.
    fn complete_with_ack(
        &mut self,
        cx: &mut GossipContext,
        members: &mut Membership,
        probe: Probe,
        udp_path: UdpPathState,
    ) {
        cx.queue_action(GossipAction::RecordProbeAck {
            name: probe.name,
            addr: probe.addr,
            udp_path,
        });
        self.start_deferred_probe(cx, members);
    }

    /// Starts the next probe immediately if the last one took longer than the interval.
    fn start_deferred_probe(&mut self, cx: &mut GossipContext, members: &mut Membership) {
        let is_deferred = std::mem::take(&mut self.is_next_probe_deferred);
        if is_deferred && !members.has_left {
            self.start_probe(cx, members);
        }
    }

    fn fallback_mut(&mut self, nonce: u32) -> Option<&mut ProbeFallback> {
        let probe = self.probe.as_mut().filter(|probe| probe.nonce == nonce)?;
        probe.fallback.as_mut()
    }

    /// Handles a nack, with which a relay reports that the target has not acked its ping either.
    pub(crate) fn handle_nack(&mut self, cx: &GossipContext, nonce: u32) {
        self.record_response(cx);
        if let Some(fallback) = self.fallback_mut(nonce)
            && fallback.received_nack_count < fallback.expected_nack_count
        {
            fallback.received_nack_count += 1;
        }
    }

    /// Records the progress of the TCP ping. The probe continues even after a TCP ack, because a
    /// UDP ack may still arrive and show that UDP is not blocked.
    pub(crate) fn handle_tcp_outcome(
        &mut self,
        cx: &GossipContext,
        nonce: u32,
        outcome: TcpOutcome,
    ) {
        if has_host_responded(outcome) {
            self.record_response(cx);
        }
        if let Some(fallback) = self.fallback_mut(nonce) {
            fallback.tcp_outcome = outcome;
        }
    }

    /// Handles a packet that could not be sent. If it was the ping, the fallback starts
    /// immediately.
    pub(crate) fn handle_send_failure(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        paths: &PathTracker,
        to: SocketAddr,
    ) {
        if let Some(probe) = self.probe.as_mut().filter(|probe| probe.addr == to) {
            probe.packet_bytes = 0;
            let nonce = probe.nonce;
            self.start_fallback(cx, members, paths, nonce);
        }
    }

    /// Starts the indirect probes and the TCP ping of the probe with this nonce.
    pub(crate) fn start_fallback(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        paths: &PathTracker,
        nonce: u32,
    ) {
        let Some(probe) = &mut self.probe else {
            return;
        };
        if probe.nonce != nonce || probe.fallback.is_some() {
            return;
        }

        debug!("memberlist: Failed ping: {} (timeout reached)", probe.name);
        let relay_nodes = send_indirect_pings(cx, members, paths, (&probe.name, probe.addr), nonce);
        let expected_nack_count = relay_nodes
            .iter()
            .filter(|relay| supports_nacks(relay))
            .count() as u32;
        let relays = relay_nodes.iter().map(|relay| (&*relay.info.name).into());

        let mut stream = None;
        let mut tcp_outcome = TcpOutcome::NotAttempted;
        if probe.protocol_max >= TCP_PING_PROTOCOL_MIN {
            let ping = members.encode_ping(nonce, &probe.name);
            let purpose = StreamPurpose::TcpPing {
                seq: nonce,
                ping,
                may_be_reassigned: false,
                observed_member: None,
            };
            stream = Some(cx.open_stream(probe.addr, purpose));
            // The TCP ping counts as a failed connection until its stream reports progress.
            tcp_outcome = TcpOutcome::ConnectFailed;
        }

        probe.fallback = Some(ProbeFallback {
            expected_nack_count,
            received_nack_count: 0,
            relays: relays.collect(),
            tcp_outcome,
            stream,
        });
    }

    /// Ends the probe with this nonce, which has received no UDP ack. The member is suspected
    /// unless it acked the TCP ping.
    pub(crate) fn handle_probe_end(
        &mut self,
        cx: &mut GossipContext,
        members: &mut Membership,
        nonce: u32,
    ) {
        let Some(probe) = self.take_probe(cx, Some(nonce)) else {
            return;
        };
        let name = &probe.name;
        let tcp_outcome = match &probe.fallback {
            Some(fallback) => fallback.tcp_outcome,
            None => TcpOutcome::NotAttempted,
        };
        if tcp_outcome == TcpOutcome::Acked {
            cx.stats.probes_tcp += 1;
            probe.record_observation(cx, members, AckPath::Tcp);
            warn!(
                "memberlist: Was able to connect to {name} over TCP but UDP probes failed, network may be misconfigured"
            );
            cx.local_health.lower_score();
            cx.queue_action(GossipAction::CompareDigest(name.clone(), probe.addr, None));
            self.complete_with_ack(cx, members, probe, UdpPathState::Blocked);
            return;
        }

        // Lifeguard: each missing nack suggests that the problem is at this node, and costs one
        // point of local health. If no nacks were expected, the failed probe costs one point.
        let penalty = match &probe.fallback {
            Some(fallback) if fallback.expected_nack_count > 0 => {
                fallback.expected_nack_count - fallback.received_nack_count
            }
            _ => 1,
        };

        // If neither a relay nor the target's host has responded, this node may be isolated.
        let has_relay_responded = probe
            .fallback
            .as_ref()
            .is_some_and(|fallback| fallback.received_nack_count > 0);
        if !has_relay_responded && !has_host_responded(tcp_outcome) {
            if let Some(status) = self.isolation_status(cx.now, cx.timing.probe_timeout) {
                let observation = Observation::Isolated(status.receives_pings);
                cx.record_observation(members, &members.name, observation);
            }
            self.isolation.get_or_insert(Isolation {
                since: probe.sent_at,
                detected_at: cx.now,
            });
        }

        cx.stats.probes_failed += 1;
        probe.record_observation(cx, members, AckPath::None);
        cx.local_health.raise_score(penalty);
        info!("memberlist: Suspect {name} has failed, no acks received");
        let sweep_count = if members.is_verified(name) {
            0
        } else {
            SWEEP_COUNT_PER_PROBE
        };
        cx.queue_action(GossipAction::Suspect {
            name: name.clone(),
            incarnation: probe.incarnation,
            tcp_outcome,
            sweep_count,
        });
        self.last_failed_probe = Some(probe);
        self.start_deferred_probe(cx, members);
    }
}

/// Whether the target's host responded to the TCP ping in any way, even with a reset.
const fn has_host_responded(outcome: TcpOutcome) -> bool {
    !matches!(
        outcome,
        TcpOutcome::NotAttempted | TcpOutcome::ConnectFailed
    )
}

fn supports_nacks(node: &MemberRecord) -> bool {
    node.info.protocol.max >= NACK_PROTOCOL_MIN
}

/// Asks a few members to ping the node with this name and address, and to relay its ack with this
/// nonce. Returns the chosen relays.
pub(crate) fn send_indirect_pings<'a>(
    cx: &mut GossipContext,
    members: &'a Membership,
    paths: &PathTracker,
    (name, addr): (&NodeName, SocketAddr),
    nonce: u32,
) -> Vec<&'a MemberRecord> {
    // Verified members are preferred, because a spoofed member sends no nack, which would worsen
    // this node's health score. Directly reachable members are preferred, because in a
    // hub-and-spoke network only the hub can relay.
    let nodes = &members.nodes;
    let relay_count = cx.timing.indirect_checks;
    let can_relay = |id: NodeId, node: &MemberRecord| {
        id != LOCAL_ID && node.info.name != *name && node.node_state() == NodeState::Alive
    };
    let mut relay_ids = nodes.pick_verified_first(&mut cx.rng, relay_count, |id, node| {
        can_relay(id, node) && paths.udp_path_to(node.info.socket_addr()) == UdpPathState::Direct
    });

    if relay_ids.len() < relay_count {
        let extra_ids =
            nodes.pick_verified_first(&mut cx.rng, relay_count - relay_ids.len(), |id, node| {
                can_relay(id, node) && !relay_ids.contains(&id)
            });
        relay_ids.extend(extra_ids);
    }

    let mut relay_nodes = Vec::new();
    for id in relay_ids {
        let Some(relay) = members.get(id) else {
            continue;
        };
        let message = GossipMessage::IndirectPing(Ping {
            seq: nonce,
            target: Some(addr.ip()),
            port: addr.port(),
            node: Cow::Borrowed(name),
            nack: supports_nacks(relay),
            ..members.ping_template()
        });
        cx.challenges.mark_relayed(nonce);
        cx.send(relay.info.socket_addr(), Some(id), message.to_bytes());
        relay_nodes.push(relay);
    }
    relay_nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sets up a node that is probing its only peer. Also returns the nonce of the ping.
    fn probing_fixture() -> (GossipContext, Membership, Prober, u32) {
        let mut cx = GossipContext::for_tests();
        let mut members = Membership::with_peers(1);
        let mut prober = Prober::default();
        prober.handle_probe_timer(&mut cx, &mut members);
        cx.drain_actions();
        let nonce = prober.probe.as_ref().unwrap().nonce;
        (cx, members, prober, nonce)
    }

    #[test]
    fn relayed_ack_marks_path_as_indirect() {
        let (mut cx, mut members, mut prober, nonce) = probing_fixture();
        prober.start_fallback(&mut cx, &members, &PathTracker::default(), nonce);
        assert!(matches!(
            cx.drain_actions()[..],
            [GossipAction::OpenStream(..)]
        ));
        let relay = ([10, 0, 0, 3], 7946).into();
        prober.handle_ack(&mut cx, &mut members, relay, &Ack::new(nonce, &[]));
        assert!(matches!(
            cx.drain_actions()[..],
            [
                GossipAction::AbortStream(_),
                GossipAction::RecordProbeAck {
                    udp_path: UdpPathState::Indirect,
                    ..
                }
            ]
        ));
    }

    #[test]
    fn failed_probe_suspects_member_and_raises_health_score() {
        let (mut cx, mut members, mut prober, nonce) = probing_fixture();
        prober.handle_probe_end(&mut cx, &mut members, nonce);
        let [GossipAction::Suspect { incarnation, .. }] = cx.drain_actions()[..] else {
            panic!("expected a suspicion");
        };
        assert_eq!(
            incarnation,
            members.get_by_name("n2").unwrap().state.incarnation
        );
        assert_eq!(cx.local_health.score, 1);
    }

    #[test]
    fn isolation_lasts_until_any_response() {
        let (mut cx, mut members, mut prober, nonce) = probing_fixture();
        let sent_at = cx.now;
        let grace_period = cx.timing.probe_timeout;
        prober.start_fallback(&mut cx, &members, &PathTracker::default(), nonce);
        prober.handle_probe_end(&mut cx, &mut members, nonce);
        assert_eq!(prober.isolation_status(sent_at, grace_period), None);
        cx.now += grace_period;
        assert_eq!(
            prober.isolation_status(cx.now, grace_period),
            Some(IsolationStatus {
                since: sent_at,
                receives_pings: false
            })
        );
        prober.handle_nack(&cx, nonce);
        assert_eq!(prober.isolation_status(cx.now, grace_period), None);
        assert!(prober.was_isolated_since(&cx, sent_at));
        assert!(!prober.was_isolated_since(&cx, cx.now + grace_period));
    }
}
