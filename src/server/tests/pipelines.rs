//! A seeded property test of all protocols: **every complete command gets exactly one response, in
//! order, and the server then has no work left.**
//!
//! A seed selects a memory budget, a cluster size and a crowd of clients. Each client sends a
//! random pipeline in random pieces, reads promptly or slowly, and may half-close its connection.
//!
//! The driver is edge-triggered like the event loop: it writes to a client, and resumes a suspended
//! read, only after the server has asked for a flush. A lost wakeup therefore leaves a client
//! waiting.

mod pipeline;
mod responses;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::pipeline::{AUTH_TOKEN, Pipeline, ServerFacts, http_request};
use self::responses::ResponseChecker;
use super::Fixture;
use crate::model::RpcStats;
use crate::server::Config;
use crate::server::connections::{ClientAddr, ConnectionId, FlushAction, GatherBuffer, Service};
use crate::server::core::ReadStatus;
use crate::server::dns::DnsServer;
use crate::server::http::{self, HttpServer};
use crate::server::sessions::member_lists::tests::cluster;
use crate::util::io_outcome::IoOutcome;

const RUN_ID: u32 = 7;
const ITERATION_DURATION: Duration = Duration::from_micros(100);
/// A server that is busy for more consecutive iterations is spinning.
const BUSY_ITERATIONS_MAX: usize = 100_000;
/// How long all clients may wait without a response. The slowest command is a join that times out.
const WAIT_MAX: Duration = Duration::from_secs(30);

#[test]
fn every_complete_command_gets_one_response() {
    for seed in 0..7 {
        check_seed(seed);
    }
}

#[test]
#[ignore = "slow"]
fn every_complete_command_gets_one_response_with_more_seeds() {
    for seed in 7..100 {
        check_seed(seed);
    }
}

fn check_seed(seed: u64) {
    // The output of a failed test ends with its seed.
    println!("seed {seed}");
    let mut run = Run::new(seed);
    run.connect_clients();
    run.await_responses();
    run.check_subscribers_are_live();
    run.check_everything_is_released();
}

fn choose<T: Copy>(rng: &mut StdRng, options: &[T]) -> T {
    options[rng.random_range(0..options.len())]
}

/// A client, together with the state of its socket.
struct Client {
    pipeline: Pipeline,
    responses: ResponseChecker,
    /// The largest piece in which the pipeline arrives.
    piece_len_max: usize,
    /// Whether the socket accepts only a little output in each iteration.
    is_slow: bool,
    half_closes: bool,
    /// How much of the pipeline has arrived at the socket.
    sent_len: usize,
    /// How much of the pipeline the server has read.
    read_len: usize,
    has_sent_eof: bool,
    is_readable: bool,
    is_read_suspended: bool,
    needs_write: bool,
}

impl Client {
    fn is_sending(&self) -> bool {
        self.sent_len < self.pipeline.bytes.len() || (self.half_closes && !self.has_sent_eof)
    }

    fn needs_read(&self) -> bool {
        self.is_readable && !self.is_read_suspended
    }

    /// Whether the client waits for a response, or for the server to close the connection.
    fn is_waiting(&self) -> bool {
        let awaits_close = self.half_closes && !self.pipeline.is_canceled_by_eof;
        awaits_close || self.pipeline.closes_connection || self.responses.missing_count() > 0
    }

    /// Sends the next piece of the pipeline, or the end of the stream.
    fn send(&mut self, rng: &mut StdRng) {
        let unsent_len = self.pipeline.bytes.len() - self.sent_len;
        self.has_sent_eof = unsent_len == 0;
        self.sent_len += rng.random_range(1..=self.piece_len_max).min(unsent_len);
        self.is_readable = true;
        self.is_read_suspended = false;
    }

    /// Lets the server read once from the socket.
    fn serve_read(&mut self, fixture: &mut Fixture, id: ConnectionId) {
        let node = &mut fixture.node;
        let mut socket = &self.pipeline.bytes[self.read_len..self.sent_len];
        let status = if socket.is_empty() && self.has_sent_eof {
            node.read_client(fixture.now, id, &mut [0], |_| IoOutcome::Eof)
        } else {
            node.read_simulated_client(fixture.now, id, &mut socket)
        };
        self.read_len = self.sent_len - socket.len();
        match status {
            ReadStatus::Suspended => self.is_read_suspended = true,
            ReadStatus::Full => {}
            ReadStatus::Short => self.is_readable = self.has_sent_eof,
            ReadStatus::Empty => self.is_readable = false,
            ReadStatus::Failed(error) => panic!("{error}"),
        }
    }

    /// Lets the server write as much as the socket accepts.
    fn serve_write(
        &mut self,
        fixture: &mut Fixture,
        id: ConnectionId,
        rng: &mut StdRng,
    ) -> FlushAction {
        let connections = fixture.node.connections_mut();
        let mut gather_buffer = GatherBuffer::default();
        let mut free_len = if self.is_slow {
            rng.random_range(1..8_000)
        } else {
            usize::MAX
        };
        while free_len > 0 && connections.sendable_bytes(id) > 0 {
            let bytes = connections.next_write_bytes(id, &mut gather_buffer);
            let written_len = bytes.len().min(free_len);
            self.responses.receive(&bytes[..written_len]);
            connections.handle_sent(id, written_len);
            free_len -= written_len;
        }
        if connections.wants_read(id) {
            self.is_read_suspended = false;
        }
        self.needs_write = connections.sendable_bytes(id) > 0;
        if self.needs_write {
            return FlushAction::KeepOpen;
        }
        connections.handle_flushed(id)
    }

    /// Whether the server has a documented reason to close the connection before the last response.
    fn may_be_closed_early(&self, stats: &RpcStats) -> bool {
        let has_canceled = self.has_sent_eof && self.pipeline.is_canceled_by_eof;
        let may_be_evicted = self.is_slow && stats.clients_evicted > 0;
        let may_have_lost_records = self.pipeline.is_resumable && stats.dropped > 0;
        has_canceled || may_be_evicted || may_have_lost_records
    }
}

struct Run {
    rng: StdRng,
    fixture: Fixture,
    clients: BTreeMap<ConnectionId, Client>,
    last_response_at: Instant,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let memory_bytes_max = choose(&mut rng, &[128 << 10, 128 << 10, 512 << 10, 12 << 20]);
        let mut config = Config {
            memory_bytes_max,
            outbox_bytes_max: memory_bytes_max / 3 * 2,
            ..Config::default()
        };
        if rng.random() {
            config.auth_token = Some(AUTH_TOKEN.into());
        }
        // The largest member list has several parts.
        let cluster = cluster(choose(&mut rng, &[0, 40, 40, 400]));
        let now = Instant::now();
        let mut fixture = Fixture::with_cluster(now, config, cluster);
        let node = &mut fixture.node;
        node.enable_history(RUN_ID);
        node.set_http(HttpServer::new(now, http::Config::default()).unwrap());
        node.set_dns(DnsServer::new("serf", 0, StdRng::seed_from_u64(seed)).unwrap());
        Self {
            rng,
            fixture,
            clients: BTreeMap::new(),
            last_response_at: now,
        }
    }

    /// Sends an HTTP request on a connection of its own, and returns the successful response.
    fn call_http(&mut self, request_line: &str) -> String {
        let fixture = &mut self.fixture;
        let id = fixture
            .node
            .accept(fixture.now, ClientAddr::Unix(0), Service::Http);
        let has_token = fixture.node.sessions().requires_auth();
        fixture.send(id, &http_request(request_line, "", has_token));
        let response = String::from_utf8(fixture.drain_bytes(id)).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        fixture.node.handle_disconnect(fixture.now, id);
        response
    }

    fn connect_clients(&mut self) {
        let head = self.call_http("HEAD /v1/agent/members");
        let index = head
            .lines()
            .find_map(|line| line.strip_prefix("X-Consul-Index: "));
        let server = ServerFacts {
            has_token: self.fixture.node.sessions().requires_auth(),
            members_index: index.unwrap().parse().unwrap(),
        };

        let rng = &mut self.rng;
        // More clients could exceed the connection limit of the DNS or metrics port.
        for number in 0..rng.random_range(1..=16) {
            let service = match rng.random_range(0..10) {
                0..5 => Service::Rpc,
                5..8 => Service::Http,
                8 => Service::Metrics,
                _ => Service::Dns,
            };
            let pipeline = Pipeline::random(rng, service, server);
            let client = Client {
                responses: ResponseChecker::new(service, &pipeline.expected),
                pipeline,
                piece_len_max: choose(rng, &[40, 700, 1 << 20, 1 << 20]),
                is_slow: rng.random_ratio(1, 4),
                half_closes: rng.random_ratio(1, 3),
                sent_len: 0,
                read_len: 0,
                has_sent_eof: false,
                is_readable: false,
                is_read_suspended: false,
                needs_write: false,
            };
            let now = self.fixture.now;
            let id = self
                .fixture
                .node
                .accept(now, ClientAddr::Unix(number), service);
            self.clients.insert(id, client);
        }
    }

    /// Runs one iteration, with the phases of the event loop.
    fn turn(&mut self) {
        let fixture = &mut self.fixture;
        fixture.now += ITERATION_DURATION;
        let now = fixture.now;
        for (id, client) in &mut self.clients {
            if client.is_sending() && self.rng.random() {
                client.send(&mut self.rng);
            }
            if client.needs_read() {
                client.serve_read(fixture, *id);
            }
        }
        if fixture
            .node
            .poll_timeout()
            .is_some_and(|deadline| deadline <= now)
        {
            fixture.node.handle_timeout(now);
        }
        // The event loop postpones expensive commands while a read pass is incomplete.
        let allow_expensive = self.rng.random_ratio(3, 4);
        fixture.node.resume_commands(now, allow_expensive);
        while fixture.node.poll_network().is_some() {}
        self.flush_and_close_clients();
    }

    fn flush_and_close_clients(&mut self) {
        while let Some(id) = self.fixture.node.connections_mut().poll_flush() {
            self.clients.get_mut(&id).unwrap().needs_write = true;
        }
        let mut closed = Vec::new();
        for (id, client) in &mut self.clients {
            if client.needs_write {
                let action = client.serve_write(&mut self.fixture, *id, &mut self.rng);
                if action != FlushAction::KeepOpen {
                    closed.push(*id);
                }
            }
        }
        while let Some(id) = self.fixture.node.connections_mut().poll_close() {
            closed.push(id);
        }
        for id in closed {
            self.close(id);
        }
    }

    fn close(&mut self, id: ConnectionId) {
        let Some(mut client) = self.clients.remove(&id) else {
            return;
        };
        if client.responses.check_received() > 0 {
            self.last_response_at = self.fixture.now;
        }
        if !client.may_be_closed_early(&self.fixture.node.sessions().rpc_stats()) {
            client.responses.assert_complete();
        }
        self.fixture.node.connections_mut().handle_disconnect(id);
    }

    /// Runs until only a timer can cause further work, and checks the responses so far.
    fn run_until_idle(&mut self) {
        self.turn();
        let mut iteration_count = 0;
        while self.is_busy() {
            self.turn();
            iteration_count += 1;
            assert!(iteration_count < BUSY_ITERATIONS_MAX, "the server spins");
        }
        for client in self.clients.values_mut() {
            if client.responses.check_received() > 0 {
                self.last_response_at = self.fixture.now;
            }
        }
    }

    fn is_busy(&self) -> bool {
        for client in self.clients.values() {
            if client.is_sending() || client.needs_read() || client.needs_write {
                return true;
            }
        }
        let node = &self.fixture.node;
        node.has_deferred_work() || node.connections().needs_flush()
    }

    /// Fires timers until no client satisfies `is_waiting`.
    fn run_while_any(&mut self, is_waiting: impl Fn(&Client) -> bool) {
        self.run_until_idle();
        while let Some((id, client)) = self.clients.iter().find(|(_, client)| is_waiting(client)) {
            let deadline = self.fixture.node.poll_timeout();
            let Some(deadline) = deadline.filter(|at| *at < self.last_response_at + WAIT_MAX)
            else {
                client.responses.assert_complete();
                let connection = self.fixture.node.connections().get(*id);
                panic!("a client waits for an event or a close: {connection:?}");
            };
            self.fixture.now = self.fixture.now.max(deadline);
            self.run_until_idle();
        }
    }

    fn await_responses(&mut self) {
        self.run_while_any(Client::is_waiting);
    }

    /// Checks that every stream has finished its replay, and receives a new event.
    fn check_subscribers_are_live(&mut self) {
        // The clients may have exhausted the rate limit.
        self.fixture.advance_clock(Duration::from_secs(5));
        self.call_http("PUT /v1/event/fire/final-event");
        self.run_while_any(|client| {
            client.pipeline.is_subscriber && !client.responses.has_received("final-event")
        });
    }

    fn check_everything_is_released(&mut self) {
        for (id, client) in std::mem::take(&mut self.clients) {
            client.responses.assert_complete();
            assert_eq!(self.fixture.node.connections().sendable_bytes(id), 0);
            self.fixture.node.handle_disconnect(self.fixture.now, id);
        }
        self.run_until_idle();
        assert_eq!(self.fixture.node.sessions().gauges(), RpcStats::default());
    }
}
