//! Tests of the features that are built on challenges, which are pings with a random nonce:
//! verifying members and their updates, announcing a join to every member, and the rules that keep
//! clusters apart.

use std::collections::BTreeSet;

use super::probes::advance_to_next_probe;
use super::states::node_status;
use super::stream_helpers::{alive_node, receive_bytes, sealed_push_pull};
use super::*;
use crate::cluster::gossip::codec::extension::Extensions;
use crate::cluster::gossip::codec::message::NodeState;
use crate::cluster::gossip::codec::stream::StreamRole;

const SECOND: Duration = Duration::from_secs(1);

/// Advances the clock while the nodes at the `responsive_addrs` addresses ack pings and nack
/// indirect pings.
fn advance_with_acks(fixture: &mut Fixture, duration: Duration, responsive_addrs: &[SocketAddr]) {
    let target_time = fixture.now + duration;
    while fixture.now < target_time {
        fixture.advance(Duration::from_millis(50));
        for (to, message) in fixture.drain_messages() {
            let response = match GossipMessage::decode(&message) {
                Ok(GossipMessage::Ping(ping)) => GossipMessage::Ack(Ack::new(ping.seq, b"")),
                Ok(GossipMessage::IndirectPing(request)) => GossipMessage::Nack(request.seq),
                _ => continue,
            };
            if responsive_addrs.contains(&to) {
                fixture.receive(&response);
            }
        }
    }
}

/// Receives one packet with these messages.
fn receive_packet(fixture: &mut Fixture, from: SocketAddr, messages: &[GossipMessage<'_>]) {
    let messages: Vec<_> = messages.iter().map(GossipMessage::to_bytes).collect();
    fixture.handle_packet_from(from, &fixture.seal_packet(&messages));
}

/// Joins the node at 10.0.0.9, which responds with these nodes.
pub(super) fn join_with_remote_state(fixture: &mut Fixture, nodes: &[MembershipUpdate<'_>]) {
    let stream = StreamId::outbound(fixture.gossip.stats().streams_opened);
    fixture.join(&["10.0.0.9"]);
    fixture.handle_network(NetworkEvent::Connected { stream });
    fixture.gossip.send_state(fixture.now, stream, b"");
    let remote_state = sealed_push_pull(fixture, StreamRole::Acceptor, true, nodes);
    receive_bytes(fixture, stream, &remote_state);
    fixture.advance(Duration::ZERO);
}

/// Drains the sent messages, and returns the receiver and nonce of each join announcement, which is
/// a ping followed by this node's alive message.
fn drain_join_announcements(fixture: &mut Fixture) -> Vec<(SocketAddr, u32)> {
    let sent_messages = fixture.drain_messages();
    let as_announcement = |pair: &[(SocketAddr, Vec<u8>)]| match (
        GossipMessage::decode(&pair[0].1),
        GossipMessage::decode(&pair[1].1),
    ) {
        (Ok(GossipMessage::Ping(ping)), Ok(GossipMessage::Update(update)))
            if update.node == "me" =>
        {
            assert!(!ping.node.is_empty());
            Some((pair[0].0, ping.seq))
        }
        _ => None,
    };
    sent_messages
        .windows(2)
        .filter_map(as_announcement)
        .collect()
}

#[test]
fn probe_nonces_are_not_consecutive() {
    let mut fixture = Fixture::with_peers(1);
    let (_, first_nonce) = advance_to_next_probe(&mut fixture);
    fixture.receive(&GossipMessage::Ack(Ack::new(first_nonce, b"")));
    let (_, second_nonce) = advance_to_next_probe(&mut fixture);
    assert!(first_nonce.abs_diff(second_nonce) > 1000);
    // An attacker who guesses the next consecutive number cannot ack the second probe.
    fixture.receive(&GossipMessage::Ack(Ack::new(
        first_nonce.wrapping_add(1),
        b"",
    )));
    assert_eq!(fixture.gossip.stats().probe_acks, 1);
}

#[test]
fn verification_marks_member_verified_or_suspect() {
    for is_responsive in [true, false] {
        let mut fixture = Fixture::with_unprobed_peers(2);
        fixture.gossip.verify_member(fixture.now, "n2");
        advance_with_acks(
            &mut fixture,
            SECOND,
            Vec::from_iter(is_responsive.then_some(addr(2))).as_slice(),
        );
        assert_eq!(fixture.gossip.members().is_verified("n2"), is_responsive);
        let suspect_count = if is_responsive { 0 } else { 1 };
        assert_eq!(fixture.gossip.suspects().count(), suspect_count);
    }
}

#[test]
fn local_stall_restarts_verification() {
    let mut fixture = Fixture::with_unprobed_peers(2);
    fixture.gossip.verify_member(fixture.now, "n2");
    advance_with_acks(&mut fixture, SECOND * 3 / 4, &[]);
    // Stall the node: the clock jumps past the verification's deadline while no timer fires.
    fixture.now += 10 * SECOND;
    advance_with_acks(&mut fixture, SECOND, &[addr(2)]);
    assert!(fixture.gossip.members().is_verified("n2"));
    assert_eq!(fixture.gossip.stats().suspect, 0);
}

#[test]
fn address_change_uses_newest_update_if_only_new_address_acks() {
    // `n2` starts at incarnation 1, and updates then place it at 10.0.0.9. Each case lists the
    // addresses that ack, and the incarnation and address that the node must end up with.
    for (responsive_addrs, expected) in [
        (&[addr(9)][..], (14, addr(9))),
        (&[addr(2), addr(9)], (1, addr(2))),
        (&[], (1, addr(2))),
    ] {
        let mut fixture = Fixture::with_unprobed_peers(2);
        for incarnation in [10, 14, 5] {
            fixture.receive(&GossipMessage::Update(alive("n2", 9, incarnation)));
            advance_with_acks(&mut fixture, SECOND / 5, responsive_addrs);
        }
        advance_with_acks(&mut fixture, 3 * SECOND, responsive_addrs);
        let (_, incarnation, actual_addr) = node_status(&fixture, "n2").unwrap();
        assert_eq!((incarnation, actual_addr), expected);
    }
}

#[test]
fn accused_member_that_acks_at_old_address_is_asked_for_its_state() {
    for accusation in [suspect("n2", 1), dead("n2", "n3", 1)] {
        let mut fixture = Fixture::with_unprobed_peers(2);
        // A reconnect would dial the member too.
        fixture.gossip.reconnector.stop();
        fixture.receive(&accusation);
        fixture.receive(&GossipMessage::Update(alive("n2", 9, 2)));

        // The first ping checks the old address, and the second precedes the push/pull.
        assert!(fixture.ack_pings_and_drain_connects().is_empty());
        let connects = fixture.ack_pings_and_drain_connects();
        assert_eq!(connects.len(), 1);
        let (stream, to) = connects[0];
        assert_eq!(to, addr(2));
        let peer = fixture.gossip.streams.periodic_push_pull_peer(stream);
        assert_eq!(peer, Some("n2"));
    }
}

#[test]
fn earliest_name_conflict_check_wins() {
    for (responsive_addrs, expected_event) in [
        (
            &[addr(7), addr(8), addr(9)][..],
            GossipEvent::NameConflictLost(addr(8)),
        ),
        (&[], GossipEvent::NameUncontested),
    ] {
        let mut fixture = Fixture::new();
        for (host, delay_secs) in [(7, 9), (8, 3), (9, 6)] {
            fixture
                .gossip
                .check_name_conflict(fixture.now + delay_secs * SECOND, addr(host));
        }
        advance_with_acks(&mut fixture, 20 * SECOND, responsive_addrs);
        assert_eq!(fixture.drain_events(), [expected_event]);
    }
}

#[test]
fn only_first_join_is_announced_to_every_member() {
    let mut fixture = Fixture::with_unprobed_peers(0);
    let names: Vec<_> = (9..110).map(|host| (format!("n{host}"), host)).collect();
    let mut nodes: Vec<_> = names
        .iter()
        .map(|(name, host)| alive_node(name, *host))
        .collect();
    join_with_remote_state(&mut fixture, &nodes);
    let mut announced_to = BTreeSet::new();
    // The 100 members other than the seed each get an announcement. At most 64 announcements await
    // an ack at a time.
    for expected_count in [64, 36, 0] {
        let announcements = drain_join_announcements(&mut fixture);
        assert_eq!(announcements.len(), expected_count);
        for (to, nonce) in announcements {
            announced_to.insert(to);
            fixture.receive(&GossipMessage::Ack(Ack::new(nonce, b"")));
        }
    }
    assert_eq!(announced_to, (10..110).map(addr).collect());
    // All members, including the seed, are now verified. Their acks had no extensions, so they
    // count as Serf agents.
    let gossip = &fixture.gossip;
    assert_eq!(
        (
            gossip.members().unverified_count(),
            gossip.members().serf_agent_count()
        ),
        (0, announced_to.len() + 1)
    );

    // A second join is not announced.
    fixture.advance(5 * SECOND);
    nodes.push(alive_node("n200", 200));
    join_with_remote_state(&mut fixture, &nodes);
    assert_eq!(drain_join_announcements(&mut fixture), []);
}

#[test]
fn name_conflict_defers_join_announcements_until_member_pings() {
    let mut fixture = Fixture::with_unprobed_peers(0);
    join_with_remote_state(
        &mut fixture,
        &[
            alive_node("n9", 9),
            alive_node("n8", 8),
            alive_node("me", 7),
        ],
    );
    assert_eq!(drain_join_announcements(&mut fixture), []);
    let source = Ping {
        source_node: "n9".into(),
        ..Ping::default()
    };
    receive_packet(&mut fixture, addr(9), &[ping("me", source)]);
    let announced_to: BTreeSet<_> = drain_join_announcements(&mut fixture)
        .iter()
        .map(|(to, _)| *to)
        .collect();
    assert_eq!(announced_to, [addr(8), addr(9)].into());
}

#[test]
fn unknown_node_is_accepted_from_member_host_or_with_named_ping() {
    for (from, ping_target, is_accepted) in [
        (addr(2), None, true),
        (addr(9), Some("me"), true),
        (addr(9), None, false),
        (addr(9), Some(""), false),
        (addr(9), Some("previous-owner"), false),
    ] {
        let mut fixture = Fixture::with_unprobed_peers(1);
        let source = Ping {
            source_node: "n9".into(),
            extensions: Extensions::EMPTY,
            ..Ping::default()
        };
        let mut messages = Vec::from_iter(ping_target.map(|name| ping(name, source)));
        messages.push(GossipMessage::Update(alive("n9", 9, 1)));
        receive_packet(&mut fixture, from, &messages);
        assert_eq!(
            node_status(&fixture, "n9").is_some(),
            is_accepted,
            "{ping_target:?}"
        );
        assert_eq!(
            fixture.gossip.members().is_confirmed_serfling("n9"),
            ping_target == Some("me")
        );
    }
}

/// A node that gets no acks from any member is probably the one that is cut off, so its verdicts
/// are unreliable.
#[test]
fn failure_detected_while_isolated_is_not_broadcast() {
    for is_isolated in [false, true] {
        let mut fixture = Fixture::with_peers(2);
        let responsive_addrs = Vec::from_iter((!is_isolated).then_some(addr(3)));
        while node_status(&fixture, "n2").unwrap().0 != NodeState::Dead {
            advance_with_acks(&mut fixture, SECOND / 20, &responsive_addrs);
        }
        let is_queued = fixture.gossip.dissemination.has_queued_update(&"n2".into());
        assert_eq!(is_queued, !is_isolated);
    }
}

#[test]
fn flood_of_returning_members_opens_few_connections() {
    let mut fixture = Fixture::with_unprobed_peers(50);
    for host in 3..50 {
        let name = format!("n{host}");
        fixture.receive(&dead(&name, "n2", 1));
        fixture.receive(&GossipMessage::Update(alive(&name, host, 2)));
    }
    fixture.advance(SECOND);
    assert_eq!(fixture.gossip.streams.len(), 8);
}
