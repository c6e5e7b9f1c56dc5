//! Sites that reach only the one in the middle, as with a VPN without routes between them.

use serfling::cluster::{Cluster, Output};
use serfling::gossip::internals::{Claim, Message};
use serfling::model::{MemberStatus, Operation, QueryRequest, StatValue};
use serfling::node::NodeEvent;
use serfling::rpc;

use super::world::{Owner, World};
use super::{SECOND, blamed, failures, heard, is_evicted};

/// Nodes of which the outer ones reach only the first.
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
fn nobody_is_taken_for_failed() {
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

/// A member that fails again before it has answered is taken back only once it answers, which it can't do directly.
#[test]
fn a_member_that_comes_and_goes_is_taken_back() {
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

/// The one in the middle passes on what the outer ones send, and their answers.
#[test]
fn everybody_hears_and_answers_everybody() {
    for (seed, count) in [(75, 5), (76, 6), (77, 7), (78, 8), (79, 51)] {
        let mut world = star(seed, count);
        // Until each outer node has missed the direct answers of each other one a few times.
        world.run(SECOND * (20 + 10 * count as u32));
        for number in 0..10 {
            let sender = 1 + number % (count - 1);
            let event = format!("deploy-{number}");
            let asked = world.with(sender, |serf, now| {
                serf.user_event(now, &event, b"", false).unwrap();
                let query = QueryRequest {
                    name: event.clone(),
                    request_ack: true,
                    ..QueryRequest::default()
                };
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

/// After a failed probe of a node that never answered, others like it are asked whether they live.
#[test]
fn a_failure_soon_after_the_start_makes_nobody_else_suspect() {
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
fn a_site_that_gets_another_address_is_believed() {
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
fn a_member_that_was_removed_for_good_may_join_again() {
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
fn of_two_sites_with_one_name_the_later_one_goes() {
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
