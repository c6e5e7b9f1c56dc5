//! Deterministic simulation of whole clusters in one process, with a simulated network and clock.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod agenda;
mod backpressure;
mod bursts;
mod busy;
mod contacts;
mod delivery;
mod disk;
mod figures;
mod history;
mod keyrings;
mod membership;
mod merges;
mod network;
mod outcomes;
mod outsiders;
mod profiles;
mod reach;
mod reconnect;
mod returns;
mod star;
mod why;
mod world;

use std::time::Duration;

use serfling::cluster::{Cluster, Output};
use serfling::model::{Event, MemberEventKind, MemberStatus, Operation};
use serfling::node::NodeEvent;

use self::world::World;

const SECOND: Duration = Duration::from_secs(1);

/// An idle cluster whose nodes joined the first one.
fn cluster(seed: u64, count: usize) -> World {
    let mut world = World::new(seed);
    world.spawn(0);
    for node in 1..count {
        world.spawn(node);
        world.join(node, 0);
        world.run(Duration::from_millis(20));
    }
    // A push/pull informs nodes that gossip has missed.
    world.run_until(90 * SECOND, World::converged);
    world
}

/// Number of times that each running node has reported a user event.
fn heard(world: &mut World, name: &str) -> Vec<usize> {
    let nodes: Vec<_> = world.running().collect();
    let is_it = |told: &&NodeEvent| matches!(told, NodeEvent::Event(Event::User(event)) if event.name == name);
    nodes
        .into_iter()
        .map(|node| world.node(node).told.iter().filter(is_it).count())
        .collect()
}

/// How often a node has reported that a member failed.
fn failures(world: &mut World, node: usize, of: usize) -> usize {
    let name = format!("n{of}");
    let is_it = |told: &&NodeEvent| matches!(told, NodeEvent::Event(Event::Member(event)) if event.kind == MemberEventKind::Failed && event.members.iter().any(|member| *member.name == *name));
    world.node(node).told.iter().filter(is_it).count()
}

/// Whether a node was evicted after losing a name conflict.
fn is_evicted(world: &World, node: usize) -> bool {
    let mut told = world.get(node).unwrap().told.iter();
    told.any(|told| matches!(told, NodeEvent::Output(Output::Evicted { .. })))
}

/// Whether a node has reported any member failure, ignoring its first `after` events.
fn blamed(world: &mut World, node: usize, after: usize) -> bool {
    world.node(node).told[after..].iter().any(|told| {
        matches!(told, NodeEvent::Event(Event::Member(event)) if event.kind == MemberEventKind::Failed)
    })
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn hundred_nodes_join_deliver_events_and_detect_failures() {
    let mut world = cluster(1, 100);
    // An event reaches every node once.
    world.with(7, |serf, now| {
        serf.user_event(now, "deploy", b"1.2.3", false).unwrap();
    });
    world.run(5 * SECOND);
    assert_eq!(heard(&mut world, "deploy"), vec![1; 100]);
    // Crashes are detected within the suspicion timeout for 100 nodes, plus one full probe round.
    for node in [13, 42, 77] {
        world.kill(node);
    }
    for node in [13, 42, 77] {
        world.run_until(70 * SECOND, |world| {
            world.all_believe(node, MemberStatus::Failed)
        });
    }
    assert!(world.converged());
    // One node restarts and rejoins.
    world.spawn(42);
    world.join(42, 3);
    world.run_until(30 * SECOND, World::converged);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn simulation_is_deterministic_per_seed() {
    let run = |seed| {
        let mut world = cluster(seed, 20);
        world.kill(3);
        world.run(20 * SECOND);
        (world.packets, world.bytes)
    };
    assert_eq!(run(5), run(5));
    assert_ne!(run(5), run(6));
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn no_false_failures_at_5_percent_loss() {
    let mut world = cluster(2, 30);
    world.network.loss = 0.05;
    world.run(120 * SECOND);
    assert!(world.converged());
    for node in 0..30 {
        assert!(
            !blamed(&mut world, node, 0),
            "n{node} took somebody for failed"
        );
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn pruned_node_is_not_resurrected() {
    let mut world = cluster(8, 10);
    world.kill(9);
    world.run_until(60 * SECOND, |world| {
        world.all_believe(9, MemberStatus::Failed)
    });
    world.with(0, |serf, now| {
        let (node, prune) = ("n9".into(), true);
        serf.start(now, Operation::ForceLeave { node, prune });
    });
    world.run(10 * SECOND);
    for node in 0..9 {
        assert_eq!(world.status(node, 9), None);
    }
    // Push/pull does not resurrect the node.
    world.run(300 * SECOND);
    for node in 0..9 {
        assert_eq!(world.status(node, 9), None);
    }
}

/// Operators may prune a node first and shut it down afterwards.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn pruned_running_node_is_never_reported_failed() {
    let mut world = cluster(8, 10);
    // A join intent that is still in flight would be concurrent with the prune, and win.
    world.run(5 * SECOND);
    let before = world.node(3).told.len();
    world.with(0, |serf, now| {
        let (node, prune) = ("n9".into(), true);
        serf.start(now, Operation::ForceLeave { node, prune });
    });
    let is_away = |world: &World| (0..9).all(|node| world.status(node, 9).is_none());
    world.run_until(3 * SECOND, is_away);
    world.run(120 * SECOND);
    assert!(is_away(&world));
    world.kill(9);
    world.run(60 * SECOND);
    assert!(is_away(&world));
    assert!(!blamed(&mut world, 3, before));
}

#[test]
fn resumed_node_reports_no_failures_and_catches_up() {
    let mut world = cluster(5, 10);
    world.pause(5);
    world.run_until(60 * SECOND, |world| {
        (0..10)
            .filter(|node| *node != 5)
            .all(|node| world.status(node, 5) == Some(MemberStatus::Failed))
    });
    world.with(0, |serf, now| {
        serf.user_event(now, "deploy", b"", false).unwrap();
    });
    world.run(10 * SECOND);
    let before = world.node(5).told.len();
    world.resume(5);
    world.run_until(120 * SECOND, World::converged);
    assert!(!blamed(&mut world, 5, before));
    // The event arrives before the next periodic push/pull.
    world.run(5 * SECOND);
    assert_eq!(heard(&mut world, "deploy"), [1; 10]);
}

/// Covers partitions of one to ten minutes, with both even and uneven splits.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn healed_partition_converges_within_the_reconnect_interval() {
    for (seed, count, apart, minutes) in [(6, 40, 20, 1), (7, 20, 3, 10), (8, 12, 6, 2)] {
        let mut world = cluster(seed, count);
        (0..apart).for_each(|node| world.network.put(node, 2));
        world.run(minutes * 60 * SECOND);
        assert_eq!(world.status(0, count - 1), Some(MemberStatus::Failed));
        assert_eq!(world.status(count - 1, 0), Some(MemberStatus::Failed));
        world.network.heal();
        let took = world.run_until(30 * SECOND, World::converged);
        println!("{count} nodes converged {took:?} after the partition healed");
    }
}

/// A node sends its own events immediately, even if it has just gossiped.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn event_latency_stays_low_under_load() {
    // In the largest cluster most nodes have not probed each other yet.
    for (count, rates, median, most) in [
        (2, &[1, 3, 10, 50][..], 5.0, 25.0),
        (5, &[1, 3, 10, 50], 5.0, 25.0),
        (20, &[1, 3, 10, 50], 5.0, 25.0),
        (100, &[1], 30.0, 100.0),
    ] {
        let mut world = cluster(11, count);
        // Wait until every node has probed every other node.
        world.run(40 * SECOND);
        for rate in rates {
            let rate = f64::from(*rate);
            let busy = busy::measure(&mut world, 0, rate, 100);
            let reference = busy::by_ticks(count, rate, 100);
            let figures = format!(
                "{count} nodes, {rate} events a second: last after {:.1} ms, 90 % {:.1} ms, worst {:.1} ms, {:.0} packets a second; by \
                 ticks {:.1} ms, 90 % {:.1} ms, {:.0} packets",
                busy.share(0.5),
                busy.share(0.9),
                busy.share(1.0),
                busy.packets,
                reference.share(0.5),
                reference.share(0.9),
                reference.packets
            );
            println!("{figures}");
            assert_eq!(busy.missing, 0, "{figures}");
            assert!(
                busy.share(0.5) <= median && busy.share(0.9) <= most,
                "{figures}"
            );
        }
    }
}

/// All packets that carry an event may be lost. Later events reveal the gap, which is repaired before the next periodic
/// push/pull.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn lost_events_are_repaired_within_seconds() {
    for (seed, count) in [(51, 2), (53, 3), (54, 10)] {
        let mut world = cluster(seed, count);
        world.network.loss = 0.1;
        for _ in 0..1000 {
            world.with(0, |serf, now| {
                serf.user_event(now, "reading", &[0; 64], false).unwrap();
            });
            world.run(Duration::from_millis(10));
        }
        world.run(5 * SECOND);
        assert_eq!(heard(&mut world, "reading"), vec![1000; count]);
    }
}
