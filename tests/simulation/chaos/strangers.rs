//! Machines that the simulated cluster must keep out. A small cluster beside it, whose nodes get addresses that others
//! have left: the two never meet. And a clone of a member.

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
/// Operators and seeds name the nodes before this one by their addresses. Whoever is there is joined.
const FIRST_UNNAMED: usize = 4;
/// How long a clone may stay.
const CLONE_MAX: Duration = Duration::from_secs(60);

impl Chaos {
    /// Starts the other cluster, unless keys keep the two apart.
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

    /// A node has left this address. Perhaps a stranger gets it later.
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

    /// Starts a second machine with a member's name and files, at its own address. It must end, and the member stay.
    pub(super) fn clone_one(&mut self) {
        // A clone learns of the member from another one.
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
        self.get_well();
        assert_eq!(self.id(node), id, "n{node} has lost its name to a clone");
    }

    /// Whether the node of this name can have heard a query of the cluster. Strangers can once one of them has an address at which a
    /// member is still thought to be.
    pub(super) fn may_hear(&self, name: &str) -> bool {
        let number = name[1..].parse().expect("a number");
        let border = self.world.strangers_from;
        let is_stranger = (border..border.saturating_add(COUNT)).contains(&number);
        number < self.nodes || is_stranger && self.summary.reused > 0
    }

    /// Checks that a node has met none of the strangers.
    pub(super) fn assert_no_stranger(&self, node: usize, members: &[Member]) {
        let border = self.world.strangers_from;
        let is_stranger =
            |member: &Member| member.name[1..].parse().is_ok_and(|n: usize| n >= border);
        let met = members.iter().find(|member| is_stranger(member));
        assert_eq!(met, None, "n{node} is of both clusters");
    }

    /// Checks that the strangers know only each other.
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
