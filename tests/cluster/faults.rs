//! Crashes at random times, and signals during a join or a leave.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serfling::model::MemberStatus;

use crate::cluster::{Node, wait_for_agreement, wait_until};
use crate::common::agent::Kind::Serfling;
use crate::common::agent::free_port;
use crate::common::wait_for;

/// The restarted node knows its peer's address only from the snapshot.
#[test]
#[ignore = "slow"]
fn node_killed_at_random_times_rejoins_from_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let snapshot = format!("-snapshot={}", folder.path().join("snapshot").display());
    let mut rng = StdRng::seed_from_u64(6);
    let mut nodes = vec![Node::start(Serfling, "stays", &[])];
    nodes.push(Node::joining(Serfling, "dies", &nodes[0], &[&snapshot]));
    wait_for_agreement(&mut nodes, 2);
    wait_for("the snapshot is written", || {
        let text = std::fs::read_to_string(folder.path().join("snapshot"));
        text.is_ok_and(|text| text.contains("alive: stays"))
    });
    for round in 0..6 {
        for number in 0..rng.random_range(1..200) {
            let name = format!("r{round}-{number}");
            nodes[0].client.user_event(&name, b"x", false).unwrap();
        }
        let mut dead = nodes.pop().unwrap();
        let ports = dead.ports();
        dead.agent.signal(Signal::KILL);
        dead.agent.wait_exit();
        nodes.push(Node::start_at(Serfling, "dies", ports, &[&snapshot]));
        wait_for_agreement(&mut nodes, 2);
    }
}

#[test]
fn signals_are_handled_during_join_and_leave() {
    let nobody = format!("-retry-join=127.0.0.1:{}", free_port());
    for (signal, code) in [
        (Signal::INT, Some(0)),
        (Signal::TERM, Some(1)),
        (Signal::HUP, None),
    ] {
        let mut node = Node::start(Serfling, "alone", &[&nobody]);
        node.agent.signal(signal);
        match code {
            Some(_) => assert_eq!(node.agent.wait_exit().code(), code),
            None => assert!(node.client.members().is_ok()),
        }
    }
    // A second signal during a leave stops the agent immediately.
    let mut nodes = vec![Node::start(Serfling, "a", &[])];
    nodes.push(Node::joining(Serfling, "b", &nodes[0], &[]));
    wait_for_agreement(&mut nodes, 2);
    nodes[1].agent.signal(Signal::INT);
    wait_until("it begins to leave", &mut nodes[..1], |nodes| {
        nodes[0].status_of("b") != Some(MemberStatus::Alive)
    });
    nodes[1].agent.signal(Signal::TERM);
    assert!(nodes[1].agent.wait_exit().code().is_some());
}
