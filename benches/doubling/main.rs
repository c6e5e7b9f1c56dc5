//! Checks that the cost of untrusted input grows at most linearly with its size.
//!
//! `cargo bench --profile instructions --bench doubling` counts the instructions for every kind of request, record, message and
//! file, at one size and at twice that size. It fails if the cost of a row grows by more than a factor of [`MOST`]. `-- ROW`
//! measures a single row. `benches/common/counting.rs` explains how instructions are counted.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a bench fails by panicking"
)]

#[path = "../common/counting.rs"]
mod counting;
mod files;
#[allow(dead_code, reason = "other benches use the rest")]
#[path = "../common/gossip.rs"]
mod gossip;
mod messages;
mod names;
#[allow(dead_code, reason = "other benches use the rest")]
#[path = "../common/node.rs"]
mod node;
mod records;
mod requests;
mod streams;

use std::process::ExitCode;

use serfling::serf::Serf;

/// Maximum growth of the cost when the input size doubles.
const MOST: f64 = 2.3;

/// Counts the instructions of work on a node.
fn measured_of(serf: &mut Serf, work: &mut dyn FnMut(&mut Serf)) {
    counting::measured(&mut || work(serf));
}

/// A row's name, its base size, and the work to run for a given size.
type Row = (&'static str, usize, fn(usize));

fn rows() -> impl Iterator<Item = &'static Row> {
    let rooms = [
        requests::ROWS,
        records::ROWS,
        messages::ROWS,
        streams::ROWS,
        names::ROWS,
        files::ROWS,
    ];
    rooms.into_iter().flatten()
}

fn main() -> ExitCode {
    // `cargo bench` passes `--bench`.
    let arguments: Vec<String> = std::env::args()
        .skip(1)
        .filter(|argument| argument != "--bench")
        .collect();
    if let Some(("--work", names)) = arguments
        .split_first()
        .map(|(first, rest)| (&**first, rest))
    {
        for name in names {
            let (_, parts, work) = rows().find(|row| row.0 == name).expect("a row's name");
            for parts in [*parts, 2 * parts] {
                work(parts);
            }
        }
        return ExitCode::SUCCESS;
    }
    let wanted = arguments.first();
    let chosen: Vec<&Row> = rows()
        .filter(|row| wanted.is_none_or(|wanted| row.0.contains(wanted.as_str())))
        .collect();
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let processors = processors.min(chosen.len());
    let all_hold = std::thread::scope(|scope| {
        // Interleave the rows, so that each CPU gets a similar mix.
        let shares = (0..processors).map(|first| chosen.iter().skip(first).step_by(processors));
        let runs = shares.map(|rows| scope.spawn(move || hold(rows.copied().collect())));
        let runs: Vec<_> = runs.collect();
        runs.into_iter().all(|run| run.join().unwrap())
    });
    ExitCode::from(u8::from(!all_hold))
}

/// Whether doubling the size costs at most [`MOST`] times as many instructions for each of these rows.
fn hold(rows: Vec<&Row>) -> bool {
    let arguments: Vec<&str> = ["--work"]
        .into_iter()
        .chain(rows.iter().map(|row| row.0))
        .collect();
    let (counts, _) = counting::count(&arguments);
    assert_eq!(
        counts.len(),
        2 * rows.len(),
        "callgrind finds what is measured"
    );
    let mut all_hold = true;
    for ((name, parts, _), counts) in rows.into_iter().zip(counts.chunks(2)) {
        let times = counts[1] as f64 / counts[0] as f64;
        let verdict = if times > MOST {
            "  worse than linear"
        } else {
            ""
        };
        println!(
            "{name:<32} {parts:>8} {:>12} {:>12} {times:>6.2}{verdict}",
            counts[0], counts[1]
        );
        all_hold &= verdict.is_empty();
    }
    all_hold
}
