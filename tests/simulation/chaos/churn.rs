//! A soak test that simulates hours of normal operation: nodes join, leave, fail, restart and change their tags, with one or two
//! faults per minute.
//!
//! The churn pauses periodically. The cluster must then recover, and memory use must stay close to its level at the first pause.

use std::time::Duration;

use rand::RngExt;
use serfling::cluster::Cluster as _;

use super::{Chaos, Later, Options, Summary, TICK, Weather};

/// Duration of churn between pauses in a long run.
const CHANGING: Duration = Duration::from_secs(45 * 60);
/// How long nodes remember failed and left members. It is short so that the simulation covers reaping.
const RETENTION: Duration = Duration::from_secs(5 * 60);
/// Longer than it takes to reap members and expire intents.
const FORGETTING: Duration = Duration::from_secs(6 * 60);
/// Allowed growth of resident memory, in bytes. Event buffers fill up, and the heap fragments.
const GROWTH_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Runs the churn simulation for one seed.
pub(crate) fn run(options: Options) -> Summary {
    let mut chaos = Chaos::new(options);
    chaos.weather = Weather::Changing;
    chaos.retention = Some(RETENTION);
    chaos.start_all();
    let begin = chaos.world.now;
    let changing = CHANGING.min(options.time / 4);
    let mut baseline = None;
    while chaos.world.now < begin + options.time {
        let end = chaos.world.now + changing;
        while chaos.world.now < end {
            chaos.change();
            chaos.pass(TICK);
        }
        chaos.settle();
        let resident = chaos.resident_bytes();
        println!(
            "{:4} min, seed {}: {} packets, {} faults, {} nodes ever, all well after {} s, {} KiB resident",
            (chaos.world.now - begin).as_secs() / 60,
            options.seed,
            chaos.world.packets,
            chaos.summary.faults,
            chaos.nodes,
            chaos.summary.rest.as_secs(),
            resident >> 10,
        );
        let before = *baseline.get_or_insert(resident);
        assert!(
            resident <= before + GROWTH_BYTES_MAX,
            "{resident} bytes are resident, {before} were the first time"
        );
    }
    chaos.count();
    chaos.summary
}

impl Chaos {
    /// Applies one tick's random changes.
    fn change(&mut self) {
        if self.chance(0.01) {
            self.connect();
        }
        if self.chance(0.05) {
            self.step_random_client();
        }
        self.drive_key_rotation();
        match self.rng.random_range(0..100_000) {
            0..=79 => self.strike(),
            80..=139 => self.leave_random_node(),
            140..=179 => self.add_temporary_node(),
            180..=229 => self.pause_one(),
            230..=279 => self.degrade_network(),
            280..=299 if !self.divided => self.divide(),
            300..=329 => self.fill_disk(),
            330..=333 => self.crash_many_nodes(),
            _ => {}
        }
    }

    fn leave_random_node(&mut self) {
        if self.world.count() < self.options.nodes * 2 / 3 {
            return;
        }
        let Some(node) = self.any_up() else { return };
        self.summary.faults += 1;
        self.operator_leaves(node);
    }

    /// Adds a new node, which stays for a while.
    fn add_temporary_node(&mut self) {
        let node = self.nodes;
        self.nodes += 1;
        self.start(node);
        self.summary.faults += 1;
        let id = self.id(node).expect("it runs");
        let time = self.seconds(30, 1200);
        self.after(time, Later::Retire(id));
    }

    /// Removes a node permanently, by either a graceful leave or a crash.
    pub(super) fn retire(&mut self, node: usize) {
        self.retired.insert(node);
        if self.rng.random() {
            self.kill(node);
        } else {
            self.operator_leaves(node);
        }
    }

    /// Pauses the churn: starts all permanent nodes, then waits until the cluster has recovered and reaped departed members.
    fn settle(&mut self) {
        for node in self.options.nodes..self.nodes {
            self.retired.insert(node);
            self.kill(node);
            self.world.disks.remove(&node);
        }
        self.rest();
        for node in 0..self.options.nodes {
            if self.world.get(node).is_none() {
                self.start(node);
            }
        }
        self.rest();
        self.go_quiet();
        self.pass(RETENTION + FORGETTING);
        self.go_quiet();
        if let Some(wrong) = self.world.disagreement().or_else(|| self.remembering()) {
            panic!("after it all: {wrong}");
        }
        self.ledger.settle();
        self.resting = false;
    }

    /// Describes a node that still holds state for departed members, if any.
    fn remembering(&self) -> Option<String> {
        let count = self.world.count();
        let ends = self.world.streams();
        let streams = (ends > 0).then(|| format!("{ends} ends of streams are left"));
        let remembers = |node| {
            let serf = self.world.serf(node);
            let held = serf.gauges();
            let right = (serf.member_count(), held.gossip.nodes) == (count, count)
                && held.traces == 0
                && held.peers < count;
            (!right).then(|| format!("n{node} holds {held:?}, of {count} nodes"))
        };
        streams.or_else(|| self.world.running().find_map(remembers))
    }

    /// The process's resident memory, without the nodes' simulated disks.
    fn resident_bytes(&self) -> usize {
        let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
        let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse().ok());
        let pages: usize = pages.expect("pages");
        let disks = self.world.disks.values().map(|disk| disk.snapshot_bytes());
        (pages * 4096).saturating_sub(disks.sum())
    }
}
