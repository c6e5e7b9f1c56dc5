//! Streaming member list responses for all client protocols.
//!
//! In a large cluster, a member list can be several megabytes. It is therefore never encoded in a single event loop iteration or
//! buffered whole for a single client:
//!
//! ```text
//! member snapshot --MemberFilter--> selected members --write--> parts --protocol--> client outboxes
//! ```
//!
//! - A list does not start until memory is available. The client then gets the next [`Part`] once it has read the previous
//!   parts, as long as there is memory and its time slice has not expired. Other clients are served in between.
//! - The list is a snapshot taken when the response starts, and shares member data with the cluster. Concurrent changes never
//!   cause a member to be omitted or listed twice.
//! - Identical requests share cached parts until a member changes. Parts can be regenerated, so the cache has a size limit.
//!
//! A protocol first calls [`Sessions::must_wait_to_list`], then [`Sessions::begin_list`]. After that, and whenever the client is
//! scheduled, it requests the [next part](Sessions::next_part) until none is returned.

mod answers;

use std::collections::HashMap;
use std::time::Instant;

use self::answers::{ListCache, ListCursor, Selection};
use super::Sessions;
use super::connections::{OUTBOX_HIGH_WATER_BYTES, Part, Pause, RequestId, SessionId};
use super::filter::{FilterError, MemberFilter};
use crate::cluster::Cluster;
use crate::model::Member;
use crate::util::work::{CLIENT_SLICE, TimeSlice};

/// Target size of a part, in bytes.
const PART_BYTES: usize = 64 * 1024;

/// Encodes members starting at index `from` until the part is full. Returns the index at which the next part starts.
pub(crate) fn write_members(
    members: &[Member],
    from: usize,
    out: &mut Vec<u8>,
    mut write: impl FnMut(usize, &Member, &mut Vec<u8>),
) -> usize {
    for (at, member) in members.iter().enumerate().skip(from) {
        if out.len() >= PART_BYTES {
            return at;
        }
        write(at, member, out);
    }
    members.len()
}

/// The next part of a list to send to a client.
pub(crate) struct ListPart {
    pub(crate) bytes: Part,
    pub(crate) is_first: bool,
    pub(crate) is_last: bool,
}

/// A client that is receiving a list.
struct Reader {
    asker: RequestId,
    progress: Progress,
    /// The client's time slice in the current event loop iteration, once started.
    share: Option<TimeSlice>,
}

/// The current phase of a client's list.
enum Progress {
    /// Members are being filtered.
    Selecting(Box<Selection>),
    /// Parts are being sent.
    ListCursor(ListCursor),
}

/// Cached lists and the clients that are receiving them.
#[derive(Default)]
pub(crate) struct Lists {
    pub(crate) answers: ListCache,
    readers: HashMap<SessionId, Reader>,
}

impl Lists {
    /// Returns the request for which a client is receiving a list.
    pub(crate) fn asker(&self, id: SessionId) -> Option<RequestId> {
        self.readers.get(&id).map(|reader| reader.asker)
    }

    /// Abandons a client's list.
    pub(crate) fn leave(&mut self, now: Instant, id: SessionId) {
        if let Some(reader) = self.readers.remove(&id)
            && let Progress::ListCursor(reading) = reader.progress
        {
            self.answers.close(now, &reading);
        }
    }
}

impl Sessions {
    /// Pauses the client and returns `true` if there is not enough memory for its list. The request must then be retried when
    /// the client is next scheduled.
    ///
    /// `asked` is the list's cache key, and `selects` is whether the list is filtered.
    pub(crate) fn must_wait_to_list<C: Cluster>(
        &mut self,
        cluster: &C,
        id: SessionId,
        asked: &[u8],
        selects: bool,
    ) -> bool {
        let bytes = self.lists.answers.cost(cluster, asked, selects);
        let must_wait = bytes > 0 && !self.connections.has_memory_for_list(bytes);
        if must_wait {
            self.connections.wait_for_memory(id);
        }
        must_wait
    }

    /// Starts a list of the members that match `filter`, or of all members. The client's subsequent requests wait until the
    /// whole list has been sent.
    pub(crate) fn begin_list(
        &mut self,
        cluster: &dyn Cluster,
        asker: RequestId,
        asked: &[u8],
        filter: Option<MemberFilter>,
    ) {
        let answers = &mut self.lists.answers;
        let reader = Reader {
            asker,
            progress: answers.open(cluster, &self.connections, asked, filter),
            share: None,
        };
        self.lists.readers.insert(asker.session, reader);
    }

    /// Returns the next part of a client's list, or a filter error. Call this until it returns `None`, which means that the list
    /// is complete or that the client will be scheduled again later.
    ///
    /// `write` appends the part that starts at the given member index and returns the index at which the next part starts (see
    /// [`write_members`]). The first and last parts include the list's prefix and suffix.
    pub(crate) fn next_part(
        &mut self,
        cluster: &dyn Cluster,
        id: SessionId,
        write: impl FnOnce(&[Member], usize, &mut Vec<u8>) -> usize,
    ) -> Option<Result<ListPart, FilterError>> {
        let Some(mut reader) = self.lists.readers.remove(&id) else {
            self.connections.end_response(id);
            return None;
        };
        if reader.share.as_mut().is_some_and(TimeSlice::is_over) {
            self.connections.mark_ready(id);
            return self.pause_list(reader);
        }
        if self.connections.pending_bytes(id) >= OUTBOX_HIGH_WATER_BYTES {
            self.connections.set_has_more_output(id, true);
            return self.pause_list(reader);
        }
        let share = reader
            .share
            .get_or_insert_with(|| self.clock.share(CLIENT_SLICE).begun());
        let answers = &mut self.lists.answers;
        let mut reading = match reader.progress {
            Progress::ListCursor(reading) => reading,
            Progress::Selecting(mut selection) => match selection.advance(cluster, share) {
                Ok(true) => answers.add_selected(cluster, &self.connections, *selection),
                Ok(false) => {
                    reader.progress = Progress::Selecting(selection);
                    self.connections.mark_ready(id);
                    return self.pause_list(reader);
                }
                Err(error) => return Some(Err(error)),
            },
        };
        let part = answers.part(&self.connections, &mut reading, write);
        if part.as_ref().is_some_and(|part| part.is_last) {
            answers.close(self.connections.now, &reading);
            return part.map(Ok);
        }
        reader.progress = Progress::ListCursor(reading);
        if part.is_none() {
            self.connections.wait_for_memory(id);
            return self.pause_list(reader);
        }
        self.connections.set_incomplete(id, true);
        self.lists.readers.insert(id, reader);
        part.map(Ok)
    }

    /// Pauses a client until its next part can be produced.
    fn pause_list<T>(&mut self, mut reader: Reader) -> Option<T> {
        let id = reader.asker.session;
        reader.share = None;
        self.lists.readers.insert(id, reader);
        self.connections.pause(id, Pause::Response, b"");
        None
    }
}

#[cfg(test)]
pub(crate) mod tests;
