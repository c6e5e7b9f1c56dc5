//! Per-client input buffers.
//!
//! Input is normally processed in place, in the event loop's read buffer. An inbox holds only what
//! is left over: an incomplete command, or commands that must wait. An empty inbox owns no heap
//! memory.

use std::borrow::Cow;

use super::outbox::MemoryUsage;
use crate::util::msgpack::frame::{FrameScanner, FrameTooLong};

/// The input of one client that has been received but not processed.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    /// Always starts at a frame boundary.
    buffer: Vec<u8>,
    /// The progress of the MessagePack frame scanner, if the first frame is incomplete.
    scanner: Option<FrameScanner>,
    /// What this inbox contributes to [`MemoryUsage::input_bytes`].
    accounted_bytes: usize,
}

impl Inbox {
    /// Number of buffered bytes.
    pub(super) const fn len(&self) -> usize {
        self.buffer.len()
    }

    /// The memory of the client's input, in bytes, including what its protocol holds.
    pub(super) const fn accounted_bytes(&self) -> usize {
        self.accounted_bytes
    }

    /// Removes the buffered input, and returns it followed by `received`. The input stays accounted
    /// for until [`put_back`](Self::put_back) or [`clear`](Self::clear) is called.
    pub(super) fn take<'a>(&mut self, received: &'a [u8]) -> Cow<'a, [u8]> {
        if self.buffer.is_empty() {
            return Cow::Borrowed(received);
        }
        let mut input = std::mem::take(&mut self.buffer);
        input.extend_from_slice(received);
        Cow::Owned(input)
    }

    /// Buffers what remains of `input` after the first `consumed_len` bytes. `external_bytes` is
    /// the input that the protocol holds itself, such as a partial HTTP body.
    pub(super) fn put_back(
        &mut self,
        usage: &mut MemoryUsage,
        input: Cow<'_, [u8]>,
        consumed_len: usize,
        external_bytes: usize,
    ) {
        if consumed_len < input.len() {
            self.buffer = match input {
                Cow::Borrowed(bytes) => bytes.get(consumed_len..).unwrap_or_default().to_vec(),
                Cow::Owned(mut bytes) => {
                    bytes.drain(..consumed_len);
                    bytes
                }
            };
        }
        usage.input_bytes -= self.accounted_bytes;
        self.accounted_bytes = self.buffer.capacity() + external_bytes;
        usage.input_bytes += self.accounted_bytes;
    }

    /// Frees the input of a client whose commands will never run.
    pub(super) fn clear(&mut self, usage: &mut MemoryUsage) {
        usage.input_bytes -= self.accounted_bytes;
        *self = Self::default();
    }

    /// Whether an earlier [`scan_frame`](Self::scan_frame) has left a frame incomplete.
    pub(crate) const fn has_partial_frame(&self) -> bool {
        self.scanner.is_some()
    }

    /// Returns the length of the MessagePack frame at the start of `input`, or `None` if the frame
    /// is incomplete. The next call resumes where this one stopped, so a frame is scanned only
    /// once.
    #[inline]
    pub(crate) fn scan_frame(
        &mut self,
        input: &[u8],
        frame_bytes_max: usize,
    ) -> Result<Option<usize>, FrameTooLong> {
        let mut scanner = match self.scanner.take() {
            Some(scanner) => scanner,
            None => FrameScanner::new(frame_bytes_max),
        };
        let frame_len = scanner.scan(input)?;
        if frame_len.is_none() {
            self.scanner = Some(scanner);
        }
        Ok(frame_len)
    }
}
