//! Framing and demultiplexing of the responses and records received from an agent.
//!
//! Bytes from the socket accumulate in a read buffer, which is split into MessagePack objects (frames). A header
//! frame and its optional body frame form a message, which is queued under its request's sequence number until the
//! caller asks for it.

use std::collections::{HashMap, VecDeque};
use std::io::{self, Read, Write};
#[cfg(unix)]
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use serde::Serialize;

use super::socket::AgentSocket;
use super::{Client, ClientError, ClientOptions, Result, decode};
use crate::model::AgentErrorKind;
use crate::util::msgpack::frame::FrameScanner;
use crate::wire::rpc::{Command, ResponseHeader, push_request};

/// Maximum size of one header or body, in bytes. This fits a list of several hundred thousand members.
const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum total size of buffered responses and records, in bytes. Beyond this limit, reading fails until the caller
/// has consumed some of them.
const BUFFERED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Estimated bookkeeping cost of a buffered message, in bytes, so that empty messages also count toward the limit.
const MESSAGE_OVERHEAD_BYTES: usize = 64;
/// Maximum capacity retained by an empty read buffer, in bytes.
const IDLE_READ_BUFFER_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of bytes requested from the socket per read.
const READ_CHUNK_BYTES: usize = 64 * 1024;
/// Minimum read timeout, because the operating system treats zero as no timeout.
const READ_TIMEOUT_MIN: Duration = Duration::from_millis(1);
/// How long a call may keep reading after its deadline, to drain data that has already arrived.
const READ_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Whether a response with this error has no body, even if the command's response normally has one. The agent reports
/// these errors before it dispatches the command.
pub(crate) fn is_error_without_body(error: &str) -> bool {
    use AgentErrorKind::{AuthRequired, HandshakeRequired, UnsupportedCommand};
    matches!(
        AgentErrorKind::classify(error),
        Some(AuthRequired | HandshakeRequired | UnsupportedCommand)
    )
}

/// Returns the start of the first line if `bytes` looks like a banner or error from a text protocol such as HTTP or
/// SSH. Quoting the banner in the error shows users that they connected to the wrong port.
fn find_text_protocol_banner(bytes: &[u8]) -> Option<&str> {
    const BANNER_BYTES_MIN: usize = 4;
    const BANNER_BYTES_MAX: usize = 60;
    let line = bytes.split(|byte| matches!(byte, b'\r' | b'\n')).next()?;
    let line = line.get(..line.len().min(BANNER_BYTES_MAX))?;
    let is_text =
        line.len() >= BANNER_BYTES_MIN && line.iter().all(|byte| matches!(byte, b' '..=b'~'));
    str::from_utf8(line).ok().filter(|_| is_text)
}

/// The decoded header of an [`AgentMessage`].
#[derive(Debug)]
pub(super) struct MessageHeader {
    /// Sequence number of the request that the message belongs to.
    seq: u64,
    /// The agent's error message, or `None` on success.
    error: Option<String>,
}

/// A message from the agent: either the response to a request, or a record that a subscription delivers afterwards.
#[derive(Debug)]
pub(super) struct AgentMessage {
    /// The error message from the header, or `None` on success.
    pub(super) error: Option<String>,
    /// The encoded body, or empty if there is none. The response to a leave carries its fields in the header, so for
    /// that response this holds the encoded header.
    pub(super) body: Vec<u8>,
}

impl AgentMessage {
    /// Returns the memory used while the message is buffered, in bytes.
    fn memory_bytes(&self) -> usize {
        self.error.as_ref().map_or(0, String::len) + self.body.len() + MESSAGE_OVERHEAD_BYTES
    }
}

/// An in-flight request whose response or final record has not been consumed yet.
#[derive(Debug)]
pub(super) struct InFlightRequest {
    /// The request's command, which determines whether the response has a body. `None` once the response has
    /// arrived.
    pending_command: Option<Command>,
    /// Whether the caller still wants the response. Cleared when the call times out, so that a late response is
    /// discarded.
    pub(super) is_awaited: bool,
    /// Buffered messages, oldest first.
    messages: VecDeque<AgentMessage>,
}

impl Client {
    /// Opens the connection without performing the handshake.
    pub(crate) fn open(options: &ClientOptions) -> Result<Self> {
        let socket = AgentSocket::connect(options).map_err(|source| ClientError::Connect {
            address: options.address.clone(),
            source,
        })?;
        Ok(Self {
            socket,
            request_timeout: options.request_timeout,
            next_seq: 0,
            read_buffer: Vec::new(),
            read_offset: 0,
            scanner: FrameScanner::new(FRAME_BYTES_MAX),
            pending_header: None,
            requests: HashMap::new(),
            buffered_bytes: 0,
        })
    }

    /// Returns the socket and any bytes read past the last response, for callers that take over the connection.
    #[cfg(feature = "tools")]
    pub(crate) fn into_parts(mut self) -> (AgentSocket, Vec<u8>) {
        (self.socket, self.read_buffer.split_off(self.read_offset))
    }

    /// Sends a request and returns its sequence number.
    pub(super) fn send(&mut self, command: Command, body: Option<&impl Serialize>) -> Result<u64> {
        let mut request = Vec::new();
        push_request(&mut request, command, self.next_seq, body);
        self.send_encoded(command, &request)
    }

    /// Sends a request that was encoded with the next sequence number. This is separate from the generic `send` so
    /// that it is compiled only once.
    #[inline(never)]
    fn send_encoded(&mut self, command: Command, request: &[u8]) -> Result<u64> {
        let seq = self.next_seq;
        self.next_seq += 1;
        self.socket.set_write_timeout(Some(self.request_timeout))?;
        self.socket.write_all(request)?;
        let in_flight = InFlightRequest {
            pending_command: Some(command),
            is_awaited: true,
            messages: VecDeque::new(),
        };
        self.requests.insert(seq, in_flight);
        Ok(seq)
    }

    /// Discards a request's buffered messages, as well as any that arrive later.
    pub(super) fn discard_request(&mut self, seq: u64) {
        while self.pop_message(seq).is_some() {}
        self.requests.remove(&seq);
    }

    /// Waits for a request's next message. Returns `None` on timeout or if the request has completed.
    pub(super) fn next_message(
        &mut self,
        seq: u64,
        deadline: Option<Instant>,
    ) -> Result<Option<AgentMessage>> {
        while self.requests.contains_key(&seq) {
            if let Some(message) = self.pop_message(seq) {
                return Ok(Some(message));
            }
            if !self.read_message(deadline)? {
                break;
            }
        }
        Ok(None)
    }

    fn pop_message(&mut self, seq: u64) -> Option<AgentMessage> {
        let message = self.requests.get_mut(&seq)?.messages.pop_front()?;
        self.buffered_bytes = self.buffered_bytes.saturating_sub(message.memory_bytes());
        Some(message)
    }

    /// Waits until a response or record for any request is available from [`next`](Self::next). Returns `false` on
    /// timeout.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if reading from the connection fails.
    pub fn wait(&mut self, timeout: Option<Duration>) -> Result<bool> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        Ok(self.buffered_bytes > 0 || self.read_message(deadline)?)
    }

    /// Reads until one message has been dispatched. Returns `false` if the deadline passes first.
    fn read_message(&mut self, deadline: Option<Instant>) -> Result<bool> {
        while !self.dispatch_next_message()? {
            if !self.fill_read_buffer(deadline)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Moves one message (a header and its body) from the read buffer to its request's queue. Returns `false` if no
    /// complete message is available.
    fn dispatch_next_message(&mut self) -> Result<bool> {
        if self.buffered_bytes > BUFFERED_BYTES_MAX {
            return Err(ClientError::BacklogFull(BUFFERED_BYTES_MAX));
        }
        let mut body = Vec::new();
        let MessageHeader { seq, error } = match self.pending_header.take() {
            Some(header) => header,
            None => {
                let header_offset = self.read_offset;
                let Some(frame) = self.take_frame()? else {
                    return Ok(false);
                };
                let header: ResponseHeader<'_> = decode(&frame).map_err(|error| {
                    let banner = find_text_protocol_banner(
                        self.read_buffer.get(header_offset..).unwrap_or_default(),
                    );
                    banner.map_or(error, |banner| ClientError::Protocol(format!("{banner:?}")))
                })?;
                let error = Some(header.error.into_owned()).filter(|error| !error.is_empty());
                let seq = header.seq;
                let request = self.requests.get(&seq);
                // The response to a leave has no body. Its fields are in the header, so keep the header for decoding.
                if request.is_some_and(|request| request.pending_command == Some(Command::Leave)) {
                    body = frame;
                }
                MessageHeader { seq, error }
            }
        };
        // A message that is not the response to a pending request is a record, and records always have a body.
        let request = self.requests.get(&seq);
        let has_body = request
            .and_then(|request| request.pending_command)
            .is_none_or(|command| {
                command.response_has_body() && !error.as_deref().is_some_and(is_error_without_body)
            });
        if has_body {
            let Some(frame) = self.take_frame()? else {
                self.pending_header = Some(MessageHeader { seq, error });
                return Ok(false);
            };
            body = frame;
        }
        if let Some(request) = self.requests.get_mut(&seq) {
            request.pending_command = None;
            if request.is_awaited {
                let message = AgentMessage { error, body };
                self.buffered_bytes += message.memory_bytes();
                request.messages.push_back(message);
            } else {
                self.requests.remove(&seq);
            }
        }
        Ok(true)
    }

    /// Takes the next complete MessagePack object from the read buffer, or returns `None` if more input is needed.
    fn take_frame(&mut self) -> Result<Option<Vec<u8>>> {
        let unconsumed = self.read_buffer.get(self.read_offset..).unwrap_or_default();
        let frame_len = self.scanner.scan(unconsumed);
        let frame_len = frame_len.map_err(|error| ClientError::Protocol(error.to_string()))?;
        let Some(frame_len) = frame_len else {
            return Ok(None);
        };
        self.scanner = FrameScanner::new(FRAME_BYTES_MAX);
        let frame = unconsumed.get(..frame_len).unwrap_or_default().to_vec();
        self.read_offset += frame.len();
        Ok(Some(frame))
    }

    /// Reads once from the socket into the read buffer. Returns whether data arrived before the deadline.
    ///
    /// Data that is already available is still read after the deadline, but only within [`READ_GRACE_PERIOD`],
    /// because an agent might never stop sending.
    fn fill_read_buffer(&mut self, deadline: Option<Instant>) -> Result<bool> {
        self.read_buffer.drain(..self.read_offset);
        self.read_offset = 0;
        if self.read_buffer.is_empty() {
            self.read_buffer.shrink_to(IDLE_READ_BUFFER_BYTES_MAX);
        }
        loop {
            let now = Instant::now();
            if deadline
                .is_some_and(|deadline| now.saturating_duration_since(deadline) > READ_GRACE_PERIOD)
            {
                return Ok(false);
            }
            let remaining = deadline.map(|deadline| deadline.saturating_duration_since(now));
            let read_timeout = remaining.map(|remaining| remaining.max(READ_TIMEOUT_MIN));
            self.socket.set_read_timeout(read_timeout)?;
            let mut chunk = [0; READ_CHUNK_BYTES];
            let is_past_deadline = remaining.is_some_and(|remaining| remaining.is_zero());
            let fatal_error = match self.socket.read(&mut chunk) {
                Ok(0) => ClientError::Closed,
                Ok(len) => {
                    let received = chunk.get(..len).unwrap_or_default();
                    self.read_buffer.extend_from_slice(received);
                    return Ok(true);
                }
                Err(error) => match error.kind() {
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => return Ok(false),
                    // Return on a signal, so that a caller waiting without a timeout can react to it.
                    io::ErrorKind::Interrupted if remaining.is_none() || is_past_deadline => {
                        return Ok(false);
                    }
                    io::ErrorKind::Interrupted => continue,
                    _ => error.into(),
                },
            };
            // Let a non-blocking caller drain the buffered messages before it sees the error.
            return if is_past_deadline && self.buffered_bytes > 0 {
                Ok(false)
            } else {
                Err(fatal_error)
            };
        }
    }
}

#[cfg(unix)]
impl AsFd for Client {
    /// Returns a file descriptor that becomes readable when the agent sends data or closes the connection.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl From<io::Error> for ClientError {
    /// Classifies an I/O error on an established connection.
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // Windows reports `ConnectionAborted` if data was in flight.
            io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::ConnectionAborted => Self::Closed,
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Self::Timeout,
            _ => Self::Io(error),
        }
    }
}
