//! Compares the instruction counts of fixed workloads with a baseline. Unlike timings, these counts are stable.
//!
//! `cargo bench --profile instructions --bench instructions` runs each workload under valgrind's callgrind, which counts
//! everything inside [`counting::measured`]. It fails if a count exceeds the value in `benches/instructions.txt` by more than
//! [`TOLERANCE`]. After an intended change, run it with `-- --update` and include the file in the same commit.
//!
//! The counts are for x86-64 and the compiler that CI uses. They include allocation and copying, which depend on the host's C
//! library, hence the tolerance.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a bench fails by panicking"
)]

#[path = "common/counting.rs"]
mod counting;
#[allow(dead_code, reason = "other benches use the rest")]
#[path = "common/gossip.rs"]
mod gossip;
#[path = "common/node.rs"]
mod node;

use std::collections::BTreeMap;
use std::hint::black_box;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use counting::{count, measured};
use serfling::cluster::Cluster;
use serfling::gossip::Queue;
use serfling::gossip::internals::{Ack, Envelope, EnvelopeConfig, Message, PacketScratch, Ping};
use serfling::log_ring::LogRing;
use serfling::model::{NetworkCommand, NetworkEvent};
use serfling::node::Node;
use serfling::rpc::{Config, GatherBuffer, Sessions};
use serfling::serf::Serf;
use serfling::util::msgpack::frame::Scanner;
use serfling::util::timer_wheel::TimerWheel;
use serfling::wire::rpc::{self as message, CoordinateRequest, MembersFilteredRequest, Text};

/// Relative differences below this are ignored.
const TOLERANCE: f64 = 0.05;
const BASELINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/instructions.txt");
/// Number of requests per pipelined batch.
const PIPELINED: usize = 16;
const ROUNDS: usize = 64;

/// The workloads. Each runs its setup and then the measured part.
const WORK: [(&str, fn()); 14] = [
    ("frame-scanner", frame_scanner),
    ("session-members", || requests(1, message::Command::Members)),
    ("session-members-of-1000", || {
        requests(1000, message::Command::Members)
    }),
    ("serf-stats", stats),
    ("session-get-coordinate", coordinate),
    ("session-members-filtered", members_filtered),
    ("session-members-filtered-cold", members_filtered_cold),
    ("session-event", || events(node::node(1), 0)),
    ("serf-event", || events(serf(), 0)),
    ("fan-out-100", || events(node::node(1), 100)),
    ("timer-wheel", timer_wheel),
    ("packets", packets),
    ("probes", probes),
    ("push-pull-merge", push_pull),
];

fn main() -> ExitCode {
    // `cargo bench` passes `--bench`.
    let mut arguments = std::env::args()
        .skip(1)
        .filter(|argument| argument != "--bench");
    let argument = arguments.next();
    if let Some((_, work)) = WORK
        .iter()
        .find(|(name, _)| argument.as_deref() == Some(*name))
    {
        work();
        return ExitCode::SUCCESS;
    }
    if !cfg!(target_arch = "x86_64") {
        println!("the baseline is of x86-64: nothing is compared here");
        return ExitCode::SUCCESS;
    }
    let counts: BTreeMap<&str, u64> = WORK
        .iter()
        .map(|(name, _)| (*name, count(&[name]).0.iter().sum()))
        .collect();
    if argument.as_deref() == Some("--update") {
        let lines = counts
            .iter()
            .map(|(name, count)| format!("{name} {count}\n"));
        std::fs::write(BASELINE, lines.collect::<String>()).expect("the baseline is written");
        return ExitCode::SUCCESS;
    }
    compare(&counts)
}

fn compare(counts: &BTreeMap<&str, u64>) -> ExitCode {
    let baseline = std::fs::read_to_string(BASELINE).unwrap_or_default();
    let baseline: BTreeMap<&str, u64> = baseline
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter_map(|(name, count)| Some((name, count.parse().ok()?)))
        .collect();
    let mut all_hold = true;
    for (name, count) in counts {
        let change = match baseline.get(name) {
            Some(before) => *count as f64 / *before as f64 - 1.0,
            None => f64::INFINITY,
        };
        all_hold &= change <= TOLERANCE;
        // A decrease is not a failure, because the compiler may optimize unchanged code differently.
        let verdict = match change {
            more if more > TOLERANCE => "  too many",
            fewer if fewer < -TOLERANCE => "  fewer",
            _ => "",
        };
        println!("{name:<26} {count:>12} {:>+7.1} %{verdict}", change * 100.0);
    }
    if all_hold {
        return ExitCode::SUCCESS;
    }
    println!("if the change is intended, run: tests/task instructions --update");
    ExitCode::FAILURE
}

fn frame_scanner() {
    let header = b"\x82\xa7Command\xa7members\xa3Seq\xcd\x12\x34";
    let mut list = b"\xdc\x27\x10".to_vec();
    for _ in 0..10_000 {
        list.extend(b"\x82\xa1a\x01\xa1b\x02");
    }
    measured(&mut || {
        for _ in 0..1000 {
            black_box(Scanner::new(1 << 20).scan(black_box(header))).expect("it is whole");
        }
        black_box(Scanner::new(1 << 20).scan(black_box(&list))).expect("it is whole");
    });
}

fn ask(members: usize, request: &[u8]) {
    ask_each(members, &vec![request.repeat(PIPELINED); ROUNDS]);
}

/// Sends these requests, one round after the other.
fn ask_each(members: usize, rounds: &[Vec<u8>]) {
    let (mut node, now) = node::node(members);
    let id = node::client(&mut node, now);
    let (mut taken, mut gathered) = (0, GatherBuffer::default());
    measured(&mut || {
        for requests in rounds {
            node.handle_bytes(now, id, requests);
            taken += node::take(&mut node, id, &mut gathered);
            while node.handle_ready(now) {
                taken += node::take(&mut node, id, &mut gathered);
            }
        }
    });
    assert!(taken > ROUNDS * PIPELINED, "every request is answered");
}

fn requests(members: usize, command: message::Command) {
    ask(members, &node::request::<()>(command, None));
}

/// `stats` of a gossiping node. The clock advances between requests, because requests of the same instant share one response.
fn stats() {
    let (mut node, start) = serf();
    let id = node::client(&mut node, start);
    let request = node::request::<()>(message::Command::Stats, None);
    let (mut taken, mut gathered) = (0, GatherBuffer::default());
    measured(&mut || {
        for round in 0..ROUNDS {
            let now = start + Duration::from_micros(round as u64);
            node.handle_bytes(now, id, &request);
            node.handle_ready(now);
            taken += node::take(&mut node, id, &mut gathered);
        }
    });
    assert!(taken > ROUNDS * 1000, "every request is answered");
}

fn coordinate() {
    let body = CoordinateRequest {
        node: Text::new("n1"),
    };
    ask(
        1,
        &node::request(message::Command::GetCoordinate, Some(&body)),
    );
}

fn members_filtered() {
    let body = MembersFilteredRequest {
        status: Text::new("alive"),
        ..MembersFilteredRequest::default()
    };
    ask(
        100,
        &node::request(message::Command::MembersFiltered, Some(&body)),
    );
}

/// Filters that are not cached.
fn members_filtered_cold() {
    let request = |number: usize| {
        let name = format!(r"\w+-\d+|{number:06}");
        let body = MembersFilteredRequest {
            name: Text::new(&name),
            ..MembersFilteredRequest::default()
        };
        node::request(message::Command::MembersFiltered, Some(&body))
    };
    let round = |round| (0..PIPELINED).flat_map(move |at| request(round * PIPELINED + at));
    let rounds: Vec<Vec<u8>> = (0..ROUNDS).map(|at| round(at).collect()).collect();
    ask_each(100, &rounds);
}

/// The RPC server in front of a node that gossips, as in an agent.
fn serf() -> (Node<Serf>, Instant) {
    let now = gossip::now();
    let sessions =
        Sessions::new(now, Config::default(), Arc::new(LogRing::new())).expect("it starts");
    let serf = gossip::serf(EnvelopeConfig::default());
    let node = Node::new(now, serf, sessions);
    (node, now)
}

fn events<C: Cluster>((mut node, now): (Node<C>, Instant), subscribers: usize) {
    let publisher = node::client(&mut node, now);
    let subscribers: Vec<_> = (0..subscribers)
        .map(|_| node::subscriber(&mut node, now, "user:deploy"))
        .collect();
    let events = node::event("deploy").repeat(PIPELINED);
    let (mut taken, mut gathered) = (0, GatherBuffer::default());
    measured(&mut || {
        for _ in 0..ROUNDS {
            node.handle_bytes(now, publisher, &events);
            node.handle_ready(now);
            taken += node::take(&mut node, publisher, &mut gathered);
            for id in &subscribers {
                taken += node::take(&mut node, *id, &mut gathered);
            }
        }
    });
    assert!(
        taken > ROUNDS * PIPELINED * (1 + subscribers.len()),
        "everybody hears of it"
    );
}

fn timer_wheel() {
    let start = Instant::now();
    let mut wheel = TimerWheel::new(start);
    let time = |number: u64| start + Duration::from_millis(number * 37 % 60_000);
    for number in 0..10_000 {
        wheel.insert(time(number), number);
    }
    measured(&mut || {
        for number in 0..10_000 {
            let key = wheel.insert(time(number + 7), number);
            wheel.cancel(key);
        }
        let end = start + Duration::from_secs(60);
        let fired = std::iter::from_fn(|| wheel.pop_expired(end)).count();
        assert_eq!(fired, 10_000);
    });
}

fn packets() {
    let packets = gossip::packets(gossip::Wrapping::Compressed, 200);
    let mut serf = gossip::member(gossip::Wrapping::Compressed.envelope());
    measured(&mut || gossip::take_packets(&mut serf, &packets));
}

/// A thousand probes by a node with a hundred peers. Each probe is acked and followed by a probe of this node.
fn probes() {
    let mut plain = EnvelopeConfig::default();
    plain.compress = false;
    let mut serf = gossip::serf(plain.clone());
    gossip::merge(&mut serf, 0, &gossip::sealed(plain.clone(), 100));
    let (envelope, mut scratch) = (Envelope::new(plain), PacketScratch::default());
    let mut now = gossip::now();
    let mut turn = |serf: &mut Serf| {
        now = serf.poll_timeout().map_or(now, |due| due.max(now));
        serf.handle_timeout(now);
        let mut answered = 0;
        while let Some(command) = serf.poll_network() {
            let NetworkCommand::SendPacket { to, payload } = command else {
                continue;
            };
            let mut messages = envelope
                .open_packet(&payload, &mut scratch)
                .expect("a packet");
            // Piggybacked broadcasts may follow the ping.
            if let Some(Ok(Message::Ping(ping))) = messages.next().map(Message::decode) {
                let ack = Message::Ack(Ack::new(ping.seq, b""));
                let back = Message::Ping(Ping {
                    seq: 1,
                    node: "me".into(),
                    source_addr: Some(to.ip()),
                    source_port: to.port(),
                    source_node: ping.node,
                    ..Ping::default()
                });
                for payload in [&ack.to_bytes(), &back.to_bytes()] {
                    serf.handle_network(now, NetworkEvent::Packet { from: to, payload });
                }
                answered += 1;
            }
        }
        while let Some(output) = serf.poll_output() {
            black_box(output);
        }
        answered
    };
    while serf.gossip().queued(Queue::Membership) > 0 {
        turn(&mut serf);
    }
    measured(&mut || {
        let mut answered = 0;
        while answered < 1000 {
            answered += turn(&mut serf);
        }
    });
}

/// A push/pull with new nodes, then the same again.
fn push_pull() {
    let mut plain = EnvelopeConfig::default();
    plain.compress = false;
    let bytes = gossip::sealed(plain, 2000);
    let mut serf = gossip::serf(EnvelopeConfig::default());
    measured(&mut || {
        gossip::merge(&mut serf, 0, &bytes);
        gossip::merge(&mut serf, 1, &bytes);
    });
}
