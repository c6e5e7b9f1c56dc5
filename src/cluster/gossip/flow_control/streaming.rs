//! Connects [flow control](super) to the other components: collects the windows and backlogs that
//! decide whether events are streamed, and finds the bottleneck if they have to wait.

use std::fmt;
use std::time::Instant;

use super::{Bottleneck, EventLoad, ReceiveWindow};
use crate::cluster::gossip::Gossip;
use crate::cluster::gossip::transport::reliable::ReliableSender;

impl Gossip {
    /// Whether events currently travel on the persistent connections.
    pub(crate) const fn is_streaming_events(&self) -> bool {
        self.cx.flow_control.is_streaming()
    }

    /// Whether every member has room for an event beyond the rate limits.
    pub(crate) fn has_event_credit(&self) -> bool {
        self.dissemination.event_backlog_bytes() < self.cx.flow_control.credit_bytes()
    }

    /// Sets how many bytes of events this node can take beyond the senders' rate limits.
    pub(crate) const fn set_receive_window(&mut self, window: ReceiveWindow) {
        self.cx.flow_control.set_window(window);
    }

    /// Why this node holds senders to their rate limits, if it does.
    pub(crate) fn window_closed_by(&self) -> Option<&'static str> {
        self.cx.flow_control.window(self.cx.now).closed_by()
    }

    /// What held back this node's events when they last had to wait.
    pub(crate) fn bottleneck(&self) -> Option<&impl fmt::Display> {
        let (_, bottleneck) = self.cx.flow_control.bottleneck.as_ref()?;
        Some(bottleneck)
    }

    /// Records that events have reached a rate limit, which about `sender_count` busy senders
    /// share, so that the node tries to stream them.
    pub(crate) fn record_event_load(
        &mut self,
        now: Instant,
        level: EventLoad,
        sender_count: usize,
    ) {
        self.cx.now = now;
        let should_probe = self.cx.flow_control.record_load(now, level, sender_count);
        if !self.has_event_credit() && self.cx.flow_control.is_bottleneck_due(now) {
            self.cx.flow_control.bottleneck = self.find_bottleneck().map(|found| (now, found));
        }
        if should_probe && self.streaming_backlog_bytes_max().is_ok() {
            self.reliable_sender
                .probe_windows(&mut self.cx, self.members.live_peers());
            self.execute_actions();
        }
    }

    /// The limit for each member's backlog of streamed events, or the reason why events must stay
    /// in packets.
    fn streaming_backlog_bytes_max(&self) -> Result<usize, Bottleneck> {
        if let Some(agent) = self.members().serf_agents().next() {
            Err(Bottleneck::SerfAgent(agent.name.clone()))
        } else if self.cx.timing.is_broadcast_rate_strict {
            Err(Bottleneck::Local(ReceiveWindow::STRICT_RATE))
        } else if self.dissemination.is_hub(self.cx.now) {
            Err(Bottleneck::Local(
                "it relays for members that cannot reach each other",
            ))
        } else {
            let too_many_members = Bottleneck::Local(
                "too many members for flow control, which needs about 20 MiB of memory budget for \
                 each, and ends at 65",
            );
            ReliableSender::backlog_bytes_max(&self.cx, self.members.live_peer_count())
                .ok_or(too_many_members)
        }
    }

    fn find_bottleneck(&self) -> Option<Bottleneck> {
        if let Err(bottleneck) = self.streaming_backlog_bytes_max() {
            return Some(bottleneck);
        }
        if let Some(cause) = self.window_closed_by() {
            return Some(Bottleneck::Local(cause));
        }

        let peers = self.members.live_peers();
        let peers = peers.map(|node| (node, self.reliable_sender.flow_to(node)));
        let (node, flow) = peers.min_by_key(|(_, flow)| flow.map(|flow| flow.rank()))?;
        let name = node.info.name.clone();
        if flow.is_some_and(|flow| flow.window_bytes == 0) {
            Some(Bottleneck::ClosedWindow(name))
        } else {
            Some(Bottleneck::LateAck(name))
        }
    }

    /// Renews the credit. Call this when a backlog, a window or the set of members has changed.
    pub(crate) fn update_flow_control(&mut self) {
        if self.cx.flow_control.is_active(self.cx.now) {
            let bytes_max = self.streaming_backlog_bytes_max().ok();
            let peers = self
                .members
                .live_peers()
                .map(|node| self.reliable_sender.flow_to(node));
            self.cx.flow_control.update(self.cx.now, bytes_max, peers);
            self.dissemination.reschedule_direct_sends(&self.cx);
        }
    }
}
