//! Object pools that recycle the buffers and queues of outboxes, so that fanning out an event does
//! not allocate.

/// Maximum size of each pool, in bytes, which is enough for a few thousand subscribers.
pub(super) const POOL_BYTES_MAX: usize = 1024 * 1024;

/// An idle object and the memory that it retains.
#[derive(Debug)]
pub(super) struct PooledObject<T> {
    object: T,
    retained_bytes: usize,
}

/// A size-limited pool of reusable objects.
#[derive(Debug)]
pub(super) struct ObjectPool<T> {
    /// The idle objects. The most recently returned object is reused first, because it is likely
    /// still in the CPU cache.
    pub(super) objects: Vec<PooledObject<T>>,
    /// Memory retained by all idle objects, at most [`POOL_BYTES_MAX`].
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
        let Some(PooledObject {
            object,
            retained_bytes,
        }) = self.objects.pop()
        else {
            return T::default();
        };
        self.total_bytes -= retained_bytes;
        object
    }

    /// Stores an object that retains `retained_bytes` of memory for reuse, or drops it if the pool
    /// is full.
    pub(super) fn put(&mut self, object: T, retained_bytes: usize) {
        if self.total_bytes + retained_bytes <= POOL_BYTES_MAX {
            self.total_bytes += retained_bytes;
            self.objects.push(PooledObject {
                object,
                retained_bytes,
            });
        }
    }
}
