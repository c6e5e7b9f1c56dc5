//! Paces the delivery of query acks, responses and the final `done` record to clients.
//!
//! Serf's client library buffers up to 128 acks and 128 responses for the application and drops the rest
//! (`client/rpc_client.go`, `queryHandler`). Serf's CLI may also discard buffered records once it receives `done`. An in-process
//! cluster responds for all of its members at the same instant, which would overrun those buffers. Each query's records are
//! therefore sent in bursts of at most [`BURST`], separated by a [`PAUSE`], and `done` is sent in a burst of its own.
//!
//! Clients that negotiate [extensions](crate::wire::rpc::HandshakeRequest) are not paced.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use super::Rpc;
use crate::sessions::{RequestId, SessionId, Sessions};
use crate::wire::rpc::{QueryRecord, push};

/// Maximum records per burst. This is a quarter of the buffer in Serf's library, in case the application is delayed on a busy
/// host.
const BURST: usize = 32;
/// Interval between the bursts of a query. Serf's CLI prints a burst in a fortieth of this time, but can be descheduled for this
/// long several times in a row. The delay is small compared with the seconds that a Serf cluster takes to complete a query.
const PAUSE: Duration = Duration::from_millis(40);
/// A late timer indicates a busy host, on which the client is probably delayed too. The next pause is extended by this multiple
/// of the lateness, with the lateness capped at one [`PAUSE`].
const DELAY_MULT: u32 = 4;
/// Maximum size of a `done` record, in bytes.
const END_BYTES_MAX: usize = 128;

/// A record held back for a later burst.
#[derive(Debug)]
struct HeldRecord {
    body: Box<[u8]>,
    is_end: bool,
}

impl HeldRecord {
    fn size(&self) -> usize {
        size_of::<Self>() + self.body.len()
    }
}

/// Pacing state for one query.
#[derive(Debug, Default)]
struct Pace {
    /// Number of records sent since the last pause.
    sent: usize,
    waiting: VecDeque<HeldRecord>,
    /// Total size of the held-back records, in bytes.
    bytes: usize,
}

impl Pace {
    /// Claims a slot in the current burst, if one is free. The caller must send held-back records first.
    fn claim_burst_slot(&mut self, is_end: bool) -> bool {
        let most = if is_end { 1 } else { BURST };
        let has_place = self.sent < most;
        self.sent += usize::from(has_place);
        has_place
    }
}

/// Pacing state for the queries that recently sent a burst or have held-back records.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    queries: BTreeMap<RequestId, Pace>,
    /// When each query's pause ends.
    pauses: BTreeSet<(Instant, RequestId)>,
}

impl Pacing {
    /// Whether a record can be sent now.
    fn may_send(&mut self, now: Instant, to: RequestId, is_end: bool) -> bool {
        let pace = self.queries.entry(to).or_insert_with(|| {
            self.pauses.insert((now + PAUSE, to));
            Pace::default()
        });
        pace.waiting.is_empty() && pace.claim_burst_slot(is_end)
    }

    /// Holds back a record for a later burst.
    fn keep(&mut self, to: RequestId, record: HeldRecord) {
        if let Some(pace) = self.queries.get_mut(&to) {
            pace.bytes += record.size();
            pace.waiting.push_back(record);
        }
    }

    /// Total size of a query's held-back records, in bytes.
    fn bytes(&self, to: RequestId) -> usize {
        self.queries.get(&to).map_or(0, |pace| pace.bytes)
    }

    /// Returns the next query whose pause has ended, along with its next burst.
    fn next_burst(&mut self, now: Instant) -> Option<(RequestId, Vec<HeldRecord>)> {
        let (until, to) = *self.pauses.first().filter(|(until, _)| *until <= now)?;
        self.pauses.pop_first();
        let mut burst = Vec::new();
        if let Some(pace) = self.queries.get_mut(&to) {
            pace.sent = 0;
            while let Some(is_end) = pace.waiting.front().map(|next| next.is_end)
                && pace.claim_burst_slot(is_end)
            {
                burst.extend(pace.waiting.pop_front());
            }
            let sizes = burst.iter().map(HeldRecord::size);
            pace.bytes -= sizes.sum::<usize>();
            if burst.is_empty() {
                self.queries.remove(&to);
            } else {
                let delay = now.saturating_duration_since(until).min(PAUSE);
                self.pauses.insert((now + PAUSE + DELAY_MULT * delay, to));
            }
        }
        Some((to, burst))
    }

    /// Removes a client's queries. Returns the total size of their held-back records, in bytes.
    fn remove_client(&mut self, session: SessionId) -> usize {
        let of = |seq| RequestId { session, seq };
        let range = of(0)..=of(u64::MAX);
        let removed = self.queries.extract_if(range, |_, _| true);
        removed.map(|(_, pace)| pace.bytes).sum()
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.pauses.first().map(|(until, _)| *until)
    }
}

impl Rpc {
    /// Sends a query record to a client, or holds it back for a later burst.
    pub(super) fn answer_query(
        &mut self,
        sessions: &mut Sessions,
        to: RequestId,
        record: &QueryRecord<'_>,
        is_end: bool,
    ) {
        let Some(session) = sessions.connections.get(to.session) else {
            return;
        };
        if session.is_extended || self.pacing.may_send(sessions.connections.now, to, is_end) {
            return self.send_record(sessions, to, is_end, |out| push(out, record));
        }
        let mut body = Vec::new();
        push(&mut body, record);
        let body = body.into_boxed_slice();
        let record = HeldRecord { body, is_end };
        let (size, kept) = (record.size(), self.pacing.bytes(to));
        if is_end || sessions.connections.has_room(to.session, kept, size) {
            sessions.connections.count_gathered(0, size);
            self.pacing.keep(to, record);
        } else {
            self.count_lost(sessions, to, 1);
        }
    }

    /// Sends the next burst of each query whose pause has ended. Queries left over when the time slice ends remain due.
    pub(crate) fn handle_timeout(&mut self, sessions: &mut Sessions, now: Instant) {
        let mut share = sessions.clients_share();
        while let Some((to, burst)) = self.pacing.next_burst(now) {
            for record in burst {
                sessions.connections.count_gathered(record.size(), 0);
                let body = &record.body;
                self.send_record(sessions, to, record.is_end, |out| {
                    out.extend_from_slice(body)
                });
            }
            if share.is_over() {
                return;
            }
        }
    }

    fn send_record(
        &mut self,
        sessions: &mut Sessions,
        to: RequestId,
        is_end: bool,
        body: impl FnOnce(&mut Vec<u8>),
    ) {
        let session = sessions.connections.get(to.session);
        let length = session.map_or(0, |session| session.outbox.len());
        if is_end && length + END_BYTES_MAX > sessions.config.outbox_bytes_max {
            // The client has lost records but must not wait forever, so send `done` as a response, which is never dropped.
            sessions.connections.respond(to, body);
        } else {
            self.publish(sessions, &[to], body);
        }
    }

    /// When to call `handle_timeout` next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.pacing.poll_timeout()
    }

    /// Drops the held-back records of a disconnected client.
    pub(super) fn drop_paced_records(&mut self, sessions: &mut Sessions, client: SessionId) {
        let bytes = self.pacing.remove_client(client);
        sessions.connections.count_gathered(bytes, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Buffer size of Serf's client library.
    const KEPT: usize = 128;

    #[test]
    fn bursts_fit_client_buffer_and_done_is_sent_alone() {
        const ANSWERS: usize = 999;
        let mut now = Instant::now();
        let [to, other] = [1, 2].map(|seq| RequestId {
            session: SessionId::new(0, 0),
            seq,
        });
        let mut answers = Pacing::default();
        let mut sent = 0;
        for number in 0..=ANSWERS {
            let is_end = number == ANSWERS;
            if answers.may_send(now, to, is_end) {
                sent += 1;
            } else {
                let body = [0; 10].into();
                answers.keep(to, HeldRecord { body, is_end });
            }
        }
        // The client's other queries are unaffected.
        assert!(answers.may_send(now, other, false));
        let mut end = None;
        while let Some(due) = answers.poll_timeout() {
            assert!(due > now);
            now = due;
            while let Some((of, burst)) = answers.next_burst(now) {
                assert!(burst.len() < KEPT / 2);
                assert_eq!(end, None);
                if burst.iter().any(|record| record.is_end) {
                    end = Some(burst.len());
                }
                sent += burst.len();
                assert!(of == to || burst.is_empty());
            }
            if end.is_some() {
                break;
            }
        }
        assert_eq!((sent, end), (ANSWERS + 1, Some(1)));
        while let Some(due) = answers.poll_timeout() {
            answers.next_burst(due);
        }
        assert!(answers.queries.is_empty());
    }

    #[test]
    fn removing_client_drops_its_paced_records() {
        let now = Instant::now();
        let client = |slot| RequestId {
            session: SessionId::new(slot, 0),
            seq: 7,
        };
        let mut answers = Pacing::default();
        for to in [client(1), client(2)] {
            assert!(answers.may_send(now, to, false));
            assert!(!answers.may_send(now, to, true));
            let body = [0; 10].into();
            answers.keep(to, HeldRecord { body, is_end: true });
        }
        let bytes = answers.remove_client(client(1).session);
        assert_eq!(bytes, size_of::<HeldRecord>() + 10);
        assert_eq!(answers.bytes(client(1)), 0);
        assert_eq!(answers.bytes(client(2)), bytes);
    }
}
