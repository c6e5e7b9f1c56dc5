//! Reconnecting: seeds never merge clusters, unreachable targets cost little, and partitions heal.

use std::ops::Range;
use std::time::Duration;

use serfling::cluster::Cluster;
use serfling::gossip::Timing;
use serfling::gossip::internals::{Key, Keyring, Label};
use serfling::model::{Event, MemberEventKind, MemberStatus, Operation};
use serfling::node::NodeEvent;
use serfling::rpc;
use serfling::serf::{Coalescer, SerfConfig};

use super::SECOND;
use super::world::{Owner, World};

const MINUTE: Duration = Duration::from_secs(60);

/// Starts nodes with a common seed list.
fn start(world: &mut World, nodes: Range<usize>, seeds: &[&str], change: impl Fn(&mut SerfConfig)) {
    for node in nodes {
        let mut config = world.config(node);
        config.gossip.seeds = seeds.iter().map(|seed| (*seed).to_owned()).collect();
        change(&mut config);
        world.spawn_with(node, config, rpc::Config::default(), Owner::config());
    }
}

fn leave(world: &mut World, node: usize) {
    world.with(node, |serf, now| serf.start(now, Operation::Leave));
    world.run(5 * SECOND);
    world.kill(node);
}

/// Asserts that the running nodes in `0..4` and those in `4..8` have never heard of each other.
fn assert_separate(world: &World) {
    for node in world.running() {
        for other in (0..8).filter(|other| other / 4 != node / 4) {
            assert_eq!(world.status(node, other), None, "n{node} lists n{other}");
        }
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn reassigned_seed_address_does_not_merge_clusters() {
    let seed_addr = World::addr(0).to_string();
    for (rng_seed, graceful) in [(1, true), (2, false), (3, true), (4, false)] {
        let mut world = World::new(rng_seed);
        start(&mut world, 0..4, &[&seed_addr], |config| {
            (config.reconnect_timeout, config.tombstone_timeout) = (MINUTE, MINUTE);
        });
        start(&mut world, 4..7, &["host-4"], |_| {});
        world.run(30 * SECOND);
        if graceful {
            leave(&mut world, 0);
        } else {
            world.kill(0);
        }
        world.run(MINUTE);
        world.place(7, World::addr(0));
        start(&mut world, 7..8, &["host-4"], |_| {});
        world.run(10 * MINUTE);
        assert_separate(&world);
        assert_eq!(world.status(4, 7), Some(MemberStatus::Alive));
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn seed_name_switched_to_another_cluster_does_not_merge_them() {
    for shared_key in [false, true] {
        let mut world = World::new(1);
        world.network.encrypted = shared_key;
        let keyring = shared_key.then(|| Keyring::new(Key::new(&[7; 16]).unwrap()));
        let configure = |config: &mut SerfConfig| config.gossip.envelope.keyring = keyring.clone();
        world.hosts.insert("seed.example", 0);
        start(&mut world, 0..4, &["seed.example"], configure);
        world.run(30 * SECOND);
        world.hosts.insert("seed.example", 4);
        start(&mut world, 4..8, &["seed.example"], configure);
        world.run(10 * MINUTE);
        assert_separate(&world);
        if !shared_key {
            // The old cluster is being shut down.
            leave(&mut world, 0);
            world.run(10 * MINUTE);
            assert_separate(&world);
        }
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn seed_that_joined_this_node_first_counts_as_reached() {
    let seeds = [0, 3].map(|node| World::addr(node).to_string());
    let mut world = World::new(1);
    start(&mut world, 0..3, &[&seeds[0], &seeds[1]], |_| {});
    start(&mut world, 4..7, &["host-4"], |_| {});
    world.run(5 * MINUTE);
    start(&mut world, 3..4, &[&seeds[0]], |_| {});
    world.run(3 * SECOND);
    leave(&mut world, 3);
    world.run(MINUTE);
    world.place(7, World::addr(3));
    start(&mut world, 7..8, &["host-4"], |_| {});
    world.run(10 * MINUTE);
    assert_separate(&world);
}

#[test]
fn replacement_seed_is_joined_by_a_lone_node_or_a_labeled_cluster() {
    for (nodes, label) in [(2, ""), (4, "production")] {
        let mut world = World::new(1);
        world.hosts.insert("seed.example", 0);
        let configure =
            |config: &mut SerfConfig| config.gossip.envelope.label = Label::new(label).unwrap();
        start(&mut world, 0..nodes, &["seed.example"], configure);
        world.run_until(MINUTE, World::converged);
        world.run(5 * SECOND);
        leave(&mut world, 0);
        world.hosts.insert("seed.example", 9);
        start(&mut world, 9..10, &[], configure);
        world.run_until(15 * SECOND, World::converged);
    }
}

/// Lets the backoff reach its ceiling, then returns how fast `counter` grows per 30 seconds.
fn long_run_rate(world: &mut World, counter: impl Fn(&World) -> u64) -> f64 {
    world.run(10 * MINUTE);
    let before = counter(world);
    world.run(50 * MINUTE);
    (counter(world) - before) as f64 / 100.0
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn nonexistent_seed_names_cost_one_lookup_per_interval() {
    let mut world = World::new(1);
    let seeds = ["host-0", "a", "b", "c", "d", "e", "f", "g"];
    start(&mut world, 0..3, &seeds, |_| {});
    let rate = long_run_rate(&mut world, |world| world.lookups);
    assert!((6.0..9.0).contains(&rate), "{rate} lookups per 30 s");
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn departed_members_cost_about_one_ping_per_interval() {
    for (survivors, limit) in [(1, 7.0), (3, 21.0), (20, 30.0)] {
        let mut world = super::cluster(1, survivors + 20);
        (survivors..survivors + 20).for_each(|node| world.kill(node));
        let rate = long_run_rate(&mut world, |world| world.unanswerable);
        assert!(
            (3.0..limit).contains(&rate),
            "{survivors} nodes: {rate} attempts per 30 s"
        );
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn dead_seed_costs_one_attempt_per_interval_of_the_profile() {
    let seeds = [0, 99].map(|node| World::addr(node).to_string());
    for (timing, expected) in [(Timing::LAN, 0.9..1.3), (Timing::WAN, 0.45..0.65)] {
        let mut world = World::new(1);
        start(&mut world, 0..5, &[&seeds[0], &seeds[1]], |config| {
            config.gossip.timing = timing.clone();
        });
        let rate = long_run_rate(&mut world, |world| world.unanswerable);
        assert!(expected.contains(&rate), "{rate} attempts per 30 s");
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn partition_heals_in_a_fraction_of_its_duration() {
    for (nodes, isolated) in [(2, 1), (3, 1), (6, 3), (16, 1), (16, 8)] {
        for (duration, limit) in [(20, 8), (60, 15), (600, 40)] {
            let mut slowest = Duration::ZERO;
            for rng_seed in 0..3 {
                let mut world = super::cluster(rng_seed, nodes);
                (0..isolated).for_each(|node| world.network.put(node, 2));
                world.run(duration * SECOND);
                world.network.heal();
                slowest = slowest.max(world.run_until(5 * MINUTE, World::converged));
            }
            println!("{isolated} of {nodes} nodes cut off for {duration} s: healed in {slowest:?}");
            assert!(slowest <= limit * SECOND);
        }
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn restarted_node_reconnects_immediately_after_a_long_absence() {
    let mut world = World::new(1);
    world.start_from_disks(5);
    world.kill(4);
    world.run(30 * MINUTE);
    world.spawn_from_disk(4);
    world.run_until(2 * SECOND, World::converged);
}

#[test]
fn snapshot_members_past_reconnect_timeout_stay_forgotten_after_a_restart() {
    let mut world = World::new(1);
    world.start_from_disks(3);
    (0..3).for_each(|node| world.kill(node));
    for expect_attempts in [true, false] {
        let mut config = world.config(0);
        world.disks[&0].configure(world.now, &mut config);
        config.reconnect_timeout = MINUTE;
        let before = world.unanswerable;
        world.spawn_with(0, config, rpc::Config::default(), Owner::config());
        world.run(2 * MINUTE);
        assert_eq!(world.unanswerable > before, expect_attempts);
        world.kill(0);
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn address_change_is_reported_as_a_departure_and_a_join() {
    use MemberEventKind::{Failed, Join, Leave};
    for (graceful, departure) in [(false, Failed), (true, Leave)] {
        let mut world = World::new(1);
        let coalesce = |config: &mut SerfConfig| config.coalescer = Some(Coalescer::default());
        start(&mut world, 0..4, &["host-0"], coalesce);
        world.run(MINUTE);
        world.node(0).told.clear();
        if graceful {
            world.with(3, |serf, now| serf.start(now, Operation::Leave));
            world.run_until(MINUTE, |world| {
                world.status(0, 3) == Some(MemberStatus::Left)
            });
        }
        world.kill(3);
        world.readdress(3);
        start(&mut world, 3..4, &[], coalesce);
        world.join(3, 0);
        world.run_until(5 * SECOND, World::converged);
        world.run(MINUTE);
        let mut reported = Vec::new();
        for told in &world.node(0).told {
            if let NodeEvent::Event(Event::Member(event)) = told {
                let members = event.members.iter();
                reported.extend(members.map(|member| (event.kind, member.socket_addr())));
            }
        }
        assert_eq!(
            reported,
            [(departure, World::addr(3)), (Join, world.address(3))]
        );
    }
}
