//! Frozen bytes of what serfling adds to Serf's messages and to its snapshot. The digests were
//! computed from the specification, without this code.
//!
//! Released nodes depend on these bytes, so never change them to make a test pass. See "Changing a
//! format" in `docs/contributing/protocol.md`.

mod diagnostics;
mod requests;
mod snapshot;
mod state;

use super::*;
use crate::cluster::gossip::codec::extension::test_vector;
use crate::cluster::why::encode_request;

#[test]
fn join_intent_matches_test_vector() {
    let intent = JoinMessage {
        ltime: 3,
        node: "n2".into(),
        is_new_join: true,
    };
    let mut encoded = Vec::new();
    intent.encode(&mut encoded);
    assert_eq!(encoded, test_vector("join-intent"));
    assert_eq!(JoinMessage::decode(&encoded).unwrap(), intent);
}

#[test]
fn reminder_matches_test_vector() {
    let reminder = LeaveMessage {
        ltime: 9,
        node: "n2".into(),
        prune: true,
        prune_age_millis: Some(1500),
    };
    let mut encoded = Vec::new();
    reminder.encode(&mut encoded);
    assert_eq!(encoded, test_vector("reminder"));
    assert_eq!(LeaveMessage::decode(&encoded).unwrap(), reminder);
}

#[test]
fn key_response_matches_test_vector() {
    let response = NodeKeyResponse {
        result: true,
        persisted: Some(true),
        ..NodeKeyResponse::default()
    };
    let mut encoded = Vec::new();
    response.encode(&mut encoded);
    assert_eq!(encoded, test_vector("key-response"));
    assert_eq!(NodeKeyResponse::decode(&encoded).unwrap(), response);
}

#[test]
fn diagnosis_request_matches_test_vector_and_splits_long_names() {
    assert_eq!(encode_request("n2"), test_vector("diagnose"));
    // A request consists of records: the type (5), a length byte, and up to 255 bytes of the name.
    // A longer name continues in a second record.
    assert_eq!(encode_request(""), [5, 0]);
    // The first record takes 2 + 255 bytes.
    assert_eq!(encode_request(&"x".repeat(256))[257..], [5, 1, b'x']);
}

#[test]
fn key_response_without_keyring_file_has_flag_0() {
    let response = NodeKeyResponse {
        persisted: Some(false),
        ..NodeKeyResponse::default()
    };
    let mut encoded = Vec::new();
    response.encode(&mut encoded);
    assert_contains(&encoded, b"\xa1X\xa3\x04\x01\x00");
    assert_eq!(NodeKeyResponse::decode(&encoded).unwrap(), response);
}

#[track_caller]
fn assert_contains(bytes: &[u8], part: &[u8]) {
    assert!(
        bytes.windows(part.len()).any(|window| window == part),
        "{} lacks {}",
        bytes.escape_ascii(),
        part.escape_ascii()
    );
}
