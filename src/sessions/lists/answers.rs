//! The member list cache: filters members, encodes parts on demand and reuses them for identical requests.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use slab::Slab;

use super::{ListPart, PART_BYTES, Progress};
use crate::cluster::Cluster;
use crate::model::Member;
use crate::sessions::connections::{Connections, Counted, InUse, Part};
use crate::sessions::filter::{FilterError, MemberFilter};
use crate::util::expression::PROGRAM_BYTES_MAX;
use crate::util::work::TimeSlice;

/// How long an unused response stays cached.
const KEPT_FOR: Duration = Duration::from_secs(10);
/// Maximum number of cached responses. At the limit, responses without active readers are evicted.
const KEPT_MAX: usize = 256;

/// An in-progress filter pass over a member snapshot.
pub(super) struct Selection {
    asked: Box<[u8]>,
    /// The version of the member list.
    version: u64,
    filter: MemberFilter,
    from: InUse<Member>,
    /// Number of members examined so far.
    looked_at: usize,
    selected: Vec<Member>,
    /// Reserves memory for the selected members and the compiled filter.
    _memory: InUse<Member>,
}

impl Selection {
    /// Filters members until the client's time slice expires. Returns whether the pass is complete.
    pub(super) fn advance(
        &mut self,
        cluster: &dyn Cluster,
        share: &TimeSlice,
    ) -> Result<bool, FilterError> {
        let mut share = share.every(4);
        for member in self.from.iter().skip(self.looked_at) {
            self.looked_at += 1;
            if self.filter.matches(cluster, member)? {
                self.selected.push(member.clone());
            }
            if share.is_over() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// A client's cursor into a response.
pub(super) struct ListCursor {
    answer: usize,
    /// Index of the first member of the next part.
    next: usize,
    /// Charges the list to the memory budget while the client is reading it.
    members: InUse<Member>,
}

/// A response shared by all clients that requested it.
struct CachedList {
    members: Arc<Counted<Member>>,
    /// Cached parts as `(first member index, part, next member index)`, sorted by first index.
    parts: Vec<(usize, Part, usize)>,
    /// Memory owned exclusively by this response, in bytes.
    bytes: usize,
    readers: usize,
    used: Instant,
    /// Whether the response reflects the current members and can be served to new clients.
    is_current: bool,
}

/// The cache of member list responses.
#[derive(Default)]
pub(crate) struct ListCache {
    /// The member list version that `present` and the current responses reflect.
    version: u64,
    present: Option<Arc<Counted<Member>>>,
    answers: Slab<CachedList>,
    /// Current responses, indexed by cache key.
    current: HashMap<Box<[u8]>, usize>,
    /// Fast path for the most common request: the response to `members`, if it fits in one part.
    usual: Option<Part>,
    /// Memory used by the current responses, in bytes.
    bytes: usize,
}

impl ListCache {
    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.answers.len()
    }

    #[cfg(test)]
    pub(super) const fn kept_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the cached response for `asked`, if it is current and fits in one part.
    pub(crate) fn whole<C: Cluster>(&mut self, cluster: &C, asked: &[u8]) -> Option<&Part> {
        self.renew(cluster);
        if asked.is_empty() && self.usual.is_some() {
            return self.usual.as_ref();
        }
        let answer = self.answers.get(*self.current.get(asked)?)?;
        let (first, part, next) = answer.parts.first()?;
        let is_whole = *first == 0 && *next == answer.members.len();
        if is_whole && asked.is_empty() {
            self.usual = Some(Arc::clone(part));
        }
        is_whole.then_some(part)
    }

    /// Returns the additional memory needed to start a response, in bytes.
    pub(super) fn cost<C: Cluster>(&mut self, cluster: &C, asked: &[u8], selects: bool) -> usize {
        self.renew(cluster);
        if self.current.contains_key(asked) {
            return 0;
        }
        let list = cluster.member_count() * size_of::<Member>();
        let present = if self.present.is_none() { list } else { 0 };
        present + if selects { list + PROGRAM_BYTES_MAX } else { 0 }
    }

    /// Starts a new response, or opens a cursor into a cached response.
    pub(super) fn open(
        &mut self,
        cluster: &dyn Cluster,
        connections: &Connections,
        asked: &[u8],
        filter: Option<MemberFilter>,
    ) -> Progress {
        self.renew(cluster);
        if let Some(reading) = self.join(asked) {
            return Progress::ListCursor(reading);
        }
        let present = self
            .present
            .get_or_insert_with(|| connections.share_list(cluster.members(), 0));
        let present = Arc::clone(present);
        let Some(filter) = filter else {
            let reading = self.add(connections, present, 0);
            self.publish(asked.into(), reading.answer);
            return Progress::ListCursor(reading);
        };
        let besides = size_of_val(&**present) + PROGRAM_BYTES_MAX;
        Progress::Selecting(Box::new(Selection {
            asked: asked.into(),
            version: self.version,
            filter,
            from: InUse::new(&present),
            looked_at: 0,
            selected: Vec::new(),
            _memory: InUse::new(&connections.share_list(Vec::new(), besides)),
        }))
    }

    /// Creates a response from a completed filter pass and returns a cursor into it.
    pub(super) fn add_selected(
        &mut self,
        cluster: &dyn Cluster,
        connections: &Connections,
        selection: Selection,
    ) -> ListCursor {
        let Selection {
            asked,
            version,
            selected,
            ..
        } = selection;
        let members = connections.share_list(selected, 0);
        let bytes = size_of_val(&**members);
        let reading = self.add(connections, members, bytes);
        if version == self.version && version == cluster.members_version() {
            self.publish(asked, reading.answer);
        } else {
            self.forget(reading.answer);
        }
        reading
    }

    /// Returns a client's next part, calling `write` on a cache miss. Returns `None` if there is not enough memory.
    pub(super) fn part(
        &mut self,
        connections: &Connections,
        reading: &mut ListCursor,
        write: impl FnOnce(&[Member], usize, &mut Vec<u8>) -> usize,
    ) -> Option<ListPart> {
        let answer = self.answers.get_mut(reading.answer)?;
        let from = reading.next;
        let place = answer
            .parts
            .binary_search_by_key(&from, |(first, ..)| *first);
        let kept = place.ok().and_then(|place| answer.parts.get(place));
        let (bytes, next) = if let Some((_, part, next)) = kept {
            (Arc::clone(part), *next)
        } else {
            if !connections.has_memory_for_part(PART_BYTES) {
                return None;
            }
            let mut bytes = Vec::new();
            let next = write(&answer.members, from, &mut bytes);
            let part = connections.share_part(bytes);
            if let Err(place) = place
                && answer.is_current
                && self.bytes + part.len() <= connections.memory_bytes_max()
            {
                answer.parts.insert(place, (from, Arc::clone(&part), next));
                answer.bytes += part.len();
                self.bytes += part.len();
            }
            (part, next)
        };
        reading.next = next;
        Some(ListPart {
            bytes,
            is_first: from == 0,
            is_last: next >= reading.members.len(),
        })
    }

    /// Creates a response for `members` that exclusively owns `bytes` of memory, and returns a cursor into it.
    fn add(
        &mut self,
        connections: &Connections,
        members: Arc<Counted<Member>>,
        bytes: usize,
    ) -> ListCursor {
        if self.current.len() >= KEPT_MAX || self.bytes + bytes > connections.memory_bytes_max() {
            self.forget_unused(connections.now);
        }
        self.bytes += bytes;
        let in_use = InUse::new(&members);
        let answer = self.answers.insert(CachedList {
            members,
            parts: Vec::new(),
            bytes,
            readers: 1,
            used: connections.now,
            is_current: true,
        });
        ListCursor {
            answer,
            next: 0,
            members: in_use,
        }
    }

    /// Makes a response available to identical requests.
    fn publish(&mut self, asked: Box<[u8]>, at: usize) {
        // Two clients may have made the same request concurrently.
        if let Some(other) = self.current.insert(asked, at) {
            self.forget(other);
        }
    }

    /// Opens a cursor into the cached response for `asked`, if there is one.
    fn join(&mut self, asked: &[u8]) -> Option<ListCursor> {
        let at = *self.current.get(asked)?;
        let answer = self.answers.get_mut(at)?;
        answer.readers += 1;
        Some(ListCursor {
            answer: at,
            next: 0,
            members: InUse::new(&answer.members),
        })
    }

    /// Closes a client's cursor.
    pub(super) fn close(&mut self, now: Instant, reading: &ListCursor) {
        let at = reading.answer;
        if let Some(answer) = self.answers.get_mut(at) {
            answer.readers -= 1;
            answer.used = now;
            if answer.readers == 0 && !answer.is_current {
                self.answers.remove(at);
            }
        }
    }

    /// Invalidates the cache if the member list has changed.
    fn renew<C: Cluster + ?Sized>(&mut self, cluster: &C) {
        let version = cluster.members_version();
        if self.version != version {
            self.version = version;
            (self.present, self.usual) = (None, None);
            for at in std::mem::take(&mut self.current).into_values() {
                self.forget(at);
            }
        }
    }

    /// Evicts a response from the cache. Active readers can still finish it.
    fn forget(&mut self, at: usize) {
        if let Some(answer) = self.answers.get_mut(at) {
            answer.is_current = false;
            answer.parts = Vec::new();
            self.bytes -= std::mem::take(&mut answer.bytes);
            if answer.readers == 0 {
                self.answers.remove(at);
            }
        }
    }

    /// Evicts responses that have not been used recently.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if let Some(since) = now.checked_sub(KEPT_FOR) {
            self.forget_unused(since);
        }
    }

    /// Evicts responses that have no readers and have not been used after `since`.
    fn forget_unused(&mut self, since: Instant) {
        let answers = &self.answers;
        let is_unused = |at| {
            let answer: Option<&CachedList> = answers.get(at);
            answer.is_none_or(|answer| answer.readers == 0 && answer.used <= since)
        };
        let unused = self.current.extract_if(|_, at| is_unused(*at));
        for (_, at) in unused.collect::<Vec<_>>() {
            self.forget(at);
        }
        if self.answers.is_empty() {
            (self.present, self.usual) = (None, None);
        }
    }
}
