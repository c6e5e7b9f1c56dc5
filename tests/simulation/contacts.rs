//! Seeds and rejoining: the nodes of a cluster always find each other, and separate clusters never merge.

use std::collections::BTreeSet;
use std::time::Duration;

use serfling::cluster::Cluster;
use serfling::gossip::internals::{Claim, Key, Keyring, Label, Message, Ping, Versions};
use serfling::model::{MemberStatus, Operation, Tags};
use serfling::rpc;
use serfling::serf::SerfConfig;

use super::world::{Owner, World};
use super::{SECOND, is_evicted};

/// Time limit for convergence.
const SOON: Duration = Duration::from_secs(15);

/// Starts a node with the given seeds.
fn start(world: &mut World, node: usize, seeds: &[&str], change: impl FnOnce(&mut SerfConfig)) {
    let mut config = world.config(node);
    config.gossip.seeds = seeds.iter().map(|seed| (*seed).to_owned()).collect();
    change(&mut config);
    world.spawn_with(node, config, rpc::Config::default(), Owner::config());
}

fn addr(node: usize) -> String {
    World::addr(node).to_string()
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn passive_seed_is_rejoined_after_restart() {
    for (seed, leaves, moves) in [
        (1, false, false),
        (5, false, false),
        (6, false, true),
        (7, true, true),
        (2, true, false),
        (3, false, true),
        (4, true, true),
    ] {
        let mut world = World::new(seed);
        world.spawn(0);
        for node in 1..6 {
            start(&mut world, node, &["host-0"], |_| {});
        }
        // Gossip may miss a node that starts at the same time as others, until the next push/pull.
        world.run_until(90 * SECOND, World::converged);
        if leaves {
            world.with(0, |serf, now| serf.start(now, Operation::Leave));
            world.run(5 * SECOND);
        }
        world.kill(0);
        world.run(SECOND);
        if moves {
            world.readdress(0);
        }
        world.spawn(0);
        let took = world.run_until(SOON, World::converged);
        println!("the seed was a member {took:?} after its start");
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn cluster_started_partitioned_converges_after_healing() {
    let seeds = [addr(0), addr(2)];
    let seeds: Vec<&str> = seeds.iter().map(String::as_str).collect();
    for seed in 1..5 {
        let mut world = World::new(seed);
        (0..2).for_each(|node| world.network.put(node, 2));
        for node in 0..4 {
            start(&mut world, node, &seeds, |_| {});
        }
        world.run(40 * SECOND);
        assert_eq!((world.status(0, 2), world.status(2, 0)), (None, None));
        world.network.heal();
        let took = world.run_until(SOON, World::converged);
        println!("the halves were one cluster {took:?} after the network was whole");
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn partition_longer_than_every_timeout_heals() {
    let mut world = World::new(5);
    for node in 0..12 {
        start(&mut world, node, &[&addr(0), &addr(11)], |config| {
            (config.reconnect_timeout, config.tombstone_timeout) = (60 * SECOND, 60 * SECOND);
        });
    }
    world.run_until(SOON, World::converged);
    (0..6).for_each(|node| world.network.put(node, 2));
    world.run(300 * SECOND);
    assert_eq!((world.status(0, 11), world.status(11, 0)), (None, None));
    world.network.heal();
    // The backoff has reached its ceiling of 30 s on average.
    world.run_until(60 * SECOND, World::converged);
}

/// Asymmetric partitions must not make a node mistake part of its cluster for a different cluster.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn cluster_recovers_from_asymmetric_partition() {
    for seed in 1..4 {
        let mut world = World::new(seed);
        for node in 0..8 {
            start(&mut world, node, &[&addr(0), &addr(1)], |_| {});
        }
        world.run_until(SOON, World::converged);
        for other in 1..8 {
            // Drop the seed's outbound traffic and the last node's inbound traffic.
            world.network.block(0, other);
            world.network.block(other, 7);
        }
        world.run(180 * SECOND);
        world.network.heal();
        let took = world.run_until(SOON, World::converged);
        println!("all were one cluster {took:?} after the network was whole");
    }
}

/// The seed is either a name that resolves to several nodes or the address of a load balancer in front of them.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn seed_may_resolve_to_several_nodes() {
    let balancer = addr(99);
    for (seeds, balanced) in [("host-0-1-2-3", false), (&*balancer, true)] {
        let mut world = World::new(8);
        world.balancer = Some((World::addr(99), (0..4).collect())).filter(|_| balanced);
        // Start as two partitioned pairs.
        (0..2).for_each(|node| world.network.put(node, 2));
        for node in 0..4 {
            // A load balancer that has led to a member is retried only if a label or a key identifies the cluster.
            let label = Label::new(if balanced { "production" } else { "" }).unwrap();
            start(&mut world, node, &[seeds], |config| {
                config.gossip.envelope.label = label;
            });
        }
        world.run(60 * SECOND);
        assert_eq!((world.status(0, 2), world.status(2, 0)), (None, None));
        world.network.heal();
        // Attempts are up to 30 s apart by now, and the balancer may lead a node to itself or to its own half.
        let took = world.run_until(300 * SECOND, World::converged);
        println!("{seeds}: the nodes were one cluster {took:?} after the network was whole");
        let before = world.accepted;
        world.run(300 * SECOND);
        let streams = world.accepted - before;
        assert!(streams < 200, "{seeds}: {streams} streams in five minutes");
    }
}

/// An idle cluster sends almost nothing beyond memberlist's rate of probes and push/pulls.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn idle_cluster_sends_only_probes_and_push_pulls() {
    for (count, between_push_pulls) in [(5, 30), (50, 60)] {
        let mut world = World::new(9);
        for node in 0..count {
            start(&mut world, node, &[&addr(0), "host-1", "host-2"], |_| {});
        }
        world.run(120 * SECOND);
        assert!(world.converged());
        let (packets, streams) = (world.packets, world.accepted);
        world.run(300 * SECOND);
        let (packets, streams) = (world.packets - packets, world.accepted - streams);
        println!(
            "{count} nodes sent {packets} packets and opened {streams} streams in five minutes"
        );
        assert!(packets <= 2 * 300 * count as u64 * 101 / 100);
        assert!(streams <= (300 / between_push_pulls + 1) * count as u64);
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn hundred_nodes_started_together_converge() {
    for apart in [0, 30] {
        let mut world = World::new(6);
        for node in 0..100 {
            start(&mut world, node, &[&addr(0), &addr(1)], |_| {});
            world.run(Duration::from_millis(apart));
        }
        let took = world.run_until(10 * SECOND, World::converged);
        world.run(20 * SECOND);
        let sent = |node| world.serf(node).gossip().counters().packets_out;
        let packets = (0..100).map(sent).sum::<u64>() / 100;
        println!(
            "100 nodes, {apart} ms apart, were one cluster after {took:?}; {packets} packets each"
        );
        // Per node: up to 45 probes and acks, 100 greetings and acks, and rumors about 99 members.
        assert!(packets <= 300, "{packets} packets");
    }
}

/// A cluster of the nodes `0..4` and one of `4..8`, with snapshots.
fn two_clusters(seed: u64) -> World {
    two_clusters_with(seed, None)
}

/// Like `two_clusters`, with an optional encryption key that both clusters share.
fn two_clusters_with(seed: u64, key: Option<Key>) -> World {
    let mut world = World::new(seed);
    let keyring = key.map(|key| Keyring::new(key).to_json());
    for node in 0..8 {
        world.disks.entry(node).or_default().keyring = keyring.clone();
        world.spawn_from_disk(node);
    }
    for first in [0, 4] {
        (first + 1..first + 4).for_each(|node| _ = world.join(node, first));
    }
    world.run(60 * SECOND);
    world
}

/// Checks that no node knows members of both clusters.
fn assert_apart(world: &World) {
    for node in world.running().collect::<Vec<_>>() {
        let others = (0..8).filter(|other| world.status(node, *other).is_some());
        let clusters: BTreeSet<usize> = others.map(|other| other / 4).collect();
        assert_eq!(clusters.len(), 1, "n{node} is in both");
    }
}

/// A member's address is reassigned before its failure is detected, while broadcasts are still being sent to that address.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn gossip_to_reused_address_does_not_merge_clusters() {
    for seed in 1..9 {
        let mut world = two_clusters(seed);
        for (gone, stranger) in [(3, 7), (2, 6)] {
            world.kill(gone);
            world.kill(stranger);
            world.place(stranger, World::addr(gone));
            world.spawn_from_disk(stranger);
            // The member restarts at a new address, and a tag change causes more gossip.
            world.readdress(gone);
            world.spawn_from_disk(gone);
            world.with(0, |serf, now| {
                let mut tags = Tags::new();
                tags.insert("gone", &gone.to_string());
                serf.start(now, Operation::SetTags(tags))
            });
            world.run(60 * SECOND);
            assert_apart(&world);
        }
        assert_eq!(world.status(0, 2), Some(MemberStatus::Alive));
        assert_eq!(world.status(4, 6), Some(MemberStatus::Alive));
    }
}

/// A node that verifies such a stray broadcast gets its response from a member of its own cluster.
#[test]
fn two_reused_addresses_do_not_merge_clusters() {
    let mut world = two_clusters(1);
    for (gone, stranger) in [(2, 6), (3, 7)] {
        world.kill(gone);
        world.kill(stranger);
        world.place(stranger, World::addr(gone));
        world.spawn_from_disk(stranger);
    }
    world.run(SECOND);
    let news = Claim {
        incarnation: 9,
        node: "n3".into(),
        addr: Some(World::addr(3).ip()),
        port: World::addr(3).port(),
        versions: Some(Versions::CURRENT),
        ..Claim::default()
    };
    world.inject(6, World::addr(0), Message::Claim(news).to_bytes());
    world.run(10 * SECOND);
    assert_apart(&world);
}

/// The indirect ping was meant for the previous owner of the address.
#[test]
fn misdirected_indirect_ping_does_not_recruit_lone_node() {
    let mut world = two_clusters(1);
    (0..4).for_each(|node| world.kill(node));
    world.spawn(0);
    let ping = Ping {
        seq: 1,
        node: "n0".into(),
        target: Some(World::addr(0).ip()),
        port: World::addr(0).port(),
        ..Ping::default()
    };
    world.inject(4, World::addr(1), Message::IndirectPing(ping).to_bytes());
    world.run(10 * SECOND);
    assert_apart(&world);
}

#[test]
fn node_without_snapshot_rejoins_members_that_ping_it() {
    for (seed, millis) in [(1, 1), (2, 200), (3, 400)] {
        let mut world = World::new(seed);
        world.start_from_disks(3);
        let delay = Duration::from_millis(millis);
        world.network.delay = (delay, delay);
        // The members' next push/pull would also find the node.
        world.run(10 * SECOND);
        world.kill(0);
        world.spawn(0);
        let took = world.run_until(7 * SECOND, World::converged);
        println!("with a delay of {delay:?}, it was a member after {took:?}");
    }
}

/// A rejoining node is suspended at an arbitrary point. By the time it reads the responses, every address has been reassigned.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn stale_responses_after_suspension_do_not_merge_clusters() {
    let mut merged = Vec::new();
    for has_key in [false, true] {
        for millis in 0..16 {
            let key = has_key.then(|| Key::new(&[7; 16]).unwrap());
            let mut world = two_clusters_with(millis, key);
            world.kill(0);
            world.run(20 * SECOND);
            world.spawn_from_disk(0);
            world.run(Duration::from_millis(millis));
            world.pause(0);
            world.run(SECOND);
            for (gone, stranger) in [(1, 5), (2, 6), (3, 7)] {
                world.kill(gone);
                world.kill(stranger);
                world.place(stranger, World::addr(gone));
                world.spawn_from_disk(stranger);
            }
            world.run(4 * SECOND);
            world.resume(0);
            world.run(30 * SECOND);
            let knows = |node, other| world.status(node, other).is_some();
            if (4..8).any(|other| knows(0, other) || knows(other, 0)) {
                merged.push((has_key, millis));
            }
        }
    }
    assert_eq!(merged, []);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn node_suspended_during_rejoin_finds_its_cluster() {
    for millis in 0..16 {
        let mut world = World::new(millis);
        world.start_from_disks(4);
        world.kill(0);
        world.run(20 * SECOND);
        world.spawn_from_disk(0);
        world.run(Duration::from_millis(millis));
        world.pause(0);
        world.run(5 * SECOND);
        world.resume(0);
        world.run_until(3 * SECOND, World::converged);
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn clusters_that_swap_addresses_stay_separate() {
    for seed in 1..4 {
        let mut world = two_clusters(seed);
        // A node of the second cluster gets the address of a failed one of the first.
        world.kill(3);
        world.run(20 * SECOND);
        world.kill(7);
        world.place(7, World::addr(3));
        world.spawn_from_disk(7);
        world.run(120 * SECOND);
        assert_apart(&world);
        assert_eq!(world.status(4, 7), Some(MemberStatus::Alive));
        // Restart all nodes, with two more addresses swapped.
        (0..8)
            .filter(|node| *node != 3)
            .for_each(|node| world.kill(node));
        world.place(2, World::addr(6));
        world.place(6, World::addr(2));
        (0..8)
            .filter(|node| *node != 3)
            .for_each(|node| world.spawn_from_disk(node));
        world.run(120 * SECOND);
        assert_apart(&world);
        for (one, other) in [(0, 1), (0, 2), (4, 5), (4, 6), (4, 7)] {
            assert_eq!(
                world.status(one, other),
                Some(MemberStatus::Alive),
                "{one}, {other}"
            );
        }
    }
}

#[test]
fn cluster_with_permuted_addresses_converges() {
    let mut world = World::new(7);
    world.start_from_disks(8);
    (0..8).for_each(|node| world.kill(node));
    (0..8).for_each(|node| world.place(node, World::addr((node + 3) % 8)));
    (0..8).for_each(|node| world.spawn_from_disk(node));
    let took = world.run_until(2 * SOON, World::converged);
    println!("8 nodes that had changed places were one cluster after {took:?}");
}

/// Advances the time and stops evicted nodes. Returns the nodes that are still running.
fn run_and_stop_evicted(world: &mut World, time: Duration) -> Vec<usize> {
    let end = world.now + time;
    while world.now < end {
        world.run(SECOND / 10);
        for node in world.running().collect::<Vec<_>>() {
            if is_evicted(world, node) {
                world.kill(node);
            }
        }
    }
    world.running().collect()
}

#[test]
fn name_conflict_keeps_the_first_node() {
    let seeds = [addr(0), addr(1), addr(2)];
    let seeds: Vec<&str> = seeds.iter().map(String::as_str).collect();
    for (seed, apart) in [(1, 0), (2, 0), (3, 5), (4, 60)] {
        for order in [[0, 1, 2], [2, 1, 0]] {
            let mut world = World::new(seed);
            for node in order {
                start(&mut world, node, &seeds, |config| {
                    config.name = "n9".to_owned();
                });
                run_and_stop_evicted(&mut world, apart * SECOND);
            }
            let stay = run_and_stop_evicted(&mut world, 60 * SECOND);
            assert_eq!(stay.len(), 1, "{stay:?} stay of {order:?}, {apart} s apart");
            assert!(apart == 0 || stay == order[..1], "{stay:?} had the name");
        }
    }
}
