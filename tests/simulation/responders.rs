//! How a node assigns requests to its responders, under overload, with responders that misbehave,
//! and while it leaves.

use std::any::Any;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::internal::cluster::Output;
use serfling::internal::cluster::serf::{Serf, SerfConfig};
use serfling::internal::model::{
    MemoryBudget, Operation, OutcomeStatus, QueryId, QueryKind, QueryParams, Ran, RequestEvent,
};
use serfling::internal::server;
use serfling::internal::server::core::{NodeCore, NodeEvent};
use serfling::internal::server::sessions::Sessions;
use serfling::internal::sim::{self, Application};

use super::SECOND;
use super::simulator::{self, AgentDriver};

const MILLISECOND: Duration = Duration::from_millis(1);
const CALLER: usize = 0;
const SERVER: usize = 1;
const OK: (OutcomeStatus, Ran) = (OutcomeStatus::Ok, Ran::Yes);
const REJECTED: (OutcomeStatus, Ran) = (OutcomeStatus::Rejected, Ran::No);

type Simulation = sim::Simulation<Workers>;

/// A responder that handles its requests one at a time, even those that have expired. It ignores
/// the payload `ignore`.
#[derive(Default)]
struct Worker {
    handler_time: Duration,
    backlog: VecDeque<RequestEvent>,
    is_busy: bool,
    is_paused: bool,
    received_count: usize,
}

/// The workers of a node. Responder 1 is the first.
#[derive(Default)]
struct Workers(Vec<Worker>);

impl Application for Workers {
    /// The result of each request.
    type Shared = HashMap<QueryId, (OutcomeStatus, Ran)>;

    fn run(sim: &mut Simulation, node: usize) -> bool {
        let now = sim.now;
        let sim::Process { core, app, .. } = sim.process_mut(node);
        let is_ready =
            |worker: &Worker| !worker.is_busy && !worker.is_paused && !worker.backlog.is_empty();
        if let Some(index) = app.0.iter().position(is_ready) {
            app.0[index].is_busy = true;
            let handler_time = app.0[index].handler_time;
            sim.schedule_event(node, handler_time, index);
            return true;
        }
        match core.poll_event() {
            Some(NodeEvent::Request { responder, request }) => {
                assert!(
                    request.query.deadline > now,
                    "an expired request was assigned"
                );
                let worker = &mut app.0[responder as usize - 1];
                worker.received_count += 1;
                worker.backlog.push_back(request);
            }
            Some(NodeEvent::Output(Output::QueryResponse { query, .. })) => {
                sim.shared.insert(query, OK);
            }
            Some(NodeEvent::Output(Output::QueryOutcome { query, outcome, .. })) => {
                sim.shared.insert(query, (outcome.status, outcome.ran));
            }
            event => return event.is_some(),
        }
        true
    }

    fn handle_event(&mut self, now: Instant, event: Box<dyn Any>, core: &mut NodeCore) {
        let worker = &mut self.0[*event.downcast::<usize>().unwrap()];
        worker.is_busy = false;
        let request = worker.backlog.pop_front().unwrap();
        if request.query.payload != b"ignore" {
            let _ = core.respond_to_request(now, request.query.id, request.ticket, b"");
        }
    }

    fn poll_timeout(&self, _: Instant, _: &NodeCore) -> Option<Instant> {
        None
    }
}

/// Starts the caller, and the server with the given budget.
fn start_pair(budget: MemoryBudget) -> Simulation {
    let mut sim = Simulation::new(1);
    for (node, budget) in [(CALLER, MemoryBudget::UNLIMITED), (SERVER, budget)] {
        let mut config = SerfConfig::new(format!("n{node}"), sim.current_addr(node));
        config.gossip.memory_budget = budget;
        let serf = Serf::new(sim.now, config, StdRng::from_rng(&mut sim.rng)).unwrap();
        let rpc_config = server::Config::for_budget(budget);
        let sessions = Sessions::new(sim.now, rpc_config, Arc::default()).unwrap();
        let core = NodeCore::new(sim.now, serf, sessions);
        sim.start(node, core, Workers::default());
    }
    let addresses = vec![sim.current_addr(CALLER).to_string()];
    let replay = false;
    sim.with_serf(SERVER, |serf, now| {
        serf.start(now, Operation::Join { addresses, replay })
    });
    sim.run(5 * SECOND);
    sim
}

fn add_worker(sim: &mut Simulation, name: &str, prefetch: usize, handler_time: Duration) {
    let now = sim.now;
    let sim::Process { core, app, .. } = sim.process_mut(SERVER);
    app.0.push(Worker {
        handler_time,
        ..Worker::default()
    });
    core.add_responder(now, app.0.len() as u64, name, prefetch);
}

fn worker(sim: &mut Simulation, index: usize) -> &mut Worker {
    &mut sim.process_mut(SERVER).app.0[index]
}

fn request_for(name: &str, payload: &str, timeout: Duration) -> QueryParams {
    let mut request = QueryParams::new(name);
    request.filter_nodes = vec![format!("n{SERVER}")];
    request.payload = Some(payload.into());
    request.timeout = Some(timeout);
    request
}

fn call(sim: &mut Simulation, name: &str, payload: &str, timeout: Duration) -> QueryId {
    let request = request_for(name, payload, timeout);
    sim.with_serf(CALLER, |serf, now| {
        serf.send(now, QueryKind::Request, request)
    })
    .unwrap()
}

/// Calls `work` at a fixed rate per second, with a timeout of one second.
fn offer(sim: &mut Simulation, rate: u32, secs: u32) -> Vec<QueryId> {
    let mut calls = Vec::new();
    for _ in 0..rate * secs {
        calls.push(call(sim, "work", "", SECOND));
        sim.run(SECOND / rate);
    }
    calls
}

fn ok_count(sim: &Simulation, calls: &[QueryId]) -> usize {
    let results = calls.iter().map(|id| sim.shared.get(id));
    results.filter(|result| *result == Some(&OK)).count()
}

#[test]
fn workers_share_the_requests_and_each_runs_once() {
    let mut sim = start_pair(MemoryBudget::UNLIMITED);
    for _ in 0..2 {
        add_worker(&mut sim, "work", 16, 10 * MILLISECOND);
    }
    sim.network.loss_rate = 0.1;
    let calls = offer(&mut sim, 100, 2);
    sim.run(SECOND);
    assert_eq!(ok_count(&sim, &calls), 200);
    let received_counts = [0, 1].map(|index| worker(&mut sim, index).received_count);
    assert_eq!(received_counts.iter().sum::<usize>(), 200);
    assert!(
        received_counts.iter().all(|count| *count >= 90),
        "{received_counts:?}"
    );
}

#[test]
fn worker_holds_no_more_than_its_prefetch_and_gets_the_rest_in_order() {
    let mut sim = start_pair(MemoryBudget::UNLIMITED);
    add_worker(&mut sim, "work", 3, SECOND);
    let calls = call_in_order(&mut sim, [60; 10]);
    for done_count in 0..=7 {
        let backlog = worker(&mut sim, 0)
            .backlog
            .iter()
            .map(|request| request.query.id);
        assert_eq!(Vec::from_iter(backlog), calls[done_count..][..3]);
        sim.run(SECOND);
    }
}

#[test]
fn overloaded_worker_stays_useful_and_recovers() {
    const CAPACITY: u32 = 100;
    for overload_factor in [2, 10] {
        let mut sim = start_pair(MemoryBudget::UNLIMITED);
        add_worker(&mut sim, "work", 16, SECOND / CAPACITY);
        offer(&mut sim, overload_factor * CAPACITY, 3);
        let burst = offer(&mut sim, overload_factor * CAPACITY, 5);
        offer(&mut sim, CAPACITY / 2, 1);
        let afterward = offer(&mut sim, CAPACITY / 2, 1);
        sim.run(SECOND);
        let useful_count = ok_count(&sim, &burst);
        assert!(useful_count >= 450, "{useful_count} of 500");
        assert_eq!(ok_count(&sim, &afterward), afterward.len());
    }
}

#[test]
fn overloaded_script_stays_useful_and_recovers() {
    for rate in [14, 70] {
        let mut sim = simulator::Simulation::new(1);
        let mut agent_config = AgentDriver::default_config();
        // The script takes 150 ms on average, so it can run 66 times in ten seconds.
        agent_config.event_handlers = vec!["query:handled=work.sh".parse().unwrap()];
        let config = sim.default_config(SERVER);
        sim.spawn_with(SERVER, config, server::Config::default(), agent_config);
        let mut count_responses = |rate: u32, secs: u32| {
            for _ in 0..rate * secs {
                let request = request_for("handled", "", 2 * SECOND);
                sim.with_serf(SERVER, |serf, now| {
                    serf.send(now, QueryKind::Request, request)
                })
                .unwrap();
                sim.run(SECOND / rate);
            }
            let events = sim.process_mut(SERVER).app.events.drain(..);
            events
                .filter(|event| matches!(event, NodeEvent::Output(Output::QueryResponse { .. })))
                .count()
        };
        count_responses(rate, 5);
        let useful_count = count_responses(rate, 10);
        assert!(useful_count >= 50, "{useful_count} of 66");
        count_responses(2, 3);
        assert_eq!(count_responses(2, 5), 10);
    }
}

#[test]
fn paused_worker_collects_no_backlog() {
    let mut sim = start_pair(MemoryBudget::UNLIMITED);
    add_worker(&mut sim, "work", 16, MILLISECOND);
    worker(&mut sim, 0).is_paused = true;
    offer(&mut sim, 100, 10);
    // Its prefetch, and one more for each timeout.
    let received_count = worker(&mut sim, 0).received_count;
    assert!((17..=26).contains(&received_count), "{received_count}");
    worker(&mut sim, 0).is_paused = false;
    offer(&mut sim, 100, 1);
    let afterward = offer(&mut sim, 100, 1);
    sim.run(SECOND);
    assert_eq!(ok_count(&sim, &afterward), 100);
}

#[test]
fn worker_that_ignores_requests_does_not_starve() {
    let mut sim = start_pair(MemoryBudget::UNLIMITED);
    add_worker(&mut sim, "work", 4, MILLISECOND);
    // First the worker ignores more than it can hold, and then a request now and then.
    for ignored_count in [10, 1, 1, 1, 1, 1, 1] {
        for _ in 0..ignored_count {
            call(&mut sim, "work", "ignore", SECOND / 2);
        }
        sim.run(SECOND / 10);
        let calls = offer(&mut sim, 20, 1);
        sim.run(SECOND / 10);
        assert_eq!(ok_count(&sim, &calls), 20);
    }
    // The expired requests have lost their places.
    worker(&mut sim, 0).is_paused = true;
    for _ in 0..10 {
        call(&mut sim, "work", "", SECOND);
    }
    sim.run(SECOND / 2);
    assert_eq!(worker(&mut sim, 0).backlog.len(), 4);
}

#[test]
fn five_hanging_names_leave_room_for_a_healthy_one() {
    for budget in [MemoryBudget::UNLIMITED, MemoryBudget::new(32 << 20)] {
        let mut sim = start_pair(budget);
        for name in ["a", "b", "c", "d", "e"] {
            add_worker(&mut sim, name, 512, 3600 * SECOND);
            for _ in 0..520 {
                call(&mut sim, name, "", 60 * SECOND);
            }
            sim.run(SECOND);
        }
        add_worker(&mut sim, "work", 16, MILLISECOND);
        let calls = offer(&mut sim, 100, 5);
        sim.run(SECOND);
        assert_eq!(ok_count(&sim, &calls), 500);
    }
}

#[test]
fn leave_finishes_accepted_requests_and_rejects_the_others() {
    let mut sim = start_pair(MemoryBudget::UNLIMITED);
    add_worker(&mut sim, "work", 1, 1200 * MILLISECOND);
    let accepted = call_in_order(&mut sim, [60; 4]);
    sim.with_serf(SERVER, |serf, now| serf.start(now, Operation::Leave));
    let late = call(&mut sim, "work", "", 60 * SECOND);
    sim.run(2 * SECOND);
    assert_eq!(sim.shared[&late], REJECTED);
    assert!(!sim.serf(SERVER).is_ready());
    sim.with_serf(SERVER, |serf, now| serf.user_event(now, "e", b"", false))
        .unwrap();
    // The drain ends after three seconds, while the third request is running.
    sim.run(4 * SECOND);
    let results = [0, 1, 3].map(|index| sim.shared[&accepted[index]]);
    assert_eq!(results, [OK, OK, REJECTED]);
    assert_eq!(worker(&mut sim, 0).received_count, 3);
    assert!(sim.process(SERVER).core.has_exited());
}

/// Sends one call of `work` for each timeout, in order.
fn call_in_order<const N: usize>(sim: &mut Simulation, timeouts_secs: [u32; N]) -> [QueryId; N] {
    timeouts_secs.map(|secs| {
        let id = call(sim, "work", "", secs * SECOND);
        sim.run(50 * MILLISECOND);
        id
    })
}

#[test]
fn overtaken_requests_are_rejected_and_never_run() {
    for (timeouts_secs, expected) in [
        ([30, 30, 30, 30], [OK, REJECTED, REJECTED, OK]),
        // One impatient caller does not displace the others.
        ([300, 30, 300, 300], [OK, REJECTED, OK, OK]),
    ] {
        let mut sim = start_pair(MemoryBudget::UNLIMITED);
        add_worker(&mut sim, "work", 1, 20 * SECOND);
        let calls = call_in_order(&mut sim, timeouts_secs);
        worker(&mut sim, 0).handler_time = MILLISECOND;
        sim.run(21 * SECOND);
        assert_eq!(calls.map(|id| sim.shared[&id]), expected);
        assert_eq!(ok_count(&sim, &calls), worker(&mut sim, 0).received_count);
    }
}

#[test]
fn request_goes_to_the_worker_that_holds_the_fewest() {
    let mut sim = start_pair(MemoryBudget::UNLIMITED);
    add_worker(&mut sim, "work", 16, 30 * SECOND);
    call_in_order(&mut sim, [60]);
    for _ in 0..3 {
        add_worker(&mut sim, "work", 16, MILLISECOND);
    }
    offer(&mut sim, 12, 1);
    assert_eq!(
        [0, 1, 2, 3].map(|index| worker(&mut sim, index).received_count),
        [1, 4, 4, 4]
    );
}

#[test]
fn abandoned_request_is_dropped_when_its_sender_calls_again() {
    let mut sim = start_pair(MemoryBudget::UNLIMITED);
    add_worker(&mut sim, "work", 1, SECOND);
    let [running, abandoned, waiting] = call_in_order(&mut sim, [300; 3]);
    sim.with_serf(CALLER, |serf, now| serf.abandon_query(now, abandoned));
    let [next] = call_in_order(&mut sim, [300]);
    sim.run(5 * SECOND);
    assert_eq!(ok_count(&sim, &[running, waiting, next]), 3);
    assert_eq!(worker(&mut sim, 0).received_count, 3);
}

#[test]
fn withdrawn_request_never_starts_even_if_packets_are_lost() {
    for loss_rate in [0.0, 0.3] {
        let mut sim = start_pair(MemoryBudget::UNLIMITED);
        add_worker(&mut sim, "work", 1, 5 * SECOND);
        let [running, waiting] = call_in_order(&mut sim, [300; 2]);
        sim.network.loss_rate = 1.0;
        let [in_flight] = call_in_order(&mut sim, [300]);
        sim.network.loss_rate = loss_rate;
        for id in [running, waiting, in_flight] {
            sim.with_serf(CALLER, |serf, now| serf.withdraw_request(now, id));
        }
        sim.run(20 * SECOND);
        let results = [running, waiting, in_flight].map(|id| sim.shared[&id]);
        assert_eq!(results, [OK, REJECTED, REJECTED]);
        assert_eq!(worker(&mut sim, 0).received_count, 1);
    }
}

#[test]
fn stalled_worker_is_only_probed_and_gets_its_share_after_it_recovers() {
    // The healthy worker is idle whenever a request arrives, or else always busy.
    for (prefetch, handler_millis) in [(16, 1), (1, 1), (16, 50)] {
        let mut sim = start_pair(MemoryBudget::UNLIMITED);
        for _ in 0..2 {
            add_worker(&mut sim, "work", prefetch, handler_millis * MILLISECOND);
        }
        let share_during = |sim: &mut Simulation, secs| {
            worker(sim, 0).received_count = 0;
            offer(sim, 20, secs);
            worker(sim, 0).received_count
        };
        worker(&mut sim, 0).is_paused = true;
        share_during(&mut sim, 3);
        let probe_count = share_during(&mut sim, 9);
        assert!(probe_count <= 4, "{probe_count}");
        // Like our clients, the worker skips what has expired, so it sends no late response.
        worker(&mut sim, 0).backlog.clear();
        worker(&mut sim, 0).is_paused = false;
        // The backoff is at most the length of the stall, plus two timeouts.
        share_during(&mut sim, 12 + 2);
        let share = share_during(&mut sim, 2);
        assert!(share >= 18, "{share} of 40");
    }
}

#[test]
fn hung_worker_gets_ever_fewer_of_rare_calls() {
    for interval in [3 * SECOND, 30 * SECOND] {
        let mut sim = start_pair(MemoryBudget::UNLIMITED);
        for _ in 0..2 {
            add_worker(&mut sim, "work", 16, MILLISECOND);
        }
        worker(&mut sim, 0).is_paused = true;
        for _ in 0..32 {
            call(&mut sim, "work", "", SECOND);
            sim.run(interval);
        }
        let probe_count = worker(&mut sim, 0).received_count;
        assert!((4..=6).contains(&probe_count), "{probe_count} of 32");
    }
}
