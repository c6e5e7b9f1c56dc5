//! Measures how soon an idle node reacts, ours and Serf's in one run.
//!
//! `cargo bench --bench quiet` prints a table in Markdown with machine, versions and date, and whether the bound holds
//! for each row: in the median, at most 5 ms later than Serf. `cargo bench --bench quiet -- WORD…` measures
//! the rows whose names begin with one of these words; [`scenes`] lists them, and `handle` measures our server alone.
//! The environment variable `SERFLING_TEST_PROGRAM` selects another build of our agent.
//!
//! Nothing may wake the node under test, so it is not polled: connections are opened before and stay silent, and the
//! effect is observed at the other end. Before each measurement all nodes rest for a random time, so that their timers
//! are out of step with it. Both kinds take turns within a round.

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

/// Range of the rest before a measurement, in milliseconds.
const REST_MILLIS: std::ops::Range<u64> = 1200..2500;
/// How much later than Serf a node may react, in milliseconds.
const LATER_MILLIS_MAX: f64 = 5.0;

fn main() {
    // `cargo bench` adds a flag of its own.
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

/// The times of one kind, in milliseconds, for each column of a row.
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
