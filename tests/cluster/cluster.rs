//! Helpers for mixed clusters of Serf and serfling agents on the loopback interface.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use serfling::client::{Client, StreamEvent, Subscription};
use serfling::model::{MemberStatus, Tags, VersionRange};

use crate::common::agent::{Agent, Kind, free_port};

/// Time limit for the slowest change, which is the failure of a node in the local profile.
const PATIENCE: Duration = Duration::from_secs(120);

/// Selects longer timeouts for queries, key operations and probes: 8 s instead of 1.6 s in a small cluster.
pub(crate) const PATIENT: &str = "-profile=wan";

/// A member in an agent's list.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Seen {
    pub(crate) addr: IpAddr,
    pub(crate) port: u16,
    pub(crate) tags: Tags,
    pub(crate) status: MemberStatus,
    pub(crate) protocol: VersionRange,
    pub(crate) delegate: VersionRange,
}

/// A node of a mixed cluster.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) agent: Agent,
    pub(crate) client: Client,
}

impl Node {
    /// Starts an agent in the local profile, which detects failures fastest.
    pub(crate) fn start(kind: Kind, name: &str, arguments: &[&str]) -> Self {
        Self::start_at(kind, name, (free_port(), free_port()), arguments)
    }

    pub(crate) fn start_at(kind: Kind, name: &str, ports: (u16, u16), arguments: &[&str]) -> Self {
        let node = format!("-node={name}");
        let mut all = vec![&*node, "-profile=local", "-log-level=debug"];
        all.extend(arguments);
        Self::of(name, Agent::start_at(kind, &all, ports))
    }

    /// Wraps a running agent.
    pub(crate) fn of(name: &str, agent: Agent) -> Self {
        let client = agent.connect();
        let name = name.to_owned();
        Self {
            name,
            agent,
            client,
        }
    }

    /// Starts an agent that joins `other` at startup.
    pub(crate) fn joining(kind: Kind, name: &str, other: &Self, arguments: &[&str]) -> Self {
        // In the local profile an attempt may take a second.
        let join = format!("-retry-join={}", other.gossip_addr());
        let mut all = vec![&*join, "-retry-interval=1s"];
        all.extend(arguments);
        Self::start(kind, name, &all)
    }

    /// Subscribes to events. Serf activates a stream only after responding, but before it reads the next request, so a second
    /// request acts as a barrier.
    pub(crate) fn stream(&mut self, filter: &str) -> Subscription<StreamEvent> {
        let stream = self.client.stream(filter).expect("a stream");
        self.client.members().expect("members");
        stream
    }

    /// Joins over RPC. Returns the number of nodes joined and any error.
    pub(crate) fn join(&mut self, addresses: &[String]) -> (usize, Option<String>) {
        match self.client.join(addresses, false) {
            Ok(joined) => (joined.count, joined.error),
            Err(error) => (0, Some(error.to_string())),
        }
    }

    pub(crate) fn ports(&self) -> (u16, u16) {
        (self.agent.rpc_port, self.agent.gossip_port)
    }

    pub(crate) fn gossip_addr(&self) -> String {
        format!("127.0.0.1:{}", self.agent.gossip_port)
    }

    /// The members in this node's list, by name.
    pub(crate) fn members(&mut self) -> BTreeMap<String, Seen> {
        let members = self.client.members();
        let members = members.unwrap_or_else(|error| {
            panic!("{}: {error}\n{}", self.name, self.agent.log());
        });
        members
            .into_iter()
            .map(|member| {
                let seen = Seen {
                    addr: member.addr,
                    port: member.port,
                    tags: member.tags.clone(),
                    status: member.status,
                    protocol: member.protocol,
                    delegate: member.delegate,
                };
                (member.name.to_string(), seen)
            })
            .collect()
    }

    pub(crate) fn status_of(&mut self, name: &str) -> Option<MemberStatus> {
        self.members().get(name).map(|member| member.status)
    }

    pub(crate) fn stat(&mut self, section: &str, key: &str) -> u64 {
        let stats = self.client.stats().expect("stats");
        stats[section][key].parse().expect("a number")
    }
}

/// Lets the events sent so far become stale for a serfling node that starts afterwards.
///
/// A node may deliver an event that precedes its start by less than the transit time of a sync (guarantee 6 in
/// `docs/guarantees.md`). The condition to wait for is therefore the age of the events.
pub(crate) fn let_events_age() {
    std::thread::sleep(Duration::from_secs(2));
}

/// Prints every node's member list and log, then panics.
pub(crate) fn give_up(why: &str, nodes: &mut [Node]) -> ! {
    for node in &mut *nodes {
        let members = node.members();
        println!("== {} sees {members:#?}\n{}", node.name, node.agent.log());
    }
    panic!("{why}");
}

/// Waits until a condition holds. If it does not, prints the logs of all nodes.
pub(crate) fn wait_until(
    what: &str,
    nodes: &mut [Node],
    mut holds: impl FnMut(&mut [Node]) -> bool,
) {
    let deadline = Instant::now() + PATIENCE;
    while !holds(nodes) {
        if Instant::now() >= deadline {
            give_up(&format!("gave up waiting: {what}"), nodes);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Waits until the other nodes have joined the first node, and their join intents have reached it.
///
/// Call this before a force-leave or prune. A join intent that is still in flight is concurrent with the leave intent, and can
/// undo it.
pub(crate) fn wait_for_join_intents(nodes: &mut [Node]) {
    wait_until("the join intents have spread", nodes, |nodes| {
        let (first, joiners) = nodes.split_first_mut().expect("a node");
        let has_spread = |node: &mut Node| {
            node.agent.log().contains("Join completed")
                && node.stat("serf", "intent_queue") == 0
                && node.stat("serf", "member_time") <= first.stat("serf", "member_time")
        };
        joiners.iter_mut().all(has_spread) && first.stat("serf", "intent_queue") == 0
    });
}

/// Waits until every node reports this status for a member.
pub(crate) fn wait_for_status(nodes: &mut [Node], name: &str, status: Option<MemberStatus>) {
    wait_until(&format!("{name} is {status:?}"), nodes, |nodes| {
        nodes.iter_mut().all(|node| node.status_of(name) == status)
    });
}

/// Waits until all nodes have the same list, with this many members alive.
pub(crate) fn wait_for_agreement(nodes: &mut [Node], alive: usize) {
    wait_until("all member lists agree", nodes, |nodes| {
        let mut views = nodes.iter_mut().map(Node::members);
        let Some(first) = views.next() else {
            return true;
        };
        let count = first
            .values()
            .filter(|member| member.status == MemberStatus::Alive)
            .count();
        count == alive && views.all(|view| view == first)
    });
}
