//! Applies claims about nodes to the membership table, and propagates each change to the other components: suspicion timers,
//! dissemination, the journal and the delegate. No other code reacts to a change of the table.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use log::{debug, info, warn};

use crate::gossip::action::Exchange;
use crate::gossip::anti_entropy::merge::{Listed, Merge, Step, Stop};
use crate::gossip::codec::message::{Claim, Message, NodeState};
use crate::gossip::codec::stream::PushPull;
use crate::gossip::diagnostics::journal::{Observation, TcpOutcome};
use crate::gossip::dissemination::{BroadcastOptions, BroadcastToken, Queue};
use crate::gossip::membership::state::{Change, Trust};
use crate::gossip::membership::table::{LOCAL, Node, NodeId};
use crate::gossip::timing::Timer;
use crate::gossip::{Gossip, GossipEvent};
use crate::model::{NodeInfo, NodeName};

/// Time that other nodes need to validate an address change, in probe timeouts.
const PROBE_TIMEOUTS_TO_MOVE: u32 = 6;

/// Which changes are rebroadcast as rumors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rebroadcast {
    /// Every change.
    All,
    /// Every change except a new member. A change to a known member must replace any queued rumor about that member.
    ExceptNewMembers,
    /// Every change except a failure, which only this node should believe.
    ExceptFailures,
}

/// Claims.
impl Gossip {
    /// Handles a claim about a node.
    pub(crate) fn handle_claim(
        &mut self,
        claim: &Claim<'_>,
        trust: Trust,
        rebroadcast: Rebroadcast,
    ) {
        if trust == Trust::Hearsay
            && let Some(mute_at) = self.reconnect.mute_at(&claim.node)
            && self
                .validator
                .check_return(&mut self.cx, &self.members, claim, mute_at)
        {
            return;
        }
        let rebroadcasts = rebroadcast != Rebroadcast::ExceptNewMembers
            || self.members.nodes.find(&claim.node).is_some();
        let now = self.cx.now;
        let rng = &mut self.cx.rng;
        match self.members.apply(now, rng, claim, trust) {
            Change::Nothing => self.refute_again(claim),
            Change::Invalid => self.cx.counters.malformed += 1,
            Change::Refused(reason) => {
                warn!(
                    "memberlist: ignoring alive message for '{}': {reason}",
                    claim.node
                );
            }
            Change::Conflict {
                existing,
                other,
                state,
            } => self.handle_conflict(claim, (existing, other), state),
            Change::Disbelieved { ask } => {
                self.cx.counters.implausible_updates += 1;
                warn!(
                    "memberlist: Ignoring an update about {} with incarnation {}: too far ahead of the known incarnation",
                    claim.node, claim.incarnation
                );
                if let Some(id) = ask {
                    self.validator.ask_source(&mut self.cx, &self.members, id);
                }
            }
            Change::Refuted => self.refuted(claim),
            Change::Lives {
                id,
                returned,
                updated,
                moved_from,
            } => {
                self.cx.counters.alive += 1;
                if self.suspicions.end(&mut self.cx, id) {
                    self.cx
                        .record(&self.members, &claim.node, Observation::Refuted);
                }
                if returned && let Some(node) = self.members.nodes.get_mut(id) {
                    node.since = self.dissemination.next_number();
                }
                if let Some(from) = moved_from {
                    self.note_moved(&claim.node, id, from);
                }
                if rebroadcasts {
                    self.broadcast_alive(id, BroadcastOptions::default());
                }
                if returned {
                    self.emit_node(id, GossipEvent::Alive);
                    self.start_timers();
                } else if updated || moved_from.is_some() {
                    self.emit_node(id, GossipEvent::Updated);
                }
                self.bound_unverified();
            }
            Change::Suspected(id) => {
                self.cx.counters.suspect += 1;
                self.note_suspected(claim);
                let nodes = self.members.nodes.len();
                self.suspicions.start(&mut self.cx, nodes, id, &claim.from);
                self.pass_on(id, claim);
            }
            Change::SuspectedAgain(id) => {
                if self.suspicions.confirm(&mut self.cx, id, &claim.from) {
                    self.note_suspected(claim);
                    self.pass_on(id, claim);
                }
            }
            Change::Gone { id, left } => {
                self.cx.counters.dead += 1;
                self.suspicions.end(&mut self.cx, id);
                if let Some(node) = self.members.get(id) {
                    self.paths.forget(node.info.socket_addr());
                    self.streamed_messages.forget(node.info.socket_addr());
                }
                if rebroadcast != Rebroadcast::ExceptFailures {
                    self.pass_on(id, claim);
                }
                self.emit_gone(id, left, self.known_name(&claim.from));
            }
            Change::AccusedAgain(id) => self.pass_on(id, claim),
        }
    }

    /// Handles an alive message whose address differs from the known one.
    fn handle_conflict(
        &mut self,
        claim: &Claim<'_>,
        (existing, other): (SocketAddr, SocketAddr),
        state: NodeState,
    ) {
        let name = &*claim.node;
        self.validator
            .check_move(&mut self.cx, &self.members, claim);
        if *name == *self.members.name {
            self.greetings.handle_name_conflict();
        }
        if state == NodeState::Dead {
            // If the new address is unreachable, this is the only trace of the member's return.
            let observation = Observation::HeardFrom(other);
            return self.cx.record(&self.members, name, observation);
        }
        let both = Observation::NameConflict(Box::new((existing, other)));
        self.cx.record(&self.members, name, both);
        log::error!(
            "memberlist: Conflicting address for {name}. Mine: {existing} Theirs: {other} Old state: {state:?}"
        );
        self.cx.emit(GossipEvent::Conflict {
            name: name.into(),
            existing,
            other,
        });
        // A multihomed node answers at both addresses, so only the node itself can settle which one it advertises.
        if let Some(id) = self.members.nodes.find(name)
            && id != LOCAL
            && state == NodeState::Alive
        {
            self.validator.ask_source(&mut self.cx, &self.members, id);
        }
    }

    fn note_suspected(&mut self, claim: &Claim<'_>) {
        let by = Observation::Suspected((&*claim.from).into(), claim.extensions.tcp);
        self.cx.record(&self.members, &claim.node, by);
    }

    fn note_moved(&mut self, name: &str, id: NodeId, from: SocketAddr) {
        let to = self.members.get(id).map(|node| node.info.socket_addr());
        let to = to.unwrap_or(from);
        let moved = Observation::AddressChanged(Box::new((from, to)));
        self.cx.record(&self.members, name, moved);
        info!("memberlist: Updating address for left or failed node {name} from {from} to {to}");
        self.paths.forget(from);
    }

    /// Starts the timers for probes, push/pulls and gossip, which stop while this node is alone.
    fn start_timers(&mut self) {
        if self.members.peers_active == 0 || self.members.left {
            return;
        }
        self.probes.arm(&mut self.cx);
        self.scheduler.arm(&mut self.cx);
        self.dissemination.resume(&mut self.cx, &self.members);
    }

    /// Evicts random unverified members while they exceed their limits. At that point, most of them are spoofed.
    fn bound_unverified(&mut self) {
        let limits = self.members.unverified_limits;
        while self.unverified() > limits.count
            || self.members.nodes.unverified_bytes() > limits.bytes
        {
            let unverified = |_, node: &Node| !node.answered;
            let picked = self.members.nodes.pick(&mut self.cx.rng, 1, unverified);
            let Some(node) = picked.first().and_then(|id| {
                self.suspicions.end(&mut self.cx, *id);
                self.members.forget(*id)
            }) else {
                return;
            };
            self.paths.forget(node.info.socket_addr());
            self.cx.counters.unverified_evicted += 1;
            let name = node.info.name.clone();
            debug!(
                "memberlist: Evicting unverified member {name}: too many members have never responded"
            );
            self.cx.emit(GossipEvent::Forgotten(name));
        }
    }

    /// Broadcasts that this node has refuted a claim.
    fn refuted(&mut self, claim: &Claim<'_>) {
        self.cx.counters.refuted += 1;
        if claim.state != NodeState::Alive {
            self.note_suspected(claim);
        }
        let Claim { node, from, .. } = claim;
        match claim.state {
            NodeState::Alive => warn!("memberlist: Refuting an alive message for '{node}'"),
            NodeState::Suspect => {
                warn!("memberlist: Refuting a suspect message (from: {from})");
            }
            NodeState::Dead | NodeState::Left => {
                warn!("memberlist: Refuting a dead message (from: {from})");
            }
        }
        // The accusation may be caused by a problem at this node.
        self.cx.awareness.worsen(1);
        self.broadcast_alive(LOCAL, BroadcastOptions::default());
    }

    /// Repeats this node's refutation if an outdated accusation arrives after the last retransmission. In a hub-and-spoke network,
    /// most transmissions of a spoke are lost.
    fn refute_again(&mut self, claim: &Claim<'_>) {
        let members = &self.members;
        if claim.state != NodeState::Alive
            && *claim.node == *members.name
            && !members.left
            && !self.dissemination.has_update(&members.name)
        {
            self.broadcast_alive(LOCAL, BroadcastOptions::default());
        }
    }

    /// Suspects another node.
    pub(crate) fn suspect(&mut self, name: &str, incarnation: u32, tcp: TcpOutcome) {
        let me = self.members.name.clone();
        let mut suspect = Claim::suspect(name, incarnation, &me);
        suspect.extensions.tcp = tcp;
        self.handle_claim(&suspect, Trust::Hearsay, Rebroadcast::All);
    }

    /// Declares a member failed because its suspicion has timed out.
    ///
    /// If this node was isolated during the suspicion, the member had no chance to refute it. The verdict then stays local: once the
    /// network is back, a rumor would make every node report a live member as failed.
    pub(crate) fn end_suspicion(&mut self, id: NodeId) {
        let ended = self.suspicions.handle_timeout(&mut self.cx, id);
        let (Some((since, confirmations)), Some(node)) = (ended, self.members.get(id)) else {
            return;
        };
        let incarnation = node.incarnation;
        let name = node.info.name.clone();
        info!(
            "memberlist: Marking {name} as failed, suspect timeout reached ({confirmations} peer confirmations)"
        );
        let me = self.members.name.clone();
        let dead = Claim::dead(&name, incarnation, &me);
        let rebroadcast = if self.probes.was_isolated_since(&self.cx, since) {
            Rebroadcast::ExceptFailures
        } else {
            Rebroadcast::All
        };
        self.handle_claim(&dead, Trust::Hearsay, rebroadcast);
    }
}

/// Merging push/pull states.
impl Gossip {
    /// Merges one time slice of a state, or a few small states.
    pub(crate) fn merge_some(&mut self) {
        let mut held = 0;
        loop {
            let merges = &mut self.push_pulls.merges;
            let Some(merge) = merges.take_next(&self.cx, &mut self.members, &mut held) else {
                return;
            };
            self.merge_part(merge);
        }
    }

    fn merge_part(&mut self, mut merge: Merge) {
        let rebroadcast = if merge.spreads_new_members(self.push_pulls.is_known_to_one()) {
            Rebroadcast::All
        } else {
            Rebroadcast::ExceptNewMembers
        };
        let stop = loop {
            match merge.step(&mut self.cx, &self.members) {
                Step::Next => {}
                Step::Apply(listed) => self.merge_node(listed, rebroadcast),
                Step::Stop(stop) => break stop,
            }
        };
        match stop {
            Stop::Pause => return self.push_pulls.merges.put_back(merge),
            Stop::Refused(error) => {
                return self.exchange_failed(merge.give_up(), &error.to_string());
            }
            Stop::End => {}
        }
        if let Some((exchange, state)) = self.push_pulls.merges.end(merge) {
            self.finish_merge(exchange, state);
        }
    }

    /// Passes the rest of a merged state to the delegate, and completes the join that it belongs to.
    fn finish_merge(&mut self, exchange: Exchange, state: PushPull) {
        self.cx.counters.push_pulls += 1;
        self.push_pulls.handle_merged(&exchange);
        let join = state.is_join() || matches!(exchange, Exchange::Join(_));
        let state = state.into_user_state();
        let unasked =
            matches!(exchange, Exchange::Incoming(_)) && self.push_pulls.needs_proof(&self.cx);
        if !state.is_empty() {
            self.cx.emit(GossipEvent::RemoteState {
                state,
                join,
                unasked,
            });
        }
        if let Exchange::Join(attempt) = exchange {
            let (cx, members) = (&mut self.cx, &self.members);
            self.joins.handle_dialled(cx, members, attempt);
        }
    }

    fn merge_node(&mut self, listed: Listed<'_>, rebroadcast: Rebroadcast) {
        let me = self.members.name.clone();
        let mut claim = listed.claim;
        let trust = if listed.is_authoritative {
            Trust::Own
        } else {
            Trust::Hearsay
        };
        match claim.state {
            NodeState::Alive => {}
            NodeState::Left => claim.from = claim.node.clone(),
            // A node that others declare dead is only suspected here, so that it can refute.
            NodeState::Dead | NodeState::Suspect => {
                (claim.state, claim.from) = (NodeState::Suspect, Cow::Borrowed(&*me));
            }
        }
        self.handle_claim(&claim, trust, rebroadcast);
        if listed.has_answered {
            self.set_answered(&claim.node);
        }
        if let Some(implementation) = listed.implementation {
            self.members.set_implementation(&claim.node, implementation);
        }
    }
}

/// This node's own claims.
impl Gossip {
    /// Sets this node's metadata and broadcasts it with `token`. Nothing is broadcast after a leave, because the alive message
    /// would revive the node.
    pub fn set_meta(&mut self, now: Instant, meta: &[u8], token: BroadcastToken) {
        self.cx.now = now;
        if self.members.left {
            return self.cx.emit(GossipEvent::BroadcastDone(token));
        }
        let changed = self.members.set_meta(meta);
        let options = BroadcastOptions {
            token: Some(token),
            direct: true,
            ..BroadcastOptions::default()
        };
        self.broadcast_alive(LOCAL, options);
        if changed {
            self.emit_node(LOCAL, GossipEvent::Updated);
        }
        self.perform();
    }

    /// Advertises another address from now on.
    ///
    /// serfling nodes accept the new address once this node answers there and no longer at the old one. memberlist accepts an
    /// address change only from a node that has left, so this node then leaves at the old address and returns at the new one.
    /// Nodes that have already accepted the new address ignore that sequence.
    pub fn set_advertise(&mut self, now: Instant, advertise: SocketAddr) {
        self.cx.now = now;
        if self.members.left || advertise == self.members.advertise {
            return;
        }
        self.members.set_advertise(advertise);
        self.reconnect.restart(now);
        self.broadcast_alive(LOCAL, BroadcastOptions::default());
        self.emit_node(LOCAL, GossipEvent::Updated);
        let accepted = now + self.cx.timing.probe_timeout * PROBE_TIMEOUTS_TO_MOVE;
        self.cx.timers.insert(accepted, Timer::ClaimFormer);
        self.perform();
    }

    /// Claims to be alive at the former address, because memberlist ignores the leave of a node that it considers failed.
    pub(crate) fn claim_former(&mut self) {
        if let Some(former) = self.members.former() {
            let alive = Message::Claim(former).to_bytes();
            self.queue_membership(LOCAL, alive, BroadcastOptions::default());
            self.follow_with(Timer::LeaveFormer);
        }
    }

    /// Leaves the former address.
    pub(crate) fn leave_former(&mut self) {
        if let Some(former) = self.members.former() {
            self.broadcast_leave(former.incarnation, None);
            self.follow_with(Timer::ReturnFromFormer);
        }
    }

    /// Schedules the next step for when the last claim has spread: memberlist handles an alive message first if several arrive together.
    fn follow_with(&mut self, next: Timer) {
        let heard = self.cx.now + self.cx.timing.gossip_interval * 2;
        self.cx.timers.insert(heard, next);
    }

    /// Rejoins at the new address after leaving the former address.
    pub(crate) fn return_from_former(&mut self) {
        if !self.members.left {
            // The higher incarnation makes nodes that already know the address rebroadcast it.
            self.members.renew();
            self.broadcast_alive(LOCAL, BroadcastOptions::default());
        }
    }

    /// Leaves the cluster: this node no longer refutes. The leave is broadcast with `token`.
    pub fn leave(&mut self, now: Instant, token: BroadcastToken) {
        self.cx.now = now;
        if self.members.left {
            return;
        }
        self.probes.cancel(&mut self.cx);
        self.validator.stop(&mut self.cx);
        self.reconnect.stop();
        let incarnation = self.members.leave(now);
        self.cx.counters.dead += 1;
        self.broadcast_leave(incarnation, Some(token));
        self.emit_gone(LOCAL, true, None);
        self.perform();
    }

    fn broadcast_leave(&mut self, incarnation: u32, token: Option<BroadcastToken>) {
        let me = &self.members.name;
        let leave = Message::Claim(Claim::dead(me, incarnation, me)).to_bytes();
        let options = BroadcastOptions {
            token,
            direct: true,
            ..BroadcastOptions::default()
        };
        self.queue_membership(LOCAL, leave, options);
    }
}

/// Broadcasts and events.
impl Gossip {
    fn broadcast_alive(&mut self, id: NodeId, options: BroadcastOptions) {
        if let Some(node) = self.members.get(id) {
            let message = Message::Claim(node.claim()).to_bytes();
            self.queue_membership(id, message, options);
        }
    }

    /// Rebroadcasts a claim.
    fn pass_on(&mut self, id: NodeId, claim: &Claim<'_>) {
        let message = Message::Claim(claim.clone()).to_bytes();
        self.queue_membership(id, message, BroadcastOptions::default());
    }

    /// Queues a broadcast about a node.
    fn queue_membership(&mut self, id: NodeId, message: Vec<u8>, mut options: BroadcastOptions) {
        let node = self.members.get(id).filter(|node| node.can_be_sent());
        let Some(node) = node else {
            return;
        };
        options.key = Some(node.info.name.clone());
        let (queue, message) = (Queue::Membership, message.as_slice().into());
        self.dissemination
            .broadcast(&mut self.cx, &self.members, queue, message, options);
    }

    fn emit_node(&mut self, id: NodeId, event: impl FnOnce(Arc<NodeInfo>) -> GossipEvent) {
        if let Some(node) = self.members.get(id) {
            self.cx.emit(event(Arc::clone(&node.info)));
        }
    }

    /// The name of a known node, without a new allocation.
    fn known_name(&self, name: &str) -> Option<NodeName> {
        Some(self.members.named(name)?.info.name.clone())
    }

    fn emit_gone(&mut self, id: NodeId, left: bool, from: Option<NodeName>) {
        if let Some(node) = self.members.get(id) {
            self.cx.emit(GossipEvent::Gone {
                name: node.info.name.clone(),
                left,
                from,
            });
        }
    }
}
