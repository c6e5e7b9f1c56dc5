//! `why`: diagnoses why a member failed, left or is unhealthy. That member is called the *subject*. Without a name, the
//! command diagnoses every member that is down or has had a recent problem.
//!
//! The command queries all members for their [`Report`]s, passes the reports to [`why::diagnose`], and checks the
//! gossip port of members that are down. Reports state how long ago something happened instead of a timestamp, so all
//! times are displayed according to the local clock and clock skew does not matter.
//!
//! Members are sorted by name and reports by reporter, so that lookups are binary searches.

mod output;
mod port_check;
mod timeline;

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use self::output::format_summary;
use self::port_check::check_ports;
use super::arguments::Arguments;
use super::error::{CommandError, UsageError};
use super::messages::{suggest_similar, summarize_names};
use super::output::{OutputFormat, StatusLine, print_line, to_json};
use super::rpc::{
    client_options, collect_query_replies, connect, fetch_missing_peers, rpc_error_with_prefix,
};
use super::{CliError, Result, fail, usage_error};
use crate::agent::calendar::ZonedTime;
use crate::client::{Client, ClientError, QueryReply};
use crate::gossip::diagnostics::journal::Observation;
use crate::gossip::diagnostics::rejections::RejectionReason;
use crate::model::{Member, MemberStatus, QueryRequest};
use crate::why::{self, Finding, INCIDENT_WINDOW_MILLIS, PING_QUERY, Report, Symptom};

/// The exit code if a diagnosed member is down. Exit code 1 means that the command itself failed.
const MEMBER_DOWN_EXIT_CODE: u8 = 2;
/// Number of members that relay each response, because the direct path may be the broken one.
const RELAY_FACTOR: u8 = 2;
/// How long to wait for responses once all members have acknowledged the query.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_millis(100);

/// Diagnoses the named member, or the whole cluster if no name is given.
pub(super) fn run(arguments: &Arguments) -> Result {
    let names = arguments.positional_strings();
    let format = OutputFormat::from_arguments(arguments)?;
    let mut client = connect(arguments)?;
    let mut members = (client.members()).map_err(rpc_error_with_prefix("Error getting members"))?;
    members.sort_by(|a, b| str::cmp(&a.name, &b.name));
    let (mut diagnoses, down_names) = match &names[..] {
        [] => {
            let mut down_names = fetch_missing_peers(&mut client)?;
            down_names.extend(names_with_status(&members, MemberStatus::Failed).map(str::to_owned));
            let reports = collect_reports(&mut client, None, &members)?;
            (diagnose_cluster(reports, &members, &down_names), down_names)
        }
        [name] => {
            let reports = collect_reports(&mut client, Some(name), &members)?;
            let diagnosis = Diagnosis::new(name, reports, &members);
            let is_member = find_member(&members, name).is_some();
            if !is_member && diagnosis.reports.iter().all(Report::is_empty) {
                return fail_with_unknown_member(&mut client, name, &members);
            }
            let down_name = why::is_down(name, &diagnosis.reports).then(|| name.clone());
            (vec![diagnosis], Vec::from_iter(down_name))
        }
        _ => return usage_error(UsageError::WhyArgumentCount),
    };
    let now = ZonedTime::now();
    let is_agent_local = client_options(arguments)?.address.is_local();
    check_ports(&mut diagnoses, is_agent_local);
    let views = Vec::from_iter(diagnoses.iter().map(|diagnosis| diagnosis.to_view(&now)));
    print_line(&match (format, &names[..], &views[..]) {
        (OutputFormat::Text, [_], [view]) => view.render(),
        (OutputFormat::Json, [_], [view]) => to_json(view)?,
        (OutputFormat::Text, ..) => format_summary(&views, &down_names),
        (OutputFormat::Json, ..) => to_json(&views)?,
    });
    match down_names[..] {
        [] => Ok(()),
        _ => Err(CliError::ExitCode(MEMBER_DOWN_EXIT_CODE)),
    }
}

/// The findings about one member, and the evidence that they are based on.
struct Diagnosis<'a> {
    subject: String,
    /// The member list of the local agent.
    members: &'a [Member],
    reports: Vec<Report>,
    /// The most recent finding comes first.
    findings: Vec<Finding>,
    /// The timeline entry of the port check, if one was made.
    port_check: Option<String>,
}

impl<'a> Diagnosis<'a> {
    /// Diagnoses `subject` from the first report of each member.
    ///
    /// Reports are untrusted input, so those of non-members are dropped, as are the names of non-members in the
    /// records.
    fn new(subject: &str, mut reports: Vec<Report>, members: &'a [Member]) -> Self {
        let is_member = |name: &str| find_member(members, name).is_some();
        reports.retain(|report| is_member(&report.reporter));
        reports.sort_by(|a, b| a.reporter.cmp(&b.reporter));
        reports.dedup_by(|a, b| a.reporter == b.reporter);
        for record in reports.iter_mut().flat_map(|report| &mut report.records) {
            match &mut record.observation {
                Observation::DegradedProbe(probe) => probe.relays.retain(|name| is_member(name)),
                Observation::Suspected(name, _) | Observation::Failed(Some(name))
                    if !is_member(name) =>
                {
                    *name = "an unnamed member".into();
                }
                _ => {}
            }
        }
        Self {
            subject: subject.to_owned(),
            members,
            findings: why::diagnose(subject, &reports),
            reports,
            port_check: None,
        }
    }

    /// Whether there is a recent, conclusive finding that points at the subject rather than at other members.
    fn implicates_subject(&self) -> bool {
        let has_reported = (self.reports.iter()).any(|report| report.reporter == self.subject);
        self.findings.iter().any(|finding| match finding.symptom {
            Symptom::PeersStalled | Symptom::PeersFailing | Symptom::Unconfirmed => false,
            Symptom::Isolated => has_reported,
            _ => !finding.is_tentative && finding.span.last_age <= INCIDENT_WINDOW_MILLIS,
        })
    }
}

/// Diagnoses the members in `down_names`, and the live members that have a problem of their own. Live members come
/// first, because a problem of the local node can make all others appear to be down.
fn diagnose_cluster<'a>(
    mut reports: Vec<Report>,
    members: &'a [Member],
    down_names: &[String],
) -> Vec<Diagnosis<'a>> {
    // A member that did not list a live subject has had no problem with it. A *baseline* stands in for the missing
    // report: a copy of that member's report about itself, without the records.
    let mut baselines = reports.clone();
    baselines.retain(|report| report.subject == report.reporter);
    for baseline in &mut baselines {
        (baseline.failures, baseline.records) = Default::default();
    }
    reports.sort_by(|a, b| a.subject.cmp(&b.subject));
    let (mut live, mut down) = (Vec::new(), Vec::new());
    for reports in reports.chunk_by(|a, b| a.subject == b.subject) {
        let subject = &reports[0].subject;
        let status = find_member(members, subject).map(|member| member.status);
        if down_names.contains(subject) {
            let diagnosis = Diagnosis::new(subject, reports.to_vec(), members);
            down.extend((!diagnosis.reports.is_empty()).then_some(diagnosis));
        } else if status == Some(MemberStatus::Alive) {
            let diagnosis = Diagnosis::new(subject, [reports, &baselines].concat(), members);
            live.extend(diagnosis.implicates_subject().then_some(diagnosis));
        }
    }
    live.append(&mut down);
    live
}

fn find_member<'a>(members: &'a [Member], name: &str) -> Option<&'a Member> {
    let index = members.binary_search_by(|member| str::cmp(&member.name, name));
    members.get(index.ok()?)
}

fn names_with_status(members: &[Member], status: MemberStatus) -> impl Iterator<Item = &str> {
    let members = members.iter().filter(move |member| member.status == status);
    members.map(|member| &*member.name)
}

/// Queries all members for their report about `subject`. Without a subject, each member instead sends a summary, which
/// has one report about itself and one for every member with which it has had a problem.
fn collect_reports(
    client: &mut Client,
    subject: Option<&str>,
    members: &[Member],
) -> Result<Vec<Report>> {
    let live_names: Vec<&str> = names_with_status(members, MemberStatus::Alive).collect();
    let request = QueryRequest {
        name: PING_QUERY.to_owned(),
        payload: Some(why::encode_request(subject.unwrap_or_default())),
        request_ack: true,
        relay_factor: RELAY_FACTOR,
        ..QueryRequest::default()
    };
    let progress = StatusLine::new();
    let (mut arrivals, mut deadline, mut is_isolated) = (Vec::new(), None, false);
    let query_result = collect_query_replies(client, &request, |reply, replies| {
        let now = Instant::now();
        if let Some(QueryReply::Response { from, payload }) = reply {
            for report in Report::decode(from, subject, payload) {
                is_isolated |= report.agent.isolation.is_some();
                arrivals.push((now, report));
            }
        }
        let (acked, total) = (replies.acks.len(), live_names.len());
        progress.show(&format!("{acked} of {total} members have responded"));
        let has_acked = |name: &&str| replies.acks.contains_key(*name);
        let has_responded = |name: &&str| replies.responses.contains_key(*name);
        // The local agent responds first. If it is isolated, no other response will arrive.
        if is_isolated || live_names.iter().all(has_acked) {
            let deadline = *deadline.get_or_insert(now + RESPONSE_GRACE_PERIOD);
            if now >= deadline || live_names.iter().all(has_responded) {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    });
    if let Err(CliError::Client(error @ ClientError::Agent(_))) = query_result {
        return fail(CommandError::WhyUnsupported(error));
    }
    query_result?;
    // With packet loss, responses can arrive seconds apart, so make all ages relative to the present.
    let align = |(arrived_at, report): (Instant, Report)| report.aged_by(arrived_at.elapsed());
    Ok(arrivals.into_iter().map(align).collect())
}

/// Fails with the error that no member has a record of `name`. If the agent is rejecting gossip from some addresses,
/// the hint lists them, because the node may be among them. Otherwise the hint suggests similar names.
fn fail_with_unknown_member(client: &mut Client, name: &str, members: &[Member]) -> Result {
    let stats = client.stats()?;
    let rejections = stats.get("refused").into_iter().flatten();
    let mut sources = Vec::from_iter(rejections.filter_map(|(key, _)| describe_rejection(key)));
    sources.sort();
    sources.dedup();
    let hint = if sources.is_empty() {
        let names: Vec<&str> = members.iter().map(|member| &*member.name).collect();
        let fallback = "the node never joined or was removed long ago; check its log";
        suggest_similar(name, &names, fallback)
    } else {
        let sources = summarize_names(sources.iter().map(String::as_str));
        format!("the node may be one of those that the agent is rejecting: {sources}")
    };
    let name = name.to_owned();
    fail(CommandError::NoRecordOfNode { name, hint })
}

/// Describes a `stats` key of the form `ADDRESS TRANSPORT REASON`, if the reason is a configuration mismatch.
fn describe_rejection(stat_key: &str) -> Option<String> {
    let (address, _) = stat_key.split_once(' ')?;
    let reason = match RejectionReason::from_name(stat_key.rsplit_once(' ')?.1)? {
        RejectionReason::DecryptionFailed => "encryption key mismatch",
        RejectionReason::LabelMismatch => "gossip_label mismatch",
        RejectionReason::NotAllowed => "not in gossip_allowed_cidrs",
        _ => return None,
    };
    Some(format!("{address} ({reason})"))
}

#[cfg(test)]
mod tests;
