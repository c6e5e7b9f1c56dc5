//! Seeds: the configured addresses and host names through which a node finds its cluster, and the policy for
//! retrying them.
//!
//! Joining a seed merges this cluster with whichever node responds. That is intended at first, but later the address
//! may be reassigned, or the name may be pointed at another cluster. A retry therefore depends on the seed's
//! history:
//!
//! | state of the seed | a retry |
//! |---|---|
//! | has never led to a member, or this node is alone | joins all of the seed's addresses |
//! | some addresses have not responded since the seed first led to a member | joins only those addresses, while the name still resolves to them |
//! | a member that was found at the seed has departed | pings that member by name at the seed's current addresses |
//! | an encryption key or a label identifies the cluster, and either such a member has departed or no member's address is known (a load balancer) | joins all of the seed's addresses |
//! | otherwise | does nothing, not even a DNS lookup |
//!
//! The first two rows let partitions that have never met find each other. The third finds a seed that restarts
//! without joining anyone, even after it was reaped. An address at which a member is alive is never dialed.

use std::net::SocketAddr;

use log::debug;
use rand::seq::IndexedRandom;

use super::retry::RetrySchedule;
use crate::gossip::action::{GossipAction, JoinTargetReport, ReconnectReason};
use crate::gossip::context::GossipContext;
use crate::gossip::event::GossipEvent;
use crate::gossip::membership::state::Membership;
use crate::model::NodeName;

/// Maximum number of addresses, and of members, tracked for one seed.
const TRACKED_PER_SEED_MAX: usize = 16;

/// A member that was found at one of a seed's addresses.
#[derive(Debug)]
struct SeedMember {
    name: NodeName,
    addr: SocketAddr,
}

/// One entry of the seed list.
#[derive(Debug)]
pub(super) struct Seed {
    /// The address or host name as configured.
    entry: NodeName,
    pub(super) retry: RetrySchedule,
    /// Whether a member has been found at one of the seed's addresses. The local node counts too: all nodes usually
    /// share one seed list, so the seed node finds only itself. If that did not count, the seed node would keep
    /// joining its own host name, even after the name was pointed at another cluster.
    is_reached: bool,
    /// The members that were found at the seed's addresses, oldest first.
    members: Vec<SeedMember>,
    /// Addresses that have never responded. Once the seed is reached, this list only shrinks.
    unreached_addrs: Vec<SocketAddr>,
    /// Whether [`GossipEvent::SeedFailed`] was emitted since the seed last led to a member.
    is_failure_reported: bool,
}

impl Seed {
    pub(super) fn new(cx: &mut GossipContext, entry: &str) -> Self {
        // Nodes that start together should not all join at the same moment.
        let delay = cx.random_fraction_of(cx.timing.probe_timeout);
        Self {
            entry: entry.into(),
            retry: RetrySchedule::with_initial_attempt(cx, delay),
            is_reached: false,
            members: Vec::new(),
            unreached_addrs: Vec::new(),
            is_failure_reported: false,
        }
    }

    /// Whether this seed was configured as `entry`.
    pub(super) fn is_configured_as(&self, entry: &str) -> bool {
        *self.entry == *entry
    }

    /// Whether a member of this name was found at one of the seed's addresses.
    pub(super) fn has_member(&self, name: &NodeName) -> bool {
        self.members.iter().any(|member| member.name == *name)
    }

    /// The members that were found at this seed and have since failed or left.
    fn departed_members<'a>(
        &'a self,
        members: &'a Membership,
    ) -> impl Iterator<Item = &'a SeedMember> {
        let seed_members = self.members.iter();
        seed_members.filter(|member| members.live_member(&member.name).is_none())
    }

    /// Starts a join if the seed's state calls for one. See the table in the module documentation.
    pub(super) fn start_attempt(&self, cx: &mut GossipContext, members: &Membership) {
        let has_departed = self.departed_members(members).next().is_some();
        let is_cluster_identified = cx.envelope.rejects_other_clusters();
        // `None` joins all addresses. An empty list only resolves the seed, so that departed members can be pinged.
        let allowed_addrs = if !self.is_reached
            || members.live_peer_count == 0
            || is_cluster_identified && (has_departed || self.members.is_empty())
        {
            None
        } else if has_departed || !self.unreached_addrs.is_empty() {
            Some(self.unreached_addrs.clone())
        } else {
            return;
        };
        debug!("memberlist: Retrying seed {}", self.entry);
        cx.queue_action(GossipAction::Join(
            ReconnectReason::Seed { allowed_addrs },
            self.entry.to_string(),
        ));
    }

    /// Handles a member that is alive at `addr`. The seed may contact this node before this node reaches the seed.
    pub(super) fn handle_alive(
        &mut self,
        cx: &mut GossipContext,
        name: &NodeName,
        addr: SocketAddr,
    ) {
        if self.unreached_addrs.contains(&addr) {
            self.unreached_addrs
                .retain(|unreached_addr| *unreached_addr != addr);
            self.add_member(name, addr);
            self.mark_reached(cx, true);
        }
    }

    /// Updates the seed's state after a join. Returns whether the join reached a node that this node was not
    /// connected to. A successful join does not imply that, because a load balancer in front of known members
    /// responds every time.
    pub(super) fn handle_join_completed(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        entry: &JoinTargetReport,
    ) -> bool {
        let was_reached = self.is_reached;
        let (mut found_members, mut unresponsive_addrs) = (Vec::new(), Vec::new());
        for addr in entry.resolved_addrs.iter().take(TRACKED_PER_SEED_MAX) {
            match members.live_member_name_at(*addr) {
                Some(name) => found_members.push((name, *addr)),
                None if entry.joined_addrs.contains(addr) => {}
                None => unresponsive_addrs.push(*addr),
            }
        }
        // A failed lookup gives no information about the seed's addresses.
        if !entry.resolved_addrs.is_empty() {
            unresponsive_addrs.retain(|addr| !was_reached || self.unreached_addrs.contains(addr));
            self.unreached_addrs = unresponsive_addrs;
        }
        if !found_members.is_empty() {
            // Replace the stored members with those just found. If no member was found at some of the addresses, keep
            // the departed members, because they may come back at those addresses.
            let has_other_addrs = found_members.len() < entry.resolved_addrs.len();
            self.members
                .retain(|member| has_other_addrs && members.live_member(&member.name).is_none());
        }
        for (name, addr) in &found_members {
            self.add_member(name, *addr);
        }
        let has_joined_peer = !entry.joined_addrs.is_empty() && members.live_peer_count > 0;
        if has_joined_peer || !found_members.is_empty() {
            let has_found_peer = found_members.iter().any(|(name, _)| **name != members.name);
            self.mark_reached(cx, has_joined_peer || has_found_peer);
        } else if !entry.failures.is_empty() && !self.is_failure_reported {
            self.is_failure_reported = true;
            cx.emit(GossipEvent::SeedFailed {
                seed: self.entry.clone(),
                reason: entry.failures.join("; "),
            });
        }
        let has_joined_found_member = found_members
            .iter()
            .any(|(_, addr)| entry.joined_addrs.contains(addr));
        has_joined_found_member || has_joined_peer && !was_reached
    }

    /// Chooses a departed member to ping by name at each address that the join did not dial. The address's former
    /// owner is preferred.
    pub(super) fn pick_ping_targets(
        &self,
        cx: &mut GossipContext,
        members: &Membership,
        entry: &JoinTargetReport,
    ) -> Vec<(NodeName, SocketAddr)> {
        let departed: Vec<&SeedMember> = self.departed_members(members).collect();
        let mut targets = Vec::new();
        for addr in entry.skipped_addrs.iter().take(TRACKED_PER_SEED_MAX) {
            let former_owner = departed.iter().find(|member| member.addr == *addr);
            let member = former_owner.or_else(|| departed.choose(&mut cx.rng));
            targets.extend(member.map(|member| (member.name.clone(), *addr)));
        }
        targets
    }

    fn add_member(&mut self, name: &NodeName, addr: SocketAddr) {
        self.members.retain(|member| member.name != *name);
        if self.members.len() == TRACKED_PER_SEED_MAX {
            self.members.remove(0);
        }
        let name = name.clone();
        self.members.push(SeedMember { name, addr });
    }

    /// Records that the seed has led to a member. The delegate is notified only if that member is not this node.
    fn mark_reached(&mut self, cx: &mut GossipContext, led_to_another_node: bool) {
        self.is_reached = true;
        self.is_failure_reported = false;
        if led_to_another_node {
            cx.emit(GossipEvent::SeedReached(self.entry.clone()));
        }
    }
}
