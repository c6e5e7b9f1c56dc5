//! The interface between the server and a cluster's persistence layer.

use std::time::Instant;

/// Persists a cluster's files to disk.
pub(super) trait FileKeeper<C>: Send {
    /// Starts the writes that the cluster has requested and reports completed writes back to it, without blocking. Returns
    /// whether any progress was made. The event loop is woken when a write completes.
    fn carry_out(&mut self, now: Instant, cluster: &mut C) -> bool;

    /// Whether the cluster has a write that can start now.
    fn is_pending(&self, cluster: &C) -> bool;

    /// Flushes all pending writes at shutdown, blocking until they complete.
    fn finish(&mut self, now: Instant, cluster: &mut C);
}
