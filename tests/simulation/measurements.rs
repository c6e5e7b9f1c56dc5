//! Prints the membership measurements that `docs/internals.md` reports. Run these tests with `--ignored
//! --nocapture`. The `NODES` environment variable sets the cluster size, which defaults to 100.

use std::time::Duration;

use rand::RngExt;
use serfling::cluster::Cluster;
use serfling::model::{Event, MemberEventKind};
use serfling::node::NodeEvent;

use super::simulator::Simulation;
use super::{SECOND, converged_cluster};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn node_count() -> usize {
    std::env::var("NODES").map_or(100, |count| count.parse().unwrap())
}

/// Runs until every node has `member_count` live members, and returns how long that took.
fn run_until_member_count(sim: &mut Simulation, member_count: usize) -> Duration {
    let start = sim.now;
    let has_count = |sim: &Simulation, node| sim.serf(node).gossip().live_count() == member_count;
    while !sim.running_nodes().all(|node| has_count(sim, node)) {
        assert!(sim.now - start < 200 * SECOND, "no convergence");
        sim.run(POLL_INTERVAL);
    }
    sim.now - start
}

/// Number of member failures reported by the nodes with index `first_node` or higher.
fn failure_report_count(sim: &Simulation, first_node: usize) -> usize {
    let nodes = sim.running_nodes().filter(|node| *node >= first_node);
    let events = nodes.flat_map(|node| &sim.get(node).unwrap().events);
    let failed_counts = events.map(|event| match event {
        NodeEvent::Event(Event::Member(event)) if event.kind == MemberEventKind::Failed => {
            event.members.len()
        }
        _ => 0,
    });
    failed_counts.sum()
}

/// Number of push/pulls that a node has merged. Each exchange counts on both sides.
fn push_pull_count(sim: &Simulation, node: usize) -> u64 {
    sim.serf(node).gossip().counters().push_pulls
}

#[test]
#[ignore = "manual: prints measurements"]
fn measure_mass_start() {
    let count = node_count();
    for loss in [0.0, 0.1] {
        let mut sim = Simulation::new(1);
        sim.network.loss_rate = loss;
        sim.spawn(0);
        for node in 1..count {
            sim.run(Duration::from_millis(4));
            sim.spawn(node);
            sim.join(node, 0);
        }
        let elapsed = run_until_member_count(&mut sim, count);
        let (packets, bytes) = (
            sim.packets_sent / count as u64,
            sim.bytes_sent / count as u64,
        );
        println!(
            "mass start, loss {loss}: {elapsed:?}; {packets} packets and {bytes} bytes per node"
        );
    }
}

#[test]
#[ignore = "manual: prints measurements"]
fn measure_partition_recovery() {
    let count = node_count();
    for (seed, isolated_count) in [(1, count / 2), (1, 1), (2, 1), (3, 1)] {
        let mut sim = converged_cluster(seed, count);
        sim.run(30 * SECOND);
        (0..isolated_count).for_each(|node| sim.network.set_partitions(node, 2));
        sim.run(60 * SECOND);
        sim.network.heal();
        let reports_before = failure_report_count(&sim, isolated_count);
        let elapsed = run_until_member_count(&mut sim, count);
        sim.run(40 * SECOND);
        let report_count = failure_report_count(&sim, isolated_count) - reports_before;
        println!(
            "{isolated_count} nodes isolated for 60 s: healed in {elapsed:?}; the remaining nodes reported {report_count} failures"
        );
    }
}

#[test]
#[ignore = "manual: prints measurements"]
fn measure_push_pulls_under_churn() {
    let count = node_count();
    for period_secs in [10, 1] {
        let mut sim = converged_cluster(1, count);
        sim.run(30 * SECOND);
        let total_before: u64 = sim
            .running_nodes()
            .map(|node| push_pull_count(&sim, node))
            .sum();
        let mut killed_nodes_total = 0;
        for node in count..count + 120 / period_secs {
            let running: Vec<usize> = sim.running_nodes().collect();
            let victim = running[sim.rng.random_range(1..running.len())];
            killed_nodes_total += push_pull_count(&sim, victim);
            sim.kill(victim);
            sim.spawn(node);
            sim.join(node, 0);
            sim.run(period_secs as u32 * SECOND);
        }
        let running_nodes_total: u64 = sim
            .running_nodes()
            .map(|node| push_pull_count(&sim, node))
            .sum();
        // Divide by 4 because the run lasts two minutes and each exchange is counted on both sides.
        let rate =
            (killed_nodes_total + running_nodes_total - total_before) as f64 / 4.0 / count as f64;
        println!(
            "one node replaced every {period_secs} s: {rate:.2} push/pulls per node and minute"
        );
    }
}

#[test]
#[ignore = "manual: prints measurements"]
fn measure_idle_traffic() {
    let count = node_count();
    let mut sim = converged_cluster(1, count);
    for event_count in [0, 512] {
        for index in 0..event_count {
            let name = format!("deploy-{index}");
            let result = sim.with_serf(0, |serf, now| serf.user_event(now, &name, &[7; 16], false));
            result.unwrap();
            sim.run(2 * POLL_INTERVAL);
        }
        sim.run(30 * SECOND);
        let bytes_before = sim.bytes_sent;
        sim.run(900 * SECOND);
        let bytes_per_sec = (sim.bytes_sent - bytes_before) / 900 / count as u64;
        println!("idle after {event_count} events: {bytes_per_sec} bytes per node and second");
    }
}
