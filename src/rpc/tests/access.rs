//! Handshake and authentication.

use super::*;
use crate::rpc::FAILED_AUTHS_MAX;

fn key(key: &str) -> Json {
    json!({"AuthKey": key})
}

#[test]
fn command_before_handshake_closes_connection() {
    for (command, body) in every_request() {
        if command == "handshake" {
            continue;
        }
        let mut scene = Scene::with_key("secret");
        let id = scene.connect();
        assert_eq!(scene.ask(id, command, 5, body), "Handshake required");
        assert!(scene.is_ending(id), "{command}");
        scene.send(id, &request("handshake", 6, json!({"Version": 1})));
        assert!(scene.receive(id).is_empty(), "further input is ignored");
    }
}

#[test]
fn unauthenticated_command_keeps_the_connection_open_and_is_answered_once() {
    for (command, body) in every_request() {
        if matches!(command, "handshake" | "auth") {
            continue;
        }
        let mut scene = Scene::with_key("secret");
        let id = scene.client();
        assert_eq!(
            scene.ask(id, command, 7, body.clone()),
            "Authentication required",
            "{command}"
        );
        assert!(!scene.is_ending(id));
        // Repeat with a delayed body, and with an omitted body.
        scene.send(id, &request(command, 8, NONE));
        assert_eq!(scene.values(id).len(), 1);
        if !body.is_null() {
            scene.send(id, &encode(&body));
            assert!(
                scene.values(id).is_empty(),
                "{command}: the body is no request"
            );
            scene.send(id, &request(command, 9, NONE));
            assert_eq!(scene.values(id).len(), 1);
        }
        assert_eq!(scene.ask(id, "auth", 10, key("secret")), "");
        assert!(scene.exchange(id, "members", 11, NONE).1.is_some());
    }
}

#[test]
fn repeated_auth_failures_close_connection() {
    let mut scene = Scene::with_key("secret");
    let id = scene.client();
    for seq in 1..=u64::from(FAILED_AUTHS_MAX) {
        assert!(!scene.is_ending(id));
        assert_eq!(
            scene.ask(id, "auth", seq, key("guess")),
            "Invalid authentication token"
        );
    }
    assert!(scene.is_ending(id));
    assert_eq!(scene.node.sessions().figures().auth_failures, 16);
}

#[test]
fn slow_handshakes_and_authentications_close_the_connection() {
    let mut scene = Scene::with_key("secret");
    let silent = scene.connect();
    let greeted = scene.client();
    let let_in = scene.client();
    assert_eq!(scene.ask(let_in, "auth", 1, key("secret")), "");
    scene.wait(Duration::from_millis(9_900));
    assert_eq!(scene.node.connections_mut().poll_close(), None);
    scene.wait(Duration::from_millis(200));
    let mut closed = vec![
        scene.node.connections_mut().poll_close().unwrap(),
        scene.node.connections_mut().poll_close().unwrap(),
    ];
    closed.sort();
    assert_eq!(closed, [silent, greeted]);
    assert_eq!(scene.node.connections_mut().poll_close(), None);
    assert_eq!(scene.node.sessions().figures().handshake_timeouts, 2);
    scene.wait(Duration::from_secs(1000));
    assert_eq!(scene.node.connections_mut().poll_close(), None);
}

#[test]
fn unknown_command_closes_connection() {
    let mut scene = Scene::new();
    let id = scene.client();
    assert_eq!(scene.ask(id, "nope", 4, NONE), "Unsupported command");
    assert!(scene.is_ending(id));
    let mut scene = Scene::with_key("secret");
    let id = scene.client();
    assert_eq!(scene.ask(id, "nope", 4, NONE), "Authentication required");
    assert!(!scene.is_ending(id));
}
