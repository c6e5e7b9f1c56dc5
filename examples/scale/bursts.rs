//! Events that one node sends in a row: how long they take, and how many packets.

use std::time::{Duration, Instant};

use serfling::cluster::Cluster as _;
use serfling::gossip::internals::Timing;
use serfling::model::Event;
use serfling::node::NodeEvent;

use crate::cluster::{Cluster, SECOND, Start};
use crate::statistics::{median, worst};

/// The bursts: so many events, the milliseconds between them, and the percentage of packets that get lost. They come from a program,
/// from a script that calls the command for each, and from scripts that work in between.
const BURSTS: [(u32, u64, u32); 6] = [
    (1, 0, 0),
    (10, 0, 0),
    (10, 3, 0),
    (10, 100, 0),
    (10, 3000, 0),
    (1, 0, 1),
];
const REPETITIONS: usize = 3;
/// After this time, nodes have passed on a burst, and saved up for the next one.
const PAUSE: Duration = Duration::from_secs(12);
/// By then, each node has more verified members than a broadcast has transmissions.
const WARM_UP: Duration = Duration::from_secs(30);

/// What a burst took.
struct Took {
    /// Seconds from its first event until all nodes had all.
    complete: f64,
    /// Seconds that the slowest event needed to reach all nodes.
    slowest: f64,
    /// Packets for each event, beyond those of a cluster at rest.
    packets: f64,
}

/// Prints a table of the bursts among so many nodes.
pub(crate) fn print(nodes: usize) {
    // Gossip alone has to bring the events. Among ten thousand nodes, push/pulls would take most of the simulation's time.
    let mut timing = Timing::LAN;
    timing.push_pull_interval = Duration::from_hours(24);
    let mut cluster = Cluster::start(nodes, Start::Prepared, timing);
    cluster.idle(WARM_UP);
    println!(
        "| {nodes} nodes, median (worst) | all are everywhere, s | the slowest takes, s | packets for each |\n|---|---|---|---|"
    );
    for (count, millis, lost) in BURSTS {
        cluster.world.network.loss = f64::from(lost) / 100.0;
        let apart = Duration::from_millis(millis);
        let all: Vec<Took> = (0..REPETITIONS)
            .map(|_| burst(&mut cluster, count, apart))
            .collect();
        let cell = |digits: usize, get: fn(&Took) -> f64| {
            let values: Vec<f64> = all.iter().map(get).collect();
            format!("{:.digits$} ({:.digits$})", median(&values), worst(&values))
        };
        println!(
            "| {count} events, {apart:?} apart, {lost} % lost | {} | {} | {} |",
            cell(3, |took| took.complete),
            cell(3, |took| took.slowest),
            cell(0, |took| took.packets)
        );
    }
}

/// Has one of the nodes send events, and advances the time until the cluster is at rest again.
fn burst(cluster: &mut Cluster, count: u32, apart: Duration) -> Took {
    let (begin, before) = (cluster.world.now, cluster.world.packets);
    let sender = cluster.any();
    for number in 0..count {
        cluster.world.with(sender, |serf, now| {
            serf.user_event(now, &format!("deploy-{number}"), b"1.2.3", false)
                .expect("it is small");
        });
        cluster.world.run(apart);
    }
    cluster.world.run(PAUSE);
    let heard = heard(cluster);
    let nodes = cluster.count();
    assert_eq!(heard.len(), nodes * count as usize, "not all hear of all");
    let (mut complete, mut slowest) = (Duration::ZERO, Duration::ZERO);
    for (number, at) in heard {
        complete = complete.max(at - begin);
        slowest = slowest.max(at - (begin + apart * number));
    }
    // At rest, each node sends and answers a ping every second.
    let rest = 2.0 * nodes as f64 * (cluster.world.now - begin).div_duration_f64(SECOND);
    Took {
        complete: complete.as_secs_f64(),
        slowest: slowest.as_secs_f64(),
        packets: ((cluster.world.packets - before) as f64 - rest) / f64::from(count),
    }
}

/// The numbers of the events that nodes have reported, and when.
fn heard(cluster: &mut Cluster) -> Vec<(u32, Instant)> {
    let events = cluster.told().into_iter().filter_map(|told| {
        let NodeEvent::Event(Event::User(event)) = told.event else {
            return None;
        };
        Some((event.name.strip_prefix("deploy-")?.parse().ok()?, told.at))
    });
    events.collect()
}
