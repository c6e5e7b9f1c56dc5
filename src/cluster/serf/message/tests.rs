//! Tests that Serf's messages round-trip, match Serf's bytes, and are rejected when malformed.

use std::net::{Ipv4Addr, SocketAddr};

use proptest::prelude::*;

use super::*;
use crate::model::Member;

fn encode_to_vec(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out);
    out
}

#[test]
fn user_event_message_round_trips() {
    let event = UserEventMessage {
        coalesce: false,
        ltime: 1,
        name: "n".into(),
        payload: b"hi",
        ..UserEventMessage::default()
    };
    let bytes = encode_to_vec(|out| event.encode(out));
    assert_eq!(
        bytes,
        b"\x03\x84\xa2CC\xc2\xa5LTime\x01\xa4Name\xa1n\xa7Payload\xa2hi"
    );
    assert_eq!(
        UserEventMessage::decode(&bytes).expect("valid message"),
        event
    );
}

#[test]
fn intent_messages_round_trip() {
    let ltime = 200;
    let node = "a";
    let prune = true;
    for (is_new_join, expected_bytes) in [
        (false, &b"\x01\x82\xa5LTime\xcc\xc8\xa4Node\xa1a"[..]),
        (
            true,
            b"\x01\x83\xa5LTime\xcc\xc8\xa4Node\xa1a\xa1X\xa2\x03\x00",
        ),
    ] {
        let node = node.into();
        let join = JoinMessage {
            is_new_join,
            ltime,
            node,
        };
        let bytes = encode_to_vec(|out| join.encode(out));
        assert_eq!(bytes, expected_bytes);
        assert_eq!(JoinMessage::decode(&bytes).expect("valid message"), join);
    }
    let leave = LeaveMessage {
        ltime,
        node: node.into(),
        prune,
        prune_age_millis: None,
    };
    let bytes = encode_to_vec(|out| leave.encode(out));
    assert_eq!(
        bytes,
        b"\x00\x83\xa5LTime\xcc\xc8\xa4Node\xa1a\xa5Prune\xc3"
    );
    assert_eq!(LeaveMessage::decode(&bytes).expect("valid message"), leave);
    // Serf agents before 0.8.2 do not support pruning, and omit the `Prune` field.
    let legacy_leave =
        LeaveMessage::decode(b"\x00\x82\xa5LTime\xcc\xc8\xa4Node\xa1a").expect("valid message");
    assert!(!legacy_leave.prune);
}

#[test]
fn negative_query_timeout_becomes_zero() {
    // The final byte, 0xff, is -1 in MessagePack.
    let bytes = b"\x04\x82\xa4Addr\xa4\x7f\0\0\x01\xa7Timeout\xff";
    assert_eq!(
        QueryMessage::decode(bytes).expect("valid message").timeout,
        0
    );
}

#[test]
fn relay_message_round_trips() {
    for to in ["127.0.0.1:7946", "[::1]:7946"] {
        let to: SocketAddr = to.parse().expect("valid address");
        let relay = RelayMessage {
            to,
            to_name: "a".into(),
            message: b"\x05\x80",
        };
        let bytes = encode_to_vec(|out| relay.encode(out));
        assert_eq!(RelayMessage::decode(&bytes).expect("valid message"), relay);
    }
    // Go may encode an IPv4 address in its 16-byte IPv4-mapped form, which must decode to plain
    // IPv4.
    let bytes = b"\x09\x82\xa8DestAddr\x83\xa2IP\xb0\0\0\0\0\0\0\0\0\0\0\xff\xff\x7f\0\0\x01\xa4Port\xcd\x1f\x0a\
        \xa4Zone\xa0\xa8DestName\xa1a\x05\x80";
    let relay = RelayMessage::decode(bytes).expect("valid message");
    assert_eq!(relay.to, SocketAddr::from((Ipv4Addr::LOCALHOST, 7946)));
    assert_eq!(
        (relay.to_name, relay.message),
        ("a".into(), &b"\x05\x80"[..])
    );
}

#[test]
fn key_messages_round_trip() {
    let key = [255; 16];
    let bytes = encode_to_vec(|out| NodeKeyRequest { key: &key }.encode(out));
    assert_eq!(
        NodeKeyRequest::decode(&bytes).expect("valid message").key,
        key
    );
    let response = NodeKeyResponse {
        persisted: Some(true),
        keys: vec!["a2V5".to_owned()],
        message: "a warning".to_owned(),
        primary_key: "a2V5".to_owned(),
        result: true,
    };
    let bytes = encode_to_vec(|out| response.encode(out));
    assert_eq!(
        NodeKeyResponse::decode(&bytes).expect("valid message"),
        response
    );
}

#[test]
fn conflict_response_carries_member_addr_or_nil() {
    let member = Member::alive("a", (Ipv4Addr::LOCALHOST, 7946));
    let bytes = encode_to_vec(|out| ConflictResponse::encode(Some(&member), out));
    let addr = Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 7946)));
    assert_eq!(
        ConflictResponse::decode(&bytes)
            .expect("valid message")
            .addr,
        addr
    );
    let bytes = encode_to_vec(|out| ConflictResponse::encode(None, out));
    // A voter that does not know the member sends the type byte followed by nil.
    assert_eq!(bytes, [6, 0xc0]);
    assert_eq!(
        ConflictResponse::decode(&bytes)
            .expect("valid message")
            .addr,
        None
    );
}

#[test]
fn decode_dispatches_on_type_byte_and_rejects_unexpected_types() {
    let leave = LeaveMessage::default();
    assert_eq!(
        SerfMessage::decode(b"\x00\x80").expect("valid message"),
        SerfMessage::Leave(leave)
    );
    assert!(matches!(
        SerfMessage::decode(b"\x0a\x80"),
        Err(DecodeError::UnexpectedType(10))
    ));
    assert!(matches!(
        JoinMessage::decode(b"\x00\x80"),
        Err(DecodeError::UnexpectedType(0))
    ));
    assert!(matches!(JoinMessage::decode(b""), Err(DecodeError::Empty)));
}

proptest! {
    #[test]
    fn decoding_arbitrary_bytes_never_panics(type_byte in 0u8..11, bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let mut message = vec![type_byte];
        message.extend(bytes);
        let _ = SerfMessage::decode(&message);
        let _ = JoinMessage::decode(&message);
        let _ = LeaveMessage::decode(&message);
        let _ = UserEventMessage::decode(&message);
        let _ = QueryMessage::decode(&message);
        let _ = QueryResponseMessage::decode(&message);
        let _ = ConflictResponse::decode(&message);
        let _ = NodeKeyRequest::decode(&message);
        let _ = NodeKeyResponse::decode(&message);
        let _ = RelayMessage::decode(&message);
        let _ = DecodedFilter::decode(&message);
    }
}

#[test]
fn deeply_nested_message_is_rejected() {
    // A map whose first value is 60,000 nested arrays, which would overflow the stack of a
    // recursive decoder.
    let deeply_nested = |type_byte: u8| {
        let mut bytes = vec![type_byte];
        bytes.extend_from_slice(b"\x82\xa1x");
        bytes.extend_from_slice(&[0x91; 60_000]);
        bytes
    };
    assert!(LeaveMessage::decode(&deeply_nested(LeaveMessage::TYPE)).is_err());
    assert!(QueryMessage::decode(&deeply_nested(QueryMessage::TYPE)).is_err());
    assert!(matches!(
        RelayMessage::decode(&deeply_nested(RelayMessage::TYPE)),
        Err(DecodeError::MalformedRelayHeader)
    ));
}

#[test]
fn malformed_key_messages_do_not_quote_the_key() {
    let with_bare_key = |message_type: u8| [&[message_type][..], b"\xa6s3cret"].concat();
    for error in [
        NodeKeyRequest::decode(&with_bare_key(NodeKeyRequest::TYPE)).err(),
        NodeKeyResponse::decode(&with_bare_key(NodeKeyResponse::TYPE)).err(),
    ] {
        let error = error.unwrap();
        assert!(matches!(error, DecodeError::Malformed(_)));
        assert!(!error.to_string().contains("s3cret"), "{error}");
    }
}
