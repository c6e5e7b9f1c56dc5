//! Fuzzes the codecs: every decoded value must survive an encode and decode round trip.
//!
//! Each `pub(crate)` function is the entry point of the fuzz target with the same name. An *envelope* is the set of
//! layers around gossip messages: label, encryption, checksum and compression. Sealing adds these layers, and
//! opening removes them.

#![allow(dead_code, reason = "each fuzz target uses only part of this module")]

use std::path::Path;

use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::Serialize;
use serfling::address::{HostPort, RpcAddr};
use serfling::agent::config::{
    Config, ConfigReport, EventHandler, PipePolicy, RawSettings, format_duration, parse_duration,
};
use serfling::gossip::internals::{
    ClusterLabel, EncryptionKey, EnvelopeCodec, EnvelopeConfig, GossipMessage, Keyring,
    PacketScratch, StreamMessage, StreamReader, StreamRole, decode_base64, encode_delegate_request,
    encode_push_pull, encode_user_message,
};
use serfling::model::EventFilter;
use serfling::model::JoinAddress;
use serfling::model::Tags;
use serfling::serf::internals::{
    ConflictResponse, DecodedFilter, JoinMessage, LeaveMessage, NodeKeyRequest, NodeKeyResponse,
    PushPullReader, QueryMessage, QueryResponseMessage, RelayMessage, TagFilter, UserEventMessage,
    decode_payload, encode_node_filter, encode_payload, encode_tag_filter,
};
use serfling::util::lossless;
use serfling::wire::rpc::{
    CoordinateResponse, EventRequest, JoinResponse, KeyResponse as RpcKeyResponse, LogRecord,
    QueryEventRecord, QueryRecord, QueryRequest, ResponseHeader, StatsResponse, UserEventRecord,
};

/// Maximum decompressed size of one packet or stream, in bytes.
const BUFFERED_BYTES_MAX: usize = 33 * 1024 * 1024;

/// Builds an envelope from the low four bits of `flags`, which enable a label, encryption, compression and the
/// acceptance of plaintext.
fn build_envelope(flags: u8) -> EnvelopeCodec {
    let label = if flags & 1 != 0 { "fuzz" } else { "" };
    let key = EncryptionKey::new(&[7; 16]).expect("the key length is valid");
    let mut config = EnvelopeConfig::default();
    config.label = ClusterLabel::new(label).expect("the label is valid");
    config.keyring = (flags & 2 != 0).then(|| Keyring::new(key));
    config.compress = flags & 4 != 0;
    config.verify_incoming = flags & 8 == 0;
    EnvelopeCodec::new(config)
}

fn encode_rpc<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    serfling::util::msgpack::write(&mut bytes, value).expect("the value is encodable");
    bytes
}

/// Decodes the input as each of the given RPC types, and checks that re-encoding is stable.
macro_rules! check_rpc_round_trips {
    ($data:expr, $($type:ty),* $(,)?) => {
        $(if let Ok(decoded) = rmp_serde::from_slice::<$type>($data) {
            let encoded = encode_rpc(&decoded);
            let round_tripped = rmp_serde::from_slice::<$type>(&encoded).expect("encoded output must decode");
            assert_eq!(encode_rpc(&round_tripped), encoded);
        })*
    };
}

/// Fuzzes the RPC codecs. `harness.rs` covers request handling in the server.
pub(crate) fn request(data: &[u8]) {
    check_rpc_round_trips!(
        data,
        EventRequest<'_>,
        QueryRequest<'_>,
        ResponseHeader<'_>,
        JoinResponse,
        RpcKeyResponse<'_>,
        CoordinateResponse<'_>,
        StatsResponse<'_>,
        UserEventRecord<'_>,
        QueryEventRecord<'_>,
        LogRecord<'_>,
        QueryRecord<'_>,
    );
}

/// Opens the input as a packet. If the packet is valid, its messages must survive being sealed and opened again. The
/// low half of the first byte selects the envelope, and the high half selects the protocol version.
pub(crate) fn packet(data: &[u8]) {
    let Some((&flags, bytes)) = data.split_first() else {
        return;
    };
    let envelope = build_envelope(flags);
    let mut scratch = PacketScratch::default();
    let Ok(messages) = envelope.open_packet(bytes, &mut scratch) else {
        return;
    };
    assert!(messages.truncated_count <= 255);
    let messages: Vec<&[u8]> = messages.collect();
    for message in &messages {
        check_gossip_round_trip(message);
    }
    let mut rng = StdRng::seed_from_u64(flags.into());
    let mut packets = Vec::new();
    let seal_result = envelope.seal_packets(&messages, flags >> 4, &mut rng, |packet| {
        packets.push(packet)
    });
    if seal_result.is_err()
        || messages
            .iter()
            .any(|message| message.is_empty() || message.len() > 0xffff)
    {
        return;
    }
    let mut reopened_messages = Vec::new();
    for packet in &packets {
        let mut scratch = PacketScratch::default();
        let Ok(round_tripped) = envelope.open_packet(packet, &mut scratch) else {
            // Reopening can fail only for a single message that starts with the type byte of an envelope layer,
            // because that message is mistaken for the layer.
            assert_eq!(messages.len(), 1);
            return;
        };
        reopened_messages.extend(round_tripped.map(<[u8]>::to_vec));
    }
    // These are the type bytes of the compound, compression, checksum and label layers.
    let starts_with_envelope_type =
        |message: &&[u8]| matches!(message.first(), Some(7 | 9 | 12 | 244));
    if messages.len() > 1 || !messages.iter().any(starts_with_envelope_type) {
        assert_eq!(reopened_messages, messages);
    }
}

/// Checks that a gossip message, if it is valid, has a stable encoding.
fn check_gossip_round_trip(bytes: &[u8]) {
    if let Ok(message) = GossipMessage::decode(bytes) {
        // Compare encodings rather than values, because fields that belong to another message type are decoded but
        // not encoded.
        let encoded = message.to_bytes();
        let round_tripped = GossipMessage::decode(&encoded).map(|message| message.to_bytes());
        assert_eq!(round_tripped.ok(), Some(encoded));
    }
}

/// A stream must decode to the same message however it is fragmented, with bounded memory. The first two bytes select the
/// envelope, the sending side and the fragment size.
pub(crate) fn stream(data: &[u8]) {
    let [flags, fragment_selector, bytes @ ..] = data else {
        return;
    };
    let envelope = build_envelope(*flags);
    let sender = if flags & 16 == 0 {
        StreamRole::Initiator
    } else {
        StreamRole::Acceptor
    };
    let unfragmented = read_stream(&envelope, sender, bytes, usize::MAX);
    let fragmented = read_stream(
        &envelope,
        sender,
        bytes,
        usize::from(*fragment_selector) + 1,
    );
    assert_eq!(unfragmented, fragmented);
    if let Some(message) = unfragmented {
        let mut rng = StdRng::seed_from_u64((*flags).into());
        let sealed = envelope.seal_stream(sender, &message, &mut rng);
        let round_tripped = read_stream(&envelope, sender, &sealed, usize::MAX);
        assert_eq!(
            round_tripped,
            Some(message),
            "a sealed stream must round-trip"
        );
    }
}

/// Decodes a stream's message and re-encodes it. Returns `None` if the message is rejected or incomplete.
fn read_stream(
    envelope: &EnvelopeCodec,
    sender: StreamRole,
    bytes: &[u8],
    fragment_len: usize,
) -> Option<Vec<u8>> {
    let mut reader = StreamReader::new(sender);
    for fragment in bytes.chunks(fragment_len.min(bytes.len().max(1))) {
        let mut input = fragment;
        loop {
            match reader.handle_received(envelope, input) {
                Ok(Some(message)) => return encode_stream_message(message),
                Ok(None) => assert!(reader.buffered_bytes() <= BUFFERED_BYTES_MAX),
                Err(_) => return None,
            }
            if let Some(task) = reader.take_task() {
                reader.handle_task_output(task.run());
            }
            if !reader.has_pending_work() {
                break;
            }
            input = &[];
        }
    }
    None
}

/// Re-encodes a stream message, and fuzzes the Serf codecs with its payload. Returns `None` for pings, acks and
/// errors.
fn encode_stream_message(message: StreamMessage) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    match message {
        StreamMessage::PushPull(mut push_pull) => {
            // Invalid nodes are skipped.
            let nodes: Vec<_> = push_pull.nodes().filter_map(Result::ok).collect();
            encode_push_pull(
                push_pull.is_join(),
                nodes.into_iter(),
                push_pull.user_state(),
                &mut out,
            );
            let state = push_pull.user_state().to_vec();
            serf_message(&state);
            let mut remaining_node_count = push_pull.remaining_node_count();
            while push_pull.next_node().is_some() {
                remaining_node_count -= 1;
            }
            assert_eq!(remaining_node_count, 0);
        }
        StreamMessage::User(message) => {
            serf_message(&message);
            encode_user_message(&message, &mut out);
        }
        StreamMessage::DelegateRequest(message) => return Some(encode_delegate_request(&message)),
        StreamMessage::Ping { .. } | StreamMessage::Ack { .. } | StreamMessage::Error(_) => {
            return None;
        }
    }
    Some(out)
}

/// Decodes the input as each of these Serf messages, and checks that the result survives a round trip.
macro_rules! check_serf_round_trips {
    ($data:expr, $($type:ty),* $(,)?) => {
        $(if let Ok(decoded) = <$type>::decode($data) {
            let mut encoded = Vec::new();
            decoded.encode(&mut encoded);
            let round_tripped = <$type>::decode(&encoded).expect("encoded output must decode");
            assert_eq!(round_tripped, decoded);
        })*
    };
}

/// Fuzzes Serf messages, tags, filters and coordinates.
pub(crate) fn serf_message(data: &[u8]) {
    check_serf_round_trips!(
        data,
        JoinMessage<'_>,
        LeaveMessage<'_>,
        UserEventMessage<'_>,
        QueryMessage<'_>,
        QueryResponseMessage<'_>,
        RelayMessage<'_>,
        NodeKeyRequest<'_>,
        NodeKeyResponse,
    );
    if let Ok(mut reader) = PushPullReader::new(data.to_vec()) {
        while !reader.is_done() && reader.step().is_ok() {}
    }
    let _ = ConflictResponse::decode(data);
    if let Ok(tags) = Tags::from_meta(data) {
        assert_eq!(Tags::from_meta(&tags.to_meta()).ok(), Some(tags));
    }
    match DecodedFilter::decode(data) {
        Ok(DecodedFilter::Nodes(nodes)) => {
            let names: Vec<String> = nodes
                .iter()
                .map(|node| lossless::from_bytes(node).into_owned())
                .collect();
            let encoded = encode_node_filter(&names);
            assert!(
                matches!(DecodedFilter::decode(&encoded), Ok(DecodedFilter::Nodes(round_tripped)) if round_tripped == nodes)
            );
        }
        Ok(DecodedFilter::Tag(TagFilter { tag, expression })) => {
            let encoded = encode_tag_filter(&tag, &expression);
            assert!(matches!(
                DecodedFilter::decode(&encoded),
                Ok(DecodedFilter::Tag(_))
            ));
        }
        Err(_) => {}
    }
    if let Ok(coordinate) = decode_payload(data) {
        // Compare encodings, because a coordinate may contain NaN, which is not equal to itself.
        let encoded = encode_payload(&coordinate);
        let round_tripped = decode_payload(&encoded).expect("encoded output must decode");
        assert_eq!(encode_payload(&round_tripped), encoded);
    }
}

/// Fuzzes configuration parsing. Every error must name the file, and loading must not block.
pub(crate) fn config(data: &[u8]) {
    let mut report = ConfigReport::default();
    let settings = RawSettings::from_json(Path::new("fuzz.json"), data, &mut report);
    for error in report.errors {
        assert!(error.to_string().starts_with("fuzz.json:"), "{error}");
    }
    // Loading does not resolve interfaces or read other files.
    drop(Config::load(settings, &[], PipePolicy::Reject));
}

/// Fuzzes the text parsers for event handlers, filters, durations, addresses and encryption keys.
pub(crate) fn text(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    if let Ok(duration) = parse_duration(text) {
        let formatted = format_duration(duration);
        assert_eq!(
            parse_duration(&formatted).ok(),
            Some(duration),
            "{formatted}"
        );
    }
    if let Ok(script) = text.parse::<EventHandler>() {
        assert!(text.ends_with(&*script.script));
        assert!(!script.filters.is_empty());
    }
    if let Ok(filters) = EventFilter::parse_list(text) {
        assert_eq!(filters.len(), text.split(',').count());
    }
    for port in [0, 7946] {
        if let Ok(host_port) = HostPort::parse(text, port) {
            let formatted = host_port.to_string();
            assert_eq!(
                HostPort::parse(&formatted, 1).ok(),
                Some(host_port),
                "{formatted}"
            );
        }
        let _ = JoinAddress::parse(text, port);
    }
    if let Ok(address) = text.parse::<RpcAddr>() {
        let formatted = address.to_string();
        // The host `unix` formats as `unix:PORT`, which parses as a socket path.
        let is_host_named_unix =
            matches!(&address, RpcAddr::Tcp(host_port) if host_port.host == "unix");
        assert!(
            is_host_named_unix || formatted.parse::<RpcAddr>().ok() == Some(address),
            "{formatted}"
        );
    }
    if let Ok(bytes) = decode_base64(text)
        && let Ok(key) = EncryptionKey::new(&bytes)
    {
        assert_eq!(decode_base64(&key.to_base64()), Ok(bytes));
    }
}
