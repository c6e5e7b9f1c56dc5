//! The `bench` command: translates flags into load tests, runs them, and turns the results into output and an exit status.

mod error;
mod report;
mod sweep;
mod threshold;

use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Deserialize as _;
use serde::de::IntoDeserializer as _;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

pub(super) use self::error::{BenchFailure, BenchUsageError};
use self::threshold::Threshold;
use super::arguments::{Arguments, invalid};
use super::error::{CommandError, UsageError};
use super::output::{Format, Progress, print, print_error, to_json};
use super::rpc::{call_failed, options, own_name, watch_signals};
use super::{CliError, Result, fail, wrong};
use crate::bench::{self, BenchError, Plan, Report, Workload};
use crate::client::{Client, Options};

/// The exit status if a threshold is not met, as in k6.
const THRESHOLD_EXIT_STATUS: u8 = 99;
/// The default of `-depth` for sweeps and across nodes, where the requests in flight must not be what limits the rate.
const PIPELINED_DEPTH: usize = 256;

/// The output format. Only this command has CSV.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReportFormat {
    Text,
    Json,
    Csv,
}

/// Runs load tests with a progress display, until the user interrupts.
struct Session {
    format: ReportFormat,
    thresholds: Vec<Threshold>,
    interrupted: Arc<AtomicBool>,
}

pub(super) fn run(arguments: &Arguments) -> Result {
    let format = match arguments.given("format") {
        Some("csv") => ReportFormat::Csv,
        _ if Format::of(arguments)? == Format::Json => ReportFormat::Json,
        _ => ReportFormat::Text,
    };
    check_flag_conflicts(arguments)?;
    let thresholds = arguments.texts(&["threshold"]);
    let thresholds = thresholds.iter().map(|text| text.parse());
    let thresholds = thresholds.collect::<Result<_, _>>();
    let agent = options(arguments)?;
    let mut agents = addresses(arguments, "compare", &agent)?;
    agents.insert(0, agent);
    let plans = agents.iter().map(|agent| plan(arguments, agent));
    let plans = plans.collect::<Result<Vec<_>, _>>()?;
    let session = Session {
        format,
        thresholds: thresholds.map_err(invalid("threshold"))?,
        // `timeout` sends SIGTERM.
        interrupted: watch_signals(&[SIGINT, SIGTERM, SIGHUP])?,
    };
    let result = match arguments.duration("sweep")? {
        Some(bound) => sweep::run(&session, arguments, &plans, bound),
        None => run_rounds(&session, arguments, &plans),
    };
    for plan in plans.iter().filter(|plan| plan.has(Workload::Tags)) {
        plan.senders
            .iter()
            .chain([&plan.agent])
            .for_each(delete_tag);
    }
    result
}

fn check_flag_conflicts(arguments: &Arguments) -> Result {
    let is_given = |name| arguments.given(name).is_some();
    if is_given("plot") && !is_given("sweep") {
        return wrong(BenchUsageError::PlotWithoutSweep);
    }
    for (flag, others) in [
        (
            "sweep",
            &["requests", "repeat", "interval", "histogram"][..],
        ),
        ("compare", &["send", "listen"]),
    ] {
        if let Some(other) = others
            .iter()
            .find(|other| is_given(flag) && is_given(other))
        {
            return wrong(BenchUsageError::ConflictingFlags(flag, other));
        }
    }
    Ok(())
}

/// Runs the plans alternately for `-repeat` rounds.
fn run_rounds(session: &Session, arguments: &Arguments, plans: &[Plan]) -> Result {
    let rounds = number(arguments, "repeat")?.unwrap_or(if plans.len() > 1 { 3 } else { 1 });
    let histogram = OutputFile::open(arguments, "histogram")?;
    session.warm_up(arguments, plans)?;
    let mut runs: Vec<Report> = Vec::new();
    for plan in std::iter::repeat_n(plans, rounds).flatten() {
        if session.is_interrupted() || runs.last().is_some_and(|run| run.ended.is_some()) {
            break;
        }
        runs.push(session.measure(plan)?);
    }
    print(&match (session.format, &runs[..]) {
        (ReportFormat::Csv, runs) => report::csv(runs),
        (ReportFormat::Json, [run]) => to_json(run)?,
        (ReportFormat::Json, runs) => to_json(&runs)?,
        (ReportFormat::Text, runs) => report::describe(runs, plans.len()),
    });
    if let (Some(file), Some(last)) = (histogram, runs.last()) {
        file.write(&report::hgrm(last))?;
    }
    for (number, run) in (1..).zip(&runs) {
        for warning in &run.warnings {
            match runs.len() {
                1 => print_error(&format!("Warning: {warning}")),
                _ => print_error(&format!("Warning: run {number}: {warning}")),
            }
        }
    }
    // With `-compare`, the other agent is only the baseline.
    let violations = runs.iter().step_by(plans.len());
    let violations: Vec<_> = violations.flat_map(|run| session.violations(run)).collect();
    for violation in &violations {
        print_error(&format!("Threshold not met: {violation}"));
    }
    runs.iter().try_for_each(check_completed)?;
    match violations.is_empty() {
        true => Ok(()),
        false => Err(CliError::Code(THRESHOLD_EXIT_STATUS)),
    }
}

/// Fails if the run ended early, or if the agent rejected or ignored requests.
fn check_completed(run: &Report) -> Result {
    check_not_ended(run)?;
    let totals = &run.totals;
    if let Some(first) = &run.first_error {
        let (errors, sent) = (totals.errors, totals.sent);
        return fail(BenchFailure::Rejected {
            errors,
            sent,
            first: first.clone(),
        });
    }
    if totals.unanswered > 0 {
        let (count, timeout) = (totals.unanswered, run.plan.timeout);
        return fail(BenchFailure::Unanswered { count, timeout });
    }
    Ok(())
}

fn check_not_ended(run: &Report) -> Result {
    match &run.ended {
        Some(cause) => fail(BenchFailure::EndedEarly(cause.clone())),
        None => Ok(()),
    }
}

impl Session {
    fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    fn warm_up(&self, arguments: &Arguments, plans: &[Plan]) -> Result {
        let Some(duration) = arguments.duration("warmup")? else {
            return Ok(());
        };
        for plan in plans {
            self.measure(&Plan {
                duration,
                requests: None,
                interval: None,
                ..plan.clone()
            })?;
        }
        Ok(())
    }

    /// Runs one plan and displays its progress.
    fn measure(&self, plan: &Plan) -> Result<Report> {
        let display = Progress::new();
        let report = bench::run(plan, &mut |progress| {
            if let (Some(interval), ReportFormat::Text) = (progress.interval, self.format) {
                display.clear();
                print(&report::interval_line(interval));
            }
            display.show(&format!(
                "{} connections, {} responses and deliveries",
                progress.connections, progress.completed
            ));
            !self.is_interrupted()
        });
        report.map_err(|error| match error {
            BenchError::Plan(error) => CliError::Usage(BenchUsageError::Plan(error).into()),
            BenchError::Client(error) => call_failed("Error")(error).into(),
        })
    }

    /// Describes each threshold that the run does not meet.
    fn violations(&self, run: &Report) -> Vec<String> {
        let thresholds = self.thresholds.iter();
        thresholds.filter_map(|it| it.violation(run)).collect()
    }
}

/// A file that is opened before the load starts, so that a wrong path does not waste a long run.
struct OutputFile<'a> {
    path: &'a str,
    file: File,
}

impl<'a> OutputFile<'a> {
    /// Opens the file that a flag names, and keeps its contents for now.
    fn open(arguments: &'a Arguments, flag: &str) -> Result<Option<Self>> {
        let Some(path) = arguments.text(flag) else {
            return Ok(None);
        };
        let mut options = File::options();
        let file = options.create(true).write(true).truncate(false).open(path);
        let file = file.map_err(|error| write_failed(path, error))?;
        Ok(Some(Self { path, file }))
    }

    fn write(mut self, text: &str) -> Result {
        // This fails for a pipe or a device, which needs no truncation.
        let _ = self.file.set_len(0);
        let written = self.file.write_all(text.as_bytes());
        written.map_err(|error| write_failed(self.path, error))
    }
}

fn write_failed(path: &str, source: std::io::Error) -> CliError {
    let path = path.into();
    CommandError::WriteFile { path, source }.into()
}

/// Deletes the tag that the `tags` workload has set. An agent that has exited has no tags to delete.
fn delete_tag(agent: &Options) {
    if let Ok(mut client) = Client::connect(agent) {
        let _ = client.update_tags(&[], &["serfling-bench"]);
    }
}

/// The agents that a flag lists. They share the auth token of `agent`.
fn addresses(arguments: &Arguments, flag: &str, agent: &Options) -> Result<Vec<Options>> {
    let texts = arguments.texts(&[flag]);
    let addresses = texts.iter().flat_map(|list| list.split(','));
    let parse = |address: &str| {
        Ok(Options {
            address: address.parse().map_err(invalid(flag))?,
            ..agent.clone()
        })
    };
    addresses.map(parse).collect()
}

fn plan(arguments: &Arguments, agent: &Options) -> Result<Plan> {
    let mut plan = Plan::new(agent.clone(), Workload::Members);
    plan.senders = addresses(arguments, "send", agent)?;
    plan.listeners = addresses(arguments, "listen", agent)?;
    if !plan.listeners.is_empty() {
        plan.mix = vec![(Workload::Event, 1)];
        (plan.clients, plan.subscribers) = (plan.senders.len() + 1, 1);
        plan.depth = PIPELINED_DEPTH;
    }
    if arguments.given("sweep").is_some() {
        (plan.duration, plan.timeout) = (sweep::STEP_DURATION, sweep::STEP_DURATION);
        (plan.rate, plan.depth) = (Some(sweep::START_RATE), PIPELINED_DEPTH);
    }
    match &arguments.text_words()[..] {
        [] => {}
        [mix] => plan.mix = mix.split(',').map(weighted).collect::<Result<_, _>>()?,
        _ => {
            return wrong(BenchUsageError::SeveralMixes);
        }
    }
    for (name, value) in [
        ("clients", &mut plan.clients),
        ("depth", &mut plan.depth),
        ("payload", &mut plan.payload_bytes),
        ("idle", &mut plan.idle),
        ("idle-streams", &mut plan.idle_streams),
        ("monitors", &mut plan.monitors),
        ("subscribers", &mut plan.subscribers),
        ("threads", &mut plan.threads),
    ] {
        *value = number(arguments, name)?.unwrap_or(*value);
    }
    for (name, value) in [
        ("duration", &mut plan.duration),
        ("timeout", &mut plan.timeout),
        ("query-timeout", &mut plan.query_timeout),
    ] {
        *value = arguments.duration(name)?.unwrap_or(*value);
    }
    plan.requests = number(arguments, "requests")?;
    plan.rate = number(arguments, "rate")?.or(plan.rate);
    plan.poisson = arguments.is_on("poisson");
    plan.interval = arguments.duration("interval")?;
    let text = |name, default: &str| arguments.given(name).unwrap_or(default).to_owned();
    let tags = arguments.pairs("tag")?;
    plan.filter = (text("name", ""), text("status", "alive"), tags);
    plan.join = arguments.text("join").map(str::to_owned);
    plan.node = text("node", "");
    if plan.node.is_empty() && plan.has(Workload::GetCoordinate) {
        plan.node = own_name(&mut Client::connect(agent)?)?;
    }
    Ok(plan)
}

/// Parses one part of a mix: a workload with an optional weight, as in `members:3`.
fn weighted(part: &str) -> Result<(Workload, u32)> {
    let (name, weight) = part.split_once(':').unwrap_or((part, "1"));
    let workload = Workload::deserialize(name.into_deserializer());
    let workload =
        workload.map_err(|error| UsageError::Bench(BenchUsageError::UnknownWorkload(error)))?;
    match weight.parse() {
        Ok(weight) if weight > 0 => Ok((workload, weight)),
        _ => wrong(BenchUsageError::InvalidWeight(weight.to_owned())),
    }
}

fn number<T: TryFrom<i64>>(arguments: &Arguments, name: &str) -> Result<Option<T>> {
    let number = arguments.number(name).map(T::try_from).transpose();
    number.or_else(|_| wrong(BenchUsageError::Negative(name.to_owned())))
}
