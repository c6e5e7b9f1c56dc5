//! Protocol sniffing for clients that connect to the wrong port, and error responses in the client's own protocol.

use serde::{Deserialize, Serialize};

use crate::util::msgpack::{self, value::Text};

/// The response to an HTTP request on a port that does not serve HTTP.
pub(crate) const NO_HTTP: &str = "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain\r\nContent-Length: 100\r\n\r\n\
    This port does not serve HTTP. Use the agent's http_addr (-http-addr), which defaults to port 7374.\n";

/// Whether the bytes start an HTTP request. No message in Serf's protocols starts this way.
pub(crate) fn is_http(bytes: &[u8]) -> bool {
    const METHODS: [&[u8]; 8] = [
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
    METHODS.iter().any(|method| bytes.starts_with(method))
}

/// The header of an RPC request.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Request<'a> {
    #[serde(borrow)]
    command: Text<'a>,
    seq: u64,
}

/// The header of an RPC response.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RpcHeader<'a> {
    error: &'a str,
    seq: u64,
}

/// If the bytes are an RPC handshake, returns an error response saying that this is the `here` port and RPC is at `rpc`.
pub(crate) fn no_rpc(bytes: &[u8], here: &str, rpc: &str) -> Option<Vec<u8>> {
    let request = msgpack::decode::<Request<'_>>(bytes).ok()?;
    let mut answer = Vec::new();
    let error = &format!("this is the {here} port; RPC is at {rpc}");
    let seq = request.seq;
    msgpack::write(&mut answer, &RpcHeader { error, seq }).ok()?;
    (&*request.command == "handshake").then_some(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rpc_handshake_gets_wrong_port_error() {
        let answer = no_rpc(
            b"\x82\xa7Command\xa9handshake\xa3Seq\x07\x81",
            "HTTP",
            "x:1",
        );
        let text = b"\x82\xa5Error\xd9\x24this is the HTTP port; RPC is at x:1\xa3Seq\x07";
        assert_eq!(answer.as_deref(), Some(&text[..]));
        for other in [
            &b"\x82\xa7Command\xa5event\xa3Seq\x07"[..],
            b"\x82\xa7Comm",
            b"GET /",
            b"",
        ] {
            assert_eq!(no_rpc(other, "HTTP", "x:1"), None);
        }
    }
}
