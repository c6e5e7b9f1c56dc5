//! Tests of when the responses to a pipeline are written.

use super::*;

fn encode_events(count: usize) -> Vec<u8> {
    encode_command("event", 2, json!({"Name": "e"})).repeat(count)
}

/// Flushes as the event loop does, without running deferred work. Returns what `id` is sent.
fn flush(fixture: &mut Fixture, id: ConnectionId) -> Vec<Value> {
    let mut values = Vec::new();
    while let Some(flushed_id) = fixture.node.connections_mut().poll_flush() {
        if flushed_id == id {
            values.extend(fixture.drain_next_write_values(id));
        }
    }
    values
}

/// Runs the first time slice of a long pipeline, whose responses then wait.
fn start_pipeline(fixture: &mut Fixture, id: ConnectionId) {
    let events = encode_events(100);
    fixture.node.handle_client_bytes(fixture.now, id, &events);
    assert_eq!(flush(fixture, id), []);
}

#[test]
fn pipeline_costs_one_write_for_each_2_kib() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    let events = encode_events(1000);
    fixture.node.handle_client_bytes(fixture.now, id, &events);

    let mut response_counts = Vec::new();
    while fixture.node.has_deferred_work() {
        response_counts.push(flush(&mut fixture, id).len());
        fixture.node.handle_deferred_commands(fixture.now);
    }
    response_counts.push(flush(&mut fixture, id).len());
    response_counts.retain(|count| *count > 0);
    // A response has 13 bytes, and a simulated time slice has 32 commands.
    assert_eq!(response_counts, [160, 160, 160, 160, 160, 160, 40]);
}

#[test]
fn last_command_is_answered_in_its_own_turn() {
    for count in 1..=100 {
        let mut fixture = Fixture::new();
        let id = fixture.connect_and_handshake();
        let final_count = fixture.node.sessions().rpc_stats().events + count as u64;
        let events = encode_events(count);
        fixture.node.handle_client_bytes(fixture.now, id, &events);
        let mut response_count = flush(&mut fixture, id).len();
        while fixture.node.sessions().rpc_stats().events < final_count {
            fixture.node.handle_deferred_commands(fixture.now);
            response_count += flush(&mut fixture, id).len();
        }
        assert_eq!(response_count, count);
    }
}

#[test]
fn responses_are_not_stranded_before_a_command_that_cannot_run() {
    // The fixture has no network, so the join does not complete.
    let join = encode_command("join", 3, json!({"Existing": ["127.0.0.1:1"]}));
    let behind_join = [join, encode_events(1)].concat();
    let incomplete = encode_events(1)[..5].to_vec();
    for rest in [behind_join, incomplete] {
        for count in 1..=70 {
            let mut fixture = Fixture::new();
            let id = fixture.connect_and_handshake();
            let input = [encode_events(count), rest.clone()].concat();
            fixture.node.handle_client_bytes(fixture.now, id, &input);
            let mut response_count = flush(&mut fixture, id).len();
            while fixture.node.has_deferred_work() {
                fixture.node.handle_deferred_commands(fixture.now);
                response_count += flush(&mut fixture, id).len();
            }
            assert_eq!(response_count, count);
        }
    }
}

#[test]
fn responses_do_not_wait_in_the_slow_queue() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    // The header of the expensive command is the last item of the time slice.
    let tags = encode_command("tags", 3, json!({"Tags": {"a": "1"}}));
    let input = [encode_events(31), tags].concat();
    fixture.node.handle_client_bytes(fixture.now, id, &input);
    assert_eq!(flush(&mut fixture, id).len(), 31);
}

#[test]
fn responses_do_not_queue_behind_a_fan_out() {
    let mut fixture = Fixture::new();
    for _ in 0..10 {
        let subscriber = fixture.connect_and_handshake();
        fixture.call_ok(subscriber, "stream", 1, json!({"Type": "user"}));
    }
    let id = fixture.connect_and_handshake();
    fixture.flush_to_blocked_sockets();
    let events = encode_events(1000);
    fixture.node.handle_client_bytes(fixture.now, id, &events);
    loop {
        let connections = fixture.node.connections_mut();
        let mut flushed_ids = std::iter::from_fn(|| connections.poll_flush());
        if let Some(position) = flushed_ids.position(|flushed_id| flushed_id == id) {
            // Responses alternate with bulk output.
            assert!(position <= 1, "{position}");
            break;
        }
        assert!(fixture.node.has_deferred_work());
        fixture.node.handle_deferred_commands(fixture.now);
    }
}

#[test]
fn responses_do_not_wait_during_a_stop() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    let stops = encode_command("stop", 2, json!({"Stop": 1})).repeat(100);
    fixture.node.begin_stop(fixture.now);
    fixture.node.handle_client_bytes(fixture.now, id, &stops);
    assert_eq!(flush(&mut fixture, id).len(), 32);
}

#[test]
fn record_does_not_wait_for_the_pipeline_of_its_client() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    let publisher = fixture.connect_and_handshake();
    fixture.call_ok(id, "stream", 1, json!({"Type": "user:urgent"}));
    start_pipeline(&mut fixture, id);

    let event = encode_command("event", 1, json!({"Name": "urgent"}));
    fixture
        .node
        .handle_client_bytes(fixture.now, publisher, &event);
    let values = flush(&mut fixture, id);
    assert_eq!(str_field(values.last().unwrap(), "Name"), "urgent");
}

#[test]
fn client_that_is_being_closed_gets_its_responses() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    start_pipeline(&mut fixture, id);
    fixture.node.connections_mut().close_after_flush(id);
    assert_eq!(flush(&mut fixture, id).len(), 32);
}

#[test]
fn client_is_not_stalled_on_responses_that_were_never_written() {
    let config = Config {
        clients_max: 1,
        ..Config::default()
    };
    let mut fixture = Fixture::with_config(config, standalone_config("n1"));
    let id = fixture.connect_and_handshake();
    start_pipeline(&mut fixture, id);

    // The host pauses, and a new client needs room before the first one has had its next turn.
    fixture.now += Duration::from_secs(3);
    let newcomer = fixture.connect();
    let handshake = encode_command("handshake", 0, json!({"Version": 1}));
    fixture.send(newcomer, &handshake);
    assert!(!fixture.drain_closed().contains(&id));
    assert_eq!(flush(&mut fixture, id).len(), 100);
}
