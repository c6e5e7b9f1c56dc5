//! Tests for misbehaving clients: invalid input disconnects only its sender, and a flood of
//! requests is stopped by backpressure.

use super::*;

#[test]
fn malformed_header_closes_only_sender() {
    for bytes in [
        // A marker that MessagePack reserves.
        &b"\xc1"[..],
        // Another protocol.
        b"GET / HTTP/1.1\r\n\r\n",
        // An integer instead of a map.
        b"\x05",
        // A negative `Seq`.
        b"\x81\xa3Seq\xff",
        // A `Command` that is an integer, and one that is invalid UTF-8.
        b"\x82\xa7Command\x05\xa3Seq\x01",
        b"\x82\xa7Command\xa4\xff\xff\xff\xff\xa3Seq\x01",
        // A map and a byte string that declare the maximum length.
        b"\xdf\xff\xff\xff\xff",
        b"\xc6\xff\xff\xff\xff",
        // Arrays nested 100 levels deep.
        &[&[0x91; 100][..], b"\x05"].concat(),
    ] {
        let mut fixture = Fixture::new();
        let offender = fixture.connect_and_handshake();
        let bystander = fixture.connect_and_handshake();
        fixture.send(offender, bytes);
        fixture.drain_bytes(offender);
        assert!(fixture.closes_after_flush(offender), "{bytes:x?}");
        assert!(fixture.call(bystander, "members", 1, NO_BODY).1.is_some());
    }
}

#[test]
fn malformed_body_closes_only_sender() {
    for (command, body) in [
        ("event", json!({"Name": 5})),
        ("event", json!({"Payload": {}})),
        ("join", json!({"Existing": "x"})),
        ("stop", json!({"Stop": "x"})),
        ("query", json!({"RelayFactor": 256})),
        ("handshake", json!("no map")),
    ] {
        let mut fixture = Fixture::new();
        let offender = fixture.connect_and_handshake();
        let bystander = fixture.connect_and_handshake();
        fixture.send(offender, &encode_command(command, 1, body.clone()));
        assert!(fixture.drain_bytes(offender).is_empty());
        assert!(fixture.closes_after_flush(offender), "{command} {body:?}");
        assert!(fixture.call(bystander, "members", 1, NO_BODY).1.is_some());
    }
}

#[test]
fn oversized_command_is_rejected_by_declared_length() {
    let config = Config {
        command_bytes_max: 100_000,
        ..Config::default()
    };
    let mut fixture = Fixture::with_config(config, standalone_config("n1"));
    let id = fixture.connect_and_handshake();
    fixture.send(id, &encode_command("event", 1, NO_BODY));
    // The start of a body whose `Name` declares a length of 100,000 bytes.
    fixture.send(id, b"\x81\xa4Name\xdb\x00\x01\x86\xa0");
    assert!(fixture.closes_after_flush(id));
    // Before authentication, a frame is limited to 16 KiB. This header declares a 16 KiB `Command`
    // string, so the whole frame would exceed the limit.
    let unauthenticated_client = fixture.connect();
    fixture.send(unauthenticated_client, b"\x82\xa7Command\xda\x40\x00");
    assert!(fixture.closes_after_flush(unauthenticated_client));
}

#[test]
fn items_of_a_command_are_limited_by_the_memory_budget() {
    // The map, the field's name and the list are items too.
    const NAMES_MAX: usize = 4096 - 3;
    for (command, field_name) in [
        ("query-targets", "FilterNodes"),
        ("query", "FilterNodes"),
        ("tags", "DeleteTags"),
        ("join", "Existing"),
    ] {
        for name_count in [NAMES_MAX, NAMES_MAX + 1] {
            let config = Config::for_budget(crate::model::MemoryBudget::new(8 << 20));
            let mut fixture = Fixture::with_config(config, standalone_config("n1"));
            let id = fixture.connect_and_handshake();
            let body = json!({field_name: vec!["a"; name_count]});
            fixture.send(id, &encode_command(command, 1, body));
            fixture.drain_bytes(id);
            assert_eq!(
                fixture.closes_after_flush(id),
                name_count > NAMES_MAX,
                "{command}"
            );
        }
    }
}

#[test]
fn commands_behind_pending_join_are_bounded() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    let join_addresses = ["127.0.0.1:1"];
    fixture.send(
        id,
        &encode_command("join", 1, json!({"Existing": join_addresses})),
    );
    let members_request = encode_command("members", 2, NO_BODY);
    let mut sent_bytes = 0;
    while fixture.node.connections().wants_read(id) {
        fixture.send(id, &members_request);
        sent_bytes += members_request.len();
        assert!(sent_bytes < 1_000_000);
    }
}

#[test]
fn unread_responses_apply_backpressure() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    let members_request = encode_command("members", 2, NO_BODY);
    let mut request_count = 0;
    while fixture.node.connections().wants_read(id) {
        fixture
            .node
            .handle_client_bytes(fixture.now, id, &members_request);
        request_count += 1;
        assert!(request_count < 100_000);
    }
    assert!(fixture.node.connections().sendable_bytes(id) < 1_000_000);
    // Once the client reads, every request gets a response.
    let mut value_count = 0;
    loop {
        let values = fixture.drain_values(id);
        if values.is_empty() {
            break;
        }
        value_count += values.len();
    }
    // Each response consists of a header and a body.
    assert_eq!(value_count, 2 * request_count);
}

#[test]
fn paused_client_resumes_below_half_of_high_water_mark() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    fixture.send(id, &encode_command("members", 2, NO_BODY).repeat(10_000));
    // The client resumes only once its outbox has drained below half of the high-water mark.
    let sendable_bytes = fixture.node.connections().sendable_bytes(id);
    fixture
        .node
        .connections_mut()
        .handle_sent(id, sendable_bytes / 4);
    assert!(!fixture.node.has_deferred_work());
    fixture
        .node
        .connections_mut()
        .handle_sent(id, sendable_bytes / 2);
    assert!(fixture.node.has_deferred_work());
}

#[test]
fn integers_0_and_1_stand_for_booleans() {
    let run = |command: &str, body: &Json| {
        let mut fixture = Fixture::new();
        let id = fixture.connect();
        if command == "handshake" {
            fixture.call_ok(id, command, 0, body.clone());
            // Only an extended client may set this field.
            fixture.send(id, &encode_command("stream", 1, json!({"Prefetch": 1})));
        } else {
            fixture.call_ok(id, "handshake", 0, json!({"Version": 1, "Extended": true}));
            fixture.call_ok(id, "stream", 1, json!({"Type": "user"}));
            fixture.send(id, &encode_command(command, 2, body.clone()));
        }
        fixture.advance_clock(Duration::from_secs(10));
        fixture.drain_values(id)
    };
    for (command, field_name) in [
        ("handshake", "Extended"),
        ("event", "Coalesce"),
        ("join", "Replay"),
        ("force-leave", "Prune"),
        ("query", "RequestAck"),
        ("query", "Outcomes"),
    ] {
        for (integer, boolean) in [(0, false), (1, true)] {
            let mut body = json!({"Version": 1, "Name": "a", "Node": "a", field_name: boolean});
            let expected = run(command, &body);
            assert!(!expected.is_empty(), "{body}");
            body[field_name] = integer.into();
            assert_eq!(run(command, &body), expected, "{body}");
        }
    }
    for value in [json!(2), json!(-1), json!(1.0), json!("1")] {
        assert_eq!(run("event", &json!({"Coalesce": value})), []);
    }
}
