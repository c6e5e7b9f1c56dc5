//! Measures a node's memory per known member: allocated, peak during the merge, and resident.
//!
//! Run `cargo bench --bench memory`. Each row runs in a separate process. In the first rows, the node joins an existing cluster.
//! In the remaining rows, the cluster joins the node, which then has to broadcast every member. The results exclude each
//! member's name, tag names and tag values, which any member list needs.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a bench fails by panicking"
)]

#[path = "common/gossip.rs"]
#[allow(dead_code, reason = "each benchmark uses only part of this module")]
mod gossip_fixture;

use std::process::Command;
use std::time::{Duration, Instant};

use peak_alloc::PeakAlloc;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::cluster::Cluster;
use serfling::gossip::Queue;
use serfling::gossip::internals::{Ack, Envelope, EnvelopeConfig, Message, StreamEnd};
use serfling::model::{NetworkCommand, NetworkEvent, Operation};
use serfling::serf::{Serf, SerfConfig};

use gossip_fixture::{addr, merge, sealed, state};

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

/// These include counts just above and just below powers of two, where hash tables have the most and the least spare capacity.
const COUNTS: [u32; 6] = [1_000, 10_000, 16_400, 20_000, 32_700, 100_000];
const JOINS: &str = "joins";
const WAYS: [&str; 2] = [JOINS, "is joined"];
/// Length of each member's name and tags.
const BARE_BYTES: usize = "node-00000".len() + "dceastroleweb".len();

fn main() {
    let mut words = std::env::args().skip(1);
    if let Some(way) = words.next().filter(|word| WAYS.contains(&&**word)) {
        let count = words.next().and_then(|word| word.parse().ok());
        measure(&way, count.expect("a number of members"));
        return;
    }
    println!("Bytes for each known member, beyond its name and tags:\n");
    println!("| the node | members | allocated | at the most, while they come | resident |");
    println!("|---|---|---|---|---|");
    for way in WAYS {
        for count in COUNTS {
            let itself = std::env::current_exe().expect("its own path");
            let status = Command::new(itself)
                .args([way, &count.to_string()])
                .status();
            assert!(status.expect("it runs").success(), "no figures");
        }
    }
}

/// Merges `count` members, waits until all broadcasts have been sent, and prints a row.
fn measure(way: &str, count: u32) {
    let mut config = SerfConfig::new("me", ([10, 0, 0, 0], 7946).into());
    // Only the pings that verify new members are acked here. Regular probes would make members fail.
    config.gossip.timing.probe_interval = Duration::from_secs(24 * 60 * 60);
    config.gossip.unverified.count = usize::MAX / 2;
    config.gossip.unverified.bytes = usize::MAX / 2;
    config.gossip.envelope = plain();
    let mut serf = Serf::new(Instant::now(), config, StdRng::seed_from_u64(3)).expect("it starts");
    let resident_before = resident_bytes();
    let before = ALLOCATOR.current_usage();
    ALLOCATOR.reset_peak_usage();
    if way == JOINS {
        join(&mut serf, count);
    } else {
        merge(&mut serf, 0, &sealed(plain(), count));
    }
    let mut now = Instant::now();
    while serf.gossip().queued(Queue::Membership) > 0 {
        now = now.max(serf.poll_timeout().expect("gossip goes on"));
        serf.handle_timeout(now);
        answer_pings(&mut serf, now);
        while serf.poll_output().is_some() {}
    }
    assert_eq!(serf.member_count(), count as usize + 1);
    let each = |bytes: usize| (bytes / count as usize).saturating_sub(BARE_BYTES);
    println!(
        "| {way} | {count} | {} | {} | {} |",
        each(ALLOCATOR.current_usage() - before),
        each(ALLOCATOR.peak_usage() - before),
        each(resident_bytes().saturating_sub(resident_before)),
    );
}

/// Acks all pending pings, so that the members count as verified.
fn answer_pings(serf: &mut Serf, now: Instant) {
    while let Some(command) = serf.poll_network() {
        if let NetworkCommand::SendPacket { to, payload } = command
            && let Ok(Message::Ping(ping)) = Message::decode(&payload)
        {
            let (seq, payload) = (ping.seq, b"");
            let payload = &Message::Ack(Ack::new(seq, payload)).to_bytes();
            serf.handle_network(now, NetworkEvent::Packet { from: to, payload });
        }
    }
}

fn plain() -> EnvelopeConfig {
    let mut config = EnvelopeConfig::default();
    config.compress = false;
    config
}

/// Joins a node that knows this many members.
fn join(serf: &mut Serf, count: u32) {
    let now = Instant::now();
    let addresses = vec![addr(1).to_string()];
    let replay = false;
    serf.start(now, Operation::Join { addresses, replay });
    let Some(NetworkCommand::Connect { stream, .. }) = serf.poll_network() else {
        panic!("it dials nobody");
    };
    serf.handle_network(now, NetworkEvent::Connected { stream });
    while serf.poll_network().is_some() {}
    let mut rng = StdRng::seed_from_u64(1);
    let bytes = Envelope::new(plain()).seal_stream(StreamEnd::Accepter, state(count), &mut rng);
    for bytes in bytes.chunks(64 * 1024) {
        serf.handle_network(now, NetworkEvent::Received { stream, bytes });
    }
    drop(bytes);
    while serf.poll_timeout() == Some(now) {
        serf.handle_timeout(now);
        while serf.poll_output().is_some() {}
    }
}

fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse().ok());
    pages.unwrap_or(0) * 4096
}
