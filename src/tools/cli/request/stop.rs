//! `request -stop`: stops the running rollouts of a name, and says what has become of each.

use serde_json::Value;

use super::agent_link::AgentLink;
use super::holders::{Search, StopResult, stop};
use super::lock::build_check;
use crate::model::QueryParams;
use crate::tools::cli::Result;
use crate::tools::cli::output::{OutputFormat, print_line};
use crate::tools::cli::printable::escape_line;

pub(super) struct StopReport {
    /// The value of `Rollouts` in the JSON output.
    pub(super) rollouts: Vec<Value>,
    /// Whether none of the rollouts continues.
    pub(super) is_complete: bool,
}

/// There can be several rollouts after `-force` or a partition. Each is stopped as soon as it is
/// found, so that a silent member does not let it start another batch.
pub(super) fn stop_rollouts(
    link: &mut AgentLink,
    request: &QueryParams,
    format: OutputFormat,
) -> Result<StopReport> {
    let print = |line: String| {
        if format == OutputFormat::Text {
            print_line(&line);
        }
    };
    let name = &request.name;
    let mut report = StopReport {
        rollouts: Vec::new(),
        is_complete: true,
    };
    let check = build_check(name, request.timeout.unwrap_or_default());
    let mut search = Search::start(link, &check)?;
    while let Some(mut holder) = search.next(link)? {
        let result = stop(link, name, &mut holder)?;
        let rollout = holder.describe(name);
        let (status, line) = match result {
            StopResult::Stopped => ("stopped", format!("Stopped the {rollout}")),
            StopResult::Ended => ("ended", format!("The {rollout} has ended by itself")),
            StopResult::Failed(reason) => {
                report.is_complete = false;
                ("running", format!("Could not stop the {rollout}: {reason}"))
            }
        };
        print(line);
        let mut json = holder.to_json();
        json["Status"] = status.into();
        report.rollouts.push(json);
    }
    if report.rollouts.is_empty() {
        print(format!("No rollout of '{}' is running", escape_line(name)));
    }
    Ok(report)
}
