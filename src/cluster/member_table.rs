//! Membership bookkeeping for custom backends.

use std::collections::{BTreeMap, VecDeque};

use super::{Output, QueryFilter};
use crate::model::{
    ClusterError, Event, Member, MemberEvent, MemberEventKind, MemberStatus, NodeName, OperationId,
    Outcome, QueryId, QueryRequest, UserEvent,
};

/// A member list and output queue that provides the boilerplate for a custom [`Cluster`](super::Cluster) implementation.
///
/// Every change both increments the version and emits the matching event. The table also assigns IDs to events, queries and
/// operations, and queues their outputs for [`poll_output`](Self::poll_output).
///
/// ```
/// use serfling::cluster::{MemberTable, Output};
/// use serfling::model::{Event, Member, MemberEventKind, MemberStatus};
///
/// let mut members = MemberTable::new(Member::alive("gateway", [10, 0, 0, 1].into(), 4000));
/// let sensor = Member::alive("sensor", [10, 0, 0, 2].into(), 4000);
/// members.put(sensor.clone());
/// members.put(sensor.with_status(MemberStatus::Failed));
/// assert_eq!((members.version(), members.len()), (2, 2));
/// for expected in [MemberEventKind::Join, MemberEventKind::Failed] {
///     let Some(Output::Event(Event::Member(event))) = members.poll_output() else { panic!() };
///     assert_eq!(event.kind, expected);
/// }
/// ```
#[derive(Debug)]
pub struct MemberTable {
    /// The local node.
    local: Member,
    others: BTreeMap<NodeName, Member>,
    version: u64,
    /// Source of Lamport times for events and queries, and of operation IDs.
    clock: u64,
    outputs: VecDeque<Output>,
}

impl MemberTable {
    /// Creates a table that contains only the local node.
    pub const fn new(local: Member) -> Self {
        Self {
            local,
            others: BTreeMap::new(),
            version: 0,
            clock: 0,
            outputs: VecDeque::new(),
        }
    }

    /// Returns the local node's member entry.
    pub const fn local(&self) -> &Member {
        &self.local
    }

    /// Looks up a member by name, including the local node.
    pub fn get(&self, name: &str) -> Option<&Member> {
        let is_local = *self.local.name == *name;
        is_local
            .then_some(&self.local)
            .or_else(|| self.others.get(name))
    }

    /// Iterates over all members: the local node first, then the rest in name order.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        std::iter::once(&self.local).chain(self.others.values())
    }

    /// Number of members, including the local node.
    #[expect(
        clippy::len_without_is_empty,
        reason = "the table always contains the local node"
    )]
    pub fn len(&self) -> usize {
        1 + self.others.len()
    }

    /// Number of changes, for [`Cluster::members_version`](super::Cluster::members_version).
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// Adds or updates a member, which may be the local node, and emits the corresponding event. Does nothing if the member is
    /// unchanged.
    pub fn put(&mut self, member: Member) {
        let before = self.get(&member.name);
        if before == Some(&member) {
            return;
        }
        let kind =
            MemberEventKind::of_transition(before.map(|before| before.status), member.status);
        if member.name == self.local.name {
            self.local = member.clone();
        } else {
            self.others.insert(member.name.clone(), member.clone());
        }
        self.changed(kind, member);
    }

    /// Removes a member and emits a `member-reap` event. The local node cannot be removed.
    pub fn remove(&mut self, name: &str) -> Option<Member> {
        let member = self.others.remove(name)?;
        self.changed(MemberEventKind::Reap, member.clone());
        Some(member)
    }

    fn changed(&mut self, kind: MemberEventKind, member: Member) {
        self.version += 1;
        let members = vec![member];
        self.emit(Event::Member(MemberEvent { kind, members }));
    }

    /// Emits an event, such as a query for the local node to respond to.
    pub fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    /// Emits a user event, for [`Cluster::user_event`](super::Cluster::user_event).
    pub fn emit_user_event(&mut self, name: &str, payload: &[u8], coalesce: bool) {
        let ltime = self.tick();
        self.emit(Event::User(UserEvent {
            ltime,
            name: name.to_owned(),
            payload: payload.to_vec(),
            coalesce,
        }));
    }

    /// Starts a query and returns the live members that match it, emitting an ack for each if the request asks for acks.
    ///
    /// Afterward, call [`answer`](Self::answer) at any time for each member that has a response, and finally
    /// [`end_query`](Self::end_query).
    ///
    /// # Errors
    /// Returns [`ClusterError::InvalidFilter`] if a filter is invalid or too expensive.
    pub fn ask(&mut self, request: &QueryRequest) -> Result<(QueryId, Vec<Member>), ClusterError> {
        let mut filter = QueryFilter::new(request)?;
        let mut asked = Vec::new();
        for member in self.iter() {
            if member.status == MemberStatus::Alive && filter.matches(member)? {
                asked.push(member.clone());
            }
        }
        let query = QueryId {
            ltime: self.tick(),
            id: 0,
        };
        if request.request_ack {
            let names = asked.iter().map(|member| member.name.to_string());
            let acks = names.map(|from| Output::QueryAck { query, from });
            self.outputs.extend(acks);
        }
        Ok((query, asked))
    }

    /// Emits a member's response to a query.
    pub fn answer(&mut self, query: QueryId, member: &str, payload: Vec<u8>) {
        self.outputs.push_back(Output::QueryResponse {
            query,
            from: member.to_owned(),
            payload,
        });
    }

    /// Completes a query. No further responses may follow.
    pub fn end_query(&mut self, query: QueryId) {
        self.outputs.push_back(Output::QueryDone { query });
    }

    /// Allocates an ID for [`Cluster::start`](super::Cluster::start). [Complete](Self::end_operation) the operation immediately
    /// or later.
    pub fn begin_operation(&mut self) -> OperationId {
        OperationId(self.tick())
    }

    /// Completes an operation.
    pub fn end_operation(&mut self, operation_id: OperationId, outcome: Outcome) {
        self.outputs.push_back(Output::Completed {
            operation_id,
            outcome,
        });
    }

    /// Returns the next output, for [`Cluster::poll_output`](super::Cluster::poll_output).
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    const fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::LastLook;

    fn member(status: MemberStatus) -> Member {
        Member::alive("sensor", [10, 0, 0, 2].into(), 4000).with_status(status)
    }

    #[test]
    fn put_and_list_comparison_classify_every_transition_alike() {
        use MemberStatus::{Alive, Failed, Leaving, Left};
        for before in [None, Some(Alive), Some(Leaving), Some(Left), Some(Failed)] {
            for after in [Alive, Leaving, Left, Failed] {
                let mut table =
                    MemberTable::new(Member::alive("gateway", [10, 0, 0, 1].into(), 4000));
                let mut lists = LastLook::default();
                let mut apply = |status| {
                    table.put(member(status));
                    let emitted = table.poll_output().map(|output| match output {
                        Output::Event(Event::Member(event)) => event.kind,
                        output => panic!("{output:?}"),
                    });
                    let compared = lists.compare(vec![member(status)]).pop();
                    (emitted, compared.map(|(kind, _)| kind))
                };
                before.map(&mut apply);
                let (emitted, compared) = apply(after);
                assert_eq!(emitted, compared, "{before:?} to {after:?}");
            }
        }
    }

    #[test]
    fn put_emits_one_event_per_change() {
        let mut members = MemberTable::new(Member::alive("gateway", [10, 0, 0, 1].into(), 4000));
        let north = member(MemberStatus::Alive).with_tags([("site", "north")].into());
        let (alive, left) = (MemberStatus::Alive, MemberStatus::Left);
        for (change, kind) in [
            (member(alive), Some(MemberEventKind::Join)),
            (member(alive), None),
            (north, Some(MemberEventKind::Update)),
            (member(MemberStatus::Leaving), Some(MemberEventKind::Update)),
            (member(left), Some(MemberEventKind::Leave)),
            (member(alive), Some(MemberEventKind::Join)),
            (member(MemberStatus::Failed), Some(MemberEventKind::Failed)),
            (member(alive), Some(MemberEventKind::Join)),
        ] {
            let version = members.version();
            members.put(change.clone());
            assert_eq!(members.get("sensor"), Some(&change));
            let told = members.poll_output().map(|output| match output {
                Output::Event(Event::Member(event)) => event.kind,
                output => panic!("{output:?}"),
            });
            assert_eq!(told, kind, "{change:?}");
            assert_eq!(members.version() - version, u64::from(kind.is_some()));
        }
        assert_eq!(members.remove("sensor"), Some(member(alive)));
        assert_eq!((members.remove("gateway"), members.len()), (None, 1));
    }
}
