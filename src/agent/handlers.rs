//! Event handlers: shell commands that run for events. This is the core, without processes and clock.
//!
//! There is one queue, as in Serf: event by event, and for each event its handlers in the order of the
//! configuration, one after the other. The queue waits for a command until it has ended and its output is closed, but no
//! longer than the patience, and only a moment for jobs that it left in the background. Then it goes on beside them.
//! Nothing else waits for handlers: streams get an event before the queue does.
//!
//! [`Handlers::poll_command`] returns the commands to start and stop; their output and their end are passed in. If a
//! handler succeeds, its output is the answer to the query.
//!
//! Source: hashicorp/serf, `cmd/serf/command/agent/event_handler.go` and `invoke.go`.

mod invocation;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use log::{debug, error, warn};
use signal_hook::consts::{SIGKILL, SIGTERM};

pub use self::invocation::EventScript;
pub(super) use self::invocation::child;
pub(crate) use self::invocation::tags;
use crate::model::{Event, HandlerFigures, Histogram, MemoryBudget, QueryId};
use crate::reactor::ChildEvent;

/// The log warns of a command that runs longer than this (Serf's `warnSlow`).
const SLOW: Duration = Duration::from_secs(1);
/// How long the queue waits for a command's output to close after its end. Most jobs in the background are over by then, and
/// handlers see no difference from Serf.
const LEFTOVERS_PATIENCE: Duration = Duration::from_millis(1500);
/// The answer to a query leaves this long before the deadline, or when a quarter of the time is left.
const ANSWER_MARGIN: Duration = Duration::from_millis(500);
/// Only the last bytes of a command's output are kept: this many (Serf's `maxBufSize`).
pub const OUTPUT_BYTES_MAX: usize = 8 * 1024;
/// This many bytes of a failed command's output are logged with the failure.
const LOGGED_BYTES_MAX: usize = 512;
/// Time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);
/// Commands of one handler that may run at once because they outlast the patience. Further events wait for them, but not
/// for the other handlers.
const PARALLEL_MAX: usize = 8;
/// Number of events that may wait. The oldest ones make room.
const QUEUE_MAX: usize = 16_384;

/// Something that the owner has to do.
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
        /// Its name, for the log.
        name: String,
        /// The answer, or the reason why there is none.
        payload: Result<Vec<u8>, String>,
    },
}

/// An event whose handlers have not all started.
#[derive(Debug)]
struct Waiting {
    event: Arc<Event>,
    /// The commands that are still to start; `None` before the first, as a reload may change them.
    commands: Option<VecDeque<Arc<str>>>,
}

/// A command that runs or has left jobs in the background.
#[derive(Debug)]
struct Job {
    command: Arc<str>,
    /// `None` once its result was reported. Then its further output is dropped.
    run: Option<Run>,
}

#[derive(Debug)]
struct Run {
    event: Arc<Event>,
    output: Tail,
    /// Its standard error, if it is kept apart from the output.
    errors: Tail,
    started: Instant,
    /// `None` while its process runs.
    result: Option<Result<(), String>>,
    /// What happens next if nothing else does, and when.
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

/// What happens to a command after some time.
#[derive(Debug, Clone, Copy)]
enum Due {
    /// The log tells that it is slow.
    Warning,
    Termination,
    Kill,
    /// Its output counts as complete.
    Report,
}

/// Event handlers.
#[derive(Debug, Default)]
pub struct Handlers {
    /// How long the following events wait for a command.
    patience: Duration,
    /// Longest run of a command; `None` for no limit.
    timeout: Option<Duration>,
    /// In the order of the configuration.
    scripts: Vec<EventScript>,
    queue: VecDeque<Waiting>,
    queued_bytes: usize,
    /// Limits `queued_bytes`.
    memory: MemoryBudget,
    /// Number of events at the front that only wait for handlers with too many running commands.
    blocked: usize,
    /// The command for which the queue waits, and until when.
    awaited: Option<(u64, Instant)>,
    jobs: BTreeMap<u64, Job>,
    next_job: u64,
    counters: HandlerFigures,
    /// Run times of the commands that have ended.
    pub(super) times: Histogram,
    commands: VecDeque<HandlerCommand>,
}

impl Handlers {
    /// Creates the configured handlers.
    pub fn new(scripts: &[EventScript], patience: Duration, timeout: Option<Duration>) -> Self {
        Self {
            patience,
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

    /// Replaces the handlers. The new ones also get the events that wait.
    pub fn set_scripts(&mut self, scripts: &[EventScript]) {
        self.scripts = scripts.to_vec();
    }

    /// The section `handlers` of `stats`.
    pub fn figures(&self) -> HandlerFigures {
        HandlerFigures {
            queued: self.queue.len() as u64,
            ..self.counters
        }
    }

    /// Handles an event.
    pub fn handle_event(&mut self, now: Instant, event: Event) {
        if !self.scripts.iter().any(|script| script.matches(&event)) {
            return;
        }
        self.queued_bytes += bytes(&event);
        self.queue.push_back(Waiting {
            event: Arc::new(event),
            commands: None,
        });
        while self.queue.len() > QUEUE_MAX || self.queued_bytes > self.memory.handler_queue_bytes()
        {
            self.take(0);
            self.blocked = self.blocked.saturating_sub(1);
            self.counters.dropped += 1;
            error!(
                "agent: Event handlers are too slow: dropped the oldest events, {} so far",
                self.counters.dropped
            );
        }
        self.go_on(now);
    }

    /// Removes an event from the queue.
    fn take(&mut self, place: usize) {
        if let Some(waiting) = self.queue.remove(place) {
            self.queued_bytes -= bytes(&waiting.event);
        }
    }

    /// Starts the next command, unless the queue still waits for the last one.
    fn go_on(&mut self, now: Instant) {
        while !self.queue.is_empty() {
            if let Some((number, until)) = self.awaited {
                if now < until {
                    return;
                }
                self.awaited = None;
                if let Some(job) = self.jobs.get(&number)
                    && let Some(run) = job.run.as_ref().filter(|run| run.result.is_none())
                {
                    warn!(
                        "agent: Script '{}' still runs after {:.1?}: the next events start anyway",
                        job.command,
                        now.saturating_duration_since(run.started)
                    );
                }
            }
            let Some((command, event)) = self.next() else {
                return;
            };
            self.start(now, command, event);
        }
    }

    /// Takes the next command from the queue. It is the first one, unless a handler has too many running commands.
    fn next(&mut self) -> Option<(Arc<str>, Arc<Event>)> {
        let running = self.jobs.values().filter(|job| job.is_running());
        let running: Vec<Arc<str>> = running.map(|job| Arc::clone(&job.command)).collect();
        let may_start = |command: &Arc<str>| {
            let same = running.iter().filter(|running| *running == command);
            same.count() < PARALLEL_MAX
        };
        while let Some(Waiting { event, commands }) = self.queue.get_mut(self.blocked) {
            let commands = commands.get_or_insert_with(|| {
                let scripts = self.scripts.iter();
                let matching = scripts.filter(|script| script.matches(event));
                matching.map(|script| Arc::clone(&script.script)).collect()
            });
            let next = commands.iter().position(may_start);
            let next = next.and_then(|next| commands.remove(next));
            let next = next.map(|command| (command, Arc::clone(event)));
            if commands.is_empty() {
                self.take(self.blocked);
            } else if next.is_none() {
                self.blocked += 1;
            }
            if next.is_some() {
                return next;
            }
        }
        None
    }

    fn start(&mut self, now: Instant, command: Arc<str>, event: Arc<Event>) {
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
            due: Some(due),
        };
        self.commands.push_back(HandlerCommand::Launch {
            job: number,
            script: Arc::clone(&command),
            event,
        });
        let run = Some(run);
        self.jobs.insert(number, Job { command, run });
        let patience = self.share(number, self.patience, Job::is_running);
        self.awaited = Some((number, now + patience));
    }

    /// Halves a patience for each other command of the same handler that is in the same state: still running, or over but
    /// for jobs in the background. So what hangs again and again, or starts one server after the other, holds the queue up
    /// less and less.
    fn share(&self, number: u64, patience: Duration, is_same: fn(&Job) -> bool) -> Duration {
        patience / (1 << self.others(number, is_same).min(31))
    }

    /// Number of other commands of the same handler in a state.
    fn others(&self, number: u64, is_same: fn(&Job) -> bool) -> usize {
        let command = self.jobs.get(&number).map(|job| &job.command);
        let others = self.jobs.iter().filter(|(other, _)| **other != number);
        let same = others.filter(|(_, job)| Some(&job.command) == command && is_same(job));
        same.count()
    }

    /// Handles an event of a command's process.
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

    /// Handles the end of a command's process: success, or the reason of the failure. What it left in the background may
    /// go on to print.
    fn handle_exit(&mut self, now: Instant, number: u64, result: Result<(), String>) {
        let job = self.jobs.get_mut(&number).filter(|job| job.is_running());
        let Some(run) = job.and_then(|job| job.run.as_mut()) else {
            return;
        };
        self.counters.running -= 1;
        self.counters.failed += u64::from(result.is_err());
        let took = now.saturating_duration_since(run.started);
        self.times.add(took);
        let complete = match &*run.event {
            Event::Query(query) if result.is_ok() => {
                let left = query.deadline.saturating_duration_since(now);
                now + left - ANSWER_MARGIN.min(left / 4)
            }
            _ => now + LEFTOVERS_PATIENCE,
        };
        run.result = Some(result);
        run.due = Some((complete, Due::Report));
        if let Some((awaited, until)) = self.awaited
            && awaited == number
        {
            let patience = self.share(number, LEFTOVERS_PATIENCE, |job| !job.is_running());
            self.awaited = Some((number, until.min(now + patience)));
        }
        // No event waits for a handler that could have started another command.
        if self.others(number, Job::is_running) + 1 == PARALLEL_MAX {
            self.blocked = 0;
        }
        self.go_on(now);
    }

    /// Handles the end of a command and of all that it started, as far as it could print. Nothing follows.
    fn handle_closed(&mut self, now: Instant, number: u64) {
        self.report(number);
        self.jobs.remove(&number);
        self.awaited.take_if(|(awaited, _)| *awaited == number);
        self.go_on(now);
    }

    /// Reports a command's result: answers its query, and logs what is to be known.
    fn report(&mut self, number: u64) {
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
                // Other handlers of the event, which may answer, would have it too.
                (Arc::strong_count(&run.event) == 1)
                    .then(|| Err(format!("a handler failed: {error}")))
            }
            _ => {
                if !errors.is_empty() {
                    let printed = last_lines(&errors);
                    warn!(subject = *command; "agent: Script '{command}' printed errors{printed}");
                }
                (!output.is_empty() && !self.is_preceded(number, &run.event)).then_some(Ok(output))
            }
        };
        if let (Event::Query(query), Some(payload)) = (&*run.event, answer) {
            self.commands.push_back(HandlerCommand::Answer {
                query: query.id,
                name: query.name.clone(),
                payload,
            });
        }
    }

    /// Whether an earlier handler of the event answers, but its answer is not complete.
    fn is_preceded(&self, number: u64, event: &Arc<Event>) -> bool {
        let earlier = self.jobs.range(..number);
        earlier.filter_map(|(_, job)| job.run.as_ref()).any(|run| {
            Arc::ptr_eq(&run.event, event) && run.result == Some(Ok(())) && run.output.written > 0
        })
    }

    /// Does what is due.
    pub fn handle_timeout(&mut self, now: Instant) {
        let due = |(number, job): (&u64, &Job)| {
            let (_, due) = job.run.as_ref()?.due.filter(|(at, _)| *at <= now)?;
            Some((*number, due))
        };
        while let Some((number, due)) = self.jobs.iter().find_map(due) {
            if let Due::Report = due {
                self.report(number);
                continue;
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
                    error!("agent: Script '{command}' exceeds handler_timeout: ending it");
                    self.counters.timeouts += 1;
                    self.commands
                        .push_back(HandlerCommand::Signal(number, SIGTERM));
                    Some((now + GRACE, Due::Kill))
                }
                Due::Kill | Due::Report => {
                    self.commands
                        .push_back(HandlerCommand::Signal(number, SIGKILL));
                    None
                }
            };
        }
        self.go_on(now);
    }

    /// When to call [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Option<Instant> {
        let awaited = self.awaited.filter(|_| !self.queue.is_empty());
        let until = awaited.map(|(_, until)| until);
        let runs = self.jobs.values().filter_map(|job| job.run.as_ref());
        let due = runs.filter_map(|run| Some(run.due?.0));
        due.chain(until).min()
    }

    /// The next thing that the owner has to do.
    pub fn poll_command(&mut self) -> Option<HandlerCommand> {
        self.commands.pop_front()
    }
}

impl Job {
    fn is_running(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.result.is_none())
    }
}

/// The memory that an event takes while it waits, roughly.
fn bytes(event: &Event) -> usize {
    let content = match event {
        Event::Member(event) => {
            let tags = |(key, value): (&str, &str)| key.len() + value.len();
            let members = event.members.iter();
            members
                .map(|member| 256 + member.name.len() + member.tags.iter().map(tags).sum::<usize>())
                .sum()
        }
        Event::User(event) => event.name.len() + event.payload.len(),
        Event::Query(event) => event.name.len() + event.payload.len(),
    };
    size_of::<Waiting>() + size_of::<Event>() + content
}

/// The end of what a command printed, for the end of a log line.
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
