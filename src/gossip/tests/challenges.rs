//! Tests of what follows from a challenge: validations, greetings, and the rules that keep clusters apart.

use std::collections::BTreeSet;

use super::exchanges::{node, push_pull, receive};
use super::probes::next_probe;
use super::states::state;
use super::*;
use crate::gossip::codec::extension::Extensions;
use crate::gossip::codec::message::NodeState;
use crate::gossip::codec::stream::StreamEnd;

const SECOND: Duration = Duration::from_secs(1);

/// Advances the clock while the nodes at `answering` ack their pings, and nack indirect pings.
fn run(scene: &mut Scene, time: Duration, answering: &[SocketAddr]) {
    let end = scene.now + time;
    while scene.now < end {
        scene.wait(Duration::from_millis(50));
        for (to, message) in scene.packets() {
            let response = match Message::decode(&message) {
                Ok(Message::Ping(ping)) => Message::Ack(Ack::new(ping.seq, b"")),
                Ok(Message::IndirectPing(request)) => Message::Nack(request.seq),
                _ => continue,
            };
            if answering.contains(&to) {
                scene.hear(&response);
            }
        }
    }
}

/// Receives one packet with these messages.
fn receive_packet(scene: &mut Scene, from: SocketAddr, messages: &[Message<'_>]) {
    let messages: Vec<_> = messages.iter().map(Message::to_bytes).collect();
    let mut packets = Vec::new();
    let envelope = &scene.envelope;
    let sealed = envelope.seal_packets(&messages, 0, &mut rng(), |packet| packets.push(packet));
    sealed.unwrap();
    scene.handle_packet_from(from, &packets[0]);
}

/// Joins the node at 10.0.0.9, which responds with these nodes.
fn join(scene: &mut Scene, nodes: &[Claim<'_>]) {
    let stream = StreamId::opened(scene.gossip.counters().streams_opened);
    scene.join(&["10.0.0.9"]);
    scene.tell(NetworkEvent::Connected { stream });
    scene.gossip.send_state(scene.now, stream, b"");
    let state = push_pull(scene, StreamEnd::Accepter, true, nodes);
    receive(scene, stream, &state);
    scene.wait(Duration::ZERO);
}

/// The greetings since the last call: receiver and nonce.
fn greetings(scene: &mut Scene) -> Vec<(SocketAddr, u32)> {
    let sent = scene.packets();
    let greeting = |pair: &[(SocketAddr, Vec<u8>)]| match (
        Message::decode(&pair[0].1),
        Message::decode(&pair[1].1),
    ) {
        (Ok(Message::Ping(ping)), Ok(Message::Claim(claim))) if claim.node == "me" => {
            assert!(!ping.node.is_empty());
            Some((pair[0].0, ping.seq))
        }
        _ => None,
    };
    sent.windows(2).filter_map(greeting).collect()
}

#[test]
fn probe_nonces_are_not_consecutive() {
    let mut scene = Scene::among(1);
    let (_, first) = next_probe(&mut scene);
    scene.hear(&Message::Ack(Ack::new(first, b"")));
    let (_, second) = next_probe(&mut scene);
    assert!(first.abs_diff(second) > 1000);
    scene.hear(&Message::Ack(Ack::new(first.wrapping_add(1), b"")));
    assert_eq!(scene.gossip.counters().probe_acks, 1);
}

#[test]
fn liveness_check_verifies_or_suspects_the_member() {
    for answers in [true, false] {
        let mut scene = Scene::quietly_among(2);
        scene.gossip.verify(scene.now, "n2");
        run(
            &mut scene,
            SECOND,
            Vec::from_iter(answers.then_some(addr(2))).as_slice(),
        );
        assert_eq!(scene.gossip.has_answered("n2"), answers);
        assert_eq!(scene.gossip.suspects().count(), usize::from(!answers));
    }
}

#[test]
fn stall_restarts_a_validation_instead_of_failing_it() {
    let mut scene = Scene::quietly_among(2);
    scene.gossip.verify(scene.now, "n2");
    run(&mut scene, SECOND * 3 / 4, &[]);
    scene.now += 10 * SECOND;
    run(&mut scene, SECOND, &[addr(2)]);
    assert!(scene.gossip.has_answered("n2"));
    assert_eq!(scene.gossip.counters().suspect, 0);
}

#[test]
fn move_is_applied_with_the_newest_claim_if_only_the_new_address_answers() {
    for (answering, expected) in [
        (&[addr(9)][..], (14, addr(9))),
        (&[addr(2), addr(9)], (1, addr(2))),
        (&[], (1, addr(2))),
    ] {
        let mut scene = Scene::quietly_among(2);
        for incarnation in [10, 14, 5] {
            scene.hear(&Message::Claim(alive("n2", 9, incarnation)));
            run(&mut scene, SECOND / 5, answering);
        }
        run(&mut scene, 3 * SECOND, answering);
        let (_, incarnation, at) = state(&scene, "n2").unwrap();
        assert_eq!((incarnation, at), expected);
    }
}

#[test]
fn earliest_rival_is_challenged() {
    for (answering, expected) in [
        (
            &[addr(7), addr(8), addr(9)][..],
            GossipEvent::Outranked(addr(8)),
        ),
        (&[], GossipEvent::Unrivalled),
    ] {
        let mut scene = Scene::new();
        for (last, after) in [(7, 9), (8, 3), (9, 6)] {
            scene
                .gossip
                .challenge(scene.now + after * SECOND, addr(last));
        }
        run(&mut scene, 20 * SECOND, answering);
        assert_eq!(scene.events(), [expected]);
    }
}

#[test]
fn first_join_greets_every_member_within_a_window() {
    let mut scene = Scene::quietly_among(0);
    let names: Vec<_> = (9..110).map(|last| (format!("n{last}"), last)).collect();
    let mut nodes: Vec<_> = names.iter().map(|(name, last)| node(name, *last)).collect();
    join(&mut scene, &nodes);
    let mut greeted = BTreeSet::new();
    for expected in [64, 36, 0] {
        let sent = greetings(&mut scene);
        assert_eq!(sent.len(), expected);
        for (to, nonce) in sent {
            greeted.insert(to);
            scene.hear(&Message::Ack(Ack::new(nonce, b"")));
        }
    }
    assert_eq!(greeted, (10..110).map(addr).collect());
    let gossip = &scene.gossip;
    assert_eq!((gossip.unverified(), gossip.serf_agents()), (0, 101));

    scene.wait(5 * SECOND);
    nodes.push(node("n200", 200));
    join(&mut scene, &nodes);
    assert_eq!(greetings(&mut scene), []);
    scene.send_direct(b"event");
    run(&mut scene, SECOND / 10, &[addr(200)]);
    assert_eq!(scene.gossip.unidentified(), 0);
}

#[test]
fn name_conflict_defers_the_greetings_until_a_member_pings_this_node() {
    let mut scene = Scene::quietly_among(0);
    join(&mut scene, &[node("n9", 9), node("n8", 8), node("me", 7)]);
    assert_eq!(greetings(&mut scene), []);
    let source = Ping {
        source_node: "n9".into(),
        ..Ping::default()
    };
    receive_packet(&mut scene, addr(9), &[ping("me", source)]);
    let greeted: BTreeSet<_> = greetings(&mut scene).iter().map(|(to, _)| *to).collect();
    assert_eq!(greeted, [addr(8), addr(9)].into());
}

#[test]
fn unknown_node_is_accepted_from_a_member_host_or_with_a_ping_by_name() {
    for (from, pinged, is_accepted) in [
        (addr(2), None, true),
        (addr(9), Some("me"), true),
        (addr(9), None, false),
        (addr(9), Some(""), false),
        (addr(9), Some("previous-owner"), false),
    ] {
        let mut scene = Scene::quietly_among(1);
        let source = Ping {
            source_node: "n9".into(),
            extensions: Extensions::EMPTY,
            ..Ping::default()
        };
        let mut messages = Vec::from_iter(pinged.map(|name| ping(name, source)));
        messages.push(Message::Claim(alive("n9", 9, 1)));
        receive_packet(&mut scene, from, &messages);
        assert_eq!(state(&scene, "n9").is_some(), is_accepted, "{pinged:?}");
        assert_eq!(scene.gossip.is_serfling("n9"), pinged == Some("me"));
    }
}

#[test]
fn verdict_reached_in_isolation_is_not_broadcast() {
    for is_isolated in [false, true] {
        let mut scene = Scene::among(2);
        let answering = Vec::from_iter((!is_isolated).then_some(addr(3)));
        while state(&scene, "n2").unwrap().0 != NodeState::Dead {
            run(&mut scene, SECOND / 20, &answering);
        }
        let is_queued = scene.gossip.dissemination.has_update(&"n2".into());
        assert_eq!(is_queued, !is_isolated);
    }
}
