//! User events, queries and network coordinates in mixed clusters of Serf and serfling agents.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::iter;
use std::net::{TcpStream, UdpSocket};
use std::process::Stdio;
use std::time::{Duration, Instant};

use serfling::client::QueryReply;
use serfling::internal::cluster::gossip::internals::{
    GossipMessage, MembershipUpdate, ProtocolVersions, encode_push_pull,
};
use serfling::internal::cluster::serf::internals::{PushPullMessage, UserEventMessage};
use serfling::internal::model::QueryParams;
use serfling::{Event, Events};

use crate::cluster::{
    Node, panic_with_logs, sleep_until_events_are_stale, wait_for_convergence, wait_until,
};
use crate::common::agent::AgentKind;
use crate::common::process::new_command;
use crate::common::{collect_query_replies, next_event, wait_for};

use AgentKind::{GoSerf, Serfling};

/// Time limit for delivery. It is shorter than the push/pull interval, so gossip alone must deliver
/// everything.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(25);

/// Starts a converged cluster of five nodes in which serfling (even indexes) and Serf (odd indexes)
/// agents alternate.
fn start_mixed_cluster(args: &[&str]) -> Vec<Node> {
    let mut nodes = vec![Node::start(Serfling, "n0", args)];
    for (index, kind) in [(1, GoSerf), (2, Serfling), (3, GoSerf), (4, Serfling)] {
        let node = Node::start_and_join(kind, &format!("n{index}"), &nodes[0], args);
        nodes.push(node);
    }
    wait_for_convergence(&mut nodes, 5);
    nodes
}

/// Reads user events until `expected_count` distinct events have arrived or the timeout expires.
/// Returns how often each arrived, by name and payload.
fn count_user_events(
    node: &mut Node,
    stream: &mut Events,
    expected_count: usize,
) -> BTreeMap<(String, Vec<u8>), usize> {
    let mut delivery_counts = BTreeMap::new();
    // Gossip may miss a Serf agent, which then has to wait for a push/pull.
    let timeout = match node.agent.kind {
        GoSerf => 5 * GOSSIP_TIMEOUT,
        Serfling => GOSSIP_TIMEOUT,
    };
    let deadline = Instant::now() + timeout;
    while delivery_counts.len() < expected_count && Instant::now() < deadline {
        let record = next_event(stream, Duration::from_secs(1));
        if let Some(Event::User(event)) = record {
            *delivery_counts
                .entry((event.name().to_owned(), event.into_payload()))
                .or_default() += 1;
        }
    }
    delivery_counts
}

#[test]
#[ignore = "needs serf"]
fn bursts_of_events_reach_every_node_once() {
    let mut nodes = start_mixed_cluster(&["-profile=lan"]);
    let mut streams: Vec<_> = nodes
        .iter_mut()
        .map(|node| node.subscribe("user"))
        .collect();
    let mut expected_counts = BTreeMap::new();
    for index in 0..200u8 {
        for sender in [0, 1] {
            // The bytes 0 and 255 check that payloads are binary-safe.
            let payload = vec![index, 0, 255, sender as u8];
            let name = format!("burst-{sender}-{index}");
            let node: &mut Node = &mut nodes[sender];
            node.client.broadcast(&name, &payload).wait().unwrap();
            expected_counts.insert((name, payload), 1);
        }
    }
    for (node, stream) in nodes.iter_mut().zip(&mut streams) {
        let delivery_counts = count_user_events(node, stream, expected_counts.len());
        assert_eq!(
            delivery_counts.len(),
            expected_counts.len(),
            "{}",
            node.name
        );
        assert_eq!(delivery_counts, expected_counts, "{}", node.name);
    }
}

/// serfling limits its event rate while a Serf agent is a member. A faster sender would make Serf
/// agents reject each other's events as too old.
#[test]
#[ignore = "needs serf"]
fn burst_to_serf_agent_is_rate_limited() {
    const EVENT_COUNT: usize = 400;
    let serfling = Node::start(Serfling, "serfling", &["-profile=lan"]);
    let go_serf = Node::start_and_join(GoSerf, "go-serf", &serfling, &["-profile=lan"]);
    let mut nodes = vec![serfling, go_serf];
    wait_for_convergence(&mut nodes, 2);
    let started_at = Instant::now();
    for index in 0..EVENT_COUNT {
        let name = format!("burst-{index}");
        nodes[0].client.broadcast(&name, b"").wait().unwrap();
    }
    // The limit is a burst of 256 events, then 100 per second. A slow machine can only make this
    // take longer.
    assert!(started_at.elapsed() > Duration::from_secs(1));
    wait_until("all events arrive", &mut nodes, |nodes| {
        nodes[1].agent.log().matches("user-event: burst-").count() == EVENT_COUNT
    });
}

/// Events arrive faster than the agent can send them, so it applies backpressure to the clients.
#[test]
#[ignore = "slow"]
fn event_flood_is_delivered_without_loss() {
    let sender = Node::start(Serfling, "sender", &["-profile=lan"]);
    let receiver = Node::start_and_join(Serfling, "receiver", &sender, &["-profile=lan"]);
    let mut nodes = vec![sender, receiver];
    wait_for_convergence(&mut nodes, 2);
    let mut stream = nodes[1].subscribe("user");
    let rpc_flag = format!("-rpc-addr=127.0.0.1:{}", nodes[0].agent.rpc_port);
    let flood_args = ["bench", "-commands=10000", "-duration=60s", "-depth=64"];
    let mut flood = new_command(Serfling.binary())
        .args(flood_args)
        .args([&rpc_flag, "event"])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    for received_count in 0..10_000 {
        let event = next_event(&mut stream, GOSSIP_TIMEOUT);
        if !matches!(event, Some(Event::User(_))) {
            panic_with_logs(
                &format!("after {received_count} events: {event:?}"),
                &mut nodes,
            );
        }
    }
    assert!(flood.wait().unwrap().success());
}

#[test]
#[ignore = "needs serf"]
fn queries_work_between_serf_and_serfling() {
    // Use the LAN profile, because the local profile transmits a broadcast only twice and may miss
    // a node.
    let mut nodes = start_mixed_cluster(&["-tag", "role=web", "-profile=lan"]);
    let mut streams: Vec<_> = nodes
        .iter_mut()
        .map(|node| node.subscribe("query"))
        .collect();
    // Run the queries concurrently, because each stays open until its timeout.
    let queries = [(0, 0), (1, 0), (0, 2), (1, 2)].map(|(initiator, relay_factor)| {
        let mut request = QueryParams::default();
        request.name = format!("load-{initiator}-{relay_factor}");
        request.payload = Some(vec![7, 0, 255]);
        request.request_ack = true;
        request.relay_factor = relay_factor;
        request.timeout = Some(Duration::from_secs(10));
        request.filter_tags = vec![("role".into(), "^we.$".into())];
        let subscription = nodes[initiator]
            .client
            .query_replies(&request)
            .wait()
            .unwrap();
        (request.name, subscription)
    });
    for (node_index, stream) in streams.iter_mut().enumerate() {
        let mut missing_queries: BTreeSet<&str> =
            queries.iter().map(|(name, _)| name.as_str()).collect();
        while !missing_queries.is_empty() {
            let record = next_event(stream, GOSSIP_TIMEOUT);
            let Some(Event::Query(query)) = record else {
                let message =
                    format!("n{node_index} did not receive {missing_queries:?}: {record:?}");
                panic_with_logs(&message, &mut nodes);
            };
            let node = &mut nodes[node_index];
            assert!(missing_queries.remove(query.name()), "{query:?}");
            assert_eq!(query.payload(), [7, 0, 255]);
            let response = format!("{} says\0hello", node.name);
            query.respond(response).unwrap();
            node.client.flush().wait().unwrap();
        }
    }
    for (_, subscription) in queries {
        let mut acks = Vec::new();
        let mut responses = BTreeMap::new();
        for reply in collect_query_replies(subscription) {
            match reply {
                QueryReply::Ack { from, .. } => acks.push(from),
                QueryReply::Response { from, payload, .. } => {
                    assert_eq!(responses.insert(from, payload), None, "duplicate response");
                }
                QueryReply::Targets { .. } | QueryReply::Outcome { .. } | QueryReply::Done => {}
                unexpected => panic!("unexpected reply: {unexpected:?}"),
            }
        }
        acks.sort();
        assert_eq!(acks, ["n0", "n1", "n2", "n3", "n4"]);
        let expected = (0..5).map(|index| {
            (
                format!("n{index}"),
                format!("n{index} says\0hello").into_bytes(),
            )
        });
        assert_eq!(responses, expected.collect());
    }
}

#[test]
#[ignore = "needs serf"]
fn query_completes_early_once_all_members_respond() {
    let dir = tempfile::tempdir().unwrap();
    let config_path = dir.path().join("early.json");
    std::fs::write(&config_path, r#"{"query_early_done": true}"#).unwrap();
    let handler_flag = "-event-handler=query:load=echo 1";
    // The LAN profile retransmits more often than the local profile, which may miss a node.
    let args = [handler_flag, "-profile=lan"];
    let config_flag = format!("-config-file={}", config_path.display());
    let initiator = Node::start(
        Serfling,
        "n0",
        &[&config_flag, handler_flag, "-profile=lan"],
    );
    let peers = [(GoSerf, "n1"), (Serfling, "n2")];
    let peers = peers.map(|(kind, name)| Node::start_and_join(kind, name, &initiator, &args));
    let mut nodes: Vec<Node> = [initiator].into_iter().chain(peers).collect();
    wait_for_convergence(&mut nodes, 3);
    let mut request = QueryParams::default();
    request.name = "load".into();
    request.request_ack = true;
    // Longer than the test timeout, so that only early completion can pass.
    request.timeout = Some(Duration::from_secs(600));
    let client = &mut nodes[0].client;
    let subscription = client.query_replies(&request).wait().unwrap();
    let replies = collect_query_replies(subscription);
    // Three acks, three responses, and the final `Done`.
    assert_eq!(replies.len(), 3 + 3 + 1, "{replies:?}");
}

#[test]
#[ignore = "needs serf"]
fn query_filters_select_nodes() {
    // Use the LAN profile, because the local profile transmits a broadcast only twice and may miss
    // a node.
    let lan_profile = "-profile=lan";
    let mut nodes = vec![Node::start(
        Serfling,
        "serfling",
        &[lan_profile, "-tag", "dc=east"],
    )];
    let go_serf = Node::start_and_join(
        GoSerf,
        "go-serf",
        &nodes[0],
        &[lan_profile, "-tag", "dc=west"],
    );
    nodes.push(go_serf);
    wait_for_convergence(&mut nodes, 2);
    let mut queries = Vec::new();
    // Run the queries concurrently, because each stays open until its timeout.
    for (node_index, node) in nodes.iter_mut().enumerate() {
        for (filter_nodes, filter_tags, expected_acks) in [
            (vec!["serfling".to_owned()], vec![], vec!["serfling"]),
            (vec!["go-serf".to_owned()], vec![], vec!["go-serf"]),
            (
                vec![],
                vec![("dc".to_owned(), "^w".to_owned())],
                vec!["go-serf"],
            ),
            (
                vec![],
                vec![("dc".to_owned(), "st$".to_owned())],
                vec!["go-serf", "serfling"],
            ),
            (vec![], vec![("nope".to_owned(), "x".to_owned())], vec![]),
        ] {
            let mut request = QueryParams::default();
            request.name = "who".into();
            request.payload = Some(Vec::new());
            request.request_ack = true;
            request.filter_nodes = filter_nodes;
            request.filter_tags = filter_tags;
            request.timeout = Some(Duration::from_secs(8));
            let subscription = node.client.query_replies(&request).wait().unwrap();
            queries.push((node_index, request, subscription, expected_acks));
        }
    }
    for (node_index, request, subscription, expected_acks) in queries {
        let node = &mut nodes[node_index];
        let replies = collect_query_replies(subscription);
        let acks = replies.into_iter().filter_map(|reply| match reply {
            QueryReply::Ack { from, .. } => Some(from),
            _ => None,
        });
        let mut acks: Vec<String> = acks.collect();
        acks.sort();
        assert_eq!(acks, expected_acks, "{request:?} from {}", node.name);
    }
}

#[test]
#[ignore = "needs serf"]
fn coordinates_and_reachability_work_in_mixed_cluster() {
    let mut nodes = vec![Node::start(GoSerf, "go-serf", &[])];
    let serfling = Node::start_and_join(Serfling, "serfling", &nodes[0], &[]);
    nodes.push(serfling);
    wait_for_convergence(&mut nodes, 2);
    // A coordinate starts at the origin with an error estimate of 1.5. Both change with the first
    // measurement.
    wait_until("coordinates are known", &mut nodes, |nodes| {
        nodes.iter_mut().all(|node| {
            ["serfling", "go-serf"].iter().all(|name| {
                let coordinate = node.client.coordinate(name).wait().unwrap();
                coordinate.is_some_and(|coordinate| {
                    coordinate.vec.iter().any(|component| *component != 0.0)
                        && coordinate.vec.iter().all(|component| component.is_finite())
                        && coordinate.height.is_finite()
                        && coordinate.error < 1.5
                })
            })
        })
    });
    for node in &nodes {
        let rpc_flag = format!("-rpc-addr=127.0.0.1:{}", node.agent.rpc_port);
        for cli_kind in AgentKind::BOTH {
            for (args, expected) in [
                (vec!["rtt", &rpc_flag, "serfling", "go-serf"], " rtt: "),
                (
                    vec!["reachability", &rpc_flag],
                    "Successfully contacted all live nodes",
                ),
            ] {
                // An ack for `reachability` may arrive too late, so retry.
                wait_for(&format!("{cli_kind:?} {args:?}"), || {
                    let mut command = new_command(cli_kind.binary());
                    let output = command.args(&args).output().unwrap();
                    let stdout = String::from_utf8_lossy(&output.stdout);
                    println!("{stdout}");
                    output.status.success() && stdout.contains(expected)
                });
            }
        }
    }
}

#[test]
#[ignore = "needs serf"]
fn events_before_join_are_delivered_only_with_replay() {
    for (seed_kind, joiner_kind) in [(GoSerf, Serfling), (Serfling, GoSerf)] {
        let seed = Node::start(seed_kind, "seed", &[]);
        for index in 0..5u8 {
            seed.client.broadcast("before", [index]).wait().unwrap();
        }
        let replaying_node = Node::start_and_join(joiner_kind, "replaying", &seed, &["-replay"]);
        let mut nodes = vec![seed, replaying_node];
        // A broadcast that is still queued could reach the next node before the response to its
        // join does.
        wait_until("old events are delivered", &mut nodes, |nodes| {
            nodes[1].agent.log().matches("user-event: before").count() == 5
                && nodes[0].fetch_stat("serf", "event_queue") == 0
        });
        drop(nodes.pop());
        let non_replaying_node = Node::start_and_join(joiner_kind, "non-replaying", &nodes[0], &[]);
        nodes.push(non_replaying_node);
        // Wait for the join to complete, because events sent during a join may be treated as
        // predating it.
        wait_until("the join is complete", &mut nodes, |nodes| {
            nodes[1].agent.log().contains("Join completed")
        });
        nodes[0].client.broadcast("after", b"").wait().unwrap();
        wait_until("new events are delivered", &mut nodes, |nodes| {
            nodes[1].agent.log().contains("user-event: after")
        });
        let log = nodes[1].agent.log();
        assert!(!log.contains("user-event: before"), "{seed_kind:?}: {log}");
    }
}

/// An attacker replays a member's captured join push/pull, whose clocks are low, followed by an old
/// event. The new node must not deliver that event.
#[test]
fn replayed_push_pull_does_not_revive_old_events() {
    // In the local profile, the new node's own push/pull would time out after one second.
    let profile_flag = "-profile=lan";
    let member = Node::start(Serfling, "member", &[profile_flag]);
    for index in 0..5 {
        member.client.broadcast("before", [index]).wait().unwrap();
    }
    sleep_until_events_are_stale();
    // A new node falls back to an unsolicited push/pull if its own takes longer than two probe
    // timeouts (one second by default). Raise the timeout so that a slow machine cannot trigger the
    // fallback.
    let config_file = tempfile::Builder::new().suffix(".json").tempfile().unwrap();
    let timing_json = r#"{"probe_interval": "5s", "probe_timeout": "4s"}"#;
    std::fs::write(&config_file, timing_json).unwrap();
    let config_flag = format!("-config-file={}", config_file.path().display());
    let newcomer = Node::start(Serfling, "new", &[profile_flag, &config_flag]);
    let mut event_stream = newcomer.subscribe("user");

    // Replay the member's join push/pull, with all Lamport clocks at zero.
    let mut user_state = Vec::new();
    let mut push_pull = Vec::new();
    PushPullMessage::default().encode(&mut user_state);
    let update = MembershipUpdate {
        node: "member".into(),
        addr: Some([127, 0, 0, 1].into()),
        port: member.agent.gossip_port,
        incarnation: 1,
        versions: Some(ProtocolVersions::CURRENT),
        ..MembershipUpdate::default()
    };
    encode_push_pull(true, iter::once(update), &user_state, &mut push_pull);
    let mut connection = TcpStream::connect(newcomer.gossip_addr()).unwrap();
    connection.write_all(&push_pull).unwrap();
    let mut response = Vec::new();
    connection.read_to_end(&mut response).unwrap();

    // Replay the third of the five old events.
    let mut old_event = Vec::new();
    UserEventMessage {
        ltime: 3,
        name: "before".into(),
        ..UserEventMessage::default()
    }
    .encode(&mut old_event);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let packet = GossipMessage::User(&old_event).to_bytes();
    socket.send_to(&packet, newcomer.gossip_addr()).unwrap();

    // The first event that the newcomer delivers must be a new one.
    let mut nodes = vec![member, newcomer];
    wait_for_convergence(&mut nodes, 2);
    nodes[0].client.broadcast("after", b"").wait().unwrap();
    match next_event(&mut event_stream, GOSSIP_TIMEOUT) {
        Some(Event::User(event)) => assert_eq!(event.name(), "after", "{event:?}"),
        record => panic_with_logs(&format!("{record:?}"), &mut nodes),
    }
}
