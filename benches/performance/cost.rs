//! Measures the highest rate of events from one publisher to one subscriber, and its cost in CPU
//! time, for two agents beside NATS.

use std::time::{Duration, Instant};

use serfling::internal::tools::bench::{BenchPlan, Workload};

use crate::baseline::{self, BrokerTransport};
use crate::cluster::AgentCluster;
use crate::page::{self, format_number};
use crate::run_plan;
use crate::server::{cpu_micros, serfling_binary};
use crate::step::PAYLOAD_BYTES;

const ROUND_COUNT: usize = 3;
const FLOOD_DURATION: Duration = Duration::from_secs(4);
/// A broker's flood is a fixed number of messages, all of which are overdue from the start.
const BROKER_MESSAGE_COUNT: u64 = 2_000_000;
const BROKER_SCHEDULE: Duration = Duration::from_millis(100);

struct FloodReport {
    events_per_second: f64,
    /// The CPU time of all servers together.
    cpu_micros_per_event: f64,
}

type Flood = fn() -> FloodReport;

fn flood_agents() -> FloodReport {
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
    let event_count = report.overall.delivered as f64;
    FloodReport {
        // As for the brokers, the flood lasts until its last delivery.
        events_per_second: report.overall.delivered_per_second,
        cpu_micros_per_event: (cpu_micros(&agents) - cpu_before) / event_count,
    }
}

fn flood_broker(broker: &BrokerTransport) -> FloodReport {
    let cpu_before = cpu_micros(&broker.servers);
    let started_at = Instant::now();
    let rate = BROKER_MESSAGE_COUNT * 1000 / BROKER_SCHEDULE.as_millis() as u64;
    let report = baseline::measure_step(broker, rate, BROKER_SCHEDULE);
    let elapsed = started_at.elapsed() - baseline::START_DELAY;
    assert_eq!(report.lost_count, 0);
    let event_count = BROKER_MESSAGE_COUNT as f64;
    FloodReport {
        events_per_second: event_count / elapsed.as_secs_f64(),
        cpu_micros_per_event: (cpu_micros(&broker.servers) - cpu_before) / event_count,
    }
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
    let mut reports_by_system = systems.map(|_| Vec::new());
    for _ in 0..ROUND_COUNT {
        for ((_, flood), reports) in systems.iter().zip(&mut reports_by_system) {
            reports.push(flood());
        }
    }
    let mut rows = Vec::new();
    for ((name, _), mut reports) in systems.into_iter().zip(reports_by_system) {
        reports.sort_by(|left, right| left.events_per_second.total_cmp(&right.events_per_second));
        let median = &reports[ROUND_COUNT / 2];
        rows.push(vec![
            name.to_owned(),
            format_number(median.events_per_second),
            format_number(median.cpu_micros_per_event),
        ]);
    }
    let headings = ["Flood", "Events/s", "CPU time of the servers per event, µs"];
    page::replace_table("flood", &headings, &rows);
}
