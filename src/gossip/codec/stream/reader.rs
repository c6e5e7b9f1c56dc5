//! Incrementally decodes the message that a peer sends on a stream.
//!
//! [`StreamReader`] accepts input in arbitrary chunks and returns the message only once it is complete, so an
//! interrupted push/pull has no effect. Memory use is bounded and proportional to the bytes received. Decompression
//! and scanning are incremental, and the decryption of a large message is offloaded as a [`ComputeTask`], so each call is
//! short regardless of the message size.

use zeroize::zeroize_bytes;

use super::remote_state::RemoteState;
use super::{
    DECODE_BYTES_PER_CALL, DELEGATE_REQUEST_BYTES_MAX, ENCRYPTED_HEADER_BYTES,
    INBOUND_STATE_BYTES_MAX, NODE_BYTES_MAX, PUSH_PULL_NODES_MAX, STREAM_BYTES_MAX, StreamError,
    StreamMessage, StreamRole, associated_data, scan_object,
};
use crate::gossip::codec::encryption::TrialDecryption;
use crate::gossip::codec::envelope::{EnvelopeCodec, IncrementalDecompressor};
use crate::gossip::codec::message::{
    ErrorMessage, GossipMessage, MessageDecodeError, MessageType, PushPullHeader,
    UserMessageHeader, decode_fields,
};
use crate::gossip::codec::packet::PACKET_BYTES_MAX;
use crate::model::{ComputeOutput, ComputeTask};
use crate::util::msgpack::frame::FrameScanner;

/// Approximate size of the tables of an LZW decoder, in bytes.
const LZW_DECODER_BYTES: usize = 64 * 1024;
/// The fixed cost of trying one encryption key, expressed in bytes. It counts against `DECODE_BYTES_PER_CALL`, so
/// that even a tiny message cannot make one call try an unlimited number of keys.
const KEY_ATTEMPT_COST_BYTES: usize = 512;
/// Maximum size of the MessagePack object that follows a message's type byte, in bytes.
const HEADER_BYTES_MAX: usize = 64 * 1024;

/// Incrementally decodes the one message that the peer sends on a stream.
pub struct StreamReader {
    stage: DecodeStage,
    /// The received bytes, or the contents of the layer that was last unwrapped.
    pub(super) bytes: Vec<u8>,
    /// Offset in `bytes` of the type byte of the current layer or message.
    start: usize,
    /// End of the part of `bytes` that decoding may examine. The window grows by one chunk per call, which bounds
    /// the work of a call.
    scan_end: usize,
    /// The current layer is complete, so no more bytes will be added to it.
    is_layer_complete: bool,
    /// Whether the last call ran out of budget before it had processed all input.
    has_pending_work: bool,
    task_state: DecryptionTaskState,
    /// Maximum message size, before and after decompression.
    bytes_max: usize,
}

/// The state of an offloaded decryption attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DecryptionTaskState {
    Idle,
    /// The reader cannot continue until its task has been taken and run.
    Pending,
    /// The task has been taken, and holds the reader's buffer.
    Running {
        buffer_len: usize,
    },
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
    Decrypt(Box<TrialDecryption>),
    /// Reads the type byte that may indicate compression.
    DetectCompression,
    /// Reads a compressed message until it is complete.
    ScanCompressed(FrameScanner),
    /// Decompresses a complete compressed message, one chunk per call.
    Decompress(Box<IncrementalDecompressor>),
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
            task_state: DecryptionTaskState::Idle,
            bytes_max: bytes_max.min(STREAM_BYTES_MAX),
        }
    }

    /// Whether there are bytes left to process. If so, call [`Self::handle_received`] again without new bytes.
    pub const fn has_pending_work(&self) -> bool {
        self.has_pending_work
    }

    /// Whether decoding is blocked on a decryption task. See [`Self::take_task`].
    pub const fn awaits_task(&self) -> bool {
        matches!(
            self.task_state,
            DecryptionTaskState::Pending | DecryptionTaskState::Running { .. }
        )
    }

    /// Returns the decryption task that the reader waits for, if any. The received bytes move into the task. Pass the
    /// output to [`Self::handle_task_output`].
    pub fn take_task(&mut self) -> Option<ComputeTask> {
        match &self.stage {
            DecodeStage::Decrypt(decryption) if self.task_state == DecryptionTaskState::Pending => {
                let buffer_len = self.bytes.len();
                self.task_state = DecryptionTaskState::Running { buffer_len };
                Some(decryption.next_attempt_task(std::mem::take(&mut self.bytes)))
            }
            _ => None,
        }
    }

    /// Restores the received bytes from a completed task. Call `handle_received` afterwards to resume decoding.
    pub fn handle_task_output(&mut self, output: ComputeOutput) {
        if self.awaits_task() {
            let is_authentic = output.succeeded;
            self.task_state = DecryptionTaskState::Completed { is_authentic };
            (self.bytes, self.has_pending_work) = (output.bytes, true);
        }
    }

    /// Memory in use, in bytes. This includes the buffer while a decryption task holds it.
    pub fn buffered_bytes(&self) -> usize {
        match (&self.stage, self.task_state) {
            (_, DecryptionTaskState::Running { buffer_len }) => buffer_len,
            (DecodeStage::Decompress(decompression), _) => {
                self.bytes.len() + decompression.out.len() + LZW_DECODER_BYTES
            }
            _ => self.bytes.len(),
        }
    }

    /// Adds received bytes, and returns the message once it is complete. Further bytes are dropped. A large message
    /// takes several calls: see [`Self::has_pending_work`] and [`Self::awaits_task`].
    ///
    /// # Errors
    /// Returns a [`StreamError`] if the input is invalid or exceeds a limit. The reader cannot be used after that.
    pub fn handle_received(
        &mut self,
        envelope: &EnvelopeCodec,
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
                    self.task_state = DecryptionTaskState::Pending;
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
    fn step(&mut self, envelope: &EnvelopeCodec) -> Result<DecodeStep, StreamError> {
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
                    match std::mem::replace(&mut self.task_state, DecryptionTaskState::Idle) {
                        DecryptionTaskState::Completed { is_authentic } => (is_authentic, 0),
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
    fn begin_decryption(&mut self, envelope: &EnvelopeCodec) -> Result<DecodeStep, StreamError> {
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
        let decryption = TrialDecryption::new(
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
                return Err(MessageDecodeError::UnexpectedType(kind).into());
            }
            let Some(end) = scan_object(&self.bytes, body_start..self.scan_end, scanner)? else {
                return Ok(DecodeStep::NeedMore);
            };
            self.bytes.truncate(end);
            self.is_layer_complete = true;
            let body = self.bytes.get(body_start..).unwrap_or_default();
            let decompression = IncrementalDecompressor::new(body, self.bytes_max)?;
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
                    DecodeStep::Done(StreamMessage::DelegateRequest(message.to_vec()))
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
                if header.nodes > PUSH_PULL_NODES_MAX {
                    return Err(StreamError::TooManyNodes(header.nodes));
                }
                let state = RemoteState::new(&header, end);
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
                    end + check_declared_len(header.len, DELEGATE_REQUEST_BYTES_MAX)?,
                ))
            }
            Some(kind @ MessageType::Error) => {
                let message: ErrorMessage<'_> = decode_fields(kind, body)?;
                DecodeStep::Done(StreamMessage::Error(message.error.into_owned()))
            }
            _ => match GossipMessage::decode(message)? {
                GossipMessage::Ping(ping) => DecodeStep::Done(StreamMessage::Ping {
                    seq: ping.seq,
                    node: ping.node.into_owned(),
                }),
                GossipMessage::Ack(ack) => DecodeStep::Done(StreamMessage::Ack {
                    seq: ack.seq,
                    payload: ack.payload.to_vec(),
                }),
                _ => return Err(MessageDecodeError::UnexpectedType(kind).into()),
            },
        })
    }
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
        _ => Err(MessageDecodeError::UnexpectedType(kind).into()),
    }
}

/// Checks a declared length against a limit.
fn check_declared_len(declared_len: u64, bytes_max: usize) -> Result<usize, StreamError> {
    let len = usize::try_from(declared_len).ok();
    let len = len.filter(|&len| len <= bytes_max);
    len.ok_or(StreamError::TooLarge(bytes_max))
}
