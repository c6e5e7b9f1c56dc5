//! A soak test that simulates hours of normal operation: nodes join, leave, fail, restart and
//! change their tags, with one or two faults per minute.
//!
//! The churn pauses periodically. The cluster must then recover, and memory use must stay close to
//! its level at the first pause.

use std::time::Duration;

use rand::RngExt;

use super::{ChaosOptions, ChaosRun, ChaosSummary, DeferredAction, FaultProfile, TICK};

/// Longest period of churn between two pauses. Short runs use a quarter of their duration instead.
const CHURN_PERIOD_MAX: Duration = Duration::from_secs(45 * 60);
/// How long nodes retain failed and left members. It is short so that the simulation covers
/// reaping.
const RETENTION_PERIOD: Duration = Duration::from_secs(5 * 60);
/// Extra time after `RETENTION_PERIOD`, long enough for nodes to reap members and expire buffered
/// intents (join and leave broadcasts about nodes that are not yet known).
const REAP_GRACE_PERIOD: Duration = Duration::from_secs(6 * 60);
/// Allowed growth of resident memory, in bytes. Some growth is normal, because event buffers fill
/// up and the heap fragments.
const RESIDENT_GROWTH_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The assumed size of a memory page, which is the unit of `/proc/self/statm`.
const PAGE_BYTES: usize = 4096;

/// Runs the churn simulation for one seed.
pub(crate) fn run(options: ChaosOptions) -> ChaosSummary {
    let mut chaos = ChaosRun::new(options);
    chaos.profile = FaultProfile::Churn;
    chaos.retention = Some(RETENTION_PERIOD);
    chaos.start_all_nodes();
    let started_at = chaos.sim.now;
    let churn_period = CHURN_PERIOD_MAX.min(options.duration / 4);
    let mut first_pause_bytes = None;
    while chaos.sim.now < started_at + options.duration {
        let pause_at = chaos.sim.now + churn_period;
        while chaos.sim.now < pause_at {
            chaos.run_churn_tick();
            chaos.advance(TICK);
        }
        chaos.quiesce();
        let resident_bytes = chaos.measure_resident_bytes();
        println!(
            "{:4} min, seed {}: {} packets, {} faults, {} nodes created, recovered after {} s, {} KiB resident",
            (chaos.sim.now - started_at).as_secs() / 60,
            options.seed,
            chaos.sim.packets_sent,
            chaos.summary.fault_count,
            chaos.created_node_count,
            chaos.summary.recovery_time.as_secs(),
            resident_bytes / 1024,
        );
        let baseline_bytes = *first_pause_bytes.get_or_insert(resident_bytes);
        assert!(
            resident_bytes <= baseline_bytes + RESIDENT_GROWTH_BYTES_MAX,
            "{resident_bytes} bytes are resident, up from {baseline_bytes} at the first pause"
        );
    }
    chaos.copy_traffic_to_summary();
    chaos.summary
}

impl ChaosRun {
    /// Runs one tick of the client workload and injects at most one fault. With 600 ticks per
    /// minute, the faults below add up to about two per minute.
    fn run_churn_tick(&mut self) {
        if self.random_bool(0.01) {
            self.connect_client();
        }
        if self.random_bool(0.05) {
            self.step_random_client();
        }
        self.drive_key_rotation();
        // The width of each arm is the fault's probability per tick, in units of 1 in 100,000.
        match self.rng.random_range(0..100_000) {
            0..=79 => self.crash_random_node(),
            80..=139 => self.leave_random_node(),
            140..=179 => self.add_temporary_node(),
            180..=229 => self.pause_random_node(),
            230..=279 => self.degrade_network(),
            280..=299 if !self.is_partitioned => self.partition_network_suddenly_or_after_loss(),
            300..=329 => self.fill_disk(),
            330..=333 => self.crash_many_nodes(),
            _ => {}
        }
    }

    /// Starts a graceful leave on a random node, unless a third of the cluster is already down.
    fn leave_random_node(&mut self) {
        if self.sim.running_count() < self.options.node_count * 2 / 3 {
            return;
        }
        let Some(node) = self.pick_responsive_node() else {
            return;
        };
        self.summary.fault_count += 1;
        self.start_leave(node);
    }

    /// Adds a node that departs permanently after 30 seconds to 20 minutes.
    fn add_temporary_node(&mut self) {
        let node = self.created_node_count;
        self.created_node_count += 1;
        self.start_node(node);
        self.summary.fault_count += 1;
        let id = self.process_id(node).expect("the node is running");
        let lifetime = self.pick_duration(30..=1200);
        self.schedule(lifetime, DeferredAction::Retire(id));
    }

    /// Removes a node permanently, by either a graceful leave or a crash.
    pub(super) fn retire(&mut self, node: usize) {
        self.retired_nodes.insert(node);
        if self.rng.random() {
            self.kill_node(node);
        } else {
            self.start_leave(node);
        }
    }

    /// Pauses the churn: removes the temporary nodes and starts all permanent nodes, then asserts
    /// that the cluster recovers and reaps departed members.
    fn quiesce(&mut self) {
        for node in self.options.node_count..self.created_node_count {
            self.retired_nodes.insert(node);
            self.kill_node(node);
            self.sim.disks.remove(&node);
        }
        self.heal_and_recover();
        // Recovery stops the nodes that were still leaving, so they can be restarted only now.
        for node in 0..self.options.node_count {
            if self.sim.find_process(node).is_none() {
                self.start_node(node);
            }
        }
        self.heal_and_recover();
        self.assert_state_released();
        self.advance(RETENTION_PERIOD + self.scale_timeout(REAP_GRACE_PERIOD));
        self.assert_state_released();
        if let Some(problem) = self
            .sim
            .find_disagreement()
            .or_else(|| self.find_unreaped_state())
        {
            panic!("after the churn: {problem}");
        }
        self.ledger.clear_deliveries();
        self.handlers.forget_started_events();
        self.is_recovering = false;
    }

    /// Describes a node that still holds state for departed members, if any.
    fn find_unreaped_state(&self) -> Option<String> {
        let running_count = self.sim.running_count();
        let endpoint_count = self.sim.stream_endpoint_count();
        if endpoint_count > 0 {
            return Some(format!("{endpoint_count} stream endpoints are still open"));
        }
        for node in self.sim.running_nodes() {
            let serf = self.sim.serf(node);
            let gauges = serf.gauges();
            let is_reaped = serf.member_count() == running_count
                && gauges.gossip.nodes == running_count
                && gauges.buffered_intents == 0
                && gauges.peer_coordinates < running_count;
            if !is_reaped {
                return Some(format!(
                    "n{node} holds {gauges:?} in a cluster of {running_count} nodes"
                ));
            }
        }
        None
    }

    /// Returns the resident set size of the test process, excluding the nodes' simulated disks.
    fn measure_resident_bytes(&self) -> usize {
        let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
        let resident_pages = statm.split(' ').nth(1).and_then(|field| field.parse().ok());
        let resident_pages: usize = resident_pages.expect("failed to read /proc/self/statm");
        let disk_sizes = self
            .sim
            .disks
            .values()
            .map(|disk| disk.snapshot_memory_bytes());
        (resident_pages * PAGE_BYTES).saturating_sub(disk_sizes.sum())
    }
}
