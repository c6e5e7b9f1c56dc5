//! Membership in mixed clusters: joins, leaves, failures, refutation, force-leave, prune and
//! protocol versions.

use rustix::process::Signal;
use serfling::internal::model::MemberStatus;

use crate::cluster::{
    Node, WAN_PROFILE, wait_for_convergence, wait_for_join_intents, wait_for_status, wait_until,
};
use crate::common::agent::{AgentKind, reserve_port, without_port_in_join_errors};

use AgentKind::{GoSerf, Serfling};

#[test]
#[ignore = "needs serf"]
fn join_from_disallowed_network_is_rejected() {
    // Allow only 127.0.0.2. Loopback connections come from 127.0.0.1, so they are rejected.
    let args = ["-advertise=127.0.0.2", "-gossip-allowed-cidr=127.0.0.2/32"];
    let mut restricted_node = Node::start(Serfling, "restricted", &args);
    for kind in [GoSerf, Serfling] {
        let mut outsider = Node::start(kind, "outsider", &[]);
        let (joined_count, error) = outsider.join(&[restricted_node.gossip_addr()]);
        let expected_error = "remote error: 127.0.0.1 is not in an allowed network";
        assert!(
            joined_count == 0
                && error
                    .as_ref()
                    .is_some_and(|error| error.contains(expected_error)),
            "{kind:?}: {error:?}"
        );
        assert_eq!(restricted_node.status_of("outsider"), None);
    }
}

/// Starts `n0` to `n4`, of which `n1` and `n3` are serfling agents, and waits until they agree.
fn start_mixed_cluster() -> Vec<Node> {
    // Use the LAN profile. The local profile transmits a broadcast only twice, so both
    // transmissions might go to failed nodes.
    let profile_flag = "-profile=lan";
    let mut nodes = vec![Node::start(GoSerf, "n0", &[profile_flag])];
    for (index, kind) in [(1, Serfling), (2, GoSerf), (3, Serfling), (4, GoSerf)] {
        // Join through the previous node, so that each implementation joins through the other.
        let seed = &nodes[index - 1];
        let args = [profile_flag, "-tag", "x=1"];
        let node = Node::start_and_join(kind, &format!("n{index}"), seed, &args);
        nodes.push(node);
    }
    wait_for_convergence(&mut nodes, 5);
    nodes
}

#[test]
#[ignore = "needs serf"]
fn mixed_cluster_agrees_on_tags_failures_and_prunes() {
    let mut nodes = start_mixed_cluster();
    for node in &mut nodes {
        node.client
            .update_tags([("name", node.name.as_str()), ("y", "2")], ["x"])
            .wait()
            .unwrap();
    }
    wait_until("the tags have propagated", &mut nodes, |nodes| {
        nodes.iter_mut().all(|node| {
            node.members().iter().all(|(name, member)| {
                member.tags.get("name") == Some(name) && member.tags.get("x").is_none()
            })
        })
    });
    wait_for_convergence(&mut nodes, 5);
    // Kill one node of each implementation. Dropping a node kills its agent.
    drop(nodes.remove(4));
    drop(nodes.remove(3));
    wait_for_status(&mut nodes, "n4", Some(MemberStatus::Failed));
    wait_for_status(&mut nodes, "n3", Some(MemberStatus::Failed));
    // A force-leave reaches every node, and so does a prune.
    nodes[1].client.force_leave("n4").wait().unwrap();
    wait_for_status(&mut nodes, "n4", Some(MemberStatus::Left));
    // Serf agents waste some of their few transmissions on failed nodes, and push/pull does not
    // carry prunes, so the prune may need repeating.
    wait_until("n3 is pruned", &mut nodes, |nodes| {
        nodes[0]
            .client
            .rpc()
            .send_force_leave("n3", true)
            .wait()
            .unwrap();
        let mut nodes = nodes.iter_mut();
        nodes.all(|node| !node.members().contains_key("n3"))
    });
    wait_until("n4 is pruned", &mut nodes, |nodes| {
        nodes[1]
            .client
            .rpc()
            .send_force_leave("n4", true)
            .wait()
            .unwrap();
        nodes.iter_mut().all(|node| node.status_of("n4").is_none())
    });
}

/// This needs a cluster in which no node has failed. A Serf agent transmits its leave intent only
/// four times, and also gossips to nodes that failed in the last 30 s, even pruned ones. If no live
/// node receives the intent, the agent is listed as failed.
#[test]
#[ignore = "needs serf"]
fn mixed_cluster_agrees_on_leaves() {
    let mut nodes = start_mixed_cluster();
    wait_for_join_intents(&mut nodes);
    // One node of each implementation leaves, and nodes of both remain.
    for index in [4, 3] {
        let leaving_node = nodes.remove(index);
        leaving_node.client.leave().wait().unwrap();
        wait_for_status(&mut nodes, &leaving_node.name, Some(MemberStatus::Left));
    }
}

#[test]
#[ignore = "needs serf"]
fn suspended_node_refutes_suspicion() {
    for kind in AgentKind::BOTH {
        // In the WAN profile, a suspected node is not declared failed for half a minute.
        let seed = Node::start(GoSerf, "seed", &[WAN_PROFILE]);
        let observer = Node::start_and_join(Serfling, "observer", &seed, &[WAN_PROFILE]);
        let suspended = Node::start_and_join(kind, "suspended", &seed, &[WAN_PROFILE]);
        let mut nodes = [seed, observer, suspended];
        wait_for_convergence(&mut nodes, 3);
        nodes[2].agent.signal(Signal::STOP);
        wait_until(
            "the suspended node is suspected",
            &mut nodes[..2],
            |nodes| {
                nodes
                    .iter()
                    .any(|node| node.agent.log().contains("Suspect suspended has failed"))
            },
        );
        nodes[2].agent.signal(Signal::CONT);
        wait_until("the node refutes the suspicion", &mut nodes[2..], |nodes| {
            nodes[0].agent.log().contains("Refuting a suspect message")
        });
        wait_for_convergence(&mut nodes, 3);
        for node in &nodes {
            assert!(!node.agent.log().contains("EventMemberFailed"));
        }
    }
}

#[test]
#[ignore = "needs serf"]
fn rpc_join_counts_and_errors_match_serf() {
    let target = Node::start(GoSerf, "target", &[WAN_PROFILE]);
    let closed_addr = format!("127.0.0.1:{}", reserve_port());
    let mut join_results = Vec::new();
    for kind in AgentKind::BOTH {
        let mut joiner = Node::start(kind, "n", &[WAN_PROFILE]);
        let (count, error) = joiner.join(std::slice::from_ref(&closed_addr));
        let failed_join = (count, error.as_deref().map(without_port_in_join_errors));
        let partial_join = joiner.join(&[closed_addr.clone(), target.gossip_addr()]);
        joiner.client.leave().wait().unwrap();
        join_results.push((failed_join, partial_join));
    }
    let serfling_results = join_results.pop();
    let go_serf_results = join_results.pop();
    println!("{serfling_results:?}");
    assert_eq!(serfling_results, go_serf_results);
}

#[test]
#[ignore = "needs serf"]
fn all_protocol_versions_interoperate() {
    for (go_serf_version, serfling_version) in [(2, 2), (3, 3), (4, 4), (5, 2), (2, 5), (4, 5)] {
        let protocol_flag = |version: u8| format!("-protocol={version}");
        let go_serf = Node::start(
            GoSerf,
            "go-serf",
            &[&protocol_flag(go_serf_version), "-tag", "role=web"],
        );
        let serfling = Node::start_and_join(
            Serfling,
            "serfling",
            &go_serf,
            &[&protocol_flag(serfling_version), "-tag", "role=db"],
        );
        let mut nodes = [go_serf, serfling];
        wait_for_convergence(&mut nodes, 2);
        let members = nodes[1].members();
        // Serf's protocol version is memberlist's delegate version.
        assert_eq!(
            (
                members["go-serf"].delegate.current,
                members["serfling"].delegate.current
            ),
            (go_serf_version, serfling_version)
        );
        for (name, role) in [("go-serf", "web"), ("serfling", "db")] {
            assert_eq!(
                members[name].tags.get("role"),
                Some(role),
                "{go_serf_version} and {serfling_version}"
            );
        }
        nodes[1].client.broadcast("deploy", b"").wait().unwrap();
        wait_until("the event is delivered", &mut nodes, |nodes| {
            nodes[0].agent.log().contains("user-event: deploy")
        });
    }
}
