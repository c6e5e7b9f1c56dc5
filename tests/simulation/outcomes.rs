//! Query outcomes under packet loss and restarts, with the agent's real handler logic.

use std::collections::BTreeMap;

use serfling::cluster::{Cluster, Output};
use serfling::model::{Event, OutcomeStatus, QueryId, QueryRequest};
use serfling::node::NodeEvent;
use serfling::rpc;

use super::SECOND;
use super::world::{Owner, World};

/// Starts a node. Even nodes have a query handler, and odd nodes have none.
fn spawn(world: &mut World, node: usize) {
    let mut agent = Owner::config();
    if node.is_multiple_of(2) {
        agent.event_handlers = vec!["query=deploy.sh".parse().unwrap()];
    }
    let config = world.config(node);
    world.spawn_with(node, config, rpc::Config::default(), agent);
}

fn cluster(seed: u64, count: usize) -> World {
    let mut world = World::new(seed);
    spawn(&mut world, 0);
    for node in 1..count {
        spawn(&mut world, node);
        world.join(node, 0);
        world.run(SECOND / 50);
    }
    world.run_until(90 * SECOND, World::converged);
    world.run(30 * SECOND);
    world
}

fn send(world: &mut World, request_outcomes: bool) -> QueryId {
    let mut request = QueryRequest::new("deploy");
    request.request_ack = true;
    request.request_outcomes = request_outcomes;
    request.timeout = Some(15 * SECOND);
    world.with(0, |serf, now| serf.query(now, request)).unwrap()
}

/// The outputs of the sender, node 0.
fn outputs(world: &World) -> impl Iterator<Item = &Output> {
    let events = world.get(0).unwrap().told.iter();
    events.filter_map(|event| match event {
        NodeEvent::Output(output) => Some(output),
        _ => None,
    })
}

/// Runs until the query is done. Returns its outcomes, each of which must be reported only once.
fn finish(world: &mut World, id: QueryId) -> BTreeMap<String, OutcomeStatus> {
    let done = Output::QueryDone { query: id };
    world.run_until(20 * SECOND, |world| outputs(world).any(|it| *it == done));
    let mut statuses = BTreeMap::new();
    for output in outputs(world) {
        if let Output::QueryOutcome {
            query,
            node,
            outcome,
        } = output
            && *query == id
        {
            assert_eq!(statuses.insert(node.clone(), outcome.status), None);
        }
    }
    statuses
}

/// How often the current process of a node has delivered the query to its handlers.
fn deliveries(world: &World, node: usize, id: QueryId) -> usize {
    let events = world.get(node).unwrap().told.iter();
    events
        .filter(|event| matches!(event, NodeEvent::Event(Event::Query(query)) if query.id == id))
        .count()
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn every_outcome_arrives_and_handlers_run_once_at_30_percent_loss() {
    const NODES: usize = 20;
    const QUERIES: usize = 10;
    let expected = (0..NODES).map(|node| {
        let status = [OutcomeStatus::Ok, OutcomeStatus::NoHandler][node % 2];
        (format!("n{node}"), status)
    });
    let expected: BTreeMap<_, _> = expected.collect();
    for seed in 0..5 {
        let mut world = cluster(seed, NODES);
        world.network.loss = 0.3;
        let started = world.now;
        for _ in 0..QUERIES {
            let id = send(&mut world, true);
            assert_eq!(finish(&mut world, id), expected, "seed {seed}");
            for node in 0..NODES {
                assert_eq!(deliveries(&world, node, id), 1, "seed {seed}, n{node}");
            }
        }
        let mean = (world.now - started) / QUERIES as u32;
        assert!(mean < 5 * SECOND, "seed {seed}: {mean:?}");

        // The control: plain queries lose acks on the same network.
        let plain: Vec<_> = (0..QUERIES).map(|_| send(&mut world, false)).collect();
        world.run(20 * SECOND);
        let acks = outputs(&world)
            .filter(|it| matches!(it, Output::QueryAck { query, .. } if plain.contains(query)))
            .count();
        println!("seed {seed}: all outcomes after {mean:?}; plain acks: {acks}");
        assert!(acks < NODES * QUERIES, "seed {seed}");
    }
}

#[test]
fn node_that_misses_the_broadcast_gets_a_retransmission() {
    let mut world = cluster(7, 4);
    for node in [0, 1, 3] {
        world.network.block(node, 2);
    }
    let id = send(&mut world, true);
    world.run(3 * SECOND);
    assert_eq!(deliveries(&world, 2, id), 0);
    world.network.heal();
    assert_eq!(finish(&mut world, id)["n2"], OutcomeStatus::Ok);
}

#[test]
fn node_that_restarts_during_its_handler_does_not_run_it_again() {
    let mut world = cluster(8, 4);
    let id = send(&mut world, true);
    world.run_until(SECOND, |world| deliveries(world, 2, id) == 1);
    world.kill(2);
    spawn(&mut world, 2);
    world.join(2, 0);
    assert_eq!(finish(&mut world, id)["n2"], OutcomeStatus::TimedOut);
    assert_eq!(deliveries(&world, 2, id), 0);
}
