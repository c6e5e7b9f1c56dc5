//! Tests of pruned nodes that are reported alive again.

use super::*;
use crate::gossip::codec::message::Ack;

/// `n2` was pruned, and is reported alive again.
fn returned() -> Scene {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.fail("n2");
    scene.hear_leave("n2", 5, true);
    assert_eq!(scene.status("n2"), None);
    while scene.serf.poll_network().is_some() {}
    scene.handle_alive("n2", 2, 2);
    assert_eq!(
        scene.status("n2"),
        None,
        "an unverified claim is not enough"
    );
    scene
}

#[test]
fn pruned_node_is_readmitted_on_ack() {
    let mut scene = returned();
    scene.wait(Duration::ZERO);
    let asked = pings(&mut scene, addr(2));
    assert_eq!(asked.len(), 1);
    for seq in [asked[0] ^ 2, asked[0]] {
        assert_eq!(scene.status("n2"), None);
        let payload = &[];
        scene.handle_gossip_from(addr(2), &Message::Ack(Ack::new(seq, payload)));
    }
    assert_eq!(scene.status("n2"), Some(MemberStatus::Alive));
}

/// Lets `n2` ack every ping for this many seconds.
fn answer(scene: &mut Scene, seconds: u32) {
    for _ in 0..10 * seconds {
        scene.wait(Duration::from_millis(100));
        for seq in pings(scene, addr(2)) {
            let payload = &[];
            scene.handle_gossip_from(addr(2), &Message::Ack(Ack::new(seq, payload)));
        }
    }
}

/// The node acks pings throughout, which is no reason to readmit it.
#[test]
fn node_pruned_while_running_stays_out_until_it_fails() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.hear_leave("n2", 5, true);
    assert_eq!(scene.status("n2"), None);
    answer(&mut scene, 40);
    assert_eq!(scene.status("n2"), None);
    scene.fail("n2");
    assert_eq!(scene.status("n2"), None, "a non-member cannot fail");
    scene.handle_alive("n2", 2, 2);
    answer(&mut scene, 40);
    assert_eq!(scene.status("n2"), Some(MemberStatus::Alive));
}

/// The node's own join intent was lost, but other members received it.
#[test]
fn pruned_node_listed_by_peer_is_readmitted() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.hear_leave("n2", 5, true);
    let listed = PushPullMessage {
        ltime: 7,
        status_ltimes: vec![("n2".into(), 6), ("n3".into(), 1)],
        ..PushPullMessage::default()
    };
    scene.compare(false, &listed);
    assert_eq!(scene.status("n2"), None, "it may have refuted its removal");
    answer(&mut scene, 10);
    scene.compare(false, &listed);
    assert_eq!(scene.status("n2"), Some(MemberStatus::Alive));
}

/// A Serf agent's join intent is indistinguishable from a refutation of the prune. However, only a node that has just started
/// lists no other members, whether it joins or a member starts the push/pull first.
#[test]
fn restarted_pruned_node_is_readmitted_and_broadcast() {
    let alive = Some(MemberStatus::Alive);
    for (join, others, status) in [
        (true, vec![], alive),
        (false, vec![], alive),
        (true, vec!["me"], None),
    ] {
        let mut scene = Scene::new();
        scene.meet("n2", 2);
        scene.meet("n3", 3);
        scene.hear_leave("n2", 5, true);
        scene.sent();
        let known = others.into_iter().chain(["n2"]);
        let state = PushPullMessage {
            ltime: 1,
            status_ltimes: known.map(|name| (name.into(), 0)).collect(),
            ..PushPullMessage::default()
        };
        scene.compare(join, &state);
        assert_eq!(scene.status("n2"), status);
        scene.wait(Duration::from_secs(1));
        let mut joins = Vec::new();
        JoinMessage {
            joins: true,
            ltime: 6,
            node: "n2".into(),
        }
        .encode(&mut joins);
        let is_told = scene.sent().iter().any(|(_, sent)| *sent == joins);
        assert_eq!(is_told, status.is_some());
    }
}
