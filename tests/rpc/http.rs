//! The HTTP API over real sockets, alongside RPC: responses of an agent with `http_addr`, and isolation from slow or malicious
//! clients.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use serde_json::{Value, json};

use crate::common::agent::{Agent, Kind, free_port};
use crate::common::{PATIENCE, wait_for};

/// An agent with an HTTP server.
struct Served {
    agent: Agent,
    port: u16,
}

impl Served {
    fn start(arguments: &[&str]) -> Self {
        Self::start_with(arguments, None)
    }

    fn start_with(arguments: &[&str], config: Option<&str>) -> Self {
        let port = free_port();
        let address = format!("-http-addr=127.0.0.1:{port}");
        let arguments = [&[&*address], arguments].concat();
        let agent = Agent::start_with(Kind::Serfling, &arguments, config);
        Self { agent, port }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream
    }

    /// Sends a request on a new connection and reads the whole response.
    fn ask(&self, line: &str, headers: &str, body: &str) -> (u16, String) {
        let mut stream = self.connect();
        let length = body.len();
        write!(
            stream,
            "{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
        )
        .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), body.to_owned())
    }

    fn get(&self, path: &str) -> Value {
        let (status, body) = self.ask(&format!("GET {path}"), "", "");
        assert_eq!(status, 200, "{path}: {body}");
        serde_json::from_str(&body).unwrap()
    }
}

#[test]
#[ignore = "slow"]
fn members_join_and_leave_over_http() {
    let (first, mut second) = (Served::start(&[]), Served::start(&["-node=n2"]));
    let address = format!("127.0.0.1:{}", first.agent.gossip_port);
    let (status, body) = second.ask(&format!("PUT /v1/agent/join/{address}"), "", "");
    assert_eq!((status, &*body), (200, "{\"Joined\":1}\n"));
    wait_for("both see two members", || {
        [&first, &second]
            .iter()
            .all(|served| served.get("/v1/agent/members").as_array().unwrap().len() == 2)
    });
    let coordinates = first.get("/v1/coordinate/nodes");
    assert!(coordinates[0]["Coord"]["Vec"].is_array());
    let (status, answers) = first.ask("PUT /v1/query/hello?timeout=5s", "", "");
    let answers: Value = serde_json::from_str(&answers).unwrap();
    assert_eq!(status, 200);
    assert_eq!(answers["Acks"].as_array().unwrap().len(), 2, "{answers}");
    let (status, _) = second.ask("PUT /v1/agent/leave", "", "");
    assert_eq!(status, 200, "the answer comes before the end");
    assert_eq!(second.agent.wait_exit().code(), Some(0));
    wait_for("the first knows that the second left", || {
        let members = first.get("/v1/agent/members");
        let mut members = members.as_array().unwrap().iter();
        members.any(|member| member["Name"] == "n2" && member["Status"] == 3)
    });
}

/// Reads a stream line by line while an RPC client sends events.
#[test]
#[ignore = "slow"]
fn events_stream_beside_rpc() {
    let served = Served::start(&["-event-handler=query:who=echo me"]);
    let mut stream = served.connect();
    write!(
        stream,
        "GET /v1/event/stream?event=user:deploy HTTP/1.1\r\nHost: ::1\r\n\r\n"
    )
    .unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    assert!(lines.any(|line| line == "event: hello"));
    let mut client = served.agent.client();
    let fired = crate::common::raw::map([
        ("Name", "deploy".into()),
        ("Payload", rmpv::Value::Binary(b"1.2".to_vec())),
        ("Coalesce", false.into()),
    ]);
    client.ok("event", Some(fired));
    let data = lines.find(|line| line.starts_with("data: ") && line.contains("\"Event\""));
    assert!(data.unwrap().contains("\"Text\":\"1.2\""));
    let (_, answers) = served.ask("PUT /v1/query/who?timeout=5s", "", "");
    let answers: Value = serde_json::from_str(&answers).unwrap();
    let expected = json!([{"Node": "n1", "Payload": "bWUK", "Text": "me\n"}]);
    assert_eq!(answers["Responses"], expected);
}

#[test]
fn http_requires_rpc_token_and_rejects_cross_site_requests() {
    let served = Served::start_with(&[], Some(r#"{"rpc_auth": "secret"}"#));
    let ask = |headers: &str| served.ask("GET /v1/agent/members", headers, "").0;
    assert_eq!(ask(""), 403);
    assert_eq!(ask("Authorization: Bearer secret\r\n"), 200);
    let key = "Authorization: Bearer secret\r\nSec-Fetch-Site: cross-site\r\n";
    assert_eq!(served.ask("PUT /v1/agent/leave", key, "").0, 403);
    let (status, page) = served.ask("GET /ui/", "", "");
    assert!(status == 200 && page.contains("<title>serfling</title>"));
}

/// A client that half-closes its connection still gets a response, which `printf | nc` relies on.
#[test]
fn a_half_closed_connection_is_answered() {
    let served = Served::start(&[]);
    let mut stream = served.connect();
    stream
        .write_all(b"GET /v1/agent/members HTTP/1.0\r\n\r\n")
        .unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 OK") && answer.ends_with("]\n"));
}

/// When file descriptors are scarce, idle unauthenticated connections evict each other, never authenticated clients.
#[test]
fn connection_flood_does_not_lock_out_authenticated_clients() {
    let (port, metrics_port) = (free_port(), free_port());
    let addresses = [
        format!("-http-addr=127.0.0.1:{port}"),
        format!("-metrics-addr=127.0.0.1:{metrics_port}"),
    ];
    let addresses = addresses.each_ref().map(String::as_str);
    let config = Some(r#"{"rpc_auth": "secret"}"#);
    let agent = Agent::start_limited(&addresses, config, 64);
    let served = Served { agent, port };
    let ports = [served.agent.rpc_port, port, metrics_port];
    let silent: Vec<_> = (0..120)
        .map(|at| TcpStream::connect(("127.0.0.1", ports[at % 3])).unwrap())
        .collect();
    let key = "Authorization: Bearer secret\r\n";
    let mut client = served.agent.client();
    let auth = crate::common::raw::map([("AuthKey", "secret".into())]);
    client.ok("auth", Some(auth));
    for _ in 0..10 {
        assert_eq!(served.ask("GET /v1/agent/members", key, "").0, 200);
    }
    // The authenticated clients did not have to wait for the idle connections to time out.
    assert_eq!(client.stat("rpc", "handshake_timeouts"), 0);
    assert!(client.stat("rpc", "clients_evicted") > 50);
    drop(silent);
}
