//! `bench -sweep`: finds the highest sustainable rate, and reports the latency at each rate that it tried.

use std::time::Duration;

use serde::Serialize;

use super::report::{self, cell};
use super::{OutputFile, ReportFormat, Session, THRESHOLD_EXIT_STATUS, check_not_ended};
use crate::bench::{Chart, Latencies, Plan, RateSearch, Report, Series, Warning};
use crate::cli::arguments::Arguments;
use crate::cli::output::{columns, print, print_error, to_json};
use crate::cli::{CliError, Result};

/// The default of `-rate`, at which the search starts.
pub(super) const START_RATE: u64 = 100;
/// The default of `-duration` and `-timeout` for each step.
pub(super) const STEP_DURATION: Duration = Duration::from_secs(3);

/// The sweep of one agent.
#[derive(Serialize)]
struct Curve {
    agent: String,
    p99_bound_micros: f64,
    /// In requests per second; `None` if no rate was sustained.
    highest_sustained_rate: Option<u64>,
    /// Whether the search finished, so that the next higher step is known to fail.
    is_complete: bool,
    /// In ascending order of rate.
    steps: Vec<Step>,
}

#[derive(Serialize)]
struct Step {
    rate: u64,
    sustained: bool,
    #[serde(flatten)]
    run: Report,
}

pub(super) fn run(
    session: &Session,
    arguments: &Arguments,
    plans: &[Plan],
    bound: Duration,
) -> Result {
    let plot = OutputFile::open(arguments, "plot")?;
    session.warm_up(arguments, plans)?;
    let curves = plans.iter().map(|plan| search(session, plan, bound));
    let curves = curves.collect::<Result<Vec<_>>>()?;
    let runs = curves.iter().flat_map(|curve| &curve.steps);
    let mut runs = runs.map(|step| &step.run);
    print(&match (session.format, &curves[..]) {
        (ReportFormat::Csv, _) => report::csv(runs.clone()),
        (ReportFormat::Json, [curve]) => to_json(curve)?,
        (ReportFormat::Json, curves) => to_json(&curves)?,
        (ReportFormat::Text, curves) => {
            let tables = curves.iter().map(|curve| curve.describe(bound));
            tables.collect::<Vec<_>>().join("\n\n")
        }
    });
    if let Some(file) = plot {
        file.write(&chart(&curves, &plans[0]).to_string())?;
    }
    for curve in &curves {
        // Only the step that ended the search decides whether the generator distorted the result.
        let limiting = curve.steps.iter().filter(|step| !step.sustained).take(1);
        for (rate, run) in limiting.map(|step| (step.rate, &step.run)) {
            let warnings = run.warnings.iter();
            for warning in warnings.filter(|it| !matches!(it, Warning::RateNotReached { .. })) {
                print_error(&format!("Warning: at {rate}/s, {warning}"));
            }
        }
    }
    runs.try_for_each(check_not_ended)?;
    match curves[0].highest_sustained_rate {
        Some(_) => Ok(()),
        None => Err(CliError::Code(THRESHOLD_EXIT_STATUS)),
    }
}

fn search(session: &Session, plan: &Plan, bound: Duration) -> Result<Curve> {
    let mut search = RateSearch::new(plan.rate.unwrap_or(START_RATE));
    let mut steps: Vec<Step> = Vec::new();
    while let Some(rate) = search.next_rate() {
        let run = session.measure(&Plan {
            rate: Some(rate),
            ..plan.clone()
        });
        let run = match run {
            // An agent that an earlier step has overloaded may not respond at all. The steps so far are still valid.
            Err(error) if !steps.is_empty() => {
                print_error(&format!("The sweep stopped at {rate}/s. {error}"));
                break;
            }
            run => run?,
        };
        if session.is_interrupted() {
            break;
        }
        let sustained = run.is_sustained(bound) && session.violations(&run).is_empty();
        let has_ended = run.ended.is_some();
        let position = steps.partition_point(|step| step.rate < rate);
        let step = Step {
            rate,
            sustained,
            run,
        };
        steps.insert(position, step);
        if has_ended {
            break;
        }
        search.record(rate, sustained);
    }
    Ok(Curve {
        agent: plan.agent.address.to_string(),
        p99_bound_micros: bound.as_secs_f64() * 1e6,
        highest_sustained_rate: search.highest_passed(),
        is_complete: search.next_rate().is_none(),
        steps,
    })
}

impl Curve {
    fn describe(&self, bound: Duration) -> String {
        let heading = [
            "rate",
            "achieved",
            "p50 µs",
            "p99 µs",
            "max µs",
            "errors",
            "unanswered",
            "lost",
            "duplicates",
            "sustained",
        ];
        let rows = self.steps.iter().map(|step| {
            let (figures, totals) = (&step.run.total, &step.run.totals);
            let Latencies { p50, p99, max, .. } = figures.response;
            let counts = [
                totals.errors,
                totals.unanswered,
                totals.lost,
                totals.duplicates,
            ];
            let mut row = vec![step.rate.to_string()];
            row.extend([figures.answered_per_second, p50, p99, max].map(cell));
            row.extend(counts.map(|count| count.to_string()));
            row.push(if step.sustained { "yes" } else { "no" }.to_owned());
            row
        });
        let heading = heading.map(str::to_owned).to_vec();
        let rows: Vec<_> = std::iter::once(heading).chain(rows).collect();
        let rate = match (self.highest_sustained_rate, self.is_complete) {
            (None, _) => "none".to_owned(),
            (Some(rate), true) => format!("{rate}/s"),
            (Some(rate), false) => format!("at least {rate}/s (the sweep is incomplete)"),
        };
        let (agent, table) = (&self.agent, columns(&rows));
        format!("{agent}\n\n{table}\n\nHighest sustained rate with p99 <= {bound:?}: {rate}")
    }

    fn series(&self, name: &str, statistic: fn(&Latencies) -> f64) -> Series {
        let figures = self.steps.iter().map(|step| &step.run.total);
        let points = figures.map(|it| (it.answered_per_second, statistic(&it.response)));
        Series {
            name: format!("{name}, {}", self.agent),
            points: points.collect(),
        }
    }
}

fn chart(curves: &[Curve], plan: &Plan) -> Chart {
    let series = curves.iter().flat_map(|curve| {
        [
            curve.series("p99", |latencies| latencies.p99),
            curve.series("p50", |latencies| latencies.p50),
        ]
    });
    Chart {
        title: format!("Latency against throughput: {}", plan.mix_text()),
        throughput_label: "completed requests per second".to_owned(),
        latency_label: "latency".to_owned(),
        series: series.collect(),
    }
}
