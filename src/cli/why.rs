//! `why`: says why a member failed, left or is in trouble, from what all members remember. Without a name it explains all that
//! have failed.
//!
//! The first lines are the verdict and what to check; the evidence follows in the order of time. Members tell ages, so their clocks
//! need not agree: the times are those of this machine.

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
use crate::serf::why::{Account, PING_QUERY, question};
use crate::util::printable::quoted;

/// An answer may arrive so much later than the acknowledgement of the same member.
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

/// Explains all members that have failed, or have not come back since the agent started, without the evidence. Those with the same cause are one group. Returns whether there are any.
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
    let mut accounts: BTreeMap<String, Vec<Account>> = BTreeMap::new();
    for answer in collect(client, "", members)? {
        for (name, account) in Account::decode_all(&answer.from, &answer.payload) {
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

/// Asks all members about this one; `None` if nobody remembers it.
fn explain(client: &mut Client, name: &str, members: &[Member]) -> Result<Option<Report>> {
    let answers = collect(client, name, members)?.into_iter();
    let accounts = answers.filter_map(|answer| {
        let account = Account::decode(answer.from, &answer.payload)?;
        Some(account.aged(answer.age))
    });
    let mut accounts: Vec<Account> = accounts.collect();
    limit(&mut accounts, members);
    let is_member = members.iter().any(|member| *member.name == *name);
    let is_known =
        |it: &Account| it.status != MemberStatus::None || !it.remarks.is_empty() || it.misses_it();
    let now = ZonedDateTime::now();
    let report = || Report::new(name, &accounts, members, &now);
    Ok((is_member || accounts.iter().any(is_known)).then(report))
}

/// What a member answered.
struct Answer {
    from: String,
    payload: Vec<u8>,
    /// How long ago it arrived. Where packets get lost, some answers come seconds after others.
    age: Duration,
}

/// Asks all members what they remember of this one, or of all that have failed if there is no name.
fn collect(client: &mut Client, name: &str, members: &[Member]) -> Result<Vec<Answer>> {
    let alive = members.iter().filter(|it| it.status == MemberStatus::Alive);
    let alive: BTreeSet<&str> = alive.map(|member| &*member.name).collect();
    let request = QueryRequest {
        name: PING_QUERY.to_owned(),
        payload: Some(question(name)),
        request_ack: true,
        // Other members relay each answer too: the direct way may be the one that is broken.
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
        // The agent's own answer comes first. If it reaches nobody, there is nothing to wait for.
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
    let answers = responses.map(|(from, payload)| Answer {
        age: arrived.get(&from).map_or(Duration::ZERO, Instant::elapsed),
        from,
        payload,
    });
    Ok(answers.collect())
}

/// Whether the member that sends this answer reaches nobody else.
fn reaches_nobody(reply: &QueryReply) -> bool {
    let QueryReply::Response { from, payload } = reply else {
        return false;
    };
    let one = Account::decode(from.clone(), payload).into_iter();
    let all = Account::decode_all(from, payload).into_iter();
    let mut accounts = one.chain(all.map(|(_, account)| account));
    accounts.any(|account| account.is_alone_since().is_some())
}

/// No member knows this name. If the agent refuses packets of others, the node may be among these.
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
