//! The result of non-blocking I/O, which the reactor also reports to the sans-I/O server.

use std::io;

/// The outcome of one non-blocking read or write.
#[derive(Debug)]
pub(crate) enum IoOutcome {
    /// This many bytes were transferred.
    Transferred(usize),
    /// The peer has closed its side.
    Eof,
    /// The operation would block. A readiness event will signal when to retry.
    WouldBlock,
    /// The connection is broken.
    Failed(io::Error),
}
