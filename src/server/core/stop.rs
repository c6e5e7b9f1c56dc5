//! The last stage of a stop, which every driver of a node shares: the cluster shuts down, the
//! queued events get a second to be sent, and the node warns of any that remain.

use std::time::{Duration, Instant};

use super::NodeCore;

/// How long a stopping node may take to send its events, and its clients to read their output.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

impl NodeCore {
    /// Shuts the cluster down, unless the owner has done so earlier, and starts the flush.
    pub(crate) fn begin_stop(&mut self, now: Instant) {
        self.with_cluster(now, |serf| serf.shutdown(now));
        self.flush_deadline.get_or_insert(now + FLUSH_TIMEOUT);
    }

    /// When the flush ends at the latest. `None` until the node has begun to stop.
    pub(crate) const fn flush_deadline(&self) -> Option<Instant> {
        self.flush_deadline
    }

    /// Whether the node is stopping, and has no event left to wait for.
    pub(crate) fn is_flushed(&self, now: Instant) -> bool {
        self.flush_deadline
            .is_some_and(|deadline| deadline <= now || !self.cluster.has_queued_events())
    }

    /// Call this when the driver stops sending for good.
    pub(crate) fn finish_stop(&self) {
        self.cluster.warn_if_events_are_unsent();
    }
}
