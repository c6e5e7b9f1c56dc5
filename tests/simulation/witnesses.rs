//! Checks the member lists against the truth about departures, because nodes can agree on a wrong
//! status.
//!
//! A *witness* is a process that has seen a stopped node leave, gracefully or by force. Until that
//! node starts again, a witness must not list it as alive or failed. All nodes have to agree in the
//! end, so one surviving witness makes the node left or unlisted everywhere.
//!
//! Intents are ordered by Lamport time, so a leave counts only at a process that knows the stopped
//! node's last intent. Any other leave may belong to an earlier run, or lose to an unseen join.
//! A run can also crash before its first intent, so no leave from before its start counts.

use std::collections::{BTreeMap, BTreeSet};

use serfling::internal::model::MemberStatus;

use crate::history::ProcessId;
use crate::simulator::Simulation;

/// What the running processes know about a stopped node.
struct Observers {
    /// The Lamport time from which an intent is about the node's last run.
    ltime_min: u64,
    /// The processes that know the node's last intent.
    informed: BTreeSet<ProcessId>,
    witnesses: BTreeSet<ProcessId>,
}

/// Tracks the witnesses of each stopped node.
#[derive(Default)]
pub(crate) struct DepartureChecker {
    /// The highest Lamport time of each node's own intents, over all of its finished runs.
    last_ltimes: BTreeMap<usize, u64>,
    /// The highest Lamport time of any intent about each node at its latest restart.
    outdated_ltimes: BTreeMap<usize, u64>,
    stopped_nodes: BTreeMap<usize, Observers>,
    /// The first wrong status at each witness. It counts only if the witness survives, because a
    /// node that is leaving no longer validates updates.
    pub(crate) violations: BTreeMap<ProcessId, String>,
}

impl DepartureChecker {
    pub(crate) fn record_start(&mut self, sim: &Simulation, node: usize) {
        self.stopped_nodes.remove(&node);
        let Some(mut outdated_ltime) = self.last_ltime(node) else {
            return;
        };
        let name = format!("n{node}");
        for peer in sim.running_nodes() {
            let members = sim.serf(peer).gossip().members();
            for (listed_name, _, ltime) in members.iter_settled_statuses() {
                if listed_name == name {
                    outdated_ltime = outdated_ltime.max(ltime);
                }
            }
        }
        self.outdated_ltimes.insert(node, outdated_ltime);
    }

    /// Call this just before the node's process is killed.
    pub(crate) fn record_exit(&mut self, sim: &Simulation, node: usize) {
        let ltime = sim.serf(node).gossip().members().local_ltime();
        let last_ltime = self.last_ltimes.entry(node).or_default();
        *last_ltime = ltime.max(*last_ltime);
        let ltime_min = match self.outdated_ltimes.get(&node) {
            Some(outdated_ltime) => ltime.max(outdated_ltime + 1),
            None => ltime,
        };
        let observers = Observers {
            ltime_min,
            informed: BTreeSet::new(),
            witnesses: BTreeSet::new(),
        };
        self.stopped_nodes.insert(node, observers);
    }

    /// The highest Lamport time of the intents of a node's finished runs, if it has any such run.
    fn last_ltime(&self, node: usize) -> Option<u64> {
        self.last_ltimes.get(&node).copied()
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
                if listed_name == name && ltime >= observers.ltime_min {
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
