//! Tests for the liveness and readiness endpoints.

use super::*;
use crate::model::Operation;

/// Returns the statuses of `/livez` and `/readyz`.
fn probe(fixture: &mut Fixture) -> [u16; 2] {
    ["GET /livez", "GET /readyz"].map(|request_line| fixture.request(request_line, "", "").status)
}

#[test]
fn probes_need_no_token_host_name_or_client_slot() {
    for auth_token in [None, Some("secret".into())] {
        let mut fixture = Fixture::with_config(
            server::Config {
                auth_token,
                clients_max: 1,
                ..server::Config::default()
            },
            standalone_config("n1"),
        )
        .with_http();
        let header = "X-Consul-Token: secret\r\n";
        fixture.start_request("GET /v1/agent/members", header, "");
        assert_eq!(fixture.request("GET /metrics", header, "").status, 429);
        for service in [Service::Http, Service::Metrics] {
            for request_line in ["GET /livez", "HEAD /livez", "GET /readyz", "HEAD /readyz"] {
                for headers in [
                    "Host: 10.244.1.7:7374\r\nUser-Agent: kube-probe/1.31",
                    "Host: lb.example\r\nUser-Agent: Mozilla/5.0 (compatible; monitor)",
                ] {
                    let id = fixture.connect_to(service);
                    let request = format!("{request_line} HTTP/1.1\r\n{headers}\r\n\r\n");
                    fixture.send(id, request.as_bytes());
                    let response = parse_responses(&fixture.drain_output(id)).remove(0);
                    assert_eq!((response.status, &*response.body), (200, ""), "{request}");
                    assert!(fixture.closes_after_flush(id));
                }
            }
        }
    }
}

#[test]
fn node_that_has_not_reached_a_seed_is_live_but_not_ready() {
    let mut config = standalone_config("n1");
    config.gossip.seeds = vec!["seed.example".into()];
    let cluster = standalone_node(Instant::now(), config);
    let mut fixture =
        Fixture::with_cluster(Instant::now(), server::Config::default(), cluster).with_http();
    assert_eq!(probe(&mut fixture), [200, 503]);
    fixture.advance_clock(Duration::from_secs(600));
    assert_eq!(probe(&mut fixture), [200, 503]);
}

#[test]
fn node_is_not_ready_once_it_leaves_or_stops() {
    for should_leave in [true, false] {
        let mut fixture = Fixture::new().with_http();
        assert_eq!(probe(&mut fixture), [200, 200]);
        let now = fixture.now;
        fixture.node.with_cluster(now, |serf| {
            if should_leave {
                serf.start(now, Operation::Leave);
            } else {
                serf.shutdown(now);
            }
        });
        assert_eq!(probe(&mut fixture), [200, 503]);
    }
}
