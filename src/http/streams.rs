//! Server-sent event streams.
//!
//! A stream is a cursor into the [`EventHistory`], and pulls a batch of events whenever its client has read the
//! previous batch. A stalled stream therefore holds a single batch and does not slow down publishers. When it resumes,
//! it reads the missed events from the history, preceded by a count of those that were evicted.
//!
//! Nothing is fanned out: a new event only schedules the streams that had caught up, and each stream applies its own
//! filters when the event loop gets to it.

use super::history::EventHistory;
use crate::model::EventFilter;
use crate::sessions::{Connections, SessionId};

/// Maximum number of filters per stream.
pub(super) const FILTERS_PER_STREAM_MAX: usize = 64;
/// Approximate size of a batch of events, in bytes.
const BATCH_TARGET_BYTES: usize = 8 * 1024;

/// A client's event stream: its filters and its position in the history.
#[derive(Debug)]
pub(super) struct EventStream {
    pub(super) filters: Vec<EventFilter>,
    /// Sequence number of the next event to examine for this stream.
    pub(super) next_event_seq: u64,
    /// Whether the stream closes once it has caught up, which lets clients poll.
    pub(super) close_when_idle: bool,
}

impl EventStream {
    /// Sends the next batch, provided that the client has read the previous one. Returns whether the stream has caught
    /// up. Otherwise, the client is scheduled again as soon as it can take another batch.
    pub(super) fn send_next_batch(
        &mut self,
        history: &EventHistory,
        connections: &mut Connections,
        id: SessionId,
    ) -> bool {
        if connections.sendable_bytes(id) == 0 && self.next_event_seq < history.next_seq() {
            if !connections.has_memory_for_part(BATCH_TARGET_BYTES) {
                connections.wait_for_memory(id);
                return false;
            }
            let mut batch = Vec::new();
            self.next_event_seq = history.read_matching(
                &self.filters,
                self.next_event_seq,
                &mut batch,
                BATCH_TARGET_BYTES,
            );
            if self.close_when_idle && self.next_event_seq >= history.next_seq() {
                history.push_resume_id(&self.filters, &mut batch);
            }
            if !batch.is_empty() {
                connections.append_part(id, &connections.share_response_part(batch));
            }
        }
        let is_idle = self.next_event_seq >= history.next_seq();
        connections.set_has_more_output(id, !is_idle);
        if is_idle && self.close_when_idle {
            connections.close_after_flush(id);
        }
        is_idle
    }
}
