//! Tests of a gossip node: packets, stream events and time go in; packets, streams and events come out.

mod admission;
mod challenges;
mod direct_send;
mod exchanges;
mod implementations;
mod incarnations;
mod joins;
mod order;
mod packets;
mod probes;
mod remembered;
mod states;
mod streams;
mod unverified;
mod vectors;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{CryptoRng, SeedableRng};

use crate::gossip::codec::envelope::{Envelope, EnvelopeConfig};
use crate::gossip::codec::message::{Ack, Claim, Message, Ping, Versions};
use crate::gossip::codec::packet::PacketScratch;
use crate::gossip::dissemination::BroadcastOptions;
use crate::gossip::membership::table::{Implementation, NodeTable};
use crate::gossip::timing::Timing;
use crate::gossip::*;
use crate::model::{NetworkCommand, NetworkEvent, NodeInfo, StreamId};

fn addr(last: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, last], 7946))
}

/// A node under test at 10.0.0.1, with a simulated clock.
struct Scene {
    now: Instant,
    gossip: Gossip,
    /// Decodes what the node sends.
    envelope: Envelope,
}

impl Scene {
    fn new() -> Self {
        Self::with(EnvelopeConfig::default())
    }

    fn with(envelope: EnvelopeConfig) -> Self {
        Self::configured(|config| config.envelope = envelope)
    }

    fn configured(change: impl FnOnce(&mut GossipConfig)) -> Self {
        let mut scene = Self::drawing(change, StdRng::seed_from_u64(1));
        // Skip the initial pull.
        scene.gossip.push_pulls.handle_first_contact();
        scene
    }

    /// Creates a new node with this random number generator.
    fn drawing(
        change: impl FnOnce(&mut GossipConfig),
        random: impl CryptoRng + Send + 'static,
    ) -> Self {
        let now = Instant::now();
        let mut config = GossipConfig::default();
        change(&mut config);
        let Versions { protocol, delegate } = Versions::CURRENT;
        // `me` at 10.0.0.1.
        let node = NodeInfo::new("me".into(), addr(1), b"mine", protocol, delegate);
        Self {
            now,
            envelope: Envelope::new(config.envelope.clone()),
            gossip: Gossip::new(now, node.into(), config, random).unwrap(),
        }
    }

    /// Creates a node with `count` peers: `n2` at 10.0.0.2, and so on.
    fn among(count: u8) -> Self {
        Self::new().with_others(count)
    }

    /// Like [`among`](Self::among), but the node does not probe.
    fn quietly_among(count: u8) -> Self {
        let mut scene = Self::new();
        scene.gossip.probes.stop();
        scene.with_others(count)
    }

    fn with_others(self, count: u8) -> Self {
        let mut scene = self;
        for last in 2..2 + count {
            let name = format!("n{last}");
            scene.hear(&Message::Claim(alive(&name, last, 1)));
        }
        scene.events();
        scene.packets();
        scene
    }

    /// Marks all members as Serf agents, so that a direct send is not accompanied by pings that identify them.
    fn among_serf_agents(mut self) -> Self {
        let nodes = &mut self.gossip.members.nodes;
        (1..nodes.len()).for_each(|id| nodes.set_implementation(id as u32, Implementation::Serf));
        self
    }

    /// Delivers a network event.
    fn tell(&mut self, event: NetworkEvent<'_>) {
        self.gossip.handle_network(self.now, event);
    }

    /// Starts a client join to these addresses.
    fn join(&mut self, addresses: &[&str]) -> u64 {
        let addresses: Vec<String> = addresses.iter().map(|to| (*to).to_owned()).collect();
        self.gossip.join(self.now, JoinFor::Client, &addresses)
    }

    /// Broadcasts a user message with default options.
    fn broadcast(&mut self, queue: Queue, message: &[u8]) {
        let options = BroadcastOptions::default();
        self.gossip.broadcast(self.now, queue, message, options);
    }

    /// Broadcasts a user event that originates at this node.
    fn send_direct(&mut self, message: &[u8]) {
        let options = BroadcastOptions {
            direct: true,
            ..BroadcastOptions::default()
        };
        self.gossip
            .broadcast(self.now, Queue::Events, message, options);
    }

    /// Receives a packet with one message.
    fn hear(&mut self, message: &Message<'_>) {
        self.handle_packet(&message.to_bytes());
    }

    fn handle_packet(&mut self, payload: &[u8]) {
        // Use the address of a known host.
        self.handle_packet_from(addr(1), payload);
    }

    fn handle_packet_from(&mut self, from: SocketAddr, payload: &[u8]) {
        let event = NetworkEvent::Packet { from, payload };
        self.gossip.handle_network(self.now, event);
    }

    /// The messages sent since the last call, with their addresses.
    fn packets(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        let mut scratch = PacketScratch::default();
        let mut messages = Vec::new();
        while let Some(command) = self.gossip.poll_network() {
            if let NetworkCommand::SendPacket { to, payload } = command {
                let opened = self.envelope.open_packet(&payload, &mut scratch).unwrap();
                messages.extend(opened.map(|message| (to, message.to_vec())));
            }
        }
        messages
    }

    /// Acks all pings, and returns the streams that the node opens, with their addresses.
    fn dialled(&mut self) -> Vec<(StreamId, SocketAddr)> {
        let mut dialled = Vec::new();
        self.wait(Duration::ZERO);
        while let Some(command) = self.gossip.poll_network() {
            match command {
                NetworkCommand::Connect { stream, to } => dialled.push((stream, to)),
                NetworkCommand::SendPacket { payload, .. } => self.answer_pings(&payload),
                _ => {}
            }
        }
        dialled
    }

    fn answer_pings(&mut self, packet: &[u8]) {
        let mut scratch = PacketScratch::default();
        let messages = self.envelope.open_packet(packet, &mut scratch).unwrap();
        let messages: Vec<_> = messages.map(<[u8]>::to_vec).collect();
        for message in messages {
            if let Ok(Message::Ping(Ping { seq, .. })) = Message::decode(&message) {
                let ack = Message::Ack(Ack::new(seq, b"")).to_bytes();
                let mut packets = Vec::new();
                let sealed = self
                    .envelope
                    .seal_packets(&[ack], 0, &mut rng(), |packet| packets.push(packet));
                sealed.unwrap();
                packets.iter().for_each(|packet| self.handle_packet(packet));
            }
        }
    }

    /// The node table, including the local node.
    fn nodes(&self) -> &NodeTable {
        &self.gossip.members.nodes
    }

    fn commands(&mut self) -> Vec<NetworkCommand> {
        std::iter::from_fn(|| self.gossip.poll_network()).collect()
    }

    fn events(&mut self) -> Vec<GossipEvent> {
        // Most tests are not concerned with verification.
        std::iter::from_fn(|| self.gossip.poll_event())
            .filter(|event| !matches!(event, GossipEvent::Verified(_)))
            .collect()
    }

    /// Advances the clock. Timers fire when they are due.
    fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(next) = self.gossip.poll_timeout().filter(|next| *next <= end) {
            self.now = next.max(self.now);
            self.gossip.handle_timeout(self.now);
        }
        self.now = end;
    }
}

fn alive(name: &str, last: u8, incarnation: u32) -> Claim<'_> {
    Claim {
        incarnation,
        node: name.into(),
        addr: Some(addr(last).ip()),
        port: 7946,
        meta: b"",
        versions: Some(Versions::CURRENT),
        ..Claim::default()
    }
}

fn suspect(node: &str, incarnation: u32) -> Message<'_> {
    Message::Claim(Claim::suspect(node, incarnation, "somebody"))
}

fn dead<'a>(node: &'a str, from: &'a str, incarnation: u32) -> Message<'a> {
    Message::Claim(Claim::dead(node, incarnation, from))
}

/// Builds a ping for `node` from the sender in `source`.
fn ping<'a>(node: &'a str, source: Ping<'a>) -> Message<'a> {
    let (seq, node) = (7, node.into());
    Message::Ping(Ping {
        seq,
        node,
        ..source
    })
}

fn rng() -> StdRng {
    StdRng::seed_from_u64(9)
}
