//! Measures the RPC throughput and latency of a single agent.
//!
//! serfling is compared with Serf, with Redis, and with a *bare* mio server that does nothing but
//! send constant responses. The server runs on the first CPU and the load generator on the second.

use std::time::Duration;

use serfling::internal::tools::bench::{BenchPlan, CommandTemplate, Workload};

use crate::page::{self, format_number};
use crate::server::{SERF_BINARY, ServerProcess, Setup, pin_to_cpus, serfling_binary};
use crate::{baseline, run_plan};

/// Number of measurements per server, of which the median is reported. The servers alternate within
/// each round, so that background noise affects them equally.
const ROUND_COUNT: usize = 3;
const RUN_DURATION: Duration = Duration::from_millis(600);
const CLIENT_COUNT: usize = 16;
const PIPELINE_DEPTH: usize = 16;
/// The size of a response header whose `Seq` is encoded as a 32-bit integer.
const RESPONSE_HEADER_BYTES: u64 = 17;
/// Number of table columns with a server's result: serfling, Serf, the bare server and Redis.
const SERVER_COLUMN_COUNT: usize = 4;

fn default_plan(server: &ServerProcess, workload: Workload) -> BenchPlan {
    BenchPlan {
        client_count: CLIENT_COUNT,
        pipeline_depth: PIPELINE_DEPTH,
        duration: RUN_DURATION,
        drain_timeout: Duration::from_secs(2),
        node: "n1".to_owned(),
        ..BenchPlan::new(server.client_options(), workload)
    }
}

/// Starts a bare mio server whose responses are as long as `agent`'s responses to `workload`.
/// Returns the server and the length of a response body.
fn start_matching_bare_server(agent: &ServerProcess, workload: Workload) -> (ServerProcess, usize) {
    let plan = BenchPlan {
        command_limit: Some(10),
        ..default_plan(agent, workload)
    };
    let report = run_plan(&plan);
    let body_bytes = (report.counters.received_bytes / report.overall.completed
        - RESPONSE_HEADER_BYTES) as usize;
    let server =
        ServerProcess::start_bare(&CommandTemplate::for_workload(&plan, workload), body_bytes);
    (server.pin_to_first_cpu(), body_bytes)
}

/// Runs the measurements alternately, and returns the median of each.
fn measure_medians(measurements: &[&dyn Fn() -> f64]) -> Vec<f64> {
    let mut samples_by_server = vec![Vec::new(); measurements.len()];
    for _ in 0..ROUND_COUNT {
        for (measure, samples) in measurements.iter().zip(&mut samples_by_server) {
            samples.push(measure());
        }
    }
    let median = |mut samples: Vec<f64>| {
        samples.sort_by(f64::total_cmp);
        samples[ROUND_COUNT / 2]
    };
    samples_by_server.into_iter().map(median).collect()
}

/// Formats a table row. `medians` holds the results of serfling and Serf, optionally followed by
/// those of the bare server and Redis. The last cell is the ratio of serfling to Serf.
fn format_row(label: &str, medians: &[f64]) -> Vec<String> {
    let mut row = vec![label.to_owned()];
    for median in medians {
        row.push(format_number(*median));
    }
    row.resize(1 + SERVER_COLUMN_COUNT, String::new());
    row.push(format_number(medians[0] / medians[1]));
    row
}

/// Measures each RPC workload on every server, and writes the table.
pub(crate) fn measure_commands() {
    let start_agent = |binary: &str| {
        ServerProcess::spawn_agent(binary, "n1", Setup::Bare, &[])
            .wait_until_ready()
            .pin_to_first_cpu()
    };
    let serfling = start_agent(&serfling_binary());
    let serf = start_agent(SERF_BINARY);
    let redis = ServerProcess::start_redis().pin_to_first_cpu();
    pin_to_cpus(std::process::id(), "1");
    let mut rows = Vec::new();
    for workload in [Workload::Members, Workload::Stats, Workload::GetCoordinate] {
        let (bare, body_bytes) = start_matching_bare_server(&serfling, workload);
        let measure_rate = |server| {
            run_plan(&default_plan(server, workload))
                .overall
                .completed_per_second
        };
        let measure_redis_rate = || {
            baseline::measure_redis_get_rate(
                &redis,
                body_bytes,
                CLIENT_COUNT,
                PIPELINE_DEPTH,
                RUN_DURATION,
            )
        };
        let rates = measure_medians(&[
            &|| measure_rate(&serfling),
            &|| measure_rate(&serf),
            &|| measure_rate(&bare),
            &measure_redis_rate,
        ]);
        let is_cached = workload == Workload::Members;
        let note = if is_cached { " (cached)" } else { "" };
        rows.push(format_row(
            &format!("`{workload}`{note}, commands/s"),
            &rates,
        ));
    }

    let (bare, _) = start_matching_bare_server(&serfling, Workload::Members);
    let measure_latency = |server| {
        let sequential_plan = BenchPlan {
            client_count: 1,
            pipeline_depth: 1,
            ..default_plan(server, Workload::Members)
        };
        run_plan(&sequential_plan).overall.response.p50
    };
    let latencies = measure_medians(&[
        &|| measure_latency(&serfling),
        &|| measure_latency(&serf),
        &|| measure_latency(&bare),
    ]);
    rows.push(format_row(
        "`members` (cached), one at a time, p50 in µs",
        &latencies,
    ));
    let headings = [
        "Load",
        "serfling",
        "Serf",
        "Bare mio",
        "Redis `GET`",
        "serfling / Serf",
    ];
    page::replace_table("agent", &headings, &rows);
}
