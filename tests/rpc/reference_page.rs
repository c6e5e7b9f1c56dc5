//! Checks `docs/rpc.md` against running agents.
//!
//! Every `rpc` code block on the page is a transcript in the notation that the page defines. Each one is replayed against
//! a fresh agent. Examples outside the "Extensions" section must also hold for Serf's agent.

use std::collections::{HashMap, VecDeque};
use std::process::Command;

use regex::{Captures, Regex};
use rmpv::Value;
use serde_json::Value as Json;

use crate::common::agent::{Agent, Kind};
use crate::common::needs;
use crate::common::raw::{RawClient, encode, field, map};

const PAGE: &str = include_str!("../../docs/rpc.md");
const TOKEN: &str = "s3cret";
/// Examples that mention this address get a second agent in its place.
const PEER_ADDRESS: &str = "10.0.0.2:7946";
/// Matches any value, any further fields of a map, or any part of a string.
const WILDCARD: &str = "...";
/// The key of the JSON object that represents a `b"…"` literal.
const BINARY: &str = "$bin";

/// Starts the agent that the page describes under "Notation".
fn start_agent(kind: Kind, name: &str) -> Agent {
    let config = serde_json::json!({
        "rpc_auth": TOKEN,
        "encrypt_key": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
        "tags": {"role": "web"},
    });
    Agent::start_with(kind, &[&format!("-node={name}")], Some(&config.to_string()))
}

fn code_blocks<'a>(text: &'a str, language: &str) -> Vec<&'a str> {
    let fence = format!("```{language}\n");
    let starts = text.split(&fence).skip(1);
    starts.filter_map(|rest| rest.split("```").next()).collect()
}

/// Parses one object in the page's notation by rewriting it as JSON.
fn parse(text: &str) -> Json {
    let tokens = Regex::new(r#"(b?)("(?:[^"\\]|\\.)*")|\.\.\.\}|\.\.\."#).unwrap();
    let json = tokens.replace_all(text, |token: &Captures<'_>| {
        let start = token.get(0).unwrap().start();
        let is_value = text[..start].trim_end().ends_with(':');
        match (token.get(1), token.get(2)) {
            (Some(prefix), Some(string)) if !prefix.is_empty() => {
                let string = string.as_str().replace("\\x", "\\u00");
                format!(r#"{{"{BINARY}": {string}}}"#)
            }
            (_, Some(string)) => string.as_str().to_owned(),
            _ if is_value => token[0].replace(WILDCARD, r#""...""#),
            _ => token[0].replace(WILDCARD, r#""...": null"#),
        }
    });
    serde_json::from_str(&json).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn to_msgpack(json: &Json) -> Value {
    match json {
        Json::Null => Value::Nil,
        Json::Bool(flag) => (*flag).into(),
        Json::Number(number) => number.as_u64().expect("an unsigned integer").into(),
        Json::String(text) => text.as_str().into(),
        Json::Array(items) => Value::Array(items.iter().map(to_msgpack).collect()),
        Json::Object(fields) => match fields.get(BINARY).and_then(Json::as_str) {
            Some(text) => Value::Binary(text.chars().map(|c| u8::try_from(c).unwrap()).collect()),
            None => {
                let entry =
                    |(key, value): (&String, &Json)| (key.as_str().into(), to_msgpack(value));
                Value::Map(fields.iter().map(entry).collect())
            }
        },
    }
}

fn matches(expected: &Json, actual: &Value) -> bool {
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
                && pairs.all(|(expected, actual)| matches(expected, actual))
        }
        (Json::Object(fields), Value::Map(entries)) if !fields.contains_key(BINARY) => {
            let is_complete = fields.contains_key(WILDCARD) || fields.len() == entries.len();
            let mut named = fields.iter().filter(|(key, _)| *key != WILDCARD);
            is_complete
                && named.all(|(key, expected)| {
                    field(actual, key).is_some_and(|actual| matches(expected, actual))
                })
        }
        _ => to_msgpack(expected) == *actual,
    }
}

/// Sorts received objects by `Seq`, because the protocol does not order records relative to other requests' responses.
struct Connection {
    client: RawClient,
    /// The `Seq` of the most recently received header, to which the next body belongs.
    current_seq: u64,
    received: HashMap<u64, VecDeque<Value>>,
}

impl Connection {
    fn next_object(&mut self, seq: u64) -> Value {
        loop {
            if let Some(object) = self.received.entry(seq).or_default().pop_front() {
                return object;
            }
            let (object, _) = self.client.read();
            if let Some(seq) = field(&object, "Seq").and_then(Value::as_u64) {
                self.current_seq = seq;
            }
            let queue = self.received.entry(self.current_seq).or_default();
            queue.push_back(object);
        }
    }
}

fn replay(kind: Kind, example: &str) {
    let agent = start_agent(kind, "web-1");
    let peer = example.contains(PEER_ADDRESS);
    let peer = peer.then(|| start_agent(kind, "db-1"));
    let example = match &peer {
        Some(peer) => example.replace(PEER_ADDRESS, &format!("127.0.0.1:{}", peer.gossip_port)),
        None => example.to_owned(),
    };
    let mut client = RawClient::connect(agent.rpc_port);
    if !example.contains(r#""handshake""#) {
        assert!(client.try_handshake());
        client.ok("auth", Some(map([("AuthKey", TOKEN.into())])));
    }
    let mut connection = Connection {
        client,
        current_seq: 0,
        received: HashMap::new(),
    };
    let mut seq = 0;
    // An indented line continues the previous object.
    for line in example.replace("\n ", " ").lines() {
        match line.split_at(1) {
            (">", object) => connection
                .client
                .send_raw(&encode(&to_msgpack(&parse(object)))),
            ("<", object) => {
                let expected = parse(object);
                seq = expected["Seq"].as_u64().unwrap_or(seq);
                let actual = connection.next_object(seq);
                assert!(
                    matches(&expected, &actual),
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
    for example in code_blocks(PAGE, "rpc") {
        replay(Kind::Serfling, example);
    }
}

#[test]
#[ignore = "needs serf"]
fn standard_examples_match_serf() {
    let (standard, _) = PAGE.split_once("\n## Extensions\n").unwrap();
    for example in code_blocks(standard, "rpc") {
        // Serf may exit before it has sent the response to `leave`.
        if !example.contains(r#""Command": "leave""#) {
            replay(Kind::Reference, example);
        }
    }
}

#[test]
fn hex_dump_matches_the_wire() {
    let dump = code_blocks(PAGE, "hex")[0];
    let bytes = |direction: &str| -> Vec<u8> {
        let lines = dump.lines().filter_map(|line| line.strip_prefix(direction));
        // Two spaces separate the bytes from the annotation.
        let digits = lines.flat_map(|line| line.split("  ").next().unwrap().split(' '));
        let byte = |digits| u8::from_str_radix(digits, 16).unwrap();
        digits.map(byte).collect()
    };
    let agent = start_agent(Kind::Serfling, "web-1");
    let mut client = RawClient::connect(agent.rpc_port);
    client.send_raw(&bytes("> "));
    assert_eq!(client.read().1, bytes("< "));
}

#[test]
fn every_command_has_a_table_row_and_an_example() {
    let yes_or_no = |has_body| if has_body { "Yes" } else { "No" };
    for command in serfling::wire::rpc::Command::ALL {
        let name = command.name();
        let row_start = format!("| [`{name}`](#{name}) |");
        let row = PAGE.lines().find(|line| line.starts_with(&row_start));
        let cells: Vec<_> = row.expect(name).split('|').map(str::trim).collect();
        let bodies = [command.request_has_body(), command.response_has_body()];
        assert_eq!(cells[3..5], bodies.map(yes_or_no), "{name}");

        let (_, section) = PAGE.split_once(&format!("\n### {name}\n")).expect(name);
        let section = section.split("\n### ").next().unwrap();
        let request = format!(r#"> {{"Command": "{name}","#);
        assert!(section.contains(&request), "{name} has no example");
    }
}

#[test]
#[ignore = "needs serf"]
fn python_example_works_with_both_agents() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/python/client.py");
    for kind in Kind::BOTH {
        let agent = start_agent(kind, "web-1");
        let output = Command::new(needs::program("python-clients"))
            .arg(script)
            .env("SERF_RPC_ADDR", format!("127.0.0.1:{}", agent.rpc_port))
            .env("SERF_RPC_AUTH", TOKEN)
            .output()
            .unwrap();
        assert!(output.status.success(), "{kind:?}: {output:?}");
        assert_eq!(
            String::from_utf8_lossy(&output.stdout),
            "member: web-1 127.0.0.1 alive\nevent: hello\nresponse: web-1 pong\n"
        );
    }
}
