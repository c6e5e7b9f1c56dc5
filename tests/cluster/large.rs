//! With raised size limits, events and queries larger than a packet either reach all Serf and serfling nodes or fail with an
//! error.

use std::time::{Duration, Instant};

use serfling::client::{QueryReply, StreamEvent};
use serfling::model::QueryRequest;

use crate::cluster::{Node, wait_for_agreement};
use crate::common::agent::{Agent, Kind};

use Kind::{Reference, Serfling};

const LIMITS: &str = r#"{"user_event_size_limit": 9216, "query_size_limit": 200000,
    "encrypt_key": "AQEBAQEBAQEBAQEBAQEBAQ=="}"#;

/// Most nodes are Serf agents, which do not rebroadcast messages this large.
fn cluster() -> Vec<Node> {
    let kinds = [
        Serfling, Reference, Reference, Serfling, Reference, Reference,
    ];
    let mut nodes: Vec<Node> = Vec::new();
    for (number, kind) in kinds.into_iter().enumerate() {
        let name = format!("n{number}");
        let node = format!("-node={name}");
        let join = nodes
            .first()
            .map(|first| format!("-join={}", first.gossip_addr()));
        let mut arguments = vec![&*node, "-profile=lan", "-log-level=debug"];
        arguments.extend(join.as_deref());
        let agent = Agent::start_with(kind, &arguments, Some(LIMITS));
        nodes.push(Node::of(&name, agent));
    }
    let count = nodes.len();
    wait_for_agreement(&mut nodes, count);
    nodes
}

#[test]
#[ignore = "needs serf"]
fn large_events_and_queries_reach_every_node_within_seconds() {
    let mut nodes = cluster();
    let streams: Vec<_> = nodes
        .iter_mut()
        .map(|node| node.stream("user,query"))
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
    let replies = nodes[0].client.query(&request).unwrap();
    for (node, stream) in nodes.iter_mut().zip(&streams) {
        let (mut event, mut query) = (0, 0);
        while event + query < 2 {
            let record = node.client.next(stream, Some(Duration::from_secs(30)));
            match record.unwrap() {
                Some(StreamEvent::User(heard)) if heard.payload == payload => event += 1,
                Some(StreamEvent::Query { payload, .. }) if payload.len() == 30_000 => query += 1,
                Some(_) => {}
                None => panic!("{} has not heard of it: {}", node.name, node.agent.log()),
            }
        }
        assert_eq!((event, query), (1, 1), "{}", node.name);
    }
    assert!(
        start.elapsed() < Duration::from_secs(10),
        "{:?}",
        start.elapsed()
    );
    let mut acks = 0;
    while acks < nodes.len() {
        match nodes[0]
            .client
            .next(&replies, Some(Duration::from_secs(20)))
            .unwrap()
        {
            Some(QueryReply::Ack { .. }) => acks += 1,
            Some(QueryReply::Response { .. }) => {}
            Some(QueryReply::Targets { .. } | QueryReply::Outcome { .. } | QueryReply::Done)
            | None => {
                panic!("{acks} acknowledgements")
            }
            other => panic!("unexpected reply: {other:?}"),
        }
    }
    assert_eq!(nodes[0].stat("gossip", "large_messages_failed"), 0);
}

#[test]
fn a_query_above_the_limits_of_all_nodes_is_an_error() {
    let agent = Agent::start_with(Serfling, &[], Some(LIMITS));
    let mut client = agent.connect();
    let mut request = QueryRequest::default();
    request.name = "huge".to_owned();
    request.payload = Some(vec![8; 70_000]);
    let error = client.query(&request).unwrap_err().to_string();
    assert!(
        error.contains("query exceeds limit of 65507 bytes"),
        "{error}"
    );
    // The query was not sent, and the node continues.
    assert_eq!(client.stats().unwrap()["serf"]["query_time"], "1");
}
