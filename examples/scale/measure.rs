//! Measurements of a healthy cluster: its load at rest, and how long news takes.

use std::time::{Duration, Instant};

use serfling::cluster::Cluster as _;
use serfling::gossip::internals::Timing;
use serfling::model::{Event, MemberEventKind};

use crate::cluster::Cluster;
use crate::cluster::{SECOND, Start, says};
use crate::data::{Load, Times};
use crate::resources::resident_mib;

/// Time between repetitions: nodes gossip to dead ones for this long.
const PAUSE: Duration = Duration::from_secs(30);
/// Time between events, if nothing else is measured: nodes pass on an event for less than this.
const SHORT_PAUSE: Duration = Duration::from_secs(5);
/// How long load is measured at least.
const LOAD_WATCHED: Duration = Duration::from_secs(300);
/// Precision of the time at which a failure is first suspected.
const FINE: Duration = Duration::from_millis(10);

/// What was measured.
pub(crate) struct Measured {
    pub(crate) load: Load,
    pub(crate) times: Vec<Times>,
    /// For all repetitions: the seconds after which nodes got an event, in ascending order.
    pub(crate) heard: Vec<f64>,
}

/// How often each thing is repeated.
const fn repetitions(count: usize) -> usize {
    match count {
        0..=300 => 20,
        301..=3000 => 10,
        _ => 5,
    }
}

pub(crate) fn measure(count: usize, start: Start) -> Measured {
    let begin = Instant::now();
    let mut cluster = Cluster::start(count, start, Timing::LAN);
    eprintln!(
        "{count} nodes are at rest after {:.0} s, with {:.0} MiB",
        begin.elapsed().as_secs_f64(),
        resident_mib()
    );
    let begin = Instant::now();
    let load = load(&mut cluster);
    eprintln!(
        "{:.0} s of rest took {:.1} s",
        load.seconds,
        begin.elapsed().as_secs_f64()
    );
    let (mut times, mut heard) = (Vec::new(), Vec::new());
    for repetition in 0..repetitions(count) {
        let joined = join(&mut cluster);
        cluster.idle(PAUSE);
        let event = event(&mut cluster, repetition);
        cluster.idle(PAUSE);
        let (suspected, failed) = failure(&mut cluster);
        cluster.idle(PAUSE);
        let mut row = Times {
            join: last(&joined),
            suspected,
            failed_first: failed.first().copied().unwrap_or_default(),
            failed_all: last(&failed),
            ..Times::default()
        };
        row.set_event(&event);
        times.push(row);
        heard.extend(event);
    }
    heard.sort_by(f64::total_cmp);
    Measured { load, times, heard }
}

/// Measures only events: when each node got one, in ascending order, for each of them. A complete measurement of ten thousand nodes
/// takes more than an hour.
pub(crate) fn events(count: usize, repetitions: usize) -> Vec<Vec<f64>> {
    let mut cluster = Cluster::start(count, Start::Prepared, Timing::LAN);
    let repeat = |number| {
        cluster.idle(SHORT_PAUSE);
        event(&mut cluster, number)
    };
    (0..repetitions).map(repeat).collect()
}

/// Prints how long nodes need to know each other that all join the first one, and what that costs them.
pub(crate) fn start(count: usize) {
    let cluster = Cluster::start_at_once(count);
    let world = &cluster.world;
    let each = |sum: u64| sum as f64 / count as f64;
    let packets = each(cluster.sum(|counters| counters.packets_out));
    let streams = each(cluster.sum(|counters| counters.streams_opened));
    let bytes = each(cluster.sum(|counters| counters.stream_bytes_out));
    println!(
        "{count} nodes know each other {:.1} s after the last start; for each: {packets:.0} packets, {streams:.1} streams, {:.0} KiB in them",
        (world.now - cluster.started).as_secs_f64(),
        bytes / 1024.0
    );
}

impl Times {
    /// Sets the times of an event.
    pub(crate) fn set_event(&mut self, heard: &[f64]) {
        self.event_half = reached(heard, 0.5);
        self.event_most = reached(heard, 0.99);
        self.event_all = last(heard);
    }
}

fn last(times: &[f64]) -> f64 {
    times.last().copied().unwrap_or_default()
}

/// The time at which this share of all nodes had an event.
fn reached(times: &[f64], share: f64) -> f64 {
    let nodes = (times.len() as f64 * share).ceil() as usize;
    last(&times[..nodes])
}

/// The packets and bytes that a node sends at rest, over whole push/pull intervals. Nodes that start together do their
/// push/pulls in the same half minute, one interval after that of their start.
fn load(cluster: &mut Cluster) -> Load {
    cluster.idle(Timing::LAN.push_pull_interval);
    let interval = Timing::LAN.push_pull_interval(cluster.count());
    let intervals = LOAD_WATCHED.as_secs().div_ceil(interval.as_secs());
    let time = interval * u32::try_from(intervals).expect("they are few");
    let figures = |cluster: &Cluster| {
        [
            cluster.sum(|counters| counters.packets_out),
            cluster.sum(|counters| counters.bytes_out),
            cluster.sum(|counters| counters.streams_opened),
            cluster.sum(|counters| counters.stream_bytes_out),
        ]
    };
    let before = figures(cluster);
    cluster.idle(time);
    let after = figures(cluster);
    let rate =
        |at: usize| (after[at] - before[at]) as f64 / time.as_secs_f64() / cluster.count() as f64;
    Load {
        seconds: time.as_secs_f64(),
        packets: rate(0),
        packet_bytes: rate(1),
        streams: rate(2),
        stream_bytes: rate(3),
    }
}

/// Adds a node that joins. Returns when the others knew it.
fn join(cluster: &mut Cluster) -> Vec<f64> {
    let (begin, others) = (cluster.world.now, cluster.count());
    let name = format!("n{}", cluster.add());
    cluster.watch(begin, others, |event| {
        says(event, MemberEventKind::Join, &name)
    })
}

/// Sends a user event. Returns when each node, including the sender, reported it.
fn event(cluster: &mut Cluster, number: usize) -> Vec<f64> {
    let (begin, all) = (cluster.world.now, cluster.count());
    let name = format!("deploy-{number}");
    let node = cluster.any();
    cluster.world.with(node, |serf, now| {
        serf.user_event(now, &name, b"1.2.3", false)
            .expect("it is small");
    });
    cluster.watch(
        begin,
        all,
        |event| matches!(event, Event::User(event) if event.name == name),
    )
}

/// Kills a node. Returns when the first node suspected it, and when the others reported it as failed.
fn failure(cluster: &mut Cluster) -> (f64, Vec<f64>) {
    let begin = cluster.world.now;
    let name = format!("n{}", cluster.kill());
    let suspicions = |cluster: &Cluster| cluster.sum(|counters| counters.suspect);
    let before = suspicions(cluster);
    while suspicions(cluster) == before {
        assert!(cluster.world.now - begin < 120 * SECOND, "nobody notices");
        cluster.world.run(FINE);
    }
    let suspected = (cluster.world.now - begin).as_secs_f64();
    let failed = cluster.watch(begin, cluster.count(), |event| {
        says(event, MemberEventKind::Failed, &name)
    });
    (suspected, failed)
}
