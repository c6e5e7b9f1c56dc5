//! Publishing: records for the clients that subscribed to them, above all events for streams.
//!
//! [`Connections`](crate::sessions::Connections) stores each record once, and the outboxes of the subscribers refer to it. A record that
//! does not fit into an outbox is dropped and counted. Drops are logged at intervals, but never to the monitor of the
//! client that they are about.
//!
//! The memory of everything that waits to be sent is bounded in total: see [`Rpc::keep_to_memory`].

use log::warn;

use super::Rpc;
use crate::cluster::Cluster;
use crate::model::{Event, QueryEvent};
use crate::sessions::{OUTBOX_HIGH_WATER_BYTES, Overflow, RequestId, SessionId, Sessions};
use crate::wire::encode::{header_bytes, push_member_event, push_query, push_user_event};
use crate::wire::rpc::{MissingEventsRecord, Text, push};

/// Most bytes of records that are queued per turn. With thousands of subscribers, a burst of events could otherwise block the loop
/// for as long as it takes to copy them.
const FAN_OUT_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A burst of this many bytes is queued even if more events follow, so that slow subscribers are noticed early.
const BURST_BYTES_MAX: usize = 64 * 1024;

/// Consecutive user events with the same name, and the matching streams. They are queued together: the cost of an event
/// then does not depend on the number of streams; the cost per stream arises once per burst.
#[derive(Debug, Default)]
pub(super) struct Burst {
    /// `None` if the streams are not known, because one was opened or closed.
    name: Option<String>,
    subscribers: Vec<RequestId>,
    /// Length of its records, in bytes.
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
    /// Ends a stream or monitor, if there is one with this Seq. No more records are queued for it.
    pub(super) fn stop(&mut self, sessions: &mut Sessions, stopped: RequestId) {
        self.end_burst(sessions);
        if self.monitors.seq_of(stopped.session) == Some(stopped.seq) {
            self.monitors.remove_client(stopped.session);
            self.note_monitor(sessions, stopped.session, false);
        }
        sessions.subscriptions.close(stopped);
        self.unreported.remove(&stopped);
    }

    /// Removes all subscriptions of a client that is gone.
    pub(crate) fn remove_client(&mut self, sessions: &mut Sessions, id: SessionId) {
        if sessions.subscriptions.count_of(id) > 0 {
            self.end_burst(sessions);
        }
        sessions.subscriptions.remove_client(id);
        self.unreported.retain(|stream, _| stream.session != id);
        self.monitors.remove_client(id);
        self.forget_answers(sessions, id);
        self.note_monitors(sessions);
    }

    /// Lets publishers continue if they wait for room in the cluster, and it has some now. Call this once per turn.
    pub(crate) fn look_for_room<C: Cluster>(sessions: &mut Sessions, cluster: &C) {
        if sessions.connections.waits_for_room() {
            sessions.connections.note_room(cluster.has_room_for_event());
        }
    }

    /// Whether a client's next event must wait: until reading subscribers have caught up, for room in the cluster, or for the
    /// next turn.
    pub(super) fn must_wait(&mut self, sessions: &mut Sessions, publisher: SessionId) -> bool {
        if sessions.connections.must_wait(publisher) {
            return true;
        }
        let must_wait = self.has_fanned_out();
        if must_wait {
            sessions.connections.mark_ready(publisher);
        }
        must_wait
    }

    /// Whether the limit of bytes queued per turn is reached.
    pub(super) const fn has_fanned_out(&self) -> bool {
        self.fanned_out >= FAN_OUT_BYTES_MAX
    }

    /// Publishes an event to its streams: a user event together with the next ones, or at [`hand_out`](Self::hand_out).
    pub(crate) fn publish_event(&mut self, sessions: &mut Sessions, event: &Event) {
        if sessions.subscriptions.is_empty() {
            return;
        }
        let name = match event {
            Event::User(event) => Some(&event.name),
            Event::Member(_) | Event::Query(_) => None,
        };
        if name.is_none() || self.burst.name.as_ref() != name {
            self.hand_out(sessions, None);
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
                return self.hand_out(sessions, Some(event));
            }
        }
        self.store(sessions, self.burst.subscribers.len(), None);
        if name.is_none() || self.burst.bytes >= BURST_BYTES_MAX {
            self.hand_out(sessions, None);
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

    /// Stores the encoded record for this many subscribers. `query_id_at` is the position of a query's ID, which differs
    /// between clients.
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

    /// Queues the current burst for its streams. A query is one by itself.
    pub(crate) fn hand_out(&mut self, sessions: &mut Sessions, query: Option<&QueryEvent>) {
        if sessions.connections.undelivered() > 0 {
            let subscribers = std::mem::take(&mut self.burst.subscribers);
            self.deliver(sessions, &subscribers, query);
            self.burst.subscribers = subscribers;
        }
    }

    /// Ends the current burst. Call it before a stream is opened or closed, so that the burst goes to the streams that
    /// were open when it came.
    pub(super) fn end_burst(&mut self, sessions: &mut Sessions) {
        self.hand_out(sessions, None);
        self.burst = Burst::default();
    }

    /// Publishes a record with the body that `encode` appends to these subscribers.
    pub(super) fn publish(
        &mut self,
        sessions: &mut Sessions,
        subscribers: &[RequestId],
        encode: impl FnOnce(&mut Vec<u8>),
    ) {
        // Earlier events must be sent first.
        self.hand_out(sessions, None);
        self.body.clear();
        encode(&mut self.body);
        self.store(sessions, subscribers.len(), None);
        self.deliver(sessions, subscribers, None);
    }

    /// Queues the stored records for subscribers whose outbox has room.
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
        self.keep_to_memory(sessions);
    }

    /// Counts records that a client has lost, and logs them.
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

    /// Makes room if everything that waits to be sent takes too much memory: clients that don't read their responses are
    /// closed, then the oldest records are dropped.
    ///
    /// The total includes records, references to them, and responses. Beyond [`memory_bytes_max`] the oldest records are
    /// dropped, which are lost to the clients that are furthest behind. A quarter of the memory is reserved for records,
    /// whatever responses take.
    ///
    /// [`memory_bytes_max`]: crate::sessions::Config::memory_bytes_max
    pub(crate) fn keep_to_memory(&mut self, sessions: &mut Sessions) {
        let most = sessions.config.memory_bytes_max;
        if sessions.connections.memory().total() <= most {
            return;
        }
        // Frees an eighth more than needed, because this visits all clients.
        let enough = most - most / 8;
        sessions
            .connections
            .close_stalled(|memory| memory.total() <= enough);
        if sessions.connections.memory().total() <= most {
            return;
        }
        // Only records that were queued can be dropped.
        self.hand_out(sessions, None);
        for (from, count) in sessions.connections.make_room(enough, most / 4) {
            self.count_lost(sessions, from, count.into());
            sessions.connections.handle_lost(from.session);
        }
    }
}
