//! Fault injection for chaos runs: network degradation, partitions, pauses, full disks and crashes.
//! The run's `FaultProfile` selects which faults occur. Each fault schedules its own end.

use std::time::Duration;

use rand::RngExt;

use super::{ChaosRun, DeferredAction, FaultProfile, SECOND};

/// The shape of a partition. Each is defined relative to a randomly chosen *boundary* node.
#[derive(Debug, Clone, Copy)]
enum PartitionKind {
    /// The boundary node and all later nodes are split off from the earlier nodes.
    TwoWay,
    /// Like `TwoWay`, but the boundary node reaches both sides.
    Bridged,
    /// The boundary node can use TCP but not UDP.
    UdpFirewall,
    /// The boundary node and up to two later nodes receive traffic, but everything that they send
    /// is dropped.
    OneWay,
}

impl ChaosRun {
    /// Runs one tick of the client workload, and injects the faults that the profile allows.
    /// Probabilities are per tick, and a tick is 100 ms: 0.01 means once every ten seconds on
    /// average.
    pub(super) fn run_chaos_tick(&mut self) {
        if self.random_bool(0.02) {
            self.connect_client();
        }
        if self.random_bool(0.3) {
            self.step_random_client();
        }
        if self.random_bool(0.002) {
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
        if allows_loss && self.random_bool(0.01) {
            self.degrade_network();
        }
        if allows_partitions && !self.is_partitioned && self.random_bool(0.004) {
            self.partition_network_suddenly_or_after_loss();
        }
        if allows_partitions && self.random_bool(0.01) {
            self.pause_random_node();
        }
        if self.random_bool(0.003) {
            self.fill_disk();
        }
        if self.profile == FaultProfile::AllFaults && self.random_bool(0.008) {
            self.crash_random_node();
        }
        if self.profile == FaultProfile::AllFaults && self.random_bool(0.0005) {
            self.crash_many_nodes();
        }
    }

    /// Applies random loss, delay, duplication, corruption and stream faults for up to a minute.
    pub(super) fn degrade_network(&mut self) {
        let loss_rate = [0.0, 0.01, 0.05, 0.2][self.rng.random_range(0..4)];
        let delay_max_millis = [3, 30, 200][self.rng.random_range(0..3)];
        let network = &mut self.sim.network;
        network.loss_rate = loss_rate;
        network.delay_max = Duration::from_millis(delay_max_millis);
        network.duplication_rate = if self.rng.random() { 0.1 } else { 0.0 };
        network.corruption_rate = if self.rng.random() { 0.02 } else { 0.0 };
        network.stream_reset_rate = if self.rng.random() { 0.05 } else { 0.0 };
        network.chunk_bytes_max = [usize::MAX, 1000, 100][self.rng.random_range(0..3)];
        self.summary.fault_count += 1;
        self.trace(format_args!(
            "network degraded: loss rate {loss_rate}, delay up to {delay_max_millis} ms"
        ));
        let duration = self.pick_duration(2..=60);
        self.schedule(duration, DeferredAction::RestoreNetwork);
    }

    /// Half of the partitions begin with a few seconds of heavy loss, which leaves gaps in the
    /// senders' events.
    pub(super) fn partition_network_suddenly_or_after_loss(&mut self) {
        if self.rng.random() {
            self.partition_network();
            return;
        }
        self.trace(format_args!(
            "network loses most packets before a partition"
        ));
        self.sim.network.loss_rate = 0.8;
        self.is_partitioned = true;
        let duration = self.pick_duration(1..=4);
        self.schedule(duration, DeferredAction::Partition);
    }

    /// Applies a random kind of partition, which heals after 2 to 90 seconds.
    pub(super) fn partition_network(&mut self) {
        let node_count = self.options.node_count;
        let partition_kind = match self.rng.random_range(0..4) {
            0 => PartitionKind::TwoWay,
            1 => PartitionKind::Bridged,
            2 => PartitionKind::UdpFirewall,
            _ => PartitionKind::OneWay,
        };
        let boundary = self.rng.random_range(1..node_count);
        let network = &mut self.sim.network;
        match partition_kind {
            PartitionKind::TwoWay => {
                for node in boundary..node_count {
                    network.split_off(node);
                }
            }
            PartitionKind::Bridged => {
                network.make_bridge(boundary);
                for node in boundary + 1..node_count {
                    network.split_off(node);
                }
            }
            PartitionKind::UdpFirewall => network.block_udp(boundary),
            PartitionKind::OneWay => {
                for node in boundary..node_count.min(boundary + 3) {
                    for peer in 0..node_count {
                        network.block_link(node, peer);
                    }
                }
            }
        }
        self.is_partitioned = true;
        self.summary.fault_count += 1;
        self.trace(format_args!(
            "network partitioned: {partition_kind:?}, boundary at n{boundary}"
        ));
        let duration = self.pick_duration(2..=90);
        self.schedule(duration, DeferredAction::HealPartition);
    }

    /// Suspends a random node, usually for up to three seconds and sometimes for up to a minute.
    pub(super) fn pause_random_node(&mut self) {
        let Some(node) = self.pick_responsive_node() else {
            return;
        };
        let duration = if self.random_bool(0.7) {
            self.pick_duration(0..=3)
        } else {
            self.pick_duration(3..=60)
        };
        self.pause_node(node, duration);
    }

    /// Pauses either a node's process, whose packets wait, or its host, whose packets are lost.
    pub(super) fn pause_node(&mut self, node: usize, duration: Duration) {
        if self.rng.random() {
            self.trace(format_args!("n{node} pauses for {duration:?}"));
            self.sim.pause(node);
        } else {
            self.trace(format_args!(
                "the host of n{node} is suspended for {duration:?}"
            ));
            self.sim.suspend_host(node);
        }
        let now = self.sim.now;
        self.history.record_pause(node, now..now + duration);
        self.summary.fault_count += 1;
        let id = self.process_id(node).expect("the node is running");
        self.disrupted_processes.insert(id);
        self.schedule(duration, DeferredAction::Resume(id));
    }

    /// Makes all writes of a random node fail for 5 to 60 seconds.
    pub(super) fn fill_disk(&mut self) {
        let Some(node) = self.pick_responsive_node() else {
            return;
        };
        self.trace(format_args!("the disk of n{node} is full"));
        self.sim.disks.entry(node).or_default().is_full = true;
        self.disrupted_processes.extend(self.process_id(node));
        self.summary.fault_count += 1;
        let duration = self.pick_duration(5..=60);
        self.schedule(duration, DeferredAction::FreeDiskSpace(node));
    }

    /// Crashes a node and schedules its restart, unless a third of the cluster is already down.
    pub(super) fn crash_random_node(&mut self) {
        if self.sim.running_count() < self.options.node_count * 2 / 3 {
            return;
        }
        let Some(node) = self.pick_responsive_node() else {
            return;
        };
        self.kill_node(node);
        self.summary.fault_count += 1;
        self.damage_disk(node);
        let mut downtime = self.pick_duration(0..=120);
        if self.random_bool(0.25) {
            self.change_address(node);
            // Sometimes restart before the cluster detects the failure.
            downtime = if self.random_bool(0.3) {
                self.pick_duration(1..=5)
            } else {
                downtime.max(SECOND)
            };
        }
        self.schedule(downtime, DeferredAction::Start(node));
    }

    /// With equal probability, leaves a crashed node's disk intact, corrupts the unsynced end of
    /// its snapshot, wipes the disk, or replaces it with an image of a running node.
    fn damage_disk(&mut self, node: usize) {
        let damage_roll = self.rng.random_range(0..4);
        let image_node = self.pick_responsive_node();
        let image = image_node.map(|node| self.sim.disks[&node].clone());
        let disk = self.sim.disks.entry(node).or_default();
        match damage_roll {
            0 => return,
            1 => disk.tear_snapshot(&mut self.rng),
            2 => disk.wipe(),
            _ => disk.restore_image(&image.unwrap_or_default()),
        }
        // The snapshot may have lost records of deliveries, so the node may deliver those events
        // again.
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
        let downtime = self.pick_duration(0..=60);
        for node in responsive_nodes {
            if self.random_bool(crash_probability) {
                self.kill_node(node);
                self.schedule(downtime, DeferredAction::Start(node));
            }
        }
        self.summary.fault_count += 1;
    }
}
