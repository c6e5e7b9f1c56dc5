//! `request -stop`: stops the running rollouts of a name, and says what has become of each.
//!
//! The order to stop names the rollout's ID, so an order that arrives late cannot hit the rollback.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::model::{Member, MemberStatus, OutcomeStatus, QueryOutcome, QueryParams};
use crate::tools::cli::error::CommandError;
use crate::tools::cli::messages::summarize_names;
use crate::tools::cli::output::{OutputFormat, print_error, print_line};
use crate::tools::cli::printable::escape_line;
use crate::tools::cli::request::link::AgentLink;
use crate::tools::cli::request::lock::holders::{Holder, Search};
use crate::tools::cli::request::lock::protocol::{
    LockState, STOPPING, build_check, encode_stop_order,
};
use crate::tools::cli::rpc::POLL_INTERVAL;
use crate::tools::cli::{Result, fail};

/// How long a rollout may take to get the lock, to withdraw its requests and to end.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct StopReport {
    /// The value of `Rollouts` in the JSON output.
    pub(crate) rollouts: Vec<Value>,
    /// Whether none of the rollouts continues. If none was found, whether all members have
    /// responded.
    pub(crate) is_complete: bool,
}

/// Stops all rollouts of the request's name. There can be several after `-force` or a partition.
/// Each rollout is stopped as soon as it is found, so that it cannot start another batch while the
/// search waits for a silent member.
pub(crate) fn stop_rollouts(
    link: &AgentLink,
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
    let mut search = Search::start(&link.client, &check)?;
    while let Some(mut holder) = search.next(|| link.check())? {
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

/// Warns that the search has missed the members that are not alive. A rollout outlasts a restart of
/// its agent, but cannot be found while the agent is down.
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

/// What has become of a rollout that was to be stopped.
enum StopResult {
    Stopped,
    /// It has ended before the order arrived, or before it had got the lock.
    Ended,
    /// It may continue, for this reason.
    Failed(&'static str),
}

/// Stops a rollout, and waits until it has released the lock. Fills in the ID of a holder that was
/// still starting.
fn stop(link: &AgentLink, name: &str, holder: &mut Holder) -> Result<StopResult> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    let mut has_accepted = false;
    while Instant::now() < deadline {
        let mut order = build_check(name, QueryParams::REQUEST_TIMEOUT);
        order.filter_nodes = vec![holder.node.clone()];
        order.payload = match holder.state {
            Some(LockState::Running { id, .. }) => Some(encode_stop_order(id)),
            Some(LockState::Starting) => None,
            None => break,
        };
        let mut search = Search::start(&link.client, &order)?;
        let Some((_, outcome)) = search.next_outcome(|| link.check())? else {
            break;
        };

        if outcome == QueryOutcome::reserved_for_root() {
            return fail(CommandError::StopReserved);
        }
        let is_gone = match outcome.status {
            OutcomeStatus::NoHandler => true,
            OutcomeStatus::Ok if outcome.output == STOPPING => {
                has_accepted = true;
                false
            }
            // The lock has passed to another rollout.
            OutcomeStatus::Ok if order.payload.is_some() => true,
            OutcomeStatus::Ok => {
                holder.state = LockState::decode(&outcome.output);
                false
            }
            _ => false,
        };
        match (is_gone, has_accepted) {
            (true, true) => return Ok(StopResult::Stopped),
            (true, false) => return Ok(StopResult::Ended),
            (false, _) => link.pause(POLL_INTERVAL)?,
        }
    }
    Ok(StopResult::Failed(if has_accepted {
        "it has accepted the order, but has not ended yet"
    } else {
        "its command is suspended or unreachable; end it with kill"
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// [`stop`] recognizes the refusal by all of its fields, and the member that refuses may run
    /// another version.
    #[test]
    fn refusal_matches_released_format() {
        let reason = "reserved for root; use sudo or a token (rpc_auth), or define a query:NAME handler for what any user may call";
        let released = QueryOutcome::new(OutcomeStatus::Rejected, reason);
        assert_eq!(QueryOutcome::reserved_for_root(), released);
    }
}
