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
use std::time::Instant;

use serfling::gossip::internals::{EnvelopeConfig, Message, Ping};
use serfling::log_ring::LogRing;
use serfling::model::NetworkEvent;
use serfling::node::Node;
use serfling::rpc::{Config, GatherBuffer, Sessions};
use serfling::serf::Serf;
use serfling::serf::internals::UserEventMessage;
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
            9,
        ),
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
