//! Scenarios in which a message spreads through a cluster.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::client::{Client, QueryReply, StreamEvent, Subscription};
use serfling::model::QueryRequest;

use super::{Scenario, Subscriber, WAIT_TIMEOUT, connect, start_cluster};
use crate::common::agent::{Agent, AgentKind};

/// Measures the time from sending a query until each node's response arrives. An event handler on every node
/// produces the responses.
pub(super) struct QueryFanOutScenario {
    client: Client,
    agents: Vec<Agent>,
    /// The replies to the query in flight, or `None` once that query has completed.
    replies: Option<Subscription<QueryReply>>,
}

impl QueryFanOutScenario {
    pub(super) fn new(kind: AgentKind, node_count: usize) -> Self {
        let agents = start_cluster(kind, node_count, &["-event-handler=query:x=echo hi"]);
        Self {
            client: connect(&agents[0]),
            agents,
            replies: None,
        }
    }

    /// Waits for the next reply to the current query.
    fn wait_for_reply(&mut self) -> QueryReply {
        let replies = self.replies.as_ref().expect("a query is in flight");
        let reply = self.client.next(replies, Some(WAIT_TIMEOUT)).unwrap();
        reply.expect("timed out waiting for a reply")
    }
}

impl Scenario for QueryFanOutScenario {
    fn measure(&mut self) -> Vec<Duration> {
        let mut request = QueryRequest::default();
        request.name = "x".into();
        let started_at = Instant::now();
        self.replies = Some(self.client.query(&request).unwrap());
        let mut latencies = Vec::new();
        while latencies.len() < self.agents.len() {
            match self.wait_for_reply() {
                QueryReply::Response { from, payload } if !from.is_empty() => {
                    latencies.push(started_at.elapsed());
                    assert_eq!(payload, b"hi\n");
                }
                // The query completed before all nodes responded. Record the timeout as the latency of each missing
                // response.
                QueryReply::Done => {
                    self.replies = None;
                    latencies.resize(self.agents.len(), WAIT_TIMEOUT);
                }
                _ => {}
            }
        }
        latencies
    }

    /// Waits for the query to complete, so that it does not overlap with the next round.
    fn clean_up(&mut self) {
        while self.replies.is_some() {
            if self.wait_for_reply() == QueryReply::Done {
                self.replies = None;
            }
        }
    }
}

/// Measures the time from publishing a user event until a subscriber on another node receives it.
pub(super) struct UserEventScenario {
    client: Client,
    subscriber: Subscriber,
    /// Number of events published so far, which makes each event's name unique.
    sent_count: u32,
    _agents: Vec<Agent>,
}

impl UserEventScenario {
    pub(super) fn new(kind: AgentKind) -> Self {
        let agents = start_cluster(kind, 2, &[]);
        Self {
            client: connect(&agents[0]),
            subscriber: Subscriber::new(connect(&agents[1]), "user"),
            sent_count: 0,
            _agents: agents,
        }
    }
}

impl Scenario for UserEventScenario {
    fn measure(&mut self) -> Vec<Duration> {
        self.sent_count += 1;
        let name = format!("e{}", self.sent_count);
        let started_at = Instant::now();
        self.client.user_event(&name, b"", false).unwrap();
        let received_at = self.subscriber.wait_for_event(
            |event| matches!(event, StreamEvent::User(event) if event.name == name),
        );
        vec![received_at - started_at]
    }
}

/// Measures the time from a SIGHUP that reloads new tags until a subscriber on another node sees them.
pub(super) struct TagReloadScenario {
    reloading_agent: Agent,
    _observer_agents: Vec<Agent>,
    subscriber: Subscriber,
    change_count: u32,
}

impl TagReloadScenario {
    pub(super) fn new(kind: AgentKind) -> Self {
        let observer_agents = start_cluster(kind, 1, &[]);
        let join_flag = format!("-join=127.0.0.1:{}", observer_agents[0].gossip_port);
        let reloading_agent = Agent::start_with_config(
            kind,
            &["-node=n2", &join_flag],
            Some(&config_with_change_tag(0)),
        );
        let mut subscriber =
            Subscriber::new(connect(&observer_agents[0]), "member-join,member-update");
        // Member events are coalesced for a second before delivery, so this subscription is early enough to see the
        // join.
        subscriber.wait_for_join("n2");
        Self {
            reloading_agent,
            _observer_agents: observer_agents,
            subscriber,
            change_count: 0,
        }
    }
}

/// Returns a configuration file whose tag `change` is `change_count`, so that every reload changes the tags.
fn config_with_change_tag(change_count: u32) -> String {
    format!(r#"{{"tags": {{"change": "{change_count}"}}}}"#)
}

impl Scenario for TagReloadScenario {
    fn prepare(&mut self) {
        self.change_count += 1;
        let path = self.reloading_agent.dir().join("config.json");
        std::fs::write(path, config_with_change_tag(self.change_count)).unwrap();
    }

    fn measure(&mut self) -> Vec<Duration> {
        let expected_tag_value = self.change_count.to_string();
        let started_at = Instant::now();
        self.reloading_agent.signal(Signal::HUP);
        let received_at = self.subscriber.wait_for_event(|event| match event {
            StreamEvent::Member(event) => event
                .members
                .iter()
                .any(|member| member.tags.get("change") == Some(&expected_tag_value)),
            _ => false,
        });
        vec![received_at - started_at]
    }
}
