//! Information for operators of mixed clusters: which nodes are back, missing, have another view, or did not answer.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::model::MemberStatus;

use crate::cluster::{Node, PATIENT, wait_for_agreement, wait_for_status, wait_until};
use crate::common::agent::Kind;
use crate::common::cli::{outcome, run};

use Kind::{Reference, Serfling};

/// It fails, is removed, and starts again with its snapshot, so it sends no intent to join. The LAN profile is
/// necessary, as the local one repeats news too seldom to reach every node.
#[test]
fn a_removed_node_that_starts_again_by_its_snapshot_is_a_member_at_once() {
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
            // Serf writes its snapshot only when the members' clock advances.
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
fn nodes_of_the_snapshot_that_are_missing_are_named() {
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
    // It is not looked for after the next start either.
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
    drop(nodes.pop());
    for name in ["b", "crashed"] {
        let output = run(Serfling, nodes[0].agent.rpc_port, &["force-leave", name]);
        let warning = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{warning}");
        assert!(warning.contains("was listed as alive"), "{warning}");
    }
    wait_for_status(&mut nodes, "crashed", Some(MemberStatus::Leaving));
}

/// Operators remove a machine first, and switch it off afterwards.
#[test]
fn a_member_that_is_removed_while_it_runs_never_fails() {
    for kind in [Reference, Serfling] {
        let a = Node::start(Serfling, "a", &[]);
        let b = Node::joining(Reference, "b", &a, &[]);
        let removed = Node::joining(kind, "removed", &a, &[]);
        let witness = Node::joining(Serfling, "witness", &a, &[]);
        let mut nodes = vec![a, b, removed, witness];
        wait_for_agreement(&mut nodes, 4);
        let output = run(
            Serfling,
            nodes[0].agent.rpc_port,
            &["force-leave", "-prune", "removed"],
        );
        assert_eq!(outcome(&output), (String::new(), Some(0)));
        let witness = nodes.pop().unwrap();
        drop(nodes.pop());
        wait_for_status(&mut nodes, "removed", None);
        // By the time that a later failure is known, the other one would be too.
        drop(witness);
        wait_for_status(&mut nodes[..1], "witness", Some(MemberStatus::Failed));
        wait_for_status(&mut nodes, "removed", None);
        let log = nodes[0].agent.log();
        assert!(!log.contains("EventMemberFailed: removed"), "{log}");
    }
}

/// Nobody has noticed that it had ended, and what it says of itself could refute the removal too.
#[test]
fn an_agent_of_serf_that_is_killed_and_removed_and_starts_again_at_once_is_a_member() {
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
            // The first time, its join may not be known everywhere.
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
fn half_of_the_cluster_that_fails_at_once_is_told_as_such() {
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

/// Serf's own agents are not disturbed by the question, and the others know enough.
#[test]
fn members_say_why_one_of_either_kind_has_failed() {
    let a = Node::start(Serfling, "a", &[]);
    let b = Node::joining(Serfling, "b", &a, &[]);
    let c = Node::joining(Reference, "c", &a, &[]);
    let d = Node::joining(Reference, "d", &a, &[]);
    let mut nodes = vec![a, b, c, d];
    wait_for_agreement(&mut nodes, 4);
    let why =
        |nodes: &[Node], name| outcome(&run(Serfling, nodes[0].agent.rpc_port, &["why", name]));
    // Answers can get lost, and then the others' names are there too.
    let last = "\nNo report from c, d. Serf agents do not record failure causes, and responses can be lost.\n";
    wait_until("both of ours tell", &mut nodes, |nodes| {
        let (text, code) = why(nodes, "d");
        println!("{text}");
        assert_eq!(code, Some(0));
        // On a busy machine some trouble with it may be remembered.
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
fn nodes_that_do_not_answer_a_key_operation_are_named() {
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
fn refused_gossip_is_counted_by_source_and_reason() {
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
