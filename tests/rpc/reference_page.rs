//! Checks `docs/rpc.md` against running agents.
//!
//! Every `rpc` code block on the page is a transcript in the notation that the page defines. Each
//! one is replayed against a fresh agent. Examples outside the "Extensions" section must also hold
//! for Serf's agent. A block marked `rpc extended` continues the first example of that section,
//! which opens a connection with the extensions.

use std::collections::{HashMap, VecDeque};

use regex::{Captures, Regex};
use rmpv::Value;
use serde_json::Value as Json;

use crate::common::agent::{Agent, AgentKind};
use crate::common::raw::{RawClient, encode, field, map};
use crate::differential::is_reply_without_sender;

const RPC_DOC: &str = include_str!("../../docs/rpc.md");
const AUTH_TOKEN: &str = "s3cret";
/// A placeholder address in the examples. If an example mentions it, the test starts a second agent
/// and substitutes that agent's address.
const PEER_ADDRESS: &str = "10.0.0.2:7946";
/// Matches any value, any further fields of a map, or any part of a string.
const WILDCARD: &str = "...";
/// The key of the JSON object that represents a `b"…"` literal.
const BINARY_KEY: &str = "$bin";

/// Starts the agent that the page describes under "Notation".
fn start_agent(kind: AgentKind, name: &str) -> Agent {
    let config = serde_json::json!({
        "rpc_auth": AUTH_TOKEN,
        "encrypt_key": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
        "tags": {"role": "web"},
    });
    Agent::start_with_config(kind, &[&format!("-node={name}")], Some(&config.to_string()))
}

fn code_blocks<'a>(markdown: &'a str, language: &str) -> Vec<&'a str> {
    let fence = format!("```{language}\n");
    let block_starts = markdown.split(&fence).skip(1);
    block_starts
        .filter_map(|block_start| block_start.split("```").next())
        .collect()
}

/// Parses one object in the page's notation by rewriting it as JSON. A `b"…"` literal becomes an
/// object with `BINARY_KEY`, and a bare `...` becomes a `WILDCARD` value or key.
fn parse_notation(notation: &str) -> Json {
    // Matches a string literal with an optional `b` prefix, or a `...` outside of strings.
    let token_regex = Regex::new(r#"(b?)("(?:[^"\\]|\\.)*")|\.\.\.\}|\.\.\."#).unwrap();
    let json = token_regex.replace_all(notation, |token: &Captures<'_>| {
        let start = token.get(0).unwrap().start();
        let is_value = notation[..start].trim_end().ends_with(':');
        match (token.get(1), token.get(2)) {
            (Some(prefix), Some(string)) if !prefix.is_empty() => {
                let string = string.as_str().replace("\\x", "\\u00");
                format!(r#"{{"{BINARY_KEY}": {string}}}"#)
            }
            (_, Some(string)) => string.as_str().to_owned(),
            _ if is_value => token[0].replace(WILDCARD, r#""...""#),
            _ => token[0].replace(WILDCARD, r#""...": null"#),
        }
    });
    serde_json::from_str(&json).unwrap_or_else(|error| panic!("{error}: {notation}"))
}

/// Converts a parsed object to MessagePack. An object with `BINARY_KEY` becomes binary data, one
/// byte per character.
fn to_msgpack(json: &Json) -> Value {
    match json {
        Json::Null => Value::Nil,
        Json::Bool(flag) => (*flag).into(),
        Json::Number(number) => number.as_u64().expect("an unsigned integer").into(),
        Json::String(text) => text.as_str().into(),
        Json::Array(items) => Value::Array(items.iter().map(to_msgpack).collect()),
        Json::Object(fields) => match fields.get(BINARY_KEY).and_then(Json::as_str) {
            Some(text) => Value::Binary(
                text.chars()
                    .map(|byte_char| u8::try_from(byte_char).unwrap())
                    .collect(),
            ),
            None => {
                let to_entry =
                    |(key, value): (&String, &Json)| (key.as_str().into(), to_msgpack(value));
                Value::Map(fields.iter().map(to_entry).collect())
            }
        },
    }
}

/// Whether a received value matches an object from the page, which may contain wildcards.
fn matches_example(expected: &Json, actual: &Value) -> bool {
    match (expected, actual) {
        (Json::String(pattern), _) if pattern == WILDCARD => true,
        (Json::String(pattern), Value::String(text)) => {
            let parts: Vec<_> = pattern.split(WILDCARD).map(regex::escape).collect();
            let pattern = Regex::new(&format!("^(?s){}$", parts.join(".*"))).unwrap();
            text.as_str().is_some_and(|text| pattern.is_match(text))
        }
        (Json::Array(expected), Value::Array(actual)) => {
            let mut pairs = expected.iter().zip(actual);
            expected.len() == actual.len()
                && pairs.all(|(expected, actual)| matches_example(expected, actual))
        }
        (Json::Object(fields), Value::Map(entries)) if !fields.contains_key(BINARY_KEY) => {
            let is_field_count_allowed =
                fields.contains_key(WILDCARD) || fields.len() == entries.len();
            let mut explicit_fields = fields.iter().filter(|(key, _)| *key != WILDCARD);
            is_field_count_allowed
                && explicit_fields.all(|(key, expected)| {
                    field(actual, key).is_some_and(|actual| matches_example(expected, actual))
                })
        }
        _ => to_msgpack(expected) == *actual,
    }
}

/// Queues received objects by `Seq`, because the protocol does not order a stream's records
/// relative to the responses to other requests.
struct SeqDemultiplexer {
    client: RawClient,
    /// The `Seq` of the most recently received header, to which the next body belongs.
    current_seq: u64,
    objects_by_seq: HashMap<u64, VecDeque<Value>>,
}

impl SeqDemultiplexer {
    /// Returns the next header or body for `seq`, and queues any objects for other requests that
    /// arrive first.
    fn next_object(&mut self, seq: u64) -> Value {
        loop {
            if let Some(object) = self.objects_by_seq.entry(seq).or_default().pop_front() {
                return object;
            }
            let (object, _) = self.client.read();
            if let Some(seq) = field(&object, "Seq").and_then(Value::as_u64) {
                self.current_seq = seq;
            }
            let queue = self.objects_by_seq.entry(self.current_seq).or_default();
            queue.push_back(object);
        }
    }
}

/// Replays a transcript against a fresh agent: sends each `>` line, and checks each `<` line
/// against the next object received. The handshake and authentication are implicit unless the
/// example shows them.
fn replay_example(kind: AgentKind, example: &str) {
    let agent = start_agent(kind, "web-1");
    let needs_peer = example.contains(PEER_ADDRESS);
    let peer = needs_peer.then(|| start_agent(kind, "db-1"));
    let example = match &peer {
        Some(peer) => example.replace(PEER_ADDRESS, &format!("127.0.0.1:{}", peer.gossip_port)),
        None => example.to_owned(),
    };
    let mut client = RawClient::connect(agent.rpc_port);
    if !example.contains(r#""handshake""#) {
        assert!(client.try_handshake());
        client.call_ok("auth", Some(map([("AuthKey", AUTH_TOKEN.into())])));
    }
    let mut connection = SeqDemultiplexer {
        client,
        current_seq: 0,
        objects_by_seq: HashMap::new(),
    };
    let mut seq = 0;
    // An indented line continues the previous object.
    for line in example.replace("\n ", " ").lines() {
        match line.split_at(1) {
            (">", object) => connection
                .client
                .send_raw(&encode(&to_msgpack(&parse_notation(object)))),
            ("<", object) => {
                let expected = parse_notation(object);
                seq = expected["Seq"].as_u64().unwrap_or(seq);
                let mut actual = connection.next_object(seq);
                while kind == AgentKind::GoSerf && is_reply_without_sender(&actual) {
                    let _header = connection.next_object(seq);
                    actual = connection.next_object(seq);
                }
                assert!(
                    matches_example(&expected, &actual),
                    "{kind:?} sent {actual}\ninstead of {object}\nin this example:\n{example}"
                );
            }
            _ => panic!("a line must start with > or <: {line}"),
        }
    }
}

#[test]
#[ignore = "slow"]
fn examples_match_serfling() {
    for example in code_blocks(RPC_DOC, "rpc") {
        replay_example(AgentKind::Serfling, example);
    }
    let (_, extensions_part) = RPC_DOC.split_once("\n## Extensions\n").unwrap();
    let opening = code_blocks(extensions_part, "rpc")[0];
    let extended_examples = code_blocks(extensions_part, "rpc extended");
    assert!(!extended_examples.is_empty());
    for example in extended_examples {
        replay_example(AgentKind::Serfling, &format!("{opening}{example}"));
    }
}

#[test]
#[ignore = "needs serf"]
fn standard_examples_match_serf() {
    let (standard_part, _) = RPC_DOC.split_once("\n## Extensions\n").unwrap();
    for example in code_blocks(standard_part, "rpc") {
        // Serf may exit before it has sent the response to `leave`.
        if !example.contains(r#""Command": "leave""#) {
            replay_example(AgentKind::GoSerf, example);
        }
    }
}

#[test]
fn hex_dump_matches_wire_bytes() {
    let dump = code_blocks(RPC_DOC, "hex")[0];
    let bytes_in_direction = |direction: &str| -> Vec<u8> {
        let lines = dump.lines().filter_map(|line| line.strip_prefix(direction));
        // Two spaces separate the bytes from the annotation.
        let hex_pairs = lines.flat_map(|line| line.split("  ").next().unwrap().split(' '));
        let parse_byte = |digits| u8::from_str_radix(digits, 16).unwrap();
        hex_pairs.map(parse_byte).collect()
    };
    let agent = start_agent(AgentKind::Serfling, "web-1");
    let mut client = RawClient::connect(agent.rpc_port);
    client.send_raw(&bytes_in_direction("> "));
    assert_eq!(client.read().1, bytes_in_direction("< "));
}

#[test]
fn every_command_has_table_row_and_example() {
    let yes_or_no = |has_body| if has_body { "Yes" } else { "No" };
    for command in serfling::internal::wire::rpc::Command::ALL {
        let name = command.name();
        let row_start = format!("| [`{name}`](#{name}) |");
        let row = RPC_DOC.lines().find(|line| line.starts_with(&row_start));
        let cells: Vec<_> = row.expect(name).split('|').map(str::trim).collect();
        let has_bodies = [command.has_body(), command.response_has_body()];
        assert_eq!(cells[3..5], has_bodies.map(yes_or_no), "{name}");

        let (_, section) = RPC_DOC.split_once(&format!("\n### {name}\n")).expect(name);
        let section = section.split("\n### ").next().unwrap();
        let example_prefix = format!(r#"> {{"Command": "{name}","#);
        assert!(section.contains(&example_prefix), "{name} has no example");
    }
}
