//! Generates valid pipelines for each protocol, with commands for each way in which a client can
//! come to wait.

use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value as Json, json};
use simple_dns::{CLASS, Name, Packet, Question, TYPE};

use super::responses::Expected;
use super::{FINAL_EVENT, REQUEST_NAME, RUN_ID, choose};
use crate::server::connections::Service;
use crate::wire::rpc::Command;

pub(super) const AUTH_TOKEN: &str = "token";

/// What clients know about the server.
#[derive(Clone, Copy)]
pub(super) struct ServerFacts {
    pub(super) has_token: bool,
    /// A join would hold back the events of a flood.
    pub(super) allows_joins: bool,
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
    has_monitor: bool,
    /// Whether the client subscribes to future user events over HTTP.
    pub(super) has_event_stream: bool,
    /// Whether the last command is incomplete, so that no other can follow.
    pub(super) is_truncated: bool,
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
            pipeline.push_rpc(Command::Handshake, body);
            if server.has_token {
                pipeline.push_rpc(Command::Auth, json!({"AuthKey": AUTH_TOKEN}));
            }
            for _ in 0..choose(rng, &[0, 0, 1, 2]) {
                pipeline.push_random_stream(rng);
            }
        }

        // Most pipelines are short, because further input can hide a lost wakeup.
        for _ in 0..choose(rng, &[1, 2, 3, 6, 20]) {
            match service {
                Service::Rpc => pipeline.push_random_rpc(rng, server),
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
            pipeline.is_truncated = true;
        }
        pipeline
    }

    fn push_random_rpc(&mut self, rng: &mut StdRng, server: ServerFacts) {
        // Favor the commands whose output can overlap.
        let command = match rng.random_range(0..12) {
            0..2 => Command::Members,
            2..4 => Command::Query,
            4 => Command::Request,
            5 => Command::Event,
            6 => Command::Stats,
            7 => choose(rng, &[Command::Stream, Command::Stop, Command::Monitor]),
            _ => choose(rng, Command::ALL),
        };
        let timeout_nanos = choose(rng, &[200_000, 5_000_000, 1_000_000_000]);
        let body = match command {
            // A leave would end the run, so it is sent last.
            Command::Leave => return,
            Command::Join if !server.allows_joins => return,
            Command::Stream => return self.push_random_stream(rng),
            Command::Event => return self.push_random_events(rng),
            Command::Members
            | Command::Stats
            | Command::Versions
            | Command::Withdraw
            | Command::ListKeys => Json::Null,
            Command::Handshake => json!({"Version": 1}),
            Command::Auth => json!({"AuthKey": AUTH_TOKEN}),
            Command::MembersFiltered => json!({"Status": choose(rng, &["alive", "left"])}),
            Command::Tags => json!({"Tags": {"t": random_text(rng, 20)}}),
            Command::Join => json!({"Existing": ["127.0.0.1:1"]}),
            Command::ForceLeave => json!({"Node": "nobody"}),
            Command::GetCoordinate => json!({"Node": "n1"}),
            Command::Monitor => json!({"LogLevel": "info"}),
            Command::Respond => json!({"ID": 1}),
            Command::InstallKey | Command::UseKey | Command::RemoveKey => {
                json!({"Key": "AAAAAAAAAAAAAAAAAAAAAA=="})
            }
            Command::Stop => {
                let seq = rng.random_range(0..self.expected.len().min(6));
                json!({"Stop": seq, "Padding": random_text(rng, 1_900)})
            }
            Command::Query | Command::QueryTargets => json!({
                "Name": choose(rng, &["q", REQUEST_NAME]),
                "FilterNodes": ["n1"],
                "RequestAck": rng.random::<bool>(),
                "Outcomes": self.is_extended && rng.random_ratio(1, 4),
                "Timeout": timeout_nanos,
            }),
            Command::Request => {
                let node = choose(rng, &["n1", "n1", "nobody"]);
                json!({"Node": node, "Name": REQUEST_NAME, "Timeout": timeout_nanos})
            }
        };
        self.push_rpc(command, body);
    }

    fn push_random_stream(&mut self, rng: &mut StdRng) {
        let without_flood = format!("user:e,user:{FINAL_EVENT}");
        let responder = format!("query:{REQUEST_NAME}");
        let filter = choose(rng, &["*", "user", &without_flood, &responder]);
        let mut body = json!({"Type": filter});
        if self.is_extended && rng.random() {
            let start = format!("{RUN_ID}-0");
            body["After"] = choose(rng, &["", &start, &start]).into();
        }
        self.push_rpc(Command::Stream, body);
    }

    fn push_random_events(&mut self, rng: &mut StdRng) {
        // A burst outlasts the client's time slice.
        for _ in 0..choose(rng, &[1, 1, 60]) {
            let body = json!({"Name": "e", "Payload": random_text(rng, 450)});
            self.push_rpc(Command::Event, body);
        }
    }

    fn may_fail(&self, command: Command) -> bool {
        match command {
            Command::Handshake => !self.expected.is_empty(),
            Command::Monitor => self.has_monitor,
            // The server may have no token, and a query may have expired.
            Command::Auth | Command::Respond => true,
            // There is neither a network nor a keyring.
            Command::Join
            | Command::ForceLeave
            | Command::Leave
            | Command::InstallKey
            | Command::UseKey
            | Command::RemoveKey
            | Command::ListKeys => true,
            _ => false,
        }
    }

    pub(super) fn push_rpc(&mut self, command: Command, body: Json) {
        let seq = self.expected.len() as u64;
        let header = json!({"Command": command.name(), "Seq": seq});
        self.bytes.extend(rmp_serde::to_vec(&header).unwrap());
        if !body.is_null() {
            self.bytes.extend(rmp_serde::to_vec(&body).unwrap());
        }
        self.expected.push(Expected {
            command: command.name().to_owned(),
            code: seq,
            body,
            may_fail: self.may_fail(command),
        });
        self.has_monitor |= command == Command::Monitor;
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
            7 if server.allows_joins => {
                self.push_http(server, "PUT /v1/agent/join/127.0.0.1:1", "", 502)
            }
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
        self.has_event_stream = !self.closes_connection;
    }

    fn push_http(&mut self, server: ServerFacts, request_line: &str, body: &str, status: u64) {
        self.bytes
            .extend(http_request(request_line, body, server.has_token));
        self.expected.push(Expected {
            command: request_line.to_owned(),
            code: status,
            ..Expected::default()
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
            ..Expected::default()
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
