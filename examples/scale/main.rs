//! Measures clusters of many nodes in one process, on the simulation's network and clock, and compares them with theory.
//!
//! `cargo run --profile simulation --example scale -- COMMAND`, where the command is
//! - `run SIZE…`: measures times and load of clusters of these sizes,
//! - `events SIZE…`: measures only events again, for sizes that were measured before,
//! - `joins SIZE…`: the same, for clusters whose nodes join one after the other instead of starting with a prepared state,
//! - `burst SIZE…`: prints how long ten events take that a node sends at once, or one after the other,
//! - `start SIZE…`: prints how long nodes need to know each other that all join the first one at once, and what it costs,
//! - `busy SIZE…`: measures events that follow each other, beside the same as Serf spreads them,
//! - `failures SIZE…`: counts false failures under loss and with slow nodes, with and without Lifeguard,
//! - `plot`: draws `docs/*.svg` from what was measured,
//! - `table`: writes the tables in `benches/README.md` from what was measured.
//!
//! What is measured goes to `docs/data`.

#![allow(
    clippy::disallowed_methods,
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "it measures on a network that it makes up"
)]

#[path = "../../tests/simulation/agenda.rs"]
mod agenda;
mod bursts;
#[path = "../../tests/simulation/busy.rs"]
mod busy;
mod cluster;
mod data;
#[path = "../../tests/simulation/disk.rs"]
mod disk;
mod failures;
mod measure;
#[path = "../../tests/simulation/network.rs"]
mod network;
mod plots;
mod resources;
mod statistics;
mod tables;
mod theory;
mod wire;
#[path = "../../tests/simulation/world.rs"]
mod world;

use std::time::Instant;

use serfling::gossip::internals::Timing;

use self::cluster::{Cluster, SECOND, Start};
use self::data::{Busy, Point, Times, write};

const USAGE: &str =
    "scale run|events|burst|joins|start|busy|failures SIZE…, scale plot, scale table";

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some((command, sizes)) = words.split_first() else {
        panic!("{USAGE}");
    };
    let sizes: Vec<usize> = sizes
        .iter()
        .map(|word| word.parse().expect(USAGE))
        .collect();
    match &**command {
        "plot" => plots::draw().expect("it can be drawn"),
        "table" => tables::write(),
        _ => sizes.into_iter().for_each(|size| measure(command, size)),
    }
}

fn measure(command: &str, size: usize) {
    let begin = Instant::now();
    match command {
        "run" => run("", size, Start::Prepared),
        "events" => events(size),
        "burst" => bursts::print(size),
        "start" => measure::start(size),
        "joins" => run("joins-", size, Start::Joins),
        "busy" => write(&format!("busy-{size}"), &busy(size)),
        "failures" => write(&format!("failures-{size}"), &failures::measure(size)),
        _ => panic!("{USAGE}"),
    }
    let took = begin.elapsed().as_secs_f64();
    let (processor, memory) = (resources::processor_seconds(), resources::peak_mib());
    eprintln!(
        "{command} {size} took {took:.0} s; this process used the processor for {processor:.0} s and had up to {memory:.0} MiB"
    );
}

fn run(prefix: &str, size: usize, start: Start) {
    let measured = measure::measure(size, start);
    write(&format!("{prefix}load-{size}"), &[measured.load]);
    write(&format!("{prefix}times-{size}"), &measured.times);
    write(&format!("{prefix}event-{size}"), &curve(&measured.heard));
}

/// Renews what `run` has written about events.
fn events(size: usize) {
    let mut times: Vec<Times> = data::read(&format!("times-{size}"));
    let events = measure::events(size, times.len());
    for (row, heard) in times.iter_mut().zip(&events) {
        row.set_event(heard);
    }
    write(&format!("times-{size}"), &times);
    let mut heard = events.concat();
    heard.sort_by(f64::total_cmp);
    write(&format!("event-{size}"), &curve(&heard));
}

/// A node sends events, rarely and often.
fn busy(size: usize) -> Vec<Busy> {
    const COUNT: usize = 200;
    let mut cluster = Cluster::start(size, Start::Prepared, Timing::LAN);
    // Until each has answered each.
    cluster.idle(SECOND * (2 * size as u32 + 20));
    let measure = |rate| {
        let busy = busy::measure(&mut cluster.world, 0, rate, COUNT);
        assert_eq!(busy.missing, 0, "somebody missed an event");
        let ticks = busy::by_ticks(size, rate, COUNT);
        Busy {
            rate,
            median: busy.share(0.5),
            most: busy.share(0.9),
            packets: busy.packets,
            ticks_median: ticks.share(0.5),
            ticks_most: ticks.share(0.9),
            ticks_packets: ticks.packets,
        }
    };
    [1.0, 3.0, 10.0, 50.0].map(measure).into()
}

/// What share had heard when: in steps of a millisecond as long as most hear, then of ten.
fn curve(heard: &[f64]) -> Vec<Point> {
    let last = heard.last().copied().unwrap_or_default();
    let fine = (0..30).map(|millis| f64::from(millis) / 1e3);
    let coarse = (3..).map(|step| f64::from(step) / 1e2);
    let mut points: Vec<Point> = Vec::new();
    for seconds in fine.chain(coarse) {
        let share = heard.partition_point(|at| *at <= seconds) as f64 / heard.len() as f64;
        points.push(Point { seconds, share });
        if seconds >= last {
            break;
        }
    }
    points
}
