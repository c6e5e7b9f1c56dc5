//! Validates untrusted membership updates by [challenging](crate::cluster::gossip::challenge) the
//! node that they are about, that is, by pinging it with a random nonce.
//!
//! | purpose | trigger | on ack | on timeout |
//! |---|---|---|---|
//! | [`ChallengePurpose::VerifyMember`] | the Serf layer asks, a pruned member is reported alive, or an unverified member failed | mark the member verified | suspect the member |
//! | [`ChallengePurpose::Rejoin`] | a member that has left, or failed without acking, is reported alive | apply the update | the member stays down |
//! | [`ChallengePurpose::OldAddress`] | a member has reportedly moved | drop the update; push/pull with a suspect or failed member | try the new address |
//! | [`ChallengePurpose::NewAddress`] | no ack at the old address | apply the update | drop the update |
//! | [`ChallengePurpose::PushPull`] | only the member itself can confirm an update | push/pull with the member | nothing |
//! | [`ChallengePurpose::NameConflict`] | another node seems to use this node's name | report the conflict | this node keeps the name |
//!
//! There is at most one challenge per purpose and name. A member may raise its incarnation while
//! the challenge is outstanding, for example to refute a suspicion, so a newer update replaces the
//! pending one.
//!
//! A failed member that has not acked since it last joined or recovered is validated, because a
//! node that can send but not receive would otherwise flap. A member that has left is validated
//! because a node that was offline during the leave still reports it as alive, perhaps from an
//! earlier address, where its incarnations were unrelated. There is no challenge if the member
//! announces its return itself, if a later join intent has arrived, or if only the snapshot records
//! the leave.

use std::net::SocketAddr;
use std::time::Instant;

use crate::cluster::gossip::action::{GossipAction, PushPullKind, StreamPurpose};
use crate::cluster::gossip::challenge::{Challenge, ChallengePurpose, PendingUpdate, PingSchedule};
use crate::cluster::gossip::codec::message::{GossipMessage, MembershipUpdate, NodeState};
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::diagnostics::observations::TcpOutcome;
use crate::cluster::gossip::event::GossipEvent;
use crate::cluster::gossip::membership::record::{MemberRecord, NodeId};
use crate::cluster::gossip::membership::state::Membership;
use crate::model::NodeName;

/// Maximum number of members that are verified concurrently in a
/// [sweep](UpdateValidator::sweep_unverified). The purpose's other slots in the challenge table
/// stay free for verifications that the Serf layer requests.
const SWEEP_CHALLENGES_MAX: usize = 64;

/// Starts the challenges in the table above, and acts on their results. The challenges themselves,
/// and the updates that wait for them, are stored in the shared challenge table.
#[derive(Debug, Default)]
pub(crate) struct UpdateValidator {
    /// The earliest time at which [`confirm_by_push_pull`](Self::confirm_by_push_pull) may start
    /// another push/pull.
    next_push_pull_at: Option<Instant>,
    is_stopped: bool,
}

/// Starting validations.
impl UpdateValidator {
    /// Schedules a challenge for `start_at`. If one with the same purpose and name is outstanding,
    /// only its pending update is refreshed. Returns whether the node is being challenged.
    fn ensure_challenge(
        &self,
        cx: &mut GossipContext,
        purpose: ChallengePurpose,
        (name, addr): (NodeName, SocketAddr),
        start_at: Instant,
    ) -> bool {
        let Some(outstanding) = cx.challenges.find_mut(&purpose, &name) else {
            if self.is_stopped {
                return false;
            }
            let challenge = Challenge {
                purpose,
                name,
                addr,
            };
            let schedule = PingSchedule::Retried { start: start_at };
            let nonce = cx.register_challenge(challenge, schedule);
            return nonce.is_some();
        };
        match (&mut outstanding.purpose, purpose) {
            (ChallengePurpose::OldAddress(pending), ChallengePurpose::OldAddress(newer)) => {
                replace_if_newer(pending, newer)
            }
            (ChallengePurpose::Rejoin(pending), ChallengePurpose::Rejoin(newer))
            | (ChallengePurpose::NewAddress(pending), ChallengePurpose::NewAddress(newer))
                if newer.addr == pending.addr =>
            {
                replace_if_newer(pending, newer);
            }
            _ => {}
        }
        true
    }

    /// Checks whether a member really exists, even if other nodes report it as alive.
    pub(crate) fn verify_member(&self, cx: &mut GossipContext, members: &Membership, id: NodeId) {
        if let Some(node) = members.get(id).filter(|node| node.is_live()) {
            self.ensure_challenge(
                cx,
                ChallengePurpose::VerifyMember,
                name_and_addr(node),
                cx.now,
            );
        }
    }

    /// Checks `count` random unverified members, because an unverified member has just failed.
    ///
    /// A member is unverified if it has never acked a ping, so the failed member may be one of many
    /// spoofed ones. Regular probes would remove those at the rate of one per probe interval. In a
    /// sweep, each failed check starts another, which removes them within minutes. The sweep stops
    /// by itself once the checked members ack.
    pub(crate) fn sweep_unverified(
        &self,
        cx: &mut GossipContext,
        members: &Membership,
        count: usize,
    ) {
        let running_count = cx
            .challenges
            .count_with_purpose(&ChallengePurpose::VerifyMember);
        let count = count.min(SWEEP_CHALLENGES_MAX.saturating_sub(running_count));
        if count == 0 {
            return;
        }
        let is_unverified =
            |_, node: &MemberRecord| !node.is_verified() && node.node_state() == NodeState::Alive;
        for id in members.nodes.pick(&mut cx.rng, count, is_unverified) {
            self.verify_member(cx, members, id);
        }
    }

    /// Checks, beginning at `start_at`, whether the node at `conflicting_addr` uses this node's
    /// name. Of several such requests, the one with the earliest start wins.
    pub(crate) fn check_name_conflict(
        &self,
        cx: &mut GossipContext,
        members: &Membership,
        start_at: Instant,
        conflicting_addr: SocketAddr,
    ) {
        cx.challenges.cancel_matching(|purpose, scheduled_at| {
            matches!(purpose, ChallengePurpose::NameConflict) && scheduled_at > Some(start_at)
        });
        self.ensure_challenge(
            cx,
            ChallengePurpose::NameConflict,
            (members.name.clone(), conflicting_addr),
            start_at,
        );
    }

    /// Pings a member and starts a push/pull once it acks, because the member is the authority on
    /// its own incarnation and address. The rate is limited to one per probe interval.
    pub(crate) fn confirm_by_push_pull(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        id: NodeId,
    ) {
        let is_due = self
            .next_push_pull_at
            .is_none_or(|allowed_at| allowed_at <= cx.now);
        if is_due && let Some(node) = members.get(id) {
            self.next_push_pull_at = Some(cx.now + cx.timing.probe_interval);
            self.ensure_challenge(cx, ChallengePurpose::PushPull, name_and_addr(node), cx.now);
        }
    }

    /// Validates an alive message whose address differs from the known one. The known address is
    /// challenged first, unless the new address is already being challenged.
    pub(crate) fn check_address_change(
        &self,
        cx: &mut GossipContext,
        members: &Membership,
        update: &MembershipUpdate<'_>,
    ) {
        let Some(new_addr) = members.validated_addr(update) else {
            return;
        };
        let Some(node) = members.get_by_name(&update.node) else {
            return;
        };
        if *update.node == *members.name {
            return;
        }

        let name = node.info.name.clone();
        let new_addr_purpose = ChallengePurpose::NewAddress(pending_update(update, new_addr));
        let outstanding = cx.challenges.find_mut(&new_addr_purpose, &name);
        if outstanding.is_some_and(|challenge| challenge.addr == new_addr) {
            self.ensure_challenge(cx, new_addr_purpose, (name, new_addr), cx.now);
        } else {
            let old_addr_purpose = ChallengePurpose::OldAddress(pending_update(update, new_addr));
            self.ensure_challenge(cx, old_addr_purpose, name_and_addr(node), cx.now);
        }
    }

    /// Challenges a member that `update` would revive at `addr`. Returns whether the update now
    /// waits for the ack.
    pub(crate) fn defer_rejoin_until_ack(
        &self,
        cx: &mut GossipContext,
        update: &MembershipUpdate<'_>,
        addr: SocketAddr,
    ) -> bool {
        let purpose = ChallengePurpose::Rejoin(pending_update(update, addr));
        self.ensure_challenge(cx, purpose, ((&*update.node).into(), addr), cx.now)
    }

    /// Cancels all challenges except those that a probe or a stream waits for, and starts no new
    /// ones, because this node is leaving.
    pub(crate) fn stop(&mut self, cx: &mut GossipContext) {
        self.is_stopped = true;
        cx.challenges.cancel_matching(|purpose, _| {
            !matches!(
                purpose,
                ChallengePurpose::Probe | ChallengePurpose::Relay(_) | ChallengePurpose::Joiner(_)
            )
        });
    }
}

/// Handling the results of validations.
impl UpdateValidator {
    /// Handles the ack of a validation challenge.
    pub(crate) fn handle_ack(cx: &mut GossipContext, challenge: Challenge) {
        let Challenge {
            purpose,
            name,
            addr,
        } = challenge;
        match purpose {
            ChallengePurpose::VerifyMember => cx.queue_action(GossipAction::MarkVerified(name)),
            ChallengePurpose::Rejoin(update) => {
                cx.queue_action(GossipAction::ApplyUpdate(update.message));
                cx.queue_action(GossipAction::MarkVerified(name));
            }
            ChallengePurpose::NewAddress(update) => {
                cx.queue_action(GossipAction::ApplyUpdate(update.message))
            }
            ChallengePurpose::PushPull => {
                let kind = PushPullKind::AntiEntropy(name);
                cx.open_stream(addr, StreamPurpose::PushPull(kind));
            }
            ChallengePurpose::NameConflict => cx.emit(GossipEvent::NameConflictLost(addr)),
            _ => {}
        }
    }

    /// Handles a validation challenge that expired without an ack.
    pub(crate) fn handle_timeout(
        &self,
        cx: &mut GossipContext,
        members: &Membership,
        challenge: Challenge,
    ) {
        let Challenge { purpose, name, .. } = challenge;
        match purpose {
            ChallengePurpose::VerifyMember => {
                let node = members.get_by_name(&name);
                if let Some(node) = node.filter(|node| node.node_state() == NodeState::Alive) {
                    cx.queue_action(GossipAction::Suspect {
                        name,
                        incarnation: node.state.incarnation,
                        tcp_outcome: TcpOutcome::NotAttempted,
                        // Replace the failed check with a new one, which keeps the sweep going.
                        sweep_count: 1,
                    });
                }
            }
            ChallengePurpose::OldAddress(update) => {
                let addr = update.addr;
                self.ensure_challenge(
                    cx,
                    ChallengePurpose::NewAddress(update),
                    (name, addr),
                    cx.now,
                );
            }
            ChallengePurpose::NameConflict => cx.emit(GossipEvent::NameUncontested),
            _ => {}
        }
    }
}

fn name_and_addr(node: &MemberRecord) -> (NodeName, SocketAddr) {
    (node.info.name.clone(), node.info.socket_addr())
}

fn pending_update(update: &MembershipUpdate<'_>, addr: SocketAddr) -> PendingUpdate {
    PendingUpdate {
        incarnation: update.incarnation,
        addr,
        message: GossipMessage::Update(update.clone()).to_bytes(),
    }
}

/// Replaces the pending update if the candidate has a higher incarnation.
fn replace_if_newer(pending: &mut PendingUpdate, candidate: PendingUpdate) {
    if candidate.incarnation > pending.incarnation {
        *pending = candidate;
    }
}
