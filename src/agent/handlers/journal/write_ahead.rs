//! Holds back handlers until the snapshot says that they must not run again (write-ahead logging).
//!
//! A handler may kill the agent. If the snapshot still listed its event as waiting, or had yet to
//! record the delivery, the restarted agent would run the handler, and be killed again. A write is
//! requested only when a handler is ready to start. It covers all queries, and all events that the
//! journal only counts (group commit). The write is not synced, so it survives the death of the
//! process but not a power failure.
//!
//! A disk that fails or hangs must not stop the handlers, which then start without this protection.
//! Nor may a slow one set their pace: once they spend more time waiting than running, the journal
//! forfeits its room, so that one write covers the whole backlog.
//!
//! The events of the last run are the exception, because they would run again at every start. If
//! the write for the first of them fails, they are reported as lost, as on a read-only disk. That
//! write is tried even after other failures, because a full disk may have room for a smaller file.

use std::time::{Duration, Instant};

use log::warn;

use crate::agent::handlers::HandlerScheduler;
use crate::cluster::serf::Serf;

/// Maximum time that a handler waits for the disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a user event's handler while the file is rewritten, which takes two fsyncs. A
/// handler that starts before the rewrite has ended can run again at every start.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(15);
/// This much of each wait is not held against the disk, because a busy CPU can cause it.
const WAIT_TOLERANCE: Duration = Duration::from_millis(10);
/// By how much the waits may exceed the time between them.
const EXCESS_WAIT_MAX: Duration = Duration::from_secs(1);

/// A snapshot write that handlers wait for.
#[derive(Debug, Clone, Copy)]
struct AwaitedWrite {
    /// The write covers the scheduler's events before this sequence number.
    end_seq: u64,
    requested_at: Instant,
    timeout: Duration,
    /// Whether it records the first start of an event of the last run.
    is_for_restored_event: bool,
}

/// Compares the time that handlers wait for the disk with the time in between (a leaky bucket).
#[derive(Debug, Default)]
struct DiskPace {
    /// When the time without waits will have made up for the waits so far.
    even_at: Option<Instant>,
    /// The excess when the latest wait began.
    earlier_excess: Duration,
}

impl DiskPace {
    fn excess(&self, now: Instant) -> Duration {
        self.even_at
            .map_or(Duration::ZERO, |at| at.saturating_duration_since(now))
    }

    fn record_wait(&mut self, began_at: Instant, now: Instant) {
        self.earlier_excess = self.excess(began_at);
        let wait = now.saturating_duration_since(began_at);
        self.even_at = Some(now + self.earlier_excess + wait.saturating_sub(WAIT_TOLERANCE));
    }

    /// Whether the excess is too large and still growing. A single stall does not count.
    fn is_too_slow(&self, now: Instant) -> bool {
        self.earlier_excess > EXCESS_WAIT_MAX && self.excess(now) > self.earlier_excess
    }
}

/// Connects the handler scheduler with the node's snapshot.
#[derive(Debug, Default)]
pub(in crate::agent) struct WriteAhead {
    awaited_write: Option<AwaitedWrite>,
    /// The timeout that the write in progress has exceeded, or zero. No handler waits for that
    /// write again, unless its own timeout is longer.
    exceeded_timeout: Duration,
    pace: DiskPace,
    is_stopping: bool,
}

impl WriteAhead {
    /// Whether [`advance`](Self::advance) may have something to do.
    pub(in crate::agent) fn is_needed(&self, scheduler: &HandlerScheduler) -> bool {
        self.awaited_write.is_some()
            || scheduler.unrecorded_end_seq().is_some()
            || scheduler.has_journal_changes()
    }

    /// Updates the journal, releases the handlers whose write has completed, and requests a write
    /// if others are waiting.
    pub(in crate::agent) fn advance(
        &mut self,
        now: Instant,
        scheduler: &mut HandlerScheduler,
        serf: &mut Serf,
    ) {
        loop {
            scheduler.update_journal(now, serf);
            if let Some(mut write) = self.awaited_write {
                if serf.is_saving_deliveries() {
                    // An append can turn into a rewrite. The longer timeout then stays, because the
                    // handler's own write may still follow.
                    write.timeout = write.timeout.max(self.write_timeout(scheduler, serf));
                    self.awaited_write = Some(write);
                    if now < write.requested_at + write.timeout {
                        return;
                    }
                    warn!(
                        "agent: The snapshot was not written within {:?}; starting handlers anyway, which may repeat after a crash",
                        write.timeout
                    );
                    self.exceeded_timeout = write.timeout;
                } else if write.is_for_restored_event && !serf.has_snapshot_error() {
                    scheduler.confirm_restored_events();
                } else if write.is_for_restored_event && scheduler.is_claim_restored() {
                    let count = scheduler.discard_restored_events();
                    serf.report_unrestored_events(count as u64);
                }
                self.awaited_write = None;
                self.pace.record_wait(write.requested_at, now);
                scheduler.handle_recorded(now, write.end_seq);
                continue;
            }
            if let Some(number) = scheduler.claimed_number()
                && !serf.must_write_before_start(number)
            {
                scheduler.start_claimed_script(now);
                continue;
            }
            let Some(end_seq) = scheduler.unrecorded_end_seq() else {
                return;
            };
            if !serf.is_saving_deliveries() {
                self.exceeded_timeout = Duration::ZERO;
            }
            let timeout = self.write_timeout(scheduler, serf);
            if timeout <= self.exceeded_timeout {
                scheduler.handle_recorded(now, end_seq);
                continue;
            }
            if scheduler.claimed_number().is_some() && self.pace.is_too_slow(now) {
                serf.stop_saving_events(now);
            }
            let is_claim_restored = scheduler.is_claim_restored();
            // Without a retry now, the handlers that resume after a shortage would be unrecorded.
            let is_resumed = scheduler.must_retry_write && scheduler.claimed_number().is_some();
            if is_claim_restored || is_resumed {
                serf.save_deliveries_despite_errors();
            } else {
                serf.save_deliveries();
            }
            self.awaited_write = Some(AwaitedWrite {
                end_seq,
                requested_at: now,
                timeout,
                is_for_restored_event: is_claim_restored && serf.is_saving_deliveries(),
            });
        }
    }

    /// Ends the longer wait for a rewrite, because the agent may exit before that wait is over.
    pub(in crate::agent) const fn handle_stop(&mut self) {
        self.is_stopping = true;
        // An earlier wait for this write has timed out, so no handler waits for it again.
        if !self.exceeded_timeout.is_zero() {
            self.awaited_write = None;
        }
        if let Some(write) = &mut self.awaited_write {
            write.timeout = WRITE_TIMEOUT;
        }
    }

    /// How long the next handler may wait for a write that is requested now.
    fn write_timeout(&self, scheduler: &HandlerScheduler, serf: &Serf) -> Duration {
        let is_user_event = scheduler.claimed_number().is_some();
        if is_user_event && serf.is_rewriting_snapshot() && !self.is_stopping {
            REWRITE_TIMEOUT
        } else {
            WRITE_TIMEOUT
        }
    }

    pub(in crate::agent) fn poll_timeout(&self) -> Option<Instant> {
        self.awaited_write
            .map(|write| write.requested_at + write.timeout)
    }
}
