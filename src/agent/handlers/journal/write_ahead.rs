//! Delays each handler until the snapshot shows that it must not run again (write-ahead logging).
//!
//! A handler may kill the agent. If the snapshot still listed the handler as waiting, or lacked the
//! event's cursor, the restarted agent would run the handler, and be killed again. A write is
//! requested only when a handler is ready to start. One write covers all queries and all
//! [counted](super) events that have arrived so far (group commit). The write is not synced, so it
//! survives the death of the process but not a power failure.
//!
//! If the write fails or times out, the handler starts anyway, because a broken disk must not stop
//! the handlers. A crash can then repeat the handler.
//!
//! Each handler of a saved event costs one write, so a slow disk would limit the rate of handlers.
//! When handlers spend more time waiting for writes than running, the snapshot stops saving the
//! backlog, and only counts it. The remaining handlers then start without a write, and a crash
//! reports their events as lost.
//!
//! Restored events do not run after a failed write, because the unchanged file would restore them
//! again at every start. If the write for the first restored event fails, as on a read-only disk,
//! all restored events are discarded and reported as lost. That write is tried even if the previous
//! one has just failed, because a full disk may have space for a smaller file. If that write
//! only times out, the handler starts. Once it has succeeded, restored events are treated like new
//! ones.

use std::time::{Duration, Instant};

use log::warn;

use crate::agent::handlers::HandlerScheduler;
use crate::cluster::serf::Serf;

/// Maximum time that a handler waits for the disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time that a user event's handler waits while the file is rewritten. It is longer because
/// a rewrite takes two fsyncs, and because a handler that kills the agent during the rewrite would
/// run again at every start.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(15);
/// [`DiskPace`] ignores this much of each wait, because a busy CPU causes short waits too.
const WAIT_TOLERANCE: Duration = Duration::from_millis(10);
/// The disk is too slow once the waits for it add up to this much more than the time between them.
const EXCESS_WAIT_MAX: Duration = Duration::from_secs(1);

/// A snapshot write that handlers wait for.
#[derive(Debug, Clone, Copy)]
struct AwaitedWrite {
    /// The write records the queries and claims below this sequence number.
    end_seq: u64,
    requested_at: Instant,
    timeout: Duration,
    /// Whether the write is the first to record the claim of a restored event.
    is_for_restored_event: bool,
}

/// Detects a disk that limits the rate of handlers, with a leaky bucket. Each wait for a write adds
/// its duration to the *excess*, and the time between the waits drains the excess.
#[derive(Debug, Default)]
struct DiskPace {
    /// When the excess will have drained, unless another wait begins.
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
    /// The timeout that the write in progress has exceeded, or zero. While that write hangs, only a
    /// handler with a longer timeout waits, so that the timeouts of a backlog do not add up.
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
                    // The snapshot may decide on a rewrite after this wait has begun. Keep
                    // `REWRITE_TIMEOUT` even after the rewrite, because the append that records
                    // this handler may be queued behind the rewrite.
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
            // When handlers resume after a lack of file descriptors or tasks, retry a failed write
            // at once. Handlers that started before the regular retry could repeat after a crash.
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

    /// Limits all waits to [`WRITE_TIMEOUT`], because a stopping agent may exit before
    /// [`REWRITE_TIMEOUT`] is over.
    pub(in crate::agent) const fn handle_stop(&mut self) {
        self.is_stopping = true;
        // Stop waiting if the write has already exceeded a timeout: the present wait was allowed
        // only because its timeout was longer.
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
