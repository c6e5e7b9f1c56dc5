//! `bench` without `-sweep`: runs every plan once per round, then prints the results and checks the
//! thresholds.
//!
//! The first plan is that of the main agent, and the others are the baselines from `-compare`. If a
//! run fails or is interrupted, the runs until then are still reported.
//!
//! Of several failures, the first in this list decides the exit code:
//!
//! 1. A run could not start, or has lost a connection.
//! 2. An agent has rejected commands or let them time out, or nothing has arrived.
//! 3. The user has interrupted a benchmark that has thresholds.
//! 4. A threshold was not met.

use super::baseline::Baseline;
use super::metrics::MetricMap;
use super::output_file::OutputFile;
use super::ratio::SIGNIFICANT_ROUNDS_MIN;
use super::report::{self, JsonRun};
use super::{BenchRunner, ReportFormat, THRESHOLD_EXIT_CODE, check_not_aborted};
use crate::tools::bench::{BenchPlan, BenchReport, Workload};
use crate::tools::cli::commands::BenchArgs;
use crate::tools::cli::error::bench::{BenchFailure, BenchUsageError};
use crate::tools::cli::output::{print_error, print_line, to_json};
use crate::tools::cli::values::non_empty;
use crate::tools::cli::{CliError, Result, fail, usage_error};

pub(super) fn run(runner: &mut BenchRunner, arguments: &BenchArgs, plans: &[BenchPlan]) -> Result {
    let round_count = match arguments.repeat {
        Some(0) => return usage_error(BenchUsageError::ZeroRounds),
        Some(count) => count,
        None if plans.len() > 1 => SIGNIFICANT_ROUNDS_MIN,
        None => 1,
    };
    let saved_baseline = read_baseline(arguments, &plans[0])?;
    let histogram_file = OutputFile::open(&arguments.histogram)?;
    runner.warm_up(arguments, plans)?;
    let mut runs_by_agent = vec![Vec::new(); plans.len()];
    let measure_result = measure(runner, plans, round_count, &mut runs_by_agent);
    // The histogram and the thresholds cover only the main agent.
    let main_runs = &runs_by_agent[0];
    let Some(last_main_run) = report::representative_runs(main_runs).last() else {
        measure_result?;
        return fail(BenchFailure::Interrupted);
    };

    let (main_label, mut baselines) = report::compared_agents(&runs_by_agent);
    baselines.extend(saved_baseline);
    let medians_by_agent = Vec::from_iter(runs_by_agent.iter().map(|runs| report::medians(runs)));
    let runs = list_by_round(&runs_by_agent, &medians_by_agent);
    match runner.format {
        ReportFormat::Text => {
            let main_runs = report::representative_runs(main_runs);
            print_line(&report::render_text(main_runs, &main_label, &baselines));
        }
        ReportFormat::Json if plans.len() == 1 && round_count == 1 => {
            print_line(&to_json(&runs[0])?);
        }
        ReportFormat::Json => print_line(&to_json(&runs)?),
        // The rows have been printed already.
        ReportFormat::Csv => {}
    }
    if let Some(file) = histogram_file {
        file.write(&report::render_hgrm(last_main_run))?;
    }
    for warning in report::merge_warnings(&runs_by_agent) {
        print_error(&warning);
    }
    for other in &baselines {
        let main = (&*main_label, &medians_by_agent[0]);
        if let Some(warning) = report::compare_cluster_sizes(main, (&other.label, &other.medians)) {
            print_error(&warning);
        }
    }
    let mut violations = Vec::new();
    for run in main_runs {
        violations.extend(runner.threshold_violations(run, |_| true));
    }
    for baseline in &baselines {
        for threshold in &runner.thresholds {
            violations.extend(threshold.describe_regression(
                last_main_run,
                &medians_by_agent[0],
                baseline,
            ));
        }
    }
    for violation in &violations {
        print_error(&format!("Threshold not met: {violation}"));
    }

    measure_result?;
    for JsonRun { run, .. } in &runs {
        check_not_aborted(run)?;
        if run.plan.has_workload(Workload::Idle) && run.counters.lost > 0 {
            return fail(BenchFailure::IdleConnectionsClosed(run.counters.lost));
        }
    }
    for JsonRun { run, .. } in &runs {
        check_all_commands_succeeded(run)?;
    }
    runner.check_complete_if_gated(!runner.is_interrupted())?;
    if !violations.is_empty() {
        return Err(CliError::ExitCode(THRESHOLD_EXIT_CODE));
    }
    Ok(())
}

/// Reads the file of `-baseline`. This precedes the load, so that a wrong file wastes no long run.
fn read_baseline(arguments: &BenchArgs, plan: &BenchPlan) -> Result<Option<Baseline>> {
    let Some(path) = non_empty(&arguments.baseline) else {
        return Ok(None);
    };
    match Baseline::read(path, plan) {
        Ok((baseline, warning)) => {
            if let Some(warning) = warning {
                print_error(&warning);
            }
            Ok(Some(baseline))
        }
        Err(error) => fail(BenchFailure::Baseline {
            path: path.to_owned(),
            error,
        }),
    }
}

/// Adds runs to `runs_by_agent` until all rounds are complete, or a run fails or is cut short.
fn measure(
    runner: &mut BenchRunner,
    plans: &[BenchPlan],
    round_count: usize,
    runs_by_agent: &mut [Vec<BenchReport>],
) -> Result {
    let mut agent_order = Vec::from_iter(0..plans.len());
    for _ in 0..round_count {
        for &agent_index in &agent_order {
            let plan = &plans[agent_index];
            let prints_intervals =
                plan.interval.is_some() && matches!(runner.format, ReportFormat::Text);
            if prints_intervals && plans.len() > 1 {
                print_line(&plan.agent.address.to_string());
            }
            let Some(run) = runner.run_plan(plan)? else {
                return Ok(());
            };
            runner.print_run(&run);
            let is_finished = run.is_finished();
            runs_by_agent[agent_index].push(run);
            if !is_finished {
                return Ok(());
            }
        }
        // With a fixed order, a machine that gets faster or slower would favor the same agent in
        // every round.
        agent_order.reverse();
    }
    Ok(())
}

/// Lists the runs round by round, each starting with the main agent.
fn list_by_round<'a>(
    runs_by_agent: &'a [Vec<BenchReport>],
    medians_by_agent: &'a [MetricMap],
) -> Vec<JsonRun<'a>> {
    let round_count = runs_by_agent.iter().map(Vec::len).max().unwrap_or(0);
    let mut runs = Vec::new();
    for round_index in 0..round_count {
        for (agent_runs, medians) in runs_by_agent.iter().zip(medians_by_agent) {
            let run = agent_runs.get(round_index);
            runs.extend(run.map(|run| JsonRun { run, medians }));
        }
    }
    runs
}

/// Fails if the agent rejected commands or let them time out, or if they all had no effect.
fn check_all_commands_succeeded(run: &BenchReport) -> Result {
    let counters = &run.counters;
    if let Some(first_error) = &run.first_error {
        return fail(BenchFailure::Rejected {
            rejected_count: counters.errors,
            sent_count: counters.sent,
            first_error: first_error.clone(),
        });
    }
    if counters.timed_out > 0 {
        return fail(BenchFailure::TimedOut {
            count: counters.timed_out,
            timeout: run.plan.effective_drain_timeout(run.is_interrupted),
            is_interrupted: run.is_interrupted,
        });
    }
    if run.has_lost_everything() {
        return fail(BenchFailure::NothingArrived);
    }
    Ok(())
}
