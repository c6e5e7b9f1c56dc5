//! `query -outcomes`: prints one row per targeted node as its outcome arrives, followed by a summary.
//!
//! A row starts in the first column with the node's name and its status, and further lines of output are indented. Scripts
//! can therefore select rows with `awk`, and no handler output can forge a row.

use std::ops::ControlFlow;

use super::error::CommandError;
use super::output::{Format, Progress, print, to_json};
use super::rpc::{QueryReplies, ask, call_failed};
use super::{CliError, Result, fail, printable};
use crate::client::{Client, QueryReply};
use crate::model::{OutcomeStatus, QueryOutcome, QueryRequest};

/// The exit status if the query was sent but did not succeed on every node. Status 1 remains for errors of the command.
const NOT_ALL_OK: u8 = 2;
/// The width of the status column: that of `unreachable`.
const STATUS_WIDTH: usize = 11;
/// The maximum width of the name column. Longer names shift their own row only.
const NAME_WIDTH_MAX: usize = 40;

/// Sends a query that requests outcomes, and prints them.
pub(super) fn run(client: &mut Client, request: &QueryRequest, format: Format) -> Result {
    check_agent(client)?;
    let progress = Progress::new();
    let mut name_width = 0;
    let answers = ask(client, request, |reply, answers| {
        match reply {
            Some(QueryReply::Targets { nodes }) => {
                let widths = nodes.iter().map(|node| node.chars().count());
                name_width = widths.max().unwrap_or_default().min(NAME_WIDTH_MAX);
            }
            Some(QueryReply::Outcome { from, outcome }) if format == Format::Text => {
                progress.clear();
                print(&row(from, outcome, name_width));
            }
            _ => {}
        }
        if !answers.targets.is_empty() {
            let finished = answers.outcomes.len();
            let total = answers.targets.len().max(finished);
            progress.show(&format!("{finished} of {total} nodes finished"));
        }
        ControlFlow::Continue(())
    })?;
    drop(progress);
    match format {
        Format::Text => print(&format!("\n{}", summary(&answers))),
        Format::Json => {
            let rows = answers.outcomes.iter();
            let rows: Vec<_> = rows.map(|(node, outcome)| outcome.row(node)).collect();
            let mut json = answers.to_json();
            json["Outcomes"] = serde_json::json!(rows);
            print(&to_json(&json)?);
        }
    }
    verdict(&answers)
}

/// Rejects a Serf agent before the query is sent, because it would run the query without reporting outcomes.
fn check_agent(client: &mut Client) -> Result {
    let stats = client
        .stats()
        .map_err(call_failed("Error querying agent"))?;
    // Only serfling has this section.
    if stats.contains_key("gossip") {
        return Ok(());
    }
    fail(CommandError::OutcomesUnsupported)
}

/// Succeeds only if every target is known to have succeeded.
fn verdict(answers: &QueryReplies) -> Result {
    if answers.targets.is_empty() {
        return fail(CommandError::MissingTargets);
    }
    // The agent drops records for a client that reads too slowly.
    let missing = answers.targets.iter();
    let missing: Vec<String> = missing
        .filter(|node| !answers.outcomes.contains_key(*node))
        .cloned()
        .collect();
    if !missing.is_empty() {
        return fail(CommandError::MissingOutcomes(missing));
    }
    let mut outcomes = answers.outcomes.values();
    if outcomes.all(|outcome| outcome.status == OutcomeStatus::Ok) {
        return Ok(());
    }
    Err(CliError::Code(NOT_ALL_OK))
}

/// The reason and the output of an outcome, possibly on several lines.
pub(super) fn details(outcome: &QueryOutcome) -> String {
    let reason = printable::line(&outcome.reason);
    let output = printable::bytes(outcome.output.trim_ascii_end());
    let separator = if reason.is_empty() || output.is_empty() {
        ""
    } else {
        ": "
    };
    let ellipsis = if outcome.truncated { "..." } else { "" };
    format!("{reason}{separator}{ellipsis}{output}")
}

fn row(node: &str, outcome: &QueryOutcome, name_width: usize) -> String {
    let (node, status) = (printable::line(node), outcome.status);
    let indent = format!("\n{:1$}", "", name_width + STATUS_WIDTH + 4);
    let details = details(outcome).lines().collect::<Vec<_>>().join(&indent);
    let row = format!("{node:name_width$}  {status:STATUS_WIDTH$}  {details}");
    row.trim_end().to_owned()
}

/// A line such as `Total: 3 nodes, 2 ok, 1 failed`.
fn summary(answers: &QueryReplies) -> String {
    let total = answers.outcomes.len();
    let mut parts = vec![format!("{total} node{}", if total == 1 { "" } else { "s" })];
    for status in OutcomeStatus::ALL {
        let outcomes = answers.outcomes.values();
        let count = outcomes.filter(|outcome| outcome.status == *status).count();
        if count > 0 {
            parts.push(format!("{count} {status}"));
        }
    }
    format!("Total: {}", parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handler_output_cannot_forge_a_row_or_control_the_terminal() {
        let outcome = QueryOutcome::failed("a\nb").with_output(b"first\r\nn2  ok\x1b[2J\n");
        assert_eq!(
            row("n1", &outcome, 3),
            "n1   failed       a\\nb: first\n                  n2  ok\\x1b[2J"
        );
    }

    #[test]
    fn target_without_an_outcome_is_an_error() {
        let mut answers = QueryReplies::default();
        assert!(matches!(
            verdict(&answers),
            Err(CliError::Failed(CommandError::MissingTargets))
        ));
        answers.targets = vec!["n1".into(), "n2".into()];
        answers.outcomes.insert("n1".into(), QueryOutcome::ok());
        assert!(matches!(
            verdict(&answers),
            Err(CliError::Failed(CommandError::MissingOutcomes(_)))
        ));
        answers.outcomes.insert("n2".into(), QueryOutcome::ok());
        assert!(verdict(&answers).is_ok());
    }
}
