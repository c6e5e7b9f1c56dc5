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
mod disk;
mod event_queue;
mod history;
mod ledger;
mod network;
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

/// The parsed command line. `HELP` describes each option.
struct Args {
    seeds: Range<u64>,
    node_count: usize,
    minutes: u64,
    is_churn: bool,
    is_siege: bool,
    fail_fast: bool,
    trace: bool,
}

/// Parses an option's value. Panics with the help text if the value is missing or is not a number.
fn parse_number(value: Option<String>) -> u64 {
    let number = value.and_then(|value| value.parse().ok());
    number.unwrap_or_else(|| panic!("expected a number\n{HELP}"))
}

/// Parses the command line. Returns `None` after printing the help, and `Some(None)` if no options were given, which
/// selects the default runs.
fn parse_args() -> Option<Option<Args>> {
    let mut args = DEFAULT_ARGS;
    let mut has_options = false;
    let mut tokens = std::env::args().skip(1);
    while let Some(token) = tokens.next() {
        has_options |= token.starts_with("--");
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
            "--churn" => args.is_churn = true,
            "--siege" => args.is_siege = true,
            "--first" => args.fail_fast = true,
            "--trace" => args.trace = true,
            "--help" => {
                println!("{HELP}");
                return None;
            }
            // Ignore the test runner's own flags.
            _ => {}
        }
    }
    Some(has_options.then_some(args))
}

/// The defaults for all options. Without options, the runner executes these chaos seeds and then the churn and siege
/// defaults.
const DEFAULT_ARGS: Args = Args {
    seeds: 0..4,
    node_count: 8,
    minutes: 1,
    is_churn: false,
    is_siege: false,
    fail_fast: false,
    trace: false,
};
const DEFAULT_CHURN_ARGS: Args = Args {
    seeds: 0..1,
    minutes: 20,
    is_churn: true,
    ..DEFAULT_ARGS
};
const DEFAULT_SIEGE_ARGS: Args = Args {
    is_siege: true,
    ..DEFAULT_ARGS
};

fn main() -> ExitCode {
    let Some(args) = parse_args() else {
        return ExitCode::SUCCESS;
    };
    // The non-short-circuiting `&` runs all three modes even if one fails.
    let all_passed = match args {
        Some(args) => run_seeds(&args),
        // Without optimization, the default run would take a minute.
        None if !cfg!(optimized) => run_seeds(&Args {
            seeds: 0..1,
            ..DEFAULT_ARGS
        }),
        None => {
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
    let start = Instant::now();
    let Args {
        node_count,
        minutes,
        ..
    } = *args;
    let mode_flag = match args {
        Args { is_churn: true, .. } => " --churn",
        Args { is_siege: true, .. } => " --siege",
        _ => "",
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
        let run_seed = || {
            if args.is_siege {
                siege::run(options)
            } else if args.is_churn {
                chaos::run_churn(options)
            } else {
                chaos::run(options)
            }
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
        start.elapsed().as_secs_f64(),
        total.packets_sent,
        total.bytes_sent >> 20,
        total.request_count,
        total.record_count,
        total.fault_count,
        total.delivery_count,
        total.lost_events,
        total.key_rotations,
        total.keyring_repairs,
        total.address_changes,
        total.reused_addrs,
        total.clones,
        total.snapshot_rejoins,
        total.handled_queries,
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
    total.lost_events += summary.lost_events;
    total.key_rotations += summary.key_rotations;
    total.keyring_repairs += summary.keyring_repairs;
    total.address_changes += summary.address_changes;
    total.reused_addrs += summary.reused_addrs;
    total.clones += summary.clones;
    total.snapshot_rejoins += summary.snapshot_rejoins;
    total.handled_queries += summary.handled_queries;
    total.recovery_time = total.recovery_time.max(summary.recovery_time);
}
