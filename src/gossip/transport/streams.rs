//! Manages the TCP streams to and from other nodes, and enforces their deadlines and memory limits.
//!
//! An outbound stream sends one message and waits for the reply. An inbound stream is read until it has delivered one
//! message, and is closed after the response. Large messages are decoded and compressed incrementally, and their
//! encryption is offloaded to a worker thread, so that no stream stalls the event loop.
//!
//! Three limits protect the node from untrusted peers:
//! - Time: a stream must keep making [progress](super::deadline).
//! - Number: a new inbound stream evicts the oldest one that has sent nothing, or else the oldest incomplete one.
//! - Memory: when received bytes exceed their share of the memory budget, the largest incomplete inbound stream is
//!   closed.
//!
//! Source: hashicorp/memberlist, `net.go` (`handleConn`, `sendAndReceiveState`, `sendPingAndWaitForAck`).

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use log::{debug, error};

use super::crypto_tasks::{CryptoOperation, CryptoTaskQueue};
use super::deadline::StreamProgress;
use crate::gossip::action::{Action, FailedStream, PushPullKind, ReceivedMessage, StreamPurpose};
use crate::gossip::codec::envelope::Compression;
use crate::gossip::codec::extension::Extensions;
use crate::gossip::codec::message::{ErrorMessage, PushPullHeader};
use crate::gossip::codec::stream::{
    COMPRESS_BYTES_PER_CALL, StreamMessage, StreamReader, StreamRole,
};
use crate::gossip::config::AdmissionControl;
use crate::gossip::context::Context;
use crate::gossip::diagnostics::journal::TcpOutcome;
use crate::gossip::diagnostics::rejections::{Reason, Transport};
use crate::gossip::event::{GossipEvent, RequestEvent};
use crate::gossip::timing::Timer;
use crate::model::{
    HTTP_WRONG_PORT_RESPONSE, NetworkCommand, StreamId, Task, TaskOutput, is_http_request,
    rpc_wrong_port_response,
};
use crate::util::timer_wheel::TimerKey;

/// Maximum number of inbound streams, if the memory budget allows that many connections.
pub const INBOUND_STREAMS_MAX: usize = 512;
/// Streams that hold at most this many bytes are exempt from the memory limit, so that pings always get through.
const BUDGET_EXEMPT_BYTES_MAX: usize = 4 * 1024;

/// The phase of a stream's request/response exchange.
#[derive(Debug)]
enum StreamState {
    /// An outbound stream that awaits the response.
    AwaitingResponse(StreamPurpose),
    /// An inbound stream whose message is incomplete.
    ReadingRequest,
    /// An inbound stream whose message awaits this node's response.
    Responding,
    /// The exchange is over, and the stream closes once its written bytes have been flushed.
    Closing,
}

/// A stream to or from another node.
struct Stream {
    state: StreamState,
    reader: StreamReader,
    peer: SocketAddr,
    opened_at: Instant,
    is_connected: bool,
    /// The outcome of the connection attempt, if it cannot be inferred from how the stream closed.
    tcp_outcome: Option<TcpOutcome>,
    timer: TimerKey,
    progress: StreamProgress,
    /// Whether the message for this stream is still being compressed or encrypted. A close is deferred until the
    /// message has been written.
    is_write_pending: bool,
    /// The task that encrypts this stream's message, until the task is handed to the driver.
    encryption_task: Option<Task>,
    /// Number of bytes written.
    written_bytes: usize,
    /// True until the first bytes arrive.
    received_nothing: bool,
    /// `Some` once the connection has closed, with the error if it failed. Buffered input must still be processed.
    close_status: Option<Option<String>>,
}

impl Stream {
    /// Determines at which point a failed stream broke down, for the diagnostic journal.
    fn tcp_outcome(&self, cx: &Context, reason: Reason) -> TcpOutcome {
        // A peer that closes this late has timed out waiting for the request, rather than rejected it.
        let is_late_close = cx.now >= self.opened_at + cx.timing.stream_timeout / 2;
        match (self.tcp_outcome, reason) {
            (Some(outcome), _) => outcome,
            _ if !self.is_connected => TcpOutcome::ConnectFailed,
            (None, Reason::Decrypt | Reason::Label) => TcpOutcome::KeyMismatch,
            _ if !self.received_nothing || self.close_status.is_some() && !is_late_close => {
                TcpOutcome::Closed
            }
            _ => TcpOutcome::NoResponse,
        }
    }
}

/// The open inbound and outbound streams.
#[derive(Default)]
pub(crate) struct StreamTable {
    streams: HashMap<StreamId, Stream>,
    /// Streams whose unprocessed input is deferred to the next event loop iteration.
    pending_reads: VecDeque<StreamId>,
    /// Large messages that are being compressed, each with the streams that it is for.
    compression_queue: VecDeque<(Compression, Vec<StreamId>)>,
    /// The streams that wait for a large message to be encrypted or decrypted.
    crypto_tasks: CryptoTaskQueue,
    /// The data that the delegate (the layer above gossip) attaches to every TCP ack. A peer obtains it with a nonce
    /// challenge, a ping whose random sequence number proves that the ack is not a replay.
    pub(crate) challenge_response_payload: Vec<u8>,
}

impl StreamTable {
    /// Number of open streams.
    pub(crate) fn len(&self) -> usize {
        self.streams.len()
    }

    /// Bytes buffered by all stream readers, including a message that is being decrypted.
    pub(crate) fn buffered_bytes(&self) -> usize {
        let buffered = self
            .streams
            .values()
            .map(|stream| stream.reader.buffered_bytes());
        buffered.sum::<usize>()
            + self
                .crypto_tasks
                .running_task_bytes(CryptoOperation::Decrypt)
    }

    /// Bytes written to open streams, including messages that are still being compressed or encrypted.
    pub(crate) fn written_bytes(&self) -> usize {
        let queued = self.compression_queue.iter();
        let queued = queued.map(|(compression, _)| compression.message_len());
        let written_bytes = self.streams.values().map(|stream| {
            stream.written_bytes + stream.encryption_task.as_ref().map_or(0, Task::size)
        });
        written_bytes.chain(queued).sum::<usize>()
            + self
                .crypto_tasks
                .running_task_bytes(CryptoOperation::Encrypt)
    }

    /// Whether a large message is being compressed.
    pub(crate) fn is_compressing(&self) -> bool {
        !self.compression_queue.is_empty()
    }

    /// Whether there are bytes left to decode or compress.
    pub(crate) fn has_work(&self) -> bool {
        !self.pending_reads.is_empty() || self.is_compressing()
    }

    /// Whether the outbound push/pull on this stream is a join; `None` if the stream is not an outbound push/pull.
    pub(crate) fn push_pull_is_join(&self, id: StreamId) -> Option<bool> {
        match &self.streams.get(&id)?.state {
            StreamState::AwaitingResponse(StreamPurpose::PushPull(kind)) => {
                Some(matches!(kind, PushPullKind::Join(_)))
            }
            _ => None,
        }
    }

    /// The peer's name, if this stream is an outbound periodic push/pull.
    pub(crate) fn periodic_push_pull_peer(&self, id: StreamId) -> Option<&str> {
        match &self.streams.get(&id)?.state {
            StreamState::AwaitingResponse(StreamPurpose::PushPull(PushPullKind::AntiEntropy(
                name,
            ))) => Some(name),
            _ => None,
        }
    }

    /// Registers an outbound stream, and asks the I/O driver to connect it.
    pub(crate) fn open(
        &mut self,
        cx: &mut Context,
        stream: StreamId,
        to: SocketAddr,
        purpose: StreamPurpose,
    ) {
        self.insert(cx, stream, to, StreamState::AwaitingResponse(purpose));
        cx.queue_command(NetworkCommand::Connect { stream, to });
    }

    fn insert(&mut self, cx: &mut Context, id: StreamId, peer: SocketAddr, state: StreamState) {
        let deadline = cx.now + cx.timing.stream_timeout;
        let is_inbound = id.is_inbound();
        let peer_role = if is_inbound {
            StreamRole::Initiator
        } else {
            StreamRole::Acceptor
        };
        let stream = Stream {
            state,
            reader: StreamReader::with_limit(peer_role, cx.memory.stream_message_bytes()),
            peer,
            opened_at: cx.now,
            is_connected: is_inbound,
            tcp_outcome: None,
            timer: cx.timers.insert(deadline, Timer::Stream(id)),
            progress: StreamProgress::new(cx.now),
            is_write_pending: false,
            encryption_task: None,
            written_bytes: 0,
            received_nothing: true,
            close_status: None,
        };
        self.streams.insert(id, stream);
    }

    /// Accepts a stream from another node. At the stream limit, an incomplete inbound stream is evicted first; if
    /// there is none, the new stream is reset.
    pub(crate) fn accept(
        &mut self,
        cx: &mut Context,
        admission: &AdmissionControl,
        id: StreamId,
        from: SocketAddr,
    ) {
        cx.counters.streams_accepted += 1;
        let inbound = self.streams.iter().filter(|(id, _)| id.is_inbound());
        let limit = INBOUND_STREAMS_MAX.min(cx.memory.connections());
        if self.streams.len() >= limit && inbound.clone().count() >= limit {
            let incomplete =
                inbound.filter(|(_, stream)| matches!(stream.state, StreamState::ReadingRequest));
            // Prefer a stream that has sent nothing, and among equals the oldest.
            let victim = incomplete
                .min_by_key(|(_, stream)| (!stream.received_nothing, stream.progress.opened_at()));
            let victim = victim.map(|(id, _)| *id);
            cx.counters.streams_refused += 1;
            cx.rejections
                .add(cx.now, from, Transport::Stream, Reason::TooMany);
            let Some(victim) = victim else {
                return cx.queue_command(NetworkCommand::Reset { stream: id });
            };
            self.abort(cx, victim);
        }
        self.insert(cx, id, from, StreamState::ReadingRequest);
        if let Err(error) = admission.check_ip(from.ip()) {
            self.fail(cx, id, Reason::NotAllowed, &error.to_string());
        }
    }

    /// Removes a stream, and resets the connection if it is still open.
    pub(crate) fn abort(&mut self, cx: &mut Context, id: StreamId) {
        self.remove(cx, id);
    }

    fn remove(&mut self, cx: &mut Context, id: StreamId) -> Option<Stream> {
        let stream = self.streams.remove(&id)?;
        cx.timers.cancel(stream.timer);
        if stream.close_status.is_none() {
            cx.queue_command(NetworkCommand::Reset { stream: id });
        }
        Some(stream)
    }

    /// Closes a stream once everything is written.
    pub(crate) fn close(&mut self, cx: &mut Context, id: StreamId) {
        self.begin_close(cx, id);
    }

    /// Closes a stream once everything is written, and returns the state that the stream was in.
    fn begin_close(&mut self, cx: &mut Context, id: StreamId) -> Option<StreamState> {
        let stream = self.streams.get_mut(&id)?;
        if stream.close_status.is_some() {
            return self.remove(cx, id).map(|stream| stream.state);
        }
        if !stream.is_write_pending {
            cx.queue_command(NetworkCommand::Close { stream: id });
        }
        // Replace the reader to free its buffer. A closing stream reads nothing more.
        stream.reader = StreamReader::new(StreamRole::Acceptor);
        Some(std::mem::replace(&mut stream.state, StreamState::Closing))
    }

    /// Writes the one message that this end of a stream sends.
    pub(crate) fn write(&mut self, cx: &mut Context, id: StreamId, message: &[u8]) {
        if message.len() > COMPRESS_BYTES_PER_CALL {
            self.write_to_all(cx, &[id], message.to_vec());
        } else {
            self.seal_and_write(cx, id, message);
        }
    }

    /// Writes the same message to several streams, compressing it only once.
    pub(crate) fn write_to_all(&mut self, cx: &mut Context, ids: &[StreamId], message: Vec<u8>) {
        if !cx.envelope.config.compress {
            return self.write_or_queue_encryption(cx, ids, &message);
        }
        let mut compression = Compression::new(message);
        // A short message does not wait behind long ones.
        if compression.message_len() <= COMPRESS_BYTES_PER_CALL
            && let Some(message) = compression.step(COMPRESS_BYTES_PER_CALL)
        {
            return self.write_or_queue_encryption(cx, ids, &message);
        }
        for id in ids {
            if let Some(stream) = self.streams.get_mut(id) {
                stream.is_write_pending = true;
            }
        }
        self.compression_queue
            .push_back((compression, ids.to_vec()));
    }

    /// Compresses for one time slice, or until one message is complete and written.
    pub(crate) fn continue_compressing(&mut self, cx: &mut Context) {
        let Some((mut compression, mut ids)) = self.compression_queue.pop_front() else {
            return;
        };
        ids.retain(|id| self.streams.contains_key(id));
        let mut slice = cx.time_slice().started();
        while !ids.is_empty() {
            if let Some(message) = compression.step(COMPRESS_BYTES_PER_CALL) {
                return self.write_or_queue_encryption(cx, &ids, &message);
            }
            if slice.is_expired() {
                return self.compression_queue.push_front((compression, ids));
            }
        }
    }

    /// Writes a message that needs no more compression, or queues it for encryption if it is large.
    fn write_or_queue_encryption(&mut self, cx: &mut Context, ids: &[StreamId], message: &[u8]) {
        for &id in ids {
            if let Some(stream) = self.streams.get_mut(&id)
                && stream.close_status.is_none()
                && let Some(task) = cx.seal_stream_task(local_role(id), message)
            {
                (stream.encryption_task, stream.is_write_pending) = (Some(task), true);
                self.crypto_tasks.push(id, CryptoOperation::Encrypt);
            } else {
                self.seal_and_write(cx, id, message);
                self.complete_write(cx, id);
            }
        }
        self.start_task(cx);
    }

    /// Marks a stream's pending write as complete, and performs the close that was deferred for it, if any.
    fn complete_write(&mut self, cx: &mut Context, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id)
            && std::mem::take(&mut stream.is_write_pending)
            && matches!(stream.state, StreamState::Closing)
        {
            cx.queue_command(NetworkCommand::Close { stream: id });
        }
    }

    /// Hands the next encryption or decryption to the driver, unless one is running.
    fn start_task(&mut self, cx: &mut Context) {
        let task = self.crypto_tasks.start_next(|id, operation| {
            let stream = self.streams.get_mut(&id)?;
            match operation {
                CryptoOperation::Encrypt => stream.encryption_task.take(),
                CryptoOperation::Decrypt => stream.reader.take_task(),
            }
        });
        if let Some(task) = task {
            cx.queue_command(NetworkCommand::Compute(task));
        }
    }

    /// Handles a completed task: writes the encrypted message, or resumes decoding after a decryption attempt.
    pub(crate) fn handle_task_output(
        &mut self,
        cx: &mut Context,
        output: TaskOutput,
        push_pull_bytes: usize,
    ) {
        if let Some((id, operation)) = self.crypto_tasks.complete_running()
            && let Some(stream) = self.streams.get_mut(&id)
        {
            match operation {
                CryptoOperation::Encrypt if stream.close_status.is_some() => {}
                CryptoOperation::Encrypt => {
                    self.write_bytes(cx, id, output.bytes);
                    self.complete_write(cx, id);
                }
                CryptoOperation::Decrypt => {
                    stream.reader.handle_task_output(output);
                    self.handle_received(cx, id, &[], push_pull_bytes);
                    self.finish_if_drained(cx, id);
                }
            }
        }
        self.start_task(cx);
    }

    /// Frames and encrypts a message on the event loop and writes it, unless the connection has closed.
    fn seal_and_write(&mut self, cx: &mut Context, id: StreamId, message: &[u8]) {
        let stream = self.streams.get(&id);
        if stream.is_none_or(|stream| stream.close_status.is_some()) {
            return;
        }
        let bytes = cx.seal_stream(local_role(id), message);
        self.write_bytes(cx, id, bytes);
    }

    fn write_bytes(&mut self, cx: &mut Context, id: StreamId, bytes: Vec<u8>) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.written_bytes += bytes.len();
            stream.progress.record_written(cx.now, bytes.len());
            cx.counters.stream_bytes_out += bytes.len() as u64;
            cx.queue_command(NetworkCommand::Write { stream: id, bytes });
        }
    }

    /// Sends the request once an outbound stream is connected.
    pub(crate) fn handle_connected(&mut self, cx: &mut Context, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.is_connected = true;
        let StreamState::AwaitingResponse(purpose) = &mut stream.state else {
            return;
        };
        match purpose {
            StreamPurpose::PushPull(PushPullKind::FirstContact { .. }) => {
                let mut request = Vec::new();
                // A freshly started node pulls a peer's state before it serves its first push/pull. The request is an
                // empty state, so nothing is pushed.
                let header = PushPullHeader {
                    extensions: Extensions::EMPTY,
                    ..PushPullHeader::default()
                };
                header.encode(&mut request);
                self.write(cx, id, &request);
            }
            StreamPurpose::Request => cx.emit(GossipEvent::Request(id, RequestEvent::Connected)),
            StreamPurpose::PushPull(_) => cx.emit(GossipEvent::LocalStateRequested(id)),
            StreamPurpose::NonceChallenge { ping, .. } => {
                let ping = std::mem::take(ping);
                self.write(cx, id, &ping);
            }
            StreamPurpose::FallbackPing { sequence, ping } => {
                cx.queue_action(Action::RecordTcpPing(*sequence, TcpOutcome::NoResponse));
                let ping = std::mem::take(ping);
                self.write(cx, id, &ping);
            }
            StreamPurpose::UserMessage(message) => {
                let message = message.clone();
                // Write immediately instead of queuing the message for compression. After `RecordMessageSent`, the
                // reliable sender no longer counts the message, so a queued copy would escape its memory limit.
                self.seal_and_write(cx, id, &message);
                self.close(cx, id);
                cx.queue_action(Action::RecordMessageSent(id));
            }
        }
    }

    /// Handles received bytes. `push_pull_bytes` is the part of the memory budget that pending push/pulls are using.
    pub(crate) fn handle_received(
        &mut self,
        cx: &mut Context,
        id: StreamId,
        bytes: &[u8],
        push_pull_bytes: usize,
    ) {
        cx.counters.stream_bytes_in += bytes.len() as u64;
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.received_nothing = false;
        if matches!(stream.state, StreamState::Responding | StreamState::Closing) {
            return;
        }
        stream.progress.record_received(cx.now, bytes.len());
        match stream.reader.handle_received(&cx.envelope, bytes) {
            // Check the budget here too, because a short compressed state can expand and complete in a single call.
            Ok(Some(StreamMessage::PushPull(state)))
                if state.buffered_bytes() > BUDGET_EXEMPT_BYTES_MAX
                    && state.buffered_bytes() + push_pull_bytes > cx.memory.stream_bytes() =>
            {
                self.fail_over_budget(cx, id);
            }
            Ok(Some(message)) => self.dispatch_message(cx, id, message),
            Ok(None) => {
                if stream.reader.has_pending_work() && !self.pending_reads.contains(&id) {
                    self.pending_reads.push_back(id);
                }
                if stream.reader.awaits_task() {
                    self.crypto_tasks.push(id, CryptoOperation::Decrypt);
                }
                if stream.reader.buffered_bytes() > BUDGET_EXEMPT_BYTES_MAX {
                    self.shed_over_budget(cx, id, push_pull_bytes);
                }
                self.start_task(cx);
            }
            Err(error) if is_http_request(bytes) => {
                self.write_bytes(cx, id, HTTP_WRONG_PORT_RESPONSE.as_bytes().to_vec());
                let message =
                    "received an HTTP request on the gossip port; HTTP is served on http_addr";
                self.fail(cx, id, Reason::from_stream_error(&error), message);
            }
            // An RPC client that has dialed the gossip port gets a hint. Leave it to the client to close the stream,
            // because Serf's client may miss the response if the server closes immediately.
            Err(error) => {
                match rpc_wrong_port_response(bytes, "gossip", "rpc_addr, by default port 7373") {
                    Some(response) => {
                        // Respond only once, and replace the reader so that the rejected input is freed.
                        let bytes_max = cx.memory.stream_message_bytes();
                        stream.reader = StreamReader::with_limit(StreamRole::Initiator, bytes_max);
                        if stream.written_bytes == 0 {
                            self.write_bytes(cx, id, response);
                        }
                    }
                    None => self.fail(
                        cx,
                        id,
                        Reason::from_stream_error(&error),
                        &error.to_string(),
                    ),
                }
            }
        }
    }

    /// Load shedding: closes streams until the received bytes fit into the memory budget again. `receiving_id` is the
    /// stream whose buffer has just grown. That stream is closed if all inbound streams are small enough to be exempt.
    ///
    /// The largest inbound streams are closed first, because any peer can open them. That protects this node's own
    /// push/pulls during an attack, with one limitation: a stream whose message is being decrypted on the helper thread
    /// has an empty buffer, so another stream is closed in its place.
    fn shed_over_budget(
        &mut self,
        cx: &mut Context,
        receiving_id: StreamId,
        push_pull_bytes: usize,
    ) {
        while self.buffered_bytes() + push_pull_bytes > cx.memory.stream_bytes() {
            let inbound = self.streams.iter().filter(|(id, _)| id.is_inbound());
            let sizes = inbound.map(|(id, stream)| (stream.reader.buffered_bytes(), *id));
            let largest = sizes
                .max()
                .filter(|(size, _)| *size > BUDGET_EXEMPT_BYTES_MAX);
            let victim = largest.map_or(receiving_id, |(_, id)| id);
            self.fail_over_budget(cx, victim);
            if victim == receiving_id {
                return;
            }
        }
    }

    fn fail_over_budget(&mut self, cx: &mut Context, id: StreamId) {
        cx.counters.streams_shed += 1;
        let error = "the memory budget for gossip streams is exhausted";
        self.fail(cx, id, Reason::TooMany, error);
    }

    /// Resumes decoding the stream that has waited longest.
    pub(crate) fn continue_reading(&mut self, cx: &mut Context, push_pull_bytes: usize) {
        if let Some(id) = self.pending_reads.pop_front() {
            self.handle_received(cx, id, &[], push_pull_bytes);
            self.finish_if_drained(cx, id);
        }
    }

    /// Dispatches a complete message if its type is valid in the stream's state, and fails the stream otherwise.
    fn dispatch_message(&mut self, cx: &mut Context, id: StreamId, message: StreamMessage) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let from = stream.peer;
        let is_expected = match (&stream.state, &message) {
            (
                StreamState::AwaitingResponse(
                    StreamPurpose::Request
                    | StreamPurpose::PushPull(_)
                    | StreamPurpose::FallbackPing { .. }
                    | StreamPurpose::NonceChallenge { .. },
                ),
                StreamMessage::Error(error),
            ) => {
                stream.tcp_outcome = Some(TcpOutcome::Rejected);
                let error = format!("remote error: {error}");
                return self.fail(cx, id, Reason::Unfinished, &error);
            }
            (
                StreamState::AwaitingResponse(
                    StreamPurpose::FallbackPing { sequence, .. }
                    | StreamPurpose::NonceChallenge { sequence, .. },
                ),
                StreamMessage::Ack { seq, .. },
            ) => seq == sequence,
            (
                StreamState::AwaitingResponse(StreamPurpose::PushPull(_)),
                StreamMessage::PushPull(_),
            )
            | (
                StreamState::AwaitingResponse(StreamPurpose::Request) | StreamState::ReadingRequest,
                StreamMessage::Request(_),
            )
            | (
                StreamState::ReadingRequest,
                StreamMessage::PushPull(_) | StreamMessage::User(_) | StreamMessage::Ping { .. },
            ) => true,
            _ => false,
        };
        if !is_expected {
            let error = "unexpected message type for this connection";
            return self.fail(cx, id, Reason::Malformed, error);
        }
        let purpose = if id.is_inbound() {
            stream.state = StreamState::Responding;
            None
        } else {
            match self.begin_close(cx, id) {
                Some(StreamState::AwaitingResponse(purpose)) => Some(purpose),
                _ => None,
            }
        };
        cx.queue_action(Action::RouteMessage(Box::new(ReceivedMessage {
            stream: id,
            from,
            purpose,
            message,
        })));
    }

    /// Handles a refused connection.
    pub(crate) fn handle_refused(&mut self, cx: &mut Context, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.tcp_outcome = Some(TcpOutcome::Refused);
            self.handle_closed(cx, id, Some("connection refused".to_owned()));
        }
    }

    /// Handles a connection that was closed or failed.
    pub(crate) fn handle_closed(&mut self, cx: &mut Context, id: StreamId, error: Option<String>) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.close_status = Some(error);
            self.finish_if_drained(cx, id);
        }
    }

    /// Finishes a closed stream once all of its buffered input has been processed.
    fn finish_if_drained(&mut self, cx: &mut Context, id: StreamId) {
        let Some(stream) = self.streams.get(&id) else {
            return;
        };
        let is_drained = !stream.reader.has_pending_work() && !stream.reader.awaits_task();
        let Some(error) = stream.close_status.as_ref().filter(|_| is_drained) else {
            return;
        };
        // `None` means that the stream has ended normally.
        let error = match (&stream.state, error.as_deref()) {
            (StreamState::Responding, _) => return,
            // A peer that connects and closes without sending data is only checking that the port is open.
            (StreamState::ReadingRequest, None) if stream.received_nothing => None,
            (StreamState::Closing, _) => None,
            (_, error) if !stream.is_connected => {
                let peer = stream.peer;
                let error = error.unwrap_or("connection closed");
                Some(format!("dial tcp {peer}: connect: {error}"))
            }
            (StreamState::AwaitingResponse(StreamPurpose::PushPull(_) | StreamPurpose::NonceChallenge { .. }), None) => Some(
                "EOF: the peer closed the connection without responding; it may use a different encryption key or label"
                    .to_owned(),
            ),
            (_, error) => Some(error.unwrap_or("EOF").to_owned()),
        };
        match error {
            Some(error) => self.abort_with_error(cx, id, Reason::Unfinished, &error),
            None => self.abort(cx, id),
        }
    }

    /// Handles the timer of a stream: fails the stream, unless its progress has moved the deadline.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let deadline = stream.progress.deadline(cx.timing.stream_timeout);
        if deadline > cx.now {
            stream.timer = cx.timers.insert(deadline, Timer::Stream(id));
            return;
        }
        let error = if stream.is_connected {
            "i/o timeout".to_owned()
        } else {
            format!("dial tcp {}: i/o timeout", stream.peer)
        };
        self.abort_with_error(cx, id, Reason::Unfinished, &error);
    }

    /// Fails a stream. An inbound stream gets an error message and is closed; any other stream is aborted.
    pub(crate) fn fail(&mut self, cx: &mut Context, id: StreamId, reason: Reason, error: &str) {
        let stream = self.streams.get(&id);
        let can_send_error = |state: &StreamState| {
            matches!(state, StreamState::ReadingRequest | StreamState::Responding)
        };
        let Some(stream) = stream.filter(|stream| can_send_error(&stream.state)) else {
            return self.abort_with_error(cx, id, reason, error);
        };
        let from = stream.peer;
        record_stream_failure(cx, id, from, reason);
        error!("memberlist: failed to receive: {error} from={from}");
        let mut message = Vec::new();
        let error = error.into();
        ErrorMessage { error }.encode(&mut message);
        self.write(cx, id, &message);
        self.close(cx, id);
    }

    /// Aborts a stream that failed before completing its exchange. An outbound failure is reported to the component
    /// that opened the stream.
    fn abort_with_error(&mut self, cx: &mut Context, id: StreamId, reason: Reason, error: &str) {
        let Some(stream) = self.remove(cx, id) else {
            return;
        };
        let peer = stream.peer;
        let tcp_outcome = stream.tcp_outcome(cx, reason);
        match stream.state {
            StreamState::AwaitingResponse(purpose) => {
                record_stream_failure(cx, id, peer, reason);
                cx.queue_action(Action::StreamFailed(Box::new(FailedStream {
                    stream: id,
                    to: peer,
                    purpose,
                    received_nothing: stream.received_nothing,
                    reason,
                    tcp_outcome,
                    error: error.to_owned(),
                })));
            }
            StreamState::ReadingRequest | StreamState::Responding => {
                record_stream_failure(cx, id, peer, reason);
                debug!("memberlist: failed to receive: {error} from={peer}");
            }
            StreamState::Closing => {}
        }
    }
}

/// This node's end of a stream.
const fn local_role(id: StreamId) -> StreamRole {
    if id.is_inbound() {
        StreamRole::Acceptor
    } else {
        StreamRole::Initiator
    }
}

/// Counts a failed stream by reason, and records the rejection against the peer.
fn record_stream_failure(cx: &mut Context, id: StreamId, from: SocketAddr, reason: Reason) {
    let counters = &mut cx.counters;
    counters.streams_failed += 1;
    match reason {
        Reason::Label => counters.stream_label_errors += 1,
        Reason::Decrypt => counters.stream_decrypt_errors += 1,
        Reason::Unfinished => counters.stream_unfinished += 1,
        Reason::Malformed | Reason::Checksum | Reason::TooLarge => {
            counters.stream_malformed += 1;
        }
        // These reasons have no counter of their own, and appear only in the rejection table.
        Reason::TooMany | Reason::NotAllowed => {}
    }
    // Do not record a rejection for an outbound stream that merely failed to complete, because the peer sent nothing
    // invalid.
    if id.is_inbound() || reason != Reason::Unfinished {
        cx.rejections.add(cx.now, from, Transport::Stream, reason);
    }
}
