//! Finds candidate causes when the member being diagnosed (the *subject*) responds only some of the time, or only on
//! some paths.
//!
//! No member can observe such a fault directly, and several faults produce similar probe results. The finding therefore states
//! the [`ProbeStats`] and lists every cause that is consistent with them. The list narrows as more probes complete.

use super::cause::Cause;
use super::evidence::{
    Evidence, INCIDENT_WINDOW_MILLIS, SETTLE_TIME_MILLIS, Span, is_ack, is_unacked_probe,
    latest_age, reporter_names,
};
use super::report::Report;
use crate::gossip::diagnostics::journal::{
    AckPath, DegradedProbe, LARGE_PACKET_BYTES, Observation, TcpOutcome,
};

/// Fewer degraded probes than this are ordinary noise.
pub(super) const DEGRADED_PROBES_MIN: u32 = 3;
/// A pattern dominates if its samples outnumber the contradicting samples by more than this factor.
const DOMINANCE_RATIO: u32 = 4;
/// Number of TCP-only acks, from all members combined, that rules out random packet loss.
const CONCLUSIVE_TCP_ONLY_ACKS: u32 = 6;
/// Number of relayed acks at one member that rules out random packet loss. With a third of the packets lost in each direction,
/// four in a row are not unusual.
const CONCLUSIVE_RELAYED_ACKS: u32 = 8;
/// An observation older than this no longer describes the present, in milliseconds.
const RECENT_AGE_MAX: u32 = INCIDENT_WINDOW_MILLIS / 2;

/// The unexplained probe and push/pull results of all members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ProbeStats {
    /// The members that recorded the results.
    pub observers: Vec<String>,
    /// Probes that were never acked.
    pub unacked: u32,
    /// Probes that were acked directly, but after the timeout.
    pub late: u32,
    /// Probes that were acked only through another member.
    pub relayed: u32,
    /// Probes that were acked only over TCP.
    pub tcp_only: u32,
    /// Push/pulls that could not connect.
    pub connect_failures: u32,
    /// Push/pulls that connected, but did not complete.
    pub stalled_streams: u32,
    /// Whether the subject acked a probe between two that it did not ack.
    pub is_intermittent: bool,
    /// Whether packets from the subject reach all observers whose own packets are being lost.
    pub is_one_directional: bool,
    /// Unacked probes whose TCP ping did connect.
    unacked_connected: u32,
    /// Direct acks that were followed by another degraded probe of the same member.
    interleaved_acks: u32,
    /// The highest number of relayed acks in one record.
    longest_relayed_run: u32,
    /// Lost pings that were too small for an MTU problem.
    lost_small_pings: u32,
    /// Size of the largest ping packet that got no direct ack.
    largest_lost_bytes: u32,
    /// Size of the largest ping packet that was acked directly.
    largest_acked_bytes: u32,
}

impl ProbeStats {
    /// Sums the unexplained records in `evidence`.
    pub(super) fn new(evidence: &Evidence<'_>) -> Self {
        let mut reception_flags = evidence
            .reports
            .iter()
            .filter_map(|report| report.receives_from_subject)
            .peekable();
        let mut stats = Self {
            observers: reporter_names(evidence.observers()),
            is_intermittent: is_intermittent(evidence),
            is_one_directional: reception_flags.peek().is_some()
                && reception_flags.all(|receives| receives),
            ..Self::default()
        };
        for (report, record) in evidence.unexplained_records() {
            let counter = match &record.observation {
                Observation::DegradedProbe(probe) => {
                    stats.add_probes(probe, record.count);
                    continue;
                }
                Observation::DirectAck(bytes) => {
                    stats.largest_acked_bytes = stats.largest_acked_bytes.max(*bytes);
                    if !has_degraded_probe_since(report, record.first_age) {
                        continue;
                    }
                    &mut stats.interleaved_acks
                }
                Observation::PushPullFailed(TcpOutcome::ConnectFailed | TcpOutcome::Refused) => {
                    &mut stats.connect_failures
                }
                Observation::PushPullFailed(TcpOutcome::NoResponse | TcpOutcome::Closed) => {
                    &mut stats.stalled_streams
                }
                _ => continue,
            };
            add_saturating(counter, record.count);
        }
        // An ack that arrives after its probe has ended is recorded twice: as missing, and then as late.
        stats.unacked = stats.unacked.saturating_sub(stats.late);
        stats.lost_small_pings = stats.lost_small_pings.saturating_sub(stats.late);
        stats
    }

    /// Counts `count` degraded probes that had the same result as `probe`.
    fn add_probes(&mut self, probe: &DegradedProbe, count: u32) {
        match probe.ack {
            AckPath::Late => return add_saturating(&mut self.late, count),
            AckPath::Tcp => add_saturating(&mut self.tcp_only, count),
            AckPath::Relayed => {
                add_saturating(&mut self.relayed, count);
                self.longest_relayed_run = self.longest_relayed_run.max(count);
            }
            AckPath::None => {
                add_saturating(&mut self.unacked, count);
                if probe.tcp == TcpOutcome::NoResponse {
                    add_saturating(&mut self.unacked_connected, count);
                }
            }
        }
        self.largest_lost_bytes = self.largest_lost_bytes.max(probe.packet_bytes);
        if !probe.is_large() {
            add_saturating(&mut self.lost_small_pings, count);
        }
    }

    /// Number of probes that were acked only through another member or over TCP.
    pub(super) const fn fallback_acks(&self) -> u32 {
        self.relayed.saturating_add(self.tcp_only)
    }

    /// Whether the unacked probes are part of a partial fault rather than of one outage. That no longer holds once the subject
    /// has been down for a while.
    pub(super) fn is_lossy(&self, evidence: &Evidence<'_>) -> bool {
        let last_ack_age = latest_age(evidence.reports, is_ack).unwrap_or(u32::MAX);
        let is_mostly_acked = self.fallback_acks() >= self.unacked.max(DEGRADED_PROBES_MIN);
        (self.is_intermittent || is_mostly_acked)
            && (!evidence.is_down || last_ack_age < RECENT_AGE_MAX)
    }

    /// The causes that are consistent with the statistics, most likely first.
    pub(super) fn candidates(&self, evidence: &Evidence<'_>, span: Span) -> Vec<Cause> {
        let udp_acks = self.relayed.saturating_add(self.interleaved_acks);
        let is_tcp_only = dominates(self.tcp_only, udp_acks) && self.tcp_only >= self.unacked;
        let is_relayed_only = self.relayed >= self.tcp_only
            && dominates(
                self.relayed,
                self.interleaved_acks.saturating_add(self.unacked),
            );
        // Loss on a path affects probes in both directions, whereas a stateful firewall admits the acks of the subject's probes.
        let subject_reaches_all = evidence.self_report().is_some_and(|report| {
            report.degraded_peer_count == 0 && span.last_age < RECENT_AGE_MAX / 2
        });
        let inbound_failures = self.lost_small_pings.saturating_add(self.connect_failures);
        let is_inbound_only = subject_reaches_all
            && self.lost_small_pings > 0
            && inbound_failures > DEGRADED_PROBES_MIN;
        // An MTU black hole drops large pings and stalls streams, but lets small packets through.
        let is_size_dependent = (self.largest_lost_bytes >= LARGE_PACKET_BYTES
            || self.stalled_streams > 0)
            && self.largest_acked_bytes < self.largest_lost_bytes.max(LARGE_PACKET_BYTES)
            && self.unacked == 0
            && !(is_tcp_only && self.lost_small_pings > 0);
        // Whether one pattern has enough samples to rule out random packet loss.
        let is_systematic = is_tcp_only && self.tcp_only >= CONCLUSIVE_TCP_ONLY_ACKS
            || is_relayed_only && self.longest_relayed_run >= CONCLUSIVE_RELAYED_ACKS
            || is_size_dependent && self.stalled_streams > 1;
        let is_mostly_unacked = self.unacked > 0 && self.unacked > self.fallback_acks();
        // A host that accepts TCP connections has a working link, so unacked probes then implicate the agent.
        let mostly_connects = self.unacked_connected > self.unacked / 2;
        let is_link_suspect = is_mostly_unacked && !mostly_connects;
        let link_fault = if self.is_intermittent {
            Cause::LinkFlapping
        } else {
            Cause::LinkDown
        };
        // A link that is down passes nothing, whereas random loss lets some fallbacks and handshakes through.
        let is_all_or_nothing =
            self.unacked_connected == 0 && self.unacked / 3 >= self.fallback_acks();

        #[rustfmt::skip]
        let causes = [
            (Cause::InboundBlocked,      is_inbound_only),
            (Cause::UdpBlocked,          is_tcp_only),
            (Cause::BrokenPath,          is_relayed_only),
            (Cause::LargePacketsDropped, is_size_dependent),
            (Cause::TcpBlocked,          self.connect_failures > 0 && self.lost_small_pings < DEGRADED_PROBES_MIN),
            (Cause::HighLatency,         self.late > self.lost_small_pings),
            (Cause::Suspended,           is_mostly_unacked && mostly_connects),
            (link_fault.clone(),         is_link_suspect && is_all_or_nothing),
            (Cause::PacketLoss,          self.lost_small_pings > 0 && !is_systematic),
            (link_fault,                 is_link_suspect && !is_all_or_nothing),
            (Cause::HostDown,            is_link_suspect && evidence.is_unresponsive),
        ];
        let candidates: Vec<Cause> = causes
            .into_iter()
            .filter_map(|(cause, fits)| fits.then_some(cause))
            .collect();
        if candidates.is_empty() {
            return vec![Cause::PacketLoss];
        }
        candidates
    }
}

/// Whether the subject acked a probe between two that it did not ack.
fn is_intermittent(evidence: &Evidence<'_>) -> bool {
    let Some(loss_span) = Span::covering(evidence.matching(is_unacked_probe)) else {
        return false;
    };
    let mut acks = evidence
        .unexplained_records()
        .filter(|(_, record)| is_ack(&record.observation));
    acks.any(|(report, ack)| {
        // An ack counts only if a loss followed it. One member's probes are sequential, so any later loss at the
        // same member qualifies. A loss at another member must be `SETTLE_TIME_MILLIS` later, because that probe may have
        // been in flight when a single outage ended.
        let local_losses = report
            .records
            .iter()
            .filter(|record| is_unacked_probe(&record.observation));
        let last_loss_age = Span::covering(local_losses)
            .map_or(u32::MAX, |span| span.last_age)
            .min(loss_span.last_age.saturating_add(SETTLE_TIME_MILLIS));
        [ack.first_age, ack.last_age]
            .into_iter()
            .any(|age| loss_span.first_age > age && age > last_loss_age)
    })
}

/// Whether `report` contains a degraded probe that is more recent than `age`.
fn has_degraded_probe_since(report: &Report, age: u32) -> bool {
    report.records.iter().any(|record| {
        matches!(record.observation, Observation::DegradedProbe(_)) && record.last_age < age
    })
}

const fn dominates(samples: u32, contradicting: u32) -> bool {
    samples > contradicting.saturating_mul(DOMINANCE_RATIO)
}

/// Adds `count` to `counter`. Counts come from other members and are untrusted, so the sum saturates.
const fn add_saturating(counter: &mut u32, count: u32) {
    *counter = counter.saturating_add(count);
}
