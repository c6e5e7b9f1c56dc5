//! Drains the handlers when the agent stops, and carries the unhandled user events over to its next
//! run.

use std::time::Instant;

use log::{error, warn};

use super::{HandlerScheduler, log_dropped_events};
use crate::cluster::serf::UnhandledEvent;
use crate::model::ClusterEvent;

impl HandlerScheduler {
    /// Begins shutdown: from now on, [`is_drained`](Self::is_drained) waits for the scripts that
    /// start.
    pub(in crate::agent) const fn start_draining(&mut self) {
        self.first_awaited_invocation_id = Some(self.next_invocation_id);
    }

    /// Whether no event is queued, and the scripts that were started during shutdown have exited.
    /// Earlier scripts may outlive the agent, as in Serf.
    pub(in crate::agent) fn is_drained(&self) -> bool {
        let mut invocations = self
            .invocations
            .range(self.first_awaited_invocation_id.unwrap_or(0)..);
        self.stats().queued == 0
            && !invocations.any(|(_, invocation)| invocation.running().is_some())
    }

    /// Removes the queued user events, so that the next run of the agent can
    /// [restore](Self::restore_unhandled_events) them. Shutdown then waits for all running scripts,
    /// because the restored events must not overtake them.
    pub(in crate::agent) fn take_unhandled_events(&mut self) -> Vec<UnhandledEvent> {
        let events = self.events.take_user_events();
        if !events.is_empty() {
            self.first_awaited_invocation_id = Some(0);
        }
        events
    }

    /// Queues the events that the previous run of the agent has left unhandled.
    pub(in crate::agent) fn restore_unhandled_events(
        &mut self,
        now: Instant,
        events: Vec<UnhandledEvent>,
    ) {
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
            log_dropped_events(count);
        }
        let queued_count = self.queued_count();
        let running_count = self.stats.running;
        if running_count > 0 && !self.is_drained() {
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
