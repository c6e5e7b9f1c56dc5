use std::net::{Ipv4Addr, SocketAddr};

use proptest::prelude::*;

use super::*;
use crate::model::Member;

fn written(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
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
    let bytes = written(|out| event.encode(out));
    assert_eq!(
        bytes,
        b"\x03\x84\xa2CC\xc2\xa5LTime\x01\xa4Name\xa1n\xa7Payload\xa2hi"
    );
    assert_eq!(UserEventMessage::decode(&bytes).expect("reads"), event);
}

#[test]
fn intent_messages_round_trip() {
    let (ltime, node, prune) = (200, "a", true);
    for (joins, encoded) in [
        (false, &b"\x01\x82\xa5LTime\xcc\xc8\xa4Node\xa1a"[..]),
        (
            true,
            b"\x01\x83\xa5LTime\xcc\xc8\xa4Node\xa1a\xa1X\xa2\x03\x00",
        ),
    ] {
        let node = node.into();
        let join = JoinMessage { joins, ltime, node };
        let bytes = written(|out| join.encode(out));
        assert_eq!(bytes, encoded);
        assert_eq!(JoinMessage::decode(&bytes).expect("reads"), join);
    }
    let leave = LeaveMessage {
        ltime,
        node: node.into(),
        prune,
    };
    let bytes = written(|out| leave.encode(out));
    assert_eq!(
        bytes,
        b"\x00\x83\xa5LTime\xcc\xc8\xa4Node\xa1a\xa5Prune\xc3"
    );
    assert_eq!(LeaveMessage::decode(&bytes).expect("reads"), leave);
    // Agents before 0.8.2 don't support pruning.
    let old = LeaveMessage::decode(b"\x00\x82\xa5LTime\xcc\xc8\xa4Node\xa1a").expect("reads");
    assert!(!old.prune);
}

#[test]
fn negative_query_timeout_becomes_zero() {
    let bytes = b"\x04\x82\xa4Addr\xa4\x7f\0\0\x01\xa7Timeout\xff";
    assert_eq!(QueryMessage::decode(bytes).expect("reads").timeout, 0);
}

#[test]
fn relay_message_round_trips() {
    for to in ["127.0.0.1:7946", "[::1]:7946"] {
        let to: SocketAddr = to.parse().expect("an address");
        let relay = RelayMessage {
            to,
            name: "a".into(),
            message: b"\x05\x80",
        };
        let bytes = written(|out| relay.encode(out));
        assert_eq!(RelayMessage::decode(&bytes).expect("reads"), relay);
    }
    // Go encodes an IPv4 address in 16 bytes.
    let bytes = b"\x09\x82\xa8DestAddr\x83\xa2IP\xb0\0\0\0\0\0\0\0\0\0\0\xff\xff\x7f\0\0\x01\xa4Port\xcd\x1f\x0a\
        \xa4Zone\xa0\xa8DestName\xa1a\x05\x80";
    let relay = RelayMessage::decode(bytes).expect("reads");
    assert_eq!(relay.to, SocketAddr::from((Ipv4Addr::LOCALHOST, 7946)));
    assert_eq!((relay.name, relay.message), ("a".into(), &b"\x05\x80"[..]));
}

#[test]
fn key_messages_round_trip() {
    let key = [255; 16];
    let bytes = written(|out| NodeKeyRequest { key: &key }.encode(out));
    assert_eq!(NodeKeyRequest::decode(&bytes).expect("reads").key, key);
    let response = NodeKeyResponse {
        kept: Some(true),
        keys: vec!["a2V5".to_owned()],
        message: "hm".to_owned(),
        primary_key: "a2V5".to_owned(),
        result: true,
    };
    let bytes = written(|out| response.encode(out));
    assert_eq!(NodeKeyResponse::decode(&bytes).expect("reads"), response);
}

#[test]
fn conflict_response_carries_member_address() {
    let member = Member::alive("a", IpAddr::V4(Ipv4Addr::LOCALHOST), 7946);
    let bytes = written(|out| ConflictResponse::encode(Some(&member), out));
    let addr = Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 7946)));
    assert_eq!(ConflictResponse::decode(&bytes).expect("reads").addr, addr);
    let bytes = written(|out| ConflictResponse::encode(None, out));
    assert_eq!(bytes, [6, 0xc0]);
    assert_eq!(ConflictResponse::decode(&bytes).expect("reads").addr, None);
}

#[test]
fn type_byte_selects_message() {
    let leave = LeaveMessage::default();
    assert_eq!(
        Message::decode(b"\x00\x80").expect("reads"),
        Message::Leave(leave)
    );
    assert!(matches!(
        Message::decode(b"\x0a\x80"),
        Err(DecodeError::Type(10))
    ));
    assert!(matches!(
        JoinMessage::decode(b"\x00\x80"),
        Err(DecodeError::Type(0))
    ));
    assert!(matches!(JoinMessage::decode(b""), Err(DecodeError::Empty)));
}

proptest! {
    #[test]
    fn garbage_never_panics(kind in 0u8..11, bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let mut message = vec![kind];
        message.extend(bytes);
        let _ = Message::decode(&message);
        let _ = JoinMessage::decode(&message);
        let _ = LeaveMessage::decode(&message);
        let _ = UserEventMessage::decode(&message);
        let _ = QueryMessage::decode(&message);
        let _ = QueryResponseMessage::decode(&message);
        let _ = ConflictResponse::decode(&message);
        let _ = NodeKeyRequest::decode(&message);
        let _ = NodeKeyResponse::decode(&message);
        let _ = RelayMessage::decode(&message);
        let _ = Filter::decode(&message);
    }
}

#[test]
fn deep_nesting_is_an_error() {
    let deep = |kind: u8| {
        let mut bytes = vec![kind];
        bytes.extend_from_slice(b"\x82\xa1x");
        bytes.extend_from_slice(&[0x91; 60_000]);
        bytes
    };
    assert!(LeaveMessage::decode(&deep(LeaveMessage::TYPE)).is_err());
    assert!(QueryMessage::decode(&deep(QueryMessage::TYPE)).is_err());
    assert!(matches!(
        RelayMessage::decode(&deep(RelayMessage::TYPE)),
        Err(DecodeError::RelayHeader)
    ));
}
