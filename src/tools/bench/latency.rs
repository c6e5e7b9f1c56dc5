//! Constant-memory latency histograms with the log-linear buckets of HdrHistogram.
//!
//! Quantiles are accurate to 0.1%. The minimum, maximum and mean are tracked separately and are
//! exact.

use hdrhistogram::Histogram;
use serde::Serialize;

/// Three significant digits bound the relative error to 0.1%.
const SIGNIFICANT_DIGITS: u8 = 3;
/// Latencies are capped at 18 minutes.
const LATENCY_NANOS_MAX: u64 = (1 << 40) - 1;

/// A summary of latencies, in microseconds. All values are zero if there are no samples.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
#[allow(missing_docs, reason = "the names are the standard statistics")]
pub struct LatencySummary {
    pub min: f64,
    pub mean: f64,
    pub p50: f64,
    pub p90: f64,
    pub p95: f64,
    pub p99: f64,
    pub p99_9: f64,
    pub p99_99: f64,
    pub max: f64,
}

/// A point of the cumulative latency distribution.
#[derive(Debug, Clone, Copy)]
pub struct DistributionPoint {
    /// The upper bound of a bucket.
    pub latency_micros: f64,
    /// The number of samples up to that latency.
    pub cumulative_count: u64,
    /// `cumulative_count` as a fraction of all samples.
    pub quantile: f64,
}

/// A histogram of latencies, which are recorded in nanoseconds and reported in microseconds.
#[derive(Debug, Clone)]
pub struct LatencyHistogram {
    buckets: Histogram<u64>,
    sum_nanos: u128,
    min_nanos: u64,
    max_nanos: u64,
}

impl Default for LatencyHistogram {
    fn default() -> Self {
        #[allow(clippy::expect_used, reason = "both arguments are constants")]
        let buckets = Histogram::new_with_max(LATENCY_NANOS_MAX, SIGNIFICANT_DIGITS)
            .expect("valid parameters");
        Self {
            buckets,
            sum_nanos: 0,
            min_nanos: u64::MAX,
            max_nanos: 0,
        }
    }
}

impl LatencyHistogram {
    /// Adds `count` samples of the same latency.
    pub fn record(&mut self, nanos: u64, count: u64) {
        let nanos = nanos.min(LATENCY_NANOS_MAX);
        if count > 0 && self.buckets.record_n(nanos, count).is_ok() {
            self.sum_nanos += u128::from(nanos) * u128::from(count);
            self.min_nanos = self.min_nanos.min(nanos);
            self.max_nanos = self.max_nanos.max(nanos);
        }
    }

    /// Adds all samples of another histogram.
    pub fn merge(&mut self, other: &Self) {
        // This does not fail in practice: all histograms have the same range.
        if self.buckets.add(&other.buckets).is_ok() {
            self.sum_nanos += other.sum_nanos;
            self.min_nanos = self.min_nanos.min(other.min_nanos);
            self.max_nanos = self.max_nanos.max(other.max_nanos);
        }
    }

    /// The number of samples.
    pub fn count(&self) -> u64 {
        self.buckets.len()
    }

    /// Computes the quantiles. Each is the upper bound of its bucket, so it never understates the
    /// latency.
    pub fn summary(&self) -> LatencySummary {
        if self.buckets.is_empty() {
            return LatencySummary::default();
        }
        let quantile_micros =
            |quantile| self.clamped_micros(self.buckets.value_at_quantile(quantile));
        LatencySummary {
            min: self.min_nanos as f64 / 1e3,
            mean: self.sum_nanos as f64 / self.count() as f64 / 1e3,
            p50: quantile_micros(0.5),
            p90: quantile_micros(0.9),
            p95: quantile_micros(0.95),
            p99: quantile_micros(0.99),
            p99_9: quantile_micros(0.999),
            p99_99: quantile_micros(0.9999),
            max: self.max_nanos as f64 / 1e3,
        }
    }

    /// Converts a bucket's upper bound to microseconds, clamped so that no quantile exceeds the
    /// recorded maximum.
    fn clamped_micros(&self, upper_bound_nanos: u64) -> f64 {
        upper_bound_nanos.min(self.max_nanos) as f64 / 1e3
    }

    /// Returns the cumulative distribution, with one point for each non-empty bucket.
    pub fn cumulative_distribution(&self) -> Vec<DistributionPoint> {
        let mut points = Vec::new();
        let mut cumulative_count = 0;
        for bucket in self.buckets.iter_recorded() {
            cumulative_count += bucket.count_at_value();
            points.push(DistributionPoint {
                latency_micros: self.clamped_micros(bucket.value_iterated_to()),
                cumulative_count,
                quantile: bucket.quantile(),
            });
        }
        points
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_histogram_has_accurate_quantiles_and_counts() {
        let mut merged = LatencyHistogram::default();
        assert_eq!(merged.summary(), LatencySummary::default());
        for micros in 1..=1000 {
            merged.record(micros * 1000, 1);
        }
        // This sample exceeds the range, so it is capped.
        let mut outliers = LatencyHistogram::default();
        outliers.record(u64::MAX, 1);
        merged.merge(&outliers);
        let summary = merged.summary();
        for (actual, expected) in [
            (summary.min, 1.0),
            (summary.p50, 501.0),
            (summary.p95, 951.0),
            (summary.p99, 991.0),
            (summary.max, LATENCY_NANOS_MAX as f64 / 1e3),
        ] {
            assert!((actual / expected - 1.0).abs() < 1e-3, "{summary:?}");
        }
        let last_point = merged.cumulative_distribution().pop().unwrap();
        assert_eq!(last_point.cumulative_count, 1001);
        assert_eq!(last_point.quantile, 1.0);
    }
}
