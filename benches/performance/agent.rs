//! RPC throughput and latency of a single agent. The server runs on the first CPU and the load generator on the second.

use std::time::Duration;

use serfling::bench::{Chart, Plan, Report, RequestTemplate, Series, Workload};

use crate::page::{self, number};
use crate::server::{SERF, SERFLING, Server, pin};
use crate::{baseline, run};

/// The servers alternate for this many rounds and the median counts, so that disturbances affect all of them alike.
const ROUNDS: usize = 3;
const DURATION: Duration = Duration::from_millis(600);
const CLIENTS: usize = 16;
const DEPTH: usize = 16;
/// The size of a response header whose `Seq` has five bytes.
const HEADER_BYTES: u64 = 17;
const CHART_RATES: [u64; 6] = [1_000, 10_000, 30_000, 100_000, 300_000, 1_000_000];

fn plan(server: &Server, workload: Workload) -> Plan {
    Plan {
        clients: CLIENTS,
        depth: DEPTH,
        duration: DURATION,
        timeout: Duration::from_secs(2),
        coordinate_node: "n1".to_owned(),
        ..Plan::new(server.options(), workload)
    }
}

/// A bare server whose responses are as long as those of `agent`, and the length of their bodies.
fn bare_like(agent: &Server, workload: Workload) -> (Server, usize) {
    let plan = Plan {
        request_limit: Some(10),
        ..plan(agent, workload)
    };
    let report = run(&plan);
    let body_bytes = (report.totals.received_bytes / report.total.answered - HEADER_BYTES) as usize;
    let server = Server::bare(&RequestTemplate::for_workload(&plan, workload), body_bytes);
    (server.pinned(), body_bytes)
}

/// Runs the measurements alternately, and returns the median of each.
fn medians(measurements: &[&dyn Fn() -> f64]) -> Vec<f64> {
    let mut results = vec![Vec::new(); measurements.len()];
    for _ in 0..ROUNDS {
        for (measure, results) in measurements.iter().zip(&mut results) {
            results.push(measure());
        }
    }
    let median = |mut results: Vec<f64>| {
        results.sort_by(f64::total_cmp);
        results[ROUNDS / 2]
    };
    results.into_iter().map(median).collect()
}

/// A table row from the values of serfling, Serf and, if measured, the bare server and Redis.
fn row(name: &str, values: &[f64]) -> Vec<String> {
    let cell = |column: usize| values.get(column).copied().map_or(String::new(), number);
    let mut row = vec![name.to_owned()];
    row.extend((0..4).map(cell));
    row.push(number(values[0] / values[1]));
    row
}

pub(crate) fn requests() {
    let start = |program| Server::spawn_agent(program, "n1", &[]).ready().pinned();
    let (ours, serf, redis) = (start(SERFLING), start(SERF), Server::redis().pinned());
    pin(std::process::id(), "1");
    let mut rows = Vec::new();
    for workload in [
        Workload::Members,
        Workload::MembersFiltered,
        Workload::Stats,
        Workload::GetCoordinate,
    ] {
        let (bare, body_bytes) = bare_like(&ours, workload);
        let rate = |server| run(&plan(server, workload)).total.answered_per_second;
        let get = || baseline::redis_gets(&redis, body_bytes, CLIENTS, DEPTH, DURATION);
        let rates = medians(&[&|| rate(&ours), &|| rate(&serf), &|| rate(&bare), &get]);
        rows.push(row(&format!("`{workload}`, requests/s"), &rates));
    }

    let (bare, _) = bare_like(&ours, Workload::Members);
    let latency = |server| {
        let sequential = Plan {
            clients: 1,
            depth: 1,
            ..plan(server, Workload::Members)
        };
        run(&sequential).total.response.p50
    };
    let latencies = medians(&[&|| latency(&ours), &|| latency(&serf), &|| latency(&bare)]);
    rows.push(row("`members`, one at a time, p50 in µs", &latencies));
    write_chart([("serfling", &ours), ("Serf", &serf), ("bare mio", &bare)]);

    let deliveries = |server| {
        let report = run(&plan(server, Workload::FanOut));
        report.total.delivered_per_second
    };
    let rates = medians(&[&|| deliveries(&ours), &|| deliveries(&serf)]);
    rows.push(row("local events to 100 subscribers, deliveries/s", &rates));
    let heading = [
        "Load",
        "serfling",
        "Serf",
        "Bare mio",
        "Redis `GET`",
        "serfling / Serf",
    ];
    page::replace_table("agent", &heading, &rows);
}

fn write_chart(servers: [(&str, &Server); 3]) {
    let series = servers.map(|(name, server)| {
        let runs = CHART_RATES.into_iter().map(|rate| {
            run(&Plan {
                rate: Some(rate),
                depth: 256,
                ..plan(server, Workload::Members)
            })
        });
        let figures = runs
            .take_while(Report::has_reached_rate)
            .map(|run| run.total);
        let points = figures.map(|figures| (figures.answered_per_second, figures.response.p99));
        Series {
            name: name.to_owned(),
            points: points.collect(),
        }
    });
    let chart = Chart {
        title: "members requests to a single agent".to_owned(),
        throughput_label: "requests per second".to_owned(),
        latency_label: "p99 latency".to_owned(),
        series: series.into(),
    };
    page::write_chart("performance-agent.svg", &chart);
}
