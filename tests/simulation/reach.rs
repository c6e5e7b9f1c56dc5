//! Networks in which not everybody reaches everybody, or not all the time.

use std::time::Duration;

use serfling::cluster::{Cluster, Output};
use serfling::gossip::internals::{Claim, Message};
use serfling::model::{Event, MemberEventKind, QueryRequest};
use serfling::node::NodeEvent;

use super::world::World;
use super::{SECOND, blamed, cluster, heard};

/// How often a node has reported that a member failed.
fn failures(world: &mut World, node: usize, of: usize) -> usize {
    let name = format!("n{of}");
    let is_it = |told: &&NodeEvent| matches!(told, NodeEvent::Event(Event::Member(event)) if event.kind == MemberEventKind::Failed && event.members.iter().any(|member| *member.name == *name));
    world.node(node).told.iter().filter(is_it).count()
}

/// For two seconds, nothing reaches a node. Gossip has forgotten the event when it is back.
#[test]
fn an_event_during_a_short_gap_comes_right_after_it() {
    for (seed, count) in [(51, 2), (52, 3), (53, 5), (54, 20), (55, 5), (56, 5)] {
        let mut world = cluster(seed, count);
        // At first, the nodes compare their states more often.
        world.run(40 * SECOND + Duration::from_millis(170) * seed as u32);
        world.network.put(1, 2);
        world.run(SECOND);
        world.with(0, |serf, now| {
            serf.user_event(now, "deploy", b"", false).unwrap();
        });
        world.run(SECOND);
        world.network.heal();
        let took = world.run_until(3 * SECOND, |world| {
            let told = &world.get(1).unwrap().told;
            told.iter()
                .any(|told| format!("{told:?}").contains("deploy"))
        });
        println!("{count} nodes: the event came {took:?} after the gap");
        assert_eq!(heard(&mut world, "deploy"), vec![1; count]);
    }
}

/// Others hear it, and it joins over streams, but nobody can send it a packet or open a stream to it.
#[test]
fn a_node_that_can_only_send_does_not_flap() {
    for seed in 61..64 {
        let mut world = cluster(seed, 4);
        world.network.mask(4);
        world.spawn(4);
        world.join(4, 0);
        world.run(300 * SECOND);
        for node in 0..4 {
            let failures = failures(&mut world, node, 4);
            assert!(failures <= 1, "n{node} saw it fail {failures} times");
        }
        // Once others reach it, it is a member.
        world.network.heal();
        world.run_until(60 * SECOND, World::converged);
    }
}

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
fn in_a_star_nobody_is_taken_for_failed() {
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
fn in_a_star_a_member_that_comes_and_goes_is_taken_back() {
    for seed in 81..84 {
        let mut world = star(seed, 4);
        world.run(60 * SECOND);
        let said_by_serf = |world: &mut World, incarnation| {
            let dead = Message::Claim(Claim::dead("n3", incarnation, "n2"));
            world.inject(0, World::addr(2), dead.to_bytes());
            world.run(SECOND / 4);
        };
        (1..=4).for_each(|incarnation| said_by_serf(&mut world, incarnation));
        assert!(failures(&mut world, 1, 3) >= 2);
        world.run_until(60 * SECOND, World::converged);
    }
}

/// The one in the middle passes on what the outer ones send, and their answers.
#[test]
fn in_a_star_everybody_hears_and_answers_everybody() {
    for (seed, count) in [(75, 5), (76, 6), (77, 7), (78, 8)] {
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
