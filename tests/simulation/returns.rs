//! Node restarts: with only a snapshot, at a new address, or many at the same time. No event may be delivered twice.

use std::time::Duration;

use serfling::cluster::Cluster;
use serfling::gossip::internals::Message;
use serfling::model::{MemberStatus, Operation, QueryRequest, StatValue};
use serfling::serf::internals::{QueryMessage, UserEventMessage};

use super::world::World;
use super::{SECOND, heard, is_evicted};

const COUNT: usize = 12;

/// An idle cluster whose nodes have snapshots.
fn cluster(seed: u64) -> World {
    let mut world = World::new(seed);
    world.start_from_disks(COUNT);
    world
}

/// A node's event and query clocks.
fn clocks(world: &World, node: usize) -> [u64; 2] {
    let mut clocks = [0; 2];
    world.serf(node).visit_stats(&mut |name, value| {
        let which = ["event_time", "query_time"].iter().position(|n| *n == name);
        if let (Some(which), StatValue::Count(time)) = (which, value) {
            clocks[which] = time;
        }
    });
    clocks
}

/// Each node first joins one peer, then reconnects to the remaining members in its snapshot. Some nodes start before their peers
/// are up. Clock values learned from peers survive the restart.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn full_restart_converges_in_ten_seconds_with_monotonic_clocks() {
    for seed in 20..24 {
        let mut world = World::new(seed);
        let count = 40;
        world.start_from_disks(count);
        for node in [3, 7] {
            world.with(node, |serf, now| {
                serf.user_event(now, "deploy", b"", false).unwrap();
                serf.query(now, QueryRequest::default()).unwrap();
            });
            // Wait until the last event is in every snapshot and some nodes have exchanged clocks.
            world.run(20 * SECOND);
        }
        // A node that has seen no recent events still learns the clocks.
        world.spawn_from_disk(count);
        world.join(count, 0);
        world.run(2 * SECOND);
        let before: Vec<_> = (0..=count).map(|node| clocks(&world, node)).collect();
        for node in 0..=count {
            world.with(node, |serf, now| serf.flush_snapshot(now));
            world.kill(node);
        }
        world.run(2 * SECOND);
        for (node, before) in before.into_iter().enumerate() {
            world.spawn_from_disk(node);
            let after = clocks(&world, node);
            assert!(after >= before, "n{node}: {before:?}, then {after:?}");
            world.run(Duration::from_millis(50));
        }
        let took = world.run_until(10 * SECOND, World::converged);
        println!("{count} nodes were back {took:?} after the last had started");
    }
}

/// Each half first re-forms from its snapshots, and keeps trying to reconnect to the other half.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn partitioned_halves_reconnect_after_full_outage() {
    let mut world = cluster(8);
    let half = COUNT / 2;
    (0..half).for_each(|node| world.network.put(node, 2));
    world.run_until(90 * SECOND, |world| {
        let failed = |one, other| world.status(one, other) == Some(MemberStatus::Failed);
        (0..half).all(|one| (half..COUNT).all(|other| failed(one, other) && failed(other, one)))
    });
    world.run(SECOND);
    (0..COUNT).for_each(|node| world.kill(node));
    world.network.heal();
    (0..COUNT).for_each(|node| world.spawn_from_disk(node));
    world.run_until(180 * SECOND, World::converged);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn left_node_rejoins_at_new_address() {
    let mut world = cluster(4);
    for with_snapshot in [true, false] {
        world.with(4, |serf, now| serf.start(now, Operation::Leave));
        world.run_until(90 * SECOND, |world| {
            world.all_believe(4, MemberStatus::Left)
        });
        world.run(10 * SECOND);
        world.kill(4);
        world.readdress(4);
        if !with_snapshot {
            world.disks.remove(&4);
        }
        world.spawn_from_disk(4);
        // The node left gracefully, so it does not rejoin until an operator tells it to.
        world.run(30 * SECOND);
        assert_eq!(world.status(0, 4), Some(MemberStatus::Left));
        world.join(4, 2);
        world.run_until(60 * SECOND, World::converged);
    }
}

/// Its peers still have the old address. They ping both addresses and keep the one that responds.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn a_node_that_moves_is_believed_within_three_seconds() {
    for seed in 5..8 {
        let mut world = World::new(seed);
        let count = 30;
        world.start_from_disks(count);
        world.kill(4);
        world.readdress(4);
        world.spawn_from_disk(4);
        let took = world.run_until(3 * SECOND, World::converged);
        println!("all knew {took:?} after its start where it is");
        world.run(30 * SECOND);
        assert!(!is_evicted(&world, 4));
    }
}

/// The only peer still has the old address, and constitutes the majority.
#[test]
fn address_change_in_two_node_cluster_keeps_the_name() {
    for (seed, with_snapshot) in [(8, true), (9, false)] {
        let mut world = World::new(seed);
        world.start_from_disks(2);
        world.kill(1);
        world.readdress(1);
        if with_snapshot {
            world.spawn_from_disk(1);
        } else {
            world.spawn(1);
            world.join(1, 0);
        }
        world.run(30 * SECOND);
        assert!(!is_evicted(&world, 1));
        assert!(world.converged(), "{:?}", world.disagreement());
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn event_is_not_redelivered_after_restart() {
    let mut world = cluster(6);
    let tell = |world: &mut World, node, name| {
        world.with(node, |serf, now| {
            serf.user_event(now, name, b"", false).unwrap()
        });
    };
    tell(&mut world, 2, "early");
    world.run(3 * SECOND);
    assert_eq!(heard(&mut world, "early"), vec![1; COUNT]);
    // Peers offer the event to the restarted nodes, which include its sender.
    for node in [2, 5, 8] {
        world.kill(node);
        world.run(SECOND);
        world.spawn_from_disk(node);
    }
    world.run_until(60 * SECOND, World::converged);
    world.run(60 * SECOND);
    let mut expected = vec![1; COUNT];
    [2, 5, 8].into_iter().for_each(|node| expected[node] = 0);
    assert_eq!(heard(&mut world, "early"), expected);
    // Events after the restart are reported.
    tell(&mut world, 5, "late");
    world.run(3 * SECOND);
    assert_eq!(heard(&mut world, "late"), vec![1; COUNT]);
}

/// Only events that the crash kept out of the snapshot may be redelivered, which means the last half second.
#[test]
fn event_missing_from_snapshot_is_redelivered() {
    let mut world = cluster(7);
    world.with(2, |serf, now| {
        serf.user_event(now, "news", b"", false).unwrap()
    });
    world.run_until(3 * SECOND, |world| {
        let told = &world.get(5).unwrap().told;
        told.iter().any(|told| format!("{told:?}").contains("news"))
    });
    world.run(Duration::from_millis(100));
    world.kill(5);
    world.run(SECOND);
    world.spawn_from_disk(5);
    world.run_until(60 * SECOND, |world| {
        let told = &world.get(5).unwrap().told;
        told.iter().any(|told| format!("{told:?}").contains("news"))
    });
}

/// An encoded event and query with the given Lamport time.
fn recorded(name: &str, ltime: u64) -> [Vec<u8>; 2] {
    let [mut event, mut query] = [Vec::new(), Vec::new()];
    UserEventMessage {
        ltime,
        name: name.into(),
        ..UserEventMessage::default()
    }
    .encode(&mut event);
    QueryMessage {
        addr: World::addr(0).ip(),
        filters: Vec::new(),
        flags: 0,
        id: 1,
        ltime,
        name: name.into(),
        payload: b"",
        port: World::addr(0).port(),
        relay_factor: 0,
        source_node: "n0".into(),
        timeout: 1_000_000_000,
        extensions: Default::default(),
    }
    .encode(&mut query);
    [event, query]
}

/// Its peers still hold old events, and an attacker replays captured messages.
#[test]
fn node_without_snapshot_ignores_old_events_and_queries() {
    let mut world = super::cluster(9, 5);
    let tell = |world: &mut World, name: &str| {
        world.with(0, |serf, now| {
            serf.user_event(now, name, b"", false).unwrap();
            let mut query = QueryRequest::default();
            query.name = name.to_owned();
            serf.query(now, query).unwrap();
        });
        world.run(3 * SECOND);
    };
    let times = |world: &World, node: usize, name: &str| {
        let told = &world.get(node).unwrap().told;
        told.iter()
            .filter(|told| format!("{told:?}").contains(name))
            .count()
    };
    (0..3).for_each(|_| tell(&mut world, "early"));
    assert_eq!(times(&world, 2, "early"), 6);
    world.kill(2);
    world.spawn(2);
    for _ in 0..2 {
        for message in recorded("early", 2) {
            let message = Message::User(&message).to_bytes();
            world.inject(2, World::addr(0), message);
        }
        // The node holds the messages until it has met a member, but for no more than two seconds.
        world.run(SECOND);
        world.join(2, 1);
        world.run_until(30 * SECOND, World::converged);
        world.run(40 * SECOND);
        assert_eq!(times(&world, 2, "early"), 0);
    }
    tell(&mut world, "late");
    assert_eq!(times(&world, 2, "late"), 2);
}
