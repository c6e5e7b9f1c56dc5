//! Tests of incoming queries, and of the completion of outgoing queries.

use super::*;

#[test]
fn remote_query_is_delivered_acked_and_answered() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.outputs();
    scene.sent();
    scene.hear_query(&query("load", b"?", FLAG_ACK));
    let outputs = scene.outputs();
    let [Output::Event(Event::Query(QueryEvent { id, name, .. }))] = &outputs[..] else {
        panic!("{outputs:?}");
    };
    assert_eq!((id.ltime, id.id, &**name), (9, 77, "load"));
    let id = *id;
    let mut ack = Vec::new();
    answer("me", id, b"", FLAG_ACK)(&mut ack);
    assert!(scene.sent().contains(&(addr(2), ack)));
    let now = scene.now;
    assert_eq!(scene.serf.respond(now, id, b"0.7"), Ok(()));
    let mut said = Vec::new();
    answer("me", id, b"0.7", 0)(&mut said);
    assert_eq!(scene.sent(), [(addr(2), said)]);
    let again = scene.serf.respond(now, id, b"0.8");
    assert_eq!(again, Err(ClusterError::AlreadyResponded));
    scene.wait(Duration::from_secs(6));
    let late = scene.serf.respond(scene.now, id, b"0.8");
    assert_eq!(late, Err(ClusterError::UnknownQuery));
}

#[test]
fn relay_factor_sends_reply_through_other_members() {
    let mut scene = Scene::new();
    for last in [2, 3] {
        scene.meet(&format!("n{last}"), last);
    }
    scene.sent();
    scene.hear_query(&QueryMessage {
        relay_factor: 2,
        ..query("load", b"", FLAG_ACK)
    });
    let id = QueryId { ltime: 9, id: 77 };
    let (mut ack, mut relayed) = (Vec::new(), Vec::new());
    answer("me", id, b"", FLAG_ACK)(&mut ack);
    RelayMessage {
        to: addr(2),
        name: "n2".into(),
        message: &ack,
    }
    .encode(&mut relayed);
    let sent = scene.sent();
    for expected in [
        (addr(2), ack),
        (addr(2), relayed.clone()),
        (addr(3), relayed),
    ] {
        assert!(sent.contains(&expected), "{sent:x?}");
    }
}

#[test]
fn responses_are_deduplicated_and_stop_at_deadline() {
    let mut scene = Scene::new();
    for last in [2, 3] {
        scene.meet(&format!("n{last}"), last);
    }
    scene.outputs();
    let request = QueryRequest {
        filter_nodes: vec!["n2".into(), "n3".into()],
        request_ack: true,
        ..request("load")
    };
    let id = scene.serf.query(scene.now, request).unwrap();
    // The filter excludes this node.
    assert_eq!(scene.outputs(), []);
    let other = QueryId { id: 1, ..id };
    for _ in 0..2 {
        scene.hear(answer("n2", id, b"", FLAG_ACK));
        scene.hear(answer("n2", id, b"1", 0));
        scene.hear(answer("n3", other, b"2", 0));
    }
    let (from, payload) = ("n2".to_owned(), b"1".to_vec());
    assert_eq!(
        scene.outputs(),
        [
            Output::QueryAck {
                query: id,
                from: from.clone()
            },
            Output::QueryResponse {
                query: id,
                from,
                payload
            },
        ]
    );
    scene.wait(Duration::from_secs(2));
    assert_eq!(scene.outputs(), [Output::QueryDone { query: id }]);
    scene.hear(answer("n3", id, b"late", 0));
    assert_eq!(scene.outputs(), []);
}

#[test]
fn early_done_completes_after_all_responses() {
    for request_ack in [false, true] {
        let mut scene = Scene::with(|config| config.early_done = true);
        scene.meet("n2", 2);
        scene.meet("n3", 3);
        scene.outputs();
        let request = QueryRequest {
            filter_nodes: vec!["n2".into(), "n3".into(), "gone".into()],
            request_ack,
            ..request("load")
        };
        let id = scene.serf.query(scene.now, request).unwrap();
        let done = Output::QueryDone { query: id };
        scene.hear(answer("n2", id, b"1", 0));
        scene.hear(answer("n2", id, b"", FLAG_ACK));
        scene.hear(answer("n3", id, b"2", 0));
        assert_eq!(scene.outputs().contains(&done), !request_ack);
        scene.hear(answer("n3", id, b"", FLAG_ACK));
        assert_eq!(scene.outputs().contains(&done), request_ack);
        // The query does not complete a second time at its deadline.
        scene.wait(Duration::from_secs(2));
        assert_eq!(scene.outputs(), []);
    }
}

#[test]
fn early_done_without_targets_completes_immediately() {
    let mut scene = Scene::with(|config| config.early_done = true);
    let request = QueryRequest {
        filter_nodes: vec!["gone".into()],
        ..request("load")
    };
    let id = scene.serf.query(scene.now, request).unwrap();
    scene.outputs();
    scene.wait(Duration::from_millis(1));
    assert_eq!(scene.outputs(), [Output::QueryDone { query: id }]);
}
