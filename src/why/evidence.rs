//! Selects the records of the subject's latest incident, and tracks which of them no finding has explained yet.
//!
//! One fault leaves many traces: a restart also causes refused connections, suspicions and a failure. Each finding therefore
//! *explains away* the side effects that fall within its own time span. Records outside that span stay available, so a second
//! fault in the same incident gets a finding of its own.

use super::report::{Record, Report};
use crate::gossip::diagnostics::journal::{AckPath, Observation, TcpOutcome};
use crate::model::MemberStatus;

/// Records up to this long before the latest problem belong to the same incident, in milliseconds.
pub(crate) const INCIDENT_WINDOW_MILLIS: u32 = 60_000;
/// Maximum time between an event and the last record of its side effects, in milliseconds. It covers probes in flight, the
/// suspicion timeout of a small cluster, and gossip.
pub(crate) const SETTLE_TIME_MILLIS: u32 = 10_000;
/// The total stall time from which probes start to fail, in milliseconds.
pub(crate) const LONG_STALL_MILLIS: u32 = 2000;

/// A time interval, as ages in milliseconds. `first_age` is the older and therefore larger one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    pub first_age: u32,
    pub last_age: u32,
}

impl Span {
    /// The present moment.
    pub(crate) const NOW: Self = Self::at(0);

    /// The single instant that lies `age` milliseconds in the past.
    pub(super) const fn at(age: u32) -> Self {
        Self {
            first_age: age,
            last_age: age,
        }
    }

    /// The span from the indefinite past until `age` milliseconds ago.
    pub(super) const fn until(age: u32) -> Self {
        Self {
            first_age: u32::MAX,
            last_age: age,
        }
    }

    /// The smallest span that covers all of `records`, or `None` if there are none.
    pub(super) fn covering<'a>(records: impl IntoIterator<Item = &'a Record>) -> Option<Self> {
        records.into_iter().map(Self::of).reduce(|a, b| Self {
            first_age: a.first_age.max(b.first_age),
            last_age: a.last_age.min(b.last_age),
        })
    }

    /// The span of one record. A stall is recorded when it ends, so it began that much earlier.
    pub(super) const fn of(record: &Record) -> Self {
        let duration = match record.observation {
            Observation::Stalled(millis) => millis,
            _ => 0,
        };
        Self {
            first_age: record.first_age.saturating_add(duration),
            last_age: record.last_age,
        }
    }

    /// Whether `record` lies within this span, with a margin of `SETTLE_TIME_MILLIS` at both ends.
    const fn contains(self, record: &Record) -> bool {
        record.first_age <= self.first_age.saturating_add(SETTLE_TIME_MILLIS)
            && record.last_age.saturating_add(SETTLE_TIME_MILLIS) >= self.last_age
    }
}

/// The reports about the subject, and the records of its latest incident.
pub(super) struct Evidence<'a> {
    /// The name of the member being diagnosed.
    pub subject: &'a str,
    pub reports: &'a [Report],
    /// Whether the cluster considers the subject failed or left. See [`is_down`].
    pub is_down: bool,
    /// Whether the subject is down, or has not responded since its latest failed probe.
    pub is_unresponsive: bool,
    /// Age of the oldest record that can belong to the incident.
    pub horizon: u32,
    /// The records of the incident that no finding has explained yet, each with the report that contains it.
    unexplained: Vec<(&'a Report, &'a Record)>,
}

impl<'a> Evidence<'a> {
    /// Selects the records of the latest incident from `reports`. All of them start out unexplained.
    pub(super) fn new(subject: &'a str, reports: &'a [Report]) -> Self {
        let is_down = is_down(subject, reports);
        let horizon = incident_horizon(reports, is_down);
        let unexplained = reports
            .iter()
            .flat_map(|report| report.records.iter().map(move |record| (report, record)))
            .filter(|(_, record)| record.last_age <= horizon)
            .collect();
        Self {
            subject,
            reports,
            is_down,
            is_unresponsive: is_unresponsive(subject, reports),
            horizon,
            unexplained,
        }
    }

    /// The subject's report about itself.
    pub(super) fn self_report(&self) -> Option<&'a Report> {
        self.reports
            .iter()
            .find(|report| report.reporter == self.subject)
    }

    /// The reports of all other members.
    pub(super) fn peer_reports(&self) -> impl Iterator<Item = &'a Report> + Clone {
        self.reports
            .iter()
            .filter(|report| report.reporter != self.subject)
    }

    /// The unexplained records of the incident, each with the report that contains it.
    pub(super) fn unexplained_records(
        &self,
    ) -> impl Iterator<Item = (&'a Report, &'a Record)> + Clone {
        self.unexplained.iter().copied()
    }

    /// The unexplained records whose observation matches.
    pub(super) fn matching(
        &self,
        predicate: impl Fn(&Observation) -> bool + Clone,
    ) -> impl Iterator<Item = &'a Record> + Clone {
        self.unexplained_records()
            .map(|(_, record)| record)
            .filter(move |record| predicate(&record.observation))
    }

    /// The most recent unexplained record whose observation matches.
    pub(super) fn latest(&self, predicate: impl Fn(&Observation) -> bool) -> Option<&'a Record> {
        self.matching(&predicate)
            .min_by_key(|record| record.last_age)
    }

    /// The *observers*: members with an unexplained degraded probe or failed push/pull.
    pub(super) fn observers(&self) -> Vec<&'a Report> {
        let mut observers: Vec<&Report> = self
            .unexplained_records()
            .filter(|(_, record)| is_failed_attempt(&record.observation))
            .map(|(report, _)| report)
            .collect();
        // The entries of one report are adjacent.
        observers.dedup_by_key(|report| std::ptr::from_ref(*report));
        observers
    }

    /// The TCP outcome of an attempt that got no ack at all.
    ///
    /// Push/pulls and other members' suspicions count only while the subject is down. Otherwise, a failed push/pull shows a
    /// partial fault, and a suspicion may come from a member whose own network is at fault.
    pub(super) fn tcp_outcome(&self, observation: &Observation) -> Option<TcpOutcome> {
        match observation {
            Observation::DegradedProbe(probe) if probe.ack == AckPath::None => Some(probe.tcp),
            Observation::Suspected(_, tcp) | Observation::PushPullFailed(tcp) if self.is_down => {
                Some(*tcp)
            }
            Observation::Undecryptable => Some(TcpOutcome::KeyMismatch),
            _ => None,
        }
    }

    /// Whether the subject's agent has been running throughout `span`, according to its own report.
    pub(super) fn was_running(&self, span: Span) -> bool {
        self.self_report()
            .is_some_and(|report| report.agent.uptime >= span.first_age)
    }

    /// Marks the records within `span` as explained, if `is_side_effect` holds for them.
    pub(super) fn explain_away(
        &mut self,
        span: Span,
        is_side_effect: impl Fn(&Observation) -> bool,
    ) {
        self.unexplained
            .retain(|(_, record)| !(span.contains(record) && is_side_effect(&record.observation)));
    }
}

/// Whether at least half of the reporters consider the subject failed or left. A subject that sent a report is not down.
pub(crate) fn is_down(subject: &str, reports: &[Report]) -> bool {
    let alive_count = reports
        .iter()
        .filter(|report| matches!(report.status, MemberStatus::Alive | MemberStatus::Leaving))
        .count();
    !has_reported(subject, reports) && 2 * alive_count <= reports.len()
}

/// Whether the subject is down, or has shown no sign of life since its latest failed probe.
pub(crate) fn is_unresponsive(subject: &str, reports: &[Report]) -> bool {
    let last_seen_age = latest_age(reports, is_sign_of_life).unwrap_or(u32::MAX);
    // Probes of the old address keep failing for a while after a move.
    let move_age = latest_age(reports, |observation| {
        matches!(observation, Observation::AddressChanged(_))
    });
    let last_seen_age = move_age.map_or(last_seen_age, |age| {
        last_seen_age.min(age.saturating_sub(SETTLE_TIME_MILLIS))
    });
    // Ages count backward, so a smaller age is more recent.
    let is_silent = latest_age(reports, is_unacked_probe).is_some_and(|age| age < last_seen_age);
    is_down(subject, reports) || is_silent && !has_reported(subject, reports)
}

fn has_reported(name: &str, reports: &[Report]) -> bool {
    reports.iter().any(|report| report.reporter == name)
}

/// The age of the oldest record that can belong to the latest incident.
fn incident_horizon(reports: &[Report], is_down: bool) -> u32 {
    let departure_age = latest_age(reports, Observation::is_departure);
    if is_down {
        return departure_age
            .unwrap_or_default()
            .saturating_add(INCIDENT_WINDOW_MILLIS);
    }
    let problem_age = latest_age(reports, Observation::is_problem).unwrap_or(u32::MAX);
    let recovery_age = latest_age(reports, |observation| {
        *observation == Observation::Recovered
    });
    // Members that are down are not probed, so the evidence of a long outage lies at its beginning.
    let start_age = match (departure_age, recovery_age) {
        (Some(departure_age), Some(age))
            if age <= problem_age.saturating_add(INCIDENT_WINDOW_MILLIS) =>
        {
            departure_age
        }
        _ => problem_age,
    };
    start_age.saturating_add(INCIDENT_WINDOW_MILLIS)
}

/// The age of the latest matching record in any report, whether explained or not.
pub(crate) fn latest_age(reports: &[Report], predicate: fn(&Observation) -> bool) -> Option<u32> {
    reports
        .iter()
        .flat_map(|report| &report.records)
        .filter(|record| predicate(&record.observation))
        .map(|record| record.last_age)
        .min()
}

/// The names of the members that sent `reports`.
pub(super) fn reporter_names<'a>(reports: impl IntoIterator<Item = &'a Report>) -> Vec<String> {
    reports
        .into_iter()
        .map(|report| report.reporter.clone())
        .collect()
}

/// Whether the subject acked a probe on any path, which proves that it can both receive and send.
pub(super) fn is_ack(observation: &Observation) -> bool {
    match observation {
        Observation::DegradedProbe(probe) => probe.ack != AckPath::None,
        Observation::DirectAck(_) => true,
        _ => false,
    }
}

/// Whether the subject acked a probe or announced that it is alive. An announcement proves only that it can send.
pub(super) fn is_sign_of_life(observation: &Observation) -> bool {
    is_ack(observation) || matches!(observation, Observation::Refuted | Observation::Recovered)
}

pub(super) fn is_unacked_probe(observation: &Observation) -> bool {
    matches!(observation, Observation::DegradedProbe(probe) if probe.ack == AckPath::None)
}

/// Whether a probe got no direct ack in time, or a push/pull failed.
pub(super) const fn is_failed_attempt(observation: &Observation) -> bool {
    matches!(
        observation,
        Observation::DegradedProbe(_) | Observation::PushPullFailed(_)
    )
}
