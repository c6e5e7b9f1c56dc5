//! Formats the output of `why`. A [`DiagnosisView`] is the JSON output, and the text output is rendered from the same
//! view.

use std::time::Duration;

use serde::Serialize;

use super::timeline::{TimelineEntry, build_timeline, format_time};
use super::{Diagnosis, find_member, names_with_status};
use crate::agent::calendar::ZonedTime;
use crate::agent::config::format_duration;
use crate::cli::messages::{expand_binary_name, summarize_names};
use crate::gossip::diagnostics::journal::Observation;
use crate::model::MemberStatus;
use crate::util::printable::escape_line;
use crate::why::{self, Finding, SETTLE_TIME_MILLIS, Symptom};

/// A member that has failed at least this many times is reported as flapping.
const FLAPPING_FAILURES_MIN: u32 = 3;
/// The advice for a tentative finding.
const INCONCLUSIVE_ADVICE: &str = "again in ten seconds, because there is too little evidence";
/// The verdict if there are no findings.
const HEALTHY_VERDICT: &str = "No responding member has recorded a problem with the node.";

/// The diagnosis of one member (the *subject*) as it is shown to the user. The field names are the JSON keys.
#[derive(Serialize)]
pub(super) struct DiagnosisView<'a> {
    node: &'a str,
    /// The subject's status on the local agent.
    status: MemberStatus,
    /// A sentence that says whether the subject is down, and since when.
    state: String,
    /// The most recent finding's `cause`, repeated so that simple scripts do not need to read `findings`.
    cause: &'static str,
    /// All findings and their candidates, as text.
    verdict: String,
    /// The advice for the most recent finding.
    check: Option<String>,
    findings: Vec<FindingView>,
    /// The highest number of failures that any member has counted.
    failures: u32,
    evidence: Vec<TimelineEntry>,
    reported_by: Vec<&'a str>,
    /// The live members that sent no report.
    not_reported_by: Vec<&'a str>,
}

/// A symptom and its possible causes. `check` holds the advice on what to check.
#[derive(Serialize)]
struct FindingView {
    cause: &'static str,
    /// When the symptom was last observed.
    time: String,
    text: String,
    check: Option<String>,
    candidates: Vec<CandidateView>,
}

/// One possible cause of a symptom.
#[derive(Serialize)]
struct CandidateView {
    cause: &'static str,
    text: String,
    check: String,
}

impl FindingView {
    fn new(finding: &Finding, now: &ZonedTime) -> Self {
        use Symptom::{AddressInUse, ConnectionRefused, Degraded, OneWay, PeersStalled, Stalled};
        let (id, advice) = match (finding.symptom, &finding.candidates[..]) {
            // A stall was measured directly, so it is not inconclusive even if it was too short to make probes fail.
            (symptom @ (Stalled | PeersStalled), _) => (symptom.id(), None),
            _ if finding.is_tentative => ("inconclusive", Some(INCONCLUSIVE_ADVICE)),
            // These symptoms are too general for scripts, so report the leading cause instead.
            (Degraded, [cause]) | (AddressInUse | ConnectionRefused | OneWay, [cause, ..]) => {
                (cause.id(), None)
            }
            (symptom, _) => (symptom.id(), symptom.advice()),
        };
        let candidates = finding.candidates.iter().map(|cause| CandidateView {
            cause: cause.id(),
            text: to_sentence(&finding.cause_text(*cause)),
            check: expand_binary_name(cause.advice().unwrap_or_default()),
        });
        Self {
            cause: id,
            time: format_time(now, finding.span.last_age),
            text: to_sentence(&finding.symptom_text()),
            check: advice.map(expand_binary_name),
            candidates: candidates.collect(),
        }
    }
}

impl Diagnosis<'_> {
    /// Builds the view, with times according to the local clock `now`.
    pub(super) fn to_view(&self, now: &ZonedTime) -> DiagnosisView<'_> {
        let (mut findings, mut sentences) = (Vec::new(), Vec::new());
        for finding in &self.findings {
            findings.push(FindingView::new(finding, now));
            sentences.push(to_sentence(&finding.to_string()));
        }
        sentences.extend(findings.is_empty().then(|| HEALTHY_VERDICT.to_owned()));
        let check = findings.first().and_then(|finding| {
            let candidate = finding.candidates.first().map(|cause| &cause.check);
            finding.check.as_ref().or(candidate).cloned()
        });
        let mut state = format!("{} {}.", self.subject, self.describe_state(now));
        let histories = self.reports.iter().map(|report| report.failures);
        let failures = histories.max_by_key(|past| past.count).unwrap_or_default();
        if failures.count >= FLAPPING_FAILURES_MIN {
            let period = format_age(failures.first_age);
            state += &format!(" It failed {} times within {period}.", failures.count);
        }
        let reported_by = Vec::from_iter(self.reports.iter().map(|report| &*report.reporter));
        let member = find_member(self.members, &self.subject);
        DiagnosisView {
            node: &self.subject,
            status: member.map_or(MemberStatus::None, |member| member.status),
            state,
            cause: findings.first().map_or("healthy", |finding| finding.cause),
            verdict: sentences.join(" "),
            check,
            findings,
            failures: failures.count,
            evidence: build_timeline(self, now),
            not_reported_by: names_with_status(self.members, MemberStatus::Alive)
                .filter(|name| reported_by.binary_search(name).is_err())
                .collect(),
            reported_by,
        }
    }

    /// Describes whether the subject is down, unresponsive or alive, and since when. The text follows the subject's
    /// name.
    fn describe_state(&self, now: &ZonedTime) -> String {
        let time = |age| format_time(now, age);
        let time_and_age = |age| format!("{} ({} ago)", time(age), format_age(age));
        let was_removed = (self.findings.iter()).any(|finding| finding.symptom == Symptom::Removed);
        let departure = why::find_latest(&self.reports, &Observation::is_departure);
        let departure = departure.map(|record| match record.observation {
            Observation::Failed(_) => ("failed", record.last_age),
            Observation::Left if !was_removed => ("left", record.last_age),
            _ => ("was removed", record.last_age),
        });
        let recovery_age = why::latest_age(&self.reports, &|kind| *kind == Observation::Recovered);
        let is_down = why::is_down(&self.subject, &self.reports);
        let is_member = find_member(self.members, &self.subject).is_some();
        match (departure, self.findings.first()) {
            (Some((verb, age)), _) if is_down => {
                format!("{verb} at {} and has not returned", time_and_age(age))
            }
            // Only a snapshot remembers the subject.
            _ if is_down && !is_member => "has not rejoined".into(),
            _ if is_down => "has failed or left".into(),
            _ if why::is_unresponsive(&self.subject, &self.reports) => "is not responding".into(),
            (Some((verb, age)), _) if recovery_age < age => {
                format!(
                    "{verb} at {} and returned at {}",
                    time(age),
                    time(recovery_age)
                )
            }
            (_, Some(finding)) if finding.span.last_age > SETTLE_TIME_MILLIS => {
                let when = time_and_age(finding.span.last_age);
                format!("is alive. The most recent problem was at {when}")
            }
            _ => "is alive".into(),
        }
    }
}

impl DiagnosisView<'_> {
    /// Formats the state, the findings and the timeline, and lists the members that sent no report.
    pub(super) fn render(&self) -> String {
        let mut output = self.format_findings(&self.state);
        for (index, entry) in self.evidence.iter().enumerate() {
            output += if index == 0 { "\n\n" } else { "\n" };
            output += &format!("  {}  {}", entry.time, escape_line(&entry.text));
        }
        if !self.not_reported_by.is_empty() {
            let names = summarize_names(self.not_reported_by.iter().copied());
            output += &format!("\n\nNo report from {names}. ");
            output += "Serf agents do not record failure causes, and responses can be lost.";
        }
        output
    }

    /// Formats `prefix` and then each symptom, followed by its candidates and advice. Text that can contain a node name
    /// is escaped, so that the name cannot forge a line.
    fn format_findings(&self, prefix: &str) -> String {
        let mut output = format!("{} ", escape_line(prefix));
        output.extend(self.findings.is_empty().then_some(HEALTHY_VERDICT));
        for (index, finding) in self.findings.iter().enumerate() {
            if index > 0 {
                output += &format!("\nAlso observed at {}: ", finding.time);
            }
            output += &escape_line(&finding.text);
            output += match finding.candidates.len() {
                0 => "",
                1 => "\nLikely cause:",
                _ => "\nPossible causes:",
            };
            for cause in &finding.candidates {
                output += &format!("\n  - {} Check {}.", escape_line(&cause.text), cause.check);
            }
            if let Some(check) = &finding.check {
                output += &format!("\nCheck {check}.");
            }
        }
        output
    }
}

/// Summarizes the diagnoses without timelines. Members with the same verdict share one explanation, but each keeps
/// its own time. `down_names` lists all members that are down. Responses are limited in size, so some of these
/// members may have no diagnosis, and are only counted.
pub(super) fn format_summary(views: &[DiagnosisView<'_>], down_names: &[String]) -> String {
    let mut paragraphs = match (views, down_names) {
        ([], []) => vec!["No member has failed.".to_owned()],
        (_, []) => vec!["All members are listed as alive, but some have problems.".to_owned()],
        _ => Vec::new(),
    };
    let mut remaining = Vec::from_iter(views);
    while let Some(&first) = remaining.first() {
        let group = remaining.extract_if(.., |view| view.verdict == first.verdict);
        let states: Vec<_> = group.map(|view| escape_line(&view.state)).collect();
        paragraphs.push(match states[..] {
            [_] => first.format_findings(&first.state),
            _ => states.join("\n") + "\n" + &first.format_findings("In each case:"),
        });
    }
    let is_omitted = |name: &&String| views.iter().all(|view| view.node != *name);
    let omitted = down_names.iter().filter(is_omitted).count();
    if omitted > 0 {
        let advice = expand_binary_name("Run `{program} why NAME` to diagnose each one.");
        paragraphs.push(format!("{omitted} more members have failed. {advice}"));
    }
    paragraphs.join("\n\n")
}

/// Capitalizes a clause and adds a period.
fn to_sentence(clause: &str) -> String {
    let (initial, rest) = clause.split_at_checked(1).unwrap_or(("", clause));
    format!("{}{rest}.", initial.to_ascii_uppercase())
}

/// Formats an age in whole seconds.
fn format_age(millis: u32) -> String {
    format_duration(Duration::from_secs((millis / 1000).into()))
}
