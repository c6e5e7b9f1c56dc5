//! Operations that involve the cluster: join, leave, force-leave and tag changes.
//!
//! An operation that broadcasts a message completes when the broadcast reaches its retransmit limit, or after a timeout that
//! scales with the cluster size. Source: hashicorp/serf, `serf/serf.go` (`Join`, `Leave`, `forceLeave`, `SetTags`).

use std::borrow::Cow;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use log::warn;

use super::config::encode_meta;
use super::context::{Context, Timer};
use super::delivery::Handover;
use super::files::{Files, TOO_MANY_WAIT, refuse_tags, tags_fit};
use super::member_list::LEAVE_PROPAGATE_DELAY;
use super::members::Members;
use super::message::LeaveMessage;
use crate::gossip::diagnostics::journal::Observation;
use crate::gossip::dissemination::{BroadcastOptions, BroadcastToken};
use crate::gossip::{JoinFor, Queue};
use crate::model::{ClusterError, JoinFailures, MemberStatus, OperationId, Outcome, Tags};
use crate::util::timer_wheel::TimerKey;

/// The local node's leave state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Leave {
    #[default]
    Alive,
    Leaving,
    Left,
}

/// The step that an operation is waiting for. A graceful leave passes through the first five variants in order.
#[derive(Debug)]
enum WaitingOperation {
    /// Sending the accepted events. The leave intent follows.
    Flush(OperationId),
    /// Broadcasting the leave intent. The gossip-level leave follows.
    LeaveIntent(OperationId),
    /// Broadcasting the gossip-level leave.
    Leave(OperationId),
    /// Waiting for the leave to propagate.
    Left(OperationId),
    /// Waiting for another member to confirm this node's last events.
    Handover(OperationId),
    /// Broadcasting on behalf of these operations, which fail with this error on a timeout.
    Done(Vec<OperationId>, ClusterError),
}

/// The operations in progress.
#[derive(Debug, Default)]
pub(super) struct Operations {
    /// Joins by gossip join ID, each with the waiting operation and its replay flag.
    joins: HashMap<u64, (OperationId, bool)>,
    /// Whether no join intent is outstanding. A node that restarts from a snapshot owes one, even if a peer makes contact first.
    announced: bool,
    /// Whether the latest join began without any peer, and no peer's state has been merged since.
    awaits_cluster: bool,
    leave: Leave,
    /// Identifies the first step of a leave while it waits for the accepted events to be sent.
    flush: Option<BroadcastToken>,
    /// While this node is leaving: how far other members have confirmed its events.
    handover: Handover,
    /// Identifies the last step of a leave while it waits for that confirmation.
    handover_token: Option<BroadcastToken>,
    /// Operations that wait for a broadcast.
    waits: HashMap<BroadcastToken, (TimerKey, WaitingOperation)>,
    /// Number of waits so far, which generates the tokens.
    waited: u64,
}

/// Joins.
impl Operations {
    /// `returns` is set if the snapshot lists other nodes.
    pub(super) fn new(returns: bool) -> Self {
        Self {
            announced: !returns,
            ..Self::default()
        }
    }

    /// Number of joins.
    pub(super) fn joins(&self) -> usize {
        self.joins.len()
    }

    /// Whether this node has no cluster yet, but is trying to join one. An event sent now would
    /// have no receivers, and a Lamport time that the cluster treats as old.
    pub(super) fn is_joining(&self) -> bool {
        self.awaits_cluster && !self.joins.is_empty()
    }

    /// Whether a graceful leave has begun.
    pub(super) fn is_leaving(&self) -> bool {
        self.leave != Leave::Alive
    }

    /// Whether a graceful leave has completed.
    pub(super) fn has_left(&self) -> bool {
        self.leave == Leave::Left
    }

    /// Number of operations.
    pub(super) fn len(&self) -> usize {
        self.joins.len() + self.waits.len()
    }

    /// Starts a join.
    pub(super) fn start_join(
        &mut self,
        cx: &mut Context,
        operation_id: OperationId,
        whose: JoinFor,
        addresses: &[String],
        replay: bool,
    ) {
        if self.leave != Leave::Alive {
            let failure = "Serf can't Join after Leave or Shutdown".to_owned();
            let failures = Some(JoinFailures(vec![failure]));
            let outcome = Outcome::Joined { count: 0, failures };
            cx.outputs.complete(operation_id, outcome);
            return;
        }
        self.awaits_cluster = self.is_joining() || cx.gossip.present() == 1;
        let join = cx.gossip.join(cx.now, whose, addresses);
        self.joins.insert(join, (operation_id, replay));
    }

    /// Cancels an operation if it is a join.
    pub(super) fn cancel_join(&mut self, cx: &mut Context, operation_id: OperationId) {
        let joins = self.joins.extract_if(|_, (of, _)| *of == operation_id);
        for (join, _) in joins {
            cx.gossip.cancel_join(cx.now, join);
        }
    }

    /// Whether a join without replay is in progress. A node that restarts from a snapshot still wants the events that it missed,
    /// even if the cluster has reaped it.
    pub(super) fn skips_events(&self) -> bool {
        self.announced && self.joins.values().any(|(_, replay)| !replay)
    }

    /// Handles the completed merge of a peer's state.
    pub(super) fn handle_merged(&mut self, cx: &mut Context, members: &mut Members) {
        self.awaits_cluster &= cx.gossip.present() == 1;
        if !self.announced {
            self.announce(cx, members);
        }
    }

    /// Broadcasts a join intent, which overrides any earlier intent about this node.
    fn announce(&mut self, cx: &mut Context, members: &mut Members) {
        self.announced = true;
        if self.leave == Leave::Alive {
            members.broadcast_join_intent(cx, true);
        }
    }

    /// Handles a completed join. `count` is the number of nodes that responded.
    pub(super) fn handle_joined(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        (join, count, failures): (u64, usize, Vec<String>),
    ) {
        if count > 0 {
            self.announce(cx, members);
        }
        // No client waits for a join that the gossip layer started itself.
        let Some((operation_id, _)) = self.joins.remove(&join) else {
            return;
        };
        let failures = (!failures.is_empty()).then_some(JoinFailures(failures));
        let outcome = Outcome::Joined { count, failures };
        cx.outputs.complete(operation_id, outcome);
    }
}

/// Operations that wait for a broadcast.
impl Operations {
    /// Suspends an operation until the broadcast with the returned token completes, or until `deadline`.
    fn continue_by(
        &mut self,
        cx: &mut Context,
        deadline: Instant,
        operation: WaitingOperation,
    ) -> BroadcastToken {
        self.waited += 1;
        let token = BroadcastToken(self.waited);
        let timer = cx.timers.insert(deadline, Timer::Broadcast(token));
        self.waits.insert(token, (timer, operation));
        token
    }

    /// Queues a broadcast with `send`, and resumes the operation when the broadcast completes. Without other members, the
    /// operation resumes immediately.
    fn wait_for_broadcast(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        operation: WaitingOperation,
        send: impl FnOnce(&mut Context, BroadcastToken),
    ) {
        let deadline = cx.now + cx.broadcast_timeout();
        let token = self.continue_by(cx, deadline, operation);
        send(cx, token);
        if !members.list.has_company() {
            self.handle_broadcast(cx, members, token, true);
        }
    }

    /// Resumes the operation, if any, that waits for a broadcast. `heard` is false on a timeout.
    pub(super) fn handle_broadcast(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        token: BroadcastToken,
        heard: bool,
    ) {
        let Some((timer, operation)) = self.waits.remove(&token) else {
            return;
        };
        cx.timers.cancel(timer);
        match operation {
            WaitingOperation::Flush(operation_id) => {
                self.flush = None;
                if !heard {
                    warn!(
                        "serf: timeout while sending accepted events before leaving; other members may not have all of them"
                    );
                }
                self.announce_leave(cx, members, operation_id);
            }
            WaitingOperation::LeaveIntent(operation_id) => {
                if !heard {
                    warn!("serf: timeout while waiting for graceful leave");
                }
                let leave = WaitingOperation::Leave(operation_id);
                self.wait_for_broadcast(cx, members, leave, |cx, token| {
                    cx.gossip.leave(cx.now, token);
                });
            }
            WaitingOperation::Leave(operation_id) => {
                if !heard {
                    warn!("serf: timeout waiting for leave broadcast");
                }
                let propagates = if members.list.has_company() {
                    LEAVE_PROPAGATE_DELAY
                } else {
                    Duration::ZERO
                };
                let left = WaitingOperation::Left(operation_id);
                let deadline = cx.now + propagates;
                self.continue_by(cx, deadline, left);
            }
            WaitingOperation::Left(operation_id) if self.handover.is_in_progress => {
                let deadline = cx.now + cx.broadcast_timeout();
                let handover = WaitingOperation::Handover(operation_id);
                self.handover_token = Some(self.continue_by(cx, deadline, handover));
            }
            WaitingOperation::Left(operation_id) | WaitingOperation::Handover(operation_id) => {
                self.handover.warn_if_unconfirmed();
                let outcome = match self.handover.unconfirmed {
                    0 => Outcome::Left,
                    events => Outcome::LeftUnconfirmed { events },
                };
                self.leave = Leave::Left;
                cx.outputs.stop_coalescing(cx.now);
                cx.outputs.complete(operation_id, outcome);
            }
            WaitingOperation::Done(operation_ids, error) => {
                let outcome = Outcome::Done(if heard { Ok(()) } else { Err(error) });
                for operation_id in operation_ids {
                    cx.outputs.complete(operation_id, outcome.clone());
                }
            }
        }
    }

    /// Updates whether the leave must wait for another member to confirm this node's last events.
    pub(super) fn handle_handover(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        handover: Handover,
    ) {
        self.handover = handover;
        if let Some(token) = self.handover_token.take_if(|_| !handover.is_in_progress) {
            self.handle_broadcast(cx, members, token, true);
        }
    }

    pub(super) fn start_leave(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        files: &mut Files,
        operation_id: OperationId,
    ) {
        match self.leave {
            Leave::Alive => self.leave = Leave::Leaving,
            Leave::Leaving => {
                let error = ClusterError::LeaveInProgress;
                return cx.outputs.fail(operation_id, error);
            }
            Leave::Left => return cx.outputs.complete(operation_id, Outcome::Left),
        }
        members.list.leaves = true;
        cx.gossip.stop_looking();
        if let Some(snapshot) = &mut files.snapshot {
            snapshot.handle_leave(cx.now);
        }
        if cx.gossip.is_flushed(Queue::Events) {
            return self.announce_leave(cx, members, operation_id);
        }
        let deadline = cx.now + cx.broadcast_timeout();
        self.flush = Some(self.continue_by(cx, deadline, WaitingOperation::Flush(operation_id)));
    }

    /// Continues a leave once all accepted events have been sent.
    pub(super) fn check_flushed(&mut self, cx: &mut Context, members: &mut Members) {
        if let Some(token) = self.flush
            && cx.gossip.is_flushed(Queue::Events)
        {
            self.handle_broadcast(cx, members, token, true);
        }
    }

    fn announce_leave(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        operation_id: OperationId,
    ) {
        let name = members.list.local_name().clone();
        let then = WaitingOperation::LeaveIntent(operation_id);
        self.intend_leave(cx, members, &name, false, then);
    }

    /// Applies a leave intent for the local node or another node. The intent is sent directly, because a caller is waiting.
    fn intend_leave(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        node: &str,
        prune: bool,
        then: WaitingOperation,
    ) {
        let leave = LeaveMessage {
            ltime: members.list.clock.tick(),
            node: Cow::Borrowed(node),
            prune,
        };
        // Check before applying the intent: the target may be the only peer, and must receive the intent to refute it.
        let has_company = members.list.has_company();
        members.handle_intent(cx, node, leave.ltime, leave.intent());
        self.wait_for_broadcast(cx, members, then, |cx, token| {
            if has_company {
                let mut message = Vec::new();
                leave.encode(&mut message);
                let options = BroadcastOptions {
                    key: Some(node.into()),
                    token: Some(token),
                    direct: true,
                    ..BroadcastOptions::default()
                };
                cx.broadcast(Queue::Intents, &message, options);
            }
        });
    }

    pub(super) fn force_leave(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        operation_id: OperationId,
        node: &str,
        prune: bool,
    ) {
        let status = members.list.get(node).map(|member| member.status);
        if status == Some(MemberStatus::Alive) && node != cx.config.name && !prune {
            warn!("serf: force-leave of '{node}', which is alive and will refute it");
        }
        cx.gossip.record(cx.now, node, Observation::RemovedLocally);
        let done = WaitingOperation::Done(vec![operation_id], ClusterError::RemovalTimedOut);
        self.intend_leave(cx, members, node, prune, done);
    }

    /// Validates new tags before anything is written or broadcast.
    pub(super) fn start_set_tags(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        files: &mut Files,
        operation_id: OperationId,
        tags: Tags,
    ) {
        if !tags_fit(&tags, cx.config.protocol) {
            refuse_tags(cx, operation_id);
        } else if cx.config.tags_file.is_none() {
            self.set_tags(cx, members, vec![operation_id], tags);
        } else if !files.write_tags(operation_id, cx.config.tags.clone(), tags) {
            let error = ClusterError::TagsNotWritten(TOO_MANY_WAIT.to_owned());
            cx.outputs.fail(operation_id, error);
        }
    }

    /// Applies new tags. The operations complete when the broadcast does.
    pub(super) fn set_tags(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        operation_ids: Vec<OperationId>,
        tags: Tags,
    ) {
        let meta = encode_meta(&tags, cx.config.protocol);
        cx.config.tags = tags;
        let done = WaitingOperation::Done(operation_ids, ClusterError::UpdateTimedOut);
        self.wait_for_broadcast(cx, members, done, |cx, token| {
            cx.gossip.set_meta(cx.now, &meta, token);
        });
    }
}
