//! A watchdog for queries and operations that the cluster fails to complete.
//!
//! An operation is an asynchronous request such as a join. The cluster backend is expected to time out its own queries
//! and operations. Clients have no timeout, however, so a faulty custom backend would block a client and all of its
//! subsequent requests forever. If the cluster reports a result after the watchdog has fired, the result goes to the
//! application, like any other output that no client is waiting for.

use std::time::{Duration, Instant};

use log::warn;

use super::Sessions;
use crate::cluster::{Cluster, Output};
use crate::model::{ClusterError, OperationOutcome};

/// How long the watchdog waits beyond the cluster's own time limit, so that a working backend always reports first.
const WATCHDOG_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Minimum time between a check and the follow-up check, because each check scans all pending work.
const WATCHDOG_INTERVAL_MIN: Duration = Duration::from_secs(1);

impl Sessions {
    /// Returns the deadline for work that starts now and has the given time limit, and schedules a check for that
    /// deadline. Work without a time limit has no deadline.
    pub(super) fn arm_watchdog(&mut self, time_limit: Option<Duration>) -> Option<Instant> {
        let deadline = self
            .now()
            .checked_add(time_limit?)?
            .checked_add(WATCHDOG_GRACE_PERIOD)?;
        let next_check_at = self
            .next_watchdog_check_at
            .map_or(deadline, |scheduled_at| scheduled_at.min(deadline));
        self.next_watchdog_check_at = Some(next_check_at);
        Some(deadline)
    }

    /// Times out overdue queries and operations. Returns the outputs that the cluster should have produced.
    pub(crate) fn expire_overdue<C: Cluster>(&mut self, cluster: &mut C) -> Vec<Output> {
        let now = self.now();
        if self
            .next_watchdog_check_at
            .take_if(|deadline| *deadline <= now)
            .is_none()
        {
            return Vec::new();
        }
        let queries = self.queries.deadlines();
        let (overdue_queries, remaining_queries): (Vec<_>, Vec<_>) =
            queries.partition(|(_, deadline)| *deadline <= now);
        let operations = self.operations.iter();
        let operations = operations
            .filter_map(|(operation_id, operation)| Some((*operation_id, operation.deadline?)));
        let (overdue_operations, remaining_operations): (Vec<_>, Vec<_>) =
            operations.partition(|(_, deadline)| *deadline <= now);
        // Schedule the next check for the earliest deadline that has not passed yet.
        let query_deadlines = remaining_queries.into_iter().map(|(_, deadline)| deadline);
        let next_check_at = query_deadlines
            .chain(
                remaining_operations
                    .into_iter()
                    .map(|(_, deadline)| deadline),
            )
            .min();
        self.next_watchdog_check_at =
            next_check_at.map(|next_check_at| next_check_at.max(now + WATCHDOG_INTERVAL_MIN));
        let time_limit = cluster.operation_timeout().unwrap_or_default();
        let query_outputs = overdue_queries.into_iter().map(|(query_id, _)| {
            warn!("agent: The backend did not complete a query by its deadline");
            Output::QueryDone { query: query_id }
        });
        let operation_outputs = overdue_operations.into_iter().map(|(operation_id, _)| {
            cluster.cancel(now, operation_id);
            let outcome = OperationOutcome::Done(Err(ClusterError::OperationTimedOut(time_limit)));
            Output::Completed {
                operation_id,
                outcome,
            }
        });
        query_outputs.chain(operation_outputs).collect()
    }
}
