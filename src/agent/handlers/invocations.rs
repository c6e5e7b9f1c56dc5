//! Tracks *jobs*. A job is one execution of an event handler's command. It lasts until the command's output is
//! closed, which can be long after the process has exited if the command started background processes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use crate::model::Event;
use crate::reactor::ChildError;
use crate::util::slab_map::SlabMap;

/// Maximum number of concurrent runs of one command, for queries with different names.
pub(super) const CONCURRENT_QUERIES_MAX: usize = 8;
/// Only this many bytes at the end of a command's output are kept (Serf's `maxBufSize`).
pub(super) const OUTPUT_BYTES_MAX: usize = 8 * 1024;

/// A command that is running or has left background jobs behind.
#[derive(Debug)]
pub(super) struct Invocation {
    pub(super) script: Arc<str>,
    /// `None` once the result has been reported. Further output is discarded.
    pub(super) active: Option<ActiveInvocation>,
}

/// The part of a job's state that is needed only until its result has been reported.
#[derive(Debug)]
pub(super) struct ActiveInvocation {
    pub(super) event: Arc<Event>,
    pub(super) output: OutputTail,
    /// Standard error, if it is captured separately.
    pub(super) stderr: OutputTail,
    pub(super) started_at: Instant,
    /// `None` while the process is running.
    pub(super) result: Option<Result<(), ChildError>>,
    /// Whether the result has been added to the outcome of its query.
    pub(super) is_outcome_recorded: bool,
    /// Whether the command was signaled because it exceeded the timeout.
    pub(super) is_timed_out: bool,
    /// The job's next deadline, and the action to take then.
    pub(super) timer: Option<(Instant, DeadlineAction)>,
}

/// The last bytes of a command's output.
#[derive(Debug, Default)]
pub(super) struct OutputTail {
    pub(super) bytes: VecDeque<u8>,
    /// The size of the whole output, including the bytes that were discarded.
    pub(super) total_bytes: u64,
}

impl OutputTail {
    pub(super) fn extend(&mut self, bytes: &[u8]) {
        self.total_bytes += bytes.len() as u64;
        self.bytes.extend(bytes);
        let excess = self.bytes.len().saturating_sub(OUTPUT_BYTES_MAX);
        self.bytes.drain(..excess);
    }
}

/// The action to take at a command's deadline.
#[derive(Debug, Clone, Copy)]
pub(super) enum DeadlineAction {
    /// Log that the command is slow.
    WarnSlow,
    /// Send SIGTERM, because the command has exceeded its timeout.
    Terminate,
    /// Send SIGKILL, because the command has ignored SIGTERM.
    Kill,
    /// Report the query outcome without waiting further for background jobs. The response still waits for their
    /// output, until the given time.
    ReportOutcome(Instant),
    /// Treat the output as complete and report the result.
    Finish,
}

impl Invocation {
    /// The run, while the command's process is alive.
    pub(super) fn running(&self) -> Option<&ActiveInvocation> {
        self.active
            .as_ref()
            .filter(|active| active.result.is_none())
    }
}

/// Whether `command` has to wait for a running job before it handles `event`. This upholds the scheduler's ordering
/// invariants:
///
/// - A user or member event waits while the same command is handling another user or member event.
/// - A query waits while any command is handling a query with the same name.
/// - A query also waits while the same command is handling `CONCURRENT_QUERIES_MAX` queries.
pub(super) fn must_wait_for_running_invocation(
    invocations: &SlabMap<u64, Invocation>,
    command: &str,
    event: &Event,
) -> bool {
    let mut running_query_count = 0;
    invocations.values().any(|job| {
        let Some(run) = job.running() else {
            return false;
        };
        let is_same_command = *job.script == *command;
        match (&*run.event, event) {
            (Event::Query(running), Event::Query(next)) => {
                running_query_count += usize::from(is_same_command);
                running.name == next.name || running_query_count == CONCURRENT_QUERIES_MAX
            }
            (Event::Query(_), _) | (_, Event::Query(_)) => false,
            _ => is_same_command,
        }
    })
}
