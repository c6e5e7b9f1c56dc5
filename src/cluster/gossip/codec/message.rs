//! Encodes and decodes memberlist's messages: a type byte, followed by a map in the original
//! MessagePack format, which has a single "raw" type for text and bytes. A user message has plain
//! bytes instead of the map.
//!
//! Encoding matches Serf: fields are in alphabetical order, and both text and bytes use the raw
//! type. Decoding is liberal: fields may come in any order, unknown fields are skipped, missing and
//! nil fields read as zero, and text and bytes may be str, bin or raw. Decoded messages borrow from
//! the packet.
//!
//! [`GossipMessage`] is what a packet contains after decryption and decompression. The *delegate*
//! is memberlist's term for the layer above, here Serf.
//!
//! Source: hashicorp/memberlist, `net.go`.

#[cfg(test)]
mod tests;
mod update;

pub use update::{MembershipUpdate, NodeState, ProtocolVersions, UpdateExtensions};

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Deserializer};

use super::extension::Extensions;
use crate::model::Tags;
use crate::util::lossless;
use crate::util::msgpack;
use crate::util::msgpack::LegacyWriter;
use crate::util::msgpack::value::{Bytes, nil_as_default};

/// Maximum size of a node's metadata (memberlist's `MetaMaxSize`), in bytes.
pub const META_BYTES_MAX: usize = Tags::ENCODED_BYTES_MAX;

/// Maximum length of a node name, in bytes. Longer names do not fit in a packet. A lower limit
/// would exclude valid members, because Serf agents work with names of 1,300 bytes.
pub const NODE_NAME_BYTES_MAX: usize = 1400;
/// Maximum size of a protocol message or of a node in a push/pull, in bytes. Two names, the
/// metadata and all field names fit within this limit. User messages are exempt.
pub const MESSAGE_BYTES_MAX: usize = 4096;

/// The type byte of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum MessageType {
    /// Requests an ack.
    Ping = 0,
    /// Requests a ping of another node.
    IndirectPing = 1,
    /// Acknowledges a ping or an indirect ping.
    Ack = 2,
    /// A node has failed a probe, and will be declared dead unless it refutes the suspicion.
    Suspect = 3,
    /// A node has joined, changed its metadata or refuted a suspicion.
    Alive = 4,
    /// A node is dead or has left.
    Dead = 5,
    /// The full state of a node (streams only).
    PushPull = 6,
    /// Several messages in one packet.
    Compound = 7,
    /// An opaque message for the delegate, such as a Serf event or query.
    User = 8,
    /// A compressed message.
    Compress = 9,
    /// An encrypted message (streams only).
    Encrypt = 10,
    /// Reports that the target of an indirect ping did not ack in time.
    Nack = 11,
    /// A CRC-32 checksum, followed by the message that it covers (packets only).
    HasCrc = 12,
    /// An error message (streams only).
    Error = 13,
    /// Either side's message in a sync between two delegates (streams only). This type is a
    /// serfling extension, which Serf agents reject.
    Sync = 128,
    /// A batch of user messages (streams only). This type is a serfling extension, which Serf
    /// agents reject.
    UserBatch = 129,
    /// A label, followed by the rest of the packet or stream.
    HasLabel = 244,
}

impl MessageType {
    /// Parses a type byte. Returns `None` if the type is unknown.
    pub const fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            0 => Self::Ping,
            1 => Self::IndirectPing,
            2 => Self::Ack,
            3 => Self::Suspect,
            4 => Self::Alive,
            5 => Self::Dead,
            6 => Self::PushPull,
            7 => Self::Compound,
            8 => Self::User,
            9 => Self::Compress,
            10 => Self::Encrypt,
            11 => Self::Nack,
            12 => Self::HasCrc,
            13 => Self::Error,
            128 => Self::Sync,
            129 => Self::UserBatch,
            244 => Self::HasLabel,
            _ => return None,
        })
    }
}

/// Why a message can't be decoded.
#[derive(Debug, thiserror::Error)]
pub enum MessageDecodeError {
    /// The type byte is missing.
    #[error("missing message type byte")]
    Empty,
    /// The type is unknown or not allowed here.
    #[error("message type {0} is not expected here")]
    UnexpectedType(u8),
    /// The message exceeds the size limit and was not decoded.
    #[error("a message of {0} bytes, expected at most {MESSAGE_BYTES_MAX}")]
    TooLong(usize),
    /// The body is invalid. If a single field is invalid, the error message includes the field's
    /// name.
    #[error("malformed message of type {kind:?}: {source}")]
    Malformed {
        /// Type of the message.
        kind: MessageType,
        /// The MessagePack decoder's error.
        source: rmp_serde::decode::Error,
    },
}

/// Decodes the MessagePack map that follows the type byte, after checking its size. `kind` only
/// labels the error.
pub(in crate::cluster::gossip) fn decode_fields<'a, T: Deserialize<'a>>(
    kind: MessageType,
    body: &'a [u8],
) -> Result<T, MessageDecodeError> {
    if body.len() > MESSAGE_BYTES_MAX {
        return Err(MessageDecodeError::TooLong(body.len()));
    }
    msgpack::decode(body).map_err(|source| MessageDecodeError::Malformed { kind, source })
}

/// A message that can be sent in a UDP packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GossipMessage<'a> {
    /// Requests an ack.
    Ping(Ping<'a>),
    /// Requests a ping of another node.
    IndirectPing(Ping<'a>),
    /// Acknowledges a ping or an indirect ping.
    Ack(Ack<'a>),
    /// Reports that the target of the indirect ping with this sequence number did not ack in time.
    Nack(u32),
    /// Reports that a node is alive, suspected or dead, or has left.
    Update(MembershipUpdate<'a>),
    /// A user message, without the type byte.
    User(&'a [u8]),
}

impl<'a> GossipMessage<'a> {
    /// Decodes a message, type byte included. Trailing bytes are ignored, as in memberlist.
    ///
    /// # Errors
    /// Returns a [`MessageDecodeError`] if the input is empty, too long or malformed, or if its
    /// type is not one of these messages.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, MessageDecodeError> {
        let (&type_byte, body) = bytes.split_first().ok_or(MessageDecodeError::Empty)?;
        let kind = MessageType::from_byte(type_byte)
            .ok_or(MessageDecodeError::UnexpectedType(type_byte))?;
        Ok(match kind {
            MessageType::Ping => Self::Ping(decode_fields(kind, body)?),
            MessageType::IndirectPing => Self::IndirectPing(decode_fields(kind, body)?),
            MessageType::Ack => Self::Ack(decode_fields(kind, body)?),
            MessageType::Nack => Self::Nack(decode_fields::<Ack<'_>>(kind, body)?.seq),
            MessageType::Suspect | MessageType::Alive | MessageType::Dead => {
                Self::Update(MembershipUpdate::decode_message(kind, body)?)
            }
            MessageType::User => Self::User(body),
            MessageType::PushPull
            | MessageType::Compound
            | MessageType::Compress
            | MessageType::Encrypt
            | MessageType::HasCrc
            | MessageType::Error
            | MessageType::Sync
            | MessageType::UserBatch
            | MessageType::HasLabel => return Err(MessageDecodeError::UnexpectedType(type_byte)),
        })
    }

    /// Appends the message, type byte included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Ping(ping) => ping.encode_as(MessageType::Ping, out),
            Self::IndirectPing(ping) => ping.encode_as(MessageType::IndirectPing, out),
            Self::Ack(ack) => {
                let mut writer = begin_message(MessageType::Ack, out);
                writer.map(2 + ack.extensions.map_entry_count());
                writer.static_str("Payload").bytes_or_nil(ack.payload);
                writer.static_str("SeqNo").uint(ack.seq.into());
                ack.extensions.write(&mut writer);
            }
            Self::Nack(seq) => {
                let mut writer = begin_message(MessageType::Nack, out);
                writer.map(1).static_str("SeqNo").uint((*seq).into());
            }
            Self::Update(update) => update.encode(out),
            Self::User(body) => {
                out.push(MessageType::User as u8);
                out.extend_from_slice(body);
            }
        }
    }

    /// Encodes the message, type byte included.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(256);
        self.encode(&mut out);
        out
    }
}

/// Writes the type byte and returns a writer for the body.
fn begin_message(kind: MessageType, out: &mut Vec<u8>) -> LegacyWriter<'_> {
    out.push(kind as u8);
    LegacyWriter(out)
}

/// The body of a ping, which requests an ack, or of an indirect ping, which asks the receiver to
/// ping another node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Ping<'a> {
    /// Sequence number, repeated in the ack or nack.
    #[serde(rename = "SeqNo", deserialize_with = "nil_as_default")]
    pub seq: u32,
    /// Name of the node to ping, so that another node at the same address does not ack. Empty for
    /// any node.
    #[serde(borrow, deserialize_with = "deserialize_name")]
    pub node: Cow<'a, str>,
    /// Address of the node to ping. This field, `port` and `nack` are used only in indirect pings.
    #[serde(deserialize_with = "deserialize_ip")]
    pub target: Option<IpAddr>,
    /// Gossip port of the node to ping; 0 means the default port.
    #[serde(deserialize_with = "nil_as_default")]
    pub port: u16,
    /// Whether to send a nack if there is no ack in time.
    #[serde(deserialize_with = "nil_as_default")]
    pub nack: bool,
    /// The sender's address. The ack goes to this address if the port is also set, and otherwise to
    /// the packet's source.
    #[serde(deserialize_with = "deserialize_ip")]
    pub source_addr: Option<IpAddr>,
    /// The sender's gossip port; 0 if unknown.
    #[serde(deserialize_with = "nil_as_default")]
    pub source_port: u16,
    /// The sender's name.
    #[serde(borrow, deserialize_with = "deserialize_name")]
    pub source_node: Cow<'a, str>,
    /// serfling's extension records.
    #[serde(borrow, rename = "X")]
    pub extensions: Extensions<'a>,
}

impl Ping<'_> {
    /// Returns the address to send the ack to: the sender's address in the ping if both IP and port
    /// are set, and otherwise `from`, the packet's source address.
    pub(in crate::cluster::gossip) fn reply_addr(&self, from: SocketAddr) -> SocketAddr {
        match self.source_addr {
            Some(ip) if self.source_port != 0 => {
                SocketAddr::new(ip.to_canonical(), self.source_port)
            }
            _ => from,
        }
    }

    /// Appends a ping or an indirect ping, depending on `kind`. Unset source fields are omitted, as
    /// in memberlist.
    fn encode_as(&self, kind: MessageType, out: &mut Vec<u8>) {
        let is_indirect = kind == MessageType::IndirectPing;
        // Every ping has `Node` and `SeqNo`. An indirect ping adds `Nack`, `Port` and `Target`.
        let mut field_count = if is_indirect { 5 } else { 2 };
        if self.source_addr.is_some() {
            field_count += 1;
        }
        if !self.source_node.is_empty() {
            field_count += 1;
        }
        if self.source_port != 0 {
            field_count += 1;
        }

        let mut writer = begin_message(kind, out);
        writer.map(field_count + self.extensions.map_entry_count());
        if is_indirect {
            writer.static_str("Nack").bool(self.nack);
        }
        writer.static_str("Node").text(&self.node);
        if is_indirect {
            writer.static_str("Port").uint(self.port.into());
        }
        writer.static_str("SeqNo").uint(self.seq.into());
        if self.source_addr.is_some() {
            writer.static_str("SourceAddr");
            write_ip(&mut writer, self.source_addr);
        }
        if !self.source_node.is_empty() {
            writer.static_str("SourceNode").text(&self.source_node);
        }
        if self.source_port != 0 {
            writer
                .static_str("SourcePort")
                .uint(self.source_port.into());
        }
        if is_indirect {
            writer.static_str("Target");
            write_ip(&mut writer, self.target);
        }
        self.extensions.write(&mut writer);
    }
}

/// The response to a ping, sent by its target or forwarded by the relay of an indirect ping.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Ack<'a> {
    /// Sequence number of the ping.
    #[serde(rename = "SeqNo", deserialize_with = "nil_as_default")]
    pub seq: u32,
    /// The delegate's payload, in which Serf sends its network coordinate.
    #[serde(deserialize_with = "deserialize_bytes")]
    pub payload: &'a [u8],
    /// serfling's extension records.
    #[serde(borrow, rename = "X")]
    pub extensions: Extensions<'a>,
}

impl<'a> Ack<'a> {
    /// An ack without extensions, as a Serf agent sends it.
    pub fn new(seq: u32, payload: &'a [u8]) -> Self {
        Self {
            seq,
            payload,
            extensions: Extensions::default(),
        }
    }
}

/// The header of a push/pull, memberlist's full state exchange. The nodes and the delegate's state
/// follow it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PushPullHeader<'a> {
    /// Number of nodes that follow.
    #[serde(deserialize_with = "nil_as_default")]
    pub nodes: u64,
    /// Length of the delegate's state, which follows the nodes, in bytes.
    #[serde(deserialize_with = "nil_as_default")]
    pub user_state_len: u64,
    /// Whether the push/pull is part of a join rather than periodic anti-entropy.
    #[serde(deserialize_with = "nil_as_default")]
    pub join: bool,
    /// serfling's extension records. Only serfling nodes send this field, and they list themselves
    /// as the first node.
    #[serde(borrow, rename = "X")]
    pub extensions: Extensions<'a>,
}

impl PushPullHeader<'_> {
    /// Appends the header, type byte included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut writer = begin_message(MessageType::PushPull, out);
        writer.map(3 + self.extensions.map_entry_count());
        writer.static_str("Join").bool(self.join);
        writer.static_str("Nodes").uint(self.nodes);
        writer.static_str("UserStateLen").uint(self.user_state_len);
        self.extensions.write(&mut writer);
    }
}

/// The header that precedes a user message on a stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct UserMessageHeader {
    /// Length of the message in bytes.
    #[serde(rename = "UserMsgLen", deserialize_with = "nil_as_default")]
    pub len: u64,
}

impl UserMessageHeader {
    /// Appends the header, type byte included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_as(MessageType::User, out);
    }

    /// Appends the header with the type byte `kind`. Batches and sync messages use the same header.
    pub(super) fn encode_as(&self, kind: MessageType, out: &mut Vec<u8>) {
        let mut writer = begin_message(kind, out);
        writer.map(1).static_str("UserMsgLen").uint(self.len);
    }
}

/// Reports an error to the other end of a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ErrorMessage<'a> {
    /// A human-readable message.
    #[serde(borrow, deserialize_with = "deserialize_text")]
    pub error: Cow<'a, str>,
}

impl ErrorMessage<'_> {
    /// Appends the message, type byte included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut writer = begin_message(MessageType::Error, out);
        writer.map(1).static_str("Error").text(&self.error);
    }
}

/// Writes an IP address as 4 or 16 bytes, or nil if there is none.
fn write_ip(writer: &mut LegacyWriter<'_>, ip: Option<IpAddr>) {
    match ip {
        Some(IpAddr::V4(ip)) => writer.bytes(&ip.octets()),
        Some(IpAddr::V6(ip)) => writer.bytes(&ip.octets()),
        None => writer.nil(),
    };
}

/// Borrows a byte string, which may be encoded as str, bin or nil.
fn deserialize_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<&'de [u8], D::Error> {
    Bytes::deserialize(deserializer).map(|bytes| bytes.0)
}

/// Builds the error for a field whose value has an invalid length.
fn length_error<E: serde::de::Error>(field: &str, actual_len: usize, expected: &str) -> E {
    E::custom(format_args!(
        "{field} of {actual_len} bytes, expected {expected}"
    ))
}

/// Decodes text losslessly, even if it is not valid UTF-8.
fn deserialize_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Cow<'de, str>, D::Error> {
    deserialize_bytes(deserializer).map(lossless::from_bytes)
}

/// Decodes a node name, and rejects one that exceeds [`NODE_NAME_BYTES_MAX`].
fn deserialize_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Cow<'de, str>, D::Error> {
    match deserialize_bytes(deserializer)? {
        name if name.len() <= NODE_NAME_BYTES_MAX => Ok(lossless::from_bytes(name)),
        name => Err(length_error(
            "a name",
            name.len(),
            &format!("at most {NODE_NAME_BYTES_MAX}"),
        )),
    }
}

/// Decodes an IP address of 4 or 16 bytes. An IPv4-mapped IPv6 address is not converted to IPv4.
fn deserialize_ip<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<IpAddr>, D::Error> {
    let bytes = deserialize_bytes(deserializer)?;
    decode_ip(bytes).map_err(|InvalidIpLength| length_error("an address", bytes.len(), "4 or 16"))
}

/// An encoded IP address is neither empty nor 4 or 16 bytes long.
struct InvalidIpLength;

/// Decodes an IP address. Empty input means that the address is absent.
fn decode_ip(bytes: &[u8]) -> Result<Option<IpAddr>, InvalidIpLength> {
    if let Ok(octets) = <[u8; 4]>::try_from(bytes) {
        Ok(Some(IpAddr::from(octets)))
    } else if let Ok(octets) = <[u8; 16]>::try_from(bytes) {
        Ok(Some(IpAddr::from(octets)))
    } else if bytes.is_empty() {
        Ok(None)
    } else {
        Err(InvalidIpLength)
    }
}
