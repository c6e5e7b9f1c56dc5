//! Process faults: crashes at random times, and signals that arrive during a join or a leave.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serfling::internal::model::MemberStatus;

use crate::cluster::{Node, wait_for_convergence, wait_until};
use crate::common::agent::AgentKind::Serfling;
use crate::common::agent::reserve_port;
use crate::common::wait_for;

/// The restarted node knows its peer's address only from the snapshot.
#[test]
#[ignore = "slow"]
fn node_killed_at_random_times_rejoins_from_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot_flag = format!("-snapshot={}", dir.path().join("snapshot").display());
    let mut rng = StdRng::seed_from_u64(6);
    let mut nodes = vec![Node::start(Serfling, "survivor", &[])];
    nodes.push(Node::start_and_join(
        Serfling,
        "victim",
        &nodes[0],
        &[&snapshot_flag],
    ));
    wait_for_convergence(&mut nodes, 2);
    wait_for("the snapshot is written", || {
        let snapshot = std::fs::read_to_string(dir.path().join("snapshot"));
        snapshot.is_ok_and(|snapshot| snapshot.contains("alive: survivor"))
    });
    // Each event advances the clock in the snapshot, so a random number of events varies what the
    // kill interrupts.
    for round in 0..6 {
        for index in 0..rng.random_range(1..200) {
            let name = format!("r{round}-{index}");
            nodes[0].client.broadcast(&name, b"x").wait().unwrap();
        }
        let mut victim = nodes.pop().unwrap();
        let ports = victim.ports();
        victim.agent.signal(Signal::KILL);
        victim.agent.wait_for_exit();
        nodes.push(Node::start_on_ports(
            Serfling,
            "victim",
            ports,
            &[&snapshot_flag],
        ));
        wait_for_convergence(&mut nodes, 2);
    }
}

#[test]
fn signals_are_handled_while_join_is_retried() {
    let unreachable_seed_flag = format!("-retry-join=127.0.0.1:{}", reserve_port());
    // While the join is being retried, SIGINT and SIGTERM stop the agent with these exit codes.
    // SIGHUP leaves it running.
    for (signal, expected_code) in [
        (Signal::INT, Some(0)),
        (Signal::TERM, Some(1)),
        (Signal::HUP, None),
    ] {
        let mut node = Node::start(Serfling, "alone", &[&unreachable_seed_flag]);
        node.agent.signal(signal);
        match expected_code {
            Some(_) => assert_eq!(node.agent.wait_for_exit().code(), expected_code),
            None => assert!(node.client.members().wait().is_ok()),
        }
    }
}

#[test]
fn second_signal_during_leave_stops_agent() {
    let mut nodes = vec![Node::start(Serfling, "observer", &[])];
    nodes.push(Node::start_and_join(Serfling, "leaver", &nodes[0], &[]));
    wait_for_convergence(&mut nodes, 2);
    nodes[1].agent.signal(Signal::INT);
    wait_until("the leave has started", &mut nodes[..1], |nodes| {
        nodes[0].status_of("leaver") != Some(MemberStatus::Alive)
    });
    nodes[1].agent.signal(Signal::TERM);
    assert!(nodes[1].agent.wait_for_exit().code().is_some());
}
