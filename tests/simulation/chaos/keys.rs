//! Simulates an operator who rotates the encryption key: install the new key on every node, make it primary, then remove the old
//! key.
//!
//! A careful operator retries each step until every running node has applied it, and gives starting nodes the current keyring. A
//! careless operator does neither, which leaves some nodes with outdated keys. Those nodes are isolated and reported as failed
//! until the operator repairs their keyring files.

use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use serfling::cluster::Cluster;
use serfling::gossip::internals::{Key, Keyring};
use serfling::model::{ClusterError, KeyOperation, KeyReport, Operation, OperationId};

use super::{Chaos, SECOND, Weather};
use crate::ledger::ProcessId;

/// How long the operator waits for a step to complete, and between retries.
const STEP_MAX: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Install,
    Use,
    Remove,
}

#[derive(Debug)]
struct Rotation {
    old: Key,
    new: Key,
    step: Step,
    /// The process and operation that are executing the current step.
    asked: Option<(ProcessId, OperationId)>,
    at: Instant,
}

/// The operator's state.
#[derive(Debug)]
pub(super) struct Keys {
    /// The current keyring, primary key first.
    ring: Keyring,
    careful: bool,
    rotation: Option<Rotation>,
    numbers: u8,
}

fn key(number: u8) -> Key {
    let length = [16, 24, 32][usize::from(number % 3)];
    Key::new(&vec![number; length]).expect("a key")
}

impl Keys {
    pub(super) fn new(rng: &mut StdRng, weather: Weather) -> Self {
        Self {
            ring: Keyring::new(key(9)),
            careful: weather == Weather::Calm || rng.random(),
            rotation: None,
            numbers: 9,
        }
    }

    /// The keys that every node should have.
    pub(super) const fn ring(&self) -> &Keyring {
        &self.ring
    }

    fn begin(&mut self, now: Instant) {
        self.numbers = self.numbers.wrapping_add(1);
        let new = key(self.numbers);
        self.ring.install(new.clone()).expect("there is room");
        self.rotation = Some(Rotation {
            old: self.ring.keys()[0].clone(),
            new,
            step: Step::Install,
            asked: None,
            at: now,
        });
    }

    /// Advances to the next step. Returns whether the rotation is complete.
    fn go_on(&mut self) -> bool {
        let Some(rotation) = &mut self.rotation else {
            return false;
        };
        let (ring, old, new) = (&mut self.ring, &rotation.old, &rotation.new);
        match rotation.step {
            Step::Install => {
                ring.make_primary(new.as_bytes()).expect("it is there");
                rotation.step = Step::Use;
            }
            Step::Use => {
                ring.remove(old.as_bytes()).expect("it is not primary");
                rotation.step = Step::Remove;
            }
            Step::Remove => {
                self.rotation = None;
                return true;
            }
        }
        false
    }
}

impl Chaos {
    /// Starts or continues a key rotation.
    pub(super) fn drive_key_rotation(&mut self) {
        let now = self.world.now;
        let begins = self.chance(0.001);
        let Some(node) = self.any_up() else { return };
        let Some(keys) = &mut self.keys else { return };
        let Some(rotation) = &mut keys.rotation else {
            if begins {
                keys.begin(now);
            }
            return;
        };
        if rotation.asked.is_some() && now < rotation.at + STEP_MAX || now < rotation.at {
            return;
        }
        let operation = match rotation.step {
            Step::Install => KeyOperation::Install(rotation.new.to_base64()),
            Step::Use => KeyOperation::Use(rotation.new.to_base64()),
            Step::Remove => KeyOperation::Remove(rotation.old.to_base64()),
        };
        let step = rotation.step;
        self.trace(format_args!("n{node}: {step:?} a key"));
        let operation_id = self
            .world
            .with(node, |serf, now| serf.start(now, Operation::Key(operation)));
        let asked = self.id(node).map(|id| (id, operation_id));
        if let Some(rotation) = self.keys.as_mut().and_then(|keys| keys.rotation.as_mut()) {
            (rotation.asked, rotation.at) = (asked, now);
        }
        self.observe(node);
    }

    /// Handles the result of a step.
    pub(super) fn handle_key_report(
        &mut self,
        id: ProcessId,
        operation_id: OperationId,
        report: &KeyReport,
        error: Option<&ClusterError>,
    ) {
        let (now, count) = (self.world.now, self.world.count() as u64);
        let Some(keys) = &mut self.keys else { return };
        let Some(rotation) = &mut keys.rotation else {
            return;
        };
        if rotation.asked != Some((id, operation_id)) {
            return;
        }
        (rotation.asked, rotation.at) = (None, now + PAUSE);
        let done = error.is_none() && report.nodes >= count;
        if (done || !keys.careful) && keys.go_on() {
            self.summary.rotations += 1;
        }
        self.trace(format_args!("that is done: {done}: {report:?}"));
    }

    /// Updates a node's keyring file before it starts. A careless operator does this only at the end of the simulation.
    pub(super) fn provision_keyring(&mut self, node: usize) {
        let Some(keys) = &self.keys else { return };
        let disk = self.world.disks.entry(node).or_default();
        if keys.careful || self.resting || disk.keyring.is_none() {
            disk.keyring = Some(keys.ring.to_json());
        }
    }

    /// Ends the rotation and restarts nodes that have outdated keys with the current keyring.
    pub(super) fn repair_keyrings(&mut self) {
        let Some(keys) = &mut self.keys else { return };
        keys.rotation = None;
        let ring = keys.ring.clone();
        let behind = |node: &usize| {
            let have = self.world.serf(*node).gossip().keyring();
            have.is_none_or(|have| {
                !have.keys().contains(&ring.keys()[0]) || !ring.keys().contains(&have.keys()[0])
            })
        };
        let nodes: Vec<_> = self.world.running().filter(behind).collect();
        for node in nodes {
            self.trace(format_args!("n{node} is given keys"));
            self.summary.repairs += 1;
            self.kill(node);
            self.world.disks.entry(node).or_default().keyring = Some(ring.to_json());
            self.start(node);
        }
    }

    /// Waits for pending keyring writes, then checks the files and repairs outdated keyrings.
    pub(super) fn settle_keys(&mut self) {
        if self.keys.is_some() {
            self.pass(20 * SECOND);
            self.assert_keyring_files_current();
            self.repair_keyrings();
        }
    }

    /// Checks that each node's keyring file matches its keyring, unless its files may be incomplete.
    fn assert_keyring_files_current(&self) {
        for node in self.world.running() {
            if self.id(node).is_some_and(|id| self.unsound.contains(&id)) {
                continue;
            }
            let kept = self
                .world
                .disks
                .get(&node)
                .and_then(|disk| disk.keyring.clone());
            let used = self.world.serf(node).gossip().keyring();
            assert_eq!(
                kept,
                used.map(Keyring::to_json),
                "the keyring file of n{node}"
            );
        }
    }
}
