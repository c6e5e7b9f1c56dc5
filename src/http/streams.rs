//! Scheduling and delivery for server-sent event streams.
//!
//! A stream is a cursor into the [`EventLog`]. Once per event loop iteration, the streams that match any new event are looked up
//! by topic, as in RPC, and scheduled. Streams with the same filters and position share one batch of bytes, which is assembled
//! and stored once. A stalled stream holds only a single batch. When it resumes, it reads the missed events from the log or is
//! told how many were evicted.

use std::collections::HashMap;
use std::sync::Arc;

use super::history::EventLog;
use crate::model::EventFilter;
use crate::sessions::{Part, RequestId, SessionId, Sessions, Subscriptions};

/// Maximum number of filters per stream.
pub(super) const FILTERS_MAX: usize = 64;
/// Approximate size of a batch of events, in bytes. A stream gets the next batch once it has read the previous one.
const PIECE_BYTES: usize = 8 * 1024;
/// Maximum number of batches cached for reuse by other streams.
const PIECES_MAX: usize = 64;

/// A client's position in the log.
#[derive(Debug)]
pub(super) struct Stream {
    filters: Arc<[EventFilter]>,
    /// Sequence number of the next event.
    next: u64,
    /// Whether the stream has caught up on all events that streams have been woken for.
    is_idle: bool,
    /// Whether the stream ends once it has caught up, which lets clients poll.
    once: bool,
}

impl Stream {
    pub(super) fn new(filters: Vec<EventFilter>, next: u64, once: bool) -> Self {
        Self {
            filters: filters.into(),
            next,
            is_idle: false,
            once,
        }
    }

    /// Wakes the stream for events starting at `first`. Returns whether it was idle, in which case no earlier events match and
    /// they are skipped.
    pub(super) fn wake(&mut self, first: u64) -> bool {
        if self.is_idle {
            self.next = self.next.max(first);
        }
        std::mem::take(&mut self.is_idle)
    }
}

/// Cache key for a batch: a stream's filters and the sequence number of its next event.
type Place = (Arc<[EventFilter]>, u64);

/// The set of open event streams.
#[derive(Default)]
pub(super) struct Streams {
    topics: Subscriptions,
    /// Sequence number of the first event that streams have not been woken for.
    news: u64,
    /// Batches sent since the last wakeup, each with the sequence number of the following event.
    pieces: HashMap<Place, (Part, u64)>,
}

impl Streams {
    /// Adds a client's stream.
    pub(super) fn open(&mut self, events: &EventLog, id: SessionId, stream: &Stream) {
        if self.topics.is_empty() {
            self.news = events.next();
        }
        let subscriber = RequestId {
            session: id,
            seq: 0,
        };
        // This cannot fail, because a client has only one stream and its filter count was already checked.
        let _ = self
            .topics
            .open(subscriber, stream.filters.to_vec(), FILTERS_MAX);
    }

    /// Removes a client's stream.
    pub(super) fn close(&mut self, id: SessionId) {
        self.topics.remove_client(id);
    }

    /// Whether there are new events that streams have not been woken for.
    pub(super) fn has_news(&self, events: &EventLog) -> bool {
        self.news < events.next() && !self.topics.is_empty()
    }

    /// Returns the sequence number of the first event since the last call, and the clients that match any of the new events.
    pub(super) fn take_news(&mut self, events: &EventLog) -> (u64, Vec<SessionId>) {
        let first = std::mem::replace(&mut self.news, events.next());
        self.pieces.clear();
        let has_loss = events
            .topics(first)
            .any(|topic| *topic == EventFilter::User(None));
        let clients = if first < events.oldest() || has_loss {
            // The topics of forgotten events are unknown, and so are those of lost ones.
            self.topics.clients().collect()
        } else {
            let streams = self.topics.find_topics(events.topics(first));
            let streams = streams.into_iter();
            streams.map(|stream| stream.session).collect()
        };
        (first, clients)
    }

    /// Sends the next batch to a stream, provided that it has read the previous batch.
    pub(super) fn feed(
        &mut self,
        events: &EventLog,
        sessions: &mut Sessions,
        id: SessionId,
        stream: &mut Stream,
    ) {
        let connections = &mut sessions.connections;
        if connections.pending_bytes(id) == 0 && stream.next < events.next() {
            let place = (Arc::clone(&stream.filters), stream.next);
            if !self.pieces.contains_key(&place) {
                if !connections.has_memory_for_part(PIECE_BYTES) {
                    return connections.wait_for_memory(id);
                }
                let mut bytes = Vec::new();
                let next = events.read(&stream.filters, stream.next, &mut bytes, PIECE_BYTES);
                if self.pieces.len() >= PIECES_MAX {
                    self.pieces.clear();
                }
                let piece = (connections.share_part(bytes), next);
                self.pieces.insert(place.clone(), piece);
            }
            if let Some((piece, next)) = self.pieces.get(&place) {
                connections.append_part(id, piece);
                stream.next = *next;
            }
        }
        stream.is_idle = stream.next >= events.next();
        connections.set_has_more_output(id, !stream.is_idle);
        if stream.is_idle && stream.once {
            connections.finish(id);
        }
    }
}
