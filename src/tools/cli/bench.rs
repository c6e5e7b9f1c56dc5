//! `bench`: converts the flags into a load test plan for each agent, runs the plans, and reports the results.
//!
//! The load generator itself is in `crate::tools::bench`. This module adds repeated runs (`-repeat`), comparisons between
//! agents (`-compare`), rate sweeps (`-sweep`) and pass/fail thresholds (`-threshold`).

mod metrics;
mod report;
mod summary;
mod sweep;
mod threshold;

use std::fs::File;
use std::io::Write;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Deserialize as _;
use serde::de::IntoDeserializer as _;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use self::threshold::Threshold;
use super::arguments::{Arguments, invalid_flag_value_error};
use super::error::bench::{BenchFailure, BenchUsageError};
use super::error::{CommandError, UsageError};
use super::output::{OutputFormat, StatusLine, print_error, print_line, to_json};
use super::rpc::{client_options, fetch_local_name, register_signal_flag, rpc_error_with_prefix};
use super::{CliError, Result, fail, usage_error};
use crate::client::{Client, ClientOptions};
use crate::tools::bench::{self, BenchError, BenchPlan, BenchReport, MemberFilter, Workload};

/// The exit code if a threshold is not met. The k6 load testing tool uses the same code.
const THRESHOLD_EXIT_CODE: u8 = 99;
/// The default `-depth` (requests in flight per client) with `-sweep` or `-listen`. It is high so that waiting for
/// responses does not limit the request rate.
const DEFAULT_PIPELINED_DEPTH: usize = 256;
/// The default `-repeat` with `-compare`: the fewest rounds whose median discards an outlier.
const DEFAULT_COMPARISON_ROUNDS: usize = 3;

/// The output format. Unlike other commands, `bench` also supports CSV.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReportFormat {
    Text,
    Json,
    Csv,
}

/// The settings and the interrupt flag that all runs of one `bench` invocation share.
struct BenchRunner {
    format: ReportFormat,
    thresholds: Vec<Threshold>,
    interrupted: Arc<AtomicBool>,
}

/// Runs the load test, then deletes any tag that it set on the agents.
pub(super) fn run(arguments: &Arguments) -> Result {
    let format = match arguments.value("format") {
        Some("csv") => ReportFormat::Csv,
        _ if OutputFormat::from_arguments(arguments)? == OutputFormat::Json => ReportFormat::Json,
        _ => ReportFormat::Text,
    };
    check_flag_conflicts(arguments)?;
    let thresholds = arguments.all_values(&["threshold"]);
    let thresholds = thresholds.iter().map(|threshold| threshold.parse());
    let thresholds = thresholds.collect::<Result<_, _>>();
    let agent = client_options(arguments)?;
    let mut plans = vec![build_plan(arguments, &agent, ["send", "listen"])?];
    for baseline in agents_from_flag(arguments, "compare", &agent)? {
        plans.push(build_plan(
            arguments,
            &baseline,
            ["compare-send", "compare-listen"],
        )?);
    }
    let runner = BenchRunner {
        format,
        thresholds: thresholds.map_err(invalid_flag_value_error("threshold"))?,
        // SIGTERM is included so that a run stopped by `timeout(1)` still prints its report.
        interrupted: register_signal_flag(&[SIGINT, SIGTERM, SIGHUP])?,
    };
    let outcome = match arguments.duration("sweep")? {
        Some(p99_bound) => sweep::run(&runner, arguments, &plans, p99_bound),
        None => run_rounds(&runner, arguments, &plans),
    };
    for plan in plans
        .iter()
        .filter(|plan| plan.has_workload(Workload::Tags))
    {
        plan.senders
            .iter()
            .chain([&plan.agent])
            .for_each(delete_bench_tag);
    }
    outcome
}

/// Rejects flags that cannot be combined, and flags that lack their counterpart.
fn check_flag_conflicts(arguments: &Arguments) -> Result {
    // Both sides of a comparison must get the same kind of load.
    let is_comparison = arguments.is_set("compare");
    for (flag, required_flag, applies) in [
        ("plot", "sweep", true),
        ("compare-listen", "compare", true),
        ("compare-listen", "listen", true),
        ("compare-send", "compare", true),
        ("compare-send", "send", true),
        ("listen", "compare-listen", is_comparison),
        ("send", "compare-send", is_comparison),
    ] {
        if applies {
            arguments.require_together(flag, required_flag)?;
        }
    }
    for conflicting_flag in ["requests", "repeat", "interval", "histogram"] {
        arguments.reject_together("sweep", conflicting_flag)?;
    }
    Ok(())
}

/// Rejects flags that configure a workload that the plan does not have.
fn check_workload_flags(arguments: &Arguments, plan: &BenchPlan) -> Result {
    use Workload::{Event, FanOut, GetCoordinate, Join, MembersFiltered, Query, Request};
    let workloads_by_flag: [(_, &[Workload]); 8] = [
        ("name", &[MembersFiltered]),
        ("status", &[MembersFiltered]),
        ("tag", &[MembersFiltered]),
        ("node", &[GetCoordinate, Request]),
        ("join", &[Join]),
        ("query-timeout", &[Query, Request]),
        ("payload", &[Event, FanOut, Query, Request]),
        (
            "subscribers",
            if plan.listeners.is_empty() {
                &[FanOut]
            } else {
                &[Event, FanOut]
            },
        ),
    ];
    for (flag, workloads) in workloads_by_flag {
        if arguments.is_set(flag)
            && !workloads
                .iter()
                .any(|workload| plan.has_workload(*workload))
        {
            return usage_error(BenchUsageError::UnusedFlag(flag));
        }
    }
    Ok(())
}

/// Runs every plan once per round, for `-repeat` rounds, then prints the results and checks the thresholds.
///
/// Without `-repeat`, a comparison runs `DEFAULT_COMPARISON_ROUNDS` rounds and a single plan runs once.
fn run_rounds(runner: &BenchRunner, arguments: &Arguments, plans: &[BenchPlan]) -> Result {
    let round_count = arguments.unsigned("repeat")?.unwrap_or(if plans.len() > 1 {
        DEFAULT_COMPARISON_ROUNDS
    } else {
        1
    });
    let histogram_file = OutputFile::open(arguments, "histogram")?;
    runner.warm_up(arguments, plans)?;
    let mut runs: Vec<BenchReport> = Vec::new();
    for plan in std::iter::repeat_n(plans, round_count).flatten() {
        if runner.is_interrupted() || runs.last().is_some_and(|run| run.abort_reason.is_some()) {
            break;
        }
        runs.push(runner.run_plan(plan)?);
    }
    print_line(&match (runner.format, &runs[..]) {
        (ReportFormat::Csv, runs) => report::render_csv(runs),
        (ReportFormat::Json, [run]) => to_json(run)?,
        (ReportFormat::Json, runs) => to_json(&runs)?,
        (ReportFormat::Text, runs) => report::render_table(runs, plans.len()),
    });
    // The histogram and the thresholds cover only the first plan. The agents in `-compare` are just baselines.
    let main_agent_runs = runs.iter().step_by(plans.len());
    if let (Some(file), Some(last_run)) = (histogram_file, main_agent_runs.clone().next_back()) {
        file.overwrite(&report::render_hgrm(last_run))?;
    }
    for (run_number, run) in (1..).zip(&runs) {
        for warning in &run.warnings {
            match runs.len() {
                1 => print_error(&format!("Warning: {warning}")),
                _ => print_error(&format!("Warning: run {run_number}: {warning}")),
            }
        }
    }
    let violations: Vec<_> = main_agent_runs
        .flat_map(|run| runner.threshold_violations(run))
        .collect();
    for violation in &violations {
        print_error(&format!("Threshold not met: {violation}"));
    }
    runs.iter().try_for_each(check_all_requests_succeeded)?;
    runner.check_complete_if_gated(!runs.is_empty() && !runner.is_interrupted())?;
    match violations.is_empty() {
        true => Ok(()),
        false => Err(CliError::ExitCode(THRESHOLD_EXIT_CODE)),
    }
}

/// Fails if the run ended early, or if the agent rejected requests or let them time out.
fn check_all_requests_succeeded(run: &BenchReport) -> Result {
    check_not_aborted(run)?;
    let counters = &run.counters;
    if let Some(first_error) = &run.first_error {
        return fail(BenchFailure::Rejected {
            rejected_count: counters.errors,
            sent_count: counters.sent,
            first_error: first_error.clone(),
        });
    }
    if counters.timed_out > 0 {
        let (count, timeout) = (counters.timed_out, run.plan.drain_timeout);
        return fail(BenchFailure::TimedOut { count, timeout });
    }
    Ok(())
}

/// Fails if the run ended early because a connection to an agent failed.
fn check_not_aborted(run: &BenchReport) -> Result {
    match &run.abort_reason {
        Some(cause) => fail(BenchFailure::Aborted(cause.clone())),
        None => Ok(()),
    }
}

impl BenchRunner {
    fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    /// Fails if there are thresholds and the benchmark is not complete. A part of a run says nothing about the rest.
    fn check_complete_if_gated(&self, is_complete: bool) -> Result {
        if is_complete || self.thresholds.is_empty() {
            return Ok(());
        }
        fail(BenchFailure::Incomplete)
    }

    /// Runs each plan for the `-warmup` duration, if that flag is set, and discards the results.
    fn warm_up(&self, arguments: &Arguments, plans: &[BenchPlan]) -> Result {
        let Some(duration) = arguments.duration("warmup")? else {
            return Ok(());
        };
        for plan in plans {
            self.run_plan(&BenchPlan {
                duration,
                request_limit: None,
                interval: None,
                ..plan.clone()
            })?;
        }
        Ok(())
    }

    /// Runs one plan and displays its progress.
    fn run_plan(&self, plan: &BenchPlan) -> Result<BenchReport> {
        let progress_line = StatusLine::new();
        let report = bench::run(plan, &mut |progress| {
            if let (Some(interval), ReportFormat::Text) = (progress.interval, self.format) {
                progress_line.clear();
                print_line(&report::format_interval(interval));
            }
            progress_line.show(&format!(
                "{} connections, {} responses and deliveries",
                progress.connection_count, progress.completed_count
            ));
            if self.is_interrupted() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        report.map_err(|error| match error {
            BenchError::Plan(error) => CliError::Usage(BenchUsageError::Plan(error).into()),
            BenchError::Client(error) => rpc_error_with_prefix("Error")(error).into(),
        })
    }

    /// Returns a message for each threshold that the run does not meet.
    fn threshold_violations(&self, run: &BenchReport) -> Vec<String> {
        let thresholds = self.thresholds.iter();
        thresholds
            .filter_map(|threshold| threshold.describe_violation(run))
            .collect()
    }
}

/// An output file, opened before the load starts so that an invalid path does not waste a long run.
struct OutputFile<'a> {
    path: &'a str,
    file: File,
}

impl<'a> OutputFile<'a> {
    /// Opens the file named by `flag`, or returns `None` if the flag is absent. Existing content is kept until the
    /// results are written.
    fn open(arguments: &'a Arguments, flag: &str) -> Result<Option<Self>> {
        let Some(path) = arguments.non_empty_value(flag) else {
            return Ok(None);
        };
        let mut options = File::options();
        let file = options.create(true).write(true).truncate(false).open(path);
        let file = file.map_err(|error| write_error(path, error))?;
        Ok(Some(Self { path, file }))
    }

    /// Replaces the file's content.
    fn overwrite(mut self, content: &str) -> Result {
        // Ignore the error: truncation fails for a pipe or a device, where it is not needed.
        let _ = self.file.set_len(0);
        let written = self.file.write_all(content.as_bytes());
        written.map_err(|error| write_error(self.path, error))
    }
}

fn write_error(path: &str, source: std::io::Error) -> CliError {
    let path = path.into();
    CommandError::WriteFile { path, source }.into()
}

/// Deletes the tag that the `tags` workload set on the agent. Errors are ignored, because the agent may have exited.
fn delete_bench_tag(agent: &ClientOptions) {
    if let Ok(mut client) = Client::connect(agent) {
        let _ = client.update_tags(&[], &["serfling-bench"]);
    }
}

/// Returns connection options for the comma-separated agent addresses in `flag`. All other options, including the
/// auth token, are copied from `main_agent`.
fn agents_from_flag(
    arguments: &Arguments,
    flag: &str,
    main_agent: &ClientOptions,
) -> Result<Vec<ClientOptions>> {
    let address_lists = arguments.all_values(&[flag]);
    let agent_addresses = address_lists.iter().flat_map(|list| list.split(','));
    let options_for_address = |address: &str| {
        Ok(ClientOptions {
            address: address.parse().map_err(invalid_flag_value_error(flag))?,
            ..main_agent.clone()
        })
    };
    agent_addresses.map(options_for_address).collect()
}

/// Builds the load test plan for `agent`, whose cluster the two given flags describe. Listeners and `-sweep` change
/// some defaults, and explicit flags override them.
fn build_plan(
    arguments: &Arguments,
    agent: &ClientOptions,
    [send_flag, listen_flag]: [&str; 2],
) -> Result<BenchPlan> {
    let mut plan = BenchPlan::new(agent.clone(), Workload::Members);
    plan.senders = agents_from_flag(arguments, send_flag, agent)?;
    plan.listeners = agents_from_flag(arguments, listen_flag, agent)?;
    if !plan.listeners.is_empty() {
        // Measure event delivery: send only events, with one client for the main agent and one for each sender.
        plan.mix = vec![(Workload::Event, 1)];
        (plan.client_count, plan.subscribers_per_agent) = (plan.senders.len() + 1, 1);
        plan.pipeline_depth = DEFAULT_PIPELINED_DEPTH;
    }
    if arguments.value("sweep").is_some() {
        (plan.duration, plan.drain_timeout) =
            (sweep::DEFAULT_STEP_DURATION, sweep::DEFAULT_STEP_DURATION);
        (plan.rate, plan.pipeline_depth) =
            (Some(sweep::DEFAULT_START_RATE), DEFAULT_PIPELINED_DEPTH);
    }
    match &arguments.positional_strings()[..] {
        [] => {}
        [mix] => {
            plan.mix = mix
                .split(',')
                .map(parse_mix_entry)
                .collect::<Result<_, _>>()?
        }
        _ => {
            return usage_error(BenchUsageError::TooManyArguments);
        }
    }
    check_workload_flags(arguments, &plan)?;
    for (name, setting) in [
        ("clients", &mut plan.client_count),
        ("depth", &mut plan.pipeline_depth),
        ("payload", &mut plan.payload_bytes),
        ("idle", &mut plan.idle_count),
        ("idle-streams", &mut plan.idle_stream_count),
        ("monitors", &mut plan.monitor_count),
        ("subscribers", &mut plan.subscribers_per_agent),
        ("threads", &mut plan.thread_count),
    ] {
        *setting = arguments.unsigned(name)?.unwrap_or(*setting);
    }
    for (name, setting) in [
        ("duration", &mut plan.duration),
        ("timeout", &mut plan.drain_timeout),
        ("query-timeout", &mut plan.query_timeout),
    ] {
        *setting = arguments.duration(name)?.unwrap_or(*setting);
    }
    plan.request_limit = arguments.unsigned("requests")?;
    plan.rate = arguments.unsigned("rate")?.or(plan.rate);
    plan.is_poisson = arguments.is_enabled("poisson");
    plan.interval = arguments.duration("interval")?;
    let value_or = |name, default: &str| arguments.value(name).unwrap_or(default).to_owned();
    let tags = arguments.tag_filters()?;
    plan.member_filter = MemberFilter {
        name: value_or("name", ""),
        status: value_or("status", "alive"),
        tags,
    };
    plan.join_address = arguments.non_empty_value("join").map(str::to_owned);
    plan.node = value_or("node", "");
    let needs_node =
        plan.has_workload(Workload::GetCoordinate) || plan.has_workload(Workload::Request);
    if plan.node.is_empty() && needs_node {
        plan.node = fetch_local_name(&mut Client::connect(&plan.listening_agents()[0])?)?;
    }
    Ok(plan)
}

/// Parses one part of a mix: a workload with an optional weight, as in `members:3`.
fn parse_mix_entry(mix_entry: &str) -> Result<(Workload, u32)> {
    let (name, weight) = mix_entry.split_once(':').unwrap_or((mix_entry, "1"));
    let workload = Workload::deserialize(name.into_deserializer());
    let workload =
        workload.map_err(|error| UsageError::Bench(BenchUsageError::UnknownWorkload(error)))?;
    match weight.parse() {
        Ok(weight) if weight > 0 => Ok((workload, weight)),
        _ => usage_error(BenchUsageError::InvalidWeight(weight.to_owned())),
    }
}
