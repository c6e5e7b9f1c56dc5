//! Schedules event handlers, the shell commands that run for events and queries. This core is sans-I/O: it starts no
//! processes and reads no clock.
//!
//! As in Serf, commands run one at a time: event by event, and for each event in the order of the configuration. A
//! command counts as finished when it has exited and its output is closed; background jobs that keep the output open
//! are waited for only briefly. Unlike in Serf, a slow command does not cause indefinite head-of-line blocking:
//!
//! - After `delay_max`, other handlers run concurrently with the slow command.
//! - A query handler starts shortly before the query's deadline, even if another command is still running.
//!
//! Invariants: a command never runs concurrently with itself for user and member events, and receives those events in
//! order. Queries with the same name are likewise handled one at a time and in order. RPC clients that stream events
//! receive each event before the handlers do, and never wait for handlers.
//!
//! [`HandlerScheduler::poll_command`] returns the processes to start and signal, and the owner passes in their output and
//! exit status. The output of a successful query handler is the query's response.
//!
//! Source: hashicorp/serf, `cmd/serf/command/agent/event_handler.go` and `invoke.go`.

mod invocations;
mod outcomes;
mod queue;
mod script;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use log::{debug, error, warn};
use signal_hook::consts::{SIGKILL, SIGTERM};

use self::invocations::{
    ActiveInvocation, DeadlineAction, Invocation, OUTPUT_BYTES_MAX, OutputTail,
    must_wait_for_running_invocation,
};
use self::outcomes::{PendingOutcomes, outcome_from_exit};
use self::queue::{HandlerQueue, ReadyScript, matching_scripts};
pub(super) use self::script::build_child_spec;
pub(crate) use self::script::format_tags;
pub use self::script::{EventHandler, InvalidHandler};
use crate::model::{DurationHistogram, Event, HandlerStats, MemoryBudget, QueryId, QueryOutcome};
use crate::reactor::{ChildError, ChildEvent};
use crate::serf::UnhandledEvent;
use crate::util::log_batch::LogBatch;
use crate::util::slab_map::SlabMap;

/// A command that runs longer than this is logged as slow (Serf's `warnSlow`).
const SLOW_HANDLER_THRESHOLD: Duration = Duration::from_secs(1);
/// How long the next command waits for a command's output to close after its exit. Serf waits indefinitely, but most
/// background jobs finish within this time.
const OUTPUT_CLOSE_TIMEOUT: Duration = Duration::from_millis(1500);
/// A query's handler starts this long before the query's deadline, even if another command is still running. The
/// margin is capped at half of the remaining time.
const QUERY_START_MARGIN: Duration = Duration::from_secs(2);
/// If background jobs keep a handler's output open, the output so far is sent as the response this long before the
/// query's deadline. The margin is capped at a quarter of the remaining time.
const QUERY_RESPONSE_MARGIN: Duration = Duration::from_millis(500);
/// This many bytes of a failed command's output are logged with the failure.
const LOGGED_OUTPUT_BYTES_MAX: usize = 512;
/// Time between SIGTERM and SIGKILL.
const KILL_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Maximum number of queued events and queries. Beyond this limit, the oldest are dropped.
const QUEUED_EVENTS_MAX: usize = 16_384;

/// An operation for the owner to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum HandlerCommand {
    /// Start a command.
    Start {
        /// Identifies the command in later calls.
        invocation_id: u64,
        /// The command line, for the shell.
        script: Arc<str>,
        /// The event that it handles.
        event: Arc<Event>,
    },
    /// Send a signal to a command and all processes that it started. Holds the job ID and the signal number.
    Signal(u64, i32),
    /// Respond to a query with the output of its handler.
    Respond {
        /// The query.
        query: QueryId,
        /// The query's name, for the log.
        name: String,
        /// The response.
        payload: Vec<u8>,
    },
    /// Report the outcome of a query whose handlers have all finished.
    ReportOutcome(QueryId, QueryOutcome),
}

/// The event handler scheduler.
#[derive(Debug, Default)]
pub struct HandlerScheduler {
    /// Maximum time that other handlers wait for a running command.
    delay_max: Duration,
    /// Maximum run time of a command; `None` for no limit.
    timeout: Option<Duration>,
    /// The configured handlers, in configuration order.
    handlers: Vec<EventHandler>,
    /// User and member events.
    events: HandlerQueue,
    queries: HandlerQueue,
    /// Limits the bytes in both queues.
    memory_budget: MemoryBudget,
    next_seq: u64,
    /// The sequence number of the latest event whose handlers have started. A command for an earlier event is part of
    /// a slow handler's backlog, and does not block other handlers.
    last_started_seq: u64,
    /// The ID of the job that the next command waits for, and the deadline of that wait.
    blocking_invocation: Option<(u64, Instant)>,
    /// When the next query's handler starts even if the blocking job is still running, to meet the query's deadline.
    forced_query_start_at: Option<Instant>,
    /// The jobs whose output is still open, by job ID.
    invocations: SlabMap<u64, Invocation>,
    outcomes: PendingOutcomes,
    next_invocation_id: u64,
    /// The lowest job ID that shutdown waits for. `None` until shutdown begins.
    first_awaited_invocation_id: Option<u64>,
    stats: HandlerStats,
    /// Number of events that the full queue has dropped since the last log line.
    unlogged_drops: LogBatch<u64>,
    /// Run times of the commands that have exited.
    pub(super) durations: DurationHistogram,
    commands: VecDeque<HandlerCommand>,
}

impl HandlerScheduler {
    /// Creates a scheduler for `handlers`. Other handlers wait at most `delay_max` for a running command, which is
    /// killed after `timeout`.
    pub fn new(handlers: &[EventHandler], delay_max: Duration, timeout: Option<Duration>) -> Self {
        Self {
            delay_max,
            timeout,
            handlers: handlers.to_vec(),
            ..Self::default()
        }
    }

    /// Limits the size of the queued events to the handlers' share of `memory_budget`.
    #[must_use]
    pub fn with_memory_budget(self, memory_budget: MemoryBudget) -> Self {
        Self {
            memory_budget,
            ..self
        }
    }

    /// Replaces the handlers. The new handlers also receive the queued events.
    pub fn set_handlers(&mut self, handlers: &[EventHandler]) {
        self.handlers = handlers.to_vec();
    }

    /// The `handlers` section of `stats`.
    pub fn stats(&self) -> HandlerStats {
        HandlerStats {
            queued: self.queued_count() as u64,
            ..self.stats
        }
    }

    /// Records that the agent has begun to shut down.
    pub(super) const fn start_draining(&mut self) {
        self.first_awaited_invocation_id = Some(self.next_invocation_id);
    }

    /// Whether no event is queued, and the commands that were started during shutdown have exited. Earlier commands
    /// may outlive the agent, as in Serf.
    pub(super) fn is_drained(&self) -> bool {
        let mut invocations = self
            .invocations
            .range(self.first_awaited_invocation_id.unwrap_or(0)..);
        self.stats().queued == 0 && !invocations.any(|(_, job)| job.running().is_some())
    }

    /// Removes the queued user events, so that the next run of the agent can [restore](Self::restore) them. Shutdown
    /// then waits for all running commands, because the restored events must not overtake them.
    pub(super) fn take_unhandled_events(&mut self) -> Vec<UnhandledEvent> {
        let events = self.events.take_user_events();
        if !events.is_empty() {
            self.first_awaited_invocation_id = Some(0);
        }
        events
    }

    /// Queues the events that the previous run of the agent has left unhandled.
    pub(super) fn restore_unhandled_events(&mut self, now: Instant, events: Vec<UnhandledEvent>) {
        for saved in events {
            self.enqueue(now, Event::User(saved.event), saved.started_handlers);
        }
    }

    /// Logs the events whose handlers will never run, or may not finish, because the agent is exiting.
    pub(super) fn log_unhandled_events(&mut self) {
        self.unlogged_drops
            .take()
            .into_iter()
            .for_each(log_dropped_events);
        let (queued, running) = (self.queued_count(), self.stats.running);
        if running > 0 && !self.is_drained() {
            warn!(
                "agent: Exiting while {running} handlers are still running; they will not be repeated"
            );
        }
        if queued > 0 {
            error!("agent: Lost {queued} events: their handlers did not start before the shutdown");
        }
    }

    /// Whether any handler matches the event.
    pub fn has_handler_for(&self, event: &Event) -> bool {
        self.handlers.iter().any(|script| script.matches(event))
    }

    /// Queues an event for the handlers that match it.
    pub fn handle_event(&mut self, now: Instant, event: Event) {
        self.enqueue(now, event, Vec::new());
    }

    /// Queues an event for the matching commands, except those that started before a restart (`started_ids`).
    fn enqueue(&mut self, now: Instant, event: Event, started_ids: Vec<u32>) {
        if !self.has_handler_for(&event) {
            return;
        }
        let sequence = self.next_seq;
        self.next_seq += 1;
        // A query keeps the handlers that it had on arrival, because its outcome waits for exactly those.
        let mut commands = None;
        if let Event::Query(query) = &event {
            let matching = commands.insert(matching_scripts(&self.handlers, &event));
            self.outcomes.register(query.id, matching.len());
        }
        self.queue_for(&event)
            .push(sequence, event, commands, started_ids);
        // Drop the oldest events until the queues fit their limits. A dropped query is reported as failed.
        while self.queued_count() > QUEUED_EVENTS_MAX
            || self.queued_bytes() > self.memory_budget.handler_queue_bytes_max()
        {
            let queues = [&mut self.events, &mut self.queries].into_iter();
            let oldest_queue = queues.min_by_key(|queue| queue.oldest_seq().unwrap_or(u64::MAX));
            if let Some(Event::Query(query)) =
                oldest_queue.and_then(HandlerQueue::pop_oldest).as_deref()
            {
                let outcome = self.outcomes.discard(query.id);
                self.commands
                    .push_back(HandlerCommand::ReportOutcome(query.id, outcome));
            }
            self.stats.dropped += 1;
            *self.unlogged_drops.pending_mut(now) += 1;
        }
        self.start_ready_scripts(now);
    }

    fn queued_count(&self) -> usize {
        self.events.len() + self.queries.len()
    }

    const fn queued_bytes(&self) -> usize {
        self.events.memory_bytes() + self.queries.memory_bytes()
    }

    const fn queue_for(&mut self, event: &Event) -> &mut HandlerQueue {
        match event {
            Event::Query(_) => &mut self.queries,
            Event::Member(_) | Event::User(_) => &mut self.events,
        }
    }

    /// Starts all commands that need not wait any longer.
    fn start_ready_scripts(&mut self, now: Instant) {
        while self.queued_count() > 0 {
            self.expire_blocking_invocation(now);
            let invocations = &self.invocations;
            let is_command_busy = |command: &str, event: &Event| {
                must_wait_for_running_invocation(invocations, command, event)
            };
            let query_candidate = self.queries.find_ready(&self.handlers, is_command_busy);
            if self.blocking_invocation.is_some() {
                let Some(query) = query_candidate else { break };
                let start_at = forced_query_start_time(now, &query.event);
                let start_at = self
                    .forced_query_start_at
                    .map_or(start_at, |at| at.min(start_at));
                if now < start_at {
                    self.forced_query_start_at = Some(start_at);
                    return;
                }
                self.start_invocation(now, query);
                continue;
            }
            let event_candidate = self.events.find_ready(&self.handlers, is_command_busy);
            let candidates = event_candidate.into_iter().chain(query_candidate);
            let Some(next) = candidates.min_by_key(|candidate| candidate.seq) else {
                break;
            };
            // Only a command for the newest event blocks other handlers. Otherwise, a slow handler that is working
            // through its backlog would delay them again with every run.
            if next.seq >= self.last_started_seq {
                self.last_started_seq = next.seq;
                self.blocking_invocation = Some((self.next_invocation_id, now + self.delay_max));
            }
            self.start_invocation(now, next);
        }
        self.forced_query_start_at = None;
    }

    /// Stops waiting for the blocking job once its deadline has passed.
    fn expire_blocking_invocation(&mut self, now: Instant) {
        if let Some((invocation_id, _)) = self
            .blocking_invocation
            .take_if(|(_, deadline)| *deadline <= now)
            && let Some(job) = self.invocations.get(&invocation_id)
            && let Some(run) = job.running()
        {
            warn!(
                "agent: Script '{}' is still running after {:.1?}: other handlers no longer wait for it",
                job.script,
                now.saturating_duration_since(run.started_at)
            );
        }
    }

    /// Removes a command from its queue, creates its job and asks the owner to launch the process.
    fn start_invocation(&mut self, now: Instant, candidate: ReadyScript) {
        self.queue_for(&candidate.event).mark_started(&candidate);
        let ReadyScript {
            script: command,
            event,
            ..
        } = candidate;
        if matches!(*event, Event::Query(_)) {
            self.forced_query_start_at = None;
        }
        let invocation_id = self.next_invocation_id;
        self.next_invocation_id += 1;
        self.stats.started += 1;
        self.stats.running += 1;
        let timer = match self.timeout {
            Some(timeout) if timeout <= SLOW_HANDLER_THRESHOLD => {
                (now + timeout, DeadlineAction::Terminate)
            }
            _ => (now + SLOW_HANDLER_THRESHOLD, DeadlineAction::WarnSlow),
        };
        let run = ActiveInvocation {
            event: Arc::clone(&event),
            output: OutputTail::default(),
            stderr: OutputTail::default(),
            started_at: now,
            result: None,
            is_outcome_recorded: false,
            is_timed_out: false,
            timer: Some(timer),
        };
        self.commands.push_back(HandlerCommand::Start {
            invocation_id,
            script: Arc::clone(&command),
            event,
        });
        let run = Some(run);
        self.invocations.insert(
            invocation_id,
            Invocation {
                script: command,
                active: run,
            },
        );
    }

    /// How long to wait for the background jobs that a command has left. The time halves with each earlier run of the
    /// same command whose background jobs are still alive, so a handler that starts a daemon for every event soon
    /// stops delaying the queue.
    fn output_close_timeout(&self, invocation_id: u64, command: &str) -> Duration {
        let other_jobs = self
            .invocations
            .iter()
            .filter(|(other, _)| **other != invocation_id);
        let lingering =
            other_jobs.filter(|(_, job)| *job.script == *command && job.running().is_none());
        // Cap the shift so that the `u32` divisor cannot overflow.
        OUTPUT_CLOSE_TIMEOUT / (1 << lingering.count().min(31))
    }

    /// Handles an event from a command's process.
    pub fn handle_child_event(&mut self, now: Instant, invocation_id: u64, event: ChildEvent) {
        let run = self
            .invocations
            .get_mut(&invocation_id)
            .and_then(|job| job.active.as_mut());
        match (event, run) {
            (ChildEvent::Stdout(bytes), Some(run)) => run.output.extend(&bytes),
            (ChildEvent::Stderr(bytes), Some(run)) => run.stderr.extend(&bytes),
            (ChildEvent::Exited(result), _) => self.handle_exit(now, invocation_id, result),
            (ChildEvent::Closed, _) => self.handle_output_closed(now, invocation_id),
            _ => {}
        }
    }

    /// Handles the exit of a command's process. Background jobs may continue to produce output.
    fn handle_exit(&mut self, now: Instant, invocation_id: u64, result: Result<(), ChildError>) {
        let job = self
            .invocations
            .get_mut(&invocation_id)
            .filter(|job| job.running().is_some());
        let Some(Invocation {
            script: command,
            active: Some(run),
        }) = job
        else {
            return;
        };
        self.stats.running -= 1;
        self.stats.failed += u64::from(result.is_err());
        let elapsed = now.saturating_duration_since(run.started_at);
        self.durations.record(elapsed);
        let background_deadline = now + OUTPUT_CLOSE_TIMEOUT;
        // Bound the wait for the output to close. A successful query handler may take until shortly before the
        // query's deadline, because the output is the response, but its outcome is reported sooner.
        run.timer = Some(match &*run.event {
            Event::Query(query) if result.is_ok() => {
                let remaining = query.deadline.saturating_duration_since(now);
                let response_deadline = now + remaining - QUERY_RESPONSE_MARGIN.min(remaining / 4);
                if background_deadline < response_deadline {
                    (
                        background_deadline,
                        DeadlineAction::ReportOutcome(response_deadline),
                    )
                } else {
                    (response_deadline, DeadlineAction::Finish)
                }
            }
            _ => (background_deadline, DeadlineAction::Finish),
        });
        run.result = Some(result);
        let (command, event) = (Arc::clone(command), Arc::clone(&run.event));
        let blocking_invocation = self
            .blocking_invocation
            .filter(|(id, _)| *id == invocation_id);
        if let Some((_, deadline)) = blocking_invocation {
            let wait = self.output_close_timeout(invocation_id, &command);
            self.blocking_invocation = Some((invocation_id, deadline.min(now + wait)));
        }
        // The command is no longer busy, so rescan the entries that were skipped because of it. This is unnecessary
        // for the blocking job of a user or member event, because the event queue is not scanned while a job is
        // blocking.
        if blocking_invocation.is_none() || matches!(*event, Event::Query(_)) {
            self.queue_for(&event).reset_scan();
        }
        self.start_ready_scripts(now);
    }

    /// Handles the final event of a job: the command has exited, and all of its background jobs have closed the output.
    fn handle_output_closed(&mut self, now: Instant, invocation_id: u64) {
        self.finish_invocation(invocation_id);
        self.invocations.remove(&invocation_id);
        self.blocking_invocation
            .take_if(|(id, _)| *id == invocation_id);
        self.start_ready_scripts(now);
    }

    /// Finishes a run: logs its errors and output, and emits the response and the outcome if the event is a query.
    fn finish_invocation(&mut self, invocation_id: u64) {
        let outcome = self.record_outcome(invocation_id);
        let Some(job) = self.invocations.get_mut(&invocation_id) else {
            return;
        };
        let Some(run) = job.active.take() else {
            return;
        };
        let command = &job.script;
        if run.output.total_bytes > OUTPUT_BYTES_MAX as u64 {
            warn!(
                "agent: Script '{command}' generated {} bytes of output, truncated to {OUTPUT_BYTES_MAX}",
                run.output.total_bytes
            );
        }
        let (output, stderr) = (Vec::from(run.output.bytes), Vec::from(run.stderr.bytes));
        debug!(
            "agent: Event '{}' script output: {}",
            script::event_type(&run.event),
            String::from_utf8_lossy(&output)
        );
        let response = match run.result {
            Some(Err(error)) => {
                let excerpt =
                    format_output_excerpt(if stderr.is_empty() { &output } else { &stderr });
                error!(subject = *command; "agent: Error invoking script '{command}': {error}{excerpt}");
                None
            }
            _ => {
                if !stderr.is_empty() {
                    let excerpt = format_output_excerpt(&stderr);
                    warn!(subject = *command; "agent: Script '{command}' printed errors{excerpt}");
                }
                (!output.is_empty() && !self.has_earlier_responder(invocation_id, &run.event))
                    .then_some(output)
            }
        };
        if let (Event::Query(query), Some(payload)) = (&*run.event, response) {
            self.commands.push_back(HandlerCommand::Respond {
                query: query.id,
                name: query.name.clone(),
                payload,
            });
        }
        // Emit the outcome after the response, because the sender stops listening once it has all outcomes.
        self.commands.extend(outcome);
    }

    /// Adds the result of an exited handler to the outcome of its query, at most once. Returns the command that
    /// reports the outcome if this was the last handler.
    fn record_outcome(&mut self, invocation_id: u64) -> Option<HandlerCommand> {
        let run = self.invocations.get_mut(&invocation_id)?.active.as_mut()?;
        let (Event::Query(query), Some(result)) = (&*run.event, &run.result) else {
            return None;
        };
        if std::mem::replace(&mut run.is_outcome_recorded, true) {
            return None;
        }
        let should_report_stderr = result.is_err() && !run.stderr.bytes.is_empty();
        let tail = if should_report_stderr {
            &mut run.stderr
        } else {
            &mut run.output
        };
        let outcome =
            outcome_from_exit(result, run.is_timed_out).with_output(tail.bytes.make_contiguous());
        let combined = self.outcomes.record(query.id, outcome)?;
        Some(HandlerCommand::ReportOutcome(query.id, combined))
    }

    /// Whether an earlier handler of the same event has succeeded with output, and will respond once that output is
    /// complete.
    fn has_earlier_responder(&self, invocation_id: u64, event: &Arc<Event>) -> bool {
        let earlier = self.invocations.range(..invocation_id);
        earlier
            .filter_map(|(_, job)| job.active.as_ref())
            .any(|run| {
                Arc::ptr_eq(&run.event, event)
                    && run.result == Some(Ok(()))
                    && run.output.total_bytes > 0
            })
    }

    /// Fires the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.unlogged_drops
            .take_due(now)
            .into_iter()
            .for_each(log_dropped_events);
        let expired_timer = |(invocation_id, job): (&u64, &Invocation)| {
            let (_, action) = job.active.as_ref()?.timer.filter(|(at, _)| *at <= now)?;
            Some((*invocation_id, action))
        };
        while let Some((invocation_id, action)) = self.invocations.iter().find_map(expired_timer) {
            if let DeadlineAction::Finish = action {
                self.finish_invocation(invocation_id);
                continue;
            }
            if let DeadlineAction::ReportOutcome(_) = action {
                let outcome = self.record_outcome(invocation_id);
                self.commands.extend(outcome);
            }
            let Some(Invocation {
                script: command,
                active: Some(run),
            }) = self.invocations.get_mut(&invocation_id)
            else {
                break;
            };
            run.timer = match action {
                DeadlineAction::WarnSlow => {
                    warn!(
                        "agent: Script '{command}' slow, execution exceeding {SLOW_HANDLER_THRESHOLD:?}"
                    );
                    self.timeout
                        .map(|timeout| (run.started_at + timeout, DeadlineAction::Terminate))
                }
                DeadlineAction::Terminate => {
                    error!("agent: Script '{command}' exceeded handler_timeout: terminating it");
                    self.stats.timeouts += 1;
                    run.is_timed_out = true;
                    self.commands
                        .push_back(HandlerCommand::Signal(invocation_id, SIGTERM));
                    Some((now + KILL_GRACE_PERIOD, DeadlineAction::Kill))
                }
                DeadlineAction::ReportOutcome(response_deadline) => {
                    Some((response_deadline, DeadlineAction::Finish))
                }
                DeadlineAction::Kill | DeadlineAction::Finish => {
                    self.commands
                        .push_back(HandlerCommand::Signal(invocation_id, SIGKILL));
                    None
                }
            };
        }
        self.start_ready_scripts(now);
    }

    /// When to call [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Option<Instant> {
        let blocking_invocation = self.blocking_invocation.filter(|_| self.queued_count() > 0);
        let deadline = blocking_invocation.map(|(_, deadline)| deadline);
        let runs = self
            .invocations
            .values()
            .filter_map(|job| job.active.as_ref());
        let timers = runs.filter_map(|run| Some(run.timer?.0));
        let log_at = self.unlogged_drops.poll_timeout();
        timers
            .chain(deadline)
            .chain(self.forced_query_start_at)
            .chain(log_at)
            .min()
    }

    /// Returns the next operation for the owner.
    pub fn poll_command(&mut self) -> Option<HandlerCommand> {
        self.commands.pop_front()
    }
}

/// Returns the latest time to start the handler of a query that reaches the head of the queue at `now`.
fn forced_query_start_time(now: Instant, event: &Event) -> Instant {
    let Event::Query(query) = event else {
        return now;
    };
    let remaining = query.deadline.saturating_duration_since(now);
    now + (remaining - QUERY_START_MARGIN.min(remaining / 2))
}

fn log_dropped_events(count: u64) {
    error!("agent: Event handlers are too slow: dropped the {count} oldest events");
}

/// Formats the tail of a command's output as the suffix of a log line.
fn format_output_excerpt(output: &[u8]) -> String {
    let output = output.trim_ascii_end();
    let tail_start = output.len().saturating_sub(LOGGED_OUTPUT_BYTES_MAX);
    match output.get(tail_start..) {
        None | Some([]) => String::new(),
        Some(tail) => format!(": {}", String::from_utf8_lossy(tail)),
    }
}

#[cfg(test)]
mod tests;
