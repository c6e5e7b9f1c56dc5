//! Tests of admission control: allowed networks and the merge delegate.

use std::sync::Arc;

use super::exchanges::{accept, node, push_pull, read, receive, written};
use super::*;
use crate::gossip::codec::message::Claim;
use crate::gossip::codec::stream::{StreamEnd, StreamMessage};
use crate::model::StreamId;

/// Rejects nodes whose metadata is `wrong`.
#[derive(Debug)]
struct NoWrongMeta;

impl MergeDelegate for NoWrongMeta {
    fn notify_merge(
        &self,
        node: &NodeInfo,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        match node.meta() {
            b"wrong" => Err(format!("{} is not one of us", node.name).into()),
            _ => Ok(()),
        }
    }
}

fn with_delegate() -> Scene {
    Scene::configured(set_delegate)
}

fn set_delegate(config: &mut GossipConfig) {
    config.merge_delegate = Some(Arc::new(NoWrongMeta));
}

/// Allows 10.0.0.0 to 10.0.0.127.
fn within_a_network() -> Scene {
    Scene::configured(|config| config.allowed_cidrs = vec!["10.0.0.0/25".parse().unwrap()])
}

fn names(scene: &Scene) -> Vec<String> {
    let nodes = scene.nodes().iter();
    let mut names: Vec<String> = nodes.map(|node| node.info.name.to_string()).collect();
    names.sort_unstable();
    names
}

/// Joins `n9` and receives its state. Returns the errors.
fn join(scene: &mut Scene, nodes: &[Claim<'_>]) -> Vec<String> {
    let (client, addresses) = (JoinFor::Client, ["10.0.0.9".into()]);
    scene.gossip.join(scene.now, client, &addresses);
    let stream = StreamId::opened(0);
    let connected = NetworkEvent::Connected { stream };
    scene.tell(connected);
    scene.gossip.send_state(scene.now, stream, b"mine");
    let theirs = push_pull(scene, StreamEnd::Accepter, true, nodes);
    receive(scene, stream, &theirs);
    scene.wait(Duration::ZERO);
    failures(scene)
}

/// The errors of the completed join.
fn failures(scene: &mut Scene) -> Vec<String> {
    let ended = scene.events().into_iter().find_map(|event| match event {
        GossipEvent::Joined { failures, .. } => Some(failures),
        _ => None,
    });
    ended.expect("the join has ended")
}

#[test]
fn rejected_node_stays_unknown_until_accepted() {
    let mut scene = with_delegate();
    let with_meta = |incarnation, meta| Claim {
        meta,
        ..alive("n2", 2, incarnation)
    };
    scene.hear(&Message::Claim(with_meta(1, b"wrong")));
    assert_eq!((names(&scene), scene.events()), (vec!["me".into()], vec![]));
    scene.hear(&Message::Claim(with_meta(2, b"right")));
    assert!(matches!(&scene.events()[..], [GossipEvent::Alive(_)]));
    // A member keeps its old metadata if the change is rejected.
    scene.hear(&Message::Claim(with_meta(3, b"wrong")));
    assert_eq!(scene.events(), []);
    let node = scene.gossip.members.named("n2").unwrap();
    assert_eq!((node.info.meta(), node.incarnation), (&b"right"[..], 2));
}

#[test]
fn rejected_node_aborts_join_but_not_periodic_push_pull() {
    let wrong = || Claim {
        meta: b"wrong",
        ..node("n8", 8)
    };
    let mut scene = with_delegate();
    assert_eq!(
        join(&mut scene, &[node("n9", 9), wrong()]),
        ["Failed to join 10.0.0.9: n8 is not one of us"]
    );
    assert_eq!(
        (names(&scene), scene.gossip.held_bytes()),
        (vec!["me".into()], 0)
    );
    // Inbound push/pulls.
    for (joins, is_new, known) in [
        (true, false, &["me"][..]),
        (false, false, &["me", "n9"]),
        (true, true, &["me"]),
        (false, true, &["me", "n9"]),
    ] {
        let mut scene = with_delegate();
        if is_new {
            scene = Scene::drawing(set_delegate, StdRng::seed_from_u64(1));
        }
        let stream = accept(&mut scene, 0);
        let nodes = [node("n9", 9), wrong()];
        let theirs = push_pull(&scene, StreamEnd::Opener, joins, &nodes);
        receive(&mut scene, stream, &theirs);
        if is_new {
            let asked = StreamId::opened(0);
            scene.tell(NetworkEvent::Connected { stream: asked });
            let answer = push_pull(&scene, StreamEnd::Accepter, false, &nodes);
            receive(&mut scene, asked, &answer);
            scene.wait(Duration::ZERO);
            assert_eq!(names(&scene), known);
        }
        scene.gossip.send_state(scene.now, stream, b"mine");
        scene.wait(Duration::ZERO);
        assert_eq!(names(&scene), known);
    }
}

#[test]
fn stale_claim_about_local_node_does_not_abort_join() {
    let mut scene = with_delegate();
    let me = Claim {
        meta: b"wrong",
        ..node("me", 1)
    };
    assert_eq!(join(&mut scene, &[node("n9", 9), me]), [""; 0]);
    assert_eq!(names(&scene), ["me", "n9"]);
}

#[test]
fn nodes_outside_allowed_networks_are_ignored() {
    let mut scene = within_a_network();
    // Only the disallowed nodes are skipped in a member's state.
    assert_eq!(
        join(&mut scene, &[node("n9", 9), node("n200", 200)]),
        [""; 0]
    );
    scene.hear(&Message::Claim(alive("n201", 201, 1)));
    scene.hear(&Message::Claim(alive("n9", 209, 2)));
    assert_eq!(names(&scene), ["me", "n9"]);
    assert_eq!(
        scene.gossip.members.named("n9").unwrap().info.socket_addr(),
        addr(9)
    );
}

#[test]
fn traffic_outside_allowed_networks_is_blocked() {
    let mut scene = within_a_network();
    let payload = Message::Claim(alive("n2", 2, 1)).to_bytes();
    let from = addr(128);
    let packet = NetworkEvent::Packet {
        from,
        payload: &payload,
    };
    scene.tell(packet);
    assert_eq!(names(&scene), ["me"]);
    let stream = StreamId::accepted(1);
    let accepted = NetworkEvent::Accepted { stream, from };
    scene.tell(accepted);
    let commands = scene.commands();
    let StreamMessage::Error(error) =
        read(&scene, StreamEnd::Accepter, &written(&commands, stream))
    else {
        panic!("{commands:?}");
    };
    assert_eq!(error, "10.0.0.128 is not in an allowed network");
    assert_eq!(commands.last(), Some(&NetworkCommand::Close { stream }));
    let rejections = scene.gossip.rejections().iter();
    let counts: Vec<_> = rejections
        .map(|entry| (entry.reason.name(), entry.count))
        .collect();
    assert_eq!(counts, [("not_allowed", 1), ("not_allowed", 1)]);

    let addresses = ["10.0.0.128".into()];
    scene.gossip.join(scene.now, JoinFor::Client, &addresses);
    assert_eq!(scene.commands(), []);
    assert_eq!(
        failures(&mut scene),
        ["Failed to join 10.0.0.128: 10.0.0.128 is not in an allowed network"]
    );
}
