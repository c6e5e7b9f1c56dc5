//! Attacks by a client of the HTTP port.

use std::io::Write;
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use crate::case::Case;
use crate::stage::{Stage, fresh};

const CLIENTS: usize = 128;
/// How long idle clients stay connected.
const STAY: Duration = Duration::from_millis(300);

pub(crate) const CASES: &[Case] = &[
    Case {
        name: "128 HTTP clients whose bodies come in chunks of a byte",
        keeps_mib: 0,
        attack: |stage| {
            let body = "1\r\nx\r\n".repeat(60_000);
            let head =
                "PUT /v1/event/fire/e HTTP/1.1\r\nHost: ::1\r\nTransfer-Encoding: chunked\r\n\r\n";
            drop(clients(stage, &format!("{head}{body}")));
        },
    },
    Case {
        name: "128 HTTP clients that send headers a byte at a time",
        keeps_mib: 0,
        attack: |stage| {
            let mut clients = clients(stage, "");
            for byte in "GET /v1/agent/self HTTP/1.1\r\nHost: ::1\r\nX: ".bytes() {
                for client in &mut clients {
                    let _ = client.write_all(&[byte]);
                }
            }
        },
    },
    Case {
        name: "128 HTTP clients with headers of a megabyte",
        keeps_mib: 0,
        attack: |stage| {
            let header = format!("X: {}\r\n", "x".repeat(1000)).repeat(1000);
            drop(clients(stage, &format!("GET / HTTP/1.1\r\n{header}")));
        },
    },
    Case {
        name: "128 HTTP clients that ask for members and never read",
        keeps_mib: 0,
        attack: |stage| {
            let clients = clients(stage, &get("/v1/agent/members").repeat(5000));
            std::thread::sleep(STAY);
            drop(clients);
        },
    },
    Case {
        name: "128 half-closed HTTP clients that never read",
        keeps_mib: 0,
        attack: |stage| {
            let clients = clients(stage, &get("/v1/agent/metrics").repeat(500));
            for client in &clients {
                let _ = client.shutdown(Shutdown::Write);
            }
            std::thread::sleep(STAY);
            drop(clients);
        },
    },
    Case {
        name: "128 HTTP clients that ask for answers and never read",
        keeps_mib: 0,
        attack: |stage| {
            let query = format!(
                "PUT /v1/query/e{}?timeout=2s HTTP/1.1\r\nHost: ::1\r\nAccept: text/event-stream\r\n\r\n",
                fresh()
            );
            let clients = clients(stage, &query);
            std::thread::sleep(STAY);
            drop(clients);
        },
    },
    Case {
        // The node retains recent events for replay.
        name: "256 streams of events over HTTP that never read",
        keeps_mib: 4,
        attack: |stage| {
            let connect = || clients(stage, &get("/v1/event/stream"));
            let streams = [connect(), connect()];
            let event = |_| {
                let line = format!("PUT /v1/event/fire/e{} HTTP/1.1\r\n", fresh());
                format!(
                    "{line}Host: ::1\r\nContent-Length: 400\r\n\r\n{}",
                    "x".repeat(400)
                )
            };
            let events: String = (0..5000).map(event).collect();
            stage.http_bytes(events.as_bytes());
            drop(streams);
        },
    },
];

fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: ::1\r\n\r\n")
}

/// Connects clients that each send `text` and then stay idle.
fn clients(stage: &Stage, text: &str) -> Vec<TcpStream> {
    let connect = |_| stage.connect_http(text.as_bytes());
    (0..CLIENTS).filter_map(connect).collect()
}
