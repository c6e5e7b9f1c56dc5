//! Tests of a single gossip node. Packets, stream events and time go in; packets, streams and
//! events come out.
//!
//! The node under test is named `me` and runs at 10.0.0.1. Peer `n2` is at 10.0.0.2, and so on.
//! This module holds the fixture and the message builders that all tests share.

mod address_validation;
mod admission;
mod challenges;
mod direct_send;
mod implementations;
mod incarnations;
mod join_streams;
mod joins;
mod observations;
mod order;
mod packets;
mod persistent_streams;
mod probes;
mod push_pulls;
mod released_formats;
mod states;
mod stream_helpers;
mod streams;
mod unverified;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{CryptoRng, SeedableRng};

use crate::cluster::gossip::codec::envelope::{EnvelopeCodec, EnvelopeConfig};
use crate::cluster::gossip::codec::message::{
    Ack, GossipMessage, MembershipUpdate, Ping, ProtocolVersions,
};
use crate::cluster::gossip::codec::packet::PacketScratch;
use crate::cluster::gossip::dissemination::BroadcastOptions;
use crate::cluster::gossip::membership::table::MemberTable;
use crate::cluster::gossip::timing::Timing;
use crate::cluster::gossip::*;
use crate::model::{Member, MemberEventKind, NetworkCommand, NetworkEvent, NodeInfo, StreamId};

/// Every node in these tests uses the default gossip port.
const GOSSIP_PORT: u16 = 7946;
/// The sequence number of the pings that [`ping`] builds.
const PING_SEQ: u32 = 7;
/// The protocol version of a receiver whose version is unknown. Packets to such a receiver have no
/// checksum.
const UNKNOWN_PROTOCOL: u8 = 0;

/// The gossip address of the node at 10.0.0.`host`.
fn addr(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], GOSSIP_PORT))
}

/// A node under test at 10.0.0.1, with a simulated clock.
struct Fixture {
    now: Instant,
    gossip: Gossip,
    /// Decodes what the node sends.
    envelope: EnvelopeCodec,
}

impl Fixture {
    fn new() -> Self {
        Self::with_envelope(EnvelopeConfig::default())
    }

    fn with_envelope(envelope: EnvelopeConfig) -> Self {
        Self::with_config(|config| config.envelope = envelope)
    }

    fn with_config(configure: impl FnOnce(&mut GossipConfig)) -> Self {
        let mut fixture = Self::before_first_contact(configure, StdRng::seed_from_u64(1));
        // Skip the first contact, the state pull that a freshly started node makes before it serves
        // a push/pull.
        fixture.gossip.push_pull_server.finish_first_contact();
        fixture
    }

    /// Creates a freshly started node, which has not made its first contact yet, with this random
    /// number generator.
    fn before_first_contact(
        configure: impl FnOnce(&mut GossipConfig),
        secure_rng: impl CryptoRng + Send + 'static,
    ) -> Self {
        let now = Instant::now();
        let mut config = GossipConfig::default();
        configure(&mut config);
        let ProtocolVersions { protocol, delegate } = ProtocolVersions::CURRENT;
        let node = NodeInfo::new("me".into(), addr(1), b"mine", protocol, delegate);
        Self {
            now,
            envelope: EnvelopeCodec::new(config.envelope.clone()),
            gossip: Gossip::new(now, node.into(), config, secure_rng).unwrap(),
        }
    }

    /// Creates a node with `peer_count` peers: `n2` at 10.0.0.2, and so on.
    fn with_peers(count: u8) -> Self {
        Self::new().add_peers(count)
    }

    /// Like [`with_peers`](Self::with_peers), but the node does not probe.
    fn with_unprobed_peers(count: u8) -> Self {
        let mut fixture = Self::new();
        fixture.gossip.prober.disable();
        fixture.add_peers(count)
    }

    /// Adds `peer_count` alive peers, and discards the resulting events and messages.
    fn add_peers(self, count: u8) -> Self {
        let mut fixture = self;
        for host in 2..2 + count {
            let name = format!("n{host}");
            fixture.receive(&GossipMessage::Update(alive(&name, host, 1)));
            fixture.gossip.validate_addr(addr(host));
        }
        fixture.drain_events();
        fixture.drain_messages();
        fixture
    }

    /// Adds the node `name` at 10.0.0.`host` as if the snapshot listed it as alive.
    fn remember(&mut self, name: &str, host: u8) {
        let member = Member::alive(name, (addr(host).ip(), GOSSIP_PORT));
        let info = member.into_node_info();
        self.gossip.restore_member(SavedMember { info, down: None });
    }

    /// Drains the events, and returns the kind and name of each member event.
    fn drain_member_events(&mut self) -> Vec<String> {
        self.drain_events()
            .iter()
            .filter_map(describe_member_event)
            .collect()
    }

    fn handle_network(&mut self, event: NetworkEvent<'_>) {
        self.gossip.handle_network(self.now, event);
    }

    /// Joins these addresses on behalf of a client, and returns the join's ID.
    fn join(&mut self, addresses: &[&str]) -> u64 {
        let addresses = Vec::from_iter(addresses.iter().map(|address| (*address).into()));
        self.gossip
            .join(self.now, JoinInitiator::Client, &addresses)
    }

    /// Broadcasts a user message with default options.
    fn broadcast(&mut self, queue: BroadcastKind, message: &[u8]) {
        let options = BroadcastOptions::default();
        self.gossip.broadcast(self.now, queue, message, options);
    }

    /// Broadcasts a user event by direct send, which transmits it to every member instead of
    /// gossiping it.
    fn send_direct(&mut self, message: &[u8]) {
        let options = BroadcastOptions {
            is_direct: true,
            ..BroadcastOptions::default()
        };
        self.gossip
            .broadcast(self.now, BroadcastKind::Events, message, options);
    }

    /// Delivers a packet with one message to the node.
    fn receive(&mut self, message: &GossipMessage<'_>) {
        self.handle_packet(&message.to_bytes());
    }

    /// Encodes messages as one packet without a checksum, as a peer would send them.
    fn seal_packet(&self, messages: &[Vec<u8>]) -> Vec<u8> {
        let mut packets = Vec::new();
        let collect = |packet| packets.push(packet);
        self.envelope
            .seal_packets(messages, UNKNOWN_PROTOCOL, &mut rng(), collect)
            .unwrap();
        packets.remove(0)
    }

    fn handle_packet(&mut self, payload: &[u8]) {
        // Use the local node's address as the source, because updates about unknown nodes are
        // accepted only from the host of a member.
        self.handle_packet_from(addr(1), payload);
    }

    fn handle_packet_from(&mut self, from: SocketAddr, payload: &[u8]) {
        let event = NetworkEvent::Packet { from, payload };
        self.gossip.handle_network(self.now, event);
    }

    /// Drains the network commands, and returns each message sent over UDP with its destination.
    fn drain_messages(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        let mut scratch = PacketScratch::default();
        let mut messages = Vec::new();
        while let Some(command) = self.gossip.poll_network() {
            if let NetworkCommand::SendPacket { to, payload, .. } = command {
                let opened = self.envelope.open_packet(&payload, &mut scratch).unwrap();
                messages.extend(opened.map(|message| (to, message.to_vec())));
            }
        }
        messages
    }

    /// Drains the network commands, acking every ping among them. Returns the streams that the node
    /// opens, with their addresses.
    fn ack_pings_and_drain_connects(&mut self) -> Vec<(StreamId, SocketAddr)> {
        let mut dialed_streams = Vec::new();
        self.advance(Duration::ZERO);
        while let Some(command) = self.gossip.poll_network() {
            match command {
                NetworkCommand::Connect { stream, to } => dialed_streams.push((stream, to)),
                NetworkCommand::SendPacket { payload, .. } => self.ack_pings(&payload),
                _ => {}
            }
        }
        dialed_streams
    }

    /// Acks every ping in a packet that the node has sent.
    fn ack_pings(&mut self, packet: &[u8]) {
        let mut scratch = PacketScratch::default();
        let messages = self.envelope.open_packet(packet, &mut scratch).unwrap();
        let messages: Vec<_> = messages.map(<[u8]>::to_vec).collect();
        for message in messages {
            if let Ok(GossipMessage::Ping(Ping { seq, .. })) = GossipMessage::decode(&message) {
                let ack = GossipMessage::Ack(Ack::new(seq, b"")).to_bytes();
                self.handle_packet(&self.seal_packet(&[ack]));
            }
        }
    }

    /// The node table, including the local node.
    fn nodes(&self) -> &MemberTable {
        &self.gossip.members.nodes
    }

    /// Number of membership updates that wait to be gossiped.
    fn queued_update_count(&self) -> usize {
        self.gossip
            .dissemination()
            .queued_count(BroadcastKind::Membership)
    }

    fn drain_commands(&mut self) -> Vec<NetworkCommand> {
        std::iter::from_fn(|| self.gossip.poll_network()).collect()
    }

    /// Drains the events, and returns all except `Verified`, which most tests do not care about.
    fn drain_events(&mut self) -> Vec<GossipEvent> {
        std::iter::from_fn(|| self.gossip.poll_event())
            .filter(|event| !matches!(event, GossipEvent::Verified(_)))
            .collect()
    }

    /// Advances the clock, firing each timer at its deadline.
    fn advance(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(deadline) = self
            .gossip
            .poll_timeout()
            .filter(|deadline| *deadline <= end)
        {
            self.now = deadline.max(self.now);
            self.gossip.handle_timeout(self.now);
        }
        self.now = end;
    }
}

/// Describes a member event, as in `member-join n2`.
fn describe_member_event(event: &GossipEvent) -> Option<String> {
    let GossipEvent::Member(MemberChange { kind, member, .. }) = event else {
        return None;
    };
    Some(format!("{} {}", kind.as_str(), member.info.name))
}

/// Builds an alive update for the node `name` at 10.0.0.`host`.
fn alive(name: &str, host: u8, incarnation: u32) -> MembershipUpdate<'_> {
    MembershipUpdate {
        incarnation,
        node: name.into(),
        addr: Some(addr(host).ip()),
        port: GOSSIP_PORT,
        meta: b"",
        versions: Some(ProtocolVersions::CURRENT),
        ..MembershipUpdate::default()
    }
}

/// Builds a message in which a non-member suspects `node`.
fn suspect(node: &str, incarnation: u32) -> GossipMessage<'_> {
    GossipMessage::Update(MembershipUpdate::suspect(node, incarnation, "somebody"))
}

/// Builds a message in which `from` declares `node` dead. If both are equal, the message is a
/// graceful leave.
fn dead<'a>(node: &'a str, from: &'a str, incarnation: u32) -> GossipMessage<'a> {
    GossipMessage::Update(MembershipUpdate::dead(node, incarnation, from))
}

/// Builds a ping for `node` with the sequence number [`PING_SEQ`]. The sender's fields are taken
/// from `source`.
fn ping<'a>(node: &'a str, source: Ping<'a>) -> GossipMessage<'a> {
    GossipMessage::Ping(Ping {
        seq: PING_SEQ,
        node: node.into(),
        ..source
    })
}

fn rng() -> StdRng {
    StdRng::seed_from_u64(9)
}
