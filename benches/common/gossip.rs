//! Fixtures: nodes without sockets, and messages from simulated peers.

use std::hint::black_box;
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::Instant;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serfling::cluster::Cluster;
use serfling::gossip::internals::{
    Claim, Envelope, EnvelopeConfig, Key, Keyring, Message, NodeState, PacketScratch, Ping,
    StreamEnd, Versions, encode_push_pull,
};
use serfling::model::{NetworkCommand, NetworkEvent, StreamId};
use serfling::serf::internals::{PushPullMessage, QueryMessage, UserEventMessage};
use serfling::serf::{Serf, SerfConfig};

/// The address of a simulated node. It is a loopback address, so that nothing can leave the machine.
pub(crate) fn addr(number: u32) -> SocketAddr {
    let [_, a, b, c] = number.to_be_bytes();
    SocketAddr::from(([127, a + 1, b, c], 7946))
}

/// A frozen clock, so that no timer fires during a measurement, however busy the machine is.
pub(crate) fn now() -> Instant {
    static NOW: OnceLock<Instant> = OnceLock::new();
    *NOW.get_or_init(Instant::now)
}

/// A node without sockets.
pub(crate) fn serf(envelope: EnvelopeConfig) -> Serf {
    let mut config = SerfConfig::new("me", addr(0));
    config.gossip.envelope = envelope;
    Serf::new(now(), config, StdRng::seed_from_u64(3)).expect("it starts")
}

/// A node without sockets that has completed a push/pull. Until then, a node ignores its peers' queries and events.
pub(crate) fn member(envelope: EnvelopeConfig) -> Serf {
    let mut serf = serf(envelope.clone());
    merge(&mut serf, u64::from(u32::MAX), &sealed(envelope, 0));
    serf
}

/// The envelope of the packets.
#[derive(Clone, Copy)]
pub(crate) enum Wrapping {
    Plain,
    Compressed,
    Encrypted,
}

impl Wrapping {
    pub(crate) fn envelope(self) -> EnvelopeConfig {
        let mut config = EnvelopeConfig::default();
        config.keyring =
            matches!(self, Self::Encrypted).then(|| Keyring::new(Key::new(&[7; 32]).unwrap()));
        config.compress = matches!(self, Self::Compressed);
        config
    }
}

/// The receiver's protocol version. From version 5, unencrypted packets have a checksum.
const PROTOCOL: u8 = 5;

/// Typical gossip packets, each with a ping, membership updates and an event.
pub(crate) fn packets(wrapping: Wrapping, count: u32) -> Vec<Vec<u8>> {
    let envelope = Envelope::new(wrapping.envelope());
    let mut rng = StdRng::seed_from_u64(1);
    let mut packets = Vec::new();
    for number in 0..count {
        let source = Ping::default();
        let seq = number;
        let node = "me";
        let mut messages = vec![
            Message::Ping(Ping {
                seq,
                node: node.into(),
                ..source
            })
            .to_bytes(),
        ];
        for other in 0..8 {
            let name = format!("node-{:04}", (number * 8 + other) % 1000);
            messages.push(
                Message::Claim(Claim {
                    incarnation: 1 + number / 125,
                    node: (&*name).into(),
                    addr: Some(addr(1 + other).ip()),
                    port: 7946,
                    meta: b"\xff\x81\xa4role\xa3web",
                    versions: Some(Versions::CURRENT),
                    ..Claim::default()
                })
                .to_bytes(),
            );
        }
        let mut event = Vec::new();
        UserEventMessage {
            coalesce: false,
            ltime: u64::from(number) + 1,
            name: "deploy".into(),
            payload: b"version 1.2.3",
            ..UserEventMessage::default()
        }
        .encode(&mut event);
        messages.push(Message::User(&event).to_bytes());
        let suspect = Claim::suspect("node-0000", 0, "node-0001");
        messages.push(Message::Claim(suspect).to_bytes());
        envelope
            .seal_packets(&messages, PROTOCOL, &mut rng, |packet| {
                packets.push(packet);
            })
            .unwrap();
    }
    packets
}

/// The push/pull of a joining node with `count` members, all new to the receiver. As in a real push/pull, the members are
/// unordered.
pub(crate) fn state(count: u32) -> Vec<u8> {
    let mut names: Vec<String> = (0..count)
        .map(|number| format!("node-{number:05}"))
        .collect();
    names.shuffle(&mut StdRng::seed_from_u64(2));
    let nodes = names.iter().enumerate().map(|(number, name)| Claim {
        node: name.into(),
        addr: Some(addr(number as u32 + 1).ip()),
        port: 7946,
        meta: b"\xff\x82\xa2dc\xa4east\xa4role\xa3web",
        incarnation: 1,
        state: NodeState::Alive,
        versions: Some(Versions::CURRENT),
        ..Claim::default()
    });
    let user = PushPullMessage {
        ltime: 10,
        status_ltimes: names.iter().map(|name| ((&**name).into(), 1)).collect(),
        ..PushPullMessage::default()
    };
    let mut user_state = Vec::new();
    user.encode(&mut user_state);
    let mut message = Vec::new();
    encode_push_pull(true, nodes, &user_state, &mut message);
    message
}

/// Discards a node's output, runs its tasks, and closes any stream that it opens. A new node opens one to ask a member about the cluster.
pub(crate) fn drain(serf: &mut Serf, now: Instant) {
    while let Some(command) = serf.poll_network() {
        match command {
            NetworkCommand::Write { bytes, .. } => _ = black_box(bytes.len()),
            NetworkCommand::Connect { stream, .. } => {
                let error = None;
                serf.handle_network(now, NetworkEvent::Ended { stream, error });
            }
            NetworkCommand::Compute(task) => {
                serf.handle_network(now, NetworkEvent::Computed(task.run()));
            }
            _ => {}
        }
    }
}

/// Handles a push/pull, in as many event loop iterations as necessary.
pub(crate) fn merge(serf: &mut Serf, number: u64, bytes: &[u8]) {
    let now = now();
    let stream = StreamId::accepted(number);
    let from = addr(9);
    let turn = |serf: &mut Serf| {
        drain(serf, now);
        while let Some(output) = serf.poll_output() {
            black_box(output);
        }
        serf.poll_timeout() == Some(now)
    };
    serf.handle_network(now, NetworkEvent::Accepted { stream, from });
    let mut more = turn(serf);
    for bytes in bytes.chunks(64 * 1024) {
        serf.handle_network(now, NetworkEvent::Received { stream, bytes });
        more = turn(serf);
    }
    while more {
        serf.handle_timeout(now);
        more = turn(serf);
    }
}

/// A push/pull with this many nodes, encoded for a stream.
pub(crate) fn sealed(envelope: EnvelopeConfig, count: u32) -> Vec<u8> {
    let mut rng = StdRng::seed_from_u64(1);
    Envelope::new(envelope).seal_stream(StreamEnd::Opener, state(count), &mut rng)
}

/// Handles packets and drains the responses.
pub(crate) fn take_packets(serf: &mut Serf, packets: &[Vec<u8>]) {
    let now = now();
    for payload in packets {
        let from = addr(0);
        serf.handle_network(now, NetworkEvent::Packet { from, payload });
        while let Some(command) = serf.poll_network() {
            black_box(command);
        }
        while let Some(output) = serf.poll_output() {
            black_box(output);
        }
    }
}

/// A MessagePack map with `count` unknown fields.
pub(crate) fn unknown_fields(count: usize) -> Vec<u8> {
    let mut map = vec![0xdf];
    map.extend((count as u32).to_be_bytes());
    map.extend([0xa1, b'?', 0xc0].repeat(count));
    map
}

/// The ID and Lamport time of a query that a node sends now.
pub(crate) fn query_sent(serf: &mut Serf) -> (u32, u64) {
    serf.handle_timeout(now());
    let (envelope, mut scratch) = (
        Envelope::new(EnvelopeConfig::default()),
        PacketScratch::default(),
    );
    while let Some(command) = serf.poll_network() {
        if let NetworkCommand::SendPacket { payload, .. } = command {
            for message in envelope
                .open_packet(&payload, &mut scratch)
                .expect("a packet")
            {
                if let Ok(Message::User(message)) = Message::decode(message)
                    && let Ok(query) = QueryMessage::decode(message)
                {
                    return (query.id, query.ltime);
                }
            }
        }
    }
    panic!("no query");
}
