//! Measures event latency to the last node, and the packet cost, while other events are in flight.
//!
//! A model of Serf serves as the baseline: each node gossips on its own fixed interval and holds updates until the next tick
//! (hashicorp/memberlist, `state.go`, `gossip`).

use std::collections::HashMap;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serfling::cluster::Cluster as _;
use serfling::gossip::internals::Timing;
use serfling::model::Event;
use serfling::node::NodeEvent;

use crate::world::{Told, World};

/// The results of one measurement.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Busy {
    /// For each event that reached all nodes, the latency to the last node in milliseconds, in ascending order.
    pub(crate) last: Vec<f64>,
    /// Number of events that some node missed.
    pub(crate) missing: usize,
    /// Cluster-wide packets per second, minus the idle baseline.
    pub(crate) packets: f64,
}

impl Busy {
    /// The given quantile of the latency to the last node, in milliseconds.
    pub(crate) fn share(&self, share: f64) -> f64 {
        let at = (self.last.len() as f64 * share).ceil() as usize;
        self.last.get(at.max(1) - 1).copied().unwrap_or(f64::NAN)
    }

    fn new(mut times: Vec<Vec<f64>>, nodes: usize, packets: f64) -> Self {
        let all = times.len();
        times.retain(|times| times.len() == nodes);
        let slowest = |times: &Vec<f64>| times.iter().copied().fold(0.0, f64::max);
        let mut last: Vec<f64> = times.iter().map(slowest).collect();
        last.sort_by(f64::total_cmp);
        Self {
            missing: all - last.len(),
            last,
            packets,
        }
    }
}

/// The start times of events at roughly this rate, in seconds.
fn beginnings(rng: &mut StdRng, rate: f64, count: usize) -> Vec<f64> {
    let mut at = 0.0;
    let mut next = || {
        at += rng.random_range(0.5..1.5) / rate;
        at
    };
    (0..count).map(|_| next()).collect()
}

/// Makes one node of an idle cluster send events at this rate.
pub(crate) fn measure(world: &mut World, sender: usize, rate: f64, count: usize) -> Busy {
    const REST: Duration = Duration::from_secs(20);
    let nodes = world.count();
    let before = world.packets;
    world.run(REST);
    let idle = (world.packets - before) as f64 / REST.as_secs_f64();
    world.journal = Some(Vec::new());
    let mut rng = StdRng::seed_from_u64(7);
    let (start, before) = (world.now, world.packets);
    let mut begun: HashMap<String, (usize, Instant)> = HashMap::new();
    for (number, at) in beginnings(&mut rng, rate, count).into_iter().enumerate() {
        let at = start + Duration::from_secs_f64(at);
        world.run(at - world.now);
        let name = format!("busy-{rate}-{number}");
        world.with(sender, |serf, now| {
            serf.user_event(now, &name, b"1.2.3", false)
                .expect("it is small");
        });
        begun.insert(name, (number, at));
    }
    let seconds = (world.now - start).as_secs_f64();
    // Packets after the last event count too.
    let wait = Duration::from_secs(5);
    world.run(wait);
    let packets = (world.packets - before) as f64 - idle * (seconds + wait.as_secs_f64());
    let mut times = vec![Vec::new(); count];
    for Told { at, event, .. } in world.journal.take().unwrap_or_default() {
        if let NodeEvent::Event(Event::User(event)) = event
            && let Some((number, begun)) = begun.get(&event.name)
        {
            times[*number].push((at - *begun).as_secs_f64() * 1e3);
        }
    }
    Busy::new(times, nodes, packets / seconds)
}

/// The same measurement for a model of Serf's nodes.
pub(crate) fn by_ticks(nodes: usize, rate: f64, count: usize) -> Busy {
    let timing = Timing::LAN;
    let interval = timing.gossip_interval.as_secs_f64();
    let (limit, targets) = (timing.retransmit_limit(nodes), timing.gossip_nodes);
    let mut rng = StdRng::seed_from_u64(7);
    let beginnings = beginnings(&mut rng, rate, count);
    let seconds = beginnings.last().copied().unwrap_or_default();
    // When each node received each event, and how often the node has transmitted it.
    let mut heard = vec![vec![None; count]; nodes];
    let mut sent = vec![vec![0; count]; nodes];
    let mut ticks: Vec<(f64, usize)> = (0..nodes)
        .map(|node| (rng.random_range(0.0..interval), node))
        .collect();
    ticks.sort_by(|a, b| a.0.total_cmp(&b.0));
    let mut packets = 0;
    for round in 0.. {
        let base = f64::from(round) * interval;
        if base > seconds + 5.0 {
            break;
        }
        for (phase, node) in &ticks {
            let now = base + phase;
            for (number, at) in beginnings.iter().enumerate() {
                if *at <= now {
                    heard[0][number].get_or_insert(*at);
                }
            }
            let mut others: Vec<usize> = (0..nodes).filter(|other| other != node).collect();
            others.shuffle(&mut rng);
            for other in others.into_iter().take(targets) {
                let known = |number: &usize| heard[*node][*number].is_some_and(|at| at <= now);
                let news: Vec<usize> = (0..count)
                    .filter(known)
                    .filter(|number| sent[*node][*number] < limit)
                    .collect();
                packets += usize::from(!news.is_empty());
                // A packet takes 0.2 to 3 ms, as in the simulated network.
                let arrives = now + rng.random_range(0.0002..0.003);
                for number in news {
                    sent[*node][number] += 1;
                    let first: &mut Option<f64> = &mut heard[other][number];
                    *first = Some(first.map_or(arrives, |first| first.min(arrives)));
                }
            }
        }
    }
    let times = (0..count).map(|number| {
        let times = heard.iter().filter_map(|heard| heard[number]);
        times.map(|at| (at - beginnings[number]) * 1e3).collect()
    });
    Busy::new(times.collect(), nodes, packets as f64 / seconds)
}
