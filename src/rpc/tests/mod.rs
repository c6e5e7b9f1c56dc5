//! Byte-level tests of the RPC server, driven by a simulated clock.

mod access;
mod bad_input;
mod commands;
mod congestion;
mod large_answers;
mod lifecycle;
mod metrics;
mod operations;
mod splits;
mod subscriptions;

use std::sync::Arc;
use std::time::{Duration, Instant};

use rmpv::Value;
use serde_json::{Value as Json, json};

use super::{Config, Flushed, GatherBuffer, Peer, Service, SessionId, Sessions};
use crate::cluster::Cluster;
use crate::cluster::testing::Fleet;
use crate::node::Node;
use crate::serf::testing::{lone_config, lone_node};
use crate::serf::{Serf, SerfConfig};
use crate::util::log_ring::LogRing;

/// Test harness: a server in front of a single-node cluster, with a simulated clock.
struct Scene<C = Serf> {
    now: Instant,
    node: Node<C>,
    log: Arc<LogRing>,
    next_port: u16,
}

/// Placeholder for requests without a body.
const NONE: Json = Json::Null;

/// A header with its optional body.
type Message = (Value, Option<Value>);

impl Scene {
    fn new() -> Self {
        Self::with(Config::default(), lone_config("n1"))
    }

    fn with_key(key: &str) -> Self {
        let config = Config {
            auth_key: Some(key.into()),
            ..Config::default()
        };
        Self::with(config, lone_config("n1"))
    }

    fn with(config: Config, cluster: SerfConfig) -> Self {
        let now = Instant::now();
        Self::before(now, config, lone_node(now, cluster))
    }
}

impl Scene<Fleet> {
    /// Creates a server in front of a cluster to which other members can be added.
    fn with_others(config: Config) -> Self {
        Self::before(Instant::now(), config, Fleet::new("n1"))
    }
}

impl<C: Cluster> Scene<C> {
    fn before(now: Instant, config: Config, cluster: C) -> Self {
        let log = Arc::new(LogRing::new());
        let sessions = Sessions::new(now, config, Arc::clone(&log)).unwrap();
        let mut node = Node::new(now, cluster, sessions);
        node.handle_timeout(now);
        Self {
            now,
            node,
            log,
            next_port: 40_000,
        }
    }

    /// Connects a client that has sent nothing yet.
    fn connect(&mut self) -> SessionId {
        self.next_port += 1;
        let peer = Peer::Tcp(([127, 0, 0, 1], self.next_port).into());
        self.node.accept(self.now, peer, Service::Rpc)
    }

    /// Connects a client and completes the handshake.
    fn client(&mut self) -> SessionId {
        let id = self.connect();
        assert_eq!(self.ask(id, "handshake", 0, json!({"Version": 1})), "");
        id
    }

    fn send(&mut self, id: SessionId, bytes: &[u8]) {
        self.node.handle_bytes(self.now, id, bytes);
        while self.node.has_ready() {
            self.node.handle_ready(self.now);
        }
        if self.node.poll_timeout().is_some_and(|due| due <= self.now) {
            self.node.handle_timeout(self.now);
        }
    }

    /// All bytes that the client would receive now.
    fn receive(&mut self, id: SessionId) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut left = self.node.connections().pending_bytes(id);
        let mut gathered = GatherBuffer::default();
        while left > 0 {
            let pending = self.node.connections().pending(id, &mut gathered);
            let count = pending.len();
            bytes.extend_from_slice(pending);
            self.node.connections_mut().handle_sent(id, count);
            left -= count;
        }
        while self.node.has_ready() {
            self.node.handle_ready(self.now);
        }
        bytes
    }

    /// Sends a request and returns the error of its response, which must come next and have no body.
    fn ask(&mut self, id: SessionId, command: &str, seq: u64, body: Json) -> String {
        let (header, rest) = self.exchange(id, command, seq, body);
        assert_eq!(rest, None, "{command} has no body");
        text(&header, "Error")
    }

    /// Sends a request and returns its response, header and body.
    fn exchange(&mut self, id: SessionId, command: &str, seq: u64, body: Json) -> Message {
        self.send(id, &request(command, seq, body));
        let mut values = self.values(id);
        assert!(!values.is_empty(), "{command} is answered");
        let header = values.remove(0);
        assert_eq!(number(&header, "Seq"), seq);
        assert!(values.len() <= 1, "{values:?}");
        (header, values.pop())
    }

    /// Simulates a flush in which no socket accepts any data.
    fn offer(&mut self) {
        while self.node.connections_mut().poll_dirty().is_some() {}
    }

    /// All values that the client would receive now.
    fn values(&mut self, id: SessionId) -> Vec<Value> {
        values(&self.receive(id))
    }

    /// Returns the values queued for a client, without running another iteration.
    fn receive_now(&mut self, id: SessionId) -> Vec<Value> {
        let bytes = self
            .node
            .connections()
            .pending(id, &mut GatherBuffer::default())
            .to_vec();
        self.node.connections_mut().handle_sent(id, bytes.len());
        values(&bytes)
    }

    /// Advances the clock. Timers fire when they are due.
    fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(next) = self.node.poll_timeout().filter(|next| *next <= end) {
            self.now = next.max(self.now);
            self.node.handle_timeout(self.now);
        }
        self.now = end;
        self.node.handle_timeout(self.now);
        while self.node.has_ready() {
            self.node.handle_ready(self.now);
        }
    }

    /// Whether the server closes the connection after the last bytes.
    fn is_ending(&mut self, id: SessionId) -> bool {
        matches!(
            self.node.connections_mut().handle_flushed(id),
            Flushed::EndOurSide | Flushed::Close
        )
    }
}

/// Decodes a sequence of complete values.
fn values(mut bytes: &[u8]) -> Vec<Value> {
    let mut values = Vec::new();
    while !bytes.is_empty() {
        values.push(rmpv::decode::read_value(&mut bytes).unwrap());
    }
    values
}

/// Converts JSON to the MessagePack value that the server would send.
fn value(json: &Json) -> Value {
    rmpv::decode::read_value(&mut &*encode(json)).unwrap()
}

fn encode(json: &Json) -> Vec<u8> {
    rmp_serde::to_vec(json).unwrap()
}

fn request(command: &str, seq: u64, body: Json) -> Vec<u8> {
    let mut bytes = encode(&json!({"Command": command, "Seq": seq}));
    if !body.is_null() {
        bytes.extend(encode(&body));
    }
    bytes
}

fn field<'a>(value: &'a Value, key: &str) -> &'a Value {
    let pairs = value.as_map().unwrap_or_else(|| panic!("a map: {value:?}"));
    let found = pairs.iter().find(|(have, _)| have.as_str() == Some(key));
    &found.unwrap_or_else(|| panic!("{key} in {value:?}")).1
}

fn text(value: &Value, key: &str) -> String {
    field(value, key).as_str().unwrap().to_owned()
}

fn number(value: &Value, key: &str) -> u64 {
    field(value, key).as_u64().unwrap()
}

/// A simple request for each command.
fn every_request() -> Vec<(&'static str, Json)> {
    let key = || json!({"Key": "AAAAAAAAAAAAAAAAAAAAAA=="});
    vec![
        (
            "event",
            json!({"Name": "e", "Payload": [1], "Coalesce": false}),
        ),
        ("force-leave", json!({"Node": "nobody", "Prune": false})),
        ("join", json!({"Existing": [], "Replay": false})),
        ("members", NONE),
        (
            "members-filtered",
            json!({"Name": "n1", "Status": "", "Tags": null}),
        ),
        ("stream", json!({"Type": "user:never"})),
        ("stop", json!({"Stop": 999})),
        ("install-key", key()),
        ("use-key", key()),
        ("remove-key", key()),
        ("list-keys", NONE),
        ("tags", json!({"Tags": {"a": "1"}, "DeleteTags": null})),
        ("respond", json!({"ID": 77, "Payload": null})),
        ("stats", NONE),
        ("get-coordinate", json!({"Node": "n1"})),
        ("query", json!({"Name": "never", "FilterNodes": ["x"]})),
        ("handshake", json!({"Version": 1})),
        ("auth", json!({"AuthKey": ""})),
    ]
}
