//! Measures the one-way latency of an event between two embedded nodes on loopback, beside the same path without
//! serfling.
//!
//! Each path sends one message per millisecond, so every thread on it is asleep when a message arrives. The paths are
//! measured in alternating rounds, so that they share any noise.

#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::net::UdpSocket;
use std::sync::LazyLock;
use std::thread;
use std::time::{Duration, Instant};

use serfling::{Config, Event, Node};

const ROUND_COUNT: usize = 5;
const MESSAGES_PER_ROUND: usize = 500;
const PAYLOAD_BYTES: usize = 64;

type Payload = [u8; PAYLOAD_BYTES];
/// Sends one round of messages, and returns their latencies.
type Path = fn() -> Vec<Duration>;

static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Yields one round of payloads, each stamped with the time at which it is yielded.
fn paced_payloads() -> impl Iterator<Item = Payload> {
    (0..MESSAGES_PER_ROUND).map(|_| {
        thread::sleep(Duration::from_millis(1));
        let mut payload = [b'x'; PAYLOAD_BYTES];
        payload[..8].copy_from_slice(&(EPOCH.elapsed().as_nanos() as u64).to_be_bytes());
        payload
    })
}

fn latency_of(payload: &[u8]) -> Duration {
    EPOCH.elapsed() - Duration::from_nanos(u64::from_be_bytes(*payload.first_chunk().unwrap()))
}

fn config(name: &str) -> Config {
    Config::new(name).bind(([127, 0, 0, 1], 0).into())
}

fn socket_pair() -> [UdpSocket; 2] {
    let [sender, receiver] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    sender.connect(receiver.local_addr().unwrap()).unwrap();
    [sender, receiver]
}

fn receive_round(socket: &UdpSocket) -> impl Iterator<Item = Payload> {
    (0..MESSAGES_PER_ROUND).map(|_| {
        let mut payload = [0; PAYLOAD_BYTES];
        socket.recv(&mut payload).unwrap();
        payload
    })
}

fn run_task<T>(task: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.unwrap().block_on(task)
}

fn bare_udp() -> Vec<Duration> {
    let [sender, receiver] = socket_pair();
    thread::spawn(move || paced_payloads().try_for_each(|payload| sender.send(&payload).map(drop)));
    Vec::from_iter(receive_round(&receiver).map(|payload| latency_of(&payload)))
}

fn own_loops() -> Vec<Duration> {
    let (receiver, mut driver) = Node::new(config("receiver")).unwrap();
    let sender_config = config("sender").seeds([receiver.addr()]);
    thread::spawn(move || {
        let (sender, mut driver) = Node::new(sender_config).unwrap();
        driver.block_on(sender.joined()).unwrap();
        for payload in paced_payloads() {
            driver.broadcast("bench", payload).unwrap();
            driver.turn(Some(Duration::ZERO)).unwrap();
            while driver.poll_event().is_some() {}
        }
    });
    let mut latencies = Vec::new();
    while latencies.len() < MESSAGES_PER_ROUND {
        driver.turn(None).unwrap();
        while let Some(Event::User(event)) = driver.poll_event() {
            latencies.push(latency_of(event.payload()));
        }
    }
    latencies
}

/// The threads and channels of `Node::start`, with nothing but a UDP socket between them.
fn bare_udp_threads() -> Vec<Duration> {
    let [sender, receiver] = socket_pair();
    let [(to_sender, outgoing), (to_task, incoming)] =
        [(); 2].map(|()| flume::unbounded::<Payload>());
    thread::spawn(move || {
        outgoing
            .iter()
            .try_for_each(|payload| sender.send(&payload).map(drop))
    });
    thread::spawn(move || receive_round(&receiver).try_for_each(|payload| to_task.send(payload)));
    thread::spawn(move || {
        run_task(async {
            for payload in paced_payloads() {
                to_sender.send_async(payload).await.unwrap();
            }
        });
    });
    run_task(async {
        let mut latencies = Vec::new();
        while let Ok(payload) = incoming.recv_async().await {
            latencies.push(latency_of(&payload));
        }
        latencies
    })
}

fn tasks() -> Vec<Duration> {
    let (receiver, mut events) = Node::start(config("receiver")).unwrap();
    let (sender, _) = Node::start(config("sender").seeds([receiver.addr()])).unwrap();
    thread::spawn(move || {
        run_task(async {
            sender.joined().await.unwrap();
            for payload in paced_payloads() {
                sender.broadcast("bench", payload).await.unwrap();
            }
        });
    });
    run_task(async {
        let mut latencies = Vec::new();
        while latencies.len() < MESSAGES_PER_ROUND
            && let Some(Event::User(event)) = events.next().await
        {
            latencies.push(latency_of(event.payload()));
        }
        latencies
    })
}

/// Returns the median and the 99th percentile, in microseconds.
fn percentiles(mut latencies: Vec<Duration>) -> [f64; 2] {
    latencies.sort_unstable();
    [50, 99].map(|percent| latencies[latencies.len() * percent / 100].as_secs_f64() * 1e6)
}

fn main() {
    let comparisons: [(&str, [Path; 2]); 2] = [
        ("own loop to own loop", [own_loops, bare_udp]),
        ("task to task", [tasks, bare_udp_threads]),
    ];
    println!("| Path | serfling, p50 / p99 in µs | Bare UDP | Ratio of p50 |");
    println!("|---|---|---|---|");
    for (name, paths) in comparisons {
        let mut latencies = [Vec::new(), Vec::new()];
        for _ in 0..ROUND_COUNT {
            for (path, latencies) in paths.iter().zip(&mut latencies) {
                latencies.extend(path());
            }
        }
        let [[p50, p99], [bare_p50, bare_p99]] = latencies.map(percentiles);
        let ratio = p50 / bare_p50;
        println!("| {name} | {p50:.0} / {p99:.0} | {bare_p50:.0} / {bare_p99:.0} | {ratio:.2} |");
    }
}
