//! Pass/fail criteria for a run, such as `p99<5ms` or `lost==0`, after k6's thresholds.

use std::cmp::Ordering;
use std::str::FromStr;

use super::report::{cell, numbers};
use crate::agent::config::parse_duration;
use crate::bench::{Figures, Latencies, Report, Totals};

/// Each operator, and the results of a comparison that satisfy it. Prefixes of other operators come last.
const OPERATORS: [(&str, &[Ordering]); 5] = [
    ("<=", &[Ordering::Less, Ordering::Equal]),
    (">=", &[Ordering::Greater, Ordering::Equal]),
    ("==", &[Ordering::Equal]),
    ("<", &[Ordering::Less]),
    (">", &[Ordering::Greater]),
];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ThresholdError {
    #[error("{0:?} has no operator; write NAME<LIMIT with one of <, <=, ==, >= and >, in quotes")]
    Operator(String),
    #[error("unknown metric {name:?}; choose one of {known}")]
    Metric { name: String, known: String },
    #[error("{0:?} is not a duration; a latency limit needs a unit, as in p99<5ms")]
    Duration(String),
    #[error("{0:?} is not a number")]
    Number(String),
}

/// A condition on one number of the report.
#[derive(Debug)]
pub(super) struct Threshold {
    /// As the user wrote it.
    text: String,
    /// The name in the report.
    metric: String,
    is_latency: bool,
    accepted: &'static [Ordering],
    /// In microseconds for a latency.
    limit: f64,
}

impl FromStr for Threshold {
    type Err = ThresholdError;

    fn from_str(text: &str) -> Result<Self, ThresholdError> {
        let mut splits = OPERATORS.iter().filter_map(|(operator, accepted)| {
            let (name, limit) = text.split_once(operator)?;
            Some((name.trim(), *accepted, limit.trim()))
        });
        let split = splits.next();
        let (name, accepted, limit) = split.ok_or_else(|| ThresholdError::Operator(text.into()))?;
        let (scope, statistic) = name.split_once('.').unwrap_or(("response", name));
        let statistics = numbers(&Latencies::default());
        let is_latency =
            matches!(scope, "response" | "service") && statistics.contains_key(statistic);
        let (metric, limit) = if is_latency {
            let duration = parse_duration(limit);
            let duration = duration.map_err(|_| ThresholdError::Duration(limit.into()))?;
            (format!("{scope}.{statistic}"), duration.as_secs_f64() * 1e6)
        } else {
            let mut known = numbers(&Figures::default());
            known.extend(numbers(&Totals::default()));
            known.insert("generator_utilization".to_owned(), 0.0);
            if !known.contains_key(name) {
                let known = known.into_keys().collect::<Vec<_>>().join(", ");
                let name = name.to_owned();
                return Err(ThresholdError::Metric { name, known });
            }
            let number = limit.parse();
            let number = number.map_err(|_| ThresholdError::Number(limit.into()))?;
            (name.to_owned(), number)
        };
        Ok(Self {
            text: text.to_owned(),
            metric,
            is_latency,
            accepted,
            limit,
        })
    }
}

impl Threshold {
    /// Describes how the run violates this threshold, if it does. A latency without samples is a violation.
    pub(super) fn violation(&self, run: &Report) -> Option<String> {
        let Self { text, metric, .. } = self;
        let value = numbers(run).get(metric).copied();
        let Some(value) = value.filter(|_| !self.is_latency || run.latencies.count() > 0) else {
            return Some(format!("{text} ({metric} was not measured)"));
        };
        let comparison = value.partial_cmp(&self.limit);
        let is_met = comparison.is_some_and(|ordering| self.accepted.contains(&ordering));
        let unit = if self.is_latency { " µs" } else { "" };
        (!is_met).then(|| format!("{text} ({metric} was {}{unit})", cell(value)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_need_a_unit_and_counters_do_not() {
        let parse = |text: &str| text.parse().map(|it: Threshold| (it.metric, it.limit));
        assert_eq!(parse("p99<=1.5ms"), Ok(("response.p99".into(), 1500.0)));
        assert_eq!(parse("service.max < 1s"), Ok(("service.max".into(), 1e6)));
        assert_eq!(parse("lost==0"), Ok(("lost".into(), 0.0)));
        assert_eq!(parse("p99<5"), Err(ThresholdError::Duration("5".into())));
        assert_eq!(parse("lost<1s"), Err(ThresholdError::Number("1s".into())));
        assert_eq!(parse("lost"), Err(ThresholdError::Operator("lost".into())));
        assert!(matches!(
            parse("p98<1s"),
            Err(ThresholdError::Metric { .. })
        ));
    }
}
