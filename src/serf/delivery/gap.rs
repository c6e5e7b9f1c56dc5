//! Retry state for a gap: a run of events that is missing from one origin.
//!
//! Repair attempts use truncated exponential backoff. A peer that responds to a sync without the next event counts as a negative
//! acknowledgment (NACK). Abandoning a gap loses its events for good, so it takes either a quorum of NACKs with a confirmed
//! eviction, or [`GAP_TIMEOUT`] without any progress.

use std::time::{Duration, Instant};

use super::log::Millis;
use crate::model::NodeName;

/// Maximum time for which a missing event delays the later events of its sender.
pub(super) const GAP_TIMEOUT: Duration = Duration::from_secs(30);
/// Replaces `GAP_TIMEOUT` on a node that has never had a peer, and so cannot sync. The wait is long enough for a
/// cluster that still lists the node to probe it, which gives the node a peer.
pub(super) const GAP_TIMEOUT_WITHOUT_PEER: Duration = Duration::from_secs(4);
/// Maximum delay between two repair attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Number of NACKs that are needed to abandon a gap early. In a smaller cluster, a NACK from every peer suffices.
pub(super) const NACK_QUORUM: usize = 3;
/// Maximum number of NACKs that are stored per gap.
const NACKS_MAX: usize = 16;

/// The highest sequence number that a peer has evicted from its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Eviction {
    pub(super) last_seq: u64,
    /// When that event was sent.
    pub(super) sent_at: Millis,
}

/// The repair state of one gap. It is reset whenever the origin's cursor advances.
#[derive(Debug)]
pub(super) struct Gap {
    pub(super) opened_at: Instant,
    /// When the next repair attempt is due.
    pub(super) retry_at: Instant,
    /// When to give up and skip the missing events.
    pub(super) abandon_at: Instant,
    /// Number of attempts without a response. Each failure rotates the choice to another peer.
    pub(super) failure_count: usize,
    /// The peers that have responded without the next event, oldest first.
    nacked_by: Vec<NodeName>,
    /// The lowest eviction that any peer has reported. A NACK alone is no evidence of loss, because the peer may only be
    /// lagging: after a partition, all nodes on one side lack the same events.
    pub(super) evicted: Option<Eviction>,
}

impl Gap {
    /// Opens a gap. The first repair waits for `first_retry_delay`, so that reordered packets can still arrive.
    pub(super) fn new(now: Instant, first_retry_delay: Duration, timeout: Duration) -> Self {
        Self {
            opened_at: now,
            retry_at: now + first_retry_delay,
            abandon_at: now + timeout,
            failure_count: 0,
            nacked_by: Vec::new(),
            evicted: None,
        }
    }

    /// Schedules the next attempt. The delay is proportional to the age of the gap, so it grows exponentially.
    pub(super) fn back_off(&mut self, now: Instant, delay_min: Duration) {
        let age = now.saturating_duration_since(self.opened_at);
        self.retry_at = now + (age / 2).min(BACKOFF_MAX).max(delay_min);
    }

    pub(super) fn has_nack_from(&self, peer: &str) -> bool {
        self.nacked_by.iter().any(|name| **name == *peer)
    }

    pub(super) const fn nack_count(&self) -> usize {
        self.nacked_by.len()
    }

    /// Records that a peer does not have the next event. `evicted` is set if the peer had the event and has evicted it.
    pub(super) fn record_nack(&mut self, peer: &str, evicted: Option<Eviction>) {
        if !self.has_nack_from(peer) {
            if self.nacked_by.len() == NACKS_MAX {
                self.nacked_by.remove(0);
            }
            self.nacked_by.push(peer.into());
        }
        self.evicted = self.evicted.into_iter().chain(evicted).min();
    }
}
