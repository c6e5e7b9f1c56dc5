//! Access control.

use super::*;
use crate::rpc::FAILED_AUTHS_MAX;

const STATUS: &str = "GET /v1/agent/members";

/// Headers that only browsers send.
const BROWSERS: [&str; 2] = [
    "Accept-Language: en\r\n",
    "User-Agent: Mozilla/5.0 (X11)\r\n",
];

#[test]
fn token_is_required_except_for_status_page() {
    let mut scene = Scene::with_key("secret");
    let refused = scene.request(STATUS, "", "");
    assert_eq!(refused.status, 403);
    assert!(refused.headers.contains("\r\nWWW-Authenticate: Bearer\r\n"));
    for (header, status) in [
        ("Authorization: Bearer secret\r\n", 200),
        ("Authorization: bearer  secret \r\n", 200),
        ("X-Consul-Token: secret\r\n", 200),
        ("Authorization: Bearer secre\r\n", 403),
        ("Authorization: Bearer\r\n", 403),
        ("Authorization: Basic secret\r\n", 403),
        // The Basic credentials are meant for a proxy.
        (
            "X-Consul-Token: secret\r\nAuthorization: Basic eDp5\r\n",
            200,
        ),
        (
            "Authorization: Bearer secret\r\nOrigin: http://proxy.example\r\n",
            200,
        ),
        ("Authorization: Bearer secrets\r\n", 403),
    ] {
        assert_eq!(scene.request(STATUS, header, "").status, status, "{header}");
    }
    assert_eq!(scene.request("GET /ui/", "", "").status, 200);
    // Without the auth token, the request has no effect.
    assert_eq!(scene.request("PUT /v1/agent/leave", "", "").status, 403);
    assert!(!scene.node.has_ended());
}

#[test]
fn cross_site_requests_are_rejected() {
    let mut scene = Scene::new();
    for (line, headers, status) in [
        (STATUS, "Sec-Fetch-Site: same-origin\r\n", 200),
        (STATUS, "Sec-Fetch-Site: none\r\n", 200),
        (STATUS, "Sec-Fetch-Site: cross-site\r\n", 403),
        (
            STATUS,
            "Sec-Fetch-Site: same-site\r\nSec-Fetch-Mode: navigate\r\n",
            403,
        ),
        (
            "GET /ui/",
            "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: navigate\r\n",
            200,
        ),
        (
            "GET /ui/",
            "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: no-cors\r\n",
            403,
        ),
        (STATUS, "Origin: http://127.0.0.1:7374\r\n", 200),
        (STATUS, "Origin: http://127.0.0.1:8000\r\n", 403),
        (STATUS, "Origin: null\r\n", 403),
        (
            "PUT /v1/agent/leave",
            "Origin: http://evil.example\r\n",
            403,
        ),
        // An old browser submits a form without identifying its origin.
        ("POST /v1/agent/leave", BROWSERS[0], 403),
        ("POST /v1/agent/leave", BROWSERS[1], 403),
        ("POST /v1/event/fire/x", "", 200),
        // A proxy may forward its upstream address as the host.
        (
            "PUT /v1/event/fire/x",
            "Sec-Fetch-Site: same-origin\r\nOrigin: https://any.example\r\n",
            200,
        ),
        (
            "PUT /v1/event/fire/x",
            "Origin: http://serf.example:8080\r\n",
            200,
        ),
    ] {
        let answer = scene.request(line, headers, "");
        assert_eq!(answer.status, status, "{line} {headers}: {answer:?}");
    }
    assert!(!scene.node.has_ended());
}

#[test]
fn dns_rebinding_hosts_are_rejected() {
    let ask = |scene: &mut Scene, host: &str| {
        let statuses = BROWSERS.map(|browser| {
            let request = format!("{STATUS} HTTP/1.1\r\nHost: {host}\r\n{browser}\r\n");
            scene.ask(&request).status
        });
        assert_eq!(statuses[0], statuses[1]);
        statuses[0]
    };
    let mut scene = Scene::new();
    for (host, status) in [
        ("127.0.0.1:7374", 200),
        ("[::1]:7374", 200),
        ("10.0.0.1", 200),
        ("localhost:7374", 200),
        ("LOCALHOST", 200),
        ("DB1.:7374", 200),
        ("db2.example", 200),
        ("serf.example", 200),
        ("db1.example", 403),
        ("evil.example:7374", 403),
        ("localhost.evil.example", 403),
        ("", 403),
    ] {
        assert_eq!(ask(&mut scene, host), status, "{host}");
    }
    // Non-browser clients may use service names and aliases.
    let request = format!("{STATUS} HTTP/1.1\r\nHost: serf.service\r\nUser-Agent: curl/8\r\n\r\n");
    assert_eq!(scene.ask(&request).status, 200);
    // A client with the auth token may send any hostname.
    let mut scene = Scene::with_key("secret");
    let key = "Authorization: Bearer secret\r\n";
    let request = format!("{STATUS} HTTP/1.1\r\nHost: any.example\r\n{key}\r\n");
    assert_eq!(scene.ask(&request).status, 200);
}

/// The metrics page is unauthenticated, so its `Host` header is checked even if an auth token is configured.
#[test]
fn metrics_page_rejects_unknown_hosts_from_browsers() {
    for mut scene in [Scene::new(), Scene::with_key("secret")] {
        for (host, status) in [
            ("10.0.0.1:9102", 200),
            ("db1.internal.example:9102", 200),
            ("db2.example", 200),
            ("evil.example", 403),
        ] {
            let id = scene.connect_to(Service::Metrics);
            let [browser, _] = BROWSERS;
            let request = format!("GET /metrics HTTP/1.1\r\nHost: {host}\r\n{browser}\r\n");
            scene.send(id, request.as_bytes());
            assert_eq!(answers(&scene.receive(id))[0].status, status, "{host}");
        }
        let id = scene.connect_to(Service::Metrics);
        let scrape =
            b"GET /metrics HTTP/1.1\r\nHost: serf.service\r\nUser-Agent: Prometheus/2.42\r\n\r\n";
        scene.send(id, scrape);
        assert_eq!(answers(&scene.receive(id))[0].status, 200);
    }
}

#[test]
fn http_auth_failures_are_counted_and_limited() {
    let mut scene = Scene::with_key("secret");
    let id = scene.connect();
    let guess = request(STATUS, "Authorization: Bearer guess\r\n", "");
    scene.send(id, guess.repeat(100).as_bytes());
    let statuses: Vec<_> = answers(&scene.receive(id))
        .iter()
        .map(|answer| answer.status)
        .collect();
    assert_eq!(statuses, [403; FAILED_AUTHS_MAX as usize]);
    assert!(scene.is_ending(id));
    let counters = scene.node.sessions().figures();
    assert_eq!(counters.auth_failures, u64::from(FAILED_AUTHS_MAX));
}

#[test]
fn client_over_limit_gets_429_until_slot_frees() {
    let mut scene = Scene::with(rpc::Config {
        clients_max: 1,
        ..rpc::Config::default()
    });
    let one = scene.begin(STATUS, "", "");
    let other = scene.connect();
    let mut statuses = Vec::new();
    for _ in 0..3 {
        scene.send(other, request(STATUS, "", "").as_bytes());
        statuses.push(answers(&scene.receive(other))[0].status);
    }
    assert_eq!(statuses, [429; 3]);
    scene.node.handle_gone(scene.now, one);
    scene.send(other, request(STATUS, "", "").as_bytes());
    assert_eq!(answers(&scene.receive(other))[0].status, 200);
}
