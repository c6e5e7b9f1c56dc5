//! Reads the one message that the peer sends on a stream, and sheds load when the received bytes
//! exceed their share of the memory budget.

use super::persistent::BatchReceiver;
use super::{StreamState, StreamTable};
use crate::cluster::gossip::action::{GossipAction, ReceivedStreamMessage, StreamPurpose};
use crate::cluster::gossip::codec::stream::{StreamMessage, StreamReader, StreamRole};
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::diagnostics::observations::TcpOutcome;
use crate::cluster::gossip::diagnostics::rejections::RejectionReason;
use crate::cluster::gossip::protected_mode::REFUSAL;
use crate::cluster::gossip::transport::crypto_tasks::CryptoOperation;
use crate::cluster::gossip::transport::deadline::StreamProgress;
use crate::model::{
    HTTP_WRONG_PORT_RESPONSE, StreamId, is_gossip_stream, is_http_request, rpc_wrong_port_response,
};

/// Streams that hold at most this many bytes are exempt from the memory limit, so that pings always
/// get through.
const BUDGET_EXEMPT_BYTES_MAX: usize = 4 * 1024;

impl StreamTable {
    /// Feeds received bytes to the stream's reader, and dispatches the message once it is complete.
    /// Empty `bytes` resume deferred decoding. `push_pull_bytes` is the part of the memory budget
    /// that pending push/pulls are using.
    pub(crate) fn handle_received(
        &mut self,
        cx: &mut GossipContext,
        id: StreamId,
        bytes: &[u8],
        push_pull_bytes: usize,
    ) {
        cx.stats.stream_bytes_in += bytes.len() as u64;
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let is_first_read = stream.received_nothing;
        stream.received_nothing = false;
        if matches!(stream.state, StreamState::Responding | StreamState::Closing) {
            return;
        }

        if stream.is_idle() && !bytes.is_empty() {
            stream.progress = StreamProgress::new(cx.now);
        }
        stream.progress.record_received(cx.now, bytes.len());

        if matches!(stream.state, StreamState::ReadingBatches(_)) {
            match self.read_batches(cx, id, bytes) {
                Ok(()) => self.await_more_input(cx, id, push_pull_bytes),
                Err(error) => {
                    let reason = RejectionReason::from_stream_error(&error);
                    self.fail(cx, id, reason, &error.to_string());
                }
            }
            return;
        }

        match stream.reader.handle_received(&cx.envelope, bytes) {
            // Check the budget here too, because a short compressed state can expand and complete
            // in a single call.
            Ok(Some(StreamMessage::PushPull(remote_state)))
                if remote_state.buffered_bytes() > BUDGET_EXEMPT_BYTES_MAX
                    && remote_state.buffered_bytes() + push_pull_bytes
                        > cx.memory_budget.received_stream_bytes_max() =>
            {
                self.shed(cx, id);
            }
            Ok(Some(message)) => self.dispatch_message(cx, id, message),
            Ok(None) => self.await_more_input(cx, id, push_pull_bytes),
            // An HTTP client that has dialed the gossip port gets an error response in its own
            // protocol.
            Err(_) if is_http_request(bytes) => {
                self.write_bytes(cx, id, HTTP_WRONG_PORT_RESPONSE.as_bytes().to_vec());
                let message =
                    "received an HTTP request on the gossip port; HTTP is served on http_addr";
                self.fail(cx, id, RejectionReason::Malformed, message);
            }
            // An RPC client that has dialed the gossip port gets a hint. Leave it to the client to
            // close the stream, because Serf's client may miss the response if the server closes
            // immediately.
            Err(error) => {
                match rpc_wrong_port_response(bytes, "gossip", "rpc_addr, by default port 7373") {
                    Some(response) => {
                        // Respond only once, and replace the reader so that the rejected input is
                        // freed.
                        let bytes_max = cx.memory_budget.stream_message_bytes_max();
                        stream.reader = StreamReader::with_limit(StreamRole::Initiator, bytes_max);
                        if stream.written_bytes == 0 {
                            self.write_bytes(cx, id, response);
                        }
                    }
                    // Another protocol has no label and no encryption header, but that is not a key
                    // mismatch.
                    None if is_first_read
                        && !is_gossip_stream(bytes)
                        && RejectionReason::from_stream_error(&error).is_key_mismatch() =>
                    {
                        let message = "received another protocol than gossip";
                        self.fail(cx, id, RejectionReason::Malformed, message);
                    }
                    None => self.fail(
                        cx,
                        id,
                        RejectionReason::from_stream_error(&error),
                        &error.to_string(),
                    ),
                }
            }
        }
    }

    /// Schedules the remaining work on a stream's buffered input, and enforces the memory limit.
    fn await_more_input(&mut self, cx: &mut GossipContext, id: StreamId, push_pull_bytes: usize) {
        let Some(stream) = self.streams.get(&id) else {
            return;
        };
        if stream.has_pending_work() && !self.pending_reads.contains(&id) {
            self.pending_reads.push_back(id);
        }
        if stream.reader.awaits_task() {
            self.crypto_tasks.push(id, CryptoOperation::Decrypt);
        }
        if stream.buffered_bytes() > BUDGET_EXEMPT_BYTES_MAX {
            self.shed_until_within_budget(cx, id, push_pull_bytes);
        }
        self.start_crypto_task(cx);
    }

    /// Load shedding: closes streams until the received bytes fit into the memory budget again.
    /// `receiving_id` is the stream whose buffer has just grown. That stream is closed if all
    /// inbound streams are small enough to be exempt.
    ///
    /// The largest inbound streams are closed first, because any peer can open them. That protects
    /// this node's own push/pulls during an attack.
    fn shed_until_within_budget(
        &mut self,
        cx: &mut GossipContext,
        receiving_id: StreamId,
        push_pull_bytes: usize,
    ) {
        while self.buffered_bytes() + push_pull_bytes > cx.memory_budget.received_stream_bytes_max()
        {
            let inbound = self.streams.iter().filter(|(id, _)| id.is_inbound());
            let buffer_sizes = inbound.map(|(id, stream)| (stream.buffered_bytes(), *id));
            let victim_id = match buffer_sizes.max() {
                Some((buffered_bytes, id)) if buffered_bytes > BUDGET_EXEMPT_BYTES_MAX => id,
                _ => receiving_id,
            };
            self.shed(cx, victim_id);
            if victim_id == receiving_id {
                return;
            }
        }
    }

    /// Fails a stream to free its share of the memory budget.
    fn shed(&mut self, cx: &mut GossipContext, id: StreamId) {
        cx.stats.streams_shed += 1;
        let error = "the memory budget for gossip streams is exhausted";
        self.fail(cx, id, RejectionReason::OverCapacity, error);
    }

    /// Resumes decoding the stream that has waited longest.
    pub(crate) fn continue_reading(&mut self, cx: &mut GossipContext, push_pull_bytes: usize) {
        if let Some(id) = self.pending_reads.pop_front() {
            self.handle_received(cx, id, &[], push_pull_bytes);
            self.finish_if_drained(cx, id);
        }
    }

    /// Dispatches a complete message if its type is valid in the stream's state, and fails the
    /// stream otherwise.
    fn dispatch_message(&mut self, cx: &mut GossipContext, id: StreamId, message: StreamMessage) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let is_join = matches!(&message, StreamMessage::PushPull(state) if state.is_join());
        if stream.is_peer_untrusted && !is_join {
            return self.fail(cx, id, RejectionReason::NotAllowed, REFUSAL);
        }
        let from = stream.peer;
        let is_expected = match (&stream.state, &message) {
            (StreamState::AwaitingResponse(_), StreamMessage::Error(error)) => {
                stream.tcp_outcome = Some(TcpOutcome::Rejected);
                let error = format!("remote error: {error}");
                self.fail(cx, id, RejectionReason::Incomplete, &error);
                return;
            }
            (
                StreamState::AwaitingResponse(
                    StreamPurpose::TcpPing {
                        seq: expected_seq, ..
                    }
                    | StreamPurpose::NonceChallenge {
                        seq: expected_seq, ..
                    },
                ),
                StreamMessage::Ack { seq, .. },
            ) => seq == expected_seq,
            (
                StreamState::AwaitingResponse(StreamPurpose::UserMessages),
                StreamMessage::Ack { .. },
            )
            | (
                StreamState::AwaitingResponse(StreamPurpose::PushPull(_)),
                StreamMessage::PushPull(_),
            )
            | (
                StreamState::AwaitingResponse(StreamPurpose::Sync) | StreamState::ReadingRequest,
                StreamMessage::Sync(_),
            )
            | (
                StreamState::ReadingRequest,
                StreamMessage::PushPull(_)
                | StreamMessage::User(_)
                | StreamMessage::Batch(_)
                | StreamMessage::Ping { .. },
            ) => true,
            _ => false,
        };

        if !is_expected {
            let error = "unexpected message type for this connection";
            self.fail(cx, id, RejectionReason::Malformed, error);
            return;
        }
        if let StreamMessage::Batch(batch) = message {
            stream.state = StreamState::ReadingBatches(BatchReceiver::new());
            self.deliver_batch(cx, id, batch);
            return;
        }

        // An inbound stream stays open for the response, and a persistent one for the next ack. Any
        // other is complete.
        let purpose = if id.is_inbound() {
            stream.state = StreamState::Responding;
            None
        } else if let StreamState::AwaitingResponse(StreamPurpose::UserMessages) = stream.state {
            let bytes_max = cx.memory_budget.stream_message_bytes_max();
            stream.reader = StreamReader::with_limit(StreamRole::Acceptor, bytes_max);
            Some(StreamPurpose::UserMessages)
        } else {
            match self.begin_close(cx, id) {
                Some(StreamState::AwaitingResponse(purpose)) => Some(purpose),
                _ => None,
            }
        };
        let received = ReceivedStreamMessage {
            stream: id,
            from,
            purpose,
            message,
        };
        cx.queue_action(GossipAction::DispatchStreamMessage(Box::new(received)));
    }
}
