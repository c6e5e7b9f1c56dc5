//! Streams to and from other nodes: their purpose, their deadlines and the bytes held for them.
//!
//! A stream that this node opened sends one message and waits for the reply. An accepted stream is read until it has
//! delivered one message, which is answered; then it is closed. Every stream has a deadline, and the bytes held for all
//! of them are bounded. If there are too many accepted streams, one is reset: the one that has sent nothing for
//! longest, otherwise the one that has been incomplete for longest. Received bytes are decoded in slices, one stream
//! per turn. Source: hashicorp/memberlist, `net.go` (`handleConn`, `sendAndReceiveState`, `sendPingAndWaitForAck`).

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use log::{debug, error};

use crate::gossip::action::{Action, Broken, Exchange, Purpose, Received};
use crate::gossip::codec::message::{ErrorMessage, PushPullHeader};
use crate::gossip::codec::stream::{StreamEnd, StreamMessage, StreamReader};
use crate::gossip::config::Admission;
use crate::gossip::context::Context;
use crate::gossip::diagnostics::journal::Tcp;
use crate::gossip::diagnostics::refusals::{Reason, STREAM};
use crate::gossip::event::GossipEvent;
use crate::gossip::timing::Timer;
use crate::model::{NO_HTTP, NetworkCommand, StreamId, is_http, no_rpc};
use crate::util::timer_wheel::TimerKey;

/// Most accepted streams at once.
pub const ACCEPTED_MAX: usize = 512;
/// Most bytes held for all streams and push/pulls together.
pub const HELD_BYTES_MAX: usize = 64 * 1024 * 1024;
/// While a stream holds no more than this, in bytes, it is not checked against that limit: together these are 2 MiB.
const LITTLE_BYTES: usize = 4 * 1024;

/// What a stream is waiting for.
#[derive(Debug)]
enum Role {
    /// This node opened it, and waits for the answer.
    Opened(Purpose),
    /// The other node opened it. Its message is not complete yet.
    Accepted,
    /// That message waits for this node's answer.
    Answering,
    /// Only written bytes are still to be flushed.
    Closing,
}

/// A stream to or from another node.
struct Stream {
    role: Role,
    reader: StreamReader,
    peer: SocketAddr,
    connected: bool,
    /// How far an attempt to reach a node came, if its end does not tell.
    outcome: Option<Tcp>,
    timer: TimerKey,
    since: Instant,
    /// Number of bytes written.
    written: usize,
    /// Whether nothing was received.
    silent: bool,
    /// The network has ended it, with an optional error. Bytes received before are still to be processed.
    ended: Option<Option<String>>,
}

impl Stream {
    /// How far this attempt to reach a node came that did not succeed.
    fn outcome(&self, reason: Reason) -> Tcp {
        match (self.outcome, reason) {
            (Some(outcome), _) => outcome,
            _ if !self.connected => Tcp::NoConnection,
            (None, Reason::Decrypt | Reason::Label) => Tcp::OtherKey,
            _ if self.ended.is_some() || !self.silent => Tcp::Closed,
            _ => Tcp::Mute,
        }
    }
}

/// All streams.
#[derive(Default)]
pub(crate) struct Streams {
    streams: HashMap<StreamId, Stream>,
    /// Streams with unprocessed bytes, which wait for the next turn.
    busy: VecDeque<StreamId>,
    /// What the delegate says of this node in acks.
    pub(crate) presence: Vec<u8>,
}

impl Streams {
    /// Number of open streams.
    pub(crate) fn len(&self) -> usize {
        self.streams.len()
    }

    /// Bytes held for them.
    pub(crate) fn held(&self) -> usize {
        self.streams
            .values()
            .map(|stream| stream.reader.held())
            .sum()
    }

    /// Bytes written to those that are still open.
    pub(crate) fn written(&self) -> usize {
        self.streams.values().map(|stream| stream.written).sum()
    }

    /// Whether received bytes wait for the next turn.
    pub(crate) fn has_work(&self) -> bool {
        !self.busy.is_empty()
    }

    /// Whether this node joins by the push/pull that it began on this stream; `None` if there is none.
    pub(crate) fn joins(&self, id: StreamId) -> Option<bool> {
        match &self.streams.get(&id)?.role {
            Role::Opened(Purpose::Exchange(exchange)) => {
                Some(matches!(exchange, Exchange::Join(_)))
            }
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
            reader: StreamReader::new(speaker),
            peer,
            connected: accepted,
            outcome: None,
            timer: cx.timers.insert(until, Timer::Stream(id)),
            since: cx.now,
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
        if self.streams.len() >= ACCEPTED_MAX && accepted.clone().count() >= ACCEPTED_MAX {
            let waiting = accepted.filter(|(_, stream)| matches!(stream.role, Role::Accepted));
            let silent = waiting.min_by_key(|(_, stream)| (!stream.silent, stream.since));
            let silent = silent.map(|(id, _)| *id);
            cx.counters.streams_refused += 1;
            cx.refusals.add(from, STREAM, Reason::TooMany);
            let Some(silent) = silent else {
                return cx.command(NetworkCommand::Reset { stream: id });
            };
            self.abandon(cx, silent);
        }
        self.add(cx, id, from, Role::Accepted);
        if let Err(error) = admission.check_ip(from.ip()) {
            self.fail(cx, id, Reason::NotAllowed, &error);
        }
    }

    /// Forgets a stream, and resets it unless the network has ended it.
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

    /// Closes a stream, and returns what it was for.
    fn finish(&mut self, cx: &mut Context, id: StreamId) -> Option<Role> {
        let stream = self.streams.get_mut(&id)?;
        if stream.ended.is_some() {
            return self.take(cx, id).map(|stream| stream.role);
        }
        cx.command(NetworkCommand::Close { stream: id });
        stream.reader = StreamReader::new(StreamEnd::Accepter);
        Some(std::mem::replace(&mut stream.role, Role::Closing))
    }

    /// Writes a message in its envelope.
    pub(crate) fn write(&mut self, cx: &mut Context, id: StreamId, message: &[u8]) {
        let stream = self.streams.get(&id);
        if stream.is_none_or(|stream| stream.ended.is_some()) {
            return;
        }
        let speaker = if id.is_accepted() {
            StreamEnd::Accepter
        } else {
            StreamEnd::Opener
        };
        let bytes = cx.seal_stream(speaker, message);
        self.write_bytes(cx, id, bytes);
    }

    fn write_bytes(&mut self, cx: &mut Context, id: StreamId, bytes: Vec<u8>) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.written += bytes.len();
            cx.counters.stream_bytes_out += bytes.len() as u64;
            cx.command(NetworkCommand::Write { stream: id, bytes });
        }
    }

    /// Handles that a stream is open: it asks its question.
    pub(crate) fn handle_connected(&mut self, cx: &mut Context, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.connected = true;
        let Role::Opened(purpose) = &mut stream.role else {
            return;
        };
        match purpose {
            Purpose::Exchange(Exchange::First { .. } | Exchange::Peek(_)) => {
                let mut question = Vec::new();
                PushPullHeader::default().encode(&mut question);
                self.write(cx, id, &question);
            }
            Purpose::Exchange(_) => cx.emit(GossipEvent::LocalStateRequested(id)),
            Purpose::Proof { ping, .. } => {
                let ping = std::mem::take(ping);
                self.write(cx, id, &ping);
            }
            Purpose::Ping { sequence, ping } => {
                cx.act(Action::NoteTcp(*sequence, Tcp::Mute));
                let ping = std::mem::take(ping);
                self.write(cx, id, &ping);
            }
            Purpose::User(message) => {
                let message = message.clone();
                self.write(cx, id, &message);
                self.close(cx, id);
                cx.act(Action::NoteSent(id));
            }
        }
    }

    /// Handles received bytes, while so many are held for other purposes.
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
        match stream.reader.handle_received(&cx.envelope, bytes) {
            Ok(Some(message)) => self.deliver(cx, id, message),
            Ok(None) => {
                if stream.reader.is_busy() && !self.busy.contains(&id) {
                    self.busy.push_back(id);
                }
                let is_large = stream.reader.held() > LITTLE_BYTES;
                if is_large && self.held() + held_elsewhere > HELD_BYTES_MAX {
                    let error = "too much is held for streams";
                    self.fail(cx, id, Reason::TooMany, error);
                }
            }
            Err(error) if is_http(bytes) => {
                self.write_bytes(cx, id, NO_HTTP.as_bytes().to_vec());
                let text = "got an HTTP request; http_addr is for those";
                self.fail(cx, id, Reason::of(&error), text);
            }
            // The client ends the stream: Serf's may miss the answer if it ends at once.
            Err(error) => match no_rpc(bytes, "gossip", "rpc_addr, by default port 7373") {
                Some(answer) => self.write_bytes(cx, id, answer),
                None => self.fail(cx, id, Reason::of(&error), &error.to_string()),
            },
        }
    }

    /// Continues with the stream that has waited longest.
    pub(crate) fn continue_reading(&mut self, cx: &mut Context, held_elsewhere: usize) {
        if let Some(id) = self.busy.pop_front() {
            self.handle_received(cx, id, &[], held_elsewhere);
            self.end_if_read(cx, id);
        }
    }

    /// Passes on a complete message, if it belongs on this stream.
    fn deliver(&mut self, cx: &mut Context, id: StreamId, message: StreamMessage) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let from = stream.peer;
        let belongs = match (&stream.role, &message) {
            (
                Role::Opened(Purpose::Exchange(_) | Purpose::Ping { .. } | Purpose::Proof { .. }),
                StreamMessage::Error(error),
            ) => {
                stream.outcome = Some(Tcp::Refuses);
                let error = format!("remote error: {error}");
                return self.fail(cx, id, Reason::Unfinished, &error);
            }
            (
                Role::Opened(Purpose::Ping { sequence, .. } | Purpose::Proof { sequence, .. }),
                StreamMessage::Ack { seq, .. },
            ) => seq == sequence,
            (Role::Opened(Purpose::Exchange(_)), StreamMessage::PushPull(_))
            | (
                Role::Accepted,
                StreamMessage::PushPull(_) | StreamMessage::User(_) | StreamMessage::Ping { .. },
            ) => true,
            _ => false,
        };
        if !belongs {
            let error = "a message that does not belong there";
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

    /// Handles that no program listens where this node wanted to open a stream.
    pub(crate) fn handle_refused(&mut self, cx: &mut Context, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.outcome = Some(Tcp::Refused);
            self.handle_ended(cx, id, Some("connection refused".to_owned()));
        }
    }

    /// Handles that the network has ended a stream.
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
        let Some(error) = stream.ended.as_ref().filter(|_| !stream.reader.is_busy()) else {
            return;
        };
        let error = match (&stream.role, error.as_deref()) {
            (Role::Answering, _) => return,
            // An accepted stream without any data is a port check, not an error.
            (Role::Accepted, None) if stream.silent => None,
            (Role::Closing, _) => None,
            (_, error) if !stream.connected => {
                let peer = stream.peer;
                let error = error.unwrap_or("it was closed");
                Some(format!("dial tcp {peer}: connect: {error}"))
            }
            (Role::Opened(Purpose::Exchange(_) | Purpose::Proof { .. }), None) => Some(
                "EOF: it closed the connection without an answer; it may have other keys, or another label"
                    .to_owned(),
            ),
            (_, error) => Some(error.unwrap_or("EOF").to_owned()),
        };
        match error {
            Some(error) => self.give_up(cx, id, Reason::Unfinished, &error),
            None => self.abandon(cx, id),
        }
    }

    /// Handles the deadline of a stream.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context, id: StreamId) {
        let error = match self.streams.get(&id) {
            Some(stream) if !stream.connected => format!("dial tcp {}: i/o timeout", stream.peer),
            _ => "i/o timeout".to_owned(),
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

    /// Handles a stream that ended before it served its purpose.
    fn give_up(&mut self, cx: &mut Context, id: StreamId, reason: Reason, error: &str) {
        let Some(stream) = self.take(cx, id) else {
            return;
        };
        let to = stream.peer;
        let outcome = stream.outcome(reason);
        match stream.role {
            Role::Opened(purpose) => {
                count_failed(cx, id, to, reason);
                cx.act(Action::GiveUp(Box::new(Broken {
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
    // A node that can't be reached has not sent anything wrong.
    if id.is_accepted() || reason != Reason::Unfinished {
        cx.refusals.add(from, STREAM, reason);
    }
}
