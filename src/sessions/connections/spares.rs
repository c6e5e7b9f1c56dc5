//! Object pools for buffers and queues.

/// Maximum size of each pool, in bytes, which is enough for a few thousand subscribers. Reallocating these objects in every
/// event loop iteration would cost more than copying the data.
pub(super) const SPARE_BYTES_MAX: usize = 1024 * 1024;

/// A size-limited pool of reusable objects.
#[derive(Debug)]
pub(super) struct BufferPool<T> {
    /// Pooled objects, each with its size in bytes.
    pub(super) spare: Vec<(T, usize)>,
    pub(super) bytes: usize,
}

impl<T> Default for BufferPool<T> {
    fn default() -> Self {
        Self {
            spare: Vec::new(),
            bytes: 0,
        }
    }
}

impl<T: Default> BufferPool<T> {
    pub(super) fn take(&mut self) -> T {
        let Some((taken, bytes)) = self.spare.pop() else {
            return T::default();
        };
        self.bytes -= bytes;
        taken
    }

    /// Returns an object to the pool, or drops it if the pool is full.
    pub(super) fn give(&mut self, given: T, bytes: usize) {
        if self.bytes + bytes <= SPARE_BYTES_MAX {
            self.bytes += bytes;
            self.spare.push((given, bytes));
        }
    }
}
