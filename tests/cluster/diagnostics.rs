//! What operators see and can do when nodes fail, go missing, rejoin or do not respond: log
//! messages, `stats` counters, and the `why`, `force-leave` and `keys` commands, in mixed clusters.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::internal::model::MemberStatus;

use crate::cluster::{
    Node, WAN_PROFILE, wait_for_convergence, wait_for_join_intents, wait_for_status, wait_until,
};
use crate::common::agent::AgentKind;
use crate::common::cli::{run, stdout_and_code};

use AgentKind::{GoSerf, Serfling};

/// The node fails, is pruned, and restarts from its snapshot, so it sends no join intent. The LAN
/// profile is required because the local profile retransmits too little to reach every node.
#[test]
#[ignore = "needs serf"]
fn pruned_node_rejoins_promptly_from_snapshot() {
    const LAN_PROFILE: &str = "-profile=lan";
    for kind in [GoSerf, Serfling] {
        let dir = tempfile::tempdir().unwrap();
        let snapshot_flag = format!("-snapshot={}", dir.path().join("snapshot").display());
        let seed = Node::start(Serfling, "seed", &[LAN_PROFILE]);
        let serfling = Node::start_and_join(Serfling, "serfling", &seed, &[LAN_PROFILE]);
        let serf = Node::start_and_join(GoSerf, "serf", &seed, &[LAN_PROFILE]);
        let rejoining_node =
            Node::start_and_join(kind, "rejoining", &seed, &[LAN_PROFILE, &snapshot_flag]);
        let ports = rejoining_node.ports();
        let mut nodes = vec![seed, serfling, serf, rejoining_node];
        wait_for_convergence(&mut nodes, 4);
        wait_until("the snapshot lists all peers", &mut nodes, |nodes| {
            // Serf writes its snapshot only when the member clock advances, so advance it by
            // force-leaving a nonexistent node.
            nodes[3].client.force_leave("nobody").wait().unwrap();
            let snapshot = std::fs::read_to_string(dir.path().join("snapshot")).unwrap();
            let is_recorded = |name: &&str| snapshot.contains(&format!("alive: {name} "));
            ["seed", "serfling", "serf"].iter().all(is_recorded)
        });
        let rejoining_node = nodes.pop().unwrap();
        rejoining_node.agent.signal(Signal::KILL);
        drop(rejoining_node);
        wait_for_status(&mut nodes, "rejoining", Some(MemberStatus::Failed));
        nodes[0]
            .client
            .rpc()
            .send_force_leave("rejoining", true)
            .wait()
            .unwrap();
        wait_for_status(&mut nodes, "rejoining", None);
        assert_eq!(nodes[0].fetch_stat("gossip", "tombstones"), 1);
        let rejoining_node =
            Node::start_on_ports(kind, "rejoining", ports, &[LAN_PROFILE, &snapshot_flag]);
        let restarted_at = Instant::now();
        // Check only the serfling nodes. Serf may list the node as leaving if it received the prune
        // more than once.
        let serfling_nodes = &mut nodes[..2];
        wait_for_status(serfling_nodes, "rejoining", Some(MemberStatus::Alive));
        let elapsed = restarted_at.elapsed();
        println!("{kind:?} rejoined after {elapsed:?}");
        assert!(elapsed < Duration::from_secs(10), "{elapsed:?}");
        drop(rejoining_node);
    }
}

#[test]
#[ignore = "needs serf"]
fn snapshot_members_that_do_not_rejoin_fail_and_can_be_pruned() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot_path = dir.path().join("snapshot");
    let peer = Node::start(GoSerf, "peer", &[]);
    let snapshot = format!(
        "#owner: restarted\nalive: peer {}\nalive: gone 127.0.0.1:1\nalive: lost 127.0.0.1:2\n",
        peer.gossip_addr()
    );
    std::fs::write(&snapshot_path, snapshot).unwrap();
    let restarted = Node::start(
        Serfling,
        "restarted",
        &[&format!("-snapshot={}", snapshot_path.display())],
    );
    let mut nodes = [peer, restarted];
    wait_for_convergence(&mut nodes, 2);
    for name in ["gone", "lost"] {
        wait_for_status(&mut nodes[1..], name, Some(MemberStatus::Failed));
    }
    let run_cli = |args: &[&str]| stdout_and_code(&run(Serfling, nodes[1].agent.rpc_port, args));
    let prune_result = run_cli(&["force-leave", "-prune", "gone"]);
    assert_eq!(prune_result, (String::new(), Some(0)));
    assert_eq!(nodes[1].fetch_stat("serf", "failed"), 1);
    // The pruned node is also removed from the snapshot, so it is not contacted after a restart.
    wait_until("the snapshot drops the pruned node", &mut nodes, |_| {
        let snapshot = std::fs::read_to_string(&snapshot_path).unwrap();
        snapshot.rfind("not-alive: gone\n") > snapshot.rfind("#failed: gone ")
    });
}

/// Serf's `force-leave` returns as soon as the intent is broadcast, and succeeds regardless of the
/// member's eventual status.
#[test]
fn force_leave_succeeds_without_waiting_for_failure_detector() {
    // In the WAN profile, a crashed member is still considered alive for more than 30 seconds.
    let flags = [WAN_PROFILE];
    let seed = Node::start(Serfling, "seed", &flags);
    let running = Node::start_and_join(Serfling, "running", &seed, &flags);
    let crashed = Node::start_and_join(Serfling, "crashed", &seed, &flags);
    let mut nodes = vec![seed, running, crashed];
    wait_for_convergence(&mut nodes, 3);
    wait_for_join_intents(&mut nodes);
    drop(nodes.pop());
    for name in ["running", "crashed"] {
        let output = run(Serfling, nodes[0].agent.rpc_port, &["force-leave", name]);
        let warning = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{warning}");
        assert!(warning.contains("was listed as alive"), "{warning}");
    }
    // The member stays `leaving` only until its failure is detected.
    assert_eq!(nodes[0].status_of("crashed"), Some(MemberStatus::Leaving));
    wait_until("the leave has spread", &mut nodes, |nodes| {
        matches!(
            nodes[1].status_of("crashed"),
            Some(MemberStatus::Leaving | MemberStatus::Left)
        )
    });
}

/// Operators may prune a node first and shut it down afterwards.
///
/// The Serf agent only forwards the gossip, and its member list is not checked. It handles its
/// newest message first, so if it runs late, it sees the running member's refutation before the
/// prune, and then ignores the prune as stale.
#[test]
#[ignore = "needs serf"]
fn member_pruned_while_running_is_never_reported_failed() {
    for kind in [GoSerf, Serfling] {
        let seed = Node::start(Serfling, "seed", &[]);
        let serf = Node::start_and_join(GoSerf, "serf", &seed, &[]);
        let pruned_node = Node::start_and_join(kind, "pruned", &seed, &[]);
        let witness = Node::start_and_join(Serfling, "witness", &seed, &[]);
        let mut nodes = vec![seed, serf, pruned_node, witness];
        wait_for_convergence(&mut nodes, 4);
        wait_for_join_intents(&mut nodes);
        let output = run(
            Serfling,
            nodes[0].agent.rpc_port,
            &["force-leave", "-prune", "pruned"],
        );
        assert_eq!(stdout_and_code(&output), (String::new(), Some(0)));
        let witness = nodes.pop().unwrap();
        drop(nodes.pop());
        wait_for_status(&mut nodes[..1], "pruned", None);
        // Kill the witness after the pruned node. Once the witness's failure has been detected, the
        // pruned node's failure would have been too.
        drop(witness);
        wait_for_status(&mut nodes[..1], "witness", Some(MemberStatus::Failed));
        assert_eq!(nodes[0].status_of("pruned"), None);
        let log = nodes[0].agent.log();
        assert!(!log.contains("EventMemberFailed: pruned"), "{log}");
    }
}

/// The node is pruned before its crash has been detected, so its alive message after the restart
/// looks like a refutation of the prune. It must be readmitted whichever side initiates the join.
#[test]
#[ignore = "needs serf"]
fn pruned_serf_agent_rejoins_after_immediate_restart() {
    for initiates_join in [true, false] {
        let seed = Node::start(Serfling, "seed", &[WAN_PROFILE]);
        let pruner = Node::start_and_join(Serfling, "pruner", &seed, &[WAN_PROFILE]);
        let rejoining_node = Node::start_and_join(GoSerf, "rejoining", &seed, &[WAN_PROFILE]);
        let ports = rejoining_node.ports();
        let mut nodes = vec![seed, pruner, rejoining_node];
        wait_for_convergence(&mut nodes, 3);
        wait_for_join_intents(&mut nodes);
        let rejoining_node = nodes.pop().unwrap();
        rejoining_node.agent.signal(Signal::KILL);
        drop(rejoining_node);
        nodes[1]
            .client
            .rpc()
            .send_force_leave("rejoining", true)
            .wait()
            .unwrap();
        wait_for_status(&mut nodes, "rejoining", None);
        let mut rejoining_node = Node::start_on_ports(GoSerf, "rejoining", ports, &[WAN_PROFILE]);
        let (joiner, target) = if initiates_join {
            (&mut rejoining_node, &nodes[0])
        } else {
            (&mut nodes[0], &rejoining_node)
        };
        let address = target.gossip_addr();
        assert_eq!(joiner.join(&[address]), (1, None));
        wait_for_status(&mut nodes, "rejoining", Some(MemberStatus::Alive));
    }
}

#[test]
#[ignore = "needs serf"]
fn mass_failure_is_reported_in_stats_log_and_key_operations() {
    let observer = Node::start(Serfling, "observer", &[]);
    let kinds = [Serfling, GoSerf, GoSerf, Serfling, GoSerf];
    let names = ["n1", "n2", "n3", "n4", "n5"];
    let peer_specs = kinds.iter().zip(names);
    let peers: Vec<Node> = peer_specs
        .map(|(kind, name)| Node::start_and_join(*kind, name, &observer, &[]))
        .collect();
    let mut nodes = vec![observer];
    nodes.extend(peers);
    wait_for_convergence(&mut nodes, 6);
    drop(nodes.split_off(3));
    wait_until("half of the members have failed", &mut nodes, |nodes| {
        nodes[0].fetch_stat("serf", "failed") == 3
    });
    assert_eq!(nodes[0].fetch_stat("gossip", "outage"), 1);
    let expected_log =
        "serf: 3 of 6 members have failed: if they are still running, check this node's network";
    wait_until("the outage is logged", &mut nodes, |nodes| {
        nodes[0].agent.log().contains(expected_log)
    });
    let output = run(
        Serfling,
        nodes[0].agent.rpc_port,
        &["keys", "-remove=AAAAAAAAAAAAAAAAAAAAAA=="],
    );
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let warning =
        "Warning: 3 failed members will miss this change: n3, n4, n5. Repeat it when they recover";
    assert!(stderr.starts_with(warning), "{stderr}");
}

/// Serf agents ignore the diagnostic query without logging an error, and the serfling agents alone
/// have enough evidence. `why` exits with 0 for a healthy member, 2 for a failed member and 1 on
/// error.
#[test]
#[ignore = "needs serf"]
fn why_shows_evidence_about_failed_serf_agent() {
    let seed = Node::start(Serfling, "seed", &[]);
    let serfling = Node::start_and_join(Serfling, "serfling", &seed, &[]);
    let serf = Node::start_and_join(GoSerf, "serf", &seed, &[]);
    let victim = Node::start_and_join(GoSerf, "victim", &seed, &[]);
    let mut nodes = vec![seed, serfling, serf, victim];
    wait_for_convergence(&mut nodes, 4);
    let run_why = |nodes: &[Node], name| {
        stdout_and_code(&run(Serfling, nodes[0].agent.rpc_port, &["why", name]))
    };
    // Retry, because responses can be lost, in which case the output lists more names.
    let expected_suffix = "\nNo report from serf, victim. Serf agents do not record failure causes, other serfling versions may use another format, and responses can be lost.\n";
    wait_until("both serfling agents report", &mut nodes, |nodes| {
        let (stdout, exit_code) = run_why(nodes, "victim");
        println!("{stdout}");
        assert_eq!(exit_code, Some(0));
        // On a busy machine, the output may also mention past problems with the node.
        stdout.starts_with("victim is listed as alive.") && stdout.ends_with(expected_suffix)
    });
    drop(nodes.pop());
    wait_for_status(&mut nodes, "victim", Some(MemberStatus::Failed));
    wait_until("the cause is known", &mut nodes, |nodes| {
        let (stdout, exit_code) = run_why(nodes, "victim");
        println!("{stdout}");
        assert_eq!(exit_code, Some(2));
        stdout.contains("host refused connections")
            && stdout.contains(" probed the node: no direct response")
    });
    let log = nodes[2].agent.log();
    assert!(!log.contains("Unhandled internal query"), "{log}");
    // An unknown name is an error.
    let (stdout, exit_code) = run_why(&nodes, "nobody");
    assert_eq!(exit_code, Some(1), "{stdout}");
}

#[test]
#[ignore = "needs serf"]
fn key_operation_lists_unresponsive_nodes() {
    let args = ["-encrypt=AQEBAQEBAQEBAQEBAQEBAQ==", WAN_PROFILE];
    let initiator = Node::start(Serfling, "initiator", &args);
    let suspended = Node::start_and_join(GoSerf, "suspended", &initiator, &args);
    let responsive = Node::start_and_join(Serfling, "responsive", &initiator, &args);
    let mut nodes = vec![initiator, suspended, responsive];
    wait_for_convergence(&mut nodes, 3);
    nodes[1].agent.signal(Signal::STOP);
    let install_args = ["keys", "-install=AgICAgICAgICAgICAgICAg=="];
    let output = run(Serfling, nodes[0].agent.rpc_port, &install_args);
    nodes[1].agent.signal(Signal::CONT);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    let words: Vec<&str> = stderr.split_whitespace().collect();
    assert!(
        words.starts_with(&["failed:", "suspended", "no", "response", "before"]),
        "{stderr}"
    );
    assert!(
        stderr.contains("Error installing key: 2/3 nodes reported success"),
        "{stderr}"
    );
    wait_until("the log lists the unresponsive node", &mut nodes, |nodes| {
        let log = nodes[0].agent.log();
        log.contains("serf: No response to a key query from suspended;")
    });
}

#[test]
#[ignore = "needs serf"]
fn rejected_gossip_is_counted_by_source_and_reason() {
    let encrypt_flag = "-encrypt=AQEBAQEBAQEBAQEBAQEBAQ==";
    let member = Node::start(Serfling, "inside", &[encrypt_flag]);
    let mut outsider = Node::start(GoSerf, "outside", &["-encrypt=AgICAgICAgICAgICAgICAg=="]);
    let (joined_count, _) = outsider.join(&[member.gossip_addr()]);
    assert_eq!(joined_count, 0);
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut nodes = [member];
    wait_until(
        "the packet and the stream are both counted",
        &mut nodes,
        |nodes| {
            // This looks like a packet that was encrypted with another key.
            socket.send_to(&[1; 64], nodes[0].gossip_addr()).unwrap();
            let stats = nodes[0].client.stats().wait().unwrap();
            let rejections = &stats["refused"];
            rejections.contains_key("127.0.0.1 packet decrypt")
                && rejections.contains_key("127.0.0.1 stream decrypt")
        },
    );
    assert_eq!(nodes[0].fetch_stat("gossip", "stream_decrypt_errors"), 1);
}
