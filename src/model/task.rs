//! CPU-bound work that a sans-I/O core offloads to its driver, because the work would stall the
//! event loop.
//!
//! A task owns the buffer that it transforms in place and returns that buffer in its output, so
//! offloading copies nothing and shares no mutable state. The reactor runs tasks on a helper
//! thread. The simulator runs them directly, and stays deterministic.

use std::fmt;
use std::sync::Arc;

/// Transforms a buffer in place, and returns whether that succeeded.
type ComputeFn = dyn Fn(&mut Vec<u8>) -> bool + Send + Sync;

/// A computation on a large buffer, such as the decryption of a stream.
#[derive(Clone)]
pub struct ComputeTask {
    bytes: Vec<u8>,
    compute: Arc<ComputeFn>,
}

impl ComputeTask {
    #[cfg(feature = "node")]
    pub(crate) fn new(
        bytes: Vec<u8>,
        compute: impl Fn(&mut Vec<u8>) -> bool + Send + Sync + 'static,
    ) -> Self {
        let compute = Arc::new(compute);
        Self { bytes, compute }
    }

    /// Size of the buffer, in bytes.
    pub const fn buffer_len(&self) -> usize {
        self.bytes.len()
    }

    /// Runs the task on the current thread. This takes time proportional to the [buffer's
    /// length](Self::buffer_len), and performs no I/O.
    pub fn run(self) -> ComputeOutput {
        let mut bytes = self.bytes;
        let succeeded = (self.compute)(&mut bytes);
        ComputeOutput { bytes, succeeded }
    }
}

/// Closures cannot be compared, so a task equals only its own clones.
impl PartialEq for ComputeTask {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.compute, &other.compute) && self.bytes == other.bytes
    }
}

impl Eq for ComputeTask {}

impl fmt::Debug for ComputeTask {
    /// The buffer is never printed, because it may hold plaintext.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Task({} bytes)", self.bytes.len())
    }
}

/// The result of a [`ComputeTask`], which the driver returns in
/// [`NetworkEvent::Computed`](super::NetworkEvent::Computed).
#[derive(Clone, PartialEq, Eq)]
pub struct ComputeOutput {
    /// The task's buffer, after the computation.
    pub(crate) bytes: Vec<u8>,
    /// False if the computation failed, for example because a stream could not be decrypted.
    pub(crate) succeeded: bool,
}

impl fmt::Debug for ComputeOutput {
    /// The buffer is never printed, because it may hold plaintext.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TaskOutput({} bytes)", self.bytes.len())
    }
}
