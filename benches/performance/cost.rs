//! Measures the servers' CPU time per event and per request between two nodes, in a flood and at a
//! low rate, for bare and installed agents beside core NATS and JetStream.
//!
//! All systems stay up, and take turns in each round, so that a change of the machine's speed
//! affects them alike. A flood is a closed loop with many messages in flight.

use std::thread;
use std::time::{Duration, Instant};

use serfling::internal::tools::bench::{BenchPlan, Workload};

use crate::cluster::AgentCluster;
use crate::nats::{NatsClient, STORED_SUBJECT, SUBJECT};
use crate::page::{self, format_number};
use crate::payload::random_payloads;
use crate::run_plan;
use crate::server::{ServerProcess, Setup, cpu_micros, serfling_binary};
use crate::step::PAYLOAD_BYTES;

const ROUND_COUNT: usize = 7;
const STEP_DURATION: Duration = Duration::from_secs(1);
const LOW_RATE: u64 = 1000;
const EVENTS_IN_FLIGHT: usize = 8192;
const REQUESTS_IN_FLIGHT: usize = 256;
const PAYLOAD_COUNT: usize = 256;

#[derive(Clone, Copy)]
struct Load {
    in_flight_max: usize,
    /// Messages per second, or `None` for a flood.
    rate: Option<u64>,
}

/// Applies a load for [`STEP_DURATION`], and returns how many messages have arrived.
type Generator = Box<dyn FnMut(Load) -> u64>;

struct System {
    name: &'static str,
    servers: Vec<ServerProcess>,
    generate: Generator,
}

impl System {
    /// Returns the messages per second, and the CPU time of all servers per message in µs.
    fn measure(&mut self, load: Load) -> (f64, f64) {
        let cpu_before = cpu_micros(&self.servers);
        let started_at = Instant::now();
        let count = (self.generate)(load) as f64;
        let rate = count / started_at.elapsed().as_secs_f64();
        (rate, (cpu_micros(&self.servers) - cpu_before) / count)
    }
}

fn start_agents(name: &'static str, setup: Setup, workload: Workload) -> System {
    let servers = AgentCluster::start(&serfling_binary(), 2, setup, &[]).agents;
    let sender = servers[0].client_options();
    let listener = servers[1].client_options();
    let generate = move |load: Load| {
        let report = run_plan(&BenchPlan {
            listeners: vec![listener.clone()],
            client_count: 1,
            pipeline_depth: load.in_flight_max,
            rate: load.rate,
            node: "n1".to_owned(),
            subscribers_per_agent: 1,
            payload_bytes: PAYLOAD_BYTES,
            duration: STEP_DURATION,
            ..BenchPlan::new(sender.clone(), workload)
        });
        assert_eq!(report.counters.lost, 0);
        assert_eq!(report.counters.errors, 0);
        report.overall.completed
    };
    System {
        name,
        servers,
        generate: Box::new(generate),
    }
}

/// The way of a message through NATS.
#[derive(Clone, Copy, PartialEq)]
enum Path {
    Event,
    /// An event that JetStream stores and acknowledges.
    StoredEvent,
    Request,
}

fn start_nats(name: &'static str, servers: Vec<ServerProcess>, path: Path) -> System {
    let (mut publisher, subscriber) = NatsClient::connect_pair(&servers);
    if path == Path::StoredEvent {
        publisher.set_up_jetstream();
    }
    let mut subscriber = match path {
        Path::Request => {
            subscriber.spawn_echo();
            None
        }
        Path::Event | Path::StoredEvent => Some(subscriber),
    };
    let generate = move |load| load_nats(path, load, &mut publisher, subscriber.as_mut());
    System {
        name,
        servers,
        generate: Box::new(generate),
    }
}

/// Keeps messages in flight until [`STEP_DURATION`] has passed, and returns their number once all
/// have arrived. Responses arrive at the publisher, and events at the subscriber.
fn load_nats(
    path: Path,
    load: Load,
    publisher: &mut NatsClient,
    mut subscriber: Option<&mut NatsClient>,
) -> u64 {
    let payloads = random_payloads(PAYLOAD_COUNT, PAYLOAD_BYTES);
    let started_at = Instant::now();
    let mut sent_count = 0;
    let mut arrived_count = 0;
    let mut ack_count = 0;
    while started_at.elapsed() < STEP_DURATION || arrived_count < sent_count {
        let mut due_count = arrived_count + load.in_flight_max;
        if let Some(rate) = load.rate {
            let due_at = started_at + Duration::from_secs(sent_count as u64) / rate as u32;
            thread::sleep(due_at.saturating_duration_since(Instant::now()));
            due_count = sent_count + 1;
        }
        if started_at.elapsed() >= STEP_DURATION {
            due_count = sent_count;
        }
        for index in sent_count..due_count {
            let payload = &payloads[index % payloads.len()];
            match path {
                Path::Event => publisher.publish(SUBJECT, payload),
                Path::StoredEvent => publisher.request(STORED_SUBJECT, payload),
                Path::Request => publisher.request(SUBJECT, payload),
            }
        }
        sent_count = due_count;
        publisher.flush().unwrap();
        if arrived_count < sent_count {
            let receiver = subscriber.as_deref_mut().unwrap_or(publisher);
            arrived_count += receiver.receive().unwrap();
        }
        while path == Path::StoredEvent && ack_count < arrived_count {
            ack_count += publisher.receive().unwrap();
        }
    }
    arrived_count as u64
}

fn median(values: impl Iterator<Item = f64>) -> String {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    format_number(values[values.len() / 2])
}

/// Measures the systems, and writes the table of their medians.
fn measure_table(kind: &str, in_flight_max: usize, systems: &mut [System]) {
    let [flood, trickle] = [None, Some(LOW_RATE)].map(|rate| Load {
        in_flight_max,
        rate,
    });
    let mut rounds_by_system = vec![Vec::new(); systems.len()];
    // An agent's rate limits apply for a probe interval after a join, so this flood does not count.
    for system in &mut *systems {
        system.measure(flood);
    }
    for _ in 0..ROUND_COUNT {
        for (system, rounds) in systems.iter_mut().zip(&mut rounds_by_system) {
            let (flood_rate, flood_micros) = system.measure(flood);
            let (_, trickle_micros) = system.measure(trickle);
            rounds.push([flood_rate, flood_micros, trickle_micros]);
        }
    }
    let mut rows = Vec::new();
    for (system, rounds) in systems.iter().zip(rounds_by_system) {
        let cells = (0..3).map(|column| median(rounds.iter().map(|round| round[column])));
        rows.push([system.name.to_owned()].into_iter().chain(cells).collect());
    }
    let headings = [
        kind,
        "Flood: messages/s",
        "Flood: CPU time in µs",
        "1,000/s: CPU time in µs",
    ];
    page::replace_table(&format!("cost-{}", kind.to_lowercase()), &headings, &rows);
}

pub(crate) fn measure() {
    let start_with_core_nats = |workload, path| {
        let routed = ServerProcess::start_routed_nats(2);
        let with_tls = ServerProcess::start_routed_nats_with_tls(2);
        let single = vec![ServerProcess::start_nats()];
        vec![
            start_agents("serfling, two bare agents", Setup::Bare, workload),
            start_agents("serfling, two installed agents", Setup::Installed, workload),
            start_nats("Core NATS, two routed servers", routed, path),
            start_nats("Core NATS, two routed servers with TLS", with_tls, path),
            start_nats("Core NATS, one server", single, path),
        ]
    };
    let dir = tempfile::tempdir().unwrap();
    let mut systems = start_with_core_nats(Workload::Event, Path::Event);
    systems.push(start_nats(
        "JetStream in memory, two routed servers",
        ServerProcess::start_jetstream(dir.path()),
        Path::StoredEvent,
    ));
    measure_table("Events", EVENTS_IN_FLIGHT, &mut systems);
    systems = start_with_core_nats(Workload::Request, Path::Request);
    measure_table("Requests", REQUESTS_IN_FLIGHT, &mut systems);
}
