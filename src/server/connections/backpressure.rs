//! Backpressure on the clients that publish events.
//!
//! If a client publishes events faster than a subscriber can read them, the subscriber's outbox
//! overflows and loses records even though the subscriber is reading at full speed. An event
//! therefore waits while one of its own subscribers is [lagging](lag_threshold_bytes) *and still
//! reading*. A subscriber that reads less than [`PROGRESS_BYTES_MIN`] within
//! [`SUBSCRIBER_STALL_TIMEOUT`] is considered stalled, and applies no backpressure until it has
//! caught up.
//!
//! The events of other nodes do not wait, and can keep a subscriber from ever catching up. Its
//! publishers therefore share an *allowance* of [`ALLOWANCE_BYTES`] per [`ALLOWANCE_PERIOD`] (a
//! fixed-window rate limit). Once its outbox is half full, or records hold a third of the memory
//! for clients, the allowance is a single event, so that it does not overflow a subscriber that is
//! barely faster than the other nodes. All allowances are renewed together, and the event that has
//! waited longest goes first. That event is therefore accepted within one period, however many of
//! its subscribers lag.
//!
//! A stalled subscriber that publishes to its own stream delays only itself by waiting. Its event
//! waits until it has read its responses. Waiting for it to catch up could take forever, because
//! the events of others keep arriving.
//!
//! Only what the socket accepts counts as read. TCP reopens a full receive window in steps that
//! usually exceed [`PROGRESS_BYTES_MIN`], and the subscriber must then read one step per period.
//!
//! The allowance can fill half of the subscriber's queue, which leaves the other half for a burst
//! from other nodes. Beyond that half, its single events can still overflow a subscriber that has
//! no rate to spare.

use std::collections::BTreeMap;
use std::time::Duration;

use super::connection::{CommandId, SubscriberPace};
use super::{ConnectionId, ConnectionTimer, Connections, PauseReason};

/// How long a lagging subscriber may go without progress before it is considered stalled.
pub(super) const SUBSCRIBER_STALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum number of bytes that a subscriber must read within [`SUBSCRIBER_STALL_TIMEOUT`] to count
/// as making progress.
const PROGRESS_BYTES_MIN: usize = 32 * 1024;
/// Interval at which the allowances are renewed.
const ALLOWANCE_PERIOD: Duration = SUBSCRIBER_STALL_TIMEOUT;
/// How many bytes publishers may add to a lagging subscriber's outbox per period. A subscriber that
/// has not stalled reads at least as many.
const ALLOWANCE_BYTES: usize = PROGRESS_BYTES_MIN;
/// Approximate number of bytes by which an event's record exceeds its command.
const RECORD_OVERHEAD_BYTES: usize = 64;
/// Upper bound on the outbox size at which a subscriber counts as lagging.
const LAG_THRESHOLD_BYTES_MAX: usize = 512 * 1024;

/// Outbox size above which a subscriber is lagging. The threshold leaves headroom for the records
/// that arrive before publishers are paused.
#[inline]
pub(super) fn lag_threshold_bytes(outbox_bytes_max: usize) -> usize {
    (outbox_bytes_max / 4).min(LAG_THRESHOLD_BYTES_MAX)
}

/// What holds up the publishers, and the line in which they wait.
#[derive(Debug, Default)]
pub(super) struct Publishers {
    /// Number of lagging subscribers that are applying backpressure to publishers.
    lagging_count: usize,
    /// Whether the cluster is at capacity for events, which also applies backpressure to
    /// publishers.
    is_cluster_full: bool,
    /// The bytes that publishers have sent to each lagging subscriber in the current period, by
    /// numeric ID. A [`ConnectionTimer::RenewAllowances`] is set unless the map is empty.
    spent_allowances: BTreeMap<u64, usize>,
    /// Publishers paused by backpressure, each with its wait ticket.
    paused: Vec<(u64, ConnectionId)>,
    /// The place in line of each publisher whose next event has had to wait, by numeric ID. A
    /// publisher keeps its ticket until that event is accepted, and lower tickets go first.
    wait_tickets: BTreeMap<u64, u64>,
    next_wait_ticket: u64,
}

impl Publishers {
    /// Counts a subscriber that has begun to lag.
    pub(super) const fn add_lagging_subscriber(&mut self) {
        self.lagging_count += 1;
    }

    /// Adds a paused publisher. An event that has waited before keeps its place in line.
    fn wait_in_line(&mut self, id: ConnectionId) {
        let entry = self.wait_tickets.entry(id.as_u64());
        let ticket = *entry.or_insert(self.next_wait_ticket);
        self.next_wait_ticket += 1;
        self.paused.push((ticket, id));
    }

    /// Gives up the place of a publisher whose event is accepted, or that has disconnected.
    #[inline]
    pub(super) fn leave_line(&mut self, id: ConnectionId) {
        if !self.wait_tickets.is_empty() {
            self.wait_tickets.remove(&id.as_u64());
        }
    }

    /// Removes the publishers that may try again, each with its ticket. There may be room for only
    /// one event, so the event that has waited longest goes first.
    fn take_resumable(&mut self) -> Vec<(u64, ConnectionId)> {
        if self.is_cluster_full {
            return Vec::new();
        }
        self.paused.sort();
        std::mem::take(&mut self.paused)
    }
}

impl Connections {
    /// Records whether the cluster has capacity for another event.
    pub(crate) fn set_cluster_has_capacity(&mut self, has_capacity: bool) {
        let was_full = self.publishers.is_cluster_full;
        self.publishers.is_cluster_full = !has_capacity;
        if was_full {
            self.resume_publishers();
        }
    }

    /// Whether the cluster is applying backpressure to publishers.
    pub(crate) const fn awaits_cluster_capacity(&self) -> bool {
        self.publishers.is_cluster_full
    }

    /// Whether a subscriber may delay `publisher`, which must then look up the subscribers of its
    /// event.
    #[inline]
    pub(crate) fn may_wait_for_subscribers(&self, publisher: ConnectionId) -> bool {
        self.publishers.lagging_count > 0 || self.is_stalled_with_response(publisher)
    }

    #[inline]
    fn is_stalled_with_response(&self, id: ConnectionId) -> bool {
        self.get(id).is_some_and(|connection| {
            matches!(connection.pace, SubscriberPace::Stalled) && connection.outbox.has_response()
        })
    }

    /// Pauses a publisher if the cluster is at capacity, or if its event must wait for one of its
    /// `subscribers`. Returns whether the publisher was paused.
    ///
    /// Otherwise, the event's `command_len` is charged to the allowances, so the caller must not
    /// defer the event for another reason.
    #[inline]
    pub(crate) fn apply_backpressure(
        &mut self,
        publisher: ConnectionId,
        subscribers: &[CommandId],
        command_len: usize,
    ) -> bool {
        let is_own = |subscriber: &CommandId| subscriber.connection == publisher;
        if subscribers.iter().any(is_own) && self.is_stalled_with_response(publisher) {
            self.pause(publisher, PauseReason::OwnStream);
            return true;
        }

        let is_spent = |subscriber: &CommandId| self.is_allowance_spent(subscriber.connection);
        if self.publishers.is_cluster_full || subscribers.iter().any(is_spent) {
            self.publishers.wait_in_line(publisher);
            self.pause(publisher, PauseReason::Backpressure);
            return true;
        }

        for subscriber in subscribers {
            self.charge_allowance(subscriber.connection, command_len + RECORD_OVERHEAD_BYTES);
        }
        self.publishers.leave_line(publisher);
        false
    }

    /// Returns the size of a subscriber's outbox if the subscriber is lagging.
    fn lag_bytes(&self, id: ConnectionId) -> Option<usize> {
        let connection = self.get(id)?;
        match connection.pace {
            SubscriberPace::Lagging { .. } => Some(connection.outbox.len()),
            SubscriberPace::CaughtUp | SubscriberPace::Stalled => None,
        }
    }

    /// Whether a subscriber is lagging, and takes no more events of publishers in this period.
    fn is_allowance_spent(&self, id: ConnectionId) -> bool {
        let Some(lag_bytes) = self.lag_bytes(id) else {
            return false;
        };
        let Some(spent_bytes) = self.publishers.spent_allowances.get(&id.as_u64()) else {
            return false;
        };
        if *spent_bytes >= ALLOWANCE_BYTES || lag_bytes > self.config.outbox_bytes_max / 2 {
            return true;
        }
        // Several outboxes can exhaust the memory before any is half full. By default, a third of
        // the memory equals half of one outbox.
        let usage = self.memory_usage();
        usage.record_bytes + usage.reference_bytes > self.config.memory_bytes_max / 3
    }

    /// Charges a record to a subscriber's allowance, if the subscriber is lagging. The first charge
    /// starts a period.
    fn charge_allowance(&mut self, id: ConnectionId, record_len: usize) {
        if self.lag_bytes(id).is_none() {
            return;
        }
        if self.publishers.spent_allowances.is_empty() {
            let renew_at = self.now + ALLOWANCE_PERIOD;
            self.timers
                .insert(renew_at, ConnectionTimer::RenewAllowances);
        }
        *self
            .publishers
            .spent_allowances
            .entry(id.as_u64())
            .or_default() += record_len;
    }

    /// Ends the current period of the allowances.
    pub(super) fn renew_allowances(&mut self) {
        self.publishers.spent_allowances.clear();
        self.resume_publishers();
    }

    /// Lets the paused publishers try again, because a subscriber has stopped lagging, the
    /// allowances have been renewed, or the cluster has capacity.
    fn resume_publishers(&mut self) {
        for (_, id) in self.publishers.take_resumable() {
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
            self.publishers.lagging_count -= 1;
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
                self.publishers.lagging_count -= 1;
                self.resume_publishers();
            }
            SubscriberPace::CaughtUp | SubscriberPace::Stalled => {}
        }
    }
}
