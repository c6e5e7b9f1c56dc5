//! The bytes of a connection to an agent, sorted into answers and records.

use std::collections::{HashMap, VecDeque};
use std::io::{self, Read, Write};
#[cfg(unix)]
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use serde::Serialize;

use super::socket::Socket;
use super::{Client, ClientError, Options, Result, decode};
use crate::util::msgpack::frame::Scanner;
use crate::wire::rpc::{Command, ResponseHeader, push_request};

/// Larger messages are refused, in bytes. This is enough for some hundred thousand members.
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Limit for answers and records that wait to be taken, in bytes. Beyond it nothing more is read.
const WAITING_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Memory for a waiting message in addition to its bytes.
const WAITING_OVERHEAD: usize = 64;
/// Memory that an empty inbox keeps, in bytes.
const INBOX_BYTES_KEPT: usize = 1024 * 1024;
/// Bytes read at once.
const READ_BYTES: usize = 64 * 1024;
/// Shortest time limit of a read: the system takes zero for none.
const READ_WAIT_MIN: Duration = Duration::from_millis(1);
/// How long a call may go on reading after its deadline, to take what has arrived by then.
const GRACE: Duration = Duration::from_secs(1);
/// These errors have no body, whatever the command.
pub(crate) const ERRORS_WITHOUT_BODY: [&str; 3] = [
    "Authentication required",
    "Handshake required",
    "Unsupported command",
];

/// The beginning of a greeting or error of another protocol, such as HTTP or SSH, if these bytes are one.
fn first_line(bytes: &[u8]) -> Option<&str> {
    const SHOWN: usize = 60;
    let line = bytes.split(|byte| matches!(byte, b'\r' | b'\n')).next()?;
    let line = line.get(..line.len().min(SHOWN))?;
    let is_text = line.len() > 3 && line.iter().all(|byte| matches!(byte, b' '..=b'~'));
    str::from_utf8(line).ok().filter(|_| is_text)
}

/// An answer or a record.
#[derive(Debug)]
pub(super) struct Message {
    pub(super) error: Option<String>,
    /// Empty if there is none.
    pub(super) body: Vec<u8>,
}

impl Message {
    /// Its memory while it waits, in bytes.
    fn size(&self) -> usize {
        self.error.as_ref().map_or(0, String::len) + self.body.len() + WAITING_OVERHEAD
    }
}

/// A request whose answer, or whose last record, has not been taken.
#[derive(Debug)]
pub(super) struct Open {
    /// The command, until its answer arrives.
    unanswered: Option<Command>,
    /// Whether the caller still wants the answer.
    pub(super) is_wanted: bool,
    /// Messages that wait to be taken, oldest first.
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

    /// The socket, and what was read from it behind the last answer. For callers that go on by themselves.
    #[cfg(feature = "bench")]
    pub(crate) fn into_parts(mut self) -> (Socket, Vec<u8>) {
        (self.socket, self.inbox.split_off(self.taken))
    }

    /// Sends a request. Its messages are taken by the returned number.
    pub(super) fn send(&mut self, command: Command, body: Option<&impl Serialize>) -> Result<u64> {
        let seq = self.next_seq;
        self.next_seq += 1;
        let mut request = Vec::new();
        push_request(&mut request, command, seq, body);
        self.socket.set_write_timeout(Some(self.timeout))?;
        self.socket.write_all(&request)?;
        let open = Open {
            unanswered: Some(command),
            is_wanted: true,
            waiting: VecDeque::new(),
        };
        self.requests.insert(seq, open);
        Ok(seq)
    }

    /// Drops what waits for a request, and what still arrives.
    pub(super) fn forget(&mut self, seq: u64) {
        while self.take(seq).is_some() {}
        self.requests.remove(&seq);
    }

    /// Waits for the next message for a request; `None` if none arrives in time, or there are no more.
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

    /// Waits for an answer or record of any request, which [`next`](Self::next) returns. Returns whether there is one within
    /// the timeout.
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub fn wait(&mut self, timeout: Option<Duration>) -> Result<bool> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        Ok(self.waiting_bytes > 0 || self.read_message(deadline)?)
    }

    /// Reads until one message has been sorted. Returns whether one arrived before the deadline.
    fn read_message(&mut self, deadline: Option<Instant>) -> Result<bool> {
        while !self.sort_in()? {
            if !self.fill(deadline)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Takes one message, a header with its body, from the inbox and stores it for its request or subscription. Returns
    /// whether there was one.
    fn sort_in(&mut self) -> Result<bool> {
        if self.waiting_bytes > WAITING_BYTES_MAX {
            return Err(ClientError::Backlog(WAITING_BYTES_MAX));
        }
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
                (header.seq, error)
            }
        };
        // A message that answers no request is a record, and every record has a body.
        let request = self.requests.get(&seq);
        let has_body = request
            .and_then(|request| request.unanswered)
            .is_none_or(|command| {
                let is_bare = |error: &str| ERRORS_WITHOUT_BODY.contains(&error);
                command.response_has_body() && !error.as_deref().is_some_and(is_bare)
            });
        let mut body = Vec::new();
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

    /// Reads once into the inbox. Returns whether data arrived before the deadline. Those that are there already count even
    /// after it, but only for a [`GRACE`], as an agent may never stop sending.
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
                    // A signal arrived. A caller that waits without a limit may want to react.
                    io::ErrorKind::Interrupted if left.is_none() || is_over => return Ok(false),
                    io::ErrorKind::Interrupted => continue,
                    _ => error.into(),
                },
            };
            // A caller that does not wait first takes what arrived before the end.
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
    /// Readable when the agent has sent data or closed the connection.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl From<io::Error> for ClientError {
    /// The error of an open connection.
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // Windows reports this one if data were on their way.
            io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::ConnectionAborted => Self::Closed,
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Self::Timeout,
            _ => Self::Io(error),
        }
    }
}
