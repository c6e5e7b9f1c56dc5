//! Combines the results of all handlers of a query into the one outcome that the node reports.
//!
//! The outcome is that of the first handler that failed, or else that of the first handler with output. It is
//! complete when every handler has finished.

use std::collections::HashMap;

use crate::model::{OutcomeStatus, QueryId, QueryOutcome};
use crate::reactor::ChildError;

/// The queries whose handlers have not all finished. The map is bounded, because every query in it has a queued or
/// running handler.
#[derive(Debug, Default)]
pub(super) struct PendingOutcomes {
    queries: HashMap<QueryId, PendingOutcome>,
}

#[derive(Debug)]
struct PendingOutcome {
    /// The number of the query's handlers that are queued or running.
    unfinished_count: usize,
    /// The highest-ranking outcome of the handlers that have finished.
    outcome: Option<QueryOutcome>,
}

impl PendingOutcomes {
    /// Registers a query that `handler_count` handlers will process. There must be at least one.
    pub(super) fn register(&mut self, query: QueryId, handler_count: usize) {
        let pending = PendingOutcome {
            unfinished_count: handler_count,
            outcome: None,
        };
        self.queries.insert(query, pending);
    }

    /// Records the result of one handler. Returns the combined outcome if that handler was the last.
    pub(super) fn record(&mut self, query: QueryId, outcome: QueryOutcome) -> Option<QueryOutcome> {
        let pending = self.queries.get_mut(&query)?;
        let earlier = pending.outcome.as_ref();
        if earlier.is_none_or(|earlier| outcome_rank(&outcome) > outcome_rank(earlier)) {
            pending.outcome = Some(outcome);
        }
        pending.unfinished_count -= 1;
        if pending.unfinished_count > 0 {
            return None;
        }
        self.queries.remove(&query)?.outcome
    }

    /// Gives up on a query whose remaining handlers will not run. Returns its outcome.
    pub(super) fn discard(&mut self, query: QueryId) -> QueryOutcome {
        self.queries.remove(&query);
        QueryOutcome::failed("dropped from the full handler queue")
    }
}

/// Orders outcomes: a failure outranks a success with output, which outranks a silent success.
fn outcome_rank(outcome: &QueryOutcome) -> (bool, bool) {
    let is_failure = outcome.status != OutcomeStatus::Ok;
    (is_failure, !is_failure && !outcome.output.is_empty())
}

/// The outcome of a single handler, without its output. `is_timed_out` means that the handler exceeded
/// `handler_timeout`.
pub(super) fn outcome_from_exit(
    result: &Result<(), ChildError>,
    is_timed_out: bool,
) -> QueryOutcome {
    let Err(error) = result else {
        return QueryOutcome::ok().with_exit_code(0);
    };
    let mut outcome = QueryOutcome::failed(error.to_string());
    if is_timed_out {
        outcome.reason.push_str(" after exceeding handler_timeout");
    }
    if let ChildError::NonZeroExit(code) = error {
        outcome.exit_code = Some(*code);
    }
    outcome
}
