//! Fuzzes for algorithmic complexity: no single event loop call may take long, whatever peers, clients or attackers
//! send.
//!
//! The goal is to maximize the CPU time of the longest call. Coverage-guided fuzzers such as libFuzzer cannot be
//! given that objective, so [`report_as_coverage`] executes an additional branch for each doubling of the time.

#[allow(
    clippy::duplicate_mod,
    reason = "each fuzz target is a separate binary"
)]
#[path = "initial_push_pull.rs"]
mod initial_push_pull;

use std::hint::black_box;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::time::{ClockId, clock_gettime};
use serfling::cluster::Clock;
use serfling::gossip::internals::{EnvelopeCodec, EnvelopeConfig};
use serfling::log_ring::LogRing;
use serfling::model::{NetworkEvent, StreamId};
use serfling::node::Node;
use serfling::rpc::{ClientAddr, Config, GatherBuffer, Service, SessionId, Sessions};
use serfling::serf::{Serf, SerfConfig};

/// Maximum CPU time per call. Instrumented builds are many times slower than normal builds.
const CALL_CPU_TIME_MAX: Duration = Duration::from_secs(2);
/// Maximum size of a packet, or of one chunk of stream or client data.
const CHUNK_BYTES_MAX: usize = 60_000;
/// Maximum number of steps per input.
const STEPS_MAX: usize = 32;
/// Maximum number of event loop iterations without advancing the clock. Exceeding it indicates a busy loop.
const ITERATIONS_MAX: usize = 100_000;
/// The RPC request `handshake`, for protocol version 1, in MessagePack.
const HANDSHAKE_REQUEST: &[u8] = b"\x82\xa7Command\xa9handshake\xa3Seq\x00\x81\xa7Version\x01";

const COMPOUND_MESSAGE_TYPE: u8 = 7;

/// A node with one connected RPC client, and the CPU time of the longest call so far.
struct Fixture {
    now: Instant,
    node: Node<Serf>,
    client_id: SessionId,
    gather_buffer: GatherBuffer,
    next_stream_id: u64,
    longest_call: Duration,
}

/// Runs an input and returns the CPU time of the longest call. Each step of the input is an opcode, a length, a
/// repeat count and a payload.
pub(crate) fn measure_longest_call(input: &[u8]) -> Duration {
    let mut fixture = Fixture::new();
    let mut remaining_steps = input;
    for _ in 0..STEPS_MAX {
        let [opcode, payload_len, repeat_count, tail @ ..] = remaining_steps else {
            break;
        };
        let (payload, tail) = tail.split_at(usize::from(*payload_len).min(tail.len()));
        remaining_steps = tail;
        fixture.step(*opcode, payload, usize::from(*repeat_count) + 1);
    }
    report_as_coverage(fixture.longest_call.as_micros());
    fixture.longest_call
}

/// Entry point of the `cost` fuzz target.
#[allow(dead_code, reason = "the tests call `measure_longest_call` directly")]
pub(crate) fn cost(input: &[u8]) {
    measure_longest_call(input);
}

/// Executes one branch per power of two up to `micros`, so that the fuzzer sees a slower input as new coverage.
#[inline(never)]
fn report_as_coverage(micros: u128) {
    macro_rules! branch_per_bit {
        ($($bit:literal)*) => {
            $(if micros >= 1 << $bit {
                black_box($bit);
            })*
        };
    }
    branch_per_bit!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20);
}

fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(
        time.tv_sec.unsigned_abs(),
        u32::try_from(time.tv_nsec).unwrap_or(0),
    )
}

/// Encodes a memberlist compound message: the type byte, the number of parts, each part's 16-bit length, and then
/// the parts.
fn encode_compound(parts: &[Vec<u8>]) -> Vec<u8> {
    let parts = &parts[..parts.len().min(u8::MAX.into())];
    let mut out = vec![COMPOUND_MESSAGE_TYPE, parts.len() as u8];
    for part in parts {
        out.extend_from_slice(&(part.len().min(u16::MAX.into()) as u16).to_be_bytes());
    }
    out.extend(parts.concat());
    out
}

impl Fixture {
    fn new() -> Self {
        let now = Instant::now();
        let local_addr: SocketAddr = ([127, 0, 0, 1], 7946).into();
        let serf = Serf::new(
            now,
            SerfConfig::new("me", local_addr),
            StdRng::seed_from_u64(4),
        )
        .expect("the configuration is valid");
        let sessions = Sessions::new(now, Config::default(), Arc::new(LogRing::new()))
            .expect("the configuration is valid");
        let mut node = Node::new(now, serf, sessions);
        node.set_clock(Clock::Real(Instant::now));
        let client_id = node.accept(now, ClientAddr::Unix(0), Service::Rpc);
        node.handle_client_bytes(now, client_id, HANDSHAKE_REQUEST);
        initial_push_pull::complete_push_pull(|event| node.handle_network(now, event));
        node.handle_timeout(now);
        Self {
            now,
            node,
            client_id,
            gather_buffer: GatherBuffer::default(),
            next_stream_id: 0,
            longest_call: Duration::ZERO,
        }
    }

    /// Executes one step, which the low three bits of the opcode select:
    ///
    /// - 0: a plain packet.
    /// - 1: a compound packet.
    /// - 2: a nested compound packet. The upper bits of the opcode set the number of inner compound messages.
    /// - 3: the same nested compound packet, compressed.
    /// - 4: data on a new stream.
    /// - 5 and 6: data from the RPC client.
    /// - 7: a clock advance.
    fn step(&mut self, opcode: u8, payload: &[u8], repeat_count: usize) {
        let repeated_payload = payload.repeat(repeat_count);
        let repeated_payload = &repeated_payload[..repeated_payload.len().min(CHUNK_BYTES_MAX)];
        let messages =
            vec![payload.to_vec(); repeat_count.min(CHUNK_BYTES_MAX / payload.len().max(1))];
        match opcode % 8 {
            0 => self.receive_packet(payload),
            1 => self.receive_packet(&encode_compound(&messages)),
            2 => self.receive_packet(&encode_compound(&vec![
                encode_compound(&messages);
                1 + usize::from(opcode / 8)
            ])),
            3 => {
                let envelope = EnvelopeCodec::new(EnvelopeConfig::default());
                let message = encode_compound(&vec![
                    encode_compound(&messages);
                    1 + usize::from(opcode / 8)
                ]);
                let (mut rng, mut packets) = (StdRng::seed_from_u64(1), Vec::new());
                let sealed =
                    envelope.seal_packets(&[message], 0, &mut rng, |packet| packets.push(packet));
                if sealed.is_ok() {
                    packets
                        .iter()
                        .for_each(|packet| self.receive_packet(packet));
                }
            }
            4 => {
                let from = ([127, 0, 0, 9], 7946).into();
                let stream = StreamId::inbound(self.next_stream_id);
                self.next_stream_id += 1;
                self.handle_network(NetworkEvent::Accepted { stream, from });
                self.handle_network(NetworkEvent::Received {
                    stream,
                    bytes: repeated_payload,
                });
            }
            5 | 6 => {
                let client_id = self.client_id;
                self.timed_call(|node, now| {
                    node.handle_client_bytes(now, client_id, repeated_payload)
                });
            }
            _ => self.now += Duration::from_millis(repeat_count as u64 * payload.len() as u64),
        }
        self.run_until_idle();
    }

    fn receive_packet(&mut self, payload: &[u8]) {
        if payload.len() <= CHUNK_BYTES_MAX {
            let from = ([127, 0, 0, 9], 7946).into();
            self.handle_network(NetworkEvent::Packet { from, payload });
        }
    }

    fn handle_network(&mut self, event: NetworkEvent<'_>) {
        self.timed_call(|node, now| node.handle_network(now, event));
    }

    /// Makes one event loop call and measures its CPU time.
    fn timed_call<R>(&mut self, call: impl FnOnce(&mut Node<Serf>, Instant) -> R) -> R {
        let initial_cpu_time = thread_cpu_time();
        let output = call(&mut self.node, self.now);
        let elapsed = thread_cpu_time().saturating_sub(initial_cpu_time);
        self.longest_call = self.longest_call.max(elapsed);
        assert!(
            elapsed <= CALL_CPU_TIME_MAX,
            "a single call took {elapsed:?}"
        );
        output
    }

    /// Runs event loop iterations until no work is due, timing each call and discarding all output.
    fn run_until_idle(&mut self) {
        for _ in 0..ITERATIONS_MAX {
            let is_due = self
                .node
                .poll_timeout()
                .is_some_and(|deadline| deadline <= self.now);
            if is_due {
                self.timed_call(Node::handle_timeout);
            }
            self.timed_call(Node::handle_deferred_requests);
            let has_deferred_work = self.node.has_deferred_work();
            while self.node.poll_network().is_some() {}
            while let Some(session_id) = self.node.connections_mut().poll_flush() {
                loop {
                    let len = self
                        .node
                        .connections()
                        .next_write_bytes(session_id, &mut self.gather_buffer)
                        .len();
                    if len == 0 {
                        break;
                    }
                    self.node.connections_mut().handle_sent(session_id, len);
                }
            }
            while self.node.poll_event().is_some() {}
            if !is_due && !has_deferred_work {
                return;
            }
        }
        panic!("the event loop never became idle");
    }
}
