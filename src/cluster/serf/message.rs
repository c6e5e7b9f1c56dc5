//! Wire format of Serf's messages, which the gossip layer transports as opaque user messages.
//!
//! A message is a type byte followed by a map in the legacy MessagePack format, which has a single
//! "raw" type for strings and bytes. Encoding matches Serf, including the alphabetical order of
//! fields. Decoding is liberal: fields may be in any order, unknown fields are skipped, and missing
//! or nil fields are zero. serfling adds its own *extension records* under the map key `X`, which
//! Serf agents skip as an unknown field.
//!
//! Source: hashicorp/serf, `serf/messages.go`, `serf/internal_query.go` and `serf/serf.go`
//! (`encodeTags`).

mod fields;
mod filter;
mod intent;
mod internal;
mod outcome;
mod push_pull_state;
mod query;
mod query_encoding;
mod relay;
mod request;
#[cfg(test)]
mod tests;
pub(super) mod uint_extensions;
mod user_event;

pub use filter::{DecodedFilter, FILTERS_MAX, TagFilter, encode_node_filter, encode_tag_filter};
pub use intent::{JoinMessage, LeaveMessage};
pub use internal::{ConflictResponse, NodeKeyRequest, NodeKeyResponse};
pub use outcome::OutcomeReporting;
pub use push_pull_state::{LamportTimes, PushPullItem, PushPullMessage, PushPullReader};
pub use query::{FLAG_ACK, FLAG_NO_BROADCAST, QueryMessage, QueryResponseMessage};
pub use relay::RelayMessage;
pub use request::{Refusal, Stamp};
pub use user_event::UserEventMessage;

/// A top-level message between nodes. The other message types are query payloads or part of a
/// push/pull.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SerfMessage<'a> {
    /// Announces that a node is leaving gracefully, or that an operator has forced it to leave.
    Leave(LeaveMessage<'a>),
    /// Announces that a node has joined. A node also sends this to refute a false leave message
    /// about itself.
    Join(JoinMessage<'a>),
    /// An application-defined event that is broadcast to all nodes.
    UserEvent(UserEventMessage<'a>),
    /// A query that is broadcast to all nodes, to which the matching nodes reply directly.
    Query(QueryMessage<'a>),
    /// A query for one serfling node, with a [`Stamp`].
    Request(QueryMessage<'a>),
    /// A node's reply to a query: a response, an ack or an outcome.
    QueryResponse(QueryResponseMessage<'a>),
    /// A reply or a request that the receiver forwards to another node.
    Relay(RelayMessage<'a>),
}

impl<'a> SerfMessage<'a> {
    /// Decodes a message, including its type byte.
    ///
    /// Nested data, such as filters and relayed messages, is validated too. This node forwards the
    /// messages that it accepts, and a Serf agent that received truncated nested data would read
    /// past its end.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the type is unknown, or if the message or any nested data is
    /// malformed.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        Ok(match *bytes.first().ok_or(DecodeError::Empty)? {
            LeaveMessage::TYPE => Self::Leave(LeaveMessage::decode(bytes)?),
            JoinMessage::TYPE => Self::Join(JoinMessage::decode(bytes)?),
            UserEventMessage::TYPE => Self::UserEvent(UserEventMessage::decode(bytes)?),
            QueryMessage::TYPE => {
                let query = QueryMessage::decode(bytes)?;
                query.validate()?;
                Self::Query(query)
            }
            QueryMessage::REQUEST_TYPE => {
                let request = QueryMessage::decode_request(bytes)?;
                request.validate()?;
                Self::Request(request)
            }
            QueryResponseMessage::TYPE => Self::QueryResponse(QueryResponseMessage::decode(bytes)?),
            RelayMessage::TYPE => {
                let relay = RelayMessage::decode(bytes)?;
                // Nodes ask to relay only replies and requests. A node that still accepts plaintext
                // would otherwise encrypt any message for an outsider. Rejecting nested relays also
                // bounds the recursion below.
                let inner_type = *relay.message.first().ok_or(DecodeError::Empty)?;
                if inner_type != QueryResponseMessage::TYPE
                    && inner_type != QueryMessage::REQUEST_TYPE
                {
                    return Err(DecodeError::UnexpectedType(inner_type));
                }
                Self::decode(relay.message)?;
                Self::Relay(relay)
            }
            type_byte => return Err(DecodeError::UnexpectedType(type_byte)),
        })
    }
}

/// An error from decoding a message.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The message is empty.
    #[error("the message is empty")]
    Empty,
    /// The type is not expected here.
    #[error("unexpected message type {0}")]
    UnexpectedType(u8),
    /// The body is not MessagePack, or has fields of the wrong type. It may contain an encryption
    /// key.
    #[error("malformed message: {}", crate::util::msgpack::redact_error(.0))]
    Malformed(#[from] rmp_serde::decode::Error),
    /// A node filter is not a list of names.
    #[error("malformed list of names")]
    MalformedNodeFilter,
    /// A request has no valid stamp.
    #[error("the request has no stamp")]
    MissingStamp,
    /// The header of a relayed message is invalid or incomplete.
    #[error("malformed relay header")]
    MalformedRelayHeader,
    /// The state in a push/pull is invalid or incomplete.
    #[error("malformed remote state")]
    MalformedState,
}

/// Checks the type byte and returns the body that follows it.
fn message_body(bytes: &[u8], expected_type: u8) -> Result<&[u8], DecodeError> {
    let (&message_type, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
    if message_type != expected_type {
        return Err(DecodeError::UnexpectedType(message_type));
    }
    Ok(body)
}

/// Assigns each message its type byte (`messageType` in `serf/messages.go`), and generates `encode`
/// and `decode`.
macro_rules! messages {
    ($($message:ty: $type:literal;)*) => {$(
        impl<'a> $message {
            /// The type byte.
            pub const TYPE: u8 = $type;

            /// Appends the message, type byte included.
            pub fn encode(&self, out: &mut Vec<u8>) {
                out.push(Self::TYPE);
                msgpack::write_legacy(out, self);
            }

            /// Decodes the message, including its type byte.
            ///
            /// # Errors
            ///
            /// Returns [`DecodeError`] if the type byte does not match or the body is malformed.
            pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
                Ok(msgpack::decode(message_body(bytes, Self::TYPE)?)?)
            }
        }
    )*};
}
use messages;
