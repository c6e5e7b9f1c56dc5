//! Payloads of internal queries and their responses: key operations and name conflicts.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Deserializer, Serialize};

use super::{DecodeError, body, ip, messages, payload};
use crate::model::{Member, Tags};
use crate::util::msgpack;
use crate::util::msgpack::value::{Text, nil_if_empty, or_zero};

messages! {
    NodeKeyRequest<'a>: 7;
    NodeKeyResponse: 8;
}

/// The payload of a key query.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeKeyRequest<'a> {
    /// The key; empty for queries that need none.
    #[serde(rename = "Key", borrow, with = "payload")]
    pub key: &'a [u8],
}

/// The response to a key query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeKeyResponse {
    /// The node's keys in base64, if they were requested.
    #[serde(serialize_with = "nil_if_empty", deserialize_with = "strings")]
    pub keys: Vec<String>,
    /// An error or an informational message.
    #[serde(deserialize_with = "string")]
    pub message: String,
    /// The node's primary key in base64, if keys were requested.
    #[serde(deserialize_with = "string")]
    pub primary_key: String,
    /// Whether the operation succeeded.
    #[serde(deserialize_with = "or_zero")]
    pub result: bool,
    /// Whether the node saves its keyring to a file. An extension record, which is only sent to serfling nodes.
    #[serde(
        rename = "X",
        with = "keyring_persisted",
        skip_serializing_if = "Option::is_none"
    )]
    pub kept: Option<bool>,
}

/// The extension records of a [`NodeKeyResponse`].
mod keyring_persisted {
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::gossip::codec::extension::{Extensions, RecordType};

    pub(super) fn serialize<S: Serializer>(kept: &Option<bool>, to: S) -> Result<S::Ok, S::Error> {
        let flag = u8::from(*kept == Some(true));
        to.serialize_bytes(&[RecordType::KeyringPersisted.into(), 1, flag])
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<bool>, D::Error> {
        let value = Extensions::deserialize(from)?.get(RecordType::KeyringPersisted);
        Ok(value.and_then(<[u8]>::first).map(|flag| *flag != 0))
    }
}

fn string<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Text::deserialize(deserializer).map(Text::into_owned)
}

fn strings<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let texts: Vec<Text<'_>> = or_zero(deserializer)?;
    Ok(texts.into_iter().map(Text::into_owned).collect())
}

/// A vote in a name conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConflictResponse {
    /// Address of the member with the contested name; `None` if the voter knows no such member.
    pub addr: Option<SocketAddr>,
}

/// The fields of a vote that are needed for the tally.
#[derive(Deserialize)]
struct Voted {
    #[serde(rename = "Addr", with = "ip")]
    addr: IpAddr,
    #[serde(rename = "Port", default, deserialize_with = "or_zero")]
    port: u16,
}

/// A member as Serf encodes it.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Known<'a> {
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
    /// The numbers are those of Serf (`MemberStatus` in `serf/serf.go`).
    status: u8,
    tags: &'a Tags,
}

impl ConflictResponse {
    /// The type byte.
    pub const TYPE: u8 = 6;

    /// Appends a vote for `member`, which is `None` if the voter does not know the name.
    pub fn encode(member: Option<&Member>, out: &mut Vec<u8>) {
        out.push(Self::TYPE);
        let known = member.map(|member| Known {
            addr: member.addr,
            delegate_cur: member.delegate.cur,
            delegate_max: member.delegate.max,
            delegate_min: member.delegate.min,
            name: &member.name,
            port: member.port,
            protocol_cur: member.protocol.cur,
            protocol_max: member.protocol.max,
            protocol_min: member.protocol.min,
            status: member.status as u8,
            tags: &member.tags,
        });
        msgpack::write_raw(out, &known);
    }

    /// Decodes the message, type byte included.
    ///
    /// # Errors [`DecodeError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let voted: Option<Voted> = msgpack::decode(body(bytes, Self::TYPE)?)?;
        let addr = voted.map(|voted| SocketAddr::new(voted.addr, voted.port));
        Ok(Self { addr })
    }
}
