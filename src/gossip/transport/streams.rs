//! TCP streams to and from other nodes: their purposes, deadlines and memory.
//!
//! An outbound stream sends one message and waits for the reply. An inbound stream is read until it has delivered one message, which
//! is answered; then it is closed. Large messages are decoded and compressed incrementally, and their encryption is
//! [offloaded](super::offload), so that no stream stalls the event loop.
//!
//! Three limits protect the node from untrusted peers:
//! - Time: a stream must keep making [progress](super::deadline).
//! - Number: a new inbound stream evicts the oldest one that has sent nothing, or else the oldest incomplete one.
//! - Memory: when received bytes exceed their share of the memory budget, the largest incomplete inbound stream is closed.
//!
//! Source: hashicorp/memberlist, `net.go` (`handleConn`, `sendAndReceiveState`, `sendPingAndWaitForAck`).

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use log::{debug, error};

use super::deadline::Progress;
use super::offload::{Offload, Operation};
use crate::gossip::action::{Action, Exchange, FailedStream, Purpose, Received};
use crate::gossip::codec::envelope::Compression;
use crate::gossip::codec::extension::Extensions;
use crate::gossip::codec::message::{ErrorMessage, PushPullHeader};
use crate::gossip::codec::stream::{COMPRESSED_PER_CALL, StreamEnd, StreamMessage, StreamReader};
use crate::gossip::config::Admission;
use crate::gossip::context::Context;
use crate::gossip::diagnostics::journal::TcpOutcome;
use crate::gossip::diagnostics::rejections::{Reason, Transport};
use crate::gossip::event::{GossipEvent, RequestEvent};
use crate::gossip::timing::Timer;
use crate::model::{NO_HTTP, NetworkCommand, StreamId, Task, TaskOutput, is_http, no_rpc};
use crate::util::timer_wheel::TimerKey;

/// Maximum number of inbound streams, if the memory budget allows that many connections.
pub const ACCEPTED_MAX: usize = 512;
/// Streams that hold at most this many bytes are exempt from the memory limit, so that pings always get through.
const LITTLE_BYTES: usize = 4 * 1024;

/// What a stream is waiting for.
#[derive(Debug)]
enum Role {
    /// An outbound stream that awaits the response.
    Opened(Purpose),
    /// An inbound stream whose message is incomplete.
    Accepted,
    /// An inbound stream whose message awaits this node's response.
    Answering,
    /// The stream only has to flush its written bytes.
    Closing,
}

/// A stream to or from another node.
struct Stream {
    role: Role,
    reader: StreamReader,
    peer: SocketAddr,
    opened: Instant,
    connected: bool,
    /// The outcome of the connection attempt, if it cannot be inferred from how the stream ended.
    outcome: Option<TcpOutcome>,
    timer: TimerKey,
    progress: Progress,
    /// Whether the message for this stream is still being compressed or encrypted. Closing the stream waits for it.
    write_pending: bool,
    /// The encryption of the message for this stream, until the driver can run it.
    encryption: Option<Task>,
    /// Number of bytes written.
    written: usize,
    /// Whether nothing was received.
    silent: bool,
    /// Set once the connection has closed, with an optional error. Buffered input must still be processed.
    ended: Option<Option<String>>,
}

impl Stream {
    /// Classifies a failed connection attempt.
    fn outcome(&self, cx: &Context, reason: Reason) -> TcpOutcome {
        // A peer that closes this late has timed out waiting for the request, rather than rejected it.
        let is_late = cx.now >= self.opened + cx.timing.stream_timeout / 2;
        match (self.outcome, reason) {
            (Some(outcome), _) => outcome,
            _ if !self.connected => TcpOutcome::ConnectFailed,
            (None, Reason::Decrypt | Reason::Label) => TcpOutcome::KeyMismatch,
            _ if !self.silent || self.ended.is_some() && !is_late => TcpOutcome::Closed,
            _ => TcpOutcome::NoResponse,
        }
    }
}

/// All streams.
#[derive(Default)]
pub(crate) struct Streams {
    streams: HashMap<StreamId, Stream>,
    /// Streams whose unprocessed input is deferred to the next event loop iteration.
    busy: VecDeque<StreamId>,
    /// Large messages that are being compressed, each with the streams that it is for.
    compressing: VecDeque<(Compression, Vec<StreamId>)>,
    offload: Offload,
    /// The delegate's payload for TCP acks, which answer nonce challenges.
    pub(crate) presence: Vec<u8>,
}

impl Streams {
    /// Number of open streams.
    pub(crate) fn len(&self) -> usize {
        self.streams.len()
    }

    /// Bytes buffered by all stream readers, including a message that is being decrypted.
    pub(crate) fn held(&self) -> usize {
        let buffered = self.streams.values().map(|stream| stream.reader.held());
        buffered.sum::<usize>() + self.offload.held(Operation::Decrypt)
    }

    /// Bytes written to open streams, including messages that are still being compressed or encrypted.
    pub(crate) fn written(&self) -> usize {
        let queued = self.compressing.iter();
        let queued = queued.map(|(compression, _)| compression.message_bytes());
        let written = self
            .streams
            .values()
            .map(|stream| stream.written + stream.encryption.as_ref().map_or(0, Task::size));
        written.chain(queued).sum::<usize>() + self.offload.held(Operation::Encrypt)
    }

    /// Whether a large message is being compressed.
    pub(crate) fn is_compressing(&self) -> bool {
        !self.compressing.is_empty()
    }

    /// Whether there are bytes left to decode or compress.
    pub(crate) fn has_work(&self) -> bool {
        !self.busy.is_empty() || self.is_compressing()
    }

    /// Whether the outbound push/pull on this stream is a join; `None` if the stream is not an outbound push/pull.
    pub(crate) fn joins(&self, id: StreamId) -> Option<bool> {
        match &self.streams.get(&id)?.role {
            Role::Opened(Purpose::Exchange(exchange)) => {
                Some(matches!(exchange, Exchange::Join(_)))
            }
            _ => None,
        }
    }

    /// The peer's name, if this stream is an outbound periodic push/pull.
    pub(crate) fn partner(&self, id: StreamId) -> Option<&str> {
        match &self.streams.get(&id)?.role {
            Role::Opened(Purpose::Exchange(Exchange::Periodic(name))) => Some(name),
            _ => None,
        }
    }

    /// Opens a stream.
    pub(crate) fn open(
        &mut self,
        cx: &mut Context,
        stream: StreamId,
        to: SocketAddr,
        purpose: Purpose,
    ) {
        self.add(cx, stream, to, Role::Opened(purpose));
        cx.command(NetworkCommand::Connect { stream, to });
    }

    fn add(&mut self, cx: &mut Context, id: StreamId, peer: SocketAddr, role: Role) {
        let until = cx.now + cx.timing.stream_timeout;
        let accepted = id.is_accepted();
        let speaker = if accepted {
            StreamEnd::Opener
        } else {
            StreamEnd::Accepter
        };
        let stream = Stream {
            role,
            reader: StreamReader::with_limit(speaker, cx.memory.stream_message_bytes()),
            peer,
            opened: cx.now,
            connected: accepted,
            outcome: None,
            timer: cx.timers.insert(until, Timer::Stream(id)),
            progress: Progress::new(cx.now),
            write_pending: false,
            encryption: None,
            written: 0,
            silent: true,
            ended: None,
        };
        self.streams.insert(id, stream);
    }

    /// Accepts a stream from another node.
    pub(crate) fn accept(
        &mut self,
        cx: &mut Context,
        admission: &Admission,
        id: StreamId,
        from: SocketAddr,
    ) {
        cx.counters.streams_accepted += 1;
        let accepted = self.streams.iter().filter(|(id, _)| id.is_accepted());
        let limit = ACCEPTED_MAX.min(cx.memory.connections());
        if self.streams.len() >= limit && accepted.clone().count() >= limit {
            let waiting = accepted.filter(|(_, stream)| matches!(stream.role, Role::Accepted));
            let silent =
                waiting.min_by_key(|(_, stream)| (!stream.silent, stream.progress.opened()));
            let silent = silent.map(|(id, _)| *id);
            cx.counters.streams_refused += 1;
            cx.rejections
                .add(cx.now, from, Transport::Stream, Reason::TooMany);
            let Some(silent) = silent else {
                return cx.command(NetworkCommand::Reset { stream: id });
            };
            self.abandon(cx, silent);
        }
        self.add(cx, id, from, Role::Accepted);
        if let Err(error) = admission.check_ip(from.ip()) {
            self.fail(cx, id, Reason::NotAllowed, &error.to_string());
        }
    }

    /// Removes a stream, and resets the connection if it is still open.
    pub(crate) fn abandon(&mut self, cx: &mut Context, id: StreamId) {
        self.take(cx, id);
    }

    fn take(&mut self, cx: &mut Context, id: StreamId) -> Option<Stream> {
        let stream = self.streams.remove(&id)?;
        cx.timers.cancel(stream.timer);
        if stream.ended.is_none() {
            cx.command(NetworkCommand::Reset { stream: id });
        }
        Some(stream)
    }

    /// Closes a stream once everything is written.
    pub(crate) fn close(&mut self, cx: &mut Context, id: StreamId) {
        self.finish(cx, id);
    }

    /// Closes a stream and returns its previous role.
    fn finish(&mut self, cx: &mut Context, id: StreamId) -> Option<Role> {
        let stream = self.streams.get_mut(&id)?;
        if stream.ended.is_some() {
            return self.take(cx, id).map(|stream| stream.role);
        }
        if !stream.write_pending {
            cx.command(NetworkCommand::Close { stream: id });
        }
        stream.reader = StreamReader::new(StreamEnd::Accepter);
        Some(std::mem::replace(&mut stream.role, Role::Closing))
    }

    /// Writes the one message that this end of a stream sends.
    pub(crate) fn write(&mut self, cx: &mut Context, id: StreamId, message: &[u8]) {
        if message.len() > COMPRESSED_PER_CALL {
            self.write_to_all(cx, &[id], message.to_vec());
        } else {
            self.seal_and_write(cx, id, message);
        }
    }

    /// Writes the same message to several streams, compressing it only once.
    pub(crate) fn write_to_all(&mut self, cx: &mut Context, ids: &[StreamId], message: Vec<u8>) {
        if !cx.envelope.config.compress {
            return self.write_compressed(cx, ids, &message);
        }
        let mut compression = Compression::new(message);
        // A short message does not wait behind long ones.
        if compression.message_bytes() <= COMPRESSED_PER_CALL
            && let Some(message) = compression.step(COMPRESSED_PER_CALL)
        {
            return self.write_compressed(cx, ids, &message);
        }
        for id in ids {
            if let Some(stream) = self.streams.get_mut(id) {
                stream.write_pending = true;
            }
        }
        self.compressing.push_back((compression, ids.to_vec()));
    }

    /// Compresses for one time slice, or until one message is complete and written.
    pub(crate) fn continue_writing(&mut self, cx: &mut Context) {
        let Some((mut compression, mut ids)) = self.compressing.pop_front() else {
            return;
        };
        ids.retain(|id| self.streams.contains_key(id));
        let mut share = cx.share().begun();
        while !ids.is_empty() {
            if let Some(message) = compression.step(COMPRESSED_PER_CALL) {
                return self.write_compressed(cx, &ids, &message);
            }
            if share.is_over() {
                return self.compressing.push_front((compression, ids));
            }
        }
    }

    /// Writes a message that needs no more compression, or queues it for encryption if it is large.
    fn write_compressed(&mut self, cx: &mut Context, ids: &[StreamId], message: &[u8]) {
        for &id in ids {
            if let Some(stream) = self.streams.get_mut(&id)
                && stream.ended.is_none()
                && let Some(task) = cx.seal_stream_task(local_end(id), message)
            {
                (stream.encryption, stream.write_pending) = (Some(task), true);
                self.offload.push(id, Operation::Encrypt);
            } else {
                self.seal_and_write(cx, id, message);
                self.complete_write(cx, id);
            }
        }
        self.start_task(cx);
    }

    /// Closes a stream that only waited for its message to be written.
    fn complete_write(&mut self, cx: &mut Context, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id)
            && std::mem::take(&mut stream.write_pending)
            && matches!(stream.role, Role::Closing)
        {
            cx.command(NetworkCommand::Close { stream: id });
        }
    }

    /// Hands the next encryption or decryption to the driver, unless one is running.
    fn start_task(&mut self, cx: &mut Context) {
        let task = self.offload.start(|id, operation| {
            let stream = self.streams.get_mut(&id)?;
            match operation {
                Operation::Encrypt => stream.encryption.take(),
                Operation::Decrypt => stream.reader.take_task(),
            }
        });
        if let Some(task) = task {
            cx.command(NetworkCommand::Compute(task));
        }
    }

    /// Continues with the stream whose message the driver has encrypted or decrypted.
    pub(crate) fn handle_task_output(
        &mut self,
        cx: &mut Context,
        output: TaskOutput,
        held_elsewhere: usize,
    ) {
        if let Some((id, operation)) = self.offload.complete()
            && let Some(stream) = self.streams.get_mut(&id)
        {
            match operation {
                Operation::Encrypt if stream.ended.is_some() => {}
                Operation::Encrypt => {
                    self.write_bytes(cx, id, output.bytes);
                    self.complete_write(cx, id);
                }
                Operation::Decrypt => {
                    stream.reader.handle_task_output(output);
                    self.handle_received(cx, id, &[], held_elsewhere);
                    self.end_if_read(cx, id);
                }
            }
        }
        self.start_task(cx);
    }

    fn seal_and_write(&mut self, cx: &mut Context, id: StreamId, message: &[u8]) {
        let stream = self.streams.get(&id);
        if stream.is_none_or(|stream| stream.ended.is_some()) {
            return;
        }
        let bytes = cx.seal_stream(local_end(id), message);
        self.write_bytes(cx, id, bytes);
    }

    fn write_bytes(&mut self, cx: &mut Context, id: StreamId, bytes: Vec<u8>) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.written += bytes.len();
            stream.progress.handle_written(cx.now, bytes.len());
            cx.counters.stream_bytes_out += bytes.len() as u64;
            cx.command(NetworkCommand::Write { stream: id, bytes });
        }
    }

    /// Sends the request once an outbound stream is connected.
    pub(crate) fn handle_connected(&mut self, cx: &mut Context, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.connected = true;
        let Role::Opened(purpose) = &mut stream.role else {
            return;
        };
        match purpose {
            Purpose::Exchange(Exchange::First { .. }) => {
                let mut question = Vec::new();
                // A request without nodes only pulls.
                let header = PushPullHeader {
                    extensions: Extensions::EMPTY,
                    ..PushPullHeader::default()
                };
                header.encode(&mut question);
                self.write(cx, id, &question);
            }
            Purpose::Request => cx.emit(GossipEvent::Request(id, RequestEvent::Connected)),
            Purpose::Exchange(_) => cx.emit(GossipEvent::LocalStateRequested(id)),
            Purpose::Proof { ping, .. } => {
                let ping = std::mem::take(ping);
                self.write(cx, id, &ping);
            }
            Purpose::Ping { sequence, ping } => {
                cx.act(Action::NoteTcp(*sequence, TcpOutcome::NoResponse));
                let ping = std::mem::take(ping);
                self.write(cx, id, &ping);
            }
            Purpose::User(message) => {
                let message = message.clone();
                // The message stops counting against the sender's queue now, so it must not wait in another queue for compression.
                self.seal_and_write(cx, id, &message);
                self.close(cx, id);
                cx.act(Action::NoteSent(id));
            }
        }
    }

    /// Handles received bytes. `held_elsewhere` is the part of the memory budget that push/pulls are using.
    pub(crate) fn handle_received(
        &mut self,
        cx: &mut Context,
        id: StreamId,
        bytes: &[u8],
        held_elsewhere: usize,
    ) {
        cx.counters.stream_bytes_in += bytes.len() as u64;
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.silent = false;
        if matches!(stream.role, Role::Answering | Role::Closing) {
            return;
        }
        stream.progress.handle_received(cx.now, bytes.len());
        match stream.reader.handle_received(&cx.envelope, bytes) {
            // A short compressed request can be complete before any check of incomplete streams has seen it.
            Ok(Some(StreamMessage::PushPull(state)))
                if state.held() > LITTLE_BYTES
                    && state.held() + held_elsewhere > cx.memory.stream_bytes() =>
            {
                self.fail_over_budget(cx, id);
            }
            Ok(Some(message)) => self.deliver(cx, id, message),
            Ok(None) => {
                if stream.reader.is_busy() && !self.busy.contains(&id) {
                    self.busy.push_back(id);
                }
                if stream.reader.awaits_task() {
                    self.offload.push(id, Operation::Decrypt);
                }
                if stream.reader.held() > LITTLE_BYTES {
                    self.shed(cx, id, held_elsewhere);
                }
                self.start_task(cx);
            }
            Err(error) if is_http(bytes) => {
                self.write_bytes(cx, id, NO_HTTP.as_bytes().to_vec());
                let text =
                    "received an HTTP request on the gossip port; HTTP is served on http_addr";
                self.fail(cx, id, Reason::of(&error), text);
            }
            // Let the client close the stream, because Serf's client may miss the response if the server closes immediately.
            Err(error) => match no_rpc(bytes, "gossip", "rpc_addr, by default port 7373") {
                Some(answer) => {
                    // One reply is enough, and the reader must not keep what it has rejected.
                    let bytes_max = cx.memory.stream_message_bytes();
                    stream.reader = StreamReader::with_limit(StreamEnd::Opener, bytes_max);
                    if stream.written == 0 {
                        self.write_bytes(cx, id, answer);
                    }
                }
                None => self.fail(cx, id, Reason::of(&error), &error.to_string()),
            },
        }
    }

    /// Closes streams until the received bytes fit into their share of the memory budget again, after `grown` has received more.
    ///
    /// Inbound streams go first, because anybody can open them. That keeps this node's own push/pulls working during an attack.
    fn shed(&mut self, cx: &mut Context, grown: StreamId, held_elsewhere: usize) {
        while self.held() + held_elsewhere > cx.memory.stream_bytes() {
            let inbound = self.streams.iter().filter(|(id, _)| id.is_accepted());
            let sizes = inbound.map(|(id, stream)| (stream.reader.held(), *id));
            let largest = sizes.max().filter(|(held, _)| *held > LITTLE_BYTES);
            let victim = largest.map_or(grown, |(_, id)| id);
            self.fail_over_budget(cx, victim);
            if victim == grown {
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
    pub(crate) fn continue_reading(&mut self, cx: &mut Context, held_elsewhere: usize) {
        if let Some(id) = self.busy.pop_front() {
            self.handle_received(cx, id, &[], held_elsewhere);
            self.end_if_read(cx, id);
        }
    }

    /// Dispatches a complete message if its type is valid for the stream's role.
    fn deliver(&mut self, cx: &mut Context, id: StreamId, message: StreamMessage) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let from = stream.peer;
        let belongs = match (&stream.role, &message) {
            (
                Role::Opened(
                    Purpose::Request
                    | Purpose::Exchange(_)
                    | Purpose::Ping { .. }
                    | Purpose::Proof { .. },
                ),
                StreamMessage::Error(error),
            ) => {
                stream.outcome = Some(TcpOutcome::Rejected);
                let error = format!("remote error: {error}");
                return self.fail(cx, id, Reason::Unfinished, &error);
            }
            (
                Role::Opened(Purpose::Ping { sequence, .. } | Purpose::Proof { sequence, .. }),
                StreamMessage::Ack { seq, .. },
            ) => seq == sequence,
            (Role::Opened(Purpose::Exchange(_)), StreamMessage::PushPull(_))
            | (Role::Opened(Purpose::Request) | Role::Accepted, StreamMessage::Request(_))
            | (
                Role::Accepted,
                StreamMessage::PushPull(_) | StreamMessage::User(_) | StreamMessage::Ping { .. },
            ) => true,
            _ => false,
        };
        if !belongs {
            let error = "unexpected message type for this connection";
            return self.fail(cx, id, Reason::Malformed, error);
        }
        let purpose = if id.is_accepted() {
            stream.role = Role::Answering;
            None
        } else {
            match self.finish(cx, id) {
                Some(Role::Opened(purpose)) => Some(purpose),
                _ => None,
            }
        };
        cx.act(Action::Receive(Box::new(Received {
            stream: id,
            from,
            purpose,
            message,
        })));
    }

    /// Handles a refused connection.
    pub(crate) fn handle_refused(&mut self, cx: &mut Context, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.outcome = Some(TcpOutcome::Refused);
            self.handle_ended(cx, id, Some("connection refused".to_owned()));
        }
    }

    /// Handles a connection that was closed or failed.
    pub(crate) fn handle_ended(&mut self, cx: &mut Context, id: StreamId, error: Option<String>) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.ended = Some(error);
            self.end_if_read(cx, id);
        }
    }

    /// Handles the end of a stream once everything received before is processed.
    fn end_if_read(&mut self, cx: &mut Context, id: StreamId) {
        let Some(stream) = self.streams.get(&id) else {
            return;
        };
        let is_read = !stream.reader.is_busy() && !stream.reader.awaits_task();
        let Some(error) = stream.ended.as_ref().filter(|_| is_read) else {
            return;
        };
        let error = match (&stream.role, error.as_deref()) {
            (Role::Answering, _) => return,
            // An accepted stream without any data is a port check, not an error.
            (Role::Accepted, None) if stream.silent => None,
            (Role::Closing, _) => None,
            (_, error) if !stream.connected => {
                let peer = stream.peer;
                let error = error.unwrap_or("connection closed");
                Some(format!("dial tcp {peer}: connect: {error}"))
            }
            (Role::Opened(Purpose::Exchange(_) | Purpose::Proof { .. }), None) => Some(
                "EOF: the peer closed the connection without responding; it may use a different encryption key or label"
                    .to_owned(),
            ),
            (_, error) => Some(error.unwrap_or("EOF").to_owned()),
        };
        match error {
            Some(error) => self.give_up(cx, id, Reason::Unfinished, &error),
            None => self.abandon(cx, id),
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
        let error = if stream.connected {
            "i/o timeout".to_owned()
        } else {
            format!("dial tcp {}: i/o timeout", stream.peer)
        };
        self.give_up(cx, id, Reason::Unfinished, &error);
    }

    /// Handles invalid data on a stream: sends an error to the node that opened it, and closes it.
    pub(crate) fn fail(&mut self, cx: &mut Context, id: StreamId, reason: Reason, error: &str) {
        let stream = self.streams.get(&id);
        let can_be_told = |role: &Role| matches!(role, Role::Accepted | Role::Answering);
        let Some(stream) = stream.filter(|stream| can_be_told(&stream.role)) else {
            return self.give_up(cx, id, reason, error);
        };
        let from = stream.peer;
        count_failed(cx, id, from, reason);
        error!("memberlist: failed to receive: {error} from={from}");
        let mut message = Vec::new();
        let error = error.into();
        ErrorMessage { error }.encode(&mut message);
        self.write(cx, id, &message);
        self.close(cx, id);
    }

    /// Handles a stream that failed before completing its exchange.
    fn give_up(&mut self, cx: &mut Context, id: StreamId, reason: Reason, error: &str) {
        let Some(stream) = self.take(cx, id) else {
            return;
        };
        let to = stream.peer;
        let outcome = stream.outcome(cx, reason);
        match stream.role {
            Role::Opened(purpose) => {
                count_failed(cx, id, to, reason);
                cx.act(Action::GiveUp(Box::new(FailedStream {
                    stream: id,
                    to,
                    purpose,
                    silent: stream.silent,
                    reason,
                    outcome,
                    error: error.to_owned(),
                })));
            }
            Role::Accepted | Role::Answering => {
                count_failed(cx, id, to, reason);
                debug!("memberlist: failed to receive: {error} from={to}");
            }
            Role::Closing => {}
        }
    }
}

/// This node's end of a stream.
const fn local_end(id: StreamId) -> StreamEnd {
    if id.is_accepted() {
        StreamEnd::Accepter
    } else {
        StreamEnd::Opener
    }
}

/// Counts a failed stream.
fn count_failed(cx: &mut Context, id: StreamId, from: SocketAddr, reason: Reason) {
    let counters = &mut cx.counters;
    counters.streams_failed += 1;
    match reason {
        Reason::Label => counters.stream_label_errors += 1,
        Reason::Decrypt => counters.stream_decrypt_errors += 1,
        Reason::Unfinished => counters.stream_unfinished += 1,
        Reason::Malformed | Reason::Checksum | Reason::TooLarge => {
            counters.stream_malformed += 1;
        }
        // These are counted as refusals only.
        Reason::TooMany | Reason::NotAllowed => {}
    }
    // An unreachable node has not sent anything invalid.
    if id.is_accepted() || reason != Reason::Unfinished {
        cx.rejections.add(cx.now, from, Transport::Stream, reason);
    }
}
