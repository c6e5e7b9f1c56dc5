//! The search for the highest sustainable rate: exponential search followed by bisection, as in RFC 2544's throughput test.

/// The search ends when the lowest failing rate is within this factor of the highest passing rate.
const RESOLUTION: f64 = 1.1;
/// Lower rates yield too few samples for a percentile, so the search gives up instead.
const RATE_MIN: u64 = 10;
/// Ends the search against an agent that passes at every rate, for example because the number of requests is limited.
const RATE_MAX: u64 = 100_000_000;

/// Chooses the rates of a sweep, in requests per second.
#[derive(Debug, Clone, Copy)]
pub struct RateSearch {
    start: u64,
    highest_passed: Option<u64>,
    lowest_failed: Option<u64>,
}

impl RateSearch {
    /// A search that tries `start` first.
    pub const fn new(start: u64) -> Self {
        Self {
            start,
            highest_passed: None,
            lowest_failed: None,
        }
    }

    /// The next rate to try; `None` when the search is complete.
    pub fn next_rate(&self) -> Option<u64> {
        match (self.highest_passed, self.lowest_failed) {
            (None, None) => Some(self.start),
            (Some(passed), None) => passed.checked_mul(2).filter(|rate| *rate <= RATE_MAX),
            (None, Some(failed)) => Some(failed / 2).filter(|rate| *rate >= RATE_MIN),
            (Some(passed), Some(failed)) => {
                let is_precise = failed as f64 <= passed as f64 * RESOLUTION;
                Some(passed.midpoint(failed)).filter(|rate| !is_precise && *rate > passed)
            }
        }
    }

    /// Records the result of the rate that [`next_rate`](Self::next_rate) returned.
    pub const fn record(&mut self, rate: u64, passed: bool) {
        if passed {
            self.highest_passed = Some(rate);
        } else {
            self.lowest_failed = Some(rate);
        }
    }

    /// The highest rate that has passed.
    pub const fn highest_passed(&self) -> Option<u64> {
        self.highest_passed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_converges_from_below_and_above() {
        for (start, ceiling, expected) in [
            (100, 1700, Some(1700)),
            (1000, 330, Some(312)),
            (1, 1, Some(1)),
            (100, 5, None),
        ] {
            let mut search = RateSearch::new(start);
            while let Some(rate) = search.next_rate() {
                search.record(rate, rate <= ceiling);
            }
            assert_eq!(search.highest_passed(), expected, "{start} {ceiling}");
        }
    }
}
