//! The specification of the RPC server: what a client can rely on, from the handshake to the
//! shutdown.
//!
//! Each test talks to a real agent over TCP, and needs nothing but
//! `cargo test --test rpc specification`. The behavior and the error messages are those of Serf's
//! server (`cmd/serf/command/agent/ipc.go`). `docs/rpc.md` describes the commands, and
//! `differential.rs` compares the responses with those of an installed Serf agent.

use std::net::Shutdown;
use std::time::{Duration, Instant};

use rmpv::Value;
use rustix::process::Signal;
use serfling::internal::reactor::EventLoop;

use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::raw::{RawClient, encode_command, field, map, str_field, u64_field};
use crate::common::standalone::{standalone_config, standalone_node};
use crate::common::{TEST_TIMEOUT, wait_for};
use crate::server::{event_body, start_serfling};

// The handshake

#[test]
fn any_command_before_handshake_closes_connection() {
    let agent = start_with_token("secret");
    for (command, body) in [("auth", body("AuthKey", "secret"))]
        .into_iter()
        .chain(commands())
    {
        let mut client = RawClient::connect(agent.rpc_port);
        let handshake = encode_command("handshake", 2, Some(&map([("Version", 1.into())])));
        client.send_raw(&[encode_command(command, 1, body.as_ref()), handshake].concat());
        assert_eq!(str_field(&client.read().0, "Error"), "Handshake required");
        assert!(client.wait_for_close(), "{command}");
        assert!(
            client.read_buffer.is_empty(),
            "the late handshake was answered"
        );
    }
}

#[test]
fn second_handshake_is_rejected_without_closing() {
    let agent = start_serfling(&[]);
    let mut client = agent.raw_client();
    let error = error_of(&mut client, "handshake", body("Version", 1));
    assert_eq!(error, "Handshake already performed");
    client.call_ok("members", None);
}

#[test]
fn handshake_accepts_only_version_1_and_can_be_retried() {
    let agent = start_serfling(&[]);
    let mut client = RawClient::connect(agent.rpc_port);
    for version in [0, 2] {
        let error = error_of(&mut client, "handshake", body("Version", version));
        assert_eq!(error, "Unsupported IPC version");
    }
    client.call_ok("handshake", body("Version", 1));
}

// Authentication

#[test]
fn every_command_requires_authentication_and_connection_stays_open() {
    let agent = start_with_token("secret");
    let mut client = agent.raw_client();
    for (command, body) in commands() {
        let error = error_of(&mut client, command, body);
        assert_eq!(error, "Authentication required", "{command}");
    }
    client.call_ok("auth", body("AuthKey", "secret"));
    client.call_ok("members", None);
}

#[test]
fn auth_token_must_match_apart_from_outer_white_space() {
    let agent = start_with_token("secret");
    let mut client = agent.raw_client();
    for token in ["", "secre", "secrets", "Secret", "sec ret", "secret\0"] {
        let error = error_of(&mut client, "auth", body("AuthKey", token));
        assert_eq!(error, "Invalid authentication token", "{token:?}");
        assert_eq!(
            error_of(&mut client, "members", None),
            "Authentication required"
        );
    }
    for token in ["secret", "secret\n"] {
        client.call_ok("auth", body("AuthKey", token));
    }
}

// Commands and responses

#[test]
fn all_commands_of_serf_are_supported() {
    let agent = start_serfling(&[]);
    for (command, body) in commands() {
        let (header, _) = agent.raw_client().call(command, body);
        assert_ne!(
            str_field(&header, "Error"),
            "Unsupported command",
            "{command}"
        );
    }
}

#[test]
fn unknown_command_closes_connection() {
    let agent = start_serfling(&[]);
    let mut client = agent.raw_client();
    assert_eq!(error_of(&mut client, "dance", None), "Unsupported command");
    assert!(client.wait_for_close());
}

#[test]
fn success_is_an_empty_error_string_with_seq_of_command() {
    let agent = start_serfling(&[]);
    let mut client = agent.raw_client();
    client.send_raw(&encode_command("stop", 42, body("Stop", 1).as_ref()));
    assert_eq!(
        client.read().0,
        map([("Error", "".into()), ("Seq", 42.into())])
    );
}

#[test]
fn pipelined_commands_are_answered_in_order_however_they_are_split() {
    let agent = start_serfling(&[]);
    let mut client = agent.raw_client();
    let bytes = [
        encode_command("stats", 1, None),
        encode_command("get-coordinate", 2, body("Node", "n1").as_ref()),
        encode_command("members", 3, None),
    ]
    .concat();
    for write_len in [bytes.len(), 7, 1] {
        for part in bytes.chunks(write_len) {
            client.send_raw(part);
        }
        for expected_seq in [1, 2, 3] {
            let (seq, _) = read_message(&mut client);
            assert_eq!(seq, expected_seq);
        }
    }
}

#[test]
fn names_are_messagepack_strings_and_payloads_are_binary() {
    let agent = start_serfling(&[]);
    let mut subscriber = subscribe(&agent, "user");
    agent
        .raw_client()
        .call_ok("event", event_body("deploy", vec![0, 0xff]));
    let (_, event) = read_message(&mut subscriber);
    assert_eq!(event["Name"], Value::from("deploy"));
    assert_eq!(event["Payload"], Value::Binary(vec![0, 0xff]));
}

#[test]
fn records_and_responses_never_interleave() {
    const ROUND_COUNT: usize = 500;
    let agent = start_serfling(&[]);
    let mut subscriber = subscribe(&agent, "user");
    let stream_seq = subscriber.seq;
    let publishers = [0, 1, 2, 3].map(|index| {
        let mut client = agent.raw_client();
        std::thread::spawn(move || {
            for _ in 0..ROUND_COUNT {
                client.call_ok("event", event_body(&index.to_string(), vec![index; 100]));
            }
        })
    });
    let mut event_counts = [0; 4];
    while event_counts != [ROUND_COUNT; 4] {
        let members_seq = subscriber.send("members", None);
        // Read at least one event for each response, so that a lost event makes the read time out.
        let mut has_response = false;
        let mut has_event = false;
        while !(has_response && has_event) {
            let (seq, body) = read_message(&mut subscriber);
            if seq == members_seq {
                assert!(field(&body, "Members").is_some(), "{body}");
                has_response = true;
            } else {
                let index: u8 = str_field(&body, "Name").parse().unwrap();
                assert_eq!(seq, stream_seq);
                assert_eq!(body["Payload"], Value::Binary(vec![index; 100]));
                event_counts[usize::from(index)] += 1;
                has_event = true;
            }
        }
    }
    for publisher in publishers {
        publisher.join().unwrap();
    }
}

// Members

#[test]
fn member_has_all_fields_of_serf() {
    let agent = start_serfling(&["-tag=role=web"]);
    let response = agent.raw_client().call_ok("members", None).unwrap();
    let expected = map([
        ("Addr", Value::Binary(vec![127, 0, 0, 1])),
        ("DelegateCur", 5.into()),
        ("DelegateMax", 5.into()),
        ("DelegateMin", 2.into()),
        ("Name", "n1".into()),
        ("Port", agent.gossip_port.into()),
        ("ProtocolCur", 2.into()),
        ("ProtocolMax", 5.into()),
        ("ProtocolMin", 1.into()),
        ("Status", "alive".into()),
        ("Tags", map([("role", "web".into())])),
    ]);
    assert_eq!(response["Members"], Value::Array(vec![expected]));
}

#[test]
fn member_filters_are_anchored_regular_expressions() {
    let agent = start_serfling(&["-node=web-server", "-tag=role=web-server"]);
    for (pattern, count) in [("web", 0), ("server", 0), ("web-server", 1), ("web.*", 1)] {
        for filter in [
            body("Name", pattern),
            body("Tags", map([("role", pattern.into())])),
        ] {
            assert_eq!(matching_names(&agent, filter).len(), count, "{pattern}");
        }
    }
    for (pattern, count) in [("aliv", 0), ("live", 0), ("a.*e", 1)] {
        assert_eq!(
            matching_names(&agent, body("Status", pattern)).len(),
            count,
            "{pattern}"
        );
    }
}

#[test]
fn member_must_match_every_tag_filter_and_a_missing_tag_is_empty() {
    let agent = start_serfling(&["-tag=role=web", "-tag=dc=east"]);
    let _peer = Agent::join_with(AgentKind::Serfling, &agent, "n2", &["-tag=role=web"]);
    for (role, dc, expected) in [
        ("web", "east", &["n1"][..]),
        ("web", "", &["n2"]),
        ("web", ".*", &["n1", "n2"]),
        ("db", "east", &[]),
    ] {
        let tags = map([("role", role.into()), ("dc", dc.into())]);
        assert_eq!(matching_names(&agent, body("Tags", tags)), expected);
    }
}

#[test]
fn invalid_member_filter_is_an_error_with_an_empty_list() {
    let agent = start_serfling(&[]);
    let mut client = agent.raw_client();
    for (filter, reason) in [
        (body("Name", "[invalid"), "missing closing ]: `[invalid`"),
        (
            body("Tags", map([("a", "a)|(b".into())])),
            "unexpected ): `a)|(b`",
        ),
        (body("Status", "(?:"), "unclosed group: `(?:`"),
    ] {
        let (header, response) = client.call("members-filtered", filter);
        let expected = format!("Failed to compile regex: error parsing regexp: {reason}");
        assert_eq!(str_field(&header, "Error"), expected);
        assert_eq!(response, body("Members", Value::Array(Vec::new())));
    }
}

// Queries

#[test]
fn query_can_be_answered_only_until_its_timeout() {
    let agent = start_serfling(&[]);
    let mut responder = subscribe(&agent, "query");
    let mut hasty_sender = send_query(&agent, Duration::from_millis(50));
    let expired_id = read_query_id(&mut responder);
    assert_eq!(
        str_field(&read_message(&mut hasty_sender).1, "Type"),
        "done"
    );
    let _patient_sender = send_query(&agent, TEST_TIMEOUT);
    let open_id = read_query_id(&mut responder);

    assert_eq!(responder.fetch_stat("rpc", "pending_queries"), 1);
    let error = error_of(&mut responder, "respond", body("ID", expired_id));
    assert_eq!(error, "No pending queries matching ID");
    responder.call_ok("respond", body("ID", open_id));
}

#[test]
fn query_ids_are_consecutive_per_client_across_streams() {
    let agent = start_serfling(&[]);
    let mut early_client = subscribe(&agent, "query");
    early_client.call_ok("stream", body("Type", "query:load"));
    send_query(&agent, TEST_TIMEOUT);
    let mut late_client = subscribe(&agent, "query");
    send_query(&agent, TEST_TIMEOUT);
    for expected_id in [1, 2, 3, 4] {
        assert_eq!(read_query_id(&mut early_client), expected_id);
    }
    assert_eq!(read_query_id(&mut late_client), 1);
}

// Connections

#[test]
fn client_is_named_by_its_remote_address() {
    let agent = start_serfling(&[]);
    let address = agent.raw_client().stream.local_addr().unwrap();
    wait_for("the client is logged", || {
        agent
            .log()
            .contains(&format!("Accepted client: {address}\n"))
    });
}

#[test]
fn any_disconnect_removes_streams_monitor_and_queries() {
    let agent = start_serfling(&[]);
    let mut observer = agent.raw_client();
    let gauges = [
        "clients",
        "streams",
        "monitors",
        "active_queries",
        "pending_queries",
    ];
    let mut fetch_gauges = || gauges.map(|gauge| observer.fetch_stat("rpc", gauge));
    let violate_protocol = |mut client: RawClient| {
        client.send("dance", None);
        while client.try_read(TEST_TIMEOUT).is_some() {}
    };
    for disconnect in [drop, reset, violate_protocol] {
        let mut client = subscribe(&agent, "*");
        client.send("monitor", body("LogLevel", "err"));
        client.send("query", query_body(10 * TEST_TIMEOUT));
        wait_for("the client has subscribed", || {
            fetch_gauges() == [2, 1, 1, 1, 1]
        });
        disconnect(client);
        wait_for("only the observer remains", || {
            fetch_gauges() == [1, 0, 0, 0, 0]
        });
    }
}

/// Windows reports most disconnects as a reset. `tests/portability` repeats this check there.
#[test]
fn half_close_and_reset_are_not_logged_as_errors() {
    let agent = start_serfling(&[]);
    let mut half_closed_client = agent.raw_client();
    let members_seq = half_closed_client.send("members", None);
    let stats_seq = half_closed_client.send("stats", None);
    half_closed_client.stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_message(&mut half_closed_client).0, members_seq);
    assert_eq!(read_message(&mut half_closed_client).0, stats_seq);
    assert!(half_closed_client.wait_for_close());

    let mut busy_client = subscribe(&agent, "*");
    busy_client.send_raw(&encode_command("stats", 2, None).repeat(1000));
    reset(busy_client);
    let mut observer = agent.raw_client();
    wait_for("both clients are removed", || {
        observer.fetch_stat("rpc", "clients") == 1
    });

    // A malformed header is an error, and its line follows any line about the disconnects.
    observer.send_raw(b"\xc3");
    wait_for("the malformed header is logged", || {
        agent
            .log()
            .contains("[ERR] agent.ipc: failed to decode request header")
    });
    assert_eq!(agent.log().matches("[ERR]").count(), 1, "{}", agent.log());
}

// Shutdown

#[test]
fn shutdown_stops_listening_and_then_closes_all_connections() {
    let mut agent = start_serfling(&[]);
    let clients = [(); 50].map(|()| agent.raw_client());
    agent.signal(Signal::INT);
    for mut client in clients {
        assert!(client.wait_for_close());
        assert!(RawClient::try_connect(agent.rpc_port).is_none());
    }
    assert!(agent.wait_for_exit().success());
}

/// The server runs in this process, so that neither timing nor the exit of a process decides the
/// result.
#[test]
fn connection_that_arrives_during_shutdown_is_closed_without_being_served() {
    let node = standalone_node(Instant::now(), standalone_config("n1"));
    let mut server = EventLoop::new(Default::default(), node, Default::default()).unwrap();
    let port = reserve_port();
    server
        .listen(&format!("127.0.0.1:{port}").parse().unwrap())
        .unwrap();
    // The kernel completes this connection, but the server has not accepted it yet.
    let mut client = RawClient::connect(port);
    client.send("handshake", body("Version", 1));
    server.stop();
    while !server.is_stopped() {
        server.turn(None).unwrap();
    }
    assert!(client.wait_for_close());
}

// Helpers

fn start_with_token(token: &str) -> Agent {
    let config = format!(r#"{{"rpc_auth": "{token}"}}"#);
    Agent::start_with_config(AgentKind::Serfling, &[], Some(&config))
}

/// Serf's commands besides `handshake` and `auth`, each with a valid body. `leave` is last, because
/// it stops the agent.
fn commands() -> [(&'static str, Option<Value>); 18] {
    let key = || body("Key", "AAAAAAAAAAAAAAAAAAAAAA==");
    [
        ("event", body("Name", "deploy")),
        ("force-leave", body("Node", "n2")),
        ("join", body("Existing", Value::Array(Vec::new()))),
        ("members", None),
        ("members-filtered", body("Name", "n1")),
        ("stream", body("Type", "user")),
        ("stop", body("Stop", 1)),
        ("monitor", body("LogLevel", "err")),
        ("install-key", key()),
        ("use-key", key()),
        ("remove-key", key()),
        ("list-keys", None),
        ("tags", body("Tags", map([("role", "web".into())]))),
        ("query", body("Name", "load")),
        ("respond", body("ID", 1)),
        ("stats", None),
        ("get-coordinate", body("Node", "n1")),
        ("leave", None),
    ]
}

/// Builds a body with one field.
fn body(key: &str, value: impl Into<Value>) -> Option<Value> {
    Some(map([(key, value.into())]))
}

fn query_body(timeout: Duration) -> Option<Value> {
    let nanos = u64::try_from(timeout.as_nanos()).unwrap();
    Some(map([("Name", "load".into()), ("Timeout", nanos.into())]))
}

/// Sends a command, and returns the error of its response, which must have no body.
fn error_of(client: &mut RawClient, command: &str, body: Option<Value>) -> String {
    let seq = client.send(command, body);
    let (header, _) = client.read();
    assert_eq!(u64_field(&header, "Seq"), seq);
    str_field(&header, "Error")
}

/// Reads a record or a successful response, and returns its `Seq` and its body.
fn read_message(client: &mut RawClient) -> (u64, Value) {
    let (header, _) = client.read();
    assert_eq!(str_field(&header, "Error"), "");
    (u64_field(&header, "Seq"), client.read().0)
}

fn read_query_id(client: &mut RawClient) -> u64 {
    u64_field(&read_message(client).1, "ID")
}

/// Connects a client that streams the events that match `filter`.
fn subscribe(agent: &Agent, filter: &str) -> RawClient {
    let mut client = agent.raw_client();
    client.call_ok("stream", body("Type", filter));
    client
}

/// Connects a client that sends the query `load`.
fn send_query(agent: &Agent, timeout: Duration) -> RawClient {
    let mut client = agent.raw_client();
    client.call_ok("query", query_body(timeout));
    client
}

fn matching_names(agent: &Agent, filter: Option<Value>) -> Vec<String> {
    let response = agent
        .raw_client()
        .call_ok("members-filtered", filter)
        .unwrap();
    let members = response["Members"].as_array().unwrap();
    members
        .iter()
        .map(|member| str_field(member, "Name"))
        .collect()
}

/// Closes a connection with a TCP reset.
fn reset(client: RawClient) {
    rustix::net::sockopt::set_socket_linger(&client.stream, Some(Duration::ZERO)).unwrap();
}
