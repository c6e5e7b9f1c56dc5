//! Simulates an operator who rotates the encryption key: install the new key on every node, make it primary, then
//! remove the old key.
//!
//! A careful operator retries each step until every running node has applied it, and gives starting nodes the
//! current keyring. A careless operator does neither, which leaves some nodes with outdated keys. Those nodes are
//! isolated and reported as failed until the operator repairs their keyring files.

use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use serfling::cluster::Cluster;
use serfling::gossip::internals::{EncryptionKey, Keyring};
use serfling::model::{ClusterError, KeyOperation, KeyReport, Operation, OperationId};

use super::{ChaosRun, FaultProfile, SECOND};
use crate::ledger::ProcessId;

/// How long the operator waits for a step to complete before retrying it.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay between a step's result and the next attempt.
const NEXT_ATTEMPT_DELAY: Duration = Duration::from_secs(3);
/// The ID of the encryption key with which the cluster starts. The value is arbitrary.
const INITIAL_KEY_ID: u8 = 9;

/// The steps of a rotation, in order. They correspond to `serf keys -install`, `-use` and `-remove`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RotationStep {
    Install,
    Use,
    Remove,
}

/// A key rotation in progress.
#[derive(Debug)]
struct Rotation {
    old_key: EncryptionKey,
    new_key: EncryptionKey,
    step: RotationStep,
    /// The process and operation that are executing the current step.
    in_flight: Option<(ProcessId, OperationId)>,
    /// When the current attempt started or, if none is in flight, when the next attempt is due.
    attempt_at: Instant,
}

/// The simulated operator's view of the keyring and of the rotation in progress.
#[derive(Debug)]
pub(super) struct KeyOperator {
    /// The current keyring, primary key first.
    keyring: Keyring,
    /// Whether the operator retries each step until every running node has applied it.
    is_careful: bool,
    rotation: Option<Rotation>,
    last_key_id: u8,
}

/// Derives an encryption key from `id`, cycling through the three AES key lengths.
fn test_key(id: u8) -> EncryptionKey {
    let len = [16, 24, 32][usize::from(id % 3)];
    EncryptionKey::new(&vec![id; len]).expect("a key")
}

impl KeyOperator {
    pub(super) fn new(rng: &mut StdRng, profile: FaultProfile) -> Self {
        Self {
            keyring: Keyring::new(test_key(INITIAL_KEY_ID)),
            is_careful: profile == FaultProfile::NoFaults || rng.random(),
            rotation: None,
            last_key_id: INITIAL_KEY_ID,
        }
    }

    /// The keys that every node should have.
    pub(super) const fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    fn begin_rotation(&mut self, now: Instant) {
        self.last_key_id = self.last_key_id.wrapping_add(1);
        let new_key = test_key(self.last_key_id);
        self.keyring
            .install(new_key.clone())
            .expect("the keyring has capacity");
        self.rotation = Some(Rotation {
            old_key: self.keyring.keys()[0].clone(),
            new_key,
            step: RotationStep::Install,
            in_flight: None,
            attempt_at: now,
        });
    }

    /// Advances to the next step and applies that step to the operator's own keyring. Returns whether the rotation
    /// is complete.
    fn advance_step(&mut self) -> bool {
        let Some(rotation) = &mut self.rotation else {
            return false;
        };
        let (keyring, old_key, new_key) = (&mut self.keyring, &rotation.old_key, &rotation.new_key);
        match rotation.step {
            RotationStep::Install => {
                keyring
                    .make_primary(new_key.as_bytes())
                    .expect("the new key is installed");
                rotation.step = RotationStep::Use;
            }
            RotationStep::Use => {
                keyring
                    .remove(old_key.as_bytes())
                    .expect("the old key is no longer primary");
                rotation.step = RotationStep::Remove;
            }
            RotationStep::Remove => {
                self.rotation = None;
                return true;
            }
        }
        false
    }
}

impl ChaosRun {
    /// Occasionally begins a key rotation, or issues the current step on a random node when an attempt is due.
    pub(super) fn drive_key_rotation(&mut self) {
        let now = self.sim.now;
        let should_begin = self.chance(0.001);
        let Some(node) = self.random_responsive_node() else {
            return;
        };
        let Some(operator) = &mut self.key_operator else {
            return;
        };
        let Some(rotation) = &mut operator.rotation else {
            if should_begin {
                operator.begin_rotation(now);
            }
            return;
        };
        if rotation.in_flight.is_some() && now < rotation.attempt_at + STEP_TIMEOUT
            || now < rotation.attempt_at
        {
            return;
        }
        let operation = match rotation.step {
            RotationStep::Install => KeyOperation::Install(rotation.new_key.to_base64()),
            RotationStep::Use => KeyOperation::Use(rotation.new_key.to_base64()),
            RotationStep::Remove => KeyOperation::Remove(rotation.old_key.to_base64()),
        };
        let step = rotation.step;
        self.trace(format_args!("n{node} starts key rotation step {step:?}"));
        let operation_id = self
            .sim
            .with_serf(node, |serf, now| serf.start(now, Operation::Key(operation)));
        let in_flight = self.process_id(node).map(|id| (id, operation_id));
        if let Some(rotation) = self
            .key_operator
            .as_mut()
            .and_then(|operator| operator.rotation.as_mut())
        {
            (rotation.in_flight, rotation.attempt_at) = (in_flight, now);
        }
        self.pump_and_check(node);
    }

    /// Handles the result of a key operation. A careful operator advances to the next step only if every running
    /// node has applied this step.
    pub(super) fn handle_key_report(
        &mut self,
        id: ProcessId,
        operation_id: OperationId,
        report: &KeyReport,
        error: Option<&ClusterError>,
    ) {
        let (now, running_count) = (self.sim.now, self.sim.running_count() as u64);
        let Some(operator) = &mut self.key_operator else {
            return;
        };
        let Some(rotation) = &mut operator.rotation else {
            return;
        };
        if rotation.in_flight != Some((id, operation_id)) {
            return;
        }
        (rotation.in_flight, rotation.attempt_at) = (None, now + NEXT_ATTEMPT_DELAY);
        let succeeded = error.is_none() && report.node_count >= running_count;
        if (succeeded || !operator.is_careful) && operator.advance_step() {
            self.summary.key_rotations += 1;
        }
        self.trace(format_args!(
            "key rotation step finished, success: {succeeded}, {report:?}"
        ));
    }

    /// Updates a node's keyring file before it starts. A careless operator does this only if the node has no keyring
    /// file yet, or once the faults have stopped.
    pub(super) fn provision_keyring(&mut self, node: usize) {
        let Some(operator) = &self.key_operator else {
            return;
        };
        let disk = self.sim.disks.entry(node).or_default();
        if operator.is_careful || self.is_recovering || disk.keyring.is_none() {
            disk.keyring = Some(operator.keyring.to_json());
        }
    }

    /// Abandons any rotation in progress, and restarts each node that has outdated keys with the current keyring.
    pub(super) fn repair_keyrings(&mut self) {
        let Some(operator) = &mut self.key_operator else {
            return;
        };
        operator.rotation = None;
        let keyring = operator.keyring.clone();
        // A node can communicate only if it has the cluster's primary key and the cluster has the node's primary
        // key.
        let is_outdated = |node: &usize| {
            let installed = self.sim.serf(*node).gossip().keyring();
            installed.is_none_or(|installed| {
                !installed.keys().contains(&keyring.keys()[0])
                    || !keyring.keys().contains(&installed.keys()[0])
            })
        };
        let outdated_nodes: Vec<_> = self.sim.running_nodes().filter(is_outdated).collect();
        for node in outdated_nodes {
            self.trace(format_args!("n{node} restarts with a repaired keyring"));
            self.summary.keyring_repairs += 1;
            self.kill_node(node);
            self.sim.disks.entry(node).or_default().keyring = Some(keyring.to_json());
            self.start_node(node);
        }
    }

    /// Waits for pending keyring writes, then checks the files and repairs outdated keyrings.
    pub(super) fn finish_key_rotation(&mut self) {
        if self.key_operator.is_some() {
            self.advance(20 * SECOND);
            self.assert_keyring_files_current();
            self.repair_keyrings();
        }
    }

    /// Checks that each node's keyring file matches its keyring, unless its files may be incomplete.
    fn assert_keyring_files_current(&self) {
        for node in self.sim.running_nodes() {
            if self
                .process_id(node)
                .is_some_and(|id| self.disrupted_processes.contains(&id))
            {
                continue;
            }
            let on_disk = self
                .sim
                .disks
                .get(&node)
                .and_then(|disk| disk.keyring.clone());
            let in_memory = self.sim.serf(node).gossip().keyring();
            assert_eq!(
                on_disk,
                in_memory.map(Keyring::to_json),
                "the keyring file of n{node}"
            );
        }
    }
}
