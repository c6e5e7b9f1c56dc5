//! The graceful leave of this node, as a state machine, and the leave intents that it shares with
//! forced leaves.
//!
//! A leave first drains the accepted requests, and then passes through the [`Step`]s in order. Each
//! step ends when its condition holds, or when its timer fires. The leave waits only until its
//! messages have been sent directly to every member. The retransmit limit would be no use: gossip
//! can be slow, and stalls if the other members are leaving too.
//!
//! A graceful leave sends the leave intent directly to every member, and half a second later the
//! gossip layer's leave message. That packet repeats the intent, because a Serf agent that is
//! running late handles its newest message first, and reports a failure unless it has handled an
//! intent before. A leave first stops admitting events, and waits up to a second for the send
//! queue.
//!
//! Invariant: a running leave has exactly one timer, and its operation completes exactly once.
//!
//! Source: hashicorp/serf, `serf/serf.go` (`Leave`).

use std::borrow::Cow;
use std::time::Duration;

use super::context::{SerfContext, SerfTimer};
use super::delivery::{HandoverStatus, are_direct_sends_flushed, is_driver_sending};
use super::file_writes::FileWriteQueue;
use super::member_manager::MemberManager;
use super::message::LeaveMessage;
use crate::cluster::gossip::dissemination::BroadcastOptions;
use crate::cluster::gossip::{BroadcastKind, BroadcastToken};
use crate::model::{ClusterError, OperationId, OperationOutcome};
use crate::util::log::warn;
use crate::util::timer_wheel::TimerKey;

/// How long a leave waits for the events in the driver's send queue, before it overtakes them.
/// Hosts without power can block that queue for longer than the agent may take to leave.
const LEAVE_SEND_QUEUE_WAIT: Duration = Duration::from_secs(1);
/// Time between the leave intent and the gossip layer's leave. A Serf agent reports a failure
/// unless it has handled the intent first.
const LEAVE_INTENT_LEAD: Duration = Duration::from_millis(500);
/// How long this node stays up after it has left, so that the broadcast can propagate (Serf's
/// `LeavePropagateDelay`).
const LEAVE_PROPAGATE_DELAY: Duration = Duration::from_secs(1);

/// How far the leave has progressed.
#[derive(Debug, Default)]
pub(super) enum Leave {
    #[default]
    NotStarted,
    /// The leave waits for the accepted requests, whose handlers can still send events.
    Draining(OperationId),
    Running {
        id: OperationId,
        step: Step,
        timer: TimerKey,
    },
    Left,
}

/// What a running leave is waiting for.
#[derive(Debug)]
pub(super) enum Step {
    /// Sending the user events that this node has accepted from clients but not sent yet.
    FlushEvents,
    /// Waiting until those events have left the driver's send queue too.
    AwaitSendQueue,
    /// Giving this encoded leave intent its lead. It tells other members that the coming departure
    /// is not a failure.
    IntentLead(Vec<u8>),
    /// Sending the gossip layer's own leave message, which removes this node from the live members.
    FlushGossipLeave,
    /// Staying up, so that the leave can reach all members.
    Propagate,
    /// Waiting for another member to confirm that it has this node's last user events. Skipped if
    /// the events are already confirmed, or if no member can confirm them.
    Handover,
}

impl Step {
    /// How long the step takes at most.
    fn timeout(&self, cx: &SerfContext) -> Duration {
        match self {
            Self::FlushEvents | Self::FlushGossipLeave | Self::Handover => cx.broadcast_timeout(),
            Self::AwaitSendQueue => LEAVE_SEND_QUEUE_WAIT,
            Self::IntentLead(_) => LEAVE_INTENT_LEAD,
            Self::Propagate if cx.gossip.members().live_count() > 1 => LEAVE_PROPAGATE_DELAY,
            Self::Propagate => Duration::ZERO,
        }
    }

    /// Whether the step has waited for sends that are now complete.
    fn is_flushed(&self, cx: &SerfContext) -> bool {
        match self {
            Self::FlushEvents => are_direct_sends_flushed(cx),
            Self::AwaitSendQueue => !is_driver_sending(cx),
            Self::FlushGossipLeave => cx
                .gossip
                .dissemination()
                .are_direct_sends_flushed(BroadcastKind::Membership),
            Self::IntentLead(_) | Self::Propagate | Self::Handover => false,
        }
    }
}

/// Status.
impl Leave {
    /// Whether a leave has been started, even if it is still draining.
    pub(super) const fn is_requested(&self) -> bool {
        !matches!(self, Self::NotStarted)
    }

    /// Whether a leave is past its drain. It may have completed.
    pub(super) const fn is_leaving(&self) -> bool {
        matches!(self, Self::Running { .. } | Self::Left)
    }

    pub(super) const fn has_left(&self) -> bool {
        matches!(self, Self::Left)
    }
}

/// Transitions.
impl Leave {
    /// Starts a leave, which first waits for [`handle_drained`](Self::handle_drained).
    pub(super) fn start(&mut self, cx: &mut SerfContext, id: OperationId) {
        match self {
            Self::NotStarted => *self = Self::Draining(id),
            Self::Draining(_) | Self::Running { .. } => {
                cx.outputs.fail_operation(id, ClusterError::LeaveInProgress);
            }
            Self::Left => cx.outputs.complete_operation(
                id,
                OperationOutcome::Left {
                    unconfirmed_count: 0,
                },
            ),
        }
    }

    /// Begins the steps of a leave that has waited for requests.
    pub(super) fn handle_drained(
        &mut self,
        cx: &mut SerfContext,
        members: &mut MemberManager,
        file_writes: &mut FileWriteQueue,
    ) {
        let Self::Draining(id) = *self else {
            return;
        };
        members.is_leaving = true;
        cx.gossip.stop_reconnects_and_validation();
        if let Some(snapshot) = &mut file_writes.snapshot {
            snapshot.record_members(cx.now, cx.gossip.members());
            snapshot.record_leave(cx.now);
        }
        self.enter(cx, id, Step::FlushEvents);
    }

    /// Passes the steps whose sends are complete. Call it before the pending input is handled.
    pub(super) fn advance(&mut self, cx: &mut SerfContext, members: &mut MemberManager) {
        while let Self::Running { step, .. } = self
            && step.is_flushed(cx)
        {
            self.send_next(cx, members);
        }
    }

    /// Completes a leave that waits for the handover, if that has ended. Call it after the pending
    /// input is handled.
    pub(super) fn handle_handover(&mut self, cx: &mut SerfContext, handover: HandoverStatus) {
        if let Self::Running {
            id,
            step: Step::Handover,
            ..
        } = *self
            && !handover.is_in_progress
        {
            self.complete(cx, id, handover);
        }
    }

    /// Ends the current step, because its timer has fired.
    pub(super) fn handle_timeout(
        &mut self,
        cx: &mut SerfContext,
        members: &mut MemberManager,
        handover: HandoverStatus,
    ) {
        let Self::Running { id, ref step, .. } = *self else {
            return;
        };
        match step {
            Step::FlushEvents => warn!(
                "serf: timeout while sending accepted events before leaving; other members may not have all of them"
            ),
            Step::FlushGossipLeave => warn!("serf: timeout waiting for leave broadcast"),
            Step::AwaitSendQueue | Step::IntentLead(_) => {}
            Step::Propagate if handover.is_in_progress => {
                return self.enter(cx, id, Step::Handover);
            }
            Step::Propagate | Step::Handover => return self.complete(cx, id, handover),
        }
        self.send_next(cx, members);
        self.advance(cx, members);
    }

    /// Ends one of the steps before [`Step::Propagate`], and sends what the next one waits for.
    fn send_next(&mut self, cx: &mut SerfContext, members: &mut MemberManager) {
        let Self::Running { id, ref step, .. } = *self else {
            return;
        };
        let name = cx.config.name.clone();
        let next_step = match step {
            Step::FlushEvents => Step::AwaitSendQueue,
            Step::AwaitSendQueue => {
                let intent = apply_leave_intent(cx, members, &name, false);
                broadcast_intent(cx, &name, &intent, None);
                if cx.gossip.members().live_count() > 1 {
                    Step::IntentLead(intent)
                } else {
                    cx.gossip.leave(cx.now);
                    Step::FlushGossipLeave
                }
            }
            Step::IntentLead(intent) => {
                // A Serf agent that is running late handles its newest message first. A copy of the
                // intent in the same packet keeps it from handling the leave before any intent.
                broadcast_intent(cx, &name, intent, None);
                cx.gossip.leave(cx.now);
                Step::FlushGossipLeave
            }
            Step::FlushGossipLeave => Step::Propagate,
            Step::Propagate | Step::Handover => return,
        };
        self.enter(cx, id, next_step);
    }

    fn enter(&mut self, cx: &mut SerfContext, id: OperationId, step: Step) {
        self.cancel_timer(cx);
        let timer = cx
            .timers
            .insert(cx.now + step.timeout(cx), SerfTimer::Leave);
        *self = Self::Running { id, step, timer };
    }

    fn complete(&mut self, cx: &mut SerfContext, id: OperationId, handover: HandoverStatus) {
        self.cancel_timer(cx);
        *self = Self::Left;
        handover.warn_if_unconfirmed(cx);
        let outcome = OperationOutcome::Left {
            unconfirmed_count: handover.unconfirmed_count,
        };
        cx.outputs.stop_coalescing(cx.now);
        cx.outputs.complete_operation(id, outcome);
    }

    fn cancel_timer(&self, cx: &mut SerfContext) {
        if let Self::Running { timer, .. } = self {
            cx.timers.cancel(*timer);
        }
    }
}

/// Applies a new leave intent about `node`, and returns its encoding.
pub(super) fn apply_leave_intent(
    cx: &mut SerfContext,
    members: &mut MemberManager,
    node: &str,
    prune: bool,
) -> Vec<u8> {
    // A prune has to be later than the member's join intent, even if that intent has not arrived
    // here yet. The members that are joining can be ahead of this node's clock by about one intent
    // each.
    if prune {
        let lead = cx.gossip.members().live_count() as u64;
        members
            .clock
            .witness(members.clock.time().saturating_add(lead));
    }

    let leave = LeaveMessage {
        ltime: members.clock.increment(),
        node: Cow::Borrowed(node),
        prune,
        prune_age_millis: None,
    };
    members.handle_intent(cx, node, leave.ltime, leave.intent());
    let mut encoded = Vec::new();
    leave.encode(&mut encoded);
    encoded
}

/// Sends an intent about `node` directly to all members, instead of waiting for gossip rounds.
pub(super) fn broadcast_intent(
    cx: &mut SerfContext,
    node: &str,
    encoded: &[u8],
    token: Option<BroadcastToken>,
) {
    if cx.gossip.members().live_count() > 1 {
        let options = BroadcastOptions {
            subject: Some(node.into()),
            token,
            is_direct: true,
            ..BroadcastOptions::default()
        };
        cx.broadcast(BroadcastKind::Intents, encoded, options);
    }
}
