//! Parsing: incomplete and pipelined requests, all kinds of bodies, and invalid data.

use proptest::prelude::*;

use super::*;

const EVENT: &str = "PUT /v1/event/fire/e HTTP/1.1\r\nHost: ::1\r\n";

#[test]
fn pipelined_http_requests_get_responses_in_order() {
    let mut scene = Scene::new();
    let id = scene.connect();
    let requests = [
        request("GET /v1/agent/members", "", ""),
        "\r\n".to_owned(),
        request("PUT /v1/query/x?timeout=1s", "", ""),
        request("GET /nope", "", ""),
        request("GET /ui", "Connection: close\r\n", ""),
        request("PUT /v1/agent/leave", "", ""),
    ];
    scene.send(id, requests.concat().as_bytes());
    assert_eq!(
        answers(&scene.receive(id)).len(),
        1,
        "the query is not done"
    );
    scene.wait(Duration::from_secs(2));
    let statuses: Vec<_> = answers(&scene.receive(id))
        .iter()
        .map(|answer| answer.status)
        .collect();
    assert_eq!(statuses, [200, 404, 302]);
    assert!(scene.is_ending(id) && !scene.node.has_ended());
}

#[test]
fn bodies_use_content_length_or_chunked_encoding() {
    let mut scene = Scene::new();
    let chunked = "Transfer-Encoding: chunked\r\n\r\n";
    for (rest, text) in [
        ("Content-Length: 3\r\n\r\nabc", "abc"),
        (&*format!("{chunked}3\r\nabc\r\n0\r\n\r\n"), "abc"),
        (
            &*format!("{chunked}01;x=y\r\na\r\n2 \r\nbc\r\n0\r\nX: y\r\n\r\n"),
            "abc",
        ),
        (&*format!("{chunked}0\r\n\r\n"), ""),
    ] {
        let answer = scene.ask(&format!("{EVENT}{rest}"));
        assert_eq!(
            (answer.status, &answer.json()["Text"]),
            (200, &text.into()),
            "{rest}"
        );
    }
}

#[test]
fn expect_continue_gets_interim_response() {
    let mut scene = Scene::new();
    let id = scene.connect();
    scene.send(
        id,
        format!("{EVENT}Expect: 100-continue\r\nContent-Length: 1\r\n\r\n").as_bytes(),
    );
    assert_eq!(scene.receive(id), "HTTP/1.1 100 Continue\r\n\r\n");
    scene.send(id, b"x");
    assert_eq!(answers(&scene.receive(id))[0].status, 200);
    let refused = format!("{EVENT}Expect: 100-continue\r\nContent-Length: 70000\r\n\r\n");
    assert_eq!(scene.ask(&refused).status, 413);
}

#[test]
fn tls_handshake_is_rejected_immediately() {
    let mut scene = Scene::new();
    let id = scene.connect();
    // The start of a TLS ClientHello, after which the client waits for the server.
    scene.send(id, b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc");
    assert_eq!(answers(&scene.receive(id))[0].status, 400);
    assert!(scene.is_ending(id));
}

#[test]
fn ambiguous_requests_are_rejected() {
    let mut scene = Scene::new();
    let long = "x".repeat(20_000);
    for (request, status) in [
        ("GET / HTTP/1.1\r\n\r\n", 400),
        ("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400),
        ("nonsense\r\n\r\n", 400),
        ("GET /\r\n\r\n", 400),
        ("GET / HTTP/2.0\r\nHost: ::1\r\n\r\n", 400),
        (
            &*format!("{EVENT}Content-Length: 1\r\nContent-Length: 1\r\n\r\nx"),
            400,
        ),
        (&*format!("{EVENT}Content-Length: +1\r\n\r\nx"), 400),
        (&*format!("{EVENT}Content-Length: 1, 1\r\n\r\nx"), 400),
        (
            &*format!("{EVENT}Content-Length: 99999999999999999999999\r\n\r\nx"),
            413,
        ),
        (
            &*format!("{EVENT}Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n"),
            400,
        ),
        (
            &*format!("{EVENT}Transfer-Encoding: gzip, chunked\r\n\r\n"),
            501,
        ),
        (
            &*format!("{EVENT}Transfer-Encoding: chunked\r\n\r\nx\r\n"),
            400,
        ),
        (
            &*format!("{EVENT}Transfer-Encoding: chunked\r\n\r\n1\r\nab\r\n"),
            400,
        ),
        (
            &*format!("{EVENT}Transfer-Encoding: chunked\r\n\r\nffffff\r\n"),
            413,
        ),
        (
            &*format!("{EVENT}Transfer-Encoding: chunked\r\n\r\n1\na\r\n0\r\n\r\n"),
            400,
        ),
        (
            &*format!("{EVENT}Transfer-Encoding: chunked\r\n\r\n1\x0c\r\na\r\n0\r\n\r\n"),
            400,
        ),
        (
            &*format!("{EVENT}Transfer-Encoding: chunked\r\n\r\n0\r\nX: y\rZ: y\r\n\r\n"),
            400,
        ),
        // Many trailers, and one that ends in a bare line feed.
        (
            &*format!(
                "{EVENT}Transfer-Encoding: chunked\r\n\r\n0\r\n{}",
                "X: y\r\n".repeat(5000)
            ),
            400,
        ),
        (
            &*format!(
                "{EVENT}Transfer-Encoding: chunked\r\n\r\n0\r\n{}\n",
                "x".repeat(16_383)
            ),
            400,
        ),
        (&*format!("{EVENT}Expect: tea\r\n\r\n"), 417),
        (&*format!("{EVENT}X: {long}\r\n\r\n"), 431),
        (&*format!("{EVENT}X: {long}"), 431),
        (&*format!("{EVENT}{}\r\n", "X: y\r\n".repeat(100)), 431),
    ] {
        let id = scene.connect();
        scene.send(id, request.as_bytes());
        let answers = answers(&scene.receive(id));
        assert_eq!(answers.len(), 1, "{request:.200}");
        assert_eq!(answers[0].status, status, "{request:.200}");
        assert!(answers[0].headers.contains("Connection: close") && scene.is_ending(id));
    }
}

fn some_request() -> impl Strategy<Value = String> {
    let chunked = "Transfer-Encoding: chunked\r\n";
    prop_oneof![
        Just(request("GET /v1/agent/members", "", "")),
        Just(request("GET /nope?a=%zz&&=b", "", "")),
        Just(request("HEAD /ui/", "", "")),
        Just(request("PUT /v1/event/fire/e", "", "payload")),
        Just(request("PUT /v1/event/fire/e", chunked, "") + "3\r\nabc\r\n2;a\r\nde\r\n0\r\n\r\n"),
        Just(request("PUT /v1/agent/tags", "", "{\"a\":\"b\"}")),
        Just("\r\n\n".to_owned()),
        Just("GET /v1/coordinate/nodes HTTP/1.1\nHost: ::1\n\n".to_owned()),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// Responses do not depend on how the request bytes are split across reads.
    #[test]
    fn parsing_is_independent_of_read_boundaries(
        requests in prop::collection::vec(some_request(), 1..8),
        cuts in prop::collection::vec(1..40usize, 1..200),
    ) {
        let bytes = requests.concat().into_bytes();
        let mut scene = Scene::new();
        let whole = scene.connect();
        scene.send(whole, &bytes);
        let expected = scene.receive(whole);
        let mut scene = Scene::new();
        let cut = scene.connect();
        let (mut rest, mut got) = (&bytes[..], String::new());
        for length in cuts.into_iter().cycle() {
            let (piece, after) = rest.split_at(length.min(rest.len()));
            scene.send(cut, piece);
            got += &scene.receive(cut);
            rest = after;
            if rest.is_empty() {
                break;
            }
        }
        prop_assert_eq!(got, expected);
    }
}
