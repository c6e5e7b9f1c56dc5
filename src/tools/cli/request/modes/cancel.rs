//! `request -cancel`: ends the running handlers of a name on the selected members.
//!
//! Each member is first asked what it is running, and then told to cancel exactly that, so a
//! cancellation that arrives late cannot hit a later request. `server::core::cancel` is the other
//! side. Members proceed independently, because a member that does not respond must not keep the
//! others' handlers running.
//!
//! An agent cannot tell when a responder stops working on an expired request, or on a request from
//! before the responder reconnected. Once a responder has had either kind, its member's row never
//! says that nothing is running.

use std::time::{Duration, Instant};

use crate::client::QueryReply;
use crate::model::{OutcomeStatus, QueryOutcome, QueryParams, ReservedName};
use crate::tools::cli::Result;
use crate::tools::cli::request::driver::Driver;
use crate::tools::cli::request::link::AgentLink;
use crate::tools::cli::request::link::exchange::{Answer, Exchange, News};
use crate::tools::cli::request::lock::holders::{Holder, Search};
use crate::tools::cli::request::lock::protocol::build_check;

/// The timeout of the search for rollouts that continue. It is short, because the rows are already
/// printed, and a silent member should not delay the exit.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a rollout takes to end after its last handler has failed.
const ROLLOUT_EXIT_DELAY: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Question,
    Order,
}

/// Cancels the requests with the name of `request` on the driver's targets.
pub(crate) fn cancel(driver: &mut Driver<'_>, request: &QueryParams, deadline: Instant) -> Result {
    let name = ReservedName::Cancel(&request.name).to_string();
    let question = QueryParams {
        relay_factor: request.relay_factor,
        ..QueryParams::new(name)
    };
    let mut exchange = Exchange::new();
    exchange.push(Step::Question, &question, driver.targets.names(), deadline);

    while !exchange.is_idle() {
        match exchange.next(driver.link)? {
            Some((Step::Question, News::Answer(answer))) if has_token(&answer.outcome) => {
                let order = QueryParams {
                    payload: Some(answer.outcome.output),
                    ..question.clone()
                };
                exchange.push(Step::Order, &order, vec![answer.node], deadline);
            }
            Some((Step::Question, News::Answer(answer))) => {
                let outcome = explain(answer.outcome);
                driver.record(News::Answer(Answer { outcome, ..answer }))?;
            }
            // Ignore the responses. The outcomes repeat them, and the response to `Step::Question`
            // is of no use to an operator.
            Some((_, News::Reply(QueryReply::Response { .. }))) | None => {}
            Some((_, news)) => driver.record(news)?,
        }
        driver.print_reports();
        driver.show_batch();
    }
    Ok(())
}

/// The rollouts that the cancellation has not ended, because they were between two batches, or
/// tolerate failures.
pub(crate) fn find_continuing_rollouts(link: &AgentLink, name: &str) -> Result<Vec<Holder>> {
    let mut check = build_check(name, QueryParams::REQUEST_TIMEOUT);
    check.timeout = Some(SEARCH_TIMEOUT);
    let holders = Search::start(&link.client, &check)?.finish(|| link.check())?;
    if holders.is_empty() {
        return Ok(holders);
    }
    link.pause(ROLLOUT_EXIT_DELAY)?;
    check.filter_nodes = holders.into_iter().map(|holder| holder.node).collect();
    Search::start(&link.client, &check)?.finish(|| link.check())
}

fn has_token(outcome: &QueryOutcome) -> bool {
    outcome.status == OutcomeStatus::Ok && !outcome.output.is_empty()
}

/// The row of a member that has nothing to cancel, or cannot.
fn explain(outcome: QueryOutcome) -> QueryOutcome {
    match outcome.status {
        OutcomeStatus::Ok => QueryOutcome::response(b"nothing is running"),
        OutcomeStatus::NoHandler => {
            let reason =
                "the member runs Serf, which cannot cancel; end the handler on that machine";
            QueryOutcome::new(OutcomeStatus::NoHandler, reason)
        }
        _ => outcome,
    }
}
