//! Records each process's delivered events and Lamport clocks during a chaos run, so that client streams can be
//! checked against them.

use std::collections::{BTreeMap, BTreeSet};

use serfling::cluster::Cluster;
use serfling::model::{Event, StatValue, UserEvent};
use serfling::serf::Serf;

pub(crate) use crate::history::ProcessId;

/// The deliveries and clocks of one process.
#[derive(Debug, Default)]
pub(crate) struct ProcessRecord {
    /// The Lamport time and name of each delivered user event, in order, including coalesced events.
    pub(crate) delivered_events: Vec<(u64, String)>,
    /// The names of the delivered events that allow coalescing. The history checker ignores such events, so
    /// duplicates are detected here.
    coalesced_names: BTreeSet<String>,
    /// The member, event and query Lamport clocks at the previous check.
    clocks: [u64; 3],
}

/// The records of all running processes.
#[derive(Debug, Default)]
pub(crate) struct DeliveryLedger {
    pub(crate) processes: BTreeMap<ProcessId, ProcessRecord>,
}

impl DeliveryLedger {
    /// Returns the record of a process. Panics if the process is not running.
    pub(crate) fn process_record_mut(&mut self, id: ProcessId) -> &mut ProcessRecord {
        self.processes.get_mut(&id).expect("the process is running")
    }

    /// Clears the delivered events to bound memory use. No client may have an open stream, because streams hold
    /// indexes into these lists.
    pub(crate) fn clear_deliveries(&mut self) {
        for record in self.processes.values_mut() {
            (record.delivered_events, record.coalesced_names) = Default::default();
        }
    }

    /// Records a user event that a process has delivered. Other kinds of events are ignored.
    pub(crate) fn record_user_event(&mut self, id: ProcessId, event: &Event) {
        let Event::User(UserEvent {
            ltime,
            name,
            coalesce,
            ..
        }) = event
        else {
            return;
        };
        let record = self.process_record_mut(id);
        assert!(
            !coalesce || record.coalesced_names.insert(name.clone()),
            "duplicate: {id:?} delivers {name} again"
        );
        record.delivered_events.push((*ltime, name.clone()));
    }

    /// Asserts that none of a process's Lamport clocks has decreased since the previous call.
    pub(crate) fn assert_clocks_monotonic(&mut self, id: ProcessId, serf: &Serf) {
        const CLOCK_NAMES: [&str; 3] = ["member_time", "event_time", "query_time"];
        let mut clocks = [0; 3];
        serf.visit_stats(&mut |name, value| {
            if let Some(index) = CLOCK_NAMES.iter().position(|clock| *clock == name)
                && let StatValue::Count(ltime) = value
            {
                clocks[index] = ltime;
            }
        });
        let previous = std::mem::replace(&mut self.process_record_mut(id).clocks, clocks);
        for ((name, previous), current) in CLOCK_NAMES.iter().zip(previous).zip(clocks) {
            assert!(
                current >= previous,
                "{name} of {id:?} went back from {previous} to {current}"
            );
        }
    }
}
