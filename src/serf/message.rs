//! Serf's messages, which gossip transports as user messages: a type byte, followed by a MsgPack map in the old format.
//!
//! Encoding matches Serf: fields in alphabetical order, text and bytes both as raw. Decoding is liberal:
//! fields in any order, unknown ones skipped, missing ones and nil as zero.
//!
//! Source: hashicorp/serf, `serf/messages.go`, `serf/internal_query.go` and `serf/serf.go` (`encodeTags`).

mod internal;
mod outcome;
pub(super) mod records;
mod sync;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

use crate::gossip::codec::extension::Extensions;
use crate::gossip::codec::message::NAME_BYTES_MAX;
use crate::model::{QueryId, UserEvent};
use crate::util::lossless;
use crate::util::msgpack::frame::{Scanner, item_head, split_text};
use crate::util::msgpack::value::{Bytes, Payload, Text, or_zero};
use crate::util::msgpack::{self, RawWriter};

pub use internal::{ConflictResponse, NodeKeyRequest, NodeKeyResponse};
pub use outcome::Reporting;
pub use sync::{PushPullMessage, StateItem, StateReader, Times};

/// Maximum number of filters in a query: one for node names, plus one per tag of a node with the most tags possible.
pub const FILTERS_MAX: usize = 128;

/// A top-level message between nodes. The other message types are query payloads or part of a push/pull.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message<'a> {
    /// An intent to leave, or a force-leave.
    Leave(LeaveMessage<'a>),
    /// An intent to join, which also refutes a leave.
    Join(JoinMessage<'a>),
    /// A user event.
    UserEvent(UserEventMessage<'a>),
    /// A query.
    Query(QueryMessage<'a>),
    /// A query response or ack.
    QueryResponse(QueryResponseMessage<'a>),
    /// A message to forward to another node.
    Relay(RelayMessage<'a>),
}

impl<'a> Message<'a> {
    /// Decodes a message, including its type byte, and validates all nested data, because Serf agents would read past the end of
    /// truncated data.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        Ok(match *bytes.first().ok_or(DecodeError::Empty)? {
            LeaveMessage::TYPE => Self::Leave(LeaveMessage::decode(bytes)?),
            JoinMessage::TYPE => Self::Join(JoinMessage::decode(bytes)?),
            UserEventMessage::TYPE => Self::UserEvent(UserEventMessage::decode(bytes)?),
            QueryMessage::TYPE => {
                let query = QueryMessage::decode(bytes)?;
                query.check()?;
                Self::Query(query)
            }
            QueryResponseMessage::TYPE => Self::QueryResponse(QueryResponseMessage::decode(bytes)?),
            RelayMessage::TYPE => {
                let relay = RelayMessage::decode(bytes)?;
                if relay.message.first() == Some(&RelayMessage::TYPE) {
                    return Err(DecodeError::Type(RelayMessage::TYPE));
                }
                Self::decode(relay.message)?;
                Self::Relay(relay)
            }
            kind => return Err(DecodeError::Type(kind)),
        })
    }
}

/// Set on a query that requests acks, and on an ack.
pub const FLAG_ACK: u32 = 1;
/// Flag of a query that must not be rebroadcast.
pub const FLAG_NO_BROADCAST: u32 = 2;

/// Why a message can't be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The message is empty.
    #[error("the message is empty")]
    Empty,
    /// The type is not expected here.
    #[error("unexpected message type {0}")]
    Type(u8),
    /// The body is not MsgPack, or has fields of the wrong type.
    #[error("malformed message: {0}")]
    Malformed(#[from] rmp_serde::decode::Error),
    /// A node filter is not a list of names.
    #[error("malformed list of names")]
    Names,
    /// The header of a relayed message is invalid or incomplete.
    #[error("malformed relay header")]
    RelayHeader,
    /// The state in a push/pull is invalid or incomplete.
    #[error("malformed remote state")]
    State,
}

/// The body, if the type byte is the expected one.
fn body(bytes: &[u8], expected: u8) -> Result<&[u8], DecodeError> {
    let (&kind, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
    if kind != expected {
        return Err(DecodeError::Type(kind));
    }
    Ok(body)
}

/// Assigns each message its type byte (`messageType` in `serf/messages.go`), and generates `encode` and `decode`.
macro_rules! messages {
    ($($message:ty: $type:literal;)*) => {$(
        impl<'a> $message {
            /// The type byte.
            pub const TYPE: u8 = $type;

            /// Appends the message, type byte included.
            pub fn encode(&self, out: &mut Vec<u8>) {
                out.push(Self::TYPE);
                msgpack::write_raw(out, self);
            }

            /// Decodes the message, type byte included.
            ///
            /// # Errors [`DecodeError`].
            pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
                Ok(msgpack::decode(body(bytes, Self::TYPE)?)?)
            }
        }
    )*};
}
use messages;

messages! {
    LeaveMessage<'a>: 0;
    JoinMessage<'a>: 1;
    QueryMessage<'a>: 4;
    QueryResponseMessage<'a>: 5;
}

fn text<'de: 'a, 'a, D: Deserializer<'de>>(deserializer: D) -> Result<Cow<'a, str>, D::Error> {
    Text::deserialize(deserializer).map(|text| text.0)
}

/// Decodes a node name and enforces its length limit.
fn node_name<'de: 'a, 'a, D: Deserializer<'de>>(deserializer: D) -> Result<Cow<'a, str>, D::Error> {
    let name = text(deserializer)?;
    let length = lossless::bytes_len(&name);
    if length > NAME_BYTES_MAX {
        let error =
            format_args!("a node name of {length} bytes exceeds the limit of {NAME_BYTES_MAX}");
        return Err(D::Error::custom(error));
    }
    Ok(name)
}

const fn is_absent(extensions: &Extensions<'_>) -> bool {
    !extensions.is_present()
}

/// Serde adapter for a byte string that is encoded as nil when empty.
mod payload {
    pub(super) use super::or_zero as deserialize;
    use super::{Bytes, Serialize as _, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        Bytes(bytes).serialize(to)
    }
}

/// Serde adapter for an IP address of 4 or 16 bytes.
mod ip {
    use super::{Deserializer, IpAddr, Serializer, or_zero};
    use serde::de::Error as _;

    pub(super) fn serialize<S: Serializer>(addr: &IpAddr, to: S) -> Result<S::Ok, S::Error> {
        match addr {
            IpAddr::V4(addr) => to.serialize_bytes(&addr.octets()),
            IpAddr::V6(addr) => to.serialize_bytes(&addr.octets()),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<IpAddr, D::Error> {
        let bytes: &[u8] = or_zero(from)?;
        if let Ok(octets) = <[u8; 4]>::try_from(bytes) {
            Ok(octets.into())
        } else if let Ok(octets) = <[u8; 16]>::try_from(bytes) {
            Ok(IpAddr::from(octets).to_canonical())
        } else {
            let length = bytes.len();
            let error = format_args!("an address of {length} bytes, expected 4 or 16");
            Err(D::Error::custom(error))
        }
    }
}

/// An intent to join, which also refutes a leave.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinMessage<'a> {
    /// Time of the member Lamport clock.
    #[serde(rename = "LTime", deserialize_with = "or_zero")]
    pub ltime: u64,
    /// Name of the node.
    #[serde(rename = "Node", borrow, deserialize_with = "node_name")]
    pub node: Cow<'a, str>,
    /// Whether the node is joining now, rather than refuting a leave. An extension record, which Serf agents never send.
    #[serde(
        rename = "X",
        with = "joining",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub joins: bool,
}

/// The extension records of a [`JoinMessage`].
mod joining {
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::gossip::codec::extension::{Extensions, RecordType};

    pub(super) fn serialize<S: Serializer>(_: &bool, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(&[RecordType::Joining.into(), 0])
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
        let extensions = Extensions::deserialize(from)?;
        Ok(extensions.get(RecordType::Joining).is_some())
    }
}

impl JoinMessage<'_> {
    /// The intent.
    pub const fn intent(&self) -> Intent {
        if self.joins {
            Intent::Join
        } else {
            Intent::Stay
        }
    }
}

/// The requested membership change in a join or leave message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// Join the cluster.
    Join,
    /// Remain a member: either a join or a refutation of a leave. Serf agents do not distinguish the two.
    Stay,
    /// Leave the cluster.
    Leave,
    /// Leave and be removed from the member list. For a non-member, this marks a tombstone.
    Prune,
}

/// An intent to leave, or a force-leave.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaveMessage<'a> {
    /// Time of the member Lamport clock.
    #[serde(rename = "LTime", deserialize_with = "or_zero")]
    pub ltime: u64,
    /// Name of the node.
    #[serde(rename = "Node", borrow, deserialize_with = "node_name")]
    pub node: Cow<'a, str>,
    /// Whether to remove the member as well.
    #[serde(rename = "Prune", deserialize_with = "or_zero")]
    pub prune: bool,
}

impl LeaveMessage<'_> {
    /// The intent.
    pub const fn intent(&self) -> Intent {
        if self.prune {
            Intent::Prune
        } else {
            Intent::Leave
        }
    }
}

/// A user event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct UserEventMessage<'a> {
    /// Whether newer events with this name may replace it.
    #[serde(rename = "CC", deserialize_with = "or_zero")]
    pub coalesce: bool,
    /// Lamport time of the event.
    #[serde(rename = "LTime", deserialize_with = "or_zero")]
    pub ltime: u64,
    /// Name of the event.
    #[serde(rename = "Name", borrow, deserialize_with = "text")]
    pub name: Cow<'a, str>,
    /// Payload of the event.
    #[serde(rename = "Payload", borrow, deserialize_with = "payload::deserialize")]
    pub payload: &'a [u8],
    /// Extension records, among them the event's ID.
    #[serde(rename = "X", borrow)]
    pub extensions: Extensions<'a>,
}

impl<'a> UserEventMessage<'a> {
    /// The type byte.
    pub const TYPE: u8 = 3;

    /// Length of name and payload in bytes.
    pub(super) fn length(&self) -> usize {
        lossless::bytes_len(&self.name) + self.payload.len()
    }

    /// Appends the message, including its type byte. Hand-written for speed, because a node may send thousands of events per
    /// second.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(Self::TYPE);
        let mut writer = RawWriter(out);
        writer
            .map(4 + self.extensions.map_entries())
            .word("CC")
            .bool(self.coalesce);
        writer.word("LTime").uint(self.ltime);
        writer.word("Name").text(&self.name);
        writer.word("Payload").bytes_or_nil(self.payload);
        self.extensions.write(&mut writer);
    }

    /// Adds extension records to an event that [`encode`](Self::encode) has written without any into an empty buffer.
    pub(super) fn append_extensions(encoded: &mut Vec<u8>, extensions: Extensions<'_>) {
        if let Some(map_header) = encoded.get_mut(1) {
            *map_header += extensions.map_entries() as u8;
        }
        extensions.write(&mut RawWriter(encoded));
    }

    /// Decodes the message, type byte included.
    ///
    /// # Errors [`DecodeError`].
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        Ok(msgpack::decode(body(bytes, Self::TYPE)?)?)
    }
}

impl From<&UserEventMessage<'_>> for UserEvent {
    fn from(event: &UserEventMessage<'_>) -> Self {
        Self {
            ltime: event.ltime,
            name: (*event.name).to_owned(),
            payload: event.payload.to_vec(),
            coalesce: event.coalesce,
        }
    }
}

/// A query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryMessage<'a> {
    /// The address for responses.
    #[serde(rename = "Addr", with = "ip")]
    pub addr: IpAddr,
    /// Encoded [`Filter`]s.
    #[serde(rename = "Filters", borrow, default, with = "filters")]
    pub filters: Vec<&'a [u8]>,
    /// [`FLAG_ACK`] and [`FLAG_NO_BROADCAST`].
    #[serde(rename = "Flags", default, deserialize_with = "or_zero")]
    pub flags: u32,
    /// Distinguishes queries with the same Lamport time.
    #[serde(rename = "ID", default, deserialize_with = "or_zero")]
    pub id: u32,
    /// Lamport time of the query.
    #[serde(rename = "LTime", default, deserialize_with = "or_zero")]
    pub ltime: u64,
    /// Name of the query.
    #[serde(rename = "Name", borrow, default, deserialize_with = "text")]
    pub name: Cow<'a, str>,
    /// Payload of the query.
    #[serde(rename = "Payload", borrow, default, with = "payload")]
    pub payload: &'a [u8],
    /// The port for responses.
    #[serde(rename = "Port", default, deserialize_with = "or_zero")]
    pub port: u16,
    /// Number of other nodes that relay each response.
    #[serde(rename = "RelayFactor", default, deserialize_with = "or_zero")]
    pub relay_factor: u8,
    /// Name of the querying node.
    #[serde(rename = "SourceNode", borrow, default, deserialize_with = "node_name")]
    pub source_node: Cow<'a, str>,
    /// Timeout in nanoseconds.
    #[serde(rename = "Timeout", default, deserialize_with = "nanoseconds")]
    pub timeout: u64,
    /// Present if the sender is a serfling agent. See [`reporting`](Self::reporting).
    #[serde(rename = "X", borrow, default, skip_serializing_if = "is_absent")]
    pub extensions: Extensions<'a>,
}

/// Serde adapter for a list of byte strings that is encoded as nil when empty.
mod filters {
    use serde::de::{Error, SeqAccess, Visitor};

    use super::{Bytes, Deserializer, FILTERS_MAX, Payload, Serializer, fmt};

    struct Filters;

    impl<'de> Visitor<'de> for Filters {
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
        from: D,
    ) -> Result<Vec<&'de [u8]>, D::Error> {
        from.deserialize_any(Filters)
    }

    pub(super) fn serialize<S: Serializer>(filters: &[&[u8]], to: S) -> Result<S::Ok, S::Error> {
        if filters.is_empty() {
            return to.serialize_unit();
        }
        to.collect_seq(filters.iter().map(|filter| Payload::from(*filter)))
    }
}

/// Decodes a Go duration, which is a signed number of nanoseconds. Negative values become 0.
fn nanoseconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let signed: i64 = or_zero(deserializer)?;
    Ok(u64::try_from(signed).unwrap_or(0))
}

impl QueryMessage<'_> {
    /// The query's identifier.
    pub const fn query(&self) -> QueryId {
        QueryId {
            ltime: self.ltime,
            id: self.id,
        }
    }

    /// Checks the filters, and the payload of a query that must contain a key.
    fn check(&self) -> Result<(), DecodeError> {
        for filter in &self.filters {
            Filter::decode(filter)?;
        }
        if let "_serf_install-key" | "_serf_use-key" | "_serf_remove-key" = &*self.name {
            NodeKeyRequest::decode(self.payload)?;
        }
        Ok(())
    }
}

/// A query response or ack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueryResponseMessage<'a> {
    /// [`FLAG_ACK`] for an ack.
    #[serde(rename = "Flags", deserialize_with = "or_zero")]
    pub flags: u32,
    /// Name of the responding node.
    #[serde(rename = "From", borrow, deserialize_with = "node_name")]
    pub from: Cow<'a, str>,
    /// ID of the query.
    #[serde(rename = "ID", deserialize_with = "or_zero")]
    pub id: u32,
    /// Lamport time of the query.
    #[serde(rename = "LTime", deserialize_with = "or_zero")]
    pub ltime: u64,
    /// The response payload.
    #[serde(rename = "Payload", borrow, with = "payload")]
    pub payload: &'a [u8],
    /// Present in every reply of a serfling agent to a query that requests outcomes. See [`outcome`](Self::outcome).
    #[serde(rename = "X", borrow, skip_serializing_if = "is_absent")]
    pub extensions: Extensions<'a>,
}

impl<'a> QueryResponseMessage<'a> {
    /// Creates a response or ack from the node `from`.
    pub fn new(from: &'a str, query: QueryId, flags: u32, payload: &'a [u8]) -> Self {
        Self {
            flags,
            from: Cow::Borrowed(from),
            id: query.id,
            ltime: query.ltime,
            payload,
            extensions: Extensions::default(),
        }
    }

    /// The query that this message answers.
    pub const fn query(&self) -> QueryId {
        QueryId {
            ltime: self.ltime,
            id: self.id,
        }
    }

    /// Length of the encoded message in bytes.
    pub fn encoded_bytes(&self) -> usize {
        // The payload may contain an encryption key.
        let mut encoded = Zeroizing::new(Vec::new());
        self.encode(&mut encoded);
        encoded.len()
    }
}

/// A query filter. A node must pass all filters of a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Filter<'a> {
    /// Matches nodes with these names. The names stay raw bytes, because there can be thousands.
    Nodes(Vec<&'a [u8]>),
    /// Matches nodes whose tag value matches a regular expression.
    Tag(TagFilter<'a>),
}

/// A filter for the value of a tag.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TagFilter<'a> {
    /// A regular expression, not anchored.
    #[serde(rename = "Expr", borrow, deserialize_with = "text")]
    pub expression: Cow<'a, str>,
    /// The tag name.
    #[serde(rename = "Tag", borrow, deserialize_with = "text")]
    pub tag: Cow<'a, str>,
}

impl<'a> Filter<'a> {
    /// Decodes a filter.
    ///
    /// # Errors [`DecodeError`].
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let (&kind, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
        match kind {
            0 => names(body).map(Self::Nodes).ok_or(DecodeError::Names),
            1 => Ok(Self::Tag(msgpack::decode(body)?)),
            _ => Err(DecodeError::Type(kind)),
        }
    }
}

/// Reads an array of strings, or nil.
fn names(list: &[u8]) -> Option<Vec<&[u8]>> {
    let &marker = list.first()?;
    if !matches!(marker, 0x90..=0x9f | 0xdc | 0xdd | 0xc0) {
        return None;
    }
    let head = item_head(list)?;
    let mut names = Vec::new();
    let mut rest = list.get(head.skip..)?;
    for _ in 0..head.items {
        let name;
        (name, rest) = split_text(rest)?;
        names.push(name);
    }
    Some(names)
}

/// Encodes a node name filter.
pub fn encode_node_filter(nodes: &[String]) -> Vec<u8> {
    let mut out = vec![0];
    msgpack::write_raw(&mut out, nodes);
    out
}

/// Encodes a filter for the value of a tag.
pub fn encode_tag_filter(tag: &str, expression: &str) -> Vec<u8> {
    let mut out = vec![1];
    let expression = expression.into();
    let tag = tag.into();
    msgpack::write_raw(&mut out, &TagFilter { expression, tag });
    out
}

/// A message to forward to another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RelayMessage<'a> {
    /// The destination address.
    pub to: SocketAddr,
    /// The destination node's name.
    pub name: Cow<'a, str>,
    /// The message, type byte included.
    pub message: &'a [u8],
}

#[derive(Serialize, Deserialize)]
struct RelayHeader<'a> {
    #[serde(rename = "DestAddr")]
    addr: RelayAddress,
    #[serde(rename = "DestName", borrow, default, deserialize_with = "text")]
    name: Cow<'a, str>,
}

#[derive(Serialize, Deserialize)]
struct RelayAddress {
    #[serde(rename = "IP", with = "ip")]
    ip: IpAddr,
    #[serde(rename = "Port", default, deserialize_with = "or_zero")]
    port: u16,
    /// Always empty.
    #[serde(rename = "Zone", skip_deserializing)]
    zone: &'static str,
}

impl<'a> RelayMessage<'a> {
    /// The type byte.
    pub const TYPE: u8 = 9;

    /// Appends the message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(Self::TYPE);
        let addr = RelayAddress {
            ip: self.to.ip(),
            port: self.to.port(),
            zone: "",
        };
        let name = Cow::Borrowed(&*self.name);
        msgpack::write_raw(out, &RelayHeader { addr, name });
        out.extend_from_slice(self.message);
    }

    /// Decodes the message, type byte included.
    ///
    /// # Errors [`DecodeError`].
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let body = body(bytes, Self::TYPE)?;
        let Ok(Some(length)) = Scanner::new(body.len()).scan(body) else {
            return Err(DecodeError::RelayHeader);
        };
        let (header, message) = body.split_at_checked(length).ok_or(DecodeError::Empty)?;
        let RelayHeader { addr, name } = msgpack::decode(header)?;
        if message.is_empty() {
            return Err(DecodeError::Empty);
        }
        let to = SocketAddr::new(addr.ip, addr.port);
        Ok(Self { to, name, message })
    }
}
