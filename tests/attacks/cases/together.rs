//! A hundred clients that each send one expensive request at the same time.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rmpv::Value;

use crate::case::Case;
use crate::common::PATIENCE;
use crate::common::raw::{map, request};
use crate::stage::{Stage, fresh};
use crate::wire::list;

const CLIENTS: usize = 100;
/// How long clients stay connected if their response depends on name resolution.
const STAY: Duration = Duration::from_millis(500);

pub(crate) const CASES: &[Case] = &[
    Case {
        name: "100 clients at once, each with a refused expression",
        keeps_mib: 0,
        attack: |stage| {
            let filter = |_| map([("Name", format!("(.{{99}}){{99}}{}", fresh()).into())]);
            rpc(stage, "members-filtered", filter, true);
        },
    },
    Case {
        name: "100 clients at once, each with the largest expression",
        keeps_mib: 0,
        attack: |stage| {
            let filter = |_| map([("Name", format!("\\w{{900}}|n1|{}", fresh()).into())]);
            rpc(stage, "members-filtered", filter, true);
        },
    },
    Case {
        name: "100 clients at once, each with 5000 tags",
        keeps_mib: 0,
        attack: |stage| {
            let tags = |at| {
                let tags = (0..5000).map(|tag| (format!("k{at}-{tag}").into(), "".into()));
                map([("Tags", Value::Map(tags.collect()))])
            };
            rpc(stage, "tags", tags, true);
        },
    },
    Case {
        name: "100 clients at once, each joins 3000 names",
        keeps_mib: 0,
        attack: |stage| {
            let join = |at| {
                let names = (0..3000).map(|name| format!("no{at}-{name}.invalid"));
                map([("Existing", list(names)), ("Replay", false.into())])
            };
            rpc(stage, "join", join, false);
        },
    },
    Case {
        name: "100 HTTP clients at once, each queries with 30 expressions",
        keeps_mib: 0,
        attack: |stage| {
            let query = |_| {
                let tags = (0..30).map(|tag| format!("&tag=t{tag}=%5Cw%7B200%7D{}%7C", fresh()));
                let tags: String = tags.collect();
                format!(
                    "PUT /v1/query/e?timeout=1s{tags} HTTP/1.1\r\nHost: ::1\r\nContent-Length: 0\r\n\r\n"
                )
            };
            http(stage, query);
        },
    },
    Case {
        name: "100 HTTP clients at once, each with 64 parameters",
        keeps_mib: 0,
        attack: |stage| {
            let ask = |_| {
                let tags = (0..63).map(|tag| format!("&tag=t{tag}=%5Cw%7B100%7D{}%7C", fresh()));
                let tags: String = tags.collect();
                format!("GET /v1/sd/prometheus?port=80{tags} HTTP/1.1\r\nHost: ::1\r\n\r\n")
            };
            http(stage, ask);
        },
    },
];

/// Sends `command` from every client, each with its own body. `waits` selects whether the clients wait for the responses.
fn rpc(stage: &Stage, command: &str, body: impl Fn(usize) -> Value, waits: bool) {
    let hello = request("handshake", 0, Some(&map([("Version", 1.into())])));
    let connect = |_| {
        let mut client = stage.connect(&hello)?;
        // Closing with unread bytes resets the connection, which immediately cancels the pending request.
        (!waits || read(&mut client)).then_some(client)
    };
    let requests = (0..CLIENTS).map(|at| request(command, 1, Some(&body(at))));
    send_simultaneously(
        (0..CLIENTS).filter_map(connect).collect(),
        requests.collect(),
        waits,
    );
}

fn http(stage: &Stage, text: impl Fn(usize) -> String) {
    let clients = (0..CLIENTS).filter_map(|_| stage.connect_http(b""));
    let requests = (0..CLIENTS).map(|at| text(at).into_bytes());
    send_simultaneously(clients.collect(), requests.collect(), true);
}

fn send_simultaneously(mut clients: Vec<TcpStream>, requests: Vec<Vec<u8>>, waits: bool) {
    assert_eq!(clients.len(), CLIENTS, "all are served");
    for (client, request) in clients.iter_mut().zip(requests) {
        let _ = client.write_all(&request);
    }
    if waits {
        let answered = clients
            .iter_mut()
            .filter_map(|client| read(client).then_some(()));
        assert_eq!(answered.count(), CLIENTS, "all are answered");
    } else {
        std::thread::sleep(STAY);
    }
}

/// Whether any bytes of a response arrive.
fn read(client: &mut TcpStream) -> bool {
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    client.read(&mut [0; 4096]).is_ok_and(|count| count > 0)
}
