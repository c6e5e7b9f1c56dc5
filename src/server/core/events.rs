//! The events that a node hands to its owner: the library's dispatcher or the agent.
//!
//! The queue only carries the events of one event loop iteration, so it needs no limit: the owner
//! drains it after every iteration, and decides what to buffer and what to drop.

use super::NodeCore;
use crate::cluster::Output;
use crate::model::{CancelStep, ClusterEvent, QueryEvent, RequestEvent, Ticket};
use crate::util::queue::pop_and_shrink;

/// An event for the node's owner, as returned by [`NodeCore::poll_event`].
#[derive(Debug, Clone, PartialEq)]
pub enum NodeEvent {
    /// A cluster event. If it is a request, the owner only observes it.
    Event(ClusterEvent),
    /// A request that one of the owner's [responders](NodeCore::add_responder) must answer.
    Request {
        /// The number of the responder.
        responder: u64,
        /// The request.
        request: RequestEvent,
    },
    /// The sender of a request that a responder holds no longer wants it. The responder should
    /// reject it, unless it has started.
    Withdrawn {
        /// The number of the responder.
        responder: u64,
        /// The ticket in the request's event.
        ticket: Ticket,
    },
    /// An operator cancels those of a responder's requests that have started.
    Cancel {
        /// The number of the responder, which is not 0.
        responder: u64,
        /// What the responder has to do.
        step: CancelStep,
    },
    /// An operator asks for the running requests of one name, or cancels them. The owner of the
    /// scripts must pass this to [`NodeCore::handle_cancel`].
    CancelReceived {
        /// The reserved request.
        cancel: QueryEvent,
        /// The name of the requests.
        name: String,
    },
    /// An operator asks what the handlers of one name are doing. The owner of the scripts must pass
    /// this to `NodeCore::handle_inspection`.
    InspectionReceived {
        /// The reserved request.
        inspection: QueryEvent,
        /// The name of the requests.
        name: String,
    },
    /// Any cluster output other than [`Output::Event`]: a reply to one of the application's
    /// queries, the result of one of its operations, a report of lost events, a seed status update,
    /// or a lost name conflict.
    Output(Output),
    /// The node has left the cluster at the request of a client or the application. Its owner must
    /// stop it.
    Left {
        /// An upper bound on the number of the node's last user events that may be lost.
        unconfirmed_count: u64,
    },
}

impl NodeCore {
    /// Makes [`poll_event`](Self::poll_event) also return cluster events.
    pub fn enable_events(&mut self) {
        self.forwards_cluster_events = true;
    }

    /// Lets no file write start while events wait for [`poll_event`](Self::poll_event). The
    /// snapshot would record them as delivered before the application could put them in the
    /// journal.
    pub const fn write_files_after_events(&mut self) {
        self.writes_files_after_events = true;
    }

    /// Whether the driver may start a file write now.
    pub fn may_start_file_write(&self) -> bool {
        !(self.writes_files_after_events && self.has_app_events())
    }

    /// Returns the next event. Call this until it returns `None` after every event loop iteration.
    pub fn poll_event(&mut self) -> Option<NodeEvent> {
        let event = pop_and_shrink(&mut self.app_events);
        self.pollable_event_count = self.pollable_event_count.min(self.app_events.len());
        event
    }

    pub(super) fn push_event(&mut self, event: NodeEvent) {
        match &event {
            NodeEvent::Left { unconfirmed_count } => {
                self.unconfirmed_at_leave.get_or_insert(*unconfirmed_count);
            }
            NodeEvent::Output(Output::NameConflictLost { reason }) => {
                self.name_conflict_reason = Some(reason.clone())
            }
            _ => {}
        }
        self.app_events.push_back(event);
    }

    /// Whether [`poll_event`](Self::poll_event) would return an event.
    pub fn has_app_events(&self) -> bool {
        !self.app_events.is_empty()
    }

    /// Whether there are events that the application has not had a chance to poll.
    pub(crate) fn has_new_app_events(&self) -> bool {
        self.app_events.len() > self.pollable_event_count
    }
}
