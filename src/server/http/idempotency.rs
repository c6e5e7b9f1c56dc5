//! Refuses to send an event, a query or a request again for the same `Idempotency-Key`.
//!
//! If a reused connection breaks before the response, a browser silently repeats the HTTP request
//! on another one. The page can neither prevent nor notice that, so a handler would run twice.
//!
//! As in draft-ietf-httpapi-idempotency-key-header, a retry gets 409 while the first request is in
//! progress. Afterward, the draft repeats the first response. This server stores none, and responds
//! with 422.
//!
//! Invariants:
//! - The key of a client that still waits for its response is never forgotten.
//! - If the client disconnects, the node no longer learns when the handlers end. The request then
//!   counts as in progress until its timeout.
//! - The keys of other requests are bounded by the memory budget, and the oldest go first.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::time::Instant;

use super::request::NameValuePairs;
use super::response::{Response, bad_request};
use crate::model::MemoryBudget;
use crate::server::connections::ConnectionId;

const KEY_BYTES_MAX: usize = 64;
const HEADER_NAME: &str = "idempotency-key";
/// How many keys of disconnected clients are kept, as a divisor of the limit for completed ones.
const ABANDONED_KEYS_DIVISOR: usize = 4;

/// A keyed hash, which stands for a key in an eighth of the space. Clients cannot craft collisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyHash(u64);

#[derive(Debug, Clone, Copy)]
enum Progress {
    InProgress,
    Completed,
}

/// The keys of the sends that succeeded.
#[derive(Debug, Default)]
pub(super) struct UsedKeys {
    hasher: RandomState,
    /// Has exactly the keys of the three collections below.
    progress: BTreeMap<KeyHash, Progress>,
    /// The queries and requests whose clients are waiting, each with its deadline.
    awaited: HashMap<ConnectionId, (Instant, KeyHash)>,
    /// Those whose clients have disconnected, by deadline.
    abandoned: BTreeSet<(Instant, KeyHash)>,
    /// Oldest first.
    completed: VecDeque<KeyHash>,
}

impl UsedKeys {
    /// Returns the request's key, if it has one. Fails with the error response if the key is
    /// invalid, or has been used.
    pub(super) fn check(
        &mut self,
        now: Instant,
        budget: MemoryBudget,
        headers: &NameValuePairs,
    ) -> Result<Option<KeyHash>, Response> {
        let Some(key) = headers.get(HEADER_NAME) else {
            return Ok(None);
        };
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            let message = format!("Idempotency-Key must have 1 to {KEY_BYTES_MAX} bytes");
            return Err(bad_request(message));
        }
        self.evict(now, budget.dedup_entries_max());

        let key = KeyHash(self.hasher.hash_one(key));
        match self.progress.get(&key) {
            None => Ok(Some(key)),
            Some(Progress::InProgress) => Err(Response::error(
                "409 Conflict",
                "the first call with this Idempotency-Key is still in progress, and may have run; nothing was sent again",
            )),
            Some(Progress::Completed) => Err(Response::error(
                "422 Unprocessable Content",
                "an earlier call with this Idempotency-Key was sent, and may have run; nothing was sent again, and the first response was not kept",
            )),
        }
    }

    /// Remembers the key of a query or a request that has been sent for the client `id`.
    pub(super) fn insert_awaited(&mut self, key: KeyHash, id: ConnectionId, deadline: Instant) {
        self.progress.insert(key, Progress::InProgress);
        self.awaited.insert(id, (deadline, key));
    }

    /// Remembers the key of a send that is over.
    pub(super) fn insert_completed(&mut self, key: KeyHash) {
        self.progress.insert(key, Progress::Completed);
        self.completed.push_back(key);
    }

    pub(super) fn handle_query_done(&mut self, id: ConnectionId) {
        if let Some((_, key)) = self.awaited.remove(&id) {
            self.insert_completed(key);
        }
    }

    pub(super) fn handle_disconnect(&mut self, id: ConnectionId) {
        self.abandoned.extend(self.awaited.remove(&id));
    }

    /// Completes the abandoned requests that have timed out or exceed their limit, and makes room
    /// for one more key. Only a new key takes more memory, so this needs no timer.
    fn evict(&mut self, now: Instant, keys_max: usize) {
        while let Some(&(deadline, key)) = self.abandoned.first() {
            if now < deadline && self.abandoned.len() <= keys_max / ABANDONED_KEYS_DIVISOR {
                break;
            }
            self.abandoned.pop_first();
            self.insert_completed(key);
        }
        while self.completed.len() >= keys_max
            && let Some(key) = self.completed.pop_front()
        {
            self.progress.remove(&key);
        }
    }
}
