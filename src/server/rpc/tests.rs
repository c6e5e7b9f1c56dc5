//! Byte-level tests of the RPC server, driven by a simulated clock.
//!
//! Every response and streamed record is a header, usually followed by a body. Tests that count MessagePack values
//! therefore see two values for each message with a body.

mod access;
mod bad_input;
mod commands;
mod congestion;
mod large_responses;
mod lifecycle;
mod member_requests;
mod metrics;
mod operations;
mod read_boundaries;
mod responders;
mod resume;
mod subscriptions;

use std::sync::Arc;
use std::time::{Duration, Instant};

use rmpv::Value;
use serde_json::{Value as Json, json};

use super::{ClientAddr, Config, FlushAction, GatherBuffer, Service, SessionId, Sessions};
use crate::cluster::serf::testing::{standalone_config, standalone_node};
use crate::cluster::serf::{Serf, SerfConfig};
use crate::node::core::NodeCore;
use crate::util::log_ring::LogRing;

/// A server in front of a single-node cluster, with a simulated clock.
struct Fixture {
    now: Instant,
    node: NodeCore,
    log: Arc<LogRing>,
    /// The source port of the most recently connected client, which gives each client a distinct address.
    last_client_port: u16,
}

/// Placeholder for requests without a body.
const NO_BODY: Json = Json::Null;

/// A response's header and its optional body.
type Response = (Value, Option<Value>);

impl Fixture {
    fn new() -> Self {
        Self::with_config(Config::default(), standalone_config("n1"))
    }

    fn with_auth_token(token: &str) -> Self {
        let config = Config {
            auth_token: Some(token.into()),
            ..Config::default()
        };
        Self::with_config(config, standalone_config("n1"))
    }

    fn with_config(config: Config, serf_config: SerfConfig) -> Self {
        let now = Instant::now();
        Self::with_cluster(now, config, standalone_node(now, serf_config))
    }

    fn with_cluster(now: Instant, config: Config, cluster: Serf) -> Self {
        let log = Arc::new(LogRing::new());
        let sessions = Sessions::new(now, config, Arc::clone(&log)).unwrap();
        let mut node = NodeCore::new(now, cluster, sessions);
        node.handle_timeout(now);
        Self {
            now,
            node,
            log,
            last_client_port: 40_000,
        }
    }

    /// Connects a client that has sent nothing yet.
    fn connect(&mut self) -> SessionId {
        self.last_client_port += 1;
        let peer = ClientAddr::Tcp(([127, 0, 0, 1], self.last_client_port).into());
        self.node.accept(self.now, peer, Service::Rpc)
    }

    /// Connects a client and completes the handshake.
    fn connect_and_handshake(&mut self) -> SessionId {
        let id = self.connect();
        self.call_ok(id, "handshake", 0, json!({"Version": 1}));
        id
    }

    /// Feeds bytes from a client to the node, then runs deferred requests and any timers that are due.
    fn send(&mut self, id: SessionId, bytes: &[u8]) {
        self.node.handle_client_bytes(self.now, id, bytes);
        while self.node.has_deferred_work() {
            self.node.handle_deferred_requests(self.now);
        }
        if self
            .node
            .poll_timeout()
            .is_some_and(|deadline| deadline <= self.now)
        {
            self.node.handle_timeout(self.now);
        }
    }

    /// Drains and returns all bytes that the client would receive now.
    fn drain_bytes(&mut self, id: SessionId) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut remaining_bytes = self.node.connections().sendable_bytes(id);
        let mut gather_buffer = GatherBuffer::default();
        while remaining_bytes > 0 {
            let chunk = self
                .node
                .connections()
                .next_write_bytes(id, &mut gather_buffer);
            let sent_len = chunk.len();
            bytes.extend_from_slice(chunk);
            self.node.connections_mut().handle_sent(id, sent_len);
            remaining_bytes -= sent_len;
        }
        while self.node.has_deferred_work() {
            self.node.handle_deferred_requests(self.now);
        }
        bytes
    }

    /// Sends a request and returns the `Error` field of its response, which is empty on success. The response must
    /// have no body.
    fn call_for_error(&mut self, id: SessionId, command: &str, seq: u64, body: Json) -> String {
        let (header, response_body) = self.call(id, command, seq, body);
        assert_eq!(response_body, None, "{command} has no body");
        str_field(&header, "Error")
    }

    /// Sends a request that must succeed with a response that has no body.
    #[track_caller]
    fn call_ok(&mut self, id: SessionId, command: &str, seq: u64, body: Json) {
        assert_eq!(self.call_for_error(id, command, seq, body), "");
    }

    /// Sends a request and returns its response, header and body.
    fn call(&mut self, id: SessionId, command: &str, seq: u64, body: Json) -> Response {
        self.send(id, &encode_request(command, seq, body));
        let mut values = self.drain_values(id);
        assert!(!values.is_empty(), "no response to {command}");
        let header = values.remove(0);
        assert_eq!(u64_field(&header, "Seq"), seq);
        assert!(values.len() <= 1, "{values:?}");
        (header, values.pop())
    }

    /// Simulates a flush in which no socket accepts any data.
    fn flush_to_blocked_sockets(&mut self) {
        while self.node.connections_mut().poll_flush().is_some() {}
    }

    /// Drains and decodes all values that the client would receive now.
    fn drain_values(&mut self, id: SessionId) -> Vec<Value> {
        decode_values(&self.drain_bytes(id))
    }

    /// Drains and decodes the next write queued for a client, without running deferred work.
    fn drain_next_write_values(&mut self, id: SessionId) -> Vec<Value> {
        let bytes = self
            .node
            .connections()
            .next_write_bytes(id, &mut GatherBuffer::default())
            .to_vec();
        self.node.connections_mut().handle_sent(id, bytes.len());
        decode_values(&bytes)
    }

    /// Advances the clock by `duration`, firing each timer at its deadline, then runs deferred work.
    fn advance_clock(&mut self, duration: Duration) {
        let advance_until = self.now + duration;
        while let Some(deadline) = self
            .node
            .poll_timeout()
            .filter(|deadline| *deadline <= advance_until)
        {
            self.now = deadline.max(self.now);
            self.node.handle_timeout(self.now);
        }
        self.now = advance_until;
        self.node.handle_timeout(self.now);
        while self.node.has_deferred_work() {
            self.node.handle_deferred_requests(self.now);
        }
    }

    /// Reports the client's outbox as flushed, and returns whether the server then closes the connection.
    fn closes_after_flush(&mut self, id: SessionId) -> bool {
        matches!(
            self.node.connections_mut().handle_flushed(id),
            FlushAction::ShutdownWrite | FlushAction::Close
        )
    }
}

/// Decodes a sequence of complete values.
fn decode_values(mut bytes: &[u8]) -> Vec<Value> {
    let mut values = Vec::new();
    while !bytes.is_empty() {
        values.push(rmpv::decode::read_value(&mut bytes).unwrap());
    }
    values
}

/// Converts JSON to the MessagePack value that the server would send.
fn to_msgpack_value(json: &Json) -> Value {
    rmpv::decode::read_value(&mut &*encode_msgpack(json)).unwrap()
}

fn encode_msgpack(json: &Json) -> Vec<u8> {
    rmp_serde::to_vec(json).unwrap()
}

/// Encodes a request header, followed by `body` unless that is [`NO_BODY`].
fn encode_request(command: &str, seq: u64, body: Json) -> Vec<u8> {
    let mut bytes = encode_msgpack(&json!({"Command": command, "Seq": seq}));
    if !body.is_null() {
        bytes.extend(encode_msgpack(&body));
    }
    bytes
}

/// Returns the value of `key` in a MessagePack map.
fn field<'a>(map: &'a Value, key: &str) -> &'a Value {
    let pairs = map
        .as_map()
        .unwrap_or_else(|| panic!("expected a map: {map:?}"));
    let entry = pairs
        .iter()
        .find(|(candidate, _)| candidate.as_str() == Some(key));
    &entry
        .unwrap_or_else(|| panic!("{key} is missing from {map:?}"))
        .1
}

fn str_field(map: &Value, key: &str) -> String {
    field(map, key).as_str().unwrap().to_owned()
}

fn u64_field(map: &Value, key: &str) -> u64 {
    field(map, key).as_u64().unwrap()
}

/// Returns a sample request for each command, as `(command, body)`. `monitor` and `leave` are omitted, because their
/// effects would disturb later requests.
fn sample_requests() -> Vec<(&'static str, Json)> {
    let key_body = || json!({"Key": "AAAAAAAAAAAAAAAAAAAAAA=="});
    vec![
        (
            "event",
            json!({"Name": "e", "Payload": [1], "Coalesce": false}),
        ),
        ("force-leave", json!({"Node": "nobody", "Prune": false})),
        ("join", json!({"Existing": [], "Replay": false})),
        ("members", NO_BODY),
        (
            "members-filtered",
            json!({"Name": "n1", "Status": "", "Tags": null}),
        ),
        ("stream", json!({"Type": "user:never"})),
        ("stop", json!({"Stop": 999})),
        ("install-key", key_body()),
        ("use-key", key_body()),
        ("remove-key", key_body()),
        ("list-keys", NO_BODY),
        ("tags", json!({"Tags": {"a": "1"}, "DeleteTags": null})),
        ("request", json!({"Name": "never", "Node": "x"})),
        ("respond", json!({"ID": 77, "Payload": null})),
        ("stats", NO_BODY),
        ("get-coordinate", json!({"Node": "n1"})),
        ("query-targets", json!({"FilterNodes": ["x"]})),
        ("query", json!({"Name": "never", "FilterNodes": ["x"]})),
        ("handshake", json!({"Version": 1})),
        ("auth", json!({"AuthKey": ""})),
    ]
}
