//! Cooperative time slicing for the event loop.
//!
//! A single event loop serves all clients and peers. **Loops over untrusted input process one item,
//! then check whether their time slice ([`TimeSlice`]) has expired. Remaining work is deferred to
//! the next event loop iteration.**
//!
//! Time slices are measured with a clock, so the work that fits in a slice depends on the host's
//! speed. An expired slice therefore only defers work and never rejects input. Rejection is left to
//! byte and count limits, which are the same on every host.

use std::time::{Duration, Instant};

/// Time slice for one phase of an event loop iteration. A phase handles one class of externally
/// triggered work, such as packets, streams, client reads or expensive commands.
pub const PHASE_SLICE_DURATION: Duration = Duration::from_millis(1);
/// Time slice for a single client. Even if 100 clients send at full speed, a command from another
/// client waits only a few milliseconds.
pub const CLIENT_SLICE_DURATION: Duration = Duration::from_micros(50);
/// Simulated time that elapses per processed item. The exact value is arbitrary: it only sets how
/// many items fit into a simulated slice.
const SIMULATED_ITEM_DURATION: Duration = Duration::from_micros(2);

/// The time source for [time slices](TimeSlice). The driver injects the clock once, because the
/// protocol cores never read the system clock directly.
#[derive(Debug, Clone, Copy, Default)]
pub enum Clock {
    /// Advances by a fixed step per tick, which keeps simulations deterministic.
    #[default]
    Simulated,
    /// A real clock, normally `Instant::now`.
    Real(fn() -> Instant),
}

impl Clock {
    /// Creates a time slice of the given length, which starts at the first
    /// [`tick`](TimeSlice::tick).
    pub const fn new_slice(self, duration: Duration) -> TimeSlice {
        TimeSlice {
            clock: self,
            duration,
            items_per_clock_read: 1,
            item_count: 0,
            started_at: None,
        }
    }
}

/// A budget of time for which a task may run before it must yield to the event loop.
#[derive(Debug, Clone, Copy)]
pub struct TimeSlice {
    clock: Clock,
    duration: Duration,
    /// Number of items between two reads of the clock.
    items_per_clock_read: u32,
    /// Number of items processed so far, which equals the number of calls to `tick`.
    item_count: u32,
    /// When the real clock was first read. Always `None` with a simulated clock.
    started_at: Option<Instant>,
}

impl TimeSlice {
    /// Reads the clock only once per `item_count` items. Use this for items so cheap that reading
    /// the clock would be a noticeable part of their cost.
    #[must_use]
    pub const fn with_items_per_clock_read(self, item_count: u32) -> Self {
        Self {
            items_per_clock_read: item_count,
            ..self
        }
    }

    /// Starts the time slice now instead of at the first tick, unless it has already started. Use
    /// this when a single item may be expensive.
    #[must_use]
    pub fn start_now(self) -> Self {
        let started_at = match self.clock {
            Clock::Simulated => None,
            Clock::Real(read_clock) => Some(self.started_at.unwrap_or_else(read_clock)),
        };
        Self { started_at, ..self }
    }

    /// Counts one processed item and reports whether time remains. Call this after each item rather
    /// than before it, so that every event loop iteration makes progress.
    pub fn tick(&mut self) -> SliceStatus {
        self.item_count += 1;
        if !self.item_count.is_multiple_of(self.items_per_clock_read) {
            return SliceStatus::Running;
        }
        let is_expired = match self.clock {
            Clock::Simulated => SIMULATED_ITEM_DURATION * self.item_count >= self.duration,
            Clock::Real(read_clock) => {
                let now = read_clock();
                let started_at = *self.started_at.get_or_insert(now);
                now.saturating_duration_since(started_at) >= self.duration
            }
        };
        if is_expired {
            SliceStatus::Expired
        } else {
            SliceStatus::Running
        }
    }
}

/// Whether a task may continue after [`TimeSlice::tick`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SliceStatus {
    /// Time remains for another item.
    Running,
    /// The task must defer its remaining items to the next event loop iteration.
    Expired,
}

impl SliceStatus {
    /// Whether the task must yield.
    pub const fn is_expired(self) -> bool {
        matches!(self, Self::Expired)
    }
}

/// A clock that sleeps on every read, so that any work overruns its time slice.
#[cfg(test)]
pub(crate) fn slow_clock() -> Instant {
    std::thread::sleep(2 * PHASE_SLICE_DURATION);
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_slice_starts_at_first_tick() {
        // The slice starts at the first tick, so the second item runs regardless of how long the
        // first took.
        let mut slice = Clock::Real(slow_clock).new_slice(Duration::from_millis(1));
        assert_eq!(
            [slice.tick().is_expired(), slice.tick().is_expired()],
            [false, true]
        );
    }

    #[test]
    fn start_now_includes_first_item_in_slice() {
        let mut slice = Clock::Real(slow_clock)
            .new_slice(Duration::from_millis(1))
            .start_now();
        assert!(slice.tick().is_expired());
    }

    #[test]
    fn expiry_is_reported_only_on_ticks_that_read_clock() {
        let mut slice = Clock::Real(slow_clock)
            .new_slice(Duration::ZERO)
            .with_items_per_clock_read(4);
        assert_eq!(
            [(); 5].map(|()| slice.tick().is_expired()),
            [false, false, false, true, false]
        );
    }

    #[test]
    fn simulated_time_slice_counts_items() {
        let mut slice = Clock::Simulated
            .new_slice(Duration::from_micros(10))
            .start_now();
        assert_eq!((1..).find(|_| slice.tick().is_expired()), Some(5));
    }
}
