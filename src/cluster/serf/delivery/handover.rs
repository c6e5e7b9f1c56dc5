//! The *handover*: before a node leaves, it waits until another member has confirmed its last
//! events, or reports how many may be lost.

use super::EventDelivery;
use super::wire::EventId;
use crate::cluster::gossip::BroadcastKind;
use crate::cluster::serf::context::SerfContext;
use crate::cluster::serf::message::UserEventMessage;

/// The state of handing this node's last events over to other members before it leaves.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::cluster::serf) struct HandoverStatus {
    /// Number of events that would be lost if the node stopped now, as far as it can tell.
    pub(in crate::cluster::serf) unconfirmed_count: u64,
    /// Whether a live member may still confirm those events, which makes it worth waiting.
    pub(in crate::cluster::serf) is_in_progress: bool,
}

impl HandoverStatus {
    pub(in crate::cluster::serf) fn warn_if_unconfirmed(self, cx: &mut SerfContext) {
        let count = self.unconfirmed_count;
        if count > 0 {
            crate::util::log::warn!(
                "serf: No other member has confirmed the last {count} user events from this node, so they may be lost"
            );
            // The end of the shutdown need not report the same events again.
            cx.gossip.forget_failed_events(u64::MAX);
        }
    }
}

impl EventDelivery {
    /// Call this when a push/pull carries `events` to a Serf agent. That agent confirms nothing, so
    /// the node can do no more for its failed events. It reports those that are too old to be
    /// carried now, because a stop or a leave would also count every event since.
    pub(in crate::cluster::serf) fn settle_failed_events(
        &self,
        cx: &mut SerfContext,
        events: &[UserEventMessage<'_>],
    ) {
        let carried_count = self.count_local_events(events);
        cx.gossip.forget_failed_events(carried_count);

        // Behind a backlog, an old event may not have failed yet.
        let is_flushed = cx
            .gossip
            .dissemination()
            .are_direct_sends_flushed(BroadcastKind::Events);
        if !is_flushed || cx.gossip.own_events().is_any_waiting() {
            return;
        }
        // A joining agent is not a member yet, so this count must not depend on the member list.
        let count = cx
            .gossip
            .own_events()
            .count_since_unsent()
            .saturating_sub(carried_count);
        if count > 0 {
            crate::util::log::warn!(
                "serf: Up to {count} user events from this node could not be sent, and are too old for a push/pull with a Serf agent, so they may be lost"
            );
            cx.gossip.forget_failed_events(u64::MAX);
        }
    }

    /// How many of `events` this node has sent.
    fn count_local_events(&self, events: &[UserEventMessage<'_>]) -> u64 {
        let ids = events
            .iter()
            .filter_map(|event| EventId::decode(event.extensions));
        let local_ids = ids.filter(|id| Some(id.origin) == self.inbox.local_origin);
        local_ids.count() as u64
    }

    /// Like [`count_since_unsent`](Self::count_since_unsent), but 0 if no member could receive the
    /// events.
    pub(in crate::cluster::serf) fn unsent_event_count(&self, cx: &SerfContext) -> u64 {
        let members = cx.gossip.members();
        if !members.has_live_peer() && members.failed_count() == 0 {
            return 0;
        }
        cx.gossip.own_events().count_since_unsent()
    }

    /// Reports how many of this node's events no other member has confirmed, and whether to wait
    /// for a confirmation.
    pub(in crate::cluster::serf) fn handover_status(
        &self,
        cx: &SerfContext,
        is_seeking_peers: bool,
    ) -> HandoverStatus {
        let peer_count = cx.gossip.members().live_count() - 1;
        // Serf agents cannot confirm events, so for them it is enough that the events were sent.
        let can_confirm =
            self.has_had_serfling_peer() && peer_count > cx.gossip.members().serf_agent_count();
        // Failed members may merely be partitioned from this node, in which case they still need
        // its events. The same goes for the seeds, the targets of a join and the nodes in the
        // snapshot, until this node has reached one of them.
        let has_unreachable_peers = if self.has_had_serfling_peer() {
            cx.gossip.members().failed_count() > 0
        } else {
            self.has_snapshot_peers
        };
        let is_isolated = peer_count == 0 && (has_unreachable_peers || is_seeking_peers);
        let unconfirmed_count = if can_confirm || is_isolated {
            cx.gossip.own_events().unconfirmed_count()
        } else {
            self.unsent_event_count(cx)
        };
        HandoverStatus {
            unconfirmed_count,
            is_in_progress: can_confirm && unconfirmed_count > 0,
        }
    }

    /// Keeps syncing until another member has confirmed this node's events. Call it after every
    /// input while the node is leaving.
    pub(in crate::cluster::serf) fn drive_handover(
        &mut self,
        cx: &SerfContext,
        is_seeking_peers: bool,
    ) -> HandoverStatus {
        let handover = self.handover_status(cx, is_seeking_peers);
        self.sync_scheduler
            .set_handover_active(cx.now, handover.is_in_progress);
        handover
    }
}
