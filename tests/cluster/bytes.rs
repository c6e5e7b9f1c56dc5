//! Names, tags, events and queries that are not valid UTF-8 behave the same in Serf and serfling.

use std::process::Command;
use std::time::{Duration, Instant};

use serfling::client::{QueryReply, StreamEvent};
use serfling::model::QueryRequest;
use serfling::util::lossless;

use crate::cluster::{Node, wait_for_agreement, wait_until};
use crate::common::agent::{Agent, Kind, Surroundings, free_port};
use crate::common::wait_for;

use Kind::{Reference, Serfling};

const PATIENCE: Duration = Duration::from_secs(30);
/// A Latin-1 name, followed by a truncated UTF-8 sequence.
const NAME: &[u8] = b"caf\xe9 \xe2\x82";
/// The same name for a shell's `printf`.
const NAME_PRINTED: &str = r"caf\351 \342\202";
/// Valid UTF-8 input that collides with serfling's internal escaping of invalid bytes.
const ESCAPE_LOOKALIKE: &[u8] = "\u{10fe80}\u{10feff}".as_bytes();

fn held(bytes: &[u8]) -> String {
    lossless::from_bytes(bytes).into_owned()
}

/// Starts a node whose name, tag name and tag value are not valid UTF-8.
fn start_named(kind: Kind, to: &Node, arguments: &[&str]) -> Node {
    let shell =
        format!(r#"set -- "$@" "-node=$(printf '{NAME_PRINTED}')" "-tag=$(printf 'k\376=v\377')""#);
    let join = format!("-retry-join={}", to.gossip_addr());
    let mut all = vec![
        "-profile=local",
        "-log-level=debug",
        &join,
        "-retry-interval=1s",
    ];
    all.extend(arguments);
    let surroundings = Surroundings {
        shell: &shell,
        ..Surroundings::default()
    };
    let (folder, ports) = (tempfile::tempdir().unwrap(), (free_port(), free_port()));
    let agent = Agent::start_in_environment(folder, kind, &all, surroundings, ports);
    Node::of(&held(NAME), agent)
}

/// The implementations of three nodes. The second node has the non-UTF-8 name.
const KINDS: [[Kind; 3]; 2] = [
    [Reference, Serfling, Reference],
    [Serfling, Reference, Serfling],
];

#[test]
#[ignore = "needs serf"]
fn non_utf8_name_and_tags_propagate() {
    for [first, second, third] in KINDS {
        let a = Node::start(first, "a", &[]);
        let b = start_named(second, &a, &[]);
        let c = Node::joining(third, "c", &a, &[]);
        let mut nodes = [a, b, c];
        wait_for_agreement(&mut nodes, 3);
        for node in &mut nodes {
            let members = node.members();
            let tags = &members[&held(NAME)].tags;
            assert_eq!(tags.get(&held(b"k\xfe")), Some(&*held(b"v\xff")));
        }
        // The tags are changed over RPC too, by nodes of both kinds.
        let (key, value) = (held(b"\xc0\x80"), held(ESCAPE_LOOKALIKE));
        nodes[0].client.update_tags(&[(&key, &value)], &[]).unwrap();
        wait_until("the tag is known", &mut nodes, |nodes| {
            nodes
                .iter_mut()
                .all(|node| node.members()["a"].tags.get(&key) == Some(&*value))
        });
        wait_for_agreement(&mut nodes, 3);
        // Both CLIs print the same output for the member.
        for node in &nodes {
            let show = |kind: Kind| {
                let rpc = format!("-rpc-addr=127.0.0.1:{}", node.agent.rpc_port);
                let mut command = Command::new(kind.program());
                let output = command.args(["members", "-format=json", &rpc]).output();
                let text = String::from_utf8(output.unwrap().stdout).unwrap();
                assert!(
                    text.contains(r#""name": "caf\ufffd \ufffd\ufffd""#),
                    "{text}"
                );
                let json: serde_json::Value = serde_json::from_str(&text).unwrap();
                let mut members = json["members"].as_array().unwrap().clone();
                members.sort_unstable_by_key(|member| member["name"].to_string());
                members
            };
            assert_eq!(show(Serfling), show(Reference));
        }
    }
}

#[test]
#[ignore = "needs serf"]
fn non_utf8_event_names_are_delivered_and_replayed() {
    for [first, second, third] in KINDS {
        let a = Node::start(first, "a", &[]);
        let b = start_named(second, &a, &[]);
        let mut nodes = [a, b];
        wait_for_agreement(&mut nodes, 2);
        let names = [
            held(b"\xff\xfe"),
            held(ESCAPE_LOOKALIKE),
            held("größe".as_bytes()),
        ];
        for name in &names {
            nodes[0].client.user_event(name, b"\0\xff", false).unwrap();
        }
        wait_until("the events have come", &mut nodes, |nodes| {
            nodes[1].stat("serf", "event_time") > 3
        });
        let mut late = Node::start(third, "late", &[]);
        let stream = late.stream("user");
        let addresses = [nodes[0].gossip_addr()];
        // In the local profile an attempt may take a second.
        wait_for("it joins", || {
            let joined = late.client.join(&addresses, true);
            joined.is_ok_and(|joined| joined.count == 1)
        });
        let mut heard = Vec::new();
        let deadline = Instant::now() + PATIENCE;
        while heard.len() < names.len() {
            assert!(Instant::now() < deadline, "only {heard:?}");
            let record = late.client.next(&stream, Some(Duration::from_secs(1)));
            if let Some(StreamEvent::User(event)) = record.unwrap() {
                assert_eq!(event.payload, b"\0\xff");
                heard.push(event.name);
            }
        }
        heard.sort_unstable();
        let mut expected = names.to_vec();
        expected.sort_unstable();
        assert_eq!(heard, expected);
        // The clocks have been synchronized, so the rest of the state has arrived too.
        assert!(late.stat("serf", "event_time") > 3);
    }
}

#[test]
#[ignore = "needs serf"]
fn non_utf8_query_and_responder_names_round_trip() {
    for [first, second, _] in KINDS {
        // The local profile transmits a broadcast only twice, so it may miss a node.
        let lan = ["-profile=lan"];
        let a = Node::start(first, "a", &lan);
        let b = start_named(second, &a, &lan);
        let mut nodes = [a, b];
        wait_for_agreement(&mut nodes, 2);
        let asked = held(b"what\xff");
        let stream = nodes[1].stream("query");
        // The name and tag filters match only the node with the non-UTF-8 name.
        let mut request = QueryRequest::default();
        request.name = asked.clone();
        request.payload = Some(b"\xfe".to_vec());
        request.filter_nodes = vec![held(NAME)];
        request.filter_tags = vec![(held(b"k\xfe"), "^v.$".to_owned())];
        request.request_ack = true;
        request.timeout = Some(PATIENCE);
        let replies = nodes[0].client.query(&request).unwrap();
        let deadline = Instant::now() + PATIENCE;
        let (mut acked, mut answer) = (false, None);
        while answer.is_none() || !acked {
            assert!(Instant::now() < deadline, "acked: {acked}, {answer:?}");
            let short = Some(Duration::from_millis(100));
            if let Some(StreamEvent::Query {
                id, name, payload, ..
            }) = nodes[1].client.next(&stream, short).unwrap()
            {
                assert_eq!((&name, &*payload), (&asked, &b"\xfe"[..]));
                nodes[1].client.respond(id, b"\0\xfd").unwrap();
            }
            match nodes[0].client.next(&replies, short).unwrap() {
                Some(QueryReply::Ack { from }) => {
                    assert_eq!(from, held(NAME));
                    acked = true;
                }
                Some(QueryReply::Response { from, payload }) => answer = Some((from, payload)),
                _ => {}
            }
        }
        assert_eq!(answer, Some((held(NAME), b"\0\xfd".to_vec())));
    }
}

#[test]
#[ignore = "needs serf"]
fn snapshot_and_handlers_get_raw_bytes() {
    let folder = tempfile::tempdir().unwrap();
    let (snapshot, seen) = (folder.path().join("snapshot"), folder.path().join("seen"));
    for kind in Kind::BOTH {
        let a = Node::start(kind, "a", &[]);
        let snapshot_flag = format!("-snapshot={}", snapshot.display());
        let script = format!(
            r#"printf '%s|%s|' "$SERF_SELF_NAME" "$SERF_USER_EVENT" > {0}.new && mv {0}.new {0}"#,
            seen.display()
        );
        let handler = format!("-event-handler=user={script}");
        let mut b = start_named(kind, &a, &[&snapshot_flag, &handler]);
        let event = held(b"\xff=\xfe");
        b.client.user_event(&event, b"", false).unwrap();
        wait_for("the handler has run", || seen.exists());
        let expected = [NAME, b"|\xff=\xfe|"].concat();
        assert_eq!(std::fs::read(&seen).unwrap(), expected);
        std::fs::remove_file(&seen).unwrap();
        // Both implementations write the raw name to the snapshot.
        let line = [b"alive: ", NAME, b" 127.0.0.1:"].concat();
        wait_for("the file has the name", || {
            let bytes = std::fs::read(&snapshot).unwrap_or_default();
            bytes.windows(line.len()).any(|window| window == line)
        });
        std::fs::remove_file(&snapshot).unwrap();
    }
}
