//! Prints the membership figures of `docs/internals.md`. Run it with `--ignored --nocapture`; `NODES` sets the cluster size.

use std::time::Duration;

use rand::RngExt;
use serfling::cluster::Cluster;
use serfling::model::{Event, MemberEventKind};
use serfling::node::NodeEvent;

use super::world::World;
use super::{SECOND, cluster};

const STEP: Duration = Duration::from_millis(10);

fn node_count() -> usize {
    std::env::var("NODES").map_or(100, |count| count.parse().unwrap())
}

/// Runs until every node has `count` live members, and returns how long that took.
fn until_all_have(world: &mut World, count: usize) -> Duration {
    let start = world.now;
    let has_count = |world: &World, node| world.serf(node).gossip().present() == count;
    while !world.running().all(|node| has_count(world, node)) {
        assert!(world.now - start < 200 * SECOND, "no convergence");
        world.run(STEP);
    }
    world.now - start
}

/// Number of `member-failed` events that the nodes from `first` on have reported.
fn failure_reports(world: &World, first: usize) -> usize {
    let nodes = world.running().filter(|node| *node >= first);
    let events = nodes.flat_map(|node| &world.get(node).unwrap().told);
    let failed = events.map(|event| match event {
        NodeEvent::Event(Event::Member(event)) if event.kind == MemberEventKind::Failed => {
            event.members.len()
        }
        _ => 0,
    });
    failed.sum()
}

/// The push/pulls that a node has merged. Each exchange counts on both sides.
fn push_pulls(world: &World, node: usize) -> u64 {
    world.serf(node).gossip().counters().push_pulls
}

#[test]
#[ignore = "manual: prints measurements"]
fn mass_start() {
    let count = node_count();
    for loss in [0.0, 0.1] {
        let mut world = World::new(1);
        world.network.loss = loss;
        world.spawn(0);
        for node in 1..count {
            world.run(Duration::from_millis(4));
            world.spawn(node);
            world.join(node, 0);
        }
        let took = until_all_have(&mut world, count);
        let (packets, bytes) = (world.packets / count as u64, world.bytes / count as u64);
        println!("mass start, loss {loss}: {took:?}; {packets} packets and {bytes} bytes per node");
    }
}

#[test]
#[ignore = "manual: prints measurements"]
fn partition() {
    let count = node_count();
    for (seed, apart) in [(1, count / 2), (1, 1), (2, 1), (3, 1)] {
        let mut world = cluster(seed, count);
        world.run(30 * SECOND);
        (0..apart).for_each(|node| world.network.put(node, 2));
        world.run(60 * SECOND);
        world.network.heal();
        let before = failure_reports(&world, apart);
        let took = until_all_have(&mut world, count);
        world.run(40 * SECOND);
        let reports = failure_reports(&world, apart) - before;
        println!(
            "{apart} cut off for 60 s: healed in {took:?}; the others report {reports} failures"
        );
    }
}

#[test]
#[ignore = "manual: prints measurements"]
fn churn() {
    let count = node_count();
    for period in [10, 1] {
        let mut world = cluster(1, count);
        world.run(30 * SECOND);
        let before: u64 = world.running().map(|node| push_pulls(&world, node)).sum();
        let mut total = 0;
        for node in count..count + 120 / period {
            let running: Vec<usize> = world.running().collect();
            let victim = running[world.rng.random_range(1..running.len())];
            total += push_pulls(&world, victim);
            world.kill(victim);
            world.spawn(node);
            world.join(node, 0);
            world.run(period as u32 * SECOND);
        }
        let running: u64 = world.running().map(|node| push_pulls(&world, node)).sum();
        let rate = (total + running - before) as f64 / 4.0 / count as f64;
        println!("one node replaced every {period} s: {rate:.2} push/pulls per node and minute");
    }
}

#[test]
#[ignore = "manual: prints measurements"]
fn idle() {
    let count = node_count();
    let mut world = cluster(1, count);
    for events in [0, 512] {
        for number in 0..events {
            let name = format!("deploy-{number}");
            let sent = world.with(0, |serf, now| serf.user_event(now, &name, &[7; 16], false));
            sent.unwrap();
            world.run(2 * STEP);
        }
        world.run(30 * SECOND);
        let before = world.bytes;
        world.run(900 * SECOND);
        let rate = (world.bytes - before) / 900 / count as u64;
        println!("idle after {events} events: {rate} bytes per node and second");
    }
}
