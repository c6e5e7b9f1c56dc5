//! Tests of node states and the claims that change them.

use super::*;
use crate::gossip::codec::message::NodeState;

pub(super) fn state(scene: &Scene, name: &str) -> Option<(NodeState, u32, SocketAddr)> {
    let node = scene.gossip.members.named(name)?;
    Some((node.state, node.incarnation, node.info.socket_addr()))
}

pub(super) fn own_incarnation(scene: &Scene) -> u32 {
    state(scene, "me").unwrap().1
}

/// The incarnation of this node's refutation, if it broadcasts one now.
pub(super) fn refutation(scene: &mut Scene) -> Option<u32> {
    scene.wait(Duration::from_millis(200));
    scene
        .packets()
        .iter()
        .find_map(|(_, message)| match Message::decode(message) {
            Ok(Message::Claim(claim)) if claim.state == NodeState::Alive && claim.node == "me" => {
                Some(claim.incarnation)
            }
            _ => None,
        })
}

#[test]
fn accusations_against_local_node_are_refuted() {
    let mut scene = Scene::among(2);
    scene.hear(&suspect("me", 5));
    assert_eq!(refutation(&mut scene), Some(6));
    scene.hear(&dead("me", "x", 6));
    assert_eq!(refutation(&mut scene), Some(7));
    scene.hear(&dead("me", "x", 3));
    assert_eq!(scene.gossip.counters().refuted, 2);
    assert_eq!(scene.gossip.health_score(), 2);
    // Another node remembers an earlier run of this node.
    scene.hear(&Message::Claim(alive("me", 1, 40)));
    assert_eq!(refutation(&mut scene), Some(41));
    assert_eq!(state(&scene, "me"), Some((NodeState::Alive, 41, addr(1))));
}

/// The refutation was lost, or reached only nodes that cannot reach the accuser.
#[test]
fn stale_accusation_repeats_refutation() {
    let mut scene = Scene::among(2);
    scene.hear(&suspect("me", 5));
    assert_eq!(refutation(&mut scene), Some(6));
    while refutation(&mut scene).is_some() {}
    assert_eq!(refutation(&mut scene), None);
    scene.hear(&suspect("me", 5));
    assert_eq!(refutation(&mut scene), Some(6));
    assert_eq!(scene.gossip.counters().refuted, 1);
}

#[test]
fn packet_to_accused_node_includes_accusation() {
    for (claim, state) in [
        (suspect("n2", 1), NodeState::Suspect),
        (dead("n2", "n3", 1), NodeState::Dead),
        (dead("n2", "n2", 1), NodeState::Left),
    ] {
        let mut scene = Scene::quietly_among(5);
        scene.hear(&claim);
        // Let the claim finish broadcasting.
        scene.wait(Duration::from_secs(5));
        scene.packets();
        let source = Ping {
            source_addr: Some(addr(2).ip()),
            source_port: 7946,
            source_node: "n2".into(),
            ..Ping::default()
        };
        scene.hear(&ping("me", source));
        let packets = scene.packets();
        let told = packets.iter().find_map(|(to, message)| {
            let claim = match Message::decode(message) {
                Ok(Message::Claim(claim)) if *to == addr(2) => claim,
                _ => return None,
            };
            Some((claim.node.to_string(), claim.state, claim.incarnation))
        });
        assert_eq!(told, Some(("n2".to_owned(), state, 1)));
    }
}

#[test]
fn invalid_claims_are_ignored() {
    let mut scene = Scene::new();
    let long = vec![0; 513];
    let wrong = |versions| Claim {
        versions: Some(versions),
        ..alive("n2", 2, 1)
    };
    let mut none = Versions::CURRENT;
    none.protocol.min = 0;
    let mut reversed = Versions::CURRENT;
    reversed.protocol.min = 6;
    for alive in [
        Claim {
            addr: None,
            ..alive("n2", 2, 1)
        },
        Claim {
            meta: &long,
            ..alive("n2", 2, 1)
        },
        alive("", 2, 1),
        wrong(none),
        wrong(reversed),
    ] {
        scene.hear(&Message::Claim(alive));
    }
    assert_eq!(
        (scene.events(), scene.gossip.counters().malformed),
        (vec![], 5)
    );
    // Port 0 means the default port; missing versions mean unknown ones.
    let (port, versions) = (0, None);
    scene.hear(&Message::Claim(Claim {
        port,
        versions,
        ..alive("n2", 2, 1)
    }));
    assert_eq!(state(&scene, "n2"), Some((NodeState::Alive, 1, addr(2))));
}

#[test]
fn metadata_is_broadcast_but_emitted_only_on_change() {
    let mut scene = Scene::among(2);
    let token = BroadcastToken(1);
    scene.gossip.set_meta(scene.now, b"other", token);
    assert!(
        matches!(&scene.events()[..], [GossipEvent::Updated(node)] if *node.meta() == *b"other")
    );
    assert_eq!(refutation(&mut scene), Some(2));
    scene.wait(Duration::from_secs(2));
    assert!(scene.events().contains(&GossipEvent::BroadcastDone(token)));
    // Identical metadata is broadcast again, but emits no event.
    scene.gossip.set_meta(scene.now, b"other", token);
    assert_eq!(scene.events(), []);
}

#[test]
fn metadata_change_after_leave_is_not_broadcast() {
    let mut scene = Scene::among(2);
    let [leave, meta] = [1, 2].map(BroadcastToken);
    scene.gossip.leave(scene.now, leave);
    let news = scene.gossip.queued(Queue::Membership);
    scene.gossip.set_meta(scene.now, b"other", meta);
    let events: Vec<_> = std::iter::from_fn(|| scene.gossip.poll_event()).collect();
    assert!(events.contains(&GossipEvent::BroadcastDone(meta)));
    assert!(!events.contains(&GossipEvent::BroadcastDone(leave)));
    assert_eq!(scene.gossip.queued(Queue::Membership), news);
    assert_eq!(scene.gossip.counters().dead, 1);
    assert_eq!(own_incarnation(&scene), 1);
}

#[test]
fn node_without_versions_is_not_gossiped() {
    use super::exchanges::{accept, node, push_pull, read, receive, written};
    use crate::gossip::codec::stream::{StreamEnd, StreamMessage};
    let mut scene = Scene::quietly_among(1);
    scene.wait(Duration::from_secs(5));
    let old = Claim {
        versions: None,
        ..alive("n9", 9, 1)
    };
    scene.hear(&Message::Claim(old));
    scene.hear(&suspect("n9", 1));
    assert_eq!(
        state(&scene, "n9").map(|(state, ..)| state),
        Some(NodeState::Suspect)
    );
    assert_eq!(scene.gossip.queued(Queue::Membership), 0);
    // Push/pulls work as before, and the node is in none of the states sent.
    let stream = accept(&mut scene, 0);
    let bytes = push_pull(&scene, StreamEnd::Opener, false, &[node("n3", 3)]);
    receive(&mut scene, stream, &bytes);
    scene.gossip.send_state(scene.now, stream, b"mine");
    let sent = written(&scene.commands(), stream);
    let StreamMessage::PushPull(sent) = read(&scene, StreamEnd::Accepter, &sent) else {
        panic!("no push/pull");
    };
    let mut names: Vec<_> = sent.nodes().map(|node| node.unwrap().node).collect();
    names.sort_unstable();
    assert_eq!(
        (names, sent.user_state()),
        (vec!["me".into(), "n2".into()], &b"mine"[..])
    );
    scene.wait(Duration::ZERO);
    assert!(state(&scene, "n3").is_some());
}

/// Otherwise its refutation would be of an older claim, and would not override the newest one.
#[test]
fn a_dead_node_is_sent_the_newest_accusation() {
    let mut scene = Scene::quietly_among(2);
    scene.gossip.set_answered("n2");
    for incarnation in [1, 40, 30] {
        scene.hear(&dead("n2", "x", incarnation));
    }
    scene.wait(Duration::from_secs(3));
    let told =
        scene
            .packets()
            .into_iter()
            .find_map(|(to, message)| match Message::decode(&message) {
                Ok(Message::Claim(dead)) if dead.state == NodeState::Dead && to == addr(2) => {
                    Some(dead.incarnation)
                }
                _ => None,
            });
    assert_eq!(told, Some(40));
    scene.events();
    scene.hear(&Message::Claim(alive("n2", 2, 41)));
    assert!(matches!(scene.events()[..], [GossipEvent::Alive(_)]));
}

#[test]
fn a_node_that_moves_leaves_its_former_address_and_returns() {
    let mut scene = Scene::quietly_among(2);
    let before = own_incarnation(&scene);
    scene.gossip.set_advertise(scene.now, addr(9));
    assert_eq!(scene.events().len(), 1);
    scene.wait(Duration::from_secs(4));
    let packets = scene.packets();
    let mut said: Vec<_> = packets
        .iter()
        .filter_map(|(_, message)| match Message::decode(message) {
            // A leave has no address.
            Ok(Message::Claim(claim)) if claim.node == "me" => {
                Some((claim.incarnation, claim.addr))
            }
            _ => None,
        })
        .collect();
    said.dedup();
    let (there, here) = (Some(addr(1).ip()), Some(addr(9).ip()));
    assert_eq!(
        said,
        [
            (before + 2, here),
            (before + 1, there),
            (before + 1, None),
            (before + 3, here)
        ]
    );
    // A stale claim for the former address is not a name conflict.
    scene.hear(&Message::Claim(alive("me", 1, before)));
    assert_eq!(scene.events(), []);
    scene.hear(&Message::Claim(alive("me", 1, before + 4)));
    assert!(matches!(scene.events()[..], [GossipEvent::Conflict { .. }]));
}
