//! Cooperative time slicing for the event loop.
//!
//! A single event loop serves all clients and peers. **Loops over untrusted input process one item, then check whether their
//! time slice ([`TimeSlice`]) has expired. Remaining work is deferred to the next event loop iteration.**
//!
//! Time slices are measured with a clock rather than estimated from costs. They only decide when to yield. Whether input is
//! rejected depends on byte and count limits, which are the same on every host.

use std::time::{Duration, Instant};

/// Time slice per event loop iteration for each class of externally triggered work, such as packets, streams, all clients
/// together, and expensive requests.
pub const TURN_SLICE: Duration = Duration::from_millis(1);
/// Time slice for a single client. Even with 100 clients sending at full speed, another client's request waits only a few
/// milliseconds.
pub const CLIENT_SLICE: Duration = Duration::from_micros(50);
/// Simulated time that elapses per expiry check.
const SIMULATED: Duration = Duration::from_micros(2);

/// The time source for [time slices](TimeSlice). The event loop's owner injects it once, because the protocol cores never read the
/// system clock directly.
#[derive(Debug, Clone, Copy, Default)]
pub enum Clock {
    /// Advances by 2 µs per expiry check, which keeps simulations deterministic.
    #[default]
    Simulated,
    /// A real clock, normally `Instant::now`.
    Real(fn() -> Instant),
}

impl Clock {
    /// Creates a time slice of the given length, which starts at the first expiry check.
    pub const fn share(self, time: Duration) -> TimeSlice {
        TimeSlice {
            clock: self,
            time,
            every: 1,
            items: 0,
            began: None,
        }
    }
}

/// A time slice: how long a task may run before it must yield.
#[derive(Debug, Clone, Copy)]
pub struct TimeSlice {
    clock: Clock,
    time: Duration,
    every: u32,
    items: u32,
    began: Option<Instant>,
}

impl TimeSlice {
    /// Reads the clock only once per `items` items. Use this for items that take less than 2 µs.
    #[must_use]
    pub const fn every(self, items: u32) -> Self {
        Self {
            every: items,
            ..self
        }
    }

    /// Starts the time slice now instead of at the first expiry check, unless it has already started. Use this when a single
    /// item may be expensive.
    #[must_use]
    pub fn begun(self) -> Self {
        let began = match self.clock {
            Clock::Simulated => None,
            Clock::Real(now) => Some(self.began.unwrap_or_else(now)),
        };
        Self { began, ..self }
    }

    /// Whether the time slice has expired. Call this after each item, so that every event loop iteration makes progress.
    pub fn is_over(&mut self) -> bool {
        self.items += 1;
        if !self.items.is_multiple_of(self.every) {
            return false;
        }
        match self.clock {
            Clock::Simulated => SIMULATED * self.items >= self.time,
            Clock::Real(now) => {
                let now = now();
                now.saturating_duration_since(*self.began.get_or_insert(now)) >= self.time
            }
        }
    }
}

/// A clock that sleeps on every read, so that any work overruns its time slice.
#[cfg(test)]
pub(crate) fn late() -> Instant {
    std::thread::sleep(2 * TURN_SLICE);
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_slice_starts_lazily_and_expires() {
        // The slice starts at the first check, so the second item runs regardless of how long the first took.
        let mut share = Clock::Real(late).share(Duration::from_millis(1));
        assert_eq!([share.is_over(), share.is_over()], [false, true]);
        let mut share = Clock::Real(late).share(Duration::from_millis(1)).begun();
        assert!(share.is_over());
        let mut share = Clock::Real(late).share(Duration::ZERO).every(4);
        assert_eq!(
            [(); 5].map(|()| share.is_over()),
            [false, false, false, true, false]
        );
    }

    #[test]
    fn simulated_time_slice_counts_items() {
        let mut share = Clock::Simulated.share(Duration::from_micros(10)).begun();
        assert_eq!((1..).find(|_| share.is_over()), Some(5));
    }
}
