//! Tests of how a node tells Serf agents from serfling nodes, and of the records in acks.

use super::probes::next_probe;
use super::*;
use crate::gossip::codec::extension::Extensions;

fn ack_from(scene: &mut Scene, from: SocketAddr, seq: u32, extensions: Extensions<'_>) {
    let ack = Ack {
        extensions,
        ..Ack::new(seq, b"")
    };
    scene.handle_packet_from(from, &Message::Ack(ack).to_bytes());
}

/// Whether `n2` is known to run serfling, and the number of Serf agents.
fn marks(scene: &Scene) -> (bool, usize) {
    (scene.gossip.is_serfling("n2"), scene.gossip.serf_agents())
}

#[test]
fn direct_ack_sets_and_removes_the_serfling_mark() {
    let mut scene = Scene::among(1);
    assert_eq!(scene.gossip.unidentified(), 1);
    let (to, seq) = next_probe(&mut scene);
    ack_from(&mut scene, to, seq, Extensions::new(&[200, 1, 7]));
    assert_eq!(marks(&scene), (true, 0));
    assert_eq!(scene.gossip.pick_serfling_members(3).len(), 1);
    assert_eq!(scene.gossip.unidentified(), 0);
    let events = scene.events();
    assert!(matches!(&events[..], [GossipEvent::Acked { records, .. }] if records == &[200, 1, 7]));

    let (to, seq) = next_probe(&mut scene);
    ack_from(&mut scene, to, seq, Extensions::default());
    assert_eq!(marks(&scene), (false, 1));
    assert!(scene.gossip.pick_serfling_members(3).is_empty());
    scene.hear(&dead("n2", "n2", 1));
    assert_eq!(marks(&scene), (false, 0));
}

#[test]
fn relayed_ack_leaves_the_mark_unchanged() {
    let mut scene = Scene::among(1);
    let (_, seq) = next_probe(&mut scene);
    scene.wait(Timing::LAN.probe_timeout);
    ack_from(&mut scene, addr(3), seq, Extensions::default());
    assert_eq!(scene.gossip.counters().probes_recovered, 1);
    assert_eq!(marks(&scene), (false, 0));
}

#[test]
fn only_serfling_members_receive_ack_records() {
    let mut scene = Scene::quietly_among(1);
    scene.gossip.set_ack_records(&[200, 1, 7]);
    for (source, extensions, has_key, record, expected_marks) in [
        ("n2", Extensions::EMPTY, true, Some(&[7][..]), (true, 0)),
        ("n2", Extensions::default(), false, None, (false, 1)),
        ("outsider", Extensions::EMPTY, true, None, (false, 1)),
    ] {
        let source = Ping {
            source_node: source.into(),
            extensions,
            ..Ping::default()
        };
        scene.handle_packet_from(addr(2), &ping("me", source).to_bytes());
        let packets = scene.packets();
        let Ok(Message::Ack(ack)) = Message::decode(&packets[0].1) else {
            panic!("expected an ack");
        };
        assert_eq!(ack.extensions.is_present(), has_key);
        assert_eq!(ack.extensions.get(200), record);
        assert_eq!(marks(&scene), expected_marks);
    }
}

#[test]
fn mark_in_alive_claims_rules_out_a_serf_agent_until_the_member_shows_otherwise() {
    let mut scene = Scene::new();
    let receive_alive = |scene: &mut Scene, incarnation, is_marked| {
        let mut claim = alive("n2", 2, incarnation);
        claim.extensions.is_serfling = is_marked;
        scene.hear(&Message::Claim(claim));
        scene.gossip.may_have_serf_agents()
    };
    // Copies of one claim arrive through Serf agents and through serfling nodes.
    assert!(receive_alive(&mut scene, 1, false));
    assert!(!receive_alive(&mut scene, 1, true));
    assert!(!receive_alive(&mut scene, 1, false));
    // A rollback to Serf is not undone by an outdated claim.
    assert!(receive_alive(&mut scene, 2, false));
    assert!(receive_alive(&mut scene, 1, true));
    assert!(!receive_alive(&mut scene, 3, true));

    let (to, seq) = next_probe(&mut scene);
    ack_from(&mut scene, to, seq, Extensions::default());
    assert!(receive_alive(&mut scene, 4, true));
}
