//! The read path from a client's socket to its protocol.
//!
//! The driver supplies the read itself. This module limits it to the client's read window, and
//! records whether input may remain in the socket. The event loop, the simulator and the unit tests
//! share this code, so they all split a pipeline in the same way.

use std::io;
use std::time::Instant;

use super::NodeCore;
use crate::server::connections::ConnectionId;
use crate::util::io_outcome::IoOutcome;

/// How a read has ended, which tells the driver when to read from that client again.
#[derive(Debug)]
pub enum ReadStatus {
    /// The read window is closed, so nothing was read. Retry after the client's next flush.
    Suspended,
    /// The read has reached its limit, so the socket may hold more input.
    Full,
    /// The read has returned fewer bytes than its limit.
    Short,
    /// The socket had no input, or has reached end of stream.
    Empty,
    /// The connection is broken, and the driver must close it.
    Failed(io::Error),
}

impl NodeCore {
    /// Reads once from a client, and executes the commands that its input completes. `read` is
    /// called with the part of `buffer` that the client may fill, unless that part is empty.
    pub(crate) fn read_client(
        &mut self,
        now: Instant,
        id: ConnectionId,
        buffer: &mut [u8],
        read: impl FnOnce(&mut [u8]) -> IoOutcome,
    ) -> ReadStatus {
        let connections = self.connections_mut();
        let read_len_max = connections.read_len_max(id).min(buffer.len());
        if read_len_max == 0 {
            connections.set_has_unread_input(id, true);
            return ReadStatus::Suspended;
        }

        let outcome = read(&mut buffer[..read_len_max]);
        let is_full = matches!(outcome, IoOutcome::Transferred(len) if len == read_len_max);
        connections.set_has_unread_input(id, is_full);
        match outcome {
            IoOutcome::Transferred(read_len) => {
                let received = &mut buffer[..read_len];
                self.handle_client_bytes(now, id, received);
                // A command may contain an encryption key or the auth token, which would otherwise
                // stay in the buffer until a longer read overwrites it.
                received.fill(0);
                if is_full {
                    ReadStatus::Full
                } else {
                    ReadStatus::Short
                }
            }
            IoOutcome::Eof => {
                self.handle_eof(now, id);
                ReadStatus::Empty
            }
            IoOutcome::WouldBlock => ReadStatus::Empty,
            IoOutcome::Failed(error) => ReadStatus::Failed(error),
        }
    }

    /// Reads once from a simulated socket. `socket` holds the bytes that the client has sent and
    /// the server has not read, and is advanced past the bytes that this call reads.
    #[cfg(feature = "internal")]
    pub fn read_simulated_client(
        &mut self,
        now: Instant,
        id: ConnectionId,
        socket: &mut &[u8],
    ) -> ReadStatus {
        // The event loop's buffer has the same size.
        let mut buffer = vec![0; 64 * 1024];
        self.read_client(now, id, &mut buffer, |buffer| {
            match io::Read::read(socket, buffer) {
                Ok(0) => IoOutcome::WouldBlock,
                Ok(read_len) => IoOutcome::Transferred(read_len),
                Err(error) => IoOutcome::Failed(error),
            }
        })
    }
}
