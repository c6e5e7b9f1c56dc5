//! Decides which queued script starts next, and when.
//!
//! A script waits for up to three things:
//!
//! - The *blocking invocation*, which is normally the script that started last. A script for
//!   another kind of event waits for at most `delay_max`.
//! - An earlier run that the script must not overlap. This wait has no limit, with the one
//!   exception below.
//! - A write of the snapshot, for 5 or 15 seconds at most; see the [journal](super::journal).
//!
//! In a series of quick scripts, no single one blocks for `delay_max`. An event is therefore
//! *overdue* once it has been queued for `delay_max`, and its scripts then *overtake* those of
//! other kinds. An overtaking script starts beside the blocking invocation without replacing it, so
//! the overtaken kind goes on as before.
//!
//! A script that handles both user and member events waits for its own earlier run. The exception
//! is a run that exceeds `delay_max` while a different script is queued behind the waiting one.
//! Between two runs, an overdue event goes before older events of the other kind.
//!
//! A query stops waiting for other scripts two seconds before its deadline, or halfway there if
//! that is later. A script runs up to eight queries in this way, but only one per name.

use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::time::{Duration, Instant};

use log::warn;

use super::HandlerScheduler;
use super::invocations::{Invocation, must_wait_for_running_invocation, running_event_invocations};
use super::queue::{QueuedEvent, ReadyScript};
use crate::model::ClusterEvent;
use crate::server::sessions::BlockingHandler;

/// A query's handler starts this long before the query's deadline, even if another script is still
/// running. The margin is capped at half of the remaining time.
pub(super) const QUERY_START_MARGIN: Duration = Duration::from_secs(2);

/// The invocation that the next script waits for.
#[derive(Debug, Clone, Copy)]
pub(super) struct BlockingInvocation {
    pub(super) id: u64,
    /// The kind of its event.
    kind: Discriminant<ClusterEvent>,
    /// When the other kinds of events stop waiting.
    pub(super) deadline: Instant,
}

/// How a script relates to those of other kinds when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    /// Its event is the oldest one that can be handled.
    InOrder,
    /// It goes before an older event, or runs beside the blocking invocation.
    Overtaking,
}

impl HandlerScheduler {
    /// Starts all scripts that need not wait any longer.
    pub(super) fn start_ready_scripts(&mut self, now: Instant) {
        self.start_ready_requests(now);
        self.is_query_awaiting_write = false;
        self.overtake_at = None;
        while self.queued_count() > 0 {
            self.expire_blocking_invocation(now);
            if self.claim.is_some() {
                return;
            }
            let next = match self.blocking_invocation {
                Some(blocking) => self.next_overtaking_script(now, blocking),
                None => self.next_unblocked_script(now),
            };
            let Some((script, turn)) = next else {
                return;
            };
            if self.is_unrecorded(&script) {
                self.is_query_awaiting_write = true;
                return;
            }
            if let Some(run) = self.recent_run_of_same_script(now, &script) {
                self.blocking_invocation = Some(run);
                continue;
            }
            if self.first_unrecorded_seq.is_some() && matches!(*script.event, ClusterEvent::User(_))
            {
                self.claim_script(script, turn);
            } else {
                let queue = self.queue_for(&script.event);
                let queued = match *script.event {
                    ClusterEvent::Query(_) => None,
                    _ => queue.event_of(&script).cloned(),
                };
                queue.mark_started(&script);
                self.start_script(now, script, turn, queued);
            }
        }
    }

    /// Picks the script to start while no invocation blocks the others.
    fn next_unblocked_script(&mut self, now: Instant) -> Option<(ReadyScript, Turn)> {
        let mut candidates = self.next_event_scripts(None);
        // Let an overdue event go first here, between two runs. A script that handles both user and
        // member events cannot overtake its own run, so this is its only chance. If both kinds are
        // overdue, they take turns.
        let overdue_index = candidates.iter().position(|script| {
            script.overdue_at <= now && Some(discriminant(&*script.event)) != self.last_event_kind
        });
        candidates.extend(self.next_query_script(now));
        let oldest_index = (0..candidates.len()).min_by_key(|index| candidates[*index].seq)?;
        match overdue_index {
            Some(index) if index != oldest_index => {
                Some((candidates.swap_remove(index), Turn::Overtaking))
            }
            _ => Some((candidates.swap_remove(oldest_index), Turn::InOrder)),
        }
    }

    /// Picks a script that no longer waits for `blocking`, or sets the timer for the first one.
    fn next_overtaking_script(
        &mut self,
        now: Instant,
        blocking: BlockingInvocation,
    ) -> Option<(ReadyScript, Turn)> {
        let mut candidates = self.next_event_scripts(Some(blocking.kind));
        match self.next_query_script(now) {
            // This query cannot start until the snapshot has recorded it. Request that write now,
            // so that the write overlaps with the wait for the blocking script.
            Some(query) if self.is_unrecorded(&query) => self.is_query_awaiting_write = true,
            query => candidates.extend(query),
        }
        let (overtake_at, script) = candidates
            .into_iter()
            .map(|script| (self.overtake_time(now, &script, blocking), script))
            .min_by_key(|(overtake_at, _)| *overtake_at)?;
        if now < overtake_at {
            self.overtake_at = Some(overtake_at);
            return None;
        }
        Some((script, Turn::Overtaking))
    }

    /// When `script` starts although `blocking` is still running.
    fn overtake_time(
        &self,
        now: Instant,
        script: &ReadyScript,
        blocking: BlockingInvocation,
    ) -> Instant {
        let Some(start_by) = script.start_by else {
            let own_run = self.recent_run_of_same_script(now, script);
            return own_run.map_or(script.overdue_at, |run| run.deadline.max(script.overdue_at));
        };
        // Only its deadline lets a query overtake another query.
        let kind = discriminant(&*script.event);
        let mut running = self.invocations.values().filter_map(Invocation::running);
        let is_behind_query =
            blocking.kind == kind || running.any(|active| discriminant(&*active.event) == kind);
        if is_behind_query {
            start_by
        } else {
            start_by.min(script.overdue_at)
        }
    }

    /// The next script for user events and that for member events, unless the kind is held or
    /// paused, has a running script, or is `excluded_kind`.
    fn next_event_scripts(
        &mut self,
        excluded_kind: Option<Discriminant<ClusterEvent>>,
    ) -> Vec<ReadyScript> {
        let invocations = &self.invocations;
        let is_busy = |script: &str, event: &ClusterEvent| {
            must_wait_for_running_invocation(invocations, script, event)
        };
        let mut scripts = Vec::new();
        for queue in [&mut self.user_events, &mut self.member_events] {
            let Some(oldest) = queue.oldest_event() else {
                continue;
            };
            let kind = discriminant(oldest);
            let mut running = running_event_invocations(invocations);
            let must_wait = self.hold.applies_to(oldest)
                || self.shortage.is_some()
                || Some(kind) == excluded_kind
                || running.any(|(_, _, active)| discriminant(&*active.event) == kind);
            if !must_wait {
                scripts.extend(queue.scan_for_ready_in_order(&self.handlers, is_busy));
            }
        }
        scripts
    }

    /// The next script for a query. Skips those whose query needs an outcome and has timed out.
    fn next_query_script(&mut self, now: Instant) -> Option<ReadyScript> {
        loop {
            let is_busy = |script: &str, event: &ClusterEvent| {
                self.hold.applies_to(event)
                    || must_wait_for_running_invocation(&self.invocations, script, event)
            };
            let candidate = self.queries.scan_for_ready(&self.handlers, is_busy)?;
            match &*candidate.event {
                ClusterEvent::Query(query) if query.requests_outcome && query.deadline <= now => {
                    warn!(
                        "agent: Not starting script '{}': the query '{}' has timed out",
                        candidate.script, query.name
                    );
                    self.queries.mark_started(&candidate);
                    self.outcomes.abandon(query.id);
                }
                _ => return Some(candidate),
            }
        }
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
                ClusterEvent::Query(_) | ClusterEvent::Request(_) => {
                    "other handlers no longer wait for it"
                }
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
        let kind = discriminant(&*active.event);
        (now < deadline).then_some(BlockingInvocation { id, kind, deadline })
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

    /// Starts a script that has left its queue. `queued` returns there if the host lacks the
    /// resources for the script.
    pub(super) fn start_script(
        &mut self,
        now: Instant,
        ready: ReadyScript,
        turn: Turn,
        queued: Option<QueuedEvent>,
    ) {
        let kind = discriminant(&*ready.event);
        // Only a script for the newest event blocks the other kinds. Otherwise, a slow handler that
        // is working through its backlog would delay them again with every invocation.
        if turn == Turn::InOrder && ready.seq >= self.last_started_seq {
            self.last_started_seq = ready.seq;
            self.blocking_invocation = Some(BlockingInvocation {
                id: self.next_invocation_id,
                kind,
                deadline: now + self.delay_max,
            });
        }
        if !matches!(*ready.event, ClusterEvent::Query(_)) {
            self.last_event_kind = Some(kind);
        }
        self.start_invocation(now, ready.script, ready.event, queued);
    }

    /// Whether a script is that of a query which the snapshot has yet to record.
    fn is_unrecorded(&self, script: &ReadyScript) -> bool {
        self.first_unrecorded_seq
            .is_some_and(|seq| seq <= script.seq)
            && matches!(*script.event, ClusterEvent::Query(_))
    }
}

/// Returns the latest time to start the handler of a query that arrives at `now`.
pub(super) fn latest_query_start_time(now: Instant, deadline: Instant) -> Instant {
    let remaining = deadline.saturating_duration_since(now);
    now + (remaining - QUERY_START_MARGIN.min(remaining / 2))
}
