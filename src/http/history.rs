//! Retained history: recent events for event streams, and past statistics for the charts on the status page.
//!
//! Each event is formatted once and stored in a size-limited log. A stream is a cursor into that log, and data is copied only
//! when the client is ready for it. A stalled client therefore needs no growing queue, and a client that reconnects resumes
//! where it left off. If events were evicted before a client saw them, the client is told how many it missed.
//!
//! Statistics are kept as a fixed number of samples that span the server's entire uptime. Older samples are progressively
//! thinned out, so both the last hour and the last year are covered. Samples are taken only when the event loop is awake anyway,
//! so they never wake an idle node.

use std::collections::VecDeque;
use std::io::Write as _;

use serde::Serialize;
use serde_json::{Value, json};

use super::view::{Member, Text, with_payload};
use crate::cluster::Cluster;
use crate::model::{Event, EventFilter, MemberEvent, StatValue};
use crate::sessions::Sessions;

/// Maximum total size of the stored events, in bytes.
const KEPT_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of members per record. A larger event, as when a whole cluster joins, is split across several records.
const MEMBERS_PER_RECORD: usize = 16;
/// Maximum number of filter comparisons per read.
const COMPARED_MAX: usize = 8 * 1024;

#[derive(Debug)]
struct Record {
    /// The narrowest filter that matches the event.
    topic: EventFilter,
    text: Box<[u8]>,
}

/// Recent events, numbered from 1.
#[derive(Debug)]
pub(super) struct EventLog {
    /// Distinguishes this run's event IDs from those of earlier runs.
    run: u32,
    records: VecDeque<Record>,
    /// Sequence number of the oldest stored event.
    first: u64,
    bytes: usize,
}

impl EventLog {
    pub(super) const fn new(run: u32) -> Self {
        Self {
            run,
            records: VecDeque::new(),
            first: 1,
            bytes: 0,
        }
    }

    /// Sequence number of the oldest stored event.
    pub(super) const fn oldest(&self) -> u64 {
        self.first
    }

    /// Sequence number that the next event will get.
    pub(super) fn next(&self) -> u64 {
        self.first + self.records.len() as u64
    }

    /// Stores an event that occurred `at` seconds after startup.
    pub(super) fn add(&mut self, at: f64, event: &Event) {
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct Members<'a> {
            event: &'static str,
            at: f64,
            members: Vec<Member<'a>>,
        }
        match event {
            Event::Member(MemberEvent { kind, members }) => {
                let (topic, event) = (EventFilter::Member(*kind), kind.as_str());
                for members in members.chunks(MEMBERS_PER_RECORD) {
                    let members = members.iter().map(Into::into).collect();
                    self.push(topic.clone(), event, &Members { event, at, members });
                }
            }
            Event::User(event) => {
                let (name, ltime) = (Text(&event.name), event.ltime);
                let object = json!({"Event": "user", "At": at, "Name": name, "LTime": ltime, "Coalesce": event.coalesce});
                let topic = EventFilter::User(Some(event.name.as_str().into()));
                self.push(topic, "user", &with_payload(object, &event.payload));
            }
            Event::Query(event) => {
                let (name, ltime) = (Text(&event.name), event.id.ltime);
                let object = json!({"Event": "query", "At": at, "Name": name, "LTime": ltime});
                let topic = EventFilter::Query(Some(event.name.as_str().into()));
                self.push(topic, "query", &with_payload(object, &event.payload));
            }
        }
    }

    /// Stores a report of lost user events. Their names are unknown, so it concerns every filter for user events.
    pub(super) fn add_loss(&mut self, at: f64, sender: &str, count: u64) {
        let object =
            json!({"Event": "events-lost", "At": at, "Sender": Text(sender), "Count": count});
        self.push(EventFilter::User(None), "events-lost", &object);
    }

    fn push(&mut self, topic: EventFilter, kind: &str, event: &impl Serialize) {
        let mut text = Vec::new();
        // Writing to a `Vec` cannot fail.
        let _ = writeln!(text, "id: {}-{}", self.run, self.next());
        push_event(&mut text, kind, event);
        self.bytes += text.len();
        let text = text.into_boxed_slice();
        self.records.push_back(Record { topic, text });
        while self.bytes > KEPT_BYTES_MAX
            && let Some(oldest) = self.records.pop_front()
        {
            self.bytes -= oldest.text.len();
            self.first += 1;
        }
    }

    /// Returns the sequence number that follows the event with the given ID. Returns 0 for an ID from another run, for which the
    /// number of missed events is unknown.
    pub(super) fn after(&self, id: &str) -> u64 {
        let number = |(run, number): (&str, &str)| {
            let of_this_run = run.parse() == Ok(self.run);
            number.parse::<u64>().ok().filter(|_| of_this_run)
        };
        let number = id.split_once('-').and_then(number);
        number.map_or(0, |number| number.saturating_add(1).min(self.next()))
    }

    /// Returns the topics of the events starting at `from`.
    pub(super) fn topics(&self, from: u64) -> impl Iterator<Item = &EventFilter> {
        self.since(from).map(|record| &record.topic)
    }

    fn since(&self, from: u64) -> impl Iterator<Item = &Record> {
        let skipped = usize::try_from(from.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.records.iter().skip(skipped)
    }

    /// Appends the events starting at `from` that match any of `filters`, until `out` reaches `most` bytes. Returns the sequence
    /// number of the next event to examine.
    pub(super) fn read(
        &self,
        filters: &[EventFilter],
        from: u64,
        out: &mut Vec<u8>,
        most: usize,
    ) -> u64 {
        let (mut next, mut compared) = (from.max(self.first), 0);
        if from < next {
            // For an ID from another run, the number of missed events is unknown.
            let missed = (from > 0).then(|| next - from);
            push_event(out, "gap", &json!({ "Missed": missed }));
        }
        for record in self.since(next) {
            if out.len() >= most || compared >= COMPARED_MAX {
                break;
            }
            next += 1;
            compared += filters.len();
            if filters
                .iter()
                .any(|filter| filter_matches_topic(filter, &record.topic))
            {
                out.extend_from_slice(&record.text);
            }
        }
        next
    }
}

/// Appends a server-sent event.
pub(super) fn push_event(out: &mut Vec<u8>, kind: &str, data: &impl Serialize) {
    // Writing to a `Vec` cannot fail. Compact JSON contains no newlines, so it fits on one `data` line.
    let _ = write!(out, "event: {kind}\ndata: ");
    let _ = serde_json::to_writer(&mut *out, data);
    out.extend_from_slice(b"\n\n");
}

/// Whether a filter matches the events of a topic.
fn filter_matches_topic(filter: &EventFilter, topic: &EventFilter) -> bool {
    match (filter, topic) {
        (EventFilter::All, _)
        | (EventFilter::User(None), EventFilter::User(_))
        | (EventFilter::User(_), EventFilter::User(None))
        | (EventFilter::Query(None), EventFilter::Query(_)) => true,
        (filter, topic) => filter == topic,
    }
}

/// Maximum number of samples, each of which takes 96 bytes.
const SAMPLES_MAX: usize = 128;
/// Minimum interval between samples, in seconds.
const INTERVAL: f64 = 5.0;
/// Keys of the sampled values in the `gossip`, `serf` and `rpc` sections of `stats`.
const KEYS: [&str; 11] = [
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

/// A timestamp in seconds since startup, and the values at that time.
type Sample = (f64, [u64; KEYS.len()]);

/// The samples, oldest first.
#[derive(Debug, Default)]
pub(super) struct History(Vec<Sample>);

impl History {
    /// Adds a sample, unless the last one is recent.
    pub(super) fn note<C: Cluster>(&mut self, at: f64, sessions: &Sessions, cluster: &C) {
        if self.0.last().is_none_or(|(last, _)| at - last >= INTERVAL) {
            self.add(sample(at, sessions, cluster));
        }
    }

    fn add(&mut self, sample: Sample) {
        if self.0.len() == SAMPLES_MAX {
            // Evict the sample whose neighbors are closest together relative to its age, which loses the least detail.
            let gap = |index: &usize| match self.0.get(index - 1..index + 2) {
                Some([(before, _), (at, _), (after, _)]) => (after - before) / (sample.0 - at),
                _ => f64::INFINITY,
            };
            let least = (1..SAMPLES_MAX - 1).min_by(|a, b| gap(a).total_cmp(&gap(b)));
            self.0.remove(least.unwrap_or_default());
        }
        self.0.push(sample);
    }

    /// Returns all samples and the current values.
    pub(super) fn past<C: Cluster>(&self, at: f64, sessions: &Sessions, cluster: &C) -> Value {
        json!({"Keys": KEYS, "Samples": self.0, "Now": sample(at, sessions, cluster)})
    }
}

fn sample<C: Cluster>(at: f64, sessions: &Sessions, cluster: &C) -> Sample {
    let mut figures = [0; KEYS.len()];
    let mut read = |key: &str, value: StatValue<'_>| {
        let mut places = KEYS.iter().zip(&mut figures);
        if let StatValue::Count(count) = value
            && let Some((_, place)) = places.find(|(known, _)| **known == key)
        {
            *place = count;
        }
    };
    for section in ["gossip", "serf", "rpc"] {
        sessions.show_section(cluster, section, &mut read);
    }
    (at, figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_cover_last_hour_and_last_year() {
        let mut history = History::default();
        let year = 365.0 * 86_400.0;
        let mut at = 0.0;
        while at < year {
            history.add((at, Default::default()));
            // Sampling the whole year every five seconds would make the test too slow.
            at += if at < year - 86_400.0 {
                300.0
            } else {
                INTERVAL
            };
        }
        let since = |age: f64| {
            history
                .0
                .iter()
                .filter(|(then, _)| at - then <= age)
                .count()
        };
        assert_eq!((history.0.len(), history.0[0].0), (SAMPLES_MAX, 0.0));
        let counts = [3600.0, 86_400.0, year].map(since);
        assert!(
            counts[0] >= 40 && counts[1] >= counts[0] + 15 && counts[2] >= counts[1] + 25,
            "{counts:?}"
        );
    }
}
