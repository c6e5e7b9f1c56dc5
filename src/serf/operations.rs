//! Operations that need the cluster: joins, leave, force-leave and new tags.
//!
//! Those that broadcast something end when that was retransmitted often enough, or after a timeout that grows with the cluster.
//! Source: hashicorp/serf, `serf/serf.go` (`Join`, `Leave`, `forceLeave`, `SetTags`).

use std::borrow::Cow;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use log::warn;

use super::config::encode_meta;
use super::context::{Context, Timer};
use super::files::{Files, TOO_MANY_WAIT, refuse_tags, tags_fit};
use super::member_list::LEAVE_PROPAGATE_DELAY;
use super::members::Members;
use super::message::LeaveMessage;
use crate::gossip::diagnostics::journal::Note;
use crate::gossip::dissemination::{BroadcastOptions, BroadcastToken};
use crate::gossip::{JoinFor, Queue};
use crate::model::{ClusterError, JoinFailures, MemberStatus, OperationId, Outcome, Tags};
use crate::util::timer_wheel::TimerKey;

/// Whether this node is a member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Leave {
    #[default]
    Alive,
    Leaving,
    Left,
}

/// What follows when a broadcast has ended. This node's own leave takes four steps.
#[derive(Debug)]
enum WaitingOperation {
    /// The accepted events were sent: the leave intent follows.
    Flush(OperationId),
    /// Its intent was broadcast: gossip leaves next.
    LeaveIntent(OperationId),
    /// Gossip has left. The broadcast still needs time to propagate.
    Leave(OperationId),
    /// Others have heard of it.
    Left(OperationId),
    /// No other member has confirmed this node's last events yet.
    Handover(OperationId),
    /// These operations end, with this error if the broadcast took too long.
    Done(Vec<OperationId>, ClusterError),
}

/// The operations in progress.
#[derive(Debug, Default)]
pub(super) struct Operations {
    /// Joins by gossip's numbers: the operation that waits for each, and whether it wants old events.
    joins: HashMap<u64, (OperationId, bool)>,
    /// Whether this node has broadcast its intent to join. One that returns does so too when another node has found it.
    announced: bool,
    /// Whether the latest join began without any peer, and no peer's state has been merged since.
    awaits_cluster: bool,
    leave: Leave,
    /// Identifies the first step of a leave while it waits for the accepted events to be sent.
    flush: Option<BroadcastToken>,
    /// Whether this node is leaving, and no other member has confirmed its last events.
    has_unconfirmed_events: bool,
    /// The wait for that confirmation.
    handover: Option<BroadcastToken>,
    /// Operations that wait for a broadcast.
    waits: HashMap<BroadcastToken, (TimerKey, WaitingOperation)>,
    /// Number of these so far.
    waited: u64,
}

/// Joins.
impl Operations {
    /// `returns`: the node knows others from before.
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

    /// Cancels the join of an operation, if it is one.
    pub(super) fn cancel_join(&mut self, cx: &mut Context, operation_id: OperationId) {
        let joins = self.joins.extract_if(|_, (of, _)| *of == operation_id);
        for (join, _) in joins {
            cx.gossip.cancel_join(cx.now, join);
        }
    }

    /// Whether this node joins a cluster, and wants none of its old events. A node that returns from a snapshot wants the events
    /// that it has missed, even if its cluster has reaped it.
    pub(super) fn skips_events(&self) -> bool {
        self.announced && self.joins.values().any(|(_, replay)| !replay)
    }

    /// Handles that another node's state is merged.
    pub(super) fn handle_merged(&mut self, cx: &mut Context, members: &mut Members) {
        self.awaits_cluster &= cx.gossip.present() == 1;
        if !self.announced {
            self.announce(cx, members);
        }
    }

    /// Tells all that this node is a member, whatever was said of it before.
    fn announce(&mut self, cx: &mut Context, members: &mut Members) {
        self.announced = true;
        if self.leave == Leave::Alive {
            members.broadcast_join_intent(cx, true);
        }
    }

    /// Handles the end of a join; `count` nodes have answered.
    pub(super) fn handle_joined(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        (join, count, failures): (u64, usize, Vec<String>),
    ) {
        if count > 0 {
            self.announce(cx, members);
        }
        // No client waits for gossip's own joins.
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
    /// Resumes an operation at this time, or earlier, when the broadcast with the returned token ends.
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

    /// Queues a broadcast with `send`, and resumes the operation when it has ended. If there are no other members, it
    /// continues at once.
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

    /// Handles the end of a broadcast, or its timeout, if an operation still waits for it.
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
            WaitingOperation::Left(operation_id) if self.has_unconfirmed_events => {
                let deadline = cx.now + cx.broadcast_timeout();
                let handover = WaitingOperation::Handover(operation_id);
                self.handover = Some(self.continue_by(cx, deadline, handover));
            }
            WaitingOperation::Left(operation_id) | WaitingOperation::Handover(operation_id) => {
                self.warn_of_unconfirmed_events();
                self.leave = Leave::Left;
                cx.outputs.end_gathering(cx.now);
                cx.outputs.complete(operation_id, Outcome::Left);
            }
            WaitingOperation::Done(operation_ids, error) => {
                let outcome = Outcome::Done(if heard { Ok(()) } else { Err(error) });
                for operation_id in operation_ids {
                    cx.outputs.complete(operation_id, outcome.clone());
                }
            }
        }
    }

    /// Handles whether the leave has to wait for another member to confirm this node's last events.
    pub(super) fn handle_handover(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        is_pending: bool,
    ) {
        self.has_unconfirmed_events = is_pending;
        if let Some(token) = self.handover.take_if(|_| !is_pending) {
            self.handle_broadcast(cx, members, token, true);
        }
    }

    /// Call this when a leave ends or is cut short.
    pub(super) fn warn_of_unconfirmed_events(&self) {
        if self.has_unconfirmed_events {
            warn!(
                "serf: Timed out while leaving: no member has confirmed this node's last user events, so they may be lost"
            );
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

    /// Applies a leave intent for this node or another one, and broadcasts it, before others, as a caller waits for it.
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
        // The node may be the only company, and has to hear it to refute it.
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
        cx.gossip.remember(cx.now, node, Note::RemovedHere);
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

    /// Applies new tags. The operations end when the broadcast does.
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
