//! Prints the rows of a request as they arrive, and then its summary or its JSON document.
//!
//! Standard output has only the rows, the summary and the advice on a retry. Everything else goes
//! to standard error.

use std::io::IsTerminal;
use std::time::Duration;

use serde_json::Value;

use super::retry::RetryAdvice;
use crate::tools::cli::Result;
use crate::tools::cli::messages::summarize_names;
use crate::tools::cli::output::{OutputFormat, print_error, to_json};
use crate::tools::cli::printable::escape_line;
use crate::tools::cli::request::interrupt::Interrupt;
use crate::tools::cli::request::targets::row::{Row, column_width, format_summary};
use crate::tools::cli::request::targets::{Report, Target, Targets};

pub(crate) struct Printer {
    format: OutputFormat,
    pub(crate) name_width: usize,
    interrupt: Interrupt,
}

impl Printer {
    pub(crate) fn new(format: OutputFormat, targets: &Targets, interrupt: Interrupt) -> Self {
        Self {
            format,
            name_width: column_width(targets.all().iter().map(|target| &target.name)),
            interrupt,
        }
    }

    pub(crate) fn print_report(&self, targets: &Targets, report: Report) {
        match report {
            Report::Row(index) => {
                if let Some(row) = targets[index].row()
                    && self.format == OutputFormat::Text
                {
                    let target = &targets[index];
                    // A terminal has just shown the whole output.
                    let line = if target.is_followed && std::io::stdout().is_terminal() {
                        row.abridged().format(&target.name, self.name_width)
                    } else {
                        row.format(&target.name, self.name_width)
                    };
                    self.interrupt.print_highlighted(&line);
                }
            }
            Report::LateFailure(index) => {
                if let Some(row) = targets[index].row() {
                    print_error(&format!(
                        "Error: {} is no longer ok, but {}: {}",
                        escape_line(&targets[index].name),
                        row.status.as_str(),
                        escape_line(&row.outcome.reason)
                    ));
                }
            }
            Report::Warning(text) => print_error(&format!("Warning: {text}")),
        }
    }

    /// Prints the summary, or the object `json` with the outcomes added. All targets must have
    /// ended.
    pub(crate) fn print_conclusion(
        &self,
        targets: &Targets,
        mut json: Value,
        advice: RetryAdvice<'_>,
        elapsed: Duration,
    ) -> Result {
        let mut rows = Vec::from_iter(targets.all().iter().filter_map(named_row));
        rows.sort_by_key(|(node, _)| *node);

        if self.format == OutputFormat::Text {
            let separator = if rows.is_empty() { "" } else { "\n" };
            let summary = format_summary(&rows, elapsed);
            self.interrupt
                .print(&format!("{separator}{summary}{}", advice.format()));
        } else {
            json["Outcomes"] = rows.iter().map(|(node, row)| row.to_json(node)).collect();
            json["Retry"] = advice.command.into();
            self.interrupt.print(&to_json(&json)?);
        }
        warn_of_truncation(targets);
        Ok(())
    }
}

fn named_row(target: &Target) -> Option<(&str, &Row)> {
    Some((&target.name, target.row()?))
}

fn warn_of_truncation(targets: &Targets) {
    let is_truncated = |target: &&Target| {
        !target.is_followed && target.row().is_some_and(|row| row.outcome.truncated)
    };
    let truncated = targets.all().iter().filter(is_truncated);
    let names = summarize_names(truncated.map(|target| target.name.as_str()));
    if !names.is_empty() {
        print_error(&format!(
            "Warning: only the end of the output has arrived from {names}, because it exceeds the member's query_response_size_limit. Raise that limit, or use -follow to get the output of a script."
        ));
    }
}
