//! Selects the journal records of the latest incident of the *subject*, the member being diagnosed, and tracks which of
//! them no finding has explained yet.
//!
//! One fault leaves many traces: a restart also causes refused connections, suspicions and a failure. Each finding
//! therefore *explains away* the side effects that fall within its own time span. Records outside that span stay
//! available, so a second fault in the same incident gets a finding of its own.

use super::report::{Record, Report};
use crate::gossip::diagnostics::journal::{AckPath, Observation, TcpOutcome};
use crate::model::MemberStatus;

/// Records up to this long before the latest problem belong to the same incident.
pub(crate) const INCIDENT_WINDOW_MILLIS: u32 = 60_000;
/// Maximum time between an event and the last record of its side effects. It covers probes in flight, the
/// suspicion timeout of a small cluster, and gossip.
pub(crate) const SETTLE_TIME_MILLIS: u32 = 10_000;
/// The total stall time from which probes start to fail.
pub(crate) const LONG_STALL_MILLIS: u32 = 2000;

/// Selects records by their observation. Dynamic dispatch keeps a single copy of each query in the binary.
type Filter<'a> = &'a dyn Fn(&Observation) -> bool;

/// A time interval, as ages in milliseconds. `first_age` is the older and therefore larger one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Span {
    pub first_age: u32,
    pub last_age: u32,
}

impl Span {
    /// The present moment.
    pub(crate) const NOW: Self = Self::new(0, 0);

    pub(super) const fn new(first_age: u32, last_age: u32) -> Self {
        Self {
            first_age,
            last_age,
        }
    }

    /// The span from the indefinite past until `age` milliseconds ago.
    pub(super) const fn until(age: u32) -> Self {
        Self::new(u32::MAX, age)
    }

    /// The span of one record. A stall is recorded when it ends, so it began that much earlier.
    pub(super) const fn of(record: &Record) -> Self {
        let first_age = record.first_age.saturating_add(stall_millis(record));
        Self::new(first_age, record.last_age)
    }

    /// The smallest span that covers all of `records`, or `None` if there are none.
    pub(super) fn covering(records: &[&Record]) -> Option<Self> {
        let spans = records.iter().map(|record| Self::of(record));
        spans.reduce(|a, b| Self::new(a.first_age.max(b.first_age), a.last_age.min(b.last_age)))
    }

    /// Whether `record` lies within this span, with a margin of `SETTLE_TIME_MILLIS` at both ends.
    const fn contains(self, record: &Record) -> bool {
        record.first_age <= self.first_age.saturating_add(SETTLE_TIME_MILLIS)
            && record.last_age.saturating_add(SETTLE_TIME_MILLIS) >= self.last_age
    }
}

/// The reports about the subject, and the records of its latest incident.
pub(super) struct Evidence<'a> {
    pub reports: &'a [Report],
    /// The subject's report about itself.
    pub self_report: Option<&'a Report>,
    /// The reports of all other members.
    pub peer_reports: Vec<&'a Report>,
    /// See [`is_down`].
    pub is_down: bool,
    /// See [`is_unresponsive`].
    pub is_unresponsive: bool,
    /// Age of the oldest record that can belong to the incident.
    pub max_age: u32,
    /// The records of the incident that no finding has explained yet, each with the report that contains it.
    pub unexplained: Vec<(&'a Report, &'a Record)>,
}

impl<'a> Evidence<'a> {
    /// Selects the records of the latest incident from `reports`. All of them start out unexplained.
    pub(super) fn new(subject: &str, reports: &'a [Report]) -> Self {
        let is_down = is_down(subject, reports);
        let max_age = incident_age(reports, is_down).saturating_add(INCIDENT_WINDOW_MILLIS);
        let records = reports.iter().flat_map(Report::paired_records);
        let unexplained = records.filter(|(_, record)| record.last_age <= max_age);
        let is_subject = |report: &&Report| report.reporter == subject;
        Self {
            reports,
            self_report: reports.iter().find(is_subject),
            peer_reports: reports.iter().filter(|peer| !is_subject(peer)).collect(),
            is_down,
            is_unresponsive: is_unresponsive(subject, reports),
            max_age,
            unexplained: unexplained.collect(),
        }
    }

    /// The unexplained records that match.
    pub(super) fn records(&self, filter: Filter<'_>) -> Vec<&'a Record> {
        let records = self.unexplained.iter().map(|(_, record)| *record);
        (records.filter(|record| filter(&record.observation))).collect()
    }

    /// The span of the unexplained records that match, or `None` if there are none.
    pub(super) fn span(&self, filter: Filter<'_>) -> Option<Span> {
        Span::covering(&self.records(filter))
    }

    /// Whether any unexplained record matches.
    pub(super) fn has(&self, filter: Filter<'_>) -> bool {
        self.span(filter).is_some()
    }

    /// The unexplained attempts to reach the subject that got no ack at all, and had this TCP outcome.
    ///
    /// Push/pulls and other members' suspicions count only while the subject is down. Otherwise, a failed push/pull
    /// shows a partial fault, and a suspicion may come from a member whose own network is at fault.
    pub(super) fn tcp_attempts(&self, outcome: TcpOutcome) -> Vec<&'a Record> {
        self.records(&|observation| match observation {
            Observation::DegradedProbe(probe) => probe.ack == AckPath::None && probe.tcp == outcome,
            Observation::Suspected(_, tcp) | Observation::PushPullFailed(tcp) => {
                self.is_down && *tcp == outcome
            }
            Observation::Undecryptable => outcome == TcpOutcome::KeyMismatch,
            _ => false,
        })
    }

    /// The *observers*: members with an unexplained degraded probe or failed push/pull.
    pub(super) fn observers(&self) -> Vec<&'a Report> {
        let mut observers: Vec<&Report> = (self.unexplained.iter())
            .filter(|(_, record)| is_failed_attempt(&record.observation))
            .map(|(report, _)| *report)
            .collect();
        // The records of one report are adjacent, so this removes all duplicates.
        observers.dedup_by_key(|report| std::ptr::from_ref(*report));
        observers
    }

    /// Whether the subject's agent has been running throughout `span`, according to its own report.
    pub(super) fn was_running(&self, span: Span) -> bool {
        (self.self_report).is_some_and(|report| report.agent.uptime >= span.first_age)
    }

    /// Marks the matching records within `span` as explained.
    pub(super) fn explain_away(&mut self, span: Span, filter: Filter<'_>) {
        self.unexplained
            .retain(|(_, record)| !(span.contains(record) && filter(&record.observation)));
    }
}

/// Whether at least half of the reporters consider the subject failed or left. A subject that sent a report is not
/// down.
pub(crate) fn is_down(subject: &str, reports: &[Report]) -> bool {
    let alive_count = reports
        .iter()
        .filter(|report| matches!(report.status, MemberStatus::Alive | MemberStatus::Leaving))
        .count();
    reports.iter().all(|report| report.reporter != subject) && 2 * alive_count <= reports.len()
}

/// Whether the subject is down, or has shown no sign of life since its latest failed probe.
pub(crate) fn is_unresponsive(subject: &str, reports: &[Report]) -> bool {
    let is_silent = latest_age(reports, &is_unacked_probe) < latest_age(reports, &is_sign_of_life);
    is_down(subject, reports) || is_silent && reports.iter().all(|peer| peer.reporter != subject)
}

/// The age of the latest incident. Members that are down are not probed, so the age of an outage is that of the failure
/// or leave with which it began.
fn incident_age(reports: &[Report], is_down: bool) -> u32 {
    let problem_age = latest_age(reports, &Observation::is_problem);
    let recovery_age = latest_age(reports, &|observed| *observed == Observation::Recovered);
    let follows_outage = recovery_age <= problem_age.saturating_add(INCIDENT_WINDOW_MILLIS);
    match find_latest(reports, &Observation::is_departure) {
        Some(departure) if is_down || follows_outage => departure.last_age,
        None if is_down => 0,
        _ => problem_age,
    }
}

/// The latest matching record in any report, whether explained or not.
pub(crate) fn find_latest<'a>(reports: &'a [Report], filter: Filter<'_>) -> Option<&'a Record> {
    reports
        .iter()
        .flat_map(|report| &report.records)
        .filter(|record| filter(&record.observation))
        .min_by_key(|record| record.last_age)
}

/// The age of the latest matching record, or `u32::MAX` if there is none.
pub(crate) fn latest_age(reports: &[Report], filter: Filter<'_>) -> u32 {
    find_latest(reports, filter).map_or(u32::MAX, |record| record.last_age)
}

/// The length of the longest stall in `record`, or 0 if the record is not about stalls.
pub(super) const fn stall_millis(record: &Record) -> u32 {
    match record.observation {
        Observation::Stalled(millis) => millis,
        _ => 0,
    }
}

/// Whether the subject acked a probe on any path, which proves that it can both receive and send.
pub(super) fn is_ack(observation: &Observation) -> bool {
    match observation {
        Observation::DegradedProbe(probe) => probe.ack != AckPath::None,
        _ => matches!(observation, Observation::DirectAck(_)),
    }
}

/// Whether the subject acked a probe or announced that it is alive. An announcement proves only that it can send.
pub(super) fn is_sign_of_life(observation: &Observation) -> bool {
    use Observation::{AddressChanged, Recovered, Refuted};
    is_ack(observation) || matches!(observation, Refuted | Recovered | AddressChanged(_))
}

pub(super) fn is_unacked_probe(observation: &Observation) -> bool {
    matches!(observation, Observation::DegradedProbe(probe) if probe.ack == AckPath::None)
}

/// Whether a probe got no direct ack in time, or a push/pull failed.
pub(super) const fn is_failed_attempt(observation: &Observation) -> bool {
    use Observation::{DegradedProbe, PushPullFailed};
    matches!(observation, DegradedProbe(_) | PushPullFailed(_))
}
