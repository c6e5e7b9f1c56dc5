//! Streams, monitors, queries and query responses.

use super::*;
use crate::util::log_ring::Level;

fn stream(filter: &str) -> Json {
    json!({"Type": filter})
}

fn publish(scene: &mut Scene, id: SessionId, name: &str) {
    let body = json!({"Name": name, "Payload": null, "Coalesce": false});
    scene.send(id, &request("event", 1000, body));
}

/// The records that a client receives, by Seq, without responses.
fn records(scene: &mut Scene, id: SessionId) -> Vec<(u64, Value)> {
    let mut values = scene.values(id).into_iter().peekable();
    let mut records = Vec::new();
    while let Some(header) = values.next() {
        assert_eq!(text(&header, "Error"), "");
        let is_header = |value: &Value| {
            value
                .as_map()
                .is_some_and(|map| map[0].0.as_str() == Some("Error"))
        };
        if let Some(body) = values.next_if(|next| !is_header(next)) {
            records.push((number(&header, "Seq"), body));
        }
    }
    records
}

fn query(name: &str, ack: bool, millis: u64) -> Json {
    let timeout = millis * 1_000_000;
    json!({"Name": name, "RequestAck": ack, "Timeout": timeout})
}

#[test]
fn events_are_delivered_to_streams_whose_filter_matches() {
    let mut scene = Scene::new();
    let (publisher, a, b) = (scene.client(), scene.client(), scene.client());
    assert_eq!(scene.ask(a, "stream", 1, stream("user:x,member-join")), "");
    assert_eq!(scene.ask(a, "stream", 2, stream("*")), "");
    assert_eq!(scene.ask(b, "stream", 3, stream("user:y,query")), "");
    publish(&mut scene, publisher, "x");
    publish(&mut scene, publisher, "z");
    let names: Vec<_> = records(&mut scene, a)
        .iter()
        .map(|(seq, body)| (*seq, text(body, "Name")))
        .collect();
    // Each stream of a client gets the event.
    assert_eq!(names, [(1, "x".into()), (2, "x".into()), (2, "z".into())]);
    assert!(records(&mut scene, b).is_empty());
}

#[test]
fn nothing_follows_the_reply_to_stop() {
    let mut scene = Scene::new();
    let id = scene.client();
    assert_eq!(scene.ask(id, "stream", 1, stream("user")), "");
    assert_eq!(
        scene.ask(id, "monitor", 2, json!({"LogLevel": "debug"})),
        ""
    );
    publish(&mut scene, id, "x");
    for stop in [1u64, 2, 2, 77] {
        scene.send(id, &request("stop", 3, json!({"Stop": stop})));
    }
    publish(&mut scene, id, "y");
    scene.log.push(Level::Error, None, "a line");
    scene.wait(Duration::from_secs(1));
    let values = scene.values(id);
    let last = values
        .iter()
        .rposition(|next| *next == value(&json!({"Error": "", "Seq": 3})))
        .unwrap();
    assert_eq!(
        values.len(),
        last + 2,
        "only the reply to the event follows: {values:?}"
    );
    assert_eq!(
        scene.node.sessions().gauges().streams + scene.node.sessions().gauges().monitors,
        0
    );
}

#[test]
fn monitor_replays_and_streams_at_requested_level() {
    let mut scene = Scene::new();
    let id = scene.client();
    scene.log.push(Level::Debug, None, "d1");
    scene.log.push(Level::Warn, None, "w1");
    assert_eq!(
        scene.ask(id, "monitor", 1, json!({"LogLevel": "bogus"})),
        "Unknown log level: BOGUS"
    );
    scene.send(id, &request("monitor", 2, json!({"LogLevel": "warn"})));
    scene.log.push(Level::Info, None, "i2");
    scene.log.push(Level::Error, None, "e2");
    scene.wait(Duration::ZERO);
    let lines: Vec<_> = records(&mut scene, id)
        .iter()
        .map(|(seq, body)| (*seq, text(body, "Log")))
        .collect();
    assert_eq!(lines, [(2, "w1".into()), (2, "e2".into())]);
    assert_eq!(
        scene.ask(id, "monitor", 3, json!({"LogLevel": "warn"})),
        "Monitor already exists"
    );
    assert_eq!(scene.ask(id, "stop", 4, json!({"Stop": 2})), "");
    scene.send(id, &request("monitor", 5, json!({"LogLevel": "err"})));
    assert_eq!(records(&mut scene, id).len(), 1);
}

#[test]
fn each_monitor_gets_each_line_once() {
    let mut scene = Scene::new();
    let clients = [scene.client(), scene.client(), scene.client()];
    for (id, line) in clients.into_iter().zip(["a", "b", "c"]) {
        // This line is still pending when the monitor is opened.
        scene.log.push(Level::Info, None, line);
        scene.send(id, &request("monitor", 1, json!({"LogLevel": "info"})));
    }
    for id in clients {
        let records = records(&mut scene, id);
        let lines: Vec<_> = records.iter().map(|(_, body)| text(body, "Log")).collect();
        assert_eq!(lines, ["a", "b", "c"]);
    }
}

#[test]
fn a_line_about_a_client_is_not_shown_to_that_client() {
    let mut scene = Scene::new();
    let (a, b) = (scene.client(), scene.client());
    for id in [a, b] {
        assert_eq!(scene.ask(id, "monitor", 1, json!({"LogLevel": "info"})), "");
    }
    scene.log.push(Level::Warn, Some(a.number()), "about a");
    scene.wait(Duration::ZERO);
    assert!(records(&mut scene, a).is_empty());
    assert_eq!(records(&mut scene, b).len(), 1);
}

#[test]
fn query_ack_response_done() {
    let mut scene = Scene::new();
    let (asker, answerer) = (scene.client(), scene.client());
    assert_eq!(scene.ask(answerer, "stream", 1, stream("query:q")), "");
    scene.send(asker, &request("query", 2, query("q", true, 500)));
    let asked = records(&mut scene, answerer);
    assert_eq!(
        (number(&asked[0].1, "ID"), number(&asked[0].1, "LTime")),
        (1, 1)
    );
    let answer = |payload: &[u8]| json!({"ID": 1, "Payload": payload.to_vec()});
    assert_eq!(
        scene.ask(answerer, "respond", 3, answer(&[0; 1100])),
        "failed to respond to key query: response exceeds limit of 1024 bytes"
    );
    assert_eq!(scene.ask(answerer, "respond", 3, answer(b"yes")), "");
    assert_eq!(
        scene.ask(answerer, "respond", 4, answer(b"yes")),
        "failed to respond to key query: response already sent"
    );
    scene.wait(Duration::from_millis(501));
    let kinds: Vec<_> = records(&mut scene, asker)
        .iter()
        .map(|(seq, body)| (*seq, text(body, "Type")))
        .collect();
    assert_eq!(
        kinds,
        [
            (2, "ack".into()),
            (2, "response".into()),
            (2, "done".into())
        ]
    );
    scene.wait(Duration::from_secs(60));
    assert!(
        records(&mut scene, asker).is_empty(),
        "done is sent only once"
    );
}

#[test]
fn query_registration_expires_at_deadline() {
    let mut scene = Scene::new();
    let id = scene.client();
    assert_eq!(scene.ask(id, "stream", 1, stream("query")), "");
    scene.send(id, &request("query", 2, query("q", false, 100)));
    assert_eq!(scene.node.sessions().gauges().pending_queries, 1);
    scene.wait(Duration::from_millis(99));
    assert_eq!(scene.node.sessions().gauges().pending_queries, 1);
    scene.wait(Duration::from_millis(2));
    assert_eq!(scene.node.sessions().gauges().pending_queries, 0);
    records(&mut scene, id);
    let body = json!({"ID": 1, "Payload": null});
    assert_eq!(
        scene.ask(id, "respond", 3, body),
        "No pending queries matching ID"
    );
}

#[test]
fn query_already_expired_gets_an_id_and_is_not_registered() {
    let mut scene = Scene::new();
    let id = scene.client();
    assert_eq!(scene.ask(id, "stream", 1, stream("query")), "");
    let body = json!({"Name": "q", "Timeout": -5});
    scene.send(id, &request("query", 2, body));
    let got = records(&mut scene, id);
    assert_eq!(number(&got[0].1, "ID"), 1);
    assert_eq!(scene.node.sessions().gauges().pending_queries, 0);
    assert_eq!(text(&got[1].1, "Type"), "done");
}

#[test]
fn query_ids_count_per_client_and_stream() {
    let mut scene = Scene::new();
    let (a, b) = (scene.client(), scene.client());
    assert_eq!(scene.ask(a, "stream", 1, stream("query")), "");
    assert_eq!(scene.ask(a, "stream", 2, stream("*")), "");
    scene.send(b, &request("query", 3, query("first", false, 100)));
    scene.send(b, &request("stream", 4, stream("query:second")));
    scene.send(b, &request("query", 5, query("second", false, 100)));
    let ids = |records: Vec<(u64, Value)>| {
        let ids = records
            .iter()
            .filter(|(_, body)| body.as_map().unwrap().len() == 5);
        ids.map(|(seq, body)| (*seq, number(body, "ID")))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        ids(records(&mut scene, a)),
        [(1, 1), (2, 2), (1, 3), (2, 4)]
    );
    assert_eq!(ids(records(&mut scene, b)), [(4, 1)]);
}
