//! Detects other protocols on the RPC port, so that the log explains the misconfiguration instead
//! of showing a MessagePack decoding error.

use crate::model::{HTTP_WRONG_PORT_RESPONSE, is_gossip_stream, is_http_request};

/// What a client sent instead of an RPC request header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum WrongProtocol {
    #[error("received an HTTP request on the RPC port; HTTP is served on http_addr")]
    Http,
    #[error(
        "received JSON on the RPC port, which speaks MessagePack; the JSON API is served on http_addr"
    )]
    Json,
    #[error("received a TLS handshake on the RPC port, which does not support TLS")]
    Tls,
    #[error("received gossip on the RPC port; other nodes must join the gossip address (bind)")]
    Gossip,
    #[error("received plain text on the RPC port, which speaks MessagePack")]
    PlainText,
}

impl WrongProtocol {
    /// Identifies the protocol of bytes that failed to decode as a request header.
    pub(super) fn detect(input: &[u8]) -> Option<Self> {
        Some(match input {
            _ if is_http_request(input) => Self::Http,
            [b'{' | b'[', ..] => Self::Json,
            // A TLS handshake record (0x16) with major version 3.
            [0x16, 0x03, ..] => Self::Tls,
            _ if is_gossip_stream(input) => Self::Gossip,
            [b'\n' | b'\r' | b' '..=b'~', ..] => Self::PlainText,
            _ => return None,
        })
    }

    /// Returns an error response in the client's protocol, or `None` if the client could not
    /// display one.
    pub(super) const fn error_response(self) -> Option<&'static str> {
        match self {
            Self::Http => Some(HTTP_WRONG_PORT_RESPONSE),
            Self::Json => Some(
                "{\"Error\":\"This port speaks MessagePack RPC, not JSON. The JSON API is served on the agent's http_addr.\"}\n",
            ),
            Self::Tls | Self::Gossip | Self::PlainText => None,
        }
    }
}
