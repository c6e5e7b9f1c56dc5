//! A minimal in-memory [`Cluster`], for the unit tests of the client protocols.

use std::time::{Duration, Instant};

use super::{Cluster, MemberTable, Output};
use crate::model::{
    ClusterError, Event, Member, Operation, OperationId, OperationOutcome, QueryEvent, QueryId,
    QueryRequest,
};

/// Both the default and the maximum timeout of a query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// A backend without a network, whose members are added directly by the test.
pub(crate) struct FakeCluster {
    members: MemberTable,
    /// Queries that await a response, with their deadlines.
    queries: Vec<(QueryId, Instant)>,
}

impl FakeCluster {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            members: MemberTable::new(Member::alive(name, [127, 0, 0, 1].into(), 0)),
            queries: Vec::new(),
        }
    }

    /// Adds or updates a member and notifies subscribers.
    pub(crate) fn put(&mut self, member: Member) {
        self.members.put(member);
    }
}

impl Cluster for FakeCluster {
    fn local(&self) -> &Member {
        self.members.local()
    }

    fn members_version(&self) -> u64 {
        self.members.version()
    }

    fn visit_members(&self, visit: &mut dyn FnMut(&Member)) {
        self.members.iter().for_each(visit);
    }

    fn member_count(&self) -> usize {
        self.members.len()
    }

    fn user_event(
        &mut self,
        _: Instant,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), ClusterError> {
        if name.is_empty() {
            return Err(ClusterError::Other("an event needs a name".into()));
        }
        self.members.emit_user_event(name, payload, coalesce);
        Ok(())
    }

    /// Acks the query for every matching member. If the local node matches, emits the query as an event and keeps
    /// it open until the test responds or the deadline passes.
    fn query(&mut self, now: Instant, request: QueryRequest) -> Result<QueryId, ClusterError> {
        let (query, targets) = self.members.begin_query(&request)?;
        let is_for_local = targets.contains(self.members.local());
        // The `reachability` command only needs acks for its ping.
        if !is_for_local || request.name == "_serf_ping" {
            self.members.end_query(query);
            return Ok(query);
        }
        let deadline = now + request.timeout.unwrap_or(QUERY_TIMEOUT).min(QUERY_TIMEOUT);
        self.queries.push((query, deadline));
        self.members.emit(Event::Query(QueryEvent {
            id: query,
            name: request.name,
            payload: request.payload.unwrap_or_default(),
            deadline,
        }));
        Ok(query)
    }

    fn respond(&mut self, _: Instant, query: QueryId, payload: &[u8]) -> Result<(), ClusterError> {
        let query_index = self.queries.iter().position(|(id, _)| *id == query);
        self.queries
            .remove(query_index.ok_or(ClusterError::UnknownQuery)?);
        let from = self.members.local().name.to_string();
        self.members.respond(query, &from, payload.to_vec());
        self.members.end_query(query);
        Ok(())
    }

    /// This backend does not support joins, tags or keys. A leave succeeds immediately.
    fn start(&mut self, _: Instant, operation: Operation) -> OperationId {
        let operation_id = self.members.begin_operation();
        let outcome = match operation {
            Operation::Leave => OperationOutcome::Left,
            _ => OperationOutcome::Done(Err(ClusterError::Other("not in this cluster".into()))),
        };
        self.members.end_operation(operation_id, outcome);
        operation_id
    }

    fn handle_timeout(&mut self, now: Instant) {
        let expired_queries = self
            .queries
            .extract_if(.., |(_, deadline)| *deadline <= now);
        expired_queries.for_each(|(query, _)| self.members.end_query(query));
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.queries.iter().map(|(_, deadline)| *deadline).min()
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.members.poll_output()
    }
}
