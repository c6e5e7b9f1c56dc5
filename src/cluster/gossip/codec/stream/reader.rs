//! Incrementally decodes the message that a peer sends on a stream.
//!
//! [`StreamReader`] accepts input in arbitrary chunks and returns the message only once it is
//! complete, so an interrupted push/pull has no effect. Memory use is bounded and proportional to
//! the bytes received. Decompression and scanning are incremental, and the decryption of a large
//! message is offloaded as a [`ComputeTask`], so each call is short regardless of the message size.

use zeroize::zeroize_bytes;

use super::batch::{BODY_BYTES_MAX, Batch};
use super::remote_state::RemoteState;
use super::{
    DECODE_BYTES_PER_CALL, ENCRYPTED_HEADER_BYTES, INBOUND_STATE_BYTES_MAX, NODE_BYTES_MAX,
    PUSH_PULL_NODES_MAX, STREAM_BYTES_MAX, SYNC_BYTES_MAX, StreamError, StreamMessage, StreamRole,
    associated_data, scan_object,
};
use crate::cluster::gossip::codec::encryption::TrialDecryption;
use crate::cluster::gossip::codec::envelope::{EnvelopeCodec, IncrementalDecompressor};
use crate::cluster::gossip::codec::message::{
    ErrorMessage, GossipMessage, MessageDecodeError, MessageType, PushPullHeader,
    UserMessageHeader, decode_fields,
};
use crate::cluster::gossip::codec::packet::PACKET_BYTES_MAX;
use crate::model::{ComputeOutput, ComputeTask};
use crate::util::msgpack::frame::FrameScanner;

/// Approximate size of the tables of an LZW decoder, in bytes.
const LZW_DECODER_BYTES: usize = 64 * 1024;
/// The fixed cost of trying one encryption key, expressed in bytes. It counts against
/// `DECODE_BYTES_PER_CALL`, so that even a tiny message cannot make one call try an unlimited
/// number of keys.
const KEY_ATTEMPT_COST_BYTES: usize = 512;
/// Maximum size of the MessagePack object that follows a message's type byte, in bytes.
const HEADER_BYTES_MAX: usize = 64 * 1024;

/// Incrementally decodes the one message that the peer sends on a stream.
///
/// The reader unwraps the *layers* around the message (label, encryption, compression) from the
/// outside in. Feed it with [`Self::handle_received`] until that returns the message or an error.
pub struct StreamReader {
    stage: DecodeStage,
    /// The received bytes, or the contents of the layer that was last unwrapped.
    pub(super) bytes: Vec<u8>,
    /// Offset in `bytes` of the type byte of the current layer or message.
    layer_start: usize,
    /// End of the part of `bytes` that decoding may examine. The window grows by one chunk per
    /// call, which bounds the work of a call.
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
    /// Scans the nodes of a push/pull to find where they end, without decoding them.
    Nodes {
        remote_state: RemoteState,
        unscanned_count: u64,
        scanner: FrameScanner,
    },
    /// Reads the delegate's state, which extends to offset `end`.
    UserState {
        remote_state: RemoteState,
        end: usize,
    },
    /// Reads the user message or sync message between the offsets `start` and `end`.
    Payload { start: usize, end: usize },
    /// The message was returned.
    Done,
}

/// What the reader does after it has run the current stage once.
enum StepOutcome {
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

    /// Creates a reader that rejects messages longer than `bytes_max`, or than [`STREAM_BYTES_MAX`]
    /// if that is less.
    pub fn with_limit(sender: StreamRole, bytes_max: usize) -> Self {
        Self {
            stage: match sender {
                StreamRole::Initiator => DecodeStage::Label,
                StreamRole::Acceptor => DecodeStage::DetectEncryption,
            },
            bytes: Vec::new(),
            layer_start: 0,
            scan_end: 0,
            is_layer_complete: false,
            has_pending_work: false,
            task_state: DecryptionTaskState::Idle,
            bytes_max: bytes_max.min(STREAM_BYTES_MAX),
        }
    }

    /// Whether there are bytes left to process. If so, call [`Self::handle_received`] again without
    /// new bytes.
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

    /// Returns the decryption task that the reader waits for, if any. The received bytes move into
    /// the task. Pass the output to [`Self::handle_task_output`].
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

    /// Restores the received bytes from a completed task. Call `handle_received` afterwards to
    /// resume decoding.
    pub fn handle_task_output(&mut self, output: ComputeOutput) {
        if self.awaits_task() {
            let is_authentic = output.succeeded;
            self.task_state = DecryptionTaskState::Completed { is_authentic };
            self.bytes = output.bytes;
            self.has_pending_work = true;
        }
    }

    /// Memory in use, in bytes. This includes the buffer while a decryption task holds it.
    pub fn buffered_bytes(&self) -> usize {
        match (&self.stage, self.task_state) {
            (_, DecryptionTaskState::Running { buffer_len }) => buffer_len,
            (DecodeStage::Decompress(decompressor), _) => {
                self.bytes.len() + decompressor.out.len() + LZW_DECODER_BYTES
            }
            _ => self.bytes.len(),
        }
    }

    /// Adds received bytes, and returns the message once it is complete. Further bytes are dropped.
    /// A large message takes several calls: see [`Self::has_pending_work`] and
    /// [`Self::awaits_task`].
    ///
    /// # Errors
    /// Returns a [`StreamError`] if the input is invalid or exceeds a limit. The reader cannot be
    /// used after that.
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

        let mut budget_bytes = DECODE_BYTES_PER_CALL;
        let has_pending_work = loop {
            match self.step(envelope)? {
                StepOutcome::Next(stage) => self.stage = stage,
                StepOutcome::Repeat(cost_bytes) if cost_bytes < budget_bytes => {
                    budget_bytes -= cost_bytes
                }
                StepOutcome::Repeat(_) => break true,
                StepOutcome::NeedMore if self.scan_end < self.bytes.len() => break true,
                StepOutcome::NeedMore if self.is_layer_complete => {
                    return Err(StreamError::Truncated);
                }
                StepOutcome::NeedMore if self.scan_end > self.bytes_max => {
                    return Err(StreamError::TooLarge(self.bytes_max));
                }
                StepOutcome::NeedMore => break false,
                StepOutcome::Offload => {
                    self.task_state = DecryptionTaskState::Pending;
                    break false;
                }
                StepOutcome::Done(message) => {
                    // Wipe the buffer, because a user message may contain an encryption key.
                    zeroize_bytes(&mut self.bytes);
                    self.stage = DecodeStage::Done;
                    self.bytes = Vec::new();
                    self.has_pending_work = false;
                    return Ok(Some(message));
                }
            }
        };
        self.has_pending_work = has_pending_work;
        Ok(None)
    }

    /// Extends the scan window by one chunk of [`DECODE_BYTES_PER_CALL`].
    fn extend_scan_window(&mut self) {
        let scan_end = self.scan_end.max(self.layer_start) + DECODE_BYTES_PER_CALL;
        self.scan_end = scan_end.min(self.bytes.len());
    }

    /// Runs the current stage on the bytes within the scan window.
    fn step(&mut self, envelope: &EnvelopeCodec) -> Result<StepOutcome, StreamError> {
        // Unwrapping a layer may have truncated the buffer.
        self.scan_end = self.scan_end.min(self.bytes.len());
        let window = self
            .bytes
            .get(self.layer_start..self.scan_end)
            .unwrap_or_default();
        let Some(&type_byte) = window.first() else {
            return Ok(StepOutcome::NeedMore);
        };
        match &mut self.stage {
            DecodeStage::Label => Ok(match envelope.strip_label(window)? {
                Some(after_label) => {
                    self.layer_start = self.scan_end - after_label.len();
                    StepOutcome::Next(DecodeStage::DetectEncryption)
                }
                None => StepOutcome::NeedMore,
            }),
            DecodeStage::DetectEncryption if type_byte == MessageType::Encrypt as u8 => {
                self.begin_decryption(envelope)
            }
            DecodeStage::DetectEncryption
                if envelope.ciphers().is_some() && envelope.config.verify_incoming =>
            {
                Err(StreamError::NotEncrypted)
            }
            DecodeStage::DetectEncryption => Ok(StepOutcome::Next(DecodeStage::DetectCompression)),
            DecodeStage::Decrypt(decryption) => {
                let payload_len = self.bytes.len() - self.layer_start;
                let task_state = std::mem::replace(&mut self.task_state, DecryptionTaskState::Idle);
                let (is_authentic, cost_bytes) = match task_state {
                    DecryptionTaskState::Completed { is_authentic } => (is_authentic, 0),
                    _ if payload_len > DECODE_BYTES_PER_CALL => return Ok(StepOutcome::Offload),
                    _ => {
                        let attempt = decryption.next_attempt();
                        let is_authentic = attempt(&mut self.bytes);
                        (is_authentic, payload_len + KEY_ATTEMPT_COST_BYTES)
                    }
                };
                let Some(plaintext_range) = decryption.record_attempt(is_authentic, &self.bytes)?
                else {
                    return Ok(StepOutcome::Repeat(cost_bytes));
                };

                self.bytes.truncate(plaintext_range.end);
                self.layer_start = plaintext_range.start;
                self.scan_end = 0;
                self.extend_scan_window();
                Ok(StepOutcome::Next(DecodeStage::DetectCompression))
            }
            DecodeStage::DetectCompression if type_byte == MessageType::Compress as u8 => {
                let scanner = FrameScanner::new(self.bytes_max);
                Ok(StepOutcome::Next(DecodeStage::ScanCompressed(scanner)))
            }
            DecodeStage::DetectCompression => begin_message(type_byte),
            DecodeStage::ScanCompressed(_) | DecodeStage::Decompress(_) => {
                self.decompress(type_byte)
            }
            _ => self.read_message(type_byte),
        }
    }

    /// Waits until the encrypted payload is complete, and then prepares its decryption.
    fn begin_decryption(&mut self, envelope: &EnvelopeCodec) -> Result<StepOutcome, StreamError> {
        let ciphers = envelope
            .ciphers()
            .ok_or(StreamError::UnexpectedEncryption)?;
        let received = self.bytes.get(self.layer_start..).unwrap_or_default();
        let Some((header, after_header)) = received.split_first_chunk::<ENCRYPTED_HEADER_BYTES>()
        else {
            return Ok(StepOutcome::NeedMore);
        };
        let [_, declared_len @ ..] = *header;
        let bytes_max = self.bytes_max.min(INBOUND_STATE_BYTES_MAX);
        let payload_len = check_declared_len(u32::from_be_bytes(declared_len).into(), bytes_max)?;
        let Some(payload) = after_header.get(..payload_len) else {
            return Ok(StepOutcome::NeedMore);
        };

        self.layer_start += ENCRYPTED_HEADER_BYTES;
        let decryption = TrialDecryption::new(
            ciphers,
            associated_data(*header, envelope),
            payload,
            self.layer_start,
        )?;
        self.bytes.truncate(self.layer_start + payload_len);
        self.is_layer_complete = true;
        let stage = DecodeStage::Decrypt(Box::new(decryption));
        Ok(StepOutcome::Next(stage))
    }

    /// Waits until the compressed message is complete, and then decompresses one chunk per call.
    fn decompress(&mut self, type_byte: u8) -> Result<StepOutcome, StreamError> {
        let body_start = self.layer_start + 1;
        if let DecodeStage::ScanCompressed(scanner) = &mut self.stage {
            // The body must be a MessagePack fixmap, because it has only two fields.
            if let Some(&marker) = self.bytes.get(body_start)
                && !matches!(rmp::Marker::from_u8(marker), rmp::Marker::FixMap(_))
            {
                return Err(MessageDecodeError::UnexpectedType(type_byte).into());
            }
            let Some(end) = scan_object(&self.bytes, body_start..self.scan_end, scanner)? else {
                return Ok(StepOutcome::NeedMore);
            };

            self.bytes.truncate(end);
            self.is_layer_complete = true;
            let body = self.bytes.get(body_start..).unwrap_or_default();
            let decompressor = IncrementalDecompressor::new(body, self.bytes_max)?;
            self.stage = DecodeStage::Decompress(Box::new(decompressor));
        }

        let DecodeStage::Decompress(decompressor) = &mut self.stage else {
            return Ok(StepOutcome::NeedMore);
        };
        let body = self.bytes.get(body_start..).unwrap_or_default();
        if decompressor.step(body, DECODE_BYTES_PER_CALL)?.is_pending() {
            return Ok(StepOutcome::Repeat(DECODE_BYTES_PER_CALL));
        }

        self.bytes = std::mem::take(&mut decompressor.out);
        self.layer_start = 0;
        self.scan_end = 0;
        self.extend_scan_window();
        // Nested compression is rejected like any other disallowed type.
        begin_message(self.bytes.first().copied().unwrap_or_default())
    }

    /// Runs the stages that read the innermost message, which starts with `type_byte`.
    fn read_message(&mut self, type_byte: u8) -> Result<StepOutcome, StreamError> {
        match &mut self.stage {
            DecodeStage::Header(scanner) => {
                match scan_object(&self.bytes, self.layer_start + 1..self.scan_end, scanner)? {
                    Some(end) => self.read_header(type_byte, end),
                    None => Ok(StepOutcome::NeedMore),
                }
            }
            DecodeStage::Nodes {
                remote_state,
                unscanned_count,
                scanner,
            } => {
                while *unscanned_count > 0 {
                    let unscanned = remote_state.user_state_start..self.scan_end;
                    let Some(end) = scan_object(&self.bytes, unscanned, scanner)? else {
                        return Ok(StepOutcome::NeedMore);
                    };
                    // Until the last node has been scanned, `user_state_start` is the end of the
                    // nodes so far.
                    remote_state.user_state_start = end;
                    *unscanned_count -= 1;
                    *scanner = FrameScanner::new(NODE_BYTES_MAX);
                }

                let bytes_max = self.bytes_max.min(INBOUND_STATE_BYTES_MAX);
                let user_state_len = check_declared_len(remote_state.user_state_len, bytes_max)?;
                let end = remote_state.user_state_start + user_state_len;
                Ok(StepOutcome::Next(DecodeStage::UserState {
                    remote_state: std::mem::take(remote_state),
                    end,
                }))
            }
            DecodeStage::UserState { remote_state, end } if self.bytes.len() >= *end => {
                self.bytes.truncate(*end);
                remote_state.bytes = std::mem::take(&mut self.bytes);
                let remote_state = std::mem::take(remote_state);
                Ok(StepOutcome::Done(StreamMessage::PushPull(remote_state)))
            }
            DecodeStage::Payload { start, end } => Ok(match self.bytes.get(*start..*end) {
                Some(message) if type_byte == MessageType::Sync as u8 => {
                    StepOutcome::Done(StreamMessage::Sync(message.to_vec()))
                }
                Some(batch) if type_byte == MessageType::UserBatch as u8 => {
                    StepOutcome::Done(StreamMessage::Batch(Batch::decode(batch)?))
                }
                Some(message) => StepOutcome::Done(StreamMessage::User(message.to_vec())),
                None => StepOutcome::NeedMore,
            }),
            _ => Ok(StepOutcome::NeedMore),
        }
    }

    /// Decodes the MessagePack object that follows the type byte and ends at `header_end`. For a
    /// push/pull, user message or sync message, this object is a header; otherwise it is the
    /// whole message.
    fn read_header(&self, type_byte: u8, header_end: usize) -> Result<StepOutcome, StreamError> {
        let message = self
            .bytes
            .get(self.layer_start..header_end)
            .unwrap_or_default();
        let body = message.get(1..).unwrap_or_default();
        Ok(match MessageType::from_byte(type_byte) {
            Some(kind @ MessageType::PushPull) => {
                let header: PushPullHeader<'_> = decode_fields(kind, body)?;
                if header.nodes > PUSH_PULL_NODES_MAX {
                    return Err(StreamError::TooManyNodes(header.nodes));
                }
                let remote_state = RemoteState::new(&header, header_end);
                StepOutcome::Next(DecodeStage::Nodes {
                    remote_state,
                    unscanned_count: header.nodes,
                    scanner: FrameScanner::new(NODE_BYTES_MAX),
                })
            }
            Some(kind @ (MessageType::User | MessageType::UserBatch | MessageType::Sync)) => {
                let header: UserMessageHeader = decode_fields(kind, body)?;
                let bytes_max = match kind {
                    MessageType::Sync => SYNC_BYTES_MAX,
                    MessageType::UserBatch => BODY_BYTES_MAX,
                    // The same limit as in a packet. Serf itself never sends user messages over
                    // streams.
                    _ => PACKET_BYTES_MAX,
                };
                StepOutcome::Next(DecodeStage::Payload {
                    start: header_end,
                    end: header_end + check_declared_len(header.len, bytes_max)?,
                })
            }
            Some(kind @ MessageType::Error) => {
                let message: ErrorMessage<'_> = decode_fields(kind, body)?;
                StepOutcome::Done(StreamMessage::Error(message.error.into_owned()))
            }
            _ => match GossipMessage::decode(message)? {
                GossipMessage::Ping(ping) => StepOutcome::Done(StreamMessage::Ping {
                    seq: ping.seq,
                    node: ping.node.into_owned(),
                }),
                GossipMessage::Ack(ack) => StepOutcome::Done(StreamMessage::Ack {
                    seq: ack.seq,
                    payload: ack.payload.to_vec(),
                }),
                _ => return Err(MessageDecodeError::UnexpectedType(type_byte).into()),
            },
        })
    }
}

/// Checks that this message type is allowed on streams, and starts reading its header.
fn begin_message(type_byte: u8) -> Result<StepOutcome, StreamError> {
    match MessageType::from_byte(type_byte) {
        Some(
            MessageType::PushPull
            | MessageType::User
            | MessageType::UserBatch
            | MessageType::Sync
            | MessageType::Ping
            | MessageType::Ack
            | MessageType::Error,
        ) => {
            let scanner = FrameScanner::new(HEADER_BYTES_MAX);
            Ok(StepOutcome::Next(DecodeStage::Header(scanner)))
        }
        _ => Err(MessageDecodeError::UnexpectedType(type_byte).into()),
    }
}

/// Converts a length that the peer has declared to `usize`, and rejects it if it exceeds
/// `bytes_max`.
fn check_declared_len(declared_len: u64, bytes_max: usize) -> Result<usize, StreamError> {
    match usize::try_from(declared_len) {
        Ok(len) if len <= bytes_max => Ok(len),
        _ => Err(StreamError::TooLarge(bytes_max)),
    }
}
