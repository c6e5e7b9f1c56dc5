//! Streams of events: which ones are woken for new events, and what they are sent.
//!
//! A stream is a position in the [`EventLog`]. Once per turn those that want one of the turn's events are scheduled; they are
//! found by topic, as over RPC. Streams that want the same from the same position on are sent the same bytes, which are
//! assembled and held once. A stalled stream holds one such piece. What it misses is still in the log, or it is told how
//! much is missing.

use std::collections::HashMap;
use std::sync::Arc;

use super::history::EventLog;
use crate::model::EventFilter;
use crate::sessions::{Part, RequestId, SessionId, Sessions, Subscriptions};

/// Largest number of filters of a stream.
pub(super) const FILTERS_MAX: usize = 64;
/// A stream gets about this many bytes of events at once, and more when it has taken them.
const PIECE_BYTES: usize = 8 * 1024;
/// Most pieces that are kept for other streams.
const PIECES_MAX: usize = 64;

/// A client's position in the log.
#[derive(Debug)]
pub(super) struct Stream {
    filters: Arc<[EventFilter]>,
    /// Number of the next event.
    next: u64,
    /// Whether it has got what it wants of the events for which streams were woken.
    is_idle: bool,
    /// Whether it ends after the events that there are, so that clients can ask now and then.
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

    /// Wakes the stream for events from this one on. Returns whether it was idle: then it wants none of those before.
    pub(super) fn wake(&mut self, first: u64) -> bool {
        if self.is_idle {
            self.next = self.next.max(first);
        }
        std::mem::take(&mut self.is_idle)
    }
}

/// What a stream wants next: its filters, and the number of the next event.
type Place = (Arc<[EventFilter]>, u64);

/// The streams of events.
#[derive(Default)]
pub(super) struct Streams {
    topics: Subscriptions,
    /// Number of the first event for which no stream was woken yet.
    news: u64,
    /// What streams were sent since the last news, with the number of the event after it.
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
        // A client has one stream, and its filters were counted.
        let _ = self
            .topics
            .open(subscriber, stream.filters.to_vec(), FILTERS_MAX);
    }

    /// Removes a client's stream.
    pub(super) fn close(&mut self, id: SessionId) {
        self.topics.remove_client(id);
    }

    /// Whether there are events for which streams are to be woken.
    pub(super) fn has_news(&self, events: &EventLog) -> bool {
        self.news < events.next() && !self.topics.is_empty()
    }

    /// The clients that want some of the events since the last call, and the number of the first of these events.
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

    /// Sends the next events to a stream that has taken all before.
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
        connections.set_feeds(id, !stream.is_idle);
        if stream.is_idle && stream.once {
            connections.finish(id);
        }
    }
}
