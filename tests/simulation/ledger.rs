//! Records each process's delivered events and Lamport clocks during a chaos run, so that client streams can be checked against
//! them.

use std::collections::{BTreeMap, BTreeSet};

use serfling::cluster::Cluster;
use serfling::model::{Event, StatValue, UserEvent};
use serfling::serf::Serf;

pub(crate) use crate::history::ProcessId;

/// The record of a process.
#[derive(Debug, Default)]
pub(crate) struct Process {
    /// Delivered user events in order, including coalesced events.
    pub(crate) told: Vec<(u64, String)>,
    /// The names of coalesced events, which the history checker ignores.
    coalesced: BTreeSet<String>,
    /// The member, event and query clocks.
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

    /// Checks that a process's Lamport clocks are monotonic.
    pub(crate) fn assert_clocks_monotonic(&mut self, id: ProcessId, serf: &Serf) {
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
