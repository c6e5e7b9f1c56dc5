//! Attacks by a client of the HTTP port: slow and oversized requests, as in Slowloris, and clients
//! that never read their responses.

use std::io::Write;
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use crate::case::AttackCase;
use crate::cluster::{AttackCluster, unique_id};

/// Number of connections that `connect_clients` opens.
const CLIENT_COUNT: usize = 128;
/// How long idle clients stay connected.
const IDLE_DURATION: Duration = Duration::from_millis(300);

pub(crate) const CASES: &[AttackCase] = &[
    AttackCase {
        name: "128 HTTP request bodies in one-byte chunks",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let body = "1\r\nx\r\n".repeat(60_000);
            let request_head =
                "PUT /v1/event/fire/e HTTP/1.1\r\nHost: ::1\r\nTransfer-Encoding: chunked\r\n\r\n";
            drop(connect_clients(cluster, &format!("{request_head}{body}")));
        },
    },
    AttackCase {
        name: "128 HTTP clients that send headers a byte at a time",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let mut clients = connect_clients(cluster, "");
            for byte in "GET /v1/agent/self HTTP/1.1\r\nHost: ::1\r\nX: ".bytes() {
                for client in &mut clients {
                    let _ = client.write_all(&[byte]);
                }
            }
        },
    },
    AttackCase {
        name: "128 HTTP clients with 1 MB of headers",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let headers = format!("X: {}\r\n", "x".repeat(1000)).repeat(1000);
            drop(connect_clients(
                cluster,
                &format!("GET / HTTP/1.1\r\n{headers}"),
            ));
        },
    },
    AttackCase {
        name: "128 HTTP clients that list members and never read",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let clients = connect_clients(cluster, &http_get("/v1/agent/members").repeat(5000));
            std::thread::sleep(IDLE_DURATION);
            drop(clients);
        },
    },
    AttackCase {
        name: "128 half-closed HTTP clients that never read",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let clients = connect_clients(cluster, &http_get("/v1/agent/metrics").repeat(500));
            for client in &clients {
                let _ = client.shutdown(Shutdown::Write);
            }
            std::thread::sleep(IDLE_DURATION);
            drop(clients);
        },
    },
    AttackCase {
        // Each client starts a query and requests its responses as server-sent events.
        name: "128 HTTP clients that start a query and never read",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let query_request = format!(
                "PUT /v1/query/e{}?timeout=2s HTTP/1.1\r\nHost: ::1\r\nAccept: text/event-stream\r\n\r\n",
                unique_id()
            );
            let clients = connect_clients(cluster, &query_request);
            std::thread::sleep(IDLE_DURATION);
            drop(clients);
        },
    },
    AttackCase {
        // The agent retains recent events for replay, which accounts for the extra memory
        // allowance.
        name: "256 HTTP event subscribers that never read",
        extra_retained_mib_max: 4,
        attack: |cluster| {
            let connect_subscribers = || connect_clients(cluster, &http_get("/v1/event/stream"));
            let subscribers = [connect_subscribers(), connect_subscribers()];
            let event_request = |_| {
                let request_line = format!("PUT /v1/event/fire/e{} HTTP/1.1\r\n", unique_id());
                format!(
                    "{request_line}Host: ::1\r\nContent-Length: 400\r\n\r\n{}",
                    "x".repeat(400)
                )
            };
            let event_requests: String = (0..5000).map(event_request).collect();
            cluster.send_http_bytes(event_requests.as_bytes());
            drop(subscribers);
        },
    },
];

fn http_get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: ::1\r\n\r\n")
}

/// Connects clients that each send `request` and then stay idle.
fn connect_clients(cluster: &AttackCluster, request: &str) -> Vec<TcpStream> {
    let connect = |_| cluster.connect_http(request.as_bytes());
    (0..CLIENT_COUNT).filter_map(connect).collect()
}
