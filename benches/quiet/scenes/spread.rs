//! Scenarios in which a message spreads through a cluster.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::client::{Client, QueryReply, StreamEvent, Subscription};
use serfling::model::QueryRequest;

use super::{Listener, PATIENCE, Scene, cluster, connect};
use crate::common::agent::{Agent, Kind};

/// A query to which an event handler on every node responds.
pub(super) struct Query {
    client: Client,
    agents: Vec<Agent>,
    asked: Option<Subscription<QueryReply>>,
}

impl Query {
    pub(super) fn new(kind: Kind, nodes: usize) -> Self {
        let agents = cluster(kind, nodes, &["-event-handler=query:x=echo hi"]);
        Self {
            client: connect(&agents[0]),
            agents,
            asked: None,
        }
    }

    /// The next reply. After the deadline, Serf may report replies with an empty sender.
    fn next(&mut self) -> QueryReply {
        let asked = self.asked.as_ref().expect("a query");
        let reply = self.client.next(asked, Some(PATIENCE)).unwrap();
        reply.expect("it comes in time")
    }
}

impl Scene for Query {
    fn measure(&mut self) -> Vec<Duration> {
        let mut request = QueryRequest::default();
        request.name = "x".into();
        let begin = Instant::now();
        self.asked = Some(self.client.query(&request).unwrap());
        let mut took = Vec::new();
        while took.len() < self.agents.len() {
            match self.next() {
                QueryReply::Response { from, payload } if !from.is_empty() => {
                    took.push(begin.elapsed());
                    assert_eq!(payload, b"hi\n");
                }
                // The query ended before all nodes responded. Missing responses count as a timeout.
                QueryReply::Done => {
                    self.asked = None;
                    took.resize(self.agents.len(), PATIENCE);
                }
                _ => {}
            }
        }
        took
    }

    fn settle(&mut self) {
        while self.asked.is_some() {
            if self.next() == QueryReply::Done {
                self.asked = None;
            }
        }
    }
}

/// A user event, observed at another node.
pub(super) struct Event {
    client: Client,
    listener: Listener,
    sent: u32,
    _agents: Vec<Agent>,
}

impl Event {
    pub(super) fn new(kind: Kind) -> Self {
        let agents = cluster(kind, 2, &[]);
        Self {
            client: connect(&agents[0]),
            listener: Listener::new(connect(&agents[1]), "user"),
            sent: 0,
            _agents: agents,
        }
    }
}

impl Scene for Event {
    fn measure(&mut self) -> Vec<Duration> {
        self.sent += 1;
        let name = format!("e{}", self.sent);
        let begin = Instant::now();
        self.client.user_event(&name, b"", false).unwrap();
        let end = self
            .listener
            .wait(|event| matches!(event, StreamEvent::User(event) if event.name == name));
        vec![end - begin]
    }
}

/// New tags after SIGHUP, observed at another node.
pub(super) struct Reload {
    agent: Agent,
    _other: Vec<Agent>,
    listener: Listener,
    changes: u32,
}

impl Reload {
    pub(super) fn new(kind: Kind) -> Self {
        let other = cluster(kind, 1, &[]);
        let join = format!("-join=127.0.0.1:{}", other[0].gossip_port);
        let agent = Agent::start_with(kind, &["-node=n2", &join], Some(&configuration(0)));
        let mut listener = Listener::new(connect(&other[0]), "member-join,member-update");
        // Member events are coalesced for a second, so a late subscription misses none.
        listener.wait_join("n2");
        Self {
            agent,
            _other: other,
            listener,
            changes: 0,
        }
    }
}

fn configuration(change: u32) -> String {
    format!(r#"{{"tags": {{"change": "{change}"}}}}"#)
}

impl Scene for Reload {
    fn prepare(&mut self) {
        self.changes += 1;
        let path = self.agent.folder().join("config.json");
        std::fs::write(path, configuration(self.changes)).unwrap();
    }

    fn measure(&mut self) -> Vec<Duration> {
        let value = self.changes.to_string();
        let begin = Instant::now();
        self.agent.signal(Signal::HUP);
        let end = self.listener.wait(|event| match event {
            StreamEvent::Member(event) => event
                .members
                .iter()
                .any(|member| member.tags.get("change") == Some(&value)),
            _ => false,
        });
        vec![end - begin]
    }
}
