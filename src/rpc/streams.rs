//! Fan-out of records, mainly stream events, to subscribed clients.
//!
//! [`Connections`](crate::sessions::Connections) stores each record once, and the subscribers' outboxes reference it. A record
//! that does not fit in an outbox is dropped and counted. Drops are logged with rate limiting, but never to the affected
//! client's own monitor.
//!
//! The total size of all queued output is bounded: see [`Rpc::enforce_memory_budget`].

use log::warn;

use super::Rpc;
use crate::cluster::Cluster;
use crate::model::{Event, QueryEvent};
use crate::sessions::{OUTBOX_HIGH_WATER_BYTES, Overflow, RequestId, SessionId, Sessions};
use crate::wire::encode::{header_bytes, push_member_event, push_query, push_user_event};
use crate::wire::rpc::{MissingEventsRecord, Text, push};

/// Maximum bytes of records queued per event loop iteration. With thousands of subscribers, copying a burst of events could
/// otherwise stall the event loop.
const FAN_OUT_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A batch is flushed at this size even if more events follow, so that slow subscribers are detected early.
const BURST_BYTES_MAX: usize = 64 * 1024;

/// A batch of consecutive user events with the same name, along with the matching streams. Batching makes the per-event cost
/// independent of the number of streams, because the per-stream cost is paid once per batch.
#[derive(Debug, Default)]
pub(super) struct Burst {
    /// The event name that `subscribers` was computed for, or `None` if it must be recomputed, as after a stream is opened or
    /// closed.
    name: Option<String>,
    subscribers: Vec<RequestId>,
    /// Total length of the batched records, in bytes.
    bytes: usize,
}

fn push_missing(out: &mut Vec<u8>, event: &str, sender: &str, count: u64) {
    let (event, sender) = (Text(event.into()), Text(sender.into()));
    push(
        out,
        &MissingEventsRecord {
            count,
            event,
            sender,
        },
    );
}

/// Whether a client has read so much that another record is certain to fit.
fn has_caught_up(sessions: &Sessions, stream: RequestId) -> bool {
    let limit = OUTBOX_HIGH_WATER_BYTES.min(sessions.config.outbox_bytes_max / 2);
    let session = sessions.connections.get(stream.session);
    session.is_none_or(|session| session.outbox.len() < limit)
}

impl Rpc {
    /// Stops the stream or monitor with the given `Seq`, if there is one. No further records are queued for it.
    pub(super) fn stop(&mut self, sessions: &mut Sessions, stopped: RequestId) {
        self.end_burst(sessions);
        if self.monitors.seq_of(stopped.session) == Some(stopped.seq) {
            self.monitors.remove_client(stopped.session);
            self.note_monitor(sessions, stopped.session, false);
        }
        sessions.subscriptions.close(stopped);
        self.unreported.remove(&stopped);
    }

    /// Removes all subscriptions of a disconnected client.
    pub(crate) fn remove_client(&mut self, sessions: &mut Sessions, id: SessionId) {
        if sessions.subscriptions.count_of(id) > 0 {
            self.end_burst(sessions);
        }
        sessions.subscriptions.remove_client(id);
        self.unreported.retain(|stream, _| stream.session != id);
        self.monitors.remove_client(id);
        self.drop_paced_records(sessions, id);
        self.note_monitors(sessions);
    }

    /// Resumes publishers if the cluster has regained capacity. Call this once per event loop iteration.
    pub(crate) fn check_cluster_capacity<C: Cluster>(sessions: &mut Sessions, cluster: &C) {
        if sessions.connections.awaits_cluster_capacity() {
            sessions
                .connections
                .set_cluster_has_capacity(cluster.has_room_for_event());
        }
    }

    /// Whether a client's next event must wait, because a subscriber is behind, the cluster is at capacity, or this iteration's
    /// fan-out quota is used up.
    pub(super) fn must_wait(&mut self, sessions: &mut Sessions, publisher: SessionId) -> bool {
        if sessions.connections.must_wait(publisher) {
            return true;
        }
        let must_wait = self.fan_out_quota_reached();
        if must_wait {
            sessions.connections.mark_ready(publisher);
        }
        must_wait
    }

    /// Whether this iteration's fan-out quota is used up.
    pub(super) const fn fan_out_quota_reached(&self) -> bool {
        self.fanned_out >= FAN_OUT_BYTES_MAX
    }

    /// Publishes an event to the matching streams. User events are batched until a different event arrives or
    /// [`flush_burst`](Self::flush_burst) is called.
    pub(crate) fn publish_event(&mut self, sessions: &mut Sessions, event: &Event) {
        if sessions.subscriptions.is_empty() {
            return;
        }
        let name = match event {
            Event::User(event) => Some(&event.name),
            Event::Member(_) | Event::Query(_) => None,
        };
        if name.is_none() || self.burst.name.as_ref() != name {
            self.flush_burst(sessions, None);
            self.burst.name = name.cloned();
            sessions
                .subscriptions
                .find(event, &mut self.burst.subscribers);
        }
        if self.burst.subscribers.is_empty() {
            return;
        }
        self.body.clear();
        match event {
            Event::User(event) => push_user_event(&mut self.body, event),
            Event::Member(event) => push_member_event(&mut self.body, event),
            Event::Query(event) => {
                let id_at = push_query(&mut self.body, event);
                self.store(sessions, self.burst.subscribers.len(), Some(id_at));
                return self.flush_burst(sessions, Some(event));
            }
        }
        self.store(sessions, self.burst.subscribers.len(), None);
        if name.is_none() || self.burst.bytes >= BURST_BYTES_MAX {
            self.flush_burst(sessions, None);
        }
    }

    /// Tells the extended clients that follow user events that this node has skipped some.
    pub(crate) fn publish_loss(&mut self, sessions: &mut Sessions, sender: &str, count: u64) {
        let is_extended = |stream: &RequestId| {
            let session = sessions.connections.get(stream.session);
            session.is_some_and(|session| session.is_extended)
        };
        let mut streams = sessions.subscriptions.find_user_streams();
        streams.retain(is_extended);
        if !streams.is_empty() {
            self.publish(sessions, &streams, |out| {
                push_missing(out, "events-lost", sender, count)
            });
        }
    }

    /// Whether a stream whose events were dropped has caught up, and can be told.
    pub(crate) fn has_drops_to_report(&self, sessions: &Sessions) -> bool {
        self.unreported
            .keys()
            .any(|stream| has_caught_up(sessions, *stream))
    }

    /// Tells the streams that have caught up how many of their events were dropped.
    pub(crate) fn report_drops(&mut self, sessions: &mut Sessions) {
        let due = self
            .unreported
            .extract_if(.., |stream, _| has_caught_up(sessions, *stream));
        for (stream, count) in due.collect::<Vec<_>>() {
            self.publish(sessions, &[stream], |out| {
                push_missing(out, "events-dropped", "", count)
            });
        }
    }

    /// Stores the encoded record and charges its fan-out to the quota. For a query, `query_id_at` is the offset of the query ID,
    /// which differs between clients.
    pub(super) fn store(
        &mut self,
        sessions: &mut Sessions,
        subscribers: usize,
        query_id_at: Option<usize>,
    ) {
        sessions.connections.add_record(&self.body, query_id_at);
        self.burst.bytes += self.body.len();
        self.fanned_out += subscribers * (header_bytes(0) + self.body.len());
    }

    /// Queues the current batch for its streams. A query always forms a batch of its own.
    pub(crate) fn flush_burst(&mut self, sessions: &mut Sessions, query: Option<&QueryEvent>) {
        if sessions.connections.undelivered() > 0 {
            let subscribers = std::mem::take(&mut self.burst.subscribers);
            self.deliver(sessions, &subscribers, query);
            self.burst.subscribers = subscribers;
        }
    }

    /// Flushes and resets the current batch. Call this before opening or closing a stream, so that events go to the streams that
    /// were open when they arrived.
    pub(super) fn end_burst(&mut self, sessions: &mut Sessions) {
        self.flush_burst(sessions, None);
        self.burst = Burst::default();
    }

    /// Publishes a record to `subscribers`, with the body that `encode` appends.
    pub(super) fn publish(
        &mut self,
        sessions: &mut Sessions,
        subscribers: &[RequestId],
        encode: impl FnOnce(&mut Vec<u8>),
    ) {
        // Earlier events must be sent first.
        self.flush_burst(sessions, None);
        self.body.clear();
        encode(&mut self.body);
        self.store(sessions, subscribers.len(), None);
        self.deliver(sessions, subscribers, None);
    }

    /// Queues the stored records for each subscriber, as far as its outbox allows.
    pub(super) fn deliver(
        &mut self,
        sessions: &mut Sessions,
        subscribers: &[RequestId],
        query: Option<&QueryEvent>,
    ) {
        let count = sessions.connections.undelivered();
        self.burst.bytes = 0;
        for to in subscribers {
            let now = sessions.connections.now;
            let id = query.map(|event| sessions.queries.deliver(now, to.session, event));
            let Some(queued) = sessions.connections.deliver(*to, id) else {
                continue;
            };
            sessions.connections.counters.records += u64::from(queued);
            if queued < count {
                self.count_lost(sessions, *to, (count - queued).into());
            }
        }
        sessions.connections.end_delivery();
        self.enforce_memory_budget(sessions);
    }

    /// Counts and logs records dropped for a client, and applies the overflow policy.
    pub(super) fn count_lost(&mut self, sessions: &mut Sessions, to: RequestId, count: u64) {
        let id = to.session;
        let Some(session) = sessions.connections.get_mut(id) else {
            return;
        };
        session.lost += count;
        let (peer, lost, is_extended) = (session.peer, session.lost, session.is_extended);
        sessions.connections.counters.dropped += count;
        if sessions.subscriptions.has(to) {
            sessions.connections.counters.dropped_events += count;
            if is_extended {
                *self.unreported.entry(to).or_default() += count;
            }
        } else if self.monitors.seq_of(id) == Some(to.seq) {
            sessions.connections.counters.dropped_lines += count;
        } else {
            sessions.connections.counters.dropped_responses += count;
        }
        match sessions.config.overflow {
            Overflow::Disconnect if lost == count => {
                warn!(client = id.number(); "agent.ipc: Closing client {peer}: the client is not reading and its queue is full");
                sessions.connections.close(id);
            }
            Overflow::Drop => {
                warn!(client = id.number(); "agent.ipc: Dropping records to {peer}: its queue is full, {lost} dropped so far");
            }
            Overflow::Disconnect => {}
        }
    }

    /// Enforces the memory budget by first closing clients that are not reading their responses, then evicting the oldest
    /// records.
    ///
    /// [`memory_bytes_max`] covers records, references to records, and responses. Evicting the oldest records affects the
    /// clients that are furthest behind. A quarter of the budget is reserved for records, regardless of how much the responses
    /// use.
    ///
    /// [`memory_bytes_max`]: crate::sessions::Config::memory_bytes_max
    pub(crate) fn enforce_memory_budget(&mut self, sessions: &mut Sessions) {
        let most = sessions.config.memory_bytes_max;
        if sessions.connections.memory().total() <= most {
            return;
        }
        // Free an extra eighth of the budget to amortize the scan over all clients.
        let enough = most - most / 8;
        sessions
            .connections
            .close_stalled(|memory| memory.total() <= enough);
        if sessions.connections.memory().total() <= most {
            return;
        }
        // Only queued records can be evicted, so flush the current batch first.
        self.flush_burst(sessions, None);
        for (from, count) in sessions.connections.make_room(enough, most / 4) {
            self.count_lost(sessions, from, count.into());
            sessions.connections.handle_lost(from.session);
        }
    }
}
