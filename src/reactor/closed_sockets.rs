//! Bounds the kernel memory of the connections of unauthenticated clients that the server has
//! closed. It is used only if the memory budget sets `send_buffer_bytes`.
//!
//! The kernel keeps a closed socket and its output for minutes if the peer does not read, and
//! charges both to this process's cgroup, beyond every connection limit. A reset frees that memory,
//! but would also cut off an honest client that reads slowly. [`ClosedSockets`] therefore shuts a
//! socket down but keeps its file descriptor, so that it can still reset the oldest connection once
//! too many remain.
//!
//! At most 16 such sockets remain, and they take at most a sixteenth of the process's file
//! descriptors.

use std::collections::VecDeque;

use mio::Registry;

use super::process;
use super::socket::StreamSocket;

#[derive(Debug)]
struct ClosedSocket {
    socket: StreamSocket,
    /// The connection slot under whose poll token the socket was registered.
    slot: usize,
}

/// The sockets of former clients that may still hold output, oldest first.
#[derive(Debug, Default)]
pub(super) struct ClosedSockets {
    sockets: VecDeque<ClosedSocket>,
}

impl ClosedSockets {
    /// Closes the connection of `slot` as its peer sees it. Releases the sockets whose connections
    /// have ended since the last call, and resets the oldest one if too many remain.
    pub(super) fn push(&mut self, slot: usize, socket: StreamSocket) {
        socket.shutdown_both();
        self.sockets.push_back(ClosedSocket { socket, slot });
        self.sockets
            .retain(|closed| closed.socket.is_tcp_connected());
        if self.sockets.len() > process::closed_sockets_max()
            && let Some(oldest) = self.sockets.pop_front()
        {
            oldest.socket.discard_unsent_on_close();
        }
    }

    /// Keeps the readiness events of earlier sockets from reaching the next client of `slot`.
    pub(super) fn deregister_slot(&mut self, registry: &Registry, slot: usize) {
        for closed in &mut self.sockets {
            if closed.slot == slot {
                closed.socket.deregister(registry);
            }
        }
    }

    /// Leaves the remaining output to the kernel.
    pub(super) fn clear(&mut self) {
        self.sockets.clear();
    }
}
