//! Delivers the events of each origin in order, exactly once, and reports those that it has to skip.
//!
//! An *origin* is one run of a sender, and its *cursor* is the sequence number of the last event that this node has
//! delivered or skipped. Every origin is in one of three states:
//!
//! - *Current*: its cursor is at its *high watermark*, the highest sequence number that is known to exist.
//! - *Ready*: the event after its cursor has arrived, and waits for the next delivery batch.
//! - Otherwise it has a [`GapRepair`], which a sync has to repair. An origin without a cursor always has a gap, because
//!   only a sync can tell which of its events are newer than the *delivery cutoff*, the time before which events are
//!   stale.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::time::{Duration, Instant};

use log::{debug, warn};
use rand::RngExt as _;

use super::cutoff::{DeliveryCutoff, now_millis};
use super::gap::{EvictionReport, GAP_TIMEOUT, GAP_TIMEOUT_WITHOUT_PEER, GapRepair};
use super::log::{EventLog, Millis, OriginId, StoredEvent};
use super::loss::LostEventReporter;
use super::wire::{CursorSummary, EventId, ORIGINS_MAX, RECENT_CURSORS_MAX, decode_sender};
use crate::model::{Event, UserEvent};
use crate::serf::context::SerfContext;
use crate::serf::lamport::Novelty;
use crate::serf::lamport_history::LamportHistory;
use crate::serf::message::UserEventMessage;

/// Maximum number of pending events that one call delivers. This is a count and not a time slice, because most of
/// the cost of an event arises later, in its subscribers.
const DELIVERY_BATCH_MAX: usize = 256;
/// Minimum capacity of the origin table. The capacity is the larger of this value and twice the number of live
/// members, up to `ORIGINS_MAX`.
const ORIGIN_CAPACITY_MIN: usize = 1024;
/// Lower bound on [`reorder_delay`].
const REORDER_DELAY_MIN: Duration = Duration::from_millis(20);
/// For this many probe intervals after a cursor has advanced, the summaries that this node sends to peers list the
/// cursor explicitly. Afterward, only their digest covers it.
const RECENT_CURSOR_PROBE_INTERVALS: u32 = 10;

/// The receiving side of event delivery: decides whether each event is delivered, held back or skipped.
///
/// The inbox only tracks gaps. `SyncScheduler` reads them, and fetches the missing events.
#[derive(Debug)]
pub(super) struct EventInbox {
    pub(super) log: EventLog,
    pub(super) cutoff: DeliveryCutoff,
    /// The origins whose next event is missing.
    pub(super) gaps: BTreeMap<OriginId, GapRepair>,
    /// The ready origins, ordered by the Lamport time of their next event, so that catch-up also preserves the order
    /// between senders.
    ready_origins: BTreeSet<(u64, OriginId)>,
    /// The origin ID of this node's events, which is generated for the first event.
    pub(super) local_origin: Option<OriginId>,
    /// The origins whose cursors advanced most recently, newest first. Summaries list these cursors explicitly.
    recently_advanced: VecDeque<(OriginId, Instant)>,
    /// Whether a cursor was initialized since the origin table was last checked against its capacity.
    needs_capacity_check: bool,
    pub(super) losses: LostEventReporter,
}

/// How long to wait for a reordered packet before repairing a gap: two mean round-trip times.
pub(super) fn reorder_delay(cx: &SerfContext) -> Duration {
    let stats = cx.gossip.stats();
    let mean_rtt_micros = stats.probe_ack_micros.checked_div(stats.probe_acks);
    REORDER_DELAY_MIN.max(2 * Duration::from_micros(mean_rtt_micros.unwrap_or(0)))
}

/// The capacity of the origin table, which scales with the cluster size.
fn origin_capacity(cx: &SerfContext) -> usize {
    (2 * cx.gossip.live_count()).clamp(ORIGIN_CAPACITY_MIN, ORIGINS_MAX)
}

impl EventInbox {
    pub(super) fn new(log: EventLog, cutoff: DeliveryCutoff) -> Self {
        Self {
            needs_capacity_check: log.len() > 0,
            log,
            cutoff,
            gaps: BTreeMap::new(),
            ready_origins: BTreeSet::new(),
            local_origin: None,
            recently_advanced: VecDeque::new(),
            losses: LostEventReporter::default(),
        }
    }

    /// Returns the ID of this node's next event. Generates an origin ID if the node has none.
    pub(super) fn allocate_event_id(&mut self, cx: &mut SerfContext) -> EventId {
        let origin = *self
            .local_origin
            .get_or_insert_with(|| super::random_id(cx));
        let seq = self.log.cursor(origin).unwrap_or(0) + 1;
        EventId { origin, seq }
    }

    /// Delivers an event that this node is sending. `id` must come from [`allocate_event_id`](Self::allocate_event_id).
    pub(super) fn deliver_local(
        &mut self,
        cx: &mut SerfContext,
        history: &mut LamportHistory,
        id: EventId,
        event: &UserEventMessage<'_>,
        message: &[u8],
    ) {
        if id.seq == 1 {
            self.log.entry(id.origin).sender_name = cx.config.name.as_str().into();
            self.needs_capacity_check = true;
        }
        self.deliver(cx, history, id, event, to_stored_event(cx, event, message));
    }

    /// Handles an event that arrived by gossip. Delivers the event if it is next in its origin's order, and buffers it otherwise.
    pub(super) fn handle_event(
        &mut self,
        cx: &mut SerfContext,
        history: &mut LamportHistory,
        id: EventId,
        event: &UserEventMessage<'_>,
        message: &[u8],
    ) -> Novelty {
        let cursor = self.log.cursor(id.origin);
        if cursor >= Some(id.seq) || !self.try_raise_high_watermark(cx, id) {
            return Novelty::Stale;
        }
        // Without a cursor, only the Lamport window (Serf's range of recent Lamport times) can distinguish a new
        // event from a replayed packet. The window never applies to an origin with a cursor, because a busy sender
        // would push the events of all other senders out of it.
        let is_credible = cursor.is_some() || history.accepts_event_at(event.ltime);
        if id.seq == 1 && is_credible {
            let sender_name = decode_sender(event.extensions).unwrap_or_default();
            self.init_cursor(id.origin, 0, now_millis(cx), &sender_name);
        }
        let stored_event = to_stored_event(cx, event, message);
        let origin = self.log.entry(id.origin);
        let is_next = origin.cursor() == Some(id.seq - 1) && origin.next_pending().is_none();
        let is_new = if is_next {
            self.deliver(cx, history, id, event, stored_event);
            true
        } else {
            self.log
                .insert_pending(id.origin, id.seq, stored_event, false)
        };
        self.update_origin_state(cx, id.origin);
        if is_new && is_credible {
            Novelty::New
        } else {
            Novelty::Stale
        }
    }

    /// Raises the origin's high watermark to `id.seq`, because that event is known to exist. Call
    /// [`update_origin_state`](Self::update_origin_state) afterward. Returns `false` if the origin is unknown and
    /// too many origins have gaps already.
    pub(super) fn try_raise_high_watermark(&mut self, cx: &SerfContext, id: EventId) -> bool {
        if self.gaps.len() >= origin_capacity(cx) && self.log.get(id.origin).is_none() {
            return false;
        }
        let origin = self.log.entry(id.origin);
        if id.seq > origin.high_watermark {
            origin.high_watermark = id.seq;
            if self.local_origin == Some(id.origin) {
                warn!(
                    "serf: Another node sends events under this node's origin ID, so this machine was cloned or restored; drawing a new ID"
                );
                self.local_origin = None;
            }
        }
        true
    }

    /// Initializes an origin's cursor to `seq`, unless the origin already has a cursor. `sent_at` is the send time
    /// of event `seq`.
    pub(super) fn init_cursor(
        &mut self,
        id: OriginId,
        seq: u64,
        sent_at: Millis,
        sender_name: &str,
    ) {
        let origin = self.log.entry(id);
        if origin.sender_name.is_empty() {
            origin.sender_name = sender_name.into();
        }
        if origin.cursor().is_none() {
            self.log.skip_to(id, seq, sent_at);
            self.gaps.remove(&id);
            self.needs_capacity_check = true;
        }
    }

    /// Advances the cursor to the event, and stores the event for peers. The event is emitted unless an anonymous
    /// copy was emitted before, or it precedes the cutoff and the node is not replaying past events.
    fn deliver(
        &mut self,
        cx: &mut SerfContext,
        history: &mut LamportHistory,
        id: EventId,
        event: &UserEventMessage<'_>,
        stored_event: StoredEvent,
    ) {
        let origin = self.log.entry(id.origin);
        origin.has_sent_since_cutoff |= stored_event.sent_at >= self.cutoff.time();
        let is_wanted_for_replay =
            self.cutoff.is_replaying() && event.ltime >= history.min_event_ltime();
        let should_emit = origin.has_sent_since_cutoff || is_wanted_for_replay;
        if history.record_identified_event(event) == Novelty::New && should_emit {
            cx.emit(Event::User(UserEvent {
                sender: Some(origin.sender_name.clone()).filter(|name| !name.is_empty()),
                is_local: self.local_origin == Some(id.origin),
                ..event.into()
            }));
        }
        self.log.append(id.origin, id.seq, stored_event);
        self.record_cursor_advance(cx.now, id.origin);
    }

    /// Closes an origin's gap after its cursor has advanced, and lists the origin first in summaries.
    fn record_cursor_advance(&mut self, now: Instant, id: OriginId) {
        self.gaps.remove(&id);
        self.recently_advanced
            .retain(|(listed_id, _)| *listed_id != id);
        self.recently_advanced.truncate(RECENT_CURSORS_MAX - 1);
        self.recently_advanced.push_front((id, now));
    }

    /// Recomputes whether an origin is current, ready or has a gap. Call it after any change to the origin's cursor,
    /// high watermark or pending events.
    pub(super) fn update_origin_state(&mut self, cx: &mut SerfContext, id: OriginId) {
        let Some(origin) = self.log.get(id) else {
            return;
        };
        let first_pending = origin
            .pending()
            .next()
            .map(|(seq, stored_event)| (seq, stored_event.sent_at));
        if let Some(next_event) = origin.next_pending() {
            self.ready_origins.insert((next_event.ltime, id));
            self.gaps.remove(&id);
        } else if let Some((seq, sent_at)) = first_pending
            && seq - 1 <= origin.last_abandoned_seq
            && origin.cursor().is_some()
        {
            // The gap before the first pending event was abandoned along with an earlier gap.
            self.skip_events(cx, id, seq - 1, sent_at);
            self.update_origin_state(cx, id);
        } else if origin.cursor() < Some(origin.high_watermark) {
            let timeout = if self.cutoff.is_final() {
                GAP_TIMEOUT
            } else {
                GAP_TIMEOUT_WITHOUT_PEER
            };
            self.gaps.entry(id).or_insert_with(|| {
                // Many nodes may miss the same event. Jitter keeps them from syncing simultaneously.
                let jitter = cx.rng.random_range(1.0..2.0);
                GapRepair::new(cx.now, reorder_delay(cx).mul_f64(jitter), timeout)
            });
        }
    }

    /// Whether any origin is ready, so that `deliver_ready` has events to deliver.
    pub(super) fn has_ready_events(&self) -> bool {
        !self.ready_origins.is_empty()
    }

    /// Delivers one batch of pending events, in Lamport order across origins.
    pub(super) fn deliver_ready(&mut self, cx: &mut SerfContext, history: &mut LamportHistory) {
        for _ in 0..DELIVERY_BATCH_MAX {
            let Some((_, origin)) = self.ready_origins.pop_first() else {
                return;
            };
            if self
                .log
                .get(origin)
                .is_some_and(|origin_log| origin_log.next_pending().is_some())
                && let Some((seq, stored_event)) = self.log.pop_pending(origin)
            {
                let message = stored_event.message.clone();
                // Decoding cannot fail, because the event was decoded once before it was stored.
                if let Ok(event) = UserEventMessage::decode(&message) {
                    self.deliver(cx, history, EventId { origin, seq }, &event, stored_event);
                }
            }
            self.update_origin_state(cx, origin);
        }
    }

    /// Abandons the gaps whose deadlines have passed.
    pub(super) fn handle_timeout(&mut self, cx: &mut SerfContext, history: &LamportHistory) {
        let now = cx.now;
        let expired_gaps = self.gaps.extract_if(.., |_, gap| gap.abandon_at <= now);
        for (id, gap) in expired_gaps.collect::<Vec<_>>() {
            if gap.lowest_eviction.is_none() && self.log.cursor(id).is_none() {
                self.discard_replays(history, id);
            }
            self.abandon_gap(cx, id, &gap);
            self.update_origin_state(cx, id);
        }
    }

    /// Discards the pending events that fall outside the Lamport window. No peer knows their origin, so they may be
    /// replayed packets.
    fn discard_replays(&mut self, history: &LamportHistory, id: OriginId) {
        while let Some((seq, stored_event)) =
            self.log.get(id).and_then(|origin| origin.pending().next())
            && !history.accepts_event_at(stored_event.ltime)
        {
            debug!("serf: Ignoring old event {seq} of the unknown origin {id:016x}");
            self.log.pop_pending(id);
        }
    }

    /// Skips the missing events, up to the first pending event or the lowest eviction that a peer has reported.
    fn abandon_gap(&mut self, cx: &mut SerfContext, id: OriginId, gap: &GapRepair) {
        let origin = self.log.entry(id);
        let before_first_pending =
            origin
                .pending()
                .next()
                .map(|(seq, stored_event)| EvictionReport {
                    last_seq: seq - 1,
                    sent_at: stored_event.sent_at,
                });
        let Some(skip_target) = gap
            .lowest_eviction
            .into_iter()
            .chain(before_first_pending)
            .min()
        else {
            // No event is pending and no peer has reported an eviction, so the missing events may never have
            // existed. Discard the high watermark. If the events do exist, a later summary reopens the gap.
            match origin.cursor() {
                Some(cursor) => origin.high_watermark = cursor,
                None => self.log.remove(id),
            }
            return;
        };
        // Also abandon the later gaps of this origin that have timed out or were evicted, so that their timeouts do
        // not add up.
        let last_pending_seq = origin.pending().next_back().map(|(seq, _)| seq);
        let timed_out_through = last_pending_seq.filter(|_| gap.opened_at + GAP_TIMEOUT <= cx.now);
        let evicted_through = gap.lowest_eviction.map(|eviction| eviction.last_seq);
        origin.last_abandoned_seq = timed_out_through.max(evicted_through).unwrap_or(0);
        if origin.cursor().is_none() && !self.cutoff.is_final() {
            // A node that has never had a peer cannot have lost any events.
            self.init_cursor(id, skip_target.last_seq, skip_target.sent_at, "");
        } else {
            self.init_cursor(id, 0, skip_target.sent_at, "");
            self.skip_events(cx, id, skip_target.last_seq, skip_target.sent_at);
        }
    }

    /// Advances the cursor to `last_seq`, and reports the missing events unless they precede the cutoff. `sent_at`
    /// is the send time of event `last_seq`.
    fn skip_events(&mut self, cx: &mut SerfContext, id: OriginId, last_seq: u64, sent_at: Millis) {
        let origin = self.log.entry(id);
        let skipped_count = last_seq.saturating_sub(origin.cursor().unwrap_or(0));
        if skipped_count == 0 {
            return;
        }
        if origin.has_sent_since_cutoff || sent_at >= self.cutoff.time() {
            self.losses
                .report(cx, origin.sender_name.clone(), skipped_count);
        }
        self.log.skip_to(id, last_seq, sent_at);
        self.record_cursor_advance(cx.now, id);
    }

    /// Evicts the least recently active origins while the table exceeds its capacity, and returns their IDs. The
    /// cutoff advances past their last events, so that those events cannot be delivered again.
    pub(super) fn evict_idle_origins(&mut self, cx: &SerfContext) -> Vec<OriginId> {
        if !std::mem::take(&mut self.needs_capacity_check) || self.log.len() <= origin_capacity(cx)
        {
            return Vec::new();
        }
        let idle_origins = self.log.iter();
        let idle_origins = idle_origins.filter(|(id, origin)| {
            origin.cursor() == Some(origin.high_watermark) && Some(*id) != self.local_origin
        });
        let mut oldest_first: BinaryHeap<_> = idle_origins
            .map(|(id, origin)| Reverse((origin.last_sent_at(), id)))
            .collect();
        let mut evicted_ids = Vec::new();
        while oldest_first.len() > origin_capacity(cx)
            && let Some(Reverse((sent_at, id))) = oldest_first.pop()
        {
            self.cutoff.advance_past(now_millis(cx), sent_at);
            self.log.remove(id);
            evicted_ids.push(id);
        }
        evicted_ids
    }

    /// Builds the summary for peers, which lists the cursors that advanced recently and hashes all others.
    pub(super) fn build_summary(&self, cx: &SerfContext, wants_sync: bool) -> CursorSummary {
        let listing_period = RECENT_CURSOR_PROBE_INTERVALS * cx.gossip.timing().probe_interval;
        let recent_advances = self
            .recently_advanced
            .iter()
            .filter(|(_, advanced_at)| *advanced_at + listing_period > cx.now);
        let recent_cursors = recent_advances.filter_map(|&(origin, _)| {
            let seq = self.log.cursor(origin)?;
            Some(EventId { origin, seq })
        });
        let recent_cursors: Vec<_> = recent_cursors.collect();
        CursorSummary {
            digest: self
                .log
                .digest(recent_cursors.iter().map(|cursor| cursor.origin)),
            recent_cursors,
            wants_sync,
        }
    }

    /// Finalizes the cutoff on the first contact with a peer.
    pub(super) fn handle_peer_contact(&mut self, cx: &mut SerfContext) {
        if !self.cutoff.is_final() {
            self.cutoff.finalize();
            self.reset_gap_timeouts(cx);
        }
    }

    /// Resets the timeouts of all gaps, after a period in which this node could not repair them.
    pub(super) fn reset_gap_timeouts(&mut self, cx: &mut SerfContext) {
        for &id in std::mem::take(&mut self.gaps).keys() {
            self.update_origin_state(cx, id);
        }
    }
}

/// Copies an event for the log, taking the current time as the estimate of its send time.
fn to_stored_event(cx: &SerfContext, event: &UserEventMessage<'_>, message: &[u8]) -> StoredEvent {
    StoredEvent {
        sent_at: now_millis(cx),
        ltime: event.ltime,
        message: message.into(),
    }
}
