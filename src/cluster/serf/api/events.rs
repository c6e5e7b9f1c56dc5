//! Sending user events, and backpressure on the clients and peers that send them.

use std::time::Instant;

use crate::cluster::gossip::ReceiveWindow;
use crate::cluster::serf::Serf;
use crate::cluster::serf::admission::EventAllowance;
use crate::cluster::serf::delivery::has_queued_events;
use crate::cluster::serf::message::UserEventMessage;
use crate::model::{ClusterError, SendReport};

impl Serf {
    /// Sends a user event to every node, including the local node.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::EventTooLarge`], [`ClusterError::EncodedEventTooLarge`] or
    /// [`ClusterError::Leaving`]. While there is [no capacity](Self::has_event_capacity), returns
    /// [`ClusterError::TooManyEvents`] or [`ClusterError::JoinInProgress`].
    pub fn user_event(
        &mut self,
        now: Instant,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), ClusterError> {
        self.cx.advance_time(now);
        self.check_event_admission()?;
        let event = self.next_event(name, payload, coalesce);
        event.check_size(self.cx.config.user_event_bytes_max)?;
        self.send_event(&event)
    }

    /// Checks the size of a user event, without sending it.
    pub(crate) fn check_event_size(&self, name: &str, payload: &[u8]) -> Result<(), ClusterError> {
        let event = self.next_event(name, payload, false);
        event.check_size(self.cx.config.user_event_bytes_max)
    }

    /// What the node's owner may accept on its behalf, or `None` while there is
    /// [no capacity](Self::has_event_capacity), unless the node only
    /// [awaits the event clock](Self::awaits_event_clock).
    pub(crate) fn event_allowance(&self) -> Option<EventAllowance> {
        if !self.has_event_capacity() && !self.awaits_event_clock() {
            return None;
        }
        let ltime = self.clocks.next_event_ltime();
        Some(EventAllowance::new(&self.cx, ltime))
    }

    /// Whether events still wait for the first join although this node has peers, because those
    /// have seen no event. The node may report that it has joined, so callers should delay an event
    /// instead of rejecting it.
    pub(crate) fn awaits_event_clock(&self) -> bool {
        self.are_events_held() && self.cx.gossip.members().live_count() > 1
    }

    /// Sends an event that was accepted within an [`event_allowance`](Self::event_allowance), even
    /// if the node has reached a limit since.
    pub(crate) fn send_accepted_event(
        &mut self,
        now: Instant,
        name: &str,
        payload: &[u8],
    ) -> Result<(), ClusterError> {
        self.cx.advance_time(now);
        if self.is_leaving_or_stopped() {
            return Err(ClusterError::Leaving);
        }
        let event = self.next_event(name, payload, false);
        self.send_event(&event)
    }

    /// Whether another user event can be submitted now. While this is false, RPC clients and
    /// `Node::broadcast` wait (backpressure).
    ///
    /// If the limit is a rate limit, [`poll_timeout`](Self::poll_timeout) returns the time at which
    /// the next event is allowed, so that the waiting callers are woken up.
    pub fn has_event_capacity(&self) -> bool {
        let admission = self.check_event_admission();
        // Report capacity while leaving, so that the caller gets the error instead of waiting
        // forever.
        matches!(admission, Ok(()) | Err(ClusterError::Leaving))
    }

    /// Updates the receive window, by which senders may exceed their rate limits. `consumers` is
    /// what the slowest local consumer of events can take. Call this before passing in the bytes of
    /// a stream, which may need an ack.
    pub(crate) fn update_receive_window(&mut self, now: Instant, consumers: ReceiveWindow) {
        self.set_now(now);
        let mut window = self.delivery.receive_window(&self.cx);
        if window.closed_by().is_none() {
            window = window.min(consumers);
        }
        if window.closed_by().is_none() {
            if self.is_saving_deliveries() {
                window = ReceiveWindow::new(0, "writing the snapshot");
            } else if self.delivery.poll_early_save(&self.cx) {
                self.save_deliveries();
            }
        }
        self.cx.gossip.set_receive_window(window);
    }

    /// Whether accepted events are still waiting to be sent. A server that is stopping waits up to
    /// a second for them.
    pub fn has_queued_events(&self) -> bool {
        has_queued_events(&self.cx)
    }

    /// Declares that the driver calls [`handle_send_report`](Self::handle_send_report). Otherwise,
    /// a packet counts as sent once the driver has polled it.
    pub(crate) const fn expect_send_reports(&mut self) {
        self.cx.gossip.expect_send_reports();
    }

    /// Records what the driver has done with this node's events. Only a leave waits for that, so
    /// there is no new output unless one is in progress.
    pub(crate) fn handle_send_report(&mut self, now: Instant, report: SendReport) {
        self.cx.gossip.handle_send_report(report);
        if self.leave.is_leaving() {
            self.set_now(now);
            self.process_pending();
        }
    }

    /// Call this when the node stops for good.
    pub(crate) fn warn_if_events_are_unsent(&self) {
        self.delivery.warn_if_events_are_unsent(&self.cx);
    }

    /// Sends the queued events and queries now, instead of in the next event loop iteration. Call
    /// it after a batch of them, so that they share packets.
    pub(crate) fn flush_broadcasts(&mut self, now: Instant) {
        self.set_now(now);
        self.cx.gossip.send_direct(now);
        self.process_pending();
    }

    fn are_events_held(&self) -> bool {
        let first_join = &self.cx.startup.first_join;
        first_join.events_held_until(self.cx.now).is_some()
    }

    fn is_leaving_or_stopped(&self) -> bool {
        self.leave.is_leaving() || self.delivery.is_stopped()
    }

    /// Checks whether this node can accept a user event from a client now.
    fn check_event_admission(&self) -> Result<(), ClusterError> {
        if self.is_leaving_or_stopped() {
            Err(ClusterError::Leaving)
        } else if self.are_events_held() {
            Err(ClusterError::JoinInProgress)
        } else if self.admission.can_admit_event(&self.cx) {
            Ok(())
        } else {
            Err(ClusterError::TooManyEvents)
        }
    }

    fn next_event<'a>(
        &self,
        name: &'a str,
        payload: &'a [u8],
        coalesce: bool,
    ) -> UserEventMessage<'a> {
        UserEventMessage {
            coalesce,
            ltime: self.clocks.next_event_ltime(),
            name: name.into(),
            payload,
            ..UserEventMessage::default()
        }
    }

    fn send_event(&mut self, event: &UserEventMessage<'_>) -> Result<(), ClusterError> {
        let send_result = self
            .delivery
            .send_event(&mut self.cx, &mut self.clocks, event);
        if let Ok(len) = send_result {
            self.admission
                .charge_event(&mut self.cx, len, self.delivery.load());
        }
        self.process_pending();
        send_result.map(drop)
    }
}
