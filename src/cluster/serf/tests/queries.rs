//! Tests of receiving and responding to queries, and of when an outgoing query completes.
//!
//! An outgoing query normally runs until its deadline. With the `complete_queries_early` option, it
//! completes as soon as all matching members have responded.

use super::*;

#[test]
fn remote_query_is_delivered_acked_and_responded_to_once() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    fixture.drain_outputs();
    fixture.drain_sent_messages();
    fixture.receive_query(&query_message("load", b"?", FLAG_ACK));
    let outputs = fixture.drain_outputs();
    let [Output::Event(ClusterEvent::Query(QueryEvent { id, name, .. }))] = &outputs[..] else {
        panic!("{outputs:?}");
    };
    assert_eq!((id.ltime, id.id, &**name), (9, 77, "load"));
    let id = *id;
    let mut ack = Vec::new();
    reply_encoder("me", id, b"", FLAG_ACK)(&mut ack);
    assert!(fixture.drain_sent_messages().contains(&(addr(2), ack)));
    let now = fixture.now;
    assert_eq!(fixture.serf.respond(now, id, b"0.7"), Ok(()));
    let mut response = Vec::new();
    reply_encoder("me", id, b"0.7", 0)(&mut response);
    assert_eq!(fixture.drain_sent_messages(), [(addr(2), response)]);
    let duplicate_result = fixture.serf.respond(now, id, b"0.8");
    assert_eq!(duplicate_result, Err(ClusterError::AlreadyResponded));
    // The query's timeout is five seconds.
    fixture.advance(Duration::from_secs(6));
    let late_result = fixture.serf.respond(fixture.now, id, b"0.8");
    assert_eq!(late_result, Err(ClusterError::UnknownQuery));
}

#[test]
fn relay_factor_sends_reply_through_other_members() {
    let mut fixture = Fixture::new();
    for last_octet in [2, 3] {
        fixture.add_member(&format!("n{last_octet}"), last_octet);
    }
    fixture.drain_sent_messages();
    fixture.receive_query(&QueryMessage {
        relay_factor: 2,
        ..query_message("load", b"", FLAG_ACK)
    });
    let id = QueryId { ltime: 9, id: 77 };
    // The ack goes directly to the requester `n2`, and is also relayed through both members.
    let mut ack = Vec::new();
    let mut relayed = Vec::new();
    reply_encoder("me", id, b"", FLAG_ACK)(&mut ack);
    RelayMessage {
        to: addr(2),
        to_name: "n2".into(),
        message: &ack,
    }
    .encode(&mut relayed);
    let sent = fixture.drain_sent_messages();
    for expected in [
        (addr(2), ack),
        (addr(2), relayed.clone()),
        (addr(3), relayed),
    ] {
        assert!(sent.contains(&expected), "{sent:x?}");
    }
}

#[test]
fn duplicate_unknown_and_late_replies_are_ignored() {
    let mut fixture = Fixture::new();
    for last_octet in [2, 3] {
        fixture.add_member(&format!("n{last_octet}"), last_octet);
    }
    fixture.drain_outputs();
    let request = QueryParams {
        filter_nodes: vec!["n2".into(), "n3".into()],
        request_ack: true,
        ..query_request("load")
    };
    let id = fixture
        .serf
        .send(fixture.now, QueryKind::Query, request)
        .unwrap();
    // The filter excludes the local node, so the query is not delivered locally.
    assert_eq!(fixture.drain_outputs(), []);
    // Every reply arrives twice, and `n3` replies to a query that this node never sent.
    let unknown_id = QueryId { id: 1, ..id };
    for _ in 0..2 {
        fixture.receive(reply_encoder("n2", id, b"", FLAG_ACK));
        fixture.receive(reply_encoder("n2", id, b"1", 0));
        fixture.receive(reply_encoder("n3", unknown_id, b"2", 0));
    }
    let from = "n2".to_owned();
    let payload = b"1".to_vec();
    assert_eq!(
        fixture.drain_outputs(),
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
    fixture.advance(Duration::from_secs(2));
    assert_eq!(fixture.drain_outputs(), [Output::QueryDone { query: id }]);
    fixture.receive(reply_encoder("n3", id, b"late", 0));
    assert_eq!(fixture.drain_outputs(), []);
}

#[test]
fn query_completes_early_after_all_replies() {
    for request_ack in [false, true] {
        let mut fixture = Fixture::with_config(|config| config.complete_queries_early = true);
        fixture.add_member("n2", 2);
        fixture.add_member("n3", 3);
        fixture.drain_outputs();
        let request = QueryParams {
            filter_nodes: vec!["n2".into(), "n3".into(), "non-member".into()],
            request_ack,
            ..query_request("load")
        };
        let id = fixture
            .serf
            .send(fixture.now, QueryKind::Query, request)
            .unwrap();
        let query_done = Output::QueryDone { query: id };
        fixture.receive(reply_encoder("n2", id, b"1", 0));
        fixture.receive(reply_encoder("n2", id, b"", FLAG_ACK));
        fixture.receive(reply_encoder("n3", id, b"2", 0));
        // Both members have responded, but the ack of `n3` is still missing.
        assert_eq!(fixture.drain_outputs().contains(&query_done), !request_ack);
        fixture.receive(reply_encoder("n3", id, b"", FLAG_ACK));
        assert_eq!(fixture.drain_outputs().contains(&query_done), request_ack);
        // The query does not complete a second time at its deadline.
        fixture.advance(Duration::from_secs(2));
        assert_eq!(fixture.drain_outputs(), []);
    }
}

#[test]
fn query_without_matching_members_completes_early() {
    let mut fixture = Fixture::with_config(|config| config.complete_queries_early = true);
    let request = QueryParams {
        filter_nodes: vec!["non-member".into()],
        ..query_request("load")
    };
    let id = fixture
        .serf
        .send(fixture.now, QueryKind::Query, request)
        .unwrap();
    fixture.drain_outputs();
    fixture.advance(Duration::from_millis(1));
    assert_eq!(fixture.drain_outputs(), [Output::QueryDone { query: id }]);
}

#[test]
fn min_ltime_for_restarted_node_excludes_earlier_query_with_same_ltime() {
    let first_arrived_at = Instant::now();
    let mut clocks = MessageClocks::new(
        first_arrived_at,
        false,
        StartupBuffer::default(),
        Default::default(),
    );
    let second_arrived_at = first_arrived_at + Duration::from_millis(500);
    for (id, arrived_at) in [(1, first_arrived_at), (2, second_arrived_at)] {
        let query = QueryMessage {
            id,
            ltime: 10,
            ..query_message("load", b"", 0)
        };
        assert_eq!(
            clocks.record_query(arrived_at, &query),
            lamport::Novelty::New
        );
    }
    // The peer restarted between the two queries, so its previous run may have executed the first.
    // Its minimum Lamport time must therefore exclude time 10.
    let peer_uptime = Duration::from_millis(250);
    let min_ltimes = clocks.recommended_min_ltimes(second_arrived_at);
    assert_eq!(min_ltimes.min_query_ltime(peer_uptime), 11);
}
