//! Differential tests: runs the same RPC conversations against Serf and serfling, and compares the
//! responses byte for byte.
//!
//! A conversation is a sequence of requests on one connection. It runs against Serf first, where a
//! period of silence marks the end of each response. Serf's output then tells the test how much to
//! expect from serfling. An "object" is one MessagePack value: a header or a body.
//!
//! The two agents use the same ports, so very little needs masking. Maps that Serf sends in random
//! order (tags, keys, messages, statistics) are sorted on both sides, and statistics and log lines
//! are compared by shape only. For an intended difference, the conversation specifies both
//! responses.
//!
//! Where Serf's latest source differs from the packaged agent, serfling sends what the packaged
//! agent sends, and accepts both. `docs/compatibility.md` lists the intended differences that can
//! break a client. These cannot:
//!
//! | Topic | Serf | serfling |
//! |---|---|---|
//! | A command with a body before `auth` | Gets two responses. | Gets one response. |
//! | An invalid regular expression in `members-filtered` | Closes the connection. | Returns an error. |
//! | Strings encoded as `bin` | Close the connection. | Are accepted. |
//! | Records after the response to `stop` | May follow. | Never follow. |
//! | The response to `leave` | May be lost. | Is sent before the agent exits. |

use std::sync::Mutex;
use std::time::Duration;

use rmpv::Value;

use crate::common::agent::{Agent, AgentKind, LaunchOptions, without_port_in_join_errors};
use crate::common::raw::{RawClient, encode, encode_command, field, map};
use crate::common::{TEST_TIMEOUT, wait_for};

/// How to start the agents for a conversation.
#[derive(Clone, Copy)]
struct AgentSetup {
    arguments: &'static [&'static str],
    config: Option<&'static str>,
}

const DEFAULT_SETUP: AgentSetup = AgentSetup {
    arguments: &["-tag", "role=web", "-tag", "dc=east"],
    config: None,
};
const AUTH_SETUP: AgentSetup = AgentSetup {
    arguments: &[],
    config: Some(r#"{"rpc_auth": "secret"}"#),
};
const ENCRYPTED_SETUP: AgentSetup = AgentSetup {
    arguments: &["-encrypt=AAAAAAAAAAAAAAAAAAAAAA=="],
    config: None,
};

/// Default time for which Serf must be silent before its response counts as complete.
const SILENCE_PERIOD: Duration = Duration::from_millis(120);
/// How long to wait for unexpected extra data after a complete response.
const EXTRA_DATA_TIMEOUT: Duration = Duration::from_millis(40);
/// Number of concurrent conversations. They spend most of their time waiting.
const CONCURRENCY: usize = 4;

/// One message to the agent, and how to wait for its response.
struct Step {
    name: String,
    bytes: Vec<u8>,
    awaited: AwaitedOutput,
    silence_period: Duration,
    difference: Option<IntendedDifference>,
}

/// The output to await from Serf before the silence period starts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AwaitedOutput {
    /// At least this many MessagePack objects.
    Objects(usize),
    /// The `done` record that ends a query.
    QueryDone,
    /// The end of the connection. Serf writes a log line between its last response and the close.
    Close,
}

impl AwaitedOutput {
    fn has_arrived(self, objects: &[Value]) -> bool {
        match self {
            Self::Objects(count) => objects.len() >= count,
            Self::QueryDone => objects
                .iter()
                .any(|object| field(object, "Type").and_then(Value::as_str) == Some("done")),
            // Reading stops by itself when the connection ends.
            Self::Close => false,
        }
    }
}

/// The output that each agent must produce at a step where they differ on purpose.
struct IntendedDifference {
    serf: OutputPredicate,
    serfling: OutputPredicate,
}

type OutputPredicate = fn(&StepOutput) -> bool;

/// The steps to run on one connection, with builder methods that add a step or modify the last one.
#[derive(Default)]
struct Conversation {
    steps: Vec<Step>,
    /// The sequence number of the last request added.
    last_seq: u64,
}

impl Conversation {
    /// Starts a conversation whose first step is a successful handshake.
    fn after_handshake() -> Self {
        let mut conversation = Self::default();
        conversation.call("handshake", Some(map([("Version", 1.into())])));
        conversation
    }

    fn send_raw(&mut self, name: &str, bytes: impl Into<Vec<u8>>) -> &mut Self {
        let name = name.to_owned();
        self.steps.push(Step {
            name,
            bytes: bytes.into(),
            awaited: AwaitedOutput::Objects(1),
            silence_period: SILENCE_PERIOD,
            difference: None,
        });
        self
    }

    /// Adds a request with the next `Seq`. The step is named after the request, truncated for
    /// failure messages.
    fn call(&mut self, command: &str, body: Option<Value>) -> &mut Self {
        self.last_seq += 1;
        let name = format!(
            "{command} {}",
            body.as_ref().map_or(String::new(), ToString::to_string)
        );
        let bytes = encode_command(command, self.last_seq, body.as_ref());
        self.send_raw(name.get(..name.len().min(160)).unwrap_or(command), bytes)
    }

    /// Expects a stream record in addition to the previous step's response: three objects, counting
    /// both headers.
    fn expect_record(&mut self) -> &mut Self {
        self.expect_output(AwaitedOutput::Objects(3))
    }

    /// After the previous step, waits for `awaited` or for the connection to close.
    fn expect_output(&mut self, awaited: AwaitedOutput) -> &mut Self {
        if let Some(step) = self.steps.last_mut() {
            step.awaited = awaited;
        }
        self
    }

    /// After the previous step, waits until the query completes.
    fn expect_query_done(&mut self) -> &mut Self {
        self.expect_output(AwaitedOutput::QueryDone)
    }

    /// After the previous step, waits until the agent closes the connection.
    fn expect_close(&mut self) -> &mut Self {
        self.expect_output(AwaitedOutput::Close)
    }

    /// Sets the silence period of the previous step, for requests on which Serf is slow.
    fn with_silence_period(&mut self, silence_period: Duration) -> &mut Self {
        if let Some(step) = self.steps.last_mut() {
            step.silence_period = silence_period;
        }
        self
    }

    /// Marks the responses to the previous step as intentionally different.
    fn expect_difference(&mut self, serf: OutputPredicate, serfling: OutputPredicate) -> &mut Self {
        if let Some(step) = self.steps.last_mut() {
            step.difference = Some(IntendedDifference { serf, serfling });
        }
        self
    }
}

/// The agent's output for one step.
#[derive(Debug, Clone, PartialEq)]
struct StepOutput {
    objects: Vec<Value>,
    is_closed: bool,
}

/// Sorts data that Serf sends in random order, and removes values that differ each time.
fn normalize(value: &Value, parent_key: &str) -> Value {
    match value {
        Value::Map(pairs) => {
            let mut pairs: Vec<(Value, Value)> = pairs
                .iter()
                .map(|(key, value)| {
                    let field_name = key.as_str().unwrap_or_default();
                    let value = match field_name {
                        "Log" => log_line_shape(value),
                        _ => normalize(value, field_name),
                    };
                    (key.clone(), value)
                })
                .collect();
            let is_stats = pairs.iter().any(|(key, _)| key.as_str() == Some("runtime"));
            if is_stats {
                return stats_shape(&pairs);
            }
            if matches!(parent_key, "Tags" | "Keys" | "Messages") {
                pairs.sort_by_key(|(key, _)| key.to_string());
            }
            Value::Map(pairs)
        }
        Value::Array(items) => Value::Array(items.iter().map(|item| normalize(item, "")).collect()),
        Value::String(text) => {
            // Go and Rust word resolver and regex errors differently, so keep only the prefix.
            let text = text.as_str().unwrap_or_default();
            if let Some((prefix, _)) = text.split_once("lookup ") {
                return format!("{prefix}lookup").into();
            }
            if text.starts_with("Failed to compile regex: ") {
                return "Failed to compile regex".into();
            }
            if text.contains("Failed to join ") {
                return without_port_in_join_errors(text).into();
            }
            value.clone()
        }
        scalar => scalar.clone(),
    }
}

/// Reduces a `stats` response to a sorted list of its fields, without the sections that only
/// serfling has. Values are kept only where they are the same in every run.
fn stats_shape(sections: &[(Value, Value)]) -> Value {
    // Another build may be for another architecture than the Serf agent.
    let is_own_build = AgentKind::Serfling.binary() == env!("CARGO_BIN_EXE_serfling");
    let mut shape = Vec::new();
    for (section, fields) in sections {
        let section_name = section.as_str().unwrap_or_default();
        let serfling_sections = [
            "bootstrap",
            "flow_control",
            "gossip",
            "handlers",
            "process",
            "refused",
            "versions",
        ];
        if section_name.starts_with("rpc") || serfling_sections.contains(&section_name) {
            continue;
        }
        for (key, value) in fields.as_map().into_iter().flatten() {
            let key = key.as_str().unwrap_or_default();
            let is_stable = matches!(
                key,
                "os" | "cpu_count" | "members" | "failed" | "left" | "encrypted" | "name"
            ) || section_name == "tags"
                || (key == "arch" && is_own_build)
                || (key.ends_with("_time"));
            let stable_value = if is_stable {
                value.to_string()
            } else {
                String::new()
            };
            shape.push(format!("{section_name}.{key}={stable_value}"));
        }
    }
    shape.sort();
    Value::Array(shape.into_iter().map(Value::from).collect())
}

/// Checks that a log line has the form `2026/11/23 15:18:48 [INFO] agent: …`, and returns a
/// placeholder for it.
fn log_line_shape(line: &Value) -> Value {
    let log_line_regex =
        regex::Regex::new(r"^\d{4}/\d\d/\d\d \d\d:\d\d:\d\d \[(TRACE|DEBUG|INFO|WARN|ERR)\] \S")
            .expect("the pattern is valid");
    let line = line.as_str().unwrap_or_default();
    assert!(log_line_regex.is_match(line), "{line}");
    "<log line>".into()
}

/// Runs a conversation and returns each step's output. `expected` holds Serf's outputs, if they are
/// already known.
fn run_conversation(
    agent: &Agent,
    conversation: &Conversation,
    expected: Option<&[StepOutput]>,
) -> Vec<StepOutput> {
    let mut client = RawClient::connect(agent.rpc_port);
    let mut outputs = Vec::new();
    for (index, step) in conversation.steps.iter().enumerate() {
        use std::io::Write;
        // Ignore write errors: the agent may have closed the connection, which is detected below.
        let _ = client.stream.write_all(&step.bytes);
        let mut objects = Vec::new();
        let expected = match expected {
            Some(outputs) if step.difference.is_none() => outputs.get(index),
            _ => None,
        };
        match expected {
            // For serfling, wait for as many objects as Serf sent, and then briefly for any extra
            // ones.
            Some(expected) => {
                while objects.len() < expected.objects.len()
                    && let Some((object, _)) = client.try_read(TEST_TIMEOUT)
                {
                    objects.push(object);
                }
                while let Some((object, _)) = client.try_read(EXTRA_DATA_TIMEOUT) {
                    objects.push(object);
                }
            }
            None => {
                let awaited = match agent.kind {
                    AgentKind::GoSerf => step.awaited,
                    AgentKind::Serfling => AwaitedOutput::Objects(1),
                };
                // The length of the response is unknown, so read until the agent has been silent
                // for a while.
                let timeout = |objects: &[Value]| {
                    if awaited.has_arrived(objects) {
                        step.silence_period
                    } else {
                        TEST_TIMEOUT
                    }
                };
                while let Some((object, _)) = client.try_read(timeout(&objects)) {
                    objects.push(object);
                    drop_reply_without_sender(&mut objects);
                }
            }
        }
        let expects_close = expected.is_some_and(|expected| expected.is_closed);
        let close_timeout = if expects_close {
            TEST_TIMEOUT
        } else {
            EXTRA_DATA_TIMEOUT
        };
        let is_closed = is_closed_within(&mut client, close_timeout);
        outputs.push(StepOutput { objects, is_closed });
    }
    outputs
}

/// Whether a record is an ack or response with an empty sender. Serf may report these at a query's
/// deadline, because it reads from channels that were closed just before its own timer fired.
pub(crate) fn is_reply_without_sender(record: &Value) -> bool {
    let record_type = field(record, "Type").and_then(Value::as_str);
    let from = field(record, "From").and_then(Value::as_str);
    matches!(record_type, Some("ack" | "response")) && from == Some("")
}

/// Removes the last record and its header if it is [spurious](is_reply_without_sender).
fn drop_reply_without_sender(objects: &mut Vec<Value>) {
    if objects.last().is_some_and(is_reply_without_sender) {
        objects.truncate(objects.len().saturating_sub(2));
    }
}

/// Whether the agent closes the connection within the given time.
fn is_closed_within(client: &mut RawClient, timeout: Duration) -> bool {
    let mut byte = [0; 1];
    client
        .stream
        .set_read_timeout(Some(timeout))
        .expect("failed to set the read timeout");
    match client.stream.peek(&mut byte) {
        Ok(len) => len == 0,
        Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
    }
}

/// Runs the conversations against both agents and asserts that the responses match.
fn assert_matches_serf(setup: AgentSetup, conversations: &[(&str, Conversation)]) {
    let step_count: usize = conversations
        .iter()
        .map(|(_, conversation)| conversation.steps.len())
        .sum();
    let remaining_conversations = Mutex::new(conversations.iter());
    let failures = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENCY {
            scope.spawn(|| {
                while let Some((title, conversation)) =
                    { remaining_conversations.lock().unwrap().next() }
                {
                    let differences = find_differences(setup, title, conversation);
                    failures.lock().unwrap().extend(differences);
                }
            });
        }
    });
    let failures = failures.into_inner().unwrap();
    println!("{step_count} steps compared");
    assert!(
        failures.is_empty(),
        "{} of {step_count} differ:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

/// Runs a conversation against both agents, and describes each step whose responses differ
/// unintentionally.
fn find_differences(setup: AgentSetup, title: &str, conversation: &Conversation) -> Vec<String> {
    let mut agent = Agent::start_with_config(AgentKind::GoSerf, setup.arguments, setup.config);
    wait_for_local_join(&agent);
    let serf_outputs = run_conversation(&agent, conversation, None);
    let ports = (agent.rpc_port, agent.gossip_port);
    agent.child.kill().expect("failed to kill the agent");
    agent.wait_for_exit();
    let agent = start_serfling_on_ports(ports, setup);
    wait_for_local_join(&agent);
    let serfling_outputs = run_conversation(&agent, conversation, Some(&serf_outputs));
    let mut failures = Vec::new();
    for ((step, serf_output), serfling_output) in conversation
        .steps
        .iter()
        .zip(&serf_outputs)
        .zip(&serfling_outputs)
    {
        let name = format!("{title}: {}", step.name);
        match &step.difference {
            Some(difference) => {
                if !(difference.serf)(serf_output) {
                    failures.push(format!(
                        "{name}\n  Serf does not show the intended difference: {serf_output:?}"
                    ));
                }
                if !(difference.serfling)(serfling_output) {
                    failures.push(format!("{name}\n  serfling does not show the intended difference: {serfling_output:?}"));
                }
            }
            None => {
                if messages_by_seq(serf_output) != messages_by_seq(serfling_output)
                    || serf_output.is_closed != serfling_output.is_closed
                {
                    failures.push(format!(
                        "{name}\n  Serf:     {serf_output:?}\n  serfling: {serfling_output:?}"
                    ));
                }
            }
        }
    }
    failures
}

/// Waits until an agent has emitted its own join event, about a second after startup, so that no
/// stream receives it.
fn wait_for_local_join(agent: &Agent) {
    wait_for("the local join event", || {
        agent.log().contains("Received event: member-join")
    });
}

/// Groups the normalized, encoded objects into messages and sorts them by `Seq`, because Serf may
/// send a stream's record before or after the response to another request.
fn messages_by_seq(output: &StepOutput) -> Vec<(Option<u64>, Vec<Vec<u8>>)> {
    let mut messages: Vec<(Option<u64>, Vec<Vec<u8>>)> = Vec::new();
    for object in &output.objects {
        // Only a header has both `Seq` and `Error`, and it starts a new message.
        let has_error = field(object, "Error").is_some();
        let seq = if has_error {
            field(object, "Seq")
        } else {
            None
        };
        if seq.is_some() || messages.is_empty() {
            messages.push((seq.and_then(Value::as_u64), Vec::new()));
        }
        if let Some((_, objects)) = messages.last_mut() {
            objects.push(encode(&normalize(object, "")));
        }
    }
    messages.sort_by_key(|(seq, _)| *seq);
    messages
}

/// Starts serfling on the ports that Serf used.
fn start_serfling_on_ports((rpc_port, gossip_port): (u16, u16), setup: AgentSetup) -> Agent {
    let rpc_flag = format!("-rpc-addr=127.0.0.1:{rpc_port}");
    let bind_flag = format!("-bind=127.0.0.1:{gossip_port}");
    let mut arguments = setup.arguments.to_vec();
    arguments.extend([rpc_flag.as_str(), bind_flag.as_str()]);
    wait_for("the port is free again", || {
        std::net::TcpListener::bind(("127.0.0.1", rpc_port)).is_ok()
    });
    let launch_options = LaunchOptions {
        config: setup.config,
        ..LaunchOptions::default()
    };
    let dir = tempfile::tempdir().unwrap();
    let ports = (rpc_port, gossip_port);
    Agent::start_in_dir(dir, AgentKind::Serfling, &arguments, launch_options, ports)
}

fn key_body(key: &str) -> Option<Value> {
    Some(map([("Key", key.into())]))
}

fn tag_map(pairs: &[(&str, &str)]) -> Value {
    Value::Map(
        pairs
            .iter()
            .map(|(key, value)| ((*key).into(), (*value).into()))
            .collect(),
    )
}

fn filter_body(name: &str, status: &str, tag_filters: &[(&str, &str)]) -> Option<Value> {
    Some(map([
        ("Name", name.into()),
        ("Status", status.into()),
        ("Tags", tag_map(tag_filters)),
    ]))
}

fn event_body(name: &str, payload_len: usize, coalesce: bool) -> Option<Value> {
    let payload = if payload_len == 0 {
        Value::Nil
    } else {
        Value::Binary(vec![b'x'; payload_len])
    };
    Some(map([
        ("Name", name.into()),
        ("Payload", payload),
        ("Coalesce", coalesce.into()),
    ]))
}

/// The body of a `query` request. The timeout is 1.5 s, in nanoseconds, unless `extra_fields` sets
/// it.
fn query_body(name: &str, extra_fields: &[(&str, Value)]) -> Option<Value> {
    let mut pairs = vec![("Name".into(), name.into())];
    if !extra_fields.iter().any(|(key, _)| *key == "Timeout") {
        pairs.push(("Timeout".into(), 1_500_000_000.into()));
    }
    pairs.extend(
        extra_fields
            .iter()
            .map(|(key, value)| ((*key).into(), value.clone())),
    );
    Some(Value::Map(pairs))
}

#[test]
#[ignore = "needs serf"]
fn command_responses_match_serf() {
    let mut basic_commands = Conversation::after_handshake();
    basic_commands.call("members", None);
    for (name, status, tag_filters) in [
        ("", "", &[][..]),
        ("n1", "alive", &[("role", "web")]),
        ("n.", "", &[("role", "w.*"), ("dc", "east")]),
        ("zz", "", &[]),
        ("", "failed|left", &[]),
        ("n", "", &[]),
        ("", "", &[("role", "")]),
        ("", "", &[("missing", "")]),
        ("", "", &[("role", "db")]),
    ] {
        basic_commands.call("members-filtered", filter_body(name, status, tag_filters));
    }
    basic_commands.call(
        "members-filtered",
        Some(map([
            ("Tags", Value::Nil),
            ("Name", Value::Nil),
            ("Status", Value::Nil),
        ])),
    );
    basic_commands.call("members-filtered", Some(map([])));
    basic_commands.call("stats", None);
    for node in ["n1", "zz", ""] {
        basic_commands.call("get-coordinate", Some(map([("Node", node.into())])));
    }
    // Payload sizes on both sides of the 512-byte limit for events.
    for (name, payload_len) in [
        ("e", 0),
        ("e", 10),
        ("", 0),
        ("e", 470),
        ("e", 500),
        ("e", 511),
        ("e", 512),
        ("e", 5000),
    ] {
        basic_commands.call("event", event_body(name, payload_len, false));
    }
    for node in ["nobody", "", "n1"] {
        for prune in [false, true] {
            if node != "n1" || !prune {
                basic_commands.call(
                    "force-leave",
                    Some(map([("Node", node.into()), ("Prune", prune.into())])),
                );
            }
        }
    }

    let mut join = Conversation::after_handshake();
    let address_list = |addresses: &[&str]| {
        Value::Array(addresses.iter().map(|address| (*address).into()).collect())
    };
    for addresses in [&[][..], &["127.0.0.1:1"], &["127.0.0.1:1", "127.0.0.1:2"]] {
        join.call(
            "join",
            Some(map([
                ("Existing", address_list(addresses)),
                ("Replay", false.into()),
            ])),
        );
        join.with_silence_period(Duration::from_millis(600));
    }
    join.call(
        "join",
        Some(map([("Existing", Value::Nil), ("Replay", true.into())])),
    );
    join.call(
        "join",
        Some(map([
            ("Existing", address_list(&["nosuch.invalid:7946"])),
            ("Replay", false.into()),
        ])),
    );
    join.with_silence_period(Duration::from_secs(3));

    let mut tags = Conversation::after_handshake();
    let name_list =
        |names: &[&str]| Value::Array(names.iter().map(|name| (*name).into()).collect());
    for (tags_to_set, tags_to_delete) in [
        (&[("a", "1")][..], &[][..]),
        (&[("a", "2"), ("b", "3")], &["b", "dc"]),
        (&[], &["a", "nothing"]),
        (&[], &[]),
        (&[("", "empty")], &[]),
    ] {
        tags.call(
            "tags",
            Some(map([
                ("Tags", tag_map(tags_to_set)),
                ("DeleteTags", name_list(tags_to_delete)),
            ])),
        );
        tags.call("members", None);
    }
    let oversized_value = "x".repeat(600);
    tags.call(
        "tags",
        Some(map([
            ("Tags", tag_map(&[("large", &oversized_value)])),
            ("DeleteTags", Value::Nil),
        ])),
    );
    tags.call("members", None);

    let mut keys = Conversation::after_handshake();
    for command in ["install-key", "use-key", "remove-key"] {
        for key_text in [
            "",
            "AAAA",
            "AAAAAAAAAAAAAAAAAAAAAA==",
            "xx!",
            "AAA",
            "A===",
            "AAAA AAAA",
        ] {
            keys.call(command, key_body(key_text))
                .with_silence_period(Duration::from_millis(250));
        }
    }
    keys.call("list-keys", None)
        .with_silence_period(Duration::from_millis(250));
    assert_matches_serf(
        DEFAULT_SETUP,
        &[
            ("basic commands", basic_commands),
            ("join", join),
            ("tags", tags),
            ("keys", keys),
        ],
    );
}

#[test]
#[ignore = "needs serf"]
fn handshake_and_auth_ordering_matches_serf() {
    let version_body = |version: i64| Some(map([("Version", version.into())]));
    let auth_body = |token: &str| Some(map([("AuthKey", token.into())]));
    let mut conversations = Vec::new();
    for command in ["members", "stats", "leave", "nope"] {
        let mut conversation = Conversation::default();
        conversation.call(command, None).expect_close();
        conversations.push(("before the handshake", conversation));
    }
    let mut conversation = Conversation::default();
    conversation
        .call("handshake", version_body(0))
        .call("handshake", version_body(2))
        .call("handshake", version_body(1));
    conversation
        .call("handshake", version_body(1))
        .call("handshake", version_body(7));
    conversation
        .call("auth", auth_body(""))
        .call("auth", auth_body("x"))
        .call("members", None);
    conversation
        .call("stop", Some(map([("Stop", 99.into())])))
        .call("nope", None)
        .expect_close();
    conversations.push(("handshake", conversation));
    for (name, bytes) in [
        ("a reserved byte", &b"\xc1"[..]),
        ("an integer as the header", b"\x05"),
        ("an array as the header", b"\x91\x05"),
    ] {
        let mut conversation = Conversation::after_handshake();
        conversation.send_raw(name, bytes);
        conversations.push(("garbage", conversation));
    }
    assert_matches_serf(DEFAULT_SETUP, &conversations);

    let mut conversation = Conversation::after_handshake();
    for command in ["members", "stats", "list-keys", "leave"] {
        conversation.call(command, None);
    }
    conversation
        .call("auth", auth_body("wrong"))
        .call("auth", auth_body(""))
        .call("nope", None);
    // Serf leaves the body of a rejected request unread, takes it for the next header, and so sends
    // the error twice.
    conversation
        .call("event", event_body("e", 1, false))
        .expect_output(AwaitedOutput::Objects(2))
        .expect_difference(
            |serf| serf.objects.len() == 2 && serf.objects[0] == serf.objects[1],
            |serfling| serfling.objects.len() == 1,
        );
    conversation
        .call("auth", auth_body("secret"))
        .call("members", None)
        .call("auth", auth_body("wrong"))
        .call("members", None);
    let mut auth_first = Conversation::default();
    auth_first.call("auth", auth_body("secret")).expect_close();
    assert_matches_serf(
        AUTH_SETUP,
        &[("auth", conversation), ("auth first", auth_first)],
    );
}

#[test]
#[ignore = "needs serf"]
fn alternative_request_encodings_match_serf() {
    let conversations = [
        (
            "reordered fields",
            &b"\x82\xa3Seq\x05\xa7Command\xa7members"[..],
        ),
        (
            "unknown fields",
            b"\x84\xa1x\xc0\xa3Seq\x05\xa4nest\x81\xa1a\x92\x01\x80\xa7Command\xa7members",
        ),
        (
            "Seq as uint64",
            b"\x82\xa7Command\xa7members\xa3Seq\xcf\x00\x00\x00\x00\x00\x00\x00\x07",
        ),
        (
            "Seq as int64",
            b"\x82\xa7Command\xa7members\xa3Seq\xd3\x00\x00\x00\x00\x00\x00\x00\x07",
        ),
        (
            "maximum Seq",
            b"\x82\xa7Command\xa7members\xa3Seq\xcf\xff\xff\xff\xff\xff\xff\xff\xff",
        ),
        (
            "Command as str16",
            b"\x82\xa7Command\xda\x00\x07members\xa3Seq\x07",
        ),
        (
            "Command as str8",
            b"\x82\xa7Command\xd9\x07members\xa3Seq\x07",
        ),
        (
            "Payload as a string",
            b"\x82\xa7Command\xa5event\xa3Seq\x08\x82\xa4Name\xa1n\xa7Payload\xa2hi",
        ),
        (
            "nil in every field",
            b"\x82\xa7Command\xa5event\xa3Seq\x08\x83\xa4Name\xc0\xa7Payload\xc0\xa8Coalesce\xc0",
        ),
        ("an empty body", b"\x82\xa7Command\xa5event\xa3Seq\x08\x80"),
    ]
    .map(|(name, bytes)| {
        let mut conversation = Conversation::after_handshake();
        conversation.send_raw(name, bytes);
        (name, conversation)
    });
    assert_matches_serf(DEFAULT_SETUP, &conversations);
    let mut fragmented = Conversation::after_handshake();
    fragmented
        .send_raw("half a request", b"\x82\xa7Command\xa7mem")
        .expect_output(AwaitedOutput::Objects(0))
        .send_raw("the second half", b"bers\xa3Seq\x03")
        .send_raw(
            "two pipelined requests",
            b"\x82\xa7Command\xa7members\xa3Seq\x01\x82\xa7Command\xa7members\xa3Seq\x02",
        )
        .expect_output(AwaitedOutput::Objects(4));
    assert_matches_serf(DEFAULT_SETUP, &[("split", fragmented)]);
}

#[test]
#[ignore = "needs serf"]
fn streams_monitors_and_queries_match_serf() {
    let stream_body = |filter: &str| Some(map([("Type", filter.into())]));
    let mut events = Conversation::after_handshake();
    for filters in ["bogus", "user,", " user", "user:a,bogus", "member-"] {
        events.call("stream", stream_body(filters));
    }
    events.call("stream", stream_body("user:a,user:b,member-update"));
    let stream_seq = events.last_seq;
    events.send_raw(
        "the same Seq again",
        encode_command("stream", stream_seq, stream_body("user").as_ref()),
    );
    events
        .call("event", event_body("a", 3, false))
        .expect_record()
        .call("event", event_body("c", 3, false))
        .call("event", event_body("b", 0, false))
        .expect_record()
        .call("event", event_body("a", 3, true))
        .expect_record();
    events.call(
        "tags",
        Some(map([
            ("Tags", tag_map(&[("x", "1")])),
            ("DeleteTags", Value::Nil),
        ])),
    );
    events
        .expect_record()
        .call("stop", Some(map([("Stop", stream_seq.into())])))
        .call("event", event_body("a", 3, false));

    let mut all_events = Conversation::after_handshake();
    all_events
        .call("stream", stream_body(""))
        .call("event", event_body("a", 1, false))
        .expect_record();
    let tag_update = map([("Tags", tag_map(&[("x", "1")])), ("DeleteTags", Value::Nil)]);
    all_events.call("tags", Some(tag_update)).expect_record();

    let mut queries = Conversation::after_handshake();
    queries.call("query", query_body("_serf_nope", &[]));
    queries.call(
        "query",
        query_body("_serf_ping", &[("Payload", Value::Binary(vec![1]))]),
    );
    queries.call(
        "query",
        query_body("large", &[("Payload", Value::Binary(vec![1; 1024]))]),
    );
    let request_ack = ("RequestAck", true.into());
    let role_filter = |pattern: &str| ("FilterTags", tag_map(&[("role", pattern)]));
    for (name, extra_fields) in [
        ("q", vec![]),
        ("_serf_ping", vec![request_ack.clone()]),
        (
            "q",
            vec![("FilterNodes", Value::Array(vec!["other".into()]))],
        ),
        ("q", vec![role_filter("^db"), request_ack.clone()]),
        ("q", vec![role_filter("("), request_ack.clone()]),
        ("q", vec![role_filter("e"), request_ack.clone()]),
        ("q", vec![("RelayFactor", 3.into()), request_ack]),
    ] {
        queries
            .call("query", query_body(name, &extra_fields))
            .expect_query_done();
    }

    let mut responses = Conversation::after_handshake();
    let respond_body = |id: u64, payload_len: usize| {
        Some(map([
            ("ID", id.into()),
            ("Payload", Value::Binary(vec![b'y'; payload_len])),
        ]))
    };
    responses.call("respond", respond_body(1, 3));
    responses.call("stream", stream_body("query:q"));
    responses
        .call(
            "query",
            query_body(
                "q",
                &[
                    ("Payload", Value::Binary(vec![1, 2])),
                    ("Timeout", 5_000_000_000_i64.into()),
                ],
            ),
        )
        .expect_output(AwaitedOutput::Objects(3));
    responses
        .call("respond", respond_body(1, 1100))
        .call("respond", respond_body(1, 3))
        .expect_output(AwaitedOutput::Objects(3));
    responses
        .call("respond", respond_body(1, 3))
        .expect_query_done();
    responses
        .call("respond", respond_body(1, 3))
        .call("respond", respond_body(2, 3));
    responses
        .call("query", query_body("other", &[]))
        .expect_query_done();
    responses
        .call("query", query_body("q", &[]))
        .expect_query_done();

    let mut monitor = Conversation::after_handshake();
    let monitor_body = |level: &str| Some(map([("LogLevel", level.into())]));
    for invalid_level in ["bogus", "", "error", "information"] {
        monitor.call("monitor", monitor_body(invalid_level));
    }
    monitor
        .call("monitor", monitor_body("err"))
        .call("monitor", monitor_body("debug"));
    let monitor_seq = monitor.last_seq - 1;
    monitor
        .call("stop", Some(map([("Stop", monitor_seq.into())])))
        .call("monitor", monitor_body("Warn"));
    assert_matches_serf(
        DEFAULT_SETUP,
        &[
            ("events", events),
            ("all events", all_events),
            ("queries", queries),
            ("responses", responses),
            ("monitor", monitor),
        ],
    );
}

#[test]
#[ignore = "needs serf"]
fn key_commands_match_serf_with_encryption() {
    let mut conversation = Conversation::after_handshake();
    let first_key = "AAAAAAAAAAAAAAAAAAAAAA==";
    let second_key = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";
    let silence_period = Duration::from_millis(250);
    conversation
        .call("list-keys", None)
        .with_silence_period(silence_period);
    for (command, key) in [
        ("install-key", "AAAA"),
        ("install-key", second_key),
        ("install-key", second_key),
        ("use-key", "AgICAgICAgICAgICAgICAg=="),
        ("remove-key", first_key),
        ("use-key", second_key),
        ("remove-key", second_key),
        ("remove-key", first_key),
        ("remove-key", first_key),
    ] {
        conversation
            .call(command, key_body(key))
            .with_silence_period(silence_period);
        conversation
            .call("list-keys", None)
            .with_silence_period(silence_period);
    }
    conversation.call("stats", None);
    assert_matches_serf(ENCRYPTED_SETUP, &[("keys", conversation)]);
}

#[test]
#[ignore = "needs serf"]
fn intended_differences_from_serf_hold() {
    // Serf anchors `n|zz` as `^n|zz$`, which matches `n1`. serfling anchors the whole alternation.
    let mut alternation = Conversation::after_handshake();
    alternation
        .call("members-filtered", filter_body("n|zz", "", &[]))
        .expect_difference(
            |serf| serf.objects[1].to_string().contains("n1"),
            |serfling| !serfling.is_closed && !serfling.objects[1].to_string().contains("n1"),
        );
    // Serf closes the connection on an invalid pattern. serfling responds with an error.
    let mut invalid_regex = Conversation::after_handshake();
    invalid_regex
        .call("members-filtered", filter_body("[", "", &[]))
        .expect_difference(
            |serf| serf.objects.is_empty() && serf.is_closed,
            |serfling| {
                serfling.objects.len() == 2
                    && serfling.objects[0]
                        .to_string()
                        .contains("Failed to compile regex")
                    && !serfling.is_closed
            },
        );
    assert_matches_serf(
        DEFAULT_SETUP,
        &[
            ("alternation is anchored as a whole", alternation),
            ("invalid regex gets an error response", invalid_regex),
        ],
    );
}
