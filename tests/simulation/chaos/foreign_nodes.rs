//! Nodes that must never become members of the cluster under test.
//!
//! A small *foreign* cluster takes over addresses that members have released, and the two clusters must not merge. A
//! *clone* starts with a copy of a member's name and files, and must be evicted.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use serfling::cluster::{Cluster, Output};
use serfling::model::Member;
use serfling::node::NodeEvent;
use serfling::rpc;

use super::{ChaosRun, DeferredAction, SECOND};
use crate::simulator::AgentDriver;

const FOREIGN_NODE_COUNT: usize = 3;
/// The addresses of nodes below this index are never reused. Seed lists and `retry_join` refer to these nodes, and
/// would legitimately join whichever node took over their addresses.
const FIRST_NON_SEED_NODE: usize = 4;
/// The time within which a clone must lose the name conflict with its original.
const CLONE_EVICTION_TIMEOUT: Duration = Duration::from_secs(60);

impl ChaosRun {
    /// Starts the foreign cluster, unless encryption would keep the two clusters apart anyway.
    pub(super) fn start_foreign_cluster(&mut self) {
        if self.key_operator.is_some() {
            return;
        }
        let first_foreign = self.options.node_count;
        self.sim.first_foreign_node = first_foreign;
        for node in first_foreign..first_foreign + FOREIGN_NODE_COUNT {
            self.sim.spawn_from_disk(node);
            if node > first_foreign {
                self.sim.join(node, first_foreign);
            }
        }
    }

    /// Schedules an address that `node` has released for reuse by a foreign node.
    pub(super) fn schedule_address_reuse(&mut self, node: usize, addr: SocketAddr) {
        // `first_foreign_node` is `usize::MAX` in runs without a foreign cluster.
        if self.sim.first_foreign_node != usize::MAX && node >= FIRST_NON_SEED_NODE {
            let delay = self.random_duration(1, 30);
            self.schedule(delay, DeferredAction::ReuseAddress(addr));
        }
    }

    /// Restarts a random foreign node at `addr`.
    pub(super) fn reuse_address(&mut self, addr: SocketAddr) {
        let node = self.sim.first_foreign_node + self.rng.random_range(0..FOREIGN_NODE_COUNT);
        self.trace(format_args!("foreign node n{node} moves to {addr}"));
        self.sim.kill(node);
        self.sim.assign_address(node, addr);
        self.sim.spawn_from_disk(node);
        self.summary.reused_addrs += 1;
    }

    /// Starts a clone with a member's name and files at a different address. The clone must be evicted, and the
    /// original must stay.
    pub(super) fn assert_clone_is_evicted(&mut self) {
        // The clone uses an index after the foreign cluster, so that cluster must exist. A second member is needed
        // to tell the clone about the original.
        if self.sim.first_foreign_node == usize::MAX || self.sim.running_count() < 2 {
            return;
        }
        let Some(node) = self.random_responsive_node() else {
            return;
        };
        let (original_id, start) = (self.process_id(node), self.sim.now);
        let clone_node = self.sim.first_foreign_node + FOREIGN_NODE_COUNT;
        let mut config = self.sim.config(clone_node);
        config.name = format!("n{node}");
        self.configure_node(clone_node, &mut config);
        let disk = self.sim.disks[&node].clone();
        disk.load_into_config(start, &mut config);
        self.sim.disks.insert(clone_node, disk);
        self.trace(format_args!("n{node} is cloned"));
        self.sim.spawn_with(
            clone_node,
            config,
            rpc::Config::default(),
            AgentDriver::default_config(),
        );
        self.summary.clones += 1;
        let is_eviction =
            |event: &NodeEvent| matches!(event, NodeEvent::Output(Output::NameConflictLost { .. }));
        while !self.sim.node(clone_node).events.iter().any(is_eviction) {
            let elapsed = self.sim.now - start;
            assert!(
                elapsed < CLONE_EVICTION_TIMEOUT,
                "the clone of n{node} was not evicted"
            );
            self.advance(SECOND / 10);
        }
        self.sim.kill(clone_node);
        self.trace(format_args!("the clone of n{node} is stopped"));
        self.wait_for_recovery();
        assert_eq!(
            self.process_id(node),
            original_id,
            "n{node} has lost its name to a clone"
        );
    }

    /// Whether the named node may have received one of the cluster's queries. A foreign node can receive a query only
    /// after taking over an address that the cluster still attributes to a member.
    pub(super) fn may_receive_queries(&self, name: &str) -> bool {
        let index = name[1..].parse().expect("a number");
        let first_foreign = self.sim.first_foreign_node;
        let is_foreign =
            (first_foreign..first_foreign.saturating_add(FOREIGN_NODE_COUNT)).contains(&index);
        index < self.nodes_created || is_foreign && self.summary.reused_addrs > 0
    }

    /// Asserts that `members` includes no foreign node.
    pub(super) fn assert_no_foreign_member(&self, node: usize, members: &[Member]) {
        let first_foreign = self.sim.first_foreign_node;
        let is_foreign = |member: &Member| {
            member.name[1..]
                .parse()
                .is_ok_and(|index: usize| index >= first_foreign)
        };
        let foreign_member = members.iter().find(|member| is_foreign(member));
        assert_eq!(
            foreign_member, None,
            "n{node} lists a member of the foreign cluster"
        );
    }

    /// Asserts that the foreign nodes list only each other as members.
    pub(super) fn assert_foreign_cluster_isolated(&self) {
        let first_foreign = self.sim.first_foreign_node;
        for node in first_foreign..first_foreign.saturating_add(FOREIGN_NODE_COUNT) {
            self.sim.serf(node).visit_members(&mut |member| {
                let index: usize = member.name[1..].parse().expect("a number");
                assert!(
                    index >= first_foreign,
                    "foreign node n{node} lists n{index}"
                );
            });
        }
    }
}
