//! Fault injection for chaos runs: network degradation, partitions, pauses, full disks and crashes. The run's
//! `FaultProfile` selects which faults occur. Each fault schedules its own end.

use std::time::Duration;

use rand::RngExt;

use super::{ChaosRun, DeferredAction, FaultProfile, SECOND};

impl ChaosRun {
    /// Runs one tick of the client workload, and injects the faults that the profile allows.
    pub(super) fn inject_random_faults(&mut self) {
        if self.chance(0.02) {
            self.connect_client();
        }
        if self.chance(0.3) {
            self.step_random_client();
        }
        if self.chance(0.002) {
            self.send_burst();
        }
        self.drive_key_rotation();
        if self.profile == FaultProfile::NoFaults {
            return;
        }
        let allows_loss = matches!(self.profile, FaultProfile::Lossy | FaultProfile::AllFaults);
        let allows_partitions = matches!(
            self.profile,
            FaultProfile::Partitioned | FaultProfile::AllFaults
        );
        if allows_loss && self.chance(0.01) {
            self.degrade_network();
        }
        if allows_partitions && !self.is_partitioned && self.chance(0.004) {
            self.partition_network();
        }
        if allows_partitions && self.chance(0.01) {
            self.pause_random_node();
        }
        if self.chance(0.003) {
            self.fill_disk();
        }
        if self.profile == FaultProfile::AllFaults && self.chance(0.008) {
            self.crash_random_node();
        }
        if self.profile == FaultProfile::AllFaults && self.chance(0.0005) {
            self.crash_many_nodes();
        }
    }

    /// Applies random loss, delay, duplication, corruption and stream faults for up to a minute.
    pub(super) fn degrade_network(&mut self) {
        let loss = [0.0, 0.01, 0.05, 0.2][self.rng.random_range(0..4)];
        let delay_max_ms = [3, 30, 200][self.rng.random_range(0..3)];
        let network = &mut self.sim.network;
        network.loss_rate = loss;
        network.delay_range.1 = Duration::from_millis(delay_max_ms);
        network.duplication_rate = if self.rng.random() { 0.1 } else { 0.0 };
        network.corruption_rate = if self.rng.random() { 0.02 } else { 0.0 };
        network.stream_reset_rate = if self.rng.random() { 0.05 } else { 0.0 };
        network.chunk_bytes_max = [usize::MAX, 1000, 100][self.rng.random_range(0..3)];
        self.summary.fault_count += 1;
        self.trace(format_args!(
            "network degraded: loss rate {loss}, delay up to {delay_max_ms} ms"
        ));
        let duration = self.random_duration(2, 60);
        self.schedule(duration, DeferredAction::RestoreNetwork);
    }

    /// Applies one of four kinds of partition, which heals after 2 to 90 seconds.
    pub(super) fn partition_network(&mut self) {
        let node_count = self.options.node_count;
        // The match below describes the four kinds. `boundary` is the first node of the second side, or the first
        // affected node.
        let partition_kind = self.rng.random_range(0..4);
        let boundary = self.rng.random_range(1..node_count);
        for node in 0..node_count {
            match partition_kind {
                // Kind 0 is a two-way partition. Kind 1 is the same, but the node at the boundary reaches both
                // sides.
                0 => self
                    .sim
                    .network
                    .set_partition_mask(node, 1 + u8::from(node >= boundary)),
                1 if node == boundary => self.sim.network.set_partition_mask(node, 3),
                1 => self
                    .sim
                    .network
                    .set_partition_mask(node, 1 + u8::from(node > boundary)),
                // Kind 2 is a firewall that blocks one node's UDP traffic, but not its TCP traffic.
                2 if node == boundary => self.sim.network.block_udp(node),
                2 => {}
                // Kind 3 drops all outbound traffic of up to three nodes.
                _ => (0..node_count)
                    .filter(|_| node >= boundary && node < boundary + 3)
                    .for_each(|peer| self.sim.network.block_link(node, peer)),
            }
        }
        self.is_partitioned = true;
        self.summary.fault_count += 1;
        self.trace(format_args!(
            "network partitioned: kind {partition_kind}, boundary at n{boundary}"
        ));
        let duration = self.random_duration(2, 90);
        self.schedule(duration, DeferredAction::HealPartition);
    }

    /// Suspends a random node, usually for up to three seconds and sometimes for up to a minute.
    pub(super) fn pause_random_node(&mut self) {
        let Some(node) = self.random_responsive_node() else {
            return;
        };
        let duration = if self.chance(0.7) {
            self.random_duration(0, 3)
        } else {
            self.random_duration(3, 60)
        };
        self.trace(format_args!("n{node} pauses for {duration:?}"));
        self.sim.pause(node);
        let now = self.sim.now;
        self.history.record_pause(now..now + duration);
        self.summary.fault_count += 1;
        let id = self.process_id(node).expect("the node is running");
        self.disrupted_processes.insert(id);
        self.schedule(duration, DeferredAction::Resume(id));
    }

    /// Makes all writes of a random node fail for 5 to 60 seconds.
    pub(super) fn fill_disk(&mut self) {
        let Some(node) = self.random_responsive_node() else {
            return;
        };
        self.trace(format_args!("the disk of n{node} is full"));
        self.sim.disks.entry(node).or_default().is_full = true;
        self.disrupted_processes.extend(self.process_id(node));
        self.summary.fault_count += 1;
        let duration = self.random_duration(5, 60);
        self.schedule(duration, DeferredAction::FreeDiskSpace(node));
    }

    /// Crashes a node and schedules its restart, unless a third of the cluster is already down.
    pub(super) fn crash_random_node(&mut self) {
        if self.sim.running_count() < self.options.node_count * 2 / 3 {
            return;
        }
        let Some(node) = self.random_responsive_node() else {
            return;
        };
        self.kill_node(node);
        self.summary.fault_count += 1;
        self.damage_disk(node);
        let mut downtime = self.random_duration(0, 120);
        if self.chance(0.25) {
            self.change_address(node);
            // Sometimes restart before the cluster detects the failure.
            downtime = if self.chance(0.3) {
                self.random_duration(1, 5)
            } else {
                downtime.max(SECOND)
            };
        }
        self.schedule(downtime, DeferredAction::Start(node));
    }

    /// With equal probability, leaves a crashed node's disk intact, corrupts the unsynced end of its snapshot, or
    /// wipes the disk.
    fn damage_disk(&mut self, node: usize) {
        let damage_kind = self.rng.random_range(0..3);
        let disk = self.sim.disks.entry(node).or_default();
        match damage_kind {
            0 => return,
            1 => disk.tear_snapshot(&mut self.rng),
            _ => disk.wipe(),
        }
        // The snapshot may have lost records of deliveries, so the node may deliver those events again.
        self.history.record_exit(node, None);
    }

    /// Crashes many or all nodes simultaneously, and later restarts them together.
    pub(super) fn crash_many_nodes(&mut self) {
        let responsive_nodes: Vec<_> = self
            .sim
            .running_nodes()
            .filter(|node| self.is_responsive(*node))
            .collect();
        let crash_probability = [0.2, 0.5, 1.0][self.rng.random_range(0..3)];
        self.trace(format_args!(
            "mass crash: each node crashes with probability {crash_probability}"
        ));
        let downtime = self.random_duration(0, 60);
        for node in responsive_nodes {
            if self.chance(crash_probability) {
                self.kill_node(node);
                self.schedule(downtime, DeferredAction::Start(node));
            }
        }
        self.summary.fault_count += 1;
    }
}
