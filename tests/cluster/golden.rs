//! Golden tests for the gossip wire format: traffic captured from real Serf agents is decoded,
//! re-encoded, and compared byte for byte. `tests/cluster/golden/README.md` describes the captures.

use std::collections::BTreeSet;
use std::convert::Infallible;

use rand::{TryCryptoRng, TryRng};
use serfling::internal::cluster::gossip::internals::{
    EncryptionKey, EnvelopeCodec, EnvelopeConfig, ErrorMessage, GossipMessage, Keyring,
    MembershipUpdate, MessageType, NodeState, PacketScratch, StreamMessage, StreamReader,
    StreamRole, decode_base64, encode_push_pull,
};
use serfling::internal::cluster::serf::internals::{
    ConflictResponse, DecodedFilter, JoinMessage, LeaveMessage, NodeKeyRequest, NodeKeyResponse,
    PushPullItem, PushPullReader, QueryMessage, QueryResponseMessage, RelayMessage, SerfMessage,
    TagFilter, UserEventMessage, decode_payload, encode_node_filter, encode_payload,
    encode_tag_filter,
};
use serfling::internal::model::round_trip_tags;

/// The names of the message types encountered. Tests assert on them to detect an incomplete
/// capture.
type SeenTypes = BTreeSet<String>;

/// Captured traffic, and the settings of the agents that produced it.
struct Capture {
    hex_dump: &'static str,
    is_compressed: bool,
    /// The encryption key, in base64.
    encryption_key: Option<&'static str>,
}

impl Capture {
    const fn plain(hex_dump: &'static str) -> Self {
        Self {
            hex_dump,
            is_compressed: false,
            encryption_key: None,
        }
    }

    fn codec(&self) -> EnvelopeCodec {
        let parse_key = |key_base64| {
            EncryptionKey::new(&decode_base64(key_base64).expect("base64")).expect("a key")
        };
        let mut config = EnvelopeConfig::default();
        config.compress = self.is_compressed;
        config.keyring = self
            .encryption_key
            .map(|key_base64| Keyring::new(parse_key(key_base64)));
        EnvelopeCodec::new(config)
    }

    /// Parses each line of the capture into its transport (`packet` or `stream`) and its bytes.
    fn lines(&self) -> impl Iterator<Item = (&'static str, Vec<u8>)> {
        self.hex_dump.lines().map(|line| {
            let (transport, hex) = line
                .split_once(' ')
                .expect("expected a transport and a hex string");
            let parse_byte = |offset: usize| {
                u8::from_str_radix(&hex[offset..offset + 2], 16).expect("two hex digits")
            };
            (
                transport,
                (0..hex.len()).step_by(2).map(parse_byte).collect(),
            )
        })
    }
}

/// A fake random number generator that yields the captured nonce, so that re-encryption reproduces
/// the captured ciphertext.
struct FixedNonceRng<'a>(&'a [u8]);

impl TryRng for FixedNonceRng<'_> {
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

impl TryCryptoRng for FixedNonceRng<'_> {}

/// Asserts that a packet round-trips, both as a whole and message by message.
fn assert_packet_round_trips(capture: &Capture, packet: &[u8], seen_types: &mut SeenTypes) {
    let codec = capture.codec();
    let mut scratch = PacketScratch::default();
    let parts = codec
        .open_packet(packet, &mut scratch)
        .expect("failed to open the packet");
    assert_eq!(parts.truncated_count, 0);
    let messages: Vec<&[u8]> = parts.collect();
    for bytes in &messages {
        assert_gossip_message_round_trips(bytes, seen_types);
    }
    // Serf adds a checksum only if it knows that the receiver supports protocol version 5, so try
    // both forms.
    let candidates = [0, 5].map(|protocol_max| {
        let mut sealed = Vec::new();
        // In an encrypted packet, the nonce follows the version byte.
        let mut nonce_rng = FixedNonceRng(packet.get(1..).unwrap_or_default());
        let store_packet = |packet| sealed = packet;
        codec
            .seal_packets(&messages, protocol_max, &mut nonce_rng, store_packet)
            .expect("the messages do not fit in a packet");
        sealed
    });
    // Serf compresses even the smallest packets, whereas serfling does not, so those cannot match
    // byte for byte.
    let is_small = messages.concat().len() < 256;
    let is_exempt = is_small && capture.is_compressed;
    assert!(is_exempt || candidates.iter().any(|candidate| candidate == packet));
}

fn assert_gossip_message_round_trips(bytes: &[u8], seen_types: &mut SeenTypes) {
    let message = GossipMessage::decode(bytes).expect("failed to decode");
    assert_eq!(message.to_bytes(), bytes, "{message:?}");
    let message_type = MessageType::from_byte(bytes[0]).expect("unknown message type");
    seen_types.insert(format!("{message_type:?}"));
    match message {
        GossipMessage::User(body) => assert_serf_message_round_trips(body, seen_types),
        GossipMessage::Update(alive) if alive.state == NodeState::Alive => {
            assert_tags_round_trip(alive.meta)
        }
        GossipMessage::Ack(ack) if !ack.payload.is_empty() => {
            let coordinate =
                decode_payload(ack.payload).expect("the coordinate has an unknown version");
            assert_eq!(encode_payload(&coordinate), ack.payload);
            seen_types.insert("Coordinate".to_owned());
        }
        _ => {}
    }
}

/// Compares the decoded tags rather than the bytes, because Serf writes tags in random order.
fn assert_tags_round_trip(meta: &[u8]) {
    let (tags, reencoded) = round_trip_tags(meta).expect("tags");
    // The marker byte 255 introduces a MessagePack tag map. Without it, the metadata is a legacy
    // role string.
    if meta.first() == Some(&255) {
        assert_eq!(reencoded.len(), meta.len());
    }
    assert_eq!(round_trip_tags(&reencoded).expect("tags").0, tags);
}

/// Asserts that a message survives a decode and encode round trip.
macro_rules! assert_round_trips {
    ($type:ident, $bytes:expr) => {{
        let message = $type::decode($bytes).expect("failed to decode");
        let mut reencoded = Vec::new();
        message.encode(&mut reencoded);
        assert_eq!(reencoded, $bytes, "{message:?}");
        message
    }};
}

fn assert_serf_message_round_trips(bytes: &[u8], seen_types: &mut SeenTypes) {
    let type_name = match SerfMessage::decode(bytes).expect("failed to decode the Serf message") {
        SerfMessage::Leave(_) => {
            assert_round_trips!(LeaveMessage, bytes);
            "Leave"
        }
        SerfMessage::Join(_) => {
            assert_round_trips!(JoinMessage, bytes);
            "Join"
        }
        SerfMessage::UserEvent(_) => {
            assert_round_trips!(UserEventMessage, bytes);
            "UserEvent"
        }
        SerfMessage::Query(_) => {
            let query = assert_round_trips!(QueryMessage, bytes);
            for filter in &query.filters {
                assert_filter_round_trips(filter, seen_types);
            }
            if query.name.starts_with("_serf_") && query.name.ends_with("key") {
                assert_round_trips!(NodeKeyRequest, query.payload);
            }
            "Query"
        }
        SerfMessage::QueryResponse(_) => {
            let response = assert_round_trips!(QueryResponseMessage, bytes);
            match response.payload.first() {
                Some(&NodeKeyResponse::TYPE) => {
                    assert_round_trips!(NodeKeyResponse, response.payload);
                    seen_types.insert("Serf KeyResponse".to_owned());
                }
                Some(&ConflictResponse::TYPE) => {
                    let conflict =
                        ConflictResponse::decode(response.payload).expect("failed to decode");
                    assert!(conflict.addr.is_some());
                    seen_types.insert("Serf ConflictResponse".to_owned());
                }
                _ => {}
            }
            "QueryResponse"
        }
        SerfMessage::Request(_) => panic!("Serf sends no requests"),
        SerfMessage::Relay(_) => {
            let relay = assert_round_trips!(RelayMessage, bytes);
            assert_serf_message_round_trips(relay.message, seen_types);
            "Relay"
        }
    };
    seen_types.insert(format!("Serf {type_name}"));
}

fn assert_filter_round_trips(bytes: &[u8], seen_types: &mut SeenTypes) {
    let reencoded = match DecodedFilter::decode(bytes).expect("a filter") {
        DecodedFilter::Nodes(nodes) => {
            seen_types.insert("Node filter".to_owned());
            encode_node_filter(
                &nodes
                    .into_iter()
                    .map(|node| String::from_utf8_lossy(node).into_owned())
                    .collect::<Vec<_>>(),
            )
        }
        DecodedFilter::Tag(TagFilter {
            tag,
            pattern: expression,
        }) => {
            seen_types.insert("Tag filter".to_owned());
            encode_tag_filter(&tag, &expression)
        }
    };
    assert_eq!(reencoded, bytes);
}

/// Asserts that a stream message round-trips. The bytes are fed in small chunks to exercise
/// incremental decoding.
fn assert_stream_round_trips(capture: &Capture, bytes: &[u8], seen_types: &mut SeenTypes) {
    let codec = capture.codec();
    let mut reader = StreamReader::new(StreamRole::Initiator);
    let mut chunks = bytes.chunks(7);
    let message = chunks.find_map(|chunk| {
        reader
            .handle_received(&codec, chunk)
            .expect("failed to read the stream")
    });
    let mut plaintext = Vec::new();
    match message.expect("a message") {
        StreamMessage::PushPull(push_pull) => {
            let updates: Vec<MembershipUpdate<'_>> =
                push_pull.nodes().map(|update| update.unwrap()).collect();
            for update in &updates {
                seen_types.insert(format!("Node {:?}", update.state));
                assert_tags_round_trip(update.meta);
            }
            let user_state = push_pull.user_state();
            assert_user_state_decodes(user_state);
            let is_join = push_pull.is_join();
            let updates = updates.into_iter();
            seen_types.insert(format!("PushPull, join: {is_join}"));
            encode_push_pull(is_join, updates, user_state, &mut plaintext);
        }
        StreamMessage::Error(error) => {
            seen_types.insert("Error".to_owned());
            ErrorMessage {
                error: error.into(),
            }
            .encode(&mut plaintext);
        }
        StreamMessage::Ping { .. } | StreamMessage::Ack { .. } => {
            let message_type = MessageType::from_byte(bytes[0]).expect("unknown message type");
            seen_types.insert(format!("{message_type:?} over TCP"));
            let message = GossipMessage::decode(bytes).expect("failed to decode");
            message.encode(&mut plaintext);
        }
        StreamMessage::User(_) | StreamMessage::Batch(_) | StreamMessage::Sync(_) => {
            panic!("the captures contain no such stream message")
        }
    }
    // In an encrypted stream, the nonce follows the type byte, the 4-byte length and the version
    // byte.
    let mut nonce_rng = FixedNonceRng(bytes.get(6..).unwrap_or_default());
    let sealed = codec.seal_stream(StreamRole::Initiator, &plaintext, &mut nonce_rng);
    assert_eq!(sealed, bytes);
}

/// A push/pull's user state is decoded but not re-encoded, because Serf also writes empty event
/// slots.
fn assert_user_state_decodes(bytes: &[u8]) {
    let mut reader = PushPullReader::new(bytes.to_vec()).expect("failed to decode");
    let mut member_clock_count = 0;
    while !reader.is_done() {
        match reader.step().expect("failed to decode") {
            Some(PushPullItem::LamportTimes(times)) => member_clock_count += times.member.min(1),
            Some(PushPullItem::Status { node, .. }) => assert!(!node.is_empty()),
            Some(PushPullItem::Event(event)) => assert!(!event.name.is_empty()),
            Some(PushPullItem::Departed(..)) => panic!("only serfling nodes list departed members"),
            None => {}
        }
    }
    // The state has exactly one set of Lamport times, whose member clock is not zero.
    assert_eq!(member_clock_count, 1);
}

/// Asserts that every packet and stream in the capture round-trips. Returns the message types
/// encountered.
fn round_trip_capture(capture: &Capture) -> SeenTypes {
    let mut seen_types = SeenTypes::new();
    for (transport, bytes) in capture.lines() {
        match transport {
            "packet" => assert_packet_round_trips(capture, &bytes, &mut seen_types),
            "stream" => assert_stream_round_trips(capture, &bytes, &mut seen_types),
            unknown => panic!("unknown transport: {unknown}"),
        }
    }
    seen_types
}

fn assert_seen(seen_types: &SeenTypes, expected: &[&str]) {
    for type_name in expected {
        assert!(
            seen_types.contains(*type_name),
            "no {type_name} among {seen_types:?}"
        );
    }
}

#[test]
fn uncompressed_traffic_round_trips() {
    let seen_types = round_trip_capture(&Capture::plain(include_str!("golden/plain.hex")));
    assert_seen(
        &seen_types,
        &[
            "Ack",
            "Alive",
            "Coordinate",
            "Dead",
            "Node filter",
            "Tag filter",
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
    let seen_types = round_trip_capture(&Capture {
        is_compressed: true,
        ..Capture::plain(include_str!("golden/compressed.hex"))
    });
    assert_seen(
        &seen_types,
        &["Alive", "Ping", "PushPull, join: true", "User"],
    );
}

#[test]
fn encrypted_traffic_round_trips() {
    let seen_types = round_trip_capture(&Capture {
        is_compressed: true,
        encryption_key: Some("AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="),
        ..Capture::plain(include_str!("golden/encrypted.hex"))
    });
    assert_seen(
        &seen_types,
        &["Alive", "Ping", "PushPull, join: true", "User"],
    );
}

#[test]
fn encrypted_uncompressed_traffic_round_trips() {
    let seen_types = round_trip_capture(&Capture {
        encryption_key: Some("AAECAwQFBgcICQoLDA0ODw=="),
        ..Capture::plain(include_str!("golden/encrypted-uncompressed.hex"))
    });
    assert_seen(
        &seen_types,
        &["Alive", "Ping", "PushPull, join: true", "User"],
    );
}

#[test]
fn protocol_2_traffic_round_trips() {
    let seen_types = round_trip_capture(&Capture::plain(include_str!("golden/protocol-2.hex")));
    assert_seen(&seen_types, &["Alive", "PushPull, join: true", "Serf Join"]);
}

/// These captures hold rare messages, which a scripted peer provoked from Serf agents.
#[test]
fn responses_to_peer_round_trip() {
    let mut seen_types = round_trip_capture(&Capture::plain(include_str!("golden/peer.hex")));
    seen_types.extend(round_trip_capture(&Capture::plain(include_str!(
        "golden/indirect.hex"
    ))));
    assert_seen(
        &seen_types,
        &[
            "Ack over TCP",
            "Error",
            "IndirectPing",
            "Nack",
            "Ping over TCP",
            "PushPull, join: false",
            "Serf ConflictResponse",
            "Serf KeyResponse",
            "Serf Relay",
            "Suspect",
        ],
    );
}
