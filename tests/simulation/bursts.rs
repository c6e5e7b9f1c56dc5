//! Delivery of event bursts from a single sender in a large cluster.

use std::time::Duration;

use serfling::cluster::Cluster;

use super::simulator::Simulation;
use super::{SECOND, converged_cluster, delivery_counts};

const NODE_COUNT: usize = 100;
/// The node that sends all events. The choice is arbitrary.
const SENDER_NODE: usize = 7;

/// Starts a cluster and runs it until every node has probed every other node.
fn warmed_up_cluster(seed: u64) -> Simulation {
    let mut sim = converged_cluster(seed, NODE_COUNT);
    sim.run(2 * NODE_COUNT as u32 * SECOND);
    sim
}

fn send_event(sim: &mut Simulation, name: &str) {
    sim.with_serf(SENDER_NODE, |serf, now| {
        serf.user_event(now, name, b"1.2.3", false).unwrap();
    });
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn each_event_of_a_burst_reaches_all_nodes_in_one_hop() {
    let mut sim = warmed_up_cluster(81);
    let packets_before = sim.packets_sent;
    for index in 0..10 {
        let name = format!("deploy-{index}");
        send_event(&mut sim, &name);
        sim.run(Duration::from_millis(10));
        assert_eq!(delivery_counts(&mut sim, &name), [1; NODE_COUNT], "{name}");
    }
    // Each node accounts for 13 packets: it receives the ten events directly from the sender, and sends one gossip
    // round of three packets.
    let packet_count = (sim.packets_sent - packets_before) as usize;
    assert!(packet_count < 14 * NODE_COUNT, "{packet_count}");
}

/// A sender transmits each event directly to every member, and some of those packets are lost. Events are two seconds
/// apart, so the loss must be detected without a later event that reveals the gap.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn lost_direct_send_is_repaired_within_a_second() {
    let mut sim = warmed_up_cluster(82);
    sim.network.loss_rate = 0.1;
    for index in 0..20 {
        let name = format!("deploy-{index}");
        send_event(&mut sim, &name);
        sim.run(SECOND);
        assert_eq!(delivery_counts(&mut sim, &name), [1; NODE_COUNT], "{name}");
        sim.run(SECOND);
    }
}
