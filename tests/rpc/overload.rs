//! Tests of crowds of clients that send more than the agent has memory for. Every client sends
//! promptly and reads its responses, so the agent must close none of them.

use std::io::{BufReader, Write};
use std::net::{Shutdown, SocketAddr, TcpListener};
use std::thread;

use rmpv::Value;
use rmpv::decode::read_value;
use serde_json::json;
use socket2::{SockAddr, Socket, Type};

use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::raw::{encode_command, field, map, str_field, u64_field};
use crate::common::{TEST_TIMEOUT, wait_for};
use crate::server::event_body;

const TOKEN: &str = "token";
/// The events of one client add up to more than the largest read.
const EVENT_COUNT: u64 = 150;
const FIRST_EVENT_SEQ: u64 = 3;

#[derive(Debug, Clone, Copy)]
enum Transport {
    Tcp,
    Unix,
}

/// An agent with an auth token, and the address of its RPC listener.
struct Server {
    agent: Agent,
    addr: SockAddr,
    _dir: tempfile::TempDir,
}

impl Server {
    fn start(transport: Transport, mut config: serde_json::Value) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config_path = dir.path().join("config.json");
        config["rpc_auth"] = TOKEN.into();
        std::fs::write(&config_path, config.to_string()).unwrap();
        let config_flag = format!("-config-file={}", config_path.display());

        let rpc_port = reserve_port();
        let (addr, addr_flag) = match transport {
            Transport::Tcp => {
                let addr = SocketAddr::from(([127, 0, 0, 1], rpc_port));
                (addr.into(), format!("-rpc-addr={addr}"))
            }
            Transport::Unix => {
                let path = dir.path().join("rpc.sock");
                let flag = format!("-rpc-addr=unix:{}", path.display());
                (SockAddr::unix(path).unwrap(), flag)
            }
        };
        let args = ["-log-level=warn", &config_flag, &addr_flag];
        let agent = Agent::spawn_on_ports(AgentKind::Serfling, &args, (rpc_port, reserve_port()));
        let server = Self {
            agent,
            addr,
            _dir: dir,
        };
        wait_for("the agent listens", || server.try_connect().is_some());
        server
    }

    fn try_connect(&self) -> Option<Socket> {
        let socket = Socket::new(self.addr.domain(), Type::STREAM, None).unwrap();
        socket.connect(&self.addr).ok()?;
        socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        Some(socket)
    }

    /// Waits until the agent has begun `count` commands of other clients.
    fn wait_for_commands(&self, count: u64) {
        let mut socket = &self.try_connect().unwrap();
        let mut reader = BufReader::new(socket);
        socket.write_all(&encode_login()).unwrap();
        let mut own_count = 2;
        for _ in 0..own_count {
            read_value(&mut reader).unwrap();
        }

        wait_for("the agent has begun the commands", || {
            socket.write_all(&encode_command("stats", 2, None)).unwrap();
            own_count += 1;
            let _header = read_value(&mut reader).unwrap();
            let stats = read_value(&mut reader).unwrap();
            let total_count = str_field(field(&stats, "rpc").unwrap(), "requests");
            total_count.parse::<u64>().unwrap() >= own_count + count
        });
    }
}

fn encode_login() -> Vec<u8> {
    let handshake = encode_command("handshake", 0, Some(&map([("Version", 1.into())])));
    let auth = encode_command("auth", 1, Some(&map([("AuthKey", TOKEN.into())])));
    [handshake, auth].concat()
}

/// Reads until the agent closes the connection, and returns the `Seq` of each successful event.
fn read_confirmed_events(socket: &Socket) -> Vec<u64> {
    let mut reader = BufReader::new(socket);
    let mut seqs = Vec::new();
    while let Ok(value) = read_value(&mut reader) {
        let is_success = field(&value, "Error").and_then(Value::as_str) == Some("");
        if is_success && u64_field(&value, "Seq") >= FIRST_EVENT_SEQ {
            seqs.push(u64_field(&value, "Seq"));
        }
    }
    seqs
}

/// Each client sends its handshake, its token, a join that hangs and its events in one write, and
/// then closes its sending side. Once all input has arrived, no readiness event prompts the agent
/// to read the rest.
fn assert_crowd_is_served(transport: Transport, config: serde_json::Value, client_count: u64) {
    let server = Server::start(transport, config);
    let silent_peer = TcpListener::bind("127.0.0.1:0").unwrap();
    let peer_addr = silent_peer.local_addr().unwrap().to_string();
    let join_body = map([("Existing", Value::Array(vec![peer_addr.into()]))]);
    let event_seqs = Vec::from_iter(FIRST_EVENT_SEQ..FIRST_EVENT_SEQ + EVENT_COUNT);
    let event_body = event_body("e", vec![0; 400]);
    let mut input = encode_login();
    input.extend(encode_command("join", 2, Some(&join_body)));
    for seq in &event_seqs {
        input.extend(encode_command("event", *seq, event_body.as_ref()));
    }

    let sockets = Vec::from_iter((0..client_count).map(|_| server.try_connect().unwrap()));
    thread::scope(|scope| {
        let mut readers = Vec::new();
        for mut socket in &sockets {
            let input = &input;
            readers.push(scope.spawn(move || read_confirmed_events(socket)));
            scope.spawn(move || {
                // The reader notices if the agent has closed the connection.
                let _ = socket.write_all(input);
                let _ = socket.shutdown(Shutdown::Write);
            });
        }

        // The third command of each client is its join.
        server.wait_for_commands(3 * client_count);
        drop(silent_peer);

        for reader in readers {
            let is_served = reader.join().unwrap() == event_seqs;
            assert!(is_served, "{transport:?}: {}", server.agent.log());
        }
    });
}

#[test]
fn waiting_clients_are_not_closed_at_a_low_memory_limit() {
    for transport in [Transport::Tcp, Transport::Unix] {
        assert_crowd_is_served(transport, json!({"rpc_memory_bytes": 128 << 10}), 16);
    }
}

#[test]
#[ignore = "slow"]
fn waiting_clients_are_not_closed_at_any_memory_budget() {
    for transport in [Transport::Tcp, Transport::Unix] {
        for (budget_mib, client_count) in [(8, 36), (32, 100), (64, 190)] {
            let config = json!({"memory_budget_bytes": budget_mib << 20});
            assert_crowd_is_served(transport, config, client_count);
        }
    }
}

/// The responses exceed the socket's buffer, but not the high-water mark of the outbox.
#[test]
fn pipeline_is_read_while_its_responses_are_blocked() {
    let server = Server::start(Transport::Unix, json!({"memory_budget_bytes": 8 << 20}));
    let event_seqs = Vec::from_iter(FIRST_EVENT_SEQ..5_000);
    let mut input = encode_login();
    for seq in &event_seqs {
        let body = event_body("e", Vec::new());
        input.extend(encode_command("event", *seq, body.as_ref()));
    }

    let mut socket = server.try_connect().unwrap();
    socket.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
    socket.write_all(&input).unwrap();
    socket.shutdown(Shutdown::Write).unwrap();
    server.wait_for_commands(2 + event_seqs.len() as u64);
    assert_eq!(read_confirmed_events(&socket), event_seqs);
}
