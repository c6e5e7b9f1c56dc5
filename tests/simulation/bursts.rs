//! Delivery of event bursts from a single sender in a large cluster. The sender transmits each
//! event to every member (a *direct send*), and gossip and syncs repair any losses.

use std::time::Duration;

use super::simulator::Simulation;
use super::{SECOND, converged_cluster, delivery_counts};

const NODE_COUNT: usize = 100;
/// The node that sends all events. The choice is arbitrary.
const SENDER_NODE: usize = 7;
/// Exclusive bound on the packets per node that a burst of ten events may cost.
const PACKETS_PER_NODE_MAX: usize = 14;

/// Starts a cluster and runs it until every node has probed every other node.
fn warmed_up_cluster(rng_seed: u64) -> Simulation {
    let mut sim = converged_cluster(rng_seed, NODE_COUNT);
    sim.run(2 * NODE_COUNT as u32 * SECOND);
    sim
}

fn send_event(sim: &mut Simulation, name: &str) {
    sim.with_serf(SENDER_NODE, |serf, now| {
        serf.user_event(now, name, b"1.2.3", false).unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn burst_reaches_all_nodes_in_one_hop_with_few_packets() {
    let mut sim = warmed_up_cluster(81);
    let packets_before = sim.packets_sent;
    for index in 0..10 {
        let name = format!("deploy-{index}");
        send_event(&mut sim, &name);
        sim.run(Duration::from_millis(10));
        assert_eq!(delivery_counts(&sim, &name), [1; NODE_COUNT], "{name}");
    }
    // Each node accounts for 13 packets: it receives the ten events directly from the sender, and
    // sends one gossip round of three packets.
    let packet_count = (sim.packets_sent - packets_before) as usize;
    assert!(
        packet_count < PACKETS_PER_NODE_MAX * NODE_COUNT,
        "{packet_count}"
    );
}

/// Events are two seconds apart, so a loss must be detected without a later event that reveals the
/// gap.
#[test]
#[ignore = "slow"]
fn lost_direct_send_is_repaired_within_one_second() {
    let mut sim = warmed_up_cluster(82);
    sim.network.loss_rate = 0.1;
    for index in 0..20 {
        let name = format!("deploy-{index}");
        send_event(&mut sim, &name);
        sim.run(SECOND);
        assert_eq!(delivery_counts(&sim, &name), [1; NODE_COUNT], "{name}");
        sim.run(SECOND);
    }
}
