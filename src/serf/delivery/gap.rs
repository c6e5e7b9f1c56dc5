//! A gap in an origin's events: when to retry the repair, whom to ask, and when to give up.
//!
//! Retries back off exponentially. Giving up is final, so it takes either evidence that the events no longer exist, or
//! [`WAIT_MAX`] without any progress.

use std::time::{Duration, Instant};

use super::log::Millis;
use crate::model::NodeName;

/// Longest time for which a missing event delays the later events of its sender.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);
/// The same for a node that has never had a peer, and so has nobody to ask. Members that still list it probe it within this time.
pub(super) const WAIT_WITHOUT_PEER: Duration = Duration::from_secs(4);
/// Longest delay between two attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Number of members that must lack the events before they are given up, if the cluster has that many.
pub(super) const WITNESSES: usize = 3;
/// Most members that are remembered as lacking the events.
const LACKING_MAX: usize = 16;

/// The last of a run of events that a member has passed but does not retain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Evicted {
    pub(super) through: u64,
    /// When that event was sent.
    pub(super) time: Millis,
}

/// The state of one gap. It starts anew whenever the origin's cursor moves.
#[derive(Debug)]
pub(super) struct Gap {
    pub(super) since: Instant,
    pub(super) retry_at: Instant,
    pub(super) give_up_at: Instant,
    /// Number of attempts that got no response. It rotates the choice of the next member.
    pub(super) failures: usize,
    /// Members that have responded without the next event.
    lacking: Vec<NodeName>,
    /// The smallest loss that a member has confirmed. Members that are only behind confirm nothing: after a partition, the whole
    /// side of this node lacks the same events.
    pub(super) evicted: Option<Evicted>,
}

impl Gap {
    /// A gap that is repaired after `delay`, which lets reordered packets arrive, and is given up after `wait`.
    pub(super) fn new(now: Instant, delay: Duration, wait: Duration) -> Self {
        Self {
            since: now,
            retry_at: now + delay,
            give_up_at: now + wait,
            failures: 0,
            lacking: Vec::new(),
            evicted: None,
        }
    }

    /// Schedules the next attempt. The delay is proportional to the age of the gap, so it grows exponentially.
    pub(super) fn back_off(&mut self, now: Instant, delay_min: Duration) {
        let age = now.saturating_duration_since(self.since);
        self.retry_at = now + (age / 2).min(BACKOFF_MAX).max(delay_min);
    }

    pub(super) fn is_lacking(&self, member: &str) -> bool {
        self.lacking.iter().any(|name| **name == *member)
    }

    /// Number of members that lack the next event.
    pub(super) const fn lacking(&self) -> usize {
        self.lacking.len()
    }

    /// Records that a member does not have the next event.
    pub(super) fn note_lacking(&mut self, member: &str, evicted: Option<Evicted>) {
        if !self.is_lacking(member) {
            if self.lacking.len() == LACKING_MAX {
                self.lacking.remove(0);
            }
            self.lacking.push(member.into());
        }
        self.evicted = self.evicted.into_iter().chain(evicted).min();
    }
}
