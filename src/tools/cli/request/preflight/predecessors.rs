//! Lets a rollout wait for its *predecessors*: the handlers of its name that are running when it
//! starts, usually because an earlier rollout was interrupted.
//!
//! The lock ends with its command, but a handler does not. Without this wait, the rollback would
//! take one member out of service while the old handler still has another.
//!
//! Invariant: the rollout waits only for the requests that a member had accepted at the first
//! inspection, so steady traffic cannot starve a rollout.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::model::{HandlerState, OutcomeStatus, QueryParams};
use crate::tools::cli::error::CommandError;
use crate::tools::cli::messages::summarize_names;
use crate::tools::cli::output::print_error;
use crate::tools::cli::printable::escape_line;
use crate::tools::cli::request::display::waiting::WaitIndicator;
use crate::tools::cli::request::link::AgentLink;
use crate::tools::cli::request::link::inspect::{Inspection, inspect};
use crate::tools::cli::request::lock::protocol::check_timeout;
use crate::tools::cli::{Result, fail};
use crate::util::lossless;

const INSPECTION_INTERVAL: Duration = Duration::from_millis(200);

/// The requests that a member had accepted at the first inspection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Work {
    run: u64,
    newest_ticket: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Free,
    Busy(Work),
    /// The handler may never end, and the operator has given up on it or seen it time out.
    Abandoned,
    Silent,
}

/// Decides whether to wait for a member. `earlier` is the work that the first inspection has found,
/// or `None` during the first inspection.
fn judge(inspection: &Inspection, earlier: Option<Work>) -> Verdict {
    let status = match inspection {
        Ok(status) => status,
        Err(outcome) => {
            // Keep waiting for a busy member that falls silent, unless it is down or has left. A
            // deployment can stall its member for longer than one inspection waits.
            let is_gone = matches!(outcome.status, OutcomeStatus::Down | OutcomeStatus::Left);
            return match earlier {
                Some(work) if !is_gone => Verdict::Busy(work),
                _ => Verdict::Silent,
            };
        }
    };
    let work = earlier.unwrap_or(Work {
        run: status.run,
        newest_ticket: status.last_ticket,
    });
    if work.run != status.run {
        return Verdict::Free;
    }

    let is_awaited = |ticket: u64| ticket <= work.newest_ticket;
    let handled = status.request.as_ref();
    let handled = handled.filter(|request| is_awaited(request.ticket));
    let state = handled.map(|request| request.state);
    let load = status.responders.unwrap_or_default();
    // Keep waiting for a handler whose request expires during the wait. That always happens to a
    // long handler if the earlier request had the same timeout as this rollout.
    let is_overdue = earlier.is_some() && state == Some(HandlerState::Overdue);
    let is_running = is_overdue || state == Some(HandlerState::Running);
    if is_running || load.operator_ticket.is_some_and(is_awaited) {
        Verdict::Busy(work)
    } else if state.is_some_and(HandlerState::is_running) || load.canceled > 0 {
        Verdict::Abandoned
    } else {
        Verdict::Free
    }
}

/// Waits until no predecessor runs on `members`, for at most the timeout of `request`.
/// `cancel_command` formats the command that cancels the request on some nodes.
pub(crate) fn wait_for_predecessors(
    link: &mut AgentLink,
    request: &QueryParams,
    members: Vec<String>,
    cancel_command: impl Fn(&[String]) -> String,
) -> Result {
    let name = escape_line(&request.name);
    let timeout = request.timeout.unwrap_or_default();
    let deadline = Instant::now() + timeout;
    let mut awaited = BTreeMap::new();
    let own_node = find_own_node(&request.name);
    let mut nodes = members;
    nodes.retain(|node| Some(node) != own_node.as_ref());
    let mut indicator = WaitIndicator::new();
    loop {
        let inspections = link.retry(deadline, |link| {
            let deadline = Instant::now() + check_timeout(timeout);
            inspect(link, request, nodes.clone(), deadline)
        })?;
        let is_first_look = awaited.is_empty();
        let mut verdicts = Vec::new();
        for (node, inspection) in &inspections {
            let verdict = judge(inspection, awaited.remove(node));
            if let Verdict::Busy(work) = verdict {
                awaited.insert(node.clone(), work);
            }
            verdicts.push((node.as_str(), verdict));
        }
        indicator.clear();
        print_warnings(&name, &verdicts, &cancel_command);

        nodes = awaited.keys().cloned().collect();
        if nodes.is_empty() {
            return Ok(());
        }
        if is_first_look {
            print_error(&format!(
                "Waiting for the handlers of '{name}' that are still running on {}. To cancel them:\n  {}",
                summarize_names(nodes.iter().map(String::as_str)),
                cancel_command(&nodes)
            ));
        }
        if Instant::now() >= deadline {
            let name = request.name.clone();
            return fail(CommandError::PredecessorsRunning { name, nodes });
        }
        indicator.show("Not started", nodes.iter());
        link.pause(INSPECTION_INTERVAL)?;
    }
}

/// The member whose handler of this name has started the command, if any. The rollout must not wait
/// for that handler, because the handler waits for the rollout.
fn find_own_node(name: &str) -> Option<String> {
    let variable = |name| {
        let value = std::env::var_os(name)?;
        Some(lossless::from_bytes(value.as_encoded_bytes()).into_owned())
    };
    let is_in_handler = variable("SERF_REQUEST").is_some() && variable("SERF_QUERY_NAME")? == name;
    variable("SERF_SELF_NAME").filter(|_| is_in_handler)
}

/// Names the members that are not awaited, although a handler may be running there.
fn print_warnings(
    name: &str,
    verdicts: &[(&str, Verdict)],
    cancel_command: impl Fn(&[String]) -> String,
) {
    for (kind, text) in [
        (
            Verdict::Abandoned,
            "that have outlived their request or been canceled, but are still running on",
        ),
        (Verdict::Silent, "on members that do not report them:"),
    ] {
        let matching = verdicts.iter().filter(|(_, verdict)| *verdict == kind);
        let nodes = Vec::from_iter(matching.map(|(node, _)| (*node).to_owned()));
        if nodes.is_empty() {
            continue;
        }
        let names = summarize_names(nodes.iter().map(String::as_str));
        let mut warning = format!("Warning: not waiting for handlers of '{name}' {text} {names}");
        if kind == Verdict::Abandoned {
            warning += &format!(". To cancel them:\n  {}", cancel_command(&nodes));
        }
        print_error(&warning);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{HandledRequest, QueryOutcome, RequestStatus, ResponderLoad};

    const WORK: Work = Work {
        run: 1,
        newest_ticket: 5,
    };

    fn script(run: u64, ticket: u64, state: HandlerState) -> RequestStatus {
        let request = HandledRequest {
            ticket,
            state,
            ..HandledRequest::default()
        };
        RequestStatus {
            run,
            last_ticket: ticket.max(5),
            request: Some(request),
            ..RequestStatus::default()
        }
    }

    fn responder(operator_ticket: Option<u64>, canceled: usize) -> RequestStatus {
        let load = ResponderLoad {
            held: 9,
            operator_ticket,
            canceled,
        };
        RequestStatus {
            run: 1,
            last_ticket: 5,
            responders: Some(load),
            ..RequestStatus::default()
        }
    }

    #[test]
    fn only_the_work_of_the_first_look_is_awaited() {
        use HandlerState::{Canceled, Failed, Overdue, Running};
        for (status, earlier, verdict) in [
            (script(1, 5, Running), None, Verdict::Busy(WORK)),
            (script(1, 5, Running), Some(WORK), Verdict::Busy(WORK)),
            (script(1, 6, Running), Some(WORK), Verdict::Free),
            (script(2, 1, Running), Some(WORK), Verdict::Free),
            (script(1, 5, Failed), Some(WORK), Verdict::Free),
            (script(1, 5, Overdue), Some(WORK), Verdict::Busy(WORK)),
            (script(1, 5, Overdue), None, Verdict::Abandoned),
            (script(1, 5, Canceled), None, Verdict::Abandoned),
            // The request 5 is waiting.
            (script(1, 4, Running), None, Verdict::Busy(WORK)),
            (responder(None, 0), None, Verdict::Free),
            (responder(None, 1), None, Verdict::Abandoned),
            (responder(Some(3), 0), None, Verdict::Busy(WORK)),
            (responder(Some(5), 1), Some(WORK), Verdict::Busy(WORK)),
            (responder(Some(6), 0), Some(WORK), Verdict::Free),
        ] {
            assert_eq!(judge(&Ok(status.clone()), earlier), verdict, "{status:?}");
        }
    }

    #[test]
    fn silent_member_is_awaited_only_if_it_was_busy_and_is_still_alive() {
        for (status, earlier, verdict) in [
            (OutcomeStatus::NoHandler, None, Verdict::Silent),
            (OutcomeStatus::Unreachable, None, Verdict::Silent),
            (OutcomeStatus::Unreachable, Some(WORK), Verdict::Busy(WORK)),
            (OutcomeStatus::Down, Some(WORK), Verdict::Silent),
            (OutcomeStatus::Left, Some(WORK), Verdict::Silent),
        ] {
            let silence = QueryOutcome::new(status, "");
            assert_eq!(judge(&Err(silence), earlier), verdict, "{status:?}");
        }
    }
}
