//! Formats the results of `bench` as tables, CSV and HdrHistogram files.
//!
//! Tables, CSV columns and thresholds all identify a metric by its path in the JSON report, such as `response.p99`.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

use crate::bench::{BenchReport, DistributionPoint, LatencySummary, PeriodStats};
use crate::cli::output::format_columns;
use crate::client::ClientOptions;

/// Metric values, keyed by name.
type MetricMap = BTreeMap<String, f64>;

/// Serializes `report` and collects its numeric fields, using dotted names such as `response.p99` for nested fields.
/// The `plan` field is skipped because it holds settings, not measurements.
pub(super) fn flatten_metrics(report: &impl Serialize) -> MetricMap {
    let mut metrics = MetricMap::new();
    let Ok(Value::Object(fields)) = serde_json::to_value(report) else {
        return metrics;
    };
    for (name, value) in fields {
        match value {
            Value::Object(nested_fields) if name != "plan" => {
                let nested_fields = nested_fields.into_iter();
                let qualified_metrics = nested_fields
                    .filter_map(|(key, value)| Some((format!("{name}.{key}"), value.as_f64()?)));
                metrics.extend(qualified_metrics);
            }
            value => metrics.extend(value.as_f64().map(|number| (name, number))),
        }
    }
    metrics
}

/// How each metric varies across several runs.
#[derive(Default)]
struct MetricSpread {
    /// For an even number of runs, this is the lower middle value.
    median: MetricMap,
    min: MetricMap,
    max: MetricMap,
}

impl MetricSpread {
    /// Computes the spread of every metric that the first run has.
    fn across(runs: &[MetricMap]) -> Self {
        let mut spread = Self::default();
        for name in runs.first().into_iter().flat_map(BTreeMap::keys) {
            let mut values: Vec<f64> = runs
                .iter()
                .filter_map(|run| run.get(name).copied())
                .collect();
            values.sort_by(f64::total_cmp);
            // `values` is not empty, because `name` comes from the first run.
            let last_index = values.len() - 1;
            spread.median.insert(name.clone(), values[last_index / 2]);
            spread.min.insert(name.clone(), values[0]);
            spread.max.insert(name.clone(), values[last_index]);
        }
        spread
    }
}

/// Renders the results as a table with one row per metric.
///
/// The columns depend on the runs:
///
/// - A single run has a column for the total and one for each workload of a mix.
/// - Repeated runs have the median, lowest and highest value.
/// - A comparison, in which `runs` alternates between `agent_count` agents, has the medians of the first two agents
///   and the median, lowest and highest ratio between them. Ratios are computed within each round, so that slow
///   drift in host load cancels out.
pub(super) fn render_table(runs: &[BenchReport], agent_count: usize) -> String {
    let Some(first_run) = runs.first() else {
        return String::new();
    };
    let agent_metrics = |agent_index: usize| -> Vec<MetricMap> {
        let runs = runs.iter().skip(agent_index).step_by(agent_count);
        runs.map(flatten_metrics).collect()
    };
    let (title, headers, metric_columns): (_, Vec<&str>, Vec<MetricMap>) = match runs {
        // The output calls the main agent A, and the agent that it is compared with B.
        [_, second_run, ..] if agent_count > 1 => {
            let (a_runs, b_runs) = (agent_metrics(0), agent_metrics(1));
            let round_ratios = |(a_metrics, b_metrics): (&MetricMap, &MetricMap)| {
                let ratios = a_metrics.iter().filter_map(|(name, a_value)| {
                    let b_value = b_metrics.get(name).filter(|value| **value > 0.0)?;
                    Some((name.clone(), a_value / b_value))
                });
                ratios.collect()
            };
            let ratios: Vec<MetricMap> = a_runs.iter().zip(&b_runs).map(round_ratios).collect();
            let ratio_spread = MetricSpread::across(&ratios);
            let (a_addresses, b_addresses, round_count) = (
                format_agent_addresses(first_run),
                format_agent_addresses(second_run),
                runs.len() / agent_count,
            );
            (
                format!("A is {a_addresses}, B is {b_addresses}; medians of {round_count} rounds"),
                vec!["A", "B", "A / B", "lowest", "highest"],
                vec![
                    MetricSpread::across(&a_runs).median,
                    MetricSpread::across(&b_runs).median,
                    ratio_spread.median,
                    ratio_spread.min,
                    ratio_spread.max,
                ],
            )
        }
        [run] => {
            let workloads = run.workloads.iter();
            let headers = workloads.clone().map(|stats| &*stats.workload);
            (
                format_agent_addresses(run),
                std::iter::once("all").chain(headers).collect(),
                std::iter::once(flatten_metrics(run))
                    .chain(workloads.map(flatten_metrics))
                    .collect(),
            )
        }
        _ => {
            let MetricSpread { median, min, max } = MetricSpread::across(&agent_metrics(0));
            (
                format!(
                    "{} runs at {}",
                    runs.len(),
                    format_agent_addresses(first_run)
                ),
                vec!["median", "lowest", "highest"],
                vec![median, min, max],
            )
        }
    };
    let load_description = match first_run.plan.rate {
        Some(rate) => format!("{rate}/s; µs from when due (response) and from when sent (service)"),
        None => "closed loop; response in µs".to_owned(),
    };
    let (client_count, depth) = (first_run.plan.client_count, first_run.plan.pipeline_depth);
    let mut rows = vec![vec![first_run.workload.clone()]];
    rows[0].extend(headers.into_iter().map(str::to_owned));
    for name in metric_columns.first().into_iter().flat_map(BTreeMap::keys) {
        let values = metric_columns
            .iter()
            .map(|metrics| metrics.get(name).copied());
        // Rows that are all zero are omitted, except for the delivery failure counters, where a measured zero is an
        // important result.
        let is_always_shown =
            matches!(&**name, "lost" | "duplicates" | "reordered") && first_run.has_measured(name);
        if is_always_shown || values.clone().flatten().any(|value| value != 0.0) {
            let cells = values.map(|value| value.map_or_else(String::new, format_number));
            rows.push(std::iter::once(name.clone()).chain(cells).collect());
        }
    }
    format!(
        "{title}\n{client_count} clients with {depth} in flight, {load_description}\n\n{}",
        format_columns(&rows)
    )
}

/// Formats the addresses of a run's senders and listeners.
fn format_agent_addresses(run: &BenchReport) -> String {
    let join_addresses = |agents: &mut dyn Iterator<Item = &ClientOptions>| {
        let addresses = agents.map(|agent| agent.address.to_string());
        addresses.collect::<Vec<_>>().join(", ")
    };
    let plan = &run.plan;
    let senders = join_addresses(&mut std::iter::once(&plan.agent).chain(&plan.senders));
    match plan.listeners.is_empty() {
        true => senders,
        false => format!(
            "{senders} to {}",
            join_addresses(&mut plan.listeners.iter())
        ),
    }
}

/// Formats a number with two decimal places below 10, one below 1,000, and none for larger values and integers.
pub(super) fn format_number(value: f64) -> String {
    let decimal_places = match value {
        _ if value.fract() == 0.0 || value >= 1000.0 => 0,
        _ if value < 10.0 => 2,
        _ => 1,
    };
    format!("{value:.decimal_places$}")
}

/// Renders one CSV row per interval, or per run if there are no intervals.
pub(super) fn render_csv<'a>(runs: impl IntoIterator<Item = &'a BenchReport>) -> String {
    let mut csv = String::new();
    for (run_number, run) in (1..).zip(runs) {
        let rows = match &run.intervals[..] {
            [] => vec![flatten_metrics(run)],
            intervals => intervals.iter().map(flatten_metrics).collect(),
        };
        for row in rows {
            if csv.is_empty() {
                let names: Vec<&str> = row.keys().map(String::as_str).collect();
                csv = format!("agent,workload,run,rate,{}", names.join(","));
            }
            let values: Vec<String> = row.values().copied().map(format_number).collect();
            // The workload is quoted because a mix contains commas.
            let (address, workload) = (&run.plan.agent.address, &run.workload);
            let rate = run.plan.rate.map(|rate| rate.to_string());
            let rate = rate.unwrap_or_default();
            csv.push_str(&format!(
                "\n{address},{workload:?},{run_number},{rate},{}",
                values.join(",")
            ));
        }
    }
    csv
}

/// Formats the line that is printed at the end of each interval.
pub(super) fn format_interval(interval: &PeriodStats) -> String {
    let rate = interval
        .completed_per_second
        .max(interval.delivered_per_second);
    let LatencySummary { p50, p99, max, .. } = interval.response;
    let until_secs = interval.until_secs;
    format!(
        "{until_secs:>7.1} s  {rate:>9.0}/s  p50 {p50:>8.1} µs  p99 {p99:>8.1} µs  max {max:>8.1} µs"
    )
}

/// Renders the latency distribution in HdrHistogram's `.hgrm` format, in microseconds.
pub(super) fn render_hgrm(report: &BenchReport) -> String {
    let mut hgrm = "Value Percentile TotalCount 1/(1-Percentile)\n\n".to_owned();
    for point in report.latencies.cumulative_distribution() {
        let DistributionPoint {
            latency_micros,
            cumulative_count,
            quantile,
        } = point;
        let inverse_tail = 1.0 / (1.0 - quantile);
        hgrm.push_str(&format!(
            "{latency_micros:12.3} {quantile:14.12} {cumulative_count:10} {inverse_tail:14.2}\n"
        ));
    }
    hgrm
}
