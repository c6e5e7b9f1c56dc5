//! Tests of the `request` command, and of responding with a failure.

use super::*;

pub(super) fn connect_extended(fixture: &mut Fixture) -> ConnectionId {
    let id = fixture.connect();
    fixture.call_ok(id, "handshake", 0, json!({"Version": 1, "Extended": true}));
    id
}

/// Drains a stream's records, and returns the `ID` of each.
pub(super) fn drain_request_ids(fixture: &mut Fixture, id: ConnectionId) -> Vec<u64> {
    let values = fixture.drain_values(id);
    values
        .chunks(2)
        .map(|record| u64_field(&record[1], "ID"))
        .collect()
}

/// Drains a client's responses to `request`, and returns the `Seq`, `Error` and `Status` of each.
pub(super) fn drain_results(fixture: &mut Fixture, id: ConnectionId) -> Vec<(u64, String, String)> {
    let values = fixture.drain_values(id);
    let results = values.chunks(2).map(|message| {
        let header = &message[0];
        let body = &message[1];
        (
            u64_field(header, "Seq"),
            str_field(header, "Error"),
            str_field(body, "Status"),
        )
    });
    results.collect()
}

#[test]
fn concurrent_requests_get_one_response_each_when_they_complete() {
    let mut fixture = Fixture::new();
    let caller = connect_extended(&mut fixture);
    let handler = connect_extended(&mut fixture);
    fixture.call_ok(handler, "stream", 1, json!({"Type": "query:get"}));
    for (seq, node, name) in [
        (1, "n1", "get"),
        (2, "n1", "get"),
        (3, "n1", "get"),
        (4, "n1", "put"),
        (5, "n2", "get"),
    ] {
        fixture.send(
            caller,
            &encode_command("request", seq, json!({"Node": node, "Name": name})),
        );
    }
    let ids = drain_request_ids(&mut fixture, handler);
    assert_eq!(ids.len(), 3);
    fixture.call_ok(
        handler,
        "respond",
        2,
        json!({"ID": ids[2], "Payload": "value"}),
    );
    fixture.call_ok(
        handler,
        "respond",
        3,
        json!({"ID": ids[1], "Error": "db down"}),
    );
    assert_ne!(
        fixture.call_for_error(handler, "respond", 4, json!({"ID": ids[1]})),
        ""
    );
    fixture.advance_clock(Duration::from_secs(5));
    let expected = [
        (
            4,
            "request to n1: no-handler: add an event handler for this name: request:put=COMMAND",
            "no-handler",
        ),
        (
            5,
            "request to n2: down: not a member of the cluster",
            "down",
        ),
        (3, "", "ok"),
        (2, "request to n1: failed: db down", "failed"),
        (
            1,
            "request to n1: timed-out: acknowledged, but no result before the timeout",
            "timed-out",
        ),
    ];
    let expected = expected.map(|(seq, error, status)| (seq, error.to_owned(), status.to_owned()));
    assert_eq!(drain_results(&mut fixture, caller), expected);
}

#[test]
fn request_that_is_not_sent_has_an_empty_status() {
    let mut fixture = Fixture::new();
    let plain = fixture.connect_and_handshake();
    let extended = connect_extended(&mut fixture);
    for (client, body, expected_error) in [
        (plain, json!({"Node": "n1"}), "requires Extended"),
        (extended, json!({"Name": "get"}), "requires a Node"),
        (
            extended,
            json!({"Node": "n1", "Name": "_serf_ping"}),
            "prefix",
        ),
        (
            extended,
            json!({"Node": "n1", "Payload": "x".repeat(1000)}),
            "exceeds",
        ),
    ] {
        let (header, body) = fixture.call(client, "request", 1, body);
        assert!(
            str_field(&header, "Error").contains(expected_error),
            "{header}"
        );
        assert_eq!(str_field(&body.unwrap(), "Status"), "");
    }
    let error = fixture.call_for_error(plain, "respond", 2, json!({"ID": 1, "Error": "no"}));
    assert!(error.contains("requires Extended"));
}

/// A node with a budget of 32 MiB, and a client that has sent it `count` requests named `hang`,
/// which get no response.
fn fixture_with_hanging_requests(count: u64) -> (Fixture, ConnectionId) {
    let budget = crate::model::MemoryBudget::new(32 << 20);
    let mut serf_config = standalone_config("n1");
    serf_config.gossip.memory_budget = budget;
    let mut fixture = Fixture::with_config(Config::for_budget(budget), serf_config);
    let caller = connect_extended(&mut fixture);
    let handler = connect_extended(&mut fixture);
    fixture.call_ok(handler, "stream", 1, json!({"Type": "query:hang"}));
    for seq in 1..=count {
        let body = json!({"Node": "n1", "Name": "hang", "Timeout": 10_000_000_000_u64});
        fixture.send(caller, &encode_command("request", seq, body));
    }
    (fixture, caller)
}

#[test]
fn requests_beyond_capacity_wait_until_their_timeout() {
    let (mut fixture, caller) = fixture_with_hanging_requests(2000);
    fixture.advance_clock(Duration::from_millis(9900));
    assert_eq!(drain_results(&mut fixture, caller), []);
    fixture.advance_clock(Duration::from_millis(110));
    let values = fixture.drain_values(caller);
    assert_eq!(values.len(), 2 * 2000);
    let bodies = values.iter().skip(1).step_by(2);
    let unsent = bodies.filter(|body| str_field(body, "Reason").starts_with("not sent"));
    let rans = Vec::from_iter(unsent.map(|body| str_field(body, "Ran")));
    assert!(rans.len() > 1800 && rans.iter().all(|ran| ran == "no"));
}

#[test]
fn backlog_is_bounded_and_spares_other_members() {
    let (mut fixture, caller) = fixture_with_hanging_requests(5000);
    let mut results = Vec::new();
    // Unread responses pause the client, so each read lets the server handle more of the requests.
    while fixture.node.connections().sendable_bytes(caller) > 0 {
        results.extend(drain_results(&mut fixture, caller));
        fixture.advance_clock(Duration::ZERO);
    }
    assert!((1..2000).contains(&results.len()), "{}", results.len());
    assert!(results.iter().all(|(.., status)| status == "rejected"));

    let (_, body) = fixture.call(caller, "request", 0, json!({"Node": "n2", "Name": "hang"}));
    assert_eq!(str_field(&body.unwrap(), "Status"), "down");
    fixture.call_ok(caller, "query", 0, json!({"Name": "load"}));

    let used_bytes = |fixture: &Fixture| fixture.node.connections().memory_usage().response_bytes;
    assert!(used_bytes(&fixture) > 1_000_000);
    fixture.node.handle_disconnect(fixture.now, caller);
    assert!(used_bytes(&fixture) < 100_000);
}
