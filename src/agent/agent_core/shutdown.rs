//! Takes the agent through the phases of a shutdown, which [`AgentCore`] lists.

use std::time::{Duration, Instant};

use log::info;

use super::{AgentCore, AgentExit};
use crate::agent::command::AgentCommand;
use crate::model::{Operation, QueryOutcome};
use crate::server::core::NodeCore;

/// How long a graceful leave may take after a signal (Serf's `gracefulTimeout`).
const GRACEFUL_LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long queued event handlers may keep running once shutdown has begun.
const HANDLER_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Time from the start of a shutdown until the user events that are still queued are saved in the
/// snapshot. The remainder of [`HANDLER_DRAIN_TIMEOUT`] lets the last handlers finish, because a
/// service manager kills them when the agent exits.
const SAVE_UNHANDLED_DELAY: Duration = Duration::from_secs(1);

/// What a signal has asked the agent to do once the node has drained its requests.
#[derive(Debug, Clone, Copy)]
pub(super) enum AfterDrain {
    Leave,
    Stop,
}

impl AgentCore {
    /// Once the node has drained its requests, ends the remaining ones, and leaves or stops if a
    /// signal has asked for that.
    pub(super) fn continue_shutdown(&mut self, now: Instant, node: &mut NodeCore) {
        // An unread event may be a request that has just been assigned, which must not count as
        // lost.
        if node.has_app_events() {
            return;
        }
        if node.is_drain_end_deferred() && node.cluster().is_drained() {
            for request in self.handler_scheduler.drop_requests() {
                // Without the ticket, the node does not assign the next request.
                node.report_outcome(now, request.id, None, &QueryOutcome::stopping());
            }
            node.set_drain_end_deferred(now, false);
        }

        if self.after_drain.is_none() || !node.cluster().is_drained() {
            return;
        }
        match self.after_drain.take() {
            Some(AfterDrain::Leave) => {
                self.leave_deadline = Some(now + GRACEFUL_LEAVE_TIMEOUT);
                node.with_cluster(now, |serf| serf.start(now, Operation::Leave));
            }
            Some(AfterDrain::Stop) => self.stop_abruptly(),
            None => {}
        }
    }

    /// Starts draining the handler queue at shutdown.
    pub(in crate::agent) fn start_draining(&mut self, now: Instant) {
        if self.is_draining {
            return;
        }
        self.is_draining = true;
        self.drain_deadline = Some(now + HANDLER_DRAIN_TIMEOUT);
        self.save_unhandled_at = Some(now + SAVE_UNHANDLED_DELAY);
        self.handler_scheduler.start_draining();
        self.seed_commands.stop();
    }

    /// During shutdown, moves the user events that are still queued after `SAVE_UNHANDLED_DELAY`
    /// into the snapshot, so that their handlers run after a restart. Call this after every event
    /// loop iteration.
    pub(in crate::agent) fn save_unhandled_events(&mut self, now: Instant, node: &mut NodeCore) {
        if !self.is_draining
            || self.save_unhandled_at.is_some()
            || !node.cluster().can_save_unhandled_events()
        {
            return;
        }
        let events = self.handler_scheduler.take_unhandled_events();
        if !events.is_empty() {
            let count = events.len();
            info!(
                "agent: Saving {count} events in the snapshot; their handlers run after the restart"
            );
            node.with_cluster(now, |serf| serf.save_unhandled_events(now, events));
        }
    }

    /// Whether the agent is stopping and its event handlers have either finished or run out of
    /// time.
    pub(in crate::agent) fn is_drained(&self) -> bool {
        self.is_draining && (self.drain_deadline.is_none() || self.handler_scheduler.is_drained())
    }

    /// Logs the events whose handlers will never run, or may not finish.
    pub(in crate::agent) fn log_unhandled_events(&mut self) {
        self.handler_scheduler.log_unhandled_events();
    }

    pub(super) fn stop_abruptly(&mut self) {
        self.exit_reason = AgentExit::Abrupt;
        self.after_drain = None;
        self.leave_deadline = None;
        self.commands.push_back(AgentCommand::Stop);
    }
}
