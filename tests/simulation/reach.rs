//! Networks with partial or intermittent connectivity.

use std::time::Duration;

use serfling::cluster::Cluster;

use super::world::World;
use super::{SECOND, cluster, failures, heard};

/// A node is unreachable for two seconds. By the time it is back, gossip has stopped retransmitting the event.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn event_missed_during_short_outage_arrives_soon_after() {
    for (seed, count) in [(51, 2), (52, 3), (53, 5), (54, 20), (55, 5), (56, 5)] {
        let mut world = cluster(seed, count);
        // Wait out the initial period of more frequent push/pulls.
        world.run(40 * SECOND + Duration::from_millis(170) * seed as u32);
        world.network.put(1, 2);
        world.run(SECOND);
        world.with(0, |serf, now| {
            serf.user_event(now, "deploy", b"", false).unwrap();
        });
        world.run(SECOND);
        world.network.heal();
        let took = world.run_until(3 * SECOND, |world| {
            let told = &world.get(1).unwrap().told;
            told.iter()
                .any(|told| format!("{told:?}").contains("deploy"))
        });
        println!("{count} nodes: the event came {took:?} after the gap");
        assert_eq!(heard(&mut world, "deploy"), vec![1; count]);
    }
}

/// The node can send packets and join over TCP, but cannot receive packets or inbound connections.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn a_node_that_can_only_send_does_not_flap() {
    for seed in 61..64 {
        let mut world = cluster(seed, 4);
        world.network.mask(4);
        world.spawn(4);
        world.join(4, 0);
        world.run(300 * SECOND);
        for node in 0..4 {
            let failures = failures(&mut world, node, 4);
            assert!(failures <= 1, "n{node} saw it fail {failures} times");
        }
        // The node becomes a member once it is reachable.
        world.network.heal();
        world.run_until(60 * SECOND, World::converged);
    }
}
