//! The delivery guarantees for user events, one fault at a time. The [`History`] checker watches every test.

mod horizon;
mod leave;

use std::time::Duration;

use serfling::cluster::{Cluster, Output};
use serfling::gossip::internals::{Key, Keyring};
use serfling::model::{Event, Operation, Outcome, QueryRequest, StatValue};
use serfling::node::NodeEvent;
use serfling::rpc;
use serfling::serf::SerfConfig;

use super::SECOND;
use super::history::History;
use super::world::{Owner, World};

const MILLISECOND: Duration = Duration::from_millis(1);

/// A cluster whose nodes have snapshots.
struct Scenario {
    world: World,
    history: History,
    configure: fn(&mut SerfConfig),
    /// The nodes that have received a query.
    queried: Vec<usize>,
    sent: usize,
}

fn encrypt(config: &mut SerfConfig) {
    config.gossip.envelope.keyring = Some(Keyring::new(Key::new(&[7; 16]).unwrap()));
}

impl Scenario {
    fn new(seed: u64, count: usize) -> Self {
        Self::with(seed, count, |_| {})
    }

    fn with(seed: u64, count: usize, configure: fn(&mut SerfConfig)) -> Self {
        let mut world = World::new(seed);
        world.journal = Some(Vec::new());
        world.stream_delays = Some(Vec::new());
        let mut scenario = Self {
            world,
            history: History::new(10 * MILLISECOND),
            configure,
            queried: Vec::new(),
            sent: 0,
        };
        for node in 0..count {
            scenario.start(node);
            if node > 0 {
                scenario.world.join(node, 0);
            }
        }
        scenario.world.run_until(60 * SECOND, World::converged);
        scenario.run(3 * SECOND);
        scenario
    }

    fn start(&mut self, node: usize) {
        self.check();
        let mut config = self.world.config(node);
        (self.configure)(&mut config);
        let now = self.world.now;
        self.world
            .disks
            .entry(node)
            .or_default()
            .configure(now, &mut config);
        let recovered = config.snapshot.as_ref().unwrap().recovered().clone();
        self.world
            .spawn_with(node, config, rpc::Config::default(), Owner::config());
        self.history
            .start((node, self.world.node(node).run), now, &recovered);
    }

    /// Stops a node without a leave, as SIGTERM does.
    fn stop(&mut self, node: usize) {
        self.world.with(node, |serf, now| {
            serf.shutdown(now);
            serf.flush_snapshot(now);
        });
        self.check();
        self.history.end(node, Some(self.world.now));
        self.world.kill(node);
    }

    /// Kills a node and deletes its files.
    fn destroy(&mut self, node: usize) {
        self.check();
        self.history.end(node, None);
        self.world.kill(node);
        self.world.disks.remove(&node);
    }

    fn check(&mut self) {
        let delays = self.world.stream_delays.get_or_insert_default();
        self.history.record_stream_delays(delays);
        for told in self.world.journal.replace(Vec::new()).unwrap() {
            if matches!(told.event, NodeEvent::Event(Event::Query(_))) {
                self.queried.push(told.node);
            }
            let run = self.world.node(told.node).run;
            self.history.observe((told.node, run), told.at, &told.event);
        }
    }

    fn run(&mut self, time: Duration) {
        self.world.run(time);
        self.check();
    }

    /// Sends an event once the node accepts one, and returns its name.
    fn send_sized(&mut self, node: usize, bytes: usize) -> String {
        while !self.world.serf(node).has_room_for_event() {
            self.run(MILLISECOND);
        }
        self.sent += 1;
        let name = format!("e{}", self.sent);
        let payload = vec![b'x'; bytes];
        self.world.with(node, |serf, now| {
            serf.user_event(now, &name, &payload, false).unwrap()
        });
        name
    }

    fn send(&mut self, node: usize) -> String {
        self.send_sized(node, 64)
    }

    /// Sends `count` events from each of the nodes, one per `interval`.
    fn stream(&mut self, nodes: &[usize], count: usize, interval: Duration) {
        for _ in 0..count {
            nodes.iter().for_each(|node| drop(self.send(*node)));
            self.run(interval);
        }
    }

    fn query(&mut self, node: usize) {
        self.world.with(node, |serf, now| {
            serf.query(now, QueryRequest::new("load")).unwrap()
        });
    }

    /// Runs for `time`. Then every running node must have delivered all events that it is owed, and have reported no loss.
    #[track_caller]
    fn assert_complete_after(&mut self, time: Duration) {
        self.run(time);
        assert_eq!(self.history.unreported_loss(), None);
        assert_eq!(self.history.totals.reported, 0);
    }

    /// Makes a node leave, and returns the outcome.
    fn leave(&mut self, node: usize) -> Outcome {
        let leave = self
            .world
            .with(node, |serf, now| serf.start(now, Operation::Leave));
        let outcome = |world: &World| {
            let mut journal = world.journal.iter().flatten();
            journal.find_map(|told| match &told.event {
                _ if told.node != node => None,
                NodeEvent::Left => Some(Outcome::Left),
                NodeEvent::Output(Output::Completed {
                    operation_id,
                    outcome,
                }) if *operation_id == leave => Some(outcome.clone()),
                _ => None,
            })
        };
        self.world
            .run_until(30 * SECOND, |world| outcome(world).is_some());
        outcome(&self.world).unwrap()
    }

    fn counter(&self, node: usize, name: &str) -> u64 {
        let mut found = None;
        self.world.serf(node).visit_counters(&mut |key, value| {
            if let (true, StatValue::Count(count)) = (key == name, value) {
                found = Some(count);
            }
        });
        found.unwrap()
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn long_burst_arrives_in_order_despite_loss_and_reordering() {
    for loss in [0.0, 0.1] {
        let mut scenario = Scenario::new(1, 4);
        scenario.world.network.loss = loss;
        for _ in 0..12_000 {
            scenario.send(0);
        }
        scenario.assert_complete_after(20 * SECOND);
        assert_eq!(scenario.history.delivered(3), 12_000);
    }
}

#[test]
fn small_event_does_not_overtake_a_large_one() {
    let mut scenario = Scenario::with(2, 3, |config| config.user_event_bytes_max = 9216);
    for _ in 0..5 {
        scenario.send_sized(0, 9000);
        scenario.send(0);
    }
    scenario.assert_complete_after(SECOND);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn both_sides_of_a_partition_catch_up() {
    let mut scenario = Scenario::new(3, 8);
    scenario.send(0);
    (0..4).for_each(|node| scenario.world.network.put(node, 2));
    // Node 7 sends its first event during the partition.
    scenario.stream(&[0, 7], 1200, 50 * MILLISECOND);
    scenario.world.network.heal();
    scenario.world.run_until(60 * SECOND, World::converged);
    scenario.assert_complete_after(10 * SECOND);
    assert_eq!(scenario.history.delivered(2), 2401);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn paused_node_catches_up() {
    let mut scenario = Scenario::new(4, 3);
    scenario.send(0);
    scenario.world.pause(2);
    scenario.stream(&[0], 1200, 50 * MILLISECOND);
    scenario.world.resume(2);
    scenario.assert_complete_after(10 * SECOND);
    assert_eq!(scenario.history.delivered(2), 1201);
}

#[test]
fn last_event_is_repaired_although_no_later_one_reveals_the_gap() {
    let mut scenario = Scenario::new(5, 5);
    scenario.send(0);
    scenario.run(SECOND);
    scenario.world.network.put(4, 2);
    scenario.send(0);
    scenario.run(3 * SECOND);
    scenario.world.network.heal();
    scenario.assert_complete_after(4 * SECOND);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn node_that_was_down_with_a_snapshot_gets_exactly_what_it_missed() {
    let mut scenario = Scenario::new(6, 3);
    scenario.stream(&[0, 2], 10, MILLISECOND);
    scenario.stop(2);
    // Node 1 is a sender of which the snapshot has no cursor.
    scenario.stream(&[0, 1], 350, 340 * MILLISECOND);
    scenario.start(2);
    // As `retry_join` does.
    scenario.world.join(2, 0);
    scenario.assert_complete_after(3 * SECOND);
    assert_eq!(scenario.history.delivered(2), 720);
}

#[test]
fn node_whose_peers_left_before_it_stopped_catches_up() {
    let mut scenario = Scenario::new(6, 2);
    scenario
        .world
        .with(0, |serf, now| serf.start(now, Operation::Leave));
    scenario.run(10 * SECOND);
    scenario.destroy(0);
    scenario.stop(1);
    scenario.start(0);
    scenario.stream(&[0], 5, 3 * SECOND);
    scenario.start(1);
    scenario.world.join(1, 0);
    scenario.assert_complete_after(3 * SECOND);
    assert_eq!(scenario.history.delivered(1), 5);
}

#[test]
fn catch_up_keeps_the_order_between_senders() {
    let mut scenario = Scenario::new(7, 3);
    scenario.stop(2);
    for _ in 0..10 {
        scenario.stream(&[0], 1, SECOND);
        scenario.stream(&[1], 1, SECOND);
    }
    scenario.start(2);
    scenario.world.run(3 * SECOND);
    let journal = scenario.world.journal.iter().flatten();
    let ltimes = journal.filter_map(|told| match &told.event {
        NodeEvent::Event(Event::User(event)) => Some(event.ltime),
        _ => None,
    });
    assert_eq!(ltimes.collect::<Vec<_>>(), Vec::from_iter(1..=20));
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn evicted_events_are_reported_and_a_quiet_sender_loses_none() {
    let mut scenario = Scenario::with(8, 4, |config| config.event_history_bytes_max = 20_000);
    scenario.stream(&[0, 1], 1, SECOND);
    scenario.stop(3);
    scenario.stream(&[1], 10, 100 * MILLISECOND);
    scenario.stream(&[0], 1000, 30 * MILLISECOND);
    assert!(scenario.counter(0, "event_history_bytes") <= 20_000);
    scenario.start(3);
    scenario.run(5 * SECOND);
    let history = &scenario.history;
    let lost = history.reported(3, 0);
    assert!((800..1000).contains(&lost), "{lost}");
    assert_eq!(history.delivered(3) as u64 + lost, 1012);
    assert_eq!(scenario.counter(3, "events_lost"), lost);
}

#[test]
fn nodes_without_a_history_deliver_in_order_and_report_what_they_miss() {
    let mut scenario = Scenario::with(9, 3, |config| config.event_history_bytes_max = 0);
    scenario.stream(&[0], 50, MILLISECOND);
    scenario.assert_complete_after(5 * SECOND);
    scenario.stop(2);
    scenario.stream(&[0], 7, SECOND);
    scenario.run(15 * SECOND);
    scenario.start(2);
    scenario.run(5 * SECOND);
    assert_eq!(scenario.history.reported(2, 0), 7);
    assert_eq!(scenario.counter(0, "event_history_bytes"), 0);
}

#[test]
fn unrepairable_gap_delays_only_its_sender_and_for_30_seconds() {
    let mut scenario = Scenario::new(10, 3);
    scenario.stream(&[0, 1], 1, SECOND);
    (0..3).for_each(|node| scenario.world.network.block_connections(node));
    scenario.world.network.put(2, 2);
    scenario.send(0);
    scenario.run(3 * SECOND);
    scenario.world.network.put(2, 1);
    let (delayed, other) = (scenario.send(0), scenario.send(1));
    scenario.run(SECOND);
    assert!(scenario.history.delivered_at(2, &other).is_some());
    assert_eq!(scenario.history.delivered_at(2, &delayed), None);
    scenario.run(29 * SECOND + 10 * MILLISECOND);
    assert!(scenario.history.delivered_at(2, &delayed).is_some());
    assert_eq!(scenario.history.reported(2, 0), 1);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn node_that_cannot_open_connections_catches_up() {
    let mut scenario = Scenario::with(11, 4, encrypt);
    scenario.world.network.block_connections(0);
    scenario.world.network.put(0, 2);
    scenario.stream(&[1], 1000, 2 * MILLISECOND);
    scenario.run(SECOND);
    scenario.world.network.put(0, 1);
    scenario.assert_complete_after(20 * SECOND);
}

#[test]
fn encrypted_seed_that_cannot_open_connections_delivers_events_and_queries() {
    let mut scenario = Scenario::with(12, 1, encrypt);
    scenario.world.network.block_connections(0);
    scenario.start(1);
    scenario.world.join(1, 0);
    scenario.world.run_until(5 * SECOND, World::converged);
    let event = scenario.send(1);
    scenario.query(1);
    scenario.run(SECOND);
    assert!(scenario.history.delivered_at(0, &event).is_some());
    assert!(scenario.queried.contains(&0));
}

#[test]
fn encrypted_node_that_has_just_restarted_delivers_new_events_and_queries_only() {
    for seed in 0..4 {
        let mut scenario = Scenario::with(seed, 3, encrypt);
        scenario.stream(&[1], 5, 20 * MILLISECOND);
        scenario.destroy(0);
        scenario.start(0);
        scenario.run(MILLISECOND);
        let event = scenario.send(1);
        scenario.query(2);
        scenario.run(5 * SECOND);
        assert!(
            scenario.history.delivered_at(0, &event).is_some(),
            "seed {seed}"
        );
        assert!(scenario.queried.contains(&0), "seed {seed}");
    }
}

#[test]
fn lone_encrypted_server_gets_the_events_of_jobs_behind_nat() {
    let mut scenario = Scenario::with(13, 1, encrypt);
    for job in 1..4 {
        scenario.world.network.mask(job);
        scenario.start(job);
        scenario.world.join(job, 0);
        scenario.stream(&[job], 3, Duration::ZERO);
        scenario.query(job);
        scenario
            .world
            .with(job, |serf, now| serf.start(now, Operation::Leave));
        scenario.run(4 * SECOND);
        scenario.destroy(job);
        assert_eq!(scenario.history.delivered(0), 3 * job);
        assert_eq!(
            scenario.queried.iter().filter(|node| **node == 0).count(),
            job
        );
    }
}

/// Every node misses a few direct sends, which gossip or a sync has to repair.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn loss_in_a_large_cluster_causes_few_syncs() {
    let mut scenario = Scenario::new(22, 100);
    scenario.run(10 * SECOND);
    scenario.world.network.loss = 0.01;
    scenario.stream(&[0], 100, 100 * MILLISECOND);
    scenario.assert_complete_after(5 * SECOND);
    let syncs = (0..100).map(|node| scenario.counter(node, "event_syncs"));
    let syncs: u64 = syncs.sum();
    println!("{syncs} syncs for about 100 lost packets");
    assert!(syncs < 300, "{syncs}");
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn old_events_cost_no_bytes_in_joins_and_push_pulls() {
    let bytes = [0, 512].map(|events| {
        let mut scenario = Scenario::new(19, 3);
        for _ in 0..events {
            scenario.send_sized(0, 400);
        }
        scenario.run(60 * SECOND);
        let stream_bytes = |scenario: &Scenario| {
            let nodes = scenario.world.running();
            nodes
                .map(|node| scenario.counter(node, "stream_bytes_out"))
                .sum::<u64>()
        };
        let before = stream_bytes(&scenario);
        scenario.start(3);
        scenario.world.join(3, 0);
        scenario.world.join(1, 2);
        scenario.run(400 * SECOND);
        stream_bytes(&scenario) - before
    });
    assert!(bytes[1] < 2 * bytes[0] + 2000, "{bytes:?}");
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn forgotten_origins_are_not_delivered_again() {
    let mut scenario = Scenario::new(20, 2);
    for _ in 0..1100 {
        scenario.start(2);
        scenario.world.join(2, 0);
        scenario.run(30 * MILLISECOND);
        scenario.send(2);
        scenario.run(30 * MILLISECOND);
        scenario.destroy(2);
    }
    scenario.stop(1);
    scenario.start(1);
    scenario.assert_complete_after(120 * SECOND);
    assert_eq!(
        [0, 1].map(|node| scenario.history.delivered(node)),
        [1100; 2]
    );
    assert_eq!(scenario.counter(0, "event_senders"), 1024);
}

/// Prints the figures of `docs/internals.md`. Run it with `--ignored --nocapture`; `NODES` sets the cluster size.
#[test]
#[ignore = "manual: prints measurements"]
fn sync_rate_figures() {
    const SECONDS: u32 = 10;
    let count = std::env::var("NODES").map_or(100, |count| count.parse().unwrap());
    let mut scenario = Scenario::new(1, count);
    scenario.run(10 * SECOND);
    scenario.world.network.loss = 0.01;
    let syncs = |scenario: &Scenario| -> u64 {
        (0..count)
            .map(|node| scenario.counter(node, "event_syncs"))
            .sum()
    };
    for rate in [1, 10, 100] {
        let before = syncs(&scenario);
        scenario.stream(&[0], (rate * SECONDS) as usize, SECOND / rate);
        let per_second = (syncs(&scenario) - before) as f64 / f64::from(SECONDS);
        println!("{count} nodes, {rate} events per second: {per_second} syncs per second in total");
        scenario.assert_complete_after(15 * SECOND);
    }
}
