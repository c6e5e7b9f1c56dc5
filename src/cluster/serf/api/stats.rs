//! The statistics, histograms and problems that a node reports.

use std::time::Instant;

use crate::cluster::gossip::BroadcastKind;
use crate::cluster::serf::Serf;
use crate::cluster::{HistogramVisitor, OVERFLOW_LABEL, RejectionVisitor};
use crate::model::{Problem, SerfStats, StatVisitor};

impl Serf {
    /// Returns the problems that the cluster currently observes, at most one of each kind.
    pub fn problems(&self, now: Instant) -> Vec<Problem> {
        self.current_problems(now)
    }

    /// Visits the histograms to export as metrics.
    pub fn visit_histograms(&self, visit: &mut HistogramVisitor<'_>) {
        let probe_rtts = self.cx.gossip.probe_rtts();
        let help = "Round-trip time of directly acknowledged probes.";
        visit("serfling_gossip_probe_round_trip_seconds", help, probe_rtts);
    }

    /// Visits the values of the `serf` section of `stats`, in name order.
    pub fn visit_stats(&self, visit: &mut StatVisitor<'_>) {
        let gossip = &self.cx.gossip;
        let members = gossip.members();
        let ltimes = self.clocks.next_ltimes(&self.members.clock);
        let queued_count = |kind| gossip.dissemination().queued_count(kind);

        if let Some(coordinates) = &self.coordinates {
            visit("coordinate_resets", coordinates.reset_count().into());
        }
        visit("encrypted", gossip.keyring().is_some().into());
        visit("event_queue", queued_count(BroadcastKind::Events).into());
        visit("event_time", ltimes.event.into());
        visit("failed", members.failed_count().into());
        visit("health_score", u64::from(gossip.health_score()).into());
        visit("intent_queue", queued_count(BroadcastKind::Intents).into());
        visit("left", members.left_count().into());
        visit("member_time", self.members.clock.time().into());
        visit("members", members.member_count().into());
        visit("query_queue", queued_count(BroadcastKind::Queries).into());
        visit("query_time", ltimes.query.into());
    }

    /// Visits the values of the `gossip` section of `stats`, in name order. Serf has no such
    /// section.
    pub fn visit_gossip_stats(&self, visit: &mut StatVisitor<'_>) {
        // Both lists are sorted by key, so merging them keeps the section sorted.
        let mut serf_stats = self.collect_serf_stats().values().peekable();
        for (key, value) in self.cx.gossip.stats().values() {
            while let Some(&(serf_key, serf_value)) = serf_stats.peek()
                && serf_key < key
            {
                visit(serf_key, serf_value.into());
                serf_stats.next();
            }
            visit(key, value.into());
        }
        for (key, value) in serf_stats {
            visit(key, value.into());
        }
    }

    /// Visits the sources of rejected packets and streams, with the reasons, for the `refused`
    /// section of `stats`.
    pub fn visit_rejections(&self, visit: &mut RejectionVisitor<'_>) {
        let rejections = self.cx.gossip.rejections();
        for rejection in rejections.iter() {
            let source = rejection.source.to_string();
            let transport = rejection.transport.name();
            let reason = rejection.reason.name();
            visit(&source, transport, reason, rejection.count);
        }
        if rejections.evicted_count() > 0 {
            visit(
                OVERFLOW_LABEL,
                OVERFLOW_LABEL,
                OVERFLOW_LABEL,
                rejections.evicted_count(),
            );
        }
    }

    /// Collects the Serf layer's values for the `gossip` section of the statistics.
    fn collect_serf_stats(&self) -> SerfStats {
        let gossip = &self.cx.gossip;
        let queries = &self.queries;
        let delivery_stats = self.delivery.stats();
        SerfStats {
            responses_ignored: queries.sender.outgoing.ignored_count,
            event_gaps: delivery_stats.gap_count as u64,
            event_history_bytes: delivery_stats.history_bytes as u64,
            event_senders: delivery_stats.origin_count as u64,
            event_syncs: delivery_stats.sync_count,
            event_syncs_failed: delivery_stats.failed_sync_count,
            events_lost: delivery_stats.lost_event_count,
            events_rejected: delivery_stats.rejected_event_count,
            invalid_messages: self.cx.invalid_message_count,
            join_attempts: gossip.gauges().join_attempts as u64,
            joins: self.operations.join_count() as u64,
            journal_bytes: gossip.observations().memory_bytes() as u64,
            outage: if self.members.is_in_outage() { 1 } else { 0 },
            queries_evicted: queries.receiver.incoming.evicted_count,
            queries_received: queries.receiver.len() as u64,
            queries_refused: queries.receiver.filters.rejected_count,
            stream_bytes_held: gossip.buffered_bytes() as u64,
            stream_bytes_written: gossip.unsent_bytes() as u64,
            suspects: gossip.suspects().count() as u64,
            events_above_limits: self.admission.above_limits_count,
            throttled_by_event_history: self.admission.throttle_counts.event_history,
            throttled_by_query_responses: self.admission.throttle_counts.query_responses,
            throttled_by_serf_agents: self.admission.throttle_counts.serf_agents,
            tombstones: self.cx.gossip.members().tombstone_count() as u64,
            unverified_nodes: gossip.members().unverified_count() as u64,
        }
    }
}
