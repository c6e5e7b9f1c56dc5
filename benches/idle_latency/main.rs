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
const IDLE_MILLIS_RANGE: std::ops::Range<u64> = 1200..2500;
/// How much slower than Serf a node may react, in milliseconds.
const SLOWDOWN_MILLIS_MAX: f64 = 5.0;

fn main() {
    // Ignore the `--bench` flag that `cargo bench` passes.
    let name_prefixes: Vec<String> = std::env::args()
        .skip(1)
        .filter(|arg| arg != "--bench")
        .collect();
    println!("{}", machine::describe_environment());
    println!(
        "Times in ms. Nodes were idle for {} to {} ms before each measurement.\n",
        IDLE_MILLIS_RANGE.start, IDLE_MILLIS_RANGE.end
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
        if name_prefixes.is_empty()
            || name_prefixes
                .iter()
                .any(|prefix| benchmark.name.starts_with(&**prefix))
        {
            run_benchmark(benchmark);
        }
    }
    if name_prefixes.is_empty() || name_prefixes.iter().any(|prefix| prefix == "handle") {
        handle::measure_publish_latency();
    }
}

/// The samples of one metric, in milliseconds.
#[derive(Clone, Default)]
struct MetricSamples {
    serfling: Vec<f64>,
    go_serf: Vec<f64>,
}

impl MetricSamples {
    fn record(&mut self, kind: AgentKind, latency: Duration) {
        let samples = match kind {
            AgentKind::Serfling => &mut self.serfling,
            AgentKind::GoSerf => &mut self.go_serf,
        };
        samples.push(latency.as_secs_f64() * 1e3);
    }
}

/// Runs all rounds of a benchmark for both implementations, and prints one table row per metric.
fn run_benchmark(benchmark: &Benchmark) {
    let mut scenarios: Vec<(AgentKind, Box<dyn Scenario>)> = (0..benchmark.instance_count)
        .flat_map(|_| [AgentKind::Serfling, AgentKind::GoSerf])
        .map(|kind| (kind, (benchmark.create_scenario)(kind)))
        .collect();
    let mut samples_by_metric = vec![MetricSamples::default(); benchmark.metric_labels.len()];
    for _ in 0..benchmark.round_count {
        for (_, scenario) in &mut scenarios {
            scenario.prepare();
        }
        // Reverse the order in each round, so that neither implementation always runs first.
        scenarios.reverse();
        sleep_random_idle_time();
        for (kind, scenario) in &mut scenarios {
            let latencies = scenario.measure();
            assert_eq!(
                latencies.len(),
                benchmark.metric_labels.len(),
                "{}",
                benchmark.name
            );
            for (samples, latency) in samples_by_metric.iter_mut().zip(latencies) {
                samples.record(*kind, latency);
            }
        }
        for (_, scenario) in &mut scenarios {
            scenario.clean_up();
        }
    }
    for (label, samples) in benchmark.metric_labels.iter().zip(samples_by_metric) {
        let slowdown_millis = median(&samples.serfling) - median(&samples.go_serf);
        print_row(&[
            (*label).to_owned(),
            samples.serfling.len().to_string(),
            format_number(median(&samples.serfling)),
            format_number(max_sample(&samples.serfling)),
            format_number(median(&samples.go_serf)),
            format_number(max_sample(&samples.go_serf)),
            format!(
                "{} ({})",
                format_number(slowdown_millis),
                Threshold::AtMost(SLOWDOWN_MILLIS_MAX).format_verdict(slowdown_millis)
            ),
        ]);
    }
}

fn sleep_random_idle_time() {
    let random_bits = system_random().next_u64();
    let idle_millis =
        IDLE_MILLIS_RANGE.start + random_bits % (IDLE_MILLIS_RANGE.end - IDLE_MILLIS_RANGE.start);
    std::thread::sleep(Duration::from_millis(idle_millis));
}

fn median(samples: &[f64]) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}

fn max_sample(samples: &[f64]) -> f64 {
    samples.iter().copied().fold(0.0, f64::max)
}
