//! Records what each process of a chaos run has delivered, for the checks of its clients' streams, and its Lamport clocks.

use std::collections::{BTreeMap, BTreeSet};

use serfling::cluster::Cluster;
use serfling::model::{Event, StatValue, UserEvent};
use serfling::serf::Serf;

pub(crate) use crate::history::ProcessId;

/// The record of a process.
#[derive(Debug, Default)]
pub(crate) struct Process {
    /// The user events that it has delivered, in order, coalesced ones included.
    pub(crate) told: Vec<(u64, String)>,
    /// The names of the coalesced ones, which the history checker ignores.
    coalesced: BTreeSet<String>,
    /// The clocks of members, events and queries.
    clocks: [u64; 3],
}

/// The records of all running processes.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) processes: BTreeMap<ProcessId, Process>,
}

impl Ledger {
    pub(crate) fn process(&mut self, id: ProcessId) -> &mut Process {
        self.processes.get_mut(&id).expect("the process is running")
    }

    /// Forgets the delivered events. No client may be reading a stream.
    pub(crate) fn settle(&mut self) {
        for process in self.processes.values_mut() {
            (process.told, process.coalesced) = Default::default();
        }
    }

    /// Records an event that a process has delivered.
    pub(crate) fn told(&mut self, id: ProcessId, event: &Event) {
        let Event::User(UserEvent {
            ltime,
            name,
            coalesce,
            ..
        }) = event
        else {
            return;
        };
        let process = self.process(id);
        assert!(
            !coalesce || process.coalesced.insert(name.clone()),
            "duplicate: {id:?} delivers {name} again"
        );
        process.told.push((*ltime, name.clone()));
    }

    /// Checks that a process's clocks never go back.
    pub(crate) fn look_at_clocks(&mut self, id: ProcessId, serf: &Serf) {
        const NAMES: [&str; 3] = ["member_time", "event_time", "query_time"];
        let mut clocks = [0; 3];
        serf.visit_stats(&mut |name, figure| {
            if let Some(which) = NAMES.iter().position(|clock| *clock == name)
                && let StatValue::Count(time) = figure
            {
                clocks[which] = time;
            }
        });
        let before = std::mem::replace(&mut self.process(id).clocks, clocks);
        for ((name, before), now) in NAMES.iter().zip(before).zip(clocks) {
            assert!(
                now >= before,
                "{name} of {id:?} went back from {before} to {now}"
            );
        }
    }
}
