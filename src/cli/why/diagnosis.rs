//! Formats the output of `why`: the full diagnosis of one member, or a summary of several.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use jiff::ZonedDateTime;
use serde::Serialize;

use super::advice::{cause_advice, cause_id, finding_advice, finding_id};
use super::port_check::PortState;
use super::timeline::{TimelineEntry, build_timeline, format_time};
use crate::agent::config::format_duration;
use crate::cli::messages::expand_binary_name;
use crate::cli::messages::summarize_names;
use crate::gossip::diagnostics::journal::Observation;
use crate::model::{Member, MemberStatus};
use crate::util::printable;
use crate::why::messages::truncate_name;
use crate::why::{
    self, FailureHistory, Finding, INCIDENT_WINDOW_MILLIS, Report, Symptom, latest_age,
};

/// A member that has failed at least this many times is reported as flapping.
const FLAPPING_FAILURES_MIN: u32 = 3;
/// The text that is shown if there are no findings.
const HEALTHY_VERDICT: &str = "No responding member has recorded a problem with the node.";

/// The findings about one member, and the reports that they are based on.
pub(super) struct Diagnosis {
    /// The name of the diagnosed member.
    pub(super) subject: String,
    reports: Vec<Report>,
    /// The most recent finding comes first.
    pub(super) findings: Vec<Finding>,
    pub(super) is_down: bool,
    /// The address that this command tried to connect to, and the result.
    port_check: Option<(SocketAddr, PortState)>,
    /// The subject's status on the local agent.
    status: MemberStatus,
    /// The live members that sent no report.
    missing_reporters: Vec<String>,
}

/// A diagnosis in the output of `-format=json`.
#[derive(Serialize)]
pub(super) struct DiagnosisJson {
    node: String,
    status: MemberStatus,
    state: String,
    /// The identifier of the most recent finding. `cause` and `check` repeat that finding's values, so that simple
    /// scripts do not need to read `findings`.
    cause: &'static str,
    /// All findings and their candidates, as text.
    verdict: String,
    check: Option<String>,
    findings: Vec<FindingJson>,
    failures: u32,
    evidence: Vec<TimelineEntry>,
    reported_by: Vec<String>,
    not_reported_by: Vec<String>,
}

/// A symptom and its possible causes. `check` holds the advice on what to check.
#[derive(Serialize)]
struct FindingJson {
    cause: &'static str,
    /// When the symptom was last observed.
    time: String,
    text: String,
    check: Option<String>,
    candidates: Vec<CandidateJson>,
}

/// One possible cause of a symptom.
#[derive(Serialize)]
struct CandidateJson {
    cause: &'static str,
    text: String,
    check: String,
}

impl Diagnosis {
    /// Diagnoses `subject` from the reports about it. `members` is the member list of the local agent.
    pub(super) fn new(subject: &str, reports: Vec<Report>, members: &[Member]) -> Self {
        let member = members.iter().find(|member| *member.name == *subject);
        let mut missing_reporters = super::live_names(members);
        for report in &reports {
            missing_reporters.remove(&*report.reporter);
        }
        Self {
            subject: subject.to_owned(),
            findings: why::diagnose(subject, &reports),
            is_down: why::is_down(subject, &reports),
            port_check: None,
            status: member.map_or(MemberStatus::None, |member| member.status),
            missing_reporters: missing_reporters.into_iter().map(str::to_owned).collect(),
            reports,
        }
    }

    /// Returns the subject's gossip address if a port check could refine the diagnosis. That is the case if the
    /// subject is down, and its latest symptom is either unconfirmed or implies a port state to compare the result
    /// with.
    pub(super) fn port_check_addr(&self, members: &[Member]) -> Option<SocketAddr> {
        let latest_symptom = &self.findings.first()?.symptom;
        let depends_on_port_state = PortState::implied_by(latest_symptom).is_some()
            || matches!(latest_symptom, Symptom::Unconfirmed(_));
        let addr = match members.iter().find(|member| *member.name == *self.subject) {
            Some(member) if member.status == MemberStatus::Failed => member.socket_addr(),
            Some(_) => return None,
            // The subject is not in the member list, but a reporter may remember its address from a snapshot.
            None => self.reports.iter().find_map(|report| report.addr)?,
        };
        (self.is_down && depends_on_port_state).then_some(addr)
    }

    /// Adds the result of a port check to the timeline, and to the findings if it differs from what the members last observed.
    pub(super) fn add_port_check(&mut self, addr: SocketAddr, state: PortState) {
        self.port_check = Some((addr, state));
        self.findings
            .retain(|finding| !matches!(finding.symptom, Symptom::Unconfirmed(_)));
        let latest = self.findings.first();
        if latest.and_then(|finding| PortState::implied_by(&finding.symptom)) != Some(state) {
            self.findings.insert(0, state.to_finding());
        }
    }

    /// Whether there is a recent, conclusive finding that points at the subject rather than at other members.
    pub(super) fn implicates_subject(&self) -> bool {
        self.findings.iter().any(|finding| {
            let implicates_other_members = match &finding.symptom {
                Symptom::Stalled { peers, .. } => !peers.is_empty(),
                Symptom::Isolated { reporters, .. } => !reporters.contains(&self.subject),
                Symptom::PeersFailing(_) | Symptom::Unconfirmed(_) => true,
                _ => false,
            };
            !implicates_other_members
                && !finding.is_tentative
                && finding.span.last_age <= INCIDENT_WINDOW_MILLIS
        })
    }

    /// Formats the state, the findings and the timeline, and lists the members that sent no report.
    pub(super) fn to_text(&self, now: &ZonedDateTime) -> String {
        let mut lines = format_findings(&self.findings, &self.describe_state(now), now);
        let entries = build_timeline(&self.reports, self.port_check, now);
        lines.extend((!entries.is_empty()).then(String::new));
        lines.extend(
            entries
                .iter()
                .map(|entry| format!("  {}  {}", entry.time, entry.text)),
        );
        if !self.missing_reporters.is_empty() {
            let names = summarize_names(self.missing_reporters.iter().map(String::as_str));
            lines.push(String::new());
            lines.push(format!(
                "No report from {names}. Serf agents do not record failure causes, and responses can be lost."
            ));
        }
        join_escaped(&lines)
    }

    pub(super) fn to_json(&self, now: &ZonedDateTime) -> DiagnosisJson {
        let latest = self.findings.first();
        let check = latest.and_then(|finding| {
            finding_advice(finding).or_else(|| finding.candidates.first().map(cause_advice))
        });
        let mut sentences: Vec<String> = self.findings.iter().map(to_sentence).collect();
        sentences.extend(latest.is_none().then(|| HEALTHY_VERDICT.to_owned()));
        DiagnosisJson {
            node: self.subject.clone(),
            status: self.status,
            state: self.describe_state(now),
            cause: latest.map_or("healthy", finding_id),
            verdict: sentences.join(" "),
            check: check.map(expand_binary_name),
            findings: (self.findings.iter())
                .map(|finding| FindingJson::new(finding, now))
                .collect(),
            failures: self.failure_history().count,
            evidence: build_timeline(&self.reports, self.port_check, now),
            reported_by: (self.reports.iter())
                .map(|report| report.reporter.clone())
                .collect(),
            not_reported_by: self.missing_reporters.clone(),
        }
    }

    /// The highest failure count that any member has recorded.
    fn failure_history(&self) -> FailureHistory {
        let failures_per_reporter = self.reports.iter().map(|report| report.failures);
        failures_per_reporter
            .max_by_key(|failures| failures.count)
            .unwrap_or_default()
    }

    /// Describes the subject's current state and when it began, in a few sentences.
    fn describe_state(&self, now: &ZonedDateTime) -> String {
        let mut text = match &self.reports[..] {
            [report] if let Some(isolation) = report.agent.isolation => {
                let local_name = truncate_name(&report.reporter);
                let since = format_time(now, isolation.age);
                format!(
                    "The local node, {local_name}, has been unable to reach any member since {since}."
                )
            }
            _ => self.describe_status(now),
        };
        for finding in &self.findings {
            if let Symptom::Restarted { .. } = finding.symptom {
                let since = format_time(now, finding.span.last_age);
                text.push_str(&format!(" The agent has been running since {since}."));
            }
        }
        let FailureHistory { count, first_age } = self.failure_history();
        if count >= FLAPPING_FAILURES_MIN {
            let period = format_age(first_age);
            text.push_str(&format!(" It failed {count} times within {period}."));
        }
        let dissenting_reporters: Vec<&str> = (self.reports.iter())
            .filter(|report| !self.is_down && report.status == MemberStatus::Failed)
            .map(|report| &*report.reporter)
            .collect();
        if !dissenting_reporters.is_empty() {
            let names = summarize_names(dissenting_reporters.into_iter());
            text.push_str(&format!(" Only some members consider it failed: {names}."));
        }
        text
    }

    /// Describes whether the subject is down, unresponsive or alive. The text starts with the subject's name.
    fn describe_status(&self, now: &ZonedDateTime) -> String {
        let (name, reports) = (&self.subject, &self.reports[..]);
        let departure = self.latest_departure();
        let recovery_age = latest_age(reports, |observation| {
            *observation == Observation::Recovered
        });
        match (departure, recovery_age) {
            (Some((verb, age)), _) if self.is_down => {
                let (at, ago) = (format_time(now, age), format_age(age));
                format!("{name} {verb} at {at} ({ago} ago) and has not returned.")
            }
            (None, _) if self.is_down => {
                // These reporters know the subject only from their snapshots.
                let snapshot_reports = reports
                    .iter()
                    .filter(|report| report.status == MemberStatus::None && report.addr.is_some());
                match snapshot_reports.max_by_key(|report| report.agent.uptime) {
                    Some(report) => {
                        let reporter = truncate_name(&report.reporter);
                        let since = format_time(now, report.agent.uptime);
                        format!("{name} has not rejoined since {reporter} started at {since}.")
                    }
                    None => format!("{name} has failed or left."),
                }
            }
            _ if why::is_unresponsive(name, reports) => format!("{name} is not responding."),
            (Some((verb, age)), Some(recovery_age)) if recovery_age < age => {
                let (at, returned_at) = (format_time(now, age), format_time(now, recovery_age));
                format!("{name} {verb} at {at} and returned at {returned_at}.")
            }
            _ => match latest_age(reports, Observation::is_problem) {
                Some(age) if age > INCIDENT_WINDOW_MILLIS => {
                    let (at, ago) = (format_time(now, age), format_age(age));
                    format!("{name} is alive. The most recent problem was at {at} ({ago} ago).")
                }
                _ => format!("{name} is alive."),
            },
        }
    }

    /// Returns how the subject last departed ("failed", "left" or "was removed"), and how many milliseconds ago.
    fn latest_departure(&self) -> Option<(&'static str, u32)> {
        let age = latest_age(&self.reports, Observation::is_departure)?;
        let failure_age = latest_age(&self.reports, |observation| {
            matches!(observation, Observation::Failed(_))
        });
        let leave_age = latest_age(&self.reports, |observation| {
            *observation == Observation::Left
        });
        let was_removed =
            (self.findings.iter()).any(|finding| matches!(finding.symptom, Symptom::Removed(_)));
        let verb = match Some(age) {
            latest if latest == failure_age => "failed",
            latest if latest == leave_age && !was_removed => "left",
            _ => "was removed",
        };
        Some((verb, age))
    }

    /// Whether both diagnoses have the same symptoms and possible causes, ignoring when they were observed.
    fn has_same_findings(&self, other: &Self) -> bool {
        let (ours, theirs) = (&self.findings, &other.findings);
        ours.len() == theirs.len()
            && (ours.iter().zip(theirs))
                .all(|(a, b)| a.symptom == b.symptom && a.candidates == b.candidates)
    }
}

impl FindingJson {
    fn new(finding: &Finding, now: &ZonedDateTime) -> Self {
        let candidates = finding.candidates.iter().map(|cause| CandidateJson {
            cause: cause_id(cause),
            text: to_sentence(cause),
            check: expand_binary_name(cause_advice(cause)),
        });
        Self {
            cause: finding_id(finding),
            time: format_time(now, finding.span.last_age),
            text: to_sentence(&finding.symptom),
            check: finding_advice(finding).map(expand_binary_name),
            candidates: candidates.collect(),
        }
    }
}

/// Summarizes the diagnoses without timelines. Members with the same findings share one explanation, but each keeps
/// its own time. `down_names` lists all members that are down. Responses are limited in size, so some of these
/// members may have no diagnosis, and are only counted.
pub(super) fn format_summary(
    diagnoses: &[Diagnosis],
    down_names: &BTreeSet<String>,
    now: &ZonedDateTime,
) -> String {
    let mut groups: Vec<Vec<&Diagnosis>> = Vec::new();
    for diagnosis in diagnoses {
        let group = groups
            .iter_mut()
            .find(|group| (group.first()).is_some_and(|first| first.has_same_findings(diagnosis)));
        match group {
            Some(group) => group.push(diagnosis),
            None => groups.push(vec![diagnosis]),
        }
    }
    let mut paragraphs = Vec::new();
    if down_names.is_empty() {
        paragraphs.push(match diagnoses {
            [] => "No member has failed.".to_owned(),
            _ => "All members are listed as alive, but some have problems.".to_owned(),
        });
    }
    for group in groups {
        let lines = match &group[..] {
            [] => continue,
            [only] => format_findings(&only.findings, &only.describe_state(now), now),
            [first, ..] => {
                let statuses = group.iter().map(|diagnosis| diagnosis.describe_status(now));
                let explanation = format_findings(&first.findings, "In each case:", now);
                statuses.chain(explanation).collect()
            }
        };
        paragraphs.push(join_escaped(&lines));
    }
    let diagnosed_count = diagnoses
        .iter()
        .filter(|diagnosis| down_names.contains(&diagnosis.subject))
        .count();
    let omitted_count = down_names.len() - diagnosed_count;
    if omitted_count > 0 {
        paragraphs.push(expand_binary_name(&format!(
            "{omitted_count} more members have failed. Run `{{program}} why NAME` to diagnose each one."
        )));
    }
    paragraphs.join("\n\n")
}

/// Formats each symptom, followed by its candidates and advice. The first line starts with `prefix`.
fn format_findings(findings: &[Finding], prefix: &str, now: &ZonedDateTime) -> Vec<String> {
    if findings.is_empty() {
        return vec![format!("{prefix} {HEALTHY_VERDICT}")];
    }
    let mut lines = Vec::new();
    for (index, finding) in findings.iter().enumerate() {
        lines.push(match index {
            0 => format!("{prefix} {}", to_sentence(&finding.symptom)),
            _ => {
                let at = format_time(now, finding.span.last_age);
                format!("Also observed at {at}: {}.", finding.symptom)
            }
        });
        lines.extend(match finding.candidates.len() {
            0 => None,
            1 => Some("Likely cause:".to_owned()),
            _ => Some("Possible causes:".to_owned()),
        });
        for cause in &finding.candidates {
            let advice = expand_binary_name(cause_advice(cause));
            lines.push(format!("  - {} Check {advice}.", to_sentence(cause)));
        }
        lines.extend(
            finding_advice(finding).map(|advice| format!("Check {}.", expand_binary_name(advice))),
        );
    }
    lines
}

/// Joins lines after escaping them, so that a node name cannot forge a line.
fn join_escaped(lines: &[String]) -> String {
    let escaped: Vec<_> = lines
        .iter()
        .map(|line| printable::escape_line(line))
        .collect();
    escaped.join("\n")
}

/// Capitalizes a clause and adds a period.
fn to_sentence(clause: &impl ToString) -> String {
    let clause = clause.to_string();
    let mut chars = clause.chars();
    let initial = chars.next().into_iter().flat_map(char::to_uppercase);
    initial.chain(chars).chain(['.']).collect()
}

/// Formats an age in whole seconds.
fn format_age(millis: u32) -> String {
    format_duration(Duration::from_secs((millis / 1000).into()))
}
