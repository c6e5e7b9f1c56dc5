//! The queue of events for the embedding application.
//!
//! The queue is bounded. If the application does not poll in time, the oldest events are dropped, and
//! [`NodeEvent::Dropped`] reports how many. Rare events that the application depends on, such as signals and completed
//! operations, are dropped last.

use super::NodeCore;
use crate::cluster::{Cluster, Output};
use crate::model::Event;
use crate::util::queue::pop_and_shrink;

/// Maximum number of events queued for the application. Beyond this limit, the oldest events are dropped.
pub const UNPOLLED_EVENTS_MAX: usize = 16 * 1024;

/// An event for the embedding application, as returned by [`NodeCore::poll_event`].
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum NodeEvent {
    /// A cluster event.
    Event(Event),
    /// Any cluster output other than [`Output::Event`]: a reply to one of the application's queries, the result of
    /// one of its operations, a report of lost events, a seed status update, or a lost name conflict.
    Output(Output),
    /// This many events were dropped because the application did not poll them in time.
    Dropped(u64),
    /// The node has left the cluster at the request of a client or the application. The event loop is stopping. If
    /// events may be lost, an output with
    /// [`LeftUnconfirmed`](crate::model::OperationOutcome::LeftUnconfirmed) comes first.
    Left,
    /// One of the watched signals arrived.
    #[cfg(feature = "cli")]
    Signal(i32),
    /// The host's IP addresses may have changed. Holds the address to which gossip is now bound.
    AddressesChanged(std::net::IpAddr),
    /// An event from a child process, identified by the ID in its [`ChildSpec`](crate::reactor::ChildSpec).
    #[cfg(feature = "cli")]
    Child(u64, crate::reactor::ChildEvent),
    /// A multicast DNS packet arrived.
    #[cfg(feature = "mdns")]
    Multicast {
        /// Whether the packet arrived on the multicast group socket or the query socket.
        via: crate::mdns::SocketKind,
        /// The packet's source address.
        from: std::net::SocketAddr,
        /// The undecoded DNS message.
        payload: Vec<u8>,
    },
}

impl NodeEvent {
    /// Whether the event is dropped first on overflow. Peers and clients can trigger such events without limit.
    const fn is_droppable(&self) -> bool {
        matches!(
            self,
            Self::Event(_) | Self::Output(Output::EventsLost { .. })
        )
    }
}

impl<C: Cluster> NodeCore<C> {
    /// Makes [`poll_event`](Self::poll_event) also return cluster events.
    pub fn enable_events(&mut self) {
        self.forwards_cluster_events = true;
    }

    /// Reverts [`enable_events`](Self::enable_events).
    pub(crate) const fn disable_events(&mut self) {
        self.forwards_cluster_events = false;
    }

    /// Returns the next event for the application.
    pub fn poll_event(&mut self) -> Option<NodeEvent> {
        if self.dropped_event_count > 0 {
            return Some(NodeEvent::Dropped(std::mem::take(
                &mut self.dropped_event_count,
            )));
        }
        let event = pop_and_shrink(&mut self.app_events);
        self.pollable_event_count = self.pollable_event_count.min(self.app_events.len());
        event
    }

    /// Queues an event for the application. If the queue is full, the oldest droppable event is discarded.
    pub fn push_event(&mut self, event: NodeEvent) {
        match &event {
            NodeEvent::Left => self.has_left = true,
            NodeEvent::Output(Output::NameConflictLost { reason }) => {
                self.name_conflict_reason = Some(reason.clone())
            }
            _ => {}
        }
        if self.app_events.len() >= UNPOLLED_EVENTS_MAX {
            let oldest_droppable_index = self.app_events.iter().position(NodeEvent::is_droppable);
            self.app_events
                .remove(oldest_droppable_index.unwrap_or_default());
            self.pollable_event_count = self.pollable_event_count.saturating_sub(1);
            self.dropped_event_count += 1;
        }
        self.app_events.push_back(event);
    }

    /// Whether [`poll_event`](Self::poll_event) would return an event.
    pub(crate) fn has_app_events(&self) -> bool {
        !self.app_events.is_empty()
    }

    /// Whether there are events that the application has not had a chance to poll.
    pub(super) fn has_new_app_events(&self) -> bool {
        self.app_events.len() > self.pollable_event_count
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use signal_hook::consts::SIGINT;

    use super::*;
    use crate::serf::testing::{standalone_config, standalone_node};
    use crate::sessions::Sessions;

    #[test]
    fn full_queue_drops_oldest_droppable_events_and_reports_count() {
        const OVERFLOW_COUNT: u64 = 100;
        let now = Instant::now();
        let sessions = Sessions::new(now, Default::default(), Arc::default()).unwrap();
        let mut node = NodeCore::new(now, standalone_node(now, standalone_config("n1")), sessions);
        // Loss reports are droppable, and signals are not.
        let loss_report = |count| {
            let sender = "n2".into();
            NodeEvent::Output(Output::EventsLost { sender, count })
        };
        node.push_event(NodeEvent::Signal(SIGINT));
        for count in 1..UNPOLLED_EVENTS_MAX as u64 + OVERFLOW_COUNT {
            node.push_event(loss_report(count));
        }
        assert_eq!(node.poll_event(), Some(NodeEvent::Dropped(OVERFLOW_COUNT)));
        assert_eq!(node.poll_event(), Some(NodeEvent::Signal(SIGINT)));
        let oldest_retained = Some(loss_report(OVERFLOW_COUNT + 1));
        assert_eq!(
            node.poll_event(),
            oldest_retained,
            "the oldest events are dropped first"
        );
        let remaining_count = std::iter::from_fn(|| node.poll_event()).count();
        // The signal and the oldest retained event have already been polled.
        assert_eq!(remaining_count, UNPOLLED_EVENTS_MAX - 2);
        // The queue has capacity again.
        node.push_event(loss_report(0));
        assert_eq!(
            [node.poll_event(), node.poll_event()],
            [Some(loss_report(0)), None]
        );
    }
}
