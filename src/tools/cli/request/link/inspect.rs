//! Asks members what they are doing about the requests of one name. `-status`, `-follow` and the
//! wait for a rollout's predecessors all use this reserved request; see [`RequestStatus`].

use std::collections::BTreeMap;
use std::time::Instant;

use super::AgentLink;
use super::exchange::{Exchange, News};
use crate::model::{OutcomeStatus, QueryOutcome, QueryParams, RequestStatus, ReservedName};
use crate::tools::cli::Result;

/// A member's status, or the outcome that explains why there is none.
pub(crate) type Inspection = Result<RequestStatus, QueryOutcome>;

/// The reserved request about the name of `request`. With an offset, it asks for output.
pub(crate) fn build_inspection(request: &QueryParams, offset: Option<u64>) -> QueryParams {
    QueryParams {
        payload: offset.map(RequestStatus::encode_offset),
        request_outcomes: true,
        relay_factor: request.relay_factor,
        ..QueryParams::new(ReservedName::Status(&request.name).to_string())
    }
}

pub(crate) fn parse_inspection(outcome: QueryOutcome) -> Inspection {
    match outcome.status {
        OutcomeStatus::Ok => {
            let status = if outcome.truncated {
                None
            } else {
                RequestStatus::decode(&outcome.output)
            };
            let reason =
                "the member's report is unreadable, or exceeds its query_response_size_limit";
            status.ok_or_else(|| QueryOutcome::new(OutcomeStatus::Unknown, reason))
        }
        OutcomeStatus::NoHandler => {
            let reason = "the member runs Serf, which cannot report on its handlers";
            Err(QueryOutcome::new(OutcomeStatus::NoHandler, reason))
        }
        _ => Err(outcome),
    }
}

/// Asks these nodes once, and waits for all of them.
pub(crate) fn inspect(
    link: &mut AgentLink,
    request: &QueryParams,
    nodes: Vec<String>,
    deadline: Instant,
) -> Result<BTreeMap<String, Inspection>> {
    let mut exchange = Exchange::new();
    exchange.push((), &build_inspection(request, None), nodes, deadline);
    let mut inspections = BTreeMap::new();
    while !exchange.is_idle() {
        if let Some(((), News::Answer(answer))) = exchange.next(link)? {
            inspections.insert(answer.node, parse_inspection(answer.outcome));
        }
    }
    Ok(inspections)
}
