//! Received queries that are still open for a response, in a bounded table with per-sender quotas.
//!
//! An entry also caches the outcome that this node has reported, so that a lost outcome can be resent without running the
//! handler again. Eviction loses that cache, but not the duplicate detection, which `History` owns.
//!
//! A query is kept until its deadline, but at most for [`LIFETIME`]. Eviction removes the oldest query of the first group that
//! has reached its limit: the same source node, the same sender address, or the whole table. Both quotas are needed, because a
//! spoofed query can name any source, and a member's address also sends the queries that the member forwards. Internal queries,
//! which include key rotation, have separate capacity.
//!
//! Invariant: each query in `entries` has a timer and one entry in `order` per group, and `counts` holds the size of each group.
//! A local query is also removed when it completes.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use super::INTERNAL_PREFIX;
use crate::model::{ClusterError, QueryId};
use crate::serf::context::Timer;
use crate::serf::message::{QueryMessage, Reporting};
use crate::util::timer_wheel::{TimerKey, TimerWheel};

/// Maximum number of internal queries.
const INTERNAL_MAX: usize = 1024;
/// Longest time that a query is kept.
pub(crate) const LIFETIME: Duration = Duration::from_secs(60 * 60);
/// One source node can use a quarter of the capacity.
const SOURCE_SHARE: usize = 4;
/// One sender address can use half of the capacity.
const FROM_SHARE: usize = 2;

/// Where to send the responses to a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReplyTo {
    pub(crate) addr: SocketAddr,
    pub(crate) name: String,
    /// Number of other nodes that relay each response.
    pub(crate) relay_factor: u8,
}

/// A received query that can be answered.
#[derive(Debug)]
pub(crate) struct IncomingQuery {
    deadline: Instant,
    timer: TimerKey,
    pub(crate) reply_to: ReplyTo,
    pub(super) reporting: Reporting,
    /// Whether the owner reports the outcome explicitly, so that a response does not imply success.
    pub(super) outcome_deferred: bool,
    /// The encoded outcome, once it has been reported.
    pub(super) outcome: Option<Box<[u8]>>,
    /// When a poll was last answered.
    pub(super) last_poll: Option<Instant>,
    pub(super) answered: bool,
    number: u64,
    groups: [Group; 3],
}

impl IncomingQuery {
    /// Marks the query as answered, unless it is already answered or has expired.
    pub(crate) fn answer(&mut self, now: Instant) -> Result<(), ClusterError> {
        if self.answered {
            return Err(ClusterError::AlreadyResponded);
        }
        if self.deadline < now {
            return Err(ClusterError::ResponsePastDeadline);
        }
        self.answered = true;
        Ok(())
    }
}

/// A set of queries that share a limit: all queries, the queries of one source node, or the queries from one address.
type Group = u64;

/// Received queries that can be answered.
#[derive(Debug, Default)]
pub(crate) struct IncomingQueries {
    /// Maximum number of client queries.
    count_max: usize,
    entries: HashMap<QueryId, IncomingQuery>,
    /// The queries of each group, oldest first.
    order: BTreeMap<(Group, u64), QueryId>,
    counts: HashMap<Group, usize>,
    hasher: RandomState,
    next_number: u64,
    pub(crate) displaced: u64,
}

impl IncomingQueries {
    pub(crate) fn new(count_max: usize) -> Self {
        Self {
            count_max,
            ..Self::default()
        }
    }

    /// Number of queries.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn get(&self, id: QueryId) -> Option<&IncomingQuery> {
        self.entries.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: QueryId) -> Option<&mut IncomingQuery> {
        self.entries.get_mut(&id)
    }

    /// Adds a query, which is kept until its deadline or until it is evicted.
    pub(crate) fn insert(
        &mut self,
        query: &QueryMessage<'_>,
        from: IpAddr,
        deadline: Instant,
        timers: &mut TimerWheel<Timer>,
    ) {
        let id = query.query();
        self.remove(id, timers);
        let internal = query.name.starts_with(INTERNAL_PREFIX);
        let groups = [
            // The source node, which can be spoofed.
            self.hasher.hash_one((0, internal, &query.source_node)),
            // The sender address: the querying node, or a node that forwarded the query.
            self.hasher.hash_one((1, internal, from)),
            u64::from(internal),
        ];
        self.make_room(internal, groups, timers);
        let number = self.next_number;
        self.next_number += 1;
        for group in groups {
            self.order.insert((group, number), id);
            *self.counts.entry(group).or_default() += 1;
        }
        let query = IncomingQuery {
            deadline,
            timer: timers.insert(deadline, Timer::Incoming(id)),
            reply_to: ReplyTo {
                addr: SocketAddr::new(query.addr, query.port),
                name: (*query.source_node).to_owned(),
                relay_factor: query.relay_factor,
            },
            reporting: query.reporting(),
            outcome_deferred: false,
            outcome: None,
            last_poll: None,
            answered: false,
            number,
            groups,
        };
        self.entries.insert(id, query);
    }

    pub(crate) fn remove(&mut self, id: QueryId, timers: &mut TimerWheel<Timer>) {
        let Some(entry) = self.entries.remove(&id) else {
            return;
        };
        timers.cancel(entry.timer);
        for group in entry.groups {
            self.order.remove(&(group, entry.number));
            if let Some(count) = self.counts.get_mut(&group) {
                *count -= 1;
                if *count == 0 {
                    self.counts.remove(&group);
                }
            }
        }
        if self.entries.is_empty() {
            // Release the capacity left over from a flood.
            self.entries = HashMap::new();
            self.counts = HashMap::new();
        }
    }

    /// Evicts the oldest query of the first group that has reached its limit.
    fn make_room(&mut self, internal: bool, groups: [Group; 3], timers: &mut TimerWheel<Timer>) {
        let limit = if internal {
            INTERNAL_MAX
        } else {
            self.count_max
        };
        let limits = [limit / SOURCE_SHARE, limit / FROM_SHARE, limit];
        let full = groups.into_iter().zip(limits).find(|(group, limit)| {
            let count = self.counts.get(group).copied().unwrap_or_default();
            count > 0 && count >= *limit
        });
        let Some((group, _)) = full else {
            return;
        };
        let mut oldest = self.order.range((group, 0)..=(group, u64::MAX));
        if let Some((_, &id)) = oldest.next() {
            self.displaced += 1;
            self.remove(id, timers);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const COUNT_MAX: usize = 16;

    fn query(number: u32, source: u8, internal: bool) -> QueryMessage<'static> {
        QueryMessage {
            addr: IpAddr::from([10, 0, 0, 1]),
            filters: Vec::new(),
            flags: 0,
            id: number,
            ltime: number.into(),
            name: if internal { "_serf_ping" } else { "load" }.into(),
            payload: b"",
            port: 7946,
            relay_factor: 0,
            source_node: format!("n{source}").into(),
            timeout: 1,
            extensions: Default::default(),
        }
    }

    fn id(number: u32) -> QueryId {
        QueryId {
            ltime: u64::from(number),
            id: number,
        }
    }

    proptest! {
        #[test]
        fn incoming_table_is_bounded_and_drains_completely(
            steps in proptest::collection::vec((0u32..60, 0u8..6, 0u8..4, any::<bool>(), any::<bool>()), 1..300),
        ) {
            let now = Instant::now();
            let mut queries = IncomingQueries::new(COUNT_MAX);
            let mut timers = TimerWheel::new(now);
            for (number, source, from, internal, comes) in steps {
                if comes {
                    let from = IpAddr::from([10, 0, 0, from]);
                    let deadline = now + Duration::from_secs(number.into());
                    queries.insert(&query(number, source, internal), from, deadline, &mut timers);
                    prop_assert!(queries.entries.contains_key(&id(number)));
                } else {
                    queries.remove(id(number), &mut timers);
                }
                prop_assert!(queries.entries.len() <= COUNT_MAX + INTERNAL_MAX);
                prop_assert_eq!(queries.order.len(), 3 * queries.entries.len());
                prop_assert_eq!(timers.len(), queries.entries.len());
                let counted: usize = queries.counts.values().sum();
                prop_assert_eq!(counted, queries.order.len());
            }
            while let Some(Timer::Incoming(id)) = timers.pop_expired(now + Duration::from_secs(60)) {
                queries.remove(id, &mut timers);
            }
            prop_assert!(queries.order.is_empty() && queries.counts.is_empty());
        }
    }
}
