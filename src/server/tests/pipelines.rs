//! A seeded property test of all protocols, as their clients see them:
//!
//! - Every frame has the type that its `Seq` calls for.
//! - Every complete command gets exactly one response, and every query one `done`, unless the
//!   connection closes for a documented reason.
//! - A client that keeps up loses nothing, and what any other client loses is counted.
//! - Once all clients have gone, the server has no work left, and has released their memory.
//!
//! A seed selects the limits, the overflow policy, a cluster, a flood of events and a crowd of
//! clients. Each client sends a random pipeline in random pieces, reads promptly or slowly, may
//! stall, and may half-close its connection.
//!
//! The driver is edge-triggered like the event loop: it writes to a client, and resumes a suspended
//! read, only after the server has asked for a flush. A lost wakeup therefore leaves a client
//! waiting.
//!
//! Each seed also selects a run of [`contention`], which checks the promises for sustained load.

mod contention;
mod pipeline;
mod responses;
mod rpc_responses;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value as Json, json};

use self::pipeline::{AUTH_TOKEN, Pipeline, ServerFacts, http_request};
use self::responses::ResponseChecker;
use super::Fixture;
use crate::cluster::serf::testing::{standalone_config, standalone_node};
use crate::cluster::serf::{CONFIGURABLE_EVENT_BYTES_MAX, Serf};
use crate::model::{MemberStatus, RpcStats};
use crate::server::connections::{ClientAddr, ConnectionId, FlushAction, GatherBuffer, Service};
use crate::server::core::ReadStatus;
use crate::server::dns::DnsServer;
use crate::server::http::{self, HttpServer};
use crate::server::sessions::member_lists::tests::member;
use crate::server::{Config, OverflowPolicy};
use crate::util::deadline::earliest;
use crate::util::io_outcome::IoOutcome;
use crate::util::log_ring::Level;
use crate::wire::rpc::Command;

const RUN_ID: u32 = 7;
const FINAL_EVENT: &str = "final-event";
/// The name of the queries and requests to which clients respond.
const REQUEST_NAME: &str = "job";
const ITERATION_DURATION: Duration = Duration::from_micros(100);
/// A server that is busy for more consecutive iterations is spinning.
const BUSY_ITERATIONS_MAX: usize = 100_000;
/// How long all clients may wait without a response. The slowest command is a join that times out.
const WAIT_MAX: Duration = Duration::from_secs(30);

#[test]
fn every_complete_command_gets_one_response() {
    // These seeds reach, in order: output behind an unfinished list, an overflow during a list,
    // records behind a large response, an overflow between two streams, an eviction past a `done`,
    // and a repeated wait for memory.
    for seed in [3, 33, 53, 89, 136, 414] {
        check_seed(seed);
    }
}

/// Set `PIPELINE_SEEDS` to a range, such as `0..10000`, to select other seeds.
#[test]
#[ignore = "slow"]
fn every_complete_command_gets_one_response_with_more_seeds() {
    let seeds = std::env::var("PIPELINE_SEEDS").unwrap_or_else(|_| "0..100".to_owned());
    let (start, end) = seeds.split_once("..").expect("a range, such as 0..10000");
    for seed in start.parse::<u64>().unwrap()..end.parse().unwrap() {
        check_seed(seed);
        contention::check_seed(seed);
    }
}

fn check_seed(seed: u64) {
    // The output of a failed test ends with its seed.
    println!("seed {seed}");
    let mut run = Run::new(seed);
    run.connect_clients();
    run.await_responses();
    run.check_subscribers_are_live();
    run.check_leave();
    run.check_everything_is_released();
}

fn choose<T: Copy>(rng: &mut StdRng, options: &[T]) -> T {
    options[rng.random_range(0..options.len())]
}

fn random_config(rng: &mut StdRng) -> Config {
    let memory_bytes_max = choose(rng, &[128 << 10, 128 << 10, 512 << 10, 512 << 10, 12 << 20]);
    let mut config = Config {
        memory_bytes_max,
        outbox_bytes_max: choose(
            rng,
            &[16 << 10, 256 << 10, memory_bytes_max / 3 * 2, 8 << 20],
        ),
        overflow_policy: choose(rng, &[OverflowPolicy::Drop, OverflowPolicy::Disconnect]),
        ..Config::default()
    };
    if rng.random() {
        config.auth_token = Some(AUTH_TOKEN.into());
    }
    config
}

fn random_cluster(now: Instant, rng: &mut StdRng, live_peer_count: usize) -> Serf {
    let mut config = standalone_config("n1");
    config.user_event_bytes_max = CONFIGURABLE_EVENT_BYTES_MAX;
    let mut cluster = standalone_node(now, config);
    for index in 0..live_peer_count {
        cluster.put(member(index));
    }
    // With these members, a list has two parts, or even exceeds the high-water mark. Oversized tags
    // keep it cheap to decode.
    for index in 0..choose(rng, &[0, 20, 90]) {
        let member = member(live_peer_count + index).with_status(MemberStatus::Left);
        cluster.put(member.with_tags([("t", "x".repeat(4000))].into()));
    }
    cluster
}

/// A period in which a client does not read.
#[derive(Clone, Copy)]
struct Stall {
    /// How much output the client reads first.
    after_len: usize,
    ends_at: Instant,
}

/// A client, together with the state of its socket.
struct Client {
    pipeline: Pipeline,
    responses: ResponseChecker,
    /// The largest piece in which the pipeline arrives.
    piece_len_max: usize,
    /// Whether the socket accepts only a little output in each iteration.
    is_slow: bool,
    stall: Option<Stall>,
    /// Whether the socket has ever refused output.
    has_lagged: bool,
    /// For how many iterations output has waited behind a response that the server had to continue.
    blocked_count: usize,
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
        awaits_close || self.pipeline.closes_connection || self.responses.is_waiting()
    }

    fn awaits_final_event(&self) -> bool {
        if self.pipeline.has_event_stream {
            return !self.responses.has_received(FINAL_EVENT);
        }
        self.responses.rpc.awaits_final_event()
    }

    /// How many more bytes the client reads before it stalls.
    fn len_until_stall(&self, now: Instant) -> usize {
        match self.stall {
            Some(stall) if now < stall.ends_at => stall.after_len - self.responses.received_len(),
            _ => usize::MAX,
        }
    }

    /// Adds an RPC command to the pipeline, unless nothing can follow that.
    fn send_command(&mut self, command: Command, body: Json) {
        if !self.half_closes && !self.pipeline.is_truncated {
            self.pipeline.push_rpc(command, body);
            self.responses
                .expect(self.pipeline.expected.last().unwrap());
        }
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
        free_len = free_len.min(self.len_until_stall(fixture.now));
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
            self.has_lagged = true;
            return FlushAction::KeepOpen;
        }
        connections.handle_flushed(id)
    }

    /// Checks that the client has lost records only for a documented reason, and that the server
    /// has counted them.
    fn check_losses(&self, fixture: &Fixture, id: ConnectionId) {
        let connection = fixture.node.connections().get(id).unwrap();
        let dropped_count = connection.rpc.dropped_record_count;
        assert!(
            self.responses.rpc.missed_count <= dropped_count,
            "a silent loss"
        );

        let config = &fixture.node.sessions().config;
        // Even a prompt client needs room for the records of a few iterations, and for all that
        // arrive while its own member list or replay is in progress.
        let room_bytes = config.outbox_bytes_max.min(config.memory_bytes_max / 2);
        let needed_bytes = if self.blocked_count <= 2 {
            256 << 10
        } else {
            6 << 20
        };
        if !self.has_lagged && room_bytes >= needed_bytes {
            assert_eq!(dropped_count, 0, "a prompt client has lost records");
        }
    }

    /// Checks that the server has sent all responses, or has a documented reason not to.
    fn check_close(&self, fixture: &Fixture, id: ConnectionId) {
        let sessions = fixture.node.sessions();
        let connection = sessions.connections.get(id).unwrap();
        let closes_on_drop = connection.rpc.is_resumable
            || sessions.config.overflow_policy == OverflowPolicy::Disconnect;
        let has_overflowed = closes_on_drop && connection.rpc.dropped_record_count > 0;
        let has_canceled = self.has_sent_eof && self.pipeline.is_canceled_by_eof;
        let may_be_evicted = self.has_lagged && sessions.rpc_stats().clients_evicted > 0;
        if has_overflowed || has_canceled || may_be_evicted {
            return;
        }
        self.responses.assert_ordered_responses_complete();
        if connection.service == Service::Rpc {
            assert!(self.has_sent_eof, "closed without a reason");
        }
    }
}

struct Run {
    rng: StdRng,
    fixture: Fixture,
    clients: BTreeMap<ConnectionId, Client>,
    last_response_at: Instant,
    /// The numbers of the flood's remaining events.
    flood: Range<usize>,
    flood_resumes_at: Instant,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let config = random_config(&mut rng);
        // With live peers, rate limits apply to the clients' events, and rule out a flood.
        let live_peer_count = choose(&mut rng, &[0, 0, 0, 0, 0, 40, 40, 400]);
        let flood_len = match live_peer_count {
            0 => choose(&mut rng, &[0, 50, 200, 200]),
            _ => 0,
        };
        let now = Instant::now();
        let cluster = random_cluster(now, &mut rng, live_peer_count);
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
            flood: 0..flood_len,
            flood_resumes_at: now,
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
            allows_joins: self.flood.is_empty(),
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
            let now = self.fixture.now;
            let stall = Stall {
                after_len: choose(rng, &[0, 100, 20_000, 200_000]),
                ends_at: now + Duration::from_millis(choose(rng, &[20, 300, 3000])),
            };
            let client = Client {
                responses: ResponseChecker::new(service, &pipeline.expected),
                pipeline,
                piece_len_max: choose(rng, &[40, 700, 1 << 20, 1 << 20]),
                is_slow: rng.random_ratio(1, 4),
                stall: choose(rng, &[None, None, Some(stall)]),
                has_lagged: false,
                blocked_count: 0,
                half_closes: rng.random_ratio(1, 3),
                sent_len: 0,
                read_len: 0,
                has_sent_eof: false,
                is_readable: false,
                is_read_suspended: false,
                needs_write: false,
            };
            let id = self
                .fixture
                .node
                .accept(now, ClientAddr::Unix(number), service);
            self.clients.insert(id, client);
        }
    }

    /// Logs a line, and delivers an event as if it came from another node, which no subscriber can
    /// slow down.
    fn continue_flood(&mut self) {
        let now = self.fixture.now;
        if now < self.flood_resumes_at {
            return;
        }
        let Some(number) = self.flood.next() else {
            return;
        };
        self.fixture
            .log
            .push(Level::Info, None, &number.to_string());
        let payload = vec![b'x'; self.rng.random_range(0..8000)];
        let send = |cluster: &mut Serf| cluster.user_event(now, "flood", &payload, false);
        self.fixture.node.with_cluster(now, send).unwrap();
        if self.rng.random_ratio(1, 100) {
            // After this pause, the server regards the clients that do not read as stalled.
            self.flood_resumes_at = now + Duration::from_millis(600);
        }
    }

    /// Runs one iteration, with the phases of the event loop.
    fn turn(&mut self) {
        self.continue_flood();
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
            let connections = self.fixture.node.connections();
            if connections.get(*id).unwrap().outbox.len() > connections.sendable_bytes(*id) {
                client.blocked_count += 1;
            }
            if !client.needs_write {
                continue;
            }
            let action = client.serve_write(&mut self.fixture, *id, &mut self.rng);
            if client.responses.check_received() > 0 {
                self.last_response_at = self.fixture.now;
            }
            for query_id in std::mem::take(&mut client.responses.rpc.unanswered_ids) {
                client.send_command(Command::Respond, json!({"ID": query_id, "Payload": "ok"}));
            }
            if action != FlushAction::KeepOpen {
                client.responses.assert_no_partial_message();
                closed.push(*id);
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
        let Some(client) = self.clients.remove(&id) else {
            return;
        };
        client.check_losses(&self.fixture, id);
        client.check_close(&self.fixture, id);
        self.fixture.node.connections_mut().handle_disconnect(id);
    }

    /// Runs until only a timer can cause further work.
    fn run_until_idle(&mut self) {
        self.turn();
        let mut iteration_count = 0;
        while self.is_busy() {
            self.turn();
            iteration_count += 1;
            assert!(iteration_count < BUSY_ITERATIONS_MAX, "the server spins");
        }
    }

    fn is_busy(&self) -> bool {
        let now = self.fixture.now;
        for client in self.clients.values() {
            let can_write = client.needs_write && client.len_until_stall(now) > 0;
            if client.is_sending() || client.needs_read() || can_write {
                return true;
            }
        }
        let node = &self.fixture.node;
        node.has_deferred_work() || node.connections().needs_flush()
    }

    /// When the flood continues or a stall ends.
    fn next_scheduled_change(&self) -> Option<Instant> {
        let mut times = Vec::new();
        if !self.flood.is_empty() {
            times.push(self.flood_resumes_at);
        }
        for client in self.clients.values() {
            if let Some(stall) = client.stall
                && stall.ends_at > self.fixture.now
            {
                times.push(stall.ends_at);
            }
        }
        times.into_iter().min()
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
        self.run_until_idle();
        while let Some(change_at) = self.next_scheduled_change() {
            let deadline = earliest([Some(change_at), self.fixture.node.poll_timeout()]);
            self.fixture.now = self.fixture.now.max(deadline.unwrap());
            self.run_until_idle();
        }
        self.run_while_any(Client::is_waiting);
    }

    /// Checks that every stream has finished its replay, and receives a new event.
    fn check_subscribers_are_live(&mut self) {
        // The clients may have exhausted the rate limit.
        self.fixture.advance_clock(Duration::from_secs(5));
        self.run_until_idle();
        self.call_http(&format!("PUT /v1/event/fire/{FINAL_EVENT}"));
        self.run_while_any(Client::awaits_final_event);
    }

    fn check_leave(&mut self) {
        for (id, client) in &mut self.clients {
            if self.fixture.node.connections().service(*id) == Some(Service::Rpc) {
                client.send_command(Command::Leave, Json::Null);
            }
        }
        self.last_response_at = self.fixture.now;
        self.run_while_any(Client::is_waiting);
    }

    fn check_everything_is_released(&mut self) {
        let clients = std::mem::take(&mut self.clients);
        for (id, client) in &clients {
            client.responses.assert_complete();
            client.check_losses(&self.fixture, *id);
            assert_eq!(self.fixture.node.connections().sendable_bytes(*id), 0);
        }
        for id in clients.into_keys() {
            self.fixture.node.handle_disconnect(self.fixture.now, id);
        }
        self.run_until_idle();
        assert_eq!(self.fixture.node.sessions().gauges(), RpcStats::default());

        // Any timer releases the pooled buffers.
        self.fixture.node.handle_timeout(self.fixture.now);
        let sessions = self.fixture.node.sessions();
        let usage = sessions.connections.memory_usage();
        assert_eq!(
            usage.total_bytes(),
            sessions.history.memory_bytes(),
            "{usage:?}"
        );
    }
}
