//! Connects a node to [`why`](crate::why): records membership changes in the journal, and builds this node's reports.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::context::{Action, Context};
use super::member_list::{Cause, MemberList};
use super::message::QueryResponseMessage;
use crate::gossip::diagnostics::journal::{Entry, Observation, TOGETHER};
use crate::model::{Member, MemberEventKind, MemberStatus, NodeName, QueryId};
use crate::util::lossless;
use crate::why::causes::{Verdict, judge};
use crate::why::{NodeReport, Record, Run, subject};

/// A new member's join intent usually arrives within this time.
const JOINS_WITHIN: Duration = Duration::from_secs(3);
/// Extra bytes to reserve in a response, because a long payload has a longer length prefix than an empty payload.
const OVERHEAD_BYTES: usize = 8;

/// Builds this node's report about a member, or about itself.
pub(super) fn account(cx: &Context, members: &MemberList, name: &str) -> NodeReport {
    let journal = cx.gossip.journal();
    let member = members.get(name);
    // Members that left are not probed, so their rejected traffic is the best evidence.
    let left = member.filter(|member| member.status == MemberStatus::Left);
    let is_other = *name != *cx.config.name;
    let is_here = |member: &Member| member.status != MemberStatus::Left;
    let is_counted = is_other && member.is_some_and(is_here);
    let others = members.count().saturating_sub(members.left + 1);
    let others = others.saturating_sub(is_counted.into());
    // If there was no trouble with the member, only the current state matters.
    let (trouble, others_degraded) = match journal.latest_degraded(name).filter(|_| is_other) {
        Some(trouble) => (trouble, journal.others_degraded(name, trouble)),
        None => (
            cx.now,
            journal.others_degraded(name, cx.now).max(members.failed),
        ),
    };
    let remarks = journal.about(name).rev();
    let mut remarks: Vec<Record> = remarks.map(|entry| remark(cx.now, entry)).collect();
    let failures = remarks
        .iter()
        .filter(|remark| matches!(remark.note, Observation::Failed(_)));
    let failures = failures.map(|remark| remark.last);
    let failures = failures.fold((0, 0), |(count, first), age| (count + 1, age.max(first)));
    let mut newer: HashMap<Discriminant<Observation>, u32> = HashMap::new();
    remarks.sort_by_cached_key(|remark| {
        let newer = newer.entry(discriminant(&remark.note)).or_default();
        *newer += 1;
        (*newer, remark.last)
    });
    NodeReport {
        from: cx.config.name.clone(),
        status: member.map_or(MemberStatus::None, |member| member.status),
        addr: match member {
            Some(member) => Some(member.socket_addr()),
            None => cx.gossip.sought_at(name),
        },
        others: u32::try_from(others).unwrap_or(u32::MAX),
        others_degraded: u32::try_from(others_degraded).unwrap_or(u32::MAX),
        hears_it: member.and_then(|member| cx.gossip.hears(member.socket_addr())),
        refused: left.map_or(0, |member| refused_from(cx, members, name, member.addr)),
        failures,
        run: run(cx, members, trouble),
        remarks,
    }
}

/// This node's own condition, both now and around the time `trouble`.
fn run(cx: &Context, members: &MemberList, trouble: Instant) -> Run {
    let own = cx.gossip.journal().about(&cx.config.name);
    let delays = own.filter_map(|entry| match entry.note {
        Observation::Stalled(millis) => {
            let is_close = entry.first <= trouble + TOGETHER && trouble <= entry.last + TOGETHER;
            is_close.then_some(millis)
        }
        _ => None,
    });
    let started = age(cx.now, cx.started);
    let machine = cx.config.machine_age.map(|age| age.as_millis());
    let machine = machine.map(|age| u32::try_from(age).unwrap_or(u32::MAX));
    // In a two-node cluster, it is impossible to tell which node is isolated.
    let others = members.count().saturating_sub(members.left + 1);
    let unanswered = cx.gossip.silence(cx.now).filter(|_| others > 1);
    Run {
        started,
        booted: machine.map(|age| age.saturating_add(started)),
        last: cx.last_run,
        failed: u32::try_from(members.failed).unwrap_or(u32::MAX),
        held_up: delays.max().unwrap_or_default(),
        unanswered: unanswered.map(|(since, is_heard)| (age(cx.now, since), is_heard)),
    }
}

/// The time from `at` until `now`, in milliseconds.
fn age(now: Instant, at: Instant) -> u32 {
    let age = now.saturating_duration_since(at).as_millis();
    u32::try_from(age).unwrap_or(u32::MAX)
}

/// Number of packets and streams from a member's IP address with a different encryption key or label; 0 if a live member shares
/// that address.
fn refused_from(cx: &Context, members: &MemberList, name: &str, ip: IpAddr) -> u32 {
    let mut refused = 0;
    cx.gossip.rejections().visit(|what, count| {
        let is_it = what
            .is_some_and(|(from, _, reason)| from == ip && matches!(reason, "decrypt" | "label"));
        refused += if is_it { count } else { 0 };
    });
    let mut others = members.iter();
    let has_company = |member: &Member| {
        member.addr == ip && *member.name != *name && member.status == MemberStatus::Alive
    };
    if refused == 0 || others.any(has_company) {
        return 0;
    }
    u32::try_from(refused).unwrap_or(u32::MAX)
}

/// Responds to an internal ping with a diagnostic report, or with this node's broken paths if no report was requested. Serf only
/// acks pings, and ignores such responses. Returns whether a response is sent.
pub(super) fn answer_ping(
    cx: &mut Context,
    members: &MemberList,
    query: QueryId,
    payload: &[u8],
) -> bool {
    let room = room_of_answer(cx, query);
    let answer = match subject(payload).as_deref() {
        Some([]) => Some(accounts_of_failed(cx, members, room)),
        Some(name) => {
            let account = account(cx, members, &lossless::from_bytes(name));
            (!account.is_empty()).then(|| account.encode(room))
        }
        None => describe_broken_paths(cx, room),
    };
    let has_answer = answer.is_some();
    if let Some(answer) = answer {
        cx.act(Action::Respond(query, answer.into()));
    }
    has_answer
}

/// Encodes reports about all failed members and all snapshot nodes that have not rejoined. Each node starts at a different
/// offset, so that the responses together cover a long list.
fn accounts_of_failed(cx: &Context, members: &MemberList, room: usize) -> Vec<u8> {
    let failed = members.with_status(MemberStatus::Failed);
    let failed = failed.map(|member| &member.name);
    let failed: Vec<&NodeName> = failed.chain(members.missing(cx.gossip.gone())).collect();
    let mut alive = members.with_status(MemberStatus::Alive);
    let place = alive.position(|member| *member.name == *cx.config.name);
    // A brief report takes up to 200 bytes.
    let start = place.unwrap_or_default() * (room / 200);
    let all = failed
        .iter()
        .cycle()
        .skip(start.checked_rem(failed.len()).unwrap_or_default());
    let all = all.take(failed.len()).map(|name| {
        let name = name.to_string();
        let account = account(cx, members, &name);
        (name, account)
    });
    NodeReport::encode_all(all, failed.len(), room)
}

/// The space available for the response payload, in bytes.
fn room_of_answer(cx: &Context, query: QueryId) -> usize {
    let empty = QueryResponseMessage::new(&cx.config.name, query, 0, &[]);
    let taken = empty.encoded_bytes() + OVERHEAD_BYTES;
    cx.config.query_response_bytes_max.saturating_sub(taken)
}

fn describe_broken_paths(cx: &Context, room: usize) -> Option<Vec<u8>> {
    let mut text = String::new();
    for path in cx.gossip.broken_paths() {
        if text.len() + path.len() + 2 > room {
            break;
        }
        if !text.is_empty() {
            text.push_str(", ");
        }
        text.push_str(&path);
    }
    (!text.is_empty()).then(|| text.into_bytes())
}

/// Diagnoses a member from local evidence alone. Returns `None` if no cause can be identified.
pub(super) fn own_verdict(cx: &Context, members: &MemberList, name: &str) -> Option<Verdict> {
    let verdict = judge(name, &[account(cx, members, name)]);
    (!matches!(
        verdict,
        Verdict::Healthy | Verdict::TooEarly | Verdict::Inconclusive
    ))
    .then_some(verdict)
}

/// Records a join intent from a node that has been a member for a while. If the node's uptime is shorter than its membership, it
/// has restarted.
pub(super) fn remember_join(cx: &mut Context, members: &MemberList, name: &str) {
    let status = members.status_since(name);
    let before = status.map_or(0, |status| age(cx.now, status.since));
    if u128::from(before) >= JOINS_WITHIN.as_millis() && *name != *cx.config.name {
        cx.gossip
            .record(cx.now, name, Observation::JoinIntent(before));
    }
}

/// Records a member event in the journal.
pub(super) fn remember(
    cx: &mut Context,
    members: &MemberList,
    kind: MemberEventKind,
    name: &str,
    cause: Cause,
) {
    let note = match (kind, cause) {
        (MemberEventKind::Join, _) if cx.gossip.journal().is_gone(name) => Observation::Recovered,
        (MemberEventKind::Failed, _) => {
            // The cause is reported in the log.
            let from = members.status_since(name).and_then(|it| it.from);
            Observation::Failed(from.map(|from| (&*from).into()))
        }
        (MemberEventKind::Leave, Cause::Itself) => Observation::Left,
        (MemberEventKind::Leave | MemberEventKind::Reap, Cause::Forced) => Observation::Removed,
        _ => return,
    };
    cx.gossip.record(cx.now, name, note);
}

fn remark(now: Instant, entry: &Entry) -> Record {
    Record {
        first: age(now, entry.first),
        last: age(now, entry.last),
        count: entry.count,
        note: entry.note.clone(),
    }
}
