//! Hub-and-spoke networks, such as a VPN with no routes between its sites.

use serfling::cluster::{Cluster, Output};
use serfling::gossip::internals::{Claim, Message};
use serfling::model::{MemberStatus, Operation, QueryRequest, StatValue};
use serfling::node::NodeEvent;
use serfling::rpc;

use super::world::{Owner, World};
use super::{SECOND, blamed, failures, heard, is_evicted};

/// A cluster in which node 0 is the hub and the spokes cannot reach each other.
fn star(seed: u64, count: usize) -> World {
    let mut world = World::new(seed);
    for one in 1..count {
        for other in (1..count).filter(|other| *other != one) {
            world.network.block(one, other);
        }
    }
    world.spawn(0);
    for node in 1..count {
        world.spawn(node);
        world.join(node, 0);
        world.run(SECOND);
    }
    world
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn unreachable_spokes_are_not_reported_failed() {
    for seed in 71..74 {
        let count = 8;
        let mut world = star(seed, count);
        world.run(300 * SECOND);
        assert!(world.converged(), "{:?}", world.disagreement());
        for node in 0..count {
            assert!(!blamed(&mut world, node, 0), "n{node} blamed somebody");
        }
    }
}

/// A flapping member is readmitted only after it responds, which a spoke cannot do directly.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn flapping_spoke_is_readmitted() {
    for seed in 81..84 {
        let mut world = star(seed, 4);
        world.run(60 * SECOND);
        let said_by_serf = |world: &mut World, incarnation| {
            let dead = Message::Claim(Claim::dead("n3", incarnation, "n2"));
            world.inject(0, World::addr(2), dead.to_bytes());
            // The accusation and the refutation each wait for a gossip round.
            world.run(SECOND / 2);
        };
        (1..=4).for_each(|incarnation| said_by_serf(&mut world, incarnation));
        assert!(failures(&mut world, 1, 3) >= 2);
        world.run_until(60 * SECOND, World::converged);
    }
}

/// The hub relays the spokes' messages and responses.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn events_and_queries_reach_all_spokes() {
    for (seed, count) in [(75, 5), (76, 6), (77, 7), (78, 8), (79, 51)] {
        let mut world = star(seed, count);
        // Wait until direct probes between every pair of spokes have failed a few times.
        world.run(SECOND * (20 + 10 * count as u32));
        for number in 0..10 {
            let sender = 1 + number % (count - 1);
            let event = format!("deploy-{number}");
            let asked = world.with(sender, |serf, now| {
                serf.user_event(now, &event, b"", false).unwrap();
                let mut query = QueryRequest::default();
                query.name = event.clone();
                query.request_ack = true;
                serf.query(now, query)
            });
            asked.unwrap();
            world.run(2 * SECOND);
            assert_eq!(
                heard(&mut world, &event),
                vec![1; count],
                "{count}: {event}"
            );
            let told = &world.get(sender).unwrap().told;
            let is_ack = |told: &&_| matches!(told, NodeEvent::Output(Output::QueryAck { .. }));
            let acks = told.iter().filter(is_ack).count();
            assert_eq!(acks, (number / (count - 1) + 1) * count, "{count}: {event}");
        }
    }
}

/// Spokes never exchange a packet, so they learn from the hub that none of them is a Serf agent.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn spoke_is_not_held_to_the_rate_for_serf_agents() {
    let mut world = star(80, 6);
    world.run(60 * SECOND);
    for _ in 0..2000 {
        let accepted = world.with(1, |serf, now| serf.user_event(now, "load", &[0; 64], false));
        accepted.unwrap();
        world.run(SECOND / 1000);
    }
    world.run(5 * SECOND);
    assert_eq!(heard(&mut world, "load"), [2000; 6]);
}

/// How many suspicions of itself a node has refuted.
fn refuted(world: &World, node: usize) -> u64 {
    let mut refuted = None;
    world.serf(node).visit_counters(&mut |name, value| {
        if let ("refuted", StatValue::Count(count)) = (name, value) {
            refuted = Some(count);
        }
    });
    refuted.unwrap()
}

/// After a failed probe of a node that has never responded, the other such nodes are checked too.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn early_failure_does_not_make_other_spokes_suspect() {
    let count = 10;
    for seed in 91..96 {
        let mut world = star(seed, count);
        world.kill(count - 1);
        world.run(60 * SECOND);
        let refuted: Vec<_> = world.running().map(|node| refuted(&world, node)).collect();
        assert_eq!(refuted, vec![0; count - 1], "seed {seed}");
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn spoke_address_change_is_accepted() {
    for seed in 101..106 {
        let mut world = star(seed, 6);
        world.run(60 * SECOND);
        world.kill(4);
        world.readdress(4);
        world.spawn(4);
        world.join(4, 0);
        let took = world.run_until(10 * SECOND, World::converged);
        println!("all knew {took:?} after its start where it is");
        world.run(30 * SECOND);
        assert!(!is_evicted(&world, 4));
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn pruned_spoke_can_rejoin() {
    for seed in 111..116 {
        let mut world = star(seed, 6);
        world.run(60 * SECOND);
        world.kill(4);
        world.run_until(60 * SECOND, |world| {
            world.all_believe(4, MemberStatus::Failed)
        });
        let (node, prune) = ("n4".to_owned(), true);
        world.with(1, |serf, now| {
            serf.start(now, Operation::ForceLeave { node, prune })
        });
        world.run(10 * SECOND);
        world.spawn(4);
        world.join(4, 0);
        world.run_until(10 * SECOND, World::converged);
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn name_conflict_evicts_the_later_spoke() {
    for seed in 121..126 {
        let count = 6;
        let mut world = star(seed, count);
        world.run(60 * SECOND);
        for other in 1..count {
            world.network.block(count, other);
            world.network.block(other, count);
        }
        let mut config = world.config(count);
        config.name = "n4".into();
        world.spawn_with(count, config, rpc::Config::default(), Owner::config());
        world.join(count, 0);
        let took = world.run_until(20 * SECOND, |world| is_evicted(world, count));
        println!("it went {took:?} after its start");
        world.kill(count);
        world.run(60 * SECOND);
        assert!(!is_evicted(&world, 4));
        assert!(world.converged(), "{:?}", world.disagreement());
    }
}
