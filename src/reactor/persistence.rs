//! The interface through which the server persists a cluster's state without knowing the cluster's type.
//!
//! The cluster is sans-I/O, so it only requests writes. An implementation of [`Persistence`] performs them off the
//! event loop and reports the results.

use std::time::Instant;

/// Executes the file writes that a cluster of type `C` requests.
pub(super) trait Persistence<C>: Send {
    /// Starts the writes that the cluster has requested and reports completed writes back to it, without blocking.
    /// Returns whether any progress was made. The event loop is woken when a write completes.
    fn drive_writes(&mut self, now: Instant, cluster: &mut C) -> bool;

    /// Whether the cluster has a write that can start now.
    fn has_pending_write(&self, cluster: &C) -> bool;

    /// Flushes all pending writes at shutdown, blocking until they complete.
    fn flush_blocking(&mut self, now: Instant, cluster: &mut C);
}
