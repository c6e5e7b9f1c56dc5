//! Tests of incarnation numbers: no update, however high its incarnation, can exclude a node
//! permanently.
//!
//! An *accusation* is a suspect or dead update, which a node refutes with a higher incarnation. A
//! jump of more than `INCARNATION_DISTANCE_MAX` is implausible, and the *headroom* below `u32::MAX`
//! is reserved for refutations.

use proptest::prelude::*;

use super::states::{advance_and_find_refutation, local_incarnation, node_status};
use super::stream_helpers::{alive_node, receive_bytes, sealed_push_pull};
use super::*;
use crate::cluster::gossip::codec::message::{MembershipUpdate, NodeState};
use crate::cluster::gossip::codec::stream::StreamRole;
use crate::cluster::gossip::membership::state::local::INCARNATION_HEADROOM;
use crate::cluster::gossip::membership::transition::INCARNATION_DISTANCE_MAX;
use crate::model::StreamId;

const INCARNATION_MAX: u32 = u32::MAX;

/// Responds to an outbound push/pull with these nodes.
fn respond_with_state(fixture: &mut Fixture, stream: StreamId, nodes: &[MembershipUpdate<'_>]) {
    let connected = NetworkEvent::Connected { stream };
    fixture.handle_network(connected);
    fixture.gossip.send_state(fixture.now, stream, b"");
    let bytes = sealed_push_pull(fixture, StreamRole::Acceptor, false, nodes);
    receive_bytes(fixture, stream, &bytes);
    fixture.advance(Duration::ZERO);
}

#[test]
fn only_accusations_with_plausible_incarnations_take_effect() {
    let mut fixture = Fixture::with_unprobed_peers(2);
    fixture.advance(Duration::from_secs(5));
    for incarnation in [
        INCARNATION_MAX,
        INCARNATION_MAX - 1,
        INCARNATION_MAX / 2,
        2 + INCARNATION_DISTANCE_MAX,
    ] {
        fixture.receive(&dead("n2", "x", incarnation));
        fixture.receive(&suspect("n2", incarnation));
    }
    for incarnation in [
        INCARNATION_MAX,
        INCARNATION_MAX - 1,
        INCARNATION_MAX - INCARNATION_HEADROOM + 1,
    ] {
        fixture.receive(&dead("me", "x", incarnation));
        fixture.receive(&suspect("me", incarnation));
        fixture.receive(&GossipMessage::Update(alive("me", 1, incarnation)));
    }
    assert_eq!(
        node_status(&fixture, "n2"),
        Some((NodeState::Alive, 1, addr(2)))
    );
    assert_eq!(advance_and_find_refutation(&mut fixture), None);
    assert_eq!(fixture.queued_update_count(), 0);
    // Eight updates about `n2`, and nine about the local node.
    assert_eq!(fixture.gossip.stats().implausible_updates, 17);
    // A jump within the limit is refuted.
    fixture.receive(&dead("me", "x", 1 + INCARNATION_DISTANCE_MAX));
    assert_eq!(
        advance_and_find_refutation(&mut fixture),
        Some(2 + INCARNATION_DISTANCE_MAX)
    );
}

/// After a restart, the cluster may remember a much higher incarnation, so the first large jump is
/// refuted. Later jumps are treated as forged.
#[test]
fn incarnation_from_previous_run_is_accepted_once() {
    let mut fixture = Fixture::with_peers(2);
    fixture.receive(&dead("me", "x", 5_000_000));
    assert_eq!(advance_and_find_refutation(&mut fixture), Some(5_000_001));
    fixture.receive(&dead("me", "x", 9_000_000));
    fixture.receive(&GossipMessage::Update(alive("me", 1, 9_000_000)));
    assert_eq!(local_incarnation(&fixture), 5_000_001);
    fixture.receive(&dead("me", "x", 5_000_002));
    assert_eq!(local_incarnation(&fixture), 5_000_003);
}

#[test]
fn incarnation_jump_triggers_push_pull_with_node() {
    let mut fixture = Fixture::with_unprobed_peers(2);
    for _ in 0..100 {
        fixture.receive(&GossipMessage::Update(alive("n2", 2, 9_000)));
    }
    assert_eq!(
        node_status(&fixture, "n2"),
        Some((NodeState::Alive, 1, addr(2)))
    );
    let connects = fixture.ack_pings_and_drain_connects();
    let [(stream, to)] = connects[..] else {
        panic!("{connects:?}");
    };
    assert_eq!(to, addr(2));
    // The response may raise the peer's own incarnation by any amount, but not the incarnation of
    // `n3`.
    let push_pull_node = |name, host, incarnation| MembershipUpdate {
        incarnation,
        ..alive_node(name, host)
    };
    respond_with_state(
        &mut fixture,
        stream,
        &[
            push_pull_node("n2", 2, 9_001),
            push_pull_node("n3", 3, 9_001),
        ],
    );
    assert_eq!(
        node_status(&fixture, "n2"),
        Some((NodeState::Alive, 9_001, addr(2)))
    );
    assert_eq!(
        node_status(&fixture, "n3"),
        Some((NodeState::Alive, 1, addr(3)))
    );
}

#[test]
fn forged_maximum_incarnation_is_corrected() {
    // A forged maximum is accepted only for a node that is unknown or dead, so both cases are
    // tested.
    for is_known in [false, true] {
        let mut fixture = Fixture::with_unprobed_peers(1);
        fixture.gossip.reconnector.stop();
        if is_known {
            fixture.gossip.mark_verified("n2");
            fixture.receive(&dead("n2", "x", 1));
        }
        let (name, host) = if is_known { ("n2", 2) } else { ("n9", 9) };
        fixture.receive(&GossipMessage::Update(alive(name, host, INCARNATION_MAX)));
        assert_eq!(
            node_status(&fixture, name),
            Some((NodeState::Alive, INCARNATION_MAX, addr(host)))
        );
        fixture.receive(&dead(name, "x", INCARNATION_MAX));
        fixture.drain_commands();
        // The real node announces itself with a low incarnation, which triggers a push/pull with
        // it.
        let incarnation = 3;
        let meta = &b"theirs"[..];
        fixture.receive(&GossipMessage::Update(MembershipUpdate {
            meta,
            ..alive(name, host, incarnation)
        }));
        let connects = fixture.ack_pings_and_drain_connects();
        let [(stream, _)] = connects[..] else {
            panic!("{connects:?}");
        };
        let push_pull_node = MembershipUpdate {
            incarnation,
            ..alive_node(name, host)
        };
        respond_with_state(&mut fixture, stream, &[push_pull_node]);
        assert_eq!(
            node_status(&fixture, name),
            Some((NodeState::Alive, 3, addr(host)))
        );
        let node = fixture.gossip.members.get_by_name(name);
        assert_eq!(node.unwrap().info.meta(), b"theirs");
        // From now on, the node is treated like any other node.
        fixture.receive(&suspect(name, 3));
        fixture.receive(&GossipMessage::Update(alive(name, host, 4)));
        assert_eq!(
            node_status(&fixture, name),
            Some((NodeState::Alive, 4, addr(host)))
        );
    }
}

proptest! {
    /// No sequence of updates can lower the local incarnation or exhaust its headroom.
    #[test]
    fn refutation_keeps_incarnation_headroom(updates in proptest::collection::vec((proptest::sample::select(&[NodeState::Alive, NodeState::Suspect, NodeState::Dead][..]), any::<u32>(), 0..3 * INCARNATION_DISTANCE_MAX), 1..60)) {
        let mut fixture = Fixture::with_peers(2);
        for (reported_state, random_incarnation, increment) in updates {
            let incarnation_before = local_incarnation(&fixture);
            // Half of the updates have an arbitrary incarnation, and half lie just above the
            // current one.
            let incarnation = if random_incarnation % 2 == 0 { random_incarnation } else { incarnation_before.saturating_add(increment) };
            match reported_state {
                NodeState::Alive => fixture.receive(&GossipMessage::Update(MembershipUpdate { meta: b"other", ..alive("me", 1, incarnation) })),
                NodeState::Suspect => fixture.receive(&suspect("me", incarnation)),
                _ => fixture.receive(&dead("me", "x", incarnation)),
            }
            let incarnation_after = local_incarnation(&fixture);
            prop_assert!(incarnation_after >= incarnation_before && incarnation_after <= INCARNATION_MAX - INCARNATION_HEADROOM / 2);
            prop_assert_eq!(node_status(&fixture, "me").map(|(state, ..)| state), Some(NodeState::Alive));
        }
    }
}
