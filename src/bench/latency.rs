//! Latency histograms with constant memory, in the manner of HdrHistogram.
//!
//! Quantiles are accurate to 0.1 %. The minimum, the maximum and the mean are exact.

use histogram::{Bucket, Histogram};
use serde::Serialize;

/// Each power of two is divided into 2^10 buckets.
const PRECISION_BITS: u8 = 10;
/// Latencies are capped at 2^40 nanoseconds, which is 18 minutes.
const NANOS_BITS: u8 = 40;

/// A summary of latencies, in microseconds. All values are zero if there are no samples.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
#[allow(missing_docs, reason = "the names are the standard statistics")]
pub struct Latencies {
    pub min: f64,
    pub mean: f64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub p99_9: f64,
    pub p99_99: f64,
    pub max: f64,
}

/// A histogram of latencies.
#[derive(Debug, Clone)]
pub struct Distribution {
    buckets: Histogram,
    count: u64,
    sum_nanos: u128,
    min_nanos: u64,
    max_nanos: u64,
}

impl Default for Distribution {
    fn default() -> Self {
        #[allow(clippy::expect_used, reason = "both arguments are constants")]
        let buckets = Histogram::new(PRECISION_BITS, NANOS_BITS).expect("valid parameters");
        Self {
            buckets,
            count: 0,
            sum_nanos: 0,
            min_nanos: u64::MAX,
            max_nanos: 0,
        }
    }
}

impl Distribution {
    /// Adds `count` samples of the same latency.
    pub fn record(&mut self, nanos: u64, count: u64) {
        let nanos = nanos.min((1 << NANOS_BITS) - 1);
        if count > 0 && self.buckets.add(nanos, count).is_ok() {
            self.count += count;
            self.sum_nanos += u128::from(nanos) * u128::from(count);
            self.min_nanos = self.min_nanos.min(nanos);
            self.max_nanos = self.max_nanos.max(nanos);
        }
    }

    /// Adds all samples of another histogram.
    pub fn merge(&mut self, other: &Self) {
        // All histograms have the same buckets, and counts are far from overflowing.
        if self.buckets.checked_add_assign(&other.buckets).is_ok() {
            self.count += other.count;
            self.sum_nanos += other.sum_nanos;
            self.min_nanos = self.min_nanos.min(other.min_nanos);
            self.max_nanos = self.max_nanos.max(other.max_nanos);
        }
    }

    /// The number of samples.
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Summarizes the samples.
    pub fn summary(&self) -> Latencies {
        if self.count == 0 {
            return Latencies::default();
        }
        let quantile = |fraction| {
            let bucket = self.buckets.quantile_bucket(fraction).ok().flatten();
            bucket.map_or(0.0, |bucket| self.upper_bound_micros(&bucket))
        };
        Latencies {
            min: self.min_nanos as f64 / 1e3,
            mean: self.sum_nanos as f64 / self.count as f64 / 1e3,
            p50: quantile(0.5),
            p90: quantile(0.9),
            p99: quantile(0.99),
            p99_9: quantile(0.999),
            p99_99: quantile(0.9999),
            max: self.max_nanos as f64 / 1e3,
        }
    }

    fn upper_bound_micros(&self, bucket: &Bucket) -> f64 {
        bucket.end().min(self.max_nanos) as f64 / 1e3
    }

    /// The cumulative distribution: a latency in microseconds, and the number and fraction of samples up to that latency.
    pub fn cumulative(&self) -> impl Iterator<Item = (f64, u64, f64)> {
        let used = self.buckets.iter().filter(|bucket| bucket.count() > 0);
        used.scan(0, |count, bucket| {
            *count += bucket.count();
            let fraction = *count as f64 / self.count as f64;
            Some((self.upper_bound_micros(&bucket), *count, fraction))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_quantiles_are_accurate_to_a_thousandth() {
        let (mut all, mut outliers) = (Distribution::default(), Distribution::default());
        assert_eq!(all.summary(), Latencies::default());
        for micros in 1..=1000 {
            all.record(micros * 1000, 1);
        }
        outliers.record(u64::MAX, 1);
        all.merge(&outliers);
        let summary = all.summary();
        for (actual, expected) in [
            (summary.min, 1.0),
            (summary.p50, 501.0),
            (summary.p99, 991.0),
            (summary.max, (1_u64 << NANOS_BITS) as f64 / 1e3),
        ] {
            assert!((actual / expected - 1.0).abs() < 1e-3, "{summary:?}");
        }
        let (_, count, fraction) = all.cumulative().last().unwrap();
        assert_eq!((count, fraction), (1001, 1.0));
    }
}
