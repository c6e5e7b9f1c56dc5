//! The member list and output queue of a custom backend.

use std::collections::{BTreeMap, VecDeque};

use super::{Output, matching_members};
use crate::model::{
    ClusterError, ClusterEvent, Member, MemberEvent, MemberEventKind, MemberStatus, NodeName,
    OperationId, OperationOutcome, QueryId, QueryRequest, UserEvent,
};

/// A member list and output queue that provides the boilerplate for a custom [`ClusterProtocol`](super::ClusterProtocol)
/// implementation.
///
/// Every change both increments the version and emits the matching event. The table also assigns IDs to events,
/// queries and operations, and queues their outputs for [`poll_output`](Self::poll_output).
#[derive(Debug)]
pub struct BackendState {
    /// The local node, which is stored apart from `peers` because it cannot be removed.
    local: Member,
    peers: BTreeMap<NodeName, Member>,
    version: u64,
    /// The last value of the counter that supplies both operation IDs and the Lamport times of events and queries.
    last_id: u64,
    outputs: VecDeque<Output>,
}

impl BackendState {
    /// Creates a table that contains only the local node.
    pub const fn new(local: Member) -> Self {
        Self {
            local,
            peers: BTreeMap::new(),
            version: 0,
            last_id: 0,
            outputs: VecDeque::new(),
        }
    }

    /// Returns the local node's member entry.
    pub const fn local(&self) -> &Member {
        &self.local
    }

    /// Looks up a member by name, including the local node.
    pub fn get(&self, name: &str) -> Option<&Member> {
        let is_local = *self.local.info.name == *name;
        is_local
            .then_some(&self.local)
            .or_else(|| self.peers.get(name))
    }

    /// Iterates over all members: the local node first, then the rest in name order.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        std::iter::once(&self.local).chain(self.peers.values())
    }

    /// Number of members, including the local node.
    pub fn member_count(&self) -> usize {
        1 + self.peers.len()
    }

    /// A counter that increases with every change to the members, for
    /// [`ClusterProtocol::members_version`](super::ClusterProtocol::members_version).
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// Adds or updates a member, which may be the local node, and emits the corresponding event. Does nothing if the
    /// member is unchanged.
    pub fn upsert(&mut self, member: Member) {
        let old_member = self.get(&member.info.name);
        if old_member == Some(&member) {
            return;
        }
        let kind = classify_transition(
            old_member.map(|old_member| old_member.status),
            member.status,
        );
        if member.info.name == self.local.info.name {
            self.local = member.clone();
        } else {
            self.peers.insert(member.info.name.clone(), member.clone());
        }
        self.record_change(kind, member);
    }

    /// Removes a member and emits a `member-reap` event. The local node cannot be removed.
    pub fn remove(&mut self, name: &str) -> Option<Member> {
        let member = self.peers.remove(name)?;
        self.record_change(MemberEventKind::Reap, member.clone());
        Some(member)
    }

    /// Increments the version and emits the member event, which must always happen together.
    fn record_change(&mut self, kind: MemberEventKind, member: Member) {
        self.version += 1;
        let members = vec![member];
        self.emit(ClusterEvent::Member(MemberEvent { kind, members }));
    }

    /// Emits an event, such as a query for the local node to respond to.
    pub fn emit(&mut self, event: ClusterEvent) {
        self.outputs.push_back(Output::Event(event));
    }

    /// Emits a user event, for [`ClusterProtocol::user_event`](super::ClusterProtocol::user_event).
    pub fn emit_user_event(&mut self, name: &str, payload: &[u8], coalesce: bool) {
        let ltime = self.allocate_id();
        self.emit(ClusterEvent::User(UserEvent {
            ltime,
            name: name.to_owned(),
            payload: payload.to_vec(),
            coalesce,
            sender: None,
            is_local: false,
        }));
    }

    /// Starts a query and returns the alive members that match it, emitting an ack for each if the request asks for
    /// acks.
    ///
    /// Afterward, call [`respond`](Self::respond) at any time for each member that has a response, and finally
    /// [`end_query`](Self::end_query).
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::InvalidFilter`] if a filter is invalid or too expensive.
    pub fn begin_query(
        &mut self,
        request: &QueryRequest,
    ) -> Result<(QueryId, Vec<Member>), ClusterError> {
        let alive_members = self
            .iter()
            .filter(|member| member.status == MemberStatus::Alive);
        let targets: Vec<_> = matching_members(request, alive_members)?
            .into_iter()
            .cloned()
            .collect();
        let query_id = QueryId {
            ltime: self.allocate_id(),
            id: 0,
        };
        if request.request_ack {
            let names = targets.iter().map(|member| member.info.name.to_string());
            let acks = names.map(|from| Output::QueryAck {
                query: query_id,
                from,
            });
            self.outputs.extend(acks);
        }
        Ok((query_id, targets))
    }

    /// Emits a member's response to a query.
    pub fn respond(&mut self, query_id: QueryId, member_name: &str, payload: Vec<u8>) {
        self.outputs.push_back(Output::QueryResponse {
            query: query_id,
            from: member_name.to_owned(),
            payload,
        });
    }

    /// Completes a query. No further responses may follow.
    pub fn end_query(&mut self, query_id: QueryId) {
        self.outputs
            .push_back(Output::QueryDone { query: query_id });
    }

    /// Allocates an ID for [`ClusterProtocol::start`](super::ClusterProtocol::start). [Complete](Self::end_operation) the operation
    /// immediately or later.
    pub fn begin_operation(&mut self) -> OperationId {
        OperationId(self.allocate_id())
    }

    /// Completes an operation by queuing an `Output::Completed` with its outcome.
    pub fn end_operation(&mut self, operation_id: OperationId, outcome: OperationOutcome) {
        self.outputs.push_back(Output::Completed {
            operation_id,
            outcome,
        });
    }

    /// Returns the next output, for [`ClusterProtocol::poll_output`](super::ClusterProtocol::poll_output).
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    const fn allocate_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

/// Classifies a member's change of status. `old_status` is `None` for a new member.
fn classify_transition(
    old_status: Option<MemberStatus>,
    new_status: MemberStatus,
) -> MemberEventKind {
    // A leaving member is still part of the cluster, so it does not join again if it aborts the leave.
    let was_present = matches!(
        old_status,
        Some(MemberStatus::Alive | MemberStatus::Leaving)
    );
    match new_status {
        _ if old_status == Some(new_status) => MemberEventKind::Update,
        MemberStatus::Failed => MemberEventKind::Failed,
        MemberStatus::Left => MemberEventKind::Leave,
        _ if was_present => MemberEventKind::Update,
        MemberStatus::Alive | MemberStatus::Leaving => MemberEventKind::Join,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sensor_with_status(status: MemberStatus) -> Member {
        Member::alive("sensor", [10, 0, 0, 2].into(), 4000).with_status(status)
    }

    #[test]
    fn upsert_emits_one_event_per_change_and_remove_spares_local_node() {
        let mut members = BackendState::new(Member::alive("gateway", [10, 0, 0, 1].into(), 4000));
        let tagged = sensor_with_status(MemberStatus::Alive).with_tags([("site", "north")].into());
        let (alive, left) = (MemberStatus::Alive, MemberStatus::Left);
        for (updated_member, expected_kind) in [
            (sensor_with_status(alive), Some(MemberEventKind::Join)),
            (sensor_with_status(alive), None),
            (tagged, Some(MemberEventKind::Update)),
            (
                sensor_with_status(MemberStatus::Leaving),
                Some(MemberEventKind::Update),
            ),
            (sensor_with_status(left), Some(MemberEventKind::Leave)),
            (sensor_with_status(alive), Some(MemberEventKind::Join)),
            (
                sensor_with_status(MemberStatus::Failed),
                Some(MemberEventKind::Failed),
            ),
            (sensor_with_status(alive), Some(MemberEventKind::Join)),
        ] {
            let old_version = members.version();
            members.upsert(updated_member.clone());
            assert_eq!(members.get("sensor"), Some(&updated_member));
            let emitted_kind = members.poll_output().map(|output| match output {
                Output::Event(ClusterEvent::Member(event)) => event.kind,
                output => panic!("{output:?}"),
            });
            assert_eq!(emitted_kind, expected_kind, "{updated_member:?}");
            assert_eq!(
                members.version() - old_version,
                u64::from(expected_kind.is_some())
            );
        }
        assert_eq!(members.remove("sensor"), Some(sensor_with_status(alive)));
        assert_eq!(
            (members.remove("gateway"), members.member_count()),
            (None, 1)
        );
    }
}
