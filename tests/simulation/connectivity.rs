//! Event delivery and failure detection on networks with partial or intermittent connectivity.

use std::time::Duration;

use super::simulator::Simulation;
use super::{SECOND, converged_cluster, delivery_count, delivery_counts, reported_failure_count};

/// A node is unreachable for two seconds while an event is sent. By the time the node is reachable
/// again, gossip has stopped retransmitting the event.
#[test]
#[ignore = "slow"]
fn event_missed_during_short_outage_arrives_within_three_seconds() {
    for (rng_seed, node_count) in [(51, 2), (52, 3), (53, 5), (54, 20), (55, 5), (56, 5)] {
        let mut sim = converged_cluster(rng_seed, node_count);
        // Wait out the initial period of more frequent push/pulls. The RNG seed shifts the outage
        // relative to the periodic timers.
        sim.run(40 * SECOND + Duration::from_millis(170) * rng_seed as u32);
        sim.network.split_off(1);
        sim.run(SECOND);
        sim.with_serf(0, |serf, now| {
            serf.user_event(now, "deploy", b"", false).unwrap();
        });
        sim.run(SECOND);
        sim.network.heal();
        let elapsed = sim.run_until(3 * SECOND, |sim| delivery_count(sim, 1, "deploy") > 0);
        println!("{node_count} nodes: the event arrived {elapsed:?} after the outage");
        assert_eq!(delivery_counts(&sim, "deploy"), vec![1; node_count]);
    }
}

/// A node behind NAT can send packets and join over TCP, but cannot receive packets or inbound
/// connections. Its status at its peers must not flap between alive and failed.
#[test]
#[ignore = "slow"]
fn send_only_node_does_not_flap() {
    const NAT_NODE: usize = 4;
    for rng_seed in 61..64 {
        let mut sim = converged_cluster(rng_seed, 4);
        sim.network.put_behind_nat(NAT_NODE);
        sim.spawn(NAT_NODE);
        sim.join(NAT_NODE, 0);
        sim.run(300 * SECOND);
        for node in 0..4 {
            let failure_count = reported_failure_count(&sim, node, NAT_NODE);
            assert!(
                failure_count <= 1,
                "n{node} reported n{NAT_NODE} as failed {failure_count} times"
            );
        }
        // The node becomes a member once it is reachable.
        sim.network.heal();
        sim.run_until(60 * SECOND, Simulation::is_converged);
    }
}
