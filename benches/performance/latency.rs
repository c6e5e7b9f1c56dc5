//! Measures the latency of an event between two embedded nodes on loopback, and writes three
//! tables:
//!
//! - One way, with one message per millisecond, so that every thread on the path is asleep when a
//!   message arrives. The baseline is the same path without serfling.
//! - The round trip between two threads that never sleep, beside an empty mio loop and bare
//!   UDP.
//! - One hop with both nodes on one thread, by the size of the payload.
//!
//! The rows of a table are measured in alternating rounds, so that they share any noise.

use std::net::UdpSocket;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serfling::{Config, Event, Node};

use crate::payload::random_payloads;
use crate::step::PAYLOAD_BYTES;
use crate::{drivers, page};

const ROUND_COUNT: usize = 5;
const MESSAGES_PER_ROUND: usize = 500;
const ROUND_TRIPS_PER_ROUND: usize = 4000;
const ROUND_TRIP_INTERVAL: Duration = Duration::from_micros(500);
const HOP_PAYLOAD_SIZES: [usize; 3] = [64, 300, 1000];
const HOPS_PER_SIZE: usize = 300;
const HOP_INTERVAL: Duration = Duration::from_millis(10);

type Payload = [u8; PAYLOAD_BYTES];
/// Sends one round of messages, and returns their latencies.
type Path = fn() -> Vec<Duration>;

static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Waits until the next message is due, and returns `payload` stamped with the current time.
fn pace(payload: &[u8]) -> Payload {
    let mut stamped = Payload::try_from(payload).unwrap();
    thread::sleep(Duration::from_millis(1));
    let now_nanos = EPOCH.elapsed().as_nanos() as u64;
    stamped[..8].copy_from_slice(&now_nanos.to_be_bytes());
    stamped
}

fn payloads_of_round() -> Vec<Vec<u8>> {
    random_payloads(MESSAGES_PER_ROUND, PAYLOAD_BYTES)
}

fn latency_of(payload: &[u8]) -> Duration {
    let sent_at_nanos = u64::from_be_bytes(*payload.first_chunk().unwrap());
    EPOCH.elapsed() - Duration::from_nanos(sent_at_nanos)
}

fn config(name: &str) -> Config {
    Config::new(name).bind(([127, 0, 0, 1], 0).into())
}

fn socket_pair() -> [UdpSocket; 2] {
    let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
    let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
    sender.connect(receiver.local_addr().unwrap()).unwrap();
    [sender, receiver]
}

fn receive(socket: &UdpSocket) -> Payload {
    let mut payload = [0; PAYLOAD_BYTES];
    socket.recv(&mut payload).unwrap();
    payload
}

fn run_task<T>(task: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.unwrap().block_on(task)
}

fn bare_udp() -> Vec<Duration> {
    let [sender, receiver] = socket_pair();
    thread::spawn(move || {
        for payload in payloads_of_round() {
            sender.send(&pace(&payload)).unwrap();
        }
    });
    let mut latencies = Vec::new();
    for _ in 0..MESSAGES_PER_ROUND {
        let payload = receive(&receiver);
        latencies.push(latency_of(&payload));
    }
    latencies
}

fn own_loops() -> Vec<Duration> {
    let (receiver, mut driver) = Node::new(config("receiver")).unwrap();
    let sender_config = config("sender").seeds([receiver.addr()]);
    thread::spawn(move || {
        let (sender, mut driver) = Node::new(sender_config).unwrap();
        driver.block_on(sender.joined()).unwrap();
        for payload in payloads_of_round() {
            let payload = pace(&payload);
            driver.try_broadcast("bench", payload).unwrap();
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
    let (to_sender, outgoing) = flume::unbounded::<Payload>();
    let (to_task, incoming) = flume::unbounded::<Payload>();
    thread::spawn(move || {
        for payload in outgoing {
            sender.send(&payload).unwrap();
        }
    });
    thread::spawn(move || {
        for _ in 0..MESSAGES_PER_ROUND {
            to_task.send(receive(&receiver)).unwrap();
        }
    });
    thread::spawn(move || {
        run_task(async {
            for payload in payloads_of_round() {
                let payload = pace(&payload);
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
            for payload in payloads_of_round() {
                let payload = pace(&payload);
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

/// Times round trips while a second thread spins in `echo`. `exchange` sends its argument, if any,
/// and returns whether the reply has arrived.
fn spin(
    mut exchange: impl FnMut(Option<&[u8]>) -> bool,
    mut echo: impl FnMut() + Send,
) -> Vec<Duration> {
    let payload = drivers::json_payload(PAYLOAD_BYTES);
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                echo();
            }
        });
        let mut latencies = Vec::new();
        for _ in 0..ROUND_TRIPS_PER_ROUND {
            let started_at = Instant::now();
            let mut has_reply = exchange(Some(&payload));
            while !has_reply {
                has_reply = exchange(None);
            }
            latencies.push(started_at.elapsed());
            while started_at.elapsed() < ROUND_TRIP_INTERVAL {
                exchange(None);
            }
        }
        is_done.store(true, Ordering::Relaxed);
        latencies
    })
}

fn spinning_udp() -> Vec<Duration> {
    let [near, far] = socket_pair();
    near.set_nonblocking(true).unwrap();
    far.set_nonblocking(true).unwrap();
    let exchange = |ping: Option<&[u8]>| {
        if let Some(ping) = ping {
            near.send(ping).unwrap();
        }
        near.recv(&mut [0; PAYLOAD_BYTES]).is_ok()
    };
    spin(exchange, || {
        let mut payload = [0; PAYLOAD_BYTES];
        if let Ok((len, from)) = far.recv_from(&mut payload) {
            far.send_to(&payload[..len], from).unwrap();
        }
    })
}

/// An event loop without a protocol, which makes the same system calls as a node that spins.
struct EmptyLoop {
    poll: mio::Poll,
    events: mio::Events,
    socket: mio::net::UdpSocket,
}

impl EmptyLoop {
    fn new() -> Self {
        let poll = mio::Poll::new().unwrap();
        let mut socket = mio::net::UdpSocket::bind(([127, 0, 0, 1], 0).into()).unwrap();
        poll.registry()
            .register(&mut socket, mio::Token(0), mio::Interest::READABLE)
            .unwrap();
        Self {
            poll,
            events: mio::Events::with_capacity(1),
            socket,
        }
    }

    /// Polls without waiting, and returns the packet that has arrived, if any.
    fn turn(&mut self) -> Option<Payload> {
        self.poll
            .poll(&mut self.events, Some(Duration::ZERO))
            .unwrap();
        if self.events.is_empty() {
            return None;
        }
        // Readiness is edge-triggered, so the loop must read until the socket would block.
        let mut received = None;
        let mut payload = [0; PAYLOAD_BYTES];
        while self.socket.recv_from(&mut payload).is_ok() {
            received = Some(payload);
        }
        received
    }
}

fn spinning_empty_loops() -> Vec<Duration> {
    let mut near = EmptyLoop::new();
    let mut far = EmptyLoop::new();
    let near_addr = near.socket.local_addr().unwrap();
    let far_addr = far.socket.local_addr().unwrap();
    let exchange = |ping: Option<&[u8]>| {
        if let Some(ping) = ping {
            near.socket.send_to(ping, far_addr).unwrap();
        }
        near.turn().is_some()
    };
    spin(exchange, || {
        if let Some(payload) = far.turn() {
            far.socket.send_to(&payload, near_addr).unwrap();
        }
    })
}

fn spinning_drivers() -> Vec<Duration> {
    let [(_near_node, mut near), (_far_node, mut far)] = drivers::start_pair(|config| config);
    let exchange = |ping: Option<&[u8]>| {
        if let Some(ping) = ping {
            near.try_broadcast("ping", ping).unwrap();
        }
        drivers::poll(&mut near).is_some()
    };
    spin(exchange, || {
        if let Some(payload) = drivers::poll(&mut far) {
            far.try_broadcast("pong", payload).unwrap();
        }
    })
}

/// Returns the latencies of single hops for each payload size.
fn hops_by_size() -> [Vec<Duration>; 3] {
    let [(_near_node, mut near), (_far_node, mut far)] =
        drivers::start_pair(|config| config.user_event_size_limit(4096));
    let mut sizes = HOP_PAYLOAD_SIZES.map(|len| (drivers::json_payload(len), Vec::new()));
    for _ in 0..HOPS_PER_SIZE {
        for (payload, latencies) in &mut sizes {
            let started_at = Instant::now();
            drivers::hop(&mut near, &mut far, payload);
            latencies.push(started_at.elapsed());
            while started_at.elapsed() < HOP_INTERVAL {
                drivers::poll(&mut near);
                drivers::poll(&mut far);
            }
        }
    }
    sizes.map(|(_, latencies)| latencies)
}

/// Returns the 50th, 99th and 99.9th percentile, in microseconds.
fn percentiles(mut latencies: Vec<Duration>) -> [f64; 3] {
    latencies.sort_unstable();
    [500, 990, 999]
        .map(|per_mille| latencies[latencies.len() * per_mille / 1000].as_secs_f64() * 1e6)
}

/// Measures the paths in alternating rounds, and returns the percentiles of each.
fn compare<const N: usize>(paths: [Path; N]) -> [[f64; 3]; N] {
    let mut latencies = [const { Vec::new() }; N];
    for _ in 0..ROUND_COUNT {
        for (path, latencies) in paths.iter().zip(&mut latencies) {
            latencies.extend(path());
        }
    }
    latencies.map(percentiles)
}

fn compare_one_way(name: &str, path: Path, bare_path: Path) -> Vec<String> {
    let [[p50, p99, _], [bare_p50, bare_p99, _]] = compare([path, bare_path]);
    vec![
        name.to_owned(),
        format!("{p50:.0} / {p99:.0}"),
        format!("{bare_p50:.0} / {bare_p99:.0}"),
        format!("{:.2}", p50 / bare_p50),
    ]
}

fn measure_one_way() {
    let rows = [
        compare_one_way(
            "From the application's own loop to another",
            own_loops,
            bare_udp,
        ),
        compare_one_way(
            "From task to task, with `Node::start`",
            tasks,
            bare_udp_threads,
        ),
    ];
    let headings = [
        "One way",
        "serfling: p50 / p99 in µs",
        "Bare UDP",
        "Ratio of p50",
    ];
    page::replace_table("one-way", &headings, &rows);
}

fn measure_round_trips() {
    let names = ["serfling", "Empty mio loop", "Bare UDP"];
    let results = compare([spinning_drivers, spinning_empty_loops, spinning_udp]);
    let mut rows = Vec::new();
    for (name, [p50, p99, p999]) in names.into_iter().zip(results) {
        rows.push(vec![
            name.to_owned(),
            format!("{p50:.1}"),
            format!("{p99:.1}"),
            format!("{p999:.1}"),
        ]);
    }
    let headings = ["Spinning round trip", "p50 in µs", "p99", "p99.9"];
    page::replace_table("round-trip", &headings, &rows);
}

fn measure_hops() {
    let mut rows = Vec::new();
    for (len, latencies) in HOP_PAYLOAD_SIZES.into_iter().zip(hops_by_size()) {
        let [p50, p99, _] = percentiles(latencies);
        rows.push(vec![
            format!("{len} bytes"),
            format!("{p50:.1}"),
            format!("{p99:.1}"),
        ]);
    }
    page::replace_table("hop", &["One hop", "p50 in µs", "p99"], &rows);
}

/// Measures all paths, and writes the tables.
pub(crate) fn measure() {
    measure_one_way();
    measure_round_trips();
    measure_hops();
}
