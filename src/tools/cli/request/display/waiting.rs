//! Shows which nodes the command is waiting for: in a status line on a terminal, and otherwise in
//! an occasional line on standard error, so that the log of a CI job explains a long silence.

use std::time::{Duration, Instant};

use crate::model::{MemberStatus, OutcomeStatus};
use crate::tools::cli::messages::summarize_names;
use crate::tools::cli::output::{print_error, supports_escapes, wait_until_writable};
use crate::tools::cli::printable::escape_line;
use crate::tools::cli::request::rollout::Obstacle;
use crate::tools::cli::request::targets::row::{describe_outcome, summarize_outcome};
use crate::tools::cli::rpc::POLL_INTERVAL;
use crate::tools::cli::status_line::StatusLine;

/// Without a terminal, the interval between lines doubles within these bounds.
const LINE_INTERVAL_MIN: Duration = Duration::from_secs(5);
const LINE_INTERVAL_MAX: Duration = Duration::from_secs(60);

pub(crate) struct WaitIndicator {
    status_line: StatusLine,
    started_at: Instant,
    next_update_at: Instant,
    /// How long after the start the next line is due, or `None` on a terminal.
    next_line_after: Option<Duration>,
}

impl WaitIndicator {
    pub(crate) fn new() -> Self {
        let next_line_after = if supports_escapes(&std::io::stderr()) {
            None
        } else {
            Some(LINE_INTERVAL_MIN)
        };
        Self {
            status_line: StatusLine::new(),
            started_at: Instant::now(),
            next_update_at: Instant::now(),
            next_line_after,
        }
    }

    /// Shows a text such as `2 of 3 nodes finished, waiting for web-3`, where `state` is the part
    /// before the comma.
    pub(crate) fn show<'a>(&mut self, state: &str, awaited: impl Iterator<Item = &'a String>) {
        self.show_with_cause(state, awaited, || None);
    }

    /// `cause` returns one of the nodes and why it is not done, if that is known.
    pub(crate) fn show_with_cause<'a>(
        &mut self,
        state: &str,
        awaited: impl Iterator<Item = &'a String>,
        cause: impl FnOnce() -> Option<(&'a str, Obstacle<'a>)>,
    ) {
        // Listing the names takes time in proportion to their number.
        let now = Instant::now();
        if now < self.next_update_at {
            return;
        }
        self.next_update_at = now + POLL_INTERVAL;
        let names = Vec::from_iter(awaited.map(String::as_str));
        // A reader that has stalled must not hold up the command.
        if names.is_empty() || !wait_until_writable(&std::io::stderr(), Duration::ZERO) {
            return;
        }
        let list = summarize_names(names.iter().copied());
        let text = format!("{state}, waiting for {list}");
        let Some(due_after) = self.next_line_after else {
            return match cause() {
                Some(cause) => self.redraw_with_cause(state, &names, cause),
                None => self.status_line.show(&text),
            };
        };

        let elapsed = self.started_at.elapsed();
        if due_after <= elapsed {
            self.next_line_after = Some(elapsed + elapsed.min(LINE_INTERVAL_MAX));
            let cause = cause().map_or_else(String::new, |(node, obstacle)| {
                let node = escape_line(node);
                match obstacle {
                    Obstacle::Status(status) => format!("; {node} is {}", describe_status(status)),
                    Obstacle::Refusal(outcome) => {
                        format!("; {node} {}", summarize_outcome(outcome))
                    }
                }
            });
            print_error(&format!("{text} ({}s){cause}", elapsed.as_secs()));
        }
    }

    /// Shows the cause after the names. If the terminal has no room for both, the other nodes are
    /// only counted.
    fn redraw_with_cause(
        &self,
        state: &str,
        names: &[&str],
        (node, obstacle): (&str, Obstacle<'_>),
    ) {
        let cause = match obstacle {
            Obstacle::Status(status) => describe_status(status),
            // The health check fails during every restart, so the word `failed` would mislead.
            Obstacle::Refusal(outcome) if outcome.status == OutcomeStatus::Failed => {
                describe_outcome(outcome)
            }
            Obstacle::Refusal(outcome) => summarize_outcome(outcome),
        };
        let list = summarize_names(names.iter().copied());
        let full_line = format!("{state}, waiting for {list}; {node}: {cause}");
        let line = match names.len() - 1 {
            0 => format!("{state}, waiting for {node}: {cause}"),
            _ if self.status_line.has_room_for(&full_line) => full_line,
            other_count => format!("{state}, waiting for {node} and {other_count} more: {cause}"),
        };
        self.status_line.show(&line);
    }

    /// Shows on a terminal how much of a pause is left.
    pub(crate) fn show_pause(&self, remaining: Duration) {
        self.status_line
            .show(&format!("Waiting for {}s", remaining.as_secs() + 1));
    }

    /// Erases the status line. Call this before printing a row.
    pub(crate) fn clear(&self) {
        self.status_line.clear();
    }
}

fn describe_status(status: Option<MemberStatus>) -> String {
    match status {
        Some(status) => format!("listed as {}", status.as_str()),
        None => "no longer a member".to_owned(),
    }
}
