//! Membership converges by greetings, rumors and digests, and an idle cluster skips most push/pulls.

use std::time::Duration;

use serfling::cluster::Cluster;
use serfling::model::{MemberStatus, Operation, Tags};

use super::world::World;
use super::{SECOND, blamed, cluster};

const MILLISECOND: Duration = Duration::from_millis(1);

/// Number of push/pulls that running nodes have merged. Each exchange counts on both sides.
fn push_pulls(world: &World) -> u64 {
    let merged = |node| world.serf(node).gossip().counters().push_pulls;
    world.running().map(merged).sum()
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn joining_node_is_known_and_identified_everywhere_within_a_few_round_trips() {
    let mut world = cluster(1, 60);
    world.run(30 * SECOND);
    world.spawn(60);
    world.join(60, 7);
    world.run(40 * MILLISECOND);
    assert!(world.all_believe(60, MemberStatus::Alive));
    assert_eq!(world.serf(60).gossip().unverified(), 0);
    assert_eq!(world.serf(60).gossip().unidentified(), 0);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn simultaneous_joins_converge_within_seconds() {
    for (loss, limit) in [(0.0, 4), (0.1, 12)] {
        let mut world = World::new(2);
        world.network.loss = loss;
        world.spawn(0);
        for node in 1..100 {
            world.spawn(node);
            world.join(node, 0);
            world.run(MILLISECOND / 10);
        }
        world.run_until(limit * SECOND, World::converged);
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn idle_cluster_skips_nine_of_ten_push_pulls() {
    let mut world = cluster(3, 10);
    world.with(0, |serf, now| {
        serf.user_event(now, "deploy", b"", false).unwrap()
    });
    world.run(30 * SECOND);
    let before = push_pulls(&world);
    world.run(600 * SECOND);
    // memberlist would start 20 per node.
    assert_eq!(push_pulls(&world) - before, 2 * 10 * 2);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn digest_repairs_an_update_that_gossip_missed() {
    for seed in 4..8 {
        let mut world = cluster(seed, 20);
        world.run(60 * SECOND);
        // The node is not heard either, but too briefly to be declared failed.
        world.network.put(5, 2);
        let tags = Tags::from([("version", "2")]);
        world.with(0, |serf, now| serf.start(now, Operation::SetTags(tags)));
        world.run(2 * SECOND);
        assert!(!world.converged());
        world.network.heal();
        world.run_until(10 * SECOND, World::converged);
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn node_that_returns_from_isolation_causes_no_false_failure_reports() {
    for (seed, seconds) in [(9, 30), (10, 45), (11, 60), (12, 75)] {
        let count = 40;
        let mut world = cluster(seed, count);
        world.run(20 * SECOND);
        world.network.put(0, 2);
        world.run(seconds * SECOND);
        assert_eq!(world.status(1, 0), Some(MemberStatus::Failed));
        let told: Vec<_> = (0..count).map(|node| world.node(node).told.len()).collect();
        world.network.heal();
        world.run(60 * SECOND);
        assert!(world.converged(), "{:?}", world.disagreement());
        for (node, told) in told.into_iter().enumerate().skip(1) {
            assert!(!blamed(&mut world, node, told), "n{node} after {seconds} s");
        }
    }
}

#[test]
fn greeting_to_a_reused_address_does_not_reach_the_other_cluster() {
    let mut world = World::new(13);
    (0..5).for_each(|node| world.spawn(node));
    for (node, seed) in [(1, 0), (2, 0), (4, 3)] {
        world.join(node, seed);
    }
    world.run(10 * SECOND);
    world.kill(2);
    world.kill(4);
    world.place(4, World::addr(2));
    world.spawn(4);
    world.join(4, 3);
    world.spawn(5);
    world.join(5, 0);
    world.run(60 * SECOND);
    assert_eq!(world.status(5, 1), Some(MemberStatus::Alive));
    assert_eq!((world.status(4, 5), world.status(5, 4)), (None, None));
}
