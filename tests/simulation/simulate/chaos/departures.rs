//! Checks the member lists against the truth about departures, because nodes can agree on a wrong
//! status.
//!
//! A *witness* is a process that has seen a stopped node leave, gracefully or by force. Until that
//! node starts again, a witness must never list it as alive or failed. All nodes have to agree in
//! the end, so one surviving witness makes the node left or unlisted everywhere.
//!
//! Intents are ordered by Lamport time, so a leave counts only at a process that knows the stopped
//! node's last intent. Any other leave may belong to an earlier run, or lose to an unseen join.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand::seq::SliceRandom;
use serfling::internal::model::{MemberStatus, Operation};

use super::{ChaosRun, FaultProfile, SECOND};
use crate::history::ProcessId;
use crate::simulator::Simulation;

/// What the running processes know about a stopped node.
#[derive(Default)]
struct Observers {
    /// The processes that know the node's last intent.
    informed: BTreeSet<ProcessId>,
    witnesses: BTreeSet<ProcessId>,
}

/// Tracks the witnesses of each stopped node.
#[derive(Default)]
pub(super) struct DepartureChecker {
    /// The highest Lamport time of each node's own intents, over all of its finished runs.
    last_ltimes: BTreeMap<usize, u64>,
    stopped_nodes: BTreeMap<usize, Observers>,
    /// The first wrong status at each witness. It counts only if the witness survives, because a
    /// node that is leaving no longer validates updates.
    violations: BTreeMap<ProcessId, String>,
}

impl DepartureChecker {
    pub(super) fn record_start(&mut self, node: usize) {
        self.stopped_nodes.remove(&node);
    }

    /// Call this just before the node's process is killed.
    pub(super) fn record_exit(&mut self, sim: &Simulation, node: usize) {
        let ltime = sim.serf(node).gossip().members().local_ltime();
        let last_ltime = self.last_ltimes.entry(node).or_default();
        *last_ltime = ltime.max(*last_ltime);
        self.stopped_nodes.insert(node, Observers::default());
    }

    /// Examines how a running node lists the stopped nodes.
    pub(super) fn observe(&mut self, sim: &Simulation, node: usize) {
        let run = sim.process(node).run_number;
        let id = ProcessId { node, run };
        let members = sim.serf(node).gossip().members();
        for (subject, observers) in &mut self.stopped_nodes {
            let name = format!("n{subject}");
            let Some(member) = members.get(&name) else {
                // A node that has reaped the member no longer knows of the leave.
                observers.informed.remove(&id);
                observers.witnesses.remove(&id);
                continue;
            };
            for (listed_name, _, ltime) in members.iter_settled_statuses() {
                if listed_name == name && ltime >= self.last_ltimes[subject] {
                    observers.informed.insert(id);
                }
            }

            let status = member.status();
            let has_left = matches!(status, MemberStatus::Leaving | MemberStatus::Left);
            if has_left && observers.informed.contains(&id) {
                observers.witnesses.insert(id);
            } else if observers.witnesses.remove(&id) {
                let elapsed = sim.now - sim.started_at;
                let violation =
                    format!("n{node} saw {name} leave, but listed it as {status} at {elapsed:.3?}");
                self.violations.entry(id).or_insert(violation);
            }
        }
    }
}

impl ChaosRun {
    pub(super) fn assert_no_leave_is_forgotten(&self) {
        for (id, violation) in &self.departures.violations {
            assert!(!self.is_running(*id), "{violation}");
        }
    }

    /// Lets a member leave, or crashes it and forces it to leave, while another member is paused.
    /// Random faults rarely keep a node away until the others have archived a departure.
    pub(super) fn remove_member_while_another_is_offline(&mut self) {
        if self.profile == FaultProfile::NoFaults {
            return;
        }
        let mut nodes = Vec::from_iter(self.sim.running_nodes());
        nodes.shuffle(&mut self.rng);
        let [offline_node, leaver, witness, ..] = nodes[..] else {
            return;
        };

        let duration = self.timing.gossip_to_the_dead * self.rng.random_range(1..=3);
        let resumes_at = self.sim.now + duration;
        self.pause_node(offline_node, duration);
        if self.rng.random() {
            self.start_leave(leaver);
        } else {
            self.kill_node(leaver);
            self.advance(SECOND);
            self.trace(format_args!("n{witness} force-leaves n{leaver}"));
            let node = format!("n{leaver}");
            let operation = Operation::ForceLeave { node, prune: false };
            self.sim
                .with_serf(witness, |serf, now| serf.start(now, operation));
        }
        while self.sim.now < resumes_at {
            self.advance(SECOND);
        }
        if self.rng.random() {
            self.sim.join(offline_node, witness);
        }
        self.wait_for_recovery();
        self.wait_for_agreement_on_departures();
        self.assert_no_leave_is_forgotten();
    }
}
