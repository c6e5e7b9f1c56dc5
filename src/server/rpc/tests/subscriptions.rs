//! Tests for streams, monitors, queries and query responses.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::util::log_ring::Level;

fn stream_body(filter: &str) -> Json {
    json!({"Type": filter})
}

fn publish_event(fixture: &mut Fixture, id: ConnectionId, name: &str) {
    let body = json!({"Name": name, "Payload": null, "Coalesce": false});
    fixture.send(id, &encode_command("event", 1000, body));
}

/// Drains the records queued for a client, and returns each with its `Seq`. Responses without a
/// body are skipped.
fn drain_records(fixture: &mut Fixture, id: ConnectionId) -> Vec<(u64, Value)> {
    let mut values = fixture.drain_values(id).into_iter().peekable();
    let mut records = Vec::new();
    while let Some(header) = values.next() {
        assert_eq!(str_field(&header, "Error"), "");
        // Headers are the only maps whose first key is `Error`.
        let is_header = |value: &Value| {
            value
                .as_map()
                .is_some_and(|map| map[0].0.as_str() == Some("Error"))
        };
        if let Some(body) = values.next_if(|value| !is_header(value)) {
            records.push((u64_field(&header, "Seq"), body));
        }
    }
    records
}

fn query_body(name: &str, request_ack: bool, timeout_millis: u64) -> Json {
    let timeout_nanos = timeout_millis * 1_000_000;
    json!({"Name": name, "RequestAck": request_ack, "Timeout": timeout_nanos})
}

#[test]
fn events_are_delivered_to_streams_whose_filter_matches() {
    let mut fixture = Fixture::new();
    let publisher = fixture.connect_and_handshake();
    let matching_client = fixture.connect_and_handshake();
    let nonmatching_client = fixture.connect_and_handshake();
    fixture.call_ok(
        matching_client,
        "stream",
        1,
        stream_body("user:x,member-join"),
    );
    fixture.call_ok(matching_client, "stream", 2, stream_body("*"));
    fixture.call_ok(nonmatching_client, "stream", 3, stream_body("user:y,query"));
    publish_event(&mut fixture, publisher, "x");
    publish_event(&mut fixture, publisher, "z");
    let names: Vec<_> = drain_records(&mut fixture, matching_client)
        .iter()
        .map(|(seq, body)| (*seq, str_field(body, "Name")))
        .collect();
    // Each stream of a client gets the event.
    assert_eq!(names, [(1, "x".into()), (2, "x".into()), (2, "z".into())]);
    assert!(drain_records(&mut fixture, nonmatching_client).is_empty());
}

/// Within one pipeline, events share a batch, which spans names while no stream filters by name.
#[test]
fn each_stream_gets_the_matching_events_from_while_it_was_open() {
    const FILTERS: [&str; 5] = ["*", "user", "user:a", "user:b", "query:a"];
    for seed in 0..50 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut open_streams = BTreeMap::new();
        let mut input = Vec::new();
        let mut expected = Vec::new();
        for seq in 1..200 {
            let step = rng.random_range(0..10);
            if step == 0 {
                let filter = FILTERS[rng.random_range(0..FILTERS.len())];
                open_streams.insert(seq, filter);
                input.extend(encode_command("stream", seq, stream_body(filter)));
            } else if step == 1 {
                let stream = open_streams.pop_first().map_or(0, |(stream, _)| stream);
                input.extend(encode_command("stop", seq, json!({"Stop": stream})));
            } else {
                let name = ["a", "b", "c"][step % 3];
                let body = json!({"Name": name, "Payload": seq.to_string()});
                input.extend(encode_command("event", seq, body));
                for (stream, filter) in &open_streams {
                    if ["*", "user", &format!("user:{name}")].contains(filter) {
                        expected.push((*stream, name.to_owned(), seq.to_string().into_bytes()));
                    }
                }
            }
        }

        let mut fixture = Fixture::new();
        let id = fixture.connect_and_handshake();
        fixture.send(id, &input);
        let mut actual = Vec::new();
        for (stream, body) in drain_records(&mut fixture, id) {
            let payload = field(&body, "Payload").as_slice().unwrap();
            actual.push((stream, str_field(&body, "Name"), payload.to_vec()));
        }
        // The sort is stable, so each stream keeps its order.
        actual.sort_by_key(|record| record.0);
        expected.sort_by_key(|record| record.0);
        assert_eq!(actual, expected, "seed {seed}");
    }
}

#[test]
fn stop_cancels_streams_and_monitors() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    fixture.call_ok(id, "stream", 1, stream_body("user"));
    fixture.call_ok(id, "monitor", 2, json!({"LogLevel": "debug"}));
    publish_event(&mut fixture, id, "x");
    // Stopping a subscription twice, or one that does not exist, also succeeds.
    for stopped_seq in [1u64, 2, 2, 77] {
        fixture.send(id, &encode_command("stop", 3, json!({"Stop": stopped_seq})));
    }
    publish_event(&mut fixture, id, "y");
    fixture.log.push(Level::Error, None, "a line");
    fixture.advance_clock(Duration::from_secs(1));
    let values = fixture.drain_values(id);
    let last_stop_index = values
        .iter()
        .rposition(|value| *value == to_msgpack_value(&json!({"Error": "", "Seq": 3})))
        .unwrap();
    assert_eq!(
        values.len(),
        last_stop_index + 2,
        "only the response to the event follows: {values:?}"
    );
    assert_eq!(
        fixture.node.sessions().gauges().streams + fixture.node.sessions().gauges().monitors,
        0
    );
}

#[test]
fn monitor_filters_by_level_and_is_limited_to_one_per_client() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    fixture.log.push(Level::Debug, None, "old debug");
    fixture.log.push(Level::Warn, None, "old warning");
    assert_eq!(
        fixture.call_for_error(id, "monitor", 1, json!({"LogLevel": "bogus"})),
        "Unknown log level: BOGUS"
    );
    fixture.send(
        id,
        &encode_command("monitor", 2, json!({"LogLevel": "warn"})),
    );
    fixture.log.push(Level::Info, None, "new info");
    fixture.log.push(Level::Error, None, "new error");
    fixture.advance_clock(Duration::ZERO);
    let lines: Vec<_> = drain_records(&mut fixture, id)
        .iter()
        .map(|(seq, body)| (*seq, str_field(body, "Log")))
        .collect();
    assert_eq!(lines, [(2, "old warning".into()), (2, "new error".into())]);
    assert_eq!(
        fixture.call_for_error(id, "monitor", 3, json!({"LogLevel": "warn"})),
        "Monitor already exists"
    );
    fixture.call_ok(id, "stop", 4, json!({"Stop": 2}));
    fixture.send(
        id,
        &encode_command("monitor", 5, json!({"LogLevel": "err"})),
    );
    assert_eq!(drain_records(&mut fixture, id).len(), 1);
}

#[test]
fn each_monitor_gets_each_line_once() {
    let mut fixture = Fixture::new();
    let clients = [
        fixture.connect_and_handshake(),
        fixture.connect_and_handshake(),
        fixture.connect_and_handshake(),
    ];
    for (id, line) in clients.into_iter().zip(["a", "b", "c"]) {
        // This line is still pending when the monitor is opened.
        fixture.log.push(Level::Info, None, line);
        fixture.send(
            id,
            &encode_command("monitor", 1, json!({"LogLevel": "info"})),
        );
    }
    for id in clients {
        let records = drain_records(&mut fixture, id);
        let lines: Vec<_> = records
            .iter()
            .map(|(_, body)| str_field(body, "Log"))
            .collect();
        assert_eq!(lines, ["a", "b", "c"]);
    }
}

#[test]
fn monitor_skips_lines_about_own_client() {
    let mut fixture = Fixture::new();
    let subject = fixture.connect_and_handshake();
    let bystander = fixture.connect_and_handshake();
    for id in [subject, bystander] {
        fixture.call_ok(id, "monitor", 1, json!({"LogLevel": "info"}));
    }
    fixture
        .log
        .push(Level::Warn, Some(subject.as_u64()), "about the subject");
    fixture.advance_clock(Duration::ZERO);
    assert!(drain_records(&mut fixture, subject).is_empty());
    assert_eq!(drain_records(&mut fixture, bystander).len(), 1);
}

#[test]
fn query_accepts_one_response_and_yields_ack_response_and_done() {
    let mut fixture = Fixture::new();
    let requester = fixture.connect_and_handshake();
    let responder = fixture.connect_and_handshake();
    fixture.call_ok(responder, "stream", 1, stream_body("query:q"));
    fixture.send(
        requester,
        &encode_command("query", 2, query_body("q", true, 500)),
    );
    let delivered = drain_records(&mut fixture, responder);
    assert_eq!(
        (
            u64_field(&delivered[0].1, "ID"),
            u64_field(&delivered[0].1, "LTime")
        ),
        (1, 1)
    );
    // The responder first exceeds the size limit, then succeeds, then tries to respond a second
    // time.
    let respond_body = |payload: &[u8]| json!({"ID": 1, "Payload": payload.to_vec()});
    assert_eq!(
        fixture.call_for_error(responder, "respond", 3, respond_body(&[0; 1100])),
        "failed to respond to key query: response exceeds limit of 1024 bytes"
    );
    fixture.call_ok(responder, "respond", 3, respond_body(b"yes"));
    assert_eq!(
        fixture.call_for_error(responder, "respond", 4, respond_body(b"yes")),
        "failed to respond to key query: response already sent"
    );
    fixture.advance_clock(Duration::from_millis(501));
    let record_types: Vec<_> = drain_records(&mut fixture, requester)
        .iter()
        .map(|(seq, body)| (*seq, str_field(body, "Type")))
        .collect();
    assert_eq!(
        record_types,
        [
            (2, "ack".into()),
            (2, "response".into()),
            (2, "done".into())
        ]
    );
    fixture.advance_clock(Duration::from_secs(60));
    assert!(
        drain_records(&mut fixture, requester).is_empty(),
        "done is sent only once"
    );
}

#[test]
fn query_registration_expires_at_deadline() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    fixture.call_ok(id, "stream", 1, stream_body("query"));
    fixture.send(id, &encode_command("query", 2, query_body("q", false, 100)));
    assert_eq!(fixture.node.sessions().gauges().pending_queries, 1);
    fixture.advance_clock(Duration::from_millis(99));
    assert_eq!(fixture.node.sessions().gauges().pending_queries, 1);
    fixture.advance_clock(Duration::from_millis(2));
    assert_eq!(fixture.node.sessions().gauges().pending_queries, 0);
    drain_records(&mut fixture, id);
    let body = json!({"ID": 1, "Payload": null});
    assert_eq!(
        fixture.call_for_error(id, "respond", 3, body),
        "No pending queries matching ID"
    );
}

#[test]
fn expired_query_gets_id_but_is_not_pending() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    fixture.call_ok(id, "stream", 1, stream_body("query"));
    // A negative timeout makes the query expire immediately.
    let body = json!({"Name": "q", "Timeout": -5});
    fixture.send(id, &encode_command("query", 2, body));
    let received = drain_records(&mut fixture, id);
    assert_eq!(u64_field(&received[0].1, "ID"), 1);
    assert_eq!(fixture.node.sessions().gauges().pending_queries, 0);
    assert_eq!(str_field(&received[1].1, "Type"), "done");
}
