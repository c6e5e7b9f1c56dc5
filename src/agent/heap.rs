//! Returns memory to the operating system after a burst.
//!
//! The allocator retains most of the memory that a burst has used. [`Heap`] periodically compares the resident set size (RSS)
//! with the allocated bytes, and trims the heap if the difference has grown.
//!
//! The check has no timer of its own, so it never wakes an idle agent; it runs when the event loop wakes for other work.
//! Applications that embed a node manage their own heap.

use std::time::{Duration, Instant};

use super::free_memory::{allocated_bytes, return_free_memory};
use crate::reactor::resident_bytes;

/// Minimum interval between checks.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum amount of free memory that justifies trimming, in bytes.
const FREE_BYTES: usize = 1024 * 1024;

/// Tracks how much of the resident memory is not allocated.
#[derive(Debug)]
pub(super) struct Heap {
    /// The earliest time of the next check.
    look_at: Instant,
    /// The lowest overhead since the last trim, in bytes. This baseline consists of code and of free memory that cannot be
    /// returned.
    settled: usize,
}

impl Heap {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            look_at: now + LOOK_INTERVAL,
            settled: 0,
        }
    }

    /// Checks the heap if the interval has elapsed. Call this once per event loop iteration.
    pub(super) fn handle_turn(&mut self, now: Instant) {
        if now >= self.look_at {
            self.look_at = now + LOOK_INTERVAL;
            self.look(not_allocated, return_free_memory);
        }
    }

    fn look(&mut self, not_allocated: impl Fn() -> Option<usize>, return_free: impl FnOnce()) {
        let Some(bytes) = not_allocated() else { return };
        if bytes < self.settled + FREE_BYTES {
            self.settled = self.settled.min(bytes);
            return;
        }
        return_free();
        self.settled = not_allocated().unwrap_or(bytes);
    }
}

/// Resident memory that is not allocated, in bytes.
fn not_allocated() -> Option<usize> {
    resident_bytes().map(|resident| without(resident as u64, allocated_bytes()))
}

/// Subtracts the allocated bytes from the resident bytes. glibc counts allocations modulo 4 GiB, so the result is modulo 4 GiB
/// too.
const fn without(resident: u64, allocated: u32) -> usize {
    (resident.saturating_sub(allocated as u64) % (1 << u32::BITS)) as usize
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const MIB: usize = 1024 * 1024;

    #[test]
    fn free_memory_is_returned_once() {
        let mut heap = Heap::new(Instant::now());
        // RSS in MiB, allocated MiB, and whether the heap is trimmed.
        for (size, allocated, returns) in [
            (5, 3, true),
            (5, 3, false),
            (30, 4, true),
            (6, 4, false),
            // A burst is in progress.
            (20, 18, false),
            (25, 18, true),
            (20, 18, false),
            // The burst is over, but the allocator has retained the memory.
            (20, 4, true),
            (6, 4, false),
        ] {
            let (resident, returned) = (Cell::new(size * MIB), Cell::new(false));
            let return_free = || {
                resident.set((allocated + 2) * MIB);
                returned.set(true);
            };
            heap.look(|| Some(resident.get() - allocated * MIB), return_free);
            assert_eq!(returned.get(), returns, "{size} MiB, {allocated} allocated");
        }
    }

    #[test]
    fn overhead_is_correct_above_4_gib() {
        let (resident, free): (u64, u64) = (9 << 30, 3 << 20);
        assert_eq!(without(resident, (resident - free) as u32), 3 * MIB);
        assert_eq!(without(5 << 20, 2 << 20), 3 * MIB);
        // Memory that is allocated but never touched is not resident.
        assert_eq!(without(5 << 20, 6 << 20), 0);
    }
}
