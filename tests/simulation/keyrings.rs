//! Key rotation while nodes are running, partitioned or restarting.

use serfling::cluster::{Cluster, Output};
use serfling::gossip::internals::{Key, Keyring};
use serfling::model::{ClusterError, KeyOperation, KeyReport, MemberStatus, Operation, Outcome};
use serfling::node::NodeEvent;

use super::world::World;
use super::{SECOND, blamed};

const COUNT: usize = 8;

fn key(number: u8) -> Key {
    Key::new(&[number; 32]).unwrap()
}

fn ring(keys: &[u8]) -> Keyring {
    let mut ring = Keyring::new(key(keys[0]));
    keys[1..]
        .iter()
        .for_each(|number| ring.install(key(*number)).expect("there is room"));
    ring
}

/// Writes a node's keyring file.
fn give(world: &mut World, node: usize, keys: &[u8]) {
    world.disks.entry(node).or_default().keyring = Some(ring(keys).to_json());
}

/// An idle cluster that uses the first key.
fn cluster(seed: u64) -> World {
    let mut world = World::new(seed);
    world.network.encrypted = true;
    (0..COUNT).for_each(|node| give(&mut world, node, &[1]));
    world.start_from_disks(COUNT);
    world
}

/// Starts a cluster-wide key operation and waits for its result.
fn work(
    world: &mut World,
    node: usize,
    operation: KeyOperation,
) -> (KeyReport, Option<ClusterError>) {
    let operation_id = world.with(node, |serf, now| serf.start(now, Operation::Key(operation)));
    let done = |told: &NodeEvent| match told {
        NodeEvent::Output(Output::Completed {
            operation_id: done,
            outcome: Outcome::Keys { report, error },
        }) if *done == operation_id => Some((report.clone(), error.clone())),
        _ => None,
    };
    world.run_until(60 * SECOND, |world| {
        let told = &world.get(node).unwrap().told;
        told.iter().any(|told| done(told).is_some())
    });
    world.node(node).told.iter().find_map(done).unwrap()
}

fn install(number: u8) -> KeyOperation {
    KeyOperation::Install(key(number).to_base64())
}

fn make_primary(number: u8) -> KeyOperation {
    KeyOperation::Use(key(number).to_base64())
}

fn remove(number: u8) -> KeyOperation {
    KeyOperation::Remove(key(number).to_base64())
}

/// Retries an operation until all nodes have applied it, because gossip occasionally misses a node at this cluster size.
fn retry_key_operation(world: &mut World, node: usize, operation: &KeyOperation, count: usize) {
    let count = count as u64;
    for _ in 0..5 {
        let (report, error) = work(world, node, operation.clone());
        assert_eq!((report.nodes, report.errors), (count, 0));
        if report.responses == count {
            assert_eq!(error, None);
            return;
        }
    }
    panic!("it is never done");
}

fn assert_no_failures_reported(world: &mut World) {
    for node in 0..COUNT {
        assert!(!blamed(world, node, 0), "n{node}");
    }
}

fn assert_all_keyrings(world: &World, keys: &[u8]) {
    for node in 0..COUNT {
        assert_eq!(
            world.serf(node).gossip().keyring(),
            Some(&ring(keys)),
            "n{node}"
        );
        assert_eq!(
            world.disks[&node].keyring,
            Some(ring(keys).to_json()),
            "n{node}"
        );
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn key_rotation_causes_no_failures() {
    let mut world = cluster(1);
    retry_key_operation(&mut world, 0, &install(2), COUNT);
    assert_all_keyrings(&world, &[1, 2]);
    retry_key_operation(&mut world, 1, &make_primary(2), COUNT);
    assert_all_keyrings(&world, &[2, 1]);
    // The primary key cannot be removed, so every node reports an error.
    let (report, error) = work(&mut world, 2, remove(2));
    assert_eq!(report.errors, report.responses);
    assert!(error.is_some());
    retry_key_operation(&mut world, 3, &remove(1), COUNT);
    assert_all_keyrings(&world, &[2]);
    world.run(60 * SECOND);
    assert!(world.converged());
    assert_no_failures_reported(&mut world);
}

#[test]
fn key_rotation_survives_restarts_between_steps() {
    let mut world = cluster(2);
    for (victim, operation) in [(5, install(2)), (6, make_primary(2)), (7, remove(1))] {
        retry_key_operation(&mut world, 0, &operation, COUNT);
        world.kill(victim);
        world.spawn_from_disk(victim);
        // The node rejoins using its snapshot.
        world.run_until(60 * SECOND, World::converged);
    }
    assert_all_keyrings(&world, &[2]);
}

/// Asserts that a node with the wrong keys and the rest of the cluster see each other as failed, and that its retries do no
/// harm.
fn assert_stays_isolated(world: &mut World, outcast: usize) {
    let others: Vec<_> = (0..COUNT).filter(|node| *node != outcast).collect();
    world.run_until(120 * SECOND, |world| {
        others.iter().all(|other| {
            world.status(*other, outcast) == Some(MemberStatus::Failed)
                && world.status(outcast, *other) == Some(MemberStatus::Failed)
        })
    });
    world.run(120 * SECOND);
    for one in &others {
        assert_eq!(world.status(*one, outcast), Some(MemberStatus::Failed));
        for other in &others {
            assert_eq!(world.status(*one, *other), Some(MemberStatus::Alive));
        }
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn node_partitioned_during_rotation_needs_new_key_to_rejoin() {
    let mut world = cluster(4);
    world.network.put(6, 2);
    world.run_until(60 * SECOND, |world| {
        world.status(0, 6) == Some(MemberStatus::Failed)
    });
    world.run(10 * SECOND);
    for operation in [install(2), make_primary(2), remove(1)] {
        retry_key_operation(&mut world, 0, &operation, COUNT - 1);
    }
    world.network.heal();
    assert_stays_isolated(&mut world, 6);
    // The isolated node's user event reaches no other node.
    world.with(6, |serf, now| {
        serf.user_event(now, "secret", b"", false).unwrap()
    });
    world.run(30 * SECOND);
    let heard = super::heard(&mut world, "secret");
    assert_eq!(heard.iter().sum::<usize>(), 1, "{heard:?}");
    world.kill(6);
    give(&mut world, 6, &[2]);
    world.spawn_from_disk(6);
    world.run_until(60 * SECOND, World::converged);
    assert_all_keyrings(&world, &[2]);
}
