//! The snapshot's journal of the user events that wait for the application's handlers.
//!
//! The application must pass in each delivered event before the driver polls the next file write.
//! Without a snapshot, these methods do nothing.

use std::time::Instant;

use crate::cluster::serf::snapshot::Snapshot;
use crate::cluster::serf::{JournalChange, Serf, WaitingEvent};
use crate::model::ClusterEvent;
use crate::util::log::{info, warn};
use crate::util::lossless;

impl Serf {
    /// Starts the journal for a queue of at most `queue_bytes_max`. Returns the events of the last
    /// run, numbered from 0. If there are any, the journal is [held](Self::set_journal_held).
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

    /// Sets whether all waiting events are held for the next run. No handler may start meanwhile.
    pub fn set_journal_held(&mut self, now: Instant, is_held: bool) {
        if let Some(snapshot) = &mut self.file_writes.snapshot {
            snapshot.set_journal_held(now, is_held);
        }
    }

    /// Has the waiting events only counted, because their handlers cannot wait for a write each.
    pub fn forfeit_journal_room(&mut self, now: Instant) {
        if let Some(snapshot) = &mut self.file_writes.snapshot {
            snapshot.forfeit_journal_room(now);
        }
    }

    /// Whether the disk has refused the waiting events. That is never so while the file lists one
    /// of them, because the next run would repeat a handler that started now.
    pub fn has_failed_to_save_journal(&self) -> bool {
        let Some(snapshot) = &self.file_writes.snapshot else {
            return false;
        };
        let has_failed =
            self.file_writes.is_snapshot_stale() || snapshot.has_forfeited_held_events();
        has_failed && !self.is_saving_deliveries() && !snapshot.lists_waiting_event()
    }

    /// Reports the loss of events that the last run has left, but that cannot run.
    pub fn report_unrestored_events(&mut self, count: u64) {
        self.delivery.report_unsaved(&mut self.cx, count);
    }

    /// Tells the snapshot how many events a crash would lose in the coalescer.
    pub(in crate::cluster::serf) fn record_coalescing_count(&mut self, now: Instant) {
        if let Some(snapshot) = &mut self.file_writes.snapshot {
            snapshot.record_coalescing_count(now, self.cx.outputs.coalescing_count());
        }
    }

    /// Reports the events and the handler that the end of the last run has cut short.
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
