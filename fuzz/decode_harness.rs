//! Fuzzes the codecs: every decoded value must survive an encode and decode round trip.

#![allow(dead_code, reason = "each fuzz target uses only part of this module")]

use std::path::Path;

use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::Serialize;
use serfling::address::{AddrParts, RpcAddr};
use serfling::agent::config::{
    Config, EventScript, Pipes, Report, Settings, format_duration, parse_duration,
};
use serfling::gossip::internals::{
    Envelope, EnvelopeConfig, Key, Keyring, Label, Message, PacketScratch, StreamEnd,
    StreamMessage, StreamReader, decode_base64, encode_push_pull, encode_request, encode_user,
};
use serfling::model::EventFilter;
use serfling::model::JoinAddress;
use serfling::model::Tags;
use serfling::serf::internals::{
    ConflictResponse, Filter, JoinMessage, LeaveMessage, NodeKeyRequest, NodeKeyResponse,
    QueryMessage, QueryResponseMessage, RelayMessage, StateReader, TagFilter, UserEventMessage,
    decode_payload, encode_node_filter, encode_payload, encode_tag_filter,
};
use serfling::util::lossless;
use serfling::wire::rpc::{
    CoordinateResponse, EventRequest, JoinResponse, KeyResponse as RpcKeyResponse, LogRecord,
    QueryEventRecord, QueryRecord, QueryRequest, ResponseHeader, StatsResponse, UserEventRecord,
};

/// Maximum decompressed size of one packet or stream, in bytes.
const HELD_BYTES_MAX: usize = 33 * 1024 * 1024;

/// Builds an envelope from flag bits that select the label, encryption and compression.
fn envelope(how: u8) -> Envelope {
    let label = if how & 1 != 0 { "fuzz" } else { "" };
    let key = Key::new(&[7; 16]).expect("a key");
    let mut config = EnvelopeConfig::default();
    config.label = Label::new(label).expect("a label");
    config.keyring = (how & 2 != 0).then(|| Keyring::new(key));
    config.compress = how & 4 != 0;
    config.verify_incoming = how & 8 == 0;
    Envelope::new(config)
}

fn write<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    serfling::util::msgpack::write(&mut bytes, value).expect("it is written");
    bytes
}

/// Decodes the input as each of these types of requests, responses and records.
macro_rules! round_trips {
    ($data:expr, $($type:ty),* $(,)?) => {
        $(if let Ok(read) = rmp_serde::from_slice::<$type>($data) {
            let written = write(&read);
            let again = rmp_serde::from_slice::<$type>(&written).expect("encoded output must decode");
            assert_eq!(write(&again), written);
        })*
    };
}

/// Fuzzes the RPC codecs. `harness.rs` covers request handling in the server.
pub(crate) fn request(data: &[u8]) {
    round_trips!(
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

/// Opens a packet; if it is valid, its messages must survive being sealed and opened again. The first byte selects the
/// envelope.
pub(crate) fn packet(data: &[u8]) {
    let Some((&how, bytes)) = data.split_first() else {
        return;
    };
    let envelope = envelope(how);
    let mut scratch = PacketScratch::default();
    let Ok(messages) = envelope.open_packet(bytes, &mut scratch) else {
        return;
    };
    assert!(messages.truncated <= 255);
    let messages: Vec<&[u8]> = messages.collect();
    for message in &messages {
        gossip_message(message);
    }
    let mut rng = StdRng::seed_from_u64(how.into());
    let mut packets = Vec::new();
    let sealed =
        envelope.seal_packets(&messages, how >> 4, &mut rng, |packet| packets.push(packet));
    if sealed.is_err()
        || messages
            .iter()
            .any(|message| message.is_empty() || message.len() > 0xffff)
    {
        return;
    }
    let mut opened = Vec::new();
    for packet in &packets {
        let mut scratch = PacketScratch::default();
        let Ok(again) = envelope.open_packet(packet, &mut scratch) else {
            // The only exception is a single message that starts with the type byte of an envelope layer.
            assert_eq!(messages.len(), 1);
            return;
        };
        opened.extend(again.map(<[u8]>::to_vec));
    }
    let wraps = |message: &&[u8]| matches!(message.first(), Some(7 | 9 | 12 | 244));
    if messages.len() > 1 || !messages.iter().any(wraps) {
        assert_eq!(opened, messages);
    }
}

fn gossip_message(bytes: &[u8]) {
    if let Ok(message) = Message::decode(bytes) {
        // Fields that belong to another message type are decoded but not encoded.
        let written = message.to_bytes();
        let again = Message::decode(&written).map(|message| message.to_bytes());
        assert_eq!(again.ok(), Some(written));
    }
}

/// A stream must decode to the same message however it is fragmented, with bounded memory. The first two bytes select the
/// envelope, the sending side and the fragment size.
pub(crate) fn stream(data: &[u8]) {
    let [how, cut, bytes @ ..] = data else {
        return;
    };
    let envelope = envelope(*how);
    let speaker = if how & 16 == 0 {
        StreamEnd::Opener
    } else {
        StreamEnd::Accepter
    };
    let whole = read_stream(&envelope, speaker, bytes, usize::MAX);
    let cut = read_stream(&envelope, speaker, bytes, usize::from(*cut) + 1);
    assert_eq!(whole, cut);
    if let Some(message) = whole {
        let mut rng = StdRng::seed_from_u64((*how).into());
        let sealed = envelope.seal_stream(speaker, &message, &mut rng);
        let again = read_stream(&envelope, speaker, &sealed, usize::MAX);
        assert_eq!(again, Some(message), "sealed and read again");
    }
}

/// Decodes the message of a stream and encodes it again. `None` if it is rejected or incomplete.
fn read_stream(
    envelope: &Envelope,
    speaker: StreamEnd,
    bytes: &[u8],
    step: usize,
) -> Option<Vec<u8>> {
    let mut reader = StreamReader::new(speaker);
    for piece in bytes.chunks(step.min(bytes.len().max(1))) {
        let mut more = piece;
        loop {
            match reader.handle_received(envelope, more) {
                Ok(Some(message)) => return write_stream_message(message),
                Ok(None) => assert!(reader.held() <= HELD_BYTES_MAX),
                Err(_) => return None,
            }
            if let Some(task) = reader.take_task() {
                reader.handle_task_output(task.run());
            }
            if !reader.is_busy() {
                break;
            }
            more = &[];
        }
    }
    None
}

fn write_stream_message(message: StreamMessage) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    match message {
        StreamMessage::PushPull(mut push_pull) => {
            // Invalid nodes are left out.
            let nodes: Vec<_> = push_pull.nodes().filter_map(Result::ok).collect();
            encode_push_pull(
                push_pull.is_join(),
                nodes.into_iter(),
                push_pull.user_state(),
                &mut out,
            );
            let state = push_pull.user_state().to_vec();
            serf_message(&state);
            let mut count = push_pull.nodes_left();
            while push_pull.next_node().is_some() {
                count -= 1;
            }
            assert_eq!(count, 0);
        }
        StreamMessage::User(message) => {
            serf_message(&message);
            encode_user(&message, &mut out);
        }
        StreamMessage::Request(message) => return Some(encode_request(&message)),
        StreamMessage::Ping { .. } | StreamMessage::Ack { .. } | StreamMessage::Error(_) => {
            return None;
        }
    }
    Some(out)
}

/// Decodes the input as each of these Serf messages, and checks that the result survives a round trip.
macro_rules! serf_round_trips {
    ($data:expr, $($type:ty),* $(,)?) => {
        $(if let Ok(read) = <$type>::decode($data) {
            let mut written = Vec::new();
            read.encode(&mut written);
            let again = <$type>::decode(&written).expect("encoded output must decode");
            assert_eq!(again, read);
        })*
    };
}

/// Fuzzes Serf messages, tags, filters and coordinates.
pub(crate) fn serf_message(data: &[u8]) {
    serf_round_trips!(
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
    if let Ok(mut state) = StateReader::new(data.to_vec()) {
        while !state.is_done() && state.step().is_ok() {}
    }
    let _ = ConflictResponse::decode(data);
    if let Ok(tags) = Tags::from_meta(data) {
        assert_eq!(Tags::from_meta(&tags.to_meta()).ok(), Some(tags));
    }
    match Filter::decode(data) {
        Ok(Filter::Nodes(nodes)) => {
            let names: Vec<String> = nodes
                .iter()
                .map(|node| lossless::from_bytes(node).into_owned())
                .collect();
            let written = encode_node_filter(&names);
            assert!(matches!(Filter::decode(&written), Ok(Filter::Nodes(again)) if again == nodes));
        }
        Ok(Filter::Tag(TagFilter { tag, expression })) => {
            let written = encode_tag_filter(&tag, &expression);
            assert!(matches!(Filter::decode(&written), Ok(Filter::Tag(_))));
        }
        Err(_) => {}
    }
    if let Ok(coordinate) = decode_payload(data) {
        // NaN is not equal to itself, but its encoding is.
        let written = encode_payload(&coordinate);
        let again = decode_payload(&written).expect("encoded output must decode");
        assert_eq!(encode_payload(&again), written);
    }
}

/// A configuration file is loaded or rejected. Errors contain the line, and loading never blocks.
pub(crate) fn config(data: &[u8]) {
    let mut report = Report::default();
    let settings = Settings::from_json(Path::new("fuzz.json"), data, &mut report);
    for error in report.problems {
        assert!(error.to_string().starts_with("fuzz.json:"), "{error}");
    }
    // Loading does not resolve interfaces or read other files.
    drop(Config::load(settings, &[], Pipes::Refuse));
}

/// Event handlers, filters, durations, addresses and keys as text.
pub(crate) fn text(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    if let Ok(duration) = parse_duration(text) {
        let shown = format_duration(duration);
        assert_eq!(parse_duration(&shown).ok(), Some(duration), "{shown}");
    }
    if let Ok(script) = text.parse::<EventScript>() {
        assert!(text.ends_with(&*script.script));
        assert!(!script.filters.is_empty());
    }
    if let Ok(filters) = EventFilter::parse_list(text) {
        assert_eq!(filters.len(), text.split(',').count());
    }
    for port in [0, 7946] {
        if let Ok(parts) = AddrParts::parse(text, port) {
            let shown = parts.to_string();
            assert_eq!(AddrParts::parse(&shown, 1).ok(), Some(parts), "{shown}");
        }
        let _ = JoinAddress::parse(text, port);
    }
    if let Ok(address) = text.parse::<RpcAddr>() {
        let shown = address.to_string();
        // Once the port is included, a host with this name looks like a path.
        let host = matches!(&address, RpcAddr::Tcp(parts) if parts.host == "unix");
        assert!(
            host || shown.parse::<RpcAddr>().ok() == Some(address),
            "{shown}"
        );
    }
    if let Ok(bytes) = decode_base64(text)
        && let Ok(key) = Key::new(&bytes)
    {
        assert_eq!(decode_base64(&key.to_base64()), Ok(bytes));
    }
}
