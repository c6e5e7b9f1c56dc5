//! Measures the latency of events under random packet loss, beside Redis and NATS under the same
//! loss.
//!
//! The benchmark runs again in a private network namespace, where nftables drops packets on the
//! loopback interface. The loss applies to the traffic that would cross a network: between agents,
//! and between a broker and its clients. It spares the connections between an agent and its
//! clients, which share a host.

use std::process::Command;
use std::time::Duration;

use crate::baseline::{self, BrokerTransport};
use crate::cluster::AgentCluster;
use crate::embedded::EmbeddedCluster;
use crate::page;
use crate::server::{Setup, serfling_binary};
use crate::step::StepReport;

/// The argument with which the benchmark runs inside the namespace.
pub(crate) const IN_NAMESPACE_ARG: &str = "--loss-in-namespace";
const NODE_COUNT: usize = 5;
const LOSS_PERCENT: u32 = 1;
const EVENT_RATES: [u64; 3] = [100, 1_000, 10_000];
/// Longer than the other benchmarks' steps, because the 99th percentile depends on rare
/// combinations of losses.
const STEP_DURATION: Duration = Duration::from_secs(8);
/// Repairs are timed by the round-trip time, which the first probes measure.
const WARM_UP_DURATION: Duration = Duration::from_secs(3);

fn run_shell(script: &str) {
    let script = format!("PATH=$PATH:/usr/sbin; {script}");
    let status = Command::new("sh").args(["-c", &script]).status().unwrap();
    assert!(status.success(), "failed: {script}");
}

/// Runs [`measure_in_namespace`] in a child process that has its own network.
pub(crate) fn measure_latency() {
    run_in_namespace(IN_NAMESPACE_ARG);
}

/// Runs this binary with the argument `arg` in a new network namespace.
pub(crate) fn run_in_namespace(arg: &str) {
    let mut unshare = Command::new("unshare");
    unshare.args(["--net", "--map-root-user"]);
    unshare.arg(std::env::current_exe().unwrap()).arg(arg);
    let status = unshare
        .status()
        .expect("failed to run unshare; install util-linux");
    assert!(
        status.success(),
        "the benchmark needs user namespaces, iproute2 and nftables"
    );
}

pub(crate) fn set_up_loopback() {
    // Without Ethernet's packet size, one loss would take many segments with it.
    run_shell("ip link set lo mtu 1500 gso_max_segs 1 up");
}

/// Runs `measure` while packets are dropped, except those from and to `spared_ports`.
pub(crate) fn with_loss<T>(spared_ports: &[u16], measure: impl FnOnce() -> T) -> T {
    let spare = |port| format!("tcp sport {port} accept; tcp dport {port} accept; ");
    let spare_rules: String = spared_ports.iter().map(spare).collect();
    run_shell(&format!(
        "nft 'table ip loss {{ chain input {{ type filter hook input priority 0; {spare_rules}numgen random mod 100 < {LOSS_PERCENT} drop; }}; }}'"
    ));
    let measured = measure();
    run_shell("nft delete table ip loss");
    measured
}

/// Measures every rate under loss.
fn measure_row(
    name: &str,
    spared_ports: &[u16],
    measure_step: impl Fn(u64) -> StepReport,
) -> Vec<String> {
    let cells = with_loss(spared_ports, || {
        EVENT_RATES.map(|rate| measure_step(rate).format_latencies())
    });
    let mut row = vec![name.to_owned()];
    row.extend(cells);
    row
}

/// Measures all systems, and writes the table.
pub(crate) fn measure_in_namespace() {
    set_up_loopback();
    let nodes = EmbeddedCluster::new(NODE_COUNT);
    // These nodes run only during a step.
    baseline::measure_step(&nodes, EVENT_RATES[0], WARM_UP_DURATION);
    let mut rows = vec![measure_row("serfling, embedded", &[], |rate| {
        baseline::measure_step(&nodes, rate, STEP_DURATION)
    })];
    drop(nodes);
    let cluster = AgentCluster::start(&serfling_binary(), NODE_COUNT, Setup::Bare, &[]);
    std::thread::sleep(WARM_UP_DURATION);
    rows.push(measure_row("serfling", &cluster.rpc_ports(), |rate| {
        cluster.send_events(rate, STEP_DURATION)
    }));
    drop(cluster);
    let brokers: [(_, fn(_) -> _); 2] = [
        ("Redis", BrokerTransport::redis),
        ("NATS", BrokerTransport::nats),
    ];
    for (name, start) in brokers {
        let broker = start(NODE_COUNT - 1);
        let measure_step = |rate| baseline::measure_step(&broker, rate, STEP_DURATION);
        rows.push(measure_row(name, &[], measure_step));
    }
    let mut headings = vec![format!("{NODE_COUNT} nodes, {LOSS_PERCENT}% loss")];
    for rate in EVENT_RATES {
        let rate = page::format_number(rate as f64);
        headings.push(format!("{rate}/s: p50 / p99 in ms"));
    }
    page::replace_table("loss", &headings, &rows);
}
