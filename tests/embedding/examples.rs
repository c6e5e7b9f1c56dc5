//! Runs the programs in `examples/` and checks that they behave as documented.
//!
//! The examples are included here as modules, and `ExampleProcess` runs each in a child process.

#[allow(
    dead_code,
    unreachable_pub,
    reason = "the example is a standalone binary"
)]
#[path = "../../examples/embed_leader.rs"]
pub(crate) mod embed_leader;
#[allow(
    dead_code,
    unreachable_pub,
    reason = "the example is a standalone binary"
)]
#[path = "../../examples/embed_mio.rs"]
pub(crate) mod embed_mio;
#[allow(
    dead_code,
    unreachable_pub,
    reason = "the example is a standalone binary"
)]
#[path = "../../examples/embed_node.rs"]
pub(crate) mod embed_node;
#[allow(
    dead_code,
    unreachable_pub,
    reason = "the example is a standalone binary"
)]
#[path = "../../examples/embed_sensors.rs"]
pub(crate) mod embed_sensors;
#[allow(
    dead_code,
    unreachable_pub,
    reason = "the example is a standalone binary"
)]
#[path = "../../examples/embed_tokio.rs"]
pub(crate) mod embed_tokio;
#[allow(
    dead_code,
    unreachable_pub,
    reason = "the example is a standalone binary"
)]
#[path = "../../examples/watch_members.rs"]
pub(crate) mod watch_members;

use std::io::{Read, Write};
use std::net::TcpStream;

use rustix::process::Signal;

use super::example_process::ExampleProcess;
use crate::common::TEST_TIMEOUT;
use crate::common::ports::reserve_port;
use serfling::client::{Client, ClientOptions, QueryReply, StreamEvent};
use serfling::model::QueryRequest;

/// Several times as many clients as a single poll can report as ready.
const CLIENT_COUNT: usize = 4000;
/// `{"Command": "handshake", "Seq": 0} {"Version": 1}` in MessagePack.
const HANDSHAKE: &[u8] = b"\x82\xa7Command\xa9handshake\xa3Seq\x00\x81\xa7Version\x01";
/// `{"Command": "stats", "Seq": 1}` in MessagePack.
const STATS_REQUEST: &[u8] = b"\x82\xa7Command\xa5stats\xa3Seq\x01";

fn connect(address: &str) -> Client {
    Client::connect(&ClientOptions::new(address.parse().unwrap())).unwrap()
}

/// Runs an example that serves a custom backend, and checks each RPC feature that the backend implements.
fn assert_serves_events_queries_and_members(example_name: &str) {
    let (mut example, address) = ExampleProcess::start_server(example_name);
    let mut client = connect(&address);
    let events = client.stream("user").unwrap();
    let first_event = client.next(&events, Some(TEST_TIMEOUT)).unwrap();
    assert!(matches!(first_event, Some(StreamEvent::User(event)) if event.name == "tick"));
    let fetch_member_names = |client: &mut Client| {
        let members = client.members().unwrap();
        members
            .iter()
            .map(|member| member.name.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(fetch_member_names(&mut client), ["host", "truck-1"]);
    let mut load_request = QueryRequest::default();
    load_request.name = "load".into();
    let replies = client.query(&load_request).unwrap();
    let replies: Vec<_> = client.records(&replies).map(Result::unwrap).collect();
    let expected_response = QueryReply::Response {
        from: "host".into(),
        payload: b"0.5".to_vec(),
    };
    assert_eq!(replies, [expected_response, QueryReply::Done]);
    // The client receives the error of the example's custom backend.
    let rejection = client.user_event("", b"", false).unwrap_err();
    assert_eq!(rejection.to_string(), "an event needs a name");
    client.leave().unwrap();
    assert!(example.wait_for_exit().success());
}

/// Sends requests from all clients in one burst while the host application sleeps. Nothing else wakes the host, so
/// it must keep polling until every client has been served.
fn assert_burst_is_served(example_name: &str) {
    serfling::reactor::raise_descriptor_limit().unwrap();
    let (mut example, address) = ExampleProcess::start_server(example_name);
    let try_read_response = |stream: &mut TcpStream| {
        let mut bytes = [0; 16 * 1024];
        matches!(stream.read(&mut bytes), Ok(len) if len > 0)
    };
    let open_connection = || {
        let mut stream = TcpStream::connect(&address).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        stream.write_all(HANDSHAKE).unwrap();
        stream
    };
    let mut clients: Vec<_> = std::iter::repeat_with(open_connection)
        .take(CLIENT_COUNT)
        .collect();
    assert!(clients.iter_mut().all(try_read_response));
    for round in 0..3 {
        for client in &mut clients {
            client.write_all(STATS_REQUEST).unwrap();
        }
        let response_count = clients
            .iter_mut()
            .map(try_read_response)
            .filter(|received| *received)
            .count();
        assert_eq!(response_count, CLIENT_COUNT, "round {round}");
    }
    drop(clients);
    connect(&address).leave().unwrap();
    assert!(example.wait_for_exit().success());
}

#[test]
fn embed_mio_serves_custom_backend() {
    assert_serves_events_queries_and_members("embed_mio");
}

#[test]
fn embed_tokio_serves_custom_backend() {
    assert_serves_events_queries_and_members("embed_tokio");
}

#[test]
#[ignore = "needs 4000 file descriptors"]
fn embed_mio_serves_4000_clients_in_every_round() {
    assert_burst_is_served("embed_mio");
}

#[test]
#[ignore = "needs 4000 file descriptors"]
fn embed_tokio_serves_4000_clients_in_every_round() {
    assert_burst_is_served("embed_tokio");
}

#[test]
fn embed_node_joins_late_seed() {
    let [seed_address, joiner_address] =
        [reserve_port(), reserve_port()].map(|port| format!("127.0.0.1:{port}"));
    // The joiner starts first, so it has to retry until the seed is up.
    let joiner = ExampleProcess::start(&["embed_node", "two", &joiner_address, &seed_address]);
    let seed = ExampleProcess::start(&["embed_node", "one", &seed_address]);
    seed.wait_for_line("member-join two");
    joiner.wait_for_line(&format!("found {seed_address}"));
}

#[test]
fn watch_members_reconnects_after_agent_restart() {
    let (mut agent, address) = ExampleProcess::start_server("embed_mio");
    let watcher = ExampleProcess::start(&["watch_members", &address]);
    watcher.wait_for_line("host is alive");
    connect(&address).leave().unwrap();
    assert!(agent.wait_for_exit().success());
    let _agent = ExampleProcess::start(&["embed_mio", &address]);
    watcher.wait_for_line("host is alive");
}

#[test]
#[ignore = "slow"]
fn every_example_leaves_on_signal() {
    let loopback_address = |port| format!("127.0.0.1:{port}");
    for signal in [Signal::TERM, Signal::INT] {
        for example_name in ["embed_mio", "embed_tokio", "embed_sensors"] {
            let (mut example, address) = ExampleProcess::start_server(example_name);
            let mut client = connect(&address);
            example.signal(signal);
            assert!(example.wait_for_exit().success(), "{example_name}");
            assert!(client.members().is_err());
        }
        for example_name in ["embed_leader", "embed_node"] {
            let [leaver_address, observer_address] =
                [reserve_port(), reserve_port()].map(loopback_address);
            let mut leaver = ExampleProcess::start(&[example_name, "a", &leaver_address]);
            let observer =
                ExampleProcess::start(&["embed_node", "b", &observer_address, &leaver_address]);
            observer.wait_for_line("member-join a");
            leaver.signal(signal);
            // A node that was killed would be reported as failed instead.
            observer.wait_for_line("member-leave a");
            assert!(leaver.wait_for_exit().success(), "{example_name}");
        }
    }
}

/// In the `embed_leader` example, the alive member whose name sorts first is the leader.
#[test]
fn leader_is_chosen_after_joining_and_replaced_after_leaving() {
    let [leader_address, successor_address, follower_address] =
        [reserve_port(), reserve_port(), reserve_port()].map(|port| format!("127.0.0.1:{port}"));
    // Start `b` before its seed is running. It must not elect itself in the meantime.
    let successor =
        ExampleProcess::start(&["embed_leader", "b", &successor_address, &leader_address]);
    let lines_before_join = successor.read_lines_until(&format!(
        "still looking for {leader_address}: Failed to join 127.0.0.1: dial tcp {leader_address}: connect: connection refused"
    ));
    assert!(
        !lines_before_join.iter().any(|line| line.contains("leads")),
        "{lines_before_join:?}"
    );
    let mut leader = ExampleProcess::start(&["embed_leader", "a", &leader_address]);
    let follower =
        ExampleProcess::start(&["embed_leader", "c", &follower_address, &leader_address]);
    for node in [&leader, &successor, &follower] {
        let earlier_lines = node.read_lines_until("a leads");
        assert!(
            !earlier_lines.iter().any(|line| line.contains("leads")),
            "{earlier_lines:?}"
        );
    }
    leader.signal(Signal::TERM);
    for node in [&successor, &follower] {
        node.wait_for_line("b leads");
    }
    assert!(leader.wait_for_exit().success());
}

#[test]
fn duplicate_of_leader_never_claims_leadership() {
    let free_address = || format!("127.0.0.1:{}", reserve_port());
    let [
        leader_address,
        first_follower_address,
        second_follower_address,
    ] = [(); 3].map(|()| free_address());
    let _leader = ExampleProcess::start(&["embed_leader", "a", &leader_address]);
    let followers = [
        ("b", &first_follower_address),
        ("c", &second_follower_address),
    ]
    .map(|(name, bind_address)| {
        let follower =
            ExampleProcess::start(&["embed_leader", name, bind_address, &leader_address]);
        follower.wait_for_line("a leads");
        follower
    });
    let seeds = [&leader_address, &first_follower_address];
    let mut duplicates: Vec<_> = (0..10)
        .map(|index| {
            ExampleProcess::start(&["embed_leader", "a", &free_address(), seeds[index % 2]])
        })
        .collect();
    for duplicate in &mut duplicates {
        // Each duplicate loses the name conflict and exits with an error.
        assert!(!duplicate.wait_for_exit().success());
        let lines = duplicate.read_remaining_lines();
        assert!(
            !lines.iter().any(|line| line.contains("leads")),
            "{lines:?}"
        );
    }
    drop(followers);
}
