//! Writes the input of child processes, reads their output, and hands off the pipes that their
//! background processes keep open.

use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};
use std::time::Instant;

use mio::event::Event;
use mio::unix::pipe::Receiver;
use mio::{Registry, Token};

use super::entry::Awaiting;
use super::spec::ChildEvent;
use super::{ChildProcesses, TOKENS_PER_CHILD, child_command};
use crate::reactor::process;
use crate::reactor::socket::try_io;
use crate::util::io_outcome::IoOutcome;
use crate::util::log;

/// Maximum bytes read from all children per event loop iteration. Pipes are served round-robin, one
/// read at a time.
const READ_BYTES_PER_ITERATION_MAX: usize = 256 * 1024;
/// Index of standard output among a child's output pipes. Standard error follows.
const STDOUT_INDEX: usize = 0;

/// Identifies one output pipe of one child.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct OutputPipeId {
    slot: usize,
    /// Index into the child's `output_pipes`.
    output_index: usize,
}

impl ChildProcesses {
    pub(crate) fn handle_readiness(&mut self, token: Token, event: &Event) {
        let offset = token.0.saturating_sub(self.first_token);
        let slot = offset / TOKENS_PER_CHILD;
        // A child's first token belongs to its standard input, and the others to its output pipes.
        match (offset % TOKENS_PER_CHILD).checked_sub(1) {
            Some(output_index) => self.mark_readable(OutputPipeId { slot, output_index }),
            None if event.is_write_closed() || event.is_error() => {
                // The child closed its input without reading it all, which is not an error.
                if let Some(child) = self.children.get_mut(slot) {
                    child.stdin = None;
                }
            }
            None => self.write_stdin(slot),
        }
    }

    fn mark_readable(&mut self, pipe_id: OutputPipeId) {
        if !self.readable_pipes.contains(&pipe_id) {
            self.readable_pipes.push_back(pipe_id);
        }
    }

    /// Writes pending input to a child.
    pub(super) fn write_stdin(&mut self, slot: usize) {
        if let Some(child) = self.children.get_mut(slot) {
            child.write_stdin();
        }
    }

    /// Reads from the pipes that may have output available.
    pub(crate) fn read_output(&mut self, read_buffer: &mut [u8]) {
        let mut remaining_bytes = READ_BYTES_PER_ITERATION_MAX;
        while remaining_bytes > 0
            && let Some(pipe_id) = self.readable_pipes.pop_front()
        {
            if let Some(read_len) = self.read_pipe(pipe_id, read_buffer) {
                remaining_bytes = remaining_bytes.saturating_sub(read_len);
                self.mark_readable(pipe_id);
            }
        }
    }

    /// Reads once from a pipe. Returns the number of bytes read, or `None` if no data is available.
    fn read_pipe(&mut self, pipe_id: OutputPipeId, read_buffer: &mut [u8]) -> Option<usize> {
        let OutputPipeId { slot, output_index } = pipe_id;
        let child = self.children.get_mut(slot)?;
        let open_pipe = child.output_pipes.get_mut(output_index)?;
        let pipe = open_pipe.as_mut()?;
        match try_io(|| pipe.read(read_buffer)) {
            IoOutcome::Transferred(read_len @ 1..) => {
                let bytes = read_buffer.get(..read_len).unwrap_or_default().to_vec();
                let event = match output_index {
                    STDOUT_INDEX => ChildEvent::Stdout(bytes),
                    _ => ChildEvent::Stderr(bytes),
                };
                self.events.push_back((child.id, event));
                return Some(read_len);
            }
            IoOutcome::WouldBlock => {}
            // End of file or a read error: close the pipe.
            _ => {
                *open_pipe = None;
                if child.awaiting == Awaiting::Escaped {
                    self.poll_groups_at = Some(Instant::now());
                }
                self.remove_if_closed(slot);
            }
        }
        None
    }

    /// Hands the oldest exited child's pipes off to `cat` if exited children have left too many
    /// pipes open.
    pub(super) fn hand_off_excess_pipes(&mut self, registry: &Registry) {
        let exited_children = || {
            let children = self.children.iter();
            children.filter(|(_, child)| child.has_exited())
        };
        let open_pipes =
            exited_children().flat_map(|(_, child)| child.output_pipes.iter().flatten());
        if open_pipes.count() <= process::background_pipes_max() {
            return;
        }
        let Some((slot, _)) = exited_children().min_by_key(|(_, child)| child.id) else {
            return;
        };
        let child = self.children.remove(slot);
        if self.pipe_drainers.is_empty() {
            log::warn!(
                "agent: Too many background processes of event handlers are holding output pipes open; draining the excess with 'cat'"
            );
        }
        for mut pipe in child.output_pipes.into_iter().flatten() {
            // `cat` keeps the pipe open, so closing our file descriptor would not remove it from
            // the poller.
            let _ = registry.deregister(&mut pipe);
            match spawn_pipe_drainer(pipe) {
                Ok(drainer) => self.pipe_drainers.push(drainer),
                Err(error) => log::error!(
                    "agent: Failed to start 'cat'; a background process may be killed by SIGPIPE: {error}"
                ),
            }
        }
        self.events.push_back((child.id, ChildEvent::Closed));
    }
}

/// Spawns a process that drains `pipe` and discards the data.
pub(super) fn spawn_pipe_drainer(pipe: Receiver) -> io::Result<Child> {
    pipe.set_nonblocking(false)?;
    let mut command = child_command("cat");
    command
        .stdin(OwnedFd::from(pipe))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .current_dir("/")
        .process_group(0);
    command.spawn()
}
