//! The command-line runner for the randomized simulations: chaos (the default), churn (a soak test) and siege
//! (attacks). It runs a few seeds as part of the test suite, or any number on demand. See `--help`.
//!
//! A failing seed is printed with the command that reproduces it.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod chaos;
mod client;
mod history;
mod ledger;
mod siege;
mod simulator;

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use self::chaos::{ChaosOptions, ChaosSummary};

const HELP: &str = "\
cargo test --profile simulation --test simulate -- [options]
  --seed N          Run only this seed.
  --seeds A..B      Run this range of seeds (default 0..4).
  --nodes N         Cluster size, at least 4 (default 8).
  --minutes N       Simulated minutes of fault injection before recovery (default 1).
  --siege           Attack a five-node cluster instead of injecting faults. The seed selects one of four attackers.
  --churn           Run a soak test in which nodes join, leave, fail and restart. --minutes is the total duration.
  --first           Stop at the first seed that fails.
  --trace           Print every fault and membership event.
The seed modulo 4 selects the faults: none, packet loss, partitions and pauses, or all of these plus crashes.";

/// The simulation to run.
#[derive(Clone, Copy)]
enum Mode {
    Chaos,
    Churn,
    Siege,
}

/// What the command line asks for.
enum RunnerCommand {
    PrintHelp,
    /// No options were given, but `--include-ignored` asks for the slow tests too.
    RunAllModes,
    Run(Args),
}

/// The options of a run. `HELP` describes each option.
struct Args {
    seeds: Range<u64>,
    node_count: usize,
    minutes: u64,
    mode: Mode,
    fail_fast: bool,
    trace: bool,
}

/// Parses an option's value. Panics with the help text if the value is missing or is not a number.
fn parse_number(token: Option<String>) -> u64 {
    let number = token.and_then(|token| token.parse().ok());
    number.unwrap_or_else(|| panic!("expected a number\n{HELP}"))
}

/// Parses the command line. Unknown arguments are ignored, because `cargo test` passes its own.
fn parse_args() -> RunnerCommand {
    let mut args = DEFAULT_ARGS;
    let mut has_options = false;
    let mut includes_slow = false;
    let mut tokens = std::env::args().skip(1);
    while let Some(token) = tokens.next() {
        match token.as_str() {
            "--seed" => {
                let seed = parse_number(tokens.next());
                args.seeds = seed..seed + 1;
            }
            "--seeds" => {
                let range = tokens.next().unwrap_or_default();
                let (start, end) = range.split_once("..").unwrap_or_default();
                args.seeds =
                    parse_number(Some(start.to_owned()))..parse_number(Some(end.to_owned()));
            }
            "--nodes" => args.node_count = parse_number(tokens.next()) as usize,
            "--minutes" => args.minutes = parse_number(tokens.next()),
            "--churn" => args.mode = Mode::Churn,
            "--siege" => args.mode = Mode::Siege,
            "--first" => args.fail_fast = true,
            "--trace" => args.trace = true,
            "--help" => return RunnerCommand::PrintHelp,
            other => {
                includes_slow |= other == "--include-ignored";
                continue;
            }
        }
        has_options = true;
    }
    if has_options {
        RunnerCommand::Run(args)
    } else if includes_slow {
        RunnerCommand::RunAllModes
    } else {
        // A plain `cargo test` is not optimized, and would need a minute for all modes.
        RunnerCommand::Run(Args {
            seeds: 0..1,
            ..args
        })
    }
}

/// The defaults for all options. With `--include-ignored` alone, the runner executes these chaos seeds and then the churn and siege
/// defaults.
const DEFAULT_ARGS: Args = Args {
    seeds: 0..4,
    node_count: 8,
    minutes: 1,
    mode: Mode::Chaos,
    fail_fast: false,
    trace: false,
};
const DEFAULT_CHURN_ARGS: Args = Args {
    seeds: 0..1,
    minutes: 20,
    mode: Mode::Churn,
    ..DEFAULT_ARGS
};
const DEFAULT_SIEGE_ARGS: Args = Args {
    mode: Mode::Siege,
    ..DEFAULT_ARGS
};

fn main() -> ExitCode {
    let all_passed = match parse_args() {
        RunnerCommand::PrintHelp => {
            println!("{HELP}");
            return ExitCode::SUCCESS;
        }
        RunnerCommand::Run(args) => run_seeds(&args),
        // The non-short-circuiting `&` runs all three modes even if one fails.
        RunnerCommand::RunAllModes => {
            run_seeds(&DEFAULT_ARGS)
                & run_seeds(&DEFAULT_CHURN_ARGS)
                & run_seeds(&DEFAULT_SIEGE_ARGS)
        }
    };
    if all_passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs every selected seed and prints a summary. Returns whether all seeds passed.
fn run_seeds(args: &Args) -> bool {
    let started_at = Instant::now();
    let Args {
        node_count,
        minutes,
        ..
    } = *args;
    let mode_flag = match args.mode {
        Mode::Chaos => "",
        Mode::Churn => " --churn",
        Mode::Siege => " --siege",
    };
    let mut total = ChaosSummary::default();
    let (mut seed_count, mut failed_count) = (0, 0);
    for seed in args.seeds.clone() {
        let options = ChaosOptions {
            seed,
            node_count,
            duration: Duration::from_secs(60 * minutes),
            trace: args.trace,
        };
        let run_seed = || match args.mode {
            Mode::Chaos => chaos::run(options),
            Mode::Churn => chaos::run_churn(options),
            Mode::Siege => siege::run(options),
        };
        seed_count += 1;
        match catch_unwind(AssertUnwindSafe(run_seed)) {
            Ok(summary) => add_to_total(&mut total, summary),
            Err(_) => {
                failed_count += 1;
                println!(
                    "SEED {seed} FAILED; reproduce with: cargo test --profile simulation --test simulate -- \
                     --seed {seed} --nodes {node_count} --minutes {minutes}{mode_flag} --trace"
                );
                if args.fail_fast {
                    break;
                }
            }
        }
    }
    println!(
        "{seed_count} seeds of {node_count} nodes and {minutes} min{mode_flag} in {:.0} s, {failed_count} failed: \
         {} packets, {} MiB, {} requests, {} records, {} faults, {} events delivered ({} reported as lost), \
         {} key rotations ({} keyring repairs), {} address changes ({} addresses reused by foreign nodes), \
         {} clones, {} rejoins from snapshots, {} queries handled, longest recovery {} s",
        started_at.elapsed().as_secs_f64(),
        total.packets_sent,
        total.bytes_sent >> 20,
        total.request_count,
        total.record_count,
        total.fault_count,
        total.delivery_count,
        total.lost_event_count,
        total.key_rotation_count,
        total.keyring_repair_count,
        total.address_change_count,
        total.reused_addr_count,
        total.clone_count,
        total.snapshot_rejoin_count,
        total.handled_query_count,
        total.recovery_time.as_secs(),
    );
    failed_count == 0
}

/// Adds a run's counters to `total`, and keeps the longest recovery time.
fn add_to_total(total: &mut ChaosSummary, summary: ChaosSummary) {
    total.packets_sent += summary.packets_sent;
    total.bytes_sent += summary.bytes_sent;
    total.request_count += summary.request_count;
    total.record_count += summary.record_count;
    total.fault_count += summary.fault_count;
    total.delivery_count += summary.delivery_count;
    total.lost_event_count += summary.lost_event_count;
    total.key_rotation_count += summary.key_rotation_count;
    total.keyring_repair_count += summary.keyring_repair_count;
    total.address_change_count += summary.address_change_count;
    total.reused_addr_count += summary.reused_addr_count;
    total.clone_count += summary.clone_count;
    total.snapshot_rejoin_count += summary.snapshot_rejoin_count;
    total.handled_query_count += summary.handled_query_count;
    total.recovery_time = total.recovery_time.max(summary.recovery_time);
}
