//! Nodes that must never become members of the cluster under test.
//!
//! A small *foreign* cluster takes over addresses that members have released, and the two clusters
//! must not merge. A *clone* starts with a copy of a member's name and files, and must lose the
//! name conflict.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use rand::RngExt;
use serfling::internal::cluster::Output;
use serfling::internal::model::Member;
use serfling::internal::server::core::NodeEvent;

use super::operator::SEED_NODE_COUNT_MAX;
use super::{ChaosRun, DeferredAction, SECOND};
use crate::simulator::Simulation;

const FOREIGN_NODE_COUNT: usize = 3;
/// The time within which a clone must lose the name conflict with its original.
const NAME_CONFLICT_TIMEOUT: Duration = Duration::from_secs(60);

impl ChaosRun {
    /// Starts the foreign cluster, unless encryption would keep the two clusters apart anyway.
    pub(super) fn start_foreign_cluster(&mut self) {
        if self.key_operator.is_some() {
            return;
        }
        let first_foreign = self.created_node_count;
        self.sim.first_foreign_node = Some(first_foreign);
        for node in first_foreign..first_foreign + FOREIGN_NODE_COUNT {
            self.sim.spawn_from_disk(node);
            if node > first_foreign {
                self.sim.join(node, first_foreign);
            }
        }
    }

    /// The indexes of the foreign cluster's nodes. Empty if the run has no foreign cluster.
    fn foreign_nodes(&self) -> Range<usize> {
        self.sim
            .first_foreign_node
            .map_or(0..0, |first| first..first + FOREIGN_NODE_COUNT)
    }

    /// Whether a node is outside the cluster under test: a foreign node or a clone.
    pub(super) fn is_foreign(&self, node: usize) -> bool {
        self.sim
            .first_foreign_node
            .is_some_and(|first| node >= first)
    }

    /// Schedules an address that `node` has released for reuse by a foreign node. The addresses of
    /// seeds are never reused, because the other nodes would legitimately join the new owner.
    pub(super) fn schedule_address_reuse(&mut self, node: usize, addr: SocketAddr) {
        if self.sim.first_foreign_node.is_some() && node >= SEED_NODE_COUNT_MAX {
            let delay = self.pick_duration(1..=30);
            self.schedule(delay, DeferredAction::ReuseAddress(addr));
        }
    }

    /// Restarts a random foreign node at `addr`, unless a client's request to join that address is
    /// still waiting. Such a join would legitimately merge the clusters.
    pub(super) fn reuse_address(&mut self, addr: SocketAddr) {
        if self.clients.values().any(|client| client.is_joining(addr)) {
            return;
        }
        let node = self.foreign_nodes().start + self.rng.random_range(0..FOREIGN_NODE_COUNT);
        self.trace(format_args!("foreign node n{node} moves to {addr}"));
        self.sim.kill(node);
        self.sim.assign_address(node, addr);
        self.sim.spawn_from_disk(node);
        self.summary.reused_addr_count += 1;
    }

    /// Starts a clone with a member's name and files at a different address. The clone must lose
    /// the name conflict, and the original must keep running.
    pub(super) fn assert_clone_loses_name_conflict(&mut self) {
        // The clone uses an index after the foreign cluster, so that cluster must exist. A second
        // member is needed to tell the clone about the original.
        if self.sim.first_foreign_node.is_none() || self.sim.running_count() < 2 {
            return;
        }
        let Some(node) = self.pick_responsive_node() else {
            return;
        };
        let original_id = self.process_id(node);
        let started_at = self.sim.now;
        let clone_node = self.foreign_nodes().end;
        let mut config = self.sim.default_config(clone_node);
        config.name = format!("n{node}").into();
        self.configure_node(clone_node, &mut config);
        let disk = self.sim.disks[&node].clone();
        disk.load_into_config(started_at, &mut config);
        self.sim.disks.insert(clone_node, disk);
        self.trace(format_args!("n{node} is cloned"));
        self.sim.spawn_with_config(clone_node, config);
        self.summary.clone_count += 1;
        let is_conflict_lost =
            |event: &NodeEvent| matches!(event, NodeEvent::Output(Output::NameConflictLost { .. }));
        while !self
            .sim
            .process(clone_node)
            .app
            .events
            .iter()
            .any(is_conflict_lost)
        {
            let elapsed = self.sim.now - started_at;
            assert!(
                elapsed < self.scale_timeout(NAME_CONFLICT_TIMEOUT),
                "the clone of n{node} did not lose the name conflict"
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

    /// Whether the named node may have received one of the cluster's queries. A foreign node can
    /// receive a query only after taking over an address that the cluster still attributes to a
    /// member.
    pub(super) fn may_receive_queries(&self, name: &str) -> bool {
        let node = Simulation::node_index(name);
        let is_foreign = self.foreign_nodes().contains(&node);
        node < self.created_node_count || is_foreign && self.summary.reused_addr_count > 0
    }

    /// Asserts that `members` includes no foreign node.
    pub(super) fn assert_no_foreign_member(&self, node: usize, members: &[Member]) {
        let foreign_member = members
            .iter()
            .find(|member| self.is_foreign(Simulation::node_index(member.name())));
        assert_eq!(
            foreign_member, None,
            "n{node} lists a member of the foreign cluster"
        );
    }

    /// Asserts that the foreign nodes list only each other as members.
    pub(super) fn assert_foreign_cluster_isolated(&self) {
        for node in self.foreign_nodes() {
            self.sim.serf(node).visit_members(&mut |member| {
                let peer = Simulation::node_index(member.name());
                assert!(self.is_foreign(peer), "foreign node n{node} lists n{peer}");
            });
        }
    }
}
