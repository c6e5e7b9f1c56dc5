//! Holds back the *backlog*, the user events that wait for handlers, around a restart.
//!
//! The snapshot's journal carries the backlog from one run to the next. A stopping agent starts no
//! further handler for it. Neither does the next run until the node has rejoined, so that the
//! handlers see the cluster, and a start that fails uses up nothing. If a stopping agent finds that
//! the next run would not get the backlog, the handlers run as far as the shutdown allows.
//!
//! The events are saved, and not fetched again, because a rewound cursor would need a member that
//! still has them, and could not express which handlers have run. Handlers for member events and
//! queries do not wait for them.
//!
//! Invariant: no handler for a user event starts while the journal is held.

use std::time::{Duration, Instant};

use log::info;

use crate::agent::handlers::{HandlerScheduler, Hold};
use crate::cluster::serf::{Readiness, Serf};

/// How long saved events wait for the node to find its cluster, which may be down.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long they then wait for the start's write, which has two fsyncs after a crash.
const FIRST_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// What happens to the user events that wait for handlers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::agent) enum Backlog {
    /// The previous run has left events, and the start may still fail.
    AwaitingStart { rejoin_deadline: Instant },
    /// The previous run has left events, and the node is looking for its cluster.
    AwaitingCluster { deadline: Instant },
    /// The start is writing the snapshot. A handler's own write could time out behind that, and the
    /// handler would then run at every start.
    AwaitingDisk { deadline: Instant },
    /// The handlers run.
    #[default]
    Released,
    /// The agent is stopping, and the handlers of its own events may still start.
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

    /// Leaves the events to the next run, unless they have been released, and writes them now.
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
