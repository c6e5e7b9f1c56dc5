//! Holds back queued events while the agent starts or stops, and hands the user events over from
//! one run to the next.

use std::time::Instant;

use log::{error, warn};

use super::queue::EVENT_OVERHEAD_BYTES;
use super::{HandlerScheduler, log_dropped_events};
use crate::cluster::serf::UnhandledEvent;
use crate::model::{ClusterEvent, UserEvent};

/// The queued events for which no script may start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::agent) enum Hold {
    #[default]
    Nothing,
    UserEvents,
    Everything,
}

impl Hold {
    pub(super) const fn applies_to(self, event: &ClusterEvent) -> bool {
        match self {
            Self::Nothing => false,
            Self::UserEvents => matches!(event, ClusterEvent::User(_)),
            Self::Everything => true,
        }
    }
}

impl HandlerScheduler {
    /// Sets which events are held back, and starts the scripts that this releases.
    pub(in crate::agent) fn set_hold(&mut self, now: Instant, hold: Hold) {
        if self.hold == hold {
            return;
        }
        self.hold = hold;
        if hold == Hold::Nothing {
            self.user_events.reset_scan();
            self.member_events.reset_scan();
            self.start_ready_scripts(now);
        }
    }

    /// Whether a user event that satisfies `is_match` has scripts that have yet to start.
    pub(in crate::agent) fn has_user_event(&self, is_match: impl Fn(&UserEvent) -> bool) -> bool {
        self.user_events.has_user_event(is_match)
    }

    /// The ID that the next script to start will have.
    pub(in crate::agent) const fn next_invocation_id(&self) -> u64 {
        self.next_invocation_id
    }

    /// Whether no event is queued, and no script is running.
    pub(in crate::agent) fn is_idle(&self) -> bool {
        self.is_idle_from(0)
    }

    /// Like [`is_idle`](Self::is_idle), but ignores the scripts before `first_invocation_id`.
    pub(in crate::agent) fn is_idle_from(&self, first_invocation_id: u64) -> bool {
        let mut invocations = self.invocations.range(first_invocation_id..);
        self.queued_count() == 0
            && !invocations.any(|(_, invocation)| invocation.running().is_some())
    }

    /// Removes the queued user events, so that the next run of the agent can
    /// [restore](Self::restore_unhandled_events) them.
    pub(in crate::agent) fn take_unhandled_events(&mut self) -> Vec<UnhandledEvent> {
        self.user_events.take_user_events()
    }

    /// Applies the queue's limits to the events that are to be saved, by dropping the oldest ones.
    /// Each save empties the queue, so its limits alone would not bound the total.
    pub(in crate::agent) fn drop_excess_events(
        &mut self,
        now: Instant,
        events: &mut Vec<UnhandledEvent>,
    ) {
        let bytes_max = self.memory_budget.handler_queue_bytes_max();
        let mut bytes = 0;
        let mut excess_count = events.len();
        for UnhandledEvent { event, .. } in events.iter().rev() {
            bytes += EVENT_OVERHEAD_BYTES + event.name.len() + event.payload.len();
            if bytes > bytes_max {
                break;
            }
            excess_count -= 1;
        }
        if excess_count > 0 {
            events.drain(..excess_count);
            self.stats.dropped += excess_count as u64;
            *self.unlogged_drops.pending_mut(now) += excess_count as u64;
        }
    }

    /// Queues saved events ahead of the user events that have arrived since.
    pub(in crate::agent) fn restore_unhandled_events(
        &mut self,
        now: Instant,
        mut events: Vec<UnhandledEvent>,
    ) {
        events.extend(self.user_events.take_user_events());
        for unhandled in events {
            self.enqueue(
                now,
                ClusterEvent::User(unhandled.event),
                unhandled.started_handlers,
            );
        }
    }

    /// Logs the events whose handlers will never run, or may not finish, because the agent is
    /// exiting.
    pub(in crate::agent) fn log_unhandled_events(&mut self) {
        if let Some(count) = self.unlogged_drops.take() {
            log_dropped_events(count, self.memory_budget);
        }
        let queued_count = self.queued_count();
        let running_count = self.stats.running;
        if running_count > 0 {
            warn!(
                "agent: Exiting while {running_count} handlers are still running; they will not be repeated"
            );
        }
        if queued_count > 0 {
            error!(
                "agent: Lost {queued_count} events: their handlers did not start before the shutdown"
            );
        }
    }
}
