//! Aggregates a frequent occurrence, such as a dropped message, into one periodic log line with a
//! count.
//!
//! The [logger](super::log_ring) suppresses the lines of a call site that logs too often, which
//! would hide the counts in them. A [`LogBatch`] is logged rarely enough to pass that limit, so the
//! counts in the log add up to the true total.

use std::time::{Duration, Instant};

/// Minimum time between two lines. This yields five lines in ten seconds, which is below the
/// logger's limit of eight warnings per call site.
const LOG_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// The occurrences since the last log line, accumulated in a `T`.
#[derive(Debug, Default)]
pub(crate) struct LogBatch<T> {
    pending: Option<Tally<T>>,
    last_logged_at: Option<Instant>,
}

/// Occurrences that have not been logged yet.
#[derive(Debug)]
struct Tally<T> {
    occurrences: T,
    due_at: Instant,
}

impl<T: Default> LogBatch<T> {
    /// Returns the pending occurrences, for the caller to add one. The first after a quiet period
    /// is due immediately.
    pub(crate) fn pending_mut(&mut self, now: Instant) -> &mut T {
        let due_at = self
            .last_logged_at
            .map_or(now, |logged_at| now.max(logged_at + LOG_INTERVAL_MIN));
        let tally = self.pending.get_or_insert_with(|| Tally {
            occurrences: T::default(),
            due_at,
        });
        &mut tally.occurrences
    }

    /// When to call [`take_due`](Self::take_due) next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.pending.as_ref().map(|tally| tally.due_at)
    }

    /// Returns the pending occurrences if it is time to log them.
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<T> {
        let tally = self.pending.take_if(|tally| tally.due_at <= now)?;
        self.last_logged_at = Some(now);
        Some(tally.occurrences)
    }

    /// Returns the pending occurrences even if they are not due, for a last line at shutdown.
    pub(crate) fn take(&mut self) -> Option<T> {
        self.pending.take().map(|tally| tally.occurrences)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::log_ring::{Level, LogRing};

    #[test]
    fn logged_counts_add_up_despite_logger_rate_limit() {
        const OCCURRENCE_COUNT: u32 = 10_000;
        let start = Instant::now();
        let ring = LogRing::new();
        let mut batch = LogBatch::<u64>::default();
        let mut record = log::Record::builder();
        record.target("serfling").level(Level::Warn);
        let record = record.file_static(Some(file!())).line(Some(1)).build();
        let mut logged_count = 0;
        for step in 0..OCCURRENCE_COUNT {
            let now = start + step * Duration::from_millis(30);
            *batch.pending_mut(now) += 1;
            if let Some(count) = batch.take_due(now)
                && ring.admit(now, &record).is_some()
            {
                logged_count += count;
            }
            assert!(
                logged_count > 0,
                "the first occurrence is logged immediately"
            );
        }
        assert_eq!(
            logged_count + batch.take().unwrap_or(0),
            u64::from(OCCURRENCE_COUNT)
        );
    }
}
