//! Framing and demultiplexing of the responses and records received from an agent.

use std::collections::{HashMap, VecDeque};
use std::io::{self, Read, Write};
#[cfg(unix)]
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use serde::Serialize;

use super::socket::Socket;
use super::{Client, ClientError, Options, Result, decode};
use crate::model::AgentErrorKind;
use crate::util::msgpack::frame::Scanner;
use crate::wire::rpc::{Command, ResponseHeader, push_request};

/// Maximum message size, in bytes. This fits a list of several hundred thousand members.
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum total size of buffered responses and records, in bytes. Reading stops beyond this limit.
const WAITING_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Memory overhead of a buffered message, in bytes.
const WAITING_OVERHEAD: usize = 64;
/// Maximum capacity retained by an empty inbox, in bytes.
const INBOX_BYTES_KEPT: usize = 1024 * 1024;
/// Size of a single read, in bytes.
const READ_BYTES: usize = 64 * 1024;
/// Minimum read timeout, because the operating system treats zero as no timeout.
const READ_WAIT_MIN: Duration = Duration::from_millis(1);
/// How long a call may keep reading after its deadline to drain data that has already arrived.
const GRACE: Duration = Duration::from_secs(1);

/// Whether the response with this error never has a body, regardless of the command.
pub(crate) fn is_error_without_body(error: &str) -> bool {
    use AgentErrorKind::{AuthRequired, HandshakeRequired, UnsupportedCommand};
    matches!(
        AgentErrorKind::parse(error),
        Some(AuthRequired | HandshakeRequired | UnsupportedCommand)
    )
}

/// Returns the start of the first line if `bytes` looks like a banner or error from a text protocol such as HTTP or SSH.
fn first_line(bytes: &[u8]) -> Option<&str> {
    const SHOWN: usize = 60;
    let line = bytes.split(|byte| matches!(byte, b'\r' | b'\n')).next()?;
    let line = line.get(..line.len().min(SHOWN))?;
    let is_text = line.len() > 3 && line.iter().all(|byte| matches!(byte, b' '..=b'~'));
    str::from_utf8(line).ok().filter(|_| is_text)
}

/// A response or a record.
#[derive(Debug)]
pub(super) struct Message {
    pub(super) error: Option<String>,
    /// The encoded body, or empty if there is none. The response to a leave has its fields in the header, which is stored here.
    pub(super) body: Vec<u8>,
}

impl Message {
    /// Returns the memory used while the message is buffered, in bytes.
    fn size(&self) -> usize {
        self.error.as_ref().map_or(0, String::len) + self.body.len() + WAITING_OVERHEAD
    }
}

/// An in-flight request whose response or final record has not been consumed yet.
#[derive(Debug)]
pub(super) struct Open {
    /// The command, until its response arrives.
    unanswered: Option<Command>,
    /// Whether the caller is still interested in the response.
    pub(super) is_wanted: bool,
    /// Buffered messages, oldest first.
    waiting: VecDeque<Message>,
}

impl Client {
    pub(crate) fn open(options: &Options) -> Result<Self> {
        let socket = Socket::open(options).map_err(|source| ClientError::Connect {
            address: options.address.clone(),
            source,
        })?;
        Ok(Self {
            socket,
            timeout: options.request_timeout,
            next_seq: 0,
            inbox: Vec::new(),
            taken: 0,
            scanner: Scanner::new(MESSAGE_BYTES_MAX),
            header: None,
            requests: HashMap::new(),
            waiting_bytes: 0,
        })
    }

    /// Returns the socket and any bytes read past the last response, for callers that take over the connection.
    #[cfg(feature = "bench")]
    pub(crate) fn into_parts(mut self) -> (Socket, Vec<u8>) {
        (self.socket, self.inbox.split_off(self.taken))
    }

    /// Sends a request and returns its sequence number.
    pub(super) fn send(&mut self, command: Command, body: Option<&impl Serialize>) -> Result<u64> {
        let mut request = Vec::new();
        push_request(&mut request, command, self.next_seq, body);
        self.send_encoded(command, &request)
    }

    /// Sends a request that was encoded with the next sequence number.
    #[inline(never)]
    fn send_encoded(&mut self, command: Command, request: &[u8]) -> Result<u64> {
        let seq = self.next_seq;
        self.next_seq += 1;
        self.socket.set_write_timeout(Some(self.timeout))?;
        self.socket.write_all(request)?;
        let open = Open {
            unanswered: Some(command),
            is_wanted: true,
            waiting: VecDeque::new(),
        };
        self.requests.insert(seq, open);
        Ok(seq)
    }

    /// Discards a request's buffered messages, as well as any that arrive later.
    pub(super) fn forget(&mut self, seq: u64) {
        while self.take(seq).is_some() {}
        self.requests.remove(&seq);
    }

    /// Waits for a request's next message. Returns `None` on timeout or if the request has finished.
    pub(super) fn next_message(
        &mut self,
        seq: u64,
        deadline: Option<Instant>,
    ) -> Result<Option<Message>> {
        while self.requests.contains_key(&seq) {
            if let Some(message) = self.take(seq) {
                return Ok(Some(message));
            }
            if !self.read_message(deadline)? {
                break;
            }
        }
        Ok(None)
    }

    fn take(&mut self, seq: u64) -> Option<Message> {
        let message = self.requests.get_mut(&seq)?.waiting.pop_front()?;
        self.waiting_bytes = self.waiting_bytes.saturating_sub(message.size());
        Some(message)
    }

    /// Waits until a response or record for any request is available from [`next`](Self::next). Returns `false` on timeout.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if reading from the connection fails.
    pub fn wait(&mut self, timeout: Option<Duration>) -> Result<bool> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        Ok(self.waiting_bytes > 0 || self.read_message(deadline)?)
    }

    /// Reads until one message has been dispatched. Returns `false` if the deadline passes first.
    fn read_message(&mut self, deadline: Option<Instant>) -> Result<bool> {
        while !self.dispatch_next_message()? {
            if !self.fill(deadline)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Moves one message (a header and its body) from the inbox to its request's queue. Returns `false` if no complete message
    /// is available.
    fn dispatch_next_message(&mut self) -> Result<bool> {
        if self.waiting_bytes > WAITING_BYTES_MAX {
            return Err(ClientError::Backlog(WAITING_BYTES_MAX));
        }
        let mut body = Vec::new();
        let (seq, error) = match self.header.take() {
            Some(header) => header,
            None => {
                let start = self.taken;
                let Some(frame) = self.take_frame()? else {
                    return Ok(false);
                };
                let header: ResponseHeader<'_> = decode(&frame).map_err(|error| {
                    let line = first_line(self.inbox.get(start..).unwrap_or_default());
                    line.map_or(error, |line| ClientError::Protocol(format!("{line:?}")))
                })?;
                let error = Some(header.error.into_owned()).filter(|error| !error.is_empty());
                let seq = header.seq;
                let request = self.requests.get(&seq);
                if request.is_some_and(|request| request.unanswered == Some(Command::Leave)) {
                    body = frame;
                }
                (seq, error)
            }
        };
        // A message that is not the response to a pending request is a record, and records always have a body.
        let request = self.requests.get(&seq);
        let has_body = request
            .and_then(|request| request.unanswered)
            .is_none_or(|command| {
                command.response_has_body() && !error.as_deref().is_some_and(is_error_without_body)
            });
        if has_body {
            let Some(frame) = self.take_frame()? else {
                self.header = Some((seq, error));
                return Ok(false);
            };
            body = frame;
        }
        if let Some(request) = self.requests.get_mut(&seq) {
            request.unanswered = None;
            if request.is_wanted {
                let message = Message { error, body };
                self.waiting_bytes += message.size();
                request.waiting.push_back(message);
            } else {
                self.requests.remove(&seq);
            }
        }
        Ok(true)
    }

    /// Takes a complete object from the inbox.
    fn take_frame(&mut self) -> Result<Option<Vec<u8>>> {
        let bytes = self.inbox.get(self.taken..).unwrap_or_default();
        let length = self.scanner.scan(bytes);
        let length = length.map_err(|error| ClientError::Protocol(error.to_string()))?;
        let Some(length) = length else {
            return Ok(None);
        };
        self.scanner = Scanner::new(MESSAGE_BYTES_MAX);
        let frame = bytes.get(..length).unwrap_or_default().to_vec();
        self.taken += frame.len();
        Ok(Some(frame))
    }

    /// Reads once into the inbox. Returns whether data arrived before the deadline.
    ///
    /// Data that is already available is still read after the deadline, but only within [`GRACE`], because an agent might never
    /// stop sending.
    fn fill(&mut self, deadline: Option<Instant>) -> Result<bool> {
        self.inbox.drain(..self.taken);
        self.taken = 0;
        if self.inbox.is_empty() {
            self.inbox.shrink_to(INBOX_BYTES_KEPT);
        }
        loop {
            let now = Instant::now();
            if deadline.is_some_and(|deadline| now.saturating_duration_since(deadline) > GRACE) {
                return Ok(false);
            }
            let left = deadline.map(|deadline| deadline.saturating_duration_since(now));
            let limit = left.map(|left| left.max(READ_WAIT_MIN));
            self.socket.set_read_timeout(limit)?;
            let mut buffer = [0; READ_BYTES];
            let is_over = left.is_some_and(|left| left.is_zero());
            let end = match self.socket.read(&mut buffer) {
                Ok(0) => ClientError::Closed,
                Ok(count) => {
                    let read = buffer.get(..count).unwrap_or_default();
                    self.inbox.extend_from_slice(read);
                    return Ok(true);
                }
                Err(error) => match error.kind() {
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => return Ok(false),
                    // Return on a signal, so that a caller waiting without a timeout can react to it.
                    io::ErrorKind::Interrupted if left.is_none() || is_over => return Ok(false),
                    io::ErrorKind::Interrupted => continue,
                    _ => error.into(),
                },
            };
            // Let a non-blocking caller drain the buffered messages before it sees the error.
            return if is_over && self.waiting_bytes > 0 {
                Ok(false)
            } else {
                Err(end)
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
