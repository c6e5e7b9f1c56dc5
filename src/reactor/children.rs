//! Child processes. The poll watches their pipes, and a signal reports their end.
//!
//! A child's output is read in bounded pieces from one pipe, or from two if standard error is separate. Its input is
//! written as it accepts it. Its output belongs to all processes that it started: it is read until the last of them has
//! closed it, so that none dies of SIGPIPE. If more pipes of ended children are open than
//! [`process::leftovers_max`], another process reads the oldest one.
//!
//! A thread starts them, because the system reads the shell from a disk before it returns.
//!
//! Children inherit only the descriptors that they need. Each leads its own process group, so that a signal reaches the
//! processes that it started too. If this is the first process of a system or container, it also waits for orphans.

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

/// Bytes read from all children in a turn. They take turns, one pipe's content at a time.
const READ_BYTES_PER_TURN: usize = 256 * 1024;

/// How long this process waits at its end for a disk from which a child is started.
const LAST_START_TIMEOUT: Duration = Duration::from_secs(1);

/// Each child has a token for its input and two for its outputs.
const TOKENS_PER_CHILD: usize = 3;

/// An event of a child process.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChildEvent {
    /// Its output.
    Output(Vec<u8>),
    /// Its standard error, if that is separate.
    Errors(Vec<u8>),
    /// Its process has ended: successfully, or with this error. Processes that it started may still print.
    Exited(Result<(), ChildError>),
    /// Its process has ended and no process has its output open any more. Nothing follows.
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
    /// Identifies the child in later calls. Running children must have different numbers.
    pub number: u64,
    /// The command, for `/bin/sh -c`.
    pub script: Arc<str>,
    /// Variables to add to this process's own environment. Bytes that are no text are in the form of the members' names.
    pub environment: Vec<(String, String)>,
    /// Variables to remove from this process's own environment.
    pub hidden: &'static [&'static str],
    /// Its standard input.
    pub input: Vec<u8>,
    /// Whether its standard error is separate from its output. Otherwise the order of both is kept.
    pub errors_apart: bool,
}

#[derive(Debug)]
enum Process {
    /// It is being started, and is to get this signal then.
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
    /// Standard output, and standard error if it is separate. `None` once no process can write to it.
    outputs: [Option<Receiver>; 2],
}

impl Running {
    const fn has_ended(&self) -> bool {
        matches!(self.process, Process::Ended)
    }

    /// Writes as much input as it accepts, and closes the pipe at the end.
    fn write(&mut self) {
        while let Some(input) = &mut self.input {
            match once(|| input.write(&self.unwritten)) {
                Progress::Bytes(count @ 1..) => drop(self.unwritten.drain(..count)),
                Progress::Blocked => break,
                _ => self.input = None,
            }
        }
    }

    /// Sends a signal to it and all processes that it started, now or when it has been started.
    fn signal(&mut self, signal: i32) {
        match &mut self.process {
            Process::Starting(waiting) => *waiting = Some(signal),
            Process::Runs(process) => {
                if let Some(signal) = Signal::from_named_raw(signal) {
                    // This fails if the process has already ended.
                    let _ = kill_process_group(Pid::from_child(process), signal);
                }
            }
            Process::Ended => {}
        }
    }
}

/// The children that run or whose output is open.
pub(crate) struct Children {
    first_token: usize,
    /// A child's index times [`TOKENS_PER_CHILD`] is the offset of its tokens. An index is reused only after the poll's
    /// events of that turn were handled, and a closed pipe has no events.
    running: Slab<Running>,
    /// Starts processes for these indexes, one after the other.
    starter: Helpers<(usize, io::Result<Child>)>,
    /// Children and outputs that may have something to read.
    readable: VecDeque<(usize, usize)>,
    events: VecDeque<(u64, ChildEvent)>,
    /// Processes that read for this one.
    readers: Vec<Child>,
    /// Whether orphans become children of this process.
    adopts: bool,
    /// Processes that ended while a child was started, which may be that child.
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

    /// Takes over the processes that were started. Call this when the loop was woken.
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
            // They may have ended already.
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
        // Programs expect blocking pipes.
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
        // At its end this closes the child's ends of the pipes in this process.
        self.starter
            .start(move |thread| (slot, thread.and_then(|()| process::spawn(&mut command))));
        Ok(())
    }

    /// Sends a signal to a child and all processes that it started.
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
                // The child does not read its input, which is not an error.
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

    /// Writes to a child. Until it has started, its limits are not set yet.
    fn write(&mut self, slot: usize) {
        let is_there = |child: &&mut Running| !matches!(child.process, Process::Starting(_));
        if let Some(child) = self.running.get_mut(slot).filter(is_there) {
            child.write();
        }
    }

    /// Reads from the children that may have printed something.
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

    /// Reads from one output. Returns the number of bytes, or `None` if there are no more for now.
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
                self.forget_if_over(slot);
            }
        }
        None
    }

    /// Removes a child that has ended and whose output is closed.
    fn forget_if_over(&mut self, slot: usize) {
        let is_over =
            |child: &Running| child.has_ended() && child.outputs.iter().all(Option::is_none);
        if self.running.get(slot).is_some_and(is_over) {
            let child = self.running.remove(slot);
            self.events.push_back((child.number, ChildEvent::Closed));
        }
    }

    /// Finds out which children have ended. Call this when the system signals it.
    pub(crate) fn reap(&mut self, registry: &Registry) {
        let mut ended = Vec::new();
        if self.adopts {
            ended = self.wait_for_all();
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
            self.forget_if_over(slot);
            self.limit_leftovers(registry);
        }
    }

    /// Waits for all processes that have ended, including orphans.
    fn wait_for_all(&mut self) -> Vec<(usize, Result<(), ChildError>)> {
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

    /// If too many pipes of ended children are open, lets another process read the oldest one.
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
            // The other process has the same pipe, so the poll would go on watching it.
            let _ = registry.deregister(&mut pipe);
            match read_elsewhere(pipe) {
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
    /// Children that outlive this process may print too. Those that were to be started are.
    fn drop(&mut self) {
        // The last ones find their input in the pipe.
        self.running.iter_mut().for_each(|(_, child)| child.write());
        let deadline = Instant::now() + LAST_START_TIMEOUT;
        while self.starter.is_busy() && self.starter.wait(Some(deadline)).is_some() {}
        let children = self.running.drain();
        for output in children.flat_map(|child| child.outputs).flatten() {
            let _ = read_elsewhere(output);
        }
    }
}

/// Starts a process that reads a pipe and drops what it reads.
fn read_elsewhere(pipe: Receiver) -> io::Result<Child> {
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

/// A pipe for a child's output: the child's end, which blocks, and ours.
fn output_pipe() -> io::Result<(OwnedFd, Receiver)> {
    let (theirs, ours) = pipe::new()?;
    theirs.set_nonblocking(false)?;
    Ok((theirs.into(), ours))
}

/// How a child ended, in Serf's words.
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
