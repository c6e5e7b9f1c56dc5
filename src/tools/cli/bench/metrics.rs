//! Names and formats the numbers in a report.
//!
//! CSV columns and thresholds identify a metric by its path in the JSON report, such as
//! `response.p99`.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

/// Metric values, keyed by name.
pub(super) type MetricMap = BTreeMap<String, f64>;

/// Serializes `report` and collects its numeric fields, using dotted names such as `response.p99`
/// for nested fields. The `plan` field is skipped because it holds settings, not measurements.
pub(super) fn flatten_metrics(report: &impl Serialize) -> MetricMap {
    let mut metrics = MetricMap::new();
    let Ok(Value::Object(fields)) = serde_json::to_value(report) else {
        return metrics;
    };
    for (name, value) in fields {
        if let Some(number) = value.as_f64() {
            metrics.insert(name, number);
        } else if let Value::Object(nested_fields) = value
            && name != "plan"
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
