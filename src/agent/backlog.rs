//! Carries the *backlog*, the user events that wait for handlers, across a restart.
//!
//! A stopping agent holds the backlog back and moves it into the snapshot. The next run leaves it
//! there until the node has rejoined, so that the handlers see the cluster, and a start that fails
//! uses up nothing. If a stopping agent finds that the next run would not get the backlog, the
//! handlers run as far as the shutdown allows.
//!
//! The events are saved, and not fetched again, because a rewound cursor would need a member that
//! still has them, and could not express which handlers have run. The limits of the handler queue
//! apply to them too. Handlers for member events and queries do not wait for them.
//!
//! Invariants: an event is either in the scheduler or in the snapshot. Those in the snapshot are
//! older, so no handler for a user event starts while the snapshot has any.

use std::time::{Duration, Instant};

use log::info;

use super::handlers::{HandlerScheduler, Hold};
use crate::cluster::serf::Serf;

/// How long saved events wait for the node to find its cluster, which may be down.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// What happens to the user events that wait for handlers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Backlog {
    /// The snapshot has events from the previous run, and the start may still fail.
    AwaitingStart { rejoin_deadline: Instant },
    /// The snapshot has events from the previous run, and the node is looking for its cluster.
    AwaitingCluster { deadline: Instant },
    /// The handlers run.
    #[default]
    Released,
    /// The agent is stopping and expects to save the events, but has saved none yet.
    Held,
    /// The first events are being written.
    Writing,
    /// The agent is stopping, and the file has events. Even if a later write fails, running them
    /// now would run them twice.
    Saved,
}

impl Backlog {
    /// Holds back the user events of a starting agent, if its snapshot has older ones.
    pub(super) fn new(now: Instant, scheduler: &mut HandlerScheduler, serf: &Serf) -> Self {
        if !serf.has_unhandled_events() {
            return Self::Released;
        }
        scheduler.set_hold(now, Hold::UserEvents);
        Self::AwaitingStart {
            rejoin_deadline: now + REJOIN_TIMEOUT,
        }
    }

    /// Records that the agent's start has succeeded.
    pub(super) const fn handle_started(&mut self) {
        if let Self::AwaitingStart { rejoin_deadline } = *self {
            *self = Self::AwaitingCluster {
                deadline: rejoin_deadline,
            };
        }
    }

    /// Holds back the user events, because the agent begins to stop.
    pub(super) fn hold(&mut self, now: Instant, scheduler: &mut HandlerScheduler, serf: &Serf) {
        scheduler.set_hold(now, Hold::UserEvents);
        *self = if serf.has_unhandled_events() {
            Self::Saved
        } else {
            Self::Held
        };
    }

    /// Moves the scheduler's user events into the snapshot, and writes it immediately. The events
    /// stay where they are if the next run will ignore the snapshot.
    pub(super) fn save(&mut self, now: Instant, scheduler: &mut HandlerScheduler, serf: &mut Serf) {
        if !serf.can_save_unhandled_events() {
            return;
        }
        let events = scheduler.take_unhandled_events();
        if events.is_empty() {
            return;
        }
        let count = events.len();
        info!("agent: Saving {count} events in the snapshot; their handlers run after the restart");
        let mut all_events = serf.take_unhandled_events(now);
        all_events.extend(events);
        scheduler.drop_excess_events(now, &mut all_events);
        serf.save_unhandled_events(now, all_events);
        serf.save_deliveries();
        if *self == Self::Held {
            *self = Self::Writing;
        }
    }

    /// Releases the events once the node has rejoined, or if they turn out to be impossible to
    /// save. `will_leave` is whether the shutdown includes a leave.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        will_leave: bool,
        scheduler: &mut HandlerScheduler,
        serf: &mut Serf,
    ) {
        let is_resumable = if will_leave {
            serf.snapshot_outlasts_leave()
        } else {
            serf.can_save_unhandled_events()
        };
        let is_write_complete = !serf.is_saving_deliveries();
        let has_write_failed = is_write_complete && serf.is_snapshot_stale();
        let should_release = match *self {
            Self::AwaitingStart { .. } | Self::Released => false,
            Self::AwaitingCluster { deadline } => serf.has_found_cluster() || deadline <= now,
            Self::Held | Self::Writing => !is_resumable || has_write_failed,
            Self::Saved => !is_resumable,
        };
        if should_release {
            self.release(now, scheduler, serf);
        } else if *self == Self::Writing && is_write_complete {
            *self = Self::Saved;
        }
    }

    fn release(&mut self, now: Instant, scheduler: &mut HandlerScheduler, serf: &mut Serf) {
        let events = serf.take_unhandled_events(now);
        if !events.is_empty() {
            let count = events.len();
            info!("agent: Restored {count} events that were waiting for handlers at shutdown");
            scheduler.restore_unhandled_events(now, events);
        }
        scheduler.set_hold(now, Hold::Nothing);
        *self = Self::Released;
    }

    /// When to call [`advance`](Self::advance) at the latest.
    pub(super) const fn poll_timeout(self) -> Option<Instant> {
        match self {
            Self::AwaitingCluster { deadline } => Some(deadline),
            _ => None,
        }
    }
}
