//! Carries a *sync* between two serfling nodes: one TCP stream, on which the initiator sends one
//! message and the peer responds with another. The contents are opaque here: they belong to the
//! *delegate*, the layer above gossip, which uses syncs to repair missed events.
//!
//! Serf agents reject this message type, so the delegate must address only members that are known
//! to run serfling.

use std::net::SocketAddr;
use std::time::Instant;

use crate::cluster::gossip::Gossip;
use crate::cluster::gossip::action::StreamPurpose;
use crate::cluster::gossip::codec::stream::encode_sync_message;
use crate::cluster::gossip::diagnostics::rejections::RejectionReason;
use crate::cluster::gossip::event::{GossipEvent, SyncEvent};
use crate::model::StreamId;

impl Gossip {
    /// Opens a stream for a sync. [`SyncEvent::Connected`] follows if the stream opens, and then
    /// either [`SyncEvent::ResponseReceived`] or [`SyncEvent::Failed`].
    pub fn open_sync(&mut self, now: Instant, to: SocketAddr) -> StreamId {
        self.cx.now = now;
        let stream = self.cx.open_stream(to, StreamPurpose::Sync);
        self.execute_actions();
        stream
    }

    /// Ends an outbound stream whose response is no longer needed. A stream that has carried its
    /// message is closed gracefully, so that the peer sees no error.
    pub fn cancel_sync(&mut self, now: Instant, stream: StreamId, has_sent: bool) {
        self.cx.now = now;
        if has_sent {
            self.streams.close(&mut self.cx, stream);
        } else {
            self.streams.abort(&mut self.cx, stream);
        }
        self.execute_actions();
    }

    /// Writes this node's message of a sync. On an inbound stream, that message is the response, so
    /// the stream is then closed.
    pub fn write_sync_message(&mut self, now: Instant, stream: StreamId, message: &[u8]) {
        self.cx.now = now;
        let cx = &mut self.cx;
        let encoded = encode_sync_message(message);
        // Compressing a large message takes many event loop iterations. On a fast link, that costs
        // more time than it saves, during which a busy sender replaces the events that the peer
        // needs next.
        if cx.timing.compresses_urgent_messages() {
            self.streams.write(cx, stream, &encoded);
        } else {
            self.streams
                .write_or_queue_encryption(cx, &[stream], &encoded);
        }
        if stream.is_inbound() {
            self.streams.close(&mut self.cx, stream);
        }
        self.execute_actions();
    }

    /// Rejects a peer's sync: sends `error` instead of a response, and closes the stream.
    pub fn reject_sync(&mut self, now: Instant, stream: StreamId, error: &str) {
        self.cx.now = now;
        self.streams
            .fail(&mut self.cx, stream, RejectionReason::NotAllowed, error);
        self.execute_actions();
    }

    /// Passes a sync to the delegate, unless this node is busy preparing earlier responses.
    /// Those may use only half of the memory for unsent data, so that a flood of syncs leaves room
    /// for joins.
    pub(in crate::cluster::gossip) fn accept_sync(&mut self, stream: StreamId, message: Vec<u8>) {
        let cx = &mut self.cx;
        if self.streams.shed_stalled_readers(cx) > cx.memory_budget.unsent_stream_bytes_max() / 2 {
            self.streams.fail(
                cx,
                stream,
                RejectionReason::OverCapacity,
                "too much outbound data is queued",
            );
        } else {
            cx.emit(GossipEvent::Sync(stream, SyncEvent::Opened(message)));
        }
    }
}
