//! Backpressure on the clients that publish events.
//!
//! If a client publishes events faster than a subscriber can read them, the subscriber's outbox
//! overflows and loses records even though the subscriber is reading at full speed. An event
//! therefore waits while one of its own subscribers is [lagging](lag_threshold_bytes) *and still
//! reading*. A subscriber that reads less than [`PROGRESS_BYTES_MIN`] within
//! [`SUBSCRIBER_STALL_TIMEOUT`] is considered stalled, and applies no backpressure until it has
//! caught up. At worst, a slow subscriber can delay the publishers of its events by one
//! [`SUBSCRIBER_STALL_TIMEOUT`] period or throttle them to that minimum rate.
//!
//! A stalled subscriber that publishes to its own stream delays only itself by waiting. Its event
//! waits until it has read its responses. Waiting for it to catch up could take forever, because
//! the events of others keep arriving.
//!
//! Only what the socket accepts counts as read. TCP reopens a full receive window in steps that
//! usually exceed [`PROGRESS_BYTES_MIN`], and the subscriber must then read one step per period.

use std::time::Duration;

use super::connection::{CommandId, SubscriberPace};
use super::{ConnectionId, ConnectionTimer, Connections, PauseReason};

/// How long a lagging subscriber may go without progress before it is considered stalled.
pub(super) const SUBSCRIBER_STALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum number of bytes that a subscriber must read within [`SUBSCRIBER_STALL_TIMEOUT`] to count
/// as making progress.
const PROGRESS_BYTES_MIN: usize = 32 * 1024;
/// Upper bound on the outbox size at which a subscriber counts as lagging.
const LAG_THRESHOLD_BYTES_MAX: usize = 512 * 1024;

/// Outbox size above which a subscriber is lagging. The threshold leaves headroom for the records
/// that arrive before publishers are paused.
#[inline]
pub(super) fn lag_threshold_bytes(outbox_bytes_max: usize) -> usize {
    (outbox_bytes_max / 4).min(LAG_THRESHOLD_BYTES_MAX)
}

impl Connections {
    /// Records whether the cluster has capacity for another event.
    pub(crate) fn set_cluster_has_capacity(&mut self, has_capacity: bool) {
        let was_full = self.is_cluster_full;
        self.is_cluster_full = !has_capacity;
        if was_full {
            self.resume_publishers();
        }
    }

    /// Whether the cluster is applying backpressure to publishers.
    pub(crate) const fn awaits_cluster_capacity(&self) -> bool {
        self.is_cluster_full
    }

    /// Whether a subscriber may delay `publisher`, which must then look up the subscribers of its
    /// event.
    #[inline]
    pub(crate) fn may_wait_for_subscribers(&self, publisher: ConnectionId) -> bool {
        self.lagging_count > 0 || self.is_stalled_with_response(publisher)
    }

    #[inline]
    fn is_stalled_with_response(&self, id: ConnectionId) -> bool {
        self.get(id).is_some_and(|connection| {
            matches!(connection.pace, SubscriberPace::Stalled) && connection.outbox.has_response()
        })
    }

    /// Pauses a publisher if the cluster is at capacity, or if its event must wait for one of its
    /// `subscribers`. Returns whether the publisher was paused.
    #[inline]
    pub(crate) fn apply_backpressure(
        &mut self,
        publisher: ConnectionId,
        subscribers: &[CommandId],
    ) -> bool {
        let is_own = |subscriber: &CommandId| subscriber.connection == publisher;
        if subscribers.iter().any(is_own) && self.is_stalled_with_response(publisher) {
            self.pause(publisher, PauseReason::OwnStream);
            return true;
        }

        let is_lagging = |subscriber: &CommandId| {
            let pace = self
                .get(subscriber.connection)
                .map(|connection| connection.pace);
            matches!(pace, Some(SubscriberPace::Lagging { .. }))
        };
        let must_wait = self.is_cluster_full || subscribers.iter().any(is_lagging);
        if must_wait {
            self.pause(publisher, PauseReason::Backpressure);
            self.paused_publishers.push(publisher);
        }
        must_wait
    }

    /// Lets the paused publishers try again, because a subscriber has stopped lagging or the
    /// cluster has capacity.
    ///
    /// The capacity may suffice for only one publisher, so publishers take turns going first,
    /// round-robin by ID.
    fn resume_publishers(&mut self) {
        if self.paused_publishers.is_empty() || self.is_cluster_full {
            return;
        }
        let mut publishers = std::mem::take(&mut self.paused_publishers);
        publishers.sort();
        // Move the publishers that have already had their turn at going first to the back.
        let served_count = publishers.partition_point(|id| Some(*id) <= self.round_robin_cursor);
        publishers.rotate_left(served_count);
        self.round_robin_cursor = publishers.first().copied();
        for id in publishers {
            self.resume(id);
        }
    }

    /// Updates a subscriber's pace after it has read `sent_len` bytes.
    pub(super) fn update_subscriber_pace(&mut self, id: ConnectionId, sent_len: usize) {
        let Some(connection) = self.slab.get_mut(id) else {
            return;
        };
        // Hysteresis: a subscriber has caught up only below half of the threshold.
        if connection.outbox.len() < lag_threshold_bytes(self.config.outbox_bytes_max) / 2 {
            let pace = std::mem::replace(&mut connection.pace, SubscriberPace::CaughtUp);
            self.release_backpressure(pace);
        } else if let SubscriberPace::Lagging { sent_bytes, .. } = &mut connection.pace {
            *sent_bytes += sent_len;
        }
    }

    /// Stops applying backpressure for a subscriber that has caught up or disconnected.
    pub(super) fn release_backpressure(&mut self, pace: SubscriberPace) {
        if let SubscriberPace::Lagging { timer, .. } = pace {
            self.timers.cancel(timer);
            self.lagging_count -= 1;
            self.resume_publishers();
        }
    }

    /// Marks a lagging subscriber as stalled unless it has made progress since the last check.
    pub(super) fn mark_stalled_if_idle(&mut self, id: ConnectionId) {
        let Some(connection) = self.slab.get_mut(id) else {
            return;
        };
        match &mut connection.pace {
            SubscriberPace::Lagging { timer, sent_bytes } if *sent_bytes >= PROGRESS_BYTES_MIN => {
                *timer = self.timers.insert(
                    self.now + SUBSCRIBER_STALL_TIMEOUT,
                    ConnectionTimer::StallCheck(id),
                );
                *sent_bytes = 0;
            }
            pace @ SubscriberPace::Lagging { .. } => {
                *pace = SubscriberPace::Stalled;
                self.lagging_count -= 1;
                self.resume_publishers();
            }
            SubscriberPace::CaughtUp | SubscriberPace::Stalled => {}
        }
    }
}
