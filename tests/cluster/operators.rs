//! What operators of mixed clusters are told about nodes that have rejoined, are missing, have failed or did not respond.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::model::MemberStatus;

use crate::cluster::{
    Node, PATIENT, wait_for_agreement, wait_for_join_intents, wait_for_status, wait_until,
};
use crate::common::agent::Kind;
use crate::common::cli::{outcome, run};

use Kind::{Reference, Serfling};

/// The node fails, is pruned, and restarts from its snapshot, so it sends no join intent. The LAN profile is required because
/// the local profile retransmits too little to reach every node.
#[test]
#[ignore = "needs serf"]
fn pruned_node_rejoins_promptly_from_snapshot() {
    const LAN: &str = "-profile=lan";
    for kind in [Reference, Serfling] {
        let folder = tempfile::tempdir().unwrap();
        let snapshot = format!("-snapshot={}", folder.path().join("snapshot").display());
        let a = Node::start(Serfling, "a", &[LAN]);
        let b = Node::joining(Serfling, "b", &a, &[LAN]);
        let c = Node::joining(Reference, "c", &a, &[LAN]);
        let back = Node::joining(kind, "back", &a, &[LAN, &snapshot]);
        let ports = back.ports();
        let mut nodes = vec![a, b, c, back];
        wait_for_agreement(&mut nodes, 4);
        wait_until("it is all in the snapshot", &mut nodes, |nodes| {
            // Serf writes its snapshot only when the member clock advances.
            nodes[3].client.force_leave("nobody", false).unwrap();
            let text = std::fs::read_to_string(folder.path().join("snapshot")).unwrap();
            let known = |name: &&str| text.contains(&format!("alive: {name} "));
            ["a", "b", "c"].iter().all(known)
        });
        let back = nodes.pop().unwrap();
        back.agent.signal(Signal::KILL);
        drop(back);
        wait_for_status(&mut nodes, "back", Some(MemberStatus::Failed));
        nodes[0].client.force_leave("back", true).unwrap();
        wait_for_status(&mut nodes, "back", None);
        assert_eq!(nodes[0].stat("gossip", "tombstones"), 1);
        let back = Node::start_at(kind, "back", ports, &[LAN, &snapshot]);
        let start = Instant::now();
        // Serf may show it as leaving, if it received the prune more than once.
        let ours = &mut nodes[..2];
        wait_for_status(ours, "back", Some(MemberStatus::Alive));
        let took = start.elapsed();
        println!("{kind:?} is a member after {took:?}");
        assert!(took < Duration::from_secs(10), "{took:?}");
        drop(back);
    }
}

#[test]
#[ignore = "needs serf"]
fn missing_snapshot_members_are_reported() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("snapshot");
    let a = Node::start(Reference, "a", &[]);
    let text = format!(
        "alive: a {}\nalive: gone 127.0.0.1:1\nalive: lost 127.0.0.1:2\n",
        a.gossip_addr()
    );
    std::fs::write(&path, text).unwrap();
    let b = Node::start(Serfling, "b", &[&format!("-snapshot={}", path.display())]);
    let mut nodes = [a, b];
    wait_for_agreement(&mut nodes, 2);
    assert_eq!(nodes[1].stat("gossip", "snapshot_missing"), 2);
    wait_until("they are named", &mut nodes, |nodes| {
        let log = nodes[1].agent.log();
        log.contains(
            "2 of 3 previously known nodes have not rejoined: gone, lost; trying to reconnect",
        )
    });
    let command = |arguments: &[&str]| outcome(&run(Serfling, nodes[1].agent.rpc_port, arguments));
    let (text, code) = command(&["why"]);
    let names = ["gone has not rejoined", "lost has not rejoined"];
    assert!(names.iter().all(|name| text.contains(name)), "{text}");
    assert_eq!(code, Some(2));
    let removed = command(&["force-leave", "-prune", "gone"]);
    assert_eq!(removed, (String::new(), Some(0)));
    assert_eq!(nodes[1].stat("gossip", "snapshot_missing"), 1);
    // The pruned node is also removed from the snapshot, so it is not contacted after a restart.
    wait_until("it is forgotten", &mut nodes, |_| {
        let text = std::fs::read_to_string(&path).unwrap();
        text.contains("not-alive: gone\n")
    });
}

/// Serf's command returns as soon as the intent is broadcast, and succeeds whatever becomes of the member.
#[test]
fn force_leave_succeeds_without_waiting_for_the_failure_detector() {
    // With this profile, a crashed member is still considered alive for more than 30 seconds.
    let flags = ["-profile=wan"];
    let a = Node::start(Serfling, "a", &flags);
    let b = Node::joining(Serfling, "b", &a, &flags);
    let crashed = Node::joining(Serfling, "crashed", &a, &flags);
    let mut nodes = vec![a, b, crashed];
    wait_for_agreement(&mut nodes, 3);
    wait_for_join_intents(&mut nodes);
    drop(nodes.pop());
    for name in ["b", "crashed"] {
        let output = run(Serfling, nodes[0].agent.rpc_port, &["force-leave", name]);
        let warning = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{warning}");
        assert!(warning.contains("was listed as alive"), "{warning}");
    }
    wait_for_status(&mut nodes, "crashed", Some(MemberStatus::Leaving));
}

/// Operators may prune a node first and shut it down afterwards.
#[test]
#[ignore = "needs serf"]
fn member_pruned_while_running_is_never_reported_failed() {
    for kind in [Reference, Serfling] {
        let a = Node::start(Serfling, "a", &[]);
        let b = Node::joining(Reference, "b", &a, &[]);
        let removed = Node::joining(kind, "removed", &a, &[]);
        let witness = Node::joining(Serfling, "witness", &a, &[]);
        let mut nodes = vec![a, b, removed, witness];
        wait_for_agreement(&mut nodes, 4);
        wait_for_join_intents(&mut nodes);
        let output = run(
            Serfling,
            nodes[0].agent.rpc_port,
            &["force-leave", "-prune", "removed"],
        );
        assert_eq!(outcome(&output), (String::new(), Some(0)));
        let witness = nodes.pop().unwrap();
        drop(nodes.pop());
        wait_for_status(&mut nodes, "removed", None);
        // Once this later failure has been detected, the pruned node's failure would have been too.
        drop(witness);
        wait_for_status(&mut nodes[..1], "witness", Some(MemberStatus::Failed));
        wait_for_status(&mut nodes, "removed", None);
        let log = nodes[0].agent.log();
        assert!(!log.contains("EventMemberFailed: removed"), "{log}");
    }
}

/// The crash has not been detected yet, and the restarted node's alive message looks like a refutation of the prune.
#[test]
#[ignore = "needs serf"]
fn pruned_serf_agent_rejoins_after_immediate_restart() {
    for joins_itself in [true, false] {
        let a = Node::start(Serfling, "a", &[PATIENT]);
        let b = Node::joining(Serfling, "b", &a, &[PATIENT]);
        let back = Node::joining(Reference, "back", &a, &[PATIENT]);
        let ports = back.ports();
        let mut nodes = vec![a, b, back];
        wait_for_agreement(&mut nodes, 3);
        let back = nodes.pop().unwrap();
        back.agent.signal(Signal::KILL);
        drop(back);
        wait_until("it is removed", &mut nodes, |nodes| {
            // The node's join may not have reached every member at the first attempt.
            nodes[1].client.force_leave("back", true).unwrap();
            nodes
                .iter_mut()
                .all(|node| node.status_of("back").is_none())
        });
        let mut back = Node::start_at(Reference, "back", ports, &[PATIENT]);
        let (joining, other) = if joins_itself {
            (&mut back, &nodes[0])
        } else {
            (&mut nodes[0], &back)
        };
        let address = other.gossip_addr();
        assert_eq!(joining.join(&[address]), (1, None));
        wait_for_status(&mut nodes, "back", Some(MemberStatus::Alive));
    }
}

#[test]
#[ignore = "needs serf"]
fn mass_failure_is_reported_as_outage() {
    let a = Node::start(Serfling, "a", &[]);
    let kinds = [Serfling, Reference, Reference, Serfling, Reference];
    let others = ["b", "c", "d", "e", "f"];
    let others = kinds.iter().zip(others);
    let others: Vec<Node> = others
        .map(|(kind, name)| Node::joining(*kind, name, &a, &[]))
        .collect();
    let mut nodes = vec![a];
    nodes.extend(others);
    wait_for_agreement(&mut nodes, 6);
    drop(nodes.split_off(3));
    wait_until("half has failed", &mut nodes, |nodes| {
        nodes[0].stat("serf", "failed") == 3
    });
    assert_eq!(nodes[0].stat("gossip", "outage"), 1);
    let said =
        "serf: 3 of 6 members have failed: if they are still running, check this node's network";
    assert!(
        nodes[0].agent.log().contains(said),
        "{}",
        nodes[0].agent.log()
    );
    let output = run(
        Serfling,
        nodes[0].agent.rpc_port,
        &["keys", "-remove=AAAAAAAAAAAAAAAAAAAAAA=="],
    );
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    let warning =
        "Warning: 3 failed members will miss this change: d, e, f. Repeat it when they recover";
    assert!(errors.starts_with(warning), "{errors}");
}

/// Serf agents are not disturbed by the diagnostic query, and the serfling agents have enough evidence.
#[test]
#[ignore = "needs serf"]
fn why_diagnoses_failed_serf_agent() {
    let a = Node::start(Serfling, "a", &[]);
    let b = Node::joining(Serfling, "b", &a, &[]);
    let c = Node::joining(Reference, "c", &a, &[]);
    let d = Node::joining(Reference, "d", &a, &[]);
    let mut nodes = vec![a, b, c, d];
    wait_for_agreement(&mut nodes, 4);
    let why =
        |nodes: &[Node], name| outcome(&run(Serfling, nodes[0].agent.rpc_port, &["why", name]));
    // Responses can be lost, in which case more names are listed.
    let last = "\nNo report from c, d. Serf agents do not record failure causes, and responses can be lost.\n";
    wait_until("both of ours tell", &mut nodes, |nodes| {
        let (text, code) = why(nodes, "d");
        println!("{text}");
        assert_eq!(code, Some(0));
        // On a busy machine, the output may also mention past problems with the node.
        text.starts_with("d is alive. ") && text.ends_with(last)
    });
    drop(nodes.pop());
    wait_for_status(&mut nodes, "d", Some(MemberStatus::Failed));
    wait_until("the cause is known", &mut nodes, |nodes| {
        let (text, code) = why(nodes, "d");
        println!("{text}");
        assert_eq!(code, Some(2));
        text.contains("host was up but refused connections")
            && text.contains(" probed the node: no direct response")
    });
    let log = nodes[2].agent.log();
    assert!(!log.contains("Unhandled internal query"), "{log}");
    let (text, code) = why(&nodes, "dd");
    assert_eq!(code, Some(1), "{text}");
}

#[test]
#[ignore = "needs serf"]
fn key_operation_lists_unresponsive_nodes() {
    let arguments = ["-encrypt=AQEBAQEBAQEBAQEBAQEBAQ==", PATIENT];
    let a = Node::start(Serfling, "a", &arguments);
    let b = Node::joining(Reference, "b", &a, &arguments);
    let c = Node::joining(Serfling, "c", &a, &arguments);
    let mut nodes = vec![a, b, c];
    wait_for_agreement(&mut nodes, 3);
    nodes[1].agent.signal(Signal::STOP);
    let install = ["keys", "-install=AgICAgICAgICAgICAgICAg=="];
    let output = run(Serfling, nodes[0].agent.rpc_port, &install);
    nodes[1].agent.signal(Signal::CONT);
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{errors}");
    let words: Vec<&str> = errors.split_whitespace().collect();
    assert!(
        words.starts_with(&["failed:", "b", "no", "response", "before"]),
        "{errors}"
    );
    assert!(
        errors.contains("Error installing key: 2/3 nodes reported success"),
        "{errors}"
    );
    wait_until("the log names it", &mut nodes, |nodes| {
        let log = nodes[0].agent.log();
        log.contains("serf: No response to a key query from b;")
    });
}

#[test]
#[ignore = "needs serf"]
fn rejected_gossip_is_counted_by_source_and_reason() {
    let right = "-encrypt=AQEBAQEBAQEBAQEBAQEBAQ==";
    let inside = Node::start(Serfling, "inside", &[right]);
    let mut outside = Node::start(Reference, "outside", &["-encrypt=AgICAgICAgICAgICAgICAg=="]);
    let (count, _) = outside.join(&[inside.gossip_addr()]);
    assert_eq!(count, 0);
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut nodes = [inside];
    wait_until("both are counted", &mut nodes, |nodes| {
        socket.send_to(b"plain", nodes[0].gossip_addr()).unwrap();
        let stats = nodes[0].client.stats().unwrap();
        let refused = &stats["refused"];
        refused.contains_key("127.0.0.1 packet decrypt")
            && refused.contains_key("127.0.0.1 stream decrypt")
    });
    assert_eq!(nodes[0].stat("gossip", "stream_decrypt_errors"), 1);
}
