//! Schedules the encryption and decryption of large stream messages, which are too slow for the
//! event loop. The driver, which performs this node's I/O, runs them as tasks on a worker thread.
//!
//! One task runs at a time, and the others wait here in FIFO order. A waiting task's buffer stays
//! with its stream, so closing the stream cancels the task and frees the memory. Each decryption
//! task tries one key and then requeues, so an unauthenticated peer cannot monopolize the worker.

use std::collections::VecDeque;

use crate::model::{ComputeTask, StreamId};

/// Whether a task encrypts an outgoing message or decrypts an incoming one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CryptoOperation {
    Encrypt,
    Decrypt,
}

/// The task that the driver is running.
#[derive(Clone, Copy)]
struct RunningTask {
    /// The stream may have closed since the task started.
    stream_id: StreamId,
    operation: CryptoOperation,
    /// Size of the buffer that has moved into the task.
    buffer_len: usize,
}

/// A FIFO queue of the streams that wait for an encryption or decryption task.
#[derive(Default)]
pub(super) struct CryptoTaskQueue {
    waiting: VecDeque<(StreamId, CryptoOperation)>,
    running: Option<RunningTask>,
}

impl CryptoTaskQueue {
    /// Queues an operation, unless it is already queued or running.
    pub(super) fn push(&mut self, stream_id: StreamId, operation: CryptoOperation) {
        let is_running = self
            .running
            .is_some_and(|task| task.stream_id == stream_id && task.operation == operation);
        if !is_running && !self.waiting.contains(&(stream_id, operation)) {
            self.waiting.push_back((stream_id, operation));
        }
    }

    /// Returns the next task for the driver, unless one is running. `take_task` returns `None` for
    /// a stream that has closed.
    pub(super) fn start_next(
        &mut self,
        mut take_task: impl FnMut(StreamId, CryptoOperation) -> Option<ComputeTask>,
    ) -> Option<ComputeTask> {
        while self.running.is_none() {
            let (stream_id, operation) = self.waiting.pop_front()?;
            if let Some(task) = take_task(stream_id, operation) {
                self.running = Some(RunningTask {
                    stream_id,
                    operation,
                    buffer_len: task.buffer_len(),
                });
                return Some(task);
            }
        }
        None
    }

    /// Marks the running task as complete, and returns its stream and operation.
    pub(super) fn complete_running(&mut self) -> Option<(StreamId, CryptoOperation)> {
        self.running
            .take()
            .map(|task| (task.stream_id, task.operation))
    }

    /// Size of the running task's buffer in bytes, or 0 unless that task is an encryption. The
    /// buffer of a decryption is counted by the stream's reader instead.
    pub(super) const fn running_encryption_bytes(&self) -> usize {
        match self.running {
            Some(RunningTask {
                operation: CryptoOperation::Encrypt,
                buffer_len,
                ..
            }) => buffer_len,
            _ => 0,
        }
    }
}
