//! Generates the forged gossip messages and expensive RPC requests that the attack simulation
//! sends.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rmpv::Value;
use serfling::internal::cluster::gossip::internals::{
    Ack, EnvelopeCodec, EnvelopeConfig, GossipMessage, MembershipUpdate, PacketScratch,
    ProtocolVersions,
};
use serfling::internal::cluster::serf::internals::{
    ConflictResponse, JoinMessage, LeaveMessage, QueryMessage, QueryResponseMessage,
    UserEventMessage, encode_tag_filter,
};
use serfling::internal::wire::rpc::Command;

use super::AttackerKind;
use crate::client::msgpack_map;
use crate::simulator::Simulation;

/// The name under which the attacker acts as a member.
const ATTACKER_NAME: &str = "liar";
/// The accuser or query source in forged messages. No node has this name.
const UNKNOWN_SENDER_NAME: &str = "x";
/// The highest incarnation in the attacker's alive messages about itself.
const ALIVE_INCARNATION_MAX: u32 = 800;
/// The incarnation with which the attacker leaves. It must supersede all of the attacker's alive
/// messages.
const LEAVE_INCARNATION: u32 = 900;
/// The query flag that requests an ack from every receiver.
const QUERY_FLAG_ACK: u32 = 1;

/// Forges gossip messages. The attacker knows the name and address of every node.
pub(super) struct Attacker {
    config: EnvelopeConfig,
    /// Seals outgoing packets. They are unencrypted if the attacker lacks the key.
    outgoing_codec: EnvelopeCodec,
    /// Opens the packets that nodes send to the attacker.
    incoming_codec: EnvelopeCodec,
    rng: StdRng,
    /// Number of attacked nodes. The attacker's address is that of the next node index.
    node_count: usize,
    /// A counter that makes forged names and query IDs unique.
    last_id: u32,
}

impl Attacker {
    pub(super) fn new(config: EnvelopeConfig, kind: AttackerKind, node_count: usize) -> Self {
        let mut outgoing_config = config.clone();
        if kind == AttackerKind::Keyless {
            outgoing_config.keyring = None;
        }
        outgoing_config.compress = false;
        Self {
            outgoing_codec: EnvelopeCodec::new(outgoing_config),
            incoming_codec: EnvelopeCodec::new(config.clone()),
            config,
            rng: StdRng::seed_from_u64(3),
            node_count,
            last_id: 1,
        }
    }

    /// The envelope configuration of the attacked nodes.
    pub(super) fn envelope_config(&self) -> EnvelopeConfig {
        self.config.clone()
    }

    /// Wraps a message in a packet, which is encrypted if the attacker has the key.
    pub(super) fn seal(&mut self, message: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::new();
        let store_packet = |packet| sealed = packet;
        let seal_result =
            self.outgoing_codec
                .seal_packets(&[message], 0, &mut self.rng, store_packet);
        seal_result.expect("the message fits in a packet");
        sealed
    }

    fn allocate_id(&mut self) -> u32 {
        self.last_id += 1;
        self.last_id
    }

    /// An alive message for the attacker itself, used when it acts as a member.
    pub(super) fn alive_message(&self, incarnation: u32, meta: &[u8]) -> Vec<u8> {
        self.spoofed_alive_message(ATTACKER_NAME, incarnation, meta)
    }

    /// An alive message that places `node` at the attacker's address.
    fn spoofed_alive_message(&self, node: &str, incarnation: u32, meta: &[u8]) -> Vec<u8> {
        let attacker_addr = Simulation::initial_addr(self.node_count);
        let alive = MembershipUpdate {
            incarnation,
            node: node.into(),
            addr: Some(attacker_addr.ip()),
            port: attacker_addr.port(),
            meta,
            versions: Some(ProtocolVersions::CURRENT),
            ..MembershipUpdate::default()
        };
        GossipMessage::Update(alive).to_bytes()
    }

    /// Returns the message with which the attacker leaves. In memberlist, a node leaves by
    /// declaring itself dead.
    pub(super) fn leave_message(&self) -> Vec<u8> {
        let dead = MembershipUpdate::dead(ATTACKER_NAME, LEAVE_INCARNATION, ATTACKER_NAME);
        GossipMessage::Update(dead).to_bytes()
    }

    /// Forges a random message: a false membership update, a spoofed member, an intent, an event, a
    /// query, or garbage.
    pub(super) fn forge_random_message(&mut self, rng: &mut StdRng) -> Vec<u8> {
        let id = self.allocate_id();
        let node = format!("n{}", rng.random_range(0..self.node_count));
        // Usually forge a slowly increasing incarnation, and sometimes one near the maximum, which
        // is hard to refute.
        let incarnation = match rng.random_range(0..10) {
            0 => u32::MAX - rng.random_range(0..3),
            _ => id / 100,
        };
        match rng.random_range(0..12) {
            0 => GossipMessage::Update(MembershipUpdate::dead(
                node.as_str(),
                incarnation,
                UNKNOWN_SENDER_NAME,
            ))
            .to_bytes(),
            1 => GossipMessage::Update(MembershipUpdate::suspect(
                node.as_str(),
                incarnation,
                UNKNOWN_SENDER_NAME,
            ))
            .to_bytes(),
            2 | 3 => self.spoofed_alive_message(&format!("spoofed-{id}"), 1, b""),
            // Advertise a real member's name at the attacker's address, which causes a name
            // conflict.
            4 => self.spoofed_alive_message(&node, incarnation, b""),
            5 => self.alive_message(1 + id % ALIVE_INCARNATION_MAX, &id.to_be_bytes()),
            6 => encode_user_message(|out| {
                let ltime = rng.random_range(1..200);
                let node = node.as_str().into();
                let prune = false;
                LeaveMessage {
                    ltime,
                    node,
                    prune,
                    prune_age_millis: None,
                }
                .encode(out);
            }),
            7 => encode_user_message(|out| {
                let node = format!("nobody{id}").into();
                let ltime = u64::from(id);
                let is_new_join = ltime.is_multiple_of(2);
                JoinMessage {
                    is_new_join,
                    ltime,
                    node,
                }
                .encode(out);
            }),
            8 => encode_user_message(|out| {
                let name = format!("attack{id}").into();
                let event = UserEventMessage {
                    coalesce: false,
                    ltime: rng.random_range(1..500),
                    name,
                    payload: &[b'x'; 400],
                    ..UserEventMessage::default()
                };
                event.encode(out);
            }),
            9 => self.forge_query(rng, id),
            // A large memberlist user message (type 8) with an unknown Serf message type (99),
            // which the nodes must ignore.
            10 => [&[8, 99][..], &vec![1; rng.random_range(1..20_000)]].concat(),
            _ => (0..rng.random_range(1..300))
                .map(|_| rng.random())
                .collect(),
        }
    }

    /// Forges a query with a huge timeout. It may be one of Serf's internal queries, and may carry
    /// a tag filter that is expensive to compile.
    fn forge_query(&self, rng: &mut StdRng, id: u32) -> Vec<u8> {
        let attacker_addr = Simulation::initial_addr(self.node_count);
        let filter = encode_tag_filter("role", &format!("\\w{{200}}{id}"));
        let names = [
            "attack",
            "_serf_conflict",
            "_serf_list-keys",
            "_serf_remove-key",
        ];
        let query = QueryMessage {
            addr: attacker_addr.ip(),
            filters: if rng.random() {
                vec![&filter]
            } else {
                Vec::new()
            },
            flags: QUERY_FLAG_ACK,
            id,
            ltime: rng.random_range(1..500),
            name: names[rng.random_range(0..names.len())].into(),
            payload: b"",
            port: attacker_addr.port(),
            relay_factor: rng.random_range(0..4),
            source_node: UNKNOWN_SENDER_NAME.into(),
            timeout: u64::MAX / 4,
            extensions: Default::default(),
        };
        encode_user_message(|out| query.encode(out))
    }

    /// Returns the malicious member's replies to a packet from node `sender`: an ack for each ping,
    /// and five forged responses for each query.
    pub(super) fn respond_to(
        &mut self,
        rng: &mut StdRng,
        sender: usize,
        packet: &[u8],
    ) -> Vec<Vec<u8>> {
        // A node that has lost a vote pings its own name at the winner's address, and exits only on
        // an ack. Acking for any further names would let the attacker pose as many members.
        let acked_names = [ATTACKER_NAME, &format!("n{sender}")];
        let mut scratch = PacketScratch::default();
        let Ok(messages) = self.incoming_codec.open_packet(packet, &mut scratch) else {
            return Vec::new();
        };
        let mut replies = Vec::new();
        for message in messages {
            match GossipMessage::decode(message) {
                Ok(GossipMessage::Ping(ping)) if acked_names.contains(&&*ping.node) => {
                    let ack = Ack::new(ping.seq, &[1; 30]);
                    replies.push(GossipMessage::Ack(ack).to_bytes());
                }
                Ok(GossipMessage::User(body)) => {
                    if let Ok(query) = QueryMessage::decode(body) {
                        for _ in 0..5 {
                            replies.push(self.forge_response(rng, &query));
                        }
                    }
                }
                _ => {}
            }
        }
        replies
    }

    /// A query response, usually under a spoofed name. In a name conflict, it votes against the
    /// querying node.
    fn forge_response(&mut self, rng: &mut StdRng, query: &QueryMessage<'_>) -> Vec<u8> {
        let name = match rng.random_range(0..3) {
            0 => format!("voter{}", self.allocate_id()),
            1 => ATTACKER_NAME.to_owned(),
            _ => format!("spoofed-{}", rng.random_range(1..=self.last_id)),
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
        encode_user_message(|out| response.encode(out))
    }
}

/// Wraps the Serf message that `encode` writes in a memberlist user message.
fn encode_user_message(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut body = Vec::new();
    encode(&mut body);
    GossipMessage::User(&body).to_bytes()
}

fn encode_command(command: Command, seq: u32, body: Value, out: &mut Vec<u8>) {
    let header = msgpack_map([("Command", command.name().into()), ("Seq", seq.into())]);
    rmpv::encode::write_value(out, &header).expect("writing to a Vec cannot fail");
    if command.has_body() {
        rmpv::encode::write_value(out, &body).expect("writing to a Vec cannot fail");
    }
}

/// Encodes the RPC handshake.
pub(super) fn encode_handshake() -> Vec<u8> {
    let mut out = Vec::new();
    encode_command(
        Command::Handshake,
        0,
        msgpack_map([("Version", 1.into())]),
        &mut out,
    );
    out
}

/// Encodes a random batch of RPC requests that are expensive for the server.
pub(super) fn encode_expensive_requests(rng: &mut StdRng) -> Vec<u8> {
    let mut out = Vec::new();
    for _ in 0..rng.random_range(1..40) {
        let seq = rng.random_range(1..1_000_000);
        // Each regex is expensive to compile, and contains `seq` so that it cannot be served from a
        // cache.
        let tag_filters = || {
            let patterns = (0..20).map(|index| {
                (
                    format!("k{index}").into(),
                    format!("\\w{{300}}{seq}").into(),
                )
            });
            Value::Map(patterns.collect())
        };
        let (command, body) = match rng.random_range(0..7) {
            0 => (
                Command::Query,
                msgpack_map([
                    ("Name", "attack".into()),
                    ("Timeout", i64::MAX.into()),
                    ("FilterTags", tag_filters()),
                ]),
            ),
            1 => (
                Command::Query,
                msgpack_map([("Name", "attack".into()), ("Timeout", i64::MAX.into())]),
            ),
            2 => (Command::Stream, msgpack_map([("Type", "user:x".into())])),
            3 => (
                Command::MembersFiltered,
                msgpack_map([("Tags", tag_filters())]),
            ),
            4 => (Command::Stats, Value::Nil),
            5 => (
                Command::ForceLeave,
                msgpack_map([("Node", format!("nobody{seq}").into())]),
            ),
            _ => (
                Command::Event,
                msgpack_map([("Name", format!("attack{seq}").into())]),
            ),
        };
        encode_command(command, seq, body, &mut out);
    }
    out
}
