//! SWIM's failure detector with Lifeguard's additions. One probe runs at a time.
//!
//! If a member does not ack a ping in time, a few other members are asked to ping it (indirect probes), and this node pings it over
//! TCP. If there is no ack by the end of the interval, the member is suspected. A helper sends a nack if it gets no ack either, so
//! missing nacks mean that the problem is at this node. Source: hashicorp/memberlist, `state.go` (`probeNode`).
//!
//! A probe that draws no response from anyone also shows that this node is *isolated*, until the next response arrives.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use log::{debug, info, warn};

use crate::gossip::action::{Action, Purpose};
use crate::gossip::anti_entropy::digest::Digest;
use crate::gossip::challenge::{Challenge, Goal, Schedule};
use crate::gossip::codec::message::{Ack, Message, NodeState, Ping};
use crate::gossip::context::Context;
use crate::gossip::diagnostics::journal::{AckPath, DegradedProbe, Observation, TcpOutcome};
use crate::gossip::event::GossipEvent;
use crate::gossip::failure_detector::paths::{Packets, Paths};
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::{Implementation, LOCAL, Node, NodeId};
use crate::gossip::timing::Timer;
use crate::model::{Histogram, NodeName, StreamId};
use crate::util::timer_wheel::TimerKey;

/// First memberlist protocol version that answers pings over TCP.
const TCP_PING_PROTOCOL_MIN: u8 = 3;
/// First memberlist protocol version that sends nacks.
const NACK_PROTOCOL_MIN: u8 = 4;
/// Number of unverified members that are [swept](crate::gossip::membership::validation::Validator::sweep) after a failed probe of an
/// unverified member.
const SWEEP_PER_PROBE: usize = 2;

/// A probe, with the member as it was known when the probe began.
struct Probe {
    name: NodeName,
    addr: SocketAddr,
    incarnation: u32,
    protocol_max: u8,
    /// The sequence number of all pings of this probe.
    nonce: u32,
    sent: Instant,
    /// Size of the packet that carried the ping, in bytes; 0 if sending failed.
    packet_bytes: u32,
    /// The first timer starts the fallback, and the second ends the probe.
    timers: [TimerKey; 2],
    fallback: Option<Fallback>,
}

/// The indirect probes and the TCP ping.
struct Fallback {
    nacks_expected: u32,
    nacks: u32,
    /// The members that were asked for an indirect probe.
    relays: Vec<Box<str>>,
    /// The stream of the TCP ping.
    stream: Option<StreamId>,
    tcp: TcpOutcome,
}

impl Probe {
    /// Records the result in the journal if the probe needed the fallback.
    fn note(&self, cx: &mut Context, members: &Members, answer: AckPath) {
        if let Some(fallback) = &self.fallback {
            let probe = DegradedProbe {
                ack: answer,
                tcp: fallback.tcp,
                relays: fallback.relays.clone(),
                packet_bytes: self.packet_bytes,
            };
            cx.record(
                members,
                &self.name,
                Observation::DegradedProbe(Box::new(probe)),
            );
        }
    }

    /// The name of this probe's relay at an address.
    fn relay_at(&self, members: &Members, addr: SocketAddr) -> Option<NodeName> {
        let mut relays = self.fallback.iter().flat_map(|fallback| &fallback.relays);
        let id = relays.find_map(|name| members.at(name, addr))?;
        Some(members.get(id)?.info.name.clone())
    }
}

/// A period in which no node has responded to this node.
#[derive(Clone, Copy)]
struct Silence {
    /// When the first unanswered probe was sent.
    since: Instant,
    /// When that probe ended.
    noticed: Instant,
}

/// The probes of this node.
#[derive(Default)]
pub(crate) struct Probes {
    probe: Option<Probe>,
    /// The last failed probe, whose ack may still arrive late.
    failed: Option<Probe>,
    silence: Option<Silence>,
    /// When the last isolation ended.
    reconnected: Option<Instant>,
    /// When a ping last arrived.
    last_ping: Option<Instant>,
    /// Whether [`Timer::Probe`] is running.
    armed: bool,
    /// Whether the next probe became due during the current one.
    missed: bool,
    round_trips: Histogram,
}

/// Isolation.
impl Probes {
    /// If this node is isolated: since when, and whether pings have arrived since then.
    pub(crate) fn isolation(&self, now: Instant, grace: Duration) -> Option<(Instant, bool)> {
        // The nacks for the last probe may still be in flight.
        let silence = self.silence.filter(|it| now >= it.noticed + grace)?;
        let is_pinged = self.last_ping.is_some_and(|ping| ping > silence.since);
        Some((silence.since, is_pinged))
    }

    /// Whether this node was isolated at any time from `since` until now.
    pub(crate) fn was_isolated_since(&self, cx: &Context, since: Instant) -> bool {
        self.isolation(cx.now, cx.timing.probe_timeout).is_some()
            || self.reconnected.is_some_and(|at| at >= since)
    }

    /// Handles any response to a message of this node, which ends an isolation.
    pub(crate) fn handle_contact(&mut self, cx: &Context) {
        if self.isolation(cx.now, cx.timing.probe_timeout).is_some() {
            self.reconnected = Some(cx.now);
        }
        self.silence = None;
    }

    /// Records that a ping has arrived. That does not end an isolation, because this node may be able to receive but not to send.
    pub(crate) const fn handle_ping(&mut self, cx: &Context) {
        self.last_ping = Some(cx.now);
    }
}

/// Probing.
impl Probes {
    /// Round-trip times of directly acked probes.
    pub(crate) const fn round_trips(&self) -> &Histogram {
        &self.round_trips
    }

    /// Starts the probe timer, with a random phase, if it is not running.
    pub(crate) fn arm(&mut self, cx: &mut Context) {
        if !std::mem::replace(&mut self.armed, true) {
            let at = cx.now + cx.stagger(cx.timing.probe_interval);
            cx.timers.insert(at, Timer::Probe);
        }
    }

    /// Prevents probes, for tests of other components.
    #[cfg(test)]
    pub(crate) fn stop(&mut self) {
        self.armed = true;
    }

    /// Starts the next probe, or defers it until the current one has ended.
    pub(crate) fn handle_due(&mut self, cx: &mut Context, members: &mut Members) {
        self.armed = !members.left && members.peers_active > 0;
        if self.armed {
            let next = cx.now + cx.timing.probe_interval;
            cx.timers.insert(next, Timer::Probe);
            self.missed = self.probe.is_some();
            if !self.missed {
                self.start(cx, members);
            }
        }
    }

    fn start(&mut self, cx: &mut Context, members: &mut Members) {
        let gone_for = cx.timing.gossip_to_the_dead;
        let nodes = &mut members.nodes;
        let next = nodes.next_to_probe(cx.now, &mut cx.rng, gone_for);
        let Some((id, node)) = next.and_then(|id| Some((id, members.get(id)?))) else {
            return;
        };
        let (name, addr) = (node.info.name.clone(), node.info.socket_addr());
        let duration = cx.awareness.scale(cx.timing.probe_interval);
        let challenge = Challenge {
            goal: Goal::Probe,
            name: name.clone(),
            addr,
        };
        // The challenge outlives the probe, so that the journal can tell a late ack from none.
        let until = cx.now + 2 * duration;
        let Some(nonce) = cx.challenge(challenge, Schedule::Once { until }) else {
            return;
        };
        cx.counters.probes += 1;
        cx.send(addr, Some(id), members.ping(nonce, &name));
        let timeout = cx.now + cx.timing.probe_timeout;
        self.probe = Some(Probe {
            name,
            addr,
            incarnation: node.incarnation,
            protocol_max: node.info.protocol.max,
            nonce,
            sent: cx.now,
            packet_bytes: 0,
            timers: [
                cx.timers.insert(timeout, Timer::ProbeTimeout(nonce)),
                cx.timers.insert(cx.now + duration, Timer::ProbeEnd(nonce)),
            ],
            fallback: None,
        });
    }

    /// Records the size of a packet that was sent to this address, if it carried the ping.
    pub(crate) fn handle_sent(&mut self, to: SocketAddr, packet_bytes: u64) {
        let probe = self.probe.as_mut();
        if let Some(probe) = probe.filter(|probe| probe.addr == to && probe.packet_bytes == 0) {
            probe.packet_bytes = u32::try_from(packet_bytes).unwrap_or(u32::MAX);
        }
    }

    /// Ends the current probe and returns it, if it has this nonce or `nonce` is `None`.
    fn take(&mut self, cx: &mut Context, nonce: Option<u32>) -> Option<Probe> {
        let matches = |probe: &mut Probe| nonce.is_none_or(|nonce| probe.nonce == nonce);
        let probe = self.probe.take_if(matches)?;
        for timer in probe.timers {
            cx.timers.cancel(timer);
        }
        if let Some(stream) = probe.fallback.as_ref().and_then(|it| it.stream) {
            cx.act(Action::Abandon(stream));
        }
        Some(probe)
    }

    /// Cancels the current probe without a verdict.
    pub(crate) fn cancel(&mut self, cx: &mut Context) {
        if self.take(cx, None).is_some() {
            cx.counters.probes_canceled += 1;
        }
    }

    /// Handles the ack of a probe, which came from the address `from`.
    pub(crate) fn handle_ack(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        from: SocketAddr,
        ack: &Ack<'_>,
    ) {
        let Some(probe) = self.take(cx, Some(ack.seq)) else {
            if let Some(probe) = self.failed.take_if(|probe| probe.nonce == ack.seq) {
                probe.note(cx, members, AckPath::Late);
            }
            return;
        };
        cx.awareness.improve();
        let is_direct = probe.fallback.is_none() || from == probe.addr;
        if probe.fallback.is_some() {
            // The round trip of a late or relayed ack says nothing about the distance.
            cx.counters.probes_recovered += 1;
            let answer = if is_direct {
                AckPath::Late
            } else {
                AckPath::Relayed
            };
            probe.note(cx, members, answer);
        } else {
            let round_trip = cx.now.saturating_duration_since(probe.sent);
            cx.counters.probe_acks += 1;
            cx.counters.probe_ack_micros += u64::try_from(round_trip.as_micros()).unwrap_or(0);
            self.round_trips.add(round_trip);
            cx.emit(GossipEvent::Acked {
                name: probe.name.clone(),
                round_trip,
                payload: ack.payload.to_vec(),
                records: ack.extensions.as_bytes().to_vec(),
            });
        }
        let digest = Digest::read(ack.extensions);
        if is_direct {
            members.set_implementation(&probe.name, Implementation::of(ack.extensions));
            cx.act(Action::Compare(probe.name.clone(), probe.addr, digest));
            self.succeed(cx, members, probe, Packets::Arrive);
        } else {
            // The relay wrote this ack, so the digest is the relay's.
            if let Some(relay) = digest.and_then(|_| probe.relay_at(members, from)) {
                cx.act(Action::Compare(relay, from, digest));
            }
            self.succeed(cx, members, probe, Packets::Detour);
        }
    }

    fn succeed(&mut self, cx: &mut Context, members: &mut Members, probe: Probe, packets: Packets) {
        cx.act(Action::NoteAnswer {
            name: probe.name,
            addr: probe.addr,
            packets,
            packet_bytes: probe.packet_bytes,
        });
        self.start_missed(cx, members);
    }

    /// Starts the next probe immediately if the last one took longer than the interval.
    fn start_missed(&mut self, cx: &mut Context, members: &mut Members) {
        if std::mem::replace(&mut self.missed, false) && !members.left {
            self.start(cx, members);
        }
    }

    fn fallback(&mut self, nonce: u32) -> Option<&mut Fallback> {
        let probe = self.probe.as_mut().filter(|probe| probe.nonce == nonce)?;
        probe.fallback.as_mut()
    }

    /// Handles a nack: an indirect probe has failed.
    pub(crate) fn handle_nack(&mut self, cx: &Context, nonce: u32) {
        self.handle_contact(cx);
        if let Some(fallback) = self.fallback(nonce) {
            fallback.nacks = fallback.nacks_expected.min(fallback.nacks + 1);
        }
    }

    /// Records the progress of the TCP ping. The probe continues even after a TCP ack, because a UDP ack is a better result.
    pub(crate) fn handle_tcp(&mut self, cx: &Context, nonce: u32, tcp: TcpOutcome) {
        if reached_host(tcp) {
            self.handle_contact(cx);
        }
        if let Some(fallback) = self.fallback(nonce) {
            fallback.tcp = tcp;
        }
    }

    /// Handles a packet that could not be sent. If it was the ping, the fallback starts immediately.
    pub(crate) fn handle_unsent(
        &mut self,
        cx: &mut Context,
        members: &Members,
        paths: &Paths,
        to: SocketAddr,
    ) {
        if let Some(probe) = self.probe.as_mut().filter(|probe| probe.addr == to) {
            probe.packet_bytes = 0;
            let nonce = probe.nonce;
            self.handle_timeout(cx, members, paths, nonce);
        }
    }

    /// Starts the indirect probes and the TCP ping of the probe with this nonce.
    pub(crate) fn handle_timeout(
        &mut self,
        cx: &mut Context,
        members: &Members,
        paths: &Paths,
        nonce: u32,
    ) {
        let probe = self.probe.as_mut();
        let Some(probe) = probe.filter(|it| it.fallback.is_none() && it.nonce == nonce) else {
            return;
        };
        debug!("memberlist: Failed ping: {} (timeout reached)", probe.name);
        let helpers = send_indirect_pings(cx, members, paths, (&probe.name, probe.addr), nonce);
        let nacks_expected = helpers.iter().filter(|helper| sends_nacks(helper)).count() as u32;
        let relays = helpers.iter().map(|helper| (&*helper.info.name).into());
        let stream = (probe.protocol_max >= TCP_PING_PROTOCOL_MIN).then(|| {
            let (sequence, ping) = (nonce, members.ping(nonce, &probe.name));
            cx.open(probe.addr, Purpose::Ping { sequence, ping })
        });
        probe.fallback = Some(Fallback {
            nacks_expected,
            nacks: 0,
            relays: relays.collect(),
            tcp: stream.map_or(TcpOutcome::NotAttempted, |_| TcpOutcome::ConnectFailed),
            stream,
        });
    }

    /// Ends the probe with this nonce, which has received no UDP ack.
    pub(crate) fn handle_end(&mut self, cx: &mut Context, members: &mut Members, nonce: u32) {
        let Some(probe) = self.take(cx, Some(nonce)) else {
            return;
        };
        let name = &probe.name;
        let tcp = probe
            .fallback
            .as_ref()
            .map_or(TcpOutcome::NotAttempted, |it| it.tcp);
        if tcp == TcpOutcome::Acked {
            cx.counters.probes_tcp += 1;
            probe.note(cx, members, AckPath::Tcp);
            warn!(
                "memberlist: Was able to connect to {name} over TCP but UDP probes failed, network may be misconfigured"
            );
            cx.awareness.improve();
            cx.act(Action::Compare(name.clone(), probe.addr, None));
            return self.succeed(cx, members, probe, Packets::Lost);
        }
        // Each missing nack is a sign that the problem is at this node.
        let penalty = match &probe.fallback {
            Some(it) if it.nacks_expected > 0 => it.nacks_expected - it.nacks,
            _ => 1,
        };
        if probe.fallback.as_ref().is_none_or(|it| it.nacks == 0) && !reached_host(tcp) {
            if let Some((_, is_pinged)) = self.isolation(cx.now, cx.timing.probe_timeout) {
                cx.record(members, &members.name, Observation::Isolated(is_pinged));
            }
            self.silence.get_or_insert(Silence {
                since: probe.sent,
                noticed: cx.now,
            });
        }
        cx.counters.probes_failed += 1;
        probe.note(cx, members, AckPath::None);
        cx.awareness.worsen(penalty);
        info!("memberlist: Suspect {name} has failed, no acks received");
        let is_verified = members.has_answered(name);
        cx.act(Action::Suspect {
            name: name.clone(),
            incarnation: probe.incarnation,
            tcp,
            sweep: if is_verified { 0 } else { SWEEP_PER_PROBE },
        });
        self.failed = Some(probe);
        self.start_missed(cx, members);
    }
}

/// Whether the target's host responded to the TCP ping in any way, even with a reset.
const fn reached_host(tcp: TcpOutcome) -> bool {
    !matches!(tcp, TcpOutcome::NotAttempted | TcpOutcome::ConnectFailed)
}

fn sends_nacks(node: &Node) -> bool {
    node.info.protocol.max >= NACK_PROTOCOL_MIN
}

/// Asks a few members to ping the node of this name and address, and to relay its ack with this nonce. Returns these members.
pub(crate) fn send_indirect_pings<'a>(
    cx: &mut Context,
    members: &'a Members,
    paths: &Paths,
    (name, addr): (&NodeName, SocketAddr),
    nonce: u32,
) -> Vec<&'a Node> {
    // Verified members are preferred, because a spoofed member sends no nack, which would worsen this node's health score. Directly
    // reachable members are preferred, because in a hub-and-spoke network only the hub can help.
    let nodes = &members.nodes;
    let count = cx.timing.indirect_checks;
    let can_help = |id: NodeId, node: &Node| {
        id != LOCAL && node.info.name != *name && node.state == NodeState::Alive
    };
    let mut ids = nodes.pick_known_first(&mut cx.rng, count, |id, node| {
        can_help(id, node) && paths.packets_to(node.info.socket_addr()) == Packets::Arrive
    });
    if ids.len() < count {
        let others = nodes.pick_known_first(&mut cx.rng, count - ids.len(), |id, node| {
            can_help(id, node) && !ids.contains(&id)
        });
        ids.extend(others);
    }
    let mut helpers = Vec::new();
    for id in ids {
        let Some(helper) = members.get(id) else {
            continue;
        };
        let message = Message::IndirectPing(Ping {
            seq: nonce,
            target: Some(addr.ip()),
            port: addr.port(),
            node: Cow::Borrowed(name),
            nack: sends_nacks(helper),
            ..members.source()
        });
        cx.send(helper.info.socket_addr(), Some(id), message.to_bytes());
        helpers.push(helper);
    }
    helpers
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that is probing its only peer. Returns the nonce of the ping.
    fn probing() -> (Context, Members, Probes, u32) {
        let (mut cx, mut members) = (Context::for_tests(), Members::among(1));
        let mut probes = Probes::default();
        probes.handle_due(&mut cx, &mut members);
        cx.actions();
        let nonce = probes.probe.as_ref().unwrap().nonce;
        (cx, members, probes, nonce)
    }

    #[test]
    fn relayed_ack_marks_the_path_as_a_detour() {
        let (mut cx, mut members, mut probes, nonce) = probing();
        probes.handle_timeout(&mut cx, &members, &Paths::default(), nonce);
        assert!(matches!(cx.actions()[..], [Action::Open(..)]));
        let relay = ([10, 0, 0, 3], 7946).into();
        probes.handle_ack(&mut cx, &mut members, relay, &Ack::new(nonce, &[]));
        assert!(matches!(
            cx.actions()[..],
            [
                Action::Abandon(_),
                Action::NoteAnswer {
                    packets: Packets::Detour,
                    ..
                }
            ]
        ));
    }

    #[test]
    fn silent_member_is_suspected_in_its_incarnation() {
        let (mut cx, mut members, mut probes, nonce) = probing();
        probes.handle_end(&mut cx, &mut members, nonce);
        let [Action::Suspect { incarnation, .. }] = cx.actions()[..] else {
            panic!("expected a suspicion");
        };
        assert_eq!(incarnation, members.named("n2").unwrap().incarnation);
        assert_eq!(cx.awareness.score, 1);
    }

    #[test]
    fn isolation_lasts_until_any_response() {
        let (mut cx, mut members, mut probes, nonce) = probing();
        let (sent, grace) = (cx.now, cx.timing.probe_timeout);
        probes.handle_timeout(&mut cx, &members, &Paths::default(), nonce);
        probes.handle_end(&mut cx, &mut members, nonce);
        assert_eq!(probes.isolation(sent, grace), None);
        cx.now += grace;
        assert_eq!(probes.isolation(cx.now, grace), Some((sent, false)));
        probes.handle_nack(&cx, nonce);
        assert_eq!(probes.isolation(cx.now, grace), None);
        assert!(probes.was_isolated_since(&cx, sent));
        assert!(!probes.was_isolated_since(&cx, cx.now + grace));
    }
}
