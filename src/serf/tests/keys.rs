//! Tests of key operations, on this node and in the whole cluster, and of their limits.

use super::*;

#[test]
fn key_queries_change_the_ring_and_write_it_only_on_change() {
    let mut scene = encrypted(true);
    let done =
        |answer: Option<NodeKeyResponse>| answer.map(|answer| (answer.result, answer.message));
    // A key that is already installed causes no write.
    let known = key_answer(&mut scene, "install-key", key(2).as_bytes(), 1);
    assert_eq!(done(known), Some((true, String::new())));
    assert_eq!(scene.serf.poll_file(), None);
    // A change is answered once it is on disk.
    assert_eq!(
        key_answer(&mut scene, "install-key", key(3).as_bytes(), 2),
        None
    );
    let Some(FileCommand::Keyring(ring)) = scene.serf.poll_file() else {
        panic!("nothing to write");
    };
    assert_eq!(ring.keys().len(), 3);
    scene.serf.file_written(scene.now, Ok(()));
    assert_eq!(done(said(&mut scene)), Some((true, String::new())));
    assert_eq!(
        key_answer(&mut scene, "use-key", key(3).as_bytes(), 3),
        None
    );
    assert!(scene.serf.poll_file().is_some());
    scene
        .serf
        .file_written(scene.now, Err(std::io::Error::other("no space left")));
    scene.envelope.set_keyring(ring);
    let text = "Failed to write keyring file: no space left".to_owned();
    assert_eq!(done(said(&mut scene)), Some((false, text)));
    // If the last write failed, repeating the query writes the file again.
    assert_eq!(scene.serf.poll_file(), None);
    assert_eq!(
        key_answer(&mut scene, "use-key", key(3).as_bytes(), 5),
        None
    );
    assert!(matches!(
        scene.serf.poll_file(),
        Some(FileCommand::Keyring(_))
    ));
    scene.serf.file_written(scene.now, Ok(()));
    assert_eq!(done(said(&mut scene)), Some((true, String::new())));
    let known = key_answer(&mut scene, "use-key", key(3).as_bytes(), 6);
    assert_eq!(done(known), Some((true, String::new())));
    let refused = key_answer(&mut scene, "install-key", b"short", 4);
    let text = "key size must be 16, 24 or 32 bytes".to_owned();
    assert_eq!(done(refused), Some((false, text)));
}

#[test]
fn oversized_key_list_is_truncated_with_notice() {
    let mut scene = Scene::with(|config| {
        let mut ring = Keyring::new(key(0));
        for byte in 1..60 {
            ring.install(key(byte)).unwrap();
        }
        config.gossip.envelope.keyring = Some(ring);
    });
    let answer = key_answer(&mut scene, "list-keys", b"", 1).unwrap();
    let shown = answer.keys.len();
    assert!(shown > 25 && shown < 40, "{shown}");
    assert_eq!(
        answer.message,
        format!("truncated key list response, showing first {shown} of 60 keys")
    );
    assert_eq!(
        (answer.result, answer.primary_key),
        (true, key(0).to_base64())
    );
}

#[test]
fn key_operations_run_sequentially_and_count_responses() {
    let mut scene = encrypted(false);
    scene.meet("n2", 2);
    scene.outputs();
    let first = scene.start(Operation::Key(KeyOperation::Install(key(3).to_base64())));
    let second = scene.start(Operation::Key(KeyOperation::List));
    assert_eq!(scene.outcome(first), None);
    // The other node does not answer: the first operation times out, and the second begins.
    scene.wait(Duration::from_secs(4));
    let outputs = scene.outputs();
    let report = KeyReport {
        nodes: 2,
        responses: 1,
        messages: vec![("n2".to_owned(), "no response before the timeout".to_owned())],
        not_persisted: vec!["me".to_owned()],
        ..KeyReport::default()
    };
    let (responses, nodes) = (1, 2);
    let error = Some(ClusterError::KeyUnanswered { responses, nodes });
    let outcome = Outcome::Keys { report, error };
    assert!(
        outputs.contains(&Output::Completed {
            operation_id: first,
            outcome
        }),
        "{outputs:?}"
    );
    let query = current(&mut scene);
    let mut payload = Vec::new();
    NodeKeyResponse {
        keys: vec![key(1).to_base64()],
        primary_key: key(3).to_base64(),
        result: true,
        ..NodeKeyResponse::default()
    }
    .encode(&mut payload);
    scene.hear(answer("n2", query, &payload, 0));
    let Some(Outcome::Keys {
        report,
        error: None,
    }) = scene.outcome(second)
    else {
        panic!("the second has not ended well");
    };
    let mut keys = vec![
        (key(1).to_base64(), 2),
        (key(2).to_base64(), 1),
        (key(3).to_base64(), 1),
    ];
    keys.sort();
    assert_eq!(report.keys, Some(keys));
    let mut primary = vec![(key(1).to_base64(), 1), (key(3).to_base64(), 1)];
    primary.sort();
    assert_eq!(report.primary_keys, primary);
}

/// The query of the current key operation.
fn current(scene: &mut Scene) -> QueryId {
    *asked(scene).last().expect("it is asked")
}

fn report(keys: Vec<String>, message: String, result: bool) -> Vec<u8> {
    let mut payload = Vec::new();
    NodeKeyResponse {
        keys,
        message,
        result,
        ..NodeKeyResponse::default()
    }
    .encode(&mut payload);
    payload
}

#[test]
fn key_report_counts_only_members_and_is_bounded() {
    let mut scene = encrypted(false);
    for last in 2..6 {
        scene.meet(&format!("n{last}"), last);
    }
    scene.outputs();
    let operation_id = scene.start(Operation::Key(KeyOperation::List));
    let query = current(&mut scene);
    // Responses from spoofed names are neither counted nor stored.
    for number in 0..100 {
        let name = format!("x{number}");
        scene.hear(answer(
            &name,
            query,
            &report(vec![], "no".repeat(400), false),
            0,
        ));
    }
    assert_eq!(scene.outcome(operation_id), None);
    // Two malformed responses, an oversized response, and an overlong key.
    scene.hear(answer("n2", query, &[9; 1000], 0));
    scene.hear(answer("n3", query, b"\x08\xc1", 0));
    let keys: Vec<String> = (0..3000).map(|key| key.to_string()).collect();
    scene.hear(answer(
        "n4",
        query,
        &report(keys, "y".repeat(5_000), true),
        0,
    ));
    let keys = vec!["z".repeat(45)];
    scene.hear(answer("n5", query, &report(keys, String::new(), true), 0));
    let Some(Outcome::Keys { report, .. }) = scene.outcome(operation_id) else {
        panic!("it has not ended");
    };
    assert_eq!((report.nodes, report.responses, report.errors), (5, 5, 2));
    let keys = report.keys.unwrap();
    assert_eq!(keys.len(), 1024);
    assert!(keys.iter().all(|(key, _)| key.len() <= 44));
    let said: Vec<_> = report
        .messages
        .iter()
        .map(|(from, text)| (&**from, &**text))
        .collect();
    let long = "y".repeat(1024);
    assert_eq!(
        said,
        [
            ("n2", "Invalid key query response type: 9"),
            (
                "n3",
                "Failed to decode key query response: malformed message: wrong msgpack marker Reserved"
            ),
            ("n4", &*long),
        ]
    );
}

#[test]
#[ignore = "slow"]
fn concurrent_key_changes_are_batched() {
    let mut scene = encrypted(true);
    scene.meet("n2", 2);
    let mut answers = Vec::new();
    let mut writes = 0;
    for number in 0..2_000u32 {
        let install = if number % 2 == 0 {
            "install-key"
        } else {
            "remove-key"
        };
        let new = key(3 + (number / 2 % 7) as u8);
        answers.extend(key_answer(&mut scene, install, new.as_bytes(), number));
        writes += usize::from(scene.serf.poll_file().is_some());
    }
    // One write is in progress; a limited number of changes wait for the next, and the rest get an error.
    assert_eq!(writes, 1);
    let refused = answers.iter().filter(|answer| !answer.result);
    let refused = refused.filter(|answer| answer.message.contains("too many disk writes"));
    assert!(refused.count() > 500);
    scene.serf.file_written(scene.now, Ok(()));
    assert!(matches!(
        scene.serf.poll_file(),
        Some(FileCommand::Keyring(_))
    ));
    scene.sent();
    scene.serf.file_written(scene.now, Ok(()));
    let done = scene.sent();
    let done = done
        .iter()
        .filter_map(|(_, message)| QueryResponseMessage::decode(message).ok());
    let done = done.filter(|done| NodeKeyResponse::decode(done.payload).unwrap().result);
    assert_eq!(done.count(), 128);
    assert_eq!(scene.serf.poll_file(), None);
}

#[test]
fn key_change_requires_confirmed_challenge() {
    let says = |key_query| {
        let presence = Presence {
            key_query,
            ..Presence::default()
        };
        let mut said = Vec::new();
        presence.encode(&mut said);
        Some(said)
    };
    let (serfs, ours) = (Extensions::default(), Extensions::EMPTY);
    for (extensions, said, counts) in [
        (ours, says(Some(7)), true),
        // The requester is running a different operation, or none.
        (ours, says(Some(8)), false),
        (ours, says(None), false),
        (serfs, says(None), false),
        // Serf agents do not report their running operation.
        (ours, Some(Vec::new()), false),
        (serfs, Some(Vec::new()), true),
        (serfs, None, false),
    ] {
        let mut scene = encrypted(false);
        let mut payload = Vec::new();
        let removed = key(2);
        let request = NodeKeyRequest {
            key: removed.as_bytes(),
        };
        request.encode(&mut payload);
        let held = scene.serf.gauges().held;
        let query = QueryMessage {
            id: 7,
            extensions,
            ..query("_serf_remove-key", &payload, 0)
        };
        scene.hear_query(&query);
        let keys = |scene: &Scene| scene.serf.gossip().keyring().unwrap().keys().len();
        // An unanswered challenge is retried a limited number of times.
        while !dialled(&mut scene).is_empty() {
            assert_eq!(keys(&scene), 2);
            scene.serf.handle_proved(Some(7), said.as_deref());
            scene.serf.settle();
        }
        assert_eq!(keys(&scene) == 1, counts, "{extensions:?} {said:?}");
        assert_eq!(scene.serf.gauges().held, held);
    }
}
