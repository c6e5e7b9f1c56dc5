//! The member list and the network coordinates, as this node sees them.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::cluster::serf::coordinate::CoordinateTracker;
use crate::cluster::serf::{Serf, diagnostics};
use crate::model::{Coordinate, Member, MemberStatus, StatusChange};

impl Serf {
    /// Returns all members, including this node. The entries share their data with the cluster's
    /// own copies.
    pub fn members(&self) -> Vec<Member> {
        let mut members = Vec::with_capacity(self.member_count());
        self.visit_members(&mut |member| members.push(member.clone()));
        members
    }

    /// Lists `member` as it is, without an exchange of messages. For tests and benchmarks.
    #[cfg(feature = "internal")]
    pub fn put(&mut self, member: Member) {
        self.cx.gossip.put_member(member);
        self.process_pending();
    }

    /// Returns the local node's member entry.
    pub fn local_member(&self) -> &Member {
        &self.local_member
    }

    /// Returns a counter that increases with every change visible through
    /// [`visit_members`](Self::visit_members).
    ///
    /// The RPC server uses it to invalidate its cached `members` response.
    pub fn members_version(&self) -> u64 {
        self.cx.gossip.members().version()
    }

    /// Visits every member, this node included, in a stable order.
    pub fn visit_members(&self, visit: &mut dyn FnMut(&Member)) {
        for member in self.cx.gossip.members().iter() {
            visit(&member);
        }
    }

    /// Number of members of any status.
    pub fn member_count(&self) -> usize {
        self.cx.gossip.members().member_count()
    }

    /// Looks up a member by name.
    pub fn member(&self, name: &str) -> Option<Member> {
        self.cx.gossip.members().get(name)
    }

    /// Returns when a member's status last changed, which member reported the change, and the cause
    /// of a failure, if known.
    pub fn last_status_change(&self, node: &str) -> Option<StatusChange> {
        let status_change = self.cx.gossip.members().last_status_change(node)?;
        let member = self.cx.gossip.members().get(node);
        let has_failed = member.is_some_and(|member| member.status == MemberStatus::Failed);
        let reason = if has_failed {
            diagnostics::describe_failure(&self.cx, node)
        } else {
            None
        };
        Some(StatusChange {
            reason,
            ..status_change
        })
    }

    /// Visits the name of each suspected member, with the names of the members that suspect it of
    /// having failed.
    pub fn visit_suspects(&self, visit: &mut dyn FnMut(&str, &[Box<str>])) {
        for (name, accusers) in self.cx.gossip.suspects() {
            visit(name, accusers);
        }
    }

    /// Returns a node's network coordinate, if known.
    pub fn coordinate(&self, node: &str) -> Option<&Coordinate> {
        let coordinates = self.coordinates.as_ref()?;
        if node == self.cx.config.name {
            return Some(coordinates.local());
        }
        coordinates.peer(node)
    }

    /// Returns a counter that increases whenever a network coordinate changes.
    pub(crate) fn coordinates_version(&self) -> u64 {
        let coordinates = self.coordinates.as_ref();
        coordinates.map_or(0, CoordinateTracker::update_count)
    }

    /// Estimates the round-trip time to another node from the network coordinates.
    pub(crate) fn estimated_rtt(&self, node: &str) -> Option<Duration> {
        let coordinates = self.coordinates.as_ref()?;
        let rtt = coordinates.local().distance_to(coordinates.peer(node)?)?;
        (!rtt.is_zero()).then_some(rtt)
    }

    /// Sets the subnets of the interface with the advertised address, for protected mode.
    pub(crate) fn set_on_link_networks(&mut self, networks: Vec<crate::model::Cidr>) {
        self.cx.gossip.set_on_link_networks(networks);
    }

    /// Changes the advertised address. Other members accept the change once this node responds at
    /// the new address and no longer at the old address.
    pub fn set_advertise_addr(&mut self, now: Instant, addr: SocketAddr) {
        self.set_now(now);
        self.cx.gossip.set_advertise_addr(now, addr);
        self.process_pending();
    }
}
