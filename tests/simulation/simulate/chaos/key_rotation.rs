//! Simulates an operator who rotates the encryption key: install the new key on every node, make it
//! primary, then remove the old key.
//!
//! A careful operator retries each step until every running node has applied it, and gives starting
//! nodes the current keyring. A careless operator does neither, which leaves some nodes with
//! outdated keys. Those nodes are isolated and reported as failed until the operator repairs their
//! keyring files.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use serfling::internal::cluster::gossip::internals::{EncryptionKey, Keyring};
use serfling::internal::model::{ClusterError, KeyOperation, KeyReport, Operation, OperationId};

use super::{ChaosRun, FaultProfile, SECOND};
use crate::history::ProcessId;

/// How long the operator waits for a step to complete before retrying it.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay between a step's result and the next attempt.
const NEXT_ATTEMPT_DELAY: Duration = Duration::from_secs(3);
/// The ID of the encryption key with which the cluster starts. The value is arbitrary.
const INITIAL_KEY_ID: u8 = 9;

/// The steps of a rotation, in order. They correspond to `serf keys -install`, `-use` and
/// `-remove`.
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
    pending_attempt: Option<(ProcessId, OperationId)>,
    /// When the current attempt started or, if none is pending, when the next attempt is due.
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
fn key_from_id(id: u8) -> EncryptionKey {
    let len = [16, 24, 32][usize::from(id % 3)];
    EncryptionKey::new(&vec![id; len]).expect("the length is valid for AES")
}

impl KeyOperator {
    pub(super) fn new(rng: &mut StdRng, profile: FaultProfile) -> Self {
        Self {
            keyring: Keyring::new(key_from_id(INITIAL_KEY_ID)),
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
        let new_key = key_from_id(self.last_key_id);
        self.keyring
            .install(new_key.clone())
            .expect("the keyring has capacity");
        self.rotation = Some(Rotation {
            old_key: self.keyring.keys()[0].clone(),
            new_key,
            step: RotationStep::Install,
            pending_attempt: None,
            attempt_at: now,
        });
    }

    /// Advances to the next step and applies that step to the operator's own keyring. Breaks once
    /// the rotation is complete.
    fn advance_step(&mut self) -> ControlFlow<()> {
        let Some(rotation) = &mut self.rotation else {
            return ControlFlow::Continue(());
        };
        let keyring = &mut self.keyring;
        let old_key = &rotation.old_key;
        let new_key = &rotation.new_key;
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
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }
}

impl ChaosRun {
    /// Occasionally begins a key rotation, or issues the current step on a random node when an
    /// attempt is due.
    pub(super) fn drive_key_rotation(&mut self) {
        let now = self.sim.now;
        let should_begin = self.random_bool(0.001);
        let Some(node) = self.pick_responsive_node() else {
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
        let is_awaiting_report =
            rotation.pending_attempt.is_some() && now < rotation.attempt_at + STEP_TIMEOUT;
        if is_awaiting_report || now < rotation.attempt_at {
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
        let pending_attempt = self.process_id(node).map(|id| (id, operation_id));
        if let Some(rotation) = self
            .key_operator
            .as_mut()
            .and_then(|operator| operator.rotation.as_mut())
        {
            rotation.pending_attempt = pending_attempt;
            rotation.attempt_at = now;
        }
        self.pump_and_check(node);
    }

    /// Handles the result of a key operation. A careful operator advances to the next step only if
    /// every running node has applied this step.
    pub(super) fn handle_key_report(
        &mut self,
        id: ProcessId,
        operation_id: OperationId,
        report: &KeyReport,
        error: Option<&ClusterError>,
    ) {
        let now = self.sim.now;
        let running_count = self.sim.running_count() as u64;
        let Some(operator) = &mut self.key_operator else {
            return;
        };
        let Some(rotation) = &mut operator.rotation else {
            return;
        };
        if rotation.pending_attempt != Some((id, operation_id)) {
            return;
        }
        rotation.pending_attempt = None;
        rotation.attempt_at = now + NEXT_ATTEMPT_DELAY;
        let is_applied_everywhere = error.is_none() && report.node_count >= running_count;
        if is_applied_everywhere || !operator.is_careful {
            let is_complete = operator.advance_step().is_break();
            if is_complete {
                self.summary.key_rotation_count += 1;
            }
        }
        self.trace(format_args!(
            "key rotation step finished, applied everywhere: {is_applied_everywhere}, {report:?}"
        ));
    }

    /// Updates a node's keyring file before it starts. A careless operator does this only if the
    /// node has no keyring file yet, or once the faults have stopped.
    pub(super) fn provision_keyring(&mut self, node: usize) {
        let Some(operator) = &self.key_operator else {
            return;
        };
        let disk = self.sim.disks.entry(node).or_default();
        if operator.is_careful || self.is_recovering || disk.keyring_json.is_none() {
            disk.keyring_json = Some(operator.keyring.to_json());
        }
    }

    /// Abandons any rotation in progress, and restarts each node that has outdated keys with the
    /// current keyring.
    pub(super) fn repair_keyrings(&mut self) {
        let Some(operator) = &mut self.key_operator else {
            return;
        };
        operator.rotation = None;
        let keyring = operator.keyring.clone();
        // A node can communicate only if it has the cluster's primary key and the cluster has the
        // node's primary key.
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
            self.summary.keyring_repair_count += 1;
            self.kill_node(node);
            self.sim.disks.entry(node).or_default().keyring_json = Some(keyring.to_json());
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

    /// Checks that each node's keyring file matches its keyring, unless a fault may have kept the
    /// node from writing the file.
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
                .and_then(|disk| disk.keyring_json.clone());
            let in_memory = self.sim.serf(node).gossip().keyring();
            assert_eq!(
                on_disk,
                in_memory.map(Keyring::to_json),
                "the keyring file of n{node}"
            );
        }
    }
}
