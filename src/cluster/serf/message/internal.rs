//! Wire format of the payloads of Serf's internal queries and their responses.
//!
//! Nodes send internal queries to each other for two purposes: to change or list encryption keys,
//! and to vote on a name conflict. Like a top-level message, each payload is a type byte followed
//! by MessagePack.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Deserializer, Serialize};

use super::fields::{ip, payload};
use super::{DecodeError, message_body, messages};
use crate::model::{Member, Tags};
use crate::util::msgpack;
use crate::util::msgpack::value::{Text, nil_as_default, nil_if_empty};

messages! {
    NodeKeyRequest<'a>: 7;
    NodeKeyResponse: 8;
}

/// The payload of a query that installs, uses, removes or lists encryption keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeKeyRequest<'a> {
    /// The raw encryption key. Empty in a `list-keys` query.
    #[serde(rename = "Key", borrow, with = "payload")]
    pub key: &'a [u8],
}

/// One node's response to a [`NodeKeyRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeKeyResponse {
    /// The node's keys in base64, if they were requested.
    #[serde(
        serialize_with = "nil_if_empty",
        deserialize_with = "deserialize_strings"
    )]
    pub keys: Vec<String>,
    /// An error or an informational message.
    #[serde(deserialize_with = "deserialize_string")]
    pub message: String,
    /// The node's primary key in base64, if keys were requested.
    #[serde(deserialize_with = "deserialize_string")]
    pub primary_key: String,
    /// Whether the operation succeeded.
    #[serde(deserialize_with = "nil_as_default")]
    pub result: bool,
    /// Whether the node saves its keyring to a file, or `None` if it does not report that. This is
    /// a serfling extension, which is sent only to serfling nodes.
    #[serde(
        rename = "X",
        with = "keyring_persisted",
        skip_serializing_if = "Option::is_none"
    )]
    pub persisted: Option<bool>,
}

/// Serde adapter that encodes `NodeKeyResponse::persisted` as an extension record: type, length 1,
/// and the flag.
mod keyring_persisted {
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::cluster::gossip::codec::extension::{ExtensionType, Extensions};

    pub(super) fn serialize<S: Serializer>(
        persisted: &Option<bool>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let flag = if *persisted == Some(true) { 1 } else { 0 };
        serializer.serialize_bytes(&[ExtensionType::KeyringPersisted.into(), 1, flag])
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<bool>, D::Error> {
        let record = Extensions::deserialize(deserializer)?.get(ExtensionType::KeyringPersisted);
        Ok(record.and_then(<[u8]>::first).map(|flag| *flag != 0))
    }
}

/// Decodes a MessagePack string that may not be valid UTF-8.
fn deserialize_string<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Text::deserialize(deserializer).map(Text::into_owned)
}

/// Decodes an array of such strings. Nil counts as an empty array.
fn deserialize_strings<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<String>, D::Error> {
    let texts: Vec<Text<'_>> = nil_as_default(deserializer)?;
    Ok(texts.into_iter().map(Text::into_owned).collect())
}

/// A vote in a name conflict: the member that the voter knows under the contested name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConflictResponse {
    /// Address of the member with the contested name; `None` if the voter knows no such member.
    pub addr: Option<SocketAddr>,
}

/// The fields of a [`WireMember`] that are needed to count a vote. The other fields are skipped
/// when decoding.
#[derive(Deserialize)]
struct WireMemberAddr {
    #[serde(rename = "Addr", with = "ip")]
    addr: IpAddr,
    #[serde(rename = "Port", default, deserialize_with = "nil_as_default")]
    port: u16,
}

/// A member as Serf encodes it in a vote. The `delegate` versions are those of Serf, and the
/// `protocol` versions those of memberlist.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct WireMember<'a> {
    #[serde(with = "ip")]
    addr: IpAddr,
    delegate_cur: u8,
    delegate_max: u8,
    delegate_min: u8,
    name: &'a str,
    port: u16,
    protocol_cur: u8,
    protocol_max: u8,
    protocol_min: u8,
    /// The status, numbered as in Serf (`MemberStatus` in `serf/serf.go`).
    status: u8,
    tags: &'a Tags,
}

impl ConflictResponse {
    /// The type byte.
    pub const TYPE: u8 = 6;

    /// Appends a vote for `member`, which is `None` if the voter does not know the name.
    pub fn encode(member: Option<&Member>, out: &mut Vec<u8>) {
        out.push(Self::TYPE);
        let wire_member = member.map(|member| WireMember {
            addr: member.info.addr,
            delegate_cur: member.info.delegate.current,
            delegate_max: member.info.delegate.max,
            delegate_min: member.info.delegate.min,
            name: &member.info.name,
            port: member.info.port,
            protocol_cur: member.info.protocol.current,
            protocol_max: member.info.protocol.max,
            protocol_min: member.info.protocol.min,
            status: member.status as u8,
            tags: &member.info.tags,
        });
        msgpack::write_legacy(out, &wire_member);
    }

    /// Decodes the message, including its type byte.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the type byte does not match or the body is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let vote: Option<WireMemberAddr> = msgpack::decode(message_body(bytes, Self::TYPE)?)?;
        let addr = vote.map(|vote| SocketAddr::new(vote.addr, vote.port));
        Ok(Self { addr })
    }
}
