//! Measures how many calls succeed as the load passes a worker's capacity, beside NATS with a queue
//! group.
//!
//! The load is open-loop: calls start at a fixed rate, whether or not earlier ones have ended. The
//! worker handles one request at a time, and does not look at its age.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use serfling::internal::tools::bench::{LatencyChart, Series, VerticalUnit};

use crate::cluster::AgentCluster;
use crate::page::{self, format_number};
use crate::server::{ServerProcess, Setup, serfling_binary};

const HANDLER_TIME: Duration = Duration::from_millis(25);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Calls per second.
const RATES: [u32; 5] = [20, 36, 80, 200, 400];
const STEP_SECS: u32 = 10;

/// Calls `start_call` at `rate` per second for one step.
fn offer(rate: u32, mut start_call: impl FnMut()) {
    let started_at = Instant::now();
    for index in 0..rate * STEP_SECS {
        let due_at = started_at + Duration::from_secs(index.into()) / rate;
        thread::sleep(due_at.saturating_duration_since(Instant::now()));
        start_call();
    }
    let lag = started_at
        .elapsed()
        .saturating_sub(Duration::from_secs(STEP_SECS.into()));
    assert!(lag < CALL_TIMEOUT / 4, "the load generator is {lag:?} late");
}

/// Returns the number of calls that succeed between two new agents.
fn measure_agents(rate: u32) -> usize {
    let cluster = AgentCluster::start(&serfling_binary(), 2, Setup::Bare, &[]);
    let caller = cluster.agents[0].connect();
    let worker = cluster.agents[1].connect();
    let mut requests = worker.serve("work").wait().unwrap();
    // The thread ends when its agent is killed.
    thread::spawn(move || {
        for request in requests.iter() {
            thread::sleep(HANDLER_TIME);
            let _ = request.respond("");
        }
    });
    let mut calls = Vec::new();
    offer(rate, || {
        let mut call = caller
            .request("n1", "work", "")
            .timeout(CALL_TIMEOUT)
            .into_future();
        // The first attempt sends the request.
        let early_result = call.try_wait();
        calls.push((early_result, call));
    });
    let mut success_count = 0;
    for (early_result, call) in calls {
        let result = early_result.unwrap_or_else(|| call.wait());
        if result.is_ok() {
            success_count += 1;
        }
    }
    success_count
}

/// Subscribes to NATS. Returns the connection, and the last subject of each message: its reply
/// subject, if it has one.
fn subscribe_to_nats(
    server: &ServerProcess,
    subject_and_group: &str,
) -> (TcpStream, impl Iterator<Item = String> + use<>) {
    let mut stream = TcpStream::connect(server.addr).unwrap();
    stream.set_nodelay(true).unwrap();
    let greeting =
        format!("CONNECT {{\"verbose\":false}}\r\nSUB {subject_and_group} 1\r\nPING\r\n");
    stream.write_all(greeting.as_bytes()).unwrap();
    let reader = BufReader::new(stream.try_clone().unwrap());
    let mut lines = reader.lines().map_while(Result::ok);
    lines.find(|line| line == "PONG");
    // A step ends long before the server gives up on its unanswered pings.
    let subjects = lines.filter_map(|line| match Vec::from_iter(line.split(' '))[..] {
        ["MSG", subject, _, _] | ["MSG", _, _, subject, _] => Some(subject.to_owned()),
        _ => None,
    });
    (stream, subjects)
}

/// Returns the number of calls that succeed through a new server. A call's reply subject carries
/// its start time.
fn measure_nats(rate: u32) -> usize {
    let server = ServerProcess::start_nats();
    let (mut worker, requests) = subscribe_to_nats(&server, "work workers");
    let (mut caller, responses) = subscribe_to_nats(&server, "inbox.*");
    // Both threads end when the server is killed.
    thread::spawn(move || {
        for inbox in requests {
            thread::sleep(HANDLER_TIME);
            let response = format!("PUB {inbox} 0\r\n\r\n");
            if worker.write_all(response.as_bytes()).is_err() {
                break;
            }
        }
    });
    let origin = Instant::now();
    let is_in_time = move |inbox: &String| {
        let sent_micros = inbox.strip_prefix("inbox.").unwrap().parse().unwrap();
        origin.elapsed() - Duration::from_micros(sent_micros) <= CALL_TIMEOUT
    };
    let counter = thread::spawn(move || responses.filter(is_in_time).count());
    offer(rate, || {
        let message = format!("PUB work inbox.{} 0\r\n\r\n", origin.elapsed().as_micros());
        caller.write_all(message.as_bytes()).unwrap();
    });
    thread::sleep(CALL_TIMEOUT);
    drop(server);
    counter.join().unwrap()
}

/// Measures both systems, and writes the chart and the table.
pub(crate) fn measure() {
    let measure_series = |name: &str, count_successes: fn(u32) -> usize| {
        let success_rate = |rate| count_successes(rate) as f64 / f64::from(STEP_SECS);
        Series {
            name: name.to_owned(),
            points: RATES.map(|rate| (rate.into(), success_rate(rate))).into(),
            ..Series::default()
        }
    };
    let series = vec![
        measure_series("serfling, RPC clients", measure_agents),
        measure_series("NATS, queue group", measure_nats),
    ];
    let mut rows = Vec::new();
    for system in &series {
        let mut row = vec![system.name.clone()];
        for (_, success_rate) in &system.points {
            row.push(format_number(*success_rate));
        }
        rows.push(row);
    }
    let mut headings = vec!["Successful calls/s, if offered".to_owned()];
    headings.extend(RATES.map(|rate| format_number(rate.into())));
    page::replace_table("goodput", &headings, &rows);
    let chart = LatencyChart {
        title: format!(
            "One worker that needs {HANDLER_TIME:?} per call, with a timeout of {CALL_TIMEOUT:?}"
        ),
        throughput_label: "offered calls per second".to_owned(),
        latency_label: format!("successful calls per second, over {STEP_SECS} s"),
        vertical_unit: VerticalUnit::PerSecond,
        series,
        ..LatencyChart::default()
    };
    page::write_chart("performance-overload.svg", &chart);
}
