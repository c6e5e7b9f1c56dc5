//! A watchdog for queries and operations that the cluster fails to complete.
//!
//! A cluster backend is expected to complete both on its own. Clients have no timeout of their own, however, so a faulty custom
//! backend would block a client and all of its subsequent requests forever. If the cluster reports a result after the watchdog
//! has fired, the result goes to the application, like any other output that no client is waiting for.

use std::time::{Duration, Instant};

use log::warn;

use super::Sessions;
use crate::cluster::{Cluster, Output};
use crate::model::{ClusterError, Outcome};

/// Grace period beyond the cluster's own time limit, and the minimum interval between checks.
const GRACE: Duration = Duration::from_secs(1);

impl Sessions {
    /// Returns the deadline for work that starts now and has the given time limit, and schedules a check for that deadline.
    pub(super) fn deadline(&mut self, limit: Option<Duration>) -> Option<Instant> {
        let deadline = self.now().checked_add(limit?)?.checked_add(GRACE)?;
        let next = self.overdue_at.map_or(deadline, |at| at.min(deadline));
        self.overdue_at = Some(next);
        Some(deadline)
    }

    /// Times out overdue queries and operations. Returns the outputs that the cluster should have produced.
    pub(crate) fn end_overdue<C: Cluster>(&mut self, cluster: &mut C) -> Vec<Output> {
        let now = self.now();
        if self.overdue_at.take_if(|at| *at <= now).is_none() {
            return Vec::new();
        }
        let queries = self.queries.deadlines();
        let (queries, waiting): (Vec<_>, Vec<_>) = queries.partition(|(_, at)| *at <= now);
        let operations = self.operations.iter();
        let operations = operations.filter_map(|(id, pending)| Some((*id, pending.deadline?)));
        let (operations, running): (Vec<_>, Vec<_>) = operations.partition(|(_, at)| *at <= now);
        let later = waiting.into_iter().map(|(_, at)| at);
        let next = later.chain(running.into_iter().map(|(_, at)| at)).min();
        self.overdue_at = next.map(|next| next.max(now + GRACE));
        let limit = cluster.time_limit().unwrap_or_default();
        let queries = queries.into_iter().map(|(query, _)| {
            warn!("agent: The backend did not complete a query by its deadline");
            Output::QueryDone { query }
        });
        let operations = operations.into_iter().map(|(operation_id, _)| {
            cluster.cancel(now, operation_id);
            let outcome = Outcome::Done(Err(ClusterError::NotEnded(limit)));
            Output::Completed {
                operation_id,
                outcome,
            }
        });
        queries.chain(operations).collect()
    }
}
