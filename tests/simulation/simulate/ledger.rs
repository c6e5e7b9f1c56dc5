//! Records each process's delivered events and Lamport clocks during a chaos run. Client streams
//! are checked against the events, and the clocks must never run backward.

use std::collections::{BTreeMap, BTreeSet};

use serfling::internal::cluster::serf::Serf;
use serfling::internal::model::{ClusterEvent, StatValue};

use crate::history::ProcessId;

/// A node's three Lamport clocks.
#[derive(Debug, Default, Clone, Copy)]
struct LamportClocks {
    member: u64,
    event: u64,
    query: u64,
}

/// The deliveries and clocks of one process.
#[derive(Debug, Default)]
pub(crate) struct ProcessLedger {
    /// The Lamport time and name of each delivered user event, in order, including events that
    /// allow coalescing.
    pub(crate) delivered_events: Vec<(u64, String)>,
    /// The names of the delivered events that allow coalescing. The history checker ignores such
    /// events, so duplicates are detected here.
    coalescible_names: BTreeSet<String>,
    /// The clocks at the previous check.
    clocks: LamportClocks,
}

/// What each running process has delivered. This is the ground truth for its clients' event
/// streams, whereas the history checker compares deliveries between nodes.
#[derive(Debug, Default)]
pub(crate) struct DeliveryLedger {
    pub(crate) processes: BTreeMap<ProcessId, ProcessLedger>,
}

impl DeliveryLedger {
    /// Returns the entry of a process. Panics if the process is not running.
    pub(crate) fn entry_mut(&mut self, process_id: ProcessId) -> &mut ProcessLedger {
        self.processes
            .get_mut(&process_id)
            .expect("the process is running")
    }

    /// Number of user events that a running process has delivered.
    pub(crate) fn delivered_count(&self, process_id: ProcessId) -> usize {
        self.processes[&process_id].delivered_events.len()
    }

    /// Clears the delivered events to bound memory use. No client may have an open stream, because
    /// streams hold indexes into these lists.
    pub(crate) fn clear_deliveries(&mut self) {
        for process in self.processes.values_mut() {
            process.delivered_events = Vec::new();
            process.coalescible_names = BTreeSet::new();
        }
    }

    /// Records a user event that a process has delivered. Other kinds of events are ignored.
    pub(crate) fn record_user_event(&mut self, process_id: ProcessId, event: &ClusterEvent) {
        let ClusterEvent::User(event) = event else {
            return;
        };
        let name = event.name();
        let process = self.entry_mut(process_id);
        if event.may_coalesce() {
            let is_new = process.coalescible_names.insert(name.to_owned());
            assert!(is_new, "duplicate: {process_id:?} delivers {name} again");
        }
        process
            .delivered_events
            .push((event.ltime(), name.to_owned()));
    }

    /// Asserts that none of a process's Lamport clocks has decreased since the previous call.
    pub(crate) fn assert_clocks_monotonic(&mut self, process_id: ProcessId, serf: &Serf) {
        let mut current = LamportClocks::default();
        serf.visit_stats(&mut |name, stat| match (name, stat) {
            ("member_time", StatValue::Count(ltime)) => current.member = ltime,
            ("event_time", StatValue::Count(ltime)) => current.event = ltime,
            ("query_time", StatValue::Count(ltime)) => current.query = ltime,
            _ => {}
        });
        let previous = std::mem::replace(&mut self.entry_mut(process_id).clocks, current);
        assert!(
            current.member >= previous.member
                && current.event >= previous.event
                && current.query >= previous.query,
            "the clocks of {process_id:?} went back from {previous:?} to {current:?}"
        );
    }
}
