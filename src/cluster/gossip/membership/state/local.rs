//! The local node's own record. This node is the authority on itself: it refutes an update about
//! itself by raising its incarnation, and raises it too for each change that it makes. Source:
//! hashicorp/memberlist, `state.go` (`refute`).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use rand::rngs::StdRng;

use super::{Membership, StepResult, UpdateOutcome};
use crate::cluster::gossip::codec::message::MembershipUpdate;
use crate::cluster::gossip::membership::record::{Departure, LOCAL_ID};
use crate::cluster::gossip::membership::transition::{INCARNATION_DISTANCE_MAX, Input};

/// Number of incarnations below `u32::MAX` that are kept free. A node that has just started accepts
/// any incarnation from a previous run that leaves this much headroom.
pub const INCARNATION_HEADROOM: u32 = 1 << 16;

/// The address that this node advertised before it moved.
///
/// Serf agents accept a new address only after the node has left at the old one, so this node
/// broadcasts such a leave.
#[derive(Debug, Clone, Copy)]
pub(super) struct FormerAddr {
    addr: SocketAddr,
    /// The incarnation reserved for the leave. It is lower than any used at the new address, so
    /// nodes that already know the new address ignore the leave.
    incarnation: u32,
}

impl Membership {
    /// Refutes an alive message about this node if it differs from what this node advertises.
    pub(super) fn apply_local_alive(
        &mut self,
        rng: &mut StdRng,
        alive: &MembershipUpdate<'_>,
        reported_addr: SocketAddr,
    ) -> StepResult {
        if self.has_left {
            return Err(UpdateOutcome::Unchanged);
        }

        let node = self.nodes.local();
        let local_addr = self.advertise_addr;
        let state = node.node_state();
        let is_stale_former_addr = |former: FormerAddr| {
            former.addr == reported_addr && alive.incarnation <= former.incarnation
        };
        if self.former_addr.is_some_and(is_stale_former_addr) {
            return Err(UpdateOutcome::Unchanged);
        }
        if local_addr != reported_addr {
            return Err(UpdateOutcome::NameConflict {
                existing: local_addr,
                conflicting: reported_addr,
                state,
            });
        }

        let is_identical =
            *node.info.meta() == *alive.meta && Some(node.versions()) == alive.versions;
        if alive.incarnation < node.state.incarnation
            || (alive.incarnation == node.state.incarnation && is_identical)
        {
            return Err(UpdateOutcome::Unchanged);
        }
        if !self.is_plausible_local_incarnation(node.state.incarnation, alive.incarnation) {
            return Err(UpdateOutcome::Implausible { authority: None });
        }
        Ok(self.refute(rng, alive.incarnation))
    }

    /// Whether `reported_incarnation` can be from the current or a previous run of the local node.
    pub(super) fn is_plausible_local_incarnation(
        &self,
        local_incarnation: u32,
        reported_incarnation: u32,
    ) -> bool {
        let distance = reported_incarnation.saturating_sub(local_incarnation);
        let leaves_headroom = reported_incarnation <= u32::MAX - INCARNATION_HEADROOM;
        distance <= INCARNATION_DISTANCE_MAX || (self.allows_incarnation_jump && leaves_headroom)
    }

    /// Raises this node's incarnation above the one in the update.
    pub(super) fn refute(&mut self, rng: &mut StdRng, reported_incarnation: u32) -> UpdateOutcome {
        let local_incarnation = self.nodes.local().state.incarnation;
        if reported_incarnation.saturating_sub(local_incarnation) > INCARNATION_DISTANCE_MAX {
            self.allows_incarnation_jump = false;
        }
        self.raise_incarnation(rng, reported_incarnation);
        UpdateOutcome::Refuted
    }

    /// Raises this node's incarnation above its current value and above `reported_incarnation`.
    /// Returns the new value.
    fn raise_incarnation(&mut self, rng: &mut StdRng, reported_incarnation: u32) -> u32 {
        let local_incarnation = self.nodes.local().state.incarnation;
        let incarnation = next_incarnation(local_incarnation.max(reported_incarnation));
        self.nodes
            .update(rng, LOCAL_ID, |local| local.state.incarnation = incarnation);
        incarnation
    }

    /// Changes the address that this node advertises, and raises its incarnation.
    pub(crate) fn set_advertise_addr(&mut self, rng: &mut StdRng, advertise_addr: SocketAddr) {
        let incarnation = self.raise_incarnation(rng, 0);
        let addr = std::mem::replace(&mut self.advertise_addr, advertise_addr);
        self.former_addr = Some(FormerAddr { addr, incarnation });
        self.bump_incarnation(rng);
    }

    /// Raises this node's incarnation without changing its metadata.
    pub(crate) fn bump_incarnation(&mut self, rng: &mut StdRng) {
        let info = Arc::clone(&self.nodes.local().info);
        self.set_meta(rng, info.meta());
    }

    /// An alive update for the local node at its former address.
    pub(crate) fn alive_at_former_addr(&self) -> Option<MembershipUpdate<'_>> {
        if self.has_left {
            return None;
        }

        let FormerAddr { addr, incarnation } = self.former_addr?;
        let local = self.nodes.local();
        Some(MembershipUpdate {
            incarnation,
            addr: Some(local.wire_addr(addr.ip())),
            port: addr.port(),
            ..local.to_update()
        })
    }

    /// Sets this node's metadata and raises its incarnation.
    pub(crate) fn set_meta(&mut self, rng: &mut StdRng, meta: &[u8]) {
        self.raise_incarnation(rng, 0);
        let versions = self.nodes.local().versions();
        let info = self.build_node_info(self.name.clone(), self.advertise_addr, meta, versions);
        self.nodes.update(rng, LOCAL_ID, |local| local.info = info);
    }

    /// Marks this node as left, after which it no longer refutes updates about itself. Returns its
    /// last incarnation.
    pub(crate) fn leave(&mut self, now: Instant, rng: &mut StdRng) -> u32 {
        self.has_left = true;
        let incarnation = self.nodes.local().state.incarnation;
        self.apply_input(
            now,
            rng,
            LOCAL_ID,
            Input::Down(Departure::Left, incarnation),
        );
        incarnation
    }
}

/// Increments an incarnation, wrapping around to 1. Peers learn of the wraparound through a
/// push/pull with this node.
pub(crate) const fn next_incarnation(incarnation: u32) -> u32 {
    match incarnation.checked_add(1) {
        Some(incremented) => incremented,
        None => 1,
    }
}
