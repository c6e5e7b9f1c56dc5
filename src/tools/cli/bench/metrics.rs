//! Names, formats and aggregates the numbers in a report.
//!
//! CSV columns and thresholds identify a metric by its path in the JSON report, such as
//! `response.p99`.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

/// Metric values, keyed by name.
pub(super) type MetricMap = BTreeMap<String, f64>;

/// Serializes `report` and collects its numeric fields, using dotted names such as `response.p99`
/// for nested fields. The fields `plan` and `medians` are skipped, because they are no
/// measurements of this run.
pub(super) fn flatten_metrics(report: &impl Serialize) -> MetricMap {
    let mut metrics = MetricMap::new();
    let Ok(Value::Object(fields)) = serde_json::to_value(report) else {
        return metrics;
    };
    for (name, value) in fields {
        if let Some(number) = value.as_f64() {
            metrics.insert(name, number);
        } else if let Value::Object(nested_fields) = value
            && !matches!(&*name, "plan" | "medians")
        {
            for (key, nested_value) in nested_fields {
                if let Some(number) = nested_value.as_f64() {
                    metrics.insert(format!("{name}.{key}"), number);
                }
            }
        }
    }
    metrics
}

/// Whether a metric is a rate or a latency. Counts and durations follow from the settings, so a
/// ratio of two says nothing about the systems.
pub(super) fn is_comparable(name: &str) -> bool {
    name.starts_with("response.") || name.starts_with("service.") || name.ends_with("_per_second")
}

/// Formats a number with two decimal places below 10, one below 1,000, and none for larger values
/// and integers.
pub(super) fn format_number(value: f64) -> String {
    let decimal_places = if value.fract() == 0.0 || value >= 1000.0 {
        0
    } else if value < 10.0 {
        2
    } else {
        1
    };
    format!("{value:.decimal_places$}")
}

/// Formats a number with three significant digits, but does not round to more than integers.
pub(super) fn format_three_digits(value: f64) -> String {
    format_number(if value < 100.0 { value } else { value.round() })
}

pub(super) fn format_latency(micros: f64) -> String {
    let (value, unit) = match micros {
        ..1e3 => (micros, "µs"),
        ..1e6 => (micros / 1e3, "ms"),
        _ => (micros / 1e6, "s"),
    };
    format!("{} {unit}", format_three_digits(value))
}

/// How each metric varies across several runs.
#[derive(Default)]
pub(super) struct MetricSpread {
    /// For an even number of runs, this is the mean of the two middle values.
    pub(super) median: MetricMap,
    pub(super) min: MetricMap,
    pub(super) max: MetricMap,
}

impl MetricSpread {
    /// Computes the spread of every metric that the first run has.
    pub(super) fn across(runs: &[MetricMap]) -> Self {
        let mut spread = Self::default();
        let Some(first_run) = runs.first() else {
            return spread;
        };
        for name in first_run.keys() {
            let mut values: Vec<f64> = runs
                .iter()
                .filter_map(|run| run.get(name).copied())
                .collect();
            values.sort_by(f64::total_cmp);
            // `values` is not empty, because `name` comes from the first run.
            let last_index = values.len() - 1;
            let median = values[last_index / 2].midpoint(values[values.len() / 2]);
            spread.median.insert(name.clone(), median);
            spread.min.insert(name.clone(), values[0]);
            spread.max.insert(name.clone(), values[last_index]);
        }
        spread
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_even_number_of_runs_is_between_the_middle_values() {
        let runs = [9.0, 1.0, 4.0, 2.0].map(|value| MetricMap::from([("sent".to_owned(), value)]));
        assert_eq!(MetricSpread::across(&runs).median["sent"], 3.0);
        assert_eq!(MetricSpread::across(&runs[..3]).median["sent"], 4.0);
    }
}
