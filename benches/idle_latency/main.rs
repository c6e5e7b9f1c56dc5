//! Measures how quickly an idle node reacts, for serfling and Serf in the same run.
//!
//! `cargo bench --bench idle_latency` prints a Markdown table with the machine, versions and date. Each row shows whether
//! serfling's median is at most 5 ms slower than Serf's. `cargo bench --bench idle_latency -- PREFIX…` runs only the
//! benchmarks whose names start with one of the prefixes. [`scenarios`] lists the benchmarks. The additional
//! benchmark `handle` measures an embedded serfling server and has no Serf counterpart. The environment variable
//! `SERFLING_TEST_PROGRAM` selects another serfling build.
//!
//! Nothing may wake the node under test, so it is never polled: connections are opened in advance and stay silent,
//! and the effect is observed at the other end. Before each measurement, all nodes idle for a random time so that
//! their timers are not synchronized with the measurement. The two implementations alternate within each round.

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
mod scenarios;
#[allow(dead_code, reason = "other benches use the rest")]
#[path = "../common/table.rs"]
mod table;

use std::time::Duration;

use common::agent::AgentKind;
use rand::Rng;
use scenarios::{BENCHMARKS, Benchmark, Scenario};
use serfling::reactor::system_random;
use table::{Threshold, format_number, print_header, print_row};

/// Range of the idle time before a measurement, in milliseconds.
const IDLE_MILLIS: std::ops::Range<u64> = 1200..2500;
/// How much slower than Serf a node may react, in milliseconds.
const SLOWDOWN_MILLIS_MAX: f64 = 5.0;

fn main() {
    // Ignore the `--bench` flag that `cargo bench` passes.
    let prefixes: Vec<String> = std::env::args()
        .skip(1)
        .filter(|arg| arg != "--bench")
        .collect();
    println!("{}", machine::describe_environment());
    println!(
        "Times in ms. Nodes were idle for {} to {} ms before each measurement.\n",
        IDLE_MILLIS.start, IDLE_MILLIS.end
    );
    print_header(&[
        "measurement",
        "samples",
        "serfling, median",
        "max",
        "Serf, median",
        "max",
        "difference of medians",
    ]);
    for benchmark in BENCHMARKS {
        if prefixes.is_empty()
            || prefixes
                .iter()
                .any(|prefix| benchmark.name.starts_with(&**prefix))
        {
            run_benchmark(benchmark);
        }
    }
    if prefixes.is_empty() || prefixes.iter().any(|prefix| prefix == "handle") {
        handle::measure_publish_latency();
    }
}

/// One implementation's samples in milliseconds, for each metric of a benchmark.
type Samples = Vec<Vec<f64>>;

/// Runs all rounds of a benchmark for both implementations, and prints one table row per metric.
fn run_benchmark(benchmark: &Benchmark) {
    // Each scenario is paired with the index of its implementation: 0 for serfling and 1 for Serf.
    let mut scenarios: Vec<(usize, Box<dyn Scenario>)> = (0..benchmark.instance_count)
        .flat_map(|_| {
            [AgentKind::Serfling, AgentKind::GoSerf]
                .into_iter()
                .enumerate()
        })
        .map(|(implementation_index, kind)| {
            (implementation_index, (benchmark.create_scenario)(kind))
        })
        .collect();
    let mut samples_by_implementation: [Samples; 2] =
        std::array::from_fn(|_| vec![Vec::new(); benchmark.metric_labels.len()]);
    for _ in 0..benchmark.round_count {
        for (_, scenario) in &mut scenarios {
            scenario.prepare();
        }
        // Reverse the order in each round, so that neither implementation always runs first.
        scenarios.reverse();
        sleep_random_idle_time();
        for (implementation_index, scenario) in &mut scenarios {
            let timings = scenario.measure();
            assert_eq!(
                timings.len(),
                benchmark.metric_labels.len(),
                "{}",
                benchmark.name
            );
            for (samples, timing) in samples_by_implementation[*implementation_index]
                .iter_mut()
                .zip(timings)
            {
                samples.push(timing.as_secs_f64() * 1e3);
            }
        }
        for (_, scenario) in &mut scenarios {
            scenario.clean_up();
        }
    }
    let [serfling_samples, go_serf_samples] = samples_by_implementation;
    for ((label, serfling_samples), go_serf_samples) in benchmark
        .metric_labels
        .iter()
        .zip(serfling_samples)
        .zip(go_serf_samples)
    {
        let difference = median(&serfling_samples) - median(&go_serf_samples);
        print_row(&[
            (*label).to_owned(),
            serfling_samples.len().to_string(),
            format_number(median(&serfling_samples)),
            format_number(max_sample(&serfling_samples)),
            format_number(median(&go_serf_samples)),
            format_number(max_sample(&go_serf_samples)),
            format!(
                "{} ({})",
                format_number(difference),
                Threshold::AtMost(SLOWDOWN_MILLIS_MAX).format_verdict(difference)
            ),
        ]);
    }
}

fn sleep_random_idle_time() {
    let random = system_random().next_u64();
    let millis = IDLE_MILLIS.start + random % (IDLE_MILLIS.end - IDLE_MILLIS.start);
    std::thread::sleep(Duration::from_millis(millis));
}

fn median(samples: &[f64]) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}

fn max_sample(samples: &[f64]) -> f64 {
    samples.iter().copied().fold(0.0, f64::max)
}
