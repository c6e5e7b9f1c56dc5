//! Queries of this node: which nodes have answered, and when each query is done.
//!
//! It remembers which nodes have answered, so that each node counts once. Non-members share limited memory, because
//! any machine can invent them.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use log::debug;

use crate::gossip::codec::extension::RecordType;
use crate::gossip::codec::packet::PACKET_BYTES_MAX;
use crate::model::{ClusterError, MemoryBudget, QueryId};
use crate::serf::context::Asker;
use crate::serf::message::{FLAG_ACK, QueryResponseMessage};
use crate::util::timer_wheel::TimerKey;

/// Most queries of clients that can be in progress at once.
const ASKED_MAX: usize = 64 * 1024;
/// Most nodes heard per query in a small cluster. In a larger one it is four times the number of members.
const HEARD_MIN: usize = 1024;
/// Most answers of nodes that are no members, for all queries together.
const STRANGERS_MAX: usize = 8 * 1024;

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

/// A query of this node.
#[derive(Debug)]
pub(crate) struct OutgoingQuery {
    pub(crate) asker: Asker,
    /// The timer of its deadline.
    pub(crate) timer: TimerKey,
    /// What each node has said, by the hash of its name, as any machine can invent long names.
    heard: HashMap<u64, u8>,
    answers: usize,
    acks: usize,
    /// Number of answers of nodes that are no members.
    strangers: usize,
    /// The query is done early once this many nodes have answered, and acknowledged it if requested.
    enough: Option<usize>,
    wants_acks: bool,
}

/// Queries of this node that are not done.
#[derive(Debug, Default)]
pub(crate) struct OutgoingQueries {
    entries: HashMap<QueryId, OutgoingQuery>,
    strangers: usize,
    hasher: RandomState,
    /// Answers ignored because they are repeated, too large, too many, invalid for the asker, or to no known query.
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
        asker: Asker,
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

    pub(crate) fn asker(&self, id: QueryId) -> Option<Asker> {
        self.entries.get(&id).map(|query| query.asker)
    }

    /// Handles an answer or acknowledgement of a node, which may be one of the `members`. It counts only if the node
    /// `has_say`, and once. Returns whether the query is done then; `None` if it does not count.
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
            || (before == 0 && query.heard.len() >= HEARD_MIN.max(4 * members))
            || (!is_member && self.strangers >= STRANGERS_MAX)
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

    /// Whether a node has answered a query that is done.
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
