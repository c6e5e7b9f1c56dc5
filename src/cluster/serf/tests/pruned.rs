//! Tests of when a pruned node is readmitted to the member list.
//!
//! *Pruning* (`force-leave -prune`) removes a member and leaves a tombstone, so that stale gossip
//! cannot bring the node back. A Serf agent that is still running *refutes* the prune with a join
//! intent, which must not readmit it either.

use super::*;
use crate::cluster::gossip::codec::message::Ack;

/// Receives a leave intent at Lamport time 5 that prunes `n2`.
fn receive_prune_of_n2(fixture: &mut Fixture) {
    let prune = true;
    fixture.receive_leave("n2", 5, prune);
}

/// Creates a fixture in which `n2` has failed, was pruned, and is reported alive again.
fn fixture_with_pruned_node_reported_alive() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    fixture.receive_dead("n2");
    receive_prune_of_n2(&mut fixture);
    assert_eq!(fixture.member_status("n2"), None);
    while fixture.serf.poll_network().is_some() {}
    fixture.receive_alive("n2", 2, 2);
    assert_eq!(
        fixture.member_status("n2"),
        None,
        "an unverified membership update is not enough"
    );
    fixture
}

#[test]
fn pruned_node_is_readmitted_on_ack() {
    let mut fixture = fixture_with_pruned_node_reported_alive();
    fixture.advance(Duration::ZERO);
    let ping_seqs = drain_sent_pings(&mut fixture, addr(2));
    assert_eq!(ping_seqs.len(), 1);
    // An ack with the wrong sequence number has no effect, and the matching ack readmits the node.
    for seq in [ping_seqs[0] ^ 2, ping_seqs[0]] {
        assert_eq!(fixture.member_status("n2"), None);
        fixture.receive_gossip_from(addr(2), &GossipMessage::Ack(Ack::new(seq, &[])));
    }
    assert_eq!(fixture.member_status("n2"), Some(MemberStatus::Alive));
}

/// Advances the clock while `n2` acks every ping.
fn advance_while_n2_acks(fixture: &mut Fixture, duration_secs: u32) {
    for _ in 0..10 * duration_secs {
        fixture.advance(Duration::from_millis(100));
        for seq in drain_sent_pings(fixture, addr(2)) {
            fixture.receive_gossip_from(addr(2), &GossipMessage::Ack(Ack::new(seq, &[])));
        }
    }
}

/// A node that is pruned while running keeps acking pings, which must not readmit it.
#[test]
fn node_pruned_while_running_stays_out_until_failure() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    receive_prune_of_n2(&mut fixture);
    assert_eq!(fixture.member_status("n2"), None);
    advance_while_n2_acks(&mut fixture, 40);
    assert_eq!(fixture.member_status("n2"), None);
    fixture.receive_dead("n2");
    assert_eq!(
        fixture.member_status("n2"),
        None,
        "a non-member cannot fail"
    );
    fixture.receive_alive("n2", 2, 2);
    advance_while_n2_acks(&mut fixture, 40);
    assert_eq!(fixture.member_status("n2"), Some(MemberStatus::Alive));
}

/// The pruned node has rejoined, and only this node missed its join intent. A peer's push/pull
/// state then readmits the node. A state that arrives right after the prune does not, because the
/// peer may only have seen the pruned node's refutation.
#[test]
fn pruned_node_listed_by_peer_is_readmitted() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    receive_prune_of_n2(&mut fixture);
    let state = PushPullMessage {
        ltime: 7,
        status_ltimes: vec![("n2".into(), 6), ("n3".into(), 1)],
        ..PushPullMessage::default()
    };
    fixture.receive_state(false, &state);
    assert_eq!(
        fixture.member_status("n2"),
        None,
        "the newer status may stem from a refutation"
    );
    advance_while_n2_acks(&mut fixture, 10);
    fixture.receive_state(false, &state);
    assert_eq!(fixture.member_status("n2"), Some(MemberStatus::Alive));
}

/// A Serf agent's join intent is indistinguishable from a refutation of the prune, so a restart is
/// recognized from the push/pull instead: only a node that has just started lists no other members.
/// It does not matter which side starts the push/pull.
#[test]
fn restarted_pruned_node_is_readmitted_and_broadcast() {
    let alive = Some(MemberStatus::Alive);
    for (is_join, other_members, expected_status) in [
        (true, vec![], alive),
        (false, vec![], alive),
        (true, vec!["me"], None),
    ] {
        let mut fixture = Fixture::new();
        fixture.add_member("n2", 2);
        fixture.add_member("n3", 3);
        receive_prune_of_n2(&mut fixture);
        fixture.drain_sent_messages();
        let names = other_members.into_iter().chain(["n2"]);
        let state = PushPullMessage {
            ltime: 1,
            status_ltimes: names.map(|name| (name.into(), 0)).collect(),
            ..PushPullMessage::default()
        };
        fixture.receive_state(is_join, &state);
        assert_eq!(fixture.member_status("n2"), expected_status);
        fixture.advance(Duration::from_secs(1));
        let mut join_intent = Vec::new();
        JoinMessage {
            is_new_join: true,
            ltime: 6,
            node: "n2".into(),
        }
        .encode(&mut join_intent);
        let is_broadcast = fixture
            .drain_sent_messages()
            .iter()
            .any(|(_, sent)| *sent == join_intent);
        assert_eq!(is_broadcast, expected_status.is_some());
    }
}
