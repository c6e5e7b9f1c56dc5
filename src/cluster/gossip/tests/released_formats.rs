//! Frozen bytes of what serfling adds to memberlist's messages, and of the keyring file. The
//! digests and fingerprints were computed from the specification, without this code.
//!
//! Released nodes depend on these bytes, so never change them to make a test pass. See "Changing a
//! format" in `docs/contributing/protocol.md`.

use super::stream_helpers::{
    accept_stream, alive_node, decode_stream, receive_bytes, sealed_push_pull, written_bytes,
};
use super::*;
use crate::cluster::gossip::anti_entropy::digest::StateDigest;
use crate::cluster::gossip::codec::extension::{ExtensionType, Extensions, test_vector};
use crate::cluster::gossip::codec::message::UpdateExtensions;
use crate::cluster::gossip::codec::stream::{
    StreamMessage, StreamRole, encode_batch, encode_sync_message, frame_batch,
};
use crate::cluster::gossip::diagnostics::observations::{Observation, TcpOutcome};

#[test]
fn ping_and_ack_match_vectors() {
    let mut fixture = Fixture::with_unprobed_peers(1);
    // The `ack` vector assumes a member clock of 3 and an event clock of 5, which Serf packs into
    // this hash.
    fixture.gossip.set_delegate_hash(0x0003_0005);
    let source = Ping {
        source_node: "n2".into(),
        extensions: Extensions::EMPTY,
        ..Ping::default()
    };
    assert_eq!(ping("me", source).to_bytes(), test_vector("ping"));
    fixture.handle_packet_from(addr(2), &test_vector("ping"));
    assert_eq!(fixture.drain_messages()[0].1, test_vector("ack"));
}

#[test]
fn version_is_that_of_the_latest_ping() {
    let mut fixture = Fixture::with_unprobed_peers(1);
    fixture.handle_packet_from(addr(2), &test_vector("version-ping"));
    let release = fixture.gossip.members().release("n2");
    assert_eq!(release.unwrap().to_string(), "1.2.3");
    let (_, bytes) = &fixture.drain_messages()[0];
    let Ok(GossipMessage::Ack(ack)) = GossipMessage::decode(bytes) else {
        panic!("expected an ack");
    };
    let local_version = ack.extensions.version().unwrap().to_string();
    assert!(env!("CARGO_PKG_VERSION").starts_with(&local_version));

    // The member has gone back to a build that names no version.
    fixture.handle_packet_from(addr(2), &test_vector("ping"));
    assert_eq!(fixture.gossip.members().release("n2"), None);
}

/// The `future-ack` vector is the `ack` vector as a later protocol version might extend it.
#[test]
fn unknown_records_and_trailing_bytes_are_skipped() {
    let [current_digest, future_digest] = ["ack", "future-ack"].map(|name| {
        let bytes = test_vector(name);
        let Ok(GossipMessage::Ack(ack)) = GossipMessage::decode(&bytes) else {
            panic!("expected an ack");
        };
        StateDigest::decode(ack.extensions).unwrap()
    });
    assert_eq!(current_digest, future_digest);
}

#[test]
fn suspect_message_with_tcp_outcome_matches_vector() {
    let message = GossipMessage::Update(MembershipUpdate {
        extensions: UpdateExtensions {
            tcp_outcome: TcpOutcome::Refused,
            is_serfling: false,
        },
        ..MembershipUpdate::suspect("n2", 1, "me")
    });
    let bytes = test_vector("suspect");
    assert_eq!(message.to_bytes(), bytes);
    assert_eq!(GossipMessage::decode(&bytes).unwrap(), message);
}

/// Before a freshly started node serves its first push/pull, it pulls the peer's state without
/// pushing its own.
#[test]
fn first_contact_request_matches_vector() {
    let mut fixture =
        Fixture::before_first_contact(|config| config.envelope.compress = false, rng());
    let inbound_stream = accept_stream(&mut fixture, 0);
    let request = sealed_push_pull(
        &fixture,
        StreamRole::Initiator,
        true,
        &[alive_node("n50", 50)],
    );
    receive_bytes(&mut fixture, inbound_stream, &request);
    let pull_stream = StreamId::outbound(0);
    fixture.handle_network(NetworkEvent::Connected {
        stream: pull_stream,
    });
    assert_eq!(
        written_bytes(&fixture.drain_commands(), pull_stream),
        test_vector("pull")
    );
}

#[test]
fn record_types_keep_their_numbers() {
    /// The `match` stops compiling when a new type is missing from the list.
    macro_rules! assert_numbers {
        ($($variant:ident = $number:literal,)*) => {
            for record_type in [$(ExtensionType::$variant,)*] {
                let number = match record_type {
                    $(ExtensionType::$variant => $number,)*
                };
                assert_eq!(u8::from(record_type), number, "{record_type:?}");
            }
        };
    }
    assert_numbers! {
        StateDigest = 1,
        TcpOutcome = 2,
        NewJoin = 3,
        KeyringPersisted = 4,
        DiagnosticsRequest = 5,
        SerflingMark = 6,
        DeparturesHash = 7,
        IncompleteList = 8,
        Version = 9,
        PruneAge = 10,
        EventId = 16,
        Sender = 17,
        MinLamportTimes = 18,
        KeyOperation = 19,
        RecentCursor = 20,
        CursorDigest = 21,
        SyncRequest = 22,
        EventsRequest = 23,
        EventIdsStripped = 24,
        RecentQuery = 25,
        OutcomeRequest = 32,
        Poll = 33,
        Outcome = 34,
        ExitCode = 35,
        OutcomeReason = 36,
        Stamp = 37,
        Refusal = 38,
        ResultRequest = 39,
        DirectOnly = 40,
        Withdrawal = 48,
        Unprivileged = 49,
    }
}

#[test]
fn tcp_outcomes_keep_their_letters() {
    use TcpOutcome::*;
    for outcome in [
        NotAttempted,
        Acked,
        Refused,
        ConnectFailed,
        NoResponse,
        Closed,
        KeyMismatch,
        Rejected,
    ] {
        let letter = match outcome {
            NotAttempted => b'n',
            Acked => b'a',
            Refused => b'r',
            ConnectFailed => b'c',
            NoResponse => b'm',
            Closed => b'e',
            KeyMismatch => b'k',
            Rejected => b'x',
        };
        assert_eq!(TcpOutcome::from_code(letter), outcome);
        if outcome != NotAttempted {
            assert_eq!(outcome.code(), Some(letter));
        }

        // A diagnostics report has the same letter as a string.
        let string = [0xa1, letter];
        assert_eq!(rmp_serde::to_vec(&outcome).unwrap(), string);
        assert_eq!(rmp_serde::from_slice(&string).ok(), Some(outcome));
    }
}

/// A diagnostics report carries this observation unchanged.
#[test]
fn stall_is_recorded_in_milliseconds() {
    let mut fixture = Fixture::with_peers(1);
    let deadline = fixture.gossip.next_deadline().unwrap();
    fixture
        .gossip
        .handle_timeout(deadline + Duration::from_secs(2));
    let entry = fixture.gossip.observations().entries("me").last().unwrap();
    assert_eq!(entry.observation, Observation::Stalled(2000));
}

#[test]
fn alive_message_and_push_pull_node_end_with_serfling_mark() {
    let mark = b"\xa1X\xa2\x06\x00";
    let mut update = alive("n2", 2, 1);
    update.extensions.is_serfling = true;

    let mut node = Vec::new();
    update.encode_push_pull_node(&mut node);
    assert!(node.ends_with(mark), "{node:x?}");
    assert_eq!(
        MembershipUpdate::decode_push_pull_node(&node).unwrap(),
        update
    );

    let message = GossipMessage::Update(update);
    let bytes = message.to_bytes();
    assert!(bytes.ends_with(mark), "{bytes:x?}");
    assert_eq!(GossipMessage::decode(&bytes).unwrap(), message);
}

fn add_departed(fixture: &mut Fixture, host: u8, status: DownStatus, ltime: u64) {
    let member = Member::alive(format!("n{host}"), (addr(100 + host).ip(), GOSSIP_PORT));
    let info = NodeInfo::of(&member).clone();
    let down = DownState {
        status,
        ltime,
        age: Duration::ZERO,
    };
    fixture.gossip.merge_departed(fixture.now, info, down, true);
}

#[test]
fn member_hash_covers_suspect_ipv6_and_departed_members() {
    let mut fixture = Fixture::with_unprobed_peers(0);
    let peer: SocketAddr = "[fd00::2]:7946".parse().unwrap();
    fixture.receive(&GossipMessage::Update(MembershipUpdate {
        addr: Some(peer.ip()),
        meta: b"tags",
        ..alive("n2", 2, 258)
    }));
    fixture.gossip.validate_addr(peer);
    fixture.receive(&suspect("n2", 258));
    add_departed(&mut fixture, 3, DownStatus::Failed, 1);
    fixture.gossip.set_delegate_hash(0x0102_0304);
    fixture.drain_messages();

    fixture.handle_packet_from(peer, &test_vector("ping"));
    let mut digests = Vec::new();
    for (_, message) in fixture.drain_messages() {
        if let Ok(GossipMessage::Ack(ack)) = GossipMessage::decode(&message) {
            digests.extend(StateDigest::decode(ack.extensions));
        }
    }
    let expected = StateDigest {
        member_count: 2,
        members_hash: 0x4672_199f,
        delegate_hash: 0x0102_0304,
    };
    assert_eq!(digests, [expected]);
}

#[test]
fn departures_hash_covers_32_highest_by_lamport_time_and_hash() {
    let mut fixture = Fixture::new();
    // Five members share each Lamport time, so the hash selects two of `n5` to `n9`.
    for host in 0..40 {
        add_departed(
            &mut fixture,
            host,
            DownStatus::Left,
            1 + u64::from(host) / 5,
        );
    }
    assert_eq!(fixture.gossip.members().departures_hash(), 0xa634_697e);
}

#[test]
fn sync_has_header_of_user_message() {
    assert_eq!(encode_sync_message(b"ab"), b"\x80\x81\xaaUserMsgLen\x02ab");
}

#[test]
fn later_batch_has_length_prefix_nonce_and_echo() {
    let frame =
        b"\0\0\0\x1d\x81\x81\xaaUserMsgLen\x0f\x01\x02\x03\x04\x05\x06\x07\x08\0\x01a\0\x02bc";
    let encoded = encode_batch(0x0102_0304, 0x0506_0708, &["a", "bc"]);
    assert_eq!(frame_batch(&encoded), frame);

    let mut reader = codec::stream::FrameReader::default();
    reader.push(frame).unwrap();
    let batch = reader
        .next_batch(&Fixture::new().envelope)
        .unwrap()
        .unwrap();
    assert_eq!(batch.nonce, 0x0102_0304);
    assert_eq!(batch.echo, 0x0506_0708);
    assert_eq!(Vec::from_iter(batch.messages.iter()), [&b"a"[..], b"bc"]);
}

#[test]
fn batch_ack_has_next_echo_and_window() {
    let mut fixture = Fixture::with_config(|config| config.envelope.compress = false);
    fixture
        .gossip
        .set_receive_window(ReceiveWindow::new(0x0001_1234, "a test"));
    let stream = accept_stream(&mut fixture, 0);
    receive_bytes(
        &mut fixture,
        stream,
        b"\x81\x81\xaaUserMsgLen\x08\0\0\0\x07\0\0\0\0",
    );
    let ack = written_bytes(&fixture.drain_commands(), stream);
    let from_payload = ack.strip_prefix(b"\x02\x82\xa7Payload\xa8").unwrap();
    assert_eq!(&from_payload[4..], b"\0\x01\x12\x34\xa5SeqNo\x07");

    let echo = &from_payload[..4];
    let frame = [b"\0\0\0\x16\x81\x81\xaaUserMsgLen\x08\0\0\0\x09", echo].concat();
    receive_bytes(&mut fixture, stream, &frame);
    let ack = written_bytes(&fixture.drain_commands(), stream);
    let ack = decode_stream(&fixture, StreamRole::Acceptor, &ack);
    assert!(matches!(ack, StreamMessage::Ack { seq: 9, .. }), "{ack:?}");
}

/// A receiver closes the connection of a sender that assumes higher limits.
#[test]
fn batch_limits_keep_their_values() {
    assert_eq!(codec::stream::WINDOW_BYTES_MAX, 512 * 1024);
    assert_eq!(codec::packet::COMPOUND_MESSAGES_MAX, 255);
    assert_eq!(codec::packet::PACKET_BYTES_MAX, 65_507);
}

#[test]
fn receive_window_counts_64_extra_bytes_per_message() {
    assert_eq!(flow_control::ENTRY_OVERHEAD_BYTES, 64);
}

#[test]
fn rotated_keyring_file_has_fingerprints_of_retired_keys() {
    let file = concat!(
        r#"{"begun_with": "O01L3JM/wzzijxhmN9IGcQ==", "removed": ["mZHP3i1jdnkEAKi+Ua8AOw==", "#,
        r#""GXaJ9o/afQKzMf3ZU9VV/A==", "O01L3JM/wzzijxhmN9IGcQ=="], "keys": ["#,
        "\n  \"BQUFBQUFBQUFBQUFBQUFBQ==\",\n  \"BAQEBAQEBAQEBAQEBAQEBA==\"\n]}",
    );
    let key = |bytes: &[u8]| EncryptionKey::new(bytes).unwrap();
    let retired_keys = [&[2; 24][..], &[3; 32], &[1; 16]];

    let mut keyring = Keyring::from_configured_key(key(&[1; 16]));
    for bytes in [&[2; 24][..], &[3; 32], &[4; 16], &[5; 16]] {
        keyring.install(key(bytes)).unwrap();
    }
    keyring.make_primary(&[5; 16]).unwrap();
    for bytes in retired_keys {
        keyring.remove(bytes).unwrap();
    }
    assert_eq!(keyring.to_json(), file);
    assert_eq!(Keyring::from_json(file).unwrap(), keyring);

    for configured in retired_keys {
        let resumed = keyring.clone().reconcile(key(configured)).unwrap();
        assert_eq!(resumed.keys(), [key(&[5; 16]), key(&[4; 16])]);
    }
}
