//! `request -cancel`: ends the running handlers of a name on the selected members.
//!
//! Each member is first asked what it is running, and then told to cancel exactly that, so a
//! cancellation that arrives late cannot hit a later request. `server::core::cancel` is the other
//! side. Members proceed independently, because a member that does not respond must not keep the
//! others' handlers running.

use std::time::Instant;

use super::driver::Driver;
use super::exchange::{Answer, Exchange, News};
use crate::client::QueryReply;
use crate::model::{OutcomeStatus, QueryOutcome, QueryParams, ReservedName};
use crate::tools::cli::Result;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Question,
    Order,
}

/// Cancels the requests with the name of `request` on the driver's targets.
pub(super) fn cancel(driver: &mut Driver<'_>, request: &QueryParams, deadline: Instant) -> Result {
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
            // The outcomes repeat the responses, of which the first is of no use to an operator.
            Some((_, News::Reply(QueryReply::Response { .. }))) | None => {}
            Some((_, news)) => driver.record(news)?,
        }
        driver.print_reports();
        driver.show_batch();
    }
    Ok(())
}

fn has_token(outcome: &QueryOutcome) -> bool {
    outcome.status == OutcomeStatus::Ok && !outcome.output.is_empty()
}

/// The row of a member that has nothing to cancel, or cannot.
fn explain(outcome: QueryOutcome) -> QueryOutcome {
    match outcome.status {
        OutcomeStatus::Ok => QueryOutcome::response(b"nothing is running"),
        OutcomeStatus::NoHandler => {
            let reason = "the member runs Serf or an earlier build, which cannot cancel; end the handler on that machine";
            QueryOutcome::new(OutcomeStatus::NoHandler, reason)
        }
        _ => outcome,
    }
}
