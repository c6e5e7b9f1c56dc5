//! Random histories that attack the safety of requests: a handler runs at most once, and not after
//! the deadline.
//!
//! Nodes restart, pause and lose packets, and their clocks drift. An attacker holds back the
//! packets to one node, and replays them at random times, including after restarts.
//!
//! `SEEDS=1000 cargo test --profile simulation --test simulation requests::chaos --
//! --include-ignored` runs more seeds.

use std::cell::Cell;
use std::collections::HashSet;

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::*;

const NODE_COUNT: usize = 3;
const ROUND_COUNT: usize = 40;

thread_local!(static ELAPSED: Cell<Duration> = const { Cell::new(Duration::ZERO) });

/// How far a clock that runs fast by this many parts per million is ahead. A node adds it to its
/// clock as suspended time.
fn lead<const PPM: u32>() -> Duration {
    ELAPSED.get() * PPM / 1_000_000
}

struct History {
    sim: Simulation,
    deadlines: HashMap<QueryId, Instant>,
    /// The packets that the attacker has seen, each with its sender and receiver.
    recorded: Vec<(usize, usize, Vec<u8>)>,
}

impl History {
    fn restart(&mut self, node: usize) {
        let leads: [fn() -> Duration; 3] = [lead::<0>, lead::<500>, lead::<990>];
        let lead = leads.choose(&mut self.sim.rng).copied();
        if self.sim.find_process(node).is_some() {
            self.sim.kill(node);
        }
        spawn(&mut self.sim, node, (node + 1) % NODE_COUNT, |config| {
            config.suspended_time = lead;
        });
    }

    fn pick(&mut self, range: std::ops::Range<u32>) -> u32 {
        self.sim.rng.random_range(range)
    }

    fn pick_node(&mut self) -> usize {
        self.pick(0..NODE_COUNT as u32) as usize
    }

    /// Runs the simulation. The attacker forwards half of the packets that it intercepts.
    fn run(&mut self, duration: Duration) {
        let deadline = self.sim.now + duration;
        while !self.sim.captured_packets.is_empty() || self.sim.step(deadline).is_some() {
            ELAPSED.set(self.sim.now - self.sim.started_at);
            for (from, packet) in std::mem::take(&mut self.sim.captured_packets) {
                let to = self.sim.attacker_node.unwrap();
                self.recorded.push((from, to, packet));
                if self.pick(0..2) == 0 {
                    self.replay(self.recorded.len() - 1);
                }
            }
        }
        self.sim.now = deadline;
        ELAPSED.set(deadline - self.sim.started_at);
    }

    fn replay(&mut self, index: usize) {
        let (from, to, packet) = self.recorded[index].clone();
        self.sim
            .inject_packet(to, Simulation::initial_addr(from), packet);
    }

    /// Sends a request, a rollout to one node or a rollout to all. Some are withdrawn. Returns
    /// the timeout.
    fn call(&mut self, from: usize, to: usize) -> Duration {
        let timeout = self.pick(50..3000) * MILLISECOND;
        let handler_time = self.pick(0..2) * self.pick(0..500) * MILLISECOND;
        let mut request = match self.pick(0..8) {
            0 => rollout(query_for(&[], handler_time, 8), timeout),
            1 => rollout(query_for(&[to], handler_time, 8), timeout),
            _ => query_for(&[to], handler_time, 8),
        };
        request.timeout = Some(timeout);
        let result = self.sim.with_serf(from, |serf, now| {
            serf.send(now, request_kind(&request), request)
        });
        // A node that has just restarted rejects rollouts.
        if let Ok(id) = result {
            self.deadlines.insert(id, self.sim.now + timeout);
            if self.pick(0..4) == 0 {
                let pause = self.pick(0..3) * MILLISECOND;
                self.run(pause);
                self.sim
                    .with_serf(from, |serf, now| serf.withdraw_request(now, id));
            }
        }
        timeout
    }

    fn run_round(&mut self) {
        let from = self.pick_node();
        let to = self.pick_node();
        let first_packet = self.recorded.len();
        self.sim.attacker_node = Some(if self.pick(0..3) == 0 { from } else { to });
        self.sim.network.loss_rate = if self.pick(0..2) == 0 { 0.0 } else { 0.2 };
        for _ in 0..8 {
            self.call(from, to);
            let pause = self.pick(0..4) * MILLISECOND;
            self.run(pause);
        }
        match self.pick(0..5) {
            0 | 1 => self.restart(to),
            2 => self.restart(from),
            // The receiver reads its socket just after a deadline, by an old reading of a slower
            // clock.
            3 if from != to => {
                self.run(Duration::ZERO);
                self.sim.attacker_node = None;
                self.run(50 * SECOND);
                self.sim.pause(to);
                let timeout = self.call(from, to);
                self.run(timeout + MILLISECOND);
                self.sim.resume(to);
            }
            _ => {}
        }
        for _ in 0..10 {
            let pause = self.pick(0..400) * MILLISECOND;
            self.run(pause);
            // Replay mostly the packets of this round.
            for first in [first_packet, first_packet, first_packet, 0] {
                if first < self.recorded.len() {
                    let index = self.sim.rng.random_range(first..self.recorded.len());
                    self.replay(index);
                }
            }
        }
        self.sim.attacker_node = None;
        self.run(2 * SECOND);
    }
}

#[test]
fn request_runs_at_most_once_and_not_after_its_deadline() {
    let seed_count = std::env::var("SEEDS").map_or(3, |count| count.parse().unwrap());
    let mut run_count = 0;
    let mut repeated_count = 0;
    let mut late_count = 0;
    let mut false_ok_count = 0;
    for seed in 0..seed_count {
        ELAPSED.set(Duration::ZERO);
        let mut history = History {
            sim: Simulation::new(seed),
            deadlines: HashMap::new(),
            recorded: Vec::new(),
        };
        history.sim.network.duplication_rate = 0.2;
        for node in (0..NODE_COUNT).rev() {
            history.restart(node);
        }
        history.run(5 * SECOND);
        for _ in 0..ROUND_COUNT {
            history.run_round();
        }

        let mut runs = HashSet::new();
        for (node, at, query) in &history.sim.shared.deliveries {
            run_count += 1;
            let is_first_run = runs.insert((format!("n{node}"), query.id));
            if !is_first_run {
                repeated_count += 1;
            }
            // A handler that waits in a queue may start as late as the deadline that it was told.
            if query.deadline.max(*at) > history.deadlines[&query.id] + MILLISECOND {
                late_count += 1;
            }
        }
        for claim in &history.sim.shared.not_run {
            assert!(!runs.contains(claim), "seed {seed}: {claim:?} has run");
        }
        for (id, results) in &history.sim.shared.results {
            for (node, status) in results {
                if *status == OutcomeStatus::Ok && !runs.contains(&(node.clone(), *id)) {
                    false_ok_count += 1;
                }
            }
        }
    }
    println!("{run_count} handlers ran");
    assert_eq!(
        (repeated_count, late_count, false_ok_count),
        (0, 0, 0),
        "repeated, late, falsely ok"
    );
    assert!(run_count > seed_count as usize * ROUND_COUNT * 4);
}
