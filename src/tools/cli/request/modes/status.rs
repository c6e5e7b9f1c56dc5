//! `request -status`: prints what each member's handlers of a name are doing, or did last, and
//! names the rollouts that hold the lock.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::agent::local_time::local_now;
use crate::model::{HandledRequest, HandlerState, OutcomeStatus, RequestStatus};
use crate::tools::cli::Result;
use crate::tools::cli::output::{OutputFormat, pad_to_width, to_json};
use crate::tools::cli::printable::{escape_bytes, escape_line};
use crate::tools::cli::request::display::follow::Follower;
use crate::tools::cli::request::link::AgentLink;
use crate::tools::cli::request::link::exchange::{Exchange, News};
use crate::tools::cli::request::link::inspect::{Inspection, inspect};
use crate::tools::cli::request::lock::holders::{Holder, Search};
use crate::tools::cli::request::lock::protocol::build_check;
use crate::tools::cli::request::targets::row::{column_width, count_nodes, format_seconds};
use crate::tools::cli::request::{Command, exit_status};
use crate::util::duration::format_duration;
use crate::util::lossless;

/// How long a member has to report, unless `-timeout` is set. It is short, because a report runs no
/// handler.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Prints the status of these nodes. With `-follow`, first prints the output of the handlers that
/// are running, until they have ended.
pub(crate) fn print_status(
    command: &Command<'_>,
    link: &mut AgentLink,
    nodes: Vec<String>,
) -> Result {
    let request = &command.request;
    let arguments = command.arguments;
    let timeout = arguments
        .timeout
        .map_or(REPORT_TIMEOUT, |_| command.timeout);
    let check = build_check(&request.name, command.timeout);
    let mut search = Search::start(&link.client, &check)?;
    let deadline = Instant::now() + timeout;
    let mut inspections = inspect(link, request, nodes.clone(), deadline)?;
    if arguments.follow {
        let limit = arguments.timeout.map(|_| deadline);
        if follow(command, link, &inspections, limit)? {
            // The members that were idle may have run a handler meanwhile.
            search = Search::start(&link.client, &check)?;
            let deadline = Instant::now() + REPORT_TIMEOUT;
            inspections = inspect(link, request, nodes, deadline)?;
        }
    }
    let holders = search.finish(|| link.check())?;

    let rows = inspections
        .iter()
        .map(|(node, found)| StatusRow::new(node, found));
    let rows = Vec::from_iter(rows);
    let output = if arguments.format == OutputFormat::Json {
        to_json(&json!({
            "Members": Value::from_iter(rows.iter().map(StatusRow::to_json)),
            "Rollouts": Value::from_iter(holders.iter().map(Holder::to_json)),
        }))?
    } else {
        let name_width = column_width(inspections.keys());
        let mut lines = Vec::from_iter(rows.iter().map(|row| row.format(name_width)));
        lines.push(format!("\nTotal: {}", summarize(&rows)));
        for holder in &holders {
            lines.push(format!(
                "The {} holds the lock",
                holder.describe(&request.name)
            ));
        }
        lines.join("\n")
    };
    link.interrupt.print(&output);

    let is_answered = |found: &Inspection| match found {
        Ok(_) => true,
        Err(outcome) => arguments.allow_left && outcome.status == OutcomeStatus::Left,
    };
    exit_status(inspections.values().all(is_answered))
}

/// Follows the handlers that are running, and returns whether there were any.
fn follow(
    command: &Command<'_>,
    link: &mut AgentLink,
    inspections: &BTreeMap<String, Inspection>,
    limit: Option<Instant>,
) -> Result<bool> {
    let mut follower = Follower::new(&command.request, column_width(inspections.keys()));
    for (node, inspection) in inspections {
        if let Ok(status) = inspection
            && let Some(request) = &status.request
            && request.state.is_running()
        {
            follower.attach(node.clone(), status.run, request.ticket);
        }
    }

    let has_attached = !follower.is_idle();
    let mut exchange = Exchange::new();
    while !follower.is_idle() && limit.is_none_or(|limit| Instant::now() < limit) {
        follower.send_polls(&mut exchange, ());
        if let Some(((), News::Answer(answer))) = exchange.next(link)? {
            follower.handle_poll(answer);
        }
        follower.print_lines(|| {});
    }
    Ok(has_attached)
}

/// Formats a text such as `3 nodes, 1 running, 2 ok`.
fn summarize(rows: &[StatusRow<'_>]) -> String {
    let mut counts = BTreeMap::<&str, usize>::new();
    for row in rows {
        *counts.entry(row.status).or_default() += 1;
    }
    let mut totals = vec![count_nodes(rows.len())];
    totals.extend(
        counts
            .iter()
            .map(|(status, count)| format!("{count} {status}")),
    );
    totals.join(", ")
}

struct StatusRow<'a> {
    node: &'a str,
    status: &'static str,
    reason: String,
    request: Option<&'a HandledRequest>,
}

impl<'a> StatusRow<'a> {
    fn new(node: &'a str, inspection: &'a Inspection) -> Self {
        let (status, reason) = match inspection {
            Ok(status) => describe(status),
            Err(outcome) => (outcome.status.as_str(), outcome.reason.clone()),
        };
        let report = inspection.as_ref().ok();
        Self {
            node,
            status,
            reason,
            request: report.and_then(|report| report.request.as_ref()),
        }
    }

    fn format(&self, name_width: usize) -> String {
        let mut age = String::new();
        let mut details = Vec::new();
        let mut last_line = String::new();
        if let Some(request) = self.request {
            age = format_duration(Duration::from_secs(request.age / 1000));
            details.push(format!("from {}", request.sender));
            if request.withheld {
                details.push("payload and output are reserved for root".to_owned());
            } else if request.payload_len > 0 {
                let is_cut = request.payload.len() < request.payload_len;
                let ellipsis = if is_cut { "..." } else { "" };
                let payload = escape_bytes(request.payload.trim_ascii_end());
                details.push(format!("payload '{payload}{ellipsis}'"));
            }
            if !request.state.is_running() {
                let duration = format_seconds(Duration::from_millis(request.took));
                details.push(format!("took {duration}"));
            }
            if !request.output.is_empty() {
                last_line = format!(": {}", escape_bytes(&request.output));
            }
        }
        if !self.reason.is_empty() {
            details.push(self.reason.clone());
        }

        let name = pad_to_width(&escape_line(self.node), name_width);
        let details = details.join(", ") + &last_line;
        let row = format!(
            "{name}  {:11}  {age:>7}  {}",
            self.status,
            escape_line(&details)
        );
        row.trim_end().to_owned()
    }

    fn to_json(&self) -> Value {
        let seconds = |millis: u64| millis as f64 / 1e3;
        let request = self.request;
        let visible = request.filter(|request| !request.withheld);
        // The JSON printer takes escaped text.
        json!({
            "Node": self.node,
            "Status": self.status,
            "Reason": self.reason,
            "Sender": request.map(|request| &request.sender),
            "AgeSeconds": request.map(|request| seconds(request.age)),
            "Seconds": request.map(|request| seconds(request.took)),
            "Payload": visible.map(|request| lossless::from_bytes(&request.payload)),
            "PayloadTruncated": visible.map(|request| request.payload.len() < request.payload_len),
            "LastLine": visible.map(|request| lossless::from_bytes(&request.output)),
        })
    }
}

/// The status of a member that has reported, and its explanation.
fn describe(status: &RequestStatus) -> (&'static str, String) {
    let responder_note = status.responders.map(|load| {
        let count = load.held;
        format!(
            "a responder serves this name, of which the agent keeps no record; unanswered: {count}"
        )
    });
    let Some(request) = &status.request else {
        if let Some(note) = responder_note {
            return ("responder", note);
        }
        let started_at = local_now().saturating_sub(Duration::from_millis(status.uptime));
        let time = started_at.strftime("%F %T");
        return ("none", format!("none since the agent started at {time}"));
    };

    let (word, reason) = match request.state {
        HandlerState::Running => ("running", ""),
        HandlerState::Overdue => ("running", "has outlived its request"),
        HandlerState::Canceled => ("running", "was terminated, but has not ended"),
        HandlerState::Ok => ("ok", ""),
        HandlerState::Failed => ("failed", &*request.reason),
        HandlerState::Unknown => ("unknown", &*request.reason),
    };
    let parts = [reason, responder_note.as_deref().unwrap_or_default()];
    let parts = Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty()));
    (word, parts.join(", "))
}
