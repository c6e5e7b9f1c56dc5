//! Finds the symptoms in the evidence about the *subject*, the member being diagnosed. All times are ages in
//! milliseconds, so a smaller value is more recent.
//!
//! Each detector looks for one symptom among the records that are still unexplained. Detectors run from the most direct evidence
//! to the least: first what a member knows for certain, then what the subject's address sent back, and last the absence of any
//! response. A stall that the subject reports itself therefore explains its failed probes before they can suggest a network
//! fault.

use super::cause::Cause;
use super::connectivity::{DEGRADED_PROBES_MIN, ProbeStats};
use super::evidence::{
    Evidence, INCIDENT_WINDOW_MILLIS, LONG_STALL_MILLIS, SETTLE_TIME_MILLIS, Span, is_ack,
    is_failed_attempt, is_sign_of_life, latest_age, reporter_names,
};
use super::finding::{Finding, Symptom};
use super::report::{Record, Report};
use crate::gossip::diagnostics::journal::{AckPath, Observation, TcpOutcome};
use crate::util::sort;

/// Maximum number of findings for one incident.
const FINDINGS_MAX: usize = 3;
/// A member that can receive packets shows a sign of life within this time of sending a ping, in milliseconds.
const ROUND_TRIP_MAX: u32 = 2000;
/// Tolerance for comparing ages from different reports, which arrive with different latencies, in milliseconds.
const AGE_TOLERANCE: u32 = 1000;

/// Looks for one symptom, and returns a finding if the unexplained records show that symptom.
type Detector = fn(&Evidence<'_>) -> Option<Finding>;

/// The detectors, in the order in which they run.
const DETECTORS: [Detector; 16] = [
    // Events that a member knows for certain.
    detect_restart,
    detect_departure,
    detect_address_change,
    detect_name_conflict,
    detect_address_in_use,
    detect_subject_stall,
    detect_peer_stalls,
    // Traffic that came from the subject's address.
    detect_key_mismatch,
    detect_rejection,
    detect_one_way_path,
    detect_tcp_response,
    // A second pass finds an earlier, different response, such as refused connections before another process took over the port.
    detect_tcp_response,
    // Missing responses.
    detect_faulty_observers,
    detect_outage,
    detect_degraded_connectivity,
    detect_no_peers,
];

/// Diagnoses the subject's current or most recent incident. Returns the findings, most recent first, or none if the subject is
/// healthy.
pub(crate) fn diagnose(subject: &str, reports: &[Report]) -> Vec<Finding> {
    let mut evidence = Evidence::new(subject, reports);
    // An isolated member's records say nothing about the subject.
    if let Some(finding) = detect_isolation(&evidence) {
        return vec![finding];
    }
    let mut findings = Vec::new();
    for detect in DETECTORS {
        if let Some(finding) = detect(&evidence) {
            let is_down = evidence.is_down;
            evidence.explain_away(finding.span, |observation| {
                !finding.is_tentative && can_explain(&finding.symptom, observation, is_down)
            });
            findings.push(finding);
        }
    }
    if findings.iter().any(|finding| !finding.is_tentative) {
        findings.retain(|finding| !finding.is_tentative);
    } else if findings.is_empty() {
        findings.extend(
            detect_subject_losing_peers(&evidence)
                .or_else(|| detect_unconfirmed_failure(&evidence)),
        );
    }
    // The sort is stable, so findings of about the same age stay in order of directness.
    let ages = findings.iter().map(|finding| finding.span.last_age);
    let newest_age = ages.min().unwrap_or_default();
    sort::by_key(&mut findings, |finding| {
        (finding.span.last_age - newest_age) / SETTLE_TIME_MILLIS
    });
    findings.truncate(FINDINGS_MAX);
    findings
}

/// Whether `observation` can be a side effect of whatever caused `symptom`.
fn can_explain(symptom: &Symptom, observation: &Observation, is_down: bool) -> bool {
    match (symptom, observation) {
        // These observations are independent events, never side effects.
        (
            _,
            Observation::Left
            | Observation::Removed
            | Observation::RemovedLocally
            | Observation::AddressChanged(_)
            | Observation::NameConflict(_)
            | Observation::Stalled(_),
        ) => false,
        // An address change or a name conflict disrupts probes only briefly, so it cannot explain a subject that is
        // still down.
        (Symptom::AddressChanged(..) | Symptom::NameConflict(..), _) => !is_down,
        // A stalled agent responds late or not at all, and does so on every path.
        (Symptom::Stalled { .. }, Observation::DegradedProbe(probe)) => {
            matches!(probe.ack, AckPath::None | AckPath::Late) && probe.tcp != TcpOutcome::Refused
        }
        _ => true,
    }
}

/// Detects that every reporter is isolated, which means that no member responds to its probes.
fn detect_isolation(evidence: &Evidence<'_>) -> Option<Finding> {
    let mut receives_pings = false;
    for report in evidence.reports {
        receives_pings |= report.agent.isolation?.receives_pings;
    }
    let reporters = reporter_names(evidence.reports);
    let mut candidates = vec![Cause::ObserverNetwork(reporters.clone())];
    candidates.extend((!receives_pings).then_some(Cause::PeersDown));
    (!reporters.is_empty()).then(|| {
        let symptom = Symptom::Isolated {
            reporters,
            receives_pings,
        };
        Finding::new(symptom, Span::NOW, candidates)
    })
}

/// The subject has restarted if the other members knew it before its agent started.
///
/// The uptime alone does not show that, because the agent's clock stops while its host is suspended. Some member must also have
/// recorded activity around the time of the start.
fn detect_restart(evidence: &Evidence<'_>) -> Option<Finding> {
    let agent = &evidence.self_report()?.agent;
    // The report may come from the other agent of the same name.
    if detect_name_conflict(evidence).is_some() {
        return None;
    }
    let around_start = agent.uptime.saturating_sub(INCIDENT_WINDOW_MILLIS)
        ..=agent.uptime.saturating_add(SETTLE_TIME_MILLIS);
    let mut is_corroborated = false;
    let mut was_member = false;
    for (report, record) in evidence.unexplained_records() {
        let is_near_start =
            around_start.contains(&record.first_age) || around_start.contains(&record.last_age);
        is_corroborated |= is_near_start && report.reporter != evidence.subject;
        // If no probe failed during the restart, only the new join intent reveals it.
        if let Observation::JoinIntent(membership_millis) = record.observation {
            let first_join_age = record.last_age.saturating_add(membership_millis);
            was_member |=
                is_near_start && first_join_age > agent.uptime.saturating_add(AGE_TOLERANCE);
        }
    }
    // The age of the earliest problem, if that problem preceded the start of the agent.
    let onset_age = Span::covering(evidence.matching(Observation::is_problem))
        .map(|span| span.first_age)
        .filter(|age| *age > agent.uptime);
    if !is_corroborated || onset_age.is_none() && !was_member {
        return None;
    }
    let onset_age =
        onset_age.unwrap_or_else(|| agent.uptime.saturating_add(INCIDENT_WINDOW_MILLIS));
    let symptom = Symptom::Restarted {
        last_run: agent.last_run,
        rebooted: agent.host_uptime.is_some_and(|uptime| uptime < onset_age),
    };
    Some(Finding::new(symptom, Span::until(agent.uptime), []))
}

/// Detects that the subject left gracefully or was removed with `force-leave`.
fn detect_departure(evidence: &Evidence<'_>) -> Option<Finding> {
    let record = evidence
        .latest(|observation| matches!(observation, Observation::Left | Observation::Removed))?;
    let span = Span::of(record);
    // To other members, the removal of a live member looks like a graceful leave.
    let removal = evidence.unexplained_records().find(|(_, other)| {
        other.observation == Observation::RemovedLocally
            && other.last_age.abs_diff(record.last_age) <= INCIDENT_WINDOW_MILLIS
    });
    let symptom = match (removal, &record.observation) {
        (None, Observation::Left) => Symptom::Left,
        _ => Symptom::Removed(removal.map(|(report, _)| report.reporter.clone())),
    };
    Some(Finding::new(symptom, span, []))
}

/// Detects that the subject moved to another address.
fn detect_address_change(evidence: &Evidence<'_>) -> Option<Finding> {
    let record =
        evidence.latest(|observation| matches!(observation, Observation::AddressChanged(_)))?;
    let Observation::AddressChanged(addrs) = &record.observation else {
        return None;
    };
    let symptom = Symptom::AddressChanged(addrs.0, addrs.1);
    Some(Finding::new(symptom, Span::until(record.last_age), []))
}

/// Detects that two agents use the subject's name.
fn detect_name_conflict(evidence: &Evidence<'_>) -> Option<Finding> {
    let record =
        evidence.latest(|observation| matches!(observation, Observation::NameConflict(_)))?;
    let Observation::NameConflict(addrs) = &record.observation else {
        return None;
    };
    // Every move begins as a conflict, and alive messages with the old address circulate for a while afterwards.
    let is_move = detect_address_change(evidence).is_some_and(|moved| {
        moved.span.last_age <= record.last_age.saturating_add(SETTLE_TIME_MILLIS)
    });
    let symptom = Symptom::NameConflict(addrs.0, addrs.1);
    (!is_move).then(|| Finding::new(symptom, Span::of(record), []))
}

/// Detects that pings for the subject arrive at another member.
fn detect_address_in_use(evidence: &Evidence<'_>) -> Option<Finding> {
    let (report, record) = evidence
        .unexplained_records()
        .find(|(_, record)| record.observation == Observation::MisdirectedPing)?;
    let mut candidates = vec![Cause::DuplicateAddress];
    // A subject that sent a report still has its address.
    if evidence.self_report().is_none() {
        candidates.insert(0, Cause::AddressReused);
    }
    let mut span = Span::of(record);
    if evidence.is_unresponsive {
        // Members stop pinging an address that belongs to another member, so the records end before the fault does.
        span.last_age = 0;
    }
    let symptom = Symptom::AddressInUse(report.reporter.clone());
    Some(Finding::new(symptom, span, candidates))
}

/// Detects stalls that the subject recorded about itself.
fn detect_subject_stall(evidence: &Evidence<'_>) -> Option<Finding> {
    let stalls = evidence.matching(|observation| matches!(observation, Observation::Stalled(_)));
    stall_finding(Vec::new(), stalls)
}

/// Stalls of other members matter if they account for all trouble with the subject, or if they affected most reporters. In that
/// case, a healthy subject saw most of its peers fail.
fn detect_peer_stalls(evidence: &Evidence<'_>) -> Option<Finding> {
    let latest_problem_age = latest_age(evidence.reports, Observation::is_problem);
    let horizon = latest_problem_age.map_or(INCIDENT_WINDOW_MILLIS, |_| evidence.horizon);
    let has_stalled = |report: &Report| {
        let stall = report.agent.stall.as_ref();
        stall.is_some_and(|stall| stall.last_age <= horizon)
    };
    let stalled_peers: Vec<&Report> = evidence
        .peer_reports()
        .filter(|report| has_stalled(report))
        .collect();
    let observers = evidence.observers();
    let all_observers_stalled = !observers.is_empty() && observers.into_iter().all(has_stalled);
    let majority_stalled = 2 * stalled_peers.len() > evidence.reports.len();
    if evidence.is_unresponsive || !all_observers_stalled && !majority_stalled {
        return None;
    }
    let stalls = stalled_peers.iter().flat_map(|report| &report.agent.stall);
    stall_finding(reporter_names(stalled_peers.iter().copied()), stalls)
}

/// Combines `stalls` into one finding, which is tentative if the stalls were too short to make probes fail. `peers`
/// lists the members that stalled, and is empty if the subject stalled.
fn stall_finding<'a>(
    peers: Vec<String>,
    stalls: impl Iterator<Item = &'a Record> + Clone,
) -> Option<Finding> {
    let span = Span::covering(stalls.clone())?;
    let (mut longest_millis, mut total_millis) = (0, 0u32);
    for record in stalls {
        if let Observation::Stalled(millis) = record.observation {
            longest_millis = millis.max(longest_millis);
            total_millis = total_millis.saturating_add(millis.saturating_mul(record.count));
        }
    }
    let symptom = Symptom::Stalled {
        peers,
        millis: longest_millis,
    };
    Some(Finding {
        is_tentative: total_millis < LONG_STALL_MILLIS,
        ..Finding::new(symptom, span, [Cause::Suspended, Cause::Overloaded])
    })
}

/// Detects an encryption key or label mismatch. The evidence shows only that two sides differ, so the side with
/// fewer members is assumed to be misconfigured.
fn detect_key_mismatch(evidence: &Evidence<'_>) -> Option<Finding> {
    let span = tcp_span(evidence, TcpOutcome::KeyMismatch)?;
    let agent = &evidence.reports.first()?.agent;
    let wrong_local_key = Cause::WrongKey(reporter_names(evidence.reports));
    let wrong_remote_key = Cause::WrongKey(Vec::new());
    let local_side_size = agent.live_count.saturating_add(1);
    let candidates = if local_side_size > agent.lost_count.max(1) {
        vec![wrong_remote_key]
    } else if local_side_size < agent.lost_count {
        vec![wrong_local_key]
    } else {
        vec![wrong_local_key, wrong_remote_key]
    };
    Some(Finding::new(Symptom::KeyMismatch, span, candidates))
}

/// Detects that the subject's agent responds with errors.
fn detect_rejection(evidence: &Evidence<'_>) -> Option<Finding> {
    let span = tcp_span(evidence, TcpOutcome::Rejected)?;
    Some(Finding::new(Symptom::Rejected, span, []))
}

/// Detects that pings arrive from a subject that acks no probes. A recovering subject also does that briefly, so the
/// pings must either continue for a while, or be the last traffic from the subject.
fn detect_one_way_path(evidence: &Evidence<'_>) -> Option<Finding> {
    if ProbeStats::new(evidence).is_lossy(evidence) {
        return None;
    }
    // An agent that crashes repeatedly sends pings at each start, and may never live long enough to ack a probe. If
    // its host refuses connections, a recovery therefore accounts for the earlier pings, as an ack does.
    let is_refused = tcp_span(evidence, TcpOutcome::Refused).is_some();
    let accounts_for_pings = if is_refused { is_sign_of_life } else { is_ack };
    let last_contact_age =
        latest_age(evidence.reports, accounts_for_pings).filter(|_| evidence.is_unresponsive);
    let pings = evidence
        .matching(|observation| matches!(observation, Observation::HeardFrom(_)))
        .filter(|ping| {
            last_contact_age.is_none_or(|age| ping.last_age.saturating_add(ROUND_TRIP_MAX) < age)
        });
    let span = Span::covering(pings.clone())?;
    let last_seen_age = latest_age(evidence.reports, is_sign_of_life).unwrap_or(u32::MAX);
    let is_sustained = span.first_age.saturating_sub(span.last_age) >= SETTLE_TIME_MILLIS / 2;
    let is_last_traffic = evidence.is_unresponsive
        && span.first_age >= ROUND_TRIP_MAX
        && last_seen_age > span.last_age.saturating_add(ROUND_TRIP_MAX);
    let latest_ping = pings.min_by_key(|ping| ping.last_age)?;
    let Observation::HeardFrom(source) = latest_ping.observation else {
        return None;
    };
    let advertised = evidence.reports.iter().find_map(|report| report.addr);
    let advertised = advertised.unwrap_or(source);
    let candidates = if source == advertised {
        vec![Cause::InboundBlocked]
    } else if source.ip() == advertised.ip() {
        vec![Cause::InboundBlocked, Cause::WrongAdvertiseAddress]
    } else {
        vec![Cause::WrongAdvertiseAddress, Cause::InboundBlocked]
    };
    let symptom = Symptom::OneWay { source, advertised };
    (is_sustained || is_last_traffic).then(|| Finding::new(symptom, span, candidates))
}

/// Detects that the subject's host refused or closed a connection, and reports whichever happened last.
fn detect_tcp_response(evidence: &Evidence<'_>) -> Option<Finding> {
    let (outcome, span) = [TcpOutcome::Refused, TcpOutcome::Closed]
        .into_iter()
        .filter_map(|outcome| Some((outcome, tcp_span(evidence, outcome)?)))
        .min_by_key(|(_, span)| span.last_age)?;
    let (symptom, mut candidates) = match (outcome, evidence.was_running(span)) {
        (TcpOutcome::Refused, false) => (Symptom::ConnectionRefused, vec![Cause::AgentStopped]),
        (TcpOutcome::Refused, true) => (Symptom::ConnectionRefused, vec![Cause::DuplicateAddress]),
        (_, false) => (Symptom::ForeignListener, vec![Cause::AddressReused]),
        (_, true) => (Symptom::ForeignListener, vec![Cause::DuplicateAddress]),
    };
    candidates.push(match outcome {
        TcpOutcome::Refused => Cause::FirewallRejects,
        // An agent closes a stream with another label without responding.
        _ => Cause::WrongKey(Vec::new()),
    });
    Some(Finding::new(symptom, span, candidates))
}

/// Detects that the observers are at fault: every member that had trouble reaching the subject also had trouble with
/// most of its other peers.
fn detect_faulty_observers(evidence: &Evidence<'_>) -> Option<Finding> {
    let observers = evidence.observers();
    let observer_names = reporter_names(observers.iter().copied());
    // The diagnosis needs a healthy member for comparison: one that is not an observer, and that had trouble with no
    // more peers than there are observers.
    let has_healthy_peer = evidence.peer_reports().any(|report| {
        !observer_names.contains(&report.reporter)
            && report.degraded_peer_count as usize <= observer_names.len()
    });
    let all_have_widespread_trouble = observers
        .iter()
        .all(|report| report.has_widespread_trouble());
    if evidence.is_unresponsive
        || observers.is_empty()
        || !all_have_widespread_trouble
        || !has_healthy_peer
    {
        return None;
    }
    let span = Span::covering(evidence.matching(Observation::is_problem))?;
    let is_group = observer_names.len() > 1;
    Some(peers_failing(observer_names, is_group, span))
}

/// Detects that the subject had trouble reaching most members, although no member had trouble reaching the subject.
fn detect_subject_losing_peers(evidence: &Evidence<'_>) -> Option<Finding> {
    let report = evidence.self_report()?;
    let isolation_record =
        evidence.latest(|observation| matches!(observation, Observation::Isolated(_)));
    // With a single peer, that peer's failure is the simpler explanation.
    let is_affected =
        report.peer_count > 1 && (isolation_record.is_some() || report.has_widespread_trouble());
    let span = isolation_record.map_or(Span::NOW, Span::of);
    let is_group = evidence.peer_reports().any(Report::has_widespread_trouble);
    is_affected.then(|| peers_failing(vec![report.reporter.clone()], is_group, span))
}

/// Builds the finding that `observers` had trouble reaching most members. `is_group` is set if several members share
/// the problem, as they would on one side of a partition.
fn peers_failing(observers: Vec<String>, is_group: bool, span: Span) -> Finding {
    let mut candidates = Vec::from_iter(is_group.then_some(Cause::Partition));
    candidates.extend([Cause::ObserverNetwork(observers.clone()), Cause::PeersDown]);
    Finding::new(Symptom::PeersFailing(observers), span, candidates)
}

/// Detects an outage: a period in which the subject did not respond on any path.
fn detect_outage(evidence: &Evidence<'_>) -> Option<Finding> {
    let stats = ProbeStats::new(evidence);
    let has_failed = evidence.latest(Observation::is_departure).is_some();
    let is_confirmed = evidence.is_down || has_failed || stats.unacked >= DEGRADED_PROBES_MIN;
    if !is_confirmed || stats.is_lossy(evidence) {
        return None;
    }
    let connected = tcp_attempts(evidence, TcpOutcome::NoResponse);
    let unconnected = tcp_attempts(evidence, TcpOutcome::ConnectFailed);
    let span = Span::covering(connected.clone().chain(unconnected.clone()))?;
    let (connected_count, unconnected_count) = (connected.count(), unconnected.count());
    let (symptom, mut candidates) = if connected_count > unconnected_count {
        let candidates = vec![Cause::Suspended, Cause::Overloaded, Cause::AddressReused];
        (Symptom::Unresponsive, candidates)
    } else {
        (Symptom::Unreachable, unreachable_causes(evidence, span))
    };
    if stats.is_intermittent && symptom == Symptom::Unreachable {
        candidates.push(Cause::LinkFlapping);
    }
    // A lossy path lets some TCP handshakes through.
    if stats.is_intermittent || connected_count > 0 && unconnected_count > 0 {
        candidates.push(Cause::PacketLoss);
    }
    Some(Finding::new(symptom, span, candidates))
}

/// Returns the candidate causes for a subject that was unreachable during `span`, most likely first.
fn unreachable_causes(evidence: &Evidence<'_>, span: Span) -> Vec<Cause> {
    let mut candidates = Vec::new();
    let reports = evidence.peer_reports();
    // This includes a cluster of two, in which neither node can tell whose network failed.
    let are_reporters_cut_off = reports
        .clone()
        .all(|report| report.peer_count == 0 || report.has_widespread_trouble());
    if reports.clone().any(|report| report.degraded_peer_count > 0) {
        candidates.push(Cause::Partition);
    }
    // An agent that noticed its own isolation was neither down nor suspended.
    let isolation_record =
        evidence.latest(|observation| matches!(observation, Observation::Isolated(_)));
    match (evidence.was_running(span), isolation_record) {
        (false, _) => candidates.push(Cause::HostDown),
        (true, None) => candidates.push(Cause::Suspended),
        (true, Some(_)) => {}
    }
    candidates.push(Cause::LinkDown);
    candidates
        .extend(are_reporters_cut_off.then(|| Cause::ObserverNetwork(reporter_names(reports))));
    candidates
}

/// Detects degraded connectivity, from all failed probes and push/pulls that no other finding explains.
fn detect_degraded_connectivity(evidence: &Evidence<'_>) -> Option<Finding> {
    let span = Span::covering(evidence.matching(is_failed_attempt))?;
    let stats = ProbeStats::new(evidence);
    let degraded_probe_count = stats
        .fallback_acks()
        .saturating_add(stats.unacked)
        .saturating_add(stats.late);
    let failed_stream_count = stats.connect_failures.saturating_add(stats.stalled_streams);
    if degraded_probe_count == 0 && failed_stream_count == 0 {
        return None;
    }
    // A host also refuses a push/pull just after its agent has exited, before any probe has failed.
    let may_have_exited = evidence.self_report().is_none()
        && evidence
            .latest(|observation| *observation == Observation::PushPullFailed(TcpOutcome::Refused))
            .is_some_and(|record| record.first_age < SETTLE_TIME_MILLIS);
    let mut candidates = stats.candidates(evidence, span);
    candidates.extend(may_have_exited.then_some(Cause::AgentStopped));
    Some(Finding {
        is_tentative: degraded_probe_count < DEGRADED_PROBES_MIN
            && (failed_stream_count == 0 || may_have_exited),
        ..Finding::new(Symptom::Degraded(stats), span, candidates)
    })
}

/// Detects that the subject knows no other members.
fn detect_no_peers(evidence: &Evidence<'_>) -> Option<Finding> {
    let is_alone = evidence.self_report()?.peer_count == 0;
    is_alone.then(|| Finding::new(Symptom::NoPeers, Span::NOW, []))
}

/// The fallback if no other detector matches: the subject was suspected or is down, but no record shows why.
fn detect_unconfirmed_failure(evidence: &Evidence<'_>) -> Option<Finding> {
    let accusation =
        evidence
            .unexplained_records()
            .find_map(|(_, record)| match &record.observation {
                Observation::Suspected(accuser, _) | Observation::Failed(Some(accuser)) => {
                    Some((accuser.to_string(), Span::of(record)))
                }
                _ => None,
            });
    let (accuser, span) = accusation.unzip();
    (accuser.is_some() || evidence.is_down).then(|| Finding {
        is_tentative: accuser.is_none(),
        ..Finding::new(
            Symptom::Unconfirmed(accuser.filter(|name| !name.is_empty())),
            span.unwrap_or(Span::NOW),
            [],
        )
    })
}

/// The unexplained records of failed attempts to reach the subject whose TCP outcome was `outcome`.
fn tcp_attempts<'a>(
    evidence: &Evidence<'a>,
    outcome: TcpOutcome,
) -> impl Iterator<Item = &'a Record> + Clone {
    evidence.matching(move |observation| evidence.tcp_outcome(observation) == Some(outcome))
}

fn tcp_span(evidence: &Evidence<'_>, outcome: TcpOutcome) -> Option<Span> {
    Span::covering(tcp_attempts(evidence, outcome))
}
