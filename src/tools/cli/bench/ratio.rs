//! Decides whether two systems differ significantly, and puts their ratios into words.

use std::collections::BTreeMap;

use super::metrics::format_three_digits;

/// The fewest rounds in which identical systems rarely appear to differ. One of them wins all six
/// in 3% of the comparisons, which is below the customary significance level of 5%.
pub(super) const SIGNIFICANT_ROUNDS_MIN: usize = 6;

/// How a metric of one system relates to that of a baseline.
#[derive(Clone, Copy)]
pub(super) struct Difference {
    /// The ratio of the medians.
    pub(super) ratio: f64,
    /// The lowest ratio within a round.
    pub(super) min: f64,
    /// The highest ratio within a round.
    pub(super) max: f64,
}

/// Differences, keyed by the name of the metric.
pub(super) type Differences = BTreeMap<String, Difference>;

impl Difference {
    /// Describes the ratio if every round confirms its direction (a sign test). Returns `None` if
    /// the difference is not significant.
    pub(super) fn describe(self) -> Option<String> {
        let direction = |ratio| split_ratio(ratio).map(|(_, direction)| direction);
        let expected = direction(self.ratio);
        if direction(self.min) != expected || direction(self.max) != expected {
            return None;
        }
        Some(describe_ratio(self.ratio))
    }
}

/// Splits a ratio into a factor of at least 1 and a direction. Returns `None` if the factor rounds
/// to 1.
fn split_ratio(ratio: f64) -> Option<(String, &'static str)> {
    let (factor, direction) = match ratio {
        ..1.0 => (1.0 / ratio, "lower"),
        _ => (ratio, "higher"),
    };
    (factor >= 1.005).then(|| (format_three_digits(factor), direction))
}

/// Describes the first of two values, given their ratio, as in `177 times lower`.
pub(super) fn describe_ratio(ratio: f64) -> String {
    match split_ratio(ratio) {
        Some((factor, direction)) => format!("{factor} times {direction}"),
        None => "the same".to_owned(),
    }
}

/// Describes a range of ratios, as in `150 to 177 times lower`. Returns `None` if both ends read
/// the same.
pub(super) fn describe_ratio_range(min: f64, max: f64) -> Option<String> {
    let min_text = describe_ratio(min);
    let max_text = describe_ratio(max);
    if min_text == max_text {
        return None;
    }
    if let Some((factor, "higher")) = split_ratio(min) {
        return Some(format!("{factor} to {max_text}"));
    }
    if let Some((factor, "lower")) = split_ratio(max) {
        return Some(format!("{factor} to {min_text}"));
    }
    Some(format!("{min_text} to {max_text}"))
}
