//! Forged and replayed messages from non-members. False claims about a live member are refuted, and event delivery is
//! unaffected.

use serfling::gossip::internals::{Claim, Message, Ping, Versions};
use serfling::serf::internals::{LeaveMessage, UserEventMessage};

use super::world::World;
use super::{SECOND, cluster, heard};

/// An address without a node.
const OUTSIDER: usize = 900;

/// Sends a node a packet with this message.
fn tell(world: &mut World, node: usize, message: &Message<'_>) {
    world.inject(node, World::addr(OUTSIDER), message.to_bytes());
}

/// The member learns of the claim and refutes it. Pruning is not covered: it is a command rather than a claim, and Serf
/// operators apply it to running members.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn live_member_refutes_forged_claims() {
    let mut leave = Vec::new();
    LeaveMessage {
        ltime: 100,
        node: "n1".into(),
        prune: false,
    }
    .encode(&mut leave);
    let retagged = Claim {
        incarnation: 2,
        node: "n1".into(),
        addr: Some(World::addr(1).ip()),
        port: World::addr(1).port(),
        meta: b"\xff\x81\xa4role\xa3web",
        versions: Some(Versions::CURRENT),
        ..Claim::default()
    };
    for (what, message) in [
        ("failed", Message::Claim(Claim::dead("n1", 1, "n0"))),
        ("left", Message::Claim(Claim::dead("n1", 1, "n1"))),
        ("leaves", Message::User(&leave)),
        ("has other tags", Message::Claim(retagged)),
    ] {
        for (seed, count) in [(31, 3), (32, 20)] {
            let mut world = cluster(seed, count);
            // Wait out the initial period of more frequent push/pulls.
            world.run(40 * SECOND);
            tell(&mut world, 0, &message);
            while world.converged() {
                assert!(world.step(world.now + SECOND).is_some(), "{what}");
            }
            let took = world.run_until(5 * SECOND, World::converged);
            println!("\"n1 {what}\": all of {count} nodes knew {took:?} later the truth");
            world.run(20 * SECOND);
            assert!(world.converged(), "{what}");
        }
    }
}

/// A member behind NAT sends from an address that no member advertises. An attacker can also capture pings and replay them to a
/// different node.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn misdirected_pings_do_not_suppress_events() {
    const EVENTS: u64 = 20;
    for (name, from) in [("n2", 2), ("n7", 2), ("n7", 7), ("", OUTSIDER)] {
        let mut world = cluster(33, 5);
        let ping = Ping {
            seq: 1,
            node: "n4".into(),
            source_addr: Some(World::addr(from).ip()),
            source_port: World::addr(from).port(),
            source_node: name.into(),
            ..Ping::default()
        };
        for ltime in 1..=EVENTS {
            tell(&mut world, 0, &Message::Ping(ping.clone()));
            world.run(SECOND);
            let mut event = Vec::new();
            UserEventMessage {
                ltime,
                name: "deploy".into(),
                ..UserEventMessage::default()
            }
            .encode(&mut event);
            tell(&mut world, 0, &Message::User(&event));
        }
        world.run(5 * SECOND);
        let expected = [EVENTS as usize; 5];
        assert_eq!(heard(&mut world, "deploy"), expected, "{name} {from}");
    }
}
