//! Golden tests: decodes traffic captured from real Serf agents and re-encodes it byte for byte. See
//! `tests/cluster/golden/README.md`.

use std::collections::BTreeSet;
use std::convert::Infallible;

use rand::{TryCryptoRng, TryRng};
use serfling::gossip::internals::{
    Claim, Envelope, EnvelopeConfig, ErrorMessage, Key, Keyring, Message, MessageType, NodeState,
    PacketScratch, StreamEnd, StreamMessage, StreamReader, decode_base64, encode_push_pull,
};
use serfling::model::Tags;
use serfling::serf::internals::{
    ConflictResponse, Filter, JoinMessage, LeaveMessage, Message as SerfMessage, NodeKeyRequest,
    NodeKeyResponse, QueryMessage, QueryResponseMessage, RelayMessage, StateItem, StateReader,
    TagFilter, UserEventMessage, decode_payload, encode_node_filter, encode_payload,
    encode_tag_filter,
};

/// The message types encountered, used to detect an incomplete capture.
type Seen = BTreeSet<String>;

struct Scenario {
    recording: &'static str,
    compress: bool,
    /// In base64.
    key: Option<&'static str>,
}

impl Scenario {
    const fn plain(recording: &'static str) -> Self {
        Self {
            recording,
            compress: false,
            key: None,
        }
    }

    fn envelope(&self) -> Envelope {
        let key = |text| Key::new(&decode_base64(text).expect("base64")).expect("a key");
        let mut config = EnvelopeConfig::default();
        config.compress = self.compress;
        config.keyring = self.key.map(|text| Keyring::new(key(text)));
        Envelope::new(config)
    }

    /// The lines of a recording: `packet` or `stream`, and the bytes.
    fn lines(&self) -> impl Iterator<Item = (&'static str, Vec<u8>)> {
        self.recording.lines().map(|line| {
            let (kind, hex) = line.split_once(' ').expect("two words");
            let byte =
                |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("two hex digits");
            (kind, (0..hex.len()).step_by(2).map(byte).collect())
        })
    }
}

/// A fake random number generator that returns the captured nonce.
struct Replay<'a>(&'a [u8]);

impl TryRng for Replay<'_> {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        panic!("nonces are taken as bytes")
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        panic!("nonces are taken as bytes")
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        bytes.copy_from_slice(&self.0[..bytes.len()]);
        Ok(())
    }
}

impl TryCryptoRng for Replay<'_> {}

fn check_packet(scenario: &Scenario, packet: &[u8], seen: &mut Seen) {
    let envelope = scenario.envelope();
    let mut scratch = PacketScratch::default();
    let parts = envelope.open_packet(packet, &mut scratch).expect("opens");
    assert_eq!(parts.truncated, 0);
    let messages: Vec<&[u8]> = parts.collect();
    for bytes in &messages {
        check_message(bytes, seen);
    }
    // Serf writes a checksum only if it knows the receiver.
    let sealed = [0, 5].map(|protocol_max| {
        let mut sealed = Vec::new();
        let mut nonce = Replay(packet.get(1..).unwrap_or_default());
        let keep = |packet| sealed = packet;
        let result = envelope.seal_packets(&messages, protocol_max, &mut nonce, keep);
        result.expect("fits");
        sealed
    });
    // Serf tries to compress even the smallest packet.
    let is_small = messages.concat().len() < 256;
    assert!(is_small && scenario.compress || sealed.iter().any(|sealed| sealed == packet));
}

fn check_message(bytes: &[u8], seen: &mut Seen) {
    let message = Message::decode(bytes).expect("decodes");
    assert_eq!(message.to_bytes(), bytes, "{message:?}");
    let kind = MessageType::from_byte(bytes[0]).expect("a type");
    seen.insert(format!("{kind:?}"));
    match message {
        Message::User(body) => check_user(body, seen),
        Message::Claim(alive) if alive.state == NodeState::Alive => check_tags(alive.meta),
        Message::Ack(ack) if !ack.payload.is_empty() => {
            let coordinate = decode_payload(ack.payload).expect("of a known version");
            assert_eq!(encode_payload(&coordinate), ack.payload);
            seen.insert("Coordinate".to_owned());
        }
        _ => {}
    }
}

/// Serf writes tags in random order.
fn check_tags(meta: &[u8]) {
    let tags = Tags::from_meta(meta).expect("tags");
    let again = tags.to_meta();
    if meta.first() == Some(&255) {
        assert_eq!(again.len(), meta.len());
    }
    assert_eq!(Tags::from_meta(&again).expect("tags"), tags);
}

/// Asserts that a message survives a decode and encode round trip.
macro_rules! again {
    ($type:ident, $bytes:expr) => {{
        let message = $type::decode($bytes).expect("decodes");
        let mut out = Vec::new();
        message.encode(&mut out);
        assert_eq!(out, $bytes, "{message:?}");
        message
    }};
}

fn check_user(bytes: &[u8], seen: &mut Seen) {
    let kind = match SerfMessage::decode(bytes).expect("a message of Serf") {
        SerfMessage::Leave(_) => {
            again!(LeaveMessage, bytes);
            "Leave"
        }
        SerfMessage::Join(_) => {
            again!(JoinMessage, bytes);
            "Join"
        }
        SerfMessage::UserEvent(_) => {
            again!(UserEventMessage, bytes);
            "UserEvent"
        }
        SerfMessage::Query(_) => {
            let query = again!(QueryMessage, bytes);
            for filter in &query.filters {
                check_filter(filter, seen);
            }
            if query.name.starts_with("_serf_") && query.name.ends_with("key") {
                again!(NodeKeyRequest, query.payload);
            }
            "Query"
        }
        SerfMessage::QueryResponse(_) => {
            let response = again!(QueryResponseMessage, bytes);
            match response.payload.first() {
                Some(&NodeKeyResponse::TYPE) => {
                    again!(NodeKeyResponse, response.payload);
                    seen.insert("Serf KeyResponse".to_owned());
                }
                Some(&ConflictResponse::TYPE) => {
                    let answer = ConflictResponse::decode(response.payload).expect("decodes");
                    assert!(answer.addr.is_some());
                    seen.insert("Serf ConflictResponse".to_owned());
                }
                _ => {}
            }
            "QueryResponse"
        }
        SerfMessage::Relay(_) => {
            let relay = again!(RelayMessage, bytes);
            check_user(relay.message, seen);
            "Relay"
        }
    };
    seen.insert(format!("Serf {kind}"));
}

fn check_filter(bytes: &[u8], seen: &mut Seen) {
    let again = match Filter::decode(bytes).expect("a filter") {
        Filter::Nodes(nodes) => {
            seen.insert("Filter of nodes".to_owned());
            encode_node_filter(
                &nodes
                    .into_iter()
                    .map(|node| String::from_utf8_lossy(node).into_owned())
                    .collect::<Vec<_>>(),
            )
        }
        Filter::Tag(TagFilter { tag, expression }) => {
            seen.insert("Filter of tags".to_owned());
            encode_tag_filter(&tag, &expression)
        }
    };
    assert_eq!(again, bytes);
}

fn check_stream(scenario: &Scenario, bytes: &[u8], seen: &mut Seen) {
    let envelope = scenario.envelope();
    let mut reader = StreamReader::new(StreamEnd::Opener);
    let mut chunks = bytes.chunks(7);
    let message = chunks.find_map(|chunk| {
        let read = reader.handle_received(&envelope, chunk);
        read.expect("reads")
    });
    let mut plain = Vec::new();
    match message.expect("a message") {
        StreamMessage::PushPull(push_pull) => {
            let nodes: Vec<Claim<'_>> = push_pull.nodes().map(|node| node.unwrap()).collect();
            for node in &nodes {
                seen.insert(format!("Node {:?}", node.state));
                check_tags(node.meta);
            }
            let state = push_pull.user_state();
            check_state(state);
            let (join, nodes) = (push_pull.is_join(), nodes.into_iter());
            seen.insert(format!("PushPull, join: {join}"));
            encode_push_pull(join, nodes, state, &mut plain);
        }
        StreamMessage::Error(error) => {
            seen.insert("Error".to_owned());
            ErrorMessage {
                error: error.into(),
            }
            .encode(&mut plain);
        }
        StreamMessage::Ping { .. } | StreamMessage::Ack { .. } => {
            let kind = MessageType::from_byte(bytes[0]).expect("a type");
            seen.insert(format!("{kind:?} by stream"));
            let message = Message::decode(bytes).expect("decodes");
            message.encode(&mut plain);
        }
        StreamMessage::User(_) | StreamMessage::Request(_) => panic!("Serf sends none"),
    }
    let mut nonce = Replay(bytes.get(6..).unwrap_or_default());
    let sealed = envelope.seal_stream(StreamEnd::Opener, &plain, &mut nonce);
    assert_eq!(sealed, bytes);
}

/// Serf also writes slots without events.
fn check_state(bytes: &[u8]) {
    let mut reader = StateReader::new(bytes.to_vec()).expect("decodes");
    let mut clocks = 0;
    while !reader.is_done() {
        match reader.step().expect("decodes") {
            Some(StateItem::Times(times)) => clocks += times.member.min(1),
            Some(StateItem::Status { node, .. }) => assert!(!node.is_empty()),
            Some(StateItem::Event(event)) => assert!(!event.name.is_empty()),
            None => {}
        }
    }
    assert_eq!(clocks, 1);
}

fn check(scenario: &Scenario) -> Seen {
    let mut seen = Seen::new();
    for (kind, bytes) in scenario.lines() {
        match kind {
            "packet" => check_packet(scenario, &bytes, &mut seen),
            "stream" => check_stream(scenario, &bytes, &mut seen),
            other => panic!("a line of kind {other}"),
        }
    }
    seen
}

fn assert_seen(seen: &Seen, expected: &[&str]) {
    for kind in expected {
        assert!(seen.contains(*kind), "no {kind} among {seen:?}");
    }
}

#[test]
fn uncompressed_traffic_round_trips() {
    let seen = check(&Scenario::plain(include_str!("golden/plain.hex")));
    assert_seen(
        &seen,
        &[
            "Ack",
            "Alive",
            "Coordinate",
            "Dead",
            "Filter of nodes",
            "Filter of tags",
            "IndirectPing",
            "Node Alive",
            "Ping",
            "PushPull, join: true",
            "Serf Join",
            "Serf Leave",
            "Serf Query",
            "Serf QueryResponse",
            "Serf Relay",
            "Serf UserEvent",
            "Suspect",
        ],
    );
}

#[test]
fn compressed_traffic_round_trips() {
    let seen = check(&Scenario {
        compress: true,
        ..Scenario::plain(include_str!("golden/compressed.hex"))
    });
    assert_seen(&seen, &["Alive", "Ping", "PushPull, join: true", "User"]);
}

#[test]
fn encrypted_traffic_round_trips() {
    let seen = check(&Scenario {
        compress: true,
        key: Some("AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="),
        ..Scenario::plain(include_str!("golden/encrypted.hex"))
    });
    assert_seen(&seen, &["Alive", "Ping", "PushPull, join: true", "User"]);
}

#[test]
fn encrypted_uncompressed_traffic_round_trips() {
    let seen = check(&Scenario {
        key: Some("AAECAwQFBgcICQoLDA0ODw=="),
        ..Scenario::plain(include_str!("golden/encrypted-uncompressed.hex"))
    });
    assert_seen(&seen, &["Alive", "Ping", "PushPull, join: true", "User"]);
}

#[test]
fn protocol_2_traffic_round_trips() {
    let seen = check(&Scenario::plain(include_str!("golden/protocol-2.hex")));
    assert_seen(&seen, &["Alive", "PushPull, join: true", "Serf Join"]);
}

#[test]
fn responses_to_peer_round_trip() {
    let mut seen = check(&Scenario::plain(include_str!("golden/peer.hex")));
    seen.extend(check(&Scenario::plain(include_str!("golden/indirect.hex"))));
    assert_seen(
        &seen,
        &[
            "Ack by stream",
            "Error",
            "IndirectPing",
            "Nack",
            "Ping by stream",
            "PushPull, join: false",
            "Serf ConflictResponse",
            "Serf KeyResponse",
            "Serf Relay",
            "Suspect",
        ],
    );
}
