//! Helpers for mixed clusters of Serf and serfling agents on the loopback interface.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use serfling::Events;
use serfling::client::Client;
use serfling::internal::model::{MemberStatus, NodeInfo, Tags, VersionRange};

use crate::common::agent::{Agent, AgentKind, reserve_port};

/// Time limit for any wait. The slowest change is the detection of a failed node.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// The flag for the WAN profile. Tests use it for its longer timeouts: in a small cluster, queries
/// and key operations wait 8 s instead of 1.6 s.
pub(crate) const WAN_PROFILE: &str = "-profile=wan";

/// A member as one agent lists it. Once the cluster has converged, all agents have equal views of
/// each member.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct MemberView {
    pub(crate) addr: IpAddr,
    pub(crate) port: u16,
    pub(crate) tags: Tags,
    pub(crate) status: MemberStatus,
    pub(crate) protocol: VersionRange,
    pub(crate) delegate: VersionRange,
}

/// A named Serf or serfling agent, with an RPC client connected to it.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) agent: Agent,
    pub(crate) client: Client,
}

impl Node {
    /// Starts an agent in the local profile, which detects failures fastest.
    pub(crate) fn start(kind: AgentKind, name: &str, args: &[&str]) -> Self {
        Self::start_on_ports(kind, name, (reserve_port(), reserve_port()), args)
    }

    /// Like `start`, but on the given RPC and gossip ports, so that a node can be restarted at the
    /// same address.
    pub(crate) fn start_on_ports(
        kind: AgentKind,
        name: &str,
        ports: (u16, u16),
        args: &[&str],
    ) -> Self {
        let node_flag = format!("-node={name}");
        let mut all_args = vec![&*node_flag, "-profile=local", "-log-level=debug"];
        all_args.extend(args);
        Self::from_agent(name, Agent::start_on_ports(kind, &all_args, ports))
    }

    /// Connects an RPC client to a running agent.
    pub(crate) fn from_agent(name: &str, agent: Agent) -> Self {
        let client = agent.connect();
        let name = name.to_owned();
        Self {
            name,
            agent,
            client,
        }
    }

    /// Starts an agent that joins `seed` at startup.
    pub(crate) fn start_and_join(kind: AgentKind, name: &str, seed: &Self, args: &[&str]) -> Self {
        // In the local profile, a join attempt times out after one second, so it may need a retry.
        let join_flag = format!("-retry-join={}", seed.gossip_addr());
        let mut all_args = vec![&*join_flag, "-retry-interval=1s"];
        all_args.extend(args);
        Self::start(kind, name, &all_args)
    }

    pub(crate) fn subscribe(&self, filter: &str) -> Events {
        self.client
            .subscribe(filter)
            .wait()
            .expect("failed to subscribe to events")
    }

    /// Joins over RPC. Returns the number of nodes joined and any error.
    pub(crate) fn join(&mut self, addresses: &[String]) -> (usize, Option<String>) {
        match self.client.join(addresses).wait() {
            Ok(joined_count) => (joined_count, None),
            Err(error) => (0, Some(error.to_string())),
        }
    }

    /// The RPC port and the gossip port.
    pub(crate) fn ports(&self) -> (u16, u16) {
        (self.agent.rpc_port, self.agent.gossip_port)
    }

    pub(crate) fn gossip_addr(&self) -> String {
        format!("127.0.0.1:{}", self.agent.gossip_port)
    }

    /// Fetches this node's member list, keyed by name.
    pub(crate) fn members(&mut self) -> BTreeMap<String, MemberView> {
        let members = self.client.members().wait();
        let members = members.unwrap_or_else(|error| {
            panic!("{}: {error}\n{}", self.name, self.agent.log());
        });
        members
            .into_iter()
            .map(|member| {
                let view = MemberView {
                    addr: member.addr().ip(),
                    port: member.addr().port(),
                    tags: member.tags().clone(),
                    status: member.status(),
                    protocol: NodeInfo::of(member).protocol,
                    delegate: NodeInfo::of(member).delegate,
                };
                (member.name().to_owned(), view)
            })
            .collect()
    }

    /// Fetches the status with which this node lists the named member, or `None` if the member is
    /// not listed.
    pub(crate) fn status_of(&mut self, name: &str) -> Option<MemberStatus> {
        self.members().get(name).map(|member| member.status)
    }

    /// Fetches one counter or gauge from the agent's `stats` response.
    pub(crate) fn fetch_stat(&mut self, section: &str, key: &str) -> u64 {
        let stats = self.client.stats().wait().expect("failed to fetch stats");
        stats[section][key]
            .parse()
            .expect("the stat is not a number")
    }
}

/// Sleeps until the events sent so far are too old to be delivered by a serfling node that starts
/// afterwards.
///
/// A new node may deliver an event that precedes its start by less than the transit time of its
/// first sync with a peer (guarantee 6 in `docs/guarantees.md`). Only elapsed time rules that out,
/// so there is no condition to poll.
pub(crate) fn sleep_until_events_are_stale() {
    std::thread::sleep(Duration::from_secs(2));
}

/// Prints every node's member list and log, then panics.
pub(crate) fn panic_with_logs(message: &str, nodes: &mut [Node]) -> ! {
    for node in &mut *nodes {
        let members = node.members();
        println!("== {} sees {members:#?}\n{}", node.name, node.agent.log());
    }
    panic!("{message}");
}

/// Polls `condition` until it holds. On timeout, prints the logs of all nodes and panics.
pub(crate) fn wait_until(
    description: &str,
    nodes: &mut [Node],
    mut condition: impl FnMut(&mut [Node]) -> bool,
) {
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    while !condition(nodes) {
        if Instant::now() >= deadline {
            panic_with_logs(&format!("timed out waiting for: {description}"), nodes);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Waits until all nodes have joined the seed, `nodes[0]`, and their join intents have reached the
/// seed.
///
/// Call this before a force-leave. A join intent that is still in flight is concurrent with the
/// leave intent, and can undo it.
pub(crate) fn wait_for_join_intents(nodes: &mut [Node]) {
    wait_until("the join intents have spread", nodes, |nodes| {
        let (seed, joiners) = nodes.split_first_mut().expect("the cluster is empty");
        let has_spread = |node: &mut Node| {
            node.agent.log().contains("Join completed")
                && node.fetch_stat("serf", "intent_queue") == 0
                && node.fetch_stat("serf", "member_time") <= seed.fetch_stat("serf", "member_time")
        };
        joiners.iter_mut().all(has_spread) && seed.fetch_stat("serf", "intent_queue") == 0
    });
}

/// Waits until every node lists the named member with this status. `None` means that the member is
/// not listed.
pub(crate) fn wait_for_status(nodes: &mut [Node], name: &str, status: Option<MemberStatus>) {
    wait_until(&format!("{name} is {status:?}"), nodes, |nodes| {
        nodes.iter_mut().all(|node| node.status_of(name) == status)
    });
}

/// Waits until all nodes have identical member lists, with `alive_count` members alive.
pub(crate) fn wait_for_convergence(nodes: &mut [Node], alive_count: usize) {
    wait_until("all member lists agree", nodes, |nodes| {
        let mut member_lists = nodes.iter_mut().map(Node::members);
        let Some(first_list) = member_lists.next() else {
            return true;
        };
        let listed_alive_count = first_list
            .values()
            .filter(|member| member.status == MemberStatus::Alive)
            .count();
        listed_alive_count == alive_count
            && member_lists.all(|member_list| member_list == first_list)
    });
}
