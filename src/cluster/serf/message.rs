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

mod internal;
mod outcome;
mod push_pull_state;
mod query_encoding;
mod request;
#[cfg(test)]
mod tests;
pub(super) mod uint_extensions;

use std::borrow::Cow;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::cluster::gossip::Intent;
use crate::cluster::gossip::codec::extension::Extensions;
use crate::cluster::gossip::codec::message::NODE_NAME_BYTES_MAX;
use crate::model::{ClusterError, QueryId, UserEvent};
use crate::util::lossless;
use crate::util::msgpack::frame::{FrameScanner, parse_item_header, split_text};
use crate::util::msgpack::value::{Bytes, Text, nil_as_default};
use crate::util::msgpack::{self, LegacyWriter};

pub use internal::{ConflictResponse, NodeKeyRequest, NodeKeyResponse};
pub use outcome::OutcomeReporting;
pub use push_pull_state::{LamportTimes, PushPullItem, PushPullMessage, PushPullReader};
pub use request::{Refusal, Stamp};

/// Maximum number of filters in a query: enough for one node name filter, plus a filter on every
/// tag that a node can have.
pub const FILTERS_MAX: usize = 128;
/// The type byte of a filter that lists node names.
const NODE_FILTER_TYPE: u8 = 0;
/// The type byte of a filter that matches a tag's value.
const TAG_FILTER_TYPE: u8 = 1;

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
                // Reject nested relays, which also bounds the recursion below.
                if relay.message.first() == Some(&RelayMessage::TYPE) {
                    return Err(DecodeError::UnexpectedType(RelayMessage::TYPE));
                }
                Self::decode(relay.message)?;
                Self::Relay(relay)
            }
            type_byte => return Err(DecodeError::UnexpectedType(type_byte)),
        })
    }
}

/// Set on a query that requests acks, and on an ack.
pub const FLAG_ACK: u32 = 1;
/// Set on a query that must not be rebroadcast.
pub const FLAG_NO_BROADCAST: u32 = 2;

/// An error from decoding a message.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The message is empty.
    #[error("the message is empty")]
    Empty,
    /// The type is not expected here.
    #[error("unexpected message type {0}")]
    UnexpectedType(u8),
    /// The body is not MessagePack, or has fields of the wrong type.
    #[error("malformed message: {0}")]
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

messages! {
    LeaveMessage<'a>: 0;
    JoinMessage<'a>: 1;
}

/// Decodes a MessagePack string that may not be valid UTF-8, borrowing it if possible.
fn deserialize_text<'de: 'a, 'a, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Cow<'a, str>, D::Error> {
    Text::deserialize(deserializer).map(Text::into_escaped)
}

/// Decodes a node name and enforces its length limit.
fn deserialize_node_name<'de: 'a, 'a, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Cow<'a, str>, D::Error> {
    let name = deserialize_text(deserializer)?;
    let name_len = lossless::decoded_len(&name);
    if name_len > NODE_NAME_BYTES_MAX {
        let error = format_args!(
            "a node name of {name_len} bytes exceeds the limit of {NODE_NAME_BYTES_MAX}"
        );
        return Err(D::Error::custom(error));
    }
    Ok(name)
}

/// Serde adapter for a byte string that is encoded as nil when empty.
mod payload {
    pub(super) use super::nil_as_default as deserialize;
    use super::{Bytes, Serialize as _, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        Bytes(bytes).serialize(serializer)
    }
}

/// Serde adapter for an IP address of 4 or 16 bytes.
mod ip {
    use super::{Deserializer, IpAddr, Serializer, nil_as_default};
    use serde::de::Error as _;

    pub(super) fn serialize<S: Serializer>(
        addr: &IpAddr,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match addr {
            IpAddr::V4(addr) => serializer.serialize_bytes(&addr.octets()),
            IpAddr::V6(addr) => serializer.serialize_bytes(&addr.octets()),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<IpAddr, D::Error> {
        let bytes: &[u8] = nil_as_default(deserializer)?;
        if let Ok(octets) = <[u8; 4]>::try_from(bytes) {
            Ok(octets.into())
        } else if let Ok(octets) = <[u8; 16]>::try_from(bytes) {
            Ok(IpAddr::from(octets).to_canonical())
        } else {
            let len = bytes.len();
            let error = format_args!("an address of {len} bytes, expected 4 or 16");
            Err(D::Error::custom(error))
        }
    }
}

/// Announces that a node has joined. A node also sends this to refute a false leave message about
/// itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinMessage<'a> {
    /// Lamport time on the member clock, which orders the intents about a node.
    #[serde(rename = "LTime", deserialize_with = "nil_as_default")]
    pub ltime: u64,
    /// Name of the node that the intent is about.
    #[serde(rename = "Node", borrow, deserialize_with = "deserialize_node_name")]
    pub node: Cow<'a, str>,
    /// Whether the node is joining now, rather than refuting a leave. An extension record, which
    /// Serf agents never send.
    #[serde(
        rename = "X",
        with = "new_join_flag",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_new_join: bool,
}

/// Serde adapter that encodes `JoinMessage::is_new_join` as an extension record with an empty
/// value.
mod new_join_flag {
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::cluster::gossip::codec::extension::{ExtensionType, Extensions};

    pub(super) fn serialize<S: Serializer>(_: &bool, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&[ExtensionType::NewJoin.into(), 0])
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<bool, D::Error> {
        let extensions = Extensions::deserialize(deserializer)?;
        Ok(extensions.get(ExtensionType::NewJoin).is_some())
    }
}

impl JoinMessage<'_> {
    /// The membership change that this message requests.
    pub const fn intent(&self) -> Intent {
        if self.is_new_join {
            Intent::Join
        } else {
            Intent::JoinOrRefute
        }
    }
}

/// Announces that a node is leaving gracefully, or that an operator has forced it to leave.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaveMessage<'a> {
    /// Lamport time on the member clock, which orders the intents about a node.
    #[serde(rename = "LTime", deserialize_with = "nil_as_default")]
    pub ltime: u64,
    /// Name of the node that the intent is about.
    #[serde(rename = "Node", borrow, deserialize_with = "deserialize_node_name")]
    pub node: Cow<'a, str>,
    /// Whether to also remove the member from the member list, instead of keeping it as left.
    #[serde(rename = "Prune", deserialize_with = "nil_as_default")]
    pub prune: bool,
}

impl LeaveMessage<'_> {
    /// The membership change that this message requests.
    pub const fn intent(&self) -> Intent {
        if self.prune {
            Intent::Prune
        } else {
            Intent::Leave
        }
    }
}

/// An application-defined event that is broadcast to all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct UserEventMessage<'a> {
    /// Whether a newer event with the same name may replace this event.
    #[serde(rename = "CC", deserialize_with = "nil_as_default")]
    pub coalesce: bool,
    /// Lamport time of the event.
    #[serde(rename = "LTime", deserialize_with = "nil_as_default")]
    pub ltime: u64,
    /// The name that handlers and event streams filter on.
    #[serde(rename = "Name", borrow, deserialize_with = "deserialize_text")]
    pub name: Cow<'a, str>,
    /// Opaque application data.
    #[serde(rename = "Payload", borrow, deserialize_with = "payload::deserialize")]
    pub payload: &'a [u8],
    /// serfling's extension records, which include the event's ID. Absent in events from Serf
    /// agents.
    #[serde(rename = "X", borrow)]
    pub extensions: Extensions<'a>,
}

impl<'a> UserEventMessage<'a> {
    /// The type byte.
    pub const TYPE: u8 = 3;

    /// Length of name and payload in bytes.
    pub(super) fn content_len(&self) -> usize {
        lossless::decoded_len(&self.name) + self.payload.len()
    }

    /// Checks the size as Serf does, before and after encoding. Extensions do not count, so that
    /// every event that Serf accepts is also accepted here.
    pub(super) fn check_size(&self, bytes_max: usize) -> Result<(), ClusterError> {
        if self.content_len() > bytes_max {
            Err(ClusterError::EventTooLarge(bytes_max))
        } else if self.len_without_extensions() > bytes_max {
            Err(ClusterError::EncodedEventTooLarge(bytes_max))
        } else {
            Ok(())
        }
    }

    /// The number of bytes that [`encode`](Self::encode) writes for an event without extensions.
    pub(super) fn len_without_extensions(&self) -> usize {
        /// The type byte, the map header, the four field names and the value of `CC`.
        const FIXED_BYTES: usize = 25;
        FIXED_BYTES
            + LegacyWriter::uint_len(self.ltime)
            + LegacyWriter::bytes_len(&lossless::to_bytes(&self.name))
            + LegacyWriter::bytes_len(self.payload)
    }

    /// Appends the message, including its type byte. Hand-written for speed, because a node may
    /// send thousands of events per second.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(Self::TYPE);
        let mut writer = LegacyWriter(out);
        writer
            .map(4 + self.extensions.map_entry_count())
            .static_str("CC")
            .bool(self.coalesce);
        writer.static_str("LTime").uint(self.ltime);
        writer.static_str("Name").text(&self.name);
        writer.static_str("Payload").bytes_or_nil(self.payload);
        self.extensions.write(&mut writer);
    }

    /// Appends extension records to an encoded event. `encoded` must contain only the output of
    /// [`encode`](Self::encode) for an event without extensions.
    pub(super) fn append_extensions(encoded: &mut Vec<u8>, extensions: Extensions<'_>) {
        if let Some(map_header) = encoded.get_mut(1) {
            // The byte after the type is a fixmap header, whose low bits hold the number of
            // entries.
            *map_header += extensions.map_entry_count() as u8;
        }
        extensions.write(&mut LegacyWriter(encoded));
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

impl From<&UserEventMessage<'_>> for UserEvent {
    fn from(event: &UserEventMessage<'_>) -> Self {
        Self {
            ltime: event.ltime,
            name: (*event.name).to_owned(),
            payload: event.payload.to_vec(),
            coalesce: event.coalesce,
            sender: None,
            is_local: false,
        }
    }
}

/// A request that is broadcast to all nodes, to which the matching nodes reply directly.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct QueryMessage<'a> {
    /// The IP address to which replies are sent.
    #[serde(rename = "Addr", with = "ip")]
    pub addr: IpAddr,
    /// The filters that a node must pass to run the query, still encoded. See [`DecodedFilter`].
    #[serde(rename = "Filters", borrow, default, with = "filters")]
    pub filters: Vec<&'a [u8]>,
    /// A combination of [`FLAG_ACK`] and [`FLAG_NO_BROADCAST`].
    #[serde(rename = "Flags", default, deserialize_with = "nil_as_default")]
    pub flags: u32,
    /// Distinguishes queries with the same Lamport time.
    #[serde(rename = "ID", default, deserialize_with = "nil_as_default")]
    pub id: u32,
    /// Lamport time of the query.
    #[serde(rename = "LTime", default, deserialize_with = "nil_as_default")]
    pub ltime: u64,
    /// The name that handlers filter on. Internal queries start with `_serf_`.
    #[serde(
        rename = "Name",
        borrow,
        default,
        deserialize_with = "deserialize_text"
    )]
    pub name: Cow<'a, str>,
    /// Opaque data for the handlers.
    #[serde(rename = "Payload", borrow, default, with = "payload")]
    pub payload: &'a [u8],
    /// The port to which replies are sent.
    #[serde(rename = "Port", default, deserialize_with = "nil_as_default")]
    pub port: u16,
    /// Number of other nodes that relay each response.
    #[serde(rename = "RelayFactor", default, deserialize_with = "nil_as_default")]
    pub relay_factor: u8,
    /// Name of the querying node.
    #[serde(
        rename = "SourceNode",
        borrow,
        default,
        deserialize_with = "deserialize_node_name"
    )]
    pub source_node: Cow<'a, str>,
    /// How long the querying node waits for replies, in nanoseconds.
    #[serde(rename = "Timeout", default, deserialize_with = "deserialize_duration")]
    pub timeout: u64,
    /// Extension records, which are present only if the sender is a serfling node. They request
    /// outcomes; see [`outcome_reporting`](Self::outcome_reporting).
    #[serde(rename = "X", borrow, default)]
    pub extensions: Extensions<'a>,
}

/// Serde adapter for a list of byte strings that is encoded as nil when empty.
mod filters {
    use serde::de::{Error, SeqAccess, Visitor};

    use super::{Bytes, Deserializer, FILTERS_MAX, fmt};

    struct FilterListVisitor;

    impl<'de> Visitor<'de> for FilterListVisitor {
        type Value = Vec<&'de [u8]>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "at most {FILTERS_MAX} filters")
        }

        fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
            Ok(Vec::new())
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let mut filters = Vec::new();
            while let Some(Bytes(filter)) = list.next_element()? {
                if filters.len() == FILTERS_MAX {
                    return Err(A::Error::invalid_length(FILTERS_MAX + 1, &self));
                }
                filters.push(filter);
            }
            Ok(filters)
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<&'de [u8]>, D::Error> {
        deserializer.deserialize_any(FilterListVisitor)
    }
}

/// Decodes a Go duration, which is a signed number of nanoseconds. Negative values become 0.
fn deserialize_duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let nanos: i64 = nil_as_default(deserializer)?;
    Ok(u64::try_from(nanos).unwrap_or(0))
}

impl QueryMessage<'_> {
    /// The cluster-wide identifier of the query, which combines its Lamport time and ID.
    pub const fn query_id(&self) -> QueryId {
        QueryId {
            ltime: self.ltime,
            id: self.id,
        }
    }

    /// Checks the filters, and the payload of a query that must contain a key.
    fn validate(&self) -> Result<(), DecodeError> {
        for filter in &self.filters {
            DecodedFilter::decode(filter)?;
        }
        if let "_serf_install-key" | "_serf_use-key" | "_serf_remove-key" = &*self.name {
            NodeKeyRequest::decode(self.payload)?;
        }
        Ok(())
    }
}

/// A node's reply to a query: a response, an ack or an outcome.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct QueryResponseMessage<'a> {
    /// [`FLAG_ACK`] for an ack.
    #[serde(rename = "Flags", deserialize_with = "nil_as_default")]
    pub flags: u32,
    /// Name of the responding node.
    #[serde(rename = "From", borrow, deserialize_with = "deserialize_node_name")]
    pub from: Cow<'a, str>,
    /// ID of the query.
    #[serde(rename = "ID", deserialize_with = "nil_as_default")]
    pub id: u32,
    /// Lamport time of the query.
    #[serde(rename = "LTime", deserialize_with = "nil_as_default")]
    pub ltime: u64,
    /// The response payload.
    #[serde(rename = "Payload", borrow, with = "payload")]
    pub payload: &'a [u8],
    /// Present in every reply of a serfling node to a query that requests outcomes. See
    /// [`outcome`](Self::outcome).
    #[serde(rename = "X", borrow)]
    pub extensions: Extensions<'a>,
}

impl<'a> QueryResponseMessage<'a> {
    /// Creates a response or ack from the node `from`.
    pub fn new(from: &'a str, query_id: QueryId, flags: u32, payload: &'a [u8]) -> Self {
        Self {
            flags,
            from: Cow::Borrowed(from),
            id: query_id.id,
            ltime: query_id.ltime,
            payload,
            extensions: Extensions::default(),
        }
    }

    /// The ID of the query that this message replies to.
    pub const fn query_id(&self) -> QueryId {
        QueryId {
            ltime: self.ltime,
            id: self.id,
        }
    }
}

/// A query filter, decoded from [`QueryMessage::filters`]. A node must pass all filters of a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DecodedFilter<'a> {
    /// Matches nodes with these names. The names stay raw bytes, because there can be thousands.
    Nodes(Vec<&'a [u8]>),
    /// Matches nodes whose tag value matches a regex.
    Tag(TagFilter<'a>),
}

/// A filter for the value of a tag.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TagFilter<'a> {
    /// The regex pattern, which may match anywhere in the tag's value.
    #[serde(rename = "Expr", borrow, deserialize_with = "deserialize_text")]
    pub pattern: Cow<'a, str>,
    /// The tag name.
    #[serde(rename = "Tag", borrow, deserialize_with = "deserialize_text")]
    pub tag: Cow<'a, str>,
}

impl<'a> DecodedFilter<'a> {
    /// Decodes a filter.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the filter has an unknown type or is malformed.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let (&kind, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
        match kind {
            NODE_FILTER_TYPE => decode_name_list(body)
                .map(Self::Nodes)
                .ok_or(DecodeError::MalformedNodeFilter),
            TAG_FILTER_TYPE => Ok(Self::Tag(msgpack::decode(body)?)),
            _ => Err(DecodeError::UnexpectedType(kind)),
        }
    }
}

/// Decodes an array of strings without copying them. Nil counts as an empty array.
fn decode_name_list(bytes: &[u8]) -> Option<Vec<&[u8]>> {
    use rmp::Marker::{self, Array16, Array32, FixArray, Null};
    let marker = Marker::from_u8(*bytes.first()?);
    if !matches!(marker, FixArray(_) | Array16 | Array32 | Null) {
        return None;
    }
    let header = parse_item_header(bytes)?;
    let mut names = Vec::new();
    let mut unread = bytes.get(header.len..)?;
    for _ in 0..header.child_count {
        let name;
        (name, unread) = split_text(unread)?;
        names.push(name);
    }
    Some(names)
}

/// Encodes a node name filter.
pub fn encode_node_filter(node_names: &[String]) -> Vec<u8> {
    let mut out = vec![NODE_FILTER_TYPE];
    msgpack::write_legacy(&mut out, node_names);
    out
}

/// Encodes a filter for the value of a tag.
pub fn encode_tag_filter(tag: &str, pattern: &str) -> Vec<u8> {
    let mut out = vec![TAG_FILTER_TYPE];
    let pattern = pattern.into();
    let tag = tag.into();
    msgpack::write_legacy(&mut out, &TagFilter { pattern, tag });
    out
}

/// A query reply that the receiver forwards to the querying node, for redundancy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RelayMessage<'a> {
    /// The destination address.
    pub to: SocketAddr,
    /// The destination node's name.
    pub to_name: Cow<'a, str>,
    /// The message to forward, including its type byte.
    pub message: &'a [u8],
}

/// The destination of a relayed message, which precedes that message on the wire.
#[derive(Serialize, Deserialize)]
struct RelayHeader<'a> {
    #[serde(rename = "DestAddr")]
    addr: WireUdpAddr,
    #[serde(
        rename = "DestName",
        borrow,
        default,
        deserialize_with = "deserialize_text"
    )]
    name: Cow<'a, str>,
}

/// The encoding of Go's `net.UDPAddr`.
#[derive(Serialize, Deserialize)]
struct WireUdpAddr {
    #[serde(rename = "IP", with = "ip")]
    ip: IpAddr,
    #[serde(rename = "Port", default, deserialize_with = "nil_as_default")]
    port: u16,
    /// The IPv6 zone, which is always sent empty and ignored on receipt.
    #[serde(rename = "Zone", skip_deserializing)]
    zone: &'static str,
}

impl<'a> RelayMessage<'a> {
    /// The type byte.
    pub const TYPE: u8 = 9;

    /// Appends the type byte, the header with the destination, and the message to forward.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(Self::TYPE);
        let addr = WireUdpAddr {
            ip: self.to.ip(),
            port: self.to.port(),
            zone: "",
        };
        let to_name = Cow::Borrowed(&*self.to_name);
        msgpack::write_legacy(
            out,
            &RelayHeader {
                addr,
                name: to_name,
            },
        );
        out.extend_from_slice(self.message);
    }

    /// Decodes the message, including its type byte.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the type byte does not match or the body is malformed.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let body = message_body(bytes, Self::TYPE)?;
        // The header has no length prefix, so scan it to find where the inner message starts.
        let Ok(Some(header_len)) = FrameScanner::new(body.len()).scan(body) else {
            return Err(DecodeError::MalformedRelayHeader);
        };
        let (header, message) = body
            .split_at_checked(header_len)
            .ok_or(DecodeError::Empty)?;
        let RelayHeader {
            addr,
            name: to_name,
        } = msgpack::decode(header)?;
        if message.is_empty() {
            return Err(DecodeError::Empty);
        }
        let to = SocketAddr::new(addr.ip, addr.port);
        Ok(Self {
            to,
            to_name,
            message,
        })
    }
}
