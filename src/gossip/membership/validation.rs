//! Validates claims that cannot be taken at face value, by [challenging](crate::gossip::challenge) the node that they are about.
//!
//! | goal | trigger | on an ack | on silence |
//! |---|---|---|---|
//! | [`Goal::Liveness`] | the delegate asks, or an unverified member failed | the member is verified | suspect the member |
//! | [`Goal::Return`] | a member that failed without answering is claimed alive | apply the claim | the member stays failed |
//! | [`Goal::OldAddress`] | a member is claimed to have moved | drop the claim | try the new address |
//! | [`Goal::NewAddress`] | the old address is silent | apply the claim | drop the claim |
//! | [`Goal::PushPull`] | only the member itself can settle a claim | push/pull with the member | nothing |
//! | [`Goal::Rival`] | another node seems to use this node's name | report the rival | this node keeps the name |
//!
//! There is at most one challenge per goal and name. A member keeps refuting suspicions while it is being validated, so a newer
//! claim replaces the pending one.

use std::net::SocketAddr;
use std::time::Instant;

use crate::gossip::action::{Action, Exchange, Purpose};
use crate::gossip::challenge::{Challenge, Goal, PendingClaim, Schedule};
use crate::gossip::codec::message::{Claim, Message, NodeState};
use crate::gossip::context::Context;
use crate::gossip::diagnostics::journal::TcpOutcome;
use crate::gossip::event::GossipEvent;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::{Node, NodeId};
use crate::model::NodeName;

/// Maximum number of concurrent liveness challenges in a [sweep](Validator::sweep). The other slots remain for the delegate.
const SWEEP_MAX: usize = 64;

/// Starts validations and acts on their results.
#[derive(Debug, Default)]
pub(crate) struct Validator {
    /// Rate limit for [`ask_source`](Self::ask_source).
    next_push_pull: Option<Instant>,
    stopped: bool,
}

/// Starting validations.
impl Validator {
    /// Challenges a node from `from` on, unless the same challenge is outstanding. Returns whether the node is being challenged.
    fn validate(
        &self,
        cx: &mut Context,
        goal: Goal,
        (name, addr): (NodeName, SocketAddr),
        from: Instant,
    ) -> bool {
        let Some(outstanding) = cx.challenges.find_mut(&goal, &name) else {
            let challenge = Challenge { goal, name, addr };
            let schedule = Schedule::Retried { from };
            return !self.stopped && cx.challenge(challenge, schedule).is_some();
        };
        match (&mut outstanding.goal, goal) {
            (Goal::OldAddress(pending), Goal::OldAddress(newer)) => keep_newer(pending, newer),
            (Goal::Return(pending), Goal::Return(newer))
            | (Goal::NewAddress(pending), Goal::NewAddress(newer))
                if newer.addr == pending.addr =>
            {
                keep_newer(pending, newer);
            }
            _ => {}
        }
        true
    }

    /// Checks from `from` on whether a member is alive, regardless of what other nodes claim.
    pub(crate) fn check_liveness(
        &self,
        cx: &mut Context,
        members: &Members,
        from: Instant,
        id: NodeId,
    ) {
        if let Some(node) = members.get(id).filter(|node| !node.is_gone()) {
            self.validate(cx, Goal::Liveness, target(node), from);
        }
    }

    /// Checks `count` random unverified members, because an unverified member has just failed.
    ///
    /// Spoofed members come in bulk. Each failure starts another check, so they are removed in minutes instead of at the rate of one
    /// per probe. The sweep ends by itself once the checked members answer.
    pub(crate) fn sweep(&self, cx: &mut Context, members: &Members, count: usize) {
        let count = count.min(SWEEP_MAX.saturating_sub(cx.challenges.count(&Goal::Liveness)));
        if count == 0 {
            return;
        }
        let is_unverified = |_, node: &Node| !node.answered && node.state == NodeState::Alive;
        for id in members.nodes.pick(&mut cx.rng, count, is_unverified) {
            self.check_liveness(cx, members, cx.now, id);
        }
    }

    /// Checks from `from` on whether the node at `rival` uses this node's name. Of several rivals, the earliest is checked.
    pub(crate) fn check_rival(
        &self,
        cx: &mut Context,
        members: &Members,
        from: Instant,
        rival: SocketAddr,
    ) {
        cx.challenges
            .cancel(|goal, start| matches!(goal, Goal::Rival) && start > Some(from));
        self.validate(cx, Goal::Rival, (members.name.clone(), rival), from);
    }

    /// Starts a push/pull with a member, which is the authority on its own incarnation and address. The rate is limited to one per
    /// probe interval.
    pub(crate) fn ask_source(&mut self, cx: &mut Context, members: &Members, id: NodeId) {
        let is_allowed = self.next_push_pull.is_none_or(|next| next <= cx.now);
        if let Some(node) = members.get(id).filter(|_| is_allowed) {
            self.next_push_pull = Some(cx.now + cx.timing.probe_interval);
            self.validate(cx, Goal::PushPull, target(node), cx.now);
        }
    }

    /// Validates an alive message whose address differs from the known one.
    pub(crate) fn check_move(&self, cx: &mut Context, members: &Members, claim: &Claim<'_>) {
        let (Some(addr), Some(node)) = (members.acceptable(claim), members.named(&claim.node))
        else {
            return;
        };
        if *claim.node == *members.name {
            return;
        }
        let name = node.info.name.clone();
        let at_new_address = Goal::NewAddress(pending(claim, addr));
        let outstanding = cx.challenges.find_mut(&at_new_address, &name);
        if outstanding.is_some_and(|challenge| challenge.addr == addr) {
            self.validate(cx, at_new_address, (name, addr), cx.now);
        } else {
            let at_old_address = Goal::OldAddress(pending(claim, addr));
            self.validate(cx, at_old_address, target(node), cx.now);
        }
    }

    /// Validates the return of a member that failed at `addr` without having answered. Returns whether the claim has to wait for the
    /// result.
    ///
    /// This is flap damping: a node that can send but not receive would otherwise fail and return indefinitely.
    pub(crate) fn check_return(
        &self,
        cx: &mut Context,
        members: &Members,
        claim: &Claim<'_>,
        addr: SocketAddr,
    ) -> bool {
        let revives =
            |node: &Node| node.state == NodeState::Dead && claim.incarnation > node.incarnation;
        let is_return = claim.state == NodeState::Alive
            && claim.socket_addr() == Some(addr)
            && members.named(&claim.node).is_none_or(revives);
        // If the table is full, the claim is applied, and the regular probes check the member.
        is_return && {
            let goal = Goal::Return(pending(claim, addr));
            self.validate(cx, goal, ((&*claim.node).into(), addr), cx.now)
        }
    }

    /// Cancels all challenges except those of the failure detector, and starts no new ones, because this node is leaving.
    pub(crate) fn stop(&mut self, cx: &mut Context) {
        self.stopped = true;
        cx.challenges
            .cancel(|goal, _| !matches!(goal, Goal::Probe | Goal::Relay(_)));
    }
}

/// Results.
impl Validator {
    /// Handles a validation that was answered.
    pub(crate) fn handle_ack(cx: &mut Context, Challenge { goal, name, addr }: Challenge) {
        match goal {
            Goal::Liveness => cx.act(Action::Verify(name)),
            Goal::Return(claim) => {
                cx.act(Action::Believe(claim.message));
                cx.act(Action::Verify(name));
            }
            Goal::NewAddress(claim) => cx.act(Action::Believe(claim.message)),
            Goal::PushPull => _ = cx.open(addr, Purpose::Exchange(Exchange::Periodic(name))),
            Goal::Rival => cx.emit(GossipEvent::Outranked(addr)),
            _ => {}
        }
    }

    /// Handles a validation that was not answered.
    pub(crate) fn handle_silence(&self, cx: &mut Context, members: &Members, challenge: Challenge) {
        let Challenge { goal, name, .. } = challenge;
        match goal {
            Goal::Liveness => {
                let node = members.named(&name);
                if let Some(node) = node.filter(|node| node.state == NodeState::Alive) {
                    cx.act(Action::Suspect {
                        name,
                        incarnation: node.incarnation,
                        tcp: TcpOutcome::NotAttempted,
                        sweep: 1,
                    });
                }
            }
            Goal::OldAddress(claim) => {
                let addr = claim.addr;
                self.validate(cx, Goal::NewAddress(claim), (name, addr), cx.now);
            }
            Goal::Rival => cx.emit(GossipEvent::Unrivalled),
            _ => {}
        }
    }
}

fn target(node: &Node) -> (NodeName, SocketAddr) {
    (node.info.name.clone(), node.info.socket_addr())
}

fn pending(claim: &Claim<'_>, addr: SocketAddr) -> PendingClaim {
    PendingClaim {
        incarnation: claim.incarnation,
        addr,
        message: Message::Claim(claim.clone()).to_bytes(),
    }
}

fn keep_newer(pending: &mut PendingClaim, other: PendingClaim) {
    if other.incarnation > pending.incarnation {
        *pending = other;
    }
}
