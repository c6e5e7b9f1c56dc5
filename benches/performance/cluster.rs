//! Events from one node to all others. All processes share the machine's CPUs.

use std::time::{Duration, Instant};

use serfling::bench::{Chart, LatencySummary, Plan, Series, Workload};
use serfling::model::MemberStatus;

use crate::baseline::{self, Broker, Relay, Transport, Udp};
use crate::embedded::Embedded;
use crate::page::{self, number};
use crate::run;
use crate::server::{SERF, SERFLING, Server};

pub(crate) const PAYLOAD_BYTES: usize = 64;
pub(crate) const STEP_DURATION: Duration = Duration::from_millis(1500);
const SIZES: [usize; 3] = [2, 5, 20];
/// Events per second. The first two are always measured, and the others until one is not sustained.
const RATES: [u64; 9] = [
    100, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000,
];
const P99_BOUND_MICROS: f64 = 200_000.0;
/// The configuration of the agents whose rate limit is raised.
const RAISED: &str = r#"{"broadcast_rate": 67108864}"#;
pub(crate) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// The result of sending events at one rate.
pub(crate) struct Step {
    pub(crate) rate: u64,
    /// Accepted events per second.
    pub(crate) achieved: f64,
    pub(crate) latencies: LatencySummary,
    pub(crate) lost: u64,
}

impl Step {
    fn is_sustained(&self) -> bool {
        let is_on_schedule = self.achieved >= 0.95 * self.rate as f64;
        is_on_schedule && self.lost == 0 && self.latencies.p99 <= P99_BOUND_MICROS
    }

    fn latency_cell(&self) -> String {
        let [p50, p99] = [self.latencies.p50, self.latencies.p99].map(|it| number(it / 1e3));
        match self.lost {
            0 => format!("{p50} / {p99}"),
            lost => format!("{p50} / {p99} ({lost} lost)"),
        }
    }
}

/// Agents that know each other. The first sends, and the others listen.
struct Cluster(Vec<Server>);

impl Cluster {
    /// Starts all agents at the same time, and waits until each lists all others as alive.
    fn start(program: &str, size: usize, flags: &[&str]) -> Self {
        let seed = Server::spawn_agent(program, "n0", flags).ready();
        let join = format!("-retry-join=127.0.0.1:{}", seed.gossip_port);
        let flags = [flags, &[&join]].concat();
        let spawn = |index| Server::spawn_agent(program, &format!("n{index}"), &flags);
        let others: Vec<_> = (1..size).map(spawn).collect();
        let agents = std::iter::once(seed).chain(others).map(Server::ready);
        let agents: Vec<_> = agents.collect();
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        for agent in &agents {
            let mut client = agent.connect();
            let mut alive = || {
                let members = client.members().unwrap().into_iter();
                members
                    .filter(|it| it.status == MemberStatus::Alive)
                    .count()
            };
            while alive() < size {
                assert!(Instant::now() < deadline, "the cluster did not converge");
                std::thread::sleep(Duration::from_millis(50));
            }
        }
        Self(agents)
    }

    /// Sends events at this rate, or as fast as the agent accepts them.
    fn send(&self, rate: Option<u64>) -> Step {
        let report = run(&Plan {
            listeners: self.0[1..].iter().map(Server::options).collect(),
            clients: 1,
            depth: 256,
            subscribers: 1,
            payload_bytes: PAYLOAD_BYTES,
            rate,
            duration: STEP_DURATION,
            timeout: Duration::from_secs(3),
            ..Plan::new(self.0[0].options(), Workload::Event)
        });
        // Slow deliveries extend the run, but do not lower the rate at which events were accepted.
        let achieved = match rate {
            Some(rate) if report.has_reached_rate() => rate as f64,
            _ => report.total.answered_per_second,
        };
        Step {
            rate: rate.unwrap_or_default(),
            achieved,
            latencies: report.total.response,
            lost: report.totals.lost,
        }
    }
}

fn ramp_up(measure: impl Fn(u64) -> Step) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for rate in RATES {
        if steps.len() >= 2 && !steps.iter().all(Step::is_sustained) {
            break;
        }
        steps.push(measure(rate));
    }
    steps
}

fn ramp_up_baseline(transport: &impl Transport) -> Vec<Step> {
    ramp_up(|rate| baseline::measure(transport, rate))
}

pub(crate) fn events() {
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, RAISED).unwrap();
    let raised = format!("-config-file={}", config.path().display());
    let mut overload = Vec::new();
    for size in SIZES {
        let mut systems = vec![("serfling, embedded", ramp_up_baseline(&Embedded::new(size)))];
        for (name, flags) in [
            ("serfling", &[][..]),
            ("serfling, limit raised", &[&*raised]),
        ] {
            let cluster = Cluster::start(SERFLING, size, flags);
            systems.push((name, ramp_up(|rate| cluster.send(Some(rate)))));
            let step = cluster.send(None);
            let load = format!("{name}, {size} nodes");
            overload.push(vec![load, number(step.achieved), step.latency_cell()]);
        }
        let serf = Cluster::start(SERF, size, &[]);
        systems.push(("Serf", ramp_up(|rate| serf.send(Some(rate)))));
        drop(serf);
        systems.push(("bare UDP", ramp_up_baseline(&Udp::new(size - 1))));
        systems.push(("bare relay", ramp_up_baseline(&Relay::new(size - 1))));
        systems.push(("Redis", ramp_up_baseline(&Broker::redis(size - 1))));
        systems.push(("NATS", ramp_up_baseline(&Broker::nats(size - 1))));
        write_results(size, &systems);
    }
    let heading = ["Cluster", "Accepted events/s", "p50 / p99 in ms"];
    page::replace_table("overload", &heading, &overload);
}

fn write_results(size: usize, systems: &[(&str, Vec<Step>)]) {
    let rows = systems.iter().map(|(name, steps)| {
        let sustained = steps.iter().take_while(|step| step.is_sustained()).last();
        let ceiling = match sustained.map(|step| step.rate) {
            None => format!("below {}", RATES[0]),
            Some(rate) if RATES.ends_with(&[rate]) => format!("{} or more", number(rate as f64)),
            Some(rate) => number(rate as f64),
        };
        let [slow, fast] = [&steps[0], &steps[1]].map(Step::latency_cell);
        vec![(*name).to_owned(), slow, fast, ceiling]
    });
    let heading = [
        &format!("{size} nodes"),
        "100/s: p50 / p99 in ms",
        "1,000/s: p50 / p99 in ms",
        "Highest sustained events/s",
    ];
    let name = format!("cluster-{size}");
    page::replace_table(&name, &heading, &rows.collect::<Vec<_>>());
    let series = systems.iter().map(|(name, steps)| {
        let points = steps.iter().map(|step| (step.achieved, step.latencies.p99));
        Series {
            name: (*name).to_owned(),
            points: points.collect(),
        }
    });
    let chart = Chart {
        title: format!("Events of {PAYLOAD_BYTES} bytes in a cluster of {size}"),
        throughput_label: "accepted events per second".to_owned(),
        latency_label: "p99 end-to-end latency".to_owned(),
        series: series.collect(),
    };
    page::write_chart(&format!("performance-{name}.svg"), &chart);
}

/// Many agents that start at the same time, as after a power failure.
pub(crate) fn startup() {
    let rows = [100, 300].map(|size| {
        let start = Instant::now();
        let cluster = Cluster::start(SERFLING, size, &[]);
        let seconds = number(start.elapsed().as_secs_f64());
        vec![
            size.to_string(),
            seconds,
            cluster.send(Some(2)).latency_cell(),
        ]
    });
    let heading = [
        "Agents",
        "Seconds until all know all",
        "Events right afterwards: p50 / p99 in ms",
    ];
    page::replace_table("startup", &heading, &rows);
}
