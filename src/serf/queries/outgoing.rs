//! Outgoing queries: deduplicates responses and decides when a query is complete.
//!
//! Each node is counted once per query. Responses from non-members share a global limit, because their names can be spoofed.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use log::debug;

use crate::gossip::codec::extension::RecordType;
use crate::gossip::codec::packet::PACKET_BYTES_MAX;
use crate::model::{ClusterError, MemoryBudget, QueryId};
use crate::serf::context::QueryOrigin;
use crate::serf::message::{FLAG_ACK, QueryResponseMessage};
use crate::util::timer_wheel::TimerKey;

/// Maximum number of concurrent client queries.
const ASKED_MAX: usize = 64 * 1024;
/// Maximum number of responders per query in a small cluster. A larger cluster allows four times the number of members.
const RESPONDERS_MIN: usize = 1024;
/// Maximum number of replies from non-members, across all queries.
const NON_MEMBER_REPLIES_MAX: usize = 8 * 1024;

/// The kinds of replies, as bits of the set that a node has sent.
const ANSWER: u8 = 1;
const ACK: u8 = 2;
const OUTCOME: u8 = 4;

fn said(answer: &QueryResponseMessage<'_>) -> u8 {
    if answer.extensions.get(RecordType::Outcome).is_some() {
        OUTCOME
    } else if answer.flags & FLAG_ACK != 0 {
        ACK
    } else {
        ANSWER
    }
}

/// An outgoing query.
#[derive(Debug)]
pub(crate) struct OutgoingQuery {
    pub(crate) asker: QueryOrigin,
    /// The deadline timer.
    pub(crate) timer: TimerKey,
    /// The kinds of replies received from each node. Keyed by name hash, because spoofed names can be long.
    heard: HashMap<u64, u8>,
    answers: usize,
    acks: usize,
    /// Number of replies from non-members.
    strangers: usize,
    /// The query completes early once this many nodes have responded, and acked if acks were requested.
    enough: Option<usize>,
    wants_acks: bool,
}

/// The outgoing queries in progress.
#[derive(Debug, Default)]
pub(crate) struct OutgoingQueries {
    entries: HashMap<QueryId, OutgoingQuery>,
    strangers: usize,
    hasher: RandomState,
    /// Number of replies that were ignored as unrequested, oversized, over a limit, or from an ineligible sender.
    pub(crate) ignored: u64,
}

impl OutgoingQueries {
    /// Number of queries.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn check_room(&self, memory: MemoryBudget) -> Result<(), ClusterError> {
        let limit = ASKED_MAX.min(2 * memory.remembered_entries());
        if self.entries.len() >= limit {
            return Err(ClusterError::TooManyQueries(limit));
        }
        Ok(())
    }

    /// Adds a query.
    pub(crate) fn insert(
        &mut self,
        id: QueryId,
        timer: TimerKey,
        asker: QueryOrigin,
        enough: Option<usize>,
        wants_acks: bool,
    ) {
        let query = OutgoingQuery {
            asker,
            timer,
            heard: HashMap::new(),
            answers: 0,
            acks: 0,
            strangers: 0,
            enough,
            wants_acks,
        };
        self.entries.insert(id, query);
    }

    pub(crate) fn asker(&self, id: QueryId) -> Option<QueryOrigin> {
        self.entries.get(&id).map(|query| query.asker)
    }

    /// Counts a reply, unless it is a duplicate or `has_say` is false. `members` is the cluster size. Returns whether the query
    /// is now complete, or `None` if the reply is ignored.
    pub(crate) fn handle_response(
        &mut self,
        answer: &QueryResponseMessage<'_>,
        is_member: bool,
        members: usize,
        has_say: bool,
    ) -> Option<bool> {
        let query = self.entries.get_mut(&answer.query())?;
        let said = said(answer);
        let node = self.hasher.hash_one(&*answer.from);
        let before = query.heard.get(&node).copied().unwrap_or_default();
        if before & said != 0 {
            return None;
        }
        if !has_say
            || (said == ACK && !query.wants_acks)
            || answer.payload.len() > PACKET_BYTES_MAX
            || (before == 0 && query.heard.len() >= RESPONDERS_MIN.max(4 * members))
            || (!is_member && self.strangers >= NON_MEMBER_REPLIES_MAX)
        {
            self.ignored += 1;
            debug!(
                "serf: ignoring a duplicate or unexpected reply from {} (LTime: {})",
                answer.from, answer.ltime
            );
            return None;
        }
        query.heard.insert(node, before | said);
        query.answers += usize::from(said == ANSWER);
        query.acks += usize::from(said == ACK);
        query.strangers += usize::from(!is_member);
        self.strangers += usize::from(!is_member);
        let is_enough =
            |enough| query.answers >= enough && (!query.wants_acks || query.acks >= enough);
        Some(query.enough.is_some_and(is_enough))
    }

    /// Whether a node responded to a completed query.
    pub(crate) fn has_answered(&self, query: &OutgoingQuery, name: &str) -> bool {
        let said = query.heard.get(&self.hasher.hash_one(name));
        said.is_some_and(|said| said & ANSWER != 0)
    }

    /// Removes a query.
    pub(crate) fn remove(&mut self, id: QueryId) -> Option<OutgoingQuery> {
        let query = self.entries.remove(&id)?;
        self.strangers -= query.strangers;
        Some(query)
    }
}
