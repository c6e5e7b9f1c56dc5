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

/// A workload that is measured at two input sizes.
struct Case {
    name: &'static str,
    /// The smaller input size, in a unit that the workload chooses, such as bytes, members or clients.
    base_size: usize,
    /// Builds an input of the given size and processes it, with exactly one call to [`counting::measured`].
    workload: fn(usize),
}

impl Case {
    const fn new(name: &'static str, base_size: usize, workload: fn(usize)) -> Self {
        Self {
            name,
            base_size,
            workload,
        }
    }
}

fn all_cases() -> impl Iterator<Item = &'static Case> {
    let cases_by_module = [
        requests::CASES,
        records::CASES,
        messages::CASES,
        streams::CASES,
        dns::CASES,
        files::CASES,
    ];
    cases_by_module.into_iter().flatten()
}

fn main() -> ExitCode {
    // Ignore the `--bench` flag that `cargo bench` passes.
    let args: Vec<String> = std::env::args()
        .skip(1)
        .filter(|arg| arg != "--bench")
        .collect();
    // This is the child process that `report_growth` runs under callgrind. It executes each named case at both
    // sizes.
    if let Some(("--work", names)) = args.split_first().map(|(flag, names)| (&**flag, names)) {
        for name in names {
            let case = all_cases()
                .find(|case| case.name == name)
                .expect("the case exists");
            for size in [case.base_size, 2 * case.base_size] {
                (case.workload)(size);
            }
        }
        return ExitCode::SUCCESS;
    }
    let name_filter = args.first();
    let selected_cases: Vec<&Case> = all_cases()
        .filter(|case| {
            name_filter.is_none_or(|name_filter| case.name.contains(name_filter.as_str()))
        })
        .collect();
    let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
    let thread_count = cpu_count.min(selected_cases.len());
    let all_linear = std::thread::scope(|scope| {
        // Interleave the cases, so that each CPU gets a similar mix.
        let batches = (0..thread_count).map(|thread_index| {
            selected_cases
                .iter()
                .skip(thread_index)
                .step_by(thread_count)
        });
        let workers =
            batches.map(|batch| scope.spawn(move || report_growth(batch.copied().collect())));
        let workers: Vec<_> = workers.collect();
        workers.into_iter().all(|worker| worker.join().unwrap())
    });
    ExitCode::from(u8::from(!all_linear))
}

/// Measures `cases` and prints a line for each. Returns whether all of them stay within [`GROWTH_FACTOR_MAX`].
fn report_growth(cases: Vec<&Case>) -> bool {
    let args: Vec<&str> = ["--work"]
        .into_iter()
        .chain(cases.iter().map(|case| case.name))
        .collect();
    let counts = counting::count_instructions(&args);
    assert_eq!(
        counts.len(),
        2 * cases.len(),
        "expected two measurements per case"
    );
    let mut all_linear = true;
    for (
        Case {
            name, base_size, ..
        },
        &[base_count, doubled_count],
    ) in cases.into_iter().zip(counts.as_chunks::<2>().0)
    {
        let growth_factor = doubled_count as f64 / base_count as f64;
        let is_linear = growth_factor <= GROWTH_FACTOR_MAX;
        let verdict = if is_linear { "" } else { "  worse than linear" };
        println!(
            "{name:<32} {base_size:>8} {base_count:>12} {doubled_count:>12} {growth_factor:>6.2}{verdict}"
        );
        all_linear &= is_linear;
    }
    all_linear
}
