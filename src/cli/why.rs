//! `why`: diagnoses why a member failed, left or is unhealthy, by querying every member's journal. Without a name, it
//! diagnoses all failed members.
//!
//! The output starts with the verdict and advice, followed by a timeline of the evidence. Members report ages instead of
//! timestamps, so their clocks need not be synchronized; times are shown in the local clock.

mod evidence;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use jiff::ZonedDateTime;

use self::report::{Report, grouped, limit};
use super::arguments::Arguments;
use super::output::{Format, Progress, print, some_names, to_json};
use super::rpc::{ask, call_failed, connect, missing};
use super::texts::{did_you_mean, with_hint};
use super::{CliError, Result, fail, wrong};
use crate::agent::config::similar;
use crate::client::{Client, ClientError, QueryReply};
use crate::model::{Member, MemberStatus, QueryRequest};
use crate::util::printable::quoted;
use crate::why::{NodeReport, PING_QUERY, question};

/// How long to wait for responses once all members have acknowledged the query.
const LATER: Duration = Duration::from_millis(100);

pub(super) fn run(arguments: &Arguments) -> Result {
    let names = arguments.text_words();
    let format = Format::of(arguments)?;
    let mut client = connect(arguments)?;
    let members = client
        .members()
        .map_err(call_failed("Error getting members"))?;
    let is_gone = match &names[..] {
        [] => explain_failed(&mut client, &members, format)?,
        [name] => {
            let Some(report) = explain(&mut client, name, &members)? else {
                return unknown(&mut client, name, &members);
            };
            match format {
                Format::Text => print(&report.text()),
                Format::Json => print(&to_json(&report)?),
            }
            report.is_gone
        }
        _ => return wrong("Specify one node name, or none to diagnose all failed members."),
    };
    if is_gone {
        return Err(CliError::Code(2));
    }
    Ok(())
}

/// Diagnoses all members that have failed or have not rejoined since the agent started. Omits the evidence, and groups
/// members by cause. Returns whether there were any such members.
fn explain_failed(client: &mut Client, members: &[Member], format: Format) -> Result<bool> {
    let missing = missing(client)?;
    let failed = members
        .iter()
        .filter(|it| it.status == MemberStatus::Failed);
    let failed = failed.map(|member| &*member.name);
    let failed: Vec<&str> = failed.chain(missing.iter().map(String::as_str)).collect();
    if failed.is_empty() {
        match format {
            Format::Json => print("[]"),
            Format::Text => print("No member has failed."),
        }
        return Ok(false);
    }
    let mut accounts: BTreeMap<String, Vec<NodeReport>> = BTreeMap::new();
    for answer in collect(client, "", members)? {
        for (name, account) in NodeReport::decode_all(&answer.from, &answer.payload) {
            let account = account.aged(answer.age);
            accounts.entry(name).or_default().push(account);
        }
    }
    let now = ZonedDateTime::now();
    let known = failed.iter().filter_map(|name| {
        let accounts = accounts.get_mut(*name)?;
        limit(accounts, members);
        Some(Report::new(name, accounts, members, &now))
    });
    let reports: Vec<Report> = known.collect();
    match format {
        Format::Json => print(&to_json(&reports)?),
        Format::Text => {
            print(&grouped(&reports, &now).join("\n"));
            let more = failed.len() - reports.len();
            if more > 0 {
                print(&format!(
                    "{more} more members have failed. Run `serfling why NAME` to diagnose each one."
                ));
            }
        }
    }
    Ok(true)
}

/// Diagnoses one member. Returns `None` if no member has a record of it.
fn explain(client: &mut Client, name: &str, members: &[Member]) -> Result<Option<Report>> {
    let answers = collect(client, name, members)?.into_iter();
    let accounts = answers.filter_map(|answer| {
        let account = NodeReport::decode(answer.from, &answer.payload)?;
        Some(account.aged(answer.age))
    });
    let mut accounts: Vec<NodeReport> = accounts.collect();
    limit(&mut accounts, members);
    let is_member = members.iter().any(|member| *member.name == *name);
    let is_known = |it: &NodeReport| {
        it.status != MemberStatus::None || !it.remarks.is_empty() || it.subject_has_not_rejoined()
    };
    let now = ZonedDateTime::now();
    let report = || Report::new(name, &accounts, members, &now);
    Ok((is_member || accounts.iter().any(is_known)).then(report))
}

/// A member's response to the query.
struct MemberReply {
    from: String,
    payload: Vec<u8>,
    /// Time since the response arrived. With packet loss, responses can arrive seconds apart.
    age: Duration,
}

/// Queries all members for their records of `name`, or of all failed members if `name` is empty.
fn collect(client: &mut Client, name: &str, members: &[Member]) -> Result<Vec<MemberReply>> {
    let alive = members.iter().filter(|it| it.status == MemberStatus::Alive);
    let alive: BTreeSet<&str> = alive.map(|member| &*member.name).collect();
    let request = QueryRequest {
        name: PING_QUERY.to_owned(),
        payload: Some(question(name)),
        request_ack: true,
        // Relay the responses, because the direct path may be the broken one.
        relay_factor: 2,
        ..QueryRequest::default()
    };
    let progress = Progress::new();
    let (mut complete, mut arrived) = (None, BTreeMap::new());
    let answers = ask(client, &request, |reply, answers| {
        if let Some(QueryReply::Response { from, .. }) = reply {
            arrived.insert(from.clone(), Instant::now());
        }
        let (heard, all) = (answers.acks.len(), alive.len());
        progress.show(&format!("{heard} of {all} members have responded"));
        let is_heard = |name: &&str| answers.responses.contains_key(*name);
        let is_there = |name: &&str| answers.acks.contains_key(*name);
        // The local agent responds first. If it is isolated, no other response will arrive.
        let is_alone = reply.is_some_and(reaches_nobody);
        if complete.is_some() || is_alone || alive.iter().all(is_there) {
            let since = *complete.get_or_insert_with(Instant::now);
            if alive.iter().all(is_heard) || since.elapsed() >= LATER {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    });
    let answers = answers.map_err(|error| match error {
        CliError::Client(ClientError::Agent(text)) => {
            let hint = "this command requires a serfling agent; use -rpc-addr to connect to one";
            CliError::Failed(with_hint(&format!("Error: {text}"), Some(hint)))
        }
        error => error,
    })?;
    let responses = answers.responses.into_iter();
    let answers = responses.map(|(from, payload)| MemberReply {
        age: arrived.get(&from).map_or(Duration::ZERO, Instant::elapsed),
        from,
        payload,
    });
    Ok(answers.collect())
}

/// Whether the reply is from a member that cannot reach any other.
fn reaches_nobody(reply: &QueryReply) -> bool {
    let QueryReply::Response { from, payload } = reply else {
        return false;
    };
    let one = NodeReport::decode(from.clone(), payload).into_iter();
    let all = NodeReport::decode_all(from, payload).into_iter();
    let mut accounts = one.chain(all.map(|(_, account)| account));
    accounts.any(|account| account.is_alone_since().is_some())
}

/// Reports that no member knows `name`. If the agent is rejecting gossip, the hint lists the rejected sources.
fn unknown(client: &mut Client, name: &str, members: &[Member]) -> Result {
    let stats = client.stats()?;
    let refused = stats.get("refused").into_iter().flatten();
    let refused: BTreeSet<String> = refused
        .filter_map(|(source, _)| {
            let (address, reason) = source.split_once(' ')?;
            let reason = match reason.split_once(' ')?.1 {
                "decrypt" => "encryption key mismatch",
                "label" => "gossip_label mismatch",
                "not_allowed" => "not in gossip_allowed_cidrs",
                _ => return None,
            };
            Some(format!("{address} ({reason})"))
        })
        .collect();
    let names: Vec<&str> = members.iter().map(|member| &*member.name).collect();
    let hint = if refused.is_empty() {
        let otherwise = "the node never joined or was removed long ago; check its log";
        did_you_mean(&similar(name, &names), otherwise)
    } else {
        let refused = some_names(refused.iter().map(String::as_str));
        format!("the node may be one of those that the agent is rejecting: {refused}")
    };
    let text = format!("Error: no member has any record of {}", quoted(name));
    fail(with_hint(&text, Some(&hint)))
}
