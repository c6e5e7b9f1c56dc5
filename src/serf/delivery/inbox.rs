//! Delivers the events of each origin in order, exactly once, and reports those that it has to skip.
//!
//! Every origin is in one of three states. It is *current* if its cursor is at the highest known number. It is *ready* if the event
//! after its cursor is pending, and only waits for a time slice. Otherwise it has a [`Gap`], which a sync has to repair. An origin
//! without a cursor always has a gap, because only a sync can tell which of its events are newer than the horizon.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use log::{debug, warn};
use rand::RngExt as _;

use super::gap::{Evicted, Gap, WAIT_MAX, WAIT_WITHOUT_PEER};
use super::horizon::{Horizon, millis};
use super::log::{Entry, EventLog, Millis, OriginId};
use super::loss::LossReporter;
use super::wire::{EventId, HEADS_MAX, ORIGINS_MAX, Summary, sender};
use crate::model::Event;
use crate::serf::context::Context;
use crate::serf::history::History;
use crate::serf::message::UserEventMessage;

/// Most pending events that are delivered in one call. Each costs its subscribers far more than it costs here, so the limit is a count.
const DELIVERIES_PER_CALL: usize = 256;
/// Number of origins that a node tracks in a small cluster. In a larger one it is twice the number of members.
const ORIGINS_MIN: usize = 1024;
/// Shortest time for which a gap is attributed to reordering.
const REORDER_DELAY_MIN: Duration = Duration::from_millis(20);
/// A cursor is listed in summaries for this many probe intervals after it has moved.
const HEAD_PROBES: u32 = 10;

/// The receiving side of event delivery.
#[derive(Debug)]
pub(super) struct Inbox {
    pub(super) log: EventLog,
    pub(super) horizon: Horizon,
    pub(super) gaps: BTreeMap<OriginId, Gap>,
    /// The ready origins, by the Lamport time of their next event. Catch-up thus keeps the order between senders too.
    ready: BTreeSet<(u64, OriginId)>,
    /// The origin of this node's own events. It is drawn at the first event.
    pub(super) own: Option<OriginId>,
    /// The origins whose cursors have moved most recently, latest first.
    recent: VecDeque<(OriginId, Instant)>,
    /// Whether a cursor was opened since the table was last checked against its limit.
    has_grown: bool,
    pub(super) losses: LossReporter,
}

/// How long a gap is attributed to reordering: two round trips.
pub(super) fn reorder_delay(cx: &Context) -> Duration {
    let counters = cx.gossip.counters();
    let round_trip = counters.probe_ack_micros.checked_div(counters.probe_acks);
    REORDER_DELAY_MIN.max(2 * Duration::from_micros(round_trip.unwrap_or(0)))
}

fn origins_max(cx: &Context) -> usize {
    (2 * cx.gossip.present()).clamp(ORIGINS_MIN, ORIGINS_MAX)
}

impl Inbox {
    pub(super) fn new(log: EventLog, horizon: Horizon) -> Self {
        Self {
            has_grown: log.len() > 0,
            log,
            horizon,
            gaps: BTreeMap::new(),
            ready: BTreeSet::new(),
            own: None,
            recent: VecDeque::new(),
            losses: LossReporter::default(),
        }
    }

    /// The ID of this node's next event.
    pub(super) fn next_id(&mut self, cx: &mut Context) -> EventId {
        let origin = *self.own.get_or_insert_with(|| super::random_id(cx));
        let seq = self.log.cursor(origin).unwrap_or(0) + 1;
        EventId { origin, seq }
    }

    /// Delivers an event of this node, which has the ID from [`next_id`](Self::next_id).
    pub(super) fn deliver_own(
        &mut self,
        cx: &mut Context,
        history: &mut History,
        id: EventId,
        event: &UserEventMessage<'_>,
        message: &[u8],
    ) {
        if id.seq == 1 {
            self.log.entry(id.origin).name = cx.config.name.as_str().into();
            self.has_grown = true;
        }
        self.deliver(cx, history, id, event, entry_now(cx, event, message));
    }

    /// Handles an event that gossip has brought. Returns whether it is new, and should be forwarded.
    pub(super) fn handle_event(
        &mut self,
        cx: &mut Context,
        history: &mut History,
        id: EventId,
        event: &UserEventMessage<'_>,
        message: &[u8],
    ) -> bool {
        let cursor = self.log.cursor(id.origin);
        if cursor >= Some(id.seq) || !self.note_head(cx, id) {
            return false;
        }
        // Without a cursor, only Serf's rule can tell a new event from a replay. It never applies to an origin with a cursor,
        // since a busy sender would push the events of all others out of the window.
        let is_trusted = cursor.is_some() || history.accepts_event_at(event.ltime);
        if id.seq == 1 && is_trusted {
            let name = sender(event.extensions).unwrap_or_default();
            self.open(id.origin, 0, millis(cx), &name);
        }
        let entry = entry_now(cx, event, message);
        let origin = self.log.entry(id.origin);
        let is_next = origin.cursor() == Some(id.seq - 1) && origin.next_pending().is_none();
        let is_new = if is_next {
            self.deliver(cx, history, id, event, entry);
            true
        } else {
            self.log.insert_pending(id.origin, id.seq, entry, false)
        };
        self.update(cx, id.origin);
        is_new && is_trusted
    }

    /// Notes that an event exists. Call [`update`](Self::update) afterwards. Returns `false` if there is no room for its origin.
    pub(super) fn note_head(&mut self, cx: &Context, id: EventId) -> bool {
        if self.gaps.len() >= origins_max(cx) && self.log.get(id.origin).is_none() {
            return false;
        }
        let origin = self.log.entry(id.origin);
        if id.seq > origin.head {
            origin.head = id.seq;
            if self.own == Some(id.origin) {
                warn!(
                    "serf: Another node sends events under this node's origin ID, so this machine was cloned or restored; drawing a new ID"
                );
                self.own = None;
            }
        }
        true
    }

    /// Opens an origin's cursor at `seq`, unless it has one. `time` is when event `seq` was sent.
    pub(super) fn open(&mut self, id: OriginId, seq: u64, time: Millis, name: &str) {
        let origin = self.log.entry(id);
        if origin.name.is_empty() {
            origin.name = name.into();
        }
        if origin.cursor().is_none() {
            self.log.jump(id, seq, time);
            self.gaps.remove(&id);
            self.has_grown = true;
        }
    }

    /// Moves the cursor to the next event, and emits the event unless it is from before the horizon.
    fn deliver(
        &mut self,
        cx: &mut Context,
        history: &mut History,
        id: EventId,
        event: &UserEventMessage<'_>,
        entry: Entry,
    ) {
        let origin = self.log.entry(id.origin);
        origin.is_past_horizon |= entry.time >= self.horizon.time();
        let is_replayed = self.horizon.replays() && event.ltime >= history.event_floor();
        let is_wanted = origin.is_past_horizon || is_replayed;
        if history.note_identified(event) && is_wanted {
            cx.emit(Event::User(event.into()));
        }
        self.log.append(id.origin, id.seq, entry);
        self.note_progress(cx.now, id.origin);
    }

    fn note_progress(&mut self, now: Instant, id: OriginId) {
        self.gaps.remove(&id);
        self.recent.retain(|(recent, _)| *recent != id);
        self.recent.truncate(HEADS_MAX - 1);
        self.recent.push_front((id, now));
    }

    /// Derives an origin's state after a change of its cursor, head or pending events.
    pub(super) fn update(&mut self, cx: &mut Context, id: OriginId) {
        let Some(origin) = self.log.get(id) else {
            return;
        };
        let first_pending = origin
            .pending()
            .next()
            .map(|(seq, entry)| (seq, entry.time));
        if let Some(next) = origin.next_pending() {
            self.ready.insert((next.ltime, id));
            self.gaps.remove(&id);
        } else if let Some((seq, time)) = first_pending
            && seq - 1 <= origin.abandoned_through
            && origin.cursor().is_some()
        {
            self.skip(cx, id, seq - 1, time);
            self.update(cx, id);
        } else if origin.cursor() < Some(origin.head) {
            let wait = if self.horizon.is_fixed() {
                WAIT_MAX
            } else {
                WAIT_WITHOUT_PEER
            };
            self.gaps.entry(id).or_insert_with(|| {
                let jitter = cx.rng.random_range(1.0..2.0);
                Gap::new(cx.now, reorder_delay(cx).mul_f64(jitter), wait)
            });
        }
    }

    /// Whether events only wait for a time slice.
    pub(super) fn has_backlog(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Delivers pending events, for one time slice.
    pub(super) fn deliver_ready(&mut self, cx: &mut Context, history: &mut History) {
        for _ in 0..DELIVERIES_PER_CALL {
            let Some((_, origin)) = self.ready.pop_first() else {
                return;
            };
            if self
                .log
                .get(origin)
                .is_some_and(|origin| origin.next_pending().is_some())
                && let Some((seq, entry)) = self.log.pop_pending(origin)
            {
                let message = entry.message.clone();
                // Only events that have been decoded before are stored.
                if let Ok(event) = UserEventMessage::decode(&message) {
                    self.deliver(cx, history, EventId { origin, seq }, &event, entry);
                }
            }
            self.update(cx, origin);
        }
    }

    /// Gives up the gaps that have reached their deadlines.
    pub(super) fn handle_timeout(&mut self, cx: &mut Context, history: &History) {
        let now = cx.now;
        let expired = self.gaps.extract_if(.., |_, gap| gap.give_up_at <= now);
        for (id, gap) in expired.collect::<Vec<_>>() {
            if gap.evicted.is_none() && self.log.cursor(id).is_none() {
                self.drop_replays(history, id);
            }
            self.give_up(cx, id, &gap);
            self.update(cx, id);
        }
    }

    /// No member knows this origin, so its events may be replays, and Serf's rule decides.
    fn drop_replays(&mut self, history: &History, id: OriginId) {
        while let Some((seq, entry)) = self.log.get(id).and_then(|origin| origin.pending().next())
            && !history.accepts_event_at(entry.ltime)
        {
            debug!("serf: Ignoring old event {seq} of the unknown origin {id:016x}");
            self.log.pop_pending(id);
        }
    }

    fn give_up(&mut self, cx: &mut Context, id: OriginId, gap: &Gap) {
        let origin = self.log.entry(id);
        let before_pending = origin.pending().next().map(|(seq, entry)| Evicted {
            through: seq - 1,
            time: entry.time,
        });
        let Some(lost) = gap.evicted.into_iter().chain(before_pending).min() else {
            // Nothing waits, and nobody has confirmed the head. If it is real, a later summary reveals it again.
            match origin.cursor() {
                Some(cursor) => origin.head = cursor,
                None => self.log.remove(id),
            }
            return;
        };
        // Later gaps of this origin go too, if they have waited as long or were evicted as well.
        let last = origin.pending().next_back().map(|(seq, _)| seq);
        let timed_out = last.filter(|_| gap.since + WAIT_MAX <= cx.now);
        let evicted = gap.evicted.map(|evicted| evicted.through);
        origin.abandoned_through = timed_out.max(evicted).unwrap_or(0);
        if origin.cursor().is_none() && !self.horizon.is_fixed() {
            // Before its first contact with a peer, a node is not owed any events.
            self.open(id, lost.through, lost.time, "");
        } else {
            self.open(id, 0, lost.time, "");
            self.skip(cx, id, lost.through, lost.time);
        }
    }

    /// Moves the cursor past missing events, and reports them unless they are from before the horizon. `time` is when the last
    /// of them was sent.
    fn skip(&mut self, cx: &mut Context, id: OriginId, through: u64, time: Millis) {
        let origin = self.log.entry(id);
        let count = through.saturating_sub(origin.cursor().unwrap_or(0));
        if count == 0 {
            return;
        }
        if origin.is_past_horizon || time >= self.horizon.time() {
            self.losses.report(cx, origin.name.clone(), count);
        }
        self.log.jump(id, through, time);
        self.note_progress(cx.now, id);
    }

    /// Forgets the longest idle origins if there are too many, and returns them. The horizon rises past their last events, so that
    /// these events cannot be delivered again.
    pub(super) fn forget_idle(&mut self, cx: &Context) -> Vec<OriginId> {
        if !std::mem::take(&mut self.has_grown) || self.log.len() <= origins_max(cx) {
            return Vec::new();
        }
        let idle = self.log.iter();
        let idle = idle
            .filter(|(id, origin)| origin.cursor() == Some(origin.head) && Some(*id) != self.own);
        let mut idle: Vec<_> = idle.map(|(id, origin)| (origin.last_time(), id)).collect();
        let excess = idle.len().saturating_sub(origins_max(cx));
        if excess > 0 {
            idle.select_nth_unstable(excess);
        }
        idle.truncate(excess);
        for (time, id) in &idle {
            self.horizon.raise_past(millis(cx), *time);
            self.log.remove(*id);
        }
        idle.into_iter().map(|(_, id)| id).collect()
    }

    /// Summarizes the cursors for other nodes.
    pub(super) fn summary(&self, cx: &Context, wants_sync: bool) -> Summary {
        let lifetime = HEAD_PROBES * cx.gossip.timing().probe_interval;
        let recent = self
            .recent
            .iter()
            .filter(|(_, moved)| *moved + lifetime > cx.now);
        let heads = recent.filter_map(|&(origin, _)| {
            let seq = self.log.cursor(origin)?;
            Some(EventId { origin, seq })
        });
        let heads: Vec<_> = heads.collect();
        Summary {
            digest: self.log.digest(heads.iter().map(|head| head.origin)),
            heads,
            wants_sync,
        }
    }

    /// Handles contact with another node.
    pub(super) fn handle_contact(&mut self, cx: &mut Context) {
        if !self.horizon.is_fixed() {
            self.horizon.fix();
            self.restart_gaps(cx);
        }
    }

    /// Restarts the deadlines of all gaps, because this node has had no chance to repair them.
    pub(super) fn restart_gaps(&mut self, cx: &mut Context) {
        for id in std::mem::take(&mut self.gaps).into_keys() {
            self.update(cx, id);
        }
    }
}

fn entry_now(cx: &Context, event: &UserEventMessage<'_>, message: &[u8]) -> Entry {
    Entry {
        time: millis(cx),
        ltime: event.ltime,
        message: message.into(),
    }
}
