//! The ways in which a node's event loop can finish, and the signals that conventionally request a shutdown.

use std::io;

/// The conventional termination signals, `SIGINT` and `SIGTERM`. Pass them to
/// [`Server::watch_signals`](super::Server::watch_signals).
pub const TERMINATION_SIGNALS: [i32; 2] =
    [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM];

/// Why the event loop finished, in the cases that are not errors.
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
    /// The node was evicted from the cluster because it lost a name conflict with another node. Holds the reason.
    #[error("{0}")]
    NameConflictLost(String),
}
