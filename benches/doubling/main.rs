//! Checks that the cost of untrusted input grows at most linearly with its size.
//!
//! `cargo bench --profile instructions --bench doubling` counts the instructions for every kind of request, record,
//! message and file, at one size and at twice that size. It fails if the cost of a case grows by more than
//! [`GROWTH_FACTOR_MAX`]. `-- NAME` measures only the cases whose names contain `NAME`. `benches/common/counting.rs`
//! explains how instructions are counted.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a bench fails by panicking"
)]

#[path = "../common/counting.rs"]
mod counting;
mod dns;
mod files;
#[allow(dead_code, reason = "other benches use the rest")]
#[path = "../common/gossip.rs"]
mod gossip;
mod messages;
#[allow(dead_code, reason = "other benches use the rest")]
#[path = "../common/node.rs"]
mod node;
mod records;
mod requests;
mod streams;

use std::process::ExitCode;

use serfling::serf::Serf;

/// Maximum growth of the cost when the input size doubles. Linear cost gives 2 and quadratic cost gives 4. The
/// margin above 2 allows for logarithmic factors.
const GROWTH_FACTOR_MAX: f64 = 2.3;

/// Counts the instructions that `work` executes on a node.
fn measure_serf(serf: &mut Serf, work: &mut dyn FnMut(&mut Serf)) {
    counting::measured(&mut || work(serf));
}

/// A case's name, its base size, and its workload. The workload takes the size `n`, and must call `measured` exactly
/// once.
type Case = (&'static str, usize, fn(usize));

fn all_cases() -> impl Iterator<Item = &'static Case> {
    let groups = [
        requests::CASES,
        records::CASES,
        messages::CASES,
        streams::CASES,
        dns::CASES,
        files::CASES,
    ];
    groups.into_iter().flatten()
}

fn main() -> ExitCode {
    // Ignore the `--bench` flag that `cargo bench` passes.
    let args: Vec<String> = std::env::args()
        .skip(1)
        .filter(|arg| arg != "--bench")
        .collect();
    // This is the child process that `check_linear_growth` runs under callgrind. It executes each named case at both
    // sizes.
    if let Some(("--work", names)) = args.split_first().map(|(first, rest)| (&**first, rest)) {
        for name in names {
            let (_, base_size, workload) = all_cases()
                .find(|case| case.0 == name)
                .expect("the case exists");
            for size in [*base_size, 2 * base_size] {
                workload(size);
            }
        }
        return ExitCode::SUCCESS;
    }
    let filter = args.first();
    let selected_cases: Vec<&Case> = all_cases()
        .filter(|case| filter.is_none_or(|filter| case.0.contains(filter.as_str())))
        .collect();
    let thread_count = std::thread::available_parallelism().map_or(1, usize::from);
    let thread_count = thread_count.min(selected_cases.len());
    let all_linear = std::thread::scope(|scope| {
        // Interleave the cases, so that each CPU gets a similar mix.
        let batches = (0..thread_count).map(|thread_index| {
            selected_cases
                .iter()
                .skip(thread_index)
                .step_by(thread_count)
        });
        let workers =
            batches.map(|batch| scope.spawn(move || check_linear_growth(batch.copied().collect())));
        let workers: Vec<_> = workers.collect();
        workers.into_iter().all(|worker| worker.join().unwrap())
    });
    ExitCode::from(u8::from(!all_linear))
}

/// Measures and prints `cases`. Returns whether all of them stay within [`GROWTH_FACTOR_MAX`].
fn check_linear_growth(cases: Vec<&Case>) -> bool {
    let args: Vec<&str> = ["--work"]
        .into_iter()
        .chain(cases.iter().map(|case| case.0))
        .collect();
    let (counts, _) = counting::count_instructions(&args);
    assert_eq!(
        counts.len(),
        2 * cases.len(),
        "expected two measurements per case"
    );
    let mut all_linear = true;
    for ((name, base_size, _), counts) in cases.into_iter().zip(counts.chunks(2)) {
        let growth_factor = counts[1] as f64 / counts[0] as f64;
        let verdict = if growth_factor > GROWTH_FACTOR_MAX {
            "  worse than linear"
        } else {
            ""
        };
        println!(
            "{name:<32} {base_size:>8} {:>12} {:>12} {growth_factor:>6.2}{verdict}",
            counts[0], counts[1]
        );
        all_linear &= verdict.is_empty();
    }
    all_linear
}
