//! Encrypted clusters merge while events and queries are in flight, and none may be lost.

use std::time::Duration;

use rand::RngExt;
use serfling::cluster::Cluster;
use serfling::gossip::internals::{Key, Keyring};
use serfling::model::{Operation, QueryRequest};
use serfling::rpc;

use super::SECOND;
use super::world::{Owner, World};

/// Starts a cluster of these nodes, which join the first of them.
fn start(world: &mut World, nodes: std::ops::Range<usize>) {
    let first = nodes.start;
    for node in nodes {
        let mut config = world.config(node);
        let key = Key::new(&[7; 16]).unwrap();
        config.gossip.envelope.keyring = Some(Keyring::new(key));
        world.spawn_with(node, config, rpc::Config::default(), Owner::config());
        if node > first {
            world.join(node, first);
        }
    }
    world.run(5 * SECOND);
}

/// Sends an event and a query of this name.
fn tell(world: &mut World, node: usize, name: &str) {
    world.with(node, |serf, now| {
        serf.user_event(now, name, b"", false).unwrap();
        let name = name.to_owned();
        let mut request = QueryRequest::default();
        request.name = name;
        serf.query(now, request).unwrap();
    });
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn nothing_is_lost_when_clusters_merge() {
    for (seed, sizes) in (0..).zip([[1, 1], [1, 4], [4, 1], [5, 6], [5, 6]]) {
        let mut world = World::new(seed);
        world.network.encrypted = true;
        let count = sizes[0] + sizes[1];
        start(&mut world, 0..sizes[0]);
        start(&mut world, sizes[0]..count);
        // Make the Lamport clocks of the two clusters diverge.
        (0..5).for_each(|_| tell(&mut world, 0, "early"));
        world.run(SECOND);
        let joins = world.rng.random_range(sizes[0]..count);
        let other = world.rng.random_range(0..sizes[0]);
        // Without replay, the node would also skip events of its own cluster, whose clock is behind.
        let (addresses, replay) = (vec![World::addr(other).to_string()], true);
        world.with(joins, |serf, now| {
            serf.start(now, Operation::Join { addresses, replay })
        });
        world.run_until(10 * SECOND, |world| {
            world.status(joins, other).is_some() && world.status(other, joins).is_some()
        });
        let names: Vec<_> = (0..30).map(|number| format!("late{number}.")).collect();
        for name in &names {
            let node = world.rng.random_range(0..count);
            tell(&mut world, node, name);
            world.run(Duration::from_millis(20));
        }
        world.run(40 * SECOND);
        for node in 0..count {
            let told = &world.get(node).unwrap().told;
            let told: Vec<_> = told.iter().map(|told| format!("{told:?}")).collect();
            for name in &names {
                let times = told.iter().filter(|told| told.contains(name)).count();
                assert_eq!(times, 2, "n{node} of {sizes:?}, {name}");
            }
        }
    }
}
