//! The cost of the reserved requests behind `request -status` and `request -follow`.

use std::time::{Duration, Instant};

use serfling::internal::cluster::Output;
use serfling::internal::model::{OutcomeStatus, QueryKind, QueryParams};
use serfling::internal::server;
use serfling::internal::server::core::NodeEvent;

use super::SECOND;
use super::simulator::{AgentDriver, Simulation};

const OPERATOR: usize = 0;
const STATUS: &str = "_serf_status:hello";

/// Starts a cluster in which every node has run the handler `hello` once.
fn start_cluster(node_count: usize) -> Simulation {
    let mut sim = Simulation::new(1);
    for node in 0..node_count {
        let mut agent_config = AgentDriver::default_config();
        agent_config.event_handlers = vec!["request:hello=script".parse().unwrap()];
        let config = sim.default_config(node);
        sim.spawn_with(node, config, server::Config::default(), agent_config);
        if node != OPERATOR {
            sim.join(node, OPERATOR);
        }
        sim.run(Duration::from_millis(20));
    }
    sim.run_until(90 * SECOND, Simulation::is_converged);
    sim.run(30 * SECOND);
    ask(&mut sim, "hello", "v2", 0..node_count);
    sim
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    bytes: u64,
    packets: u64,
    /// The real time that all nodes and the simulator have taken.
    cpu_time: Duration,
}

/// Sends a request, and returns what the whole cluster has spent until it was complete.
fn ask(sim: &mut Simulation, name: &str, payload: &str, nodes: std::ops::Range<usize>) -> Cost {
    let mut request = QueryParams::new(name);
    request.request_outcomes = true;
    request.payload = Some(payload.into());
    request.filter_nodes = Vec::from_iter(nodes.map(|node| format!("n{node}")));
    request.timeout = Some(10 * SECOND);
    sim.process_mut(OPERATOR).app.events.clear();

    let bytes_before = sim.bytes_sent;
    let packets_before = sim.packets_sent;
    let started_at = Instant::now();
    sim.with_serf(OPERATOR, |serf, now| {
        serf.send(now, QueryKind::GroupRequest, request).unwrap()
    });
    let mut is_done = false;
    while !is_done {
        sim.run(Duration::from_micros(100));
        for event in sim.process_mut(OPERATOR).app.events.drain(..) {
            match event {
                NodeEvent::Output(Output::QueryOutcome { outcome, .. }) if name == STATUS => {
                    assert_eq!(outcome.status, OutcomeStatus::Ok);
                }
                NodeEvent::Output(Output::QueryDone { .. }) => is_done = true,
                _ => {}
            }
        }
    }
    Cost {
        bytes: sim.bytes_sent - bytes_before,
        packets: sim.packets_sent - packets_before,
        cpu_time: started_at.elapsed(),
    }
}

/// The cheapest of several polls, which is one that no other traffic has coincided with.
fn poll_cost(sim: &mut Simulation, batch_len: usize) -> Cost {
    let costs = (0..40).map(|_| {
        sim.run(SECOND / 20);
        ask(sim, STATUS, "1000", 1..1 + batch_len)
    });
    costs.min().unwrap()
}

#[test]
fn following_a_batch_costs_two_packets_per_member_whatever_the_cluster() {
    for node_count in [3, 8] {
        assert_eq!(poll_cost(&mut start_cluster(node_count), 2).packets, 4);
    }
}

#[test]
#[ignore = "manual: prints measurements"]
fn measure_status_and_follow() {
    for node_count in [10, 1000] {
        let sim = &mut start_cluster(node_count);
        // After a minute, the operator's agent must ask each member for its epoch again.
        sim.run(61 * SECOND);
        let search = ask(sim, "_serf_rollout:hello", "", 0..node_count);
        let status = ask(sim, STATUS, "", 0..node_count);
        println!("{node_count} nodes, -status: search for rollouts {search:?}, rows {status:?}");
        for batch_len in [1, 9] {
            let cost = poll_cost(sim, batch_len);
            println!(
                "{node_count} nodes, one poll of -follow for a batch of {batch_len}: {cost:?}"
            );
        }
    }
}
