//! Supplies the evidence for `serfling why` (see [`why`]).
//!
//! Membership changes are recorded among the gossip layer's recent *observations*. On
//! request, this node turns them into a *report* about one member.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use super::context::{SerfAction, SerfContext, SerfTimer};
use super::message::{QueryMessage, QueryResponseMessage};
use crate::cluster::gossip::diagnostics::observations::{Observation, ObservationEntry};
use crate::cluster::gossip::diagnostics::rejections::{RejectionEntry, Transport};
use crate::cluster::gossip::{MemberChangeCause, MemberList};
use crate::cluster::why::{self, FailureHistory, FindingKind, Record, Report};
use crate::model::{MemberEventKind, MemberStatus, QueryId};
use crate::util::duration::to_millis;
use crate::util::lossless;

/// A new member's join intent usually arrives within this time after the member appears. A later
/// intent suggests a restart.
const INITIAL_JOIN_INTENT_WINDOW: Duration = Duration::from_secs(3);
/// Extra bytes to reserve in a response, because a long payload has a longer length prefix than an
/// empty payload.
const RESPONSE_OVERHEAD_BYTES: usize = 8;

/// Records a member event as an observation.
pub(super) fn record_member_event(
    cx: &mut SerfContext,
    kind: MemberEventKind,
    name: &str,
    cause: MemberChangeCause,
) {
    let observation = match (kind, cause) {
        (MemberEventKind::Join, _) if cx.gossip.observations().has_departed(name) => {
            Observation::Recovered
        }
        (MemberEventKind::Failed, _) => {
            let accuser = cx
                .gossip
                .members()
                .last_status_change(name)
                .and_then(|change| change.reported_by);
            Observation::Failed(accuser.map(|accuser| (&*accuser).into()))
        }
        (MemberEventKind::Leave, MemberChangeCause::Observed) => Observation::Left,
        (MemberEventKind::Leave | MemberEventKind::Reap, MemberChangeCause::Forced) => {
            Observation::Removed
        }
        _ => return,
    };
    cx.gossip.record_observation(cx.now, name, observation);
}

/// Records a join intent from a long-standing member, because the intent suggests that the member
/// has restarted without being detected as failed.
pub(super) fn record_join_intent(cx: &mut SerfContext, name: &str) {
    let last_change = cx.gossip.members().last_status_change(name);
    let membership_age_millis = last_change.map_or(0, |change| age_millis(cx.now, change.at));
    if membership_age_millis >= to_millis(INITIAL_JOIN_INTENT_WINDOW) && *name != *cx.config.name {
        let observation = Observation::JoinIntent(membership_age_millis);
        cx.gossip.record_observation(cx.now, name, observation);
    }
}

/// Describes the latest failed attempt to reach a failed member, if this node knows of one.
pub(super) fn describe_failure(cx: &SerfContext, name: &str) -> Option<String> {
    let attempt = why::latest_failed_attempt(name, build_report(cx, name))?;
    // An agent closes a connection that is meant for another name. Other causes are spared the
    // scan, because a list of members describes every failure.
    if attempt.kind == FindingKind::Closed
        && let Some(text) = why::describe_taken_address(cx.gossip.members(), name)
    {
        return Some(text);
    }
    Some(attempt.text)
}

/// Responds to an internal ping with the requested report, or, if the ping requests none, with the
/// network paths on which this node has detected a fault. Serf agents ignore such responses.
/// Returns whether a response may be sent, now or later.
pub(super) fn respond_to_ping(cx: &mut SerfContext, query: &QueryMessage<'_>) -> bool {
    let query_id = query.query_id();
    let len_max = payload_bytes_max(cx, query_id);
    let response = if let Some(subject) = why::decode_request(query.payload) {
        let report = build_report(cx, &lossless::from_bytes(&subject));
        if report.is_empty() {
            return false;
        }
        report.encode(len_max)
    } else if let Some(duration) = cx.gossip.recheck_paths(cx.now) {
        // The response still needs time to travel, perhaps over TCP.
        let delay = duration.min((query.deadline(cx.now) - cx.now) / 2);
        cx.timers
            .insert(cx.now + delay, SerfTimer::ReportPaths(query_id));
        return true;
    } else if let Some(path_list) = describe_broken_paths(cx, len_max) {
        path_list
    } else {
        return false;
    };
    cx.queue_action(SerfAction::Respond(query_id, response.into()));
    true
}

/// Responds to a ping that has waited for a recheck, if any path is broken.
pub(super) fn report_paths(cx: &mut SerfContext, query_id: QueryId) {
    let action = match describe_broken_paths(cx, payload_bytes_max(cx, query_id)) {
        Some(path_list) => SerfAction::Respond(query_id, path_list.into()),
        None => SerfAction::DiscardQuery(query_id),
    };
    cx.queue_action(action);
}

/// Builds this node's report about a member, or about itself.
fn build_report(cx: &SerfContext, subject: &str) -> Report {
    let members = cx.gossip.members();
    let observations = cx.gossip.observations();
    let member = members.get(subject);
    let status = member.as_ref().map(|member| member.status);
    let entries = observations.entries(subject).rev();
    let mut records: Vec<Record> = entries.map(|entry| to_record(cx.now, entry)).collect();

    // Failed probes normally reveal an encryption key mismatch, but there are no probes if this
    // node has no live peers or the subject is down. In both cases, rejected traffic is the only
    // evidence.
    if *subject == *cx.config.name && cx.gossip.members().live_count() == 1 {
        records.extend(summarize_undecryptable_traffic(cx, |_| true));
    } else if let Some(member) = member
        && member.status != MemberStatus::Alive
    {
        records.extend(summarize_undecryptable_traffic(cx, |source| {
            source == member.info.addr && !has_live_member_at(members, source)
        }));
    }

    let failures = count_failures(&records);
    sort_by_importance(&mut records);
    let uptime = age_millis(cx.now, cx.started_at);
    Report {
        reporter: cx.config.name.to_string(),
        status,
        failures,
        uptime,
        host_uptime: cx
            .config
            .host_uptime
            .map(|uptime_at_start| to_millis(uptime_at_start).saturating_add(uptime)),
        last_run: cx.last_run,
        records,
    }
}

fn has_live_member_at(members: MemberList<'_>, ip: IpAddr) -> bool {
    members
        .iter_with_status(MemberStatus::Alive)
        .any(|member| member.info.addr == ip)
}

/// The rejections that show an agent with a different encryption key or label, unless a member has
/// joined from that address since.
///
/// An encrypted packet cannot be told from a scanner's, so packets count only if they come from a
/// member's gossip port. An agent at any other address also opens streams, which have a
/// recognizable header.
pub(super) fn key_mismatches(cx: &SerfContext) -> Vec<&RejectionEntry> {
    let is_from_agent = |rejection: &&RejectionEntry| {
        let source = SocketAddr::new(rejection.source, rejection.last_port);
        let mut members = cx.gossip.members().iter_with_remembered();
        rejection.transport == Transport::Stream || members.any(|member| member.addr() == source)
    };
    let rejections = cx.gossip.rejections().iter();
    rejections
        .filter(|rejection| rejection.reason.is_key_mismatch() && !rejection.has_joined_since)
        .filter(is_from_agent)
        .collect()
}

/// Sums up the packets and streams from matching sources that had a different encryption key or
/// label.
fn summarize_undecryptable_traffic(
    cx: &SerfContext,
    matches_source: impl Fn(IpAddr) -> bool,
) -> Option<Record> {
    let rejection_to_record = |rejection: &RejectionEntry| Record {
        first_age: age_millis(cx.now, rejection.first_at),
        last_age: age_millis(cx.now, rejection.last_at),
        count: u32::try_from(rejection.count).unwrap_or(u32::MAX),
        observation: Observation::Undecryptable,
    };
    key_mismatches(cx)
        .into_iter()
        .filter(|rejection| matches_source(rejection.source))
        .map(rejection_to_record)
        .reduce(|sum, record| Record {
            first_age: sum.first_age.max(record.first_age),
            last_age: sum.last_age.min(record.last_age),
            count: sum.count.saturating_add(record.count),
            ..sum
        })
}

/// Counts the recorded failures, and finds the age of the earliest.
fn count_failures(records: &[Record]) -> FailureHistory {
    let mut failures = FailureHistory::default();
    for record in records {
        if matches!(record.observation, Observation::Failed(_)) {
            failures.count += 1;
            failures.first_age = failures.first_age.max(record.first_age);
        }
    }
    failures
}

/// Sorts records so that truncating a report keeps the latest record of each kind. The input must
/// be ordered newest first. The output has the latest record of each kind, then the second latest
/// of each kind, and so on.
fn sort_by_importance(records: &mut [Record]) {
    let mut counts_by_kind: HashMap<Discriminant<Observation>, u32> = HashMap::new();
    records.sort_by_cached_key(|record| {
        let rank = counts_by_kind
            .entry(discriminant(&record.observation))
            .or_default();
        *rank += 1;
        (*rank, record.last_age)
    });
}

/// The space available for the response payload, in bytes.
pub(super) fn payload_bytes_max(cx: &SerfContext, query_id: QueryId) -> usize {
    let empty_response = QueryResponseMessage::new(&cx.config.name, query_id, 0, &[]);
    let overhead = empty_response.encoded_len() + RESPONSE_OVERHEAD_BYTES;
    cx.config.query_response_bytes_max.saturating_sub(overhead)
}

/// Builds the response for `serfling reachability`: a comma-separated list of this node's faulty
/// network paths, in at most `len_max` bytes.
fn describe_broken_paths(cx: &SerfContext, len_max: usize) -> Option<Vec<u8>> {
    let mut path_list = String::new();
    for path in cx.gossip.paths().describe_broken_paths() {
        if path_list.len() + path.len() + ", ".len() > len_max {
            break;
        }
        if !path_list.is_empty() {
            path_list.push_str(", ");
        }
        path_list.push_str(&path);
    }
    if path_list.is_empty() {
        return None;
    }
    Some(path_list.into_bytes())
}

/// Converts an observation for a report, which holds ages because instants mean nothing on another
/// node.
fn to_record(now: Instant, entry: &ObservationEntry) -> Record {
    Record {
        first_age: age_millis(now, entry.first_at),
        last_age: age_millis(now, entry.last_at),
        count: entry.count,
        observation: entry.observation.clone(),
    }
}

/// The time from `at` until `now`, in milliseconds.
fn age_millis(now: Instant, at: Instant) -> u64 {
    to_millis(now.saturating_duration_since(at))
}
