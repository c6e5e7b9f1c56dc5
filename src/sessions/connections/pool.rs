//! Object pools that recycle the buffers and queues of outboxes, so that fanning out an event does not allocate.

/// Maximum size of each pool, in bytes, which is enough for a few thousand subscribers. Reallocating these objects in every
/// event loop iteration would cost more than copying the data.
pub(super) const POOL_BYTES_MAX: usize = 1024 * 1024;

/// A size-limited pool of reusable objects.
#[derive(Debug)]
pub(super) struct ObjectPool<T> {
    /// Pooled objects, each with its size in bytes.
    pub(super) objects: Vec<(T, usize)>,
    pub(super) total_bytes: usize,
}

impl<T> Default for ObjectPool<T> {
    fn default() -> Self {
        Self {
            objects: Vec::new(),
            total_bytes: 0,
        }
    }
}

impl<T: Default> ObjectPool<T> {
    /// Returns a pooled object, or a new one if the pool is empty.
    pub(super) fn take(&mut self) -> T {
        let Some((object, object_bytes)) = self.objects.pop() else {
            return T::default();
        };
        self.total_bytes -= object_bytes;
        object
    }

    /// Returns an object to the pool, or drops it if the pool is full.
    pub(super) fn put(&mut self, object: T, object_bytes: usize) {
        if self.total_bytes + object_bytes <= POOL_BYTES_MAX {
            self.total_bytes += object_bytes;
            self.objects.push((object, object_bytes));
        }
    }
}
