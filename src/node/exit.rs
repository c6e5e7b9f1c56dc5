//! The ways in which a node's event loop can finish, and the signals that conventionally request a shutdown.

use std::io;

/// The conventional termination signals, `SIGINT` and `SIGTERM`. Pass them to
/// [`Server::watch_signals`](super::Server::watch_signals).
pub const TERMINATION_SIGNALS: [i32; 2] =
    [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM];

/// Why [`Server::run`](super::Server::run) returned without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    /// The node left the cluster gracefully, at the request of a client, a signal or the application.
    Left,
    /// The node left gracefully, but no other member has confirmed its last user events, so they may be lost.
    LeftUnconfirmed {
        /// An upper bound on the number of events that may be lost.
        event_count: u64,
    },
    /// The node stopped without leaving, so other members will consider it failed.
    Stopped,
}

/// An error that stopped a node unexpectedly.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// Polling for I/O events failed.
    #[error("failed to poll for events: {0}")]
    Poll(#[from] io::Error),
    /// Another node has the same name, and the cluster resolved the conflict in favor of that node. Holds the
    /// explanation for the operator.
    #[error("{0}")]
    NameConflictLost(String),
}
