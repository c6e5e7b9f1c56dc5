//! Schedules event handlers, the shell commands that run for events and queries. This core has no processes and no clock.
//!
//! As in Serf, commands run one at a time: event by event, and for each event in the order of the configuration. A command counts as
//! finished when it has exited and its output is closed; background jobs that keep the output open are waited for only briefly.
//! Unlike in Serf, a slow command does not block everything else:
//!
//! - After `max_delay`, other handlers proceed beside it.
//! - A query starts beside it shortly before the query's deadline.
//!
//! Invariants: a command never runs concurrently with itself for user and member events, and receives them in order. The same holds
//! for all handlers of queries with one name. Streams receive an event before the handlers do, and never wait for them.
//!
//! [`Handlers::poll_command`] returns the commands to start and stop, and the owner passes in their output and exit. The output of a
//! successful query handler is the response.
//!
//! Source: hashicorp/serf, `cmd/serf/command/agent/event_handler.go` and `invoke.go`.

mod invocation;
mod outcomes;
mod queue;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use log::{debug, error, warn};
use signal_hook::consts::{SIGKILL, SIGTERM};

pub(super) use self::invocation::child;
pub(crate) use self::invocation::tags;
pub use self::invocation::{EventScript, InvalidHandler};
use self::outcomes::{PendingOutcomes, outcome_of};
use self::queue::{Candidate, Queue, matching_commands};
use crate::model::{Event, HandlerFigures, Histogram, MemoryBudget, QueryId, QueryOutcome};
use crate::reactor::{ChildError, ChildEvent};
use crate::serf::UnhandledEvent;
use crate::util::log_batch::LogBatch;

/// A command that runs longer than this is logged as slow (Serf's `warnSlow`).
const SLOW: Duration = Duration::from_secs(1);
/// How long the next command waits for a command's output to close after its exit. Most background jobs finish by then, so handlers
/// see no difference from Serf.
const BACKGROUND_WAIT: Duration = Duration::from_millis(1500);
/// A query stops waiting for other commands this long before its deadline, or halfway there if that is later.
const QUERY_RESERVE: Duration = Duration::from_secs(2);
/// The response to a query is sent this long before the deadline, or when a quarter of the time is left.
const ANSWER_MARGIN: Duration = Duration::from_millis(500);
/// Only this many bytes at the end of a command's output are kept (Serf's `maxBufSize`).
pub const OUTPUT_BYTES_MAX: usize = 8 * 1024;
/// This many bytes of a failed command's output are logged with the failure.
const LOGGED_BYTES_MAX: usize = 512;
/// Time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);
/// Most concurrent runs of one command for queries with different names.
const CONCURRENT_QUERIES_MAX: usize = 8;
/// Most queued events and queries. Beyond this limit the oldest are dropped.
const QUEUE_MAX: usize = 16_384;

/// An operation for the owner to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum HandlerCommand {
    /// Start a command.
    Launch {
        /// Identifies the command in later calls.
        job: u64,
        /// The command line, for the shell.
        script: Arc<str>,
        /// The event that it handles.
        event: Arc<Event>,
    },
    /// Send a signal to a command and all processes that it started.
    Signal(u64, i32),
    /// Answer a query with the output of its handler.
    Answer {
        /// The query.
        query: QueryId,
        /// The query's name, for the log.
        name: String,
        /// The response.
        payload: Vec<u8>,
    },
    /// Report the outcome of a query whose handlers have all finished.
    Outcome(QueryId, QueryOutcome),
}

/// A command that is running or has left background jobs behind.
#[derive(Debug)]
struct Job {
    command: Arc<str>,
    /// `None` once the result has been reported. Further output is discarded.
    run: Option<Run>,
}

#[derive(Debug)]
struct Run {
    event: Arc<Event>,
    output: Tail,
    /// Standard error, if it is captured separately.
    errors: Tail,
    started: Instant,
    /// `None` while the process is running.
    result: Option<Result<(), ChildError>>,
    /// Whether the result has been added to the outcome of its query.
    is_recorded: bool,
    /// Whether the command was signaled because it exceeded the timeout.
    is_terminated: bool,
    /// The next deadline and its action.
    due: Option<(Instant, Due)>,
}

/// The last bytes of a command's output.
#[derive(Debug, Default)]
struct Tail {
    bytes: VecDeque<u8>,
    written: u64,
}

impl Tail {
    fn extend(&mut self, bytes: &[u8]) {
        self.written += bytes.len() as u64;
        self.bytes.extend(bytes);
        let excess = self.bytes.len().saturating_sub(OUTPUT_BYTES_MAX);
        self.bytes.drain(..excess);
    }
}

/// The action to take at a command's deadline.
#[derive(Debug, Clone, Copy)]
enum Due {
    /// Log that the command is slow.
    Warning,
    Termination,
    Kill,
    /// The outcome stops waiting for background jobs. The response waits for their output until the given time.
    Outcome(Instant),
    /// Treat the output as complete and report the result.
    Report,
}

/// The event handler scheduler.
#[derive(Debug, Default)]
pub struct Handlers {
    /// Longest time that other handlers wait for a running command.
    max_delay: Duration,
    /// Maximum run time of a command; `None` for no limit.
    timeout: Option<Duration>,
    /// In the order of the configuration.
    scripts: Vec<EventScript>,
    /// User and member events.
    events: Queue,
    queries: Queue,
    /// Limits the bytes in both queues.
    memory: MemoryBudget,
    next_sequence: u64,
    /// The sequence number of the latest event whose handlers have started. Commands for earlier events have been overtaken.
    latest_started: u64,
    /// The job that the next command waits for, and until when.
    awaited: Option<(u64, Instant)>,
    /// When the next query stops waiting for that job.
    query_starts: Option<Instant>,
    jobs: BTreeMap<u64, Job>,
    outcomes: PendingOutcomes,
    next_job: u64,
    /// The first job that was started during shutdown.
    first_draining_job: Option<u64>,
    counters: HandlerFigures,
    /// Number of events that the full queue has dropped since the last log line.
    unlogged_drops: LogBatch<u64>,
    /// Run times of the commands that have exited.
    pub(super) times: Histogram,
    commands: VecDeque<HandlerCommand>,
}

impl Handlers {
    /// Creates the configured handlers. Other handlers wait at most `max_delay` for a running command, which is killed after
    /// `timeout`.
    pub fn new(scripts: &[EventScript], max_delay: Duration, timeout: Option<Duration>) -> Self {
        Self {
            max_delay,
            timeout,
            scripts: scripts.to_vec(),
            ..Self::default()
        }
    }

    /// Limits the queue to its share of `memory`.
    #[must_use]
    pub fn within(self, memory: MemoryBudget) -> Self {
        Self { memory, ..self }
    }

    /// Replaces the handlers. The new handlers also receive the queued events.
    pub fn set_scripts(&mut self, scripts: &[EventScript]) {
        self.scripts = scripts.to_vec();
    }

    /// The `handlers` section of `stats`.
    pub fn figures(&self) -> HandlerFigures {
        HandlerFigures {
            queued: self.queued() as u64,
            ..self.counters
        }
    }

    /// Records that the agent has begun to shut down.
    pub(super) const fn start_draining(&mut self) {
        self.first_draining_job = Some(self.next_job);
    }

    /// Whether no event is queued, and the commands that were started during shutdown have exited. Earlier commands may outlive
    /// the agent, as in Serf.
    pub(super) fn is_drained(&self) -> bool {
        let mut jobs = self.jobs.range(self.first_draining_job.unwrap_or(0)..);
        self.figures().queued == 0 && !jobs.any(|(_, job)| job.running().is_some())
    }

    /// Removes the queued user events, so that the next run of the agent can [restore](Self::restore) them. Shutdown then waits for
    /// all running commands, because the restored events must not overtake them.
    pub(super) fn take_unhandled(&mut self) -> Vec<UnhandledEvent> {
        let events = self.events.take_user_events();
        if !events.is_empty() {
            self.first_draining_job = Some(0);
        }
        events
    }

    /// Queues the events that the previous run of the agent has left unhandled.
    pub(super) fn restore(&mut self, now: Instant, events: Vec<UnhandledEvent>) {
        for saved in events {
            self.enqueue(now, Event::User(saved.event), saved.started_handlers);
        }
    }

    /// Logs the events whose handlers will never run, or may not finish, because the agent is exiting.
    pub(super) fn log_unhandled(&mut self) {
        self.unlogged_drops.take().into_iter().for_each(log_drops);
        let (queued, running) = (self.queued(), self.counters.running);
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
    pub fn matches(&self, event: &Event) -> bool {
        self.scripts.iter().any(|script| script.matches(event))
    }

    /// Queues an event for the handlers that match it.
    pub fn handle_event(&mut self, now: Instant, event: Event) {
        self.enqueue(now, event, Vec::new());
    }

    /// Queues an event for the matching commands, except those whose IDs are in `started`.
    fn enqueue(&mut self, now: Instant, event: Event, started: Vec<u32>) {
        if !self.matches(&event) {
            return;
        }
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        // A query keeps the handlers that it had on arrival, because its outcome waits for exactly those.
        let mut commands = None;
        if let Event::Query(query) = &event {
            let matching = commands.insert(matching_commands(&self.scripts, &event));
            self.outcomes.expect(query.id, matching.len());
        }
        self.queue_for(&event)
            .push(sequence, event, commands, started);
        while self.queued() > QUEUE_MAX || self.queued_bytes() > self.memory.handler_queue_bytes() {
            let queues = [&mut self.events, &mut self.queries].into_iter();
            let oldest = queues.min_by_key(|queue| queue.oldest().unwrap_or(u64::MAX));
            if let Some(Event::Query(query)) = oldest.and_then(Queue::drop_oldest).as_deref() {
                let outcome = self.outcomes.discard(query.id);
                self.commands
                    .push_back(HandlerCommand::Outcome(query.id, outcome));
            }
            self.counters.dropped += 1;
            *self.unlogged_drops.current(now) += 1;
        }
        self.start_ready(now);
    }

    fn queued(&self) -> usize {
        self.events.len() + self.queries.len()
    }

    const fn queued_bytes(&self) -> usize {
        self.events.bytes() + self.queries.bytes()
    }

    const fn queue_for(&mut self, event: &Event) -> &mut Queue {
        match event {
            Event::Query(_) => &mut self.queries,
            Event::Member(_) | Event::User(_) => &mut self.events,
        }
    }

    /// Starts all commands that need not wait any longer.
    fn start_ready(&mut self, now: Instant) {
        while self.queued() > 0 {
            self.expire_wait(now);
            let jobs = &self.jobs;
            let is_busy = |command: &str, event: &Event| is_busy(jobs, command, event);
            let query = self.queries.peek(&self.scripts, is_busy);
            if self.awaited.is_some() {
                let Some(query) = query else { break };
                let starts = query_start(now, &query.event);
                let starts = self.query_starts.map_or(starts, |at| at.min(starts));
                if now < starts {
                    self.query_starts = Some(starts);
                    return;
                }
                self.start(now, query);
                continue;
            }
            let event = self.events.peek(&self.scripts, is_busy);
            let candidates = event.into_iter().chain(query);
            let Some(next) = candidates.min_by_key(|candidate| candidate.sequence) else {
                break;
            };
            // A handler that has been overtaken catches up on its own, or it would delay the others again with every run.
            if next.sequence >= self.latest_started {
                self.latest_started = next.sequence;
                self.awaited = Some((self.next_job, now + self.max_delay));
            }
            self.start(now, next);
        }
        self.query_starts = None;
    }

    /// Stops waiting for the awaited job if its time is up.
    fn expire_wait(&mut self, now: Instant) {
        if let Some((number, _)) = self.awaited.take_if(|(_, until)| *until <= now)
            && let Some(job) = self.jobs.get(&number)
            && let Some(run) = job.running()
        {
            warn!(
                "agent: Script '{}' is still running after {:.1?}: other handlers no longer wait for it",
                job.command,
                now.saturating_duration_since(run.started)
            );
        }
    }

    fn start(&mut self, now: Instant, candidate: Candidate) {
        self.queue_for(&candidate.event).take(&candidate);
        let Candidate { command, event, .. } = candidate;
        if matches!(*event, Event::Query(_)) {
            self.query_starts = None;
        }
        let number = self.next_job;
        self.next_job += 1;
        self.counters.started += 1;
        self.counters.running += 1;
        let due = match self.timeout {
            Some(timeout) if timeout <= SLOW => (now + timeout, Due::Termination),
            _ => (now + SLOW, Due::Warning),
        };
        let run = Run {
            event: Arc::clone(&event),
            output: Tail::default(),
            errors: Tail::default(),
            started: now,
            result: None,
            is_recorded: false,
            is_terminated: false,
            due: Some(due),
        };
        self.commands.push_back(HandlerCommand::Launch {
            job: number,
            script: Arc::clone(&command),
            event,
        });
        let run = Some(run);
        self.jobs.insert(number, Job { command, run });
    }

    /// How long to wait for the background jobs of job `number`. The time halves with each earlier run of the same command whose
    /// background jobs are still alive, so a handler that starts a daemon for every event soon stops delaying the queue.
    fn background_wait(&self, number: u64, command: &str) -> Duration {
        let others = self.jobs.iter().filter(|(other, _)| **other != number);
        let lingering =
            others.filter(|(_, job)| *job.command == *command && job.running().is_none());
        BACKGROUND_WAIT / (1 << lingering.count().min(31))
    }

    /// Handles an event from a command's process.
    pub fn handle_child(&mut self, now: Instant, job: u64, event: ChildEvent) {
        let run = self.jobs.get_mut(&job).and_then(|job| job.run.as_mut());
        match (event, run) {
            (ChildEvent::Output(bytes), Some(run)) => run.output.extend(&bytes),
            (ChildEvent::Errors(bytes), Some(run)) => run.errors.extend(&bytes),
            (ChildEvent::Exited(result), _) => self.handle_exit(now, job, result),
            (ChildEvent::Closed, _) => self.handle_closed(now, job),
            _ => {}
        }
    }

    /// Handles the exit of a command's process. Background jobs may continue to produce output.
    fn handle_exit(&mut self, now: Instant, number: u64, result: Result<(), ChildError>) {
        let job = self
            .jobs
            .get_mut(&number)
            .filter(|job| job.running().is_some());
        let Some(Job {
            command,
            run: Some(run),
        }) = job
        else {
            return;
        };
        self.counters.running -= 1;
        self.counters.failed += u64::from(result.is_err());
        let took = now.saturating_duration_since(run.started);
        self.times.add(took);
        let settled = now + BACKGROUND_WAIT;
        run.due = Some(match &*run.event {
            Event::Query(query) if result.is_ok() => {
                let left = query.deadline.saturating_duration_since(now);
                let complete = now + left - ANSWER_MARGIN.min(left / 4);
                if settled < complete {
                    (settled, Due::Outcome(complete))
                } else {
                    (complete, Due::Report)
                }
            }
            _ => (settled, Due::Report),
        });
        run.result = Some(result);
        let (command, event) = (Arc::clone(command), Arc::clone(&run.event));
        let awaited = self.awaited.filter(|(awaited, _)| *awaited == number);
        if let Some((_, until)) = awaited {
            let wait = self.background_wait(number, &command);
            self.awaited = Some((number, until.min(now + wait)));
        }
        // The event queue is not scanned while a job is awaited, so nothing in it was skipped because of that job.
        if awaited.is_none() || matches!(*event, Event::Query(_)) {
            self.queue_for(&event).rewind();
        }
        self.start_ready(now);
    }

    /// Handles the final event of a job: the command has exited, and all of its background jobs have closed the output.
    fn handle_closed(&mut self, now: Instant, number: u64) {
        self.report(number);
        self.jobs.remove(&number);
        self.awaited.take_if(|(awaited, _)| *awaited == number);
        self.start_ready(now);
    }

    /// Reports a command's result: logs errors and output, and responds to the query, if any.
    fn report(&mut self, number: u64) {
        let outcome = self.record_outcome(number);
        let Some(job) = self.jobs.get_mut(&number) else {
            return;
        };
        let Some(run) = job.run.take() else {
            return;
        };
        let command = &job.command;
        if run.output.written > OUTPUT_BYTES_MAX as u64 {
            warn!(
                "agent: Script '{command}' generated {} bytes of output, truncated to {OUTPUT_BYTES_MAX}",
                run.output.written
            );
        }
        let (output, errors) = (Vec::from(run.output.bytes), Vec::from(run.errors.bytes));
        debug!(
            "agent: Event '{}' script output: {}",
            invocation::kind(&run.event),
            String::from_utf8_lossy(&output)
        );
        let answer = match run.result {
            Some(Err(error)) => {
                let printed = last_lines(if errors.is_empty() { &output } else { &errors });
                error!(subject = *command; "agent: Error invoking script '{command}': {error}{printed}");
                None
            }
            _ => {
                if !errors.is_empty() {
                    let printed = last_lines(&errors);
                    warn!(subject = *command; "agent: Script '{command}' printed errors{printed}");
                }
                (!output.is_empty() && !self.is_preceded(number, &run.event)).then_some(output)
            }
        };
        if let (Event::Query(query), Some(payload)) = (&*run.event, answer) {
            self.commands.push_back(HandlerCommand::Answer {
                query: query.id,
                name: query.name.clone(),
                payload,
            });
        }
        // After the response, because the sender stops listening once it has all outcomes.
        self.commands.extend(outcome);
    }

    /// Adds the result of an exited handler to the outcome of its query, once. Returns the report if it was the last handler.
    fn record_outcome(&mut self, number: u64) -> Option<HandlerCommand> {
        let run = self.jobs.get_mut(&number)?.run.as_mut()?;
        let (Event::Query(query), Some(result)) = (&*run.event, &run.result) else {
            return None;
        };
        if std::mem::replace(&mut run.is_recorded, true) {
            return None;
        }
        let has_errors = result.is_err() && !run.errors.bytes.is_empty();
        let tail = if has_errors {
            &mut run.errors
        } else {
            &mut run.output
        };
        let outcome =
            outcome_of(result, run.is_terminated).with_output(tail.bytes.make_contiguous());
        let combined = self.outcomes.record(query.id, outcome)?;
        Some(HandlerCommand::Outcome(query.id, combined))
    }

    /// Whether an earlier handler of the same event has succeeded with output, and will respond once that output is complete.
    fn is_preceded(&self, number: u64, event: &Arc<Event>) -> bool {
        let earlier = self.jobs.range(..number);
        earlier.filter_map(|(_, job)| job.run.as_ref()).any(|run| {
            Arc::ptr_eq(&run.event, event) && run.result == Some(Ok(())) && run.output.written > 0
        })
    }

    /// Fires the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.unlogged_drops
            .take_due(now)
            .into_iter()
            .for_each(log_drops);
        let due = |(number, job): (&u64, &Job)| {
            let (_, due) = job.run.as_ref()?.due.filter(|(at, _)| *at <= now)?;
            Some((*number, due))
        };
        while let Some((number, due)) = self.jobs.iter().find_map(due) {
            if let Due::Report = due {
                self.report(number);
                continue;
            }
            if let Due::Outcome(_) = due {
                let outcome = self.record_outcome(number);
                self.commands.extend(outcome);
            }
            let Some(Job {
                command,
                run: Some(run),
            }) = self.jobs.get_mut(&number)
            else {
                break;
            };
            run.due = match due {
                Due::Warning => {
                    warn!("agent: Script '{command}' slow, execution exceeding {SLOW:?}");
                    self.timeout
                        .map(|timeout| (run.started + timeout, Due::Termination))
                }
                Due::Termination => {
                    error!("agent: Script '{command}' exceeded handler_timeout: terminating it");
                    self.counters.timeouts += 1;
                    run.is_terminated = true;
                    self.commands
                        .push_back(HandlerCommand::Signal(number, SIGTERM));
                    Some((now + GRACE, Due::Kill))
                }
                Due::Outcome(complete) => Some((complete, Due::Report)),
                Due::Kill | Due::Report => {
                    self.commands
                        .push_back(HandlerCommand::Signal(number, SIGKILL));
                    None
                }
            };
        }
        self.start_ready(now);
    }

    /// When to call [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Option<Instant> {
        let awaited = self.awaited.filter(|_| self.queued() > 0);
        let until = awaited.map(|(_, until)| until);
        let runs = self.jobs.values().filter_map(|job| job.run.as_ref());
        let due = runs.filter_map(|run| Some(run.due?.0));
        let log_at = self.unlogged_drops.poll_timeout();
        due.chain(until)
            .chain(self.query_starts)
            .chain(log_at)
            .min()
    }

    /// Returns the next operation for the owner.
    pub fn poll_command(&mut self) -> Option<HandlerCommand> {
        self.commands.pop_front()
    }
}

impl Job {
    /// The run, while the command's process is alive.
    fn running(&self) -> Option<&Run> {
        self.run.as_ref().filter(|run| run.result.is_none())
    }
}

/// Whether `command` has to wait for a running job before it handles `event`. This upholds the invariants of the module.
fn is_busy(jobs: &BTreeMap<u64, Job>, command: &str, event: &Event) -> bool {
    let mut query_runs = 0;
    jobs.values().any(|job| {
        let Some(run) = job.running() else {
            return false;
        };
        let same_command = *job.command == *command;
        match (&*run.event, event) {
            (Event::Query(running), Event::Query(next)) => {
                query_runs += usize::from(same_command);
                running.name == next.name || query_runs == CONCURRENT_QUERIES_MAX
            }
            (Event::Query(_), _) | (_, Event::Query(_)) => false,
            _ => same_command,
        }
    })
}

/// When a query that is next in line at `now` stops waiting for other commands.
fn query_start(now: Instant, event: &Event) -> Instant {
    let Event::Query(query) = event else {
        return now;
    };
    let left = query.deadline.saturating_duration_since(now);
    now + (left - QUERY_RESERVE.min(left / 2))
}

fn log_drops(count: u64) {
    error!("agent: Event handlers are too slow: dropped the {count} oldest events");
}

/// Formats the tail of a command's output as the suffix of a log line.
fn last_lines(output: &[u8]) -> String {
    let output = output.trim_ascii_end();
    let last = output.len().saturating_sub(LOGGED_BYTES_MAX);
    match output.get(last..) {
        None | Some([]) => String::new(),
        Some(last) => format!(": {}", String::from_utf8_lossy(last)),
    }
}

#[cfg(test)]
mod tests;
