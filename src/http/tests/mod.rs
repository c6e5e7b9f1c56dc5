//! Byte-level tests of the HTTP server, driven by a simulated clock.

mod access;
mod lifecycle;
mod requests;
mod streams;
mod wire;

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{Config, HttpServer};
use crate::cluster::Cluster;
use crate::node::Node;
use crate::rpc::{self, Sessions};
use crate::serf::Serf;
use crate::serf::testing::{lone_config, lone_node};
use crate::sessions::{Flushed, GatherBuffer, Peer, Service, SessionId};
use crate::util::log_ring::LogRing;

/// Test harness: a server in front of a single-node cluster, with a simulated clock.
struct Scene<C = Serf> {
    now: Instant,
    node: Node<C>,
}

/// A response's status, raw headers and body.
#[derive(Debug, PartialEq, Eq)]
struct HttpResponse {
    status: u16,
    headers: String,
    body: String,
}

impl HttpResponse {
    fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

impl Scene {
    fn new() -> Self {
        Self::with(rpc::Config::default())
    }

    fn with_key(key: &str) -> Self {
        Self::with(rpc::Config {
            auth_key: Some(key.into()),
            ..rpc::Config::default()
        })
    }

    fn with(config: rpc::Config) -> Self {
        Self::around(config, lone_node(Instant::now(), lone_config("n1")))
    }
}

impl<C: Cluster> Scene<C> {
    fn around(config: rpc::Config, cluster: C) -> Self {
        let now = Instant::now();
        let sessions = Sessions::new(now, config, Arc::new(LogRing::new())).unwrap();
        let mut node = Node::new(now, cluster, sessions);
        let config = Config {
            host_names: vec!["db1".to_owned(), "db2.example".to_owned()],
            allowed_names: vec!["serf.example".to_owned()],
            run: 7,
        };
        node.set_http(HttpServer::new(now, config).unwrap());
        node.handle_timeout(now);
        Self { now, node }
    }

    fn connect(&mut self) -> SessionId {
        self.connect_to(Service::Http)
    }

    fn connect_to(&mut self, service: Service) -> SessionId {
        self.node.accept(self.now, Peer::Unix(1), service)
    }

    fn send(&mut self, id: SessionId, bytes: &[u8]) {
        self.node.handle_bytes(self.now, id, bytes);
        self.go_on();
    }

    fn go_on(&mut self) {
        while self.node.has_ready() {
            self.node.handle_ready(self.now);
        }
        if self.node.poll_timeout().is_some_and(|due| due <= self.now) {
            self.node.handle_timeout(self.now);
        }
    }

    /// Reads all data queued for the client.
    fn receive(&mut self, id: SessionId) -> String {
        let mut bytes = Vec::new();
        let mut gathered = GatherBuffer::default();
        self.go_on();
        while self.node.connections().pending_bytes(id) > 0 {
            let pending = self.node.connections().pending(id, &mut gathered).to_vec();
            self.node.connections_mut().handle_sent(id, pending.len());
            bytes.extend(pending);
            self.go_on();
        }
        String::from_utf8(bytes).unwrap()
    }

    /// Sends a raw request on a new connection and returns the response.
    fn ask(&mut self, request: &str) -> HttpResponse {
        let id = self.connect();
        self.send(id, request.as_bytes());
        let mut answers = answers(&self.receive(id));
        assert_eq!(answers.len(), 1, "{request}: {answers:?}");
        answers.remove(0)
    }

    /// Sends a request on a new connection and returns the connection.
    fn begin(&mut self, line: &str, headers: &str, body: &str) -> SessionId {
        let id = self.connect();
        self.send(id, request(line, headers, body).as_bytes());
        id
    }

    /// Sends a request with the required headers on a new connection. `line` has the form `GET /path`.
    fn request(&mut self, line: &str, headers: &str, body: &str) -> HttpResponse {
        self.ask(&request(line, headers, body))
    }

    /// Advances the time. Timers fire at their deadlines.
    fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(next) = self.node.poll_timeout().filter(|next| *next <= end) {
            self.now = next.max(self.now);
            self.node.handle_timeout(self.now);
        }
        self.now = end;
        self.node.handle_timeout(self.now);
        self.go_on();
    }

    /// Whether the server closes the connection after everything was sent.
    fn is_ending(&mut self, id: SessionId) -> bool {
        self.node.connections_mut().handle_flushed(id) != Flushed::Keep
    }

    /// Closes and returns the connections that the server wants closed immediately.
    fn closed(&mut self) -> Vec<SessionId> {
        let closed = std::iter::from_fn(|| self.node.connections_mut().poll_close());
        let closed: Vec<_> = closed.collect();
        for id in &closed {
            self.node.handle_gone(self.now, *id);
        }
        closed
    }
}

fn request(line: &str, headers: &str, body: &str) -> String {
    let length = match body.len() {
        0 => String::new(),
        length => format!("Content-Length: {length}\r\n"),
    };
    format!("{line} HTTP/1.1\r\nHost: 127.0.0.1:7374\r\n{headers}{length}\r\n{body}")
}

/// Splits text into responses, using `Content-Length` for framing.
fn answers(mut text: &str) -> Vec<HttpResponse> {
    let mut answers = Vec::new();
    while !text.is_empty() {
        let (head, rest) = text.split_once("\r\n\r\n").unwrap();
        let status = head[9..12].parse().unwrap();
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("Content-Length: "));
        let (body, rest) = rest.split_at(length.map_or(0, |length| length.parse().unwrap()));
        let (headers, body) = (head.to_owned(), body.to_owned());
        answers.push(HttpResponse {
            status,
            headers,
            body,
        });
        text = rest;
    }
    answers
}
