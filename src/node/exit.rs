//! Why a node ends, and the signals that ask it to.

use std::io;

/// The signals with which people and service managers end a program: SIGINT and SIGTERM. Pass them to
/// [`Server::watch_signals`](super::Server::watch_signals).
pub const END_SIGNALS: [i32; 2] = [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM];

/// How a node ended that was asked to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// It has left the cluster, because a client, a signal or the program wanted it.
    Left,
    /// It was stopped without leaving. To the others it has failed.
    Stopped,
}

/// Why a node ended that nobody asked to.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The system's poll failed.
    #[error("failed to poll for events: {0}")]
    Poll(#[from] io::Error),
    /// The cluster has decided that another node owns this node's name.
    #[error("{0}")]
    Evicted(String),
}
