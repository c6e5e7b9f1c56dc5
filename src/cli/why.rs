//! `why`: diagnoses why a member failed, left or is unhealthy. Without a name, it diagnoses every member that is down or has had
//! a recent problem.
//!
//! The command queries all members for their [`Report`]s, passes the reports to [`why::diagnose`], and checks the
//! gossip port of members that are down. Reports state how long ago something happened instead of a timestamp, so all
//! times are displayed according to the local clock and clock skew does not matter.

mod advice;
mod diagnosis;
mod port_check;
mod timeline;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use jiff::ZonedDateTime;

use self::diagnosis::{Diagnosis, format_summary};
use self::port_check::{PortState, check_ports};
use super::arguments::Arguments;
use super::error::{CommandError, UsageError};
use super::messages::{did_you_mean, summarize_names};
use super::output::{Format, StatusLine, print, to_json};
use super::rpc::{client_options, connect, fetch_unrejoined_nodes, rpc_error, run_query};
use super::{CliError, Result, fail, usage_error};
use crate::agent::config::similar_names;
use crate::client::{Client, ClientError, QueryReply};
use crate::gossip::diagnostics::journal::Observation;
use crate::gossip::diagnostics::rejections::Reason;
use crate::model::{Member, MemberStatus, QueryRequest};
use crate::why::{self, FailureHistory, PING_QUERY, Report};

/// The exit code if a diagnosed member is down. Exit code 1 means that the command itself failed.
const MEMBER_DOWN_EXIT_CODE: u8 = 2;
/// Number of members that relay each response, because the direct path may be the broken one.
const RELAY_FACTOR: u8 = 2;
/// How long to wait for responses once all members have acknowledged the query.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_millis(100);

/// Diagnoses the named member, or the whole cluster if no name is given.
pub(super) fn run(arguments: &Arguments) -> Result {
    let names = arguments.positional_strings();
    let format = Format::from_arguments(arguments)?;
    let mut client = connect(arguments)?;
    let members = client
        .members()
        .map_err(rpc_error("Error getting members"))?;
    let is_agent_local = client_options(arguments)?.address.is_local();
    let is_down = match &names[..] {
        [] => diagnose_cluster(&mut client, &members, is_agent_local, format)?,
        [name] => diagnose_member(&mut client, name, &members, is_agent_local, format)?,
        _ => return usage_error(UsageError::WhyArgumentCount),
    };
    if is_down {
        return Err(CliError::ExitCode(MEMBER_DOWN_EXIT_CODE));
    }
    Ok(())
}

/// Prints the diagnosis of one member, with a timeline. Returns whether the member is down.
fn diagnose_member(
    client: &mut Client,
    name: &str,
    members: &[Member],
    is_agent_local: bool,
    format: Format,
) -> Result<bool> {
    let mut reports: Vec<Report> = query_members(client, name, members)?
        .iter()
        .filter_map(|response| {
            Some(Report::decode(&response.from, &response.payload)?.aged(response.age))
        })
        .collect();
    remove_non_members(&mut reports, members);
    let is_member = members.iter().any(|member| *member.name == *name);
    if !is_member && reports.iter().all(Report::is_empty) {
        return fail_with_unknown_member(client, name, members).map(|()| false);
    }
    let now = ZonedDateTime::now();
    let mut diagnosis = Diagnosis::new(name, reports, members);
    run_port_checks(
        std::slice::from_mut(&mut diagnosis),
        members,
        is_agent_local,
    );
    match format {
        Format::Text => print(&diagnosis.to_text(&now)),
        Format::Json => print(&to_json(&diagnosis.to_json(&now))?),
    }
    Ok(diagnosis.is_down)
}

/// Prints the diagnosis of each member that is down or unhealthy. Returns whether any member is down.
fn diagnose_cluster(
    client: &mut Client,
    members: &[Member],
    is_agent_local: bool,
    format: Format,
) -> Result<bool> {
    let mut down_names = fetch_unrejoined_nodes(client)?;
    let failed = members
        .iter()
        .filter(|member| member.status == MemberStatus::Failed);
    down_names.extend(failed.map(|member| member.name.to_string()));
    let responses = query_members(client, "", members)?;
    let now = ZonedDateTime::now();
    let mut diagnoses = diagnose_summaries(&responses, members, &down_names);
    run_port_checks(&mut diagnoses, members, is_agent_local);
    match format {
        Format::Text => print(&format_summary(&diagnoses, &down_names, &now)),
        Format::Json => {
            let output: Vec<_> = diagnoses
                .iter()
                .map(|diagnosis| diagnosis.to_json(&now))
                .collect();
            print(&to_json(&output)?);
        }
    }
    Ok(!down_names.is_empty())
}

/// Diagnoses the members in `down_names`, and the live members that have a problem of their own. Live members come first, because a
/// problem of the local node can make all others appear to be down.
fn diagnose_summaries(
    responses: &[MemberResponse],
    members: &[Member],
    down_names: &BTreeSet<String>,
) -> Vec<Diagnosis> {
    let mut reports_by_subject: BTreeMap<String, Vec<Report>> = BTreeMap::new();
    // A summary lists only the members with which the responder has had a problem. For each responder, keep a report
    // without any records, which represents that responder's view of every member that it did not list.
    let mut baseline_reports = Vec::new();
    for response in responses {
        for (subject, report) in Report::decode_summary(&response.from, &response.payload) {
            let report = report.aged(response.age);
            if subject == response.from {
                baseline_reports.push(Report {
                    failures: FailureHistory::default(),
                    records: Vec::new(),
                    ..report.clone()
                });
            }
            reports_by_subject.entry(subject).or_default().push(report);
        }
    }
    let alive_names = live_names(members);
    let (mut diagnoses, mut down_diagnoses) = (Vec::new(), Vec::new());
    for (subject, mut reports) in reports_by_subject {
        let is_down = down_names.contains(&subject);
        if !is_down {
            // A responder that did not list the subject has had no problem with it. Add that responder's baseline
            // report as evidence that the subject is reachable.
            let reporters: HashSet<String> = reports
                .iter()
                .map(|report| report.reporter.clone())
                .collect();
            let implied_reports = baseline_reports
                .iter()
                .filter(|report| !reporters.contains(&report.reporter));
            reports.extend(implied_reports.cloned());
        }
        remove_non_members(&mut reports, members);
        if reports.is_empty() || !is_down && !alive_names.contains(&*subject) {
            continue;
        }
        let diagnosis = Diagnosis::new(&subject, reports, members);
        if is_down {
            down_diagnoses.push(diagnosis);
        } else if diagnosis.implicates_subject() {
            diagnoses.push(diagnosis);
        }
    }
    diagnoses.append(&mut down_diagnoses);
    diagnoses
}

/// Checks the gossip ports of the members that are down, and adds the results to their diagnoses.
///
/// An unreachable port counts as evidence only if this command runs on the agent's host. Other hosts may have no route
/// to the gossip network at all.
fn run_port_checks(diagnoses: &mut [Diagnosis], members: &[Member], is_agent_local: bool) {
    let targets: Vec<_> = diagnoses
        .iter_mut()
        .filter_map(|diagnosis| Some((diagnosis.port_check_addr(members)?, diagnosis)))
        .collect();
    let states = check_ports(targets.iter().map(|(addr, _)| *addr));
    for ((addr, diagnosis), state) in targets.into_iter().zip(states) {
        if let Some(state) =
            state.filter(|state| is_agent_local || *state != PortState::Unreachable)
        {
            diagnosis.add_port_check(addr, state);
        }
    }
}

/// Drops reports from non-members, and removes the names of non-members from the remaining records. Reports are
/// untrusted input, so such names may be spoofed.
fn remove_non_members(reports: &mut Vec<Report>, members: &[Member]) {
    let names: HashSet<&str> = members.iter().map(|member| &*member.name).collect();
    reports.retain(|report| names.contains(&*report.reporter));
    for record in reports.iter_mut().flat_map(|report| &mut report.records) {
        match &mut record.observation {
            Observation::DegradedProbe(probe) => {
                probe.relays.retain(|relay| names.contains(&**relay));
            }
            Observation::Suspected(reported_by, _) | Observation::Failed(Some(reported_by))
                if !reported_by.is_empty() && !names.contains(&**reported_by) =>
            {
                *reported_by = "a former member".into();
            }
            _ => {}
        }
    }
}

fn live_names(members: &[Member]) -> BTreeSet<&str> {
    members
        .iter()
        .filter(|member| member.status == MemberStatus::Alive)
        .map(|member| &*member.name)
        .collect()
}

/// A member's response to the query.
struct MemberResponse {
    from: String,
    payload: Vec<u8>,
    /// Time since the response arrived. With packet loss, responses can arrive seconds apart.
    age: Duration,
}

/// Queries all members for their report about `subject`, the member being diagnosed. If `subject` is empty, each
/// member instead sends a summary, which has one report for every member with which it has had a problem.
fn query_members(
    client: &mut Client,
    subject: &str,
    members: &[Member],
) -> Result<Vec<MemberResponse>> {
    let alive_names = live_names(members);
    let request = QueryRequest {
        name: PING_QUERY.to_owned(),
        payload: Some(why::encode_request(subject)),
        request_ack: true,
        relay_factor: RELAY_FACTOR,
        ..QueryRequest::default()
    };
    let progress = StatusLine::new();
    let mut arrival_times = BTreeMap::new();
    let mut grace_period_start = None;
    let replies = run_query(client, &request, |reply, replies| {
        if let Some(QueryReply::Response { from, .. }) = reply {
            arrival_times.insert(from.clone(), Instant::now());
        }
        let (ack_count, member_count) = (replies.acks.len(), alive_names.len());
        progress.show(&format!(
            "{ack_count} of {member_count} members have responded"
        ));
        let all_acked = alive_names
            .iter()
            .all(|name| replies.acks.contains_key(*name));
        // The local agent responds first. If it is isolated, no other response will arrive.
        if all_acked || reply.is_some_and(is_from_isolated_member) {
            grace_period_start.get_or_insert_with(Instant::now);
        }
        let is_complete = grace_period_start.is_some_and(|start: Instant| {
            start.elapsed() >= RESPONSE_GRACE_PERIOD
                || alive_names
                    .iter()
                    .all(|name| replies.responses.contains_key(*name))
        });
        if is_complete {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });
    let replies = replies.map_err(|error| match error {
        CliError::Client(error @ ClientError::Agent(_)) => {
            CommandError::WhyUnsupported(error).into()
        }
        error => error,
    })?;
    let responses = replies.responses.into_iter();
    let responses = responses.map(|(from, payload)| MemberResponse {
        age: arrival_times
            .get(&from)
            .map_or(Duration::ZERO, Instant::elapsed),
        from,
        payload,
    });
    Ok(responses.collect())
}

/// Whether `reply` is a response in which the sender reports that it cannot reach any other member.
fn is_from_isolated_member(reply: &QueryReply) -> bool {
    let QueryReply::Response { from, payload } = reply else {
        return false;
    };
    Report::decode_summary(from, payload)
        .into_iter()
        .map(|(_, report)| report)
        .chain(Report::decode(from, payload))
        .any(|report| report.agent.isolation.is_some())
}

/// Fails with the error that no member has a record of `name`. If the agent is rejecting gossip from some addresses,
/// the hint lists them, because the node may be among them. Otherwise the hint suggests similar names.
fn fail_with_unknown_member(client: &mut Client, name: &str, members: &[Member]) -> Result {
    let stats = client.stats()?;
    let rejections = stats.get("refused").into_iter().flatten();
    let sources: BTreeSet<String> = rejections
        .filter_map(|(key, _)| describe_rejection(key))
        .collect();
    let hint = if sources.is_empty() {
        let names: Vec<&str> = members.iter().map(|member| &*member.name).collect();
        let fallback = "the node never joined or was removed long ago; check its log";
        did_you_mean(&similar_names(name, &names), fallback)
    } else {
        let sources = summarize_names(sources.iter().map(String::as_str));
        format!("the node may be one of those that the agent is rejecting: {sources}")
    };
    let name = name.to_owned();
    fail(CommandError::NoRecordOfNode { name, hint })
}

/// Describes a `stats` key of the form `ADDRESS TRANSPORT REASON`, if the reason is a configuration mismatch.
fn describe_rejection(key: &str) -> Option<String> {
    let (address, _) = key.split_once(' ')?;
    let (_, reason) = key.rsplit_once(' ')?;
    let reason = match Reason::from_name(reason)? {
        Reason::Decrypt => "encryption key mismatch",
        Reason::Label => "gossip_label mismatch",
        Reason::NotAllowed => "not in gossip_allowed_cidrs",
        _ => return None,
    };
    Some(format!("{address} ({reason})"))
}

#[cfg(test)]
mod tests;
