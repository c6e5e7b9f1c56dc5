//! Formats the rows and the summary of a request.
//!
//! Each row starts with the node's name and status. If the handler's output spans several lines,
//! the additional lines are indented. Scripts can therefore select rows with `awk`, and handler
//! output cannot pass for another node's row.

use std::time::Duration;

use serde_json::{Value, json};
use unicode_width::UnicodeWidthStr;

use crate::model::{OutcomeStatus, QueryOutcome};
use crate::tools::cli::messages::summarize_names;
use crate::tools::cli::output::{Color, HighlightedLine, pad_to_width};
use crate::tools::cli::printable;
use crate::util::lossless;

/// The width of the status column, which fits the longest status, `unreachable`.
const STATUS_WIDTH: usize = 11;
/// The width of the duration column, which fits an hour.
const DURATION_WIDTH: usize = 7;
/// The number of spaces between two columns.
const COLUMN_GAP_WIDTH: usize = 2;
/// The maximum width of the name column. A longer name misaligns only its own row.
const NAME_WIDTH_MAX: usize = 40;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RowStatus {
    Outcome(OutcomeStatus),
    /// The command has stopped waiting for the node's outcome, or for its gate.
    Unfinished,
    /// The rollout has stopped before the node's batch.
    NotReached,
}

impl RowStatus {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Outcome(status) => status.as_str(),
            Self::Unfinished => "unfinished",
            Self::NotReached => OutcomeStatus::Skipped.as_str(),
        }
    }

    const fn color(self) -> Color {
        use OutcomeStatus::{Left, Ok, Skipped, Unknown};
        match self {
            Self::Outcome(Ok) => Color::Green,
            Self::Outcome(Left | Skipped | Unknown) | Self::Unfinished | Self::NotReached => {
                Color::Yellow
            }
            Self::Outcome(_) => Color::Red,
        }
    }
}

/// The result of the request on one node.
#[derive(Clone)]
pub(crate) struct Row {
    /// This replaces the status of `outcome`.
    pub(crate) status: RowStatus,
    pub(crate) outcome: QueryOutcome,
    /// The time from sending the request until the outcome arrived.
    duration: Option<Duration>,
}

impl Row {
    pub(crate) const fn finished(outcome: QueryOutcome, duration: Option<Duration>) -> Self {
        Self {
            status: RowStatus::Outcome(outcome.status),
            outcome,
            duration,
        }
    }

    pub(crate) fn unfinished(has_acked: bool) -> Self {
        let reason = if has_acked {
            "acknowledged; the handler may still be running, or start later"
        } else {
            "no reply yet; the handler may still start"
        };
        Self {
            status: RowStatus::Unfinished,
            outcome: QueryOutcome::new(OutcomeStatus::Unknown, reason),
            duration: None,
        }
    }

    pub(crate) fn not_reached() -> Self {
        let reason = "the rollout stopped before this node's batch";
        Self {
            status: RowStatus::NotReached,
            outcome: QueryOutcome::new(OutcomeStatus::Skipped, reason),
            duration: None,
        }
    }

    pub(crate) fn has_status(&self, status: OutcomeStatus) -> bool {
        self.status == RowStatus::Outcome(status)
    }

    /// Returns the row with only the last line of its output.
    pub(crate) fn abridged(&self) -> Self {
        let mut row = self.clone();
        let mut lines = self
            .outcome
            .output
            .trim_ascii_end()
            .split(|byte| *byte == b'\n');
        row.outcome.output = lines.next_back().unwrap_or_default().to_vec();
        row.outcome.truncated = false;
        row
    }

    /// Formats the node's name padded to `name_width`, its status, the duration and the details.
    pub(crate) fn format(&self, node: &str, name_width: usize) -> HighlightedLine {
        HighlightedLine {
            before: pad_to_width(&printable::escape_line(node), name_width) + "  ",
            word: self.status.as_str(),
            color: self.status.color(),
            after: self.format_rest(name_width),
        }
    }

    /// Formats what follows the status.
    fn format_rest(&self, name_width: usize) -> String {
        let output = format_output(&self.outcome);
        let mut lines: Vec<&str> = output.lines().collect();
        // A program that fails says why at the end, so that line summarizes the output, which
        // follows in full.
        let headline = match lines[..] {
            [] => "",
            [_, .., last] if !self.has_status(OutcomeStatus::Ok) => last,
            _ => lines.remove(0),
        };
        let padding = STATUS_WIDTH - self.status.as_str().len();
        let duration = self.duration.map(format_seconds).unwrap_or_default();
        let details = join_reason(&self.outcome.reason, headline);
        let mut rest = format!("{:padding$}  {duration:>DURATION_WIDTH$}  {details}", "");
        let indent = name_width + STATUS_WIDTH + DURATION_WIDTH + 3 * COLUMN_GAP_WIDTH;
        for line in lines {
            rest.push_str(&format!("\n{:indent$}{line}", ""));
        }
        rest.trim_end().to_owned()
    }

    pub(crate) fn to_json(&self, node: &str) -> Value {
        let mut json = json!(self.outcome.to_json(node));
        // The JSON printer takes escaped text.
        json["Output"] = lossless::from_bytes(&self.outcome.output).into();
        json["Status"] = self.status.as_str().into();
        json["Seconds"] = json!(
            self.duration
                .map(|duration| duration.as_millis() as f64 / 1e3)
        );
        json
    }
}

/// Formats an outcome's reason and handler output. The result may span several lines.
pub(in crate::tools::cli) fn format_details(outcome: &QueryOutcome) -> String {
    join_reason(&outcome.reason, &format_output(outcome))
}

/// Formats an outcome's status, reason and last line of output, in one line.
pub(crate) fn summarize_outcome(outcome: &QueryOutcome) -> String {
    join_reason(outcome.status.as_str(), &describe_outcome(outcome))
}

/// Like [`summarize_outcome`], without the status.
pub(crate) fn describe_outcome(outcome: &QueryOutcome) -> String {
    let output = format_output(outcome);
    let last_line = output.lines().last().unwrap_or_default();
    join_reason(&outcome.reason, last_line)
}

fn format_output(outcome: &QueryOutcome) -> String {
    // Truncation keeps the end of the output, so the ellipsis goes in front.
    let ellipsis = if outcome.truncated { "..." } else { "" };
    format!(
        "{ellipsis}{}",
        printable::escape_bytes(outcome.output.trim_ascii_end())
    )
}

fn join_reason(reason: &str, output: &str) -> String {
    let separator = if reason.is_empty() || output.is_empty() {
        ""
    } else {
        ": "
    };
    format!("{}{separator}{output}", printable::escape_line(reason))
}

pub(crate) fn format_seconds(duration: Duration) -> String {
    format!("{:.1}s", duration.as_secs_f64())
}

/// The width of a column that holds these node names.
pub(crate) fn column_width<'a>(names: impl Iterator<Item = &'a String>) -> usize {
    let widths = names.map(|name| printable::escape_line(name).width());
    widths.max().unwrap_or_default().min(NAME_WIDTH_MAX)
}

pub(crate) fn count_nodes(count: usize) -> String {
    format!("{count} node{}", if count == 1 { "" } else { "s" })
}

/// Formats a line such as `Total: 3 nodes, 2 ok, 1 failed (web-3) in 1.2s`.
pub(crate) fn format_summary(rows: &[(&str, &Row)], elapsed: Duration) -> String {
    let mut totals = vec![count_nodes(rows.len())];
    let mut statuses = Vec::from_iter(OutcomeStatus::ALL.iter().map(|status| status.as_str()));
    // The skipped nodes stay last, like their rows.
    statuses.insert(statuses.len() - 1, RowStatus::Unfinished.as_str());
    for status in statuses {
        let matching = rows.iter().filter(|(_, row)| row.status.as_str() == status);
        let names: Vec<&str> = matching.map(|(node, _)| *node).collect();
        match names.len() {
            0 => {}
            count if status == OutcomeStatus::Ok.as_str() => totals.push(format!("{count} ok")),
            count => totals.push(format!(
                "{count} {status} ({})",
                summarize_names(names.into_iter())
            )),
        }
    }
    format!(
        "Total: {} in {}",
        totals.join(", "),
        format_seconds(elapsed)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_is_summarized_by_last_line_and_output_cannot_forge_row() {
        let outcome = QueryOutcome::failed("a\nb").with_output(b"first\r\nn2  ok\x1b[2J\n");
        let row = Row::finished(outcome, Some(Duration::from_millis(1500)));
        let expected = [
            "          1.5s  a\\nb: n2  ok\\x1b[2J",
            "                           first",
            "                           n2  ok\\x1b[2J",
        ];
        assert_eq!(row.format_rest(3), expected.join("\n"));
    }
}
