//! Measures the highest rate of events from one publisher to one subscriber, and its cost in CPU
//! time, for two agents beside NATS.

use std::time::{Duration, Instant};

use serfling::internal::tools::bench::{BenchPlan, Workload};

use crate::baseline::{self, BrokerTransport};
use crate::cluster::AgentCluster;
use crate::page::{self, format_number};
use crate::run_plan;
use crate::server::{ServerProcess, serfling_binary};
use crate::step::PAYLOAD_BYTES;

const ROUND_COUNT: usize = 3;
const FLOOD_DURATION: Duration = Duration::from_secs(4);
/// A broker's flood is a fixed number of messages, all of which are overdue from the start.
const BROKER_MESSAGE_COUNT: u64 = 2_000_000;
const BROKER_SCHEDULE: Duration = Duration::from_millis(100);

/// Returns the events per second, and the servers' CPU time per event in microseconds.
type Flood = fn() -> [f64; 2];

fn cpu_micros(servers: &[ServerProcess]) -> f64 {
    let cpu_time: Duration = servers.iter().map(ServerProcess::cpu_time).sum();
    cpu_time.as_secs_f64() * 1e6
}

fn flood_agents() -> [f64; 2] {
    let agents = AgentCluster::start(&serfling_binary(), 2, &[]).agents;
    let plan = BenchPlan {
        listeners: vec![agents[1].client_options()],
        client_count: 1,
        pipeline_depth: 1024,
        subscribers_per_agent: 1,
        payload_bytes: PAYLOAD_BYTES,
        duration: FLOOD_DURATION,
        ..BenchPlan::new(agents[0].client_options(), Workload::Event)
    };
    // The rate limits apply for a probe interval after a join, so the first flood does not count.
    run_plan(&plan);
    let cpu_before = cpu_micros(&agents);
    let report = run_plan(&plan);
    assert_eq!(report.counters.lost, 0);
    let rate = report.overall.completed_per_second;
    let event_count = rate * FLOOD_DURATION.as_secs_f64();
    [rate, (cpu_micros(&agents) - cpu_before) / event_count]
}

fn flood_broker(broker: &BrokerTransport) -> [f64; 2] {
    let (cpu_before, started_at) = (cpu_micros(&broker.servers), Instant::now());
    let rate = BROKER_MESSAGE_COUNT * 1000 / BROKER_SCHEDULE.as_millis() as u64;
    let report = baseline::measure_step(broker, rate, BROKER_SCHEDULE);
    let elapsed = started_at.elapsed() - baseline::START_DELAY;
    assert_eq!(report.lost_count, 0);
    let event_count = BROKER_MESSAGE_COUNT as f64;
    let cpu_per_event = (cpu_micros(&broker.servers) - cpu_before) / event_count;
    [event_count / elapsed.as_secs_f64(), cpu_per_event]
}

/// Floods the systems in alternating rounds, and writes the table of the median rounds.
pub(crate) fn measure() {
    let systems: [(&str, Flood); 3] = [
        ("serfling, two agents", flood_agents),
        ("NATS, two routed servers", || {
            flood_broker(&BrokerTransport::routed_nats(1))
        }),
        ("NATS, one server", || {
            flood_broker(&BrokerTransport::nats(1))
        }),
    ];
    let rounds = [(); ROUND_COUNT].map(|()| systems.map(|(_, flood)| flood()));
    let rows = systems.iter().enumerate().map(|(index, (name, _))| {
        let mut results = rounds.map(|round| round[index]);
        results.sort_by(|left, right| left[0].total_cmp(&right[0]));
        let [rate, cpu_micros] = results[ROUND_COUNT / 2].map(format_number);
        vec![(*name).to_owned(), rate, cpu_micros]
    });
    let headings = ["Flood", "Events/s", "CPU time of the servers per event, µs"];
    page::replace_table("flood", &headings, &Vec::from_iter(rows));
}
