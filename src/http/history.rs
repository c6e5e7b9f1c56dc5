//! Retained history: recent events for event streams, and past statistics for the charts on the status page.
//!
//! Each event is formatted once and stored in a ring buffer, whose size counts against the memory budget for clients.
//! A stream is a cursor into that buffer, so a client that reconnects resumes where it left off. If events were evicted
//! before a client saw them, a `gap` event reports how many it missed.
//!
//! The events are not kept in the record log of the RPC clients. That log is a reference-counted send buffer: it stores
//! a record only if a client has subscribed, frees it once it is sent, and holds MessagePack without a timestamp. A
//! replay needs the opposite retention, and sharing the log would mean transcoding each event for each stream.
//!
//! Statistics are kept as a fixed number of samples that span the server's entire uptime. Older samples are
//! progressively thinned out, so both the last hour and the last year are covered. Samples are taken only when the
//! event loop is awake anyway, so they never wake an idle node.

use std::collections::VecDeque;
use std::io::Write as _;

use serde::Serialize;
use serde_json::{Value, json};

use super::view::{LossyStr, MemberView, with_payload};
use crate::cluster::Cluster;
use crate::model::{Event, EventFilter, MemberEvent, StatValue};
use crate::sessions::{Connections, Sessions};

/// The topic of a report of lost user events. It has no event name, because the names of those events are unknown.
const LOST_EVENTS_TOPIC: EventFilter = EventFilter::User(None);
/// Maximum total size of the stored events, in bytes, however large the memory budget is.
const HISTORY_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of members per logged event. A larger member event, as when a whole cluster joins, is split.
const MEMBERS_PER_EVENT_MAX: usize = 16;
/// Maximum number of filter comparisons in one read of the history, which bounds the time spent on a stream that matches
/// few events.
const COMPARISONS_PER_READ_MAX: usize = 8 * 1024;

/// The position of a client whose last event ID is from another run. It precedes every event, and the number of events
/// that such a client has missed is unknown.
const UNKNOWN_SEQ: u64 = 0;

#[derive(Debug)]
struct LoggedEvent {
    /// The event's *topic*: the narrowest filter that matches it, such as `user:deploy`.
    topic: EventFilter,
    encoded: Box<[u8]>,
}

impl LoggedEvent {
    fn matches(&self, filters: &[EventFilter]) -> bool {
        (filters.iter()).any(|filter| filter_matches_topic(filter, &self.topic))
    }

    fn memory_bytes(&self) -> usize {
        let name_len = match &self.topic {
            EventFilter::User(Some(name)) | EventFilter::Query(Some(name)) => name.len(),
            _ => 0,
        };
        size_of::<Self>() + name_len + self.encoded.len()
    }
}

/// A ring buffer of recent events, numbered from 1 and encoded as server-sent events.
#[derive(Debug)]
pub(super) struct EventHistory {
    /// Distinguishes this run's event IDs from those of earlier runs.
    run_id: u32,
    events: VecDeque<LoggedEvent>,
    /// Sequence number of the oldest stored event.
    first_seq: u64,
    total_bytes: usize,
    /// The value of `total_bytes` that the memory budget was last charged for.
    accounted_bytes: usize,
}

impl EventHistory {
    pub(super) const fn new(run_id: u32) -> Self {
        Self {
            run_id,
            events: VecDeque::new(),
            first_seq: 1,
            total_bytes: 0,
            accounted_bytes: 0,
        }
    }

    /// Sequence number of the oldest stored event.
    pub(super) const fn oldest_seq(&self) -> u64 {
        self.first_seq
    }

    /// Sequence number that the next event will get.
    pub(super) fn next_seq(&self) -> u64 {
        self.first_seq + self.events.len() as u64
    }

    /// Stores an event that occurred `uptime_secs` after startup.
    pub(super) fn add(&mut self, uptime_secs: f64, event: &Event) {
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct MemberEventView<'a> {
            event: &'static str,
            at: f64,
            members: Vec<MemberView<'a>>,
        }
        match event {
            Event::Member(MemberEvent { kind, members }) => {
                let (topic, event_type) = (EventFilter::Member(*kind), kind.as_str());
                for chunk in members.chunks(MEMBERS_PER_EVENT_MAX) {
                    let members = chunk.iter().map(Into::into).collect();
                    self.push(
                        topic.clone(),
                        event_type,
                        &MemberEventView {
                            event: event_type,
                            at: uptime_secs,
                            members,
                        },
                    );
                }
            }
            Event::User(event) => {
                let (name, ltime) = (LossyStr(&event.name), event.ltime);
                let event_json = json!({"Event": "user", "At": uptime_secs, "Name": name, "LTime": ltime, "Coalesce": event.coalesce});
                let topic = EventFilter::User(Some(event.name.as_str().into()));
                self.push(topic, "user", &with_payload(event_json, &event.payload));
            }
            Event::Query(event) => {
                let (name, ltime) = (LossyStr(&event.name), event.id.ltime);
                let event_json =
                    json!({"Event": "query", "At": uptime_secs, "Name": name, "LTime": ltime});
                let topic = EventFilter::Query(Some(event.name.as_str().into()));
                self.push(topic, "query", &with_payload(event_json, &event.payload));
            }
        }
    }

    /// Stores a report of lost user events. Their names are unknown, so the report matches every filter for user
    /// events.
    pub(super) fn add_events_lost(&mut self, uptime_secs: f64, sender: &str, count: u64) {
        let event_json = json!({"Event": "events-lost", "At": uptime_secs, "Sender": LossyStr(sender), "Count": count});
        self.push(LOST_EVENTS_TOPIC, "events-lost", &event_json);
    }

    /// Appends an event with the next ID.
    fn push(&mut self, topic: EventFilter, event_type: &str, event: &impl Serialize) {
        let mut encoded = Vec::new();
        // Writing to a `Vec` cannot fail.
        let _ = writeln!(encoded, "id: {}-{}", self.run_id, self.next_seq());
        push_sse_event(&mut encoded, event_type, event);
        let encoded = encoded.into_boxed_slice();
        let logged_event = LoggedEvent { topic, encoded };
        self.total_bytes += logged_event.memory_bytes();
        self.events.push_back(logged_event);
    }

    /// Evicts the oldest events until the history fits in a quarter of the memory budget for clients, and charges the
    /// budget for the rest. Call this after adding an event. The newest event is kept whatever its size.
    pub(super) fn enforce_limit(&mut self, connections: &mut Connections) {
        let bytes_max = HISTORY_BYTES_MAX.min(connections.memory_bytes_max() / 4);
        while self.total_bytes > bytes_max
            && self.events.len() > 1
            && let Some(oldest) = self.events.pop_front()
        {
            self.total_bytes -= oldest.memory_bytes();
            self.first_seq += 1;
        }
        connections.account_external_bytes(self.accounted_bytes, self.total_bytes);
        self.accounted_bytes = self.total_bytes;
    }

    /// Returns the sequence number at which to resume after the event whose ID (`RUN-SEQ`) a client sent as
    /// `Last-Event-ID`. Returns [`UNKNOWN_SEQ`] for an ID from another run.
    pub(super) fn resume_seq_after(&self, event_id: &str) -> u64 {
        let parse_seq = |(run_id, seq): (&str, &str)| {
            let is_current_run = run_id.parse() == Ok(self.run_id);
            seq.parse::<u64>().ok().filter(|_| is_current_run)
        };
        let seq = event_id.split_once('-').and_then(parse_seq);
        seq.map_or(UNKNOWN_SEQ, |seq| {
            seq.saturating_add(1).min(self.next_seq())
        })
    }

    /// Appends the ID of the newest event without any data, unless that event matches `filters`. A client that polls
    /// then resumes after the events that its filters skip, instead of seeing a gap when those are evicted.
    pub(super) fn push_resume_id(&self, filters: &[EventFilter], out: &mut Vec<u8>) {
        if (self.events.back()).is_some_and(|newest| !newest.matches(filters)) {
            // Writing to a `Vec` cannot fail.
            let _ = write!(out, "id: {}-{}\n\n", self.run_id, self.next_seq() - 1);
        }
    }

    /// Appends the events from `start_seq` onward that match any of `filters`, until `out` reaches `target_len`
    /// bytes. Starts with a `gap` event if some have been evicted. Returns the sequence number of the next event to
    /// examine.
    pub(super) fn read_matching(
        &self,
        filters: &[EventFilter],
        start_seq: u64,
        out: &mut Vec<u8>,
        target_len: usize,
    ) -> u64 {
        let (mut cursor, mut comparison_count) = (start_seq.max(self.first_seq), 0);
        if start_seq < cursor {
            let missed_count = (start_seq != UNKNOWN_SEQ).then(|| cursor - start_seq);
            push_sse_event(out, "gap", &json!({ "Missed": missed_count }));
        }
        let skip_count = usize::try_from(cursor - self.first_seq).unwrap_or(usize::MAX);
        for logged_event in self.events.iter().skip(skip_count) {
            if out.len() >= target_len || comparison_count >= COMPARISONS_PER_READ_MAX {
                break;
            }
            cursor += 1;
            comparison_count += filters.len();
            if logged_event.matches(filters) {
                out.extend_from_slice(&logged_event.encoded);
            }
        }
        cursor
    }
}

/// Appends a server-sent event.
pub(super) fn push_sse_event(out: &mut Vec<u8>, event_type: &str, payload: &impl Serialize) {
    // Writing to a `Vec` cannot fail. Compact JSON contains no newlines, so it fits on one `payload` line.
    let _ = write!(out, "event: {event_type}\ndata: ");
    let _ = serde_json::to_writer(&mut *out, payload);
    out.extend_from_slice(b"\n\n");
}

/// Whether a filter matches the events of a topic. [`LOST_EVENTS_TOPIC`] matches every user event filter.
fn filter_matches_topic(filter: &EventFilter, topic: &EventFilter) -> bool {
    match (filter, topic) {
        (EventFilter::All, _)
        | (EventFilter::User(None), EventFilter::User(_))
        | (EventFilter::User(_), EventFilter::User(None))
        | (EventFilter::Query(None), EventFilter::Query(_)) => true,
        (filter, topic) => filter == topic,
    }
}

/// Maximum number of samples. Each takes 96 bytes: a timestamp and one value for each of `SAMPLED_STATS`.
const SAMPLES_MAX: usize = 128;
/// Minimum interval between samples, in seconds.
const SAMPLE_INTERVAL_SECS: f64 = 5.0;
/// Keys of the sampled values in the `gossip`, `serf` and `rpc` sections of `stats`.
const SAMPLED_STATS: [&str; 11] = [
    "packets_in",
    "packets_out",
    "probe_ack_micros",
    "probe_acks",
    "probes",
    "probes_failed",
    "failed",
    "left",
    "members",
    "events",
    "requests",
];

/// A timestamp in seconds since startup, and the values at that time. This is a tuple because it is serialized as a
/// JSON array.
type StatsSample = (f64, [u64; SAMPLED_STATS.len()]);

/// Samples of selected `stats` values, oldest first, for the charts on the status page.
#[derive(Debug, Default)]
pub(super) struct StatsHistory {
    samples: Vec<StatsSample>,
}

impl StatsHistory {
    /// Adds a sample, unless the last one is recent.
    pub(super) fn sample_if_due<C: Cluster>(
        &mut self,
        uptime_secs: f64,
        sessions: &Sessions,
        cluster: &C,
    ) {
        if self.samples.last().is_none_or(|(last_sampled_at, _)| {
            uptime_secs - last_sampled_at >= SAMPLE_INTERVAL_SECS
        }) {
            self.add(read_sample(uptime_secs, sessions, cluster));
        }
    }

    /// Appends a sample. If the history is full, first evicts the sample that contributes the least detail.
    fn add(&mut self, sample: StatsSample) {
        let (now_secs, _) = sample;
        if self.samples.len() == SAMPLES_MAX {
            // Removing a sample leaves a gap between its neighbors. Evict the sample that leaves the smallest gap
            // relative to its age, so that recent history keeps the most detail. The first and last samples are
            // kept.
            let detail_lost = |index: &usize| match self.samples.get(index - 1..index + 2) {
                Some([(previous_secs, _), (sample_secs, _), (next_secs, _)]) => {
                    (next_secs - previous_secs) / (now_secs - sample_secs)
                }
                _ => f64::INFINITY,
            };
            let evicted_index = (1..SAMPLES_MAX - 1)
                .min_by(|left, right| detail_lost(left).total_cmp(&detail_lost(right)));
            self.samples.remove(evicted_index.unwrap_or_default());
        }
        self.samples.push(sample);
    }

    /// Returns all samples and the current values.
    pub(super) fn to_json<C: Cluster>(
        &self,
        uptime_secs: f64,
        sessions: &Sessions,
        cluster: &C,
    ) -> Value {
        json!({"Keys": SAMPLED_STATS, "Samples": self.samples, "Now": read_sample(uptime_secs, sessions, cluster)})
    }
}

/// Reads the current values of `SAMPLED_STATS`.
fn read_sample<C: Cluster>(uptime_secs: f64, sessions: &Sessions, cluster: &C) -> StatsSample {
    let mut values = [0; SAMPLED_STATS.len()];
    let mut record_value = |stat_name: &str, value: StatValue<'_>| {
        let mut slots = SAMPLED_STATS.iter().zip(&mut values);
        if let StatValue::Count(count) = value
            && let Some((_, slot)) = slots.find(|(sampled_name, _)| **sampled_name == stat_name)
        {
            *slot = count;
        }
    };
    for section in ["gossip", "serf", "rpc"] {
        sessions.visit_section(cluster, section, &mut record_value);
    }
    (uptime_secs, values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_cover_last_hour_and_last_year() {
        let mut history = StatsHistory::default();
        let year_secs = 365.0 * 86_400.0;
        let mut uptime_secs = 0.0;
        while uptime_secs < year_secs {
            history.add((uptime_secs, Default::default()));
            // Sampling the whole year every five seconds would make the test too slow.
            uptime_secs += if uptime_secs < year_secs - 86_400.0 {
                300.0
            } else {
                SAMPLE_INTERVAL_SECS
            };
        }
        let count_within = |max_age: f64| {
            history
                .samples
                .iter()
                .filter(|(sampled_at, _)| uptime_secs - sampled_at <= max_age)
                .count()
        };
        assert_eq!(
            (history.samples.len(), history.samples[0].0),
            (SAMPLES_MAX, 0.0)
        );
        let [hour_count, day_count, year_count] = [3600.0, 86_400.0, year_secs].map(count_within);
        // The last hour is sampled most densely, and the rest of the day and of the year each keep further samples.
        assert!(
            hour_count >= 40 && day_count >= hour_count + 15 && year_count >= day_count + 25,
            "{hour_count}, {day_count}, {year_count}"
        );
    }
}
