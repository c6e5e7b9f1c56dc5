//! Fuzzes for algorithmic complexity: no single event loop call may take long, whatever peers, clients or attackers send.
//!
//! The goal is to maximize the CPU time of the longest call. Coverage-guided fuzzers such as libFuzzer cannot be given that
//! objective, so [`reach`] executes a different branch for each doubling of the time.

#[allow(
    clippy::duplicate_mod,
    reason = "each fuzz target is a separate binary"
)]
#[path = "first_state.rs"]
mod first_state;

use std::hint::black_box;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::time::{ClockId, clock_gettime};
use serfling::cluster::Clock;
use serfling::gossip::internals::{Envelope, EnvelopeConfig};
use serfling::log_ring::LogRing;
use serfling::model::{NetworkEvent, StreamId};
use serfling::node::Node;
use serfling::rpc::{Config, GatherBuffer, Peer, Service, SessionId, Sessions};
use serfling::serf::{Serf, SerfConfig};

/// Maximum CPU time per call. Instrumented builds are many times slower than normal builds.
const TIME_MAX: Duration = Duration::from_secs(2);
/// Maximum size of a packet, or of one chunk of stream or client data.
const BYTES_MAX: usize = 60_000;
/// Maximum number of messages per input.
const STEPS_MAX: usize = 32;
/// Maximum number of event loop iterations at one instant.
const TURNS_MAX: usize = 100_000;
const HANDSHAKE: &[u8] = b"\x82\xa7Command\xa9handshake\xa3Seq\x00\x81\xa7Version\x01";

struct Scene {
    now: Instant,
    node: Node<Serf>,
    client: SessionId,
    gathered: GatherBuffer,
    streams: u64,
    most: Duration,
}

/// Runs an input. Returns the CPU time of its longest call.
pub(crate) fn cost(data: &[u8]) -> Duration {
    let mut scene = Scene::new();
    let mut rest = data;
    for _ in 0..STEPS_MAX {
        let [what, length, times, following @ ..] = rest else {
            break;
        };
        let (bytes, following) = following.split_at(usize::from(*length).min(following.len()));
        rest = following;
        scene.step(*what, bytes, usize::from(*times) + 1);
    }
    reach(scene.most.as_micros());
    scene.most
}

/// The function that libFuzzer calls.
#[allow(dead_code, reason = "the tests call `cost` directly")]
pub(crate) fn run(data: &[u8]) {
    cost(data);
}

/// Executes a different branch for each doubling.
#[inline(never)]
fn reach(micros: u128) {
    macro_rules! places {
        ($($place:literal)*) => {
            $(if micros >= 1 << $place {
                black_box($place);
            })*
        };
    }
    places!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20);
}

fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(
        time.tv_sec.unsigned_abs(),
        u32::try_from(time.tv_nsec).unwrap_or(0),
    )
}

/// Encodes a compound message.
fn compound(parts: &[Vec<u8>]) -> Vec<u8> {
    let parts = &parts[..parts.len().min(255)];
    let mut out = vec![7, parts.len() as u8];
    for part in parts {
        out.extend_from_slice(&(part.len().min(0xffff) as u16).to_be_bytes());
    }
    out.extend(parts.concat());
    out
}

impl Scene {
    fn new() -> Self {
        let now = Instant::now();
        let here: SocketAddr = ([127, 0, 0, 1], 7946).into();
        let serf = Serf::new(now, SerfConfig::new("me", here), StdRng::seed_from_u64(4))
            .expect("it starts");
        let sessions =
            Sessions::new(now, Config::default(), Arc::new(LogRing::new())).expect("it starts");
        let mut node = Node::new(now, serf, sessions);
        node.set_clock(Clock::Real(Instant::now));
        let client = node.accept(now, Peer::Unix(0), Service::Rpc);
        node.handle_bytes(now, client, HANDSHAKE);
        first_state::compare(|event| node.handle_network(now, event));
        node.handle_timeout(now);
        Self {
            now,
            node,
            client,
            gathered: GatherBuffer::default(),
            streams: 0,
            most: Duration::ZERO,
        }
    }

    fn step(&mut self, what: u8, bytes: &[u8], times: usize) {
        let again = bytes.repeat(times);
        let again = &again[..again.len().min(BYTES_MAX)];
        let each = vec![bytes.to_vec(); times.min(BYTES_MAX / bytes.len().max(1))];
        match what % 8 {
            0 => self.packet(bytes),
            1 => self.packet(&compound(&each)),
            2 => self.packet(&compound(&vec![compound(&each); 1 + usize::from(what / 8)])),
            3 => {
                let envelope = Envelope::new(EnvelopeConfig::default());
                let message = compound(&vec![compound(&each); 1 + usize::from(what / 8)]);
                let (mut rng, mut packets) = (StdRng::seed_from_u64(1), Vec::new());
                let sealed =
                    envelope.seal_packets(&[message], 0, &mut rng, |packet| packets.push(packet));
                if sealed.is_ok() {
                    packets.iter().for_each(|packet| self.packet(packet));
                }
            }
            4 => {
                let from = ([127, 0, 0, 9], 7946).into();
                let stream = StreamId::accepted(self.streams);
                self.streams += 1;
                self.network(NetworkEvent::Accepted { stream, from });
                self.network(NetworkEvent::Received {
                    stream,
                    bytes: again,
                });
            }
            5 | 6 => {
                let client = self.client;
                self.call(|node, now| node.handle_bytes(now, client, again));
            }
            _ => self.now += Duration::from_millis(times as u64 * bytes.len() as u64),
        }
        self.go_on();
    }

    fn packet(&mut self, payload: &[u8]) {
        if payload.len() <= BYTES_MAX {
            let from = ([127, 0, 0, 9], 7946).into();
            self.network(NetworkEvent::Packet { from, payload });
        }
    }

    fn network(&mut self, event: NetworkEvent<'_>) {
        self.call(|node, now| node.handle_network(now, event));
    }

    /// Makes one event loop call and measures its CPU time.
    fn call<R>(&mut self, act: impl FnOnce(&mut Node<Serf>, Instant) -> R) -> R {
        let began = processor_time();
        let result = act(&mut self.node, self.now);
        let time = processor_time().saturating_sub(began);
        self.most = self.most.max(time);
        assert!(time <= TIME_MAX, "one call has taken {time:?}");
        result
    }

    fn go_on(&mut self) {
        for _ in 0..TURNS_MAX {
            let due = self.node.poll_timeout().is_some_and(|due| due <= self.now);
            if due {
                self.call(Node::handle_timeout);
            }
            let more = self.call(Node::handle_ready);
            while self.node.poll_network().is_some() {}
            while let Some(id) = self.node.connections_mut().poll_dirty() {
                loop {
                    let count = self
                        .node
                        .connections()
                        .pending(id, &mut self.gathered)
                        .len();
                    if count == 0 {
                        break;
                    }
                    self.node.connections_mut().handle_sent(id, count);
                }
            }
            while self.node.poll_event().is_some() {}
            if !due && !more {
                return;
            }
        }
        panic!("a moment without an end");
    }
}
