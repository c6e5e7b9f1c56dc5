//! Routing tables for event streams, queries issued by clients, and queries that clients can respond to.
//!
//! Streams are indexed by topic, so the cost of an event depends only on the number of matching streams.
//!
//! The queries delivered to each client are numbered consecutively from 1.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::time::Instant;

use super::connections::{RequestId, SessionId};
use crate::model::{Event, EventFilter, QueryEvent, QueryId};

/// The reason a stream could not be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StreamError {
    /// The client already has a stream with this Seq.
    #[error("Stream with given sequence exists")]
    Exists,
    /// The client's streams would have too many filters in total.
    #[error(
        "Too many event filters: the limit of {limit} per client is reached; stop a stream first"
    )]
    TooManyFilters {
        /// Maximum number of filters per client.
        limit: usize,
    },
}

/// The streams of a client.
#[derive(Debug, Default)]
struct ClientStreams {
    /// The filters of each stream, by the Seq that opened it.
    by_seq: BTreeMap<u64, Vec<EventFilter>>,
    /// Total number of filters.
    filters: usize,
}

static ALL: EventFilter = EventFilter::All;
#[cfg(feature = "http")]
static ALL_USER: EventFilter = EventFilter::User(None);
static ALL_QUERIES: EventFilter = EventFilter::Query(None);

/// An index from events to the streams that match them.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    clients: HashMap<SessionId, ClientStreams>,
    topics: HashMap<EventFilter, BTreeSet<RequestId>>,
}

impl Subscriptions {
    /// Number of streams.
    pub(crate) fn len(&self) -> usize {
        let clients = self.clients.values();
        clients.map(|client| client.by_seq.len()).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// Returns the clients that have streams.
    #[cfg(feature = "http")]
    pub(crate) fn clients(&self) -> impl Iterator<Item = SessionId> {
        self.clients.keys().copied()
    }

    /// Number of a client's streams.
    pub(crate) fn count_of(&self, client: SessionId) -> usize {
        let client = self.clients.get(&client);
        client.map_or(0, |client| client.by_seq.len())
    }

    /// Whether a client has a stream with this Seq.
    pub(crate) fn has(&self, stream: RequestId) -> bool {
        let client = self.clients.get(&stream.session);
        client.is_some_and(|client| client.by_seq.contains_key(&stream.seq))
    }

    /// Opens a stream. A client's streams can have `filters_max` filters in total.
    pub(crate) fn open(
        &mut self,
        stream: RequestId,
        filters: Vec<EventFilter>,
        filters_max: usize,
    ) -> Result<(), StreamError> {
        if self.has(stream) {
            return Err(StreamError::Exists);
        }
        let client = self.clients.entry(stream.session).or_default();
        if client.filters + filters.len() > filters_max {
            return Err(StreamError::TooManyFilters { limit: filters_max });
        }
        client.filters += filters.len();
        for topic in &filters {
            let streams = self.topics.entry(topic.clone()).or_default();
            streams.insert(stream);
        }
        client.by_seq.insert(stream.seq, filters);
        Ok(())
    }

    /// Closes a stream, if there is one with this Seq.
    pub(crate) fn close(&mut self, stream: RequestId) {
        if let Some(client) = self.clients.get_mut(&stream.session)
            && let Some(filters) = client.by_seq.remove(&stream.seq)
        {
            client.filters -= filters.len();
            self.remove(stream, filters);
        }
    }

    /// Closes all streams of a client.
    pub(crate) fn remove_client(&mut self, session: SessionId) {
        let client = self.clients.remove(&session).unwrap_or_default();
        for (seq, filters) in client.by_seq {
            self.remove(RequestId { session, seq }, filters);
        }
        if self.topics.is_empty() {
            // Release the capacity left over from a large number of streams.
            self.topics = HashMap::new();
        }
    }

    fn remove(&mut self, stream: RequestId, topics: Vec<EventFilter>) {
        for topic in topics {
            if let Entry::Occupied(mut streams) = self.topics.entry(topic) {
                streams.get_mut().remove(&stream);
                if streams.get().is_empty() {
                    streams.remove();
                }
            }
        }
    }

    /// Returns the streams that match any of `topics`, without duplicates. An event's topic is the narrowest filter that matches
    /// it.
    #[cfg(feature = "http")]
    pub(crate) fn find_topics<'a>(
        &self,
        topics: impl IntoIterator<Item = &'a EventFilter>,
    ) -> Vec<RequestId> {
        let filters = topics.into_iter().flat_map(|topic| {
            let wider = match topic {
                EventFilter::User(_) => &ALL_USER,
                EventFilter::Query(_) => &ALL_QUERIES,
                other => other,
            };
            [topic, wider, &ALL]
        });
        let filters: HashSet<&EventFilter> = filters.collect();
        let streams = filters.into_iter();
        let streams = streams.filter_map(|filter| self.topics.get(filter));
        let mut found: Vec<_> = streams.flatten().copied().collect();
        found.sort_unstable();
        found.dedup();
        found
    }

    /// The streams that match any user events, each once.
    pub(crate) fn find_user_streams(&self) -> Vec<RequestId> {
        let topics = self.topics.iter();
        let topics =
            topics.filter(|(filter, _)| matches!(filter, EventFilter::All | EventFilter::User(_)));
        let mut found: Vec<_> = topics.flat_map(|(_, streams)| streams).copied().collect();
        found.sort_unstable();
        found.dedup();
        found
    }

    /// Whether any stream receives queries with this name, so that its client may respond.
    pub(crate) fn has_responder(&self, name: &str) -> bool {
        !self.is_empty()
            && [&ALL, &ALL_QUERIES, &EventFilter::Query(Some(name.into()))]
                .into_iter()
                .any(|topic| self.topics.contains_key(topic))
    }

    /// Collects the streams that match `event`, without duplicates.
    pub(crate) fn find(&self, event: &Event, found: &mut Vec<RequestId>) {
        let (any, named) = match event {
            Event::Member(event) => (EventFilter::Member(event.kind), None),
            Event::User(event) => {
                let name = event.name.as_str().into();
                (EventFilter::User(None), Some(EventFilter::User(Some(name))))
            }
            Event::Query(event) => {
                let name = event.name.as_str().into();
                (
                    EventFilter::Query(None),
                    Some(EventFilter::Query(Some(name))),
                )
            }
        };
        let topics = [Some(any), named, Some(EventFilter::All)];
        let streams = topics.into_iter().flatten();
        let streams = streams.filter_map(|topic| self.topics.get(&topic));
        found.clear();
        found.extend(streams.flatten());
        // A stream with several matching filters appears more than once.
        found.sort_unstable();
        found.dedup();
    }
}

/// Number of recent queries that a client can respond to, equal to the node's default limit.
const RECEIVED_MAX: usize = 8192;

#[derive(Debug, Default)]
struct ClientQueries {
    /// Outstanding queries issued by the client.
    asked: HashSet<QueryId>,
    /// The most recent queries delivered to the client, with their response deadlines.
    received: VecDeque<(QueryId, Instant)>,
    /// The client-facing ID of the most recent query. IDs are consecutive.
    last: u64,
}

/// Tracks the queries that clients have issued and the queries that they can respond to.
#[derive(Debug, Default)]
pub(crate) struct Queries {
    /// The request that issued each query, and when the query times out if the cluster has not completed it.
    askers: HashMap<QueryId, (RequestId, Option<Instant>)>,
    clients: HashMap<SessionId, ClientQueries>,
}

impl Queries {
    /// Number of outstanding queries issued by clients.
    pub(crate) fn asked(&self) -> usize {
        self.askers.len()
    }

    /// Number of queries that clients can still respond to. Uses a binary search, so the count is exact only if the deadlines
    /// are in order.
    pub(crate) fn pending(&self, now: Instant) -> usize {
        let received = self.clients.values().map(|client| &client.received);
        let expired = |(_, deadline): &(_, Instant)| *deadline <= now;
        let pending = received.map(|queries| queries.len() - queries.partition_point(expired));
        pending.sum()
    }

    /// Number of outstanding queries issued by `client`.
    pub(crate) fn asked_by(&self, client: SessionId) -> usize {
        let client = self.clients.get(&client);
        client.map_or(0, |client| client.asked.len())
    }

    /// Registers a query issued by a client.
    pub(crate) fn ask(&mut self, asker: RequestId, query: QueryId, deadline: Option<Instant>) {
        self.askers.insert(query, (asker, deadline));
        let client = self.clients.entry(asker.session).or_default();
        client.asked.insert(query);
    }

    /// Returns the request that issued a query, if any.
    pub(crate) fn asker(&self, query: QueryId) -> Option<RequestId> {
        self.askers.get(&query).map(|(asker, _)| *asker)
    }

    /// Returns each query that has a deadline, along with the deadline.
    pub(crate) fn deadlines(&self) -> impl Iterator<Item = (QueryId, Instant)> {
        let asked = self.askers.iter();
        asked.filter_map(|(query, (_, deadline))| Some((*query, (*deadline)?)))
    }

    /// Removes a completed query and returns the request that issued it, if any.
    pub(crate) fn end(&mut self, query: QueryId) -> Option<RequestId> {
        let (asker, _) = self.askers.remove(&query)?;
        if let Some(client) = self.clients.get_mut(&asker.session) {
            client.asked.remove(&query);
        }
        Some(asker)
    }

    /// Registers a query delivered to a client. Returns the ID that the client can use to respond until the deadline.
    pub(crate) fn deliver(&mut self, now: Instant, id: SessionId, event: &QueryEvent) -> u64 {
        let client = self.clients.entry(id).or_default();
        // Amortize cleanup by removing at most two entries per insertion.
        for _ in 0..2 {
            let oldest = client.received.front();
            let is_over = oldest.is_some_and(|(_, deadline)| *deadline <= now);
            if is_over || client.received.len() == RECEIVED_MAX {
                client.received.pop_front();
            }
        }
        client.received.push_back((event.id, event.deadline));
        client.last += 1;
        client.last
    }

    /// Looks up a query by its client-facing ID. Returns `None` if the query can no longer be responded to.
    pub(crate) fn received(&self, now: Instant, client: SessionId, number: u64) -> Option<QueryId> {
        let client = self.clients.get(&client)?;
        let from_last = usize::try_from(client.last.checked_sub(number)?).ok()?;
        let (query, deadline) = client.received.iter().nth_back(from_last)?;
        (*deadline > now).then_some(*query)
    }

    /// Removes a client's queries. Returns the queries that it sent and that are still open.
    pub(crate) fn remove_client(&mut self, client: SessionId) -> HashSet<QueryId> {
        let client = self.clients.remove(&client).unwrap_or_default();
        for query in &client.asked {
            self.askers.remove(query);
        }
        client.asked
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::model::{MemberEvent, MemberEventKind, UserEvent};

    #[test]
    fn client_can_respond_only_to_recent_queries() {
        let (now, client) = (Instant::now(), SessionId::new(0, 0));
        let mut event = QueryEvent {
            id: QueryId { ltime: 0, id: 0 },
            name: String::new(),
            payload: vec![],
            deadline: now + Duration::from_secs(60),
        };
        let mut queries = Queries::default();
        let last = RECEIVED_MAX as u64 + 10;
        for number in 1..=last {
            event.id.ltime = number;
            assert_eq!(queries.deliver(now, client, &event), number);
        }
        assert_eq!(queries.pending(now), RECEIVED_MAX);
        let known = |number| Some(queries.received(now, client, number)?.ltime);
        assert_eq!(
            [0, 10, 11, last, last + 1].map(known),
            [None, None, Some(11), Some(last), None]
        );
        assert_eq!(queries.received(event.deadline, client, last), None);
        assert_eq!(queries.pending(event.deadline), 0);
        // Expired queries are removed as new queries arrive.
        queries.deliver(event.deadline, client, &event);
        assert_eq!(queries.clients[&client].received.len(), RECEIVED_MAX - 1);
    }

    fn filter_list() -> impl Strategy<Value = String> {
        let one = prop_oneof![
            Just("*"),
            Just("user"),
            Just("user:a"),
            Just("user:b"),
            Just("query"),
            Just("query:a"),
            Just("member-join"),
            Just("member-failed"),
        ];
        proptest::collection::vec(one, 1..5).prop_map(|filters| filters.join(","))
    }

    proptest! {
        #[test]
        fn find_returns_each_matching_stream_once(
            steps in proptest::collection::vec((filter_list(), any::<bool>(), any::<proptest::sample::Index>()), 1..40)
        ) {
            let user = |name: &str| Event::User(UserEvent {
                ltime: 1, name: name.into(), payload: vec![], coalesce: false,
            });
            let events = [
                user("a"), user("b"), user("c"),
                Event::Member(MemberEvent { kind: MemberEventKind::Join, members: vec![] }),
                Event::Member(MemberEvent { kind: MemberEventKind::Reap, members: vec![] }),
            ];
            let mut subscriptions = Subscriptions::default();
            let mut model: Vec<(RequestId, Vec<EventFilter>)> = Vec::new();
            for (seq, (filters, remove, which)) in steps.into_iter().enumerate() {
                if remove && !model.is_empty() {
                    subscriptions.close(model.swap_remove(which.index(model.len())).0);
                } else {
                    let filters = EventFilter::parse_list(&filters).unwrap();
                    let stream = RequestId { session: SessionId::new(seq % 3, 0), seq: seq as u64 };
                    prop_assert_eq!(subscriptions.open(stream, filters.clone(), 1000), Ok(()));
                    prop_assert_eq!(subscriptions.open(stream, vec![], 1000), Err(StreamError::Exists));
                    model.push((stream, filters));
                }
                for event in &events {
                    let mut found = Vec::new();
                    subscriptions.find(event, &mut found);
                    let mut got: Vec<u64> = found.iter().map(|stream| stream.seq).collect();
                    got.sort_unstable();
                    let mut want: Vec<u64> = model.iter()
                        .filter(|(_, filters)| filters.iter().any(|filter| filter.matches(event)))
                        .map(|(stream, _)| stream.seq).collect();
                    want.sort_unstable();
                    prop_assert_eq!(got, want);
                }
            }
            let filters = |subscriptions: &Subscriptions| {
                subscriptions.clients.values().map(|client| client.filters).sum::<usize>()
            };
            let known: usize = model.iter().map(|(_, filters)| filters.len()).sum();
            prop_assert_eq!(filters(&subscriptions), known);
            for client in 0..3 {
                subscriptions.remove_client(SessionId::new(client, 0));
            }
            prop_assert!(subscriptions.is_empty() && subscriptions.topics.is_empty());
        }
    }
}
