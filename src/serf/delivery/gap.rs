//! Retry state for a *gap*: consecutive user events of one sender that this node is missing, and must fetch from a
//! peer.
//!
//! Repair attempts use truncated exponential backoff. A peer that responds to a sync without the next event counts
//! as a negative acknowledgment (NACK). Abandoning a gap loses its events for good, so it takes either a quorum of
//! NACKs with a confirmed eviction, or [`GAP_TIMEOUT`] without any progress.

use std::time::{Duration, Instant};

use super::log::Millis;
use crate::model::NodeName;

/// Maximum time for which a missing event delays the later events of its sender.
pub(super) const GAP_TIMEOUT: Duration = Duration::from_secs(30);
/// Replaces `GAP_TIMEOUT` on a node that has never had a peer, and so has nobody to fetch events from. If a cluster
/// still lists this node as a member, some member probes the node within this time, and a repair becomes possible.
pub(super) const GAP_TIMEOUT_WITHOUT_PEER: Duration = Duration::from_secs(4);
/// Maximum delay between two repair attempts.
const REPAIR_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Number of NACKs that are needed to abandon a gap early. In a smaller cluster, a NACK from every peer suffices.
pub(super) const NACK_QUORUM: usize = 3;
/// Maximum number of NACKs that are stored per gap.
const NACKS_MAX: usize = 16;

/// A peer's report that it has evicted the events up to `last_seq` from its log, and so can no longer supply them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EvictionReport {
    pub(super) last_seq: u64,
    /// When event `last_seq` was sent.
    pub(super) sent_at: Millis,
}

/// The repair state of one gap. It is reset whenever the sender's next event is delivered or skipped.
#[derive(Debug)]
pub(super) struct GapRepair {
    /// When the node noticed that events were missing.
    pub(super) opened_at: Instant,
    /// When the next repair attempt is due.
    pub(super) retry_at: Instant,
    /// When to give up and skip the missing events.
    pub(super) abandon_at: Instant,
    /// Number of attempts without a response. Each failure rotates the choice to another peer.
    pub(super) failure_count: usize,
    /// The peers that have responded without the next event, oldest first.
    nack_senders: Vec<NodeName>,
    /// Of the evictions that peers have reported, the one with the lowest sequence number. A NACK alone is no
    /// evidence of loss, because the peer may only be lagging: after a partition, all nodes on one side lack the
    /// same events.
    pub(super) lowest_eviction: Option<EvictionReport>,
}

impl GapRepair {
    /// Opens a gap. The first repair waits for `first_retry_delay`, so that reordered packets can still arrive.
    pub(super) fn new(now: Instant, first_retry_delay: Duration, timeout: Duration) -> Self {
        Self {
            opened_at: now,
            retry_at: now + first_retry_delay,
            abandon_at: now + timeout,
            failure_count: 0,
            nack_senders: Vec::new(),
            lowest_eviction: None,
        }
    }

    /// Schedules the next attempt after half the age of the gap, but at least `delay_min`. Each delay adds to the
    /// age, so the delays grow exponentially until they reach `REPAIR_BACKOFF_MAX`.
    pub(super) fn back_off(&mut self, now: Instant, delay_min: Duration) {
        let age = now.saturating_duration_since(self.opened_at);
        self.retry_at = now + (age / 2).min(REPAIR_BACKOFF_MAX).max(delay_min);
    }

    pub(super) fn has_nack_from(&self, peer: &str) -> bool {
        self.nack_senders.iter().any(|name| **name == *peer)
    }

    pub(super) const fn nack_count(&self) -> usize {
        self.nack_senders.len()
    }

    /// Records that a peer does not have the next event. `eviction` is set if the peer had the event and has evicted
    /// it.
    pub(super) fn record_nack(&mut self, peer: &str, eviction: Option<EvictionReport>) {
        if !self.has_nack_from(peer) {
            if self.nack_senders.len() == NACKS_MAX {
                self.nack_senders.remove(0);
            }
            self.nack_senders.push(peer.into());
        }
        self.lowest_eviction = self.lowest_eviction.into_iter().chain(eviction).min();
    }
}
