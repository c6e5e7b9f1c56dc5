//! `request -cancel`: ends the running handlers of a name on the selected members.
//!
//! Each member is first asked what it is running, and then told to cancel exactly that, so a
//! cancellation that arrives late cannot hit a later request. `server::core::cancel` is the other
//! side. Members proceed independently, because a member that does not respond must not keep the
//! others' handlers running.

use std::collections::HashSet;
use std::time::Instant;

use super::agent_link::AgentLink;
use super::exchange::{Exchange, News};
use super::rows::Rows;
use super::waiting::WaitIndicator;
use crate::client::QueryReply;
use crate::model::{OutcomeStatus, QueryOutcome, QueryParams, ReservedName};
use crate::tools::cli::Result;

/// Cancels the requests with the name of `request` on these nodes, and adds a row for each node.
pub(super) fn cancel(
    rows: &mut Rows,
    link: &mut AgentLink,
    request: &QueryParams,
    nodes: Vec<String>,
) -> Result {
    let name = ReservedName::Cancel(&request.name).to_string();
    let question = QueryParams {
        relay_factor: request.relay_factor,
        ..QueryParams::new(name)
    };
    let started_at = Instant::now();
    let mut exchange = Exchange::new(rows.deadline());
    exchange.push(&question, nodes);

    let mut indicator = WaitIndicator::new();
    let mut told_nodes = HashSet::new();
    while let Some(news) = exchange.next(link)? {
        let news = match news {
            News::Reply(QueryReply::Outcome { from, outcome }) => {
                let outcome = match outcome.status {
                    _ if told_nodes.contains(&from) => outcome,
                    OutcomeStatus::Ok if outcome.output.is_empty() => {
                        QueryOutcome::response(b"nothing is running")
                    }
                    OutcomeStatus::Ok => {
                        let order = QueryParams {
                            payload: Some(outcome.output),
                            ..question.clone()
                        };
                        exchange.push(&order, vec![from.clone()]);
                        told_nodes.insert(from);
                        continue;
                    }
                    OutcomeStatus::NoHandler => {
                        let reason = "the member runs Serf or an earlier build, which cannot cancel; end the handler on that machine";
                        QueryOutcome::new(OutcomeStatus::NoHandler, reason)
                    }
                    _ => outcome,
                };
                News::Reply(QueryReply::Outcome { from, outcome })
            }
            // The outcomes repeat the responses, of which the first is of no use to an operator.
            News::Reply(QueryReply::Response { .. }) => continue,
            news => news,
        };
        rows.handle_news(news, started_at, &mut indicator)?;
    }
    rows.check_all_finished()
}
