//! Random histories that attack event delivery, with every timing profile.
//!
//! Node 0, the *keeper*, never stops and never evicts an event, and a fault separates only one node
//! from it for long. A member that answers and holds the events is therefore always within reach,
//! so every event that the keeper has delivered must reach every node. Reporting such an event as
//! lost is a failure too. The same holds for the subscriber on each node, which drops its
//! connection at random and resumes.
//!
//! `SEEDS=1000 cargo test --profile simulation --test simulation delivery::chaos --
//! --include-ignored` runs more seeds.

use std::collections::HashSet;

use rand::RngExt;
use serfling::internal::cluster::gossip::Timing;
use serfling::internal::cluster::serf::internals::DEFAULT_FLUSH_INTERVAL;

use super::*;

const KEEPER: usize = 0;
const NODE_COUNT: usize = 5;
/// The node that runs many times, for one event each.
const JOB_NODE: usize = NODE_COUNT;
const PROFILES: [Timing; 5] = [
    Timing::LAN,
    Timing::WAN,
    Timing::LOCAL,
    Timing::METERED,
    Timing::FAST,
];

/// The node and the environment of a handler that has started, and the number of its request, or 0
/// for an event. Requests advance no Lamport clock, so two of them can have the same environment.
type HandlerRun = (usize, Vec<(String, String)>, usize);

/// A cluster under attack.
struct History {
    fixture: Fixture,
    timing: Timing,
    handler_runs: HashSet<HandlerRun>,
    /// Number of requests sent so far.
    request_count: usize,
}

/// The name of the event and the query whose handler kills `node`.
fn reboot_name(node: usize) -> String {
    format!("reboot-n{node}")
}

impl History {
    fn new(seed: u64) -> Self {
        let timing = PROFILES[seed as usize % PROFILES.len()].clone();
        let node_timing = timing.clone();
        let mut fixture = Fixture::with_config(seed, NODE_COUNT, move |config| {
            config.gossip.timing = node_timing.clone();
            if seed.is_multiple_of(2) {
                enable_encryption(config);
            }
        });
        fixture.handlers = |node| {
            let name = reboot_name(node);
            let handler = format!("user:{name},query:{name}=reboot -f");
            vec![handler.parse().unwrap()]
        };
        let mut history = Self {
            fixture,
            timing,
            handler_runs: HashSet::new(),
            request_count: 0,
        };
        for node in 0..NODE_COUNT {
            let Fixture {
                sim,
                history: checker,
                subscribers,
                ..
            } = &mut history.fixture;
            subscribers.push(Subscriber::start(sim, checker, node, seed));
        }
        // Install the handlers.
        for node in 1..NODE_COUNT {
            history.restart(node);
        }
        history.recover();
        history
    }

    fn pick(&mut self, range: std::ops::Range<usize>) -> usize {
        self.fixture.sim.rng.random_range(range)
    }

    /// Picks the duration of a fault, which is either brief or outlasts failure detection.
    fn pick_duration(&mut self) -> Duration {
        match self.pick(0..2) {
            0 => self.pick(500..5000) as u32 * MILLISECOND,
            _ => self.pick(5..70) as u32 * self.timing.probe_interval.max(SECOND),
        }
    }

    fn start(&mut self, node: usize) {
        self.fixture.start_node(node);
        // Prefer a peer other than the keeper, because only the keeper is sure to know every event.
        self.fixture.sim.join(node, (node + 1) % NODE_COUNT);
    }

    fn restart(&mut self, node: usize) {
        self.fixture.stop_node(node);
        self.start(node);
        self.fixture.run(SECOND);
    }

    /// Sends ten events in `duration`, from random nodes other than `victim`.
    fn run_with_traffic(&mut self, victim: usize, duration: Duration) {
        for _ in 0..10 {
            let sender = (victim + self.pick(1..NODE_COUNT)) % NODE_COUNT;
            self.fixture.send_event(sender);
            self.fixture.run(duration / 10);
        }
    }

    /// Injects one fault, which ends before this returns. Only a firewall may stay in place.
    fn inject_fault(&mut self) {
        let victim = self.pick(1..NODE_COUNT);
        let duration = self.pick_duration();
        let other = victim % (NODE_COUNT - 1) + 1;
        match self.pick(0..7) {
            // An outage with one moment in which packets arrive.
            0 => {
                self.fixture.sim.network.split_off(victim);
                self.run_with_traffic(victim, 3 * SECOND);
                self.fixture.sim.network.reattach(victim);
                self.fixture.send_event(KEEPER);
                self.fixture.run(5 * MILLISECOND);
                self.fixture.sim.network.split_off(victim);
                self.run_with_traffic(victim, duration);
                self.fixture.sim.network.reattach(victim);
            }
            // A short outage of a node that cannot open connections.
            1 => {
                self.fixture.sim.network.block_outbound_tcp(victim);
                self.fixture.sim.network.split_off(victim);
                self.run_with_traffic(victim, 3 * SECOND);
                self.fixture.sim.network.reattach(victim);
                self.run_with_traffic(victim, 10 * SECOND);
            }
            // A peer restarts, and so forgets its events, while the victim is down.
            2 => {
                self.fixture.stop_node(victim);
                self.run_with_traffic(victim, duration);
                self.fixture.run(SECOND);
                self.restart(other);
                self.start(victim);
            }
            // A sender restarts during a partition, and the keeper returns later than the sender.
            3 => {
                self.fixture.sim.network.split_off(KEEPER);
                self.fixture.sim.network.split_off(victim);
                self.fixture.send_at_interval(&[victim], 3, 4 * SECOND);
                self.restart(victim);
                self.fixture.sim.network.reattach(victim);
                self.fixture.run(5 * SECOND);
                self.fixture.sim.network.reattach(KEEPER);
                self.fixture.sim.join(KEEPER, victim);
            }
            4 => {
                let now = self.fixture.sim.now;
                self.fixture
                    .history
                    .record_pause(victim, now..now + duration);
                self.fixture.sim.pause(victim);
                self.run_with_traffic(victim, duration);
                self.fixture.sim.resume(victim);
            }
            5 => {
                self.fixture.sim.network.loss_rate = 0.2;
                self.run_with_traffic(victim, duration);
                self.fixture.sim.network.loss_rate = 0.0;
            }
            _ => self.reboot_by_handler(victim),
        }
    }

    /// Sends an event or a query whose handler kills the victim, and restarts the victim like a
    /// service manager.
    fn reboot_by_handler(&mut self, victim: usize) {
        let name = reboot_name(victim);
        let is_query = self.pick(0..2) == 0;
        if is_query {
            self.request_count += 1;
        }
        self.fixture.sim.with_serf(KEEPER, |serf, now| {
            if is_query {
                let request = QueryParams::new(&name);
                serf.send(now, QueryKind::GroupRequest, request).unwrap();
            } else {
                // The history checker ignores coalesced events, so the name may repeat.
                serf.user_event(now, &name, b"", true).unwrap();
            }
        });
        let deadline = self.fixture.sim.now + 10 * SECOND;
        let earlier_run_count = self.handler_runs.len();
        while self.fixture.sim.step(deadline).is_some() {
            let driver = &mut self.fixture.sim.process_mut(victim).app;
            if let Some(handler) = driver.started_handler.take() {
                let is_request = handler.iter().any(|(name, _)| name == "SERF_QUERY_NAME");
                let request_number = if is_request { self.request_count } else { 0 };
                let run = (victim, handler.clone(), request_number);
                let is_first_run = self.handler_runs.insert(run);
                assert!(is_first_run, "n{victim} runs a handler twice: {handler:?}");
                let saved_until = self.fixture.sim.now - 2 * DEFAULT_FLUSH_INTERVAL;
                self.fixture.kill_node(victim, saved_until);
                self.start(victim);
            }
        }
        assert!(is_query || self.handler_runs.len() > earlier_run_count);
    }

    /// Runs `count` new senders one after the other.
    fn run_jobs(&mut self, count: usize) {
        for _ in 0..count {
            self.fixture.start_node(JOB_NODE);
            self.fixture.sim.join(JOB_NODE, KEEPER);
            self.fixture.send_event(JOB_NODE);
            self.fixture.run(10 * MILLISECOND);
            self.fixture.destroy_node(JOB_NODE);
        }
    }

    /// Waits until the members agree and have all events of the keeper, then removes the firewalls.
    fn recover(&mut self) {
        let step = self.timing.probe_interval.max(SECOND);
        let deadline = self.fixture.sim.now + 200 * step;
        loop {
            self.fixture.run(step);
            let Some(skipped) = self.fixture.history.find_missing_event_of(KEEPER) else {
                break;
            };
            assert!(self.fixture.sim.now < deadline, "{skipped}");
        }
        let fixture = &mut self.fixture;
        fixture.sim.network.heal();
        fixture.sim.run_until(200 * step, Simulation::is_converged);
    }
}

#[test]
#[ignore = "slow"]
fn no_event_is_skipped_while_reachable_member_holds_it() {
    let seed_count = std::env::var("SEEDS").map_or(10, |count| count.parse().unwrap());
    let mut failed_seeds: Vec<u64> = Vec::new();
    for seed in 0..seed_count {
        let result = std::panic::catch_unwind(|| {
            let mut history = History::new(seed);
            for _ in 0..8 {
                history.inject_fault();
                history.recover();
            }
        });
        if result.is_err() {
            failed_seeds.push(seed);
        }
    }
    assert!(failed_seeds.is_empty(), "{failed_seeds:?}");
}

/// A node remembers 1,024 senders. Each node forgets at other times, because the faults change the
/// order of arrival. `SENDERS=5000` runs a longer history.
#[test]
#[ignore = "slow"]
fn forgotten_senders_cause_no_duplicates_and_no_idle_traffic() {
    let mut history = History::new(5);
    let measure_idle_bytes = |history: &mut History| {
        history.fixture.run(120 * SECOND);
        let bytes_before = history.fixture.sim.bytes_sent;
        history.fixture.run(300 * SECOND);
        history.fixture.sim.bytes_sent - bytes_before
    };
    history.fixture.send_event(KEEPER);
    history.run_jobs(1);
    let bytes_before = measure_idle_bytes(&mut history);
    let sender_count = std::env::var("SENDERS").map_or(1250, |count| count.parse().unwrap());
    for _ in 0..sender_count / 250 {
        history.run_jobs(250);
        history.recover();
        history.inject_fault();
        history.recover();
    }
    let bytes_after = measure_idle_bytes(&mut history);
    println!("{bytes_before} idle bytes before, {bytes_after} after");
    // The Lamport times in acks have grown by a few bytes, and with them the header of the
    // extension field.
    assert!(bytes_after < bytes_before * 106 / 100);
    for node in 0..NODE_COUNT {
        assert!(history.fixture.counter_value(node, "event_senders") <= 1024);
    }
}
