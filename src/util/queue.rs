//! Releases the memory that a queue or table allocated during a burst.

use std::collections::VecDeque;

/// Maximum capacity retained by an empty queue.
const IDLE_CAPACITY_MAX: usize = 64;

/// Pops the front item. A call that finds the queue empty frees the allocation if its capacity
/// exceeds `IDLE_CAPACITY_MAX`, so draining a queue until `None` releases the memory of a burst.
#[inline]
pub fn pop_and_shrink<T>(queue: &mut VecDeque<T>) -> Option<T> {
    if queue.is_empty() && queue.capacity() > IDLE_CAPACITY_MAX {
        *queue = VecDeque::new();
    }
    queue.pop_front()
}

/// Whether a table should shrink, because only a few entries remain of a burst. With more entries,
/// shrinking could take quadratic time as they are removed one by one.
pub const fn is_mostly_unused(len: usize, capacity: usize) -> bool {
    len <= IDLE_CAPACITY_MAX && 4 * len < capacity
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drained_queue_frees_only_large_allocation() {
        let mut queue: VecDeque<usize> = (0..10 * IDLE_CAPACITY_MAX).collect();
        let drained: Vec<usize> = std::iter::from_fn(|| pop_and_shrink(&mut queue)).collect();
        assert_eq!(drained, (0..10 * IDLE_CAPACITY_MAX).collect::<Vec<_>>());
        assert_eq!(queue.capacity(), 0);
        queue.push_back(1);
        let small_capacity = queue.capacity();
        assert_eq!(
            (pop_and_shrink(&mut queue), pop_and_shrink(&mut queue)),
            (Some(1), None)
        );
        assert_eq!(queue.capacity(), small_capacity);
    }
}
