//! Seeds: the configured addresses and host names through which a node finds its cluster, and what a retry may do with them.
//!
//! Joining a seed merges this cluster with whichever node responds. That is intended at first, but later the address may be
//! reassigned, or the name may be pointed at another cluster. A retry therefore depends on the seed's history:
//!
//! | state of the seed | a retry |
//! |---|---|
//! | it has never led to a member, or this node is alone | joins all of its addresses |
//! | some addresses have not responded since it first led to a member | joins only those, while the name still resolves to them |
//! | a member that was found there has departed | pings that member by name at the seed's current addresses |
//! | the same, or no member's address is known (a load balancer), and an encryption key or a label identifies the cluster | joins all of its addresses |
//! | otherwise | does nothing, not even a DNS lookup |
//!
//! The first two rows let partitions that have never met find each other. The third finds a seed that restarts without joining
//! anyone, even after it was reaped. An address at which a member is alive is never dialed.

use std::net::SocketAddr;

use log::debug;
use rand::seq::IndexedRandom;

use super::retry::Retry;
use crate::gossip::action::{Action, JoinEntry, Rejoin};
use crate::gossip::context::Context;
use crate::gossip::event::GossipEvent;
use crate::gossip::membership::state::Members;
use crate::model::NodeName;

/// Most addresses and members that are tracked for one seed.
const TRACKED_MAX: usize = 16;

/// A member that was found at one of a seed's addresses.
#[derive(Debug)]
struct SeedMember {
    name: NodeName,
    addr: SocketAddr,
}

/// One entry of the seed list.
#[derive(Debug)]
pub(super) struct Seed {
    /// The entry as configured.
    entry: NodeName,
    pub(super) retry: Retry,
    /// Whether the seed has led to a member. This node counts too: all nodes usually share one seed list, and the node that a name
    /// points at must not follow the name to another cluster either.
    reached: bool,
    members: Vec<SeedMember>,
    /// Addresses that have never responded. Once the seed is reached, this list only shrinks.
    unreached: Vec<SocketAddr>,
    /// Whether [`GossipEvent::SeedFailed`] was emitted since the seed last led to a member.
    failure_reported: bool,
}

impl Seed {
    pub(super) fn new(cx: &mut Context, entry: &str) -> Self {
        // Nodes that start together should not all join at the same moment.
        let delay = cx.stagger(cx.timing.probe_timeout);
        Self {
            entry: entry.into(),
            retry: Retry::starting_with_attempt(cx, delay),
            reached: false,
            members: Vec::new(),
            unreached: Vec::new(),
            failure_reported: false,
        }
    }

    /// Whether this seed was configured as `entry`.
    pub(super) fn is(&self, entry: &str) -> bool {
        *self.entry == *entry
    }

    /// Whether a member of this name was found at one of the seed's addresses.
    pub(super) fn has_member(&self, name: &NodeName) -> bool {
        self.members.iter().any(|member| member.name == *name)
    }

    fn departed<'a>(&'a self, members: &'a Members) -> impl Iterator<Item = &'a SeedMember> {
        let known = self.members.iter();
        known.filter(|member| members.living(&member.name).is_none())
    }

    /// Starts a join if the seed's state calls for one. See the table in the module documentation.
    pub(super) fn attempt(&self, cx: &mut Context, members: &Members) {
        let has_departed = self.departed(members).next().is_some();
        let is_identified = cx.envelope.identifies_cluster();
        let only = if !self.reached
            || members.peers_active == 0
            || is_identified && (has_departed || self.members.is_empty())
        {
            None
        } else if has_departed || !self.unreached.is_empty() {
            Some(self.unreached.clone())
        } else {
            return;
        };
        debug!("memberlist: Retrying seed {}", self.entry);
        cx.act(Action::Join(Rejoin::Seed { only }, self.entry.to_string()));
    }

    /// Handles a member that is alive at `addr`. The seed may contact this node before this node reaches the seed.
    pub(super) fn handle_alive(&mut self, cx: &mut Context, name: &NodeName, addr: SocketAddr) {
        if self.unreached.contains(&addr) {
            self.unreached.retain(|unreached| *unreached != addr);
            self.add_member(name, addr);
            self.set_reached(cx, true);
        }
    }

    /// Updates the seed's state after a join. Returns whether the join made a new contact; a load balancer in front of known
    /// members responds every time.
    pub(super) fn handle_joined(
        &mut self,
        cx: &mut Context,
        members: &Members,
        entry: &JoinEntry,
    ) -> bool {
        let was_reached = self.reached;
        let (mut found, mut silent) = (Vec::new(), Vec::new());
        for addr in entry.resolved.iter().take(TRACKED_MAX) {
            match members.name_at(*addr) {
                Some(name) => found.push((name, *addr)),
                None if entry.joined.contains(addr) => {}
                None => silent.push(*addr),
            }
        }
        // A failed lookup says nothing about the seed's addresses.
        if !entry.resolved.is_empty() {
            silent.retain(|addr| !was_reached || self.unreached.contains(addr));
            self.unreached = silent;
        }
        if !found.is_empty() {
            // A departed member may still be behind one of the other addresses.
            let has_others = found.len() < entry.resolved.len();
            self.members
                .retain(|member| has_others && members.living(&member.name).is_none());
        }
        for (name, addr) in &found {
            self.add_member(name, *addr);
        }
        let joined_another = !entry.joined.is_empty() && members.peers_active > 0;
        if joined_another || !found.is_empty() {
            let found_another = found.iter().any(|(name, _)| **name != members.name);
            self.set_reached(cx, joined_another || found_another);
        } else if !entry.failures.is_empty() && !self.failure_reported {
            self.failure_reported = true;
            cx.emit(GossipEvent::SeedFailed {
                seed: self.entry.clone(),
                reason: entry.failures.join("; "),
            });
        }
        let joined_member = found.iter().any(|(_, addr)| entry.joined.contains(addr));
        joined_member || joined_another && !was_reached
    }

    /// Pairs each address that the join skipped with a departed member of this seed to ping there.
    pub(super) fn ping_targets(
        &self,
        cx: &mut Context,
        members: &Members,
        entry: &JoinEntry,
    ) -> Vec<(NodeName, SocketAddr)> {
        let departed: Vec<&SeedMember> = self.departed(members).collect();
        let mut targets = Vec::new();
        for addr in entry.withheld.iter().take(TRACKED_MAX) {
            let former_owner = departed.iter().find(|member| member.addr == *addr);
            let member = former_owner.or_else(|| departed.choose(&mut cx.rng));
            targets.extend(member.map(|member| (member.name.clone(), *addr)));
        }
        targets
    }

    fn add_member(&mut self, name: &NodeName, addr: SocketAddr) {
        self.members.retain(|member| member.name != *name);
        if self.members.len() == TRACKED_MAX {
            self.members.remove(0);
        }
        let name = name.clone();
        self.members.push(SeedMember { name, addr });
    }

    fn set_reached(&mut self, cx: &mut Context, led_to_another_node: bool) {
        self.reached = true;
        self.failure_reported = false;
        if led_to_another_node {
            cx.emit(GossipEvent::SeedAnswered(self.entry.clone()));
        }
    }
}
