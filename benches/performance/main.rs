//! Measures serfling beside Serf, Redis, NATS and bare sockets, and rewrites the tables and charts of `docs/performance.md`.
//!
//! ```text
//! cargo bench --profile release --bench performance [-- agent|cluster|startup]
//! ```
//!
//! It needs Linux, `serf`, `redis-server`, `nats-server` and an otherwise idle machine. All systems are measured in the same
//! run, so compare ratios within a table rather than figures from different machines.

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
mod embedded;
#[path = "../common/machine.rs"]
mod machine;
mod page;
#[path = "../../tests/common/ports.rs"]
mod ports;
mod server;

use serfling::bench::{Plan, Report};

fn main() {
    // `cargo bench` adds `--bench`.
    let arguments = std::env::args().skip(1);
    let arguments: Vec<String> = arguments.filter(|it| it != "--bench").collect();
    if let Some((role, arguments)) = arguments.split_first()
        && role == "--serve-bare"
    {
        return bare::serve(arguments);
    }
    let parts: [(&str, fn()); 3] = [
        ("cluster", cluster::events),
        ("startup", cluster::startup),
        ("agent", agent::requests),
    ];
    for argument in &arguments {
        let is_known = parts.iter().any(|(name, _)| name == argument);
        assert!(is_known, "choose among agent, cluster and startup");
    }
    server::check_installed();
    page::replace("conditions", &machine::describe_environment());
    for (name, measure) in parts {
        if arguments.is_empty() || arguments.iter().any(|wanted| wanted == name) {
            measure();
        }
    }
}

fn run(plan: &Plan) -> Report {
    let report = serfling::bench::run(plan, &mut |_| true);
    report.unwrap_or_else(|error| panic!("{}: {error}", plan.format_mix()))
}
