//! The detectors for missing responses: an outage, or a subject (the member being diagnosed) that responds only some of
//! the time or only on some paths.
//!
//! No member can observe the cause of a missing response, and several faults produce similar probe results. A finding
//! therefore lists every cause that is consistent with the results. The list narrows as more probes complete.

use std::slice;

use super::catalog::{Cause, Symptom};
use super::evidence::{
    Evidence, INCIDENT_WINDOW_MILLIS, SETTLE_TIME_MILLIS, Span, is_ack, is_failed_attempt,
    is_unacked_probe, latest_age,
};
use super::finding::Finding;
use crate::gossip::diagnostics::journal::Observation::{self, *};
use crate::gossip::diagnostics::journal::TcpOutcome::{Closed, ConnectFailed, NoResponse, Refused};
use crate::gossip::diagnostics::journal::{AckPath, LARGE_PACKET_BYTES};

/// Fewer degraded probes than this are ordinary noise.
const DEGRADED_PROBES_MIN: u64 = 3;
/// A pattern dominates if its samples outnumber the contradicting samples by more than this factor.
const DOMINANCE_RATIO: u64 = 4;
/// Number of TCP-only acks, from all members combined, that rules out random packet loss.
const CONCLUSIVE_TCP_ACKS_MIN: u64 = 6;
/// Number of relayed acks per observer that rules out random packet loss. With a third of the packets lost in each
/// direction, four in a row are not unusual.
const CONCLUSIVE_RELAYED_ACKS_MIN: u64 = 8;
/// An observation older than this no longer describes the present.
const RECENT_MILLIS_MAX: u32 = INCIDENT_WINDOW_MILLIS / 2;

/// Detects an outage: a period in which the subject did not respond on any path.
pub(super) fn detect_outage(evidence: &Evidence<'_>) -> Option<Finding> {
    // A TCP connection that opens but stays silent implicates the agent. A failed connect implicates its host or the
    // network.
    let connected = evidence.tcp_attempts(NoResponse);
    let unconnected = evidence.tcp_attempts(ConnectFailed);
    let span = Span::covering(&[&connected[..], &unconnected].concat())?;
    let has_failed = evidence.is_down || evidence.has(&Observation::is_departure);
    let stats = ProbeStats::new(evidence);
    if !has_failed && stats.unacked < DEGRADED_PROBES_MIN || stats.is_lossy(evidence) {
        return None;
    }
    let is_intermittent = is_intermittent(evidence);
    let finding = if connected.len() > unconnected.len() {
        let causes = [Cause::Suspended, Cause::Overloaded, Cause::AddressReused];
        Finding::new(Symptom::Unresponsive, span, &causes)
    } else {
        let peers = &evidence.peer_reports;
        let are_peers_degraded = peers.iter().any(|peer| peer.degraded_peer_count > 0);
        // This includes a cluster of two, in which neither node can tell whose network failed.
        let are_peers_cut_off =
            (peers.iter()).all(|peer| peer.peer_count == 0 || peer.has_widespread_trouble());
        // An agent that noticed its own isolation was neither down nor suspended.
        let was_isolated = evidence.has(&|observed| matches!(observed, Isolated(_)));
        let was_running = evidence.was_running(span);
        let finding = Finding::new(Symptom::Unreachable, span, &[]).with_members(peers);
        finding.with_candidates(&[
            (Cause::Partition, are_peers_degraded),
            (Cause::HostDown, !was_running),
            (Cause::Suspended, was_running && !was_isolated),
            (Cause::LinkDown, true),
            (Cause::ObserverNetwork, are_peers_cut_off),
            (Cause::LinkFlapping, is_intermittent),
        ])
    };
    // Heavy loss also fails a few probes in a row, but it rarely suppresses every refutation and TCP handshake.
    let is_mixed = !connected.is_empty() && !unconnected.is_empty();
    Some(finding.with_candidates(&[(
        Cause::PacketLoss,
        !has_failed || is_intermittent || is_mixed,
    )]))
}

/// Detects degraded connectivity, from all failed probes and push/pulls that no other finding explains.
pub(super) fn detect_degraded_connectivity(evidence: &Evidence<'_>) -> Option<Finding> {
    let span = evidence.span(&is_failed_attempt)?;
    let stats = ProbeStats::new(evidence);
    let failed_streams = stats.failed_connects + stats.stalled_streams;
    let degraded_probes = stats.unacked + stats.relayed + stats.tcp_only + stats.late;
    // A host also refuses a push/pull just after its agent has exited, before any probe has failed.
    let refusals = evidence.span(&|observed| *observed == PushPullFailed(Refused));
    let may_have_exited = evidence.self_report.is_none()
        && refusals.is_some_and(|span| span.first_age < SETTLE_TIME_MILLIS);
    let mut finding = Finding::new(Symptom::Degraded, span, &[])
        .with_candidates(&stats.candidates(evidence, span))
        .with_candidates(&[(Cause::AgentStopped, may_have_exited)])
        .with_members(&evidence.observers())
        .with_detail(stats.describe(evidence));
    if finding.candidates.is_empty() {
        finding.candidates.push(Cause::PacketLoss);
    }
    finding.is_tentative =
        degraded_probes < DEGRADED_PROBES_MIN && (failed_streams == 0 || may_have_exited);
    (degraded_probes + failed_streams > 0).then_some(finding)
}

/// Counts the probe and push/pull results of all members that no finding has explained yet.
#[derive(Default)]
pub(super) struct ProbeStats {
    /// Probes that were never acked.
    unacked: u64,
    /// Unacked probes whose TCP ping did connect.
    unacked_connected: u64,
    /// Probes that were acked directly, but after the timeout.
    late: u64,
    /// Probes that were acked only through another member.
    relayed: u64,
    /// Probes that were acked only over TCP.
    tcp_only: u64,
    /// Direct acks that were followed by another degraded probe of the same member.
    interleaved: u64,
    /// Lost pings that were too small for an MTU problem.
    small_losses: u64,
    /// Push/pulls that could not connect.
    failed_connects: u64,
    /// Push/pulls that connected, but did not complete.
    stalled_streams: u64,
    /// Size of the largest ping packet that got no direct ack.
    largest_lost_bytes: u32,
    /// Size of the largest ping packet that was acked directly.
    largest_acked_bytes: u32,
}

impl ProbeStats {
    /// Sums the unexplained records in `evidence`. Untrusted counts cannot overflow the wider counters.
    pub(super) fn new(evidence: &Evidence<'_>) -> Self {
        let mut stats = Self::default();
        for &(report, record) in &evidence.unexplained {
            let count = u64::from(record.count);
            let count_if = |condition| if condition { count } else { 0 };
            match &record.observation {
                DegradedProbe(probe) if probe.ack == AckPath::Late => stats.late += count,
                DegradedProbe(probe) => {
                    let is_unacked = probe.ack == AckPath::None;
                    stats.unacked += count_if(is_unacked);
                    stats.unacked_connected += count_if(is_unacked && probe.tcp == NoResponse);
                    stats.relayed += count_if(probe.ack == AckPath::Relayed);
                    stats.tcp_only += count_if(probe.ack == AckPath::Tcp);
                    stats.small_losses += count_if(!probe.is_large());
                    stats.largest_lost_bytes = stats.largest_lost_bytes.max(probe.packet_bytes);
                }
                DirectAck(bytes) => {
                    let is_degraded = |observed: &_| matches!(observed, DegradedProbe(_));
                    let degraded_age = latest_age(slice::from_ref(report), &is_degraded);
                    stats.interleaved += count_if(degraded_age < record.first_age);
                    stats.largest_acked_bytes = stats.largest_acked_bytes.max(*bytes);
                }
                PushPullFailed(ConnectFailed | Refused) => stats.failed_connects += count,
                PushPullFailed(NoResponse | Closed) => stats.stalled_streams += count,
                _ => {}
            }
        }
        // An ack that arrives after its probe has ended is recorded twice: as missing, and then as late.
        stats.unacked = stats.unacked.saturating_sub(stats.late);
        stats.small_losses = stats.small_losses.saturating_sub(stats.late);
        stats
    }

    /// Whether the unacked probes are part of a partial fault rather than of one outage. That no longer holds once the
    /// subject has been down for a while.
    pub(super) fn is_lossy(&self, evidence: &Evidence<'_>) -> bool {
        let is_mostly_acked = self.relayed + self.tcp_only >= self.unacked.max(DEGRADED_PROBES_MIN);
        (is_mostly_acked || is_intermittent(evidence))
            && (!evidence.is_down || latest_age(evidence.reports, &is_ack) < RECENT_MILLIS_MAX)
    }

    /// Lists the nonzero counters in parentheses.
    fn describe(&self, evidence: &Evidence<'_>) -> String {
        let mut details = Vec::new();
        for (count, noun, outcome) in [
            (self.unacked, "probe", "got no response"),
            (self.tcp_only, "probe", "succeeded only over TCP"),
            (self.relayed, "probe", "succeeded only indirectly"),
            (self.late, "probe", "got a late response"),
            (self.failed_connects, "TCP connection", "failed"),
            (self.stalled_streams, "TCP transfer", "stalled"),
        ] {
            let plural_suffix = if count == 1 { "" } else { "s" };
            details.extend((count > 0).then(|| format!("{count} {noun}{plural_suffix} {outcome}")));
        }
        let reports = evidence.reports.iter();
        let note = match reports.filter_map(|peer| peer.receives_from_subject).min() {
            _ if is_intermittent(evidence) => ", the node responded between outages",
            Some(true) => ", packets from the node still arrive",
            _ => "",
        };
        format!(" ({}{note})", details.join(", "))
    }

    /// Lists the causes of degraded connectivity, most likely first, and whether each is consistent with the
    /// statistics. `LinkFlapping` appears twice, because it outranks `PacketLoss` only if nothing got through during
    /// the outages.
    fn candidates(&self, evidence: &Evidence<'_>, span: Span) -> [(Cause, bool); 12] {
        let (unacked, tcp_only, relayed) = (self.unacked, self.tcp_only, self.relayed);
        // A blocked protocol or path makes one fallback dominate, whereas random loss produces a mix of results.
        let is_tcp_only =
            tcp_only > DOMINANCE_RATIO * (relayed + self.interleaved) && tcp_only >= unacked;
        let is_relayed_only =
            relayed > DOMINANCE_RATIO * (unacked + self.interleaved) && relayed >= tcp_only;
        // Loss on a path affects probes in both directions, whereas a stateful firewall admits the acks of the
        // subject's probes.
        let is_inbound_only = matches!(evidence.self_report, Some(report) if report.degraded_peer_count == 0)
            && span.last_age < RECENT_MILLIS_MAX / 2
            && self.small_losses > 0
            && self.small_losses + self.failed_connects > DEGRADED_PROBES_MIN;
        // An MTU black hole drops large pings and stalls streams, but lets small packets through.
        let is_size_dependent = (self.largest_lost_bytes >= LARGE_PACKET_BYTES
            || self.stalled_streams > 0)
            && self.largest_acked_bytes < self.largest_lost_bytes.max(LARGE_PACKET_BYTES)
            && unacked == 0
            && !(is_tcp_only && self.small_losses > 0);
        // Whether one pattern has enough samples to rule out random packet loss.
        let observer_count = evidence.observers().len() as u64;
        let is_systematic = is_tcp_only && tcp_only >= CONCLUSIVE_TCP_ACKS_MIN
            || is_relayed_only && relayed >= CONCLUSIVE_RELAYED_ACKS_MIN * observer_count
            || is_size_dependent && self.stalled_streams > 1;
        // A host that accepts TCP connections has a working link, so unacked probes then implicate the agent.
        let is_mostly_unacked = unacked > relayed + tcp_only;
        let is_link_fault = is_mostly_unacked && self.unacked_connected <= unacked / 2;
        let may_flap = is_link_fault && is_intermittent(evidence);
        // A link that is down passes nothing, whereas random loss lets some fallbacks and handshakes through.
        let is_all_or_nothing = self.unacked_connected == 0 && unacked / 3 >= relayed + tcp_only;
        let is_tcp_failing = self.failed_connects > 0 && self.small_losses < DEGRADED_PROBES_MIN;
        [
            (Cause::InboundBlocked, is_inbound_only),
            (Cause::UdpBlocked, is_tcp_only),
            (Cause::BrokenPath, is_relayed_only),
            (Cause::LargePacketsDropped, is_size_dependent),
            (Cause::TcpBlocked, is_tcp_failing),
            (Cause::HighLatency, self.late > self.small_losses),
            (Cause::Suspended, is_mostly_unacked && !is_link_fault),
            (Cause::LinkFlapping, may_flap && is_all_or_nothing),
            (Cause::PacketLoss, self.small_losses > 0 && !is_systematic),
            (Cause::LinkFlapping, may_flap && !is_all_or_nothing),
            (Cause::LinkDown, is_link_fault && !may_flap),
            (Cause::HostDown, is_link_fault && evidence.is_unresponsive),
        ]
    }
}

/// Whether the subject acked a probe between two that it did not ack.
fn is_intermittent(evidence: &Evidence<'_>) -> bool {
    let Some(losses) = evidence.span(&is_unacked_probe) else {
        return false;
    };
    evidence.unexplained.iter().any(|(report, record)| {
        // One member's probes are sequential, so any later loss at the same member qualifies. A loss at another member
        // must be `SETTLE_TIME_MILLIS` later, because that probe may have been in flight when a single outage ended.
        let is_between_losses = |age| {
            let last_loss_age = latest_age(slice::from_ref(*report), &is_unacked_probe)
                .min(losses.last_age.saturating_add(SETTLE_TIME_MILLIS));
            losses.first_age > age && age > last_loss_age
        };
        is_ack(&record.observation)
            && (is_between_losses(record.first_age) || is_between_losses(record.last_age))
    })
}
