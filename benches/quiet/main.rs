//! Measures how quickly an idle node reacts, for serfling and Serf in the same run.
//!
//! `cargo bench --bench quiet` prints a Markdown table with the machine, versions and date. Each row shows whether serfling's
//! median is at most 5 ms slower than Serf's. `cargo bench --bench quiet -- WORD…` measures only the rows whose names start with
//! one of the words. [`scenes`] lists the rows, and `handle` measures only the embedded serfling server. The environment
//! variable `SERFLING_TEST_PROGRAM` selects another serfling build.
//!
//! Nothing may wake the node under test, so it is never polled: connections are opened in advance and stay silent, and the
//! effect is observed at the other end. Before each measurement, all nodes idle for a random time so that their timers are not
//! synchronized with it. The two implementations alternate within each round.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a bench fails by panicking"
)]

#[path = "../../tests/common/mod.rs"]
mod common;
mod handle;
#[allow(dead_code, reason = "other benches use the rest")]
#[path = "../common/machine.rs"]
mod machine;
mod scenes;
#[allow(dead_code, reason = "other benches use the rest")]
#[path = "../common/table.rs"]
mod table;

use std::time::Duration;

use common::agent::Kind;
use rand::Rng;
use scenes::{ROWS, Row, Scene};
use serfling::reactor::system_random;
use table::{Bound, head, number, row};

/// Range of the idle time before a measurement, in milliseconds.
const REST_MILLIS: std::ops::Range<u64> = 1200..2500;
/// How much slower than Serf a node may react, in milliseconds.
const LATER_MILLIS_MAX: f64 = 5.0;

fn main() {
    // `cargo bench` passes `--bench`.
    let wanted: Vec<String> = std::env::args()
        .skip(1)
        .filter(|argument| argument != "--bench")
        .collect();
    println!("{}", machine::description());
    println!(
        "Times in ms. Nodes were left alone for {} to {} ms before each measurement.\n",
        REST_MILLIS.start, REST_MILLIS.end
    );
    head(&[
        "what, and from when to when",
        "times",
        "serfling, median",
        "longest",
        "reference, median",
        "longest",
        "difference of medians",
    ]);
    for row in ROWS {
        if wanted.is_empty() || wanted.iter().any(|word| row.name.starts_with(&**word)) {
            measure(row);
        }
    }
    if wanted.is_empty() || wanted.iter().any(|word| word == "handle") {
        handle::measure();
    }
}

/// One implementation's timings in milliseconds, for each column of a row.
type Times = Vec<Vec<f64>>;

fn measure(what: &Row) {
    let mut scenes: Vec<(usize, Box<dyn Scene>)> = (0..what.copies)
        .flat_map(|_| [Kind::Serfling, Kind::Reference].into_iter().enumerate())
        .map(|(at, kind)| (at, (what.begin)(kind)))
        .collect();
    let mut all: [Times; 2] = std::array::from_fn(|_| vec![Vec::new(); what.figures.len()]);
    for _ in 0..what.rounds {
        for (_, scene) in &mut scenes {
            scene.prepare();
        }
        // The order reverses in each round.
        scenes.reverse();
        rest();
        for (at, scene) in &mut scenes {
            let figures = scene.measure();
            assert_eq!(figures.len(), what.figures.len(), "{}", what.name);
            for (times, figure) in all[*at].iter_mut().zip(figures) {
                times.push(figure.as_secs_f64() * 1e3);
            }
        }
        for (_, scene) in &mut scenes {
            scene.settle();
        }
    }
    let [ours, reference] = all;
    for ((figure, ours), reference) in what.figures.iter().zip(ours).zip(reference) {
        let difference = median(&ours) - median(&reference);
        row(&[
            (*figure).to_owned(),
            ours.len().to_string(),
            number(median(&ours)),
            number(longest(&ours)),
            number(median(&reference)),
            number(longest(&reference)),
            format!(
                "{} ({})",
                number(difference),
                Bound::AtMost(LATER_MILLIS_MAX).verdict(difference)
            ),
        ]);
    }
}

fn rest() {
    let random = system_random().next_u64();
    let millis = REST_MILLIS.start + random % (REST_MILLIS.end - REST_MILLIS.start);
    std::thread::sleep(Duration::from_millis(millis));
}

fn median(times: &[f64]) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}

fn longest(times: &[f64]) -> f64 {
    times.iter().copied().fold(0.0, f64::max)
}
