//! Non-blocking management of child processes. Pipes are registered with the poller, and `SIGCHLD` reports exits.
//!
//! A child's output is read in bounded chunks from one pipe, or two if standard error is separate. Input is written as fast as
//! the child consumes it. The child's descendants inherit the output pipe, so the pipe is drained until the last writer closes
//! it and no background job is killed by `SIGPIPE`. If exited children leave more than [`process::leftovers_max`] pipes open,
//! the oldest child's pipes are handed off to a separate process.
//!
//! Children are spawned on a helper thread, because spawning blocks while the shell is loaded from disk.
//!
//! Children inherit only the file descriptors that they need. Each child leads its own process group, so signals also reach its
//! descendants. When running as PID 1, this module also reaps orphans.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mio::event::Event;
use mio::unix::pipe::{self, Receiver, Sender};
use mio::{Interest, Registry, Token, Waker};
use rustix::process::{Pid, Signal, WaitOptions, kill_process_group};
use slab::Slab;

use super::helpers::Helpers;
use super::process;
use super::socket::{Progress, once};
use crate::util::lossless;

/// Maximum bytes read from all children per event loop iteration. Pipes are served round-robin, one read at a time.
const READ_BYTES_PER_TURN: usize = 256 * 1024;

/// How long shutdown waits for pending spawns, which may be blocked on the disk.
const LAST_START_TIMEOUT: Duration = Duration::from_secs(1);

/// Each child has a token for its input and two for its outputs.
const TOKENS_PER_CHILD: usize = 3;

/// An event from a child process.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChildEvent {
    /// Data from the child's standard output.
    Output(Vec<u8>),
    /// Data from the child's standard error, if captured separately.
    Errors(Vec<u8>),
    /// The child exited, either successfully or with the given error. Its descendants may still produce output.
    Exited(Result<(), ChildError>),
    /// The child has exited and all writers have closed its output. This is the final event.
    Closed,
}

/// Why a child process failed. The first two messages match Serf's log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChildError {
    /// The process exited with this nonzero status.
    #[error("exit status {0}")]
    Status(u8),
    /// The process was killed by this signal.
    #[error("signal {0}")]
    Signal(i32),
    /// The process could not be started, for this reason.
    #[error("failed to start: {0}")]
    Spawn(String),
    /// The exit status could not be obtained, for this reason.
    #[error("failed to wait for the process: {0}")]
    Wait(String),
}

/// A shell command to start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChildSpec {
    /// Identifies the child in later calls. Must be unique among running children.
    pub number: u64,
    /// The command to pass to `/bin/sh -c`.
    pub script: Arc<str>,
    /// Variables to add to the inherited environment. Non-UTF-8 bytes use the same lossless encoding as member names.
    pub environment: Vec<(String, String)>,
    /// Variables to remove from the inherited environment.
    pub hidden: &'static [&'static str],
    /// Data for the child's standard input.
    pub input: Vec<u8>,
    /// Whether to capture standard error separately. Otherwise both streams share a pipe, which preserves their relative order.
    pub errors_apart: bool,
}

#[derive(Debug)]
enum Process {
    /// The spawn is in progress. Holds a signal to deliver once the process exists.
    Starting(Option<i32>),
    Runs(Child),
    Ended,
}

#[derive(Debug)]
struct Running {
    number: u64,
    process: Process,
    input: Option<Sender>,
    unwritten: Vec<u8>,
    /// Standard output and, if separate, standard error. An entry is `None` once all writers have closed the pipe.
    outputs: [Option<Receiver>; 2],
}

impl Running {
    const fn has_ended(&self) -> bool {
        matches!(self.process, Process::Ended)
    }

    /// Writes pending input until the pipe would block, and closes the pipe once everything is written.
    fn write(&mut self) {
        while let Some(input) = &mut self.input {
            match once(|| input.write(&self.unwritten)) {
                Progress::Bytes(count @ 1..) => drop(self.unwritten.drain(..count)),
                Progress::Blocked => break,
                _ => self.input = None,
            }
        }
    }

    /// Signals the child's process group. If the child is still being spawned, the signal is deferred.
    fn signal(&mut self, signal: i32) {
        match &mut self.process {
            Process::Starting(waiting) => *waiting = Some(signal),
            Process::Runs(process) => {
                if let Some(signal) = Signal::from_named_raw(signal) {
                    // This fails harmlessly if the process has already exited.
                    let _ = kill_process_group(Pid::from_child(process), signal);
                }
            }
            Process::Ended => {}
        }
    }
}

/// The set of children that are still running or whose output is still open.
pub(crate) struct Children {
    first_token: usize,
    /// A child's tokens start at its index times [`TOKENS_PER_CHILD`]. Stale events are not a concern: an index is reused only
    /// after the current iteration's readiness events have been handled, and closed pipes produce no events.
    running: Slab<Running>,
    /// Spawns processes sequentially. Each result carries the child's index.
    starter: Helpers<(usize, io::Result<Child>)>,
    /// Pairs of child index and output index that may be readable.
    readable: VecDeque<(usize, usize)>,
    events: VecDeque<(u64, ChildEvent)>,
    /// The `cat` processes that drain handed-off pipes.
    readers: Vec<Child>,
    /// Whether orphans are reparented to this process.
    adopts: bool,
    /// Processes reaped while a spawn was in progress. One of them may be the child being spawned.
    unclaimed: Vec<(Pid, ExitStatus)>,
}

impl Children {
    pub(crate) fn new(waker: Arc<Waker>, first_token: usize) -> Self {
        Self {
            first_token,
            running: Slab::new(),
            starter: Helpers::new("starter", 1, Some(waker)),
            readable: VecDeque::new(),
            events: VecDeque::new(),
            readers: Vec::new(),
            adopts: std::process::id() == 1,
            unclaimed: Vec::new(),
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.readable.is_empty() || !self.events.is_empty()
    }

    pub(crate) fn poll_event(&mut self) -> Option<(u64, ChildEvent)> {
        self.events.pop_front()
    }

    /// Starts a child.
    pub(crate) fn start(&mut self, registry: &Registry, spec: ChildSpec) {
        let number = spec.number;
        if let Err(error) = self.try_start(registry, spec) {
            self.fail(number, &error);
        }
    }

    fn fail(&mut self, number: u64, error: &io::Error) {
        let failed = ChildEvent::Exited(Err(ChildError::Spawn(error.to_string())));
        let events = [failed, ChildEvent::Closed];
        self.events.extend(events.map(|event| (number, event)));
    }

    /// Collects the results of completed spawns. Call this when the event loop's waker fires.
    pub(crate) fn take_started(&mut self, registry: &Registry) {
        let mut has_started = false;
        while let Some((slot, started)) = self.starter.poll() {
            has_started = true;
            let Some(child) = self.running.get_mut(slot) else {
                continue;
            };
            match started {
                Ok(process) => {
                    let waiting = std::mem::replace(&mut child.process, Process::Runs(process));
                    if let Process::Starting(Some(signal)) = waiting {
                        child.signal(signal);
                    }
                    self.write(slot);
                }
                Err(error) => {
                    let number = self.running.remove(slot).number;
                    self.fail(number, &error);
                }
            }
        }
        if has_started {
            // The new children may have exited already.
            self.reap(registry);
        }
    }

    fn try_start(&mut self, registry: &Registry, spec: ChildSpec) -> io::Result<()> {
        let mut command = Command::new("/bin/sh");
        command.arg("-c").arg(&*spec.script);
        for hidden in spec.hidden {
            command.env_remove(hidden);
        }
        for (key, value) in &spec.environment {
            command.env(key, OsStr::from_bytes(&lossless::to_bytes(value)));
        }
        let (mut ours_in, theirs_in) = pipe::new()?;
        // Child processes expect blocking pipes.
        theirs_in.set_nonblocking(false)?;
        let (theirs_out, ours_out) = output_pipe()?;
        let (theirs_errors, ours_errors) = if spec.errors_apart {
            let (theirs, ours) = output_pipe()?;
            (theirs, Some(ours))
        } else {
            (theirs_out.try_clone()?, None)
        };
        command
            .stdin(Stdio::from(OwnedFd::from(theirs_in)))
            .stderr(Stdio::from(theirs_errors))
            .stdout(Stdio::from(theirs_out))
            .process_group(0);
        let place = self.running.vacant_entry();
        let slot = place.key();
        let token = self.first_token + TOKENS_PER_CHILD * slot;
        let mut outputs = [Some(ours_out), ours_errors];
        let mut registered = registry.register(&mut ours_in, Token(token), Interest::WRITABLE);
        for (at, output) in outputs.iter_mut().enumerate() {
            if let Some(output) = output {
                let readable = Interest::READABLE;
                registered = registered
                    .and_then(|()| registry.register(output, Token(token + 1 + at), readable));
            }
        }
        if let Err(error) = registered {
            log::error!("agent: Failed to watch the pipes of an event handler: {error}");
        }
        place.insert(Running {
            number: spec.number,
            process: Process::Starting(None),
            input: Some(ours_in),
            unwritten: spec.input,
            outputs,
        });
        // Dropping `command` at the end of the job closes our copies of the child's pipe ends.
        self.starter
            .start(move |thread| (slot, thread.and_then(|()| process::spawn(&mut command))));
        Ok(())
    }

    /// Sends a signal to a child's process group.
    pub(crate) fn signal(&mut self, number: u64, signal: i32) {
        let mut children = self.running.iter_mut().map(|(_, child)| child);
        if let Some(child) = children.find(|child| child.number == number) {
            child.signal(signal);
        }
    }

    pub(crate) fn note_ready(&mut self, token: Token, event: &Event) {
        let offset = token.0.saturating_sub(self.first_token);
        let slot = offset / TOKENS_PER_CHILD;
        match (offset % TOKENS_PER_CHILD).checked_sub(1) {
            Some(output) => self.note_readable(slot, output),
            None if event.is_write_closed() || event.is_error() => {
                // The child closed its input without reading it all, which is not an error.
                if let Some(child) = self.running.get_mut(slot) {
                    child.input = None;
                }
            }
            None => self.write(slot),
        }
    }

    fn note_readable(&mut self, slot: usize, output: usize) {
        if !self.readable.contains(&(slot, output)) {
            self.readable.push_back((slot, output));
        }
    }

    /// Writes pending input to a child. Input is withheld until the spawn completes, because the child's resource limits are not
    /// set before then.
    fn write(&mut self, slot: usize) {
        let is_there = |child: &&mut Running| !matches!(child.process, Process::Starting(_));
        if let Some(child) = self.running.get_mut(slot).filter(is_there) {
            child.write();
        }
    }

    /// Reads from the pipes that may have output available.
    pub(crate) fn read(&mut self, scratch: &mut [u8]) {
        let mut left = READ_BYTES_PER_TURN;
        while left > 0
            && let Some((slot, output)) = self.readable.pop_front()
        {
            if let Some(count) = self.read_some(slot, output, scratch) {
                left = left.saturating_sub(count);
                self.note_readable(slot, output);
            }
        }
    }

    /// Reads once from a pipe. Returns the number of bytes read, or `None` if no data is available.
    fn read_some(&mut self, slot: usize, output: usize, scratch: &mut [u8]) -> Option<usize> {
        let child = self.running.get_mut(slot)?;
        let place = child.outputs.get_mut(output)?;
        let pipe = place.as_mut()?;
        match once(|| pipe.read(scratch)) {
            Progress::Bytes(count @ 1..) => {
                let bytes = scratch.get(..count).unwrap_or_default().to_vec();
                let event = match output {
                    0 => ChildEvent::Output(bytes),
                    _ => ChildEvent::Errors(bytes),
                };
                self.events.push_back((child.number, event));
                return Some(count);
            }
            Progress::Blocked => {}
            _ => {
                *place = None;
                self.remove_if_finished(slot);
            }
        }
        None
    }

    /// Removes the child if it has exited and its output is closed.
    fn remove_if_finished(&mut self, slot: usize) {
        let is_over =
            |child: &Running| child.has_ended() && child.outputs.iter().all(Option::is_none);
        if self.running.get(slot).is_some_and(is_over) {
            let child = self.running.remove(slot);
            self.events.push_back((child.number, ChildEvent::Closed));
        }
    }

    /// Reaps exited children. Call this on `SIGCHLD`.
    pub(crate) fn reap(&mut self, registry: &Registry) {
        let mut ended = Vec::new();
        if self.adopts {
            ended = self.reap_all_processes();
        } else {
            for (slot, child) in &mut self.running {
                let Process::Runs(process) = &mut child.process else {
                    continue;
                };
                match process.try_wait() {
                    Ok(None) => {}
                    Ok(Some(status)) => ended.push((slot, describe(status))),
                    Err(error) => ended.push((slot, Err(ChildError::Wait(error.to_string())))),
                }
            }
        }
        self.readers
            .retain_mut(|reader| matches!(reader.try_wait(), Ok(None)));
        for (slot, result) in ended {
            if let Some(child) = self.running.get_mut(slot) {
                child.process = Process::Ended;
                child.input = None;
                child.unwritten = Vec::new();
                self.events
                    .push_back((child.number, ChildEvent::Exited(result)));
            }
            self.remove_if_finished(slot);
            self.limit_leftovers(registry);
        }
    }

    /// Reaps all exited processes, including orphans, without blocking.
    fn reap_all_processes(&mut self) -> Vec<(usize, Result<(), ChildError>)> {
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            let status = ExitStatus::from_raw(status.as_raw());
            self.unclaimed.push((pid, status));
        }
        let mut ended = Vec::new();
        let running = &self.running;
        self.unclaimed.retain(|(pid, status)| {
            let is_it = |child: &Running| {
                matches!(&child.process, Process::Runs(process) if Pid::from_child(process) == *pid)
            };
            let own = running.iter().find(|(_, child)| is_it(child));
            ended.extend(own.map(|(slot, _)| (slot, describe(*status))));
            own.is_none()
        });
        if !self.starter.is_busy() {
            self.unclaimed = Vec::new();
        }
        ended
    }

    /// Hands the oldest exited child's pipes off to `cat` if exited children have left too many pipes open.
    fn limit_leftovers(&mut self, registry: &Registry) {
        let ended = || {
            let all = self.running.iter();
            all.filter(|(_, child)| child.has_ended())
        };
        let open = ended().flat_map(|(_, child)| child.outputs.iter().flatten());
        if open.count() <= process::leftovers_max() {
            return;
        }
        let Some((slot, _)) = ended().min_by_key(|(_, child)| child.number) else {
            return;
        };
        let child = self.running.remove(slot);
        if self.readers.is_empty() {
            log::warn!(
                "agent: Too many background processes of event handlers are holding output pipes open; draining the excess with 'cat'"
            );
        }
        for mut pipe in child.outputs.into_iter().flatten() {
            // `cat` keeps the pipe open, so closing our file descriptor would not remove it from the poller.
            let _ = registry.deregister(&mut pipe);
            match spawn_pipe_drainer(pipe) {
                Ok(reader) => self.readers.push(reader),
                Err(error) => log::error!(
                    "agent: Failed to start 'cat'; a background process may be killed by SIGPIPE: {error}"
                ),
            }
        }
        self.events.push_back((child.number, ChildEvent::Closed));
    }
}

impl Drop for Children {
    /// Completes pending spawns and hands off all output pipes, so that children which outlive this process can keep writing.
    fn drop(&mut self) {
        // Children that are still being spawned will find their input in the pipe.
        self.running.iter_mut().for_each(|(_, child)| child.write());
        let deadline = Instant::now() + LAST_START_TIMEOUT;
        while self.starter.is_busy() && self.starter.wait(Some(deadline)).is_some() {}
        let children = self.running.drain();
        for output in children.flat_map(|child| child.outputs).flatten() {
            let _ = spawn_pipe_drainer(output);
        }
    }
}

/// Spawns a process that drains `pipe` and discards the data.
fn spawn_pipe_drainer(pipe: Receiver) -> io::Result<Child> {
    pipe.set_nonblocking(false)?;
    let mut command = Command::new("cat");
    command
        .stdin(OwnedFd::from(pipe))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .current_dir("/")
        .process_group(0);
    process::spawn(&mut command)
}

/// Creates an output pipe. Returns the child's blocking end and our non-blocking end.
fn output_pipe() -> io::Result<(OwnedFd, Receiver)> {
    let (theirs, ours) = pipe::new()?;
    theirs.set_nonblocking(false)?;
    Ok((theirs.into(), ours))
}

/// Describes an exit status using Serf's wording.
fn describe(status: ExitStatus) -> Result<(), ChildError> {
    if status.success() {
        return Ok(());
    }
    Err(match status.signal() {
        Some(signal) => ChildError::Signal(signal),
        // `wait` reports only the low eight bits of an exit status.
        None => ChildError::Status(status.code().map_or(u8::MAX, |code| code as u8)),
    })
}
