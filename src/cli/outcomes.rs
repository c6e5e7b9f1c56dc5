//! `query -outcomes`: prints one row per targeted node as its outcome arrives, followed by a summary.
//!
//! An outcome reports how a query ended on one node, for example that the handler succeeded or failed, or that the
//! node was unreachable.
//!
//! Each row starts with the node's name and status. If the handler's output spans several lines, the additional lines
//! are indented. Scripts can therefore select rows with `awk`, and handler output cannot pass for another node's row.

use std::ops::ControlFlow;

use super::error::CommandError;
use super::output::{OutputFormat, StatusLine, print_line, to_json};
use super::rpc::{QueryReplies, collect_query_replies, rpc_error_with_prefix};
use super::{CliError, Result, fail, printable};
use crate::client::{Client, QueryReply};
use crate::model::{OutcomeStatus, QueryOutcome, QueryRequest};

/// The exit code if the query was sent but did not succeed on every node. Exit code 1 means that the command itself
/// failed.
const PARTIAL_FAILURE_EXIT_CODE: u8 = 2;
/// The width of the status column, which fits the longest status, `unreachable`.
const STATUS_WIDTH: usize = 11;
/// The number of spaces between two columns.
const COLUMN_GAP_WIDTH: usize = 2;
/// The maximum width of the name column. A longer name misaligns only its own row.
const NAME_WIDTH_MAX: usize = 40;

/// Sends the query and prints each node's outcome. With JSON output, nothing is printed until the query completes.
pub(super) fn run(client: &mut Client, request: &QueryRequest, format: OutputFormat) -> Result {
    check_agent_supports_outcomes(client)?;
    let progress = StatusLine::new();
    let mut name_width = 0;
    let replies = collect_query_replies(client, request, |reply, replies| {
        match reply {
            Some(QueryReply::Targets { nodes }) => {
                let widths = nodes.iter().map(|node| node.chars().count());
                name_width = widths.max().unwrap_or_default().min(NAME_WIDTH_MAX);
            }
            Some(QueryReply::Outcome { from, outcome }) if format == OutputFormat::Text => {
                progress.clear();
                print_line(&format_row(from, outcome, name_width));
            }
            _ => {}
        }
        if !replies.targets.is_empty() {
            let finished_count = replies.outcomes.len();
            let target_count = replies.targets.len().max(finished_count);
            progress.show(&format!(
                "{finished_count} of {target_count} nodes finished"
            ));
        }
        ControlFlow::Continue(())
    })?;
    drop(progress);
    match format {
        OutputFormat::Text => print_line(&format!("\n{}", format_summary(&replies))),
        OutputFormat::Json => {
            let rows = replies.outcomes.iter();
            let rows: Vec<_> = rows.map(|(node, outcome)| outcome.to_json(node)).collect();
            let mut json = replies.to_json();
            json["Outcomes"] = serde_json::json!(rows);
            print_line(&to_json(&json)?);
        }
    }
    check_outcomes(&replies)
}

/// Fails unless the agent is a serfling agent. A Serf agent would run the query without reporting outcomes, so this
/// check comes before the query is sent.
fn check_agent_supports_outcomes(client: &mut Client) -> Result {
    let stats = client
        .stats()
        .map_err(rpc_error_with_prefix("Error querying agent"))?;
    // Only serfling agents include a `gossip` section in their stats.
    if stats.contains_key("gossip") {
        return Ok(());
    }
    fail(CommandError::OutcomesUnsupported)
}

/// Converts the outcomes into the command's result, which is a success only if every target reported success.
fn check_outcomes(replies: &QueryReplies) -> Result {
    if replies.targets.is_empty() {
        return fail(CommandError::MissingTargets);
    }
    // Outcomes can be missing because the agent drops records when a client reads too slowly.
    let unreported_nodes = replies.targets.iter();
    let unreported_nodes: Vec<String> = unreported_nodes
        .filter(|node| !replies.outcomes.contains_key(*node))
        .cloned()
        .collect();
    if !unreported_nodes.is_empty() {
        return fail(CommandError::MissingOutcomes(unreported_nodes));
    }
    let mut outcomes = replies.outcomes.values();
    if outcomes.all(|outcome| outcome.status == OutcomeStatus::Ok) {
        return Ok(());
    }
    Err(CliError::ExitCode(PARTIAL_FAILURE_EXIT_CODE))
}

/// Formats an outcome's reason and handler output. The result may span several lines.
pub(super) fn format_details(outcome: &QueryOutcome) -> String {
    let reason = printable::escape_line(&outcome.reason);
    let output = printable::escape_bytes(outcome.output.trim_ascii_end());
    let separator = if reason.is_empty() || output.is_empty() {
        ""
    } else {
        ": "
    };
    // Truncation keeps the end of the output, so the ellipsis goes in front.
    let ellipsis = if outcome.truncated { "..." } else { "" };
    format!("{reason}{separator}{ellipsis}{output}")
}

/// Formats one node's row: its name padded to `name_width`, its status, and the details.
fn format_row(node: &str, outcome: &QueryOutcome, name_width: usize) -> String {
    let (node, status) = (printable::escape_line(node), outcome.status);
    // Align continuation lines with the details column.
    let indent = format!(
        "\n{:1$}",
        "",
        name_width + STATUS_WIDTH + 2 * COLUMN_GAP_WIDTH
    );
    let indented_details = format_details(outcome)
        .lines()
        .collect::<Vec<_>>()
        .join(&indent);
    let row = format!("{node:name_width$}  {status:STATUS_WIDTH$}  {indented_details}");
    row.trim_end().to_owned()
}

/// Formats a line such as `Total: 3 nodes, 2 ok, 1 failed`.
fn format_summary(replies: &QueryReplies) -> String {
    let node_count = replies.outcomes.len();
    let mut totals = vec![format!(
        "{node_count} node{}",
        if node_count == 1 { "" } else { "s" }
    )];
    for status in OutcomeStatus::ALL {
        let outcomes = replies.outcomes.values();
        let count = outcomes.filter(|outcome| outcome.status == *status).count();
        if count > 0 {
            totals.push(format!("{count} {status}"));
        }
    }
    format!("Total: {}", totals.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handler_output_cannot_forge_row_or_control_terminal() {
        let outcome = QueryOutcome::failed("a\nb").with_output(b"first\r\nn2  ok\x1b[2J\n");
        assert_eq!(
            format_row("n1", &outcome, 3),
            "n1   failed       a\\nb: first\n                  n2  ok\\x1b[2J"
        );
    }

    #[test]
    fn success_requires_outcome_from_every_target() {
        let mut replies = QueryReplies::default();
        assert!(matches!(
            check_outcomes(&replies),
            Err(CliError::Failed(CommandError::MissingTargets))
        ));
        replies.targets = vec!["n1".into(), "n2".into()];
        replies.outcomes.insert("n1".into(), QueryOutcome::ok());
        assert!(matches!(
            check_outcomes(&replies),
            Err(CliError::Failed(CommandError::MissingOutcomes(_)))
        ));
        replies.outcomes.insert("n2".into(), QueryOutcome::ok());
        assert!(check_outcomes(&replies).is_ok());
    }
}
