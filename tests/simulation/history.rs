//! Checks a history of user events against `docs/guarantees.md`: what senders accepted versus what each node delivered.
//!
//! Duplicate, reordered and stale deliveries fail immediately. Losses can only be judged once the cluster has recovered, by
//! [`History::unreported_loss`]. Events are identified by their names, and a sender delivers its own event first, when it accepts it.

#![allow(dead_code, reason = "each test binary uses only part of this module")]

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::time::{Duration, Instant};

use serfling::cluster::Output;
use serfling::model::Event;
use serfling::node::NodeEvent;
use serfling::serf::Recovered;

/// Identifies a process by node number and run number.
pub(crate) type ProcessId = (usize, u32);

/// Lifetime of an event in a node's rumor queue, with the LAN profile.
const RUMOR_LIFETIME: Duration = Duration::from_secs(10);

/// An accepted event.
#[derive(Debug)]
struct Accepted {
    name: String,
    sender: ProcessId,
    at: Instant,
    /// When the event last reached a node while gossip may have carried it.
    last_arrival: Instant,
}

/// Whether a node has delivered an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mark {
    No,
    /// In an earlier run, whose snapshot may not have recorded it.
    Unsaved,
    /// In an earlier run, whose snapshot has recorded it.
    Saved,
    /// In the current run, at this time.
    At(Instant),
}

/// A node, over all the runs that its snapshot connects.
#[derive(Debug)]
struct Receiver {
    /// `None` while the node is down.
    run: Option<u32>,
    /// The earliest possible horizon. `None` if the node may replay.
    horizon: Option<Instant>,
    /// The first contact with another node. All later events are owed to the node.
    owed_since: Option<Instant>,
    /// By the index of the event.
    marks: Vec<Mark>,
    /// The index of the last event that the current run has delivered, by sender.
    last: BTreeMap<ProcessId, usize>,
    /// Number of events that the node has reported as lost, by the sender's name.
    reported: HashMap<String, u64>,
}

impl Receiver {
    fn mark(&self, index: usize) -> Mark {
        self.marks.get(index).copied().unwrap_or(Mark::No)
    }
}

/// Totals of a history.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) delivered: u64,
    /// Sum of the counts in all loss reports.
    pub(crate) reported: u64,
}

#[derive(Debug)]
pub(crate) struct History {
    /// The time that an event may spend in transit, beyond the delays that the checker knows of.
    tolerance: Duration,
    /// The periods during which a process was paused, by their start. Its queues and socket buffer hold events meanwhile.
    pauses: Vec<Range<Instant>>,
    /// The periods during which stream data was delayed by retransmission. A sync makes its events look newer by that delay.
    stream_delays: Vec<Range<Instant>>,
    events: Vec<Accepted>,
    indexes: HashMap<String, usize>,
    receivers: BTreeMap<usize, Receiver>,
    pub(crate) totals: Totals,
}

impl History {
    pub(crate) fn new(tolerance: Duration) -> Self {
        Self {
            tolerance,
            pauses: Vec::new(),
            stream_delays: Vec::new(),
            events: Vec::new(),
            indexes: HashMap::new(),
            receivers: BTreeMap::new(),
            totals: Totals::default(),
        }
    }

    /// Records the start of a process, with the content of its snapshot.
    pub(crate) fn start(&mut self, (node, run): ProcessId, now: Instant, snapshot: &Recovered) {
        let mut listed = snapshot.alive.keys().chain(snapshot.failed.keys());
        let has_others = listed.any(|name| **name != format!("n{node}"));
        let earlier = self.receivers.remove(&node);
        let mut receiver = match earlier {
            Some(earlier) if snapshot.horizon.is_some() => earlier,
            // A snapshot without a horizon makes the node fetch older events, but promises none.
            _ => Receiver {
                run: None,
                horizon: (!has_others && snapshot.cursors.is_empty()).then_some(now),
                owed_since: None,
                marks: Vec::new(),
                last: BTreeMap::new(),
                reported: HashMap::new(),
            },
        };
        receiver.run = Some(run);
        self.receivers.insert(node, receiver);
    }

    /// Records the end of a process. Its snapshot has recorded the deliveries up to `saved_until`.
    pub(crate) fn end(&mut self, node: usize, saved_until: Option<Instant>) {
        let Some(receiver) = self.receivers.get_mut(&node) else {
            return;
        };
        (receiver.run, receiver.last) = (None, BTreeMap::new());
        for mark in &mut receiver.marks {
            *mark = match *mark {
                Mark::No => Mark::No,
                Mark::At(at) if Some(at) <= saved_until => Mark::Saved,
                Mark::Saved if saved_until.is_some() => Mark::Saved,
                _ => Mark::Unsaved,
            };
        }
    }

    /// Records that a process is paused from now on.
    pub(crate) fn note_pause(&mut self, period: Range<Instant>) {
        self.pauses.push(period);
    }

    /// Records the delays of stream data that has been sent since the last call.
    pub(crate) fn record_stream_delays(&mut self, delays: &mut Vec<Range<Instant>>) {
        self.stream_delays.append(delays);
    }

    /// The latest time that any node can believe an event was sent at. A node knows only when the event arrived, so it errs by the
    /// time that the event actually spent in gossip queues, at paused nodes, and in a sync.
    fn latest_apparent_time(&self, event: &Accepted) -> Instant {
        let delays = self
            .stream_delays
            .iter()
            .filter(|delay| delay.end > event.at);
        let sync_delay = delays.map(|delay| delay.end - delay.start).max();
        let mut time = event.last_arrival + self.tolerance;
        for pause in &self.pauses {
            if pause.start <= time {
                time = time.max(pause.end + self.tolerance);
            }
        }
        time + sync_delay.unwrap_or_default()
    }

    /// Records that a node was told to replay old events.
    pub(crate) fn allow_replay(&mut self, node: usize) {
        self.receivers
            .get_mut(&node)
            .expect("the node was started")
            .horizon = None;
    }

    /// Records and checks an event of a process. Coalesced events are exempt from the guarantees.
    pub(crate) fn observe(&mut self, id: ProcessId, now: Instant, event: &NodeEvent) {
        let receiver = self.receivers.get_mut(&id.0).expect("the node was started");
        match event {
            NodeEvent::Event(Event::User(event)) if !event.coalesce => {
                self.deliver(id, now, &event.name)
            }
            NodeEvent::Event(Event::Member(event)) => {
                let own = format!("n{}", id.0);
                if event.members.iter().any(|member| *member.name != *own) {
                    receiver.owed_since.get_or_insert(now);
                }
            }
            NodeEvent::Output(Output::EventsLost { sender, count }) => {
                *receiver.reported.entry(sender.to_string()).or_default() += count;
                self.totals.reported += count;
            }
            _ => {}
        }
    }

    fn deliver(&mut self, id: ProcessId, now: Instant, name: &str) {
        let index = *self.indexes.entry(name.to_owned()).or_insert_with(|| {
            let (name, sender, at) = (name.to_owned(), id, now);
            self.events.push(Accepted {
                name,
                sender,
                at,
                last_arrival: at,
            });
            self.events.len() - 1
        });
        let event = &self.events[index];
        if let Some(horizon) = self.receivers[&id.0]
            .horizon
            .filter(|horizon| *horizon > event.at)
        {
            assert!(
                horizon <= self.latest_apparent_time(event),
                "stale: {id:?} delivers {event:?}, which precedes its horizon by {:?}",
                horizon - event.at
            );
        }
        let receiver = self.receivers.get_mut(&id.0).expect("the node was started");
        let mark = receiver.mark(index);
        assert!(
            matches!(mark, Mark::No | Mark::Unsaved),
            "duplicate: {id:?} delivers {event:?} again ({mark:?})"
        );
        if let Some(last) = receiver.last.insert(event.sender, index) {
            let last_event = &self.events[last];
            assert!(
                last < index,
                "reordered: {id:?} delivers {event:?} after {last_event:?}"
            );
        }
        if receiver.marks.len() <= index {
            receiver.marks.resize(index + 1, Mark::No);
        }
        receiver.marks[index] = Mark::At(now);
        self.totals.delivered += 1;
        if now <= event.at + RUMOR_LIFETIME {
            self.events[index].last_arrival = now;
        }
    }

    /// Number of events that a node has delivered, in all the runs that its snapshot connects.
    pub(crate) fn delivered(&self, node: usize) -> usize {
        let marks = self.receivers[&node].marks.iter();
        marks.filter(|mark| **mark != Mark::No).count()
    }

    /// When a node delivered an event in its current run.
    pub(crate) fn delivered_at(&self, node: usize, name: &str) -> Option<Instant> {
        match self.receivers[&node].mark(*self.indexes.get(name)?) {
            Mark::At(at) => Some(at),
            _ => None,
        }
    }

    /// Number of a sender's events that a node has reported as lost.
    pub(crate) fn reported(&self, node: usize, sender: usize) -> u64 {
        let reported = self.receivers[&node].reported.get(&format!("n{sender}"));
        reported.copied().unwrap_or(0)
    }

    /// Describes events that a running node is owed, but has neither delivered nor reported as lost. An event that no running node
    /// has passed is not owed, because its sender crashed before anybody learned of it.
    pub(crate) fn unreported_loss(&self) -> Option<String> {
        let running = || {
            self.receivers
                .iter()
                .filter(|(_, receiver)| receiver.run.is_some())
        };
        let mut known = BTreeMap::new();
        for (sender, last) in running().flat_map(|(_, receiver)| &receiver.last) {
            let known = known.entry(*sender).or_insert(*last);
            *known = (*known).max(*last);
        }
        running().find_map(|(node, receiver)| {
            let owed_since = receiver.owed_since?;
            let mut missing: BTreeMap<usize, Vec<&Accepted>> = BTreeMap::new();
            for (index, event) in self.events.iter().enumerate() {
                let is_owed = event.at > owed_since && known.get(&event.sender) >= Some(&index);
                if is_owed && receiver.mark(index) == Mark::No {
                    missing.entry(event.sender.0).or_default().push(event);
                }
            }
            let unnamed = receiver.reported.get("").copied().unwrap_or(0);
            missing.into_iter().find_map(|(sender, events)| {
                let (count, reported) = (events.len() as u64, self.reported(*node, sender) + unnamed);
                let first = events[0];
                (count > reported).then(|| {
                    format!("lost: n{node} lacks {count} events of n{sender} and has reported {reported}; the first is {first:?}")
                })
            })
        })
    }
}
