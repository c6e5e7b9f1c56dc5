//! Tests of how a node distinguishes Serf agents from serfling nodes, and of the extension records
//! in acks.
//!
//! A serfling node adds the extension key to its pings and acks, even without records
//! (`Extensions::EMPTY`). A Serf agent omits the key (`Extensions::default()`).

use super::probes::advance_to_next_probe;
use super::*;
use crate::cluster::gossip::codec::extension::Extensions;

const UNASSIGNED_TYPE: u8 = 200;
/// An encoded extension record that gossip does not interpret, with the one-byte value 7.
const UNKNOWN_RECORD: &[u8] = &[UNASSIGNED_TYPE, 1, 7];

fn receive_ack_from(fixture: &mut Fixture, from: SocketAddr, seq: u32, extensions: Extensions<'_>) {
    let ack = Ack {
        extensions,
        ..Ack::new(seq, b"")
    };
    fixture.handle_packet_from(from, &GossipMessage::Ack(ack).to_bytes());
}

/// What the node knows about the implementations in its cluster, in which `n2` is the only peer.
#[derive(Debug, PartialEq)]
struct Classification {
    is_n2_serfling: bool,
    serf_agent_count: usize,
}

const SERFLING: Classification = Classification {
    is_n2_serfling: true,
    serf_agent_count: 0,
};
const SERF_AGENT: Classification = Classification {
    is_n2_serfling: false,
    serf_agent_count: 1,
};

fn classify_n2(fixture: &Fixture) -> Classification {
    Classification {
        is_n2_serfling: fixture.gossip.members().is_confirmed_serfling("n2"),
        serf_agent_count: fixture.gossip.members().serf_agent_count(),
    }
}

#[test]
fn direct_ack_updates_member_implementation() {
    let mut fixture = Fixture::with_peers(1);
    assert_eq!(classify_n2(&fixture), SERF_AGENT);
    let (to, seq) = advance_to_next_probe(&mut fixture);

    receive_ack_from(&mut fixture, to, seq, Extensions::new(UNKNOWN_RECORD));
    assert_eq!(classify_n2(&fixture), SERFLING);
    assert_eq!(fixture.gossip.pick_serfling_members(3).len(), 1);
    let events = fixture.drain_events();
    assert!(
        matches!(&events[..], [GossipEvent::ProbeAcked { extensions, .. }] if extensions == UNKNOWN_RECORD)
    );

    let (to, seq) = advance_to_next_probe(&mut fixture);
    receive_ack_from(&mut fixture, to, seq, Extensions::default());
    assert_eq!(classify_n2(&fixture), SERF_AGENT);
    assert!(fixture.gossip.pick_serfling_members(3).is_empty());
    fixture.receive(&dead("n2", "n2", 1));
    assert_eq!(fixture.gossip.members().serf_agent_count(), 0);
}

#[test]
fn relayed_ack_says_nothing_about_implementation() {
    let mut fixture = Fixture::with_peers(1);
    let (_, seq) = advance_to_next_probe(&mut fixture);
    fixture.advance(Timing::LAN.probe_timeout);
    receive_ack_from(&mut fixture, addr(3), seq, Extensions::EMPTY);
    assert_eq!(fixture.gossip.stats().probes_recovered, 1);
    assert_eq!(classify_n2(&fixture), SERF_AGENT);
}

#[test]
fn ping_classifies_sender_and_only_serfling_members_get_ack_extensions() {
    let mut fixture = Fixture::with_unprobed_peers(1);
    fixture.gossip.set_ack_extensions(UNKNOWN_RECORD);
    for (sender, extensions, expects_extensions, expected_value, expected_classification) in [
        ("n2", Extensions::EMPTY, true, Some(&[7][..]), SERFLING),
        ("n2", Extensions::default(), false, None, SERF_AGENT),
        ("non-member", Extensions::EMPTY, true, None, SERF_AGENT),
    ] {
        let source = Ping {
            source_node: sender.into(),
            extensions,
            ..Ping::default()
        };
        fixture.handle_packet_from(addr(2), &ping("me", source).to_bytes());
        let sent_messages = fixture.drain_messages();
        let Ok(GossipMessage::Ack(ack)) = GossipMessage::decode(&sent_messages[0].1) else {
            panic!("expected an ack");
        };
        assert_eq!(ack.extensions.is_present(), expects_extensions);
        assert_eq!(ack.extensions.get(UNASSIGNED_TYPE), expected_value);
        assert_eq!(classify_n2(&fixture), expected_classification);
    }
}

#[test]
fn serfling_record_in_alive_update_counts_until_contradicted() {
    let mut fixture = Fixture::new();
    // Receives an alive update, and returns whether the cluster may still contain a Serf agent.
    let may_have_serf_agents_after_alive =
        |fixture: &mut Fixture, incarnation, has_serfling_record| {
            let mut update = alive("n2", 2, incarnation);
            update.extensions.is_serfling = has_serfling_record;
            fixture.receive(&GossipMessage::Update(update));
            fixture.gossip.members().may_have_serf_agents()
        };
    // Serf agents drop the serfling record when they forward an update, so one copy with the record
    // outweighs copies without it.
    assert!(may_have_serf_agents_after_alive(&mut fixture, 1, false));
    assert!(!may_have_serf_agents_after_alive(&mut fixture, 1, true));
    assert!(!may_have_serf_agents_after_alive(&mut fixture, 1, false));
    // A newer update without the record may mean a rollback to Serf, and an outdated update cannot
    // undo that.
    assert!(may_have_serf_agents_after_alive(&mut fixture, 2, false));
    assert!(may_have_serf_agents_after_alive(&mut fixture, 1, true));
    assert!(!may_have_serf_agents_after_alive(&mut fixture, 3, true));

    // The same holds for a member that has already identified itself as a serfling node.
    let (to, seq) = advance_to_next_probe(&mut fixture);
    receive_ack_from(&mut fixture, to, seq, Extensions::EMPTY);
    assert!(may_have_serf_agents_after_alive(&mut fixture, 4, false));

    // A direct ack without extensions proves that the member runs Serf, until a newer update shows
    // an upgrade.
    let (to, seq) = advance_to_next_probe(&mut fixture);
    receive_ack_from(&mut fixture, to, seq, Extensions::default());
    assert!(may_have_serf_agents_after_alive(&mut fixture, 4, true));
    assert!(!may_have_serf_agents_after_alive(&mut fixture, 5, true));
}
