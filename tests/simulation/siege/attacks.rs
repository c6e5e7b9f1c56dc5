//! Generates the attacker's messages for the siege simulation.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rmpv::Value;
use serfling::gossip::internals::{
    Ack, Claim, Envelope, EnvelopeConfig, Message, PacketScratch, Versions,
};
use serfling::serf::internals::{
    ConflictResponse, JoinMessage, LeaveMessage, QueryMessage, QueryResponseMessage,
    UserEventMessage, encode_tag_filter,
};
use serfling::wire::rpc::Command;

use crate::client::map;
use crate::world::World;

const LIAR: &str = "liar";

/// Creates messages. The attacker knows all nodes.
pub(super) struct Attacker {
    config: EnvelopeConfig,
    /// The envelope for outgoing packets, which is unencrypted if the attacker lacks the key.
    outgoing: Envelope,
    incoming: Envelope,
    rng: StdRng,
    nodes: usize,
    numbers: u32,
}

impl Attacker {
    pub(super) fn new(config: EnvelopeConfig, keyless: bool, nodes: usize) -> Self {
        let mut outgoing = config.clone();
        outgoing.keyring = config.keyring.clone().filter(|_| !keyless);
        outgoing.compress = false;
        Self {
            outgoing: Envelope::new(outgoing),
            incoming: Envelope::new(config.clone()),
            config,
            rng: StdRng::seed_from_u64(3),
            nodes,
            numbers: 1,
        }
    }

    /// The envelope configuration of the attacked nodes.
    pub(super) fn envelope_config(&self) -> EnvelopeConfig {
        self.config.clone()
    }

    pub(super) fn seal(&mut self, message: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::new();
        let packet = |packet| sealed = packet;
        let packets = self
            .outgoing
            .seal_packets(&[message], 0, &mut self.rng, packet);
        packets.expect("it is small");
        sealed
    }

    fn number(&mut self) -> u32 {
        self.numbers += 1;
        self.numbers
    }

    /// An alive message for the attacker itself, used when it acts as a member.
    pub(super) fn alive(&self, incarnation: u32, meta: &[u8]) -> Vec<u8> {
        self.alive_as(LIAR, incarnation, meta)
    }

    /// An alive message that places `node` at the attacker's address.
    fn alive_as(&self, node: &str, incarnation: u32, meta: &[u8]) -> Vec<u8> {
        let here = World::addr(self.nodes);
        let alive = Claim {
            incarnation,
            node: node.into(),
            addr: Some(here.ip()),
            port: here.port(),
            meta,
            versions: Some(Versions::CURRENT),
            ..Claim::default()
        };
        Message::Claim(alive).to_bytes()
    }

    /// The attacker's leave message.
    pub(super) fn leave(&self) -> Option<Vec<u8>> {
        let dead = Claim::dead(LIAR, 900, LIAR);
        Some(Message::Claim(dead).to_bytes())
    }

    /// A random message.
    pub(super) fn message(&mut self, rng: &mut StdRng) -> Vec<u8> {
        let number = self.number();
        let node = format!("n{}", rng.random_range(0..self.nodes));
        let incarnation = match rng.random_range(0..10) {
            0 => u32::MAX - rng.random_range(0..3),
            _ => number / 100,
        };
        match rng.random_range(0..12) {
            0 => Message::Claim(Claim::dead(node.as_str(), incarnation, "x")).to_bytes(),
            1 => Message::Claim(Claim::suspect(node.as_str(), incarnation, "x")).to_bytes(),
            2 | 3 => self.alive_as(&format!("invented{number}"), 1, b""),
            // A name conflict.
            4 => self.alive_as(&node, incarnation, b""),
            5 => self.alive(1 + number % 800, &number.to_be_bytes()),
            6 => user(|out| {
                let ltime = rng.random_range(1..200);
                let (node, prune) = (node.as_str().into(), false);
                LeaveMessage { ltime, node, prune }.encode(out);
            }),
            7 => user(|out| {
                let (node, ltime) = (format!("nobody{number}").into(), u64::from(number));
                let joins = ltime.is_multiple_of(2);
                JoinMessage { joins, ltime, node }.encode(out);
            }),
            8 => user(|out| {
                let name = format!("attack{number}").into();
                let event = UserEventMessage {
                    coalesce: false,
                    ltime: rng.random_range(1..500),
                    name,
                    payload: &[b'x'; 400],
                    ..UserEventMessage::default()
                };
                event.encode(out);
            }),
            9 => self.query(rng, number),
            // A large message without any effect.
            10 => [&[8, 99][..], &vec![1; rng.random_range(1..20_000)]].concat(),
            _ => (0..rng.random_range(1..300))
                .map(|_| rng.random())
                .collect(),
        }
    }

    fn query(&self, rng: &mut StdRng, number: u32) -> Vec<u8> {
        let here = World::addr(self.nodes);
        let filter = encode_tag_filter("role", &format!("\\w{{200}}{number}"));
        let names = [
            "attack",
            "_serf_conflict",
            "_serf_list-keys",
            "_serf_remove-key",
        ];
        let query = QueryMessage {
            addr: here.ip(),
            filters: if rng.random() {
                vec![&filter]
            } else {
                Vec::new()
            },
            flags: 1,
            id: number,
            ltime: rng.random_range(1..500),
            name: names[rng.random_range(0..names.len())].into(),
            payload: b"",
            port: here.port(),
            relay_factor: rng.random_range(0..4),
            source_node: "x".into(),
            timeout: u64::MAX / 4,
            extensions: Default::default(),
        };
        user(|out| query.encode(out))
    }

    /// The malicious member's responses to a packet.
    pub(super) fn answers(&mut self, rng: &mut StdRng, packet: &[u8]) -> Vec<Vec<u8>> {
        let mut scratch = PacketScratch::default();
        let Ok(messages) = self.incoming.open_packet(packet, &mut scratch) else {
            return Vec::new();
        };
        let mut answers = Vec::new();
        for message in messages {
            match Message::decode(message) {
                // Ack only the attacker's own name. Acking for other names would let it pose as many members.
                Ok(Message::Ping(ping)) if ping.node == LIAR => {
                    let ack = Ack::new(ping.seq, &[1; 30]);
                    answers.push(Message::Ack(ack).to_bytes());
                }
                Ok(Message::User(body)) => {
                    if let Ok(query) = QueryMessage::decode(body) {
                        answers.extend((0..5).map(|_| self.lie(rng, &query)));
                    }
                }
                _ => {}
            }
        }
        answers
    }

    /// A query response, usually under a spoofed name. In a name conflict, it votes against the querying node.
    fn lie(&mut self, rng: &mut StdRng, query: &QueryMessage<'_>) -> Vec<u8> {
        let name = match rng.random_range(0..3) {
            0 => format!("voice{}", self.number()),
            1 => LIAR.to_owned(),
            _ => format!("invented{}", rng.random_range(1..=self.numbers)),
        };
        let mut payload = Vec::new();
        if query.name == "_serf_conflict" {
            ConflictResponse::encode(None, &mut payload);
        } else {
            payload = vec![b'x'; 200];
        }
        let response = QueryResponseMessage {
            flags: 0,
            from: name.into(),
            id: query.id,
            ltime: query.ltime,
            payload: &payload,
            extensions: Default::default(),
        };
        user(|out| response.encode(out))
    }
}

fn user(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut body = Vec::new();
    encode(&mut body);
    Message::User(&body).to_bytes()
}

fn request(command: Command, seq: u32, body: Value, out: &mut Vec<u8>) {
    let head = map([("Command", command.name().into()), ("Seq", seq.into())]);
    rmpv::encode::write_value(out, &head).expect("memory");
    if command.request_has_body() {
        rmpv::encode::write_value(out, &body).expect("memory");
    }
}

/// A client's first messages.
pub(super) fn hello() -> Vec<u8> {
    let mut out = Vec::new();
    request(
        Command::Handshake,
        0,
        map([("Version", 1.into())]),
        &mut out,
    );
    out
}

/// Expensive requests of a client.
pub(super) fn requests(rng: &mut StdRng) -> Vec<u8> {
    let mut out = Vec::new();
    for _ in 0..rng.random_range(1..40) {
        let seq = rng.random_range(1..1_000_000);
        let filters = || {
            let filters =
                (0..20).map(|i| (format!("k{i}").into(), format!("\\w{{300}}{seq}").into()));
            Value::Map(filters.collect())
        };
        let (command, body) = match rng.random_range(0..7) {
            0 => (
                Command::Query,
                map([
                    ("Name", "attack".into()),
                    ("Timeout", i64::MAX.into()),
                    ("FilterTags", filters()),
                ]),
            ),
            1 => (
                Command::Query,
                map([("Name", "attack".into()), ("Timeout", i64::MAX.into())]),
            ),
            2 => (Command::Stream, map([("Type", "user:x".into())])),
            3 => (Command::MembersFiltered, map([("Tags", filters())])),
            4 => (Command::Stats, Value::Nil),
            5 => (
                Command::ForceLeave,
                map([("Node", format!("nobody{seq}").into())]),
            ),
            _ => (
                Command::Event,
                map([("Name", format!("attack{seq}").into())]),
            ),
        };
        request(command, seq, body, &mut out);
    }
    out
}
