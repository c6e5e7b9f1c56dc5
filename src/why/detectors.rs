//! The detectors that turn the evidence about the *subject*, the member being diagnosed, into findings. All times are
//! ages in milliseconds, so a smaller value is more recent.
//!
//! Each detector searches the journal records that no earlier finding has explained. Detectors run from the most direct
//! evidence to the least. A stall that the subject reports itself therefore explains its failed probes before they can
//! suggest a network fault.

use super::catalog::{Cause, Symptom};
use super::connectivity::{ProbeStats, detect_degraded_connectivity, detect_outage};
use super::evidence::{
    Evidence, INCIDENT_WINDOW_MILLIS, LONG_STALL_MILLIS, SETTLE_TIME_MILLIS, Span, find_latest,
    is_ack, is_sign_of_life, latest_age, stall_millis,
};
use super::finding::{Finding, format_names};
use super::report::{LastRun, Record, Report};
use crate::gossip::diagnostics::journal::Observation::{self, *};
use crate::gossip::diagnostics::journal::{AckPath, TcpOutcome};

/// Maximum number of findings for one incident.
const FINDINGS_MAX: usize = 3;
/// A member that can receive packets shows a sign of life within this time of sending a ping.
const RTT_MILLIS_MAX: u32 = 2000;
/// Tolerance for comparing ages from different reports, which arrive with different latencies.
const AGE_MARGIN_MILLIS: u32 = 1000;

/// The detectors, in the order in which they run. Each one repeats until it finds no new symptom.
const DETECTORS: [fn(&Evidence<'_>) -> Option<Finding>; 11] = [
    // Events that a member knows for certain.
    detect_restart,
    detect_membership_event,
    detect_subject_stall,
    detect_peer_stalls,
    // Traffic that came from the subject's address.
    detect_rejection,
    detect_one_way_path,
    detect_tcp_response,
    // Missing responses.
    detect_faulty_observers,
    detect_outage,
    detect_degraded_connectivity,
    detect_no_peers,
];

/// Diagnoses the subject's current or most recent incident. Returns the findings, most recent first, or none if the
/// subject is healthy.
pub(crate) fn diagnose(subject: &str, reports: &[Report]) -> Vec<Finding> {
    // An isolated member's records say nothing about the subject.
    if let Some(finding) = detect_isolation(reports) {
        return vec![finding];
    }
    let mut evidence = Evidence::new(subject, reports);
    // Every move begins as a name conflict, and alive messages with the old address circulate for a while afterward.
    if let Some(moved) = find_latest(reports, &|observed| matches!(observed, AddressChanged(_))) {
        let span = Span::until(moved.last_age);
        evidence.explain_away(span, &|observed| matches!(observed, NameConflict(_)));
    }
    let (mut findings, is_down) = (Vec::<Finding>::new(), evidence.is_down);
    for detect in DETECTORS {
        while let Some(next) = detect(&evidence)
            && findings.iter().all(|known| known.symptom != next.symptom)
        {
            if !next.is_tentative {
                let is_side_effect = |observed: &_| can_explain(next.symptom, observed, is_down);
                evidence.explain_away(next.span, &is_side_effect);
            }
            findings.push(next);
        }
    }
    if findings.iter().any(|finding| !finding.is_tentative) {
        findings.retain(|finding| !finding.is_tentative);
    } else if findings.is_empty() {
        let fallback = detect_subject_losing_peers(&evidence);
        findings.extend(fallback.or_else(|| detect_unconfirmed_failure(&evidence)));
    }
    // The sort is stable, so findings of about the same age stay in order of directness.
    let ages = findings.iter().map(|finding| finding.span.last_age);
    let newest_age = ages.min().unwrap_or_default();
    findings.sort_by_key(|finding| (finding.span.last_age - newest_age) / SETTLE_TIME_MILLIS);
    findings.truncate(FINDINGS_MAX);
    findings
}

/// Whether `observation` shows `symptom`, or can be a side effect of whatever caused it.
fn can_explain(symptom: Symptom, observation: &Observation, is_down: bool) -> bool {
    match (observation, symptom) {
        // These observations are independent events, never side effects.
        (Left | Removed | RemovedLocally, _) => matches!(symptom, Symptom::Left | Symptom::Removed),
        (AddressChanged(_), _) => symptom == Symptom::AddressChanged,
        (NameConflict(_), _) => symptom == Symptom::NameConflict,
        (Stalled(_), _) => symptom == Symptom::Stalled,
        // These symptoms disrupt probes only briefly, so they cannot explain a subject that is still down.
        (_, Symptom::AddressChanged | Symptom::NameConflict) => !is_down,
        // A stalled agent responds late or not at all, and does so on every path.
        (DegradedProbe(probe), Symptom::Stalled | Symptom::PeersStalled) => {
            matches!(probe.ack, AckPath::None | AckPath::Late) && probe.tcp != TcpOutcome::Refused
        }
        _ => true,
    }
}

/// Detects that every reporter is isolated, which means that no member responds to its probes.
fn detect_isolation(reports: &[Report]) -> Option<Finding> {
    let mut detail = format!(" for {} s", reports.first()?.agent.isolation?.age / 1000);
    let mut receives_pings = false;
    for report in reports {
        receives_pings |= report.agent.isolation?.receives_pings;
    }
    if receives_pings {
        detail += ", although their pings still arrive, so only outgoing packets are lost";
    }
    let finding = Finding::new(Symptom::Isolated, Span::NOW, &[Cause::ObserverNetwork])
        .with_candidates(&[(Cause::PeersDown, !receives_pings)])
        .with_members(&Vec::from_iter(reports));
    Some(finding.with_detail(detail))
}

/// Detects a restart or a reboot: the other members knew the subject before its agent started.
///
/// The uptime alone does not show that, because the agent's clock stops while its host is suspended. Some member must
/// also have recorded activity around the time of the start.
fn detect_restart(evidence: &Evidence<'_>) -> Option<Finding> {
    let self_report = evidence.self_report?;
    // The report may come from the other agent of the same name.
    if evidence.has(&|observed| matches!(observed, NameConflict(_))) {
        return None;
    }
    let uptime = self_report.agent.uptime;
    let around_start =
        uptime.saturating_sub(INCIDENT_WINDOW_MILLIS)..=uptime.saturating_add(SETTLE_TIME_MILLIS);
    let (mut is_corroborated, mut has_rejoined) = (false, false);
    for (report, record) in &evidence.unexplained {
        if around_start.contains(&record.first_age) || around_start.contains(&record.last_age) {
            is_corroborated |= report.reporter != self_report.reporter;
            // If no probe failed during the restart, only the new join intent reveals it.
            has_rejoined |= matches!(record.observation, JoinIntent(membership_millis)
                if record.last_age.saturating_add(membership_millis) > uptime.saturating_add(AGE_MARGIN_MILLIS));
        }
    }
    // The incident began with the first problem. A host that booted after that time was rebooted.
    let onset_age = match evidence.span(&Observation::is_problem) {
        Some(problems) if is_corroborated && problems.first_age > uptime => problems.first_age,
        _ if has_rejoined => uptime.saturating_add(INCIDENT_WINDOW_MILLIS),
        _ => return None,
    };
    let symptom = match self_report.agent.host_uptime {
        Some(host_uptime) if host_uptime < onset_age => Symptom::Rebooted,
        _ => Symptom::Restarted,
    };
    let detail = match (self_report.agent.last_run, symptom) {
        (LastRun::Unknown, _) => "",
        (LastRun::CleanShutdown, _) => " after a clean shutdown",
        (LastRun::Killed, Symptom::Restarted) => " after it crashed or was killed",
        (LastRun::Killed, _) => " without a clean shutdown: it lost power, crashed or was reset",
    };
    Some(Finding::new(symptom, Span::until(uptime), &[]).with_detail(detail.to_owned()))
}

/// Detects the latest of the events that a single record proves: a leave, a removal, a move or a conflict.
fn detect_membership_event(evidence: &Evidence<'_>) -> Option<Finding> {
    let mut records = evidence.unexplained.clone();
    records.sort_by_key(|(_, record)| record.last_age);
    records.iter().find_map(|(report, record)| {
        let mut span = Span::of(record);
        Some(match &record.observation {
            Left | Removed => {
                // To other members, the removal of a live member looks like a graceful leave.
                let removal = records.iter().find(|(_, nearby)| {
                    nearby.observation == RemovedLocally
                        && nearby.last_age.abs_diff(record.last_age) <= INCIDENT_WINDOW_MILLIS
                });
                match (removal, &record.observation) {
                    (Some((remover, _)), _) => Finding::new(Symptom::Removed, span, &[])
                        .with_detail(format!(" on {}", format_names(&[&remover.reporter]))),
                    (None, Left) => Finding::new(Symptom::Left, span, &[]),
                    (None, _) => Finding::new(Symptom::Removed, span, &[]),
                }
            }
            AddressChanged(addrs) => {
                Finding::new(Symptom::AddressChanged, Span::until(span.last_age), &[])
                    .with_detail(format!(" from {} to {}", addrs.0, addrs.1))
            }
            NameConflict(addrs) => Finding::new(Symptom::NameConflict, span, &[])
                .with_detail(format!(", at {} and {}", addrs.0, addrs.1)),
            MisdirectedPing => {
                // Members stop pinging an address that belongs to another member, so the records end before the fault
                // does.
                if evidence.is_unresponsive {
                    span.last_age = 0;
                }
                // A subject that sent a report still has its address.
                let causes: &[Cause] = match evidence.self_report {
                    Some(_) => &[Cause::DuplicateAddress],
                    None => &[Cause::AddressReused, Cause::DuplicateAddress],
                };
                Finding::new(Symptom::AddressInUse, span, causes).with_members(&[report])
            }
            _ => return None,
        })
    })
}

/// Detects stalls that the subject recorded about itself.
fn detect_subject_stall(evidence: &Evidence<'_>) -> Option<Finding> {
    let stalls = evidence.records(&|observed| matches!(observed, Stalled(_)));
    stall_finding(Symptom::Stalled, &stalls)
}

/// Detects stalls of other members. These matter if they account for all trouble with the subject, or if they affected
/// most reporters, so that a healthy subject saw most of its peers fail.
fn detect_peer_stalls(evidence: &Evidence<'_>) -> Option<Finding> {
    let latest_problem = find_latest(evidence.reports, &Observation::is_problem);
    let max_age = latest_problem.map_or(INCIDENT_WINDOW_MILLIS, |_| evidence.max_age);
    let has_stalled =
        |report: &&Report| matches!(&report.agent.stall, Some(stall) if stall.last_age <= max_age);
    let mut stalled = evidence.peer_reports.clone();
    stalled.retain(has_stalled);
    let observers = evidence.observers();
    let all_observers_stalled = !observers.is_empty() && observers.iter().all(has_stalled);
    let majority_stalled = 2 * stalled.len() > evidence.reports.len();
    if evidence.is_unresponsive || !all_observers_stalled && !majority_stalled {
        return None;
    }
    let stalls = Vec::from_iter(stalled.iter().flat_map(|peer| &peer.agent.stall));
    Some(stall_finding(Symptom::PeersStalled, &stalls)?.with_members(&stalled))
}

/// Combines `stalls` into one finding, which is tentative if the stalls were too short to make probes fail.
fn stall_finding(symptom: Symptom, stalls: &[&Record]) -> Option<Finding> {
    let causes = [Cause::Suspended, Cause::Overloaded];
    let mut finding = Finding::new(symptom, Span::covering(stalls)?, &causes);
    let durations = stalls
        .iter()
        .map(|stall| stall_millis(stall).saturating_mul(stall.count));
    finding.is_tentative = durations.fold(0, u32::saturating_add) < LONG_STALL_MILLIS;
    let longest_millis = stalls.iter().copied().map(stall_millis).max()?;
    finding.detail = format!(" for up to {:.1} s", f64::from(longest_millis) / 1000.0);
    Some(finding)
}

/// Detects an encryption key or label mismatch, or that the subject's agent responds with errors.
fn detect_rejection(evidence: &Evidence<'_>) -> Option<Finding> {
    let Some(span) = Span::covering(&evidence.tcp_attempts(TcpOutcome::KeyMismatch)) else {
        let span = Span::covering(&evidence.tcp_attempts(TcpOutcome::Rejected))?;
        return Some(Finding::new(Symptom::Rejected, span, &[]));
    };
    // The evidence shows only that two sides differ, so the side with fewer members is assumed to be misconfigured.
    let agent = &evidence.reports.first()?.agent;
    let local_count = agent.live_count.saturating_add(1);
    let finding = Finding::new(Symptom::KeyMismatch, span, &[]).with_candidates(&[
        (Cause::WrongLocalKey, local_count <= agent.lost_count.max(1)),
        (Cause::WrongRemoteKey, local_count >= agent.lost_count),
    ]);
    Some(finding.with_members(&Vec::from_iter(evidence.reports)))
}

/// Detects that pings arrive from a subject that acks no probes. A recovering subject also does that briefly, so the
/// pings must either continue for a while, or be the last traffic from the subject.
fn detect_one_way_path(evidence: &Evidence<'_>) -> Option<Finding> {
    let last_seen_age = latest_age(evidence.reports, &is_sign_of_life);
    // Pings from before the subject's last ack do not count, because the path worked at that time. An agent in a crash
    // loop sends pings at each start but may never ack a probe, so if its host refuses connections, pings from before
    // any sign of life do not count either.
    let contact_age = match evidence.tcp_attempts(TcpOutcome::Refused)[..] {
        _ if !evidence.is_unresponsive => u32::MAX,
        [] => latest_age(evidence.reports, &is_ack),
        _ => last_seen_age,
    };
    let mut pings = evidence.records(&|observed| matches!(observed, HeardFrom(_)));
    pings.retain(|ping| ping.last_age.saturating_add(RTT_MILLIS_MAX) < contact_age);
    let span = Span::covering(&pings)?;
    let is_sustained = span.first_age.saturating_sub(span.last_age) >= SETTLE_TIME_MILLIS / 2;
    let is_last_traffic = evidence.is_unresponsive
        && span.first_age >= RTT_MILLIS_MAX
        && last_seen_age > span.last_age.saturating_add(RTT_MILLIS_MAX);
    let is_lossy = ProbeStats::new(evidence).is_lossy(evidence);
    let source = match pings.iter().min_by_key(|ping| ping.last_age)?.observation {
        HeardFrom(source) if (is_sustained || is_last_traffic) && !is_lossy => source,
        _ => return None,
    };
    let advertised = evidence.reports.iter().find_map(|report| report.addr)?;
    let is_same_host = source.ip() == advertised.ip();
    // Candidates are ranked, so a firewall appears twice: first if the IP address matches, and otherwise second.
    let finding = Finding::new(Symptom::OneWay, span, &[]).with_candidates(&[
        (Cause::InboundBlocked, is_same_host),
        (Cause::WrongAdvertiseAddress, source != advertised),
        (Cause::InboundBlocked, !is_same_host),
        (Cause::DuplicateAddress, source == advertised),
    ]);
    let detail = format!(" from {source}, but packets sent to it at {advertised} are lost");
    Some(finding.with_detail(detail))
}

/// Detects that the subject's host refused or closed a connection, and reports whichever happened last.
fn detect_tcp_response(evidence: &Evidence<'_>) -> Option<Finding> {
    use Cause::{AddressReused, AgentStopped, FirewallRejects, WrongRemoteKey};
    #[rustfmt::skip]
    let responses = [
        (TcpOutcome::Refused, Symptom::ConnectionRefused, [AgentStopped, FirewallRejects]),
        // An agent closes a stream without responding if the gossip label differs from its own.
        (TcpOutcome::Closed, Symptom::ForeignListener, [AddressReused, WrongRemoteKey]),
    ];
    let findings = responses.map(|(outcome, symptom, mut causes)| {
        let span = Span::covering(&evidence.tcp_attempts(outcome))?;
        // If the subject was running at the time, the response came from another host.
        if evidence.was_running(span) {
            causes[0] = Cause::DuplicateAddress;
        }
        Some(Finding::new(symptom, span, &causes))
    });
    (findings.into_iter().flatten()).min_by_key(|finding| finding.span.last_age)
}

/// Detects that the fault lies with the *observers*: every member that had trouble reaching the subject also had
/// trouble with most of its other peers.
fn detect_faulty_observers(evidence: &Evidence<'_>) -> Option<Finding> {
    let observers = evidence.observers();
    let are_faulty = observers.iter().all(|peer| peer.has_widespread_trouble());
    if evidence.is_unresponsive || observers.is_empty() || !are_faulty {
        return None;
    }
    // The diagnosis needs a healthy member for comparison: one that is not an observer, and that had trouble with no
    // more peers than there are observers.
    let is_conclusive = evidence.peer_reports.iter().any(|peer| {
        peer.degraded_peer_count as usize <= observers.len() && !observers.contains(peer)
    });
    let span = evidence.span(&Observation::is_problem)?;
    is_conclusive.then(|| peers_failing_finding(&observers, observers.len() > 1, span))
}

/// Detects that the subject had trouble reaching most members, although no member had trouble reaching the subject.
fn detect_subject_losing_peers(evidence: &Evidence<'_>) -> Option<Finding> {
    // With a single peer, that peer's failure is the simpler explanation.
    let subject = (evidence.self_report).filter(|subject| subject.peer_count > 1)?;
    let isolation = evidence.span(&|observed| matches!(observed, Isolated(_)));
    let span = isolation.or_else(|| subject.has_widespread_trouble().then_some(Span::NOW))?;
    let is_group = (evidence.peer_reports.iter()).any(|peer| peer.has_widespread_trouble());
    Some(peers_failing_finding(&[subject], is_group, span))
}

/// Builds the finding that `observers` had trouble reaching most members. `is_group` is set if several members share
/// the problem, as they would on one side of a partition.
fn peers_failing_finding(observers: &[&Report], is_group: bool, span: Span) -> Finding {
    let causes = [Cause::Partition, Cause::ObserverNetwork, Cause::PeersDown];
    let causes = if is_group { &causes } else { &causes[1..] };
    Finding::new(Symptom::PeersFailing, span, causes).with_members(observers)
}

/// Detects that the subject knows no other members.
fn detect_no_peers(evidence: &Evidence<'_>) -> Option<Finding> {
    (evidence.self_report?.peer_count == 0).then(|| Finding::new(Symptom::NoPeers, Span::NOW, &[]))
}

/// The fallback if no other detector matches: the subject was suspected or is down, but no record shows why.
fn detect_unconfirmed_failure(evidence: &Evidence<'_>) -> Option<Finding> {
    let mut finding = Finding::new(Symptom::Unconfirmed, Span::NOW, &[]);
    for (_, record) in &evidence.unexplained {
        if let Suspected(accuser, _) | Failed(Some(accuser)) = &record.observation {
            finding.span = Span::of(record);
            finding.detail = format!(" (reported by {})", format_names(&[accuser]));
            return Some(finding);
        }
    }
    finding.is_tentative = true;
    evidence.is_down.then_some(finding)
}
