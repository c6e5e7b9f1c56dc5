//! A request/reply exchange between two serfling nodes, which takes one TCP stream. The contents are opaque here:
//! they belong to the *delegate*, the layer above gossip.
//!
//! Serf agents reject this message type, so the delegate must address only members that are known to run serfling.

use std::net::SocketAddr;
use std::time::Instant;

use crate::gossip::Gossip;
use crate::gossip::action::StreamPurpose;
use crate::gossip::codec::stream::encode_request;
use crate::gossip::diagnostics::rejections::Reason;
use crate::gossip::event::{GossipEvent, RequestEvent};
use crate::model::StreamId;

impl Gossip {
    /// Opens a stream for a request. Exactly one [`RequestEvent::Replied`] follows, after a
    /// [`RequestEvent::Connected`] if the stream opens.
    pub fn open_request(&mut self, now: Instant, to: SocketAddr) -> StreamId {
        self.cx.now = now;
        let stream = self.cx.open_stream(to, StreamPurpose::Request);
        self.execute_actions();
        stream
    }

    /// Writes this node's request on an outbound stream, or its reply on an inbound stream, which is then closed.
    pub fn write_request_or_reply(&mut self, now: Instant, stream: StreamId, message: &[u8]) {
        self.cx.now = now;
        self.streams
            .write(&mut self.cx, stream, &encode_request(message));
        if stream.is_inbound() {
            self.streams.close(&mut self.cx, stream);
        }
        self.execute_actions();
    }

    /// Rejects a peer's request with an error message.
    pub fn reject_request(&mut self, now: Instant, stream: StreamId, error: &str) {
        self.cx.now = now;
        self.streams
            .fail(&mut self.cx, stream, Reason::NotAllowed, error);
        self.execute_actions();
    }

    /// Passes a request to the delegate, unless the unsent data on all streams exceeds the memory budget. In that
    /// case the request is rejected, because its reply would add to the backlog.
    pub(in crate::gossip) fn accept_request(&mut self, stream: StreamId, request: Vec<u8>) {
        let cx = &mut self.cx;
        if self.streams.written_bytes() > cx.memory.unsent_stream_bytes() {
            self.streams.fail(
                cx,
                stream,
                Reason::TooMany,
                "too much outbound data is queued",
            );
        } else {
            cx.emit(GossipEvent::Request(
                stream,
                RequestEvent::Received(request),
            ));
        }
    }
}
