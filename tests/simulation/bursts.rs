//! Delivery of event bursts from a single sender in a large cluster.

use std::time::Duration;

use serfling::cluster::Cluster;

use super::world::World;
use super::{SECOND, cluster, heard};

const NODES: usize = 100;

/// A cluster in which every node has probed every other node.
fn settled(seed: u64) -> World {
    let mut world = cluster(seed, NODES);
    world.run(2 * NODES as u32 * SECOND);
    world
}

fn send(world: &mut World, name: &str) {
    world.with(7, |serf, now| {
        serf.user_event(now, name, b"1.2.3", false).unwrap();
    });
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn each_event_of_a_burst_reaches_all_nodes_in_one_hop() {
    let mut world = settled(81);
    let before = world.packets;
    for number in 0..10 {
        let name = format!("deploy-{number}");
        send(&mut world, &name);
        world.run(Duration::from_millis(10));
        assert_eq!(heard(&mut world, &name), [1; NODES], "{name}");
    }
    // Ten direct sends, and a round of three packets from each node.
    let packets = (world.packets - before) as usize;
    assert!(packets < 14 * NODES, "{packets}");
}

/// Each event is the latest one, so no later event reveals the loss.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn lost_direct_send_is_repaired_within_a_second() {
    let mut world = settled(82);
    world.network.loss = 0.1;
    for number in 0..20 {
        let name = format!("deploy-{number}");
        send(&mut world, &name);
        world.run(SECOND);
        assert_eq!(heard(&mut world, &name), [1; NODES], "{name}");
        world.run(SECOND);
    }
}
