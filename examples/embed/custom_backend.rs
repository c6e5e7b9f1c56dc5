//! A custom backend shared by the `embed_mio` and `embed_tokio` examples. The application supplies the members, delivers events
//! to its RPC clients, and responds to queries itself.

use std::time::{Duration, Instant};

use serfling::cluster::{Cluster, MemberTable, Output};
use serfling::model::{
    ClusterError, Event, Member, Operation, OperationId, OperationOutcome, QueryEvent, QueryId,
    QueryRequest,
};

/// The default and maximum time that the application has to respond to a query.
const QUERY_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// A [`Cluster`] without gossip, whose member list the application maintains.
///
/// [`MemberTable`] does the bookkeeping and queues the output for the server. This type adds only query deadlines.
pub(crate) struct CustomBackend {
    members: MemberTable,
    pending_queries: Vec<PendingQuery>,
}

/// A query that awaits the application's response.
struct PendingQuery {
    id: QueryId,
    deadline: Instant,
}

impl CustomBackend {
    /// Creates a backend whose only member is the local node.
    pub(crate) fn new(local_name: &str) -> Self {
        Self {
            members: MemberTable::new(Member::alive(local_name, [127, 0, 0, 1].into(), 0)),
            pending_queries: Vec::new(),
        }
    }

    /// Adds or updates a member and notifies subscribers.
    pub(crate) fn upsert_member(&mut self, member: Member) {
        self.members.upsert(member);
    }
}

impl Cluster for CustomBackend {
    fn local_member(&self) -> &Member {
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

    /// Delivers the query to the application as an event if it targets the local node. The query completes when the
    /// application responds, or at its deadline.
    fn query(&mut self, now: Instant, request: QueryRequest) -> Result<QueryId, ClusterError> {
        let (query_id, targets) = self.members.begin_query(&request)?;
        let targets_local_node = targets.contains(self.members.local());
        // Complete the query now if no response can follow. `_serf_ping`, which the `reachability` command sends,
        // needs only acks.
        if !targets_local_node || request.name == "_serf_ping" {
            self.members.end_query(query_id);
            return Ok(query_id);
        }
        let deadline = now
            + request
                .timeout
                .unwrap_or(QUERY_TIMEOUT_MAX)
                .min(QUERY_TIMEOUT_MAX);
        self.pending_queries.push(PendingQuery {
            id: query_id,
            deadline,
        });
        self.members.emit(Event::Query(QueryEvent {
            id: query_id,
            name: request.name,
            payload: request.payload.unwrap_or_default(),
            deadline,
        }));
        Ok(query_id)
    }

    /// Completes the query with the application's response, because no other member can respond.
    fn respond(
        &mut self,
        _: Instant,
        query_id: QueryId,
        payload: &[u8],
    ) -> Result<(), ClusterError> {
        let pending_index = self
            .pending_queries
            .iter()
            .position(|query| query.id == query_id);
        self.pending_queries
            .remove(pending_index.ok_or(ClusterError::UnknownQuery)?);
        let responder_name = self.members.local().name.to_string();
        self.members
            .respond(query_id, &responder_name, payload.to_vec());
        self.members.end_query(query_id);
        Ok(())
    }

    /// This backend does not support joins, tags or keys. A leave stops the application.
    fn start(&mut self, _: Instant, operation: Operation) -> OperationId {
        let operation_id = self.members.begin_operation();
        let outcome = match operation {
            Operation::Leave => OperationOutcome::Left,
            _ => OperationOutcome::Done(Err(ClusterError::Other("not in this cluster".into()))),
        };
        self.members.end_operation(operation_id, outcome);
        operation_id
    }

    /// Completes the queries whose deadline has passed.
    fn handle_timeout(&mut self, now: Instant) {
        let expired_queries = self
            .pending_queries
            .extract_if(.., |query| query.deadline <= now);
        expired_queries.for_each(|query| self.members.end_query(query.id));
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.pending_queries
            .iter()
            .map(|query| query.deadline)
            .min()
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.members.poll_output()
    }
}
