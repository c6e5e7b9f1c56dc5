//! Event delivery and failure detection on networks with partial or intermittent connectivity.

use std::time::Duration;

use serfling::cluster::Cluster;

use super::simulator::Simulation;
use super::{SECOND, converged_cluster, delivery_counts, reported_failure_count};

/// A node is unreachable for two seconds while an event is sent. By the time the node is reachable again, gossip has
/// stopped retransmitting the event.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn event_missed_during_short_outage_arrives_soon_after() {
    for (seed, node_count) in [(51, 2), (52, 3), (53, 5), (54, 20), (55, 5), (56, 5)] {
        let mut sim = converged_cluster(seed, node_count);
        // Wait out the initial period of more frequent push/pulls. The seed shifts the outage relative to the
        // periodic timers.
        sim.run(40 * SECOND + Duration::from_millis(170) * seed as u32);
        // Isolate node 1 by moving it to a second partition.
        sim.network.set_partition_mask(1, 2);
        sim.run(SECOND);
        sim.with_serf(0, |serf, now| {
            serf.user_event(now, "deploy", b"", false).unwrap();
        });
        sim.run(SECOND);
        sim.network.heal();
        let elapsed = sim.run_until(3 * SECOND, |sim| {
            let events = &sim.process(1).unwrap().events;
            events
                .iter()
                .any(|event| format!("{event:?}").contains("deploy"))
        });
        println!("{node_count} nodes: the event arrived {elapsed:?} after the outage");
        assert_eq!(delivery_counts(&mut sim, "deploy"), vec![1; node_count]);
    }
}

/// A node behind NAT can send packets and join over TCP, but cannot receive packets or inbound connections. Its
/// peers must not keep alternating between alive and failed.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn send_only_node_does_not_flap() {
    for seed in 61..64 {
        let mut sim = converged_cluster(seed, 4);
        sim.network.put_behind_nat(4);
        sim.spawn(4);
        sim.join(4, 0);
        sim.run(300 * SECOND);
        for node in 0..4 {
            let reported_failures = reported_failure_count(&mut sim, node, 4);
            assert!(
                reported_failures <= 1,
                "n{node} reported n4 as failed {reported_failures} times"
            );
        }
        // The node becomes a member once it is reachable.
        sim.network.heal();
        sim.run_until(60 * SECOND, Simulation::is_converged);
    }
}
