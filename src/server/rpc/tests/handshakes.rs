//! Tests of what connections may take before they have authenticated, and of incomplete commands.

use super::*;
use crate::server::connections::Service;

const BUDGET_BYTES: usize = 512 * 1024;
const MILLISECOND: Duration = Duration::from_millis(1);

fn fixture_with_small_limits() -> Fixture {
    let config = Config {
        auth_token: Some("token".into()),
        clients_max: 300,
        handshakes_max: 100,
        memory_bytes_max: BUDGET_BYTES,
        ..Config::default()
    };
    Fixture::with_config(config, standalone_config("n1"))
}

fn authenticate(fixture: &mut Fixture, id: ConnectionId) {
    fixture.call_ok(id, "auth", 1, json!({"AuthKey": "token"}));
}

fn connect_authenticated(fixture: &mut Fixture) -> ConnectionId {
    let id = fixture.connect_and_handshake();
    authenticate(fixture, id);
    id
}

fn incomplete_command() -> Vec<u8> {
    let mut command = encode_command(&"x".repeat(16_000), 2, NO_BODY);
    command.truncate(15_000);
    command
}

fn memory_bytes(fixture: &Fixture) -> usize {
    fixture.node.connections().memory_usage().total_bytes()
}

#[test]
fn all_clients_can_reconnect_concurrently_within_the_sum_of_both_limits() {
    let mut fixture = fixture_with_small_limits();
    let clients: Vec<_> = (0..300).map(|_| fixture.connect_and_handshake()).collect();
    assert_eq!(fixture.drain_closed(), []);
    for id in clients {
        authenticate(&mut fixture, id);
    }

    let silent_clients: Vec<_> = (0..101).map(|_| fixture.connect()).collect();
    assert_eq!(fixture.drain_closed(), [silent_clients[0]]);
}

#[test]
fn handshakes_in_the_places_of_clients_yield_their_descriptors_to_other_services() {
    let mut fixture = fixture_with_small_limits();
    let silent_clients: Vec<_> = (0..101).map(|_| fixture.connect()).collect();
    let connections = fixture.node.connections_mut();
    assert!(connections.can_accept(Service::Dns, 101));
    connections.evict_unauthenticated(Service::Dns);
    assert_eq!(fixture.drain_closed(), [silent_clients[0]]);
    assert!(!fixture.node.connections().can_accept(Service::Dns, 100));
}

#[test]
fn unauthenticated_buffers_cost_no_records_and_no_handshakes() {
    // The second input gets many error responses, which its sender does not read.
    let rejected_commands = encode_command("members", 2, NO_BODY).repeat(400);
    for input in [incomplete_command(), rejected_commands] {
        let mut fixture = fixture_with_small_limits();
        let subscriber = connect_authenticated(&mut fixture);
        fixture.call_ok(subscriber, "stream", 2, json!({"Type": "user"}));
        let publisher = connect_authenticated(&mut fixture);
        let newcomer = fixture.connect();
        let handshake = encode_command("handshake", 0, json!({"Version": 1}));
        fixture.send(newcomer, &handshake[..10]);

        for seq in 0..400 {
            if seq % 5 == 0 {
                let attacker = fixture.connect_and_handshake();
                fixture.send(attacker, &input);
            }
            let event = json!({"Name": "e", "Payload": "x".repeat(400)});
            fixture.call_ok(publisher, "event", seq, event);
            fixture.flush_to_blocked_sockets();
            fixture.advance_clock(MILLISECOND);
            assert!(memory_bytes(&fixture) <= BUDGET_BYTES);
        }

        assert_eq!(fixture.drain_values(subscriber).len(), 2 * 400);
        fixture.send(newcomer, &handshake[10..]);
        assert_eq!(fixture.drain_values(newcomer).len(), 1);
        authenticate(&mut fixture, newcomer);
    }
}

#[test]
fn unauthenticated_buffers_are_kept_while_memory_is_free() {
    let mut fixture = fixture_with_small_limits();
    for _ in 0..15 {
        let id = fixture.connect();
        fixture.send(id, &incomplete_command());
    }
    assert_eq!(fixture.drain_closed(), []);
}

#[test]
fn incomplete_commands_of_authenticated_clients_are_limited_in_total() {
    let mut fixture = fixture_with_small_limits();
    let quiet_client = connect_authenticated(&mut fixture);
    for _ in 0..200 {
        let id = connect_authenticated(&mut fixture);
        fixture.send(id, &incomplete_command());
        fixture.advance_clock(MILLISECOND);
        fixture.drain_closed();
        assert!(memory_bytes(&fixture) <= 2 * BUDGET_BYTES);
    }

    // A command that arrives in two parts is not a stall, however long its client was idle before.
    fixture.advance_clock(Duration::from_secs(60));
    assert!(memory_bytes(&fixture) > BUDGET_BYTES);
    let command = encode_command("stop", 2, json!({"Padding": "x".repeat(15_000)}));
    fixture.send(quiet_client, &command[..14_000]);
    assert!(memory_bytes(&fixture) <= BUDGET_BYTES);
    fixture.send(quiet_client, &command[14_000..]);
    assert_eq!(fixture.drain_values(quiet_client).len(), 1);
}
