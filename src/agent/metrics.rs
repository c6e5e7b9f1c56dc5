//! Metrics under Serf's names, sent to collectors every second and printed on SIGUSR1.
//!
//! statsd (UDP) and statsite (TCP) use the same line format: counters are deltas since the last report, and gauges are absolute.
//! Each collector has its own thread, because name resolution, connecting and writing can block. Reports are dropped while that
//! thread is busy.
//!
//! On SIGUSR1, Serf prints one block per recent ten-second interval. This agent prints a single block of totals since startup:
//! `[G]` gauges, `[C]` counters and `[S]` samples in Serf's format, followed by the sections of `stats` as `info` prints them.
//!
//! Source of the names and the format: the output of a running Serf agent (go-metrics, service `serf-agent`).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use log::warn;

use super::config::{Config, Protocol, host_name};
use super::log::{LogControl, local_time};
use crate::gossip::{Gossip, Queue};
use crate::model::{Event, MemberEventKind, RpcFigures, StatValue};
use crate::node::Node;
use crate::reactor::{descriptor_limit, machine_time, processor_time};
use crate::rpc::ProcessFigures;
use crate::serf::Serf;
use crate::util::address::AddrParts;
use crate::util::keepalive;

/// The prefix of all metric names.
const SERVICE: &str = "serf-agent";
/// Time between reports.
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of event and query names that are counted individually between two reports.
const NAMES_MAX: usize = 256;
/// Largest datagram, in bytes, so that it fits an Ethernet frame.
const DATAGRAM_BYTES_MAX: usize = 1400;
/// Timeout for connecting and writing to a collector, and the delay between attempts.
const COLLECTOR_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between warnings about an unreachable collector.
const UNREACHABLE_WARNING_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// All counters.
fn totals(rpc: &RpcFigures, serf: &Serf) -> [(&'static str, u64); 16] {
    let (gossip, tally) = (serf.gossip().counters(), serf.event_tally());
    let members = |kind: MemberEventKind| tally.members[kind as usize];
    [
        ("agent.ipc.accept", rpc.accepted),
        ("agent.ipc.command", rpc.requests),
        ("memberlist.msg.alive", gossip.alive),
        ("memberlist.msg.dead", gossip.dead),
        ("memberlist.msg.suspect", gossip.suspect),
        ("memberlist.tcp.accept", gossip.streams_accepted),
        ("memberlist.tcp.connect", gossip.streams_opened),
        ("memberlist.tcp.sent", gossip.stream_bytes_out),
        ("memberlist.udp.received", gossip.bytes_in),
        ("memberlist.udp.sent", gossip.bytes_out),
        ("serf.events", tally.events),
        ("serf.member.failed", members(MemberEventKind::Failed)),
        ("serf.member.join", members(MemberEventKind::Join)),
        ("serf.member.left", members(MemberEventKind::Leave)),
        ("serf.member.update", members(MemberEventKind::Update)),
        ("serf.queries", tally.queries),
    ]
}

/// Gauges.
fn gauges(gossip: &Gossip) -> [(&'static str, u64); 4] {
    [
        ("memberlist.health.score", u64::from(gossip.health_score())),
        ("serf.queue.Event", gossip.queued(Queue::Events) as u64),
        ("serf.queue.Intent", gossip.queued(Queue::Intents) as u64),
        ("serf.queue.Query", gossip.queued(Queue::Queries) as u64),
    ]
}

/// The report that SIGUSR1 prints.
pub(super) fn block(node: &Node<Serf>) -> String {
    let (serf, rpc) = (node.cluster(), node.sessions());
    let now = local_time().timestamp();
    let stamp = now.strftime("[%Y-%m-%d %H:%M:%S +0000 UTC]").to_string();
    let gossip = serf.gossip();
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    for (name, value) in gauges(gossip) {
        let _ = writeln!(text, "{stamp}[G] '{SERVICE}.{name}': {value}.000");
    }
    let counters = gossip.counters();
    for (name, total) in totals(&rpc.figures(), serf) {
        let _ = writeln!(
            text,
            "{stamp}[C] '{SERVICE}.{name}': Count: {total} Sum: {total}.000"
        );
    }
    // In milliseconds, as in Serf.
    let sum = micros_to_millis(counters.probe_ack_micros);
    let (count, mean) = (
        counters.probe_acks,
        micros_to_millis(counters.probe_ack_micros / counters.probe_acks.max(1)),
    );
    let _ = writeln!(
        text,
        "{stamp}[S] '{SERVICE}.memberlist.probeNode': Count: {count} Mean: {mean} Sum: {sum}"
    );
    for name in ["gossip", "handlers", "process", "refused", "rpc", "serf"] {
        let _ = writeln!(text, "{name}:");
        rpc.show_section(serf, name, &mut |key, value| {
            let _ = writeln!(text, "\t{key} = {value}");
        });
    }
    text
}

/// Tracks the process start time as a Unix timestamp. Hosts without a real-time clock boot in 1970 and learn the time later.
struct Start {
    /// The host's uptime when the process started.
    machine: Duration,
    /// The last reported start time.
    told: Cell<i64>,
}

impl Start {
    fn now() -> Self {
        Self {
            machine: machine_time(),
            told: Cell::new(local_time().timestamp().as_second()),
        }
    }

    /// The start time according to the current wall clock. Clock adjustments of up to ten seconds are ignored.
    fn seconds(&self, now: i64, machine: Duration) -> u64 {
        let age = machine.saturating_sub(self.machine).as_secs();
        let start = now.saturating_sub_unsigned(age);
        if start.abs_diff(self.told.get()) > 10 {
            self.told.set(start);
        }
        self.told.get().try_into().unwrap_or_default()
    }
}

/// The values that come from the operating system. They are cached, because the system calls would dominate the cost of `stats`.
#[derive(Clone, Copy)]
struct ProcessSample {
    taken_at: Instant,
    cpu_time: Option<Duration>,
    descriptor_limit: Option<u64>,
    /// In seconds since the Unix epoch.
    start_time: u64,
}

impl ProcessSample {
    const MAX_AGE: Duration = Duration::from_millis(1);

    fn take(start: &Start) -> Self {
        Self {
            taken_at: Instant::now(),
            cpu_time: processor_time(),
            descriptor_limit: descriptor_limit(),
            start_time: start.seconds(local_time().timestamp().as_second(), machine_time()),
        }
    }
}

/// The process metrics. `start_time` is a Unix timestamp in seconds, and `cpu_millis` is the CPU time used so far.
pub(super) fn process(log: &'static LogControl, config: &Config) -> ProcessFigures {
    let domain = config.dns_domain.trim_end_matches('.').to_ascii_lowercase();
    let domain = config.dns_addr.as_ref().map(|_| domain);
    let start = Start::now();
    let last_sample = Cell::new(ProcessSample::take(&start));
    let memory_budget = config.memory_budget().bytes() as u64;
    Box::new(move |visit| {
        if last_sample.get().taken_at.elapsed() >= ProcessSample::MAX_AGE {
            last_sample.set(ProcessSample::take(&start));
        }
        let sample = last_sample.get();
        if let Some(time) = sample.cpu_time {
            let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
            visit("cpu_millis", millis.into());
        }
        if let Some(limit) = sample.descriptor_limit {
            visit("descriptor_limit", limit.into());
        }
        if let Some(domain) = &domain {
            visit("dns_domain", StatValue::Text(domain));
        }
        let (lost, lost_syslog) = log.dropped();
        visit("log_lines_lost", lost.into());
        visit("log_lines_lost_syslog", lost_syslog.into());
        visit("log_lines_suppressed", log.ring.left_out().into());
        visit("memory_budget_bytes", memory_budget.into());
        visit("start_time", sample.start_time.into());
        visit("version", StatValue::Text(env!("CARGO_PKG_VERSION")));
    })
}

fn micros_to_millis(micros: u64) -> String {
    format!("{}.{:03}", micros / 1000, micros % 1000)
}

/// Reports metrics to collectors.
pub(super) struct Reporter {
    host: String,
    /// The channels to the collector threads.
    collectors: Vec<SyncSender<Arc<[String]>>>,
    /// Counts since the last report, by name.
    counts: BTreeMap<String, u64>,
    /// Totals at the last report, to compute the differences.
    totals: BTreeMap<&'static str, u64>,
    /// When to call [`report`](Self::report).
    pub(super) due: Instant,
}

impl Reporter {
    /// Spawns a thread for each collector.
    pub(super) fn new(now: Instant, collectors: &[(Protocol, AddrParts)]) -> io::Result<Self> {
        let start = |(protocol, address): &(Protocol, AddrParts)| {
            let (sender, reports) = sync_channel(1);
            let (protocol, address) = (*protocol, address.clone());
            thread::Builder::new().spawn(move || deliver(protocol, &address, &reports))?;
            Ok(sender)
        };
        Ok(Self {
            host: host_name(),
            collectors: collectors.iter().map(start).collect::<io::Result<_>>()?,
            counts: BTreeMap::new(),
            totals: BTreeMap::new(),
            due: now,
        })
    }

    /// Counts a user event or a query by its name.
    pub(super) fn handle_event(&mut self, event: &Event) {
        let (what, name) = match event {
            Event::Member(_) => return,
            Event::User(event) => ("serf.events", &event.name),
            Event::Query(event) => ("serf.queries", &event.name),
        };
        if self.counts.len() < NAMES_MAX {
            // These characters are delimiters in the statsd protocol.
            let name = name.replace([':', ' ', '|', '@', '\n'], "_");
            *self.counts.entry(format!("{what}.{name}")).or_default() += 1;
        }
    }

    /// Sends a report.
    pub(super) fn report(&mut self, now: Instant, rpc: &RpcFigures, serf: &Serf) {
        self.due = now + INTERVAL;
        let lines = self.lines(&totals(rpc, serf), &gauges(serf.gossip()));
        for collector in &self.collectors {
            // Drop the report if the thread is still busy with an earlier report.
            let _ = collector.try_send(Arc::clone(&lines));
        }
    }

    fn lines(
        &mut self,
        totals: &[(&'static str, u64)],
        gauges: &[(&'static str, u64)],
    ) -> Arc<[String]> {
        for (name, total) in totals {
            let before = self.totals.insert(name, *total).unwrap_or_default();
            if *total > before {
                self.counts.insert((*name).to_owned(), total - before);
            }
        }
        let counts = std::mem::take(&mut self.counts).into_iter();
        let counts = counts.map(|(name, count)| format!("{SERVICE}.{name}:{count}.000000|c\n"));
        let host = &self.host;
        let gauge =
            |(name, value): &(_, u64)| format!("{SERVICE}.{host}.{name}:{value}.000000|g\n");
        counts.chain(gauges.iter().map(gauge)).collect()
    }
}

/// Delivers reports to a collector until the channel is closed. Persistent failures are logged once an hour.
fn deliver(protocol: Protocol, address: &AddrParts, reports: &Receiver<Arc<[String]>>) {
    let (mut socket, mut told) = (None, None::<Instant>);
    while let Ok(lines) = reports.recv() {
        let connected = socket.take().map_or_else(|| connect(protocol, address), Ok);
        match connected.and_then(|socket| send(socket, &lines)) {
            Ok(open) => socket = Some(open),
            Err(error) => {
                if told.is_none_or(|at| at.elapsed() >= UNREACHABLE_WARNING_INTERVAL) {
                    told = Some(Instant::now());
                    let key = protocol.key();
                    warn!(
                        "agent: {key} {address}: unreachable: {error}; dropping metrics until it recovers"
                    );
                }
                thread::sleep(COLLECTOR_TIMEOUT);
            }
        }
    }
}

/// The socket to a collector.
enum Connection {
    Statsd(UdpSocket),
    Statsite(TcpStream),
}

/// Resolves the address, which may have changed, and connects.
fn connect(protocol: Protocol, address: &AddrParts) -> io::Result<Connection> {
    if protocol == Protocol::Statsite {
        let stream = keepalive::connect(address, COLLECTOR_TIMEOUT)?;
        stream.set_write_timeout(Some(COLLECTOR_TIMEOUT))?;
        return Ok(Connection::Statsite(stream));
    }
    let addr = address.resolve()?;
    let any = if addr.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let socket = UdpSocket::bind(any)?;
    socket.connect(addr)?;
    Ok(Connection::Statsd(socket))
}

/// Sends lines. The socket is closed on failure, because a partial write would corrupt the next line.
fn send(mut connection: Connection, lines: &[String]) -> io::Result<Connection> {
    let mut write = |text: &str| match &mut connection {
        Connection::Statsd(socket) => socket.send(text.as_bytes()).map(drop),
        Connection::Statsite(stream) => stream.write_all(text.as_bytes()),
    };
    let mut datagram = String::new();
    for line in lines {
        if datagram.len() + line.len() > DATAGRAM_BYTES_MAX {
            write(&datagram)?;
            datagram.clear();
        }
        datagram.push_str(line);
    }
    write(&datagram)?;
    Ok(connection)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::UserEvent;

    #[test]
    fn times_are_milliseconds() {
        assert_eq!(micros_to_millis(0), "0.000");
        assert_eq!(micros_to_millis(12_045), "12.045");
    }

    #[test]
    fn start_time_is_corrected_when_clock_is_set() {
        let machine = Duration::from_secs;
        let start = Start {
            machine: machine(7),
            told: Cell::new(3),
        };
        const NOW: i64 = 1_800_000_000;
        for (now, up, expected) in [
            (3, 7, 3),
            (13, 17, 3),
            // The clock is set from the network, and then adjusted.
            (NOW, 27, NOW as u64 - 20),
            (NOW + 95, 127, NOW as u64 - 20),
            (NOW + 1000, 1027, NOW as u64 - 20),
        ] {
            assert_eq!(start.seconds(now, machine(up)), expected, "{now}");
        }
    }

    #[test]
    fn collectors_get_differences_and_gauges() {
        let mut reporter = Reporter::new(Instant::now(), &[]).unwrap();
        reporter.host = "host".to_owned();
        for (total, expected) in [
            (
                150,
                "serf-agent.memberlist.udp.sent:150.000000|c\nserf-agent.serf.events.deploy__now:3.000000|c\n",
            ),
            (
                200,
                "serf-agent.memberlist.udp.sent:50.000000|c\nserf-agent.serf.events.deploy__now:3.000000|c\n",
            ),
        ] {
            for _ in 0..3 {
                reporter.handle_event(&Event::User(UserEvent {
                    ltime: 1,
                    name: "deploy: now".into(),
                    payload: Vec::new(),
                    coalesce: false,
                }));
            }
            let totals = [("memberlist.udp.sent", total), ("memberlist.tcp.accept", 0)];
            let lines = reporter.lines(&totals, &[("memberlist.health.score", 2)]);
            let gauge = "serf-agent.host.memberlist.health.score:2.000000|g\n";
            assert_eq!(lines.concat(), format!("{expected}{gauge}"));
        }
    }

    #[test]
    fn statsd_datagrams_are_split_at_line_boundaries() {
        let listener = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let address = AddrParts::parse(&address, 0).unwrap();
        let lines = (0..200).map(|number| format!("serf.events.{number}:1.000000|c\n"));
        let lines: Vec<_> = lines.collect();
        let socket = connect(Protocol::Statsd, &address).unwrap();
        send(socket, &lines).unwrap();
        let (mut text, mut buffer) = (String::new(), [0; 2000]);
        while text.len() < lines.concat().len() {
            let length = listener.recv(&mut buffer).unwrap();
            assert!(length <= DATAGRAM_BYTES_MAX && buffer[..length].ends_with(b"|c\n"));
            text.push_str(std::str::from_utf8(&buffer[..length]).unwrap());
        }
        assert_eq!(text, lines.concat());
    }
}
