//! A minimal in-memory [`ClusterProtocol`], for the unit tests of the client protocols.

use std::time::Instant;

use super::{BackendState, ClusterProtocol, Output};
use crate::model::{
    ClusterError, Member, Operation, OperationId, OperationOutcome, QueryId, QueryRequest,
};

/// A backend whose behavior the test sets directly. It accepts queries, but never completes them.
pub(crate) struct FakeCluster {
    members: BackendState,
    /// The outcome of every operation. Without an outcome, operations never complete.
    pub(crate) operation_outcome: Option<OperationOutcome>,
}

impl FakeCluster {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            members: BackendState::new(Member::alive(name, [127, 0, 0, 1].into(), 0)),
            operation_outcome: None,
        }
    }

    /// Adds or updates a member and notifies subscribers.
    pub(crate) fn put(&mut self, member: Member) {
        self.members.upsert(member);
    }
}

impl ClusterProtocol for FakeCluster {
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
        self.members.member_count()
    }

    fn user_event(
        &mut self,
        _: Instant,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), ClusterError> {
        self.members.emit_user_event(name, payload, coalesce);
        Ok(())
    }

    fn query(&mut self, _: Instant, request: QueryRequest) -> Result<QueryId, ClusterError> {
        Ok(self.members.begin_query(&request)?.0)
    }

    fn respond(&mut self, _: Instant, _: QueryId, _: &[u8]) -> Result<(), ClusterError> {
        Err(ClusterError::UnknownQuery)
    }

    fn start(&mut self, _: Instant, _: Operation) -> OperationId {
        let operation_id = self.members.begin_operation();
        if let Some(outcome) = self.operation_outcome.clone() {
            self.members.end_operation(operation_id, outcome);
        }
        operation_id
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.members.poll_output()
    }
}
