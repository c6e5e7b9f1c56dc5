//! Requests between the delegates of two serfling nodes: one message and its reply on a TCP stream.
//!
//! Serf agents reject this message type, so the delegate must address only members that are known to run serfling.

use std::net::SocketAddr;
use std::time::Instant;

use crate::gossip::Gossip;
use crate::gossip::action::Purpose;
use crate::gossip::codec::stream::encode_request;
use crate::gossip::diagnostics::rejections::Reason;
use crate::gossip::event::{GossipEvent, RequestEvent};
use crate::model::StreamId;

impl Gossip {
    /// Opens a stream for a request. Exactly one [`RequestEvent::Replied`] follows, after a [`RequestEvent::Connected`] if the
    /// stream opens.
    pub fn open_request(&mut self, now: Instant, to: SocketAddr) -> StreamId {
        self.cx.now = now;
        let stream = self.cx.open(to, Purpose::Request);
        self.perform();
        stream
    }

    /// Writes this node's request, or its reply to the request of another node.
    pub fn write_request(&mut self, now: Instant, stream: StreamId, message: &[u8]) {
        self.cx.now = now;
        self.streams
            .write(&mut self.cx, stream, &encode_request(message));
        if stream.is_accepted() {
            self.streams.close(&mut self.cx, stream);
        }
        self.perform();
    }

    /// Answers the request of another node with an error.
    pub fn refuse_request(&mut self, now: Instant, stream: StreamId, error: &str) {
        self.cx.now = now;
        self.streams
            .fail(&mut self.cx, stream, Reason::NotAllowed, error);
        self.perform();
    }

    /// Passes a request to the delegate, unless earlier replies and states already take too much memory.
    pub(in crate::gossip) fn accept_request(&mut self, stream: StreamId, request: Vec<u8>) {
        let cx = &mut self.cx;
        if self.streams.written() > cx.memory.unsent_stream_bytes() {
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
