//! Decides which queued script starts next, and when.
//!
//! A script waits for the *blocking invocation*, which is normally the script that started last,
//! for an earlier run that it must not overlap, and for the snapshot to record its event. Only the
//! first of these waits has a time limit.

use std::mem::discriminant;
use std::sync::Arc;
use std::time::{Duration, Instant};

use log::warn;

use super::HandlerScheduler;
use super::invocations::{must_wait_for_running_invocation, running_event_invocations};
use super::queue::ReadyScript;
use crate::model::ClusterEvent;
use crate::server::sessions::BlockingHandler;

/// A query's handler starts this long before the query's deadline, even if another script is still
/// running. The margin is capped at half of the remaining time.
pub(super) const QUERY_START_MARGIN: Duration = Duration::from_secs(2);

/// The invocation that the next script waits for.
#[derive(Debug, Clone, Copy)]
pub(super) struct BlockingInvocation {
    pub(super) id: u64,
    /// When the other kinds of events stop waiting.
    pub(super) deadline: Instant,
}

impl HandlerScheduler {
    /// Starts all scripts that need not wait any longer.
    pub(super) fn start_ready_scripts(&mut self, now: Instant) {
        self.start_ready_requests(now);
        self.is_awaiting_save = false;
        while self.queued_count() > 0 {
            self.expire_blocking_invocation(now);
            let hold = self.hold;
            let invocations = &self.invocations;
            let is_script_busy = |script: &str, event: &ClusterEvent| {
                hold.applies_to(event)
                    || must_wait_for_running_invocation(invocations, script, event)
            };
            let query_candidate = self.queries.scan_for_ready(&self.handlers, is_script_busy);
            if let Some(candidate) = &query_candidate
                && let ClusterEvent::Query(query) = &*candidate.event
                && query.requests_outcome
                && query.deadline <= now
            {
                warn!(
                    "agent: Not starting script '{}': the query '{}' has timed out",
                    candidate.script, query.name
                );
                self.queries.mark_started(candidate);
                self.outcomes.abandon(query.id);
                continue;
            }
            if self.blocking_invocation.is_some() {
                // Only a query may bypass the blocking invocation, and only when its deadline is
                // near.
                let Some(query) = query_candidate else { break };
                if self.is_unsaved(&query) {
                    self.is_awaiting_save = true;
                    break;
                }
                if query.start_by.is_some_and(|start_by| now < start_by) {
                    self.forced_query_start_at = query.start_by;
                    return;
                }
                self.start_queued_script(now, query);
                continue;
            }
            let event_candidates = [&mut self.user_events, &mut self.member_events].map(|queue| {
                let kind = discriminant(queue.oldest_event()?);
                let mut running = running_event_invocations(invocations);
                if running.any(|(_, _, active)| discriminant(&*active.event) == kind) {
                    return None;
                }
                queue.scan_for_ready_in_order(&self.handlers, is_script_busy)
            });
            let candidates = event_candidates
                .into_iter()
                .flatten()
                .chain(query_candidate);
            let Some(next_script) = candidates.min_by_key(|candidate| candidate.seq) else {
                break;
            };
            if self.is_unsaved(&next_script) {
                self.is_awaiting_save = true;
                break;
            }
            self.blocking_invocation = self.recent_run_of_same_script(now, &next_script);
            if self.blocking_invocation.is_some() {
                continue;
            }
            // Only a script for the newest event blocks the other kinds. Otherwise, a slow handler
            // that is working through its backlog would delay them again with every invocation.
            if next_script.seq >= self.last_started_seq {
                self.last_started_seq = next_script.seq;
                self.blocking_invocation = Some(BlockingInvocation {
                    id: self.next_invocation_id,
                    deadline: now + self.delay_max,
                });
            }
            self.start_queued_script(now, next_script);
        }
        self.forced_query_start_at = None;
    }

    /// Stops waiting for the blocking invocation once its deadline has passed.
    fn expire_blocking_invocation(&mut self, now: Instant) {
        let Some(blocking) = self.blocking_invocation else {
            return;
        };
        if now < blocking.deadline {
            return;
        }
        self.blocking_invocation = None;
        if let Some(invocation) = self.invocations.get(&blocking.id)
            && let Some(active) = invocation.running()
        {
            let consequence = match *active.event {
                ClusterEvent::Query(_) => "other handlers no longer wait for it",
                _ => "other handlers keep waiting for it only with events of the same kind",
            };
            warn!(
                "agent: Script '{}' is still running after {:.1?}: {consequence}",
                invocation.script,
                now.saturating_duration_since(active.started_at)
            );
        }
    }

    /// The invocation in which the script of a user or member event is handling the other kind,
    /// unless that has taken longer than `delay_max`.
    fn recent_run_of_same_script(
        &self,
        now: Instant,
        candidate: &ReadyScript,
    ) -> Option<BlockingInvocation> {
        if matches!(*candidate.event, ClusterEvent::Query(_)) {
            return None;
        }
        let mut running = running_event_invocations(&self.invocations);
        let (id, _, active) = running.find(|(_, script, _)| *script == &*candidate.script)?;
        let deadline = active.started_at + self.delay_max;
        (now < deadline).then_some(BlockingInvocation { id, deadline })
    }

    /// The running scripts for which user or member events are waiting.
    pub(in crate::agent) fn blocking_handlers(&self) -> impl Iterator<Item = BlockingHandler> {
        running_event_invocations(&self.invocations).filter_map(|(_, script, active)| {
            let handlers = || {
                self.handlers
                    .iter()
                    .filter(|handler| *handler.script == *script)
            };
            let mut waiting_count = 0;
            for queue in [&self.user_events, &self.member_events] {
                if let Some(next) = queue.oldest_event()
                    && (discriminant(next) == discriminant(&*active.event)
                        || handlers().any(|handler| handler.matches(next)))
                {
                    waiting_count += queue.len();
                }
            }
            (waiting_count > 0).then(|| BlockingHandler {
                event: Arc::clone(&active.event),
                is_named_by_filter: handlers()
                    .any(|handler| handler.names_user_event(&active.event)),
                processes: active.processes,
                started_at: active.started_at,
                overdue_at: active.started_at + self.delay_max,
                waiting_count,
            })
        })
    }

    /// Removes a script from its queue and starts it.
    fn start_queued_script(&mut self, now: Instant, candidate: ReadyScript) {
        self.queue_for(&candidate.event).mark_started(&candidate);
        let ReadyScript { script, event, .. } = candidate;
        self.start_invocation(now, script, event);
    }

    /// If a script waits for the snapshot: the sequence number after the last event that has
    /// arrived.
    pub(in crate::agent) const fn unsaved_end_seq(&self) -> Option<u64> {
        if self.is_awaiting_save {
            Some(self.next_seq)
        } else {
            None
        }
    }

    /// Allows the scripts for the events before `end_seq` to start.
    pub(in crate::agent) fn handle_saved(&mut self, now: Instant, end_seq: u64) {
        self.first_unsaved_seq = Some(end_seq);
        self.start_ready_scripts(now);
    }

    /// Whether a script must wait for the snapshot. Member events are not restored from the
    /// snapshot, and so do not.
    fn is_unsaved(&self, script: &ReadyScript) -> bool {
        self.first_unsaved_seq.is_some_and(|seq| seq <= script.seq)
            && !matches!(*script.event, ClusterEvent::Member(_))
    }
}

/// Returns the latest time to start the handler of a query that arrives at `now`.
pub(super) fn latest_query_start_time(now: Instant, deadline: Instant) -> Instant {
    let remaining = deadline.saturating_duration_since(now);
    now + (remaining - QUERY_START_MARGIN.min(remaining / 2))
}
