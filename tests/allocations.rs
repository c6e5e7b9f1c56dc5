//! Checks the number of allocations in a node's steady state, and the memory held for clients that never read.
//!
//! This binary runs without the test harness, whose thread would allocate concurrently.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

#[allow(dead_code, reason = "benches use the rest")]
#[path = "../benches/common/gossip.rs"]
mod gossip;
#[allow(dead_code, reason = "benches use the rest")]
#[path = "../benches/common/node.rs"]
mod node;

use std::alloc::System;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::cluster::{Cluster, Output};
use serfling::gossip::internals::{EnvelopeConfig, Message, Ping};
use serfling::log_ring::LogRing;
use serfling::model::{Event, NetworkCommand, NetworkEvent, StreamId};
use serfling::node::Node;
use serfling::rpc::{Config, GatherBuffer, Sessions};
use serfling::serf::internals::UserEventMessage;
use serfling::serf::{Serf, SerfConfig};
use serfling::wire::rpc::{Command, CoordinateRequest, EventRequest, Text};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Number of warm-up rounds, and also of measured rounds.
const ROUNDS: usize = 300;

/// Number of allocations per round, averaged over many.
fn allocations(mut work: impl FnMut()) -> usize {
    for _ in 0..ROUNDS {
        work();
    }
    let region = Region::new(ALLOCATOR);
    for _ in 0..ROUNDS {
        work();
    }
    let change = region.change();
    // Round up: even one allocation in many rounds is too many.
    (change.allocations + change.reallocations).div_ceil(ROUNDS)
}

fn of_request(request: &[u8]) -> usize {
    let (mut node, now) = node::node(10);
    let id = node::client(&mut node, now);
    let mut gathered = GatherBuffer::default();
    allocations(|| {
        node.handle_bytes(now, id, request);
        assert!(node::take(&mut node, id, &mut gathered) > 0);
    })
}

fn of_event_to(streams: usize) -> usize {
    let (mut node, now) = node::node(1);
    let publisher = node::client(&mut node, now);
    let subscribers: Vec<_> = (0..streams)
        .map(|_| node::subscriber(&mut node, now, "user:deploy"))
        .collect();
    let event = node::event("deploy");
    let mut gathered = GatherBuffer::default();
    allocations(|| {
        node.handle_bytes(now, publisher, &event);
        node.handle_ready(now);
        node::take(&mut node, publisher, &mut gathered);
        for id in &subscribers {
            assert!(node::take(&mut node, *id, &mut gathered) > 0);
        }
    })
}

/// The allocations of a node that handles one packet per round.
fn of_packets(packet: impl Fn(u32) -> Vec<u8>) -> usize {
    let now = Instant::now();
    let sessions = Sessions::new(now, Config::default(), Arc::new(LogRing::new())).unwrap();
    let serf = gossip::member(EnvelopeConfig::default());
    let mut node: Node<Serf> = Node::new(now, serf, sessions);
    let packets: Vec<Vec<u8>> = (0..2 * ROUNDS as u32).map(packet).collect();
    let mut packets = packets.iter();
    allocations(|| {
        if let Some(payload) = packets.next() {
            let from = gossip::addr(9);
            node.handle_network(now, NetworkEvent::Packet { from, payload });
        }
        while let Some(command) = node.poll_network() {
            drop(command);
        }
    })
}

/// A cluster of two nodes on a lossless in-memory network.
struct Pair {
    nodes: [Serf; 2],
    now: Instant,
    /// The two ends of each stream, indexed like `nodes`.
    streams: Vec<[StreamId; 2]>,
    /// The number of allocations that each node has made.
    allocations: [usize; 2],
    /// The number of user events that each node has delivered.
    deliveries: [usize; 2],
}

impl Pair {
    fn new() -> Self {
        let now = Instant::now();
        let nodes = [0, 1].map(|index| {
            let mut config = SerfConfig::new(format!("n{index}"), gossip::addr(index));
            if index == 1 {
                config.gossip.seeds = vec![gossip::addr(0).to_string()];
            }
            Serf::new(now, config, StdRng::seed_from_u64(index.into())).unwrap()
        });
        Self {
            nodes,
            now,
            streams: Vec::new(),
            allocations: [0; 2],
            deliveries: [0; 2],
        }
    }

    /// Calls a node, and charges the allocations to it.
    fn call<R>(&mut self, index: usize, call: impl FnOnce(&mut Serf, Instant) -> R) -> R {
        let region = Region::new(ALLOCATOR);
        let result = call(&mut self.nodes[index], self.now);
        let change = region.change();
        self.allocations[index] += change.allocations + change.reallocations;
        result
    }

    /// Advances the clock by a millisecond, and runs one event loop iteration on each node.
    fn step(&mut self) {
        self.now += Duration::from_millis(1);
        for index in [0, 1] {
            if self.nodes[index].poll_timeout() <= Some(self.now) {
                self.call(index, Serf::handle_timeout);
            }
            while let Some(command) = self.call(index, |node, _| node.poll_network()) {
                self.execute(index, command);
            }
            while let Some(output) = self.call(index, |node, _| node.poll_output()) {
                let is_user_event = matches!(output, Output::Event(Event::User(_)));
                self.deliveries[index] += usize::from(is_user_event);
            }
        }
    }

    fn execute(&mut self, local: usize, command: NetworkCommand) {
        let (peer, from) = (1 - local, gossip::addr(local as u32));
        let peer_end = |stream| {
            let ends = self.streams.iter().find(|ends| ends[local] == stream);
            ends.expect("a known stream")[peer]
        };
        match command {
            NetworkCommand::SendPacket { payload, .. } => {
                let payload = &payload;
                self.notify(peer, NetworkEvent::Packet { from, payload });
            }
            NetworkCommand::Connect { stream, .. } => {
                let mut ends = [stream; 2];
                ends[peer] = StreamId::accepted(self.streams.len() as u64);
                self.streams.push(ends);
                self.notify(local, NetworkEvent::Connected { stream });
                let stream = ends[peer];
                self.notify(peer, NetworkEvent::Accepted { stream, from });
            }
            NetworkCommand::Write { stream, bytes } => {
                let (stream, bytes) = (peer_end(stream), &bytes);
                self.notify(peer, NetworkEvent::Received { stream, bytes });
            }
            NetworkCommand::Close { stream } | NetworkCommand::Reset { stream } => {
                for (index, stream) in [(peer, peer_end(stream)), (local, stream)] {
                    let error = None;
                    self.notify(index, NetworkEvent::Ended { stream, error });
                }
            }
            other => panic!("unexpected command: {other:?}"),
        }
    }

    fn notify(&mut self, index: usize, event: NetworkEvent<'_>) {
        self.call(index, |node, now| node.handle_network(now, event));
    }
}

/// The allocations per event at the sender and at the receiver, at 1,000 events per second. They include the background work of
/// that time, such as probes and gossip rounds.
fn allocations_per_cluster_event() -> [usize; 2] {
    const EVENT_COUNT: usize = 5_000;
    let mut pair = Pair::new();
    // Two seconds suffice for the join and the first probes.
    (0..2_000).for_each(|_| pair.step());
    pair.allocations = [0; 2];
    for _ in 0..EVENT_COUNT {
        pair.call(0, |node, now| {
            node.user_event(now, "deploy", &[0; 64], false)
        })
        .unwrap();
        pair.step();
    }
    assert_eq!(pair.deliveries, [EVENT_COUNT; 2]);
    pair.allocations.map(|count| count.div_ceil(EVENT_COUNT))
}

fn event_message(ltime: u64) -> Vec<u8> {
    let mut event = Vec::new();
    let name = "deploy".into();
    let (coalesce, payload) = (false, &b"version 1.2.3"[..]);
    UserEventMessage {
        coalesce,
        ltime,
        name,
        payload,
        ..UserEventMessage::default()
    }
    .encode(&mut event);
    Message::User(&event).to_bytes()
}

fn ping(seq: u32) -> Vec<u8> {
    let (node, source) = ("me".into(), Ping::default());
    Message::Ping(Ping {
        seq,
        node,
        ..source
    })
    .to_bytes()
}

/// Publishes events to both stalled and reading clients. Returns the memory that the node then holds, in bytes.
fn held_by_stalled(stalled: usize, events: usize) -> isize {
    const READERS: usize = 3;
    let (mut node, now) = node::node(1);
    let publisher = node::client(&mut node, now);
    let [_, readers] = [stalled, READERS].map(|count| {
        let subscribe = |_| node::subscriber(&mut node, now, "user:deploy");
        (0..count).map(subscribe).collect::<Vec<_>>()
    });
    let body = EventRequest {
        coalesce: false,
        name: Text::new("deploy"),
        payload: [b'x'; 400][..].into(),
    };
    let event = node::request(Command::Event, Some(&body));
    let (mut read, mut gathered) = (0, GatherBuffer::default());
    let region = Region::new(ALLOCATOR);
    let mut now = now;
    for _ in 0..events {
        node.handle_bytes(now, publisher, &event);
        node.handle_ready(now);
        while node::take(&mut node, publisher, &mut gathered) == 0 {
            // The node waits once for the stalled clients.
            now = now.max(node.poll_timeout().unwrap_or(now));
            node.handle_timeout(now);
            node.handle_ready(now);
        }
        for id in &readers {
            read += node::take(&mut node, *id, &mut gathered);
        }
    }
    let change = region.change();
    assert!(read > READERS * events * 400, "the others lose nothing");
    let counters = node.sessions().figures();
    let lost = counters.dropped_events as usize;
    assert!(lost < stalled * events);
    assert_eq!(lost > 0, events > 20_000, "{lost} are counted");
    change.bytes_allocated as isize - change.bytes_deallocated as isize + change.bytes_reallocated
}

fn main() {
    let coordinate = CoordinateRequest {
        node: Text::new("n1"),
    };
    let coordinate = node::request(Command::GetCoordinate, Some(&coordinate));
    let members = node::request::<()>(Command::Members, None);
    let stats = node::request::<()>(Command::Stats, None);
    let [sending, receiving] = allocations_per_cluster_event();
    for (what, allocations, most) in [
        ("members", of_request(&members), 0),
        ("stats", of_request(&stats), 0),
        ("get-coordinate", of_request(&coordinate), 0),
        // The example's backend copies the event's name and payload.
        ("an event that nobody listens to", of_event_to(0), 2),
        ("an event to 100 streams", of_event_to(100), 2),
        (
            "an event that was heard before",
            of_packets(|_| event_message(1)),
            1,
        ),
        (
            "an event that is new",
            of_packets(|at| event_message(at.into())),
            6,
        ),
        ("sending an event to a member", sending, 10),
        ("receiving an event from a member", receiving, 6),
        ("a ping and its answer", of_packets(ping), 2),
    ] {
        println!("{what}: {allocations}");
        assert!(allocations <= most, "{what}: {allocations} allocations");
    }
    let all = 24 * 1024 * 1024;
    for (stalled, events) in [(200, 30_000), (10_000, 300)] {
        let held = held_by_stalled(stalled, events);
        println!("{stalled} clients that read nothing of {events} events: {held} bytes");
        assert!(held < all, "{stalled} clients: {held} bytes");
    }
}
