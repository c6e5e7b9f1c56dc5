//! User events, queries and coordinates.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::iter;
use std::net::{TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serfling::client::{QueryReply, StreamEvent, Subscription};
use serfling::gossip::internals::{Claim, Message, Versions, encode_push_pull};
use serfling::model::QueryRequest;
use serfling::serf::internals::{PushPullMessage, UserEventMessage};

use crate::cluster::{Node, give_up, let_events_age, wait_for_agreement, wait_until};
use crate::common::agent::Kind;
use crate::common::{replies, wait_for};

use Kind::{Reference, Serfling};

/// Shorter than the push/pull interval, so gossip alone must deliver everything.
const PATIENCE: Duration = Duration::from_secs(25);

fn five(arguments: &[&str]) -> Vec<Node> {
    let first = Node::start(Serfling, "n0", arguments);
    let mut nodes = vec![first];
    for (number, kind) in [(1, Reference), (2, Serfling), (3, Reference), (4, Serfling)] {
        let node = Node::joining(kind, &format!("n{number}"), &nodes[0], arguments);
        nodes.push(node);
    }
    wait_for_agreement(&mut nodes, 5);
    nodes
}

/// Reads user events until none is missing. Returns how often each arrived, by name and payload.
fn user_events(
    node: &mut Node,
    stream: &Subscription<StreamEvent>,
    expected: usize,
) -> BTreeMap<(String, Vec<u8>), usize> {
    let mut heard = BTreeMap::new();
    // Gossip may miss a Serf agent, which then has to wait for a push/pull.
    let timeout = match node.agent.kind {
        Reference => 5 * PATIENCE,
        Serfling => PATIENCE,
    };
    let deadline = Instant::now() + timeout;
    while heard.len() < expected && Instant::now() < deadline {
        let record = node.client.next(stream, Some(Duration::from_secs(1)));
        if let Some(StreamEvent::User(event)) = record.unwrap() {
            *heard.entry((event.name, event.payload)).or_default() += 1;
        }
    }
    heard
}

#[test]
#[ignore = "needs serf"]
fn bursts_of_events_reach_every_node_once() {
    let mut nodes = five(&["-profile=lan"]);
    let streams: Vec<_> = nodes.iter_mut().map(|node| node.stream("user")).collect();
    let mut expected = BTreeMap::new();
    for number in 0..200u8 {
        for which in [0, 1] {
            let payload = vec![number, 0, 255, which as u8];
            let name = format!("burst-{which}-{number}");
            let node: &mut Node = &mut nodes[which];
            node.client.user_event(&name, &payload, false).unwrap();
            expected.insert((name, payload), 1);
        }
    }
    for (node, stream) in nodes.iter_mut().zip(&streams) {
        let heard = user_events(node, stream, expected.len());
        assert_eq!(heard.len(), expected.len(), "{}", node.name);
        assert_eq!(heard, expected, "{}", node.name);
    }
}

/// A faster sender would make Serf agents reject each other's events as too old.
#[test]
#[ignore = "needs serf"]
fn burst_reaches_a_serf_agent_at_the_rate_that_it_tolerates() {
    const EVENTS: usize = 400;
    let ours = Node::start(Serfling, "ours", &["-profile=lan"]);
    let reference = Node::joining(Reference, "reference", &ours, &["-profile=lan"]);
    let mut nodes = vec![ours, reference];
    wait_for_agreement(&mut nodes, 2);
    let start = Instant::now();
    for number in 0..EVENTS {
        let name = format!("burst-{number}");
        nodes[0].client.user_event(&name, b"", false).unwrap();
    }
    // A burst of 256, then 100 per second. A slow machine can only make this take longer.
    assert!(start.elapsed() > Duration::from_secs(1));
    wait_until("all events arrive", &mut nodes, |nodes| {
        nodes[1].agent.log().matches("user-event: burst-").count() == EVENTS
    });
}

/// Events arrive faster than the agent can send them, so it applies backpressure to the clients.
#[test]
#[ignore = "slow"]
fn event_flood_is_delivered_without_loss() {
    let a = Node::start(Serfling, "a", &["-profile=lan"]);
    let b = Node::joining(Serfling, "b", &a, &["-profile=lan"]);
    let mut nodes = vec![a, b];
    wait_for_agreement(&mut nodes, 2);
    let stream = nodes[1].stream("user");
    let address = format!("-rpc-addr=127.0.0.1:{}", nodes[0].agent.rpc_port);
    let flood = ["bench", "-requests=10000", "-duration=60s", "-depth=64"];
    let mut flood = Command::new(Serfling.program())
        .args(flood)
        .args([&address, "event"])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    for heard in 0..10_000 {
        let event = nodes[1].client.next(&stream, Some(PATIENCE)).unwrap();
        if !matches!(event, Some(StreamEvent::User(_))) {
            give_up(&format!("after {heard} events: {event:?}"), &mut nodes);
        }
    }
    assert!(flood.wait().unwrap().success());
}

#[test]
#[ignore = "needs serf"]
fn queries_work_between_serf_and_serfling() {
    // The local profile transmits a broadcast only twice, so it may miss a node.
    let mut nodes = five(&["-tag", "role=web", "-profile=lan"]);
    let streams: Vec<_> = nodes.iter_mut().map(|node| node.stream("query")).collect();
    // Run the queries concurrently, because each stays open until its timeout.
    let asked = [(0, 0), (1, 0), (0, 2), (1, 2)].map(|(asker, relay_factor)| {
        let mut request = QueryRequest::default();
        request.name = format!("load-{asker}-{relay_factor}");
        request.payload = Some(vec![7, 0, 255]);
        request.request_ack = true;
        request.relay_factor = relay_factor;
        request.timeout = Some(Duration::from_secs(10));
        request.filter_tags = vec![("role".into(), "^we.$".into())];
        let answers = nodes[asker].client.query(&request).unwrap();
        (asker, request.name, answers)
    });
    for (at, stream) in streams.iter().enumerate() {
        let mut missing: BTreeSet<&String> = asked.iter().map(|(_, name, _)| name).collect();
        while !missing.is_empty() {
            let record = nodes[at].client.next(stream, Some(PATIENCE)).unwrap();
            let Some(StreamEvent::Query {
                id, name, payload, ..
            }) = record
            else {
                let why = format!("n{at} does not get {missing:?}: {record:?}");
                give_up(&why, &mut nodes);
            };
            let node = &mut nodes[at];
            assert!(missing.remove(&name), "{name}");
            assert_eq!(payload, [7, 0, 255]);
            let answer = format!("{} says\0hello", node.name);
            node.client.respond(id, answer.as_bytes()).unwrap();
        }
    }
    for (asker, _, answers) in asked {
        let (mut acks, mut said) = (Vec::new(), BTreeMap::new());
        let node = &mut nodes[asker];
        for reply in replies(&mut node.client, &answers) {
            match reply {
                QueryReply::Ack { from } => acks.push(from),
                QueryReply::Response { from, payload } => {
                    assert_eq!(said.insert(from, payload), None, "answers are told once");
                }
                QueryReply::Targets { .. } | QueryReply::Outcome { .. } | QueryReply::Done => {}
                other => panic!("unexpected reply: {other:?}"),
            }
        }
        acks.sort();
        assert_eq!(acks, ["n0", "n1", "n2", "n3", "n4"]);
        let expected = (0..5).map(|n| (format!("n{n}"), format!("n{n} says\0hello").into_bytes()));
        assert_eq!(said, expected.collect());
    }
}

#[test]
#[ignore = "needs serf"]
fn query_completes_early_once_all_members_respond() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("early.json");
    std::fs::write(&path, r#"{"query_early_done": true}"#).unwrap();
    let handler = "-event-handler=query:load=echo 1";
    // The LAN profile retransmits more often than the local profile, which may miss a node.
    let arguments = [handler, "-profile=lan"];
    let config = format!("-config-file={}", path.display());
    let asker = Node::start(Serfling, "n0", &[&config, handler, "-profile=lan"]);
    let others = [(Reference, "n1"), (Serfling, "n2")];
    let others = others.map(|(kind, name)| Node::joining(kind, name, &asker, &arguments));
    let mut nodes: Vec<Node> = [asker].into_iter().chain(others).collect();
    wait_for_agreement(&mut nodes, 3);
    let mut request = QueryRequest::default();
    request.name = "load".into();
    request.request_ack = true;
    // Longer than the test waits.
    request.timeout = Some(Duration::from_secs(600));
    let client = &mut nodes[0].client;
    let answers = client.query(&request).unwrap();
    let replies = replies(client, &answers);
    assert_eq!(replies.len(), 3 + 3 + 1, "{replies:?}");
}

#[test]
#[ignore = "needs serf"]
fn query_filters_select_nodes() {
    // The local profile transmits a broadcast only twice, so it may miss a node.
    let lan = "-profile=lan";
    let mut nodes = vec![Node::start(Serfling, "ours", &[lan, "-tag", "dc=east"])];
    let other = Node::joining(Reference, "other", &nodes[0], &[lan, "-tag", "dc=west"]);
    nodes.push(other);
    wait_for_agreement(&mut nodes, 2);
    let mut asked = Vec::new();
    // Run the queries concurrently, because each stays open until its timeout.
    for (at, node) in nodes.iter_mut().enumerate() {
        for (filter_nodes, filter_tags, expected) in [
            (vec!["ours".to_owned()], vec![], vec!["ours"]),
            (vec!["other".to_owned()], vec![], vec!["other"]),
            (
                vec![],
                vec![("dc".to_owned(), "^w".to_owned())],
                vec!["other"],
            ),
            (
                vec![],
                vec![("dc".to_owned(), "st$".to_owned())],
                vec!["other", "ours"],
            ),
            (vec![], vec![("nope".to_owned(), "x".to_owned())], vec![]),
        ] {
            let mut request = QueryRequest::default();
            request.name = "who".into();
            request.payload = Some(Vec::new());
            request.request_ack = true;
            request.filter_nodes = filter_nodes;
            request.filter_tags = filter_tags;
            request.timeout = Some(Duration::from_secs(8));
            let answers = node.client.query(&request).unwrap();
            asked.push((at, request, answers, expected));
        }
    }
    for (at, request, answers, expected) in asked {
        let node = &mut nodes[at];
        let replies = replies(&mut node.client, &answers);
        let acks = replies.into_iter().filter_map(|reply| match reply {
            QueryReply::Ack { from } => Some(from),
            _ => None,
        });
        let mut acks: Vec<String> = acks.collect();
        acks.sort();
        assert_eq!(acks, expected, "{request:?} from {}", node.name);
    }
}

#[test]
#[ignore = "needs serf"]
fn coordinates_and_reachability_work_in_mixed_cluster() {
    let mut nodes = vec![Node::start(Reference, "reference", &[])];
    let ours = Node::joining(Serfling, "ours", &nodes[0], &[]);
    nodes.push(ours);
    wait_for_agreement(&mut nodes, 2);
    wait_until("coordinates are known", &mut nodes, |nodes| {
        nodes.iter_mut().all(|node| {
            ["ours", "reference"].iter().all(|name| {
                let coordinate = node.client.coordinate(name).unwrap();
                coordinate.is_some_and(|there| {
                    there.vec.iter().any(|place| *place != 0.0)
                        && there.vec.iter().all(|place| place.is_finite())
                        && there.height.is_finite()
                        && there.error < 1.5
                })
            })
        })
    });
    for node in &nodes {
        let rpc = format!("-rpc-addr=127.0.0.1:{}", node.agent.rpc_port);
        for program in Kind::BOTH {
            for (arguments, expected) in [
                (vec!["rtt", &rpc, "ours", "reference"], " rtt: "),
                (
                    vec!["reachability", &rpc],
                    "Successfully contacted all live nodes",
                ),
            ] {
                // An ack for `reachability` may arrive too late, so retry.
                wait_for(&format!("{program:?} {arguments:?}"), || {
                    let mut command = Command::new(program.program());
                    let output = command.args(&arguments).output().unwrap();
                    let said = String::from_utf8_lossy(&output.stdout);
                    println!("{said}");
                    output.status.success() && said.contains(expected)
                });
            }
        }
    }
}

#[test]
#[ignore = "needs serf"]
fn events_before_join_are_delivered_only_with_replay() {
    for (first, second) in [(Reference, Serfling), (Serfling, Reference)] {
        let mut old = Node::start(first, "old", &[]);
        for number in 0..5u8 {
            old.client.user_event("before", &[number], false).unwrap();
        }
        let replaying = Node::joining(second, "replaying", &old, &["-replay"]);
        let mut nodes = vec![old, replaying];
        // A broadcast that is still queued could reach the next node before the response to its join does.
        wait_until("old events are heard", &mut nodes, |nodes| {
            nodes[1].agent.log().matches("user-event: before").count() == 5
                && nodes[0].stat("serf", "event_queue") == 0
        });
        drop(nodes.pop());
        let fresh = Node::joining(second, "fresh", &nodes[0], &[]);
        nodes.push(fresh);
        // Events sent during the join may be treated as predating it.
        wait_until("it has joined", &mut nodes, |nodes| {
            nodes[1].agent.log().contains("Join completed")
        });
        nodes[0].client.user_event("after", &[], false).unwrap();
        wait_until("new events are heard", &mut nodes, |nodes| {
            nodes[1].agent.log().contains("user-event: after")
        });
        let log = nodes[1].agent.log();
        assert!(!log.contains("user-event: before"), "{first:?}: {log}");
    }
}

/// An attacker can capture and replay both a member's join push/pull and old events.
#[test]
fn replayed_push_pull_does_not_revive_old_events() {
    let mut member = Node::start(Serfling, "member", &[]);
    for number in 0..5 {
        member
            .client
            .user_event("before", &[number], false)
            .unwrap();
    }
    let_events_age();
    // A new node trusts an unsolicited state if its own pull takes more than two probe timeouts, which by default is one second.
    let config = tempfile::Builder::new().suffix(".json").tempfile().unwrap();
    let timing = r#"{"probe_interval": "5s", "probe_timeout": "4s"}"#;
    std::fs::write(&config, timing).unwrap();
    let config_flag = format!("-config-file={}", config.path().display());
    let mut new = Node::start(Serfling, "new", &[&config_flag]);
    let events = new.stream("user");

    let (mut state, mut push_pull) = (Vec::new(), Vec::new());
    PushPullMessage::default().encode(&mut state);
    let claim = Claim {
        node: "member".into(),
        addr: Some([127, 0, 0, 1].into()),
        port: member.agent.gossip_port,
        incarnation: 1,
        versions: Some(Versions::CURRENT),
        ..Claim::default()
    };
    encode_push_pull(true, iter::once(claim), &state, &mut push_pull);
    let mut stream = TcpStream::connect(new.gossip_addr()).unwrap();
    stream.write_all(&push_pull).unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).unwrap();

    let mut event = Vec::new();
    UserEventMessage {
        ltime: 3,
        name: "before".into(),
        ..UserEventMessage::default()
    }
    .encode(&mut event);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let event = Message::User(&event).to_bytes();
    socket.send_to(&event, new.gossip_addr()).unwrap();

    let mut nodes = vec![member, new];
    wait_for_agreement(&mut nodes, 2);
    nodes[0].client.user_event("after", &[], false).unwrap();
    match nodes[1].client.next(&events, Some(PATIENCE)).unwrap() {
        Some(StreamEvent::User(event)) => assert_eq!(event.name, "after", "{event:?}"),
        other => give_up(&format!("{other:?}"), &mut nodes),
    }
}
