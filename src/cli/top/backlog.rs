//! Recovers events from before the dashboard was started, so that its event log does not start out empty.
//!
//! The event stream has no history, but both serfling and Serf agents send their most recent log lines (the backlog)
//! to each new `monitor` client. This module parses the events out of those lines.

use std::time::Duration;

use crate::agent::calendar::CivilTime;
use crate::cli::rpc::is_permission_denied;
use crate::client::{Client, ClientError};
use crate::model::MemberEventKind;
use crate::util::log_ring::RING_CAPACITY;

/// The agent sends its backlog in one burst, so a pause this long marks the end.
const BACKLOG_IDLE_TIMEOUT: Duration = Duration::from_millis(100);

/// An event parsed from the agent's log.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PastEvent {
    /// When the event was logged, according to the agent's clock.
    pub(super) timestamp: CivilTime,
    /// The event type as the agent's event stream names it, such as `member-join` or `user`.
    pub(super) kind: &'static str,
    /// The name of the member, user event or query.
    pub(super) subject: String,
}

/// Fetches the events in the agent's log backlog, oldest first. With the read-only token, there are none.
pub(super) fn fetch_past_events(client: &mut Client) -> Result<Vec<PastEvent>, ClientError> {
    let log_stream = match client.monitor("info") {
        Err(error) if is_permission_denied(&error) => return Ok(Vec::new()),
        log_stream => log_stream?,
    };
    let mut lines = Vec::new();
    // Stop after the largest possible backlog, because a busy agent's log may never pause.
    while lines.len() < RING_CAPACITY
        && let Some(line) = client.next(&log_stream, Some(BACKLOG_IDLE_TIMEOUT))?
    {
        lines.push(line);
    }
    Ok(extract_events(&lines))
}

/// Returns the events that the agent has already delivered to its subscribers.
///
/// A member change is logged when it happens, but its event is coalesced for up to a second before delivery. Changes
/// that are still being coalesced are left out, because they will arrive on the event stream and would otherwise appear
/// twice.
fn extract_events(lines: &[String]) -> Vec<PastEvent> {
    let (mut delivered, mut coalescing) = (Vec::new(), Vec::new());
    for line in lines {
        match parse_line(line) {
            Some(ParsedLine::MemberChanged(event)) => coalescing.push(event),
            Some(ParsedLine::MemberEventsFlushed(kind)) => {
                delivered.extend(coalescing.extract_if(.., |event| event.kind == kind));
            }
            Some(ParsedLine::Delivered(event)) => delivered.push(event),
            None => {}
        }
    }
    delivered
}

/// A log line that concerns events.
#[derive(Debug, PartialEq, Eq)]
enum ParsedLine<'a> {
    /// A member changed, but the event may not have been delivered yet.
    MemberChanged(PastEvent),
    /// All coalesced member events of this kind were delivered.
    MemberEventsFlushed(&'a str),
    /// A user event or query was delivered. Unlike member events, these are logged only once, at delivery.
    Delivered(PastEvent),
}

/// Parses a log line in Serf's format, `DATE TIME [LEVEL] MESSAGE`. Returns `None` if the line is not about an
/// event.
fn parse_line(line: &str) -> Option<ParsedLine<'_>> {
    let (timestamp_text, level_and_message) = line.split_at_checked("2026/12/31 23:59:59".len())?;
    let timestamp = CivilTime::parse_log_timestamp(timestamp_text)?;
    let past_event = |kind, subject: &str| PastEvent {
        timestamp,
        kind,
        subject: subject.to_owned(),
    };
    let (_, message) = level_and_message.split_once("] ")?;
    if let Some(event_description) = message.strip_prefix("agent: Received event: ") {
        return Some(match event_description.split_once(": ") {
            Some(("user-event", name)) => ParsedLine::Delivered(past_event("user", name)),
            Some(("query", name)) => ParsedLine::Delivered(past_event("query", name)),
            _ => ParsedLine::MemberEventsFlushed(event_description),
        });
    }
    let (kind_text, name_and_address) = message
        .strip_prefix("serf: EventMember")?
        .split_once(": ")?;
    let (kind_name, is_forced) = match kind_text.strip_suffix(" (forced)") {
        Some(kind_name) => (kind_name, true),
        None => (kind_text, false),
    };
    let kind = match kind_name {
        "Join" => MemberEventKind::Join,
        "Leave" => MemberEventKind::Leave,
        "Failed" => MemberEventKind::Failed,
        "Update" => MemberEventKind::Update,
        "Reap" => MemberEventKind::Reap,
        _ => return None,
    };
    // Serf logs update and reap events without an address, unless the reap was forced.
    let omits_address = matches!(kind, MemberEventKind::Update | MemberEventKind::Reap);
    let name = if omits_address && !is_forced {
        name_and_address
    } else {
        // Strip the trailing address. The name itself may contain spaces.
        name_and_address.rsplit_once(' ')?.0
    };
    Some(ParsedLine::MemberChanged(past_event(kind.as_str(), name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_delivered_events_are_extracted_in_delivery_order() {
        let lines = [
            "[INFO] serf: EventMemberJoin: web 1 10.0.0.1",
            "[INFO] agent: Serf agent starting",
            "[INFO] agent: Received event: member-join",
            "[INFO] serf: EventMemberUpdate: web 1",
            "[INFO] serf: EventMemberFailed: db-3 10.0.0.3",
            "[INFO] agent: Received event: user-event: a: b",
            "[INFO] agent: Received event: query: uptime",
            "[INFO] agent: Received event: member-failed",
            "[INFO] serf: EventMemberReap (forced): db-3 10.0.0.3",
            "[INFO] agent: Received event: member-reap",
            "[INFO] agent: Received event: member-update",
            // Not delivered yet, so it will arrive on the stream.
            "[INFO] serf: EventMemberJoin: new 10.0.0.4",
        ];
        let lines = lines.map(|line| format!("2026/12/22 08:50:03 {line}"));
        let events = extract_events(&lines);
        let events: Vec<_> = events
            .iter()
            .map(|event| (event.kind, &*event.subject))
            .collect();
        let expected = [
            ("member-join", "web 1"),
            ("user", "a: b"),
            ("query", "uptime"),
            ("member-failed", "db-3"),
            ("member-reap", "db-3"),
            ("member-update", "web 1"),
        ];
        assert_eq!(events, expected);
    }

    #[test]
    fn unrelated_and_malformed_lines_are_ignored() {
        for line in [
            "",
            "é",
            "no line of a log",
            "2026/12/22 08:50:03 [INFO] serf: EventMemberOther: x 10.0.0.1",
            "2026/13/22 08:50:03 [INFO] serf: EventMemberUpdate: x",
        ] {
            assert_eq!(parse_line(line), None, "{line}");
        }
    }
}
