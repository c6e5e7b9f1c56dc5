//! The owner's output queue: events, optionally coalesced, and the results of operations.

use std::collections::VecDeque;
use std::time::Instant;

use super::coalesce::Coalescer;
use crate::cluster::Output;
use crate::model::{ClusterError, Event, MemberEventKind, OperationId, Outcome};
use crate::util::queue;

/// Number of events since the start, before coalescing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventTally {
    /// Member events by kind, in the order of [`MemberEventKind::ALL`]. Includes events about the local node.
    pub members: [u64; MemberEventKind::ALL.len()],
    /// User events.
    pub events: u64,
    /// Received queries that matched this node.
    pub queries: u64,
}

/// The queue of outputs.
#[derive(Debug)]
pub(crate) struct Outputs {
    queue: VecDeque<Output>,
    /// Coalesces bursts of events; `None` emits each event immediately.
    coalescer: Option<Coalescer>,
    /// Number of events so far, by kind.
    pub(crate) tally: EventTally,
    next_operation: u64,
}

impl Outputs {
    pub(crate) fn new(coalescer: Option<Coalescer>) -> Self {
        Self {
            queue: VecDeque::new(),
            coalescer,
            tally: EventTally::default(),
            next_operation: 1,
        }
    }

    /// Number of outputs that were not polled yet.
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Emits an event.
    pub(crate) fn emit(&mut self, now: Instant, event: Event) {
        match &event {
            Event::Member(event) => {
                self.tally.members[event.kind as usize] += event.members.len() as u64;
            }
            Event::User(_) => self.tally.events += 1,
            Event::Query(_) => self.tally.queries += 1,
        }
        if self.coalescer.is_some() {
            self.coalesce(|coalescer| coalescer.handle_event(now, event));
        } else {
            self.push(Output::Event(event));
        }
    }

    /// Runs `act` on the coalescer, if any, and queues the events that become ready.
    fn coalesce(&mut self, act: impl FnOnce(&mut Coalescer)) {
        if let Some(coalescer) = &mut self.coalescer {
            act(coalescer);
            let ready = std::iter::from_fn(|| coalescer.poll());
            self.queue.extend(ready.map(Output::Event));
        }
    }

    /// Emits an output that is not an event.
    pub(crate) fn push(&mut self, output: Output) {
        self.queue.push_back(output);
    }

    /// Returns the ID of a new operation. [Complete](Self::complete) it once.
    pub(crate) const fn start_operation(&mut self) -> OperationId {
        let operation_id = OperationId(self.next_operation);
        self.next_operation += 1;
        operation_id
    }

    /// Emits the result of an operation.
    pub(crate) fn complete(&mut self, operation_id: OperationId, outcome: Outcome) {
        self.push(Output::Completed {
            operation_id,
            outcome,
        });
    }

    /// Emits the error of an operation.
    pub(crate) fn fail(&mut self, operation_id: OperationId, error: ClusterError) {
        self.complete(operation_id, Outcome::Done(Err(error)));
    }

    /// Emits all coalesced events and stops coalescing, because the node is about to exit.
    pub(crate) fn stop_coalescing(&mut self, now: Instant) {
        self.coalesce(|coalescer| coalescer.end_now(now));
        self.coalescer = None;
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.coalesce(|coalescer| coalescer.handle_timeout(now));
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.coalescer.as_ref().and_then(Coalescer::poll_timeout)
    }

    pub(crate) fn poll(&mut self) -> Option<Output> {
        queue::pop_and_shrink(&mut self.queue)
    }
}
