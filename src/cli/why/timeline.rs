//! Builds the timeline of evidence for `why`. Matching records from several members are merged into one line.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use jiff::ZonedDateTime;
use serde::Serialize;

use super::port_check::PortState;
use crate::gossip::diagnostics::journal::{AckPath, DegradedProbe, Observation, TcpOutcome};
use crate::util::sort;
use crate::why::messages::format_names;
use crate::why::{Record, Report, SETTLE_TIME_MILLIS};

/// Maximum number of records in the timeline. If there are more, the oldest are dropped.
const TIMELINE_ENTRIES_MAX: usize = 40;
/// Resolution of the timeline, in milliseconds. Within this interval, lines are ordered by [`Stage`].
const RESOLUTION_MILLIS: u32 = 200;

/// A line of the timeline, as in JSON output.
#[derive(Debug, Serialize)]
pub(super) struct TimelineEntry {
    pub(super) time: String,
    seconds_ago: u32,
    pub(super) text: String,
}

/// The step of failure detection that a record belongs to. Orders simultaneous records so that causes precede effects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Stall,
    Probe,
    Suspicion,
    Refutation,
    Departure,
    Removal,
    Return,
}

/// One occurrence in the timeline, combined from the matching records of all members that observed it.
struct MergedRecord {
    /// The members that performed `action`. Empty if `action` is a complete sentence, such as "the node left".
    actors: BTreeSet<String>,
    /// What happened, such as "declared the node failed".
    action: String,
    /// For an unacked probe, the members that were asked to probe indirectly.
    relays: BTreeSet<String>,
    /// For an unacked probe, the outcome of the fallback ping over TCP.
    tcp_outcome: TcpOutcome,
    stage: Stage,
    /// Milliseconds since the first occurrence.
    first_age_ms: u32,
    /// Milliseconds since the last occurrence.
    last_age_ms: u32,
    /// The highest number of occurrences that any one member recorded.
    count: u32,
}

impl MergedRecord {
    fn new(reporter: &str, record: &Record) -> Self {
        let (stage, actor, action) = describe_observation(reporter, &record.observation);
        let (relays, tcp_outcome) = match &record.observation {
            Observation::DegradedProbe(probe) if probe.ack == AckPath::None => {
                let relays = probe.relays.iter().map(ToString::to_string).collect();
                (relays, probe.tcp)
            }
            _ => (BTreeSet::new(), TcpOutcome::NotAttempted),
        };
        Self {
            actors: actor.map(str::to_owned).into_iter().collect(),
            action,
            relays,
            tcp_outcome,
            stage,
            first_age_ms: record.first_age,
            last_age_ms: record.last_age,
            count: record.count,
        }
    }

    /// Merges `other` into this record if both describe the same occurrence. Returns whether it did.
    fn try_merge(&mut self, other: &Self) -> bool {
        let is_equivalent = self.action == other.action
            && self.tcp_outcome == other.tcp_outcome
            && self.first_age_ms.abs_diff(other.first_age_ms) <= SETTLE_TIME_MILLIS;
        if is_equivalent {
            self.actors.extend(other.actors.iter().cloned());
            self.relays.extend(other.relays.iter().cloned());
            self.first_age_ms = self.first_age_ms.max(other.first_age_ms);
            self.last_age_ms = self.last_age_ms.min(other.last_age_ms);
            self.count = self.count.max(other.count);
        }
        is_equivalent
    }

    fn to_entry(&self, now: &ZonedDateTime) -> TimelineEntry {
        let mut text = self.action.clone();
        if !self.actors.is_empty() {
            let actors: Vec<String> = self.actors.iter().cloned().collect();
            text = format!("{} {text}", format_names(&actors));
        }
        if !self.relays.is_empty() {
            let relays: Vec<String> = self.relays.difference(&self.actors).cloned().collect();
            text.push_str(", no response to indirect probes through ");
            match &relays[..] {
                [] => text.push_str("each other"),
                _ => text.push_str(&format_names(&relays)),
            }
        }
        if self.tcp_outcome != TcpOutcome::NotAttempted {
            text.push_str(&format!(", {}", describe_tcp(self.tcp_outcome)));
        }
        if self.count > 1 {
            let (count, until) = (self.count, format_time(now, self.last_age_ms));
            text.push_str(&format!(" ({count} times until {until})"));
        }
        TimelineEntry {
            time: format_time(now, self.first_age_ms),
            seconds_ago: self.first_age_ms / 1000,
            text,
        }
    }
}

/// Returns the timeline, oldest line first.
pub(super) fn build_timeline(
    reports: &[Report],
    port_check: Option<(SocketAddr, PortState)>,
    now: &ZonedDateTime,
) -> Vec<TimelineEntry> {
    let mut merged: Vec<MergedRecord> = Vec::new();
    for report in reports {
        // Include the reporter's own stall if the subject had a problem at about the same time, because a stalled
        // reporter misses acks from healthy members.
        let stall = report.agent.stall.iter().filter(|stall| {
            !report.records.contains(stall) && has_problem_near(reports, stall.last_age)
        });
        for record in report.records.iter().chain(stall) {
            let record = MergedRecord::new(&report.reporter, record);
            if !merged
                .iter_mut()
                .any(|existing| existing.try_merge(&record))
            {
                merged.push(record);
            }
        }
    }
    sort::by_key(&mut merged, |record| {
        (
            Reverse(record.first_age_ms / RESOLUTION_MILLIS),
            record.stage,
        )
    });
    let port_check_entry = port_check.map(|(addr, state)| TimelineEntry {
        time: format_time(now, 0),
        seconds_ago: 0,
        text: format!(
            "this command tried a TCP connection to {addr}: {}",
            describe_port(state)
        ),
    });
    let recent = merged
        .iter()
        .skip(merged.len().saturating_sub(TIMELINE_ENTRIES_MAX));
    recent
        .map(|record| record.to_entry(now))
        .chain(port_check_entry)
        .collect()
}

/// Whether any member recorded a problem within `SETTLE_TIME_MILLIS` of the moment `age_ms` milliseconds ago.
fn has_problem_near(reports: &[Report], age_ms: u32) -> bool {
    let mut records = reports.iter().flat_map(|report| &report.records);
    records.any(|record| {
        record.observation.is_problem() && record.last_age.abs_diff(age_ms) <= SETTLE_TIME_MILLIS
    })
}

/// Formats the time `age_ms` milliseconds ago, including the date if it is not today.
pub(super) fn format_time(now: &ZonedDateTime, age_ms: u32) -> String {
    let at = now - Duration::from_millis(age_ms.into());
    let format = if at.date() == now.date() {
        "%H:%M:%S"
    } else {
        "%Y-%m-%d %H:%M:%S"
    };
    at.strftime(format).to_string()
}

/// Returns the stage of an observation, the member that acted if any, and the rest of the sentence.
fn describe_observation<'a>(
    reporter: &'a str,
    observation: &'a Observation,
) -> (Stage, Option<&'a str>, String) {
    let reporter = Some(reporter);
    let (stage, actor, action) = match observation {
        Observation::Stalled(millis) => {
            let seconds = f64::from(*millis) / 1000.0;
            return (
                Stage::Stall,
                reporter,
                format!("stalled for {seconds:.1} s"),
            );
        }
        Observation::PushPullFailed(tcp) => {
            let action = format!("attempted a push/pull sync: {}", describe_tcp(*tcp));
            return (Stage::Probe, reporter, action);
        }
        Observation::HeardFrom(source) => {
            let action = format!("heard from the node at {source}");
            return (Stage::Probe, reporter, action);
        }
        Observation::NameConflict(addrs) => {
            let action = format!(
                "agents at {} and {} claimed the node's name",
                addrs.0, addrs.1
            );
            return (Stage::Probe, None, action);
        }
        Observation::AddressChanged(addrs) => {
            let action = format!("the node's address changed from {} to {}", addrs.0, addrs.1);
            return (Stage::Refutation, None, action);
        }
        Observation::DegradedProbe(probe) => (Stage::Probe, reporter, describe_probe(probe)),
        Observation::DirectAck(_) => (
            Stage::Probe,
            reporter,
            "probed the node: direct probes work again",
        ),
        Observation::MisdirectedPing => (
            Stage::Probe,
            reporter,
            "received pings addressed to the node",
        ),
        Observation::Undecryptable => (
            Stage::Probe,
            reporter,
            "rejected traffic with a different encryption key or label",
        ),
        Observation::Isolated(true) => (
            Stage::Probe,
            reporter,
            "received pings, but no responses from any member",
        ),
        Observation::Isolated(false) => (
            Stage::Probe,
            reporter,
            "received no responses from any member",
        ),
        Observation::Suspected(reported_by, _) if reported_by.is_empty() => {
            (Stage::Suspicion, None, "the node was suspected")
        }
        Observation::Suspected(reported_by, _) => (
            Stage::Suspicion,
            Some(&**reported_by),
            "marked the node as suspect",
        ),
        Observation::Refuted => (Stage::Refutation, None, "the node refuted the suspicion"),
        Observation::Failed(Some(reported_by)) => (
            Stage::Departure,
            Some(&**reported_by),
            "declared the node failed",
        ),
        Observation::Failed(None) => (Stage::Departure, None, "the node failed"),
        Observation::Left => (Stage::Departure, None, "the node left"),
        Observation::RemovedLocally => (Stage::Departure, reporter, "ran force-leave for the node"),
        Observation::Removed => (Stage::Removal, None, "the node was removed"),
        Observation::JoinIntent(_) => {
            (Stage::Return, None, "the node announced that it had joined")
        }
        Observation::Recovered => (Stage::Return, None, "the node recovered"),
    };
    (stage, actor, action.to_owned())
}

const fn describe_probe(probe: &DegradedProbe) -> &'static str {
    match probe.ack {
        _ if probe.packet_bytes == 0 => "probed the node: the packet could not be sent",
        AckPath::None => "probed the node: no direct response",
        AckPath::Late => "probed the node: late response",
        AckPath::Relayed => "probed the node: response to an indirect probe only",
        AckPath::Tcp => "probed the node: response over TCP only",
    }
}

const fn describe_tcp(tcp: TcpOutcome) -> &'static str {
    match tcp {
        TcpOutcome::NotAttempted => "TCP not attempted",
        TcpOutcome::Acked => "response over TCP",
        TcpOutcome::Refused => "TCP connection refused",
        TcpOutcome::ConnectFailed => "TCP connection failed",
        TcpOutcome::NoResponse => "TCP connected but no response",
        TcpOutcome::Closed => "TCP connection closed without a response",
        TcpOutcome::KeyMismatch => "TCP response with a different encryption key or label",
        TcpOutcome::Rejected => "rejected by the agent over TCP",
    }
}

const fn describe_port(state: PortState) -> &'static str {
    match state {
        PortState::Open => "connection accepted",
        PortState::Refused => "connection refused",
        PortState::Unreachable => "no response",
    }
}
