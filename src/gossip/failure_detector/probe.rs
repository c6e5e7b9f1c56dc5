//! SWIM's failure detector with Lifeguard's additions: probes, one at a time, and pings on behalf of others.
//!
//! If a member does not ack a ping in time, a few other members are asked to ping it (indirect probes), and this node
//! pings it over TCP. If there is no ack by the end of the interval, the member is suspected. The other members send a
//! nack if they get no ack either; missing nacks mean that the problem is at this node. Source: hashicorp/memberlist,
//! `state.go` (`probeNode`).

use std::borrow::Cow;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use log::{debug, info, warn};

use crate::gossip::action::{Action, Purpose};
use crate::gossip::codec::extension::Extensions;
use crate::gossip::codec::message::{Ack, Message, NodeState, Ping};
use crate::gossip::context::Context;
use crate::gossip::diagnostics::journal::{Answer, HardProbe, Note, Tcp};
use crate::gossip::event::GossipEvent;
use crate::gossip::failure_detector::paths::{Packets, Paths};
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::{Implementation, LOCAL, Node, NodeId};
use crate::gossip::timing::Timer;
use crate::model::{Histogram, NodeName, StreamId};
use crate::util::timer_wheel::TimerKey;

/// Pings of a packet are answered until the answers have so many bytes for each of the packet's. The first one always is.
const ANSWERS_PER_BYTE: usize = 2;
/// First memberlist protocol version that answers pings over TCP.
const TCP_PING_PROTOCOL_MIN: u8 = 3;
/// First memberlist protocol version that sends nacks.
const NACK_PROTOCOL_MIN: u8 = 4;
/// Number of further nodes that are checked after a failed probe of one that never answered. Each that is silent is followed by
/// another one.
const DOUBTS_PER_PROBE: usize = 2;
/// Most pings on behalf of other nodes that can wait for an ack at once.
const RELAYS_MAX: usize = 1024;

/// The current probe, with the member as it was known when the probe began.
struct Probe {
    name: NodeName,
    addr: SocketAddr,
    incarnation: u32,
    protocol_max: u8,
    sequence: u32,
    sent: Instant,
    /// Size of the packet with the ping, in bytes; 0 if it could not be sent.
    packet_bytes: u32,
    /// The first ends the wait for a direct ack, the second ends the probe.
    timers: [TimerKey; 2],
    help: Option<Help>,
}

/// Indirect probes and the TCP ping.
struct Help {
    nacks_expected: u32,
    nacks: u32,
    /// The members that were asked for an indirect probe.
    relays: Vec<Box<str>>,
    /// The TCP ping, and how far it has come.
    stream: Option<StreamId>,
    tcp: Tcp,
}

impl Probe {
    /// What is remembered of a probe that needed help.
    fn note(&self, cx: &mut Context, members: &Members, answer: Answer) {
        if let Some(help) = &self.help {
            let probe = HardProbe {
                answer,
                tcp: help.tcp,
                relays: help.relays.clone(),
                packet_bytes: self.packet_bytes,
            };
            cx.note(members, &self.name, Note::Probed(Box::new(probe)));
        }
    }
}

/// A ping on behalf of another node (an indirect probe).
#[derive(Debug)]
struct Relay {
    /// The member that is pinged, if it is one.
    target: Option<NodeId>,
    /// The sequence number that the other node used.
    sequence: u32,
    to: SocketAddr,
    /// Whether the other node expects a nack if there is no ack.
    nack: bool,
    timer: TimerKey,
}

/// The pings of this node, for itself and for others, and its answers.
#[derive(Default)]
pub(crate) struct Probes {
    probe: Option<Probe>,
    /// The last one without an answer.
    unanswered: Option<Probe>,
    /// Since when nobody answers this node, and when the first probe ended that showed it.
    silent_since: Option<(Instant, Instant)>,
    /// When a ping last arrived.
    last_ping: Option<Instant>,
    /// Whether the next probe is scheduled.
    armed: bool,
    /// The next probe became due during the current one.
    missed: bool,
    relays: HashMap<u32, Relay>,
    sequence: u32,
    ack_payload: Vec<u8>,
    /// The delegate's extension records for acks to serfling members.
    ack_records: Vec<u8>,
    /// How many bytes the current packet may still cause, as anybody can name any address in its pings.
    room: usize,
    round_trips: Histogram,
}

impl Probes {
    /// Round trips of probes that were answered directly.
    pub(crate) const fn round_trips(&self) -> &Histogram {
        &self.round_trips
    }

    /// Since when nobody answers this node, neither the members that it probes nor those that are to help, and whether pings arrive.
    pub(crate) fn silence(&self, now: Instant, patience: Duration) -> Option<(Instant, bool)> {
        let (since, ended) = self.silent_since?;
        // The helpers of the last probe may have had little time.
        if now < ended + patience {
            return None;
        }
        Some((since, self.last_ping.is_some_and(|ping| ping > since)))
    }

    /// Number of pings on behalf of others that have no ack yet.
    pub(crate) fn relays(&self) -> usize {
        self.relays.len()
    }

    /// Sets the payload of this node's acks.
    pub(crate) fn set_ack_payload(&mut self, payload: Vec<u8>) {
        self.ack_payload = payload;
    }

    /// Sets the delegate's extension records for acks to serfling members.
    pub(crate) fn set_ack_records(&mut self, records: &[u8]) {
        records.clone_into(&mut self.ack_records);
    }

    fn next_sequence(&mut self) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        self.sequence
    }

    /// Schedules probes, because there is another node.
    pub(crate) fn arm(&mut self, cx: &mut Context) {
        if !std::mem::replace(&mut self.armed, true) {
            let at = cx.now + cx.stagger(cx.timing.probe_interval);
            cx.timers.insert(at, Timer::Probe);
        }
    }

    /// Begins no probes, for tests of other parts.
    #[cfg(test)]
    pub(crate) fn stop(&mut self) {
        self.armed = true;
    }

    /// Begins the next probe. If the current one has not ended, the next one begins right after it.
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
        let sequence = self.next_sequence();
        let ping = members.ping(sequence, &node.info.name);
        cx.counters.probes += 1;
        let timeout = cx.now + cx.timing.probe_timeout;
        let end = cx.now + cx.awareness.scale(cx.timing.probe_interval);
        let probe = Probe {
            name: node.info.name.clone(),
            addr: node.info.socket_addr(),
            incarnation: node.incarnation,
            protocol_max: node.info.protocol.max,
            sequence,
            sent: cx.now,
            packet_bytes: 0,
            timers: [
                cx.timers.insert(timeout, Timer::ProbeTimeout(sequence)),
                cx.timers.insert(end, Timer::ProbeEnd(sequence)),
            ],
            help: None,
        };
        cx.send(probe.addr, Some(id), ping);
        self.probe = Some(probe);
    }

    /// Notes the size of the packet with a message to this address, if it was the ping.
    pub(crate) fn handle_sent(&mut self, to: SocketAddr, packet_bytes: u64) {
        let probe = self.probe.as_mut();
        if let Some(probe) = probe.filter(|probe| probe.addr == to && probe.packet_bytes == 0) {
            probe.packet_bytes = u32::try_from(packet_bytes).unwrap_or(u32::MAX);
        }
    }

    /// Takes the current probe, if it has this sequence number.
    fn take(&mut self, cx: &mut Context, sequence: Option<u32>) -> Option<Probe> {
        let is_it = |probe: &mut Probe| sequence.is_none_or(|sequence| probe.sequence == sequence);
        let probe = self.probe.take_if(is_it)?;
        for timer in probe.timers {
            cx.timers.cancel(timer);
        }
        if let Some(stream) = probe.help.as_ref().and_then(|help| help.stream) {
            cx.act(Action::Abandon(stream));
        }
        Some(probe)
    }

    /// Cancels the current probe, without a verdict.
    pub(crate) fn cancel(&mut self, cx: &mut Context) {
        if self.take(cx, None).is_some() {
            cx.counters.probes_given_up += 1;
        }
    }

    /// Handles that this node has stood still: no ack that is awaited shows any more who has an address.
    pub(crate) fn handle_pause(&mut self, cx: &mut Context) {
        self.cancel(cx);
        for relay in self.relays.values_mut() {
            relay.target = None;
        }
    }

    /// Answers the ping with this number of a node, which may be a member.
    pub(crate) fn handle_ping(
        &mut self,
        cx: &mut Context,
        (to, member): (SocketAddr, Option<NodeId>),
        ping: &Ping<'_>,
    ) {
        self.last_ping = Some(cx.now);
        if self.room == 0 {
            return;
        }
        // Only members get the delegate's data, and only serfling nodes get the key `X`.
        let mut ack = Ack::new(ping.seq, member.map_or(&[], |_| &self.ack_payload));
        if ping.extensions.is_present() {
            ack.extensions = Extensions::new(member.map_or(&[], |_| &self.ack_records));
        }
        let ack = Message::Ack(ack).to_bytes();
        let before = cx.counters.bytes_out;
        cx.send(to, member, ack);
        self.note_answered(cx, before, member);
    }

    /// Notes what was sent because of a ping. To a member, the rest of the packet is filled with news.
    fn note_answered(&mut self, cx: &Context, before: u64, member: Option<NodeId>) {
        let sent = match member {
            Some(_) => cx.envelope.config.packet_bytes,
            None => usize::try_from(cx.counters.bytes_out - before).unwrap_or(usize::MAX),
        };
        self.room = self.room.saturating_sub(sent);
    }

    /// Begins to handle another packet, of this size in bytes.
    pub(crate) const fn begin_packet(&mut self, length: usize) {
        self.room = ANSWERS_PER_BYTE * length;
    }

    /// Pings a node on behalf of another one.
    pub(crate) fn handle_indirect_ping(
        &mut self,
        cx: &mut Context,
        members: &Members,
        from: SocketAddr,
        ping: &Ping<'_>,
    ) {
        let Some(target) = ping.target else {
            cx.counters.malformed += 1;
            return;
        };
        if self.room == 0 {
            return;
        }
        if self.relays.len() >= RELAYS_MAX {
            debug!("memberlist: Too many indirect pings at once, from={from}");
            return;
        }
        let port = match ping.port {
            0 => members.default_port,
            port => port,
        };
        let sequence = self.next_sequence();
        let until = cx.now + cx.timing.probe_timeout;
        let to = SocketAddr::new(target.to_canonical(), port);
        let member = members.at(&ping.node, to);
        // Another cluster may take this node for the previous owner of its address. A lone target would join the relay.
        if member.is_none() && members.named(&ping.source_node).is_none() {
            return;
        }
        let relay = Relay {
            target: member,
            sequence: ping.seq,
            to: ping.answer_to(from),
            nack: ping.nack,
            timer: cx.timers.insert(until, Timer::Relay(sequence)),
        };
        self.relays.insert(sequence, relay);
        let message = members.ping(sequence, &ping.node);
        let before = cx.counters.bytes_out;
        cx.send(to, member, message);
        self.note_answered(cx, before, member);
    }

    /// Handles an ack from this address, which may belong to a ping on behalf of another node. Returns whether it belongs to a ping of
    /// this part.
    pub(crate) fn handle_ack(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        from: SocketAddr,
        ack: &Ack<'_>,
    ) -> bool {
        self.silent_since = None;
        if let Some(probe) = self.take(cx, Some(ack.seq)) {
            self.handle_answer(cx, members, from, ack, probe);
            return true;
        }
        if let Some(relay) = self.relays.remove(&ack.seq) {
            cx.timers.cancel(relay.timer);
            if let Some(target) = relay.target {
                cx.act(Action::NoteRelayed(target));
            }
            let answer = Message::Ack(Ack::new(relay.sequence, &[]));
            cx.send_alone(relay.to, &answer.to_bytes());
            return true;
        }
        // Perhaps the last one without an answer was only too short.
        let is_it = |probe: &mut Probe| probe.sequence == ack.seq;
        let late = self.unanswered.take_if(is_it);
        if let Some(probe) = &late {
            probe.note(cx, members, Answer::Late);
        }
        late.is_some()
    }

    /// Handles the ack of the node that is probed.
    fn handle_answer(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        from: SocketAddr,
        ack: &Ack<'_>,
        probe: Probe,
    ) {
        let round_trip = cx.now.saturating_duration_since(probe.sent);
        // A relay writes its own ack, which says nothing about the target.
        if probe.help.is_none() || from == probe.addr {
            members.set_implementation(&probe.name, Implementation::of(ack.extensions));
        }
        let packets = if probe.help.is_some() {
            // The round trip of a late or relayed ack says nothing about the distance.
            cx.counters.probes_rescued += 1;
            let (answer, packets) = if from == probe.addr {
                (Answer::Late, Packets::Arrive)
            } else {
                (Answer::Relayed, Packets::Detour)
            };
            probe.note(cx, members, answer);
            packets
        } else {
            cx.counters.probe_acks += 1;
            cx.counters.probe_ack_micros += u64::try_from(round_trip.as_micros()).unwrap_or(0);
            self.round_trips.add(round_trip);
            cx.emit(GossipEvent::Acked {
                name: probe.name.clone(),
                round_trip,
                payload: ack.payload.to_vec(),
                records: ack.extensions.as_bytes().to_vec(),
            });
            Packets::Arrive
        };
        cx.awareness.improve();
        self.note_answer(cx, members, probe, packets);
    }

    fn note_answer(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        probe: Probe,
        packets: Packets,
    ) {
        cx.act(Action::NoteAnswer {
            name: probe.name,
            addr: probe.addr,
            packets,
            packet_bytes: probe.packet_bytes,
        });
        self.start_missed(cx, members);
    }

    /// A probe that took longer than the interval is followed by the next one at once.
    fn start_missed(&mut self, cx: &mut Context, members: &mut Members) {
        if std::mem::replace(&mut self.missed, false) && !members.left {
            self.start(cx, members);
        }
    }

    fn help(&mut self, sequence: u32) -> Option<&mut Help> {
        let probe = self.probe.as_mut();
        let probe = probe.filter(|probe| probe.sequence == sequence)?;
        probe.help.as_mut()
    }

    /// Counts a nack: an indirect probe has failed.
    pub(crate) fn handle_nack(&mut self, sequence: u32) {
        self.silent_since = None;
        if let Some(help) = self.help(sequence) {
            help.nacks = help.nacks_expected.min(help.nacks + 1);
        }
    }

    /// Notes how far the TCP ping came. The probe goes on, because an ack by packet is a better result.
    pub(crate) fn handle_tcp(&mut self, sequence: u32, tcp: Tcp) {
        if !matches!(tcp, Tcp::Untried | Tcp::NoConnection) {
            self.silent_since = None;
        }
        if let Some(help) = self.help(sequence) {
            help.tcp = tcp;
        }
    }

    /// The node that is probed with this sequence number.
    pub(crate) fn target(&self, sequence: u32) -> Option<&str> {
        let probe = self.probe.as_ref();
        let probe = probe.filter(|probe| probe.sequence == sequence)?;
        Some(&probe.name)
    }

    /// Handles a packet that could not be sent. If it was a ping, the indirect probes start at once.
    pub(crate) fn handle_unsent(
        &mut self,
        cx: &mut Context,
        members: &Members,
        paths: &Paths,
        to: SocketAddr,
    ) {
        if let Some(probe) = self.probe.as_mut().filter(|probe| probe.addr == to) {
            probe.packet_bytes = 0;
        }
        self.ask_for_help(cx, members, paths, |probe| probe.addr == to);
    }

    /// Starts the indirect probes and the TCP ping, if it is this probe.
    pub(crate) fn handle_timeout(
        &mut self,
        cx: &mut Context,
        members: &Members,
        paths: &Paths,
        sequence: u32,
    ) {
        self.ask_for_help(cx, members, paths, |probe| probe.sequence == sequence);
    }

    fn ask_for_help(
        &mut self,
        cx: &mut Context,
        members: &Members,
        paths: &Paths,
        is_it: impl Fn(&Probe) -> bool,
    ) {
        let probe = self.probe.as_mut();
        let Some(probe) = probe.filter(|probe| probe.help.is_none() && is_it(probe)) else {
            return;
        };
        debug!("memberlist: Failed ping: {} (timeout reached)", probe.name);
        let target = (&probe.name, probe.addr);
        let helpers = ping_through_others(cx, members, paths, target, probe.sequence);
        let nacks_expected = helpers.iter().filter(|helper| sends_nacks(helper)).count() as u32;
        let relays = helpers.iter().map(|helper| (&*helper.info.name).into());
        let relays = relays.collect();
        let stream = (probe.protocol_max >= TCP_PING_PROTOCOL_MIN).then(|| {
            let sequence = probe.sequence;
            let ping = members.ping(sequence, &probe.name);
            cx.open(probe.addr, Purpose::Ping { sequence, ping })
        });
        probe.help = Some(Help {
            nacks_expected,
            nacks: 0,
            relays,
            tcp: stream.map_or(Tcp::Untried, |_| Tcp::NoConnection),
            stream,
        });
    }

    /// Handles the end of the probe interval.
    pub(crate) fn handle_end(&mut self, cx: &mut Context, members: &mut Members, sequence: u32) {
        let Some(probe) = self.take(cx, Some(sequence)) else {
            return;
        };
        let Probe {
            name, incarnation, ..
        } = &probe;
        let tcp = probe.help.as_ref().map(|help| help.tcp);
        if tcp == Some(Tcp::Answered) {
            cx.counters.probes_tcp += 1;
            probe.note(cx, members, Answer::Tcp);
            warn!(
                "memberlist: Was able to connect to {name} over TCP but UDP probes failed, network may be misconfigured"
            );
            cx.awareness.improve();
            return self.note_answer(cx, members, probe, Packets::Lost);
        }
        // Each missing nack is a sign that the problem is at this node.
        let penalty = match &probe.help {
            Some(help) if help.nacks_expected > 0 => help.nacks_expected - help.nacks,
            _ => 1,
        };
        let tcp = tcp.unwrap_or_default();
        if probe.help.as_ref().is_none_or(|help| help.nacks == 0) {
            cx.act(Action::NoteSilence);
            // Another end of the connection comes from the machine there.
            if matches!(tcp, Tcp::Untried | Tcp::NoConnection) {
                if let Some((_, is_heard)) = self.silence(cx.now, cx.timing.probe_timeout) {
                    cx.note(members, &members.name, Note::Unanswered(is_heard));
                }
                self.silent_since.get_or_insert((probe.sent, cx.now));
            }
        }
        cx.counters.probes_failed += 1;
        probe.note(cx, members, Answer::None);
        cx.awareness.worsen(penalty);
        info!("memberlist: Suspect {name} has failed, no acks received");
        let is_known = members.has_answered(name);
        cx.act(Action::Suspect {
            name: name.clone(),
            incarnation: *incarnation,
            tcp,
            doubts: if is_known { 0 } else { DOUBTS_PER_PROBE },
        });
        self.unanswered = Some(probe);
        self.start_missed(cx, members);
    }

    /// Tells a node that the one that it asked for has sent no ack.
    pub(crate) fn handle_relay_timeout(&mut self, cx: &mut Context, sequence: u32) {
        if let Some(relay) = self.relays.remove(&sequence)
            && relay.nack
        {
            cx.send_alone(relay.to, &Message::Nack(relay.sequence).to_bytes());
        }
    }
}

/// Whether a node says so if it has pinged another one in vain.
fn sends_nacks(node: &Node) -> bool {
    node.info.protocol.max >= NACK_PROTOCOL_MIN
}

/// Has a few members ping the node of this name and address, and pass on its ack with this number. Returns these members.
pub(crate) fn ping_through_others<'a>(
    cx: &mut Context,
    members: &'a Members,
    paths: &Paths,
    (name, at): (&NodeName, SocketAddr),
    sequence: u32,
) -> Vec<&'a Node> {
    // Verified nodes are preferred: an invented node sends no nack, which would worsen this node's health score. And among
    // sites that reach only one in the middle, only that one can help.
    let nodes = &members.nodes;
    let count = cx.timing.indirect_checks;
    let can_help = |id: NodeId, node: &Node| {
        id != LOCAL && node.info.name != *name && node.state == NodeState::Alive
    };
    let mut ids = nodes.pick_known_first(&mut cx.rng, count, |id, node| {
        let addr = node.info.socket_addr();
        can_help(id, node) && paths.packets_to(addr) == Packets::Arrive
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
            seq: sequence,
            target: Some(at.ip()),
            port: at.port(),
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
    use crate::gossip::codec::message::Claim;
    use crate::gossip::membership::state::Trust;

    /// A node that probes the only other one. Returns the sequence number of the ping.
    fn probing() -> (Context, Members, Probes, u32) {
        let (mut cx, mut members) = (Context::for_tests(), Members::for_tests());
        let alive = Claim {
            incarnation: 5,
            node: "n2".into(),
            addr: Some([10, 0, 0, 2].into()),
            port: 7946,
            versions: Some(crate::gossip::codec::message::Versions::CURRENT),
            ..Claim::default()
        };
        members.apply(cx.now, &mut cx.rng, &alive, Trust::Hearsay);
        let mut probes = Probes::default();
        probes.handle_due(&mut cx, &mut members);
        let [Action::Send { message, .. }] = &cx.actions()[..] else {
            panic!("no ping");
        };
        let Ok(Message::Ping(ping)) = Message::decode(message) else {
            panic!("no ping");
        };
        let sequence = ping.seq;
        (cx, members, probes, sequence)
    }

    #[test]
    fn who_answers_through_another_node_loses_packets() {
        let (mut cx, mut members, mut probes, seq) = probing();
        probes.handle_timeout(&mut cx, &members, &Paths::default(), seq);
        assert!(matches!(cx.actions()[..], [Action::Open(..)]));
        let (from, payload) = (([10, 0, 0, 3], 7946).into(), &[][..]);
        let ack = Ack::new(seq, payload);
        probes.handle_ack(&mut cx, &mut members, from, &ack);
        let actions = cx.actions();
        assert!(matches!(
            actions[..],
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
    fn who_does_not_answer_is_suspected_in_its_incarnation() {
        let (mut cx, mut members, mut probes, seq) = probing();
        probes.handle_end(&mut cx, &mut members, seq);
        let [
            Action::NoteSilence,
            Action::Suspect {
                incarnation: 5,
                doubts: DOUBTS_PER_PROBE,
                ..
            },
        ] = cx.actions()[..]
        else {
            panic!("nobody is suspected");
        };
        assert_eq!(cx.awareness.score, 1);
    }

    #[test]
    fn nobody_answers_until_a_sign_of_anybody() {
        let (mut cx, mut members, mut probes, seq) = probing();
        let patience = cx.timing.probe_timeout;
        let sent = cx.now;
        probes.handle_timeout(&mut cx, &members, &Paths::default(), seq);
        probes.handle_end(&mut cx, &mut members, seq);
        // A nack may be late.
        assert_eq!(probes.silence(sent, patience), None);
        let later = sent + patience;
        assert_eq!(probes.silence(later, patience), Some((sent, false)));
        probes.handle_nack(seq);
        assert_eq!(probes.silence(later, patience), None);
    }
}
