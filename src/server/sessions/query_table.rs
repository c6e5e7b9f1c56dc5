//! The queries that clients have issued, and the queries that they can respond to.
//!
//! Clients never see the cluster's query IDs. Instead, the queries delivered to each client are
//! numbered consecutively, within [`QUERY_IDS`]. Requests are not tracked here, but in
//! [`responders`](super::responders).

use std::collections::VecDeque;
use std::time::Instant;

use super::ResponseBodyKind;
use crate::model::{MemoryBudget, QueryEvent, QueryId};
use crate::server::connections::{CommandId, ConnectionId};
use crate::wire::rpc::id_range::QUERY_IDS;

/// Maximum number of delivered queries remembered per client, if the memory budget allows that
/// many. Beyond that, the answered queries are forgotten first, and then the oldest. The value
/// matches the node's default query limit.
const RECEIVED_QUERIES_MAX: usize = 8192;

/// A query that was delivered to a client.
#[derive(Debug)]
struct ReceivedQuery {
    /// How many queries the client had received before, which determines the client-facing ID.
    number: u64,
    id: QueryId,
    /// When the client can no longer respond.
    deadline: Instant,
    is_answered: bool,
}

/// The queries that one client has issued or received.
#[derive(Debug, Default)]
struct ClientQueries {
    /// Outstanding queries issued by the client.
    issued: foldhash::HashSet<QueryId>,
    /// How many of `issued` are requests to one member.
    request_count: usize,
    /// The most recent queries delivered to the client, oldest first.
    received: VecDeque<ReceivedQuery>,
    /// Number of queries that were ever delivered to the client.
    received_count: u64,
}

/// Tracks the queries that clients have issued and the queries that they can respond to.
#[derive(Debug, Default)]
pub(crate) struct ClientQueryTable {
    /// The outstanding queries of all clients, each with the command that issued it.
    issued_queries: foldhash::HashMap<QueryId, (CommandId, ResponseBodyKind)>,
    clients: foldhash::HashMap<ConnectionId, ClientQueries>,
    /// How many of `clients` have received a query.
    receiver_count: usize,
    budget: MemoryBudget,
}

impl ClientQueryTable {
    pub(crate) fn new(budget: MemoryBudget) -> Self {
        Self {
            budget,
            ..Self::default()
        }
    }

    /// Number of outstanding queries issued by clients.
    pub(crate) fn issued_count(&self) -> usize {
        self.issued_queries.len()
    }

    /// Number of delivered queries that clients can still respond to. Uses a binary search, so the
    /// count is exact only if the queries were delivered in deadline order.
    pub(crate) fn awaiting_response_count(&self, now: Instant) -> usize {
        let queues = self.clients.values().map(|client| &client.received);
        let is_expired = |query: &ReceivedQuery| query.deadline <= now;
        let pending_counts = queues.map(|queue| queue.len() - queue.partition_point(is_expired));
        pending_counts.sum()
    }

    /// Number of outstanding queries issued by one client, without its requests.
    pub(crate) fn query_count_for(&self, connection_id: ConnectionId) -> usize {
        let client = self.clients.get(&connection_id);
        client.map_or(0, |client| client.issued.len() - client.request_count)
    }

    /// The outstanding queries that [`query_count_for`](Self::query_count_for) counts, sorted.
    pub(crate) fn queries_of(&self, connection_id: ConnectionId) -> Vec<QueryId> {
        let client = self.clients.get(&connection_id);
        let mut ids = Vec::from_iter(
            client
                .into_iter()
                .flat_map(|client| &client.issued)
                .copied(),
        );
        ids.retain(|id| matches!(self.command_id(*id), Some((_, ResponseBodyKind::None))));
        ids.sort_unstable();
        ids
    }

    /// Registers a query issued by a client.
    pub(crate) fn register(
        &mut self,
        command_id: CommandId,
        body_kind: ResponseBodyKind,
        query_id: QueryId,
    ) {
        self.issued_queries
            .insert(query_id, (command_id, body_kind));
        let client = self.clients.entry(command_id.connection).or_default();
        client.issued.insert(query_id);
        if body_kind == ResponseBodyKind::Request {
            client.request_count += 1;
        }
    }

    /// Returns the command that issued a query, if any.
    pub(crate) fn command_id(&self, query_id: QueryId) -> Option<(CommandId, ResponseBodyKind)> {
        self.issued_queries.get(&query_id).copied()
    }

    /// Removes a completed query and returns the command that issued it, if any.
    pub(crate) fn complete(&mut self, query_id: QueryId) -> Option<(CommandId, ResponseBodyKind)> {
        let (command_id, body_kind) = self.issued_queries.remove(&query_id)?;
        if let Some(client) = self.clients.get_mut(&command_id.connection) {
            client.issued.remove(&query_id);
            if body_kind == ResponseBodyKind::Request {
                client.request_count -= 1;
            }
        }
        Some((command_id, body_kind))
    }

    /// Registers a query delivered to a client. Returns the ID that the client can use to respond
    /// until the deadline.
    pub(crate) fn register_delivery(
        &mut self,
        now: Instant,
        connection_id: ConnectionId,
        event: &QueryEvent,
    ) -> u64 {
        let client = self.clients.entry(connection_id).or_default();
        if client.received_count == 0 {
            self.receiver_count += 1;
        }
        // The clients that receive queries divide the memory evenly.
        let bytes_max = self.budget.subscription_bytes_max() / 2 / self.receiver_count;
        let count_max = (bytes_max / size_of::<ReceivedQuery>()).clamp(1, RECEIVED_QUERIES_MAX);
        let received = &mut client.received;

        // Removing more expired entries than are added lets the queue shrink, at a constant cost
        // per delivery.
        for _ in 0..2 {
            if received.front().is_some_and(|query| query.deadline <= now) {
                received.pop_front();
            }
        }
        if received.len() >= count_max {
            received.retain(|query| !query.is_answered && query.deadline > now);
            // Free at least an eighth, which amortizes the scan.
            let kept_count = count_max - count_max.div_ceil(8);
            let excess_count = received.len().saturating_sub(kept_count);
            received.drain(..excess_count);
        }
        if received.capacity() / 2 > count_max.max(received.len()) {
            received.shrink_to(count_max);
        }

        let number = client.received_count;
        client.received_count += 1;
        received.push_back(ReceivedQuery {
            number,
            id: event.id,
            deadline: event.deadline,
            is_answered: false,
        });
        QUERY_IDS.id_of(number)
    }

    /// Looks up a query by its client-facing ID, and records that the client answers it. Returns
    /// `None` if the query can no longer be responded to.
    pub(crate) fn answer_received(
        &mut self,
        now: Instant,
        connection_id: ConnectionId,
        client_query_id: u64,
    ) -> Option<QueryId> {
        let received = &mut self.clients.get_mut(&connection_id)?.received;
        let number = QUERY_IDS.number_of(client_query_id, received.back()?.number)?;
        let index = received.binary_search_by_key(&number, |query| query.number);
        let query = received.get_mut(index.ok()?)?;
        query.is_answered = true;
        if query.deadline <= now {
            return None;
        }
        Some(query.id)
    }

    /// Removes a client's queries. Returns the outstanding queries that the client issued.
    pub(crate) fn remove_client(
        &mut self,
        connection_id: ConnectionId,
    ) -> foldhash::HashSet<QueryId> {
        let client = self.clients.remove(&connection_id).unwrap_or_default();
        for query in &client.issued {
            self.issued_queries.remove(query);
        }
        if client.received_count > 0 {
            self.receiver_count -= 1;
        }
        client.issued
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn query_event(now: Instant) -> QueryEvent {
        QueryEvent {
            id: QueryId { ltime: 0, id: 0 },
            name: String::new(),
            payload: vec![],
            deadline: now + Duration::from_secs(60),
            sender: None,
            ltime: 0,
            requests_outcome: false,
            is_unprivileged: false,
        }
    }

    #[test]
    fn clients_that_only_send_queries_take_no_share_of_the_table() {
        let now = Instant::now();
        let mut event = query_event(now);
        let mut queries = ClientQueryTable::new(MemoryBudget::MIN);
        for slot in 1..200 {
            let connection = ConnectionId::new(slot, 0);
            let command_id = CommandId { connection, seq: 1 };
            queries.register(command_id, ResponseBodyKind::Request, event.id);
            queries.complete(event.id);

            // Neither does a responder that has disconnected.
            let former_responder = ConnectionId::new(slot, 1);
            queries.register_delivery(now, former_responder, &event);
            queries.remove_client(former_responder);
        }

        let responder = ConnectionId::new(0, 0);
        for _ in 0..100 {
            event.id.ltime += 1;
            queries.register_delivery(now, responder, &event);
        }
        assert_eq!(queries.awaiting_response_count(now), 100);
    }

    #[test]
    fn full_table_forgets_answered_queries_before_the_oldest() {
        let now = Instant::now();
        let client = ConnectionId::new(0, 0);
        let mut event = query_event(now);
        let mut queries = ClientQueryTable::default();
        let mut deliver = |queries: &mut ClientQueryTable| {
            event.id.ltime += 1;
            assert_eq!(
                queries.register_delivery(now, client, &event),
                event.id.ltime
            );
            event.id.ltime
        };
        let first_slow = deliver(&mut queries);
        let second_slow = deliver(&mut queries);
        for _ in 0..2 * RECEIVED_QUERIES_MAX {
            let fast = deliver(&mut queries);
            assert!(queries.answer_received(now, client, fast).is_some());
        }
        assert_eq!(
            queries
                .answer_received(now, client, first_slow)
                .unwrap()
                .ltime,
            first_slow
        );

        let newest = (0..RECEIVED_QUERIES_MAX + 1)
            .map(|_| deliver(&mut queries))
            .max()
            .unwrap();
        assert!(queries.awaiting_response_count(now) <= RECEIVED_QUERIES_MAX);
        for (id, is_known) in [
            (0, false),
            (second_slow, false),
            (newest, true),
            (newest + 1, false),
        ] {
            assert_eq!(queries.answer_received(now, client, id).is_some(), is_known);
        }
        assert_eq!(
            queries.answer_received(event.deadline, client, newest),
            None
        );
        assert_eq!(queries.awaiting_response_count(event.deadline), 0);
    }
}
