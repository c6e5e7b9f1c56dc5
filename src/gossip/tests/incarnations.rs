//! Tests of incarnations: no claim, however high its incarnation, can keep a node out forever.

use proptest::prelude::*;

use super::exchanges::{node, push_pull, receive};
use super::states::{own_incarnation, refutation, state};
use super::*;
use crate::gossip::codec::message::{Claim, NodeState};
use crate::gossip::codec::stream::StreamEnd;
use crate::gossip::membership::state::{REACH, ROOM};
use crate::model::StreamId;

const MAX: u32 = u32::MAX;

/// Responds to an outbound push/pull with these nodes.
fn answer(scene: &mut Scene, stream: StreamId, nodes: &[Claim<'_>]) {
    let connected = NetworkEvent::Connected { stream };
    scene.tell(connected);
    scene.gossip.send_state(scene.now, stream, b"");
    let bytes = push_pull(scene, StreamEnd::Accepter, false, nodes);
    receive(scene, stream, &bytes);
    scene.wait(Duration::ZERO);
}

#[test]
fn accusations_with_implausible_incarnations_are_ignored() {
    let mut scene = Scene::quietly_among(2);
    scene.wait(Duration::from_secs(5));
    for incarnation in [MAX, MAX - 1, MAX / 2, 2 + REACH] {
        scene.hear(&dead("n2", "x", incarnation));
        scene.hear(&suspect("n2", incarnation));
    }
    for incarnation in [MAX, MAX - 1, MAX - ROOM + 1] {
        scene.hear(&dead("me", "x", incarnation));
        scene.hear(&suspect("me", incarnation));
        scene.hear(&Message::Claim(alive("me", 1, incarnation)));
    }
    assert_eq!(state(&scene, "n2"), Some((NodeState::Alive, 1, addr(2))));
    assert_eq!(refutation(&mut scene), None);
    assert_eq!(scene.gossip.queued(Queue::Membership), 0);
    assert_eq!(scene.gossip.counters().implausible_updates, 17);
    // A jump within the limit is refuted.
    scene.hear(&dead("me", "x", 1 + REACH));
    assert_eq!(refutation(&mut scene), Some(2 + REACH));
}

#[test]
fn incarnation_from_previous_run_is_accepted_once() {
    let mut scene = Scene::among(2);
    scene.hear(&dead("me", "x", 5_000_000));
    assert_eq!(refutation(&mut scene), Some(5_000_001));
    scene.hear(&dead("me", "x", 9_000_000));
    scene.hear(&Message::Claim(alive("me", 1, 9_000_000)));
    assert_eq!(own_incarnation(&scene), 5_000_001);
    scene.hear(&dead("me", "x", 5_000_002));
    assert_eq!(own_incarnation(&scene), 5_000_003);
}

#[test]
fn incarnation_jump_triggers_push_pull_with_node() {
    let mut scene = Scene::quietly_among(2);
    for _ in 0..100 {
        scene.hear(&Message::Claim(alive("n2", 2, 9_000)));
    }
    assert_eq!(state(&scene, "n2"), Some((NodeState::Alive, 1, addr(2))));
    let asked = scene.dialled();
    let [(stream, to)] = asked[..] else {
        panic!("{asked:?}");
    };
    assert_eq!(to, addr(2));
    // The peer is authoritative only for its own entry.
    let own = |name, last, incarnation| Claim {
        incarnation,
        ..node(name, last)
    };
    answer(
        &mut scene,
        stream,
        &[own("n2", 2, 9_001), own("n3", 3, 9_001)],
    );
    assert_eq!(
        state(&scene, "n2"),
        Some((NodeState::Alive, 9_001, addr(2)))
    );
    assert_eq!(state(&scene, "n3"), Some((NodeState::Alive, 1, addr(3))));
}

#[test]
fn forged_maximum_incarnation_is_corrected() {
    // The node is either unknown or dead.
    for known in [false, true] {
        let mut scene = Scene::quietly_among(1);
        if known {
            scene.gossip.set_answered("n2");
            scene.hear(&dead("n2", "x", 1));
        }
        let (name, last) = if known { ("n2", 2) } else { ("n9", 9) };
        scene.hear(&Message::Claim(alive(name, last, MAX)));
        assert_eq!(
            state(&scene, name),
            Some((NodeState::Alive, MAX, addr(last)))
        );
        scene.hear(&dead(name, "x", MAX));
        scene.commands();
        // The node is alive, with new tags and another incarnation.
        let (incarnation, meta) = (3, &b"theirs"[..]);
        scene.hear(&Message::Claim(Claim {
            meta,
            ..alive(name, last, incarnation)
        }));
        let asked = scene.dialled();
        let [(stream, _)] = asked[..] else {
            panic!("{asked:?}");
        };
        let own = Claim {
            incarnation,
            ..node(name, last)
        };
        answer(&mut scene, stream, &[own]);
        assert_eq!(state(&scene, name), Some((NodeState::Alive, 3, addr(last))));
        let known = scene.gossip.members.named(name);
        assert_eq!(known.unwrap().info.meta(), b"theirs");
        // From now on, the node is treated like any other node.
        scene.hear(&suspect(name, 3));
        scene.hear(&Message::Claim(alive(name, last, 4)));
        assert_eq!(state(&scene, name), Some((NodeState::Alive, 4, addr(last))));
    }
}

proptest! {
    /// No sequence of claims can lower the local incarnation or exhaust its headroom.
    #[test]
    fn refutation_keeps_incarnation_headroom(claims in proptest::collection::vec((0u8..3, any::<u32>(), 0..3 * REACH), 1..60)) {
        let mut scene = Scene::among(2);
        for (kind, wild, near) in claims {
            let before = own_incarnation(&scene);
            let incarnation = if wild % 2 == 0 { wild } else { before.saturating_add(near) };
            match kind {
                0 => scene.hear(&Message::Claim(Claim { meta: b"other", ..alive("me", 1, incarnation) })),
                1 => scene.hear(&suspect("me", incarnation)),
                _ => scene.hear(&dead("me", "x", incarnation)),
            }
            let after = own_incarnation(&scene);
            prop_assert!(after >= before && after <= MAX - ROOM / 2);
            prop_assert_eq!(state(&scene, "me").map(|(state, ..)| state), Some(NodeState::Alive));
        }
    }
}
