//! Tests the delivery guarantees for user events, one fault at a time. Every test also runs the history checker,
//! which catches duplicate, reordered and stale deliveries.
//!
//! Each node tracks its position in each sender's event sequence with a *cursor*, and fetches missing events from a
//! peer's event history in a *sync*.

mod horizon;
mod leave;

use std::time::Duration;

use serfling::cluster::{Cluster, Output};
use serfling::gossip::internals::{EncryptionKey, Keyring};
use serfling::model::{Event, Operation, OperationOutcome, QueryRequest, StatValue};
use serfling::node::NodeEvent;
use serfling::rpc;
use serfling::serf::SerfConfig;

use super::SECOND;
use super::history::HistoryChecker;
use super::simulator::{AgentDriver, Simulation};

const MILLISECOND: Duration = Duration::from_millis(1);

/// A simulated cluster with snapshots, whose events are fed to a history checker.
struct Scenario {
    sim: Simulation,
    history: HistoryChecker,
    /// Adjusts each node's configuration before the node starts.
    configure: fn(&mut SerfConfig),
    /// The receiving node of each query delivery so far.
    query_receivers: Vec<usize>,
    /// Number of events sent so far, which makes their names unique.
    sent_count: usize,
}

fn enable_encryption(config: &mut SerfConfig) {
    config.gossip.envelope.keyring = Some(Keyring::new(EncryptionKey::new(&[7; 16]).unwrap()));
}

impl Scenario {
    fn new(seed: u64, node_count: usize) -> Self {
        Self::with_config(seed, node_count, |_| {})
    }

    /// Starts `node_count` nodes, and runs the simulation until the cluster has converged.
    fn with_config(seed: u64, node_count: usize, configure: fn(&mut SerfConfig)) -> Self {
        let mut sim = Simulation::new(seed);
        sim.journal = Some(Vec::new());
        sim.stream_delays = Some(Vec::new());
        let mut scenario = Self {
            sim,
            history: HistoryChecker::new(10 * MILLISECOND),
            configure,
            query_receivers: Vec::new(),
            sent_count: 0,
        };
        for node in 0..node_count {
            scenario.start_node(node);
            if node > 0 {
                scenario.sim.join(node, 0);
            }
        }
        scenario
            .sim
            .run_until(60 * SECOND, Simulation::is_converged);
        scenario.run(3 * SECOND);
        scenario
    }

    /// Starts or restarts a node, from its snapshot if one exists. The node does not join explicitly.
    fn start_node(&mut self, node: usize) {
        self.drain_and_check_journal();
        let mut config = self.sim.config(node);
        (self.configure)(&mut config);
        let now = self.sim.now;
        self.sim
            .disks
            .entry(node)
            .or_default()
            .load_into_config(now, &mut config);
        let recovered = config.snapshot.as_ref().unwrap().state().clone();
        self.sim.spawn_with(
            node,
            config,
            rpc::Config::default(),
            AgentDriver::default_config(),
        );
        self.history
            .record_start((node, self.sim.node(node).run_number), now, &recovered);
    }

    /// Shuts a node down without leaving the cluster, as SIGTERM does. Its snapshot is flushed.
    fn stop_node(&mut self, node: usize) {
        self.sim.with_serf(node, |serf, now| {
            serf.shutdown(now);
            serf.flush_snapshot(now);
        });
        self.drain_and_check_journal();
        self.history.record_exit(node, Some(self.sim.now));
        self.sim.kill(node);
    }

    /// Kills a node and deletes its files.
    fn destroy_node(&mut self, node: usize) {
        self.drain_and_check_journal();
        self.history.record_exit(node, None);
        self.sim.kill(node);
        self.sim.disks.remove(&node);
    }

    /// Passes the events that the simulator has recorded in its journal to the history checker, which panics on a
    /// violation.
    fn drain_and_check_journal(&mut self) {
        let delays = self.sim.stream_delays.get_or_insert_default();
        self.history.record_stream_delays(delays);
        for entry in self.sim.journal.replace(Vec::new()).unwrap() {
            if matches!(entry.event, NodeEvent::Event(Event::Query(_))) {
                self.query_receivers.push(entry.node);
            }
            let run = self.sim.node(entry.node).run_number;
            self.history
                .check_delivery_guarantees((entry.node, run), entry.at, &entry.event);
        }
    }

    fn run(&mut self, duration: Duration) {
        self.sim.run(duration);
        self.drain_and_check_journal();
    }

    /// Waits until the node has capacity, sends an event, and returns the event's name.
    fn send_event_of_size(&mut self, node: usize, payload_len: usize) -> String {
        while !self.sim.serf(node).has_event_capacity() {
            self.run(MILLISECOND);
        }
        self.sent_count += 1;
        let name = format!("e{}", self.sent_count);
        let payload = vec![b'x'; payload_len];
        self.sim.with_serf(node, |serf, now| {
            serf.user_event(now, &name, &payload, false).unwrap()
        });
        name
    }

    fn send_event(&mut self, node: usize) -> String {
        self.send_event_of_size(node, 64)
    }

    /// Sends `event_count` events from each of the `senders`, one per `interval`.
    fn send_at_interval(&mut self, senders: &[usize], event_count: usize, interval: Duration) {
        for _ in 0..event_count {
            senders.iter().for_each(|node| drop(self.send_event(*node)));
            self.run(interval);
        }
    }

    fn send_query(&mut self, node: usize) {
        self.sim.with_serf(node, |serf, now| {
            serf.query(now, QueryRequest::new("load")).unwrap()
        });
    }

    /// Runs for `duration`, then asserts that no running node has missed an event or reported a loss.
    #[track_caller]
    fn assert_complete_after(&mut self, duration: Duration) {
        self.run(duration);
        assert_eq!(self.history.find_unreported_loss(), None);
        assert_eq!(self.history.totals.reported_lost, 0);
    }

    /// Makes a node leave, and returns the outcome.
    fn leave(&mut self, node: usize) -> OperationOutcome {
        let leave_id = self
            .sim
            .with_serf(node, |serf, now| serf.start(now, Operation::Leave));
        let find_outcome = |sim: &Simulation| {
            let mut journal = sim.journal.iter().flatten();
            journal.find_map(|entry| match &entry.event {
                _ if entry.node != node => None,
                NodeEvent::Left => Some(OperationOutcome::Left),
                NodeEvent::Output(Output::Completed {
                    operation_id,
                    outcome,
                }) if *operation_id == leave_id => Some(outcome.clone()),
                _ => None,
            })
        };
        self.sim
            .run_until(30 * SECOND, |sim| find_outcome(sim).is_some());
        find_outcome(&self.sim).unwrap()
    }

    /// Returns the value of one of a node's named counters.
    fn counter_value(&self, node: usize, name: &str) -> u64 {
        let mut result = None;
        self.sim
            .serf(node)
            .visit_counters(&mut |counter_name, value| {
                if let (true, StatValue::Count(count)) = (counter_name == name, value) {
                    result = Some(count);
                }
            });
        result.unwrap()
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn long_burst_arrives_in_order_despite_loss_and_reordering() {
    for loss in [0.0, 0.1] {
        let mut scenario = Scenario::new(1, 4);
        scenario.sim.network.loss_rate = loss;
        for _ in 0..12_000 {
            scenario.send_event(0);
        }
        scenario.assert_complete_after(20 * SECOND);
        assert_eq!(scenario.history.delivered_count(3), 12_000);
    }
}

#[test]
fn small_event_does_not_overtake_a_large_one() {
    let mut scenario = Scenario::with_config(2, 3, |config| config.user_event_bytes_max = 9216);
    for _ in 0..5 {
        scenario.send_event_of_size(0, 9000);
        scenario.send_event(0);
    }
    scenario.assert_complete_after(SECOND);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn both_sides_of_a_partition_catch_up() {
    let mut scenario = Scenario::new(3, 8);
    scenario.send_event(0);
    (0..4).for_each(|node| scenario.sim.network.set_partition_mask(node, 2));
    // Node 7 sends its first event during the partition.
    scenario.send_at_interval(&[0, 7], 1200, 50 * MILLISECOND);
    scenario.sim.network.heal();
    scenario
        .sim
        .run_until(60 * SECOND, Simulation::is_converged);
    scenario.assert_complete_after(10 * SECOND);
    assert_eq!(scenario.history.delivered_count(2), 2401);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn paused_node_catches_up() {
    let mut scenario = Scenario::new(4, 3);
    scenario.send_event(0);
    scenario.sim.pause(2);
    scenario.send_at_interval(&[0], 1200, 50 * MILLISECOND);
    scenario.sim.resume(2);
    scenario.assert_complete_after(10 * SECOND);
    assert_eq!(scenario.history.delivered_count(2), 1201);
}

/// The lost event is the sender's last, so no later event reveals the gap.
#[test]
fn tail_loss_is_repaired() {
    let mut scenario = Scenario::new(5, 5);
    scenario.send_event(0);
    scenario.run(SECOND);
    scenario.sim.network.set_partition_mask(4, 2);
    scenario.send_event(0);
    scenario.run(3 * SECOND);
    scenario.sim.network.heal();
    scenario.assert_complete_after(4 * SECOND);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn restarted_node_receives_exactly_the_missed_events() {
    let mut scenario = Scenario::new(6, 3);
    scenario.send_at_interval(&[0, 2], 10, MILLISECOND);
    scenario.stop_node(2);
    // Node 1 has not sent any events yet, so the snapshot has no cursor for it.
    scenario.send_at_interval(&[0, 1], 350, 340 * MILLISECOND);
    scenario.start_node(2);
    // Join explicitly, as `retry_join` would.
    scenario.sim.join(2, 0);
    scenario.assert_complete_after(3 * SECOND);
    assert_eq!(scenario.history.delivered_count(2), 720);
}

#[test]
fn node_whose_peers_left_before_it_stopped_catches_up() {
    let mut scenario = Scenario::new(6, 2);
    scenario
        .sim
        .with_serf(0, |serf, now| serf.start(now, Operation::Leave));
    scenario.run(10 * SECOND);
    scenario.destroy_node(0);
    scenario.stop_node(1);
    scenario.start_node(0);
    scenario.send_at_interval(&[0], 5, 3 * SECOND);
    scenario.start_node(1);
    scenario.sim.join(1, 0);
    scenario.assert_complete_after(3 * SECOND);
    assert_eq!(scenario.history.delivered_count(1), 5);
}

#[test]
fn catch_up_keeps_the_order_between_senders() {
    let mut scenario = Scenario::new(7, 3);
    scenario.stop_node(2);
    for _ in 0..10 {
        scenario.send_at_interval(&[0], 1, SECOND);
        scenario.send_at_interval(&[1], 1, SECOND);
    }
    scenario.start_node(2);
    scenario.sim.run(3 * SECOND);
    let journal = scenario.sim.journal.iter().flatten();
    let ltimes = journal.filter_map(|entry| match &entry.event {
        NodeEvent::Event(Event::User(event)) => Some(event.ltime),
        _ => None,
    });
    assert_eq!(ltimes.collect::<Vec<_>>(), Vec::from_iter(1..=20));
}

/// Node 0 overflows the event history while node 3 is down. The few events of node 1 must not be evicted to make
/// room.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn evicted_events_are_reported_and_a_quiet_sender_loses_none() {
    let mut scenario =
        Scenario::with_config(8, 4, |config| config.event_history_bytes_max = 20_000);
    scenario.send_at_interval(&[0, 1], 1, SECOND);
    scenario.stop_node(3);
    scenario.send_at_interval(&[1], 10, 100 * MILLISECOND);
    scenario.send_at_interval(&[0], 1000, 30 * MILLISECOND);
    assert!(scenario.counter_value(0, "event_history_bytes") <= 20_000);
    scenario.start_node(3);
    scenario.run(5 * SECOND);
    let history = &scenario.history;
    let lost_count = history.reported_lost_count(3, 0);
    assert!((800..1000).contains(&lost_count), "{lost_count}");
    // Each of the 2 + 10 + 1000 events is either delivered or reported as lost.
    assert_eq!(history.delivered_count(3) as u64 + lost_count, 1012);
    assert_eq!(scenario.counter_value(3, "events_lost"), lost_count);
}

#[test]
fn disabled_history_keeps_order_and_reports_losses() {
    let mut scenario = Scenario::with_config(9, 3, |config| config.event_history_bytes_max = 0);
    scenario.send_at_interval(&[0], 50, MILLISECOND);
    scenario.assert_complete_after(5 * SECOND);
    scenario.stop_node(2);
    scenario.send_at_interval(&[0], 7, SECOND);
    scenario.run(15 * SECOND);
    scenario.start_node(2);
    scenario.run(5 * SECOND);
    assert_eq!(scenario.history.reported_lost_count(2, 0), 7);
    assert_eq!(scenario.counter_value(0, "event_history_bytes"), 0);
}

/// Node 2 misses an event from node 0 and cannot fetch it, because syncs need TCP. It holds back later events from
/// node 0 until it gives up and reports the loss.
#[test]
fn unrepairable_gap_blocks_only_its_sender_for_30_seconds() {
    let mut scenario = Scenario::new(10, 3);
    scenario.send_at_interval(&[0, 1], 1, SECOND);
    (0..3).for_each(|node| scenario.sim.network.block_outbound_tcp(node));
    scenario.sim.network.set_partition_mask(2, 2);
    scenario.send_event(0);
    scenario.run(3 * SECOND);
    scenario.sim.network.set_partition_mask(2, 1);
    let (delayed, unaffected) = (scenario.send_event(0), scenario.send_event(1));
    scenario.run(SECOND);
    assert!(scenario.history.delivered_at(2, &unaffected).is_some());
    assert_eq!(scenario.history.delivered_at(2, &delayed), None);
    scenario.run(29 * SECOND + 10 * MILLISECOND);
    assert!(scenario.history.delivered_at(2, &delayed).is_some());
    assert_eq!(scenario.history.reported_lost_count(2, 0), 1);
}

/// Node 0 misses 1,000 events while it is partitioned, and a firewall then keeps it from opening a connection for a
/// sync.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn node_that_cannot_open_connections_catches_up() {
    let mut scenario = Scenario::with_config(11, 4, enable_encryption);
    scenario.sim.network.block_outbound_tcp(0);
    scenario.sim.network.set_partition_mask(0, 2);
    scenario.send_at_interval(&[1], 1000, 2 * MILLISECOND);
    scenario.run(SECOND);
    scenario.sim.network.set_partition_mask(0, 1);
    scenario.assert_complete_after(20 * SECOND);
}

#[test]
fn encrypted_seed_that_cannot_open_connections_delivers_events_and_queries() {
    let mut scenario = Scenario::with_config(12, 1, enable_encryption);
    scenario.sim.network.block_outbound_tcp(0);
    scenario.start_node(1);
    scenario.sim.join(1, 0);
    scenario.sim.run_until(5 * SECOND, Simulation::is_converged);
    let event_name = scenario.send_event(1);
    scenario.send_query(1);
    scenario.run(SECOND);
    assert!(scenario.history.delivered_at(0, &event_name).is_some());
    assert!(scenario.query_receivers.contains(&0));
}

#[test]
fn restarted_encrypted_node_delivers_only_new_events_and_queries() {
    for seed in 0..4 {
        let mut scenario = Scenario::with_config(seed, 3, enable_encryption);
        scenario.send_at_interval(&[1], 5, 20 * MILLISECOND);
        scenario.destroy_node(0);
        scenario.start_node(0);
        scenario.run(MILLISECOND);
        let event_name = scenario.send_event(1);
        scenario.send_query(2);
        scenario.run(5 * SECOND);
        assert!(
            scenario.history.delivered_at(0, &event_name).is_some(),
            "seed {seed}"
        );
        assert!(scenario.query_receivers.contains(&0), "seed {seed}");
    }
}

#[test]
fn encrypted_server_receives_events_from_short_lived_nodes_behind_nat() {
    let mut scenario = Scenario::with_config(13, 1, enable_encryption);
    for short_lived_node in 1..4 {
        scenario.sim.network.put_behind_nat(short_lived_node);
        scenario.start_node(short_lived_node);
        scenario.sim.join(short_lived_node, 0);
        scenario.send_at_interval(&[short_lived_node], 3, Duration::ZERO);
        scenario.send_query(short_lived_node);
        scenario.sim.with_serf(short_lived_node, |serf, now| {
            serf.start(now, Operation::Leave)
        });
        scenario.run(4 * SECOND);
        scenario.destroy_node(short_lived_node);
        assert_eq!(scenario.history.delivered_count(0), 3 * short_lived_node);
        assert_eq!(
            scenario
                .query_receivers
                .iter()
                .filter(|node| **node == 0)
                .count(),
            short_lived_node
        );
    }
}

/// Every node misses about one of the packets that the sender sends directly. Gossip or a sync has to repair each
/// gap.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn loss_in_a_large_cluster_causes_few_syncs() {
    let mut scenario = Scenario::new(22, 100);
    scenario.run(10 * SECOND);
    scenario.sim.network.loss_rate = 0.01;
    scenario.send_at_interval(&[0], 100, 100 * MILLISECOND);
    scenario.assert_complete_after(5 * SECOND);
    let syncs_per_node = (0..100).map(|node| scenario.counter_value(node, "event_syncs"));
    let sync_count: u64 = syncs_per_node.sum();
    println!("{sync_count} syncs for about 100 lost packets");
    assert!(sync_count < 300, "{sync_count}");
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn old_events_cost_no_bytes_in_joins_and_push_pulls() {
    let bytes_by_history_size = [0, 512].map(|event_count| {
        let mut scenario = Scenario::new(19, 3);
        for _ in 0..event_count {
            scenario.send_event_of_size(0, 400);
        }
        scenario.run(60 * SECOND);
        let stream_bytes = |scenario: &Scenario| {
            let nodes = scenario.sim.running_nodes();
            nodes
                .map(|node| scenario.counter_value(node, "stream_bytes_out"))
                .sum::<u64>()
        };
        let bytes_before = stream_bytes(&scenario);
        scenario.start_node(3);
        scenario.sim.join(3, 0);
        scenario.sim.join(1, 2);
        scenario.run(400 * SECOND);
        stream_bytes(&scenario) - bytes_before
    });
    assert!(
        bytes_by_history_size[1] < 2 * bytes_by_history_size[0] + 2000,
        "{bytes_by_history_size:?}"
    );
}

/// Node 2 restarts without a snapshot, so each run counts as a new sender. The 1,100 runs overflow the table of 1,024
/// senders that each node keeps.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn events_of_evicted_senders_are_not_redelivered() {
    let mut scenario = Scenario::new(20, 2);
    for _ in 0..1100 {
        scenario.start_node(2);
        scenario.sim.join(2, 0);
        scenario.run(30 * MILLISECOND);
        scenario.send_event(2);
        scenario.run(30 * MILLISECOND);
        scenario.destroy_node(2);
    }
    scenario.stop_node(1);
    scenario.start_node(1);
    scenario.assert_complete_after(120 * SECOND);
    assert_eq!(
        [0, 1].map(|node| scenario.history.delivered_count(node)),
        [1100; 2]
    );
    assert_eq!(scenario.counter_value(0, "event_senders"), 1024);
}

/// Prints the sync rates quoted in `docs/internals.md`. Run it with `--ignored --nocapture`; `NODES` sets the cluster
/// size.
#[test]
#[ignore = "manual: prints measurements"]
fn measure_sync_rate() {
    const MEASUREMENT_SECS: u32 = 10;
    let node_count = std::env::var("NODES").map_or(100, |value| value.parse().unwrap());
    let mut scenario = Scenario::new(1, node_count);
    scenario.run(10 * SECOND);
    scenario.sim.network.loss_rate = 0.01;
    let total_syncs = |scenario: &Scenario| -> u64 {
        (0..node_count)
            .map(|node| scenario.counter_value(node, "event_syncs"))
            .sum()
    };
    for rate in [1, 10, 100] {
        let syncs_before = total_syncs(&scenario);
        scenario.send_at_interval(&[0], (rate * MEASUREMENT_SECS) as usize, SECOND / rate);
        let syncs_per_second =
            (total_syncs(&scenario) - syncs_before) as f64 / f64::from(MEASUREMENT_SECS);
        println!(
            "{node_count} nodes, {rate} events per second: {syncs_per_second} syncs per second in total"
        );
        scenario.assert_complete_after(15 * SECOND);
    }
}
