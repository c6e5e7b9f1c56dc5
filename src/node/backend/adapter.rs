//! Presents a [`Backend`] to the RPC server as a cluster.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::{Backend, Cluster, Query, UNSUPPORTED_MESSAGE};
use crate::cluster::{self, BackendState, Output};
use crate::model::{
    ClusterError, JoinFailures, Member, MemberStatus, Operation, OperationId, OperationOutcome,
    QueryId, QueryRequest, Tags,
};

/// How long a query stays open if the client sets no timeout.
const DEFAULT_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest timeout of a query. Every open query holds memory until then.
const QUERY_TIMEOUT_MAX: Duration = Duration::from_secs(60 * 60);
const OPEN_QUERIES_MAX: usize = 4096;

/// Converts a backend's error. An empty message would tell the client that the command has succeeded.
fn rejection(reason: String) -> ClusterError {
    ClusterError::Other(if reason.is_empty() {
        "the backend rejected the command".into()
    } else {
        reason
    })
}

/// Implements the server's internal cluster interface in terms of a [`Backend`].
#[derive(Debug)]
pub struct Adapter<B> {
    pub(super) backend: B,
    /// The state that the clients see.
    pub cluster: Cluster,
}

impl<B: Backend> Adapter<B> {
    /// Creates a cluster whose only member is `local_member`.
    pub const fn new(local_member: Member, backend: B) -> Self {
        let cluster = Cluster {
            table: BackendState::new(local_member),
            open_queries: BTreeMap::new(),
        };
        Self { backend, cluster }
    }

    fn join(&mut self, addresses: &[String]) -> OperationOutcome {
        let failures = addresses.iter().filter_map(|address| {
            let reason = self.backend.join(&mut self.cluster, address).err()?;
            Some(format!("Failed to join {address}: {reason}"))
        });
        let failures: Vec<_> = failures.collect();
        OperationOutcome::Joined {
            joined_count: addresses.len() - failures.len(),
            failures: (!failures.is_empty()).then_some(JoinFailures(failures)),
        }
    }

    fn force_leave(&mut self, name: &str, prune: bool) -> Result<(), String> {
        let member = self.cluster.member(name).cloned();
        let member = member.ok_or_else(|| format!("there is no {name}"))?;
        self.backend.force_leave(&member)?;
        if prune {
            self.cluster.remove(name);
        } else {
            self.cluster.upsert(member.with_status(MemberStatus::Left));
        }
        Ok(())
    }

    fn set_tags(&mut self, tags: Tags) -> Result<(), String> {
        self.backend.set_tags(&tags)?;
        let local_member = self.cluster.table.local().clone();
        self.cluster.upsert(local_member.with_tags(tags));
        Ok(())
    }
}

impl<B: Backend> cluster::ClusterProtocol for Adapter<B> {
    fn local_member(&self) -> &Member {
        self.cluster.table.local()
    }

    fn members_version(&self) -> u64 {
        self.cluster.table.version()
    }

    fn visit_members(&self, visit: &mut dyn FnMut(&Member)) {
        self.cluster.members().for_each(visit);
    }

    fn member_count(&self) -> usize {
        self.cluster.table.member_count()
    }

    fn user_event(
        &mut self,
        _: Instant,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), ClusterError> {
        let result = self.backend.user_event(&mut self.cluster, name, payload);
        result.map_err(rejection)?;
        self.cluster.table.emit_user_event(name, payload, coalesce);
        Ok(())
    }

    fn query(&mut self, now: Instant, request: QueryRequest) -> Result<QueryId, ClusterError> {
        if self.cluster.open_queries.len() >= OPEN_QUERIES_MAX {
            return Err(ClusterError::TooManyQueries(OPEN_QUERIES_MAX));
        }
        let (id, targets) = self.cluster.table.begin_query(&request)?;
        let timeout = request.timeout.unwrap_or(DEFAULT_QUERY_TIMEOUT);
        let deadline = now + timeout.min(QUERY_TIMEOUT_MAX);
        self.cluster.open_queries.insert(id, deadline);
        let query = Query {
            id,
            request,
            targets,
        };
        // The only internal query that clients may send is the ping of `reachability`, which needs only acks.
        if query.name().starts_with(QueryRequest::INTERNAL_PREFIX) {
            self.cluster.finish(query);
        } else {
            self.backend.query(&mut self.cluster, query);
        }
        Ok(id)
    }

    /// Always fails, because queries go to the backend and not to RPC clients.
    fn respond(&mut self, _: Instant, _: QueryId, _: &[u8]) -> Result<(), ClusterError> {
        Err(ClusterError::UnknownQuery)
    }

    fn start(&mut self, _: Instant, operation: Operation) -> OperationId {
        let operation_id = self.cluster.table.begin_operation();
        let done = |result: Result<(), String>| OperationOutcome::Done(result.map_err(rejection));
        let outcome = match operation {
            Operation::Join { addresses, .. } => self.join(&addresses),
            Operation::Leave => OperationOutcome::Left,
            Operation::ForceLeave { node, prune } => done(self.force_leave(&node, prune)),
            Operation::UpdateTags(change) => {
                done(self.set_tags(change.apply_to(&self.cluster.table.local().info.tags)))
            }
            Operation::Key(_) => done(Err(UNSUPPORTED_MESSAGE.into())),
        };
        self.cluster.table.end_operation(operation_id, outcome);
        operation_id
    }

    fn handle_timeout(&mut self, now: Instant) {
        let Cluster {
            table,
            open_queries,
        } = &mut self.cluster;
        for (query_id, _) in open_queries.extract_if(.., |_, deadline| *deadline <= now) {
            table.end_query(query_id);
        }
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.cluster.open_queries.values().copied().min()
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.cluster.table.poll_output()
    }
}
