//! Membership convergence through three mechanisms: *join announcements* (a new node pings each
//! member directly), gossip, and anti-entropy. Acks carry a *state digest*, a hash of the member
//! list. Nodes whose digests match can skip most push/pulls (full state exchanges).

use std::time::Duration;

use serfling::internal::model::MemberStatus;

use super::simulator::Simulation;
use super::{SECOND, converged_cluster, has_lost_name_conflict, has_reported_failure};

const MILLISECOND: Duration = Duration::from_millis(1);

/// Number of push/pulls that running nodes have merged. Each push/pull counts on both sides.
fn push_pull_count(sim: &Simulation) -> u64 {
    let push_pulls_of = |node| sim.serf(node).gossip().stats().push_pulls;
    sim.running_nodes().map(push_pulls_of).sum()
}

#[test]
#[ignore = "slow"]
fn join_propagates_within_40_millis() {
    let mut sim = converged_cluster(1, 60);
    sim.run(30 * SECOND);
    let joiner = 60;
    sim.spawn(joiner);
    sim.join(joiner, 7);
    sim.run(40 * MILLISECOND);
    assert!(sim.all_report_status(joiner, MemberStatus::Alive));
    // Every member has already acked a ping from the new node, which also reveals whether it runs
    // Serf or serfling.
    assert_eq!(sim.serf(joiner).gossip().members().unverified_count(), 0);
    assert_eq!(sim.serf(joiner).gossip().members().serf_agent_count(), 0);
}

#[test]
#[ignore = "slow"]
fn simultaneous_joins_converge_within_seconds() {
    for (loss_rate, timeout_secs) in [(0.0, 4), (0.1, 12)] {
        let mut sim = Simulation::new(2);
        sim.network.loss_rate = loss_rate;
        sim.spawn(0);
        for node in 1..100 {
            sim.spawn(node);
            sim.join(node, 0);
            sim.run(MILLISECOND / 10);
        }
        sim.run_until(timeout_secs * SECOND, Simulation::is_converged);
    }
}

#[test]
#[ignore = "slow"]
fn idle_cluster_skips_nine_of_ten_push_pulls() {
    let mut sim = converged_cluster(3, 10);
    sim.with_serf(0, |serf, now| {
        serf.user_event(now, "deploy", b"", false).unwrap()
    });
    sim.run(30 * SECOND);
    let push_pulls_before = push_pull_count(&sim);
    sim.run(600 * SECOND);
    // In ten minutes, each of the 10 nodes starts 2 push/pulls, which count on both sides.
    // memberlist would start 20 per node.
    assert_eq!(push_pull_count(&sim) - push_pulls_before, 2 * 10 * 2);
}

#[test]
#[ignore = "slow"]
fn digest_repairs_update_that_gossip_missed() {
    for rng_seed in 4..8 {
        let mut sim = converged_cluster(rng_seed, 20);
        sim.run(60 * SECOND);
        // Isolate the node in both directions, but too briefly for it to be declared failed.
        sim.network.split_off(5);
        sim.with_serf(0, |serf, now| serf.set_tag(now, "version", Some("2")));
        sim.run(2 * SECOND);
        assert!(!sim.is_converged());
        sim.network.heal();
        sim.run_until(10 * SECOND, Simulation::is_converged);
    }
}

#[test]
#[ignore = "slow"]
fn healed_isolation_causes_no_false_failures() {
    for (rng_seed, isolation_secs) in [(9, 30), (10, 45), (11, 60), (12, 75)] {
        let node_count = 40;
        let mut sim = converged_cluster(rng_seed, node_count);
        sim.run(20 * SECOND);
        sim.network.split_off(0);
        sim.run(isolation_secs * SECOND);
        assert_eq!(sim.status(1, 0), Some(MemberStatus::Failed));
        let events_before: Vec<_> = (0..node_count)
            .map(|node| sim.process(node).app.events.len())
            .collect();
        sim.network.heal();
        sim.run(60 * SECOND);
        assert!(sim.is_converged(), "{:?}", sim.find_disagreement());
        for (node, events_before) in events_before.into_iter().enumerate().skip(1) {
            assert!(
                !has_reported_failure(&sim, node, events_before),
                "n{node} after {isolation_secs} s"
            );
        }
    }
}

/// Node 4 belongs to another cluster and takes over the address of node 2. The new node 5 sends its
/// join announcement to that address before node 2 is declared failed.
#[test]
fn join_announcement_to_reused_address_does_not_merge_clusters() {
    let mut sim = Simulation::new(13);
    for node in 0..5 {
        sim.spawn(node);
    }
    for (node, seed_node) in [(1, 0), (2, 0), (4, 3)] {
        sim.join(node, seed_node);
    }
    sim.run(10 * SECOND);
    sim.kill(2);
    sim.kill(4);
    sim.assign_address(4, Simulation::initial_addr(2));
    sim.spawn(4);
    sim.join(4, 3);
    sim.spawn(5);
    sim.join(5, 0);
    sim.run(60 * SECOND);
    assert_eq!(sim.status(5, 1), Some(MemberStatus::Alive));
    assert_eq!((sim.status(4, 5), sim.status(5, 4)), (None, None));
}

/// The loser keeps running, like an agent that waits for its handlers.
#[test]
fn only_one_of_two_lone_nodes_loses_their_name() {
    let mut sim = Simulation::new(1);
    for node in 0..2 {
        let mut config = sim.default_config(node);
        config.name = "n0".into();
        sim.spawn_with_config(node, config);
    }
    sim.join(0, 1);
    sim.run(20 * SECOND);
    assert!(has_lost_name_conflict(&sim, 1));
    assert!(!has_lost_name_conflict(&sim, 0));
}
