//! Requests, invitations, refusals and outcomes.

use super::*;
use crate::cluster::serf::message::{OutcomeReporting, Refusal, SerfMessage, Stamp};
use crate::model::{OutcomeStatus, QueryKind, QueryOutcome, Ran};

const QUERY_ID: QueryId = QueryId { ltime: 9, id: 77 };

/// A reply from `me` with the ack flag and fewer than 32 bytes of records.
fn ack_with_records(records: &[u8]) -> Vec<u8> {
    let mut ack =
        b"\x05\x86\xa5Flags\x01\xa4From\xa2me\xa2ID\x4d\xa5LTime\x09\xa7Payload\xc0\xa1X".to_vec();
    ack.push(0xa0 + records.len() as u8);
    ack.extend(records);
    ack
}

fn query_with_records(records: &[u8]) -> QueryMessage<'_> {
    QueryMessage {
        extensions: Extensions::new(records),
        ..query_message("load", b"v2", FLAG_ACK)
    }
}

/// Drains the sent messages, and returns the first of this type.
#[track_caller]
fn drain_message(fixture: &mut Fixture, message_type: u8) -> Vec<u8> {
    fixture.advance(Duration::ZERO);
    for (_, message) in fixture.drain_sent_messages() {
        if message[0] == message_type {
            return message;
        }
    }
    panic!("no message of type {message_type} was sent");
}

fn decode_request(bytes: &[u8]) -> QueryMessage<'_> {
    let Ok(SerfMessage::Request(request)) = SerfMessage::decode(bytes) else {
        panic!("expected a request");
    };
    request
}

/// Starts a request to `n2` with a timeout of one second.
fn start_request(fixture: &mut Fixture) {
    let params = QueryParams {
        filter_nodes: vec!["n2".to_owned()],
        ..query_request("load")
    };
    fixture
        .serf
        .send(fixture.now, QueryKind::GroupRequest, params)
        .unwrap();
}

#[track_caller]
fn assert_outcome_record(outcome: QueryOutcome, record: [u8; 4]) {
    let bytes = ack_with_records(&record);
    let mut encoded = Vec::new();
    QueryResponseMessage::encode_outcome("me", QUERY_ID, &outcome, &mut encoded);
    assert_eq!(encoded, bytes, "{outcome:?}");
    let reply = QueryResponseMessage::decode(&bytes).unwrap();
    assert_eq!(reply.outcome(), Some(outcome));
}

#[test]
fn outcome_statuses_keep_their_numbers() {
    use OutcomeStatus::*;
    for &status in OutcomeStatus::ALL {
        let number = match status {
            Ok => 0,
            Failed => 1,
            NoHandler => 2,
            Lost => 3,
            Rejected => 4,
            Skipped => 5,
            // The sender of the query infers these statuses.
            TimedOut | Unreachable | Down | Left | Unknown | Invalid => continue,
        };
        let outcome = QueryOutcome::new(status, "").with_ran(Ran::Yes);
        assert_outcome_record(outcome, [34, 2, number, 0]);
    }
}

#[test]
fn outcome_flags_keep_their_bits() {
    for ran in [Ran::Yes, Ran::No, Ran::Maybe] {
        let flags = match ran {
            Ran::Yes => 0,
            Ran::No => 2,
            Ran::Maybe => 4,
        };
        let mut outcome = QueryOutcome::failed("").with_ran(ran);
        assert_outcome_record(outcome.clone(), [34, 2, 1, flags]);
        outcome.truncated = true;
        assert_outcome_record(outcome, [34, 2, 1, flags | 1]);
    }
}

#[test]
fn records_of_query_select_its_outcomes() {
    for (reporting, extensions) in [
        (OutcomeReporting::None, Extensions::default()),
        (OutcomeReporting::Failures, Extensions::new(&[])),
        (OutcomeReporting::UnlessResponded, Extensions::new(&[39, 0])),
        (OutcomeReporting::All, Extensions::new(&[32, 0])),
    ] {
        assert_eq!(reporting.extensions(), extensions);
        let query = QueryMessage {
            extensions,
            ..query_message("load", b"", 0)
        };
        assert_eq!(query.outcome_reporting(), reporting);
    }
}

#[test]
fn request_is_query_with_type_128_and_stamp() {
    let bytes = b"\x80\x8c\xa4Addr\xa4\x0a\0\0\x02\xa7Filters\xc0\xa5Flags\x01\xa2ID\x4d\
        \xa5LTime\x09\xa4Name\xa4load\xa7Payload\xa2v2\xa4Port\xcd\x1f\x0a\xabRelayFactor\x00\
        \xaaSourceNode\xa2n2\xa7Timeout\xcf\0\0\0\x01\x2a\x05\xf2\x00\
        \xa1X\xaa\x25\x08\x01\xcd\x01\x2c\x03\x04\x05\x06";
    let stamp = Stamp {
        epoch: 1,
        expiry: 300,
        sender: 3,
        slot: 4,
        seq: 5,
        retry_millis: 6,
    };
    let mut record = Vec::new();
    stamp.encode(&mut record);
    let mut encoded = Vec::new();
    query_with_records(&record).encode_request(&mut encoded);
    assert_eq!(encoded, bytes);
    assert_eq!(decode_request(bytes).stamp(), Some(stamp));
}

#[test]
fn withdrawal_is_poll_with_one_more_record() {
    assert!(query_with_records(&[33, 0, 48, 0]).is_withdrawal());
    assert!(!query_with_records(&[33, 0]).is_withdrawal());
}

#[test]
fn request_of_unprivileged_client_has_empty_record_49() {
    assert!(query_with_records(&[32, 0, 49, 0]).is_unprivileged());
    assert!(!query_with_records(&[32, 0]).is_unprivileged());

    for is_unprivileged in [false, true] {
        let mut fixture = Fixture::new();
        fixture.add_member("n2", 2);
        let params = QueryParams {
            filter_nodes: vec!["n2".to_owned()],
            is_unprivileged,
            ..query_request("load")
        };
        let kind = QueryKind::GroupRequest;
        fixture.serf.send(fixture.now, kind, params).unwrap();
        let invitation = drain_message(&mut fixture, 4);
        let id = QueryMessage::decode(&invitation).unwrap().query_id();
        let refusal = Refusal {
            seq: 0,
            epoch: 42,
            epoch_age: 60_000_000,
            window: 8,
        };
        fixture.receive(|out| QueryResponseMessage::encode_refusal("n2", id, refusal, out));
        let request = drain_message(&mut fixture, 128);
        let records = decode_request(&request).extensions.as_bytes();
        let start: &[u8] = if is_unprivileged {
            b"\x20\x00\x31\x00\x25"
        } else {
            b"\x20\x00\x25"
        };
        assert!(records.starts_with(start), "{records:?}");
    }
}

#[test]
fn refusal_is_ack_with_four_integers() {
    let bytes = ack_with_records(b"\x26\x06\x01\x02\xcd\x01\x2c\x04");
    let refusal = Refusal {
        seq: 1,
        epoch: 2,
        epoch_age: 300,
        window: 4,
    };
    let mut encoded = Vec::new();
    QueryResponseMessage::encode_refusal("me", QUERY_ID, refusal, &mut encoded);
    assert_eq!(encoded, bytes);
    let reply = QueryResponseMessage::decode(&bytes).unwrap();
    assert_eq!(reply.refusal(), Some(refusal));
}

#[test]
fn invitation_is_query_with_stamp_of_zeros() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    start_request(&mut fixture);
    let invitation = drain_message(&mut fixture, 4);
    assert_contains(&invitation, b"\xa5Flags\x01");
    assert_contains(&invitation, b"\xa1X\xaa\x20\x00\x25\x06\0\0\0\0\0\0");
}

#[test]
fn receiver_refuses_invitation_and_counts_in_microseconds() {
    let mut fixture = Fixture::new();
    fixture.advance(Duration::from_millis(250));
    fixture.add_member("n2", 2);
    fixture.receive_query(&query_with_records(b"\x20\x00\x25\x06\0\0\0\0\0\0"));
    let reply = drain_message(&mut fixture, 5);
    let refusal = QueryResponseMessage::decode(&reply)
        .unwrap()
        .refusal()
        .unwrap();
    assert_eq!(refusal.seq, 0);
    assert_eq!(refusal.epoch_age, 250_000);

    let stamp = Stamp {
        epoch: refusal.epoch,
        expiry: 1_000_000,
        sender: 3,
        slot: 0,
        seq: 5,
        retry_millis: 100,
    };
    let mut records = vec![32, 0];
    stamp.encode(&mut records);
    fixture.receive_from(addr(2), |out| {
        query_with_records(&records).encode_request(out)
    });
    assert_eq!(drain_message(&mut fixture, 5), ack_with_records(b""));
    let mut timeouts = Vec::new();
    for output in fixture.drain_outputs() {
        if let Output::Event(ClusterEvent::Request(request)) = output {
            timeouts.push(request.query.deadline - fixture.now);
        }
    }
    assert_eq!(timeouts, [Duration::from_millis(750)]);
}

#[test]
fn sender_polls_with_epoch_0_and_stamps_expiry_in_microseconds() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    // This ping identifies `n2` as a serfling node.
    fixture.receive_compound(addr(2), &[test_vector("ping")]);
    start_request(&mut fixture);
    let poll = drain_message(&mut fixture, 128);
    let poll = decode_request(&poll);
    assert_eq!(poll.extensions.get(33), Some(&[][..]));
    assert_eq!(poll.ltime >> 52, 1);
    let stamp = poll.stamp().unwrap();
    assert_eq!(stamp.epoch, 0);
    // The first retransmission is due after an eighth of the timeout.
    assert_eq!(stamp.retry_millis, 125);

    let refusal = Refusal {
        seq: stamp.seq,
        epoch: 42,
        epoch_age: 60_000_000,
        window: 8,
    };
    fixture
        .receive(|out| QueryResponseMessage::encode_refusal("n2", poll.query_id(), refusal, out));
    let request = drain_message(&mut fixture, 128);
    let stamp = decode_request(&request).stamp().unwrap();
    assert_eq!(stamp.epoch, 42);
    assert_eq!(stamp.expiry, 60_999_000);
}
