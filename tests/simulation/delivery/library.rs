//! Random histories that are observed where an embedding application reads them: at its [`Events`]
//! receiver.
//!
//! The applications read slowly, so that they have unread events when they restart. Node 0 never
//! restarts, so it can always supply the events that another node has missed.

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serfling::test::Network;
use serfling::{Config, Event, Events, Node};

use crate::SECOND;
use crate::history::{HistoryChecker, ProcessId};

const NODE_COUNT: usize = 4;

/// One run of an application.
struct Application {
    node: Node,
    events: Events,
    run: u32,
}

struct History {
    network: Network,
    started_at: Instant,
    /// `None` while an application is down.
    applications: [Option<Application>; NODE_COUNT],
    event_buffer_bytes: usize,
    checker: HistoryChecker,
    rng: StdRng,
    sent_count: u64,
}

impl History {
    fn new(seed: u64, event_buffer_bytes: usize) -> Self {
        let mut history = Self {
            network: Network::new(seed),
            started_at: Instant::now(),
            applications: Default::default(),
            event_buffer_bytes,
            checker: HistoryChecker::new(Duration::ZERO),
            rng: StdRng::seed_from_u64(seed),
            sent_count: 0,
        };
        for index in 0..NODE_COUNT {
            history.checker.record_consumer(index, history.now());
            history.start(index, 1);
        }
        history.network.run_for(10 * SECOND);
        history
    }

    fn now(&self) -> Instant {
        self.started_at + self.network.elapsed()
    }

    fn start(&mut self, index: usize, run: u32) {
        let config = Config::new(format!("n{index}"))
            .seeds(["n0"])
            .state_dir("state")
            .event_buffer_bytes(self.event_buffer_bytes);
        let (node, events) = self.network.start(config).unwrap();
        self.applications[index] = Some(Application { node, events, run });
        // An application that never reads has declared that it needs no events.
        self.read(index, 1);
    }

    /// Lets an application read up to `count_max` events, if it is running.
    fn read(&mut self, index: usize, count_max: usize) {
        let now = self.now();
        let Some(Application { events, .. }) = &mut self.applications[index] else {
            return;
        };
        for _ in 0..count_max {
            let Ok(event) = events.try_next() else {
                break;
            };
            match event {
                Event::User(event) => self.checker.check_consumed(index, now, event.name()),
                Event::Lost(lost) => {
                    let sender = lost.sender().unwrap_or_default();
                    self.checker
                        .record_consumer_loss(index, now, sender, lost.count().unwrap());
                }
                unexpected => panic!("{unexpected:?}"),
            }
        }
    }

    /// Sends events from random nodes for a few seconds, faster than the applications read them.
    fn run_with_traffic(&mut self) {
        for _ in 0..20 {
            let index = self.rng.random_range(0..NODE_COUNT);
            if let Some(Application { node, run, .. }) = &self.applications[index] {
                self.sent_count += 1;
                let name = format!("e{}", self.sent_count);
                let sender = ProcessId {
                    node: index,
                    run: *run,
                };
                self.network
                    .block_on(node.broadcast(&name, [0; 100]))
                    .unwrap();
                self.checker
                    .record_accepted(sender, self.now(), &name, self.sent_count);
            }
            self.network.run_for(SECOND / 5);
            let reader = self.rng.random_range(0..NODE_COUNT);
            let count_max = self.rng.random_range(0..6);
            self.read(reader, count_max);
        }
    }

    /// Restarts an application, which drops its node and its receiver in one of the possible
    /// orders.
    fn restart(&mut self, index: usize) {
        let Application { node, events, run } = self.applications[index].take().unwrap();
        match self.rng.random_range(0..4) {
            0 => {
                drop(node);
                drop(events);
            }
            1 => {
                drop(events);
                drop(node);
            }
            2 => self.network.block_on(node.stop()).unwrap(),
            _ => {
                drop(events);
                self.run_with_traffic();
                drop(node);
            }
        }
        self.checker.record_exit(index, Some(self.now()));
        self.run_with_traffic();
        self.start(index, run + 1);
    }

    /// Injects random faults under traffic, and then lets all applications read what remains.
    fn run(mut self) -> HistoryChecker {
        for _ in 0..8 {
            let victim = self.rng.random_range(1..NODE_COUNT);
            match self.rng.random_range(0..3) {
                0 => self.network.partition([format!("n{victim}")]),
                1 => self.network.set_loss(0.2),
                _ => {}
            }
            self.run_with_traffic();
            self.network.heal();
            self.network.set_loss(0.0);
            self.network.run_for(20 * SECOND);
            self.restart(victim);
            self.network.run_for(10 * SECOND);
        }
        for index in 0..NODE_COUNT {
            self.read(index, usize::MAX);
        }
        self.checker
    }
}

#[test]
#[ignore = "slow"]
fn receiver_gets_every_event_across_faults_and_restarts() {
    for seed in 0..4 {
        let checker = History::new(seed, 1024 * 1024).run();
        assert_eq!(checker.find_unreported_loss(), None, "seed {seed}");
        assert_eq!(checker.totals.reported_lost_count, 0, "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn receiver_with_small_buffer_is_told_about_every_loss() {
    for seed in 0..4 {
        let checker = History::new(seed, 4096).run();
        assert_eq!(checker.find_unreported_loss(), None, "seed {seed}");
        assert_ne!(checker.totals.reported_lost_count, 0, "seed {seed}");
    }
}
