//! Scheduling and delivery for server-sent event streams.
//!
//! A stream is a cursor into the [`SseEventLog`]. Each event has a *topic*, the narrowest filter that matches it, such
//! as `user:deploy`. Once per event loop iteration, the streams that match the topic of any new event are looked up
//! and scheduled.
//!
//! Streams with the same filters and position share one batch of bytes, which is assembled and stored once. A stalled
//! stream holds only a single batch. When it resumes, it reads the missed events from the log or receives a count of
//! those that were evicted.

use std::collections::HashMap;
use std::sync::Arc;

use super::history::{LOST_EVENTS_TOPIC, SseEventLog};
use crate::model::EventFilter;
use crate::sessions::{RequestId, SessionId, Sessions, SharedResponsePart, Subscriptions};

/// Maximum number of filters per stream.
pub(super) const FILTERS_PER_STREAM_MAX: usize = 64;
/// Approximate size of a batch of events, in bytes. A stream gets the next batch once it has read the previous one.
const BATCH_TARGET_BYTES: usize = 8 * 1024;
/// Maximum number of batches cached for reuse by other streams.
const CACHED_BATCHES_MAX: usize = 64;

/// A client's event stream: its filters and its position in the event log.
#[derive(Debug)]
pub(super) struct EventStream {
    filters: Arc<[EventFilter]>,
    /// Sequence number of the next event to examine for this stream.
    next_event_seq: u64,
    /// Whether the stream has read to the end of the log and is waiting for a matching event.
    is_idle: bool,
    /// Whether the stream closes once it has caught up, which lets clients poll.
    close_when_idle: bool,
}

impl EventStream {
    pub(super) fn new(
        filters: Vec<EventFilter>,
        next_event_seq: u64,
        close_when_idle: bool,
    ) -> Self {
        Self {
            filters: filters.into(),
            next_event_seq,
            is_idle: false,
            close_when_idle,
        }
    }

    /// Wakes the stream because an event at or after `resume_seq` matches its filters. Returns whether the
    /// stream was idle. An idle stream skips ahead to `resume_seq`: none of the events in between can match,
    /// or the stream would already have been woken.
    pub(super) fn wake_if_idle(&mut self, resume_seq: u64) -> bool {
        if self.is_idle {
            self.next_event_seq = self.next_event_seq.max(resume_seq);
        }
        std::mem::take(&mut self.is_idle)
    }
}

/// Cache key for a batch: a stream's filters and the sequence number of its next event.
type BatchKey = (Arc<[EventFilter]>, u64);

/// Encoded events that every stream with the same [`BatchKey`] shares.
struct CachedBatch {
    bytes: SharedResponsePart,
    /// The sequence number at which a stream continues after this batch.
    next_event_seq: u64,
}

/// The open event streams, indexed by topic.
#[derive(Default)]
pub(super) struct EventStreams {
    subscriptions: Subscriptions,
    /// Sequence number of the first event that has not yet been matched against the streams' filters.
    first_unexamined_seq: u64,
    /// Batches encoded since the last call to `match_new_events`.
    batch_cache: HashMap<BatchKey, CachedBatch>,
}

impl EventStreams {
    /// Subscribes a client to its stream's filters, so that matching events wake the stream.
    pub(super) fn open(&mut self, event_log: &SseEventLog, id: SessionId, stream: &EventStream) {
        if self.subscriptions.is_empty() {
            // Events are not matched while there are no streams, so skip the backlog.
            self.first_unexamined_seq = event_log.next_seq();
        }
        // HTTP has no request sequence numbers, so every stream uses 0.
        let subscriber = RequestId {
            session: id,
            seq: 0,
        };
        // This cannot fail, because a client has only one stream and its filter count was already checked.
        let _ =
            self.subscriptions
                .open(subscriber, stream.filters.to_vec(), FILTERS_PER_STREAM_MAX);
    }

    /// Removes a client's stream.
    pub(super) fn close(&mut self, id: SessionId) {
        self.subscriptions.remove_client(id);
    }

    /// Whether there are new events that have not yet been matched against the streams' filters.
    pub(super) fn has_new_events(&self, event_log: &SseEventLog) -> bool {
        self.first_unexamined_seq < event_log.next_seq() && !self.subscriptions.is_empty()
    }

    /// Matches the events logged since the last call against all streams. Returns the sequence number of the first of
    /// those events, and the clients whose streams must be woken.
    pub(super) fn match_new_events(&mut self, event_log: &SseEventLog) -> (u64, Vec<SessionId>) {
        let first_unexamined_seq =
            std::mem::replace(&mut self.first_unexamined_seq, event_log.next_seq());
        self.batch_cache.clear();
        let has_lost_events = event_log
            .topics_from(first_unexamined_seq)
            .any(|topic| *topic == LOST_EVENTS_TOPIC);
        let clients = if first_unexamined_seq < event_log.oldest_seq() || has_lost_events {
            // The topics of evicted or lost events are unknown, so wake every stream.
            self.subscriptions.clients().collect()
        } else {
            let streams = self
                .subscriptions
                .find_by_topics(event_log.topics_from(first_unexamined_seq));
            let streams = streams.into_iter();
            streams.map(|stream| stream.session).collect()
        };
        (first_unexamined_seq, clients)
    }

    /// Sends the next batch to a stream, provided that it has read the previous batch.
    pub(super) fn send_next_batch(
        &mut self,
        event_log: &SseEventLog,
        sessions: &mut Sessions,
        id: SessionId,
        stream: &mut EventStream,
    ) {
        let connections = &mut sessions.connections;
        if connections.sendable_bytes(id) == 0 && stream.next_event_seq < event_log.next_seq() {
            let batch_key = (Arc::clone(&stream.filters), stream.next_event_seq);
            if !self.batch_cache.contains_key(&batch_key) {
                if !connections.has_memory_for_part(BATCH_TARGET_BYTES) {
                    return connections.wait_for_memory(id);
                }
                let mut bytes = Vec::new();
                let next_event_seq = event_log.read_matching(
                    &stream.filters,
                    stream.next_event_seq,
                    &mut bytes,
                    BATCH_TARGET_BYTES,
                );
                if self.batch_cache.len() >= CACHED_BATCHES_MAX {
                    self.batch_cache.clear();
                }
                let batch = CachedBatch {
                    bytes: connections.share_response_part(bytes),
                    next_event_seq,
                };
                self.batch_cache.insert(batch_key.clone(), batch);
            }
            if let Some(batch) = self.batch_cache.get(&batch_key) {
                connections.append_part(id, &batch.bytes);
                stream.next_event_seq = batch.next_event_seq;
            }
        }
        stream.is_idle = stream.next_event_seq >= event_log.next_seq();
        connections.set_has_more_output(id, !stream.is_idle);
        if stream.is_idle && stream.close_when_idle {
            connections.close_after_flush(id);
        }
    }
}
