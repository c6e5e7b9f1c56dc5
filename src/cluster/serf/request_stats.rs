//! Counts requests by name and outcome, and keeps a histogram of their durations for each name.
//!
//! Peers choose the names, so only the first few get series of their own, and the others share
//! [`OVERFLOW_LABEL`]. Internal requests are not counted.

use std::time::Duration;

use crate::cluster::OVERFLOW_LABEL;
use crate::model::{DurationHistogram, OutcomeStatus, ReservedName};
use crate::util::lossless;

/// Maximum number of names with series of their own.
const NAMES_MAX: usize = 32;
/// A longer name gets none.
const NAME_BYTES_MAX: usize = 64;

/// The ended requests of one name.
#[derive(Debug, Default)]
pub(crate) struct Series {
    pub(crate) name: Box<str>,
    /// The statuses that have occurred, and how often.
    pub(crate) counts: Vec<(OutcomeStatus, u64)>,
    pub(crate) durations: DurationHistogram,
}

/// Stands for a request's name until the request ends. It needs no allocation once the name has its
/// series.
#[derive(Debug, Default)]
pub(super) enum SeriesKey {
    #[default]
    Internal,
    Index(usize),
    /// A name that can get a series, but has none yet.
    New(Box<str>),
    Overflow,
}

#[derive(Debug, Default)]
pub(crate) struct RequestStats {
    series: Vec<Series>,
}

impl RequestStats {
    pub(crate) fn series(&self) -> &[Series] {
        &self.series
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.series.iter().position(|series| *series.name == *name)
    }

    pub(super) fn key(&self, name: &str) -> SeriesKey {
        if let Some(index) = self.position(name) {
            SeriesKey::Index(index)
        } else if ReservedName::parse(name).is_some() {
            SeriesKey::Internal
        // Two names that are not UTF-8 could have the same label.
        } else if name.len() <= NAME_BYTES_MAX && lossless::to_display(name) == name {
            SeriesKey::New(name.into())
        } else {
            SeriesKey::Overflow
        }
    }

    /// Counts a request that has ended after `duration`.
    pub(super) fn record(&mut self, key: SeriesKey, status: OutcomeStatus, duration: Duration) {
        let index = match key {
            SeriesKey::Internal => return,
            SeriesKey::Index(index) => index,
            SeriesKey::New(name) => self.open(&name),
            SeriesKey::Overflow => self.open(OVERFLOW_LABEL),
        };
        let series = &mut self.series[index];
        series.durations.record(duration);
        match series.counts.iter_mut().find(|(known, _)| *known == status) {
            Some((_, count)) => *count += 1,
            None => series.counts.push((status, 1)),
        }
    }

    /// Returns the index of the series that counts a name, and creates it if necessary.
    fn open(&mut self, name: &str) -> usize {
        if let Some(index) = self.position(name) {
            return index;
        }
        if self.series.len() >= NAMES_MAX && name != OVERFLOW_LABEL {
            return self.open(OVERFLOW_LABEL);
        }
        self.series.push(Series {
            name: name.into(),
            ..Series::default()
        });
        self.series.len() - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_beyond_the_limits_share_one_series() {
        let mut stats = RequestStats::default();
        let numbered = (0..1000).map(|number| number.to_string());
        for name in numbered.chain(["0", "_serf_ping", &"x".repeat(100)].map(String::from)) {
            stats.record(stats.key(&name), OutcomeStatus::Ok, Duration::ZERO);
        }
        assert_eq!(stats.series().len(), NAMES_MAX + 1);
        assert_eq!(stats.series()[0].counts, [(OutcomeStatus::Ok, 2)]);
        let overflow = &stats.series()[NAMES_MAX];
        assert_eq!(&*overflow.name, OVERFLOW_LABEL);
        assert_eq!(overflow.durations.count(), 1001 - NAMES_MAX as u64);
    }
}
