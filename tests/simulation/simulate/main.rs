//! The command-line runner for the randomized simulations: chaos (the default), churn (a soak test)
//! and siege (attacks). It runs a few seeds as part of the test suite, or any number on demand. See
//! `--help`.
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
#[path = "../history.rs"]
mod history;
mod ledger;
mod siege;
#[path = "../simulator.rs"]
mod simulator;
#[path = "../witnesses.rs"]
mod witnesses;

use std::num::ParseIntError;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use clap::builder::RangedU64ValueParser;

use self::chaos::{ChaosOptions, ChaosSummary};

/// The name under which test runners list and select the default seeds.
const TEST_NAME: &str = "default_seeds_pass";
/// The runs that `--include-ignored` selects.
const SLOW_TEST_OPTIONS: [&str; 13] = [
    "--seeds 0..4",
    "--seeds 0..4 --nodes 3",
    "--seeds 0..4 --nodes 2",
    // A node sends its first event while its table of senders is full.
    "--seed 3200195 --nodes 3",
    // A prune outranks the join of a restarted node.
    "--seed 202701040779 --nodes 6",
    // A foreign node is due to take an address that a stalled client has asked to join.
    "--seed 202701044151 --nodes 8",
    // The last node keeps a gap, and in the next run, expired queries.
    "--seed 202701046950 --nodes 4",
    "--seed 221282 --nodes 2",
    // A new member crashes before its first sync has ended.
    "--seed 270111171 --nodes 5",
    // A node whose last write has failed reports a loss when it restarts.
    "--seed 237515 --nodes 6",
    // Nodes learn of a failed sender's gap only when another node skips it.
    "--seed 238051 --nodes 6",
    "--churn --seed 0 --minutes 20",
    "--siege",
];

/// Simulates clusters under random faults.
///
/// The seed modulo 4 selects the faults: none, packet loss, partitions and pauses, or all of these
/// plus crashes. With every third seed (2, 5, 8 and so on), the cluster is old and its tables are
/// full. The seed modulo 5 selects the profile: lan (0 and 1), local, wan or metered.
#[derive(Parser)]
#[command(
    bin_name = "cargo test --profile simulation --test simulate --",
    args_override_self = true
)]
struct Cli {
    #[command(flatten)]
    args: Option<Args>,
    #[command(flatten)]
    harness: HarnessArgs,
}

#[derive(Parser)]
struct Args {
    /// One seed, or a range of seeds
    #[arg(long, visible_alias = "seed", value_name = "N|A..B", default_value = "0..4", value_parser = parse_seeds)]
    seeds: Range<u64>,
    /// Cluster size, at least 2
    #[arg(long = "nodes", value_name = "N", default_value_t = 8, value_parser = RangedU64ValueParser::<usize>::new().range(2..))]
    node_count: usize,
    /// Simulated minutes of fault injection before recovery
    #[arg(long, value_name = "N", default_value_t = 1)]
    minutes: u64,
    /// Attack a five-node cluster instead of injecting faults. The seed selects one of four
    /// attackers
    #[arg(long, conflicts_with = "churn")]
    siege: bool,
    /// Run a soak test in which nodes join, leave, fail and restart. --minutes is the total
    /// duration
    #[arg(long)]
    churn: bool,
    /// Stop at the first seed that fails
    #[arg(long = "first")]
    fail_fast: bool,
    /// Print every fault and membership event
    #[arg(long)]
    trace: bool,
}

// The options of Rust's test harness, which `cargo test` and nextest pass to every test binary.
#[derive(clap::Args)]
struct HarnessArgs {
    #[arg(long, hide = true)]
    list: bool,
    #[arg(long, hide = true)]
    ignored: bool,
    #[arg(long, hide = true)]
    include_ignored: bool,
    #[arg(hide = true)]
    filters: Vec<String>,
    #[arg(short = 'q', long = "quiet", aliases = ["exact", "nocapture", "no-capture", "show-output", "report-time"], hide = true)]
    _unused_switches: bool,
    #[arg(short = 'Z', long = "format", aliases = ["color", "skip", "test-threads"], hide = true)]
    _unused_options: Vec<String>,
}

impl HarnessArgs {
    fn selects_test(&self) -> bool {
        let is_named = self.filters.iter().any(|filter| TEST_NAME.contains(filter));
        !self.ignored && (is_named || self.filters.is_empty())
    }
}

fn parse_seeds(text: &str) -> Result<Range<u64>, ParseIntError> {
    match text.split_once("..") {
        Some((start, end)) => Ok(start.parse()?..end.parse()?),
        None => text.parse().map(|seed| seed..seed + 1),
    }
}

fn main() -> ExitCode {
    let Cli { args, harness } = Cli::parse();
    let run =
        |options: &str| run_seeds(&Args::parse_from(format!("simulate {options}").split(' ')));
    let all_passed = match args {
        Some(args) => run_seeds(&args),
        None if !harness.selects_test() => true,
        None if harness.list => {
            println!("{TEST_NAME}: test");
            true
        }
        None if harness.include_ignored => {
            let mut all_passed = true;
            for options in SLOW_TEST_OPTIONS {
                if !run(options) {
                    all_passed = false;
                }
            }
            all_passed
        }
        // A plain `cargo test` is not optimized, and would need a minute for all modes.
        None => run("--seed 0"),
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
    let (simulate, mode_flag): (fn(ChaosOptions) -> ChaosSummary, _) = match args {
        Args { churn: true, .. } => (chaos::run_churn, " --churn"),
        Args { siege: true, .. } => (siege::run, " --siege"),
        _ => (chaos::run, ""),
    };
    let mut total = ChaosSummary::default();
    let mut seed_count = 0;
    let mut failed_count = 0;
    for seed in args.seeds.clone() {
        let options = ChaosOptions {
            seed,
            node_count,
            duration: Duration::from_secs(60 * minutes),
            trace: args.trace,
        };
        seed_count += 1;
        match catch_unwind(AssertUnwindSafe(|| simulate(options))) {
            Ok(summary) => {
                if summary.false_reporter_count > 0 {
                    println!("seed {seed}: a node has reported a loss without missing an event");
                }
                add_to_total(&mut total, summary);
            }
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
         {} packets, {} MiB, {} requests, {} records, {} faults, {} events delivered ({} reported as lost, by {} nodes falsely), \
         {} restored for handlers, \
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
        total.false_reporter_count,
        total.restored_event_count,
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
    total.false_reporter_count += summary.false_reporter_count;
    total.restored_event_count += summary.restored_event_count;
    total.key_rotation_count += summary.key_rotation_count;
    total.keyring_repair_count += summary.keyring_repair_count;
    total.address_change_count += summary.address_change_count;
    total.reused_addr_count += summary.reused_addr_count;
    total.clone_count += summary.clone_count;
    total.snapshot_rejoin_count += summary.snapshot_rejoin_count;
    total.handled_query_count += summary.handled_query_count;
    total.recovery_time = total.recovery_time.max(summary.recovery_time);
}
