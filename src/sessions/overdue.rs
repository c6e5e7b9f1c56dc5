//! Ends for clients what the cluster forgets: a query whose time is over, and an operation that never completes.
//!
//! Each cluster should end both itself. Clients wait without a limit of their own, so one that an embedder's cluster forgets would
//! wait for ever, with all its later requests. What the cluster reports afterwards is for the program, like anything that no client
//! waits for.

use std::time::{Duration, Instant};

use log::warn;

use super::Sessions;
use crate::cluster::{Cluster, Output};
use crate::model::{ClusterError, Outcome};

/// How much later than the cluster the server ends something, and the least time between two looks.
const GRACE: Duration = Duration::from_secs(1);

impl Sessions {
    /// The deadline of something that may take so long and begins now. It is looked for then.
    pub(super) fn deadline(&mut self, limit: Option<Duration>) -> Option<Instant> {
        let deadline = self.now().checked_add(limit?)?.checked_add(GRACE)?;
        let next = self.overdue_at.map_or(deadline, |at| at.min(deadline));
        self.overdue_at = Some(next);
        Some(deadline)
    }

    /// Ends the queries and operations whose deadlines have passed. Returns what the cluster should have said.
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
