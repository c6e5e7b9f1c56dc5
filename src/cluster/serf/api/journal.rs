//! The methods with which an application keeps its delivered events across a restart or a crash.
//!
//! - **The agent's journal** of the user events that wait for handlers starts with
//!   [`Serf::open_journal`]. The agent must pass each delivered event to
//!   [`Serf::record_in_journal`] before the driver polls the next file write.
//!   `agent::handlers::journal` defines the journal's terms.
//! - **Early writes** record deliveries before the flush interval has passed, so that a crash does
//!   not repeat a handler. [`Serf::save_deliveries`] requests the write.
//! - **An embedded node's unread events** do not use the journal. The node saves their number while
//!   it runs, with [`Serf::save_unreported_loss`], and the events themselves when it stops, with
//!   [`Serf::save_events`].
//!
//! Without a snapshot, these methods save and restore nothing.

use std::time::Instant;

use crate::cluster::serf::snapshot::{SavedEvent, Snapshot};
use crate::cluster::serf::{JournalChange, Serf, WaitingEvent};
use crate::model::ClusterEvent;
use crate::util::log::{info, warn};
use crate::util::lossless;

impl Serf {
    /// Starts the journal for a queue of at most `queue_bytes_max`. Returns the restored events,
    /// numbered from 0. If there are any, a [hold](Self::set_journal_held) begins.
    pub fn open_journal(
        &mut self,
        queue_bytes_max: usize,
        queue_bytes_of: fn(&ClusterEvent) -> usize,
    ) -> Vec<WaitingEvent> {
        match &mut self.file_writes.snapshot {
            Some(snapshot) => snapshot.open_journal(queue_bytes_max, queue_bytes_of),
            None => Vec::new(),
        }
    }

    /// Records a change to the application's queue.
    pub fn record_in_journal(&mut self, now: Instant, change: JournalChange) {
        if let Some(snapshot) = &mut self.file_writes.snapshot {
            snapshot.record_in_journal(now, change);
        }
    }

    /// Whether the handler that is starting for the event with this number must wait for
    /// [`save_deliveries`](Self::save_deliveries), so that a crash does not repeat it.
    pub fn must_write_before_start(&self, number: u64) -> bool {
        let snapshot = self.file_writes.snapshot.as_ref();
        snapshot.is_some_and(|snapshot| snapshot.must_write_before_start(number))
    }

    /// Begins or ends a hold, during which the snapshot saves all waiting events for the next run.
    /// The application must start no handler for a user event during a hold.
    pub fn set_journal_held(&mut self, now: Instant, is_held: bool) {
        if let Some(snapshot) = &mut self.file_writes.snapshot {
            snapshot.set_journal_held(now, is_held);
        }
    }

    /// Makes the snapshot store only the number of waiting events until the queue is empty, because
    /// the disk is too slow for a write per handler. The handlers then share one write, and a crash
    /// reports their events as lost. Does nothing during a hold.
    pub fn stop_saving_events(&mut self, now: Instant) {
        if let Some(snapshot) = &mut self.file_writes.snapshot {
            snapshot.stop_saving_events(now);
        }
    }

    /// Whether the snapshot has failed to save the waiting events, so that a stopping agent should
    /// run their handlers after all. False while a requested write is in progress. Also false while
    /// the file lists a waiting event, because the next run would repeat a handler that started
    /// now.
    pub fn has_failed_to_save_journal(&self) -> bool {
        let Some(snapshot) = &self.file_writes.snapshot else {
            return false;
        };
        let has_failed =
            self.file_writes.is_snapshot_stale() || snapshot.has_stopped_saving_held_events();
        has_failed && !self.is_saving_deliveries() && !snapshot.lists_waiting_event()
    }

    /// Number of events that the next run can get only from the snapshot, which is the most that a
    /// hung final write can lose.
    pub fn next_run_event_count(&self) -> usize {
        let snapshot = self.file_writes.snapshot.as_ref();
        snapshot.map_or(0, Snapshot::next_run_event_count)
    }

    /// Writes the snapshot now instead of after its flush interval, so that the next run does not
    /// repeat the events and queries that were delivered so far.
    /// [`is_saving_deliveries`](Self::is_saving_deliveries) tells when that is done.
    pub fn save_deliveries(&mut self) {
        self.file_writes.write_snapshot_ahead();
    }

    /// Like [`save_deliveries`](Self::save_deliveries), but does not wait for the next retry if the
    /// last write has failed.
    pub fn save_deliveries_despite_errors(&mut self) {
        self.file_writes.write_snapshot_ahead_despite_errors();
    }

    /// Whether the latest write of the snapshot has failed, which leaves the file out of date.
    pub fn has_snapshot_error(&self) -> bool {
        self.file_writes.is_snapshot_stale()
    }

    /// Whether the write that [`save_deliveries`](Self::save_deliveries) has requested is still in
    /// progress. False if the node has no snapshot, or cannot write it.
    pub const fn is_saving_deliveries(&self) -> bool {
        self.file_writes.is_writing_snapshot_ahead()
    }

    /// Whether a rewrite of the snapshot is in flight, or will be its next write.
    pub fn is_rewriting_snapshot(&self) -> bool {
        self.file_writes.is_rewriting_snapshot()
    }

    /// Whether [`save_events`](Self::save_events) and the journal can save events: the node has a
    /// snapshot, and the next run will use it. After a leave, the next run ignores the snapshot
    /// unless the node is configured to rejoin.
    pub fn can_save_events(&self) -> bool {
        let snapshot = self.file_writes.snapshot.as_ref();
        snapshot.is_some_and(Snapshot::is_resumable)
    }

    /// Whether the node has a snapshot that the next run will use even after a leave.
    pub fn snapshot_outlasts_leave(&self) -> bool {
        let snapshot = self.file_writes.snapshot.as_ref();
        snapshot.is_some_and(Snapshot::outlasts_leave)
    }

    /// Saves the events that the application has not read, because the node is stopping. The node
    /// never delivers an event twice, so the next run gets them only from
    /// [`take_restored_events`](Self::take_restored_events).
    ///
    /// Check [`can_save_events`](Self::can_save_events) first: otherwise the events are discarded.
    pub fn save_events(&mut self, now: Instant, events: Vec<SavedEvent>) {
        if let Some(snapshot) = &mut self.file_writes.snapshot {
            snapshot.save_events(now, events);
        }
    }

    /// Returns the events that the previous run has saved, and removes them from the snapshot. They
    /// precede all events that this run delivers.
    pub fn take_restored_events(&mut self, now: Instant) -> Vec<SavedEvent> {
        match &mut self.file_writes.snapshot {
            Some(snapshot) => snapshot.take_restored_events(now),
            None => Vec::new(),
        }
    }

    /// Saves the *unreported loss*: the number of events that the next run must report as lost if
    /// this run ends now. The number is written together with the cursors.
    pub fn save_unreported_loss(&mut self, now: Instant, count: u64) {
        if let Some(snapshot) = &mut self.file_writes.snapshot {
            snapshot.replace_unreported_loss(now, count);
        }
    }

    /// Whether the last polled write of the snapshot has an [unreported
    /// loss](Self::save_unreported_loss) above zero. That write may still be in flight.
    pub fn has_written_unreported_loss(&self) -> bool {
        let snapshot = self.file_writes.snapshot.as_ref();
        snapshot.is_some_and(Snapshot::has_written_loss)
    }

    /// Returns the [unreported loss](Self::save_unreported_loss) of the previous run, and removes
    /// it from the snapshot.
    pub fn take_unreported_loss(&mut self, now: Instant) -> u64 {
        match &mut self.file_writes.snapshot {
            Some(snapshot) => snapshot.replace_unreported_loss(now, 0),
            None => 0,
        }
    }

    /// Reports restored events as lost, because the snapshot cannot record the start of their
    /// handlers.
    pub fn report_unrestored_events(&mut self, count: u64) {
        self.delivery.report_unsaved(&mut self.cx, count);
    }

    /// Records how many user events wait to be coalesced, because a crash would lose them.
    pub(in crate::cluster::serf) fn record_coalescing_count(&mut self, now: Instant) {
        if let Some(snapshot) = &mut self.file_writes.snapshot {
            snapshot.record_coalescing_count(now, self.cx.outputs.coalescing_count());
        }
    }

    /// Reports the events that the last run has lost, and logs the handler that its crash may have
    /// interrupted.
    pub(in crate::cluster::serf) fn report_end_of_last_run(&mut self) {
        let snapshot = self.file_writes.snapshot.as_ref();
        let Some(status) = snapshot.map(|snapshot| &snapshot.state().last_status) else {
            return;
        };
        if status.unsaved_count > 0 {
            self.delivery
                .report_unsaved(&mut self.cx, status.unsaved_count);
        }
        let Some(name) = status.running_name.as_deref().map(lossless::from_bytes) else {
            return;
        };
        if snapshot.is_some_and(Snapshot::allows_journal_writes) {
            warn!(
                "serf: The last run ended abruptly, and may have interrupted the handler of the user event '{name}'; it will not be repeated"
            );
        } else {
            info!(
                "serf: The last run ended abruptly. It had started a handler for the user event '{name}', which will not be repeated, whether or not it has finished"
            );
        }
    }
}
