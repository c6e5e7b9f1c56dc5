//! Nodes that the simulated cluster must keep out: a small second cluster whose nodes inherit released addresses, and a clone of
//! a member. The two clusters must never merge.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use serfling::cluster::{Cluster, Output};
use serfling::model::Member;
use serfling::node::NodeEvent;
use serfling::rpc;

use super::{Chaos, Later, SECOND};
use crate::world::Owner;

const COUNT: usize = 3;
/// Seed lists and `retry_join` refer to the nodes below this index, and would join whichever node took over their addresses.
const FIRST_UNNAMED: usize = 4;
/// Time limit for a clone to be evicted.
const CLONE_MAX: Duration = Duration::from_secs(60);

impl Chaos {
    /// Starts the second cluster, unless encryption already separates the two.
    pub(super) fn start_strangers(&mut self) {
        if self.keys.is_some() {
            return;
        }
        let first = self.options.nodes;
        self.world.strangers_from = first;
        for node in first..first + COUNT {
            self.world.spawn_from_disk(node);
            if node > first {
                self.world.join(node, first);
            }
        }
    }

    /// Schedules a released address for reuse by a node of the second cluster.
    pub(super) fn offer(&mut self, node: usize, addr: SocketAddr) {
        if self.world.strangers_from != usize::MAX && node >= FIRST_UNNAMED {
            let time = self.seconds(1, 30);
            self.after(time, Later::Reuse(addr));
        }
    }

    pub(super) fn reuse(&mut self, addr: SocketAddr) {
        let node = self.world.strangers_from + self.rng.random_range(0..COUNT);
        self.trace(format_args!("n{node}, a stranger, moves to {addr}"));
        self.world.kill(node);
        self.world.place(node, addr);
        self.world.spawn_from_disk(node);
        self.summary.reused += 1;
    }

    /// Starts a clone with a member's name and files at a different address. The clone must be evicted, and the original must
    /// stay.
    pub(super) fn clone_one(&mut self) {
        // A clone learns about the original from another member.
        if self.world.strangers_from == usize::MAX || self.world.count() < 2 {
            return;
        }
        let Some(node) = self.any_up() else { return };
        let (id, begin) = (self.id(node), self.world.now);
        let clone = self.world.strangers_from + COUNT;
        let mut config = self.world.config(clone);
        config.name = format!("n{node}");
        self.choose(clone, &mut config);
        let disk = self.world.disks[&node].clone();
        disk.configure(begin, &mut config);
        self.world.disks.insert(clone, disk);
        self.trace(format_args!("n{node} is cloned"));
        self.world
            .spawn_with(clone, config, rpc::Config::default(), Owner::config());
        self.summary.clones += 1;
        let ends = |told: &NodeEvent| matches!(told, NodeEvent::Output(Output::Evicted { .. }));
        while !self.world.node(clone).told.iter().any(ends) {
            let time = self.world.now - begin;
            assert!(time < CLONE_MAX, "the clone of n{node} stays");
            self.pass(SECOND / 10);
        }
        self.world.kill(clone);
        self.trace(format_args!("the clone of n{node} ends"));
        self.wait_for_recovery();
        assert_eq!(self.id(node), id, "n{node} has lost its name to a clone");
    }

    /// Whether the named node may have received one of the cluster's queries. The second cluster may, once one of its nodes
    /// occupies an address that is still attributed to a member.
    pub(super) fn may_hear(&self, name: &str) -> bool {
        let number = name[1..].parse().expect("a number");
        let border = self.world.strangers_from;
        let is_stranger = (border..border.saturating_add(COUNT)).contains(&number);
        number < self.nodes || is_stranger && self.summary.reused > 0
    }

    /// Checks that `members` includes no node of the second cluster.
    pub(super) fn assert_no_stranger(&self, node: usize, members: &[Member]) {
        let border = self.world.strangers_from;
        let is_stranger =
            |member: &Member| member.name[1..].parse().is_ok_and(|n: usize| n >= border);
        let met = members.iter().find(|member| is_stranger(member));
        assert_eq!(met, None, "n{node} is of both clusters");
    }

    /// Checks that the nodes of the second cluster know only each other.
    pub(super) fn assert_apart(&self) {
        let border = self.world.strangers_from;
        for node in border..border.saturating_add(COUNT) {
            self.world.serf(node).visit_members(&mut |member| {
                let number: usize = member.name[1..].parse().expect("a number");
                assert!(number >= border, "n{node}, a stranger, knows n{number}");
            });
        }
    }
}
