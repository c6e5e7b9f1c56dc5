//! Tests of node states and the membership updates that change them.
//!
//! An *accusation* is a suspect or dead update. The accused node refutes it by broadcasting an
//! alive update with a higher incarnation.

use super::*;
use crate::cluster::gossip::codec::message::{META_BYTES_MAX, NodeState};

/// The state, incarnation and address that the node under test has recorded for `name`.
pub(super) fn node_status(fixture: &Fixture, name: &str) -> Option<(NodeState, u32, SocketAddr)> {
    let node = fixture.gossip.members.get_by_name(name)?;
    Some((
        node.node_state(),
        node.state.incarnation,
        node.info.socket_addr(),
    ))
}

pub(super) fn local_incarnation(fixture: &Fixture) -> u32 {
    node_status(fixture, "me").unwrap().1
}

/// Advances the clock by one gossip round. Returns the incarnation of the alive message that this
/// node sends about itself, if any.
pub(super) fn advance_and_find_refutation(fixture: &mut Fixture) -> Option<u32> {
    fixture.advance(Timing::LAN.gossip_interval);
    fixture
        .drain_messages()
        .iter()
        .find_map(|(_, message)| match GossipMessage::decode(message) {
            Ok(GossipMessage::Update(update))
                if update.state == NodeState::Alive && update.node == "me" =>
            {
                Some(update.incarnation)
            }
            _ => None,
        })
}

#[test]
fn accusations_against_local_node_are_refuted() {
    let mut fixture = Fixture::with_peers(2);
    fixture.receive(&suspect("me", 5));
    assert_eq!(advance_and_find_refutation(&mut fixture), Some(6));
    fixture.receive(&dead("me", "x", 6));
    assert_eq!(advance_and_find_refutation(&mut fixture), Some(7));
    // An outdated accusation does not count as another refutation.
    fixture.receive(&dead("me", "x", 3));
    assert_eq!(fixture.gossip.stats().refuted, 2);
    assert_eq!(fixture.gossip.health_score(), 2);
    // Another node remembers an earlier run of this node.
    fixture.receive(&GossipMessage::Update(alive("me", 1, 40)));
    assert_eq!(advance_and_find_refutation(&mut fixture), Some(41));
    assert_eq!(
        node_status(&fixture, "me"),
        Some((NodeState::Alive, 41, addr(1)))
    );
}

/// An accusation with an outdated incarnation shows that the refutation was lost, or reached only
/// nodes that cannot reach the accuser.
#[test]
fn stale_accusation_repeats_refutation() {
    let mut fixture = Fixture::with_peers(2);
    fixture.receive(&suspect("me", 5));
    assert_eq!(advance_and_find_refutation(&mut fixture), Some(6));
    while advance_and_find_refutation(&mut fixture).is_some() {}
    assert_eq!(advance_and_find_refutation(&mut fixture), None);
    fixture.receive(&suspect("me", 5));
    assert_eq!(advance_and_find_refutation(&mut fixture), Some(6));
    assert_eq!(fixture.gossip.stats().refuted, 1);
}

#[test]
fn packet_to_accused_node_includes_accusation() {
    for (update, expected_state) in [
        (suspect("n2", 1), NodeState::Suspect),
        (dead("n2", "n3", 1), NodeState::Dead),
        (dead("n2", "n2", 1), NodeState::Left),
    ] {
        let mut fixture = Fixture::with_unprobed_peers(5);
        fixture.receive(&update);
        // Let the update finish broadcasting.
        fixture.advance(Duration::from_secs(5));
        fixture.drain_messages();
        let source = Ping {
            source_addr: Some(addr(2).ip()),
            source_port: GOSSIP_PORT,
            source_node: "n2".into(),
            ..Ping::default()
        };
        fixture.receive(&ping("me", source));
        let sent_messages = fixture.drain_messages();
        let accusation = sent_messages.iter().find_map(|(to, message)| {
            let update = match GossipMessage::decode(message) {
                Ok(GossipMessage::Update(update)) if *to == addr(2) => update,
                _ => return None,
            };
            Some((update.node.to_string(), update.state, update.incarnation))
        });
        assert_eq!(accusation, Some(("n2".to_owned(), expected_state, 1)));
    }
}

#[test]
fn invalid_updates_are_ignored() {
    let mut fixture = Fixture::new();
    let oversized_meta = vec![0; META_BYTES_MAX + 1];
    let with_versions = |versions| MembershipUpdate {
        versions: Some(versions),
        ..alive("n2", 2, 1)
    };
    let mut zero_min_versions = ProtocolVersions::CURRENT;
    zero_min_versions.protocol.min = 0;
    let mut inverted_versions = ProtocolVersions::CURRENT;
    inverted_versions.protocol.min = inverted_versions.protocol.max + 1;
    for invalid_update in [
        MembershipUpdate {
            addr: None,
            ..alive("n2", 2, 1)
        },
        MembershipUpdate {
            meta: &oversized_meta,
            ..alive("n2", 2, 1)
        },
        alive("", 2, 1),
        with_versions(zero_min_versions),
        with_versions(inverted_versions),
    ] {
        fixture.receive(&GossipMessage::Update(invalid_update));
    }
    assert_eq!(
        (fixture.drain_events(), fixture.gossip.stats().malformed),
        (vec![], 5)
    );
}

/// Port 0 means the default port, and very old nodes send no versions.
#[test]
fn update_without_port_and_versions_is_accepted() {
    let mut fixture = Fixture::new();
    fixture.receive(&GossipMessage::Update(MembershipUpdate {
        port: 0,
        versions: None,
        ..alive("n2", 2, 1)
    }));
    assert_eq!(
        node_status(&fixture, "n2"),
        Some((NodeState::Alive, 1, addr(2)))
    );
}

#[test]
fn metadata_is_broadcast_but_emitted_only_on_change() {
    let mut fixture = Fixture::with_peers(2);
    let token = BroadcastToken(1);
    fixture.gossip.set_meta(fixture.now, b"other", token);
    assert!(
        matches!(&fixture.drain_events()[..], [GossipEvent::Member(MemberChange { kind: MemberEventKind::Update, member, .. })] if *member.info.meta() == *b"other")
    );
    assert_eq!(advance_and_find_refutation(&mut fixture), Some(2));
    fixture.advance(Duration::from_secs(2));
    assert!(
        fixture
            .drain_events()
            .contains(&GossipEvent::BroadcastDone(token))
    );
    // Identical metadata is broadcast again, but emits no event.
    fixture.gossip.set_meta(fixture.now, b"other", token);
    assert_eq!(fixture.drain_events(), []);
}

#[test]
fn metadata_change_after_leave_is_not_broadcast() {
    let mut fixture = Fixture::with_peers(2);
    let meta_token = BroadcastToken(1);
    fixture.gossip.leave(fixture.now);
    let update_count_before = fixture.queued_update_count();
    fixture.gossip.set_meta(fixture.now, b"other", meta_token);
    let events: Vec<_> = std::iter::from_fn(|| fixture.gossip.poll_event()).collect();
    assert!(events.contains(&GossipEvent::BroadcastDone(meta_token)));
    assert_eq!(fixture.queued_update_count(), update_count_before);
    assert_eq!(fixture.gossip.stats().dead, 1);
    assert_eq!(local_incarnation(&fixture), 1);
}

#[test]
fn node_without_versions_is_not_gossiped() {
    use super::stream_helpers::{
        accept_stream, alive_node, decode_stream, receive_bytes, sealed_push_pull, written_bytes,
    };
    use crate::cluster::gossip::codec::stream::{StreamMessage, StreamRole};
    let mut fixture = Fixture::with_unprobed_peers(1);
    fixture.advance(Duration::from_secs(5));
    let unversioned = MembershipUpdate {
        versions: None,
        ..alive("n9", 9, 1)
    };
    fixture.receive(&GossipMessage::Update(unversioned));
    fixture.receive(&suspect("n9", 1));
    assert_eq!(
        node_status(&fixture, "n9").map(|(state, ..)| state),
        Some(NodeState::Suspect)
    );
    assert_eq!(fixture.queued_update_count(), 0);
    // Push/pulls still work, but the node without versions is left out of the state.
    let stream = accept_stream(&mut fixture, 0);
    let bytes = sealed_push_pull(
        &fixture,
        StreamRole::Initiator,
        false,
        &[alive_node("n3", 3)],
    );
    receive_bytes(&mut fixture, stream, &bytes);
    fixture.gossip.send_state(fixture.now, stream, b"mine");
    let sent_bytes = written_bytes(&fixture.drain_commands(), stream);
    let StreamMessage::PushPull(sent_state) =
        decode_stream(&fixture, StreamRole::Acceptor, &sent_bytes)
    else {
        panic!("expected a push/pull");
    };
    let mut names: Vec<_> = sent_state.nodes().map(|node| node.unwrap().node).collect();
    names.sort_unstable();
    assert_eq!(
        (names, sent_state.user_state()),
        (vec!["me".into(), "n2".into()], &b"mine"[..])
    );
    fixture.advance(Duration::ZERO);
    assert!(node_status(&fixture, "n3").is_some());
}

/// A dead node must learn the highest incarnation at which it was accused. Otherwise it would
/// refute an older update, and its refutation would not override the newest one.
#[test]
fn dead_node_is_sent_newest_accusation() {
    let mut fixture = Fixture::with_unprobed_peers(2);
    fixture.gossip.mark_verified("n2");
    for incarnation in [1, 40, 30] {
        fixture.receive(&dead("n2", "x", incarnation));
    }
    fixture.advance(Duration::from_secs(3));
    let accusation = fixture
        .drain_messages()
        .into_iter()
        .find_map(|(to, message)| match GossipMessage::decode(&message) {
            Ok(GossipMessage::Update(dead)) if dead.state == NodeState::Dead && to == addr(2) => {
                Some(dead.incarnation)
            }
            _ => None,
        });
    assert_eq!(accusation, Some(40));
    fixture.drain_events();
    fixture.receive(&GossipMessage::Update(alive("n2", 2, 41)));
    assert!(matches!(
        fixture.drain_events()[..],
        [GossipEvent::Member(MemberChange {
            kind: MemberEventKind::Join,
            ..
        })]
    ));
}

#[test]
fn local_address_keeps_its_encoding_after_a_change() {
    for is_mapped in [false, true] {
        let mut fixture = Fixture::with_config(|config| config.has_ipv4_mapped_addr = is_mapped);
        fixture.gossip.set_advertise_addr(fixture.now, addr(9));
        let current = fixture.nodes().local().to_update();
        assert_eq!(current.has_ipv4_mapped_addr(), is_mapped);
        let former = fixture.gossip.members.alive_at_former_addr().unwrap();
        assert_eq!(former.has_ipv4_mapped_addr(), is_mapped);
    }
}

#[test]
fn loopback_address_is_not_announced_to_later_members() {
    let mut fixture = Fixture::with_unprobed_peers(0);
    let loopback = SocketAddr::from(([127, 0, 0, 1], GOSSIP_PORT));
    fixture.gossip.set_advertise_addr(fixture.now, loopback);
    fixture.advance(Duration::from_secs(10));
    fixture.gossip.set_advertise_addr(fixture.now, addr(1));
    let mut fixture = fixture.add_peers(2);
    fixture.advance(Duration::from_secs(10));
    for (_, message) in fixture.drain_messages() {
        if let Ok(GossipMessage::Update(update)) = GossipMessage::decode(&message) {
            assert_ne!(update.addr, Some(loopback.ip()));
        }
    }
}

#[test]
fn address_change_leaves_old_address_then_rejoins() {
    let mut fixture = Fixture::with_unprobed_peers(2);
    let initial_incarnation = local_incarnation(&fixture);
    fixture.gossip.set_advertise_addr(fixture.now, addr(9));
    assert_eq!(
        fixture.drain_member_events(),
        ["member-failed me", "member-join me"]
    );
    fixture.advance(Duration::from_secs(4));
    let sent_messages = fixture.drain_messages();
    let mut updates: Vec<_> = sent_messages
        .iter()
        .filter_map(|(_, message)| match GossipMessage::decode(message) {
            // A leave has no address.
            Ok(GossipMessage::Update(update)) if update.node == "me" => {
                Some((update.incarnation, update.addr))
            }
            _ => None,
        })
        .collect();
    updates.dedup();
    // First the new address is announced. Serf agents reject an address change of a live member, so
    // for their sake the node then reports itself alive at the old address, leaves, and rejoins at
    // the new address.
    let old_ip = Some(addr(1).ip());
    let new_ip = Some(addr(9).ip());
    assert_eq!(
        updates,
        [
            (initial_incarnation + 2, new_ip),
            (initial_incarnation + 1, old_ip),
            (initial_incarnation + 1, None),
            (initial_incarnation + 3, new_ip)
        ]
    );
    // A stale update for the former address is not a name conflict.
    fixture.receive(&GossipMessage::Update(alive("me", 1, initial_incarnation)));
    assert_eq!(fixture.drain_events(), []);
    fixture.receive(&GossipMessage::Update(alive(
        "me",
        1,
        initial_incarnation + 4,
    )));
    assert!(matches!(
        fixture.drain_events()[..],
        [GossipEvent::NameConflict { .. }]
    ));
}

/// `n3` counts as a Serf agent, which ignores `n2` until its incarnation exceeds that of the leave.
#[test]
fn archived_member_that_returns_is_sent_its_leave() {
    let mut fixture = Fixture::with_unprobed_peers(2);
    let leave = dead("n2", "n2", 4);
    fixture.receive(&leave);
    fixture.advance(2 * Timing::LAN.gossip_to_the_dead);
    fixture
        .gossip
        .reap(fixture.now, RejoinStage::Upheld, |_| Duration::MAX);
    fixture.drain_messages();

    let source = Ping {
        source_node: "n2".into(),
        ..Ping::default()
    };
    let announcement = [
        ping("me", source).to_bytes(),
        GossipMessage::Update(alive("n2", 2, 1)).to_bytes(),
    ];
    fixture.handle_packet_from(addr(2), &fixture.seal_packet(&announcement));
    assert_eq!(
        node_status(&fixture, "n2"),
        Some((NodeState::Alive, 1, addr(2)))
    );
    assert!(
        fixture
            .drain_messages()
            .contains(&(addr(2), leave.to_bytes()))
    );
}

#[test]
fn former_address_is_sent_only_to_serf_agents() {
    let mut fixture = Fixture::with_unprobed_peers(2);
    let mut serfling_node = alive("n2", 2, 2);
    serfling_node.extensions.is_serfling = true;
    fixture.receive(&GossipMessage::Update(serfling_node));
    fixture.gossip.set_advertise_addr(fixture.now, addr(9));
    fixture.advance(Duration::from_secs(4));
    let mut receivers = Vec::new();
    for (to, message) in fixture.drain_messages() {
        if let Ok(GossipMessage::Update(update)) = GossipMessage::decode(&message)
            && update.socket_addr() == Some(addr(1))
        {
            receivers.push(to);
        }
    }
    assert_eq!(receivers, [addr(3)]);
}

#[test]
fn large_refutation_is_gossiped_while_events_are_queued() {
    let mut fixture = Fixture::with_config(|config| config.envelope.packet_bytes = 548);
    fixture.gossip.prober.disable();
    let mut fixture = fixture.add_peers(1);
    fixture
        .gossip
        .set_meta(fixture.now, &[b'x'; 400], BroadcastToken(1));
    fixture.advance(Duration::from_secs(5));
    fixture.drain_messages();
    fixture.broadcast(BroadcastKind::Events, b"event");
    fixture.receive(&suspect("me", 5));
    assert_eq!(advance_and_find_refutation(&mut fixture), Some(6));
}
