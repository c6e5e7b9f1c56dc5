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

use serfling::internal::model::MemberStatus;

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
pub(crate) struct DepartureChecker {
    /// The highest Lamport time of each node's own intents, over all of its finished runs.
    last_ltimes: BTreeMap<usize, u64>,
    stopped_nodes: BTreeMap<usize, Observers>,
    /// The first wrong status at each witness. It counts only if the witness survives, because a
    /// node that is leaving no longer validates updates.
    pub(crate) violations: BTreeMap<ProcessId, String>,
}

impl DepartureChecker {
    pub(crate) fn record_start(&mut self, node: usize) {
        self.stopped_nodes.remove(&node);
    }

    /// Call this just before the node's process is killed.
    pub(crate) fn record_exit(&mut self, sim: &Simulation, node: usize) {
        let ltime = sim.serf(node).gossip().members().local_ltime();
        let last_ltime = self.last_ltimes.entry(node).or_default();
        *last_ltime = ltime.max(*last_ltime);
        self.stopped_nodes.insert(node, Observers::default());
    }

    /// Examines how a running node lists the stopped nodes.
    pub(crate) fn observe(&mut self, sim: &Simulation, node: usize) {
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
