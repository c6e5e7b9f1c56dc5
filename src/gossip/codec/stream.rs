//! Encodes and decodes the messages that nodes exchange over TCP streams.
//!
//! Each side of a stream sends at most one message: a push/pull, a user message, a request or reply, a ping, an ack
//! or an error. The surrounding layers are all optional: a label header (sent only by the initiator), encryption, and
//! compression.
//!
//! [`StreamReader`] accepts input in arbitrary chunks and returns the message only once it is complete, so an
//! interrupted push/pull has no effect. Memory use is bounded and proportional to the bytes received. Decompression
//! and scanning are incremental, and the decryption of a large message is offloaded as a [`Task`], so each call is
//! short regardless of the message size. A [`RemoteState`] keeps the raw bytes and decodes nodes lazily, over as many
//! event loop iterations as necessary.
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
    ErrorMessage, MembershipUpdate, Message, MessageType, PushPullHeader, UserMessageHeader,
    WireError, decode_fields,
};
use super::packet::PACKET_BYTES_MAX;
use crate::model::{Task, TaskOutput};
use crate::util::lossless;
use crate::util::msgpack::frame::{FrameScanner, FrameTooLong};

/// Maximum number of bytes buffered for a stream, before or after decompression.
pub const STREAM_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum number of bytes compressed in one call, which takes a fraction of a millisecond. Longer messages are
/// compressed incrementally before they are passed to `seal_stream`.
pub const COMPRESS_BYTES_PER_CALL: usize = 16 * 1024;
/// Number of bytes decompressed or scanned per call. Longer messages are encrypted and decrypted by a [`Task`].
pub const DECODE_BYTES_PER_CALL: usize = 64 * 1024;
/// Approximate size of the tables of an LZW decoder, in bytes.
const LZW_DECODER_BYTES: usize = 64 * 1024;
/// The fixed cost of trying one encryption key, expressed in bytes. It counts against `DECODE_BYTES_PER_CALL`, so
/// that even a tiny message cannot make one call try an unlimited number of keys.
const KEY_ATTEMPT_COST_BYTES: usize = 512;
/// Maximum size of an encrypted message, or of a delegate's state, that a node accepts from a peer, in bytes
/// (memberlist's `maxPushStateBytes`).
pub const INBOUND_STATE_BYTES_MAX: usize = 20 * 1024 * 1024;
/// Maximum size of the delegate's state that this node sends in a push/pull, in bytes.
pub const OUTBOUND_USER_STATE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum size of the node list in an outbound push/pull, in bytes. Together with the delegate's state, the list
/// must stay below the size that peers accept, which the assertion below checks.
pub const OUTBOUND_NODES_BYTES_MAX: usize = 11 * 1024 * 1024;
const _: () = assert!(
    OUTBOUND_USER_STATE_BYTES_MAX + OUTBOUND_NODES_BYTES_MAX + NODE_BYTES_MAX
        <= INBOUND_STATE_BYTES_MAX
);
/// Maximum number of nodes in a push/pull (memberlist's `maxPushStateNodes`).
pub const NODES_MAX: u64 = 1024 * 1024;
/// Maximum size of a node entry in a push/pull, in bytes. A larger entry fails the whole stream. An entry between the
/// [largest valid size](super::message::MESSAGE_BYTES_MAX) and this limit is merely skipped.
pub const NODE_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of the MessagePack object that follows a message's type byte, in bytes.
const HEADER_BYTES_MAX: usize = 64 * 1024;
/// Estimated size of a node entry in a push/pull, in bytes. Most entries are smaller.
const NODE_BYTES_ESTIMATE: usize = 128;
/// Maximum size of a delegate request or reply, in bytes.
pub const REQUEST_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Size of the type and length prefix of an encrypted message, in bytes.
const ENCRYPTED_HEADER_BYTES: usize = 5;

/// A node's role on a stream, which determines whether the node sends a label header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamRole {
    /// The node that opened the stream. Only this node sends the label header.
    Initiator,
    /// The node that accepted the stream.
    Acceptor,
}

/// Why a stream failed.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The stream belongs to another cluster, or its label header is invalid.
    #[error(transparent)]
    Label(#[from] LabelError),
    /// The stream is encrypted, but this node has no keys.
    #[error("Remote state is encrypted and encryption is not configured")]
    UnexpectedEncryption,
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
    Frame(#[from] FrameTooLong),
    /// The message cannot be decoded or is not allowed on streams.
    #[error(transparent)]
    Message(#[from] WireError),
}

/// A complete message received on a stream.
#[derive(Debug)]
pub enum StreamMessage {
    /// The full state of a node. On an accepted stream, this node responds with its own state.
    PushPull(RemoteState),
    /// A user message.
    User(Vec<u8>),
    /// A request from the peer's delegate (the layer above memberlist), or the reply to this node's request.
    Request(Vec<u8>),
    /// A ping, to which the receiver responds with [`StreamMessage::Ack`].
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
        /// Data from the sender's delegate. The ack repeats the ping's random sequence number, which proves that the
        /// data is fresh rather than replayed. Empty if the sender is a Serf agent.
        payload: Vec<u8>,
    },
    /// A human-readable error from the peer.
    Error(String),
}

/// Incrementally decodes the one message that the peer sends on a stream.
pub struct StreamReader {
    stage: DecodeStage,
    /// The received bytes, or the contents of the layer that was last unwrapped.
    bytes: Vec<u8>,
    /// Offset in `bytes` of the type byte of the current layer or message.
    start: usize,
    /// End of the part of `bytes` that decoding may examine. The window grows by one chunk per call, which bounds
    /// the work of a call.
    scan_end: usize,
    /// The current layer is complete, so no more bytes will be added to it.
    is_layer_complete: bool,
    /// Whether the last call ran out of budget before it had processed all input.
    has_pending_work: bool,
    task_state: TaskState,
    /// Maximum message size, before and after decompression.
    bytes_max: usize,
}

/// The state of an offloaded decryption attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskState {
    Idle,
    /// The reader cannot continue until it is given the task's output.
    Pending,
    /// The output has arrived, but is not processed yet.
    Completed {
        is_authentic: bool,
    },
}

/// The states of a [`StreamReader`], from the outermost layer inward.
enum DecodeStage {
    /// Reads the label header, if any.
    Label,
    /// Reads the type byte that may indicate encryption.
    DetectEncryption,
    /// Tries the keys on a complete encrypted message.
    Decrypt(Box<Decryption>),
    /// Reads the type byte that may indicate compression.
    DetectCompression,
    /// Reads a compressed message until it is complete.
    ScanCompressed(FrameScanner),
    /// Decompresses a complete compressed message, one chunk per call.
    Decompress(Box<Decompression>),
    /// Reads the first object of a message until it is complete.
    Header(FrameScanner),
    /// Reads the nodes of a push/pull. Holds the number of nodes remaining.
    Nodes(RemoteState, u64, FrameScanner),
    /// Reads the delegate's state, which ends at this offset.
    UserState(RemoteState, usize),
    /// Reads the user message or request between these two offsets.
    Payload(usize, usize),
    /// The message was returned.
    Done,
}

/// The result of one decoding step.
enum DecodeStep {
    /// Continue with this stage.
    Next(DecodeStage),
    /// Repeat the stage with the next chunk. Holds the cost of the last chunk, in bytes.
    Repeat(usize),
    /// More bytes are needed.
    NeedMore,
    /// The next step is too expensive for the event loop, and has to run as a task.
    Offload,
    /// The message is complete.
    Done(StreamMessage),
}

impl StreamReader {
    /// Creates a reader for the bytes that `sender` writes.
    pub fn new(sender: StreamRole) -> Self {
        Self::with_limit(sender, STREAM_BYTES_MAX)
    }

    /// Creates a reader that rejects messages longer than `bytes_max`, or than [`STREAM_BYTES_MAX`] if that is less.
    pub fn with_limit(sender: StreamRole, bytes_max: usize) -> Self {
        Self {
            stage: match sender {
                StreamRole::Initiator => DecodeStage::Label,
                StreamRole::Acceptor => DecodeStage::DetectEncryption,
            },
            bytes: Vec::new(),
            start: 0,
            scan_end: 0,
            is_layer_complete: false,
            has_pending_work: false,
            task_state: TaskState::Idle,
            bytes_max: bytes_max.min(STREAM_BYTES_MAX),
        }
    }

    /// Whether there are bytes left to process. If so, call [`Self::handle_received`] again without new bytes.
    pub const fn has_pending_work(&self) -> bool {
        self.has_pending_work
    }

    /// Whether decoding is blocked on a decryption task. See [`Self::take_task`].
    pub fn awaits_task(&self) -> bool {
        self.task_state == TaskState::Pending
    }

    /// Returns the decryption task that the reader waits for, if any. The received bytes move into the task. Pass the
    /// output to [`Self::handle_task_output`].
    pub fn take_task(&mut self) -> Option<Task> {
        match &self.stage {
            DecodeStage::Decrypt(decryption) if self.awaits_task() && !self.bytes.is_empty() => {
                Some(decryption.next_attempt_task(std::mem::take(&mut self.bytes)))
            }
            _ => None,
        }
    }

    /// Restores the received bytes from a completed task. Call `handle_received` afterwards to resume decoding.
    pub fn handle_task_output(&mut self, output: TaskOutput) {
        if self.awaits_task() {
            let is_authentic = output.succeeded;
            self.task_state = TaskState::Completed { is_authentic };
            (self.bytes, self.has_pending_work) = (output.bytes, true);
        }
    }

    /// Memory in use, in bytes.
    pub fn buffered_bytes(&self) -> usize {
        let decompressed_bytes = match &self.stage {
            DecodeStage::Decompress(decompression) => decompression.out.len() + LZW_DECODER_BYTES,
            _ => 0,
        };
        self.bytes.len() + decompressed_bytes
    }

    /// Adds received bytes, and returns the message once it is complete. Further bytes are dropped. A large message
    /// takes several calls: see [`Self::has_pending_work`] and [`Self::awaits_task`].
    ///
    /// # Errors
    /// Returns a [`StreamError`] if the input is invalid or exceeds a limit. The reader cannot be used after that.
    pub fn handle_received(
        &mut self,
        envelope: &Envelope,
        bytes: &[u8],
    ) -> Result<Option<StreamMessage>, StreamError> {
        if matches!(self.stage, DecodeStage::Done) || self.awaits_task() {
            return Ok(None);
        }
        if !self.is_layer_complete {
            self.bytes.extend_from_slice(bytes);
        }
        self.extend_scan_window();
        let mut budget = DECODE_BYTES_PER_CALL;
        self.has_pending_work = loop {
            match self.step(envelope)? {
                DecodeStep::Next(stage) => self.stage = stage,
                DecodeStep::Repeat(cost) if cost < budget => budget -= cost,
                DecodeStep::Repeat(_) => break true,
                DecodeStep::NeedMore if self.scan_end < self.bytes.len() => break true,
                DecodeStep::NeedMore if self.is_layer_complete => {
                    return Err(StreamError::Truncated);
                }
                DecodeStep::NeedMore if self.scan_end > self.bytes_max => {
                    return Err(StreamError::TooLarge(self.bytes_max));
                }
                DecodeStep::NeedMore => break false,
                DecodeStep::Offload => {
                    self.task_state = TaskState::Pending;
                    break false;
                }
                DecodeStep::Done(message) => {
                    // Wipe the buffer, because a user message may contain an encryption key.
                    zeroize_bytes(&mut self.bytes);
                    (self.stage, self.bytes, self.has_pending_work) =
                        (DecodeStage::Done, Vec::new(), false);
                    return Ok(Some(message));
                }
            }
        };
        Ok(None)
    }

    /// Extends the scan window by one chunk of [`DECODE_BYTES_PER_CALL`].
    fn extend_scan_window(&mut self) {
        let scan_end = self.scan_end.max(self.start) + DECODE_BYTES_PER_CALL;
        self.scan_end = scan_end.min(self.bytes.len());
    }

    /// Runs the current stage on the bytes within the scan window.
    fn step(&mut self, envelope: &Envelope) -> Result<DecodeStep, StreamError> {
        // Unwrapping a layer may have truncated the buffer.
        self.scan_end = self.scan_end.min(self.bytes.len());
        let window = self
            .bytes
            .get(self.start..self.scan_end)
            .unwrap_or_default();
        let Some(&kind) = window.first() else {
            return Ok(DecodeStep::NeedMore);
        };
        match &mut self.stage {
            DecodeStage::Label => Ok(match envelope.strip_label(window)? {
                Some(rest) => {
                    self.start = self.scan_end - rest.len();
                    DecodeStep::Next(DecodeStage::DetectEncryption)
                }
                None => DecodeStep::NeedMore,
            }),
            DecodeStage::DetectEncryption if kind == MessageType::Encrypt as u8 => {
                self.begin_decryption(envelope)
            }
            DecodeStage::DetectEncryption
                if envelope.ciphers().is_some() && envelope.config.verify_incoming =>
            {
                Err(StreamError::NotEncrypted)
            }
            DecodeStage::DetectEncryption => Ok(DecodeStep::Next(DecodeStage::DetectCompression)),
            DecodeStage::Decrypt(decryption) => {
                let payload_bytes = self.bytes.len() - self.start;
                let (is_authentic, cost) =
                    match std::mem::replace(&mut self.task_state, TaskState::Idle) {
                        TaskState::Completed { is_authentic } => (is_authentic, 0),
                        _ if payload_bytes > DECODE_BYTES_PER_CALL => {
                            return Ok(DecodeStep::Offload);
                        }
                        _ => (
                            decryption.next_attempt()(&mut self.bytes),
                            payload_bytes + KEY_ATTEMPT_COST_BYTES,
                        ),
                    };
                let Some(plaintext_range) = decryption.record_attempt(is_authentic, &self.bytes)?
                else {
                    return Ok(DecodeStep::Repeat(cost));
                };
                self.bytes.truncate(plaintext_range.end);
                (self.start, self.scan_end) = (plaintext_range.start, 0);
                self.extend_scan_window();
                Ok(DecodeStep::Next(DecodeStage::DetectCompression))
            }
            DecodeStage::DetectCompression if kind == MessageType::Compress as u8 => {
                Ok(DecodeStep::Next(DecodeStage::ScanCompressed(
                    FrameScanner::new(self.bytes_max),
                )))
            }
            DecodeStage::DetectCompression => begin_message(kind),
            DecodeStage::ScanCompressed(_) | DecodeStage::Decompress(_) => self.decompress(kind),
            _ => self.read_message(kind),
        }
    }

    /// Waits until the encrypted payload is complete, and then prepares its decryption.
    fn begin_decryption(&mut self, envelope: &Envelope) -> Result<DecodeStep, StreamError> {
        let ciphers = envelope
            .ciphers()
            .ok_or(StreamError::UnexpectedEncryption)?;
        let received = self.bytes.get(self.start..).unwrap_or_default();
        let Some((header, rest)) = received.split_first_chunk::<ENCRYPTED_HEADER_BYTES>() else {
            return Ok(DecodeStep::NeedMore);
        };
        let [_, declared_len @ ..] = *header;
        let bytes_max = self.bytes_max.min(INBOUND_STATE_BYTES_MAX);
        let payload_len = check_declared_len(u32::from_be_bytes(declared_len).into(), bytes_max)?;
        let Some(payload) = rest.get(..payload_len) else {
            return Ok(DecodeStep::NeedMore);
        };
        self.start += ENCRYPTED_HEADER_BYTES;
        let decryption = Decryption::new(
            ciphers,
            associated_data(*header, envelope),
            payload,
            self.start,
        )?;
        self.bytes.truncate(self.start + payload_len);
        self.is_layer_complete = true;
        Ok(DecodeStep::Next(DecodeStage::Decrypt(Box::new(decryption))))
    }

    /// Waits until the compressed message is complete, and then decompresses one chunk per call.
    fn decompress(&mut self, kind: u8) -> Result<DecodeStep, StreamError> {
        let body_start = self.start + 1;
        if let DecodeStage::ScanCompressed(scanner) = &mut self.stage {
            let marker = self.bytes.get(body_start);
            // The body must be a MessagePack fixmap (markers 0x80 to 0x8f), because it has only two fields.
            if marker.is_some_and(|marker| !(0x80..=0x8f).contains(marker)) {
                return Err(WireError::UnexpectedType(kind).into());
            }
            let Some(end) = scan_object(&self.bytes, body_start..self.scan_end, scanner)? else {
                return Ok(DecodeStep::NeedMore);
            };
            self.bytes.truncate(end);
            self.is_layer_complete = true;
            let body = self.bytes.get(body_start..).unwrap_or_default();
            let decompression = Decompression::new(body, self.bytes_max)?;
            self.stage = DecodeStage::Decompress(Box::new(decompression));
        }
        let DecodeStage::Decompress(decompression) = &mut self.stage else {
            return Ok(DecodeStep::NeedMore);
        };
        let body = self.bytes.get(body_start..).unwrap_or_default();
        if !decompression.step(body, DECODE_BYTES_PER_CALL)? {
            return Ok(DecodeStep::Repeat(DECODE_BYTES_PER_CALL));
        }
        self.bytes = std::mem::take(&mut decompression.out);
        (self.start, self.scan_end) = (0, 0);
        self.extend_scan_window();
        // Nested compression is rejected like any other disallowed type.
        begin_message(self.bytes.first().copied().unwrap_or_default())
    }

    /// Runs the stages that read the innermost message, whose type byte is `kind`.
    fn read_message(&mut self, kind: u8) -> Result<DecodeStep, StreamError> {
        match &mut self.stage {
            DecodeStage::Header(scanner) => {
                match scan_object(&self.bytes, self.start + 1..self.scan_end, scanner)? {
                    Some(end) => self.read_header(kind, end),
                    None => Ok(DecodeStep::NeedMore),
                }
            }
            DecodeStage::Nodes(state, remaining, scanner) => {
                while *remaining > 0 {
                    let unscanned = state.user_state_start..self.scan_end;
                    let Some(end) = scan_object(&self.bytes, unscanned, scanner)? else {
                        return Ok(DecodeStep::NeedMore);
                    };
                    // Until the last node has been scanned, `user_state_start` is the end of the nodes so far.
                    state.user_state_start = end;
                    *remaining -= 1;
                    *scanner = FrameScanner::new(NODE_BYTES_MAX);
                }
                let bytes_max = self.bytes_max.min(INBOUND_STATE_BYTES_MAX);
                let end =
                    state.user_state_start + check_declared_len(state.user_state_len, bytes_max)?;
                Ok(DecodeStep::Next(DecodeStage::UserState(
                    std::mem::take(state),
                    end,
                )))
            }
            DecodeStage::UserState(state, end) if self.bytes.len() >= *end => {
                self.bytes.truncate(*end);
                state.bytes = std::mem::take(&mut self.bytes);
                let state = std::mem::take(state);
                Ok(DecodeStep::Done(StreamMessage::PushPull(state)))
            }
            DecodeStage::Payload(start, end) => Ok(match self.bytes.get(*start..*end) {
                Some(message) if kind == MessageType::Request as u8 => {
                    DecodeStep::Done(StreamMessage::Request(message.to_vec()))
                }
                Some(message) => DecodeStep::Done(StreamMessage::User(message.to_vec())),
                None => DecodeStep::NeedMore,
            }),
            _ => Ok(DecodeStep::NeedMore),
        }
    }

    /// Decodes the MessagePack object that follows the type byte and ends at offset `end`. For a push/pull, user
    /// message or request, this object is a header; otherwise it is the whole message.
    fn read_header(&self, kind: u8, end: usize) -> Result<DecodeStep, StreamError> {
        let message = self.bytes.get(self.start..end).unwrap_or_default();
        let body = message.get(1..).unwrap_or_default();
        Ok(match MessageType::from_byte(kind) {
            Some(kind @ MessageType::PushPull) => {
                let header: PushPullHeader<'_> = decode_fields(kind, body)?;
                if header.nodes > NODES_MAX {
                    return Err(StreamError::TooManyNodes(header.nodes));
                }
                let state = RemoteState {
                    bytes: Vec::new(),
                    is_join: header.join,
                    records: header.extensions.to_records(),
                    nodes_start: end,
                    node_count: header.nodes,
                    nodes_left: header.nodes,
                    node_cursor: end,
                    user_state_start: end,
                    user_state_len: header.user_state_len,
                };
                DecodeStep::Next(DecodeStage::Nodes(
                    state,
                    header.nodes,
                    FrameScanner::new(NODE_BYTES_MAX),
                ))
            }
            Some(kind @ MessageType::User) => {
                let header: UserMessageHeader = decode_fields(kind, body)?;
                // Apply the same size limit as in a packet. Serf itself never sends user messages over streams.
                let message_len = check_declared_len(header.len, PACKET_BYTES_MAX)?;
                DecodeStep::Next(DecodeStage::Payload(end, end + message_len))
            }
            Some(kind @ MessageType::Request) => {
                let header: UserMessageHeader = decode_fields(kind, body)?;
                DecodeStep::Next(DecodeStage::Payload(
                    end,
                    end + check_declared_len(header.len, REQUEST_BYTES_MAX)?,
                ))
            }
            Some(kind @ MessageType::Error) => {
                let message: ErrorMessage<'_> = decode_fields(kind, body)?;
                DecodeStep::Done(StreamMessage::Error(message.error.into_owned()))
            }
            _ => match Message::decode(message)? {
                Message::Ping(ping) => DecodeStep::Done(StreamMessage::Ping {
                    seq: ping.seq,
                    node: ping.node.into_owned(),
                }),
                Message::Ack(ack) => DecodeStep::Done(StreamMessage::Ack {
                    seq: ack.seq,
                    payload: ack.payload.to_vec(),
                }),
                _ => return Err(WireError::UnexpectedType(kind).into()),
            },
        })
    }
}

/// Returns the end offset of the MessagePack object at the start of `range`, or `None` if the object is incomplete.
fn scan_object(
    bytes: &[u8],
    range: Range<usize>,
    scanner: &mut FrameScanner,
) -> Result<Option<usize>, FrameTooLong> {
    let start = range.start;
    let object_len = scanner.scan(bytes.get(range).unwrap_or_default())?;
    Ok(object_len.map(|object_len| start + object_len))
}

/// Checks that this message type is allowed on streams, and starts reading its header.
fn begin_message(kind: u8) -> Result<DecodeStep, StreamError> {
    match MessageType::from_byte(kind) {
        Some(
            MessageType::PushPull
            | MessageType::User
            | MessageType::Request
            | MessageType::Ping
            | MessageType::Ack
            | MessageType::Error,
        ) => Ok(DecodeStep::Next(DecodeStage::Header(FrameScanner::new(
            HEADER_BYTES_MAX,
        )))),
        _ => Err(WireError::UnexpectedType(kind).into()),
    }
}

/// Checks a declared length against a limit.
fn check_declared_len(declared_len: u64, bytes_max: usize) -> Result<usize, StreamError> {
    let len = usize::try_from(declared_len).ok();
    let len = len.filter(|&len| len <= bytes_max);
    len.ok_or(StreamError::TooLarge(bytes_max))
}

/// Builds the associated data that the authentication tag covers: the encryption header and the label.
fn associated_data(header: [u8; ENCRYPTED_HEADER_BYTES], envelope: &Envelope) -> Vec<u8> {
    [&header[..], envelope.config.label.as_str().as_bytes()].concat()
}

/// The full state that a peer sent in a push/pull. Holds the raw bytes and decodes nodes lazily.
#[derive(Debug, Default)]
pub struct RemoteState {
    /// The already decoded header, followed by the nodes and the delegate's state.
    bytes: Vec<u8>,
    is_join: bool,
    /// The extension records of the header.
    records: Option<Vec<u8>>,
    /// Offset of the first node.
    nodes_start: usize,
    node_count: u64,
    /// Number of nodes that `next_node` has not returned yet.
    nodes_left: u64,
    /// Offset of the node that `next_node` returns next.
    node_cursor: usize,
    /// Offset of the delegate's state, which is also the end of the nodes.
    user_state_start: usize,
    user_state_len: u64,
}

impl RemoteState {
    /// Whether the push/pull is part of a join rather than periodic anti-entropy.
    pub const fn is_join(&self) -> bool {
        self.is_join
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

    /// Memory in use, in bytes.
    pub fn buffered_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the next node. A malformed node does not affect the following nodes.
    pub fn next_node(&mut self) -> Option<Result<MembershipUpdate<'_>, WireError>> {
        self.nodes_left = self.nodes_left.checked_sub(1)?;
        let node;
        (node, self.node_cursor) =
            decode_node_at(&self.bytes, self.node_cursor..self.user_state_start)?;
        Some(node)
    }

    /// Whether [`Self::next_node`] returns the first node next.
    pub const fn is_at_start(&self) -> bool {
        self.nodes_left == self.node_count
    }

    /// Resets [`Self::next_node`] to the first node.
    pub const fn rewind(&mut self) {
        (self.node_cursor, self.nodes_left) = (self.nodes_start, self.node_count);
    }

    /// Iterates over the remaining nodes without consuming them.
    pub fn nodes(&self) -> impl Iterator<Item = Result<MembershipUpdate<'_>, WireError>> {
        self.nodes_within(usize::MAX)
    }

    /// Iterates over the nodes within the next `max_len` bytes without consuming them.
    pub fn nodes_within(
        &self,
        max_len: usize,
    ) -> impl Iterator<Item = Result<MembershipUpdate<'_>, WireError>> {
        let mut offset = self.node_cursor;
        let end = self.user_state_start.min(offset.saturating_add(max_len));
        (0..self.nodes_left).map_while(move |_| {
            let node;
            (node, offset) = decode_node_at(&self.bytes, offset..end)?;
            Some(node)
        })
    }

    /// Whether a node with this name is listed. Searches for the encoded name, preceded by the last byte of its
    /// MessagePack length prefix, because decoding thousands of nodes is slow.
    pub fn contains_node(&self, name: &str) -> bool {
        let name = lossless::to_bytes(name);
        // A string shorter than 32 bytes has the one-byte prefix `0xa0 | len`. Longer prefixes end with the low byte
        // of the length.
        let length_byte = name.len() as u8 | if name.len() < 32 { 0xa0 } else { 0 };
        let encoded_nodes = self.bytes.get(self.node_cursor..self.user_state_start);
        let mut windows = encoded_nodes.unwrap_or_default().windows(name.len() + 1);
        windows.any(|window| window.split_first() == Some((&length_byte, &*name)))
    }

    /// The delegate's state.
    pub fn user_state(&self) -> &[u8] {
        self.bytes.get(self.user_state_start..).unwrap_or_default()
    }

    /// Extracts the delegate's state, reusing the allocation.
    #[must_use]
    pub fn into_user_state(mut self) -> Vec<u8> {
        self.bytes.drain(..self.user_state_start);
        self.bytes
    }

    /// Total size of the encoded nodes, in bytes.
    pub const fn encoded_nodes_len(&self) -> usize {
        self.user_state_start - self.nodes_start
    }
}

/// Decodes the first node in `range`, and also returns its end offset.
fn decode_node_at(
    bytes: &[u8],
    range: Range<usize>,
) -> Option<(Result<MembershipUpdate<'_>, WireError>, usize)> {
    let (start, end) = (range.start, range.end);
    if let Some((update, rest)) = bytes
        .get(range.clone())
        .and_then(MembershipUpdate::decode_canonical)
    {
        return Some((Ok(update), end - rest.len()));
    }
    let end = scan_object(bytes, range, &mut FrameScanner::new(NODE_BYTES_MAX));
    let end = end.ok().flatten()?;
    Some((
        MembershipUpdate::decode_push_pull_node(bytes.get(start..end)?),
        end,
    ))
}

/// Appends a push/pull without extensions, as a Serf agent sends it.
pub fn encode_push_pull<'a>(
    is_join: bool,
    nodes: impl Iterator<Item = MembershipUpdate<'a>>,
    user_state: &[u8],
    out: &mut Vec<u8>,
) {
    encode_extended_push_pull(is_join, Extensions::default(), nodes, user_state, out);
}

/// Appends a push/pull, type byte included, for [`Envelope::seal_stream`]. The node list is truncated once it
/// exceeds [`OUTBOUND_NODES_BYTES_MAX`].
pub fn encode_extended_push_pull<'a>(
    is_join: bool,
    extensions: Extensions<'_>,
    nodes: impl Iterator<Item = MembershipUpdate<'a>>,
    user_state: &[u8],
    out: &mut Vec<u8>,
) {
    // Preallocate to avoid repeated copying.
    let (_, upper_bound) = nodes.size_hint();
    let capacity = upper_bound
        .unwrap_or_default()
        .saturating_mul(NODE_BYTES_ESTIMATE);
    let mut encoded_nodes = Vec::with_capacity(capacity.min(OUTBOUND_NODES_BYTES_MAX));
    let mut node_count = 0;
    for node in nodes {
        if encoded_nodes.len() > OUTBOUND_NODES_BYTES_MAX {
            break;
        }
        node.encode_push_pull_node(&mut encoded_nodes);
        node_count += 1;
    }
    let header = PushPullHeader {
        nodes: node_count,
        user_state_len: user_state.len() as u64,
        join: is_join,
        extensions,
    };
    header.encode(out);
    out.reserve(encoded_nodes.len() + user_state.len());
    out.extend_from_slice(&encoded_nodes);
    out.extend_from_slice(user_state);
}

/// Appends a user message for streams, type byte included.
pub fn encode_user_message(message: &[u8], out: &mut Vec<u8>) {
    let len = message.len() as u64;
    UserMessageHeader { len }.encode(out);
    out.extend_from_slice(message);
}

/// Encodes a request of the delegate or its reply, type byte included.
pub fn encode_request(message: &[u8]) -> Vec<u8> {
    let (len, mut out) = (message.len() as u64, Vec::new());
    UserMessageHeader { len }.encode_as(MessageType::Request, &mut out);
    out.extend_from_slice(message);
    out
}

impl Envelope {
    /// Encodes `message`, which includes its type byte, for sending on a stream: adds compression (up to
    /// [`COMPRESS_BYTES_PER_CALL`]), encryption and the label header.
    ///
    /// `rng` must be cryptographically secure.
    pub fn seal_stream<'m, R: CryptoRng + ?Sized>(
        &self,
        sender: StreamRole,
        message: impl Into<Cow<'m, [u8]>>,
        rng: &mut R,
    ) -> Vec<u8> {
        let message = self.compress_if_smaller(message);
        let mut out = self.stream_label(sender);
        let Some(ciphers) = self.outgoing_ciphers() else {
            out.extend_from_slice(&message);
            return out;
        };
        let aad = self.write_encryption_header(message.len(), &mut out);
        ciphers.encrypt(self.config.encryption, &aad, &message, rng, &mut out);
        out
    }

    /// Returns a task whose output is that of [`Self::seal_stream`], if `message` is too large to encrypt on the
    /// event loop.
    pub(in crate::gossip) fn seal_stream_task<R: CryptoRng + ?Sized>(
        &self,
        sender: StreamRole,
        message: &[u8],
        rng: &mut R,
    ) -> Option<Task> {
        let ciphers = self
            .outgoing_ciphers()
            .filter(|_| message.len() > DECODE_BYTES_PER_CALL)?;
        let mut out = self.stream_label(sender);
        let aad = self.write_encryption_header(message.len(), &mut out);
        Some(ciphers.encryption_task(self.config.encryption, aad, message, rng, out))
    }

    /// The label header that `sender` sends, which may be empty.
    fn stream_label(&self, sender: StreamRole) -> Vec<u8> {
        let mut out = Vec::new();
        if sender == StreamRole::Initiator {
            self.config.label.write_header(&mut out);
        }
        out
    }

    /// Appends the header of an encrypted message with `plaintext_len` of plaintext, and returns the associated data.
    fn write_encryption_header(&self, plaintext_len: usize, out: &mut Vec<u8>) -> Vec<u8> {
        // Peers reject messages long before the length overflows a `u32`.
        let length = self.config.encryption.encrypted_len(plaintext_len) as u32;
        let mut header = [MessageType::Encrypt as u8, 0, 0, 0, 0];
        header[1..].copy_from_slice(&length.to_be_bytes());
        out.extend_from_slice(&header);
        associated_data(header, self)
    }

    /// Compresses a message for a stream if compression is enabled, has not been applied yet, and reduces the size.
    pub(in crate::gossip) fn compress_if_smaller<'m>(
        &self,
        message: impl Into<Cow<'m, [u8]>>,
    ) -> Cow<'m, [u8]> {
        let message = message.into();
        let is_uncompressed = message.first() != Some(&(MessageType::Compress as u8));
        let should_compress =
            self.config.compress && is_uncompressed && message.len() <= COMPRESS_BYTES_PER_CALL;
        let compressed = should_compress.then(|| compress(&message, false)).flatten();
        compressed.map_or(message, Cow::Owned)
    }
}

#[cfg(test)]
mod tests;
