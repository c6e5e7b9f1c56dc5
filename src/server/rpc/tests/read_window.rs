//! Tests of what bounds the input of clients, and of which input counts as a stall.

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;
use crate::server::connections::{ClientAddr, OUTBOX_HIGH_WATER_BYTES, Service};
use crate::server::dns::DnsServer;
use crate::server::http::{self, HttpServer};

const BUDGET_BYTES: usize = 128 * 1024;
const SECOND: Duration = Duration::from_secs(1);

fn fixture_with_budget(memory_bytes_max: usize) -> Fixture {
    let config = Config {
        memory_bytes_max,
        ..Config::default()
    };
    Fixture::with_config(config, standalone_config("n1"))
}

fn connect_clients(fixture: &mut Fixture, count: usize) -> Vec<ConnectionId> {
    Vec::from_iter((0..count).map(|_| fixture.connect_and_handshake()))
}

/// Encodes a command that has no effect. Beyond 1 KiB, it waits in the slow queue.
fn encode_padded_command(padding_len: usize) -> Vec<u8> {
    encode_command("stop", 2, json!({"Padding": "x".repeat(padding_len)}))
}

fn memory_bytes(fixture: &Fixture) -> usize {
    fixture.node.connections().memory_usage().total_bytes()
}

#[test]
fn pipelines_that_wait_stay_in_their_sockets() {
    let handshake = encode_command("handshake", 0, json!({"Version": 1}));
    // The fixture has no network, so the join does not complete.
    let join = encode_command("join", 1, json!({"Existing": ["127.0.0.1:1"]}));
    let input = [handshake, join, encode_padded_command(400).repeat(200)].concat();
    for (budget_bytes, client_count) in [(BUDGET_BYTES, 40), (1 << 20, 200), (12 << 20, 1000)] {
        let mut fixture = fixture_with_budget(budget_bytes);
        for _ in 0..client_count {
            let id = fixture.connect();
            let mut socket = &input[..];
            while fixture.node.connections().wants_read(id) {
                fixture.read_socket(id, &mut socket);
            }
            fixture.drain_bytes(id);
        }
        fixture.advance_clock(SECOND);
        fixture.connect_and_handshake();
        assert_eq!(fixture.drain_closed(), []);
        assert!(memory_bytes(&fixture) < budget_bytes * 3 / 4);
    }
}

/// Encodes the commands that open a connection to a server with the auth token `token`.
fn encode_login() -> Vec<u8> {
    let handshake = encode_command("handshake", 0, json!({"Version": 1}));
    let auth = encode_command("auth", 1, json!({"AuthKey": "token"}));
    [handshake, auth].concat()
}

/// If a script has already closed its socket, the first write fails, and there is no second read.
#[test]
fn short_pipeline_behind_the_handshake_runs_before_the_first_write() {
    let mut fixture = Fixture::with_auth_token("token");
    let event = encode_command("event", 2, json!({"Name": "e", "Payload": "x".repeat(450)}));
    let input = [encode_login(), event.repeat(10)].concat();
    let event_count = fixture.node.sessions().rpc_stats().events;
    let id = fixture.connect();
    fixture.read_socket(id, &mut &input[..]);
    fixture.node.handle_disconnect(fixture.now, id);
    assert_eq!(fixture.node.sessions().rpc_stats().events, event_count + 10);
}

#[test]
fn pipeline_behind_the_handshake_is_not_evicted_as_unauthenticated_input() {
    let config = Config {
        auth_token: Some("token".into()),
        memory_bytes_max: 4 * BUDGET_BYTES,
        ..Config::default()
    };
    let mut fixture = Fixture::with_config(config, standalone_config("n1"));
    // While responses use half of the budget, a client normally waits after each response.
    let connections = fixture.node.connections_mut();
    connections.account_external_bytes(0, 2 * BUDGET_BYTES + 1);

    let clients = Vec::from_iter((0..30).map(|_| fixture.connect()));
    let input = [encode_login(), encode_padded_command(400).repeat(40)].concat();
    let outputs = fixture.serve_slowly(&clients, &input);
    for (id, mut output) in clients.into_iter().zip(outputs) {
        while fixture.node.connections().sendable_bytes(id) > 0 {
            output.extend(fixture.drain_bytes(id));
        }
        assert_eq!(decode_values(&output).len(), 2 + 40);
    }
}

#[test]
fn unauthenticated_input_does_not_shrink_the_reads_of_other_clients() {
    let incomplete_head = b"GET /metrics HTTP/1.1\r\nCookie: ";
    let incomplete_inputs: [(Service, &[u8]); 4] = [
        // The length prefixes of a MessagePack string and of a DNS message.
        (Service::Rpc, b"\xda\x3f\x00"),
        (Service::Dns, b"\xff\xff"),
        (Service::Http, incomplete_head),
        (Service::Metrics, incomplete_head),
    ];
    for (service, prefix) in incomplete_inputs {
        let mut fixture = fixture_with_budget(BUDGET_BYTES);
        let node = &mut fixture.node;
        node.set_http(HttpServer::new(fixture.now, http::Config::default()).unwrap());
        node.set_dns(DnsServer::new("serf", 0, StdRng::seed_from_u64(1)).unwrap());
        for _ in 0..3 {
            let id = fixture
                .node
                .accept(fixture.now, ClientAddr::Unix(0), service);
            fixture.send(id, &[prefix, &[b'x'; 12_000]].concat());
        }
        assert!(memory_bytes(&fixture) > BUDGET_BYTES / 4, "{service:?}");

        let id = fixture.connect_and_handshake();
        fixture.read_socket(id, &mut &encode_padded_command(400).repeat(10)[..]);
        assert_eq!(fixture.drain_values(id).len(), 10, "{service:?}");
    }
}

#[test]
fn command_that_the_server_has_split_is_not_a_stall() {
    // Events of the largest size may exceed twice the budget, and larger commands may not.
    for (padding_len, client_count) in [(9_216, 100), (60_000, 3)] {
        let mut fixture = fixture_with_budget(BUDGET_BYTES);
        let clients = connect_clients(&mut fixture, client_count);
        let outputs = fixture.serve_slowly(&clients, &encode_padded_command(padding_len));
        for output in outputs {
            assert_eq!(decode_values(&output).len(), 1);
        }
    }
}

#[test]
fn command_of_default_size_that_the_network_has_split_is_not_a_stall() {
    let mut fixture = fixture_with_budget(BUDGET_BYTES);
    let clients = connect_clients(&mut fixture, 300);
    let command = encode_padded_command(1_200);
    let (first_part, last_part) = command.split_at(1_100);
    for id in &clients {
        fixture.send(*id, first_part);
    }
    assert!(memory_bytes(&fixture) > 2 * BUDGET_BYTES);
    fixture.advance_clock(SECOND);
    for id in clients {
        fixture.send(id, last_part);
        assert_eq!(fixture.drain_values(id).len(), 1);
    }
}

#[test]
fn stall_begins_once_the_socket_is_drained() {
    let mut fixture = fixture_with_budget(BUDGET_BYTES);
    let id = fixture.connect_and_handshake();
    let command = encode_padded_command(300_000);
    let mut socket = &command[..];
    while memory_bytes(&fixture) <= BUDGET_BYTES {
        fixture.read_socket(id, &mut socket);
    }
    fixture.advance_clock(SECOND);

    // The last read has filled its buffer, and the next one finds nothing.
    fixture.read_socket(id, &mut &[][..]);
    fixture.advance_clock(SECOND / 10);
    fixture.connect_and_handshake();
    assert_eq!(fixture.drain_closed(), []);
    fixture.advance_clock(SECOND);
    fixture.connect_and_handshake();
    assert_eq!(fixture.drain_closed(), [id]);
}

#[test]
fn large_commands_that_wait_are_evicted_but_pipelines_are_not() {
    let budget_bytes = 1 << 20;
    let mut fixture = fixture_with_budget(budget_bytes);
    let clients = connect_clients(&mut fixture, 100);
    // The slow queue is not served, so all clients wait there with complete commands.
    let pipeline = encode_padded_command(2_000).repeat(30);
    fixture.read_socket(clients[0], &mut &pipeline[..]);
    assert!(memory_bytes(&fixture) > 50_000);
    let command = encode_padded_command(60_000);
    for id in &clients[1..] {
        let mut socket = &command[..];
        while !socket.is_empty() {
            fixture.read_socket(*id, &mut socket);
        }
        fixture.now += Duration::from_millis(1);
        assert!(memory_bytes(&fixture) <= 2 * budget_bytes + command.len());
    }

    fixture.run_pending_work();
    assert_eq!(fixture.drain_values(clients[0]).len(), 30);
}

#[test]
fn input_of_a_crowd_does_not_cost_a_reader_its_grace_period() {
    let mut fixture = fixture_with_budget(BUDGET_BYTES);
    let clients = connect_clients(&mut fixture, 300);
    let reader = fixture.connect_and_handshake();
    fixture.send(reader, &encode_command("members", 1, NO_BODY));
    fixture.flush_to_blocked_sockets();
    for id in clients {
        fixture.send(id, &encode_padded_command(1_200)[..1_100]);
        fixture.advance_clock(Duration::from_millis(1));
    }
    assert!(memory_bytes(&fixture) > 2 * BUDGET_BYTES);
    assert_eq!(fixture.drain_closed(), []);

    fixture.advance_clock(SECOND);
    fixture.connect_and_handshake();
    assert_eq!(fixture.drain_closed(), [reader]);
}

#[test]
fn half_close_does_not_discard_commands_behind_unread_responses() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    fixture.send(id, &encode_command("members", 2, NO_BODY).repeat(2_000));
    let connections = fixture.node.connections_mut();
    assert!(connections.sendable_bytes(id) >= OUTBOX_HIGH_WATER_BYTES);
    // The outbox falls below the high-water mark, but not far enough to resume the commands.
    connections.handle_sent(id, OUTBOX_HIGH_WATER_BYTES / 4);
    fixture.node.handle_eof(fixture.now, id);

    while !fixture.drain_bytes(id).is_empty() {}
    assert_eq!(fixture.node.sessions().rpc_stats().requests, 1 + 2_000);
    assert!(fixture.closes_after_flush(id));
}
