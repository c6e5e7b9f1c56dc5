//! Applies membership changes and join and leave intents to the [`MemberList`], and acts on the resulting events.
//!
//! [`Members`] logs each event and keeps gossip's reconnect targets up to date: failed members, and nodes from the snapshot that have
//! not rejoined ("missing" nodes).

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use log::{debug, info, warn};

use super::context::{Action, Context, Timer};
use super::diagnostics;
use super::member_list::{Cause, IntentReaction, MemberList};
use super::message::{Intent, JoinMessage};
use crate::model::{Member, MemberEvent, MemberEventKind, MemberStatus, NodeInfo, NodeName};

/// Time between checks for members to reap.
pub(super) const REAP_INTERVAL: Duration = Duration::from_secs(15);
/// Delay between batches when many members are reaped, which lets other work run.
const REAP_NEXT: Duration = Duration::from_millis(1);
/// A pruned member that may still be alive is pinged after this delay, which is long enough for a graceful leave.
const LEAVE_TAKES: Duration = Duration::from_secs(10);
/// Fewest failed members that count as an outage. In a cluster of two, a single failure is already half.
const OUTAGE_MIN: usize = 2;

/// Nodes from the snapshot that have not rejoined after this time are logged.
pub(super) const MISSING_AFTER: Duration = Duration::from_secs(10);

/// The member list, and the side effects of its changes.
pub(super) struct Members {
    pub(super) list: MemberList,
    /// Whether an outage of most members has been logged.
    outage: bool,
}

impl Members {
    /// Wraps the member list of a node that has just started.
    pub(super) const fn new(list: MemberList) -> Self {
        Self {
            list,
            outage: false,
        }
    }

    /// Whether most members have failed.
    pub(super) const fn outage(&self) -> bool {
        self.outage
    }

    /// Handles a node that joined or returned.
    pub(super) fn handle_alive(&mut self, cx: &mut Context, node: Arc<NodeInfo>) {
        let name = node.name.clone();
        if node.socket_addr() == cx.gossip.advertise() && self.list.get(&name).is_none() {
            warn!(
                "serf: {name} advertises the same address as this node ({}); give each node its own address or interface (-advertise=ADDRESS, -iface=NAME)",
                node.socket_addr()
            );
        }
        if !self.list.handle_alive(cx.now, alive(node)) {
            debug!("serf: {name} was removed, but other nodes report it as alive; probing it");
            cx.gossip.verify(cx.now, &name);
        }
    }

    /// Handles the first ack from a node.
    pub(super) fn handle_verified(&mut self, cx: &Context, name: &str) {
        if self.list.remove_tombstone(name) {
            self.readmit(cx, name);
        }
    }

    /// Readmits a pruned node if the gossip layer considers it alive.
    fn readmit(&mut self, cx: &Context, name: &str) {
        if self.list.get(name).is_none()
            && let Some(node) = cx.gossip.living(name)
        {
            self.list.handle_alive(cx.now, alive(node));
        }
    }

    /// Removes members whose reconnect or tombstone timeout has expired.
    pub(super) fn reap(&mut self, cx: &mut Context) {
        let more = self.list.reap(cx.now, &cx.config);
        let wait = if more { REAP_NEXT } else { REAP_INTERVAL };
        cx.timers.insert(cx.now + wait, Timer::Reap);
        self.forget_missing(cx);
    }

    /// Returns the next member event, after logging it and updating the reconnect targets.
    pub(super) fn poll_event(&mut self, cx: &mut Context) -> Option<MemberEvent> {
        let (event, cause) = self.list.poll_event()?;
        for member in &event.members {
            // The departure that reports an address change is not a failure to diagnose or to reconnect from.
            if cause != Cause::Moved {
                diagnostics::record_member_event(cx, &self.list, event.kind, &member.name, cause);
            }
            self.log_event(cx, event.kind, member, cause);
            if (event.kind, cause) != (MemberEventKind::Failed, Cause::Moved) {
                update_reconnect_targets(cx, event.kind, member);
            }
            if event.kind == MemberEventKind::Reap
                && cause == Cause::Forced
                && !self.list.was_pruned_alive(&member.name)
            {
                // The member may be alive and have missed the leave intent.
                cx.gossip.verify(cx.now + LEAVE_TAKES, &member.name);
            }
        }
        self.watch_for_outage();
        Some(event)
    }

    fn log_event(&self, cx: &Context, kind: MemberEventKind, node: &NodeInfo, cause: Cause) {
        let NodeInfo { name, addr, .. } = node;
        match kind {
            MemberEventKind::Leave if cause == Cause::Forced => {
                info!("serf: EventMemberLeave (forced): {name} {addr}");
            }
            MemberEventKind::Reap if cause == Cause::Forced => {
                info!("serf: EventMemberReap (forced): {name} {addr}");
            }
            MemberEventKind::Failed if cause == Cause::Moved => {
                info!("serf: EventMemberFailed: {name} {addr}");
            }
            MemberEventKind::Join => info!("serf: EventMemberJoin: {name} {addr}"),
            MemberEventKind::Leave => info!("serf: EventMemberLeave: {name} {addr}"),
            MemberEventKind::Failed => {
                info!("serf: EventMemberFailed: {name} {addr}");
                // The cause gets its own line, because scripts parse the last word of the line above.
                if let Some(cause) = diagnostics::describe_failure(cx, &self.list, name) {
                    info!("serf: {name} has failed: {cause}");
                }
            }
            MemberEventKind::Update => info!("serf: EventMemberUpdate: {name}"),
            MemberEventKind::Reap => info!("serf: EventMemberReap: {name}"),
        }
    }

    /// Logs when half of the cluster has failed, and again when most of the cluster has recovered.
    fn watch_for_outage(&mut self) {
        let (failed, present) = (self.list.failed, self.list.present());
        let is_outage = if self.outage {
            2 * failed >= present
        } else {
            failed >= OUTAGE_MIN && failed >= present
        };
        if is_outage == self.outage {
            return;
        }
        self.outage = is_outage;
        if is_outage {
            warn!(
                "serf: {failed} of {} members have failed: if they are still running, check this node's network",
                failed + present
            );
        } else {
            info!(
                "serf: Most failed members have recovered or been removed; {failed} are still failed"
            );
        }
    }

    /// Handles a join or leave intent. Returns whether to rebroadcast the intent.
    pub(super) fn handle_intent(
        &mut self,
        cx: &mut Context,
        node: &str,
        ltime: u64,
        intent: Intent,
    ) -> bool {
        match self.list.handle_intent(cx.now, node, ltime, intent) {
            IntentReaction::Ignore => return false,
            IntentReaction::PassOn if matches!(intent, Intent::Join | Intent::Stay) => {
                self.readmit(cx, node);
                diagnostics::record_join_intent(cx, &self.list, node);
            }
            IntentReaction::PassOn => self.remove_missing(cx, node),
            IntentReaction::Removed => warn!(
                "serf: This node was removed from the cluster (force-leave -prune) but is still running; stop it or join again"
            ),
            IntentReaction::Refute => {
                debug!("serf: Refuting an older leave intent");
                self.broadcast_join_intent(cx, false);
                return false;
            }
        }
        true
    }

    /// Handles a node that a peer's state lists as left.
    pub(super) fn handle_left(&mut self, cx: &mut Context, node: &str, ltime: u64) {
        let status = self.list.get(node).map(|member| member.status);
        let ltime = match status {
            // The node has rejoined, which gossip will tell the peer too. The claim is not rebroadcast, so the live node could
            // not refute it.
            Some(MemberStatus::Alive) if node != cx.config.name => return,
            // The status already matches. Incrementing the time would make it grow with every push/pull.
            Some(MemberStatus::Left | MemberStatus::Leaving) => ltime,
            // Later than the current status, so that it takes effect.
            _ => ltime.saturating_add(1),
        };
        self.handle_intent(cx, node, ltime, Intent::Leave);
    }

    /// Broadcasts a join intent. `joins` distinguishes an actual join from a refutation of a leave.
    pub(super) fn broadcast_join_intent(&mut self, cx: &mut Context, joins: bool) {
        let name = self.list.local_name().clone();
        let join = JoinMessage {
            joins,
            ltime: self.list.clock.time(),
            node: Cow::Borrowed(&name),
        };
        self.handle_intent(cx, &name, join.ltime, join.intent());
        let mut message = Vec::new();
        join.encode(&mut message);
        cx.act(Action::Announce(message));
    }

    /// Nodes from the snapshot that have not rejoined.
    pub(super) fn missing<'a>(&'a self, cx: &'a Context) -> impl Iterator<Item = &'a NodeName> {
        self.list.missing(cx.gossip.gone())
    }

    /// Stops reconnecting to a missing node that has left or was removed, and drops it from the snapshot.
    fn remove_missing(&self, cx: &mut Context, node: &str) {
        if self.list.get(node).is_none() && cx.gossip.sought_at(node).is_some() {
            info!("serf: {node} was removed before it rejoined");
            let name: NodeName = node.into();
            cx.gossip.forget_gone(&name);
            cx.act(Action::ForgetNode(name));
        }
    }

    /// Logs which of the `count` nodes from the snapshot have not rejoined.
    pub(super) fn log_missing(&self, cx: &Context, count: usize) {
        let missing = self.missing(cx).count();
        if missing > 0 {
            warn!(
                "serf: {missing} of {count} previously known nodes have not rejoined: {}; trying to reconnect",
                some_names(self.missing(cx).map(|name| &**name))
            );
        }
    }

    /// Drops the nodes from the snapshot that have not rejoined within `reconnect_timeout`.
    fn forget_missing(&self, cx: &mut Context) {
        if cx.started + cx.config.reconnect_timeout <= cx.now {
            let missing: Vec<_> = self.missing(cx).cloned().collect();
            for name in missing {
                cx.gossip.forget_gone(&name);
                cx.act(Action::ForgetNode(name));
            }
        }
    }
}

/// Converts a gossip node to an alive member.
pub(super) const fn alive(node: Arc<NodeInfo>) -> Member {
    Member::new(node, MemberStatus::Alive)
}

/// Updates gossip's reconnect targets for a member event.
fn update_reconnect_targets(cx: &mut Context, kind: MemberEventKind, member: &Member) {
    let now = cx.now;
    let name = member.name.clone();
    let addr = member.socket_addr();
    match kind {
        MemberEventKind::Join => cx.gossip.note_returned(now, &name, addr),
        MemberEventKind::Leave | MemberEventKind::Failed => {
            let left = kind == MemberEventKind::Leave;
            cx.gossip.note_gone(now, name, addr, left, None);
        }
        MemberEventKind::Reap => cx.gossip.forget_gone(&name),
        MemberEventKind::Update => {}
    }
}

/// Maximum number of names in a log line.
const NAMES_MAX: usize = 8;

/// Lists a few names, with the number of those omitted.
pub(super) fn some_names<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut names: Vec<_> = names.collect();
    let more = names.len().saturating_sub(NAMES_MAX);
    names.truncate(NAMES_MAX);
    let shown = names.join(", ");
    if more == 0 {
        shown
    } else {
        format!("{shown} and {more} more")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_name_list_is_abbreviated() {
        let names: Vec<String> = (0..10).map(|number| format!("n{number}")).collect();
        let shown = |count: usize| some_names(names.iter().take(count).map(String::as_str));
        assert_eq!(shown(0), "");
        assert_eq!(shown(2), "n0, n1");
        assert_eq!(shown(8), "n0, n1, n2, n3, n4, n5, n6, n7");
        assert_eq!(shown(10), "n0, n1, n2, n3, n4, n5, n6, n7 and 2 more");
    }
}
