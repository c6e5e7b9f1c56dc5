//! With raised size limits, events and queries larger than a packet either reach all Serf and
//! serfling nodes or fail with an error.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::Event;
use serfling::client::QueryReply;
use serfling::internal::model::QueryParams;

use crate::cluster::{Node, wait_for_convergence, wait_until};
use crate::common::agent::{Agent, AgentKind};
use crate::common::{next_event, next_record};

use AgentKind::{GoSerf, Serfling};

const RAISED_LIMITS_CONFIG: &str = r#"{"user_event_size_limit": 9216, "query_size_limit": 200000,
    "encrypt_key": "AQEBAQEBAQEBAQEBAQEBAQ=="}"#;

// Both payloads are within the raised limits, but far larger than a gossip packet.
const EVENT_PAYLOAD_BYTES: usize = 9_000;
const QUERY_PAYLOAD_BYTES: usize = 30_000;

/// Starts six nodes with raised size limits. Four are Serf agents, which do not rebroadcast
/// messages this large, so the sender must reach every node itself.
fn start_mixed_cluster() -> Vec<Node> {
    let kinds = [Serfling, GoSerf, GoSerf, Serfling, GoSerf, GoSerf];
    let mut nodes: Vec<Node> = Vec::new();
    for (index, kind) in kinds.into_iter().enumerate() {
        let name = format!("n{index}");
        let node_flag = format!("-node={name}");
        let join_flag = nodes
            .first()
            .map(|seed| format!("-join={}", seed.gossip_addr()));
        let mut args = vec![&*node_flag, "-profile=lan", "-log-level=debug"];
        args.extend(join_flag.as_deref());
        let agent = Agent::start_with_config(kind, &args, Some(RAISED_LIMITS_CONFIG));
        nodes.push(Node::from_agent(&name, agent));
    }
    let node_count = nodes.len();
    wait_for_convergence(&mut nodes, node_count);
    nodes
}

#[test]
#[ignore = "needs serf"]
fn large_events_and_queries_reach_every_node_within_seconds() {
    let mut nodes = start_mixed_cluster();
    let mut streams: Vec<_> = nodes
        .iter_mut()
        .map(|node| node.subscribe("user,query"))
        .collect();
    let event_payload = vec![7; EVENT_PAYLOAD_BYTES];
    let sent_at = Instant::now();
    nodes[0]
        .client
        .broadcast("large", &event_payload)
        .wait()
        .unwrap();
    let mut request = QueryParams::default();
    request.name = "large".to_owned();
    request.payload = Some(vec![8; QUERY_PAYLOAD_BYTES]);
    request.request_ack = true;
    request.timeout = Some(Duration::from_secs(15));
    let mut query_subscription = nodes[0].client.query_replies(&request).wait().unwrap();
    for (node, stream) in nodes.iter_mut().zip(&mut streams) {
        let mut event_count = 0;
        let mut query_count = 0;
        while event_count + query_count < 2 {
            let record = next_event(stream, Duration::from_secs(30));
            match record {
                Some(Event::User(event)) if event.payload() == event_payload => event_count += 1,
                Some(Event::Query(query)) if query.payload().len() == QUERY_PAYLOAD_BYTES => {
                    query_count += 1
                }
                Some(_) => {}
                None => panic!(
                    "{} did not receive the message: {}",
                    node.name,
                    node.agent.log()
                ),
            }
        }
        assert_eq!((event_count, query_count), (1, 1), "{}", node.name);
    }
    assert!(
        sent_at.elapsed() < Duration::from_secs(10),
        "{:?}",
        sent_at.elapsed()
    );
    let mut ack_count = 0;
    while ack_count < nodes.len() {
        match next_record(&mut query_subscription, Duration::from_secs(20)) {
            Some(QueryReply::Ack { .. }) => ack_count += 1,
            Some(QueryReply::Response { .. }) => {}
            Some(QueryReply::Targets { .. } | QueryReply::Outcome { .. } | QueryReply::Done)
            | None => {
                panic!("the query completed after only {ack_count} acks")
            }
            unexpected => panic!("unexpected reply: {unexpected:?}"),
        }
    }
    assert_eq!(nodes[0].fetch_stat("gossip", "large_messages_failed"), 0);
}

#[test]
fn query_above_udp_size_limit_is_rejected() {
    let agent = Agent::start_with_config(Serfling, &[], Some(RAISED_LIMITS_CONFIG));
    let client = agent.connect();
    let mut request = QueryParams::default();
    request.name = "huge".to_owned();
    // Within the configured limit, but larger than any UDP datagram.
    request.payload = Some(vec![8; 70_000]);
    let error = client.query_replies(&request).wait().unwrap_err();
    assert!(
        matches!(error, serfling::Error::MessageTooLarge { limit: 65507, .. }),
        "{error}"
    );
}

#[test]
fn sender_warns_if_it_cannot_connect_for_a_large_message() {
    let start = |name: &str| {
        // With this profile, the killed member counts as alive for minutes.
        let args = [&format!("-node={name}"), "-profile=metered"];
        let agent = Agent::start_with_config(Serfling, &args, Some(RAISED_LIMITS_CONFIG));
        Node::from_agent(name, agent)
    };
    let mut sender = start("sender");
    let mut receiver = start("receiver");
    assert_eq!(sender.join(&[receiver.gossip_addr()]), (1, None));
    receiver.agent.signal(Signal::KILL);
    receiver.agent.wait_for_exit();
    let payload = [7; EVENT_PAYLOAD_BYTES];
    sender.client.broadcast("large", payload).wait().unwrap();
    wait_until("the warning", &mut [sender], |nodes| {
        nodes[0]
            .agent
            .log()
            .contains("open for TCP in both directions")
    });
}
