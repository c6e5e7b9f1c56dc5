//! Encodes and decodes the messages that nodes exchange over TCP streams.
//!
//! Each side of a stream sends at most one message: a push/pull, a user message, a sync message, a
//! ping, an ack or an error. The layers around the message are all optional: a label header (sent
//! only by the initiator), encryption, and compression. Only a stream that starts with a [`Batch`]
//! continues, with further batches and their acks.
//!
//! This module defines the messages and their size limits. `encode` writes messages,
//! [`StreamReader`] reads them, and [`RemoteState`] gives access to a received push/pull.
//!
//! Source: hashicorp/memberlist, `net.go` (`readStream`, `rawSendMsgStream`, `readRemoteState`,
//! `readUserMsg`).

mod batch;
mod encode;
mod reader;
mod remote_state;

use std::ops::Range;

use super::encryption::DecryptError;
use super::envelope::{DecompressError, EnvelopeCodec, LabelError};
use super::message::MessageDecodeError;
use crate::util::msgpack::frame::{FrameScanner, FrameTooLong};

#[cfg(feature = "internal")]
pub use batch::encode_batch;
pub use batch::{
    Batch, FIRST_ECHO, FrameReader, MessageRun, WINDOW_BYTES_MAX, encode_runs, frame_batch,
};
#[cfg(feature = "internal")]
pub use encode::encode_push_pull;
pub use encode::{encode_extended_push_pull, encode_sync_message, encode_user_message};
pub use reader::StreamReader;
pub use remote_state::RemoteState;

/// The user state of a request that only pulls: Serf's type byte for a state, and an empty map.
/// Serf 0.6 reads the type byte without checking the length, and panics if there is no user state.
pub(crate) const EMPTY_USER_STATE: &[u8] = &[2, 0x80];

/// Maximum number of bytes buffered for a stream, before or after decompression.
pub const STREAM_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum number of bytes compressed in one call, which takes a fraction of a millisecond. Longer
/// messages are compressed incrementally before they are passed to `seal_stream`.
pub const COMPRESS_BYTES_PER_CALL: usize = 16 * 1024;
/// Number of bytes decompressed or scanned per call. Longer messages are encrypted and decrypted by
/// a task.
pub const DECODE_BYTES_PER_CALL: usize = 64 * 1024;
/// Maximum size of an encrypted message, or of a delegate's state, that a node accepts from a peer,
/// in bytes (memberlist's `maxPushStateBytes`).
pub const INBOUND_STATE_BYTES_MAX: usize = 20 * 1024 * 1024;
/// Maximum size of the delegate's state that this node sends in a push/pull, in bytes.
pub const OUTBOUND_USER_STATE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum size of the node list in an outbound push/pull, in bytes. Together with the delegate's
/// state, the list must stay below the size that peers accept, which the assertion below checks.
pub const OUTBOUND_NODES_BYTES_MAX: usize = 11 * 1024 * 1024;
const _: () = assert!(
    OUTBOUND_USER_STATE_BYTES_MAX + OUTBOUND_NODES_BYTES_MAX + NODE_BYTES_MAX
        <= INBOUND_STATE_BYTES_MAX
);
/// Maximum number of nodes in a push/pull (memberlist's `maxPushStateNodes`).
pub const PUSH_PULL_NODES_MAX: u64 = 1024 * 1024;
/// Maximum size of a node entry in a push/pull, in bytes. A larger entry fails the whole stream. An
/// entry between the [largest valid size](super::message::MESSAGE_BYTES_MAX) and this limit is
/// merely skipped.
pub const NODE_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of either message of a sync, in bytes.
pub const SYNC_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Size of the type and length prefix of an encrypted message, in bytes.
const ENCRYPTED_HEADER_BYTES: usize = 5;

/// A node's role on a stream, which determines whether the node sends a label header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamRole {
    /// The node that opened the stream. Only this node sends the label header.
    Initiator,
    /// The node that accepted the stream, and may respond on it.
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
    /// A batch has more messages than a packet may have.
    #[error("the batch has too many messages")]
    TooManyMessages,
    /// Another message has followed a batch.
    #[error("expected a batch of user messages")]
    NotABatch,
    /// The stream ended in the middle of a message.
    #[error("the message is truncated")]
    Truncated,
    /// The MessagePack data is invalid, too large or too deeply nested.
    #[error(transparent)]
    Frame(#[from] FrameTooLong),
    /// The message cannot be decoded or is not allowed on streams.
    #[error(transparent)]
    Message(#[from] MessageDecodeError),
}

/// A complete message received on a stream.
#[derive(Debug)]
pub enum StreamMessage {
    /// The full state of a node. On an accepted stream, this node responds with its own state.
    PushPull(RemoteState),
    /// An event, a query or another message for the delegate, without its type byte.
    User(Vec<u8>),
    /// Several such messages from a serfling node, which keeps the stream open for more.
    Batch(Batch),
    /// The first message of the peer's sync, or the response in a sync of this node.
    Sync(Vec<u8>),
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
        /// Data from the sender's delegate. The ack repeats the ping's random sequence number,
        /// which proves that the data is fresh rather than replayed. Empty if the sender is a Serf
        /// agent.
        payload: Vec<u8>,
    },
    /// A human-readable error from the peer.
    Error(String),
}

/// Returns the end offset of the MessagePack object at the start of `range`, or `None` if the
/// object is incomplete.
fn scan_object(
    bytes: &[u8],
    range: Range<usize>,
    scanner: &mut FrameScanner,
) -> Result<Option<usize>, FrameTooLong> {
    let start = range.start;
    let object_len = scanner.scan(bytes.get(range).unwrap_or_default())?;
    Ok(object_len.map(|object_len| start + object_len))
}

/// Builds the associated data that the authentication tag covers: the encryption header and the
/// label.
fn associated_data(header: [u8; ENCRYPTED_HEADER_BYTES], envelope: &EnvelopeCodec) -> Vec<u8> {
    [&header[..], envelope.config.label.as_str().as_bytes()].concat()
}

#[cfg(test)]
mod tests;
