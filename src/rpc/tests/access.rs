//! Tests for the handshake and authentication.

use super::*;
use crate::rpc::FAILED_AUTHS_MAX;

fn auth_body(token: &str) -> Json {
    json!({"AuthKey": token})
}

#[test]
fn command_before_handshake_closes_connection() {
    for (command, body) in sample_requests() {
        if command == "handshake" {
            continue;
        }
        let mut fixture = Fixture::with_auth_token("secret");
        let id = fixture.connect();
        assert_eq!(
            fixture.call_for_error(id, command, 5, body),
            "Handshake required"
        );
        assert!(fixture.closes_after_flush(id), "{command}");
        fixture.send(id, &encode_request("handshake", 6, json!({"Version": 1})));
        assert!(
            fixture.drain_bytes(id).is_empty(),
            "further input is ignored"
        );
    }
}

#[test]
fn unauthenticated_command_gets_one_error_without_closing() {
    for (command, body) in sample_requests() {
        if matches!(command, "handshake" | "auth") {
            continue;
        }
        let mut fixture = Fixture::with_auth_token("secret");
        let id = fixture.connect_and_handshake();
        assert_eq!(
            fixture.call_for_error(id, command, 7, body.clone()),
            "Authentication required",
            "{command}"
        );
        assert!(!fixture.closes_after_flush(id));
        // A client may send the rejected request's body late or omit it. Neither case may desynchronize the connection.
        fixture.send(id, &encode_request(command, 8, NO_BODY));
        assert_eq!(fixture.drain_values(id).len(), 1);
        if !body.is_null() {
            fixture.send(id, &encode_msgpack(&body));
            assert!(
                fixture.drain_values(id).is_empty(),
                "{command}: the body must not be treated as a request"
            );
            fixture.send(id, &encode_request(command, 9, NO_BODY));
            assert_eq!(fixture.drain_values(id).len(), 1);
        }
        fixture.call_ok(id, "auth", 10, auth_body("secret"));
        assert!(fixture.call(id, "members", 11, NO_BODY).1.is_some());
    }
}

#[test]
fn repeated_auth_failures_close_connection() {
    let mut fixture = Fixture::with_auth_token("secret");
    let id = fixture.connect_and_handshake();
    for seq in 1..=u64::from(FAILED_AUTHS_MAX) {
        assert!(!fixture.closes_after_flush(id));
        assert_eq!(
            fixture.call_for_error(id, "auth", seq, auth_body("guess")),
            "Invalid authentication token"
        );
    }
    assert!(fixture.closes_after_flush(id));
    assert_eq!(
        fixture.node.sessions().rpc_stats().auth_failures,
        u64::from(FAILED_AUTHS_MAX)
    );
}

#[test]
fn incomplete_handshake_or_auth_times_out() {
    let mut fixture = Fixture::with_auth_token("secret");
    let silent_client = fixture.connect();
    let unauthenticated_client = fixture.connect_and_handshake();
    let authenticated_client = fixture.connect_and_handshake();
    fixture.call_ok(authenticated_client, "auth", 1, auth_body("secret"));
    // The default handshake timeout is 10 seconds.
    fixture.advance_clock(Duration::from_millis(9_900));
    assert_eq!(fixture.node.connections_mut().poll_close(), None);
    fixture.advance_clock(Duration::from_millis(200));
    let mut closed_clients = vec![
        fixture.node.connections_mut().poll_close().unwrap(),
        fixture.node.connections_mut().poll_close().unwrap(),
    ];
    closed_clients.sort();
    assert_eq!(closed_clients, [silent_client, unauthenticated_client]);
    assert_eq!(fixture.node.connections_mut().poll_close(), None);
    assert_eq!(fixture.node.sessions().rpc_stats().handshake_timeouts, 2);
    // An authenticated RPC client has no idle timeout.
    fixture.advance_clock(Duration::from_secs(1000));
    assert_eq!(fixture.node.connections_mut().poll_close(), None);
}

#[test]
fn unknown_command_closes_only_authenticated_connection() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    assert_eq!(
        fixture.call_for_error(id, "unknown-command", 4, NO_BODY),
        "Unsupported command"
    );
    assert!(fixture.closes_after_flush(id));
    let mut fixture = Fixture::with_auth_token("secret");
    let id = fixture.connect_and_handshake();
    assert_eq!(
        fixture.call_for_error(id, "unknown-command", 4, NO_BODY),
        "Authentication required"
    );
    assert!(!fixture.closes_after_flush(id));
}
