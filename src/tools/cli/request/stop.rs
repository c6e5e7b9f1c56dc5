//! `request -stop`: stops the running rollouts of a name, and says what has become of each.

use serde_json::Value;

use super::agent_link::AgentLink;
use super::holders::{Search, StopResult, stop};
use super::lock::build_check;
use crate::model::{Member, MemberStatus, QueryParams};
use crate::tools::cli::Result;
use crate::tools::cli::messages::summarize_names;
use crate::tools::cli::output::{OutputFormat, print_error, print_line};
use crate::tools::cli::printable::escape_line;

pub(super) struct StopReport {
    /// The value of `Rollouts` in the JSON output.
    pub(super) rollouts: Vec<Value>,
    /// Whether none of the rollouts continues. If none was found, whether all members have
    /// responded.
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
    if !report.rollouts.is_empty() {
        return Ok(report);
    }
    let name = escape_line(name);
    report.is_complete = search.has_heard_all();
    print(if report.is_complete {
        format!("No rollout of '{name}' is running")
    } else {
        format!("No rollout of '{name}' was found on the members that have responded")
    });
    warn_of_departed_members(link)?;
    Ok(report)
}

/// A rollout outlasts a restart of its agent, but cannot be found meanwhile.
fn warn_of_departed_members(link: &AgentLink) -> Result {
    let members = link.client.members().wait()?;
    let departed = members
        .iter()
        .filter(|member| member.status() != MemberStatus::Alive);
    let names = Vec::from_iter(departed.map(Member::name));
    if !names.is_empty() {
        print_error(&format!(
            "Warning: a rollout goes unnoticed while its agent is down, and continues if that returns: {}",
            summarize_names(names.into_iter())
        ));
    }
    Ok(())
}
