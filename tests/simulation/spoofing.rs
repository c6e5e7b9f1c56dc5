//! Forged and replayed messages from non-members. False membership updates about a live member are
//! refuted, and event delivery is unaffected.

use serfling::internal::cluster::gossip::internals::{
    GossipMessage, MembershipUpdate, Ping, ProtocolVersions,
};
use serfling::internal::cluster::serf::internals::{LeaveMessage, UserEventMessage};

use super::simulator::Simulation;
use super::{SECOND, converged_cluster, delivery_counts};

/// The node index from which the attacker's address is derived. No process runs at this index.
const ATTACKER_NODE: usize = 900;

/// Sends `message` to a node from the attacker's address.
fn inject_message(sim: &mut Simulation, node: usize, message: &GossipMessage<'_>) {
    sim.inject_packet(
        node,
        Simulation::initial_addr(ATTACKER_NODE),
        message.to_bytes(),
    );
}

/// The member learns of each false update about itself and refutes it with a higher incarnation or
/// a new join intent (the broadcast with which a node announces its join). Pruning is not covered:
/// it is a command rather than a statement about liveness, and Serf operators apply it to running
/// members.
#[test]
#[ignore = "slow"]
fn live_member_refutes_forged_updates() {
    let mut leave_intent = Vec::new();
    LeaveMessage {
        ltime: 100,
        node: "n1".into(),
        prune: false,
        prune_age_millis: None,
    }
    .encode(&mut leave_intent);
    // The metadata is Serf's tag marker (`0xff`) followed by the MessagePack map `{"role": "web"}`.
    let forged_tags_update = MembershipUpdate {
        incarnation: 2,
        node: "n1".into(),
        addr: Some(Simulation::initial_addr(1).ip()),
        port: Simulation::initial_addr(1).port(),
        meta: b"\xff\x81\xa4role\xa3web",
        versions: Some(ProtocolVersions::CURRENT),
        ..MembershipUpdate::default()
    };
    for (case, message) in [
        (
            "dead update",
            GossipMessage::Update(MembershipUpdate::dead("n1", 1, "n0")),
        ),
        (
            "left update",
            GossipMessage::Update(MembershipUpdate::dead("n1", 1, "n1")),
        ),
        ("leave intent", GossipMessage::User(&leave_intent)),
        ("tag change", GossipMessage::Update(forged_tags_update)),
    ] {
        for (rng_seed, node_count) in [(31, 3), (32, 20)] {
            let mut sim = converged_cluster(rng_seed, node_count);
            // Wait out the initial period of more frequent push/pulls.
            sim.run(40 * SECOND);
            inject_message(&mut sim, 0, &message);
            // Wait until the forged update has taken effect.
            while sim.is_converged() {
                assert!(sim.step(sim.now + SECOND).is_some(), "{case}");
            }
            let elapsed = sim.run_until(5 * SECOND, Simulation::is_converged);
            println!("forged {case}: {node_count} nodes converged again after {elapsed:?}");
            sim.run(20 * SECOND);
            assert!(sim.is_converged(), "{case}");
        }
    }
}

/// Node 0 receives pings that are addressed to another node, from an unexpected source. This
/// happens when a member behind NAT sends from an address that no member advertises, or when an
/// attacker replays captured pings. Later events must still be delivered.
#[test]
#[ignore = "slow"]
fn misdirected_pings_do_not_suppress_events() {
    const EVENT_COUNT: u64 = 20;
    // The source is a member, an unknown name at a member's address, an unknown node, or anonymous.
    for (source_name, source_node) in [("n2", 2), ("n7", 2), ("n7", 7), ("", ATTACKER_NODE)] {
        let mut sim = converged_cluster(33, 5);
        let ping = Ping {
            seq: 1,
            node: "n4".into(),
            source_addr: Some(Simulation::initial_addr(source_node).ip()),
            source_port: Simulation::initial_addr(source_node).port(),
            source_node: source_name.into(),
            ..Ping::default()
        };
        for ltime in 1..=EVENT_COUNT {
            inject_message(&mut sim, 0, &GossipMessage::Ping(ping.clone()));
            sim.run(SECOND);
            let mut event = Vec::new();
            UserEventMessage {
                ltime,
                name: "deploy".into(),
                ..UserEventMessage::default()
            }
            .encode(&mut event);
            inject_message(&mut sim, 0, &GossipMessage::User(&event));
        }
        sim.run(5 * SECOND);
        let expected_counts = [EVENT_COUNT as usize; 5];
        assert_eq!(
            delivery_counts(&sim, "deploy"),
            expected_counts,
            "{source_name} {source_node}"
        );
    }
}
