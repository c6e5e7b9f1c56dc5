//! Membership: joins, leaves, failures, refutation, force-leave, prune and protocol versions.

use rustix::process::Signal;
use serfling::model::MemberStatus;

use crate::cluster::{Node, PATIENT, wait_for_agreement, wait_for_status, wait_until};
use crate::common::agent::{Kind, free_port};

use Kind::{Reference, Serfling};

#[test]
#[ignore = "needs serf"]
fn join_from_disallowed_network_gets_an_error() {
    // Connections on the loopback interface come from 127.0.0.1.
    let arguments = ["-advertise=127.0.0.2", "-gossip-allowed-cidr=127.0.0.2/32"];
    let mut closed = Node::start(Serfling, "closed", &arguments);
    for kind in [Reference, Serfling] {
        let mut stranger = Node::start(kind, "stranger", &[]);
        let (count, error) = stranger.join(&[closed.gossip_addr()]);
        let refused = "remote error: 127.0.0.1 is not in an allowed network";
        assert!(
            count == 0 && error.as_ref().is_some_and(|error| error.contains(refused)),
            "{kind:?}: {error:?}"
        );
        assert_eq!(closed.status_of("stranger"), None);
    }
}

#[test]
#[ignore = "needs serf"]
fn five_nodes_agree_on_tags_failures_and_leaves() {
    // The local profile transmits a broadcast only twice, so it may reach only dead nodes.
    let profile = "-profile=lan";
    let first = Node::start(Reference, "n0", &[profile]);
    let mut nodes = vec![first];
    for (number, kind) in [(1, Serfling), (2, Reference), (3, Serfling), (4, Reference)] {
        // Join through a node of either kind.
        let through = &nodes[number - 1];
        let arguments = [profile, "-tag", "x=1"];
        let node = Node::joining(kind, &format!("n{number}"), through, &arguments);
        nodes.push(node);
    }
    wait_for_agreement(&mut nodes, 5);
    for node in &mut nodes {
        node.client
            .update_tags(&[("name", &node.name), ("y", "2")], &["x"])
            .unwrap();
    }
    wait_until("the tags are known", &mut nodes, |nodes| {
        nodes.iter_mut().all(|node| {
            node.members().iter().all(|(name, member)| {
                member.tags.get("name") == Some(name) && member.tags.get("x").is_none()
            })
        })
    });
    wait_for_agreement(&mut nodes, 5);
    // One node of each kind fails, and one of each kind leaves.
    drop(nodes.remove(4));
    drop(nodes.remove(3));
    wait_for_status(&mut nodes, "n4", Some(MemberStatus::Failed));
    wait_for_status(&mut nodes, "n3", Some(MemberStatus::Failed));
    // A force-leave reaches every node, and so does a prune.
    nodes[1].client.force_leave("n4", false).unwrap();
    wait_for_status(&mut nodes, "n4", Some(MemberStatus::Left));
    // Serf agents waste some of their few transmissions on dead nodes, and push/pull does not carry prunes, so the prune may
    // need repeating.
    wait_until("n3 is pruned", &mut nodes, |nodes| {
        nodes[0].client.force_leave("n3", true).unwrap();
        let mut nodes = nodes.iter_mut();
        nodes.all(|node| !node.members().contains_key("n3"))
    });
    wait_until("n4 is pruned", &mut nodes, |nodes| {
        nodes[1].client.force_leave("n4", true).unwrap();
        nodes.iter_mut().all(|node| node.status_of("n4").is_none())
    });
    let mut leaver = nodes.remove(1);
    leaver.client.leave().unwrap();
    wait_for_status(&mut nodes, "n1", Some(MemberStatus::Left));
    let mut leaver = nodes.remove(1);
    leaver.client.leave().unwrap();
    wait_for_status(&mut nodes, "n2", Some(MemberStatus::Left));
}

#[test]
#[ignore = "needs serf"]
fn suspended_node_refutes_suspicion() {
    for kind in Kind::BOTH {
        // With this profile, the node is not declared failed for half a minute.
        let a = Node::start(Reference, "a", &[PATIENT]);
        let b = Node::joining(Serfling, "b", &a, &[PATIENT]);
        let c = Node::joining(kind, "c", &a, &[PATIENT]);
        let mut nodes = [a, b, c];
        wait_for_agreement(&mut nodes, 3);
        nodes[2].agent.signal(Signal::STOP);
        wait_until("it is suspected", &mut nodes[..2], |nodes| {
            nodes
                .iter()
                .any(|node| node.agent.log().contains("Suspect c has failed"))
        });
        nodes[2].agent.signal(Signal::CONT);
        wait_until("it refutes", &mut nodes[2..], |nodes| {
            nodes[0].agent.log().contains("Refuting a suspect message")
        });
        wait_for_agreement(&mut nodes, 3);
        for node in &nodes {
            assert!(!node.agent.log().contains("EventMemberFailed"));
        }
    }
}

#[test]
#[ignore = "needs serf"]
fn rpc_join_counts_and_errors_match_serf() {
    let target = Node::start(Reference, "target", &[PATIENT]);
    let nobody = format!("127.0.0.1:{}", free_port());
    let mut answers = Vec::new();
    for kind in Kind::BOTH {
        let mut node = Node::start(kind, "n", &[PATIENT]);
        let failed = node.join(std::slice::from_ref(&nobody));
        let both = node.join(&[nobody.clone(), target.gossip_addr()]);
        node.client.leave().unwrap();
        answers.push((failed, both));
    }
    let (ours, reference) = (answers.pop(), answers.pop());
    println!("{ours:?}");
    assert_eq!(ours, reference);
}

#[test]
#[ignore = "needs serf"]
fn all_protocol_versions_interoperate() {
    for (theirs, ours) in [(2, 2), (3, 3), (4, 4), (5, 2), (2, 5), (4, 5)] {
        let version = |number: u8| format!("-protocol={number}");
        let a = Node::start(Reference, "a", &[&version(theirs), "-tag", "role=web"]);
        let b = Node::joining(Serfling, "b", &a, &[&version(ours), "-tag", "role=db"]);
        let mut nodes = [a, b];
        wait_for_agreement(&mut nodes, 2);
        let seen = nodes[1].members();
        assert_eq!(
            (seen["a"].delegate.cur, seen["b"].delegate.cur),
            (theirs, ours)
        );
        for (name, role) in [("a", "web"), ("b", "db")] {
            assert_eq!(
                seen[name].tags.get("role"),
                Some(role),
                "{theirs} and {ours}"
            );
        }
        nodes[1].client.user_event("over", b"", false).unwrap();
        wait_until("the event is heard", &mut nodes, |nodes| {
            nodes[0].agent.log().contains("user-event: over")
        });
    }
}
