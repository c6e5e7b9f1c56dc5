//! Attacks in which a hundred clients each send one expensive request at the same time.
//!
//! A per-client limit is not enough here: the agent must also bound the total work that it does
//! before it serves the bystander again.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rmpv::Value;

use crate::case::AttackCase;
use crate::cluster::{AttackCluster, unique_id};
use crate::common::TEST_TIMEOUT;
use crate::common::raw::{encode_command, map};
use crate::wire::list;

const CLIENT_COUNT: usize = 100;
/// How long clients stay connected when they do not wait for a response, because it depends on slow
/// name resolution.
const IDLE_DURATION: Duration = Duration::from_millis(500);

/// What the clients do after they have sent their requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AfterSend {
    AwaitResponse,
    /// Stay connected for `IDLE_DURATION` without reading.
    Idle,
}

pub(crate) const CASES: &[AttackCase] = &[
    AttackCase {
        // The pattern is too large to compile, so the agent rejects it.
        name: "100 concurrent clients with an oversized regex",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let filter_body = |_| map([("Name", format!("(.{{99}}){{99}}{}", unique_id()).into())]);
            send_rpc_from_all(
                cluster,
                "members-filtered",
                filter_body,
                AfterSend::AwaitResponse,
            );
        },
    },
    AttackCase {
        name: "100 concurrent clients with the largest valid regex",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let filter_body = |_| map([("Name", format!("\\w{{900}}|n1|{}", unique_id()).into())]);
            send_rpc_from_all(
                cluster,
                "members-filtered",
                filter_body,
                AfterSend::AwaitResponse,
            );
        },
    },
    AttackCase {
        name: "100 concurrent clients that set 5000 tags",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let tags_body = |index| {
                let tags = (0..5000).map(|tag| (format!("k{index}-{tag}").into(), "".into()));
                map([("Tags", Value::Map(tags.collect()))])
            };
            send_rpc_from_all(cluster, "tags", tags_body, AfterSend::AwaitResponse);
        },
    },
    AttackCase {
        name: "100 concurrent clients that join 3000 hostnames",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let join_body = |index| {
                let hostnames =
                    (0..3000).map(|host_index| format!("no{index}-{host_index}.invalid"));
                map([("Existing", list(hostnames)), ("Replay", false.into())])
            };
            send_rpc_from_all(cluster, "join", join_body, AfterSend::Idle);
        },
    },
    AttackCase {
        name: "100 concurrent HTTP queries with 30 regexes",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            // Each filter is the percent-encoded pattern `\w{200}<id>|`.
            let query_request = |_| {
                let tags =
                    (0..30).map(|tag| format!("&tag=t{tag}=%5Cw%7B200%7D{}%7C", unique_id()));
                let tags: String = tags.collect();
                format!(
                    "PUT /v1/query/e?timeout=1s{tags} HTTP/1.1\r\nHost: ::1\r\nContent-Length: 0\r\n\r\n"
                )
            };
            send_http_from_all(cluster, query_request);
        },
    },
    AttackCase {
        name: "100 concurrent HTTP requests with 64 parameters",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let targets_request = |_| {
                let tags =
                    (0..63).map(|tag| format!("&tag=t{tag}=%5Cw%7B100%7D{}%7C", unique_id()));
                let tags: String = tags.collect();
                format!("GET /v1/sd/prometheus?port=80{tags} HTTP/1.1\r\nHost: ::1\r\n\r\n")
            };
            send_http_from_all(cluster, targets_request);
        },
    },
];

/// Connects all clients, then sends `command` from each. `build_body` builds a client's request
/// body from its index.
fn send_rpc_from_all(
    cluster: &AttackCluster,
    command: &str,
    build_body: impl Fn(usize) -> Value,
    after_send: AfterSend,
) {
    let handshake = encode_command("handshake", 0, Some(&map([("Version", 1.into())])));
    let mut clients = Vec::new();
    for _ in 0..CLIENT_COUNT {
        let Some(mut client) = cluster.connect_rpc(&handshake) else {
            continue;
        };
        // Read the handshake response now, so that it is not mistaken for the real response.
        // Clients that await no response leave it unread: closing with unread bytes resets the
        // connection, which immediately cancels the pending request.
        if after_send == AfterSend::Idle || try_read_response(&mut client) {
            clients.push(client);
        }
    }
    let requests =
        (0..CLIENT_COUNT).map(|index| encode_command(command, 1, Some(&build_body(index))));
    send_simultaneously(clients, requests.collect(), after_send);
}

/// Connects all clients, then sends an HTTP request from each and waits for the responses.
fn send_http_from_all(cluster: &AttackCluster, build_request: impl Fn(usize) -> String) {
    let mut clients = Vec::new();
    for _ in 0..CLIENT_COUNT {
        clients.extend(cluster.connect_http(b""));
    }
    let requests = (0..CLIENT_COUNT).map(|index| build_request(index).into_bytes());
    send_simultaneously(clients, requests.collect(), AfterSend::AwaitResponse);
}

/// Writes every client's request before it reads any response.
fn send_simultaneously(mut clients: Vec<TcpStream>, requests: Vec<Vec<u8>>, after_send: AfterSend) {
    assert_eq!(clients.len(), CLIENT_COUNT, "every client connects");
    for (client, request) in clients.iter_mut().zip(requests) {
        let _ = client.write_all(&request);
    }
    if after_send == AfterSend::AwaitResponse {
        for client in &mut clients {
            assert!(try_read_response(client), "every client gets a response");
        }
    } else {
        std::thread::sleep(IDLE_DURATION);
    }
}

/// Waits for the first bytes of a response, and returns whether any arrived.
fn try_read_response(client: &mut TcpStream) -> bool {
    client.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    client.read(&mut [0; 4096]).is_ok_and(|len| len > 0)
}
