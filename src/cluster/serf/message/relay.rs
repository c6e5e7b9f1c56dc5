//! The envelope for a message that one node forwards to another.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::fields::{deserialize_text, ip};
use super::{DecodeError, message_body};
use crate::util::msgpack;
use crate::util::msgpack::frame::FrameScanner;
use crate::util::msgpack::value::nil_as_default;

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
        let header = RelayHeader {
            addr,
            name: Cow::Borrowed(&self.to_name),
        };
        msgpack::write_legacy(out, &header);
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
