//! With raised size limits, events and queries larger than a packet either reach all Serf and serfling nodes or fail
//! with an error.

use std::time::{Duration, Instant};

use serfling::client::{QueryReply, StreamEvent};
use serfling::model::QueryRequest;

use crate::cluster::{Node, wait_for_convergence};
use crate::common::agent::{Agent, AgentKind};

use AgentKind::{GoSerf, Serfling};

const RAISED_LIMITS_CONFIG: &str = r#"{"user_event_size_limit": 9216, "query_size_limit": 200000,
    "encrypt_key": "AQEBAQEBAQEBAQEBAQEBAQ=="}"#;

/// Starts six nodes with raised size limits. Four are Serf agents, which do not rebroadcast messages this large, so
/// the sender must reach every node itself.
fn mixed_cluster() -> Vec<Node> {
    let kinds = [Serfling, GoSerf, GoSerf, Serfling, GoSerf, GoSerf];
    let mut nodes: Vec<Node> = Vec::new();
    for (index, kind) in kinds.into_iter().enumerate() {
        let name = format!("n{index}");
        let node_flag = format!("-node={name}");
        let join_flag = nodes
            .first()
            .map(|first| format!("-join={}", first.gossip_addr()));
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
    let mut nodes = mixed_cluster();
    let streams: Vec<_> = nodes
        .iter_mut()
        .map(|node| node.subscribe("user,query"))
        .collect();
    let payload = vec![7; 9_000];
    let start = Instant::now();
    nodes[0]
        .client
        .user_event("large", &payload, false)
        .unwrap();
    let mut request = QueryRequest::default();
    request.name = "large".to_owned();
    request.payload = Some(vec![8; 30_000]);
    request.request_ack = true;
    request.timeout = Some(Duration::from_secs(15));
    let query_subscription = nodes[0].client.query(&request).unwrap();
    for (node, stream) in nodes.iter_mut().zip(&streams) {
        let (mut event_count, mut query_count) = (0, 0);
        while event_count + query_count < 2 {
            let record = node.client.next(stream, Some(Duration::from_secs(30)));
            match record.unwrap() {
                Some(StreamEvent::User(event)) if event.payload == payload => event_count += 1,
                Some(StreamEvent::Query { payload, .. }) if payload.len() == 30_000 => {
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
        start.elapsed() < Duration::from_secs(10),
        "{:?}",
        start.elapsed()
    );
    let mut ack_count = 0;
    while ack_count < nodes.len() {
        match nodes[0]
            .client
            .next(&query_subscription, Some(Duration::from_secs(20)))
            .unwrap()
        {
            Some(QueryReply::Ack { .. }) => ack_count += 1,
            Some(QueryReply::Response { .. }) => {}
            Some(QueryReply::Targets { .. } | QueryReply::Outcome { .. } | QueryReply::Done)
            | None => {
                panic!("the query ended after only {ack_count} acks")
            }
            other => panic!("unexpected reply: {other:?}"),
        }
    }
    assert_eq!(nodes[0].fetch_stat("gossip", "large_messages_failed"), 0);
}

#[test]
fn query_above_udp_size_limit_is_rejected() {
    let agent = Agent::start_with_config(Serfling, &[], Some(RAISED_LIMITS_CONFIG));
    let mut client = agent.connect();
    let mut request = QueryRequest::default();
    request.name = "huge".to_owned();
    request.payload = Some(vec![8; 70_000]);
    let error = client.query(&request).unwrap_err().to_string();
    assert!(
        error.contains("query exceeds limit of 65507 bytes"),
        "{error}"
    );
    // The query clock has not advanced, so the query was not sent, and the agent still serves requests.
    assert_eq!(client.stats().unwrap()["serf"]["query_time"], "1");
}
