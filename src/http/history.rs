//! What the server remembers: recent events for all streams, and figures of the past for the curves of the status page.
//!
//! Each event is formatted once and stored in a log of bounded size. A stream is a position in that log; data are
//! copied for a client when it has room for them. So a stalled client costs nothing, and a client that reconnects
//! continues where it was. If events that it has not seen are gone, it is told how many.
//!
//! There is a fixed number of samples of the figures, from the start of this server on. The older they are, the farther
//! they lie apart, so that an hour and a year are both covered. They are taken when the loop is awake anyway: a node at
//! rest is not woken for them.

use std::collections::VecDeque;
use std::io::Write as _;

use serde::Serialize;
use serde_json::{Value, json};

use super::view::{Member, Text, with_payload};
use crate::cluster::Cluster;
use crate::model::{Event, EventFilter, MemberEvent, StatValue};
use crate::sessions::Sessions;

/// Size of the stored events, in bytes.
const KEPT_BYTES_MAX: usize = 1024 * 1024;
/// Largest number of members in one record. When a whole cluster joins at once, several records follow each other.
const MEMBERS_PER_RECORD: usize = 16;
/// Most filters that are compared with events at once.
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
    /// Distinguishes the event IDs of this run from those of others.
    run: u32,
    records: VecDeque<Record>,
    /// Number of the oldest stored event.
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

    /// Number of the oldest stored event.
    pub(super) const fn oldest(&self) -> u64 {
        self.first
    }

    /// Number of the next event that happens.
    pub(super) fn next(&self) -> u64 {
        self.first + self.records.len() as u64
    }

    /// Stores an event that happened `at` seconds after the start.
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
        // Writing to a vector can't fail.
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

    /// Number of the event after the one with this ID. 0 if the ID is of another run, for which the number of missed events
    /// is unknown.
    pub(super) fn after(&self, id: &str) -> u64 {
        let number = |(run, number): (&str, &str)| {
            let of_this_run = run.parse() == Ok(self.run);
            number.parse::<u64>().ok().filter(|_| of_this_run)
        };
        let number = id.split_once('-').and_then(number);
        number.map_or(0, |number| number.saturating_add(1).min(self.next()))
    }

    /// The topics of the events from this one on.
    pub(super) fn topics(&self, from: u64) -> impl Iterator<Item = &EventFilter> {
        self.since(from).map(|record| &record.topic)
    }

    fn since(&self, from: u64) -> impl Iterator<Item = &Record> {
        let skipped = usize::try_from(from.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.records.iter().skip(skipped)
    }

    /// Appends the events from this one on that match one of the filters, until these are `most` bytes or slightly more.
    /// Returns the number of the next event to look at.
    pub(super) fn read(
        &self,
        filters: &[EventFilter],
        from: u64,
        out: &mut Vec<u8>,
        most: usize,
    ) -> u64 {
        let (mut next, mut compared) = (from.max(self.first), 0);
        if from < next {
            // After an ID of another run the number of missed events is unknown.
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
                .any(|filter| lets_pass(filter, &record.topic))
            {
                out.extend_from_slice(&record.text);
            }
        }
        next
    }
}

/// Appends an event in the form of server-sent events.
pub(super) fn push_event(out: &mut Vec<u8>, kind: &str, data: &impl Serialize) {
    // Writing to a vector can't fail. JSON contains no line ends of its own.
    let _ = write!(out, "event: {kind}\ndata: ");
    let _ = serde_json::to_writer(&mut *out, data);
    out.extend_from_slice(b"\n\n");
}

/// Whether a filter matches the events of a topic.
fn lets_pass(filter: &EventFilter, topic: &EventFilter) -> bool {
    match (filter, topic) {
        (EventFilter::All, _)
        | (EventFilter::User(None), EventFilter::User(_))
        | (EventFilter::User(_), EventFilter::User(None))
        | (EventFilter::Query(None), EventFilter::Query(_)) => true,
        (filter, topic) => filter == topic,
    }
}

/// Largest number of samples, of 96 bytes each.
const SAMPLES_MAX: usize = 128;
/// Shortest time between two samples, in seconds.
const INTERVAL: f64 = 5.0;
/// The figures, by their keys in the sections `gossip`, `serf` and `rpc` of `stats`.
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

/// The time in seconds since the start, and the figures of then.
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
            // The one whose neighbours are closest, for its age, is missed least.
            let gap = |index: &usize| match self.0.get(index - 1..index + 2) {
                Some([(before, _), (at, _), (after, _)]) => (after - before) / (sample.0 - at),
                _ => f64::INFINITY,
            };
            let least = (1..SAMPLES_MAX - 1).min_by(|a, b| gap(a).total_cmp(&gap(b)));
            self.0.remove(least.unwrap_or_default());
        }
        self.0.push(sample);
    }

    /// All samples, and the present figures.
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
    fn an_hour_and_a_year_are_covered() {
        let mut history = History::default();
        let year = 365.0 * 86_400.0;
        let mut at = 0.0;
        while at < year {
            history.add((at, Default::default()));
            // Every five seconds would take long.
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
