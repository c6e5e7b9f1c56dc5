//! Whole clusters in one process, with a simulated network and clock.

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

/// `tests/scripts/mutations/run` inserts these bugs one after the other, which takes long. This test only checks that the
/// patches still apply.
#[test]
fn every_bug_that_is_put_in_on_purpose_still_applies() {
    let root = env!("CARGO_MANIFEST_DIR");
    let folder = std::fs::read_dir(format!("{root}/tests/scripts/mutations")).unwrap();
    let patches: Vec<_> = folder
        .map(|entry| entry.unwrap().path())
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "patch")
        })
        .collect();
    assert!(!patches.is_empty());
    let fits = |patch: &&std::path::PathBuf| {
        let mut command = std::process::Command::new("patch");
        command.args(["--dry-run", "--silent", "--force", "-p1", "-d", root, "-i"]);
        command.arg(patch).output().unwrap().status.success()
    };
    let broken: Vec<_> = patches.iter().filter(|patch| !fits(patch)).collect();
    assert!(broken.is_empty(), "make these anew: {broken:?}");
}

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

/// Whether a node was told to go, as another one has its name.
fn is_evicted(world: &World, node: usize) -> bool {
    let mut told = world.get(node).unwrap().told.iter();
    told.any(|told| matches!(told, NodeEvent::Output(Output::Evicted { .. })))
}

/// Whether a node has reported any failure since its first `after` reports.
fn blamed(world: &mut World, node: usize, after: usize) -> bool {
    world.node(node).told[after..].iter().any(|told| {
        matches!(told, NodeEvent::Event(Event::Member(event)) if event.kind == MemberEventKind::Failed)
    })
}

#[test]
fn a_hundred_nodes_join_hear_and_detect() {
    let mut world = cluster(1, 100);
    // An event reaches every node once.
    world.with(7, |serf, now| {
        serf.user_event(now, "deploy", b"1.2.3", false).unwrap();
    });
    world.run(5 * SECOND);
    assert_eq!(heard(&mut world, "deploy"), vec![1; 100]);
    // Killed nodes are detected within the limits of suspicion in a cluster of a hundred, plus a full round of probes.
    for node in [13, 42, 77] {
        world.kill(node);
    }
    for node in [13, 42, 77] {
        world.run_until(70 * SECOND, |world| {
            world.all_believe(node, MemberStatus::Failed)
        });
    }
    assert!(world.converged());
    // One node returns.
    world.spawn(42);
    world.join(42, 3);
    world.run_until(30 * SECOND, World::converged);
}

#[test]
fn one_seed_is_one_run() {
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
fn nobody_fails_though_a_twentieth_of_all_is_lost() {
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
fn a_force_left_and_pruned_node_stays_away() {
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
    // Push/pulls do not bring it back.
    world.run(300 * SECOND);
    for node in 0..9 {
        assert_eq!(world.status(node, 9), None);
    }
}

/// Operators remove a machine first, and switch it off afterwards.
#[test]
fn a_running_node_that_is_pruned_never_fails() {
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
fn a_node_paused_for_long_blames_nobody_and_is_told_what_it_has_missed() {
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
    // Sooner than by the next push/pull.
    world.run(5 * SECOND);
    assert_eq!(heard(&mut world, "deploy"), [1; 10]);
}

/// The network may be split for one minute or ten, in halves or with a small part.
#[test]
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

/// A node sends its own news at once, even if it has just gossiped.
#[test]
fn a_busy_cluster_is_as_quick_as_a_quiet_one() {
    // In the largest cluster most nodes have not probed each other yet.
    for (count, rates, median, most) in [
        (2, &[1, 3, 10, 50][..], 5.0, 25.0),
        (5, &[1, 3, 10, 50], 5.0, 25.0),
        (20, &[1, 3, 10, 50], 5.0, 25.0),
        (100, &[1], 30.0, 100.0),
    ] {
        let mut world = cluster(11, count);
        // Until every node has probed every other.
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

/// Each packet of an event may be lost. Once later events have come, it is missed, and looked for sooner than states are usually
/// compared.
#[test]
fn what_gossip_loses_of_many_events_comes_within_seconds() {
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
