//! HTTP response serialization.

use std::io::Write as _;

use serde::Serialize;
use serde_json::json;

use crate::sessions::{Connections, SessionId};

/// Response options that are determined by the request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ResponseOptions {
    /// Whether the connection stays open.
    pub(super) keep_alive: bool,
    /// Whether to omit the body.
    pub(super) head_only: bool,
}

/// Response media types.
pub(super) mod media {
    pub(in crate::http) const JSON: &str = "application/json";
    pub(in crate::http) const HTML: &str = "text/html; charset=utf-8";
    pub(in crate::http) const EVENTS: &str = "text/event-stream";
    /// The Prometheus text format.
    pub(in crate::http) const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";
}

/// Headers included in every response. They disable caching, MIME sniffing and cross-origin embedding.
const COMMON_HEADERS: &str = "Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n\
                              Cross-Origin-Resource-Policy: same-origin\r\n";

/// A fully buffered response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Response {
    pub(super) status: &'static str,
    media: &'static str,
    /// Additional headers, each terminated by CRLF.
    headers: String,
    body: Vec<u8>,
}

impl Response {
    pub(super) fn new(status: &'static str, media: &'static str, body: impl Into<Vec<u8>>) -> Self {
        Self {
            status,
            media,
            headers: String::new(),
            body: body.into(),
        }
    }

    pub(super) fn empty(status: &'static str) -> Self {
        Self::new(status, "", Vec::new())
    }

    pub(super) fn json(value: &impl Serialize) -> Self {
        // All maps have string keys, so serialization cannot fail.
        let mut body = serde_json::to_vec(value).unwrap_or_default();
        body.push(b'\n');
        Self::new("200 OK", media::JSON, body)
    }

    /// Creates a JSON error response. `message` should suggest a fix.
    pub(super) fn error(status: &'static str, message: &str) -> Self {
        Self {
            status,
            ..Self::json(&json!({ "Error": message }))
        }
    }

    pub(super) fn with_header(mut self, name: &str, value: &str) -> Self {
        for part in [name, ": ", value, "\r\n"] {
            self.headers.push_str(part);
        }
        self
    }

    /// Queues the response, and keeps the connection open unless the client asked to close it.
    pub(super) fn send(&self, connections: &mut Connections, id: SessionId, form: ResponseOptions) {
        connections.append(id, |out| self.push(out, form));
        if !form.keep_alive {
            connections.finish(id);
        }
    }

    /// Appends the response to `out`, omitting the body for a `HEAD` request.
    pub(super) fn push(&self, out: &mut Vec<u8>, form: ResponseOptions) {
        push_head(out, self.status, self.media, &self.headers);
        // Writing to a `Vec` cannot fail.
        if self.status != "204 No Content" {
            let _ = write!(out, "Content-Length: {}\r\n", self.body.len());
        }
        if !form.keep_alive {
            out.extend_from_slice(b"Connection: close\r\n");
        }
        out.extend_from_slice(b"\r\n");
        if !form.head_only {
            out.extend_from_slice(&self.body);
        }
    }
}

/// A JSON array that is serialized incrementally, because it may have thousands of items. The buffer lacks the closing bracket.
#[derive(Debug, Default)]
pub(super) struct List(Vec<u8>);

impl List {
    pub(super) const fn bytes(&self) -> usize {
        self.0.len()
    }

    pub(super) fn push(&mut self, item: &impl Serialize) {
        self.0.push(if self.0.is_empty() { b'[' } else { b',' });
        // Writing to a `Vec` cannot fail.
        let _ = serde_json::to_writer(&mut self.0, item);
    }

    /// Closes the array and returns its bytes.
    pub(super) fn finish(mut self) -> Vec<u8> {
        if self.0.is_empty() {
            self.0.push(b'[');
        }
        self.0.push(b']');
        self.0
    }
}

/// Appends the status line and common headers, but not the headers that frame the body.
fn push_head(out: &mut Vec<u8>, status: &str, media: &str, headers: &str) {
    let _ = write!(out, "HTTP/1.1 {status}\r\n{COMMON_HEADERS}{headers}");
    if !media.is_empty() {
        let _ = write!(out, "Content-Type: {media}\r\n");
    }
}

/// Appends the head of a JSON list response. Without a `length`, the body is either chunked or delimited by closing the
/// connection.
pub(super) fn push_list_head(
    out: &mut Vec<u8>,
    form: ResponseOptions,
    index: u64,
    length: Option<usize>,
) {
    let index = format!("X-Consul-Index: {index}\r\n");
    push_head(out, "200 OK", media::JSON, &index);
    // Writing to a `Vec` cannot fail.
    let _ = match length {
        Some(length) => write!(out, "Content-Length: {length}\r\n"),
        None if form.keep_alive => write!(out, "Transfer-Encoding: chunked\r\n"),
        None => Ok(()),
    };
    if !form.keep_alive {
        out.extend_from_slice(b"Connection: close\r\n");
    }
    out.extend_from_slice(b"\r\n");
}

/// Appends the head of an event stream, whose body is delimited by closing the connection.
pub(super) fn push_stream_head(out: &mut Vec<u8>) {
    // Keeps nginx from buffering the events.
    let headers = "X-Accel-Buffering: no\r\nConnection: close\r\n";
    push_head(out, "200 OK", media::EVENTS, headers);
    out.extend_from_slice(b"\r\n");
}

/// Returns a `400 Bad Request` response.
pub(super) fn bad(message: impl AsRef<str>) -> Response {
    Response::error("400 Bad Request", message.as_ref())
}
