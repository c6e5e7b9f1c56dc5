//! A request/response exchange between two serfling nodes, which takes one TCP stream. The contents
//! are opaque here: they belong to the *delegate*, the layer above gossip.
//!
//! Serf agents reject this message type, so the delegate must address only members that are known
//! to run serfling.

use std::net::SocketAddr;
use std::time::Instant;

use crate::cluster::gossip::Gossip;
use crate::cluster::gossip::action::StreamPurpose;
use crate::cluster::gossip::codec::stream::encode_delegate_request;
use crate::cluster::gossip::diagnostics::rejections::RejectionReason;
use crate::cluster::gossip::event::{DelegateRequestEvent, GossipEvent};
use crate::model::StreamId;

impl Gossip {
    /// Opens a stream for a request. Exactly one [`DelegateRequestEvent::ResponseReceived`]
    /// follows, after a [`DelegateRequestEvent::Connected`] if the stream opens.
    pub fn open_delegate_request(&mut self, now: Instant, to: SocketAddr) -> StreamId {
        self.cx.now = now;
        let stream = self.cx.open_stream(to, StreamPurpose::DelegateRequest);
        self.execute_actions();
        stream
    }

    /// Ends an outbound stream whose response is no longer needed. A stream that has carried its
    /// request is closed gracefully, so that the peer sees no error.
    pub fn cancel_delegate_request(&mut self, now: Instant, stream: StreamId, has_request: bool) {
        self.cx.now = now;
        if has_request {
            self.streams.close(&mut self.cx, stream);
        } else {
            self.streams.abort(&mut self.cx, stream);
        }
        self.execute_actions();
    }

    /// Writes this node's request on an outbound stream, or its response on an inbound stream,
    /// which is then closed.
    pub fn write_delegate_message(&mut self, now: Instant, stream: StreamId, message: &[u8]) {
        self.cx.now = now;
        let cx = &mut self.cx;
        let encoded = encode_delegate_request(message);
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

    /// Rejects a peer's request: sends `error` instead of a response, and closes the stream.
    pub fn reject_delegate_request(&mut self, now: Instant, stream: StreamId, error: &str) {
        self.cx.now = now;
        self.streams
            .fail(&mut self.cx, stream, RejectionReason::NotAllowed, error);
        self.execute_actions();
    }

    /// Passes a request to the delegate, unless this node is busy preparing earlier responses.
    /// Those may use only half of the memory for unsent data, so that a flood of requests leaves
    /// room for joins.
    pub(in crate::cluster::gossip) fn accept_delegate_request(
        &mut self,
        stream: StreamId,
        request: Vec<u8>,
    ) {
        let cx = &mut self.cx;
        if self.streams.shed_stalled_readers(cx) > cx.memory_budget.unsent_stream_bytes_max() / 2 {
            self.streams.fail(
                cx,
                stream,
                RejectionReason::OverCapacity,
                "too much outbound data is queued",
            );
        } else {
            cx.emit(GossipEvent::DelegateRequest(
                stream,
                DelegateRequestEvent::RequestReceived(request),
            ));
        }
    }
}
