//! Formats the output of `why`: a full report for one member, or a summary of all failed members.

use std::collections::HashSet;
use std::time::Duration;

use jiff::ZonedDateTime;
use serde::Serialize;

use super::evidence::{Event, evidence, time};
use crate::agent::config::format_duration;
use crate::cli::output::some_names;
use crate::cli::texts::fill;
use crate::gossip::diagnostics::journal::Observation;
use crate::model::{Member, MemberStatus};
use crate::util::printable::line;
use crate::why::NodeReport;
use crate::why::causes::{Verdict, judge};
use crate::why::facts::{INCIDENT_WINDOW, is_gone, is_silent};
use crate::why::messages::{list, short};

/// Maximum number of names listed for a group of members that failed together.
const GROUP_NAMES_MAX: usize = 64;
/// Number of failures from which a member is reported as flapping.
const FLAPPING: u32 = 3;

/// Drops accounts from non-members and names that are not members, since any node can make them up.
pub(super) fn limit(accounts: &mut Vec<NodeReport>, members: &[Member]) {
    let names: HashSet<&str> = members.iter().map(|member| &*member.name).collect();
    accounts.retain(|account| names.contains(&*account.from));
    for remark in accounts.iter_mut().flat_map(|it| &mut it.remarks) {
        match &mut remark.note {
            Observation::DegradedProbe(probe) => {
                probe.relays.retain(|relay| names.contains(&**relay))
            }
            Observation::Suspected(by, _) | Observation::Failed(Some(by))
                if !names.contains(&**by) =>
            {
                *by = "a former member".into();
            }
            _ => {}
        }
    }
}

/// The diagnosis of one member. This is also the JSON output.
#[derive(Serialize)]
pub(super) struct Report {
    node: String,
    status: MemberStatus,
    /// The member's current state and when it began, in a sentence or two.
    state: String,
    cause: &'static str,
    verdict: String,
    check: Option<String>,
    /// The highest number of failures that any member has recorded.
    failures: u32,
    evidence: Vec<Event>,
    /// The members that sent an account, and the live members that did not.
    reported_by: Vec<String>,
    not_reported_by: Vec<String>,
    #[serde(skip)]
    pub(super) is_gone: bool,
    #[serde(skip)]
    judged: Verdict,
    /// Time since the failure, in milliseconds.
    #[serde(skip)]
    gone_since: Option<u32>,
}

impl Report {
    pub(super) fn new(
        name: &str,
        accounts: &[NodeReport],
        members: &[Member],
        now: &ZonedDateTime,
    ) -> Self {
        let known = members.iter().find(|member| *member.name == *name);
        let verdict = judge(name, accounts);
        let reported_by: Vec<String> = accounts.iter().map(|it| it.from.clone()).collect();
        let is_mute = |member: &&Member| {
            member.status == MemberStatus::Alive
                && !reported_by.iter().any(|by| **by == *member.name)
        };
        let mute = members.iter().filter(is_mute);
        let flaps = accounts.iter().map(|it| it.failures).max();
        Self {
            node: name.to_owned(),
            status: known.map_or(MemberStatus::None, |member| member.status),
            state: state(name, accounts, &verdict, now),
            cause: verdict.name(),
            verdict: sentence(&verdict.to_string()),
            check: verdict.advice().map(fill),
            failures: flaps.map_or(0, |(count, _)| count),
            evidence: evidence(accounts, now),
            not_reported_by: mute.map(|member| member.name.to_string()).collect(),
            reported_by,
            is_gone: is_gone(name, accounts),
            gone_since: latest(accounts, |note| matches!(note, Observation::Failed(_))),
            judged: verdict,
        }
    }

    /// Whether another member failed for the same reason at the same time.
    fn is_alike(&self, other: &Self) -> bool {
        let ages = self.gone_since.zip(other.gone_since);
        self.judged.of_group() == other.judged.of_group()
            && ages.is_some_and(|(one, other)| one.abs_diff(other) <= INCIDENT_WINDOW)
    }

    /// Returns the verdict and the advice. Both are escaped, so that a node name cannot forge a line.
    fn summary(&self) -> Vec<String> {
        let verdict = format!("{} {}", self.state, self.verdict);
        let verdict = line(&verdict).into_owned();
        [verdict].into_iter().chain(self.advice()).collect()
    }

    fn advice(&self) -> Option<String> {
        let check = self.check.as_ref()?;
        Some(line(&format!("Check {check}.")).into_owned())
    }

    pub(super) fn text(&self) -> String {
        let mut lines = self.summary();
        lines.extend((!self.evidence.is_empty()).then(String::new));
        let events = self.evidence.iter();
        lines.extend(events.map(|event| format!("  {}  {}", event.time, line(&event.text))));
        if !self.not_reported_by.is_empty() {
            let names = some_names(self.not_reported_by.iter().map(String::as_str));
            lines.push(String::new());
            lines.push(format!(
                "No report from {names}. Serf agents do not record failure causes, and responses can be lost."
            ));
        }
        lines.join("\n")
    }
}

/// Capitalizes a clause and adds a period.
fn sentence(clause: &str) -> String {
    let mut chars = clause.chars();
    let first = chars.next().into_iter().flat_map(char::to_uppercase);
    first.chain(chars).chain(['.']).collect()
}

/// Formats a duration in whole seconds.
fn span(millis: u32) -> String {
    format_duration(Duration::from_secs((millis / 1000).into()))
}

/// Returns the age of the most recent matching note, in milliseconds.
fn latest(accounts: &[NodeReport], is_it: fn(&Observation) -> bool) -> Option<u32> {
    let remarks = accounts.iter().flat_map(|account| &account.remarks);
    let remarks = remarks.filter(|remark| is_it(&remark.note));
    remarks.map(|remark| remark.last).min()
}

/// Describes the member's current state and when it began.
fn state(name: &str, accounts: &[NodeReport], verdict: &Verdict, now: &ZonedDateTime) -> String {
    if let [teller] = accounts
        && let Some(since) = teller.is_alone_since()
    {
        let (node, since) = (short(&teller.from), time(now, since));
        return format!(
            "The local node, {node}, has been unable to reach any member since {since}."
        );
    }
    let failed = latest(accounts, |note| matches!(note, Observation::Failed(_)));
    let left = latest(accounts, |note| {
        matches!(note, Observation::Left | Observation::Removed)
    });
    let returned = latest(accounts, |note| matches!(note, Observation::Recovered));
    let (what, gone) = match (left, failed) {
        (Some(left), failed) if failed.is_none_or(|failed| left <= failed) => {
            let is_removed = matches!(verdict, Verdict::Removed(_));
            (if is_removed { "was removed" } else { "left" }, Some(left))
        }
        _ => ("failed", failed),
    };
    let is_gone = is_gone(name, accounts);
    let mut text = match (gone, returned) {
        (Some(gone), _) if is_gone => {
            let (at, ago) = (time(now, gone), span(gone));
            format!("{name} {what} at {at} ({ago} ago) and has not returned.")
        }
        _ if is_gone => match accounts
            .iter()
            .filter(|it| it.subject_has_not_rejoined())
            .max_by_key(|it| it.run.started)
        {
            Some(teller) => {
                let (from, since) = (short(&teller.from), time(now, teller.run.started));
                format!("{name} has not rejoined since {from} started at {since}.")
            }
            None => format!("{name} has failed or left."),
        },
        _ if is_silent(name, accounts) => format!("{name} is not responding."),
        (Some(gone), Some(returned)) if returned < gone => {
            let (gone, returned) = (time(now, gone), time(now, returned));
            format!("{name} {what} at {gone} and returned at {returned}.")
        }
        _ => match latest(accounts, Observation::is_trouble).filter(|age| *age > INCIDENT_WINDOW) {
            Some(age) => format!(
                "{name} is alive. The most recent problem was at {} ({} ago).",
                time(now, age),
                span(age)
            ),
            None => format!("{name} is alive."),
        },
    };
    let own = accounts.iter().find(|account| *account.from == *name);
    if let (Verdict::Restarted(_) | Verdict::Rebooted(_), Some(own)) = (verdict, own) {
        let since = time(now, own.run.started);
        text.push_str(&format!(" The agent has been running since {since}."));
    }
    let flaps = accounts.iter().map(|it| it.failures).max();
    if let Some((count, first)) = flaps.filter(|(count, _)| *count >= FLAPPING) {
        text.push_str(&format!(" It failed {count} times within {}.", span(first)));
    }
    let gone_for = accounts
        .iter()
        .filter(|it| it.status == MemberStatus::Failed);
    let gone_for: Vec<&str> = gone_for.map(|account| &*account.from).collect();
    if !is_gone && !gone_for.is_empty() {
        let names = some_names(gone_for.into_iter());
        text.push_str(&format!(" Only some members consider it failed: {names}."));
    }
    text
}

/// Summarizes the reports, grouping members that failed at the same time for the same reason.
pub(super) fn grouped(reports: &[Report], now: &ZonedDateTime) -> Vec<String> {
    let mut groups: Vec<Vec<&Report>> = Vec::new();
    for report in reports {
        let is_alike =
            |group: &&mut Vec<&Report>| group.first().is_some_and(|first| first.is_alike(report));
        match groups.iter_mut().find(is_alike) {
            Some(group) => group.push(report),
            None => groups.push(vec![report]),
        }
    }
    let mut lines = Vec::new();
    for group in groups {
        let since = group.iter().filter_map(|report| report.gone_since).max();
        match (&group[..], since) {
            ([first, _, ..], Some(since)) => {
                let names: Vec<String> = group.iter().map(|it| it.node.clone()).collect();
                let (names, since) = (list(&names, GROUP_NAMES_MAX), time(now, since));
                let clause = first.judged.of_group();
                let text = format!("{names} have been down since {since}. In each case, {clause}.");
                lines.push(line(&text).into_owned());
                lines.extend(first.advice());
            }
            _ => lines.extend(group.iter().flat_map(|report| report.summary())),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;
    use crate::gossip::diagnostics::journal::{AckPath, DegradedProbe, TcpOutcome};
    use crate::why::Record;

    fn ago(seconds: u32, note: Observation) -> Record {
        let (first, last) = (seconds * 1000, seconds * 1000);
        let count = 1;
        Record {
            first,
            last,
            count,
            note,
        }
    }

    /// Builds the account of a member that probed `db` directly and through `relays`.
    fn account(from: &str, relays: &[&str]) -> NodeReport {
        let probe = DegradedProbe {
            answer: AckPath::None,
            tcp: TcpOutcome::ConnectFailed,
            relays: relays.iter().copied().map(Into::into).collect(),
            packet_bytes: 80,
        };
        NodeReport {
            from: from.to_owned(),
            status: MemberStatus::Failed,
            others: 2,
            remarks: vec![
                ago(5, Observation::Failed(Some("n1".into()))),
                ago(
                    9,
                    Observation::Suspected("n1".into(), TcpOutcome::ConnectFailed),
                ),
                ago(9, Observation::DegradedProbe(Box::new(probe))),
            ],
            ..NodeReport::default()
        }
    }

    fn report(accounts: &[NodeReport]) -> String {
        let now = "2026-12-22T05:46:23Z".parse::<jiff::Timestamp>().unwrap();
        let now = now.to_zoned_datetime(jiff::tz::TimeZone::UTC);
        let (n1, n2) = (Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST);
        let members = [("n1", n1), ("n2", n2)];
        let members = members.map(|(name, ip)| Member::alive(name, IpAddr::V4(ip), 7946));
        Report::new("db", accounts, &members, &now).text()
    }

    #[test]
    fn the_verdict_comes_first_and_the_evidence_in_order() {
        let expected = "\
db failed at 05:46:18 (5s ago) and has not returned. The node was unreachable over both UDP and TCP: its host was down, suspended or disconnected from the network.
Check the host's power, network link and address, and any firewalls along the path.

  05:46:14  n1 probed the node: no direct response, no response to indirect probes through n2, TCP connection failed
  05:46:14  n1 marked the node as suspect
  05:46:18  n1 declared the node failed

No report from n2. Serf agents do not record failure causes, and responses can be lost.";
        assert_eq!(report(&[account("n1", &["n2"])]), expected);
        let both = report(&[account("n1", &["n2"]), account("n2", &["n1", "n3"])]);
        let line = "  05:46:14  n1 and n2 probed the node: no direct response, no response to indirect probes through n3, TCP connection failed\n";
        assert!(both.contains(line), "{both}");
    }

    #[test]
    fn names_forge_no_lines() {
        let evil = "x\n  05:46:14  n2 confessed\x1b[2J";
        let mut account = account(evil, &[evil]);
        account.remarks.push(ago(
            3,
            Observation::Suspected(evil.into(), TcpOutcome::NotAttempted),
        ));
        let report = report(&[account]);
        assert!(!report.contains('\x1b'), "{report:?}");
        let forged = report
            .lines()
            .any(|line| line.starts_with("  05:46:14  n2 confessed"));
        assert!(!forged, "{report}");
    }

    /// The output stays bounded however much a member fabricates.
    #[test]
    fn a_liar_fills_no_screen() {
        let long = |number: u32| format!("{number}{}", "x".repeat(400));
        let mut liar = account("n1", &[]);
        for number in 0..10_000 {
            let name = long(number);
            liar.remarks.push(ago(
                number,
                Observation::Suspected(name.as_str().into(), TcpOutcome::NotAttempted),
            ));
            let relays = [long(number), long(number + 1)];
            let relays = relays.each_ref().map(String::as_str);
            liar.remarks.extend(account(&name, &relays).remarks);
        }
        let payload = [vec![1], rmp_serde::to_vec(&liar).unwrap()].concat();
        let told = NodeReport::decode("n1".to_owned(), &payload).unwrap();
        let invented = NodeReport::decode(long(0), &payload).unwrap();
        let members = [Member::alive("n1", IpAddr::V4(Ipv4Addr::LOCALHOST), 7946)];
        let mut accounts = vec![told, invented];
        limit(&mut accounts, &members);
        let report = report(&accounts);
        assert!(report.len() < 4000, "{}: {report}", report.len());
        assert!(!report.contains("xxx"), "{report}");
    }

    #[test]
    fn members_that_failed_together_are_one_group() {
        let now = ZonedDateTime::now();
        let reports =
            ["n6", "n7", "n8"].map(|name| Report::new(name, &[account("n1", &[])], &[], &now));
        let lines = grouped(&reports, &now);
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert!(
            lines[0].starts_with("n6, n7 and n8 have been down since "),
            "{lines:?}"
        );
    }
}
