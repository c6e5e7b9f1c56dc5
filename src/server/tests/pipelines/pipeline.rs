//! Generates valid pipelines for each protocol, with commands for each way in which a client can
//! come to wait.

use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value as Json, json};
use simple_dns::{CLASS, Name, Packet, Question, TYPE};

use super::responses::Expected;
use super::{RUN_ID, choose};
use crate::server::connections::Service;

pub(super) const AUTH_TOKEN: &str = "token";

/// What clients know about the server.
#[derive(Clone, Copy)]
pub(super) struct ServerFacts {
    pub(super) has_token: bool,
    /// The index on which a query blocks until some client changes the tags.
    pub(super) members_index: u64,
}

/// Everything that one client sends, and what it expects in return.
#[derive(Default)]
pub(super) struct Pipeline {
    pub(super) bytes: Vec<u8>,
    pub(super) expected: Vec<Expected>,
    /// Whether the RPC handshake enables the protocol extensions.
    is_extended: bool,
    /// Whether the client subscribes to future user events.
    pub(super) is_subscriber: bool,
    /// Whether the client has an RPC stream that is closed rather than lose a record.
    pub(super) is_resumable: bool,
    /// Whether the pipeline has a request during which a half-close counts as a disconnect.
    pub(super) is_canceled_by_eof: bool,
    /// Whether the last response ends with the connection.
    pub(super) closes_connection: bool,
}

impl Pipeline {
    pub(super) fn random(rng: &mut StdRng, service: Service, server: ServerFacts) -> Self {
        let mut pipeline = Self::default();
        if service == Service::Rpc {
            pipeline.is_extended = rng.random_ratio(2, 3);
            let body = json!({"Version": 1, "Extended": pipeline.is_extended});
            pipeline.push_rpc("handshake", body);
            if server.has_token {
                pipeline.push_rpc("auth", json!({"AuthKey": AUTH_TOKEN}));
            }
        }

        // Most pipelines are short, because further input can hide a lost wakeup.
        for _ in 0..choose(rng, &[1, 2, 3, 6, 20]) {
            match service {
                Service::Rpc => pipeline.push_random_rpc(rng),
                Service::Http => pipeline.push_random_http(rng, server),
                Service::Metrics => pipeline.push_http(server, "GET /metrics", "", 200),
                Service::Dns => pipeline.push_random_dns(rng),
            }
        }

        if service == Service::Http && rng.random_ratio(1, 3) {
            pipeline.push_event_stream(rng, server);
        } else if rng.random_ratio(1, 8) {
            // An incomplete command must neither get a response nor hold up the others.
            pipeline.bytes.extend_from_within(..10);
        }
        pipeline
    }

    fn push_random_rpc(&mut self, rng: &mut StdRng) {
        match rng.random_range(0..16) {
            0..3 => self.push_rpc("members", Json::Null),
            3..7 => self.push_rpc("stats", Json::Null),
            7 => self.push_rpc("members-filtered", json!({"Status": "alive"})),
            8 => self.push_rpc("tags", json!({"Tags": {"t": random_text(rng, 20)}})),
            // There is no network, so the join times out.
            9 => self.push_rpc("join", json!({"Existing": ["127.0.0.1:1"]})),
            10 => self.push_rpc("query", json!({"Name": "q", "Timeout": 5_000_000})),
            11 => self.push_rpc("stop", json!({"Padding": random_text(rng, 1_900)})),
            12 | 13 if !self.is_subscriber => {
                self.is_subscriber = true;
                self.is_resumable = self.is_extended && rng.random_ratio(3, 4);
                let mut body = json!({"Type": "user"});
                if self.is_resumable {
                    body["After"] = format!("{RUN_ID}-0").into();
                }
                self.push_rpc("stream", body);
            }
            _ => {
                // A burst outlasts the client's time slice.
                for _ in 0..choose(rng, &[1, 1, 60]) {
                    self.push_rpc(
                        "event",
                        json!({"Name": "e", "Payload": random_text(rng, 450)}),
                    );
                }
            }
        }
    }

    fn push_rpc(&mut self, command: &str, body: Json) {
        let seq = self.expected.len() as u64;
        let header = json!({"Command": command, "Seq": seq});
        self.bytes.extend(rmp_serde::to_vec(&header).unwrap());
        if !body.is_null() {
            self.bytes.extend(rmp_serde::to_vec(&body).unwrap());
        }
        self.expected.push(Expected {
            command: command.to_owned(),
            code: seq,
        });
    }

    fn push_random_http(&mut self, rng: &mut StdRng, server: ServerFacts) {
        match rng.random_range(0..13) {
            0..2 => self.push_http(server, "GET /v1/agent/members", "", 200),
            2..5 => self.push_http(server, "GET /metrics", "", 200),
            5 => self.push_http(server, "GET /v1/agent/members?status=alive", "", 200),
            6 => {
                let tags = json!({"t": random_text(rng, 20)}).to_string();
                self.push_http(server, "PUT /v1/agent/tags", &tags, 200);
            }
            7 => self.push_http(server, "PUT /v1/agent/join/127.0.0.1:1", "", 502),
            8 => self.push_http(server, "PUT /v1/query/q?timeout=5ms", "", 200),
            9 => self.push_http(server, "GET /missing", "", 404),
            10 => {
                let payload = "x".repeat(choose(rng, &[0, 400]));
                self.push_http(server, "PUT /v1/event/fire/e", &payload, 200);
            }
            _ => {
                self.is_canceled_by_eof = true;
                let index = server.members_index;
                let wait = choose(rng, &["1ms", "1s"]);
                let request_line = format!("GET /v1/agent/members?index={index}&wait={wait}");
                self.push_http(server, &request_line, "", 200);
            }
        }
    }

    /// Requests server-sent events, after which a connection accepts no further requests.
    fn push_event_stream(&mut self, rng: &mut StdRng, server: ServerFacts) {
        let parameters = choose(rng, &["event=user", "replay", "replay&once"]);
        self.push_http(
            server,
            &format!("GET /v1/event/stream?{parameters}"),
            "",
            200,
        );
        self.is_canceled_by_eof = true;
        self.closes_connection = parameters.ends_with("once");
        self.is_subscriber = !self.closes_connection;
    }

    fn push_http(&mut self, server: ServerFacts, request_line: &str, body: &str, status: u64) {
        self.bytes
            .extend(http_request(request_line, body, server.has_token));
        self.expected.push(Expected {
            command: request_line.to_owned(),
            code: status,
        });
    }

    fn push_random_dns(&mut self, rng: &mut StdRng) {
        let name = choose(rng, &["self.serf", "all.serf", "missing.serf"]);
        let id = self.expected.len() as u16;
        let mut packet = Packet::new_query(id);
        let question = Question::new(
            Name::new_unchecked(name),
            TYPE::A.into(),
            CLASS::IN.into(),
            false,
        );
        packet.questions.push(question);
        let message = packet.build_bytes_vec().unwrap();
        self.bytes.extend((message.len() as u16).to_be_bytes());
        self.bytes.extend(message);
        self.expected.push(Expected {
            command: name.to_owned(),
            code: id.into(),
        });
    }
}

fn random_text(rng: &mut StdRng, len_max: usize) -> String {
    "x".repeat(rng.random_range(1..=len_max))
}

pub(super) fn http_request(request_line: &str, body: &str, has_token: bool) -> Vec<u8> {
    let mut request = format!("{request_line} HTTP/1.1\r\nHost: localhost\r\n");
    if has_token {
        request += &format!("X-Consul-Token: {AUTH_TOKEN}\r\n");
    }
    request += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
    request.into_bytes()
}
