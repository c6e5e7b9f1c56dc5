//! Streams: the layers of a TCP connection.
//!
//! Each end sends at most one message: a push/pull, a user message, a request or reply, a ping, an ack or an error. The
//! surrounding layers are all optional: a label header (sent only by the initiator), encryption, and compression.
//!
//! [`StreamReader`] accepts input in arbitrary chunks and returns the message only once it is complete, so an interrupted
//! push/pull has no effect. Memory use is bounded and proportional to the bytes received. Decompression and scanning are
//! incremental, and the decryption of a large message is offloaded as a [`Task`], so each call is short regardless of the message
//! size. A [`PushPull`] keeps the raw bytes and decodes nodes lazily, over as many event loop iterations as necessary.
//!
//! Source: hashicorp/memberlist, `net.go` (`readStream`, `rawSendMsgStream`, `readRemoteState`, `readUserMsg`).

use std::borrow::Cow;
use std::ops::Range;

use rand::CryptoRng;
use zeroize::zeroize_bytes;

use super::encryption::{DecryptError, Decryption};
use super::envelope::{DecompressError, Decompression, Envelope, LabelError, compress};
use super::extension::Extensions;
use super::message::{
    Claim, ErrorMessage, Message, MessageType, PushPullHeader, UserHeader, WireError, fields,
};
use super::packet::PACKET_BYTES_MAX;
use crate::model::{Task, TaskOutput};
use crate::util::lossless;
use crate::util::msgpack::frame::{Scanner, TooLong};

/// Maximum number of bytes buffered for a stream, before or after decompression.
pub const STREAM_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Bytes that are compressed in one call, which takes a fraction of a millisecond. Longer messages are compressed incrementally
/// before they are sealed.
pub const COMPRESSED_PER_CALL: usize = 16 * 1024;
/// Number of bytes decompressed or scanned per call. Longer messages are encrypted and decrypted by a [`Task`].
pub const BYTES_PER_CALL: usize = 64 * 1024;
/// Approximate size of the tables of an LZW decoder, in bytes.
const DECODER_BYTES: usize = 64 * 1024;
/// Additional cost of trying a key, in bytes.
const TRY_BYTES: usize = 512;
/// Longest encrypted message, and longest user state (memberlist's `maxPushStateBytes`), in bytes.
pub const STATE_BYTES_MAX: usize = 20 * 1024 * 1024;
/// Longest delegate's state that this node sends in a push/pull, in bytes.
pub const USER_STATE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum size of the node list in an outbound push/pull, in bytes. Together with the delegate's state, this stays below the
/// limit for an encrypted message.
pub const NODE_STATES_BYTES_MAX: usize = 11 * 1024 * 1024;
const _: () =
    assert!(USER_STATE_BYTES_MAX + NODE_STATES_BYTES_MAX + NODE_BYTES_MAX <= STATE_BYTES_MAX);
/// Maximum number of nodes in a push/pull (memberlist's `maxPushStateNodes`).
pub const NODES_MAX: u64 = 1024 * 1024;
/// Maximum size of a node entry in a push/pull, in bytes. A smaller entry that still exceeds the [valid
/// size](super::message::MESSAGE_BYTES_MAX) is skipped without invalidating the other entries.
pub const NODE_BYTES_MAX: usize = 64 * 1024;
/// Longest request of the delegate, and longest reply, in bytes.
pub const REQUEST_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Size of the type and length prefix of an encrypted message, in bytes.
const ENCRYPTED_HEADER_BYTES: usize = 5;

/// The sending end of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamEnd {
    /// The end that opened the stream. It sends the label header.
    Opener,
    /// The end that accepted the stream.
    Accepter,
}

/// Why a stream failed.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The stream belongs to another cluster, or its label header is invalid.
    #[error(transparent)]
    Label(#[from] LabelError),
    /// The stream is encrypted, but this node has no keys.
    #[error("Remote state is encrypted and encryption is not configured")]
    Encrypted,
    /// The stream is unencrypted, but this node requires encryption.
    #[error("Encryption is configured but remote state is not encrypted")]
    NotEncrypted,
    /// The stream is encrypted with an unknown key.
    #[error(transparent)]
    Decrypt(#[from] DecryptError),
    /// A compressed part can't be decompressed.
    #[error(transparent)]
    Decompress(#[from] DecompressError),
    /// The message exceeds this limit, in bytes.
    #[error("remote state is larger than limit ({0})")]
    TooLarge(usize),
    /// The header declares this many nodes, which exceeds the limit.
    #[error("number of nodes in header ({0}) exceeds limit")]
    TooManyNodes(u64),
    /// The stream ended in the middle of a message.
    #[error("the message is truncated")]
    Truncated,
    /// The MessagePack data is invalid, too large or too deeply nested.
    #[error(transparent)]
    Frame(#[from] TooLong),
    /// The message cannot be decoded or is not allowed on streams.
    #[error(transparent)]
    Message(#[from] WireError),
}

/// The message of one end of a stream.
#[derive(Debug)]
pub enum StreamMessage {
    /// The full state of a node. On an accepted stream it is answered with this node's state.
    PushPull(PushPull),
    /// A user message.
    User(Vec<u8>),
    /// A request of the delegate, or the reply to one.
    Request(Vec<u8>),
    /// A ping, answered by [`StreamMessage::Ack`].
    Ping {
        /// Sequence number, repeated in the ack.
        seq: u32,
        /// Name of the node to ping; empty for any.
        node: String,
    },
    /// The response to a ping.
    Ack {
        /// Sequence number of the ping.
        seq: u32,
        /// The delegate's current challenge response, if the sender is a serfling node.
        payload: Vec<u8>,
    },
    /// A human-readable error from the peer.
    Error(String),
}

/// Decodes what the other end of a stream sends.
pub struct StreamReader {
    stage: Stage,
    /// The received bytes, or the contents of the layer that was last unwrapped.
    bytes: Vec<u8>,
    /// Position of the current layer or message, from its type byte on.
    start: usize,
    /// End of the bytes scanned so far.
    seen: usize,
    /// The current layer is complete, so no more bytes will be added to it.
    whole: bool,
    busy: bool,
    task: TaskState,
    /// Maximum message size, before and after decompression.
    bytes_max: usize,
}

/// The state of an offloaded decryption attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskState {
    Idle,
    /// The reader cannot continue until it is given the task's output.
    Awaited,
    /// The output has arrived, but is not processed yet.
    Completed {
        is_authentic: bool,
    },
}

enum Stage {
    /// Reads the label header, if any.
    Label,
    /// Reads the type byte that may indicate encryption.
    Outer,
    /// Tries the keys on a complete encrypted message.
    Decrypt(Box<Decryption>),
    /// Reads the type byte that may indicate compression.
    Inner,
    /// Reads a compressed message until it is complete.
    Compressed(Scanner),
    Decompress(Box<Decompression>),
    /// Reads the first object of a message until it is complete.
    Head(Scanner),
    /// Reads the nodes of a push/pull. Holds the number of nodes remaining.
    Nodes(PushPull, u64, Scanner),
    /// Reads the delegate's state up to this position.
    UserState(PushPull, usize),
    /// Reads the user message between these two offsets.
    User(usize, usize),
    /// The message was returned.
    Done,
}

/// The result of one decoding step.
enum Step {
    Next(Stage),
    /// Repeat the stage with the next slice. Holds the cost of the last slice, in bytes.
    Again(usize),
    /// More bytes are needed.
    Wait,
    /// The next step is too expensive for the event loop.
    Offload,
    Done(StreamMessage),
}

impl StreamReader {
    /// Creates a reader for what `speaker` sends.
    pub fn new(speaker: StreamEnd) -> Self {
        Self::with_limit(speaker, STREAM_BYTES_MAX)
    }

    /// Creates a reader that rejects messages longer than `bytes_max`, or than [`STREAM_BYTES_MAX`] if that is less.
    pub fn with_limit(speaker: StreamEnd, bytes_max: usize) -> Self {
        Self {
            stage: match speaker {
                StreamEnd::Opener => Stage::Label,
                StreamEnd::Accepter => Stage::Outer,
            },
            bytes: Vec::new(),
            start: 0,
            seen: 0,
            whole: false,
            busy: false,
            task: TaskState::Idle,
            bytes_max: bytes_max.min(STREAM_BYTES_MAX),
        }
    }

    /// Whether there are bytes left to process. If so, call [`Self::handle_received`] again without new bytes.
    pub const fn is_busy(&self) -> bool {
        self.busy
    }

    /// Whether the reader waits for a task: see [`Self::take_task`].
    pub fn awaits_task(&self) -> bool {
        self.task == TaskState::Awaited
    }

    /// Returns the task that the reader waits for, which takes the received bytes with it. Pass the output to
    /// [`Self::handle_task_output`].
    pub fn take_task(&mut self) -> Option<Task> {
        match &self.stage {
            Stage::Decrypt(decryption) if self.awaits_task() && !self.bytes.is_empty() => {
                Some(decryption.task(std::mem::take(&mut self.bytes)))
            }
            _ => None,
        }
    }

    /// Takes back the received bytes from a completed task. The reader is then [busy](Self::is_busy).
    pub fn handle_task_output(&mut self, output: TaskOutput) {
        if self.awaits_task() {
            let is_authentic = output.succeeded;
            self.task = TaskState::Completed { is_authentic };
            (self.bytes, self.busy) = (output.bytes, true);
        }
    }

    /// Size in bytes.
    pub fn held(&self) -> usize {
        let unpacked = match &self.stage {
            Stage::Decompress(unpacking) => unpacking.out.len() + DECODER_BYTES,
            _ => 0,
        };
        self.bytes.len() + unpacked
    }

    /// Adds received bytes, and returns the message once it is complete. Further bytes are dropped. A large message
    /// takes several calls: see [`Self::is_busy`] and [`Self::awaits_task`].
    ///
    /// # Errors [`StreamError`]. The stream can't be used after that.
    pub fn handle_received(
        &mut self,
        envelope: &Envelope,
        bytes: &[u8],
    ) -> Result<Option<StreamMessage>, StreamError> {
        if matches!(self.stage, Stage::Done) || self.awaits_task() {
            return Ok(None);
        }
        if !self.whole {
            self.bytes.extend_from_slice(bytes);
        }
        self.extend_scan_window();
        let mut budget = BYTES_PER_CALL;
        self.busy = loop {
            match self.step(envelope)? {
                Step::Next(stage) => self.stage = stage,
                Step::Again(cost) if cost < budget => budget -= cost,
                Step::Again(_) => break true,
                Step::Wait if self.seen < self.bytes.len() => break true,
                Step::Wait if self.whole => return Err(StreamError::Truncated),
                Step::Wait if self.seen > self.bytes_max => {
                    return Err(StreamError::TooLarge(self.bytes_max));
                }
                Step::Wait => break false,
                Step::Offload => {
                    self.task = TaskState::Awaited;
                    break false;
                }
                Step::Done(message) => {
                    // A user message may contain an encryption key.
                    zeroize_bytes(&mut self.bytes);
                    (self.stage, self.bytes, self.busy) = (Stage::Done, Vec::new(), false);
                    return Ok(Some(message));
                }
            }
        };
        Ok(None)
    }

    /// Extends the scan window by one slice.
    fn extend_scan_window(&mut self) {
        let seen = self.seen.max(self.start) + BYTES_PER_CALL;
        self.seen = seen.min(self.bytes.len());
    }

    fn step(&mut self, envelope: &Envelope) -> Result<Step, StreamError> {
        // Unwrapping a layer may have truncated the buffer.
        self.seen = self.seen.min(self.bytes.len());
        let seen = self.bytes.get(self.start..self.seen).unwrap_or_default();
        let Some(&kind) = seen.first() else {
            return Ok(Step::Wait);
        };
        match &mut self.stage {
            Stage::Label => Ok(match envelope.take_label(seen)? {
                Some(rest) => {
                    self.start = self.seen - rest.len();
                    Step::Next(Stage::Outer)
                }
                None => Step::Wait,
            }),
            Stage::Outer if kind == MessageType::Encrypt as u8 => self.begin_decryption(envelope),
            Stage::Outer if envelope.ciphers().is_some() && envelope.config.verify_incoming => {
                Err(StreamError::NotEncrypted)
            }
            Stage::Outer => Ok(Step::Next(Stage::Inner)),
            Stage::Decrypt(decryption) => {
                let payload_bytes = self.bytes.len() - self.start;
                let (is_authentic, cost) = match std::mem::replace(&mut self.task, TaskState::Idle)
                {
                    TaskState::Completed { is_authentic } => (is_authentic, 0),
                    _ if payload_bytes > BYTES_PER_CALL => return Ok(Step::Offload),
                    _ => (
                        decryption.attempt()(&mut self.bytes),
                        payload_bytes + TRY_BYTES,
                    ),
                };
                let Some(text) = decryption.conclude(is_authentic, &self.bytes)? else {
                    return Ok(Step::Again(cost));
                };
                self.bytes.truncate(text.end);
                (self.start, self.seen) = (text.start, 0);
                self.extend_scan_window();
                Ok(Step::Next(Stage::Inner))
            }
            Stage::Inner if kind == MessageType::Compress as u8 => {
                Ok(Step::Next(Stage::Compressed(Scanner::new(self.bytes_max))))
            }
            Stage::Inner => begin_message(kind),
            Stage::Compressed(_) | Stage::Decompress(_) => self.decompress(kind),
            _ => self.read_message(kind),
        }
    }

    fn begin_decryption(&mut self, envelope: &Envelope) -> Result<Step, StreamError> {
        let ciphers = envelope.ciphers().ok_or(StreamError::Encrypted)?;
        let received = self.bytes.get(self.start..).unwrap_or_default();
        let Some((header, rest)) = received.split_first_chunk::<ENCRYPTED_HEADER_BYTES>() else {
            return Ok(Step::Wait);
        };
        let [_, announced @ ..] = *header;
        let bytes_max = self.bytes_max.min(STATE_BYTES_MAX);
        let length = length(u32::from_be_bytes(announced).into(), bytes_max)?;
        let Some(payload) = rest.get(..length) else {
            return Ok(Step::Wait);
        };
        self.start += ENCRYPTED_HEADER_BYTES;
        let decryption = Decryption::new(ciphers, covered(*header, envelope), payload, self.start)?;
        self.bytes.truncate(self.start + length);
        self.whole = true;
        Ok(Step::Next(Stage::Decrypt(Box::new(decryption))))
    }

    fn decompress(&mut self, kind: u8) -> Result<Step, StreamError> {
        let body = self.start + 1;
        if let Stage::Compressed(scanner) = &mut self.stage {
            let first = self.bytes.get(body);
            // Expect a fixmap: the two known fields, and possibly unknown fields.
            if first.is_some_and(|first| !(0x80..=0x8f).contains(first)) {
                return Err(WireError::Type(kind).into());
            }
            let Some(end) = scan(&self.bytes, body..self.seen, scanner)? else {
                return Ok(Step::Wait);
            };
            self.bytes.truncate(end);
            self.whole = true;
            let body = self.bytes.get(body..).unwrap_or_default();
            let unpacking = Decompression::new(body, self.bytes_max)?;
            self.stage = Stage::Decompress(Box::new(unpacking));
        }
        let Stage::Decompress(unpacking) = &mut self.stage else {
            return Ok(Step::Wait);
        };
        let body = self.bytes.get(body..).unwrap_or_default();
        if !unpacking.step(body, BYTES_PER_CALL)? {
            return Ok(Step::Again(BYTES_PER_CALL));
        }
        self.bytes = std::mem::take(&mut unpacking.out);
        (self.start, self.seen) = (0, 0);
        self.extend_scan_window();
        // Nested compression is rejected like any other disallowed type.
        begin_message(self.bytes.first().copied().unwrap_or_default())
    }

    fn read_message(&mut self, kind: u8) -> Result<Step, StreamError> {
        match &mut self.stage {
            Stage::Head(scanner) => match scan(&self.bytes, self.start + 1..self.seen, scanner)? {
                Some(end) => self.read_head(kind, end),
                None => Ok(Step::Wait),
            },
            Stage::Nodes(push_pull, missing, scanner) => {
                while *missing > 0 {
                    let rest = push_pull.user_at..self.seen;
                    let Some(end) = scan(&self.bytes, rest, scanner)? else {
                        return Ok(Step::Wait);
                    };
                    push_pull.user_at = end;
                    *missing -= 1;
                    *scanner = Scanner::new(NODE_BYTES_MAX);
                }
                let bytes_max = self.bytes_max.min(STATE_BYTES_MAX);
                let end = push_pull.user_at + length(push_pull.user_state_len, bytes_max)?;
                Ok(Step::Next(Stage::UserState(std::mem::take(push_pull), end)))
            }
            Stage::UserState(push_pull, end) if self.bytes.len() >= *end => {
                self.bytes.truncate(*end);
                push_pull.bytes = std::mem::take(&mut self.bytes);
                let push_pull = std::mem::take(push_pull);
                Ok(Step::Done(StreamMessage::PushPull(push_pull)))
            }
            Stage::User(start, end) => Ok(match self.bytes.get(*start..*end) {
                Some(message) if kind == MessageType::Request as u8 => {
                    Step::Done(StreamMessage::Request(message.to_vec()))
                }
                Some(message) => Step::Done(StreamMessage::User(message.to_vec())),
                None => Step::Wait,
            }),
            _ => Ok(Step::Wait),
        }
    }

    /// Decodes the first object of a message, which ends at `end`.
    fn read_head(&self, kind: u8, end: usize) -> Result<Step, StreamError> {
        let message = self.bytes.get(self.start..end).unwrap_or_default();
        let head = message.get(1..).unwrap_or_default();
        Ok(match MessageType::from_byte(kind) {
            Some(kind @ MessageType::PushPull) => {
                let header: PushPullHeader<'_> = fields(kind, head)?;
                if header.nodes > NODES_MAX {
                    return Err(StreamError::TooManyNodes(header.nodes));
                }
                let push_pull = PushPull {
                    bytes: Vec::new(),
                    join: header.join,
                    records: header.extensions.to_records(),
                    nodes: (end, header.nodes),
                    nodes_left: header.nodes,
                    nodes_at: end,
                    user_at: end,
                    user_state_len: header.user_state_len,
                };
                Step::Next(Stage::Nodes(
                    push_pull,
                    header.nodes,
                    Scanner::new(NODE_BYTES_MAX),
                ))
            }
            Some(kind @ MessageType::User) => {
                let header: UserHeader = fields(kind, head)?;
                // The same limit as in a packet. Serf itself never sends user messages over streams.
                let length = length(header.len, PACKET_BYTES_MAX)?;
                Step::Next(Stage::User(end, end + length))
            }
            Some(kind @ MessageType::Request) => {
                let header: UserHeader = fields(kind, head)?;
                Step::Next(Stage::User(
                    end,
                    end + length(header.len, REQUEST_BYTES_MAX)?,
                ))
            }
            Some(kind @ MessageType::Error) => {
                let message: ErrorMessage<'_> = fields(kind, head)?;
                Step::Done(StreamMessage::Error(message.error.into_owned()))
            }
            _ => match Message::decode(message)? {
                Message::Ping(ping) => Step::Done(StreamMessage::Ping {
                    seq: ping.seq,
                    node: ping.node.into_owned(),
                }),
                Message::Ack(ack) => Step::Done(StreamMessage::Ack {
                    seq: ack.seq,
                    payload: ack.payload.to_vec(),
                }),
                _ => return Err(WireError::Type(kind).into()),
            },
        })
    }
}

/// End of the object at the beginning of this range, if it is complete.
fn scan(
    bytes: &[u8],
    range: Range<usize>,
    scanner: &mut Scanner,
) -> Result<Option<usize>, TooLong> {
    let start = range.start;
    let length = scanner.scan(bytes.get(range).unwrap_or_default())?;
    Ok(length.map(|length| start + length))
}

fn begin_message(kind: u8) -> Result<Step, StreamError> {
    match MessageType::from_byte(kind) {
        Some(
            MessageType::PushPull
            | MessageType::User
            | MessageType::Request
            | MessageType::Ping
            | MessageType::Ack
            | MessageType::Error,
        ) => Ok(Step::Next(Stage::Head(Scanner::new(NODE_BYTES_MAX)))),
        _ => Err(WireError::Type(kind).into()),
    }
}

/// Checks a declared length against a limit.
fn length(announced: u64, bytes_max: usize) -> Result<usize, StreamError> {
    let length = usize::try_from(announced).ok();
    let length = length.filter(|&length| length <= bytes_max);
    length.ok_or(StreamError::TooLarge(bytes_max))
}

/// The associated data of an encrypted message.
fn covered(header: [u8; ENCRYPTED_HEADER_BYTES], envelope: &Envelope) -> Vec<u8> {
    [&header[..], envelope.config.label.as_str().as_bytes()].concat()
}

/// The full state of a peer. Holds the raw bytes and decodes nodes lazily.
#[derive(Debug, Default)]
pub struct PushPull {
    /// The already decoded header, followed by the nodes and the delegate's state.
    bytes: Vec<u8>,
    join: bool,
    /// The extension records of the header.
    records: Option<Vec<u8>>,
    /// The offset of the first node, and the node count.
    nodes: (usize, u64),
    nodes_left: u64,
    nodes_at: usize,
    user_at: usize,
    user_state_len: u64,
}

impl PushPull {
    /// Whether the push/pull is part of a join rather than periodic anti-entropy.
    pub const fn is_join(&self) -> bool {
        self.join
    }

    /// The extension records of the header.
    pub fn extensions(&self) -> Extensions<'_> {
        let records = self.records.as_deref();
        records.map(Extensions::new).unwrap_or_default()
    }

    /// Number of nodes that [`Self::next_node`] has not returned yet.
    pub const fn nodes_left(&self) -> u64 {
        self.nodes_left
    }

    /// Size in bytes.
    pub fn held(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the next node. A malformed node does not affect the following nodes.
    pub fn next_node(&mut self) -> Option<Result<Claim<'_>, WireError>> {
        self.nodes_left = self.nodes_left.checked_sub(1)?;
        let node;
        (node, self.nodes_at) = node_at(&self.bytes, self.nodes_at..self.user_at)?;
        Some(node)
    }

    /// Whether [`Self::next_node`] returns the first node next.
    pub const fn is_at_start(&self) -> bool {
        self.nodes_left == self.nodes.1
    }

    /// Resets [`Self::next_node`] to the first node.
    pub const fn rewind(&mut self) {
        (self.nodes_at, self.nodes_left) = self.nodes;
    }

    /// Iterates over the remaining nodes without consuming them.
    pub fn nodes(&self) -> impl Iterator<Item = Result<Claim<'_>, WireError>> {
        self.nodes_within(usize::MAX)
    }

    /// Iterates over the nodes within the next `bytes` bytes without consuming them.
    pub fn nodes_within(&self, bytes: usize) -> impl Iterator<Item = Result<Claim<'_>, WireError>> {
        let mut at = self.nodes_at;
        let end = self.user_at.min(at.saturating_add(bytes));
        (0..self.nodes_left).map_while(move |_| {
            let node;
            (node, at) = node_at(&self.bytes, at..end)?;
            Some(node)
        })
    }

    /// Whether a node with this name is listed. Searches for the encoded name, because decoding thousands of nodes is slow.
    pub fn lists(&self, name: &str) -> bool {
        let name = lossless::to_bytes(name);
        let head = name.len() as u8 | if name.len() < 32 { 0xa0 } else { 0 };
        let nodes = self.bytes.get(self.nodes_at..self.user_at);
        let mut places = nodes.unwrap_or_default().windows(name.len() + 1);
        places.any(|place| place.split_first() == Some((&head, &*name)))
    }

    /// The delegate's state.
    pub fn user_state(&self) -> &[u8] {
        self.bytes.get(self.user_at..).unwrap_or_default()
    }

    /// Extracts the delegate's state, reusing the allocation.
    #[must_use]
    pub fn into_user_state(mut self) -> Vec<u8> {
        self.bytes.drain(..self.user_at);
        self.bytes
    }

    /// Size of the nodes in bytes.
    pub const fn node_bytes(&self) -> usize {
        self.user_at - self.nodes.0
    }
}

/// Decodes the first node in `range`, and also returns its end offset.
fn node_at(bytes: &[u8], range: Range<usize>) -> Option<(Result<Claim<'_>, WireError>, usize)> {
    let (start, end) = (range.start, range.end);
    if let Some((claim, rest)) = bytes.get(range.clone()).and_then(Claim::read_usual) {
        return Some((Ok(claim), end - rest.len()));
    }
    let end = scan(bytes, range, &mut Scanner::new(NODE_BYTES_MAX));
    let end = end.ok().flatten()?;
    Some((Claim::decode_listed(bytes.get(start..end)?), end))
}

/// Appends a push/pull without extensions, as a Serf agent sends it.
pub fn encode_push_pull<'a>(
    join: bool,
    nodes: impl Iterator<Item = Claim<'a>>,
    user_state: &[u8],
    out: &mut Vec<u8>,
) {
    encode_extended_push_pull(join, Extensions::default(), nodes, user_state, out);
}

/// Appends a push/pull, type byte included, for [`Envelope::seal_stream`]. The last nodes are left out if they are
/// [too many](NODE_STATES_BYTES_MAX).
pub fn encode_extended_push_pull<'a>(
    join: bool,
    extensions: Extensions<'_>,
    nodes: impl Iterator<Item = Claim<'a>>,
    user_state: &[u8],
    out: &mut Vec<u8>,
) {
    // Preallocate to avoid repeated copying. Most nodes take less than 128 bytes.
    let (_, most) = nodes.size_hint();
    let room = most.unwrap_or_default().saturating_mul(128);
    let mut encoded = Vec::with_capacity(room.min(NODE_STATES_BYTES_MAX));
    let mut count = 0;
    for node in nodes {
        if encoded.len() > NODE_STATES_BYTES_MAX {
            break;
        }
        node.encode_listed(&mut encoded);
        count += 1;
    }
    let header = PushPullHeader {
        nodes: count,
        user_state_len: user_state.len() as u64,
        join,
        extensions,
    };
    header.encode(out);
    out.reserve(encoded.len() + user_state.len());
    out.extend_from_slice(&encoded);
    out.extend_from_slice(user_state);
}

/// Appends a user message for streams, type byte included.
pub fn encode_user(message: &[u8], out: &mut Vec<u8>) {
    let len = message.len() as u64;
    UserHeader { len }.encode(out);
    out.extend_from_slice(message);
}

/// Encodes a request of the delegate or its reply, type byte included.
pub fn encode_request(message: &[u8]) -> Vec<u8> {
    let (len, mut out) = (message.len() as u64, Vec::new());
    UserHeader { len }.encode_as(MessageType::Request, &mut out);
    out.extend_from_slice(message);
    out
}

impl Envelope {
    /// Encodes `message`, which includes its type byte, for the other end of a stream: adds compression (up to
    /// [`COMPRESSED_PER_CALL`]), encryption and the label header.
    ///
    /// The generator must be unpredictable.
    pub fn seal_stream<'m, R: CryptoRng + ?Sized>(
        &self,
        speaker: StreamEnd,
        message: impl Into<Cow<'m, [u8]>>,
        rng: &mut R,
    ) -> Vec<u8> {
        let message = self.compressed(message);
        let mut out = self.stream_label(speaker);
        let Some(ciphers) = self.outgoing_ciphers() else {
            out.extend_from_slice(&message);
            return out;
        };
        let extra = self.write_encryption_header(message.len(), &mut out);
        ciphers.encrypt(self.config.encryption, &extra, &message, rng, &mut out);
        out
    }

    /// Returns a task whose output is that of [`Self::seal_stream`], if `message` is too large to encrypt on the event loop.
    pub(in crate::gossip) fn seal_stream_task<R: CryptoRng + ?Sized>(
        &self,
        speaker: StreamEnd,
        message: &[u8],
        rng: &mut R,
    ) -> Option<Task> {
        let ciphers = self
            .outgoing_ciphers()
            .filter(|_| message.len() > BYTES_PER_CALL)?;
        let mut out = self.stream_label(speaker);
        let extra = self.write_encryption_header(message.len(), &mut out);
        Some(ciphers.encryption_task(self.config.encryption, extra, message, rng, out))
    }

    /// The label header that `speaker` sends, which may be empty.
    fn stream_label(&self, speaker: StreamEnd) -> Vec<u8> {
        let mut out = Vec::new();
        if speaker == StreamEnd::Opener {
            self.config.label.write_header(&mut out);
        }
        out
    }

    /// Appends the header of an encrypted message with `text_bytes` of plaintext, and returns the associated data.
    fn write_encryption_header(&self, text_bytes: usize, out: &mut Vec<u8>) -> Vec<u8> {
        // Peers reject messages long before the length overflows a `u32`.
        let length = self.config.encryption.encrypted_len(text_bytes) as u32;
        let mut header = [MessageType::Encrypt as u8, 0, 0, 0, 0];
        header[1..].copy_from_slice(&length.to_be_bytes());
        out.extend_from_slice(&header);
        covered(header, self)
    }

    /// Compresses a message for a stream if compression is enabled, has not been applied yet, and reduces the size.
    pub(in crate::gossip) fn compressed<'m>(
        &self,
        message: impl Into<Cow<'m, [u8]>>,
    ) -> Cow<'m, [u8]> {
        let message = message.into();
        let is_plain = message.first() != Some(&(MessageType::Compress as u8));
        let compress_it = self.config.compress && is_plain && message.len() <= COMPRESSED_PER_CALL;
        let compressed = compress_it.then(|| compress(&message, false)).flatten();
        compressed.map_or(message, Cow::Owned)
    }
}

#[cfg(test)]
mod tests;
