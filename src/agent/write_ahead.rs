//! Holds back handlers until the snapshot says that their event or query was delivered (write-ahead
//! logging).
//!
//! A handler may kill the agent. If the snapshot did not record the delivery yet, the restarted
//! agent would fetch the event again, and the handler would kill it again. One write covers all
//! events that are queued at that time (group commit), and a write is requested only when a handler
//! is ready to start. The write is not synced, so it survives the death of the process but not a
//! power failure.
//!
//! A disk that fails or hangs must not stop the handlers, which then start without this protection.

use std::time::{Duration, Instant};

use log::warn;

use super::handlers::HandlerScheduler;
use crate::cluster::serf::Serf;

/// Maximum time that a handler waits for the disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// A snapshot write that handlers wait for.
#[derive(Debug, Clone, Copy)]
struct AwaitedWrite {
    /// The write covers the scheduler's events before this sequence number.
    end_seq: u64,
    deadline: Instant,
}

/// Connects the handler scheduler with the node's snapshot.
#[derive(Debug, Default)]
pub(super) struct WriteAhead {
    awaited_write: Option<AwaitedWrite>,
    /// Whether a write has exceeded [`WRITE_TIMEOUT`] and is still in progress. No handler waits
    /// meanwhile.
    is_disk_stuck: bool,
}

impl WriteAhead {
    /// Whether [`advance`](Self::advance) may have something to do.
    pub(super) const fn is_needed(&self, scheduler: &HandlerScheduler) -> bool {
        self.awaited_write.is_some() || scheduler.unsaved_end_seq().is_some()
    }

    /// Releases the handlers whose write has completed, and requests a write if others are waiting.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        scheduler: &mut HandlerScheduler,
        serf: &mut Serf,
    ) {
        loop {
            if let Some(write) = self.awaited_write {
                if serf.is_saving_deliveries() && now < write.deadline {
                    return;
                }
                if serf.is_saving_deliveries() {
                    warn!(
                        "agent: The snapshot was not written within {WRITE_TIMEOUT:?}; starting handlers anyway, which may repeat after a crash"
                    );
                    self.is_disk_stuck = true;
                }
                self.awaited_write = None;
                scheduler.handle_saved(now, write.end_seq);
            }
            let Some(end_seq) = scheduler.unsaved_end_seq() else {
                return;
            };
            if !serf.is_saving_deliveries() {
                self.is_disk_stuck = false;
            }
            if self.is_disk_stuck {
                scheduler.handle_saved(now, end_seq);
            } else {
                serf.save_deliveries();
                let deadline = now + WRITE_TIMEOUT;
                self.awaited_write = Some(AwaitedWrite { end_seq, deadline });
            }
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.awaited_write.map(|write| write.deadline)
    }
}
