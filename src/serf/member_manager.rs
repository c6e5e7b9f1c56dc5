//! Applies membership changes and join and leave intents to the [`MemberList`], and acts on the resulting events.
//!
//! [`MemberManager`] logs each member event, and tells the gossip layer which nodes to keep reconnecting to. These
//! reconnect targets are the departed members and the *missing peers*: nodes that the snapshot lists from the
//! previous run, but that have not rejoined.
//!
//! Terms: an *intent* is a broadcast that announces a node's join or leave. A departed member is *reaped* (removed
//! from the list) after a timeout, or *pruned* earlier by `force-leave -prune`, which leaves a tombstone that keeps
//! the node out.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use log::{debug, info, warn};

use super::context::{Propagation, SerfAction, SerfContext, SerfTimer};
use super::diagnostics;
use super::member_list::{AliveOutcome, IntentOutcome, MemberEventCause, MemberList, ReapOutcome};
use super::message::{Intent, JoinMessage};
use crate::gossip::DepartureKind;
use crate::model::{Member, MemberEvent, MemberEventKind, MemberStatus, NodeInfo, NodeName};

/// Time between checks for members to reap.
pub(super) const REAP_INTERVAL: Duration = Duration::from_secs(15);
/// Delay between batches when many members are reaped, which lets other work run.
const REAP_BATCH_INTERVAL: Duration = Duration::from_millis(1);
/// A pruned member that may still be alive is pinged after this delay, which is long enough for a graceful leave.
const PRUNED_MEMBER_PING_DELAY: Duration = Duration::from_secs(10);
/// Minimum number of failed members that counts as an outage. In a cluster of two, a single failure is already half.
const OUTAGE_FAILURES_MIN: usize = 2;

/// Nodes from the snapshot that have not rejoined after this time are logged.
pub(super) const MISSING_PEERS_LOG_DELAY: Duration = Duration::from_secs(10);

/// Wraps the member list, which only computes state, and performs the side effects of its changes: logging, reconnects,
/// verification pings and refutations.
pub(super) struct MemberManager {
    pub(super) list: MemberList,
    /// Whether the start of an outage has been logged, but not its end.
    is_in_outage: bool,
}

impl MemberManager {
    pub(super) const fn new(list: MemberList) -> Self {
        Self {
            list,
            is_in_outage: false,
        }
    }

    /// Whether an outage is in progress. An outage starts when half of the members have failed, and ends when fewer
    /// than a third are still failed.
    pub(super) const fn is_in_outage(&self) -> bool {
        self.is_in_outage
    }

    /// Handles a node that joined or rejoined. A node with a tombstone is pinged instead, and readmitted only if it
    /// acks.
    pub(super) fn handle_alive(&mut self, cx: &mut SerfContext, node: Arc<NodeInfo>) {
        let name = node.name.clone();
        if node.socket_addr() == cx.gossip.advertise_addr() && self.list.get(&name).is_none() {
            warn!(
                "serf: {name} advertises the same address as this node ({}); give each node its own address or interface (-advertise=ADDRESS, -iface=NAME)",
                node.socket_addr()
            );
        }
        if self.list.handle_alive(cx.now, to_alive_member(node)) == AliveOutcome::Tombstoned {
            debug!("serf: {name} was removed, but other nodes report it as alive; probing it");
            cx.gossip.verify_member(cx.now, &name);
        }
    }

    /// Handles a node that has been verified by an ack to a ping, which shows that the node is really running. A
    /// pruned node that has restarted is readmitted.
    pub(super) fn handle_verified(&mut self, cx: &SerfContext, name: &str) {
        if self.list.clear_tombstone_on_ack(name) {
            self.readmit(cx, name);
        }
    }

    /// Readmits a pruned node if the gossip layer considers it alive.
    fn readmit(&mut self, cx: &SerfContext, name: &str) {
        if self.list.get(name).is_none()
            && let Some(node) = cx.gossip.live_member(name)
        {
            self.list.handle_alive(cx.now, to_alive_member(node));
        }
    }

    /// Removes the members and missing peers whose timeout has expired, and schedules the next check.
    pub(super) fn reap(&mut self, cx: &mut SerfContext) {
        let delay = match self.list.reap(cx.now, &cx.config) {
            ReapOutcome::BatchFull => REAP_BATCH_INTERVAL,
            ReapOutcome::Complete => REAP_INTERVAL,
        };
        cx.timers.insert(cx.now + delay, SerfTimer::Reap);
        self.reap_missing_peers(cx);
    }

    /// Returns the next member event, after logging it and updating the reconnect targets.
    pub(super) fn poll_event(&mut self, cx: &mut SerfContext) -> Option<MemberEvent> {
        let (event, cause) = self.list.poll_event()?;
        for member in &event.members {
            // Record the event for failure diagnosis. An address change is reported as a failure, but needs neither
            // a diagnosis nor a reconnect.
            if cause != MemberEventCause::AddressChange {
                diagnostics::record_member_event(cx, &self.list, event.kind, &member.name, cause);
            }
            self.log_event(cx, event.kind, member, cause);
            if (event.kind, cause) != (MemberEventKind::Failed, MemberEventCause::AddressChange) {
                update_reconnect_targets(cx, event.kind, member);
            }
            if event.kind == MemberEventKind::Reap
                && cause == MemberEventCause::Forced
                && !self.list.was_pruned_alive(&member.name)
            {
                // The pruned member may be alive and have missed the intent. An ack to this ping would readmit it.
                cx.gossip
                    .verify_member(cx.now + PRUNED_MEMBER_PING_DELAY, &member.name);
            }
        }
        self.update_outage_state();
        Some(event)
    }

    fn log_event(
        &self,
        cx: &SerfContext,
        kind: MemberEventKind,
        node: &NodeInfo,
        cause: MemberEventCause,
    ) {
        let NodeInfo { name, addr, .. } = node;
        match kind {
            MemberEventKind::Leave if cause == MemberEventCause::Forced => {
                info!("serf: EventMemberLeave (forced): {name} {addr}");
            }
            MemberEventKind::Reap if cause == MemberEventCause::Forced => {
                info!("serf: EventMemberReap (forced): {name} {addr}");
            }
            MemberEventKind::Failed if cause == MemberEventCause::AddressChange => {
                info!("serf: EventMemberFailed: {name} {addr}");
            }
            MemberEventKind::Join => info!("serf: EventMemberJoin: {name} {addr}"),
            MemberEventKind::Leave => info!("serf: EventMemberLeave: {name} {addr}"),
            MemberEventKind::Failed => {
                info!("serf: EventMemberFailed: {name} {addr}");
                // The diagnosis gets its own line, because scripts parse the last word of the line above.
                if let Some(diagnosis) = diagnostics::describe_failure(cx, &self.list, name) {
                    info!("serf: {name} has failed: {diagnosis}");
                }
            }
            MemberEventKind::Update => info!("serf: EventMemberUpdate: {name}"),
            MemberEventKind::Reap => info!("serf: EventMemberReap: {name}"),
        }
    }

    /// Logs the start and the end of an outage. The two thresholds differ (hysteresis), so that a flapping member
    /// does not flood the log.
    fn update_outage_state(&mut self) {
        let (failed_count, active_count) = (self.list.failed_count, self.list.active_count());
        // An outage continues while at least a third of the failed and active members are failed, and starts when at
        // least half are.
        let is_outage = if self.is_in_outage {
            2 * failed_count >= active_count
        } else {
            failed_count >= OUTAGE_FAILURES_MIN && failed_count >= active_count
        };
        if is_outage == self.is_in_outage {
            return;
        }
        self.is_in_outage = is_outage;
        if is_outage {
            warn!(
                "serf: {failed_count} of {} members have failed: if they are still running, check this node's network",
                failed_count + active_count
            );
        } else {
            info!(
                "serf: Most failed members have recovered or been removed; {failed_count} are still failed"
            );
        }
    }

    /// Applies a join or leave intent about `node_name`, and refutes a false leave intent about the local node.
    pub(super) fn handle_intent(
        &mut self,
        cx: &mut SerfContext,
        node_name: &str,
        ltime: u64,
        intent: Intent,
    ) -> Propagation {
        match self.list.handle_intent(cx.now, node_name, ltime, intent) {
            IntentOutcome::Ignore => return Propagation::Stop,
            IntentOutcome::Rebroadcast if matches!(intent, Intent::Join | Intent::JoinOrRefute) => {
                self.readmit(cx, node_name);
                diagnostics::record_join_intent(cx, &self.list, node_name);
            }
            IntentOutcome::Rebroadcast => self.remove_missing_peer(cx, node_name),
            IntentOutcome::LocalPruned => warn!(
                "serf: This node was removed from the cluster (force-leave -prune) but is still running; stop it or join again"
            ),
            IntentOutcome::Refute => {
                debug!("serf: Refuting an older leave intent");
                self.broadcast_join_intent(cx, false);
                return Propagation::Stop;
            }
        }
        Propagation::Rebroadcast
    }

    /// Handles a node that a peer's push/pull state lists as left. `ltime` is the Lamport time of that status at the
    /// peer.
    pub(super) fn merge_left_status(&mut self, cx: &mut SerfContext, node_name: &str, ltime: u64) {
        let status = self.list.get(node_name).map(|member| member.status);
        let ltime = match status {
            // The node has rejoined, which the peer will learn through gossip. Ignore the outdated status: statuses
            // from a push/pull are not rebroadcast, so the live node would never get the chance to refute it.
            Some(MemberStatus::Alive) if node_name != cx.config.name => return,
            // The status already matches. Incrementing the time would make it grow with every push/pull.
            Some(MemberStatus::Left | MemberStatus::Leaving) => ltime,
            // Use a time later than that of the current status, so that the leave takes effect.
            _ => ltime.saturating_add(1),
        };
        self.handle_intent(cx, node_name, ltime, Intent::Leave);
    }

    /// Applies and broadcasts a join intent for the local node. `is_new_join` is false if the intent only refutes a
    /// leave intent about this node.
    pub(super) fn broadcast_join_intent(&mut self, cx: &mut SerfContext, is_new_join: bool) {
        let name = self.list.local_name().clone();
        let join = JoinMessage {
            is_new_join,
            ltime: self.list.clock.time(),
            node: Cow::Borrowed(&name),
        };
        self.handle_intent(cx, &name, join.ltime, join.intent());
        let mut encoded = Vec::new();
        join.encode(&mut encoded);
        cx.queue_action(SerfAction::BroadcastJoin(encoded));
    }

    /// Nodes from the snapshot that have not rejoined.
    pub(super) fn missing_peers<'a>(
        &'a self,
        cx: &'a SerfContext,
    ) -> impl Iterator<Item = &'a NodeName> {
        self.list.filter_non_members(cx.gossip.reconnect_targets())
    }

    /// Stops reconnecting to a missing peer that has left or was removed, and drops it from the snapshot.
    fn remove_missing_peer(&self, cx: &mut SerfContext, node_name: &str) {
        if self.list.get(node_name).is_none() && cx.gossip.reconnect_addr(node_name).is_some() {
            info!("serf: {node_name} was removed before it rejoined");
            let name: NodeName = node_name.into();
            cx.gossip.stop_reconnecting(&name);
            cx.queue_action(SerfAction::RemoveFromSnapshot(name));
        }
    }

    /// Logs which of the `snapshot_peer_count` nodes from the snapshot have not rejoined.
    pub(super) fn log_missing_peers(&self, cx: &SerfContext, snapshot_peer_count: usize) {
        let missing_count = self.missing_peers(cx).count();
        if missing_count > 0 {
            warn!(
                "serf: {missing_count} of {snapshot_peer_count} previously known nodes have not rejoined: {}; trying to reconnect",
                format_name_list(self.missing_peers(cx).map(|name| &**name))
            );
        }
    }

    /// Drops the nodes from the snapshot that have not rejoined within `reconnect_timeout`.
    fn reap_missing_peers(&self, cx: &mut SerfContext) {
        if cx.started_at + cx.config.reconnect_timeout <= cx.now {
            let missing_names: Vec<_> = self.missing_peers(cx).cloned().collect();
            for name in missing_names {
                cx.gossip.stop_reconnecting(&name);
                cx.queue_action(SerfAction::RemoveFromSnapshot(name));
            }
        }
    }
}

/// Converts a gossip node to an alive member.
pub(super) const fn to_alive_member(node: Arc<NodeInfo>) -> Member {
    Member::new(node, MemberStatus::Alive)
}

/// Makes the gossip layer start reconnecting to a member that has departed, and stop when it rejoins or is reaped.
fn update_reconnect_targets(cx: &mut SerfContext, kind: MemberEventKind, member: &Member) {
    let now = cx.now;
    let name = member.name.clone();
    let addr = member.socket_addr();
    match kind {
        MemberEventKind::Join => cx.gossip.record_member_alive(now, &name, addr),
        MemberEventKind::Leave | MemberEventKind::Failed => {
            let has_left = kind == MemberEventKind::Leave;
            let departure = if has_left {
                DepartureKind::Left
            } else {
                DepartureKind::Failed
            };
            cx.gossip.start_reconnecting(now, name, addr, departure);
        }
        MemberEventKind::Reap => cx.gossip.stop_reconnecting(&name),
        MemberEventKind::Update => {}
    }
}

/// Maximum number of names in a log line.
const LOGGED_NAMES_MAX: usize = 8;

/// Formats the first few names for a log line, followed by the number of omitted names.
pub(super) fn format_name_list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut names: Vec<_> = names.collect();
    let omitted_count = names.len().saturating_sub(LOGGED_NAMES_MAX);
    names.truncate(LOGGED_NAMES_MAX);
    let listed_names = names.join(", ");
    if omitted_count == 0 {
        listed_names
    } else {
        format!("{listed_names} and {omitted_count} more")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_name_list_is_abbreviated() {
        let names: Vec<String> = (0..10).map(|index| format!("n{index}")).collect();
        let format_first =
            |count: usize| format_name_list(names.iter().take(count).map(String::as_str));
        assert_eq!(format_first(0), "");
        assert_eq!(format_first(2), "n0, n1");
        assert_eq!(format_first(8), "n0, n1, n2, n3, n4, n5, n6, n7");
        assert_eq!(
            format_first(10),
            "n0, n1, n2, n3, n4, n5, n6, n7 and 2 more"
        );
    }
}
