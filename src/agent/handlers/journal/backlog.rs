//! Begins and ends the [hold](super) on the backlog, the user events that wait for handlers, when
//! the agent starts or stops.
//!
//! A stopping agent starts no further handler for the backlog, and the snapshot saves all of it. If
//! the next run would not get the events, because the write fails or a leave voids the snapshot,
//! the hold ends, and the handlers run as far as the shutdown allows.
//!
//! A starting agent holds the restored events until the node has rejoined. Their handlers then see
//! the cluster, and a start that fails leaves the events in the file for the next attempt.
//!
//! The snapshot saves the events instead of rewinding their cursors to fetch them again. A fetch
//! would need a member that still has the events, and a cursor cannot say which handlers have run.
//! A hold does not delay the handlers of member events and queries.
//!
//! Invariant: no handler for a user event starts while the snapshot's journal is held.

use std::time::{Duration, Instant};

use log::info;

use crate::agent::handlers::{HandlerScheduler, Hold};
use crate::cluster::serf::{Readiness, Serf};

/// How long restored events wait for the node to find its cluster, which may be down.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long restored events wait, after the node has rejoined, for the write that the start has
/// requested. After a crash, that write is a rewrite with two fsyncs.
const FIRST_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// What happens to the user events that wait for handlers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::agent) enum Backlog {
    /// Events are restored, and the start may still fail.
    AwaitingStart { rejoin_deadline: Instant },
    /// Events are restored, and the node is looking for its cluster.
    AwaitingCluster { deadline: Instant },
    /// The write that the start has requested is in progress. Keep holding, because the first
    /// handler's own write could time out behind it, and the handler would then run at every start.
    AwaitingDisk { deadline: Instant },
    /// The handlers run.
    #[default]
    Released,
    /// The agent is stopping. It may still lift the hold for the events that it has sent itself.
    Stopping,
    /// The agent is stopping, and leaves the events to the next run.
    Saved,
}

impl Backlog {
    /// Opens the journal of a starting agent, and holds back its events if it has any.
    pub(in crate::agent) fn new(
        now: Instant,
        scheduler: &mut HandlerScheduler,
        serf: &mut Serf,
    ) -> Self {
        if !serf.can_save_events() {
            return Self::Released;
        }
        scheduler.open_journal(now, serf);
        let count = scheduler.user_event_count();
        if count == 0 {
            return Self::Released;
        }
        info!("agent: Restored {count} events that were waiting for handlers in the last run");
        scheduler.set_hold(now, Hold::UserEvents);
        // Write now, so that the disk is idle again by the time of the first handler.
        serf.save_deliveries();
        Self::AwaitingStart {
            rejoin_deadline: now + REJOIN_TIMEOUT,
        }
    }

    /// Records that the agent's start has succeeded.
    pub(in crate::agent) const fn handle_started(&mut self) {
        if let Self::AwaitingStart { rejoin_deadline } = *self {
            *self = Self::AwaitingCluster {
                deadline: rejoin_deadline,
            };
        }
    }

    /// Holds back the user events, because the agent begins to stop.
    pub(in crate::agent) fn hold(&mut self, now: Instant, scheduler: &mut HandlerScheduler) {
        scheduler.set_hold(now, Hold::UserEvents);
        *self = if *self == Self::Released {
            Self::Stopping
        } else {
            Self::Saved
        };
    }

    /// Saves the backlog for the next run, and requests the write now. Does nothing outside
    /// `Stopping`, where the backlog is either saved already or has been released to run.
    pub(in crate::agent) fn save(
        &mut self,
        now: Instant,
        scheduler: &mut HandlerScheduler,
        serf: &mut Serf,
    ) {
        if *self != Self::Stopping {
            return;
        }
        *self = Self::Saved;
        scheduler.set_hold(now, Hold::UserEvents);
        scheduler.update_journal(now, serf);
        serf.set_journal_held(now, true);
        if scheduler.user_event_count() > 0 {
            serf.save_deliveries();
        }
    }

    /// Releases the events once the node has rejoined, or if they turn out to be impossible to
    /// save. `will_leave` is whether the shutdown includes a leave.
    pub(in crate::agent) fn advance(
        &mut self,
        now: Instant,
        will_leave: bool,
        scheduler: &mut HandlerScheduler,
        serf: &mut Serf,
    ) {
        let is_resumable = if will_leave {
            serf.snapshot_outlasts_leave()
        } else {
            serf.can_save_events()
        };
        match *self {
            Self::AwaitingStart { .. } | Self::Released => {}
            Self::AwaitingCluster { deadline } => {
                if serf.readiness() == Readiness::Found || deadline <= now {
                    let deadline = now + FIRST_WRITE_TIMEOUT;
                    *self = Self::AwaitingDisk { deadline };
                    self.advance(now, will_leave, scheduler, serf);
                }
            }
            Self::AwaitingDisk { deadline } => {
                if !serf.is_saving_deliveries() || deadline <= now {
                    serf.set_journal_held(now, false);
                    scheduler.requeue_user_events(now);
                    self.release(now, scheduler, serf);
                }
            }
            Self::Stopping | Self::Saved => {
                if !is_resumable || serf.has_failed_to_save_journal() {
                    self.release(now, scheduler, serf);
                }
            }
        }
    }

    fn release(&mut self, now: Instant, scheduler: &mut HandlerScheduler, serf: &mut Serf) {
        serf.set_journal_held(now, false);
        scheduler.set_hold(now, Hold::Nothing);
        scheduler.update_journal(now, serf);
        *self = Self::Released;
    }

    /// When to call [`advance`](Self::advance) at the latest.
    pub(in crate::agent) const fn poll_timeout(self) -> Option<Instant> {
        match self {
            Self::AwaitingCluster { deadline } | Self::AwaitingDisk { deadline } => Some(deadline),
            _ => None,
        }
    }
}
