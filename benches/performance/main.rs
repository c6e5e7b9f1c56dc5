//! Compares serfling with Serf, Redis, NATS and bare sockets, and rewrites the tables and charts of
//! `docs/performance.md` and `benches/README.md`.
//!
//! ```text
//! cargo bench --bench performance [-- PART...]
//! ```
//!
//! `BENCHMARKS` lists the parts. This command only prints the tables. The first page has the one
//! that rewrites them, with the builds that users get.
//!
//! It needs Linux, `serf`, `redis-server`, `nats-server`, `openssl`, nftables and an otherwise idle
//! machine. All systems are measured in the same run, so compare ratios within a table rather than
//! absolute numbers from different machines. `SERFLING_BINARY` selects another build of the agent.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a bench fails by panicking"
)]

mod agent;
mod bare;
mod baseline;
mod cluster;
mod cost;
#[path = "../common/drivers.rs"]
mod drivers;
mod embedded;
mod latency;
mod loss;
#[path = "../common/machine.rs"]
mod machine;
mod nats;
mod overload;
mod page;
mod payload;
#[path = "../../tests/common/ports.rs"]
mod ports;
mod requests;
mod server;
mod step;

use std::ops::ControlFlow;

use serfling::internal::tools::bench::{BenchPlan, BenchReport};

/// The parts in the order in which they run. `agent` is last, because it pins this process to a
/// CPU.
const BENCHMARKS: [(&str, fn()); 8] = [
    ("cluster", cluster::measure_events),
    ("cost", cost::measure),
    ("payloads", cluster::measure_payloads),
    ("loss", loss::measure_latency),
    ("requests", requests::measure),
    ("overload", overload::measure),
    ("latency", latency::measure),
    ("agent", agent::measure_commands),
];

fn main() {
    // Ignore the `--bench` flag that `cargo bench` passes.
    let args = std::env::args().skip(1);
    let args: Vec<String> = args.filter(|arg| arg != "--bench").collect();
    // With `--serve-bare`, this is the child process that acts as the bare mio server.
    if let Some((first_arg, server_args)) = args.split_first()
        && first_arg == "--serve-bare"
    {
        return bare::serve(server_args);
    }
    if args == [loss::IN_NAMESPACE_ARG] {
        return loss::measure_in_namespace();
    }
    if args == [requests::IN_NAMESPACE_ARG] {
        return requests::measure_in_namespace();
    }
    let names = BENCHMARKS.map(|(name, _)| name);
    for arg in &args {
        assert!(
            names.contains(&arg.as_str()),
            "unknown benchmark {arg:?}; expected one of {names:?}"
        );
    }
    server::assert_installed();
    page::replace_conditions(&machine::describe_environment());
    for (name, measure) in BENCHMARKS {
        if args.is_empty() || args.iter().any(|arg| arg == name) {
            measure();
        }
    }
}

/// Runs the load generator of `serfling bench`, and panics if it fails.
fn run_plan(plan: &BenchPlan) -> BenchReport {
    let report = serfling::internal::tools::bench::run(plan, &mut |_| ControlFlow::Continue(()));
    report.unwrap_or_else(|error| panic!("{}: {error}", plan.format_mix()))
}
