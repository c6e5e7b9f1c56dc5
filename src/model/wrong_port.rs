//! Helpful errors for clients that connect to the wrong port.
//!
//! An agent listens on separate ports for gossip, RPC and HTTP, which are easy to mix up. These
//! functions recognize a misdirected client from its first bytes (protocol sniffing), and build an
//! error response in the client's own protocol.

use serde::{Deserialize, Serialize};

use crate::util::msgpack::{self, value::Text};

/// The response to an HTTP request on a port that does not serve HTTP. Keep `Content-Length` in
/// sync with the body.
pub(crate) const HTTP_WRONG_PORT_RESPONSE: &str = "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain\r\nContent-Length: 100\r\n\r\n\
    This port does not serve HTTP. Use the agent's http_addr (-http-addr), which defaults to port 7374.\n";

/// Whether a connection's first bytes start an HTTP request. No message in Serf's protocols starts
/// this way.
pub(crate) fn is_http_request(first_bytes: &[u8]) -> bool {
    const REQUEST_PREFIXES: [&[u8]; 8] = [
        b"GET /",
        b"PUT /",
        b"HEAD /",
        b"POST /",
        b"PATCH /",
        b"DELETE /",
        b"OPTIONS ",
        // The HTTP/2 connection preface.
        b"PRI * ",
    ];
    REQUEST_PREFIXES
        .iter()
        .any(|prefix| first_bytes.starts_with(prefix))
}

/// Whether the first bytes of a TCP stream could come from a memberlist node, whatever its
/// encryption key and label.
pub(crate) const fn is_gossip_stream(first_bytes: &[u8]) -> bool {
    let message = match first_bytes {
        // A label (244) and its length. memberlist sends the message in a separate write.
        [244, label_len @ 1..=255, rest @ ..] => match rest.split_at_checked(*label_len as usize) {
            Some((_, [])) => return true,
            Some((_, message)) => message,
            None => return false,
        },
        _ => first_bytes,
    };
    // A message type followed by a MessagePack map, or an encrypted message (10) with a plausible
    // length.
    matches!(
        message,
        [0 | 2 | 6 | 8 | 9 | 13 | 128, 0x80..=0x8f, ..] | [10, 0 | 1, ..]
    )
}

/// Whether a UDP packet could come from a memberlist node, whatever its encryption key and label.
pub(crate) const fn is_gossip_packet(packet: &[u8]) -> bool {
    /// The version, nonce and tag of an encrypted packet.
    const ENCRYPTED_BYTES_MIN: usize = 29;
    match packet {
        // A message type followed by a MessagePack map; or a compound (7), user (8), checksummed
        // (12) or labeled message.
        [0..=5 | 9 | 11, 0x80..=0x8f, ..] | [7 | 8 | 12 | 244, _, ..] => true,
        [0 | 1, ..] => packet.len() >= ENCRYPTED_BYTES_MIN,
        _ => false,
    }
}

/// The header that precedes every RPC request. `seq` must be echoed in the response.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RpcRequestHeader<'a> {
    #[serde(borrow)]
    command: Text<'a>,
    seq: u64,
}

/// The header of an RPC response, which alone suffices to report an error.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RpcResponseHeader<'a> {
    error: &'a str,
    seq: u64,
}

/// If `first_bytes` starts with an RPC handshake, returns an error response that identifies this
/// port as `port_name` and points to `rpc_addr`.
pub(crate) fn rpc_wrong_port_response(
    first_bytes: &[u8],
    port_name: &str,
    rpc_addr: &str,
) -> Option<Vec<u8>> {
    let request = msgpack::decode::<RpcRequestHeader<'_>>(first_bytes).ok()?;
    if &*request.command != "handshake" {
        return None;
    }
    let mut response = Vec::new();
    let error = &format!("this is the {port_name} port; RPC is at {rpc_addr}");
    let seq = request.seq;
    msgpack::write(&mut response, &RpcResponseHeader { error, seq }).ok()?;
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rpc_handshake_gets_wrong_port_error() {
        let response = rpc_wrong_port_response(
            b"\x82\xa7Command\xa9handshake\xa3Seq\x07\x81",
            "HTTP",
            "x:1",
        );
        let expected = b"\x82\xa5Error\xd9\x24this is the HTTP port; RPC is at x:1\xa3Seq\x07";
        assert_eq!(response.as_deref(), Some(&expected[..]));
        // Another RPC command, a truncated header, an HTTP request and empty input.
        for input in [
            &b"\x82\xa7Command\xa5event\xa3Seq\x07"[..],
            b"\x82\xa7Comm",
            b"GET /",
            b"",
        ] {
            assert_eq!(rpc_wrong_port_response(input, "HTTP", "x:1"), None);
        }
    }
}
