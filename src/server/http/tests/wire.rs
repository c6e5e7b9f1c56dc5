//! Tests for request parsing: incomplete and pipelined requests, body framing, and invalid input.

use proptest::prelude::*;

use super::*;

/// The start of a request head, to which tests append further headers and a body. The response
/// echoes the body.
const FIRE_EVENT_HEAD: &str = "PUT /v1/event/fire/e HTTP/1.1\r\nHost: ::1\r\n";

#[test]
fn pipelined_http_requests_get_responses_in_order() {
    let mut fixture = Fixture::new().with_http();
    let id = fixture.connect_to(Service::Http);
    let requests = [
        format_request("GET /v1/agent/members", "", ""),
        "\r\n".to_owned(),
        format_request("PUT /v1/query/x?timeout=1s", "", ""),
        format_request("GET /nope", "", ""),
        format_request("GET /ui", "Connection: close\r\n", ""),
        format_request("PUT /v1/agent/leave", "", ""),
    ];
    fixture.send(id, requests.concat().as_bytes());
    assert_eq!(
        parse_responses(&fixture.drain_output(id)).len(),
        1,
        "the query is not done"
    );
    fixture.advance_clock(Duration::from_secs(2));
    let statuses: Vec<_> = parse_responses(&fixture.drain_output(id))
        .iter()
        .map(|response| response.status)
        .collect();
    assert_eq!(statuses, [200, 404, 302]);
    // The leave request follows `Connection: close`, so it is never executed.
    assert!(fixture.closes_after_flush(id) && !fixture.node.has_exited());
}

#[test]
fn bodies_use_content_length_or_chunked_encoding() {
    let mut fixture = Fixture::new().with_http();
    let chunked_header = "Transfer-Encoding: chunked\r\n\r\n";
    for (framed_body, expected_body) in [
        ("Content-Length: 3\r\n\r\nabc", "abc"),
        (&*format!("{chunked_header}3\r\nabc\r\n0\r\n\r\n"), "abc"),
        (
            &*format!("{chunked_header}01;x=y\r\na\r\n2 \r\nbc\r\n0\r\nX: y\r\n\r\n"),
            "abc",
        ),
        // An empty chunked body.
        (&*format!("{chunked_header}0\r\n\r\n"), ""),
    ] {
        let response = fixture.request_raw(&format!("{FIRE_EVENT_HEAD}{framed_body}"));
        assert_eq!(
            (response.status, &response.json()["Text"]),
            (200, &expected_body.into()),
            "{framed_body}"
        );
    }
}

#[test]
fn expect_continue_gets_interim_response_unless_body_is_too_large() {
    let mut fixture = Fixture::new().with_http();
    let id = fixture.connect_to(Service::Http);
    fixture.send(
        id,
        format!("{FIRE_EVENT_HEAD}Expect: 100-continue\r\nContent-Length: 1\r\n\r\n").as_bytes(),
    );
    assert_eq!(fixture.drain_output(id), "HTTP/1.1 100 Continue\r\n\r\n");
    fixture.send(id, b"x");
    assert_eq!(parse_responses(&fixture.drain_output(id))[0].status, 200);
    let oversized =
        format!("{FIRE_EVENT_HEAD}Expect: 100-continue\r\nContent-Length: 70000\r\n\r\n");
    assert_eq!(fixture.request_raw(&oversized).status, 413);
}

#[test]
fn tls_handshake_is_rejected_immediately() {
    let mut fixture = Fixture::new().with_http();
    let id = fixture.connect_to(Service::Http);
    // The start of a TLS ClientHello, after which the client waits for the server.
    fixture.send(id, b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc");
    assert_eq!(parse_responses(&fixture.drain_output(id))[0].status, 400);
    assert!(fixture.closes_after_flush(id));
}

#[test]
fn malformed_or_ambiguous_request_is_rejected_and_closed() {
    let mut fixture = Fixture::new().with_http();
    let long_value = "x".repeat(20_000);
    for (request, expected_status) in [
        // A missing or duplicate `Host` header.
        ("GET / HTTP/1.1\r\n\r\n", 400),
        ("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400),
        // Invalid request lines.
        ("nonsense\r\n\r\n", 400),
        ("GET /\r\n\r\n", 400),
        ("GET / HTTP/2.0\r\nHost: ::1\r\n\r\n", 400),
        // A duplicate, malformed or oversized `Content-Length`.
        (
            &*format!("{FIRE_EVENT_HEAD}Content-Length: 1\r\nContent-Length: 1\r\n\r\nx"),
            400,
        ),
        (
            &*format!("{FIRE_EVENT_HEAD}Content-Length: +1\r\n\r\nx"),
            400,
        ),
        (
            &*format!("{FIRE_EVENT_HEAD}Content-Length: 1, 1\r\n\r\nx"),
            400,
        ),
        (
            &*format!("{FIRE_EVENT_HEAD}Content-Length: 99999999999999999999999\r\n\r\nx"),
            413,
        ),
        // Conflicting framing headers, then an unsupported transfer encoding.
        (
            &*format!("{FIRE_EVENT_HEAD}Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n"),
            400,
        ),
        (
            &*format!("{FIRE_EVENT_HEAD}Transfer-Encoding: gzip, chunked\r\n\r\n"),
            501,
        ),
        // A chunk size that is not a number, is smaller than the data, or exceeds the body limit.
        (
            &*format!("{FIRE_EVENT_HEAD}Transfer-Encoding: chunked\r\n\r\nx\r\n"),
            400,
        ),
        (
            &*format!("{FIRE_EVENT_HEAD}Transfer-Encoding: chunked\r\n\r\n1\r\nab\r\n"),
            400,
        ),
        (
            &*format!("{FIRE_EVENT_HEAD}Transfer-Encoding: chunked\r\n\r\nffffff\r\n"),
            413,
        ),
        // A bare line feed, a form feed and a bare carriage return, which a proxy might treat as
        // line endings.
        (
            &*format!("{FIRE_EVENT_HEAD}Transfer-Encoding: chunked\r\n\r\n1\na\r\n0\r\n\r\n"),
            400,
        ),
        (
            &*format!("{FIRE_EVENT_HEAD}Transfer-Encoding: chunked\r\n\r\n1\x0c\r\na\r\n0\r\n\r\n"),
            400,
        ),
        (
            &*format!("{FIRE_EVENT_HEAD}Transfer-Encoding: chunked\r\n\r\n0\r\nX: y\rZ: y\r\n\r\n"),
            400,
        ),
        // Trailers over the size limit: many short lines, and one long line that ends in a bare
        // line feed.
        (
            &*format!(
                "{FIRE_EVENT_HEAD}Transfer-Encoding: chunked\r\n\r\n0\r\n{}",
                "X: y\r\n".repeat(5000)
            ),
            400,
        ),
        (
            &*format!(
                "{FIRE_EVENT_HEAD}Transfer-Encoding: chunked\r\n\r\n0\r\n{}\n",
                "x".repeat(16_383)
            ),
            400,
        ),
        // An unsupported expectation, then heads that are too long or have too many headers.
        (&*format!("{FIRE_EVENT_HEAD}Expect: tea\r\n\r\n"), 417),
        (&*format!("{FIRE_EVENT_HEAD}X: {long_value}\r\n\r\n"), 431),
        (&*format!("{FIRE_EVENT_HEAD}X: {long_value}"), 431),
        (
            &*format!("{FIRE_EVENT_HEAD}{}\r\n", "X: y\r\n".repeat(100)),
            431,
        ),
    ] {
        let id = fixture.connect_to(Service::Http);
        fixture.send(id, request.as_bytes());
        let responses = parse_responses(&fixture.drain_output(id));
        assert_eq!(responses.len(), 1, "{request:.200}");
        assert_eq!(responses[0].status, expected_status, "{request:.200}");
        assert!(
            responses[0].headers.contains("Connection: close") && fixture.closes_after_flush(id)
        );
    }
}

#[test]
fn rejection_after_head_request_has_its_body() {
    let mut fixture = Fixture::new().with_http();
    let id = fixture.start_request("HEAD /", "", "");
    fixture.drain_output(id);
    let request = format_request("PUT /v1/event/fire/e", "Content-Length: 99999\r\n", "");
    fixture.send(id, request.as_bytes());
    let output = fixture.drain_output(id);
    assert!(output.contains("body exceeds the limit"), "{output}");
}

fn arbitrary_request() -> impl Strategy<Value = String> {
    let chunked = "Transfer-Encoding: chunked\r\n";
    prop_oneof![
        Just(format_request("GET /v1/agent/members", "", "")),
        Just(format_request("GET /nope?a=%zz&&=b", "", "")),
        Just(format_request("HEAD /ui/", "", "")),
        Just(format_request("PUT /v1/event/fire/e", "", "payload")),
        Just(
            format_request("PUT /v1/event/fire/e", chunked, "")
                + "3\r\nabc\r\n2;a\r\nde\r\n0\r\n\r\n"
        ),
        Just(format_request("PUT /v1/agent/tags", "", "{\"a\":\"b\"}")),
        Just("\r\n\n".to_owned()),
        Just("GET /v1/coordinate/nodes HTTP/1.1\nHost: ::1\n\n".to_owned()),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// Responses do not depend on how the request bytes are split across reads.
    #[test]
    fn parsing_is_independent_of_read_boundaries(
        requests in prop::collection::vec(arbitrary_request(), 1..8),
        chunk_lens in prop::collection::vec(1..40usize, 1..200),
    ) {
        let bytes = requests.concat().into_bytes();
        let mut fixture = Fixture::new().with_http();
        let unsplit_client = fixture.connect_to(Service::Http);
        fixture.send(unsplit_client, &bytes);
        let expected = fixture.drain_output(unsplit_client);
        let mut fixture = Fixture::new().with_http();
        let split_client = fixture.connect_to(Service::Http);
        let mut unsent = &bytes[..];
        let mut actual = String::new();
        for chunk_len in chunk_lens.into_iter().cycle() {
            let (chunk, remainder) = unsent.split_at(chunk_len.min(unsent.len()));
            fixture.send(split_client, chunk);
            actual += &fixture.drain_output(split_client);
            unsent = remainder;
            if unsent.is_empty() {
                break;
            }
        }
        prop_assert_eq!(actual, expected);
    }
}
