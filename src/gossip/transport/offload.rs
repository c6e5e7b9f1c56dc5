//! Schedules the encryption and decryption of large stream messages, which the driver runs off the event loop.
//!
//! One task runs at a time, and the others wait here in FIFO order. A waiting task's buffer stays with its stream, so closing the
//! stream cancels the task and frees the memory. A decryption needs one task per key and rejoins the queue after each, so a peer
//! without the key delays other streams by at most one pass over the bytes that the memory budget admits.

use std::collections::VecDeque;

use crate::model::{StreamId, Task};

/// What a task does to its stream's message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Encrypt,
    Decrypt,
}

/// The queue of streams that need a task.
#[derive(Default)]
pub(super) struct Offload {
    waiting: VecDeque<(StreamId, Operation)>,
    /// The task that the driver is running, and the size of its buffer. The stream may have closed since.
    running: Option<(StreamId, Operation, usize)>,
}

impl Offload {
    /// Queues an operation, unless it is already queued or running.
    pub(super) fn push(&mut self, id: StreamId, operation: Operation) {
        let is_running = self
            .running
            .is_some_and(|running| (running.0, running.1) == (id, operation));
        if !is_running && !self.waiting.contains(&(id, operation)) {
            self.waiting.push_back((id, operation));
        }
    }

    /// Returns the next task for the driver, unless one is running. `take_task` returns `None` for a stream that has closed.
    pub(super) fn start(
        &mut self,
        mut take_task: impl FnMut(StreamId, Operation) -> Option<Task>,
    ) -> Option<Task> {
        while self.running.is_none() {
            let (id, operation) = self.waiting.pop_front()?;
            if let Some(task) = take_task(id, operation) {
                self.running = Some((id, operation, task.size()));
                return Some(task);
            }
        }
        None
    }

    /// Marks the running task as complete, and returns what it was for.
    pub(super) fn complete(&mut self) -> Option<(StreamId, Operation)> {
        self.running
            .take()
            .map(|(id, operation, _)| (id, operation))
    }

    /// Bytes that the running task holds, if it performs `operation`.
    pub(super) fn held(&self, operation: Operation) -> usize {
        let running = self.running.filter(|running| running.1 == operation);
        running.map_or(0, |(_, _, bytes)| bytes)
    }
}
