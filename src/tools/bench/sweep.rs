//! Finds the highest command rate that an agent can sustain.
//!
//! The rate is doubled until a run fails, or halved until one passes. The interval between the
//! passing and the failing rate is then bisected, as in the throughput test of RFC 2544.

/// The search ends when the lowest failing rate is within this factor of the highest passing rate.
const CONVERGENCE_RATIO: f64 = 1.1;
/// The search gives up below this rate, because a slower run yields too few samples for a
/// percentile.
const RATE_MIN: u64 = 10;
/// The search stops above this rate. Otherwise it would never end if every rate passes, which can
/// happen when the number of commands is limited.
const RATE_MAX: u64 = 100_000_000;

/// The state of the search, which chooses the rate for each run. All rates are in commands per
/// second.
#[derive(Debug, Clone, Copy)]
pub struct RateSearch {
    start_rate: u64,
    highest_passing_rate: Option<u64>,
    lowest_failing_rate: Option<u64>,
}

impl RateSearch {
    /// Creates a search that tries `start_rate` first.
    pub const fn new(start_rate: u64) -> Self {
        Self {
            start_rate,
            highest_passing_rate: None,
            lowest_failing_rate: None,
        }
    }

    /// The next rate to try; `None` when the search is complete.
    pub fn next_rate(&self) -> Option<u64> {
        match (self.highest_passing_rate, self.lowest_failing_rate) {
            (None, None) => Some(self.start_rate),
            (Some(passing_rate), None) => {
                let doubled_rate = passing_rate.checked_mul(2)?;
                (doubled_rate <= RATE_MAX).then_some(doubled_rate)
            }
            (None, Some(failing_rate)) => {
                let halved_rate = failing_rate / 2;
                (halved_rate >= RATE_MIN).then_some(halved_rate)
            }
            (Some(passing_rate), Some(failing_rate)) => {
                let has_converged = failing_rate as f64 <= passing_rate as f64 * CONVERGENCE_RATIO;
                let midpoint = passing_rate.midpoint(failing_rate);
                // Adjacent rates have no midpoint between them, which also ends the search.
                if has_converged || midpoint <= passing_rate {
                    return None;
                }
                Some(midpoint)
            }
        }
    }

    /// Whether two searches have ended so far apart that their resolution does not explain it.
    pub fn are_results_distinct(first_rate: u64, second_rate: u64) -> bool {
        let lower_rate = first_rate.min(second_rate);
        let higher_rate = first_rate.max(second_rate);
        higher_rate as f64 > lower_rate as f64 * CONVERGENCE_RATIO
    }

    /// Records the result of the rate that [`next_rate`](Self::next_rate) returned.
    pub const fn record(&mut self, rate: u64, has_passed: bool) {
        if has_passed {
            self.highest_passing_rate = Some(rate);
        } else {
            self.lowest_failing_rate = Some(rate);
        }
    }

    /// Returns the highest rate that has passed so far, or `None` if no run has passed.
    pub const fn highest_passing_rate(&self) -> Option<u64> {
        self.highest_passing_rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_converges_from_below_and_above() {
        // The simulated agent sustains every rate up to `capacity`. In the last case, that is below
        // `RATE_MIN`.
        for (start_rate, capacity, expected) in [
            (100, 1700, Some(1700)),
            (1000, 330, Some(312)),
            (1, 1, Some(1)),
            (100, 5, None),
        ] {
            let mut search = RateSearch::new(start_rate);
            while let Some(rate) = search.next_rate() {
                search.record(rate, rate <= capacity);
            }
            assert_eq!(
                search.highest_passing_rate(),
                expected,
                "start rate {start_rate}, capacity {capacity}"
            );
        }
    }
}
