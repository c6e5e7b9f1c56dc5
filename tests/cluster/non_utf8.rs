//! Names, tags, events and queries that are not valid UTF-8 behave the same in Serf and serfling.

use std::time::{Duration, Instant};

use serfling::Event;
use serfling::client::QueryReply;
use serfling::internal::model::QueryParams;
use serfling::internal::util::lossless;

use crate::cluster::{Node, wait_for_convergence, wait_until};
use crate::common::agent::{Agent, AgentKind, LaunchOptions, reserve_port};
use crate::common::process::new_command;
use crate::common::{next_event, next_record, wait_for};

use AgentKind::{GoSerf, Serfling};

const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// A Latin-1 name, followed by a truncated UTF-8 sequence.
const NON_UTF8_NAME: &[u8] = b"caf\xe9 \xe2\x82";
/// The same name with octal escapes, for a shell's `printf`.
const NON_UTF8_NAME_ESCAPED: &str = r"caf\351 \342\202";
/// Valid UTF-8 made of the private-use code points with which serfling escapes invalid bytes
/// internally. It must not be mistaken for an escape.
const ESCAPE_LOOKALIKE: &[u8] = "\u{10fe80}\u{10feff}".as_bytes();

/// Converts arbitrary bytes to the escaped string form that the client library uses.
fn escape_bytes(bytes: &[u8]) -> String {
    lossless::from_bytes(bytes).into_owned()
}

/// Starts a node whose name, tag name and tag value are not valid UTF-8. A shell prelude appends
/// these arguments, because a `&str` cannot hold them.
fn start_non_utf8_node(kind: AgentKind, seed: &Node, args: &[&str]) -> Node {
    let shell_prelude = format!(
        r#"set -- "$@" "-node=$(printf '{NON_UTF8_NAME_ESCAPED}')" "-tag=$(printf 'k\376=v\377')""#
    );
    let join_flag = format!("-retry-join={}", seed.gossip_addr());
    let mut all_args = vec![
        "-profile=local",
        "-log-level=debug",
        &join_flag,
        "-retry-interval=1s",
    ];
    all_args.extend(args);
    let options = LaunchOptions {
        shell_prelude: &shell_prelude,
        ..LaunchOptions::default()
    };
    let dir = tempfile::tempdir().unwrap();
    let ports = (reserve_port(), reserve_port());
    let agent = Agent::start_in_dir(dir, kind, &all_args, options, ports);
    Node::from_agent(&escape_bytes(NON_UTF8_NAME), agent)
}

/// For each test run, the implementations of the seed, the node with the non-UTF-8 name, and a
/// later joiner.
const KINDS_BY_ROLE: [[AgentKind; 3]; 2] =
    [[GoSerf, Serfling, GoSerf], [Serfling, GoSerf, Serfling]];

#[test]
#[ignore = "needs serf"]
fn non_utf8_name_and_tags_propagate() {
    for [seed_kind, non_utf8_kind, joiner_kind] in KINDS_BY_ROLE {
        let seed = Node::start(seed_kind, "seed", &[]);
        let non_utf8_node = start_non_utf8_node(non_utf8_kind, &seed, &[]);
        let joiner = Node::start_and_join(joiner_kind, "joiner", &seed, &[]);
        let mut nodes = [seed, non_utf8_node, joiner];
        wait_for_convergence(&mut nodes, 3);
        for node in &mut nodes {
            let members = node.members();
            let tags = &members[&escape_bytes(NON_UTF8_NAME)].tags;
            assert_eq!(
                tags.get(&escape_bytes(b"k\xfe")),
                Some(&*escape_bytes(b"v\xff"))
            );
        }
        // Tags that are set over RPC also keep their bytes, on both implementations.
        let tag_name = escape_bytes(b"\xc0\x80");
        let tag_value = escape_bytes(ESCAPE_LOOKALIKE);
        nodes[0]
            .client
            .set_tag(&tag_name, &tag_value)
            .wait()
            .unwrap();
        wait_until("the tag has propagated", &mut nodes, |nodes| {
            nodes
                .iter_mut()
                .all(|node| node.members()["seed"].tags.get(&tag_name) == Some(&*tag_value))
        });
        wait_for_convergence(&mut nodes, 3);
        // Both CLIs print the same JSON, with each invalid byte replaced by U+FFFD.
        for node in &nodes {
            let list_members = |kind: AgentKind| {
                let rpc_flag = format!("-rpc-addr=127.0.0.1:{}", node.agent.rpc_port);
                let mut command = new_command(kind.binary());
                let output = command
                    .args(["members", "-format=json", &rpc_flag])
                    .output();
                let stdout = String::from_utf8(output.unwrap().stdout).unwrap();
                assert!(
                    stdout.contains(r#""name": "caf\ufffd \ufffd\ufffd""#),
                    "{stdout}"
                );
                let json: serde_json::Value = serde_json::from_str(&stdout).unwrap();
                let mut members = json["members"].as_array().unwrap().clone();
                members.sort_unstable_by_key(|member| member["name"].to_string());
                members
            };
            assert_eq!(list_members(Serfling), list_members(GoSerf));
        }
    }
}

#[test]
#[ignore = "needs serf"]
fn non_utf8_event_names_are_delivered_and_replayed() {
    for [seed_kind, non_utf8_kind, joiner_kind] in KINDS_BY_ROLE {
        let seed = Node::start(seed_kind, "seed", &[]);
        let non_utf8_node = start_non_utf8_node(non_utf8_kind, &seed, &[]);
        let mut nodes = [seed, non_utf8_node];
        wait_for_convergence(&mut nodes, 2);
        let event_names = [
            escape_bytes(b"\xff\xfe"),
            escape_bytes(ESCAPE_LOOKALIKE),
            escape_bytes("größe".as_bytes()),
        ];
        for name in &event_names {
            nodes[0].client.broadcast(name, b"\0\xff").wait().unwrap();
        }
        // The event clock starts at 1, and each of the three events advances it.
        wait_until("the events have arrived", &mut nodes, |nodes| {
            nodes[1].fetch_stat("serf", "event_time") > 3
        });
        let mut late_joiner = Node::start(joiner_kind, "late", &[]);
        let mut stream = late_joiner.subscribe("user");
        let addresses = [nodes[0].gossip_addr()];
        // In the local profile, a join attempt times out after one second, so it may need a retry.
        wait_for("the join succeeds", || {
            let joined = late_joiner.client.join_with_replay(&addresses).wait();
            joined == Ok(1)
        });
        let mut received_names = Vec::new();
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        while received_names.len() < event_names.len() {
            assert!(
                Instant::now() < deadline,
                "received only {received_names:?}"
            );
            let record = next_event(&mut stream, Duration::from_secs(1));
            if let Some(Event::User(event)) = record {
                assert_eq!(event.payload(), b"\0\xff");
                received_names.push(event.name().to_owned());
            }
        }
        received_names.sort_unstable();
        let mut expected_names = event_names.to_vec();
        expected_names.sort_unstable();
        assert_eq!(received_names, expected_names);
        // The clocks have been synchronized, so the rest of the state has arrived too.
        assert!(late_joiner.fetch_stat("serf", "event_time") > 3);
    }
}

#[test]
#[ignore = "needs serf"]
fn non_utf8_query_and_responder_names_round_trip() {
    for [seed_kind, non_utf8_kind, _] in KINDS_BY_ROLE {
        // Use the LAN profile, because the local profile transmits a broadcast only twice and may
        // miss a node.
        let lan_profile = ["-profile=lan"];
        let seed = Node::start(seed_kind, "seed", &lan_profile);
        let non_utf8_node = start_non_utf8_node(non_utf8_kind, &seed, &lan_profile);
        let mut nodes = [seed, non_utf8_node];
        wait_for_convergence(&mut nodes, 2);
        let query_name = escape_bytes(b"what\xff");
        let mut stream = nodes[1].subscribe("query");
        // The name and tag filters match only the node with the non-UTF-8 name.
        let mut request = QueryParams::default();
        request.name = query_name.clone();
        request.payload = Some(b"\xfe".to_vec());
        request.filter_nodes = vec![escape_bytes(NON_UTF8_NAME)];
        request.filter_tags = vec![(escape_bytes(b"k\xfe"), "^v.$".to_owned())];
        request.request_ack = true;
        request.timeout = Some(DELIVERY_TIMEOUT);
        let mut query_subscription = nodes[0].client.query_replies(&request).wait().unwrap();
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        let mut is_acked = false;
        let mut response = None;
        while response.is_none() || !is_acked {
            assert!(Instant::now() < deadline, "acked: {is_acked}, {response:?}");
            let poll_interval = Duration::from_millis(100);
            if let Some(Event::Query(query)) = next_event(&mut stream, poll_interval) {
                assert_eq!(
                    (query.name(), query.payload()),
                    (&*query_name, &b"\xfe"[..])
                );
                query.respond(b"\0\xfd").unwrap();
            }
            match next_record(&mut query_subscription, poll_interval) {
                Some(QueryReply::Ack { from, .. }) => {
                    assert_eq!(from, escape_bytes(NON_UTF8_NAME));
                    is_acked = true;
                }
                Some(QueryReply::Response { from, payload, .. }) => {
                    response = Some((from, payload))
                }
                _ => {}
            }
        }
        assert_eq!(
            response,
            Some((escape_bytes(NON_UTF8_NAME), b"\0\xfd".to_vec()))
        );
    }
}

#[test]
#[ignore = "needs serf"]
fn snapshot_and_handlers_get_raw_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot_path = dir.path().join("snapshot");
    let handler_output = dir.path().join("seen");
    for kind in AgentKind::BOTH {
        let seed = Node::start(kind, "seed", &[]);
        let snapshot_flag = format!("-snapshot={}", snapshot_path.display());
        let script = format!(
            r#"printf '%s|%s|' "$SERF_SELF_NAME" "$SERF_USER_EVENT" > {0}.new && mv {0}.new {0}"#,
            handler_output.display()
        );
        let handler_flag = format!("-event-handler=user={script}");
        let non_utf8_node = start_non_utf8_node(kind, &seed, &[&snapshot_flag, &handler_flag]);
        let event_name = escape_bytes(b"\xff=\xfe");
        non_utf8_node
            .client
            .broadcast(&event_name, b"")
            .wait()
            .unwrap();
        wait_for("the handler has run", || handler_output.exists());
        let expected = [NON_UTF8_NAME, b"|\xff=\xfe|"].concat();
        assert_eq!(std::fs::read(&handler_output).unwrap(), expected);
        std::fs::remove_file(&handler_output).unwrap();
        // Both implementations write the raw name to the snapshot.
        let expected_line = [b"alive: ", NON_UTF8_NAME, b" 127.0.0.1:"].concat();
        wait_for("the snapshot contains the raw name", || {
            let snapshot = std::fs::read(&snapshot_path).unwrap_or_default();
            snapshot
                .windows(expected_line.len())
                .any(|window| window == expected_line)
        });
        std::fs::remove_file(&snapshot_path).unwrap();
    }
}
