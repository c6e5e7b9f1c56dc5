//! Tests for server-sent event streams and the reporting of missed events.
//!
//! Event IDs have the form `RUN-SEQ`, and the fixture's run ID is 7.

use super::*;

fn fire_event(fixture: &mut Fixture, name: &str, payload_len: usize) {
    let now = fixture.now;
    let payload = vec![b'x'; payload_len];
    fixture.node.with_cluster(now, |cluster| {
        cluster.user_event(now, name, &payload, false).unwrap();
    });
}

/// Extracts the event names from a stream's output. A `gap` event yields `gap N`, where N is the
/// number of missed events.
fn event_names(stream_output: &str) -> Vec<String> {
    let data_lines = stream_output
        .lines()
        .filter_map(|line| line.strip_prefix("data: "));
    let events = data_lines.map(|json| serde_json::from_str::<serde_json::Value>(json).unwrap());
    events
        .filter_map(|event| match (&event["Name"], &event["Missed"]) {
            (serde_json::Value::String(name), _) => Some(name.clone()),
            (_, missed) if event.get("Missed").is_some() => Some(format!("gap {missed}")),
            _ => None,
        })
        .collect()
}

fn last_event_id(stream_output: &str) -> String {
    let mut ids = stream_output
        .lines()
        .filter_map(|line| line.strip_prefix("id: "));
    ids.next_back().unwrap().to_owned()
}

#[test]
fn stream_resumes_from_last_event_id() {
    let mut fixture = Fixture::new().with_http();
    let id = fixture.start_request("GET /v1/event/stream", "", "");
    fire_event(&mut fixture, "a", 1);
    let initial_output = fixture.drain_output(id);
    assert_eq!(event_names(&initial_output), ["a"]);
    fire_event(&mut fixture, "b", 1);
    let last_id_header = format!("Last-Event-ID: {}\r\n", last_event_id(&initial_output));
    let id = fixture.start_request("GET /v1/event/stream", &last_id_header, "");
    fire_event(&mut fixture, "c", 1);
    assert_eq!(event_names(&fixture.drain_output(id)), ["b", "c"]);
    let id = fixture.start_request("GET /v1/event/stream?replay&event=user", "", "");
    assert_eq!(event_names(&fixture.drain_output(id)), ["a", "b", "c"]);
    // For an ID from another run, the number of missed events is unknown.
    for other_run_id in ["8-1", "7-99", "7", "x-y"] {
        let last_id_header = format!("Last-Event-ID: {other_run_id}\r\n");
        let id = fixture.start_request("GET /v1/event/stream?event=user", &last_id_header, "");
        assert_eq!(
            event_names(&fixture.drain_output(id)),
            ["gap null", "a", "b", "c"],
            "{last_id_header}"
        );
    }
}

#[test]
fn stream_resumes_from_parameter_unless_header_is_set() {
    let mut fixture = Fixture::new().with_http();
    for name in ["a", "b", "c"] {
        fire_event(&mut fixture, name, 1);
    }
    for (parameter, header, expected) in [
        ("7-1", "", &["b", "c"][..]),
        ("7-1", "Last-Event-ID: 7-2\r\n", &["c"]),
        ("8-1", "", &["gap null", "a", "b", "c"]),
        ("", "", &[]),
        ("", "Last-Event-ID:\r\n", &[]),
        ("7-2", "Last-Event-ID: \r\n", &["c"]),
    ] {
        let request = format!("GET /v1/event/stream?event=user&lastEventId={parameter}");
        let id = fixture.start_request(&request, header, "");
        let names = event_names(&fixture.drain_output(id));
        assert_eq!(names, expected, "{parameter} {header}");
    }
}

#[test]
fn stream_of_rare_event_resumes_without_gap_after_history_has_turned_over() {
    const REQUEST: &str = "GET /v1/event/stream?event=user:rare";
    let mut fixture = Fixture::new().with_http();
    let id = fixture.start_request(REQUEST, "", "");
    let mut output = fixture.drain_output(id);
    for _ in 0..5000 {
        fire_event(&mut fixture, "other", 400);
        output += &fixture.drain_output(id);
    }
    let progress_count = output.matches("event: progress\ndata: {}\n\n").count();
    assert!((1..20).contains(&progress_count), "{output}");
    fire_event(&mut fixture, "rare", 1);
    let last_id_header = format!("Last-Event-ID: {}\r\n", last_event_id(&output));
    let id = fixture.start_request(REQUEST, &last_id_header, "");
    assert_eq!(event_names(&fixture.drain_output(id)), ["rare"]);
}

#[test]
fn stream_resumes_from_hello() {
    let mut fixture = Fixture::new().with_http();
    let id = fixture.start_request("GET /v1/event/stream?event=user", "", "");
    let last_id_header = format!(
        "Last-Event-ID: {}\r\n",
        last_event_id(&fixture.drain_output(id))
    );
    fire_event(&mut fixture, "a", 1);
    let id = fixture.start_request("GET /v1/event/stream?event=user", &last_id_header, "");
    assert_eq!(event_names(&fixture.drain_output(id)), ["a"]);
}

#[test]
fn hello_does_not_hide_gap_after_restart() {
    let mut fixture = Fixture::new().with_http();
    let mut last_id = "8-1".to_owned();
    for _ in 0..2 {
        let last_id_header = format!("Last-Event-ID: {last_id}\r\n");
        let id = fixture.start_request("GET /v1/event/stream?event=user", &last_id_header, "");
        let output = fixture.drain_output(id);
        assert_eq!(event_names(&output), ["gap null"]);
        last_id = last_event_id(output.split_once("event: hello").unwrap().0);
    }
}

/// Opens a stream after the event `seq`, whose client reads only the head of the response.
fn open_stalled_stream(fixture: &mut Fixture, seq: usize) -> ConnectionId {
    let id = fixture.start_request(
        "GET /v1/event/stream",
        &format!("Last-Event-ID: 7-{seq}\r\n"),
        "",
    );
    let head_len = fixture.node.connections().sendable_bytes(id);
    fixture.node.connections_mut().handle_sent(id, head_len);
    fixture.run_pending_work();
    id
}

#[test]
fn events_that_an_open_stream_misses_count_as_dropped() {
    let mut fixture = Fixture::new().with_http();
    let dropped_count = |fixture: &Fixture| {
        let stats = fixture.node.sessions().rpc_stats();
        assert_eq!(stats.dropped, stats.dropped_events);
        stats.dropped
    };
    let idle = fixture.start_request("GET /v1/event/stream?event=user:rare", "", "");
    fixture.drain_output(idle);
    let stalled = open_stalled_stream(&mut fixture, 0);
    for _ in 0..5000 {
        fire_event(&mut fixture, "e", 400);
        fixture.run_pending_work();
    }
    assert_ne!(dropped_count(&fixture), 0, "the client need not read again");
    let names = event_names(&fixture.drain_output(stalled));
    let missed_count = dropped_count(&fixture);
    assert!(names.contains(&format!("gap {missed_count}")));

    // This client was not connected when the events passed.
    let late = fixture.start_request("GET /v1/event/stream", "Last-Event-ID: 7-1\r\n", "");
    fire_event(&mut fixture, "e", 400);
    assert!(event_names(&fixture.drain_output(late))[0].starts_with("gap "));
    assert_eq!(dropped_count(&fixture), missed_count);
}

#[test]
fn stalled_streams_share_their_batch() {
    let mut fixture = Fixture::new().with_http();
    for _ in 0..20 {
        fire_event(&mut fixture, "e", 400);
    }
    for _ in 0..100 {
        let id = open_stalled_stream(&mut fixture, 0);
        assert!(fixture.node.connections().sendable_bytes(id) > 8000);
    }
    let used_bytes = fixture.node.sessions().rpc_stats().memory_bytes;
    assert!(used_bytes < 100 * 1000, "{used_bytes}");
}

#[test]
fn stalled_streams_do_not_delay_other_clients() {
    const MEMORY_BYTES_MAX: usize = 1024 * 1024;
    let mut fixture = Fixture::with_config(
        server::Config {
            memory_bytes_max: MEMORY_BYTES_MAX,
            ..server::Config::default()
        },
        standalone_config("n1"),
    )
    .with_http();
    for _ in 0..30 {
        fire_event(&mut fixture, "e", 400);
    }
    // No time passes in this test, so a client that has to wait for memory gets nothing.
    let mut streams = Vec::new();
    // These streams fit into memory, but not with a full batch for each.
    streams.extend((0..200).map(|index| open_stalled_stream(&mut fixture, index % 10)));
    let reader = fixture.start_request("GET /v1/event/stream?replay", "", "");
    assert_eq!(event_names(&fixture.drain_output(reader)).len(), 30);
    // These do not fit.
    streams.extend((0..800).map(|index| open_stalled_stream(&mut fixture, index % 10)));
    assert_eq!(
        fixture
            .request("GET /v1/agent/members?name=n1", "", "")
            .status,
        200
    );

    for id in streams.into_iter().chain([reader]) {
        fixture.node.handle_disconnect(fixture.now, id);
    }
    fixture.advance_clock(Duration::from_secs(1));
    let used_bytes = fixture.node.sessions().rpc_stats().memory_bytes;
    assert!(
        used_bytes < 32 * 1024,
        "only the history remains: {used_bytes}"
    );
}

#[test]
fn once_stream_closes_after_catching_up() {
    let mut fixture = Fixture::new().with_http();
    // Fire more events than fit in one batch.
    for _ in 0..50 {
        fire_event(&mut fixture, "a", 400);
    }
    let id = fixture.start_request("GET /v1/event/stream?replay&once", "", "");
    let replayed = fixture.drain_output(id);
    assert_eq!(event_names(&replayed).len(), 50);
    assert!(fixture.closes_after_flush(id));
    let last_id_header = format!("Last-Event-ID: {}\r\n", last_event_id(&replayed));
    let id = fixture.start_request("GET /v1/event/stream?once", &last_id_header, "");
    assert_eq!(event_names(&fixture.drain_output(id)), Vec::<String>::new());
    assert!(fixture.closes_after_flush(id));
}

#[test]
fn stalled_stream_stays_small_and_reports_gap() {
    let mut fixture = Fixture::new().with_http();
    let id = fixture.start_request("GET /v1/event/stream", "", "");
    // Enough events to overflow the 2 MiB history while the client is not reading.
    let event_count = 5000;
    for _ in 0..event_count {
        fire_event(&mut fixture, "e", 400);
    }
    fixture.run_pending_work();
    let pending_bytes = fixture.node.connections().sendable_bytes(id);
    assert!(pending_bytes < 10_000, "{pending_bytes}");
    let names = event_names(&fixture.drain_output(id));
    let gaps: Vec<_> = names
        .iter()
        .filter_map(|name| name.strip_prefix("gap "))
        .collect();
    assert_eq!(gaps.len(), 1);
    let missed_count: usize = gaps[0].parse().unwrap();
    // Every event was either received or counted as missed. One entry of `names` is the gap itself.
    assert_eq!(names.len() - 1 + missed_count, event_count);
}

#[test]
fn filters_per_stream_are_limited() {
    let mut fixture = Fixture::new().with_http();
    for (filter_count, expected_status) in [(64, 200), (65, 400)] {
        let filters = "event=user:x&".repeat(filter_count);
        let stream = fixture.start_request(&format!("GET /v1/event/stream?{filters}"), "", "");
        let response = fixture.drain_output(stream);
        assert!(
            response.starts_with(&format!("HTTP/1.1 {expected_status}")),
            "{response}"
        );
    }
}

#[test]
fn idle_stream_sends_heartbeats_and_closes_on_eof() {
    let mut fixture = Fixture::new().with_http();
    let id = fixture.start_request("GET /v1/event/stream?event=user:x,query", "", "");
    fixture.drain_output(id);
    // The heartbeat interval is 15 seconds, and a heartbeat is an empty comment line.
    fixture.advance_clock(Duration::from_secs(16));
    assert_eq!(fixture.drain_output(id), ":\n\n");
    fixture.node.handle_eof(fixture.now, id);
    assert_eq!(fixture.drain_closed(), [id]);
}

#[test]
fn unknown_filter_is_rejected_with_list_of_valid_filters() {
    let rejected = Fixture::new()
        .with_http()
        .request("GET /v1/event/stream?event=bogus", "", "");
    assert_eq!(rejected.status, 400);
    assert!(rejected.body.contains("member-join"), "{rejected:?}");
}

#[test]
fn history_is_limited_by_and_charged_to_memory_budget() {
    let history_bytes_max = 64 * 1024;
    let mut fixture = Fixture::with_config(
        server::Config {
            memory_bytes_max: 4 * history_bytes_max,
            outbox_bytes_max: 2 * history_bytes_max,
            ..server::Config::default()
        },
        standalone_config("n1"),
    )
    .with_http();
    for _ in 0..500 {
        fire_event(&mut fixture, "e", 400);
    }
    let used_bytes = fixture.node.sessions().rpc_stats().memory_bytes as usize;
    let expected_range = history_bytes_max / 2..=history_bytes_max;
    assert!(expected_range.contains(&used_bytes), "{used_bytes}");
    let id = fixture.start_request("GET /v1/event/stream?replay&once", "", "");
    let payload_bytes = 400 * event_names(&fixture.drain_output(id)).len();
    assert!(expected_range.contains(&payload_bytes), "{payload_bytes}");
}

#[test]
fn filtered_stream_receives_only_matching_events() {
    let mut fixture = Fixture::new().with_http();
    let [rare_id, all_id] = ["user:rare", "user"].map(|filter| {
        let id = fixture.start_request(&format!("GET /v1/event/stream?event={filter}"), "", "");
        fixture.drain_output(id);
        id
    });
    for _ in 0..20 {
        fire_event(&mut fixture, "e", 400);
    }
    assert_eq!(fixture.drain_output(rare_id), "");
    assert_eq!(event_names(&fixture.drain_output(all_id)).len(), 20);

    // A stream sees no gap when only events that it does not match are evicted.
    for _ in 0..5000 {
        fire_event(&mut fixture, "e", 400);
        fixture.node.handle_deferred_commands(fixture.now);
    }
    fire_event(&mut fixture, "rare", 1);
    assert_eq!(event_names(&fixture.drain_output(rare_id)), ["rare"]);
}

#[test]
fn loss_report_reaches_every_stream_of_user_events() {
    let mut fixture = Fixture::new().with_http();
    let streams = ["user:deploy", "query"].map(|filter| {
        let id = fixture.start_request(&format!("GET /v1/event/stream?event={filter}"), "", "");
        fixture.drain_output(id);
        id
    });
    fixture
        .node
        .publish_events_lost(fixture.now, "web1".into(), 12);
    let [user_output, query_output] = streams.map(|id| fixture.drain_output(id));
    assert!(
        user_output.contains("event: events-lost\n") && user_output.contains(r#""Count":12"#),
        "{user_output}"
    );
    assert_eq!(query_output, "");
}

#[test]
fn idle_stream_has_no_gap_after_a_flood_of_other_events() {
    let mut fixture = Fixture::new().with_http();
    let id = fixture.start_request("GET /v1/event/stream?event=user:a,user:b", "", "");
    fixture.drain_output(id);
    for _ in 0..2 {
        // The stream gets no turn while the history turns over.
        for _ in 0..6000 {
            fire_event(&mut fixture, "other", 400);
        }
        for name in ["a", "other", "b"] {
            fire_event(&mut fixture, name, 1);
        }
        assert_eq!(event_names(&fixture.drain_output(id)), ["a", "b"]);
    }
}

#[test]
fn stream_that_has_caught_up_takes_no_turn_after_its_write() {
    let mut fixture = Fixture::new().with_http();
    let id = fixture.start_request("GET /v1/event/stream", "", "");
    fixture.drain_output(id);
    fire_event(&mut fixture, "a", 1);
    fixture.run_pending_work();

    let connections = fixture.node.connections_mut();
    let batch_len = connections.sendable_bytes(id);
    assert!(batch_len > 0);
    connections.handle_sent(id, batch_len);
    assert!(!fixture.node.has_deferred_work());
}

#[test]
fn response_does_not_wait_behind_the_batches_of_all_streams() {
    let mut fixture = Fixture::new().with_http();
    for _ in 0..1000 {
        let id = fixture.start_request("GET /v1/event/stream", "", "");
        fixture.drain_output(id);
    }
    while fixture.node.connections_mut().poll_flush().is_some() {}
    fire_event(&mut fixture, "a", 1);
    fixture.node.handle_deferred_commands(fixture.now);
    let write_count = std::iter::from_fn(|| fixture.node.connections_mut().poll_flush()).count();
    assert!((1..=64).contains(&write_count), "{write_count}");
    assert_eq!(fixture.node.connections().ready_count(), 0);
}

#[test]
fn stream_keeps_up_with_the_input_of_a_busy_iteration() {
    let mut fixture = Fixture::new().with_http();
    for _ in 0..256 {
        fire_event(&mut fixture, "e", 64);
    }
    let id = open_stalled_stream(&mut fixture, 0);
    let first_batch_bytes = fixture.node.connections().sendable_bytes(id);
    assert_eq!(fixture.drain_output(id).len(), first_batch_bytes);
}

/// A client keeps its last event ID while the agent is upgraded.
#[test]
fn event_ids_match_released_format() {
    let mut fixture = Fixture::new();
    fixture.node.enable_history(4_000_000_000);
    let mut fixture = fixture.with_http();
    for count in 101..=112 {
        fixture
            .node
            .publish_events_lost(fixture.now, "n2".into(), count);
    }
    let header = "Last-Event-ID: 4000000000-11\r\n";
    let id = fixture.start_request("GET /v1/event/stream?event=user", header, "");
    let output = fixture.drain_output(id);
    let expected = concat!(
        "id: 4000000000-11\nevent: hello\ndata: {\"At\":0.0}\n\n",
        "id: 4000000000-12\nevent: events-lost\n",
        "data: {\"At\":0.0,\"Count\":112,\"Event\":\"events-lost\",\"Sender\":\"n2\"}\n\n",
    );
    assert!(output.ends_with(expected), "{output}");
}
