//! Query outcomes under packet loss and restarts, with the agent's real handler logic. An *outcome* is a node's
//! report of what its handler did with a query, such as succeeding or timing out. Outcomes are a serfling extension,
//! and a query that requests them is retransmitted to nodes that have not replied.

use std::collections::BTreeMap;

use serfling::cluster::{Cluster, Output};
use serfling::model::{Event, OutcomeStatus, QueryId, QueryRequest};
use serfling::node::NodeEvent;
use serfling::rpc;

use super::SECOND;
use super::simulator::{AgentDriver, Simulation};

/// Starts a node. Even nodes have a query handler, and odd nodes have none.
fn spawn_node(sim: &mut Simulation, node: usize) {
    let mut agent_config = AgentDriver::default_config();
    if node.is_multiple_of(2) {
        agent_config.event_handlers = vec!["query=deploy.sh".parse().unwrap()];
    }
    let config = sim.config(node);
    sim.spawn_with(node, config, rpc::Config::default(), agent_config);
}

/// Starts a converged cluster in which the even nodes have a query handler.
fn cluster_with_handlers(seed: u64, node_count: usize) -> Simulation {
    let mut sim = Simulation::new(seed);
    spawn_node(&mut sim, 0);
    for node in 1..node_count {
        spawn_node(&mut sim, node);
        sim.join(node, 0);
        sim.run(SECOND / 50);
    }
    sim.run_until(90 * SECOND, Simulation::is_converged);
    sim.run(30 * SECOND);
    sim
}

/// Sends a query from node 0 that requests acks and, optionally, outcomes.
fn send_query(sim: &mut Simulation, request_outcomes: bool) -> QueryId {
    let mut request = QueryRequest::new("deploy");
    request.request_ack = true;
    request.request_outcomes = request_outcomes;
    request.timeout = Some(15 * SECOND);
    sim.with_serf(0, |serf, now| serf.query(now, request))
        .unwrap()
}

/// The outputs of the sender, node 0.
fn sender_outputs(sim: &Simulation) -> impl Iterator<Item = &Output> {
    let events = sim.process(0).unwrap().events.iter();
    events.filter_map(|event| match event {
        NodeEvent::Output(output) => Some(output),
        _ => None,
    })
}

/// Runs until the query is done. Returns its outcomes, each of which must be reported only once.
fn collect_outcomes(sim: &mut Simulation, id: QueryId) -> BTreeMap<String, OutcomeStatus> {
    let done_output = Output::QueryDone { query: id };
    sim.run_until(20 * SECOND, |sim| {
        sender_outputs(sim).any(|output| *output == done_output)
    });
    let mut statuses = BTreeMap::new();
    for output in sender_outputs(sim) {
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
fn delivery_count(sim: &Simulation, node: usize, id: QueryId) -> usize {
    let events = sim.process(node).unwrap().events.iter();
    events
        .filter(|event| matches!(event, NodeEvent::Event(Event::Query(query)) if query.id == id))
        .count()
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn every_outcome_arrives_and_handlers_run_once_at_30_percent_loss() {
    const NODE_COUNT: usize = 20;
    const QUERY_COUNT: usize = 10;
    let expected = (0..NODE_COUNT).map(|node| {
        let status = [OutcomeStatus::Ok, OutcomeStatus::NoHandler][node % 2];
        (format!("n{node}"), status)
    });
    let expected: BTreeMap<_, _> = expected.collect();
    for seed in 0..5 {
        let mut sim = cluster_with_handlers(seed, NODE_COUNT);
        sim.network.loss_rate = 0.3;
        let started_at = sim.now;
        for _ in 0..QUERY_COUNT {
            let id = send_query(&mut sim, true);
            assert_eq!(collect_outcomes(&mut sim, id), expected, "seed {seed}");
            for node in 0..NODE_COUNT {
                assert_eq!(delivery_count(&sim, node, id), 1, "seed {seed}, n{node}");
            }
        }
        let mean_latency = (sim.now - started_at) / QUERY_COUNT as u32;
        assert!(mean_latency < 5 * SECOND, "seed {seed}: {mean_latency:?}");

        // As a control, check that queries without outcomes do lose acks on the same network.
        let plain_queries: Vec<_> = (0..QUERY_COUNT)
            .map(|_| send_query(&mut sim, false))
            .collect();
        sim.run(20 * SECOND);
        let ack_count = sender_outputs(&sim)
            .filter(|output| matches!(output, Output::QueryAck { query, .. } if plain_queries.contains(query)))
            .count();
        println!("seed {seed}: all outcomes after {mean_latency:?}; plain acks: {ack_count}");
        assert!(ack_count < NODE_COUNT * QUERY_COUNT, "seed {seed}");
    }
}

#[test]
fn node_that_misses_the_broadcast_gets_a_retransmission() {
    let mut sim = cluster_with_handlers(7, 4);
    for node in [0, 1, 3] {
        sim.network.block_link(node, 2);
    }
    let id = send_query(&mut sim, true);
    sim.run(3 * SECOND);
    assert_eq!(delivery_count(&sim, 2, id), 0);
    sim.network.heal();
    assert_eq!(collect_outcomes(&mut sim, id)["n2"], OutcomeStatus::Ok);
}

#[test]
fn node_that_restarts_during_its_handler_does_not_run_it_again() {
    let mut sim = cluster_with_handlers(8, 4);
    let id = send_query(&mut sim, true);
    sim.run_until(SECOND, |sim| delivery_count(sim, 2, id) == 1);
    sim.kill(2);
    spawn_node(&mut sim, 2);
    sim.join(2, 0);
    assert_eq!(
        collect_outcomes(&mut sim, id)["n2"],
        OutcomeStatus::TimedOut
    );
    assert_eq!(delivery_count(&sim, 2, id), 0);
}
