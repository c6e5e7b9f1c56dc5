//! Invalid input disconnects its sender and affects no other client.

use super::*;

#[test]
fn undecodable_bytes_close_that_client_only() {
    for bytes in [
        &b"\xc1"[..],
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x05",
        b"\x81\xa3Seq\xff",
        b"\x82\xa7Command\x05\xa3Seq\x01",
        b"\x82\xa7Command\xa4\xff\xff\xff\xff\xa3Seq\x01",
        b"\xdf\xff\xff\xff\xff",
        b"\xc6\xff\xff\xff\xff",
        &[&[0x91; 100][..], b"\x05"].concat(),
    ] {
        let mut scene = Scene::new();
        let (bad, good) = (scene.client(), scene.client());
        scene.send(bad, bytes);
        scene.receive(bad);
        assert!(scene.is_ending(bad), "{bytes:x?}");
        assert!(scene.exchange(good, "members", 1, NONE).1.is_some());
    }
}

#[test]
fn malformed_body_closes_only_that_client() {
    for (command, body) in [
        ("event", json!({"Name": 5})),
        ("event", json!({"Payload": {}})),
        ("join", json!({"Existing": "x"})),
        ("stop", json!({"Stop": "x"})),
        ("query", json!({"RelayFactor": 256})),
        ("handshake", json!("no map")),
    ] {
        let mut scene = Scene::new();
        let (bad, good) = (scene.client(), scene.client());
        scene.send(bad, &request(command, 1, body.clone()));
        assert!(scene.receive(bad).is_empty());
        assert!(scene.is_ending(bad), "{command} {body:?}");
        assert!(scene.exchange(good, "members", 1, NONE).1.is_some());
    }
}

#[test]
fn oversized_request_is_rejected_by_declared_length() {
    let config = Config {
        request_bytes_max: 100_000,
        ..Config::default()
    };
    let mut scene = Scene::with(config, lone_config("n1"));
    let id = scene.client();
    scene.send(id, &request("event", 1, NONE));
    scene.send(id, b"\x81\xa4Name\xdb\x00\x01\x86\xa0");
    assert!(scene.is_ending(id));
    // Before authentication the limit is lower.
    let stranger = scene.connect();
    scene.send(stranger, b"\x82\xa7Command\xda\x40\x00");
    assert!(scene.is_ending(stranger));
}

#[test]
fn requests_behind_a_pending_join_are_bounded() {
    let mut scene = Scene::new();
    let id = scene.client();
    let existing = ["127.0.0.1:1"];
    scene.send(id, &request("join", 1, json!({"Existing": existing})));
    let members = request("members", 2, NONE);
    let mut sent = 0;
    while scene.node.connections().wants_read(id) {
        scene.send(id, &members);
        sent += members.len();
        assert!(sent < 1_000_000);
    }
}

#[test]
fn unread_responses_apply_backpressure() {
    let mut scene = Scene::new();
    let id = scene.client();
    let members = request("members", 2, NONE);
    let mut sent = 0;
    while scene.node.connections().wants_read(id) {
        scene.node.handle_bytes(scene.now, id, &members);
        sent += 1;
        assert!(sent < 100_000);
    }
    assert!(scene.node.connections().pending_bytes(id) < 1_000_000);
    // Once the client reads, every request gets a response.
    let mut answers = 0;
    loop {
        let values = scene.values(id);
        if values.is_empty() {
            break;
        }
        answers += values.len();
    }
    assert_eq!(answers, 2 * sent);
}

#[test]
fn paused_client_resumes_below_low_watermark() {
    let mut scene = Scene::new();
    let id = scene.client();
    scene.send(id, &request("members", 2, NONE).repeat(10_000));
    let waiting = scene.node.connections().pending_bytes(id);
    scene.node.connections_mut().handle_sent(id, waiting / 4);
    assert!(!scene.node.has_ready());
    scene.node.connections_mut().handle_sent(id, waiting / 2);
    assert!(scene.node.has_ready());
}
