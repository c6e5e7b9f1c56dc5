//! Splits the bytes from an agent into messages: a header, and for most messages a body.
//!
//! A header does not say whether a body follows. That depends on the command that awaits a response
//! with its sequence number. If there is no such command, the message is a *record* of a
//! subscription, which has a body.

use serde::Deserialize;

use super::{ClientError, Result};
use crate::model::agent_error::{
    AUTH_REQUIRED_MESSAGE, HANDSHAKE_REQUIRED_MESSAGE, UNSUPPORTED_COMMAND_MESSAGE,
};
use crate::util::msgpack::{self, frame::FrameScanner};
use crate::wire::rpc::{Command, ResponseHeader};

/// Maximum size of one header or body, in bytes. This fits a list of several hundred thousand
/// members.
const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum capacity retained by an empty read buffer, in bytes.
const IDLE_READ_BUFFER_BYTES_MAX: usize = 1024 * 1024;

/// Decodes a header or body, and reports malformed input as a protocol error.
pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T> {
    msgpack::decode(bytes).map_err(|error| ClientError::Protocol {
        reason: error.to_string(),
    })
}

/// Whether a response with this error has no body, even if the command's response normally has one.
/// The agent reports these errors before it dispatches the command. The whole message must match,
/// because other messages can quote a handler or a peer.
pub(crate) fn is_error_without_body(error: &str) -> bool {
    matches!(
        error,
        AUTH_REQUIRED_MESSAGE | HANDSHAKE_REQUIRED_MESSAGE | UNSUPPORTED_COMMAND_MESSAGE
    )
}

/// Returns the start of the first line if `bytes` looks like a banner or error from a text protocol
/// such as HTTP or SSH. Quoting the banner in the error shows users that they connected to the
/// wrong port.
fn find_text_protocol_banner(bytes: &[u8]) -> Option<&str> {
    const BANNER_BYTES_MIN: usize = 4;
    const BANNER_BYTES_MAX: usize = 60;
    let line = bytes.split(|byte| matches!(byte, b'\r' | b'\n')).next()?;
    let line = line.get(..line.len().min(BANNER_BYTES_MAX))?;
    let is_text =
        line.len() >= BANNER_BYTES_MIN && line.iter().all(|byte| matches!(byte, b' '..=b'~'));
    if !is_text {
        return None;
    }
    str::from_utf8(line).ok()
}

/// A response or a record.
#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) seq: u64,
    /// The error message from the header, or `None` on success.
    pub(super) error: Option<String>,
    /// The encoded body, or empty if there is none. The response to a leave carries its fields in
    /// the header, so for that response this holds the encoded header.
    pub(super) body: Vec<u8>,
}

impl Message {
    /// Fails with the agent's error if the header carries one.
    pub(crate) fn check(&self) -> Result<()> {
        match self.error.clone() {
            Some(message) => Err(ClientError::Agent { message }),
            None => Ok(()),
        }
    }
}

pub(crate) struct Decoder {
    buffer: Vec<u8>,
    /// The offset of the first byte in `buffer` that has not been decoded.
    offset: usize,
    /// Finds the end of the MessagePack object that starts at `offset`.
    scanner: FrameScanner,
    /// A message whose body has not arrived yet.
    incomplete: Option<Message>,
}

impl Decoder {
    pub(crate) const fn new() -> Self {
        Self {
            buffer: Vec::new(),
            offset: 0,
            scanner: FrameScanner::new(FRAME_BYTES_MAX),
            incomplete: None,
        }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..std::mem::take(&mut self.offset));
        if self.buffer.is_empty() {
            self.buffer.shrink_to(IDLE_READ_BUFFER_BYTES_MAX);
        }
        self.buffer.extend_from_slice(bytes);
    }

    pub(crate) fn undecoded(&self) -> &[u8] {
        self.buffer.get(self.offset..).unwrap_or_default()
    }

    /// Returns the next complete message. `awaiting` looks up the command that awaits a response
    /// with a sequence number.
    pub(crate) fn pop(
        &mut self,
        awaiting: impl Fn(u64) -> Option<Command>,
    ) -> Result<Option<Message>> {
        if self.incomplete.is_none() {
            // A header is a map, so it never starts with text.
            if let Some(banner) = self.find_banner() {
                return Err(ClientError::Protocol {
                    reason: format!("{banner:?}"),
                });
            }
            let Some(frame) = self.pop_frame()? else {
                return Ok(None);
            };
            let ResponseHeader { error, seq } = decode(frame)?;
            let command = awaiting(seq);
            let error = if error.is_empty() {
                None
            } else {
                Some(error.into_owned())
            };
            let has_body = command.is_none_or(Command::response_has_body)
                && !error.as_deref().is_some_and(is_error_without_body);
            let body = match command {
                Some(Command::Leave) => frame.to_vec(),
                _ => Vec::new(),
            };
            let message = Message { seq, error, body };
            if !has_body {
                return Ok(Some(message));
            }
            self.incomplete = Some(message);
        }
        let Some(body) = self.pop_frame()?.map(<[u8]>::to_vec) else {
            return Ok(None);
        };
        Ok(self
            .incomplete
            .take()
            .map(|message| Message { body, ..message }))
    }

    fn find_banner(&self) -> Option<&str> {
        let bytes = self.undecoded();
        if !bytes.first()?.is_ascii() {
            return None;
        }
        find_text_protocol_banner(bytes)
    }

    /// Takes the next MessagePack object, or returns `None` if more input is needed.
    fn pop_frame(&mut self) -> Result<Option<&[u8]>> {
        let undecoded = self.buffer.get(self.offset..).unwrap_or_default();
        let scanned = self.scanner.scan(undecoded);
        let Some(len) = scanned.map_err(|error| ClientError::Protocol {
            reason: error.to_string(),
        })?
        else {
            return Ok(None);
        };
        self.scanner = FrameScanner::new(FRAME_BYTES_MAX);
        self.offset += len;
        Ok(undecoded.get(..len))
    }
}
