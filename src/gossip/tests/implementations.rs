//! Tests of how a node distinguishes Serf agents from serfling nodes, and of the extension records in acks.

use super::probes::advance_to_next_probe;
use super::*;
use crate::gossip::codec::extension::Extensions;

fn receive_ack_from(fixture: &mut Fixture, from: SocketAddr, seq: u32, extensions: Extensions<'_>) {
    let ack = Ack {
        extensions,
        ..Ack::new(seq, b"")
    };
    fixture.handle_packet_from(from, &GossipMessage::Ack(ack).to_bytes());
}

/// Returns whether `n2` is known to run serfling, and the number of members known to be Serf agents.
fn n2_classification(fixture: &Fixture) -> (bool, usize) {
    (
        fixture.gossip.is_serfling("n2"),
        fixture.gossip.serf_agent_count(),
    )
}

#[test]
fn direct_ack_updates_member_implementation() {
    let mut fixture = Fixture::with_peers(1);
    assert_eq!(fixture.gossip.unknown_implementation_count(), 1);
    let (to, seq) = advance_to_next_probe(&mut fixture);
    // One record of the unassigned type 200, with the one-byte value 7.
    receive_ack_from(&mut fixture, to, seq, Extensions::new(&[200, 1, 7]));
    assert_eq!(n2_classification(&fixture), (true, 0));
    assert_eq!(fixture.gossip.pick_serfling_members(3).len(), 1);
    assert_eq!(fixture.gossip.unknown_implementation_count(), 0);
    let events = fixture.drain_events();
    assert!(
        matches!(&events[..], [GossipEvent::ProbeAcked { extensions: records, .. }] if records == &[200, 1, 7])
    );

    let (to, seq) = advance_to_next_probe(&mut fixture);
    receive_ack_from(&mut fixture, to, seq, Extensions::default());
    assert_eq!(n2_classification(&fixture), (false, 1));
    assert!(fixture.gossip.pick_serfling_members(3).is_empty());
    fixture.receive(&dead("n2", "n2", 1));
    assert_eq!(n2_classification(&fixture), (false, 0));
}

#[test]
fn relayed_ack_leaves_implementation_unknown() {
    let mut fixture = Fixture::with_peers(1);
    let (_, seq) = advance_to_next_probe(&mut fixture);
    fixture.advance(Timing::LAN.probe_timeout);
    receive_ack_from(&mut fixture, addr(3), seq, Extensions::default());
    assert_eq!(fixture.gossip.stats().probes_recovered, 1);
    assert_eq!(n2_classification(&fixture), (false, 0));
}

#[test]
fn only_serfling_members_receive_ack_records() {
    let mut fixture = Fixture::with_unprobed_peers(1);
    fixture.gossip.set_ack_extensions(&[200, 1, 7]);
    for (source, extensions, has_extensions, record, expected_classification) in [
        ("n2", Extensions::EMPTY, true, Some(&[7][..]), (true, 0)),
        ("n2", Extensions::default(), false, None, (false, 1)),
        ("non-member", Extensions::EMPTY, true, None, (false, 1)),
    ] {
        let source = Ping {
            source_node: source.into(),
            extensions,
            ..Ping::default()
        };
        fixture.handle_packet_from(addr(2), &ping("me", source).to_bytes());
        let sent_messages = fixture.drain_messages();
        let Ok(GossipMessage::Ack(ack)) = GossipMessage::decode(&sent_messages[0].1) else {
            panic!("expected an ack");
        };
        assert_eq!(ack.extensions.is_present(), has_extensions);
        assert_eq!(ack.extensions.get(200), record);
        assert_eq!(n2_classification(&fixture), expected_classification);
    }
}

#[test]
fn serfling_record_in_alive_update_counts_until_contradicted() {
    let mut fixture = Fixture::new();
    // Receives an alive update, and returns whether the cluster may still contain a Serf agent.
    let receive_alive = |fixture: &mut Fixture, incarnation, has_serfling_record| {
        let mut update = alive("n2", 2, incarnation);
        update.extensions.is_serfling = has_serfling_record;
        fixture.receive(&GossipMessage::Update(update));
        fixture.gossip.may_have_serf_agents()
    };
    // Serf agents drop the serfling record when they forward an update, so one copy with the record outweighs copies
    // without it.
    assert!(receive_alive(&mut fixture, 1, false));
    assert!(!receive_alive(&mut fixture, 1, true));
    assert!(!receive_alive(&mut fixture, 1, false));
    // A newer update without the record may mean a rollback to Serf, and an outdated update cannot undo that.
    assert!(receive_alive(&mut fixture, 2, false));
    assert!(receive_alive(&mut fixture, 1, true));
    assert!(!receive_alive(&mut fixture, 3, true));

    // The same holds for a member that has already identified itself as a serfling node.
    let (to, seq) = advance_to_next_probe(&mut fixture);
    receive_ack_from(&mut fixture, to, seq, Extensions::EMPTY);
    assert!(receive_alive(&mut fixture, 4, false));

    // A direct ack without extensions proves that the member runs Serf, whatever later updates say.
    let (to, seq) = advance_to_next_probe(&mut fixture);
    receive_ack_from(&mut fixture, to, seq, Extensions::default());
    assert!(receive_alive(&mut fixture, 5, true));
}
