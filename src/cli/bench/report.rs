//! Formats the results of `bench`. Tables, CSV and thresholds all use the names of the JSON report, such as `response.p99`.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

use crate::bench::{Figures, Latencies, Report};
use crate::cli::output::columns;
use crate::client::Options;
use crate::util::sort;

/// Numbers by name.
type Numbers = BTreeMap<String, f64>;

/// Flattens the numbers of a result, except those of the plan.
pub(super) fn numbers(result: &impl Serialize) -> Numbers {
    let mut numbers = Numbers::new();
    let Ok(Value::Object(fields)) = serde_json::to_value(result) else {
        return numbers;
    };
    for (name, value) in fields {
        match value {
            Value::Object(times) if name != "plan" => {
                let times = times.into_iter();
                let named =
                    times.filter_map(|(key, it)| Some((format!("{name}.{key}"), it.as_f64()?)));
                numbers.extend(named);
            }
            value => numbers.extend(value.as_f64().map(|number| (name, number))),
        }
    }
    numbers
}

/// Median, lowest and highest of each number.
fn spread(runs: &[Numbers]) -> [Numbers; 3] {
    let names = || runs.first().into_iter().flat_map(BTreeMap::keys);
    [1, 0, 2].map(|half| {
        let of_name = |name: &String| {
            let mut values: Vec<f64> = runs
                .iter()
                .filter_map(|run| run.get(name).copied())
                .collect();
            sort::by(&mut values, f64::total_cmp);
            Some((name.clone(), *values.get((values.len() - 1) * half / 2)?))
        };
        sort::collect(names().filter_map(of_name))
    })
}

/// A table of one run and its workloads, of repeated runs and their spread, or of alternating runs on two agents. Ratios are
/// taken within a round, so that slow changes in the machine's load cancel out.
pub(super) fn describe(runs: &[Report], agents: usize) -> String {
    let Some(first) = runs.first() else {
        return String::new();
    };
    let of_agent = |agent: usize| -> Vec<Numbers> {
        let runs = runs.iter().skip(agent).step_by(agents);
        runs.map(numbers).collect()
    };
    let (title, heads, found): (_, Vec<&str>, Vec<Numbers>) = match runs {
        [_, second, ..] if agents > 1 => {
            let (a, b) = (of_agent(0), of_agent(1));
            let ratio = |(a, b): (&Numbers, &Numbers)| {
                let ratios = a.iter().filter_map(|(name, a)| {
                    let b = b.get(name).filter(|b| **b > 0.0)?;
                    Some((name.clone(), a / b))
                });
                sort::collect(ratios)
            };
            let ratios: Vec<Numbers> = a.iter().zip(&b).map(ratio).collect();
            let medians = [a, b].map(|runs| spread(&runs)[0].clone());
            let (a, b, rounds) = (address(first), address(second), runs.len() / agents);
            (
                format!("A is {a}, B is {b}; medians of {rounds} rounds"),
                vec!["A", "B", "A / B", "lowest", "highest"],
                medians.into_iter().chain(spread(&ratios)).collect(),
            )
        }
        [run] => {
            let parts = run.parts.iter();
            let heads = parts.clone().map(|part| &*part.workload);
            (
                address(run),
                std::iter::once("all").chain(heads).collect(),
                std::iter::once(numbers(run))
                    .chain(parts.map(numbers))
                    .collect(),
            )
        }
        _ => (
            format!("{} runs at {}", runs.len(), address(first)),
            vec!["median", "lowest", "highest"],
            spread(&of_agent(0)).into(),
        ),
    };
    let load = match first.plan.rate {
        Some(rate) => format!("{rate}/s; µs from when due (response) and from when sent (service)"),
        None => "closed loop; response in µs".to_owned(),
    };
    let (clients, depth) = (first.plan.clients, first.plan.depth);
    let mut rows = vec![vec![first.workload.clone()]];
    rows[0].extend(heads.into_iter().map(str::to_owned));
    for name in found.first().into_iter().flat_map(BTreeMap::keys) {
        let values = found.iter().map(|numbers| numbers.get(name).copied());
        // Zeros are omitted, except where a zero is the result that the user is looking for.
        let is_always_shown = match &**name {
            "lost" => true,
            "duplicates" | "reordered" => first.plan.subscribers > 0,
            _ => false,
        };
        if is_always_shown || values.clone().flatten().any(|value| value != 0.0) {
            let cells = values.map(|value| value.map_or_else(String::new, cell));
            rows.push(std::iter::once(name.clone()).chain(cells).collect());
        }
    }
    format!(
        "{title}\n{clients} clients with {depth} in flight, {load}\n\n{}",
        columns(&rows)
    )
}

/// The agents of a run.
fn address(run: &Report) -> String {
    let list = |agents: &mut dyn Iterator<Item = &Options>| {
        let addresses = agents.map(|agent| agent.address.to_string());
        addresses.collect::<Vec<_>>().join(", ")
    };
    let plan = &run.plan;
    let senders = list(&mut std::iter::once(&plan.agent).chain(&plan.senders));
    match plan.listeners.is_empty() {
        true => senders,
        false => format!("{senders} to {}", list(&mut plan.listeners.iter())),
    }
}

/// Formats a number with about three significant digits.
pub(super) fn cell(value: f64) -> String {
    let digits = match value {
        _ if value.fract() == 0.0 || value >= 1000.0 => 0,
        _ if value < 10.0 => 2,
        _ => 1,
    };
    format!("{value:.digits$}")
}

/// Runs as CSV, with a row for each interval, or for each run if there are no intervals.
pub(super) fn csv<'a>(runs: impl IntoIterator<Item = &'a Report>) -> String {
    let mut text = String::new();
    for (number, run) in (1..).zip(runs) {
        let rows = match &run.intervals[..] {
            [] => vec![numbers(run)],
            intervals => intervals.iter().map(numbers).collect(),
        };
        for row in rows {
            if text.is_empty() {
                let names: Vec<&str> = row.keys().map(String::as_str).collect();
                text = format!("agent,workload,run,rate,{}", names.join(","));
            }
            let values: Vec<String> = row.into_values().map(cell).collect();
            // A mix contains commas.
            let (address, workload) = (&run.plan.agent.address, &run.workload);
            let rate = run.plan.rate.map(|rate| rate.to_string());
            let rate = rate.unwrap_or_default();
            text.push_str(&format!(
                "\n{address},{workload:?},{number},{rate},{}",
                values.join(",")
            ));
        }
    }
    text
}

/// The line that is printed when an interval ends.
pub(super) fn interval_line(interval: &Figures) -> String {
    let rate = interval
        .answered_per_second
        .max(interval.delivered_per_second);
    let Latencies { p50, p99, max, .. } = interval.response;
    let until = interval.until_seconds;
    format!(
        "{until:>7.1} s  {rate:>9.0}/s  p50 {p50:>8.1} µs  p99 {p99:>8.1} µs  max {max:>8.1} µs"
    )
}

/// The latency distribution in HdrHistogram's `.hgrm` format, in microseconds.
pub(super) fn hgrm(report: &Report) -> String {
    let mut text = "Value Percentile TotalCount 1/(1-Percentile)\n\n".to_owned();
    for (micros, count, share) in report.latencies.cumulative() {
        let rest = 1.0 / (1.0 - share);
        text.push_str(&format!(
            "{micros:12.3} {share:14.12} {count:10} {rest:14.2}\n"
        ));
    }
    text
}
