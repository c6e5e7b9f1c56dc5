//! Sustained load from local publishers and from another node, on subscribers of several speeds:
//!
//! - A publisher's event is accepted within half a second for each publisher, whatever the
//!   subscribers and the other node do.
//! - A steady reader loses nothing, unless the other node alone would fill a third of its queue.
//! - User events cost a client neither its query replies, its member events nor its connection.

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value as Json, json};

use super::choose;
use crate::cluster::serf::testing::standalone_config;
use crate::cluster::serf::{CONFIGURABLE_EVENT_BYTES_MAX, Serf};
use crate::server::Config;
use crate::server::connections::{ConnectionId, GatherBuffer};
use crate::server::tests::Fixture;

const STEPS_PER_SEC: usize = 50;
const STEP_DURATION: Duration = Duration::from_millis(20);
const STEP_COUNT: usize = 8 * STEPS_PER_SEC;
/// Every reader sends a query, and the node's tags change, once in this many steps.
const CONTROL_INTERVAL_STEPS: usize = 3 * STEPS_PER_SEC;
/// The documented wait for each publisher, and the steps in which the test observes it.
const WAIT_PER_PUBLISHER: Duration = Duration::from_millis(500 + 2 * 20);
/// An upper bound on the bytes that a record adds to its payload.
const RECORD_OVERHEAD_BYTES: usize = 100;

#[test]
fn subscribers_and_publishers_keep_their_promises() {
    // The last seed fills a small queue with one batch of events.
    for seed in [0, 1, 94] {
        check_seed(seed);
    }
}

pub(super) fn check_seed(seed: u64) {
    println!("seed {seed} of the contention");
    let mut run = Run::new(seed);
    for step in 0..STEP_COUNT {
        run.fixture.advance_clock(STEP_DURATION);
        run.deliver_remote_events(step);
        run.serve_publishers();
        if step % CONTROL_INTERVAL_STEPS == CONTROL_INTERVAL_STEPS - 1 {
            run.cause_control_records();
        }
        run.serve_readers();
        assert_eq!(run.fixture.drain_closed(), []);
    }
    run.check_control_records();
}

fn encode_command(command: &str, seq: u64, body: &Json) -> Vec<u8> {
    let mut bytes = rmp_serde::to_vec(&json!({"Command": command, "Seq": seq})).unwrap();
    bytes.extend(rmp_serde::to_vec(body).unwrap());
    bytes
}

fn connect(fixture: &mut Fixture, is_extended: bool) -> ConnectionId {
    let id = fixture.connect();
    let body = json!({"Version": 1, "Extended": is_extended});
    fixture.send(id, &encode_command("handshake", 0, &body));
    fixture.drain_bytes(id);
    id
}

fn decode_values(mut bytes: &[u8]) -> Vec<rmpv::ValueRef<'_>> {
    let mut values = Vec::new();
    while !bytes.is_empty() {
        values.push(rmpv::decode::read_value_ref(&mut bytes).unwrap());
    }
    values
}

/// Counts the values that are maps with this entry.
fn count_with_entry(values: &[rmpv::ValueRef<'_>], key: &str, text: &str) -> usize {
    let entry = (key.into(), text.into());
    let mut count = 0;
    for value in values {
        if let rmpv::ValueRef::Map(entries) = value
            && entries.contains(&entry)
        {
            count += 1;
        }
    }
    count
}

/// A subscriber that reads at a fixed rate, which may be zero.
struct Reader {
    id: ConnectionId,
    /// The name of the user events that it subscribes to, or `None` for all.
    event_name: Option<&'static str>,
    bytes_per_sec: usize,
    received: Vec<u8>,
    /// The size that its queue would have with only the other node's events, and with the two local
    /// events per second that are always allowed.
    remote_backlog_bytes: usize,
    /// Whether `remote_backlog_bytes` has ever exceeded a third of the queue.
    is_overloaded: bool,
}

struct Publisher {
    id: ConnectionId,
    event_name: &'static str,
    /// How many events it sends before it waits for their responses.
    batch_len: usize,
    unanswered_count: usize,
    last_progress_at: Instant,
}

/// The events of the other node, which no subscriber can slow down.
struct RemoteLoad {
    event_name: &'static str,
    bytes_per_sec: usize,
    /// The events arrive in one burst in this many steps.
    burst_interval_steps: usize,
    owed_bytes: usize,
}

struct Run {
    fixture: Fixture,
    payload: String,
    readers: Vec<Reader>,
    publishers: Vec<Publisher>,
    remote: RemoteLoad,
    operator: ConnectionId,
    /// How many queries each reader has sent, and how often the tags have changed.
    control_count: usize,
}

impl Run {
    fn new(seed: u64) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        let config = Config {
            outbox_bytes_max: choose(rng, &[64 << 10, 256 << 10, 512 << 10]),
            ..Config::default()
        };
        let mut serf_config = standalone_config("n1");
        serf_config.user_event_bytes_max = CONFIGURABLE_EVENT_BYTES_MAX;
        let mut fixture = Fixture::with_config(config, serf_config);

        // One steady reader of all events bounds the rate of the publishers.
        let steady_rate = choose(rng, &[80_000, 120_000]);
        let mut readers = vec![Self::add_reader(&mut fixture, rng, None, steady_rate)];
        for _ in 0..rng.random_range(0..=2) {
            let event_name = choose(rng, &[None, Some("a"), Some("b")]);
            let rate = choose(rng, &[0, 80_000, 100_000, 400_000]);
            readers.push(Self::add_reader(&mut fixture, rng, event_name, rate));
        }

        let mut publishers = Vec::new();
        for _ in 0..rng.random_range(1..=3) {
            publishers.push(Publisher {
                id: connect(&mut fixture, rng.random()),
                event_name: choose(rng, &["a", "b"]),
                batch_len: choose(rng, &[1, 20]),
                unanswered_count: 0,
                last_progress_at: fixture.now,
            });
        }

        let remote = RemoteLoad {
            event_name: choose(rng, &["a", "b"]),
            bytes_per_sec: steady_rate * choose(rng, &[0, 50, 90, 90, 200]) / 100,
            burst_interval_steps: choose(rng, &[1, 1, 7, 30]),
            owed_bytes: 0,
        };
        Self {
            operator: connect(&mut fixture, true),
            fixture,
            payload: "x".repeat(choose(rng, &[800, 2000])),
            readers,
            publishers,
            remote,
            control_count: 0,
        }
    }

    fn add_reader(
        fixture: &mut Fixture,
        rng: &mut StdRng,
        event_name: Option<&'static str>,
        bytes_per_sec: usize,
    ) -> Reader {
        let id = connect(fixture, rng.random());
        let filter = match event_name {
            Some(name) => format!("member-update,user:{name}"),
            None => "member-update,user".to_owned(),
        };
        fixture.send(id, &encode_command("stream", 1, &json!({"Type": filter})));
        Reader {
            id,
            event_name,
            bytes_per_sec,
            received: Vec::new(),
            remote_backlog_bytes: 0,
            is_overloaded: false,
        }
    }

    fn record_len(&self) -> usize {
        self.payload.len() + RECORD_OVERHEAD_BYTES
    }

    fn deliver_remote_events(&mut self, step: usize) {
        let record_len = self.record_len();
        let remote = &mut self.remote;
        remote.owed_bytes += remote.bytes_per_sec / STEPS_PER_SEC;
        if !step.is_multiple_of(remote.burst_interval_steps) {
            return;
        }

        let now = self.fixture.now;
        let name = remote.event_name;
        while remote.owed_bytes >= record_len {
            remote.owed_bytes -= record_len;
            let payload = self.payload.as_bytes();
            let send = |cluster: &mut Serf| cluster.user_event(now, name, payload, false);
            self.fixture.node.with_cluster(now, send).unwrap();
            for reader in &mut self.readers {
                if reader.event_name.is_none_or(|wanted| wanted == name) {
                    reader.remote_backlog_bytes += record_len;
                }
            }
        }
    }

    fn serve_publishers(&mut self) {
        let fixture = &mut self.fixture;
        let wait_max = WAIT_PER_PUBLISHER * self.publishers.len() as u32;
        for publisher in &mut self.publishers {
            let response_count = decode_values(&fixture.drain_bytes(publisher.id)).len();
            if response_count > 0 {
                publisher.unanswered_count -= response_count;
                publisher.last_progress_at = fixture.now;
            }
            let wait = fixture.now - publisher.last_progress_at;
            assert!(wait <= wait_max, "a publisher starves");

            if publisher.unanswered_count == 0 {
                let body = json!({"Name": publisher.event_name, "Payload": self.payload});
                let batch = encode_command("event", 1, &body).repeat(publisher.batch_len);
                fixture.send(publisher.id, &batch);
                publisher.unanswered_count = publisher.batch_len;
            }
        }
    }

    /// Causes a member event and a query reply for every reader.
    fn cause_control_records(&mut self) {
        self.control_count += 1;
        let tags = json!({"Tags": {"version": self.control_count.to_string()}});
        self.fixture
            .send(self.operator, &encode_command("tags", 1, &tags));
        let query = json!({"Name": "q", "RequestAck": true, "Timeout": 1_000_000});
        for reader in &self.readers {
            self.fixture
                .send(reader.id, &encode_command("query", 2, &query));
        }
    }

    fn serve_readers(&mut self) {
        let allowed_bytes = 2 * self.record_len() / STEPS_PER_SEC;
        let outbox_bytes_max = self.fixture.node.sessions().config.outbox_bytes_max;
        self.fixture.flush_to_blocked_sockets();
        let connections = self.fixture.node.connections_mut();
        let mut gather_buffer = GatherBuffer::default();
        for reader in &mut self.readers {
            let mut free_len = reader.bytes_per_sec / STEPS_PER_SEC;
            let backlog_bytes = reader.remote_backlog_bytes + allowed_bytes;
            reader.is_overloaded |= backlog_bytes > outbox_bytes_max / 3;
            reader.remote_backlog_bytes = backlog_bytes.saturating_sub(free_len);

            while free_len > 0 && connections.sendable_bytes(reader.id) > 0 {
                let bytes = connections.next_write_bytes(reader.id, &mut gather_buffer);
                let written_len = bytes.len().min(free_len);
                reader.received.extend_from_slice(&bytes[..written_len]);
                connections.handle_sent(reader.id, written_len);
                free_len -= written_len;
            }

            if reader.bytes_per_sec > 0 && !reader.is_overloaded {
                let dropped_count = connections.get(reader.id).unwrap().rpc.dropped_record_count;
                assert_eq!(dropped_count, 0, "a steady reader has lost records");
            }
        }
    }

    fn check_control_records(&mut self) {
        for reader in &mut self.readers {
            reader.received.extend(self.fixture.drain_bytes(reader.id));
            let values = decode_values(&reader.received);
            let ack_count = count_with_entry(&values, "Type", "ack");
            assert_eq!(ack_count, self.control_count, "a query reply is lost");
            let update_count = count_with_entry(&values, "Event", "member-update");
            assert_eq!(update_count, self.control_count, "a member event is lost");
        }
    }
}
