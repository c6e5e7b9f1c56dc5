//! Tests of encryption key operations: executing the key queries of other nodes, collecting the
//! responses to cluster-wide operations, and the limits on both.

use super::*;
use crate::cluster::gossip::codec::message::Ping;

#[test]
fn valid_key_change_is_answered_with_the_result_of_its_write() {
    let mut fixture = encrypted_fixture(true);
    let success_and_message = |response: Option<NodeKeyResponse>| {
        response.map(|response| (response.result, response.message))
    };
    // Listing the keys causes no write.
    let response = run_key_query(&mut fixture, "list-keys", b"", 1);
    assert_eq!(success_and_message(response), Some((true, String::new())));
    assert_eq!(fixture.serf.poll_file_command(), None);
    // The response to a change is sent only once the keyring is on disk.
    assert_eq!(
        run_key_query(&mut fixture, "install-key", test_key(3).as_bytes(), 2),
        None
    );
    let Some(FileCommand::Keyring(keyring)) = fixture.serf.poll_file_command() else {
        panic!("nothing to write");
    };
    assert_eq!(keyring.keys().len(), 3);
    fixture.serf.handle_file_written(fixture.now, Ok(()));
    assert_eq!(
        success_and_message(drain_key_response(&mut fixture)),
        Some((true, String::new()))
    );
    assert_eq!(
        run_key_query(&mut fixture, "use-key", test_key(3).as_bytes(), 3),
        None
    );
    assert!(fixture.serf.poll_file_command().is_some());
    fixture
        .serf
        .handle_file_written(fixture.now, Err(std::io::Error::other("no space left")));
    // The node's primary key has changed despite the error, so the fixture needs the new key to
    // decrypt the response.
    fixture.envelope.set_keyring(keyring);
    let message = "Failed to write keyring file: no space left".to_owned();
    assert_eq!(
        success_and_message(drain_key_response(&mut fixture)),
        Some((false, message))
    );
    // If the last write failed, repeating the query writes the file again.
    assert_eq!(fixture.serf.poll_file_command(), None);
    assert_eq!(
        run_key_query(&mut fixture, "use-key", test_key(3).as_bytes(), 5),
        None
    );
    assert!(matches!(
        fixture.serf.poll_file_command(),
        Some(FileCommand::Keyring(_))
    ));
    fixture.serf.handle_file_written(fixture.now, Ok(()));
    assert_eq!(
        success_and_message(drain_key_response(&mut fixture)),
        Some((true, String::new()))
    );
    let rejected_response = run_key_query(&mut fixture, "install-key", b"short", 4);
    let message = "key size must be 16, 24 or 32 bytes".to_owned();
    assert_eq!(
        success_and_message(rejected_response),
        Some((false, message))
    );
}

#[test]
fn oversized_key_list_is_truncated_with_notice() {
    let mut fixture = Fixture::with_config(|config| {
        let mut keyring = Keyring::new(test_key(0));
        for byte in 1..60 {
            keyring.install(test_key(byte)).unwrap();
        }
        config.gossip.envelope.keyring = Some(keyring);
    });
    let response = run_key_query(&mut fixture, "list-keys", b"", 1).unwrap();
    let listed_count = response.keys.len();
    assert!(listed_count > 25 && listed_count < 40, "{listed_count}");
    assert_eq!(
        response.message,
        format!("truncated key list response, showing first {listed_count} of 60 keys")
    );
    assert_eq!(
        (response.result, response.primary_key),
        (true, test_key(0).to_base64())
    );
}

#[test]
fn key_operations_run_sequentially_and_count_responses() {
    let mut fixture = encrypted_fixture(false);
    fixture.add_member("n2", 2);
    fixture.drain_outputs();
    let install_id = fixture.start(Operation::Key(KeyOperation::Install(
        test_key(3).to_base64(),
    )));
    let list_id = fixture.start(Operation::Key(KeyOperation::List));
    assert_eq!(fixture.drain_outcome(install_id), None);
    // The peer does not respond, so the first operation times out and the second starts.
    fixture.advance(Duration::from_secs(4));
    let outputs = fixture.drain_outputs();
    let message = "no response before the timeout";
    let report = KeyReport {
        node_count: 2,
        response_count: 1,
        messages: vec![("n2".to_owned(), message.to_owned())],
        unpersisted_nodes: vec!["me".to_owned()],
        ..KeyReport::default()
    };

    let error = Some(ClusterError::KeyResponsesMissing {
        response_count: 1,
        node_count: 2,
    });
    let outcome = OperationOutcome::Keys { report, error };
    assert!(
        outputs.contains(&Output::Completed {
            operation_id: install_id,
            outcome
        }),
        "{outputs:?}"
    );
    let query = drain_last_key_query(&mut fixture);
    let mut payload = Vec::new();
    NodeKeyResponse {
        keys: vec![test_key(1).to_base64()],
        primary_key: test_key(3).to_base64(),
        result: true,
        ..NodeKeyResponse::default()
    }
    .encode(&mut payload);
    fixture.receive(reply_encoder("n2", query, &payload, 0));
    let Some(OperationOutcome::Keys {
        report,
        error: None,
    }) = fixture.drain_outcome(list_id)
    else {
        panic!("the second operation should have succeeded");
    };
    let mut expected_keys = vec![
        (test_key(1).to_base64(), 2),
        (test_key(2).to_base64(), 1),
        (test_key(3).to_base64(), 1),
    ];
    expected_keys.sort();
    assert_eq!(report.keys, Some(expected_keys));
    let mut expected_primary_keys =
        vec![(test_key(1).to_base64(), 1), (test_key(3).to_base64(), 1)];
    expected_primary_keys.sort();
    assert_eq!(report.primary_keys, expected_primary_keys);
}

/// Drains the sent queries and returns the last, which belongs to the running key operation.
fn drain_last_key_query(fixture: &mut Fixture) -> QueryId {
    *drain_sent_queries(fixture)
        .last()
        .expect("a key query was sent")
}

fn encode_key_response(keys: Vec<String>, message: String, is_success: bool) -> Vec<u8> {
    let mut payload = Vec::new();
    NodeKeyResponse {
        keys,
        message,
        result: is_success,
        ..NodeKeyResponse::default()
    }
    .encode(&mut payload);
    payload
}

#[test]
fn key_report_counts_only_members_and_is_bounded() {
    let mut fixture = encrypted_fixture(false);
    for last_octet in 2..6 {
        fixture.add_member(&format!("n{last_octet}"), last_octet);
    }
    fixture.drain_outputs();
    let operation_id = fixture.start(Operation::Key(KeyOperation::List));
    let query = drain_last_key_query(&mut fixture);
    // Responses from spoofed names are neither counted nor stored.
    for number in 0..100 {
        let name = format!("x{number}");
        fixture.receive(reply_encoder(
            &name,
            query,
            &encode_key_response(vec![], "no".repeat(400), false),
            0,
        ));
    }
    assert_eq!(fixture.drain_outcome(operation_id), None);
    // Members send, in this order: an unknown response type, invalid MessagePack, too many keys
    // with an overlong message, and a key that is longer than any base64 key.
    fixture.receive(reply_encoder("n2", query, &[9; 1000], 0));
    fixture.receive(reply_encoder("n3", query, b"\x08\xc1", 0));
    let keys: Vec<String> = (0..3000).map(|key| key.to_string()).collect();
    fixture.receive(reply_encoder(
        "n4",
        query,
        &encode_key_response(keys, "y".repeat(5_000), true),
        0,
    ));
    let keys = vec!["z".repeat(45)];
    fixture.receive(reply_encoder(
        "n5",
        query,
        &encode_key_response(keys, String::new(), true),
        0,
    ));
    let Some(OperationOutcome::Keys { report, .. }) = fixture.drain_outcome(operation_id) else {
        panic!("the operation should have completed");
    };
    assert_eq!(
        (report.node_count, report.response_count, report.error_count),
        (5, 5, 2)
    );
    let keys = report.keys.unwrap();
    // The report keeps at most 1024 keys. The longest valid key, 32 bytes, has 44 characters in
    // base64.
    assert_eq!(keys.len(), 1024);
    assert!(keys.iter().all(|(key, _)| key.len() <= 44));
    let messages: Vec<_> = report
        .messages
        .iter()
        .map(|(from, message)| (&**from, &**message))
        .collect();
    let truncated_message = "y".repeat(1024);
    assert_eq!(
        messages,
        [
            ("n2", "Invalid key query response type: 9"),
            (
                "n3",
                "Failed to decode key query response: malformed message: wrong msgpack marker Reserved"
            ),
            ("n4", &*truncated_message),
        ]
    );
}

#[test]
#[ignore = "slow"]
fn concurrent_key_changes_are_batched() {
    let mut fixture = encrypted_fixture(true);
    fixture.add_member("n2", 2);
    let mut responses = Vec::new();
    let mut write_count = 0;
    for query_id in 0..2_000u32 {
        let query_name = if query_id % 2 == 0 {
            "install-key"
        } else {
            "remove-key"
        };
        let changed_key = test_key(3 + (query_id / 2 % 7) as u8);
        responses.extend(run_key_query(
            &mut fixture,
            query_name,
            changed_key.as_bytes(),
            query_id,
        ));
        if fixture.serf.poll_file_command().is_some() {
            write_count += 1;
        }
    }
    // One write is in flight. A limited number of changes wait for the next write, and the
    // remainder get an error.
    assert_eq!(write_count, 1);
    let rejected = responses.iter().filter(|response| !response.result);
    let rejected = rejected.filter(|response| response.message.contains("too many disk writes"));
    assert!(rejected.count() > 500);
    fixture.serf.handle_file_written(fixture.now, Ok(()));
    assert!(matches!(
        fixture.serf.poll_file_command(),
        Some(FileCommand::Keyring(_))
    ));
    fixture.drain_sent_messages();
    fixture.serf.handle_file_written(fixture.now, Ok(()));
    let sent = fixture.drain_sent_messages();
    let replies = sent
        .iter()
        .filter_map(|(_, message)| QueryResponseMessage::decode(message).ok());
    let successes = replies.filter(|reply| NodeKeyResponse::decode(reply.payload).unwrap().result);
    // The second write completes all 128 changes that were allowed to wait.
    assert_eq!(successes.count(), 128);
    assert_eq!(fixture.serf.poll_file_command(), None);
}

#[test]
fn key_change_requires_confirmed_challenge() {
    const KEY_QUERY_ID: u32 = 7;
    let challenge_response = |key_query_id| {
        let challenge_payload = NonceChallengePayload {
            key_query_id,
            ..NonceChallengePayload::default()
        };
        let mut response = Vec::new();
        challenge_payload.encode(&mut response);
        Some(response)
    };
    // To rule out a replay, the node sends a nonce challenge to the requester before it changes a
    // key. A serfling requester responds with the ID of its running query, and a Serf agent with an
    // empty payload.
    let serf_extensions = Extensions::default();
    let serfling_extensions = Extensions::EMPTY;
    for (extensions, response, is_applied) in [
        (
            serfling_extensions,
            challenge_response(Some(KEY_QUERY_ID)),
            true,
        ),
        // The requester is running a different operation, or none.
        (
            serfling_extensions,
            challenge_response(Some(KEY_QUERY_ID + 1)),
            false,
        ),
        (serfling_extensions, challenge_response(None), false),
        (serf_extensions, challenge_response(None), false),
        // An empty response comes from a Serf agent, so it confirms only a query without
        // extensions.
        (serfling_extensions, Some(Vec::new()), false),
        (serf_extensions, Some(Vec::new()), true),
        (serf_extensions, None, false),
    ] {
        let mut fixture = encrypted_fixture(false);
        let mut payload = Vec::new();
        let removed_key = test_key(2);
        let request = NodeKeyRequest {
            key: removed_key.as_bytes(),
        };
        request.encode(&mut payload);
        let pending_before = fixture.serf.gauges().pending_items;
        let query = QueryMessage {
            id: KEY_QUERY_ID,
            extensions,
            ..query_message("_serf_remove-key", &payload, 0)
        };
        fixture.receive_query(&query);
        let key_count = |fixture: &Fixture| fixture.serf.gossip().keyring().unwrap().keys().len();
        // A challenge without a response is retried a limited number of times.
        while !drain_opened_streams(&mut fixture).is_empty() {
            assert_eq!(key_count(&fixture), 2);
            fixture
                .serf
                .handle_nonce_challenge_result(Some(KEY_QUERY_ID), response.as_deref());
            fixture.serf.process_pending();
            if response.is_none() {
                // The retry waits, for at most a quarter of the query's timeout.
                assert_eq!(drain_opened_streams(&mut fixture), []);
                fixture.advance(Duration::from_nanos(query.timeout) / 4);
            }
        }
        assert_eq!(
            key_count(&fixture) == 1,
            is_applied,
            "{extensions:?} {response:?}"
        );
        assert_eq!(fixture.serf.gauges().pending_items, pending_before);
    }
}

/// Drains the result of a key operation that must have completed.
fn drain_key_result(
    fixture: &mut Fixture,
    operation_id: OperationId,
) -> (KeyReport, Option<ClusterError>) {
    match fixture.drain_outcome(operation_id) {
        Some(OperationOutcome::Keys { report, error }) => (report, error),
        outcome => panic!("unexpected outcome: {outcome:?}"),
    }
}

fn start_install(fixture: &mut Fixture) -> OperationId {
    fixture.start(Operation::Key(KeyOperation::Install(
        test_key(3).to_base64(),
    )))
}

#[test]
fn missing_response_of_serfling_node_is_blamed_on_tcp_only_if_no_connection_arrives() {
    for has_connection in [false, true] {
        let mut fixture = encrypted_fixture(false);
        fixture.add_member("n2", 2);
        // The extension key marks the sender as a serfling node.
        let ping = Ping {
            node: "me".into(),
            source_node: "n2".into(),
            extensions: Extensions::EMPTY,
            ..Ping::default()
        };
        fixture.receive_gossip_from(addr(2), &GossipMessage::Ping(ping));

        let operation_id = start_install(&mut fixture);
        if has_connection {
            let accepted = NetworkEvent::Accepted {
                stream: StreamId::inbound(1000),
                from: addr(2),
            };
            fixture.serf.handle_network(fixture.now, accepted);
        }
        fixture.advance(Duration::from_secs(4));
        let (report, _) = drain_key_result(&mut fixture, operation_id);
        let (_, message) = &report.messages[0];
        assert_eq!(message.contains("TCP"), !has_connection, "{message}");
    }
}

/// Creates a node that has a key and the peer `n2`, but still accepts plaintext.
fn partly_encrypted_fixture(encrypts: bool) -> Fixture {
    let mut fixture = Fixture::with_config(|config| {
        config.gossip.envelope.keyring = Some(Keyring::new(test_key(1)));
        config.gossip.envelope.verify_incoming = false;
        config.gossip.envelope.verify_outgoing = encrypts;
    });
    fixture.add_member("n2", 2);
    fixture.mark_verified("n2");
    fixture
}

#[test]
fn partly_encrypted_node_rejects_key_operations_with_advice() {
    for encrypts in [false, true] {
        let mut fixture = partly_encrypted_fixture(encrypts);
        for (id, name) in [
            (1, "list-keys"),
            (2, "install-key"),
            (3, "use-key"),
            (4, "remove-key"),
        ] {
            let response = run_key_query(&mut fixture, name, test_key(3).as_bytes(), id).unwrap();
            assert!(!response.result && response.keys.is_empty(), "{name}");
            assert!(response.message.contains("step 3"), "{name}");
        }
        let operation_id = start_install(&mut fixture);
        let (_, error) = drain_key_result(&mut fixture, operation_id);
        assert!(error.unwrap().to_string().contains("step 3"));
        fixture.advance(Duration::from_secs(1));
        assert_eq!(drain_sent_queries(&mut fixture), []);
    }
}

#[test]
fn only_fully_encrypted_node_relays_key_responses() {
    let key_response = encode_key_response(vec![test_key(1).to_base64()], String::new(), true);
    for (mut fixture, payload, expected_count) in [
        (encrypted_fixture(false), &key_response[..], 1),
        (partly_encrypted_fixture(false), &key_response, 0),
        (partly_encrypted_fixture(true), &key_response, 0),
        // An application's response in Protocol Buffers, which starts like a key response.
        (partly_encrypted_fixture(false), b"\x08\x80\x01", 1),
    ] {
        fixture.add_member("n2", 2);
        fixture.drain_sent_messages();
        let mut message = Vec::new();
        reply_encoder("n3", QueryId { ltime: 1, id: 1 }, payload, 0)(&mut message);
        let relay = RelayMessage {
            to: addr(2),
            to_name: "n2".into(),
            message: &message,
        };
        fixture.receive(|out| relay.encode(out));
        assert_eq!(fixture.drain_sent_messages().len(), expected_count);
    }
}

#[test]
fn node_without_keyring_omits_key_from_its_query() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    start_install(&mut fixture);
    fixture.advance(Duration::ZERO);
    let (_, message) = fixture.drain_sent_messages().pop().unwrap();
    let query = QueryMessage::decode(&message).unwrap();
    assert_eq!(NodeKeyRequest::decode(query.payload).unwrap().key, b"");
}

fn receive_success(fixture: &mut Fixture, from: &str, query: QueryId) {
    let payload = encode_key_response(Vec::new(), String::new(), true);
    fixture.receive(reply_encoder(from, query, &payload, 0));
}

#[test]
fn new_member_does_not_stand_in_for_silent_member() {
    let mut fixture = encrypted_fixture(false);
    fixture.add_member("n2", 2);
    let operation_id = start_install(&mut fixture);
    let query = drain_last_key_query(&mut fixture);
    fixture.add_member("n3", 3);
    receive_success(&mut fixture, "n3", query);
    fixture.receive_dead("n2");
    fixture.advance(Duration::from_secs(4));
    let (report, error) = drain_key_result(&mut fixture, operation_id);
    let expected_error = ClusterError::KeyResponsesMissing {
        response_count: 2,
        node_count: 3,
    };
    assert_eq!(error, Some(expected_error));
    assert!(matches!(&report.messages[..], [(name, _)] if name == "n2"));
}

#[test]
fn key_change_awaits_leaving_member_even_if_queries_complete_early() {
    let mut fixture = Fixture::with_config(|config| {
        config.gossip.envelope.keyring = Some(Keyring::new(test_key(1)));
        config.complete_queries_early = true;
    });
    fixture.add_member("n2", 2);
    fixture.receive_leave("n2", 5, false);
    let operation_id = start_install(&mut fixture);
    let query = drain_last_key_query(&mut fixture);
    receive_success(&mut fixture, "n2", query);
    let (report, error) = drain_key_result(&mut fixture, operation_id);
    assert_eq!((report.response_count, error), (2, None));
}

fn assert_lists_keys_but_rejects_changes(fixture: &mut Fixture) {
    let operation_id = start_install(fixture);
    let (_, error) = drain_key_result(fixture, operation_id);
    assert!(error.unwrap().to_string().contains("has not joined"));
    assert_eq!(fixture.serf.gossip().keyring().unwrap().keys().len(), 1);

    let operation_id = fixture.start(Operation::Key(KeyOperation::List));
    for query in drain_sent_queries(fixture) {
        receive_success(fixture, "n2", query);
    }
    assert_eq!(drain_key_result(fixture, operation_id).1, None);
}

#[test]
fn node_that_has_not_reached_its_seeds_rejects_key_changes() {
    let mut fixture = Fixture::isolated(|config| {
        config.gossip.envelope.keyring = Some(Keyring::new(test_key(1)));
        config.gossip.seeds = vec![addr(9).to_string().into()];
    });
    assert_lists_keys_but_rejects_changes(&mut fixture);
}

#[test]
fn restarted_node_rejects_key_changes_while_it_looks_for_members() {
    let contents = b"alive: me 10.0.0.1:7946\nalive: n2 10.0.0.2:7946\nalive: n3 10.0.0.3:7946\n";
    let snapshot = Snapshot::new(Instant::now(), contents, RejoinPolicy::Rejoin);
    let mut fixture = Fixture::isolated(|config| {
        config.gossip.envelope.keyring = Some(Keyring::new(test_key(1)));
        config.snapshot = Some(snapshot);
    });
    fixture.add_member("n2", 2);
    fixture.receive_encoded_state(true, &empty_state());
    assert!(fixture.serf.is_ready());
    assert_lists_keys_but_rejects_changes(&mut fixture);

    fixture.add_member("n3", 3);
    start_install(&mut fixture);
    assert_eq!(fixture.serf.gossip().keyring().unwrap().keys().len(), 2);
}

#[test]
fn repeated_key_change_waits_for_the_disk() {
    let mut fixture = encrypted_fixture(true);
    for query_id in 1..=2 {
        let response = run_key_query(
            &mut fixture,
            "install-key",
            test_key(3).as_bytes(),
            query_id,
        );
        assert_eq!(response, None);
        // The first write never completes.
        fixture.serf.poll_file_command();
    }
}

/// Expects a write of the keyring with the newly installed key, and reports `result` for it.
fn complete_keyring_write(fixture: &mut Fixture, result: std::io::Result<()>) {
    let command = fixture.serf.poll_file_command();
    assert!(matches!(command, Some(FileCommand::Keyring(keyring)) if keyring.keys().len() == 3));
    fixture.serf.handle_file_written(fixture.now, result);
    assert_eq!(fixture.serf.poll_file_command(), None);
}

#[test]
fn failed_keyring_write_is_retried_periodically_and_at_exit() {
    let disk_full = || Err(std::io::ErrorKind::StorageFull.into());
    let mut fixture = encrypted_fixture(true);
    start_install(&mut fixture);
    complete_keyring_write(&mut fixture, disk_full());
    for _ in 0..2 {
        fixture.advance(Duration::from_secs(31));
        complete_keyring_write(&mut fixture, disk_full());
    }
    assert_eq!(fixture.serf.current_problems(fixture.now).len(), 1);

    fixture.serf.queue_final_snapshot(fixture.now);
    complete_keyring_write(&mut fixture, Ok(()));
    assert!(fixture.serf.current_problems(fixture.now).is_empty());
    fixture.advance(Duration::from_secs(60));
    assert_eq!(fixture.serf.poll_file_command(), None);
}
