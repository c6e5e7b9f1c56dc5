//! The updates that this node broadcasts about itself: new metadata, a new address and its leave.

use std::net::SocketAddr;
use std::time::Instant;

use crate::cluster::gossip::BroadcastToken;
use crate::cluster::gossip::codec::message::{GossipMessage, MembershipUpdate};
use crate::cluster::gossip::dissemination::BroadcastOptions;
use crate::cluster::gossip::dissemination::direct::RECEIVERS_MAX;
use crate::cluster::gossip::membership::list::MemberList;
use crate::cluster::gossip::membership::record::LOCAL_ID;
use crate::cluster::gossip::timing::GossipTimer;
use crate::cluster::gossip::{Gossip, GossipEvent};

/// Time that other nodes need to validate an address change, in probe timeouts.
const ADDRESS_CHANGE_PROBE_TIMEOUTS: u32 = 6;
/// Time for one step of an address change to spread, in gossip intervals.
const ADDRESS_CHANGE_STEP_ROUNDS: u32 = 2;

impl Gossip {
    /// Sets this node's metadata and broadcasts it with `token`. Nothing is broadcast after a
    /// leave, because the alive message would revive the node.
    pub fn set_meta(&mut self, now: Instant, meta: &[u8], token: BroadcastToken) {
        self.cx.now = now;
        if self.members.has_left {
            self.cx.emit(GossipEvent::BroadcastDone(token));
            return;
        }
        self.members.set_meta(&mut self.cx.rng, meta);
        let options = BroadcastOptions {
            token: Some(token),
            is_direct: true,
            ..BroadcastOptions::default()
        };
        self.broadcast_alive(LOCAL_ID, options);
        self.publish_member_changes();
        self.execute_actions();
    }

    /// Advertises another address from now on.
    ///
    /// serfling nodes accept the new address once this node acks there and no longer at the old
    /// address. memberlist accepts an address change only from a node that has left, so this node
    /// then leaves at the old address and rejoins at the new one. Nodes that have already accepted
    /// the new address ignore that sequence.
    pub fn set_advertise_addr(&mut self, now: Instant, advertise_addr: SocketAddr) {
        self.cx.now = now;
        if self.members.has_left || advertise_addr == self.members.advertise_addr {
            return;
        }
        // Only members on this host can know a loopback address, and no others must learn it.
        let may_be_known =
            !self.members.advertise_addr.ip().is_loopback() || self.members.live_peer_count() > 0;
        self.members
            .set_advertise_addr(&mut self.cx.rng, advertise_addr);
        self.reconnector.restart_schedules(now);
        self.broadcast_alive(LOCAL_ID, BroadcastOptions::default());
        self.publish_member_changes();

        if may_be_known {
            let deadline = now + self.cx.timing.probe_timeout * ADDRESS_CHANGE_PROBE_TIMEOUTS;
            self.cx
                .timers
                .insert(deadline, GossipTimer::AnnounceFormerAddr);
        }
        self.execute_actions();
    }

    /// First step of an address change for Serf agents: sends them an alive message with the former
    /// address, because memberlist ignores the leave of a node that it considers failed.
    ///
    /// The message must not become a rumor. A serfling node that knows the new address would take
    /// it for a conflict and ping this node, whose ack would carry the rumor again.
    pub(crate) fn announce_former_addr(&mut self) {
        if let Some(former_alive) = self.members.alive_at_former_addr() {
            let alive = GossipMessage::Update(former_alive).to_bytes();
            for agent in MemberList(&self.members).serf_agents().take(RECEIVERS_MAX) {
                self.cx.send_without_rumors(agent.socket_addr(), &alive);
            }
            self.schedule_address_change_step(GossipTimer::LeaveFormerAddr);
        }
    }

    /// Second step of an address change: broadcasts a leave for the former address.
    pub(crate) fn leave_former_addr(&mut self) {
        if let Some(former_alive) = self.members.alive_at_former_addr() {
            self.broadcast_leave(former_alive.incarnation);
            self.schedule_address_change_step(GossipTimer::RejoinAtNewAddr);
        }
    }

    /// Schedules the next step of an address change for when the previous update has spread. The
    /// delay is needed because memberlist handles an alive message first if several updates arrive
    /// together.
    fn schedule_address_change_step(&mut self, step: GossipTimer) {
        let deadline = self.cx.now + self.cx.timing.gossip_interval * ADDRESS_CHANGE_STEP_ROUNDS;
        self.cx.timers.insert(deadline, step);
    }

    /// Last step of an address change: rejoins at the new address.
    pub(crate) fn rejoin_at_new_addr(&mut self) {
        if !self.members.has_left {
            // The higher incarnation makes nodes that already know the address rebroadcast it.
            self.members.bump_incarnation(&mut self.cx.rng);
            self.broadcast_alive(LOCAL_ID, BroadcastOptions::default());
        }
    }

    /// Leaves the cluster, after which this node no longer refutes updates about itself. The leave
    /// is sent directly to all members.
    pub fn leave(&mut self, now: Instant) {
        self.cx.now = now;
        if self.members.has_left {
            return;
        }
        self.prober.cancel(&mut self.cx);
        self.validator.stop(&mut self.cx);
        self.reconnector.stop();
        let incarnation = self.members.leave(now, &mut self.cx.rng);
        self.cx.stats.dead += 1;
        self.broadcast_leave(incarnation);
        self.publish_member_changes();
        self.execute_actions();
    }

    fn broadcast_leave(&mut self, incarnation: u32) {
        let local_name = &self.members.name;
        let update = MembershipUpdate::dead(local_name, incarnation, local_name);
        let leave = GossipMessage::Update(update).to_bytes();
        let options = BroadcastOptions {
            is_direct: true,
            ..BroadcastOptions::default()
        };
        self.queue_membership_broadcast(LOCAL_ID, leave, options);
    }
}
