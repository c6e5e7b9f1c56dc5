//! Serf's share of membership: the Lamport clock that orders intents, the intents about the local
//! node, the reap timer, and the log lines of member events.
//!
//! The members themselves are in the gossip layer's table, which applies both membership updates
//! and intents. An *intent* is a broadcast that announces a node's join or leave, and a node
//! *refutes* a false leave intent about itself with a later join intent.
//!
//! Source: hashicorp/serf, `serf/serf.go` (`handleNodeLeaveIntent`, `handleReap`).

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::config::SerfConfig;
use super::context::{Propagation, SerfAction, SerfContext, SerfTimer};
use super::diagnostics;
use super::lamport::LamportClock;
use super::message::JoinMessage;
use super::snapshot::SavedPeers;
use crate::cluster::gossip::{
    DownState, DownStatus, Intent, MemberChange, MemberChangeCause, ReapOutcome,
};
use crate::model::{Member, MemberEventKind, MemberStatus, NodeInfo, NodeName};
use crate::util::log::{debug, info, log, per_message_level, warn};
use crate::util::short_list::format_first_names;
use crate::util::timer_wheel::TimerKey;

/// Time between checks of the members' timeouts.
const REAP_INTERVAL: Duration = Duration::from_secs(15);
/// Delay between batches when many members are reaped, which lets other work run.
const REAP_BATCH_INTERVAL: Duration = Duration::from_millis(1);
/// Minimum number of failed members that counts as an outage. In a cluster of two, a single failure
/// is already half.
const OUTAGE_FAILURES_MIN: usize = 2;

/// Drives the member table on behalf of the Serf layer.
pub(super) struct MemberManager {
    /// The Lamport clock that orders intents.
    pub(super) clock: LamportClock,
    /// Whether the local node is leaving. If not, it refutes leave intents about itself.
    pub(super) is_leaving: bool,
    /// The departed members for which this run has applied a leave intent, as after `force-leave`.
    force_left_names: BTreeSet<NodeName>,
    reap_timer: Option<TimerKey>,
    /// Whether the start of an outage has been logged, but not its end.
    is_in_outage: bool,
}

impl MemberManager {
    /// Restores the peers that the snapshot lists, and starts the reap timer.
    pub(super) fn new(cx: &mut SerfContext, peers: SavedPeers, clock: LamportClock) -> Self {
        for saved in peers.members {
            cx.gossip.restore_member(saved);
        }
        for info in peers.join_hints {
            cx.gossip.add_join_hint(info);
        }

        let mut manager = Self {
            clock,
            is_leaving: false,
            force_left_names: BTreeSet::new(),
            reap_timer: None,
            is_in_outage: false,
        };
        manager.schedule_reap(cx, REAP_INTERVAL);
        manager
    }

    /// Whether an outage is in progress. An outage starts when half of the members have failed, and
    /// ends when fewer than a third are still failed.
    pub(super) const fn is_in_outage(&self) -> bool {
        self.is_in_outage
    }

    /// Whether a member that has left did so during this run.
    pub(super) fn has_observed_leave(&self, cx: &SerfContext, name: &str) -> bool {
        cx.gossip.members().is_observed(name) || self.force_left_names.contains(name)
    }

    /// Handles a merged state, which may bring the deadline of the rejoin forward.
    pub(super) fn handle_state_merged(&mut self, cx: &mut SerfContext) {
        if cx.startup.rejoin.shorten_search(cx.now, &cx.gossip) {
            self.schedule_reap(cx, REAP_INTERVAL);
        }
    }

    /// Merges an entry of a peer's list of departed members.
    pub(super) fn merge_departed(&mut self, cx: &mut SerfContext, info: NodeInfo, down: DownState) {
        if !self.clock.is_plausible(down.ltime) {
            return;
        }
        self.clock.witness(down.ltime);
        let status = match down.status {
            DownStatus::Failed => MemberStatus::Failed,
            DownStatus::Left | DownStatus::Pruned => MemberStatus::Left,
        };
        // The margin keeps a member that this node has just reaped from returning through a peer
        // that is about to.
        let member = Member::new(Arc::new(info.clone()), status);
        let timeout = reap_timeout(&cx.config, &member);
        let may_add = down.age + REAP_INTERVAL < timeout;
        cx.gossip.merge_departed(cx.now, info, down, may_add);
    }

    /// Applies the members' timeouts, and schedules the next check.
    pub(super) fn reap(&mut self, cx: &mut SerfContext) {
        self.reap_timer = None;
        cx.startup.rejoin.handle_timeout(cx.now);
        let rejoin_stage = cx.startup.rejoin.stage();

        let timeout_of = |member: &Member| reap_timeout(&cx.config, member);
        let delay = match cx.gossip.reap(cx.now, rejoin_stage, timeout_of) {
            ReapOutcome::BatchFull => REAP_BATCH_INTERVAL,
            ReapOutcome::Complete => REAP_INTERVAL,
        };
        self.force_left_names.retain(|name| has_left(cx, name));
        self.schedule_reap(cx, delay);
        self.update_outage_state(cx);
    }

    /// Sets the reap timer to `delay`, or to the rejoin deadline if that is earlier.
    fn schedule_reap(&mut self, cx: &mut SerfContext, delay: Duration) {
        if let Some(timer) = self.reap_timer {
            cx.timers.cancel(timer);
        }
        let mut deadline = cx.now + delay;
        if let Some(rejoin_deadline) = cx.startup.rejoin.deadline() {
            deadline = deadline.min(rejoin_deadline);
        }
        self.reap_timer = Some(cx.timers.insert(deadline, SerfTimer::Reap));
    }

    /// Logs a member event, and records it for failure diagnosis.
    pub(super) fn handle_change(&mut self, cx: &mut SerfContext, change: &MemberChange) {
        let MemberChange {
            kind,
            member,
            cause,
        } = change;
        if *kind == MemberEventKind::Reap {
            cx.startup.rejoin.handle_member_reaped();
        }
        let member_count = cx.gossip.members().member_count();
        cx.startup.record_member_count(member_count);
        // An address change is reported as a failure, but needs no diagnosis.
        if *cause != MemberChangeCause::AddressChange {
            diagnostics::record_member_event(cx, *kind, &member.info.name, *cause);
        }

        let name = &member.info.name;
        let addr = member.addr();
        if *kind == MemberEventKind::Join {
            cx.gossip.mark_rejections_repaired(addr.ip());
        }
        if *kind == MemberEventKind::Join
            && addr == cx.gossip.members().advertise_addr()
            && **name != *cx.config.name
        {
            warn!(
                "serf: {name} advertises the same address as this node ({addr}); give each node its own address or interface (-advertise=ADDRESS, -iface=NAME)"
            );
        }
        Self::log_event(cx, *kind, &member.info, *cause);
        self.update_outage_state(cx);
    }

    fn log_event(
        cx: &SerfContext,
        kind: MemberEventKind,
        node: &NodeInfo,
        cause: MemberChangeCause,
    ) {
        let NodeInfo { name, addr, .. } = node;
        match kind {
            MemberEventKind::Leave if cause == MemberChangeCause::Forced => {
                info!("serf: EventMemberLeave (forced): {name} {addr}");
            }
            MemberEventKind::Reap if cause == MemberChangeCause::Forced => {
                info!("serf: EventMemberReap (forced): {name} {addr}");
            }
            MemberEventKind::Failed if cause == MemberChangeCause::AddressChange => {
                info!("serf: EventMemberFailed: {name} {addr}");
            }
            MemberEventKind::Join => info!("serf: EventMemberJoin: {name} {addr}"),
            MemberEventKind::Leave => info!("serf: EventMemberLeave: {name} {addr}"),
            MemberEventKind::Failed => {
                info!("serf: EventMemberFailed: {name} {addr}");
                // The diagnosis gets its own line, because scripts parse the last word of the line
                // above.
                if let Some(diagnosis) = diagnostics::describe_failure(cx, name) {
                    info!("serf: {name} has failed: {diagnosis}");
                }
            }
            MemberEventKind::Update => log!(per_message_level(), "serf: EventMemberUpdate: {name}"),
            MemberEventKind::Reap => info!("serf: EventMemberReap: {name}"),
        }
    }

    /// Logs the start and the end of an outage. The two thresholds differ (hysteresis), so that a
    /// flapping member does not flood the log.
    fn update_outage_state(&mut self, cx: &SerfContext) {
        // While this node rejoins, it lists the failed members but not yet the live ones.
        if cx.startup.rejoin.is_searching() {
            return;
        }
        let members = cx.gossip.members();
        let failed_count = members.failed_count();
        let active_count = members.active_count();
        // An outage continues while at least a third of the failed and active members are failed,
        // and starts when at least half are.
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

    /// Applies a join or leave intent about `node_name`, and refutes a false leave intent about the
    /// local node.
    pub(super) fn handle_intent(
        &mut self,
        cx: &mut SerfContext,
        node_name: &str,
        ltime: u64,
        intent: Intent,
    ) -> Propagation {
        if !self.clock.is_plausible(ltime) {
            return Propagation::Stop;
        }
        self.clock.witness(ltime);
        if node_name == cx.config.name {
            return self.handle_local_intent(cx, ltime, intent);
        }
        if !cx.gossip.apply_intent(cx.now, node_name, intent, ltime) {
            return Propagation::Stop;
        }
        if intent == Intent::Leave && has_left(cx, node_name) {
            self.force_left_names.insert(node_name.into());
        }
        if matches!(intent, Intent::Join | Intent::JoinOrRefute | Intent::Listed) {
            diagnostics::record_join_intent(cx, node_name);
        }
        Propagation::Rebroadcast
    }

    /// Handles an intent about the local node, which stays a member until it decides to leave.
    fn handle_local_intent(
        &mut self,
        cx: &mut SerfContext,
        ltime: u64,
        intent: Intent,
    ) -> Propagation {
        let applied_intent = match intent {
            Intent::Leave | Intent::Prune | Intent::ListedAsLeft if self.is_leaving => {
                Intent::Leave
            }
            Intent::Leave | Intent::ListedAsLeft => {
                if ltime >= cx.gossip.members().local_ltime() {
                    debug!("serf: Refuting an older leave intent");
                    self.broadcast_join_intent(cx, false);
                }
                return Propagation::Stop;
            }
            // Only the prune's Lamport time is recorded, so that its copies are not rebroadcast.
            Intent::Prune => Intent::Listed,
            intent => intent,
        };

        let is_applied = cx
            .gossip
            .apply_intent(cx.now, &cx.config.name, applied_intent, ltime);
        if !is_applied {
            return Propagation::Stop;
        }
        if intent == Intent::Prune && !self.is_leaving {
            warn!(
                "serf: This node was removed from the cluster (force-leave -prune) but is still running; stop it or join again"
            );
        }
        Propagation::Rebroadcast
    }

    /// Applies and broadcasts a join intent for the local node. `is_new_join` is false if the
    /// intent only refutes a leave intent about this node.
    pub(super) fn broadcast_join_intent(&mut self, cx: &mut SerfContext, is_new_join: bool) {
        let name = cx.gossip.members().local_name().clone();
        let join = JoinMessage {
            is_new_join,
            ltime: self.clock.time(),
            node: Cow::Borrowed(&name),
        };
        self.handle_intent(cx, &name, join.ltime, join.intent());
        let mut encoded = Vec::new();
        join.encode(&mut encoded);
        cx.queue_action(SerfAction::BroadcastJoin(encoded));
    }
}

/// The member clock of a node whose snapshot has these peers, and `last_ltime` as its clock.
pub(super) fn restore_member_clock(peers: &SavedPeers, last_ltime: u64) -> LamportClock {
    let mut clock = LamportClock::default();
    clock.adopt(last_ltime);
    // A torn write can leave the clock behind the members.
    for saved in &peers.members {
        clock.adopt(saved.down.map_or(0, |down| down.ltime));
    }
    clock
}

fn has_left(cx: &SerfContext, name: &str) -> bool {
    let member = cx.gossip.members().get(name);
    member.is_some_and(|member| member.status == MemberStatus::Left)
}

/// How long a member that has failed or left keeps its record.
fn reap_timeout(config: &SerfConfig, member: &Member) -> Duration {
    let timeout = match member.status {
        MemberStatus::Failed => config.reconnect_timeout,
        _ => config.tombstone_timeout,
    };
    match &config.reconnect_timeout_override {
        Some(policy) => policy.reconnect_timeout(member, timeout),
        None => timeout,
    }
}

/// Maximum number of names in a log line.
const LOGGED_NAMES_MAX: usize = 8;

/// Formats the first few names for a log line, followed by the number of omitted names.
pub(super) fn format_name_list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    format_first_names(names, LOGGED_NAMES_MAX)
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
