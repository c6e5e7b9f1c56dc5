//! Runs the embedding examples as a reader would.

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

use super::apart::Apart;
use crate::common::PATIENCE;
use crate::common::ports::free_port;
use serfling::client::{Client, Options, QueryReply, StreamEvent};
use serfling::model::QueryRequest;

/// Several times as many clients as one poll reports.
const CLIENTS: usize = 4000;
const HANDSHAKE: &[u8] = b"\x82\xa7Command\xa9handshake\xa3Seq\x00\x81\xa7Version\x01";
const STATS: &[u8] = b"\x82\xa7Command\xa5stats\xa3Seq\x01";

fn connect(address: &str) -> Client {
    Client::connect(&Options::new(address.parse().unwrap())).unwrap()
}

fn events_queries_and_members(name: &str) {
    let (mut example, address) = Apart::serve(name);
    let mut client = connect(&address);
    let events = client.stream("user").unwrap();
    let tick = client.next(&events, Some(PATIENCE)).unwrap();
    assert!(matches!(tick, Some(StreamEvent::User(event)) if event.name == "tick"));
    let names = |client: &mut Client| {
        let members = client.members().unwrap();
        members
            .iter()
            .map(|member| member.name.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(names(&mut client), ["host", "truck-1"]);
    let mut load = QueryRequest::default();
    load.name = "load".into();
    let answers = client.query(&load).unwrap();
    let answers: Vec<_> = client.records(&answers).map(Result::unwrap).collect();
    let answer = QueryReply::Response {
        from: "host".into(),
        payload: b"0.5".to_vec(),
    };
    assert_eq!(answers, [answer, QueryReply::Done]);
    // The client receives the error of the example's custom backend.
    let refused = client.user_event("", b"", false).unwrap_err();
    assert_eq!(refused.to_string(), "an event needs a name");
    client.leave().unwrap();
    assert!(example.wait().success());
}

/// All requests arrive in a burst while the host application sleeps, and nothing else wakes it.
fn assert_burst_is_served(name: &str) {
    serfling::reactor::raise_descriptor_limit().unwrap();
    let (mut example, address) = Apart::serve(name);
    let read = |stream: &mut TcpStream| {
        let mut bytes = [0; 16 * 1024];
        matches!(stream.read(&mut bytes), Ok(count) if count > 0)
    };
    let open = || {
        let mut stream = TcpStream::connect(&address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(HANDSHAKE).unwrap();
        stream
    };
    let mut clients: Vec<_> = std::iter::repeat_with(open).take(CLIENTS).collect();
    assert!(clients.iter_mut().all(read));
    for round in 0..3 {
        for client in &mut clients {
            client.write_all(STATS).unwrap();
        }
        let answered = clients.iter_mut().map(read).filter(|came| *came).count();
        assert_eq!(answered, CLIENTS, "round {round}");
    }
    drop(clients);
    connect(&address).leave().unwrap();
    assert!(example.wait().success());
}

#[test]
fn embed_mio_serves_a_custom_backend() {
    events_queries_and_members("embed_mio");
}

#[test]
fn embed_tokio_serves_a_custom_backend() {
    events_queries_and_members("embed_tokio");
}

#[test]
#[ignore = "needs 4000 file descriptors"]
fn embed_mio_answers_4000_clients_in_every_round() {
    assert_burst_is_served("embed_mio");
}

#[test]
#[ignore = "needs 4000 file descriptors"]
fn embed_tokio_answers_4000_clients_in_every_round() {
    assert_burst_is_served("embed_tokio");
}

#[test]
fn embed_node_joins_another() {
    let addresses = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let second = Apart::start(&["embed_node", "two", &addresses[1], &addresses[0]]);
    let first = Apart::start(&["embed_node", "one", &addresses[0]]);
    first.await_line("member-join two");
    second.await_line(&format!("found {}", addresses[0]));
}

#[test]
fn watch_members_reconnects_after_agent_restart() {
    let (mut agent, address) = Apart::serve("embed_mio");
    let watch = Apart::start(&["watch_members", &address]);
    watch.await_line("host is alive");
    connect(&address).leave().unwrap();
    assert!(agent.wait().success());
    let _agent = Apart::start(&["embed_mio", &address]);
    watch.await_line("host is alive");
}

#[test]
#[ignore = "slow"]
fn a_signal_makes_every_example_leave() {
    let address = |port| format!("127.0.0.1:{port}");
    for signal in [Signal::TERM, Signal::INT] {
        for name in ["embed_mio", "embed_tokio", "embed_sensors"] {
            let (mut example, address) = Apart::serve(name);
            let mut client = connect(&address);
            example.signal(signal);
            assert!(example.wait().success(), "{name}");
            assert!(client.members().is_err());
        }
        for name in ["embed_leader", "embed_node"] {
            let addresses = [free_port(), free_port()].map(address);
            let mut leaves = Apart::start(&[name, "a", &addresses[0]]);
            let stays = Apart::start(&["embed_node", "b", &addresses[1], &addresses[0]]);
            stays.await_line("member-join a");
            leaves.signal(signal);
            // A node that was killed would be reported as failed instead.
            stays.await_line("member-leave a");
            assert!(leaves.wait().success(), "{name}");
        }
    }
}

#[test]
fn only_nodes_that_have_found_their_cluster_choose_a_leader() {
    let [a, b, c] = [free_port(), free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    // The seed is not running yet.
    let b = Apart::start(&["embed_leader", "b", &b, &a]);
    let lines = b.lines_until(&format!(
        "still looking for {a}: Failed to join 127.0.0.1: dial tcp {a}: connect: connection refused"
    ));
    assert!(
        !lines.iter().any(|line| line.contains("leads")),
        "{lines:?}"
    );
    let mut first = Apart::start(&["embed_leader", "a", &a]);
    let c = Apart::start(&["embed_leader", "c", &c, &a]);
    for node in [&first, &b, &c] {
        let before = node.lines_until("a leads");
        assert!(
            !before.iter().any(|line| line.contains("leads")),
            "{before:?}"
        );
    }
    first.signal(Signal::TERM);
    for node in [&b, &c] {
        node.await_line("b leads");
    }
    assert!(first.wait().success());
}

#[test]
fn duplicate_of_leader_never_claims_leadership() {
    let address = || format!("127.0.0.1:{}", free_port());
    let [a, b, c] = [(); 3].map(|()| address());
    let _first = Apart::start(&["embed_leader", "a", &a]);
    let others = [("b", &b), ("c", &c)].map(|(name, at)| {
        let other = Apart::start(&["embed_leader", name, at, &a]);
        other.await_line("a leads");
        other
    });
    let seeds = [&a, &b];
    let mut rivals: Vec<_> = (0..10)
        .map(|number| Apart::start(&["embed_leader", "a", &address(), seeds[number % 2]]))
        .collect();
    for rival in &mut rivals {
        // The rival exits with an error because it was evicted.
        assert!(!rival.wait().success());
        let lines = rival.rest();
        assert!(
            !lines.iter().any(|line| line.contains("leads")),
            "{lines:?}"
        );
    }
    drop(others);
}
