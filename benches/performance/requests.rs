//! Measures request/reply between two endpoints, beside NATS and bare UDP, with and without packet
//! loss.
//!
//! The load is closed-loop: a caller sends one request or one batch, and waits for the responses.
//! An echo handler runs on another thread. Like [`loss`], this benchmark runs in a private network
//! namespace.

use std::net::UdpSocket;
use std::thread;
use std::time::{Duration, Instant};

use serfling::internal::tools::bench::LatencyHistogram;
use serfling::{Config, Driver, Node};

use crate::cluster::AgentCluster;
use crate::loss;
use crate::nats::{NatsClient, SUBJECT};
use crate::page::{self, format_number};
use crate::payload::random_payloads;
use crate::server::{ServerProcess, Setup, cpu_micros, serfling_binary};
use crate::step::{CONVERGENCE_TIMEOUT, PAYLOAD_BYTES};

/// The argument with which the benchmark runs inside the namespace.
pub(crate) const IN_NAMESPACE_ARG: &str = "--requests-in-namespace";
/// Exceeds a packet, so serfling sends it over TCP.
const LARGE_PAYLOAD_BYTES: usize = 4096;
const BATCH_SIZE: usize = 64;
const WARM_UP_DURATION: Duration = Duration::from_millis(300);
const STEP_DURATION: Duration = Duration::from_secs(3);
/// How long the bare UDP caller waits before it sends the unanswered requests again.
const UDP_RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// Sends this many requests concurrently, and returns when all are answered.
type Caller<'a> = dyn FnMut(usize) + 'a;

/// Runs [`measure_in_namespace`] in a child process that has its own network.
pub(crate) fn measure() {
    loss::run_in_namespace(IN_NAMESPACE_ARG);
}

/// Calls in batches for `duration`. Returns the latencies of the batches as a table cell, and the
/// calls per second.
fn measure_step(call: &mut Caller<'_>, batch_size: usize, duration: Duration) -> (String, String) {
    let started_at = Instant::now();
    let mut latencies = LatencyHistogram::default();
    while started_at.elapsed() < duration {
        let sent_at = Instant::now();
        call(batch_size);
        latencies.record(sent_at.elapsed().as_nanos() as u64, 1);
    }
    let rate = latencies.count() as f64 * batch_size as f64 / started_at.elapsed().as_secs_f64();
    let summary = latencies.summary();
    let [p50, p99] = [summary.p50, summary.p99].map(format_number);
    (format!("{p50} / {p99}"), format_number(rate))
}

/// Measures one system, which runs in this process if it has no `servers`. The loss spares
/// `spared_ports`.
fn measure_row(
    name: &str,
    servers: &[ServerProcess],
    spared_ports: &[u16],
    call: &mut Caller<'_>,
) -> Vec<String> {
    measure_step(call, 1, WARM_UP_DURATION);
    let (latencies, _) = measure_step(call, 1, STEP_DURATION);
    let cpu_before = cpu_micros(servers);
    let mut call_count = 0;
    let mut counted_call = |count| {
        call_count += count;
        call(count);
    };
    let (_, rate) = measure_step(&mut counted_call, BATCH_SIZE, STEP_DURATION);
    let cpu_per_call = match servers {
        [] => String::new(),
        _ => format_number((cpu_micros(servers) - cpu_before) / call_count as f64),
    };
    let (lossy_latencies, lossy_rate) =
        loss::with_loss(spared_ports, || measure_step(call, 1, STEP_DURATION));
    vec![
        name.to_owned(),
        latencies,
        rate,
        cpu_per_call,
        lossy_latencies,
        lossy_rate,
    ]
}

/// Runs `measure` on the first of two embedded nodes. The second node echoes from its own loop.
fn with_embedded_cluster<T>(measure: impl FnOnce(&Node, &mut Driver) -> T) -> T {
    let config = |index: usize| {
        Config::new(format!("n{index}"))
            .bind(([127, 0, 0, 1], 0).into())
            .query_size_limit(2 * LARGE_PAYLOAD_BYTES)
            .query_response_size_limit(2 * LARGE_PAYLOAD_BYTES)
    };
    let (caller, mut driver) = Node::new(config(0)).unwrap();
    let (handler, mut handler_driver) = Node::new(config(1).seeds([caller.addr()])).unwrap();
    let serve = handler.serve("echo").prefetch(BATCH_SIZE);
    let mut requests = handler_driver.block_on(serve).unwrap();
    let echo = thread::spawn(move || {
        while !handler_driver.is_stopped() {
            handler_driver.turn(None).unwrap();
            while let Ok(request) = requests.try_next() {
                request.respond(request.payload()).unwrap();
            }
            while handler_driver.poll_event().is_some() {}
        }
    });
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    while caller.members().len() < 2 || handler.members().len() < 2 {
        assert!(Instant::now() < deadline, "the cluster did not converge");
        driver.turn(Some(Duration::from_millis(1))).unwrap();
    }
    let measured = measure(&caller, &mut driver);
    drop(handler);
    echo.join().unwrap();
    measured
}

fn measure_embedded_requests(payload_bytes: usize) -> Vec<String> {
    let payloads = random_payloads(BATCH_SIZE, payload_bytes);
    with_embedded_cluster(|node, driver| {
        let name = format!("serfling, embedded, {payload_bytes} bytes");
        measure_row(&name, &[], &[], &mut |count| {
            let mut calls = Vec::new();
            for payload in &payloads[..count] {
                let mut call = node.request("n1", "echo", payload).into_future();
                assert!(call.try_wait().is_none());
                calls.push(call);
            }
            for (call, payload) in calls.into_iter().zip(&payloads) {
                assert_eq!(driver.block_on(call).unwrap().payload(), payload);
            }
        })
    })
}

fn measure_agents() -> Vec<String> {
    let cluster = AgentCluster::start(&serfling_binary(), 2, Setup::Bare, &[]);
    let caller = cluster.agents[0].connect();
    let worker = cluster.agents[1].connect();
    let mut requests = worker.serve("echo").prefetch(BATCH_SIZE).wait().unwrap();
    // The thread ends when the agent is killed.
    thread::spawn(move || {
        for request in requests.iter() {
            let _ = request.respond(request.payload());
        }
    });
    let payloads = random_payloads(BATCH_SIZE, PAYLOAD_BYTES);
    let name = format!("serfling, RPC clients, {PAYLOAD_BYTES} bytes");
    measure_row(&name, &cluster.agents, &cluster.rpc_ports(), &mut |count| {
        let mut calls = Vec::new();
        for payload in &payloads[..count] {
            let mut call = caller.request("n1", "echo", payload).into_future();
            // The first attempt sends the request.
            let early_result = call.try_wait();
            calls.push((early_result, call));
        }
        for ((early_result, call), payload) in calls.into_iter().zip(&payloads) {
            let result = early_result.unwrap_or_else(|| call.wait());
            assert_eq!(result.unwrap().payload(), payload);
        }
    })
}

fn measure_single_nats(payload_bytes: usize) -> Vec<String> {
    let servers = [ServerProcess::start_nats()];
    measure_nats("one server", &servers, &[], payload_bytes)
}

/// Each client has a server of its own, which takes the place of its agent. As with agents, the
/// loss therefore applies only between the servers.
fn measure_routed_nats(payload_bytes: usize) -> Vec<String> {
    let servers = ServerProcess::start_routed_nats(2);
    let client_ports = [servers[0].addr.port(), servers[1].addr.port()];
    measure_nats("routed", &servers, &client_ports, payload_bytes)
}

fn measure_nats(
    topology: &str,
    servers: &[ServerProcess],
    spared_ports: &[u16],
    payload_bytes: usize,
) -> Vec<String> {
    let (mut caller, handler) = NatsClient::connect_pair(servers);
    handler.spawn_echo();
    let payloads = random_payloads(BATCH_SIZE, payload_bytes);
    let name = format!("NATS, {topology}, {payload_bytes} bytes");
    measure_row(&name, servers, spared_ports, &mut |mut count| {
        for payload in &payloads[..count] {
            caller.request(SUBJECT, payload);
        }
        caller.flush().unwrap();
        while count > 0 {
            count -= caller.receive().unwrap();
        }
    })
}

/// Bare UDP resends after a fixed time, and has no protection against running a request twice.
fn measure_udp() -> Vec<String> {
    let caller = UdpSocket::bind("127.0.0.1:0").unwrap();
    let handler = UdpSocket::bind("127.0.0.1:0").unwrap();
    caller.connect(handler.local_addr().unwrap()).unwrap();
    caller.set_read_timeout(Some(UDP_RETRY_INTERVAL)).unwrap();
    // The thread ends with the process.
    thread::spawn(move || {
        let mut packet = [0; PAYLOAD_BYTES];
        while let Ok((_, from)) = handler.recv_from(&mut packet) {
            handler.send_to(&packet, from).unwrap();
        }
    });
    let mut round = 0_u64;
    measure_row("bare UDP", &[], &[], &mut |mut count| {
        while count > 0 {
            // The number of the round tells late responses apart.
            round += 1;
            let mut request = [0; PAYLOAD_BYTES];
            let mut response = [0; PAYLOAD_BYTES];
            request[..8].copy_from_slice(&round.to_be_bytes());
            for _ in 0..count {
                caller.send(&request).unwrap();
            }
            while count > 0 && caller.recv(&mut response).is_ok() {
                if response == request {
                    count -= 1;
                }
            }
        }
    })
}

/// Measures all systems, and writes the table.
pub(crate) fn measure_in_namespace() {
    loss::set_up_loopback();
    let rows = [
        measure_embedded_requests(PAYLOAD_BYTES),
        measure_embedded_requests(LARGE_PAYLOAD_BYTES),
        measure_agents(),
        measure_single_nats(PAYLOAD_BYTES),
        measure_single_nats(LARGE_PAYLOAD_BYTES),
        measure_routed_nats(PAYLOAD_BYTES),
        measure_routed_nats(LARGE_PAYLOAD_BYTES),
        measure_udp(),
    ];
    let headings = [
        "Request/reply",
        "One at a time: p50 / p99 in µs",
        &format!("Calls/s in batches of {BATCH_SIZE}"),
        "CPU time of the servers per call in batches, µs",
        "1% loss: p50 / p99 in µs",
        "1% loss: calls/s, one at a time",
    ];
    page::replace_table("requests", &headings, &rows);
}
