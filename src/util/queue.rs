//! Releases the memory that a queue allocated during a burst.

use std::collections::VecDeque;

/// Maximum capacity retained by an empty queue.
const KEPT: usize = 64;

/// Pops the front item. If the queue is empty and has excess capacity, frees its allocation.
pub fn pop_and_shrink<T>(queue: &mut VecDeque<T>) -> Option<T> {
    let next = queue.pop_front();
    if next.is_none() && queue.capacity() > KEPT {
        *queue = VecDeque::new();
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drained_queue_releases_excess_capacity() {
        let mut queue: VecDeque<usize> = (0..10 * KEPT).collect();
        let taken: Vec<usize> = std::iter::from_fn(|| pop_and_shrink(&mut queue)).collect();
        assert_eq!(taken, (0..10 * KEPT).collect::<Vec<_>>());
        assert_eq!(queue.capacity(), 0);
        queue.push_back(1);
        let before = queue.capacity();
        assert_eq!(
            (pop_and_shrink(&mut queue), pop_and_shrink(&mut queue)),
            (Some(1), None)
        );
        assert_eq!(queue.capacity(), before);
    }
}
