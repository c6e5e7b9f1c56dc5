//! Gives up on a gap once no member can supply its events, and reports the loss unless the events
//! are stale. The parent module defines the [terms](super#terms).
//!
//! [`GapRepair`] decides when to give up, from the members' negative acknowledgments (NACKs). This
//! module then moves the origin's cursor past the missing events, as far as a pending event or a
//! member's report of an eviction shows that they exist.
//!
//! If only a hint shows that events are missing, the gap delays no pending event, so the node also
//! waits for the holder to respond. Giving up then reports the loss, but leaves the cursor in
//! place, so the events are still delivered if they turn up later.
//!
//! For a gap from the snapshot, the holder is unknown, so the node waits while any member is
//! unreachable. The cursor then moves to the last event that was pending in the earlier run.
//!
//! A cursor moves past missing events only after responses that echo a fresh nonce, so a replay
//! never skips an event. A cursor that a summary lists counts as a hint even if its origin is
//! unknown, provided that its Lamport time reaches the floor.

use std::time::Instant;

use super::cutoff::{DeliveryCutoff, now_millis};
use super::gap::{EvictionReport, GapRepair, SenderStatus, unavailable_limit};
use super::inbox::EventInbox;
use super::log::{EventPosition, OriginId, OriginLog};
use super::loss::{LossCause, Rejection};
use crate::cluster::serf::context::SerfContext;
use crate::cluster::serf::message_clocks::MessageClocks;
use crate::util::duration::to_millis;

impl EventInbox {
    /// Records that a member lacks the next event of an origin, and skips the gap once the evidence
    /// suffices. `responder` is `None` if there is no member to ask.
    pub(super) fn record_nack(
        &mut self,
        cx: &mut SerfContext,
        clocks: &MessageClocks,
        id: OriginId,
        responder: Option<&str>,
        eviction: Option<EvictionReport>,
    ) {
        let (Some(gap), Some(origin)) = (self.gaps.get_mut(&id), self.log.get(id)) else {
            return;
        };
        let sender = sender_status(cx, &origin.sender_name, responder, gap.opened_at);
        gap.record_nack(cx.now, cx.gossip.timing(), eviction, sender);
        if responder.is_some() && responder == origin.holder.as_deref() {
            gap.has_holder_responded = true;
        }
        if gap.lowest_eviction.is_none() && has_only_strays(origin, &self.cutoff) {
            // Drop the strays. If this node's cluster has the events after all, a sync fetches them
            // again.
            self.gaps.remove(&id);
            self.log.remove(id);
        } else if gap.should_skip(cx.gossip.timing())
            && !awaits_holder(cx, origin, gap)
            && let Some(gap) = self.gaps.remove(&id)
        {
            if gap.lowest_eviction.is_none() && self.log.cursor(id).is_none() {
                self.discard_replays(cx, clocks, id);
            }
            self.abandon_gap(cx, id, &gap);
        }
        self.update_origin_state(cx, id);
    }

    /// Discards the pending events whose Lamport times Serf's checks would reject. No peer knows
    /// their origin, so the events may be replayed packets. They are not duplicates, because they
    /// were above the floor on arrival, so they count as lost unless they precede this node's
    /// start.
    fn discard_replays(&mut self, cx: &mut SerfContext, clocks: &MessageClocks, id: OriginId) {
        let mut lost_count = 0;
        while let Some((_, stored_event)) =
            self.log.get(id).and_then(|origin| origin.pending().next())
            && !clocks.accepts_event_at(stored_event.ltime)
        {
            if clocks.is_event_owed(stored_event.ltime) {
                lost_count += 1;
            }
            self.losses.reject(cx.now, Rejection::TooOld);
            self.log.pop_pending(id);
        }
        if lost_count > 0
            && let Some(origin) = self.log.get(id)
        {
            let sender = origin.sender_name.clone();
            self.losses
                .report(cx, sender, lost_count, LossCause::PossibleDuplicate);
        }
    }

    /// Skips the missing events, up to the first pending event or the lowest eviction that a peer
    /// has reported.
    pub(super) fn abandon_gap(&mut self, cx: &mut SerfContext, id: OriginId, gap: &GapRepair) {
        let Some(origin) = self.log.get_mut(id) else {
            return;
        };
        let first_pending = origin.pending().next();
        let before_first_pending = first_pending.map(|(seq, event)| event.position(seq - 1));
        let skip_targets = gap.lowest_eviction.into_iter().chain(before_first_pending);
        let skip_target = skip_targets.min_by_key(|position| position.seq);
        // As a last resort, skip to the last event that was pending in an earlier run. Moving the
        // cursor tells the other members of the loss too.
        let lost_pending = origin
            .lost_pending
            .filter(|position| origin.cursor() < Some(position.seq));
        let Some(skip_target) = skip_target.or(lost_pending) else {
            self.abandon_hint(cx, id);
            return;
        };
        // Give up on the later gaps of this origin too, because the NACKs also apply to them, and
        // their waits would otherwise add up. Exempt the gaps that have opened too recently for a
        // member to have been asked.
        let timing = cx.gossip.timing();
        let mut unavailable_through = None;
        if gap.has_reached_limit(timing) {
            let age_min = unavailable_limit(timing) / 2;
            let age_min_millis = to_millis(age_min);
            let asked_until = now_millis(cx).saturating_sub_unsigned(age_min_millis);
            for (seq, event) in origin.pending() {
                if event.sent_at > asked_until {
                    break;
                }
                unavailable_through = Some(seq);
            }
        }
        let evicted_through = gap.lowest_eviction.map(|position| position.seq);
        origin.last_abandoned_seq = unavailable_through.max(evicted_through).unwrap_or(0);
        self.skip_events(cx, id, skip_target, gap.cause);
    }

    /// Reports the events that only a hint has revealed, and discards the hint. If a member has the
    /// events after all, a later summary reopens the gap.
    fn abandon_hint(&mut self, cx: &mut SerfContext, id: OriginId) {
        let Some(origin) = self.log.get(id) else {
            return;
        };
        let count = origin.missing_count();
        if count > 0 && self.is_hint_credible(origin) {
            let sender = origin.sender_name.clone();
            self.losses
                .report(cx, sender, count, LossCause::NotReceived);
        }
        match self.log.get_mut(id) {
            Some(origin) if origin.cursor().is_some() => {
                origin.high_watermark = origin.last_position().seq
            }
            _ => self.log.remove(id),
        }
    }

    /// Whether this node must deliver or report the events up to an origin's high watermark, if
    /// they exist. An origin without a cursor qualifies only if a member has claimed to have the
    /// events, which may otherwise be replays. The cursors must also cover the past, or the events
    /// may be from before this node joined.
    pub(super) fn is_hint_credible(&self, origin: &OriginLog) -> bool {
        origin.cursor().is_some() || (self.log.past.is_covered() && origin.holder.is_some())
    }

    /// Whether the missing events of an origin up to `position` include one that is not stale.
    pub(super) fn is_owed(&self, origin: &OriginLog, position: EventPosition) -> bool {
        origin.has_sent_since_cutoff || position.sent_at >= self.cutoff.time()
    }

    /// Advances the cursor to `position`, and reports the missing events unless they are stale.
    pub(super) fn skip_events(
        &mut self,
        cx: &mut SerfContext,
        id: OriginId,
        position: EventPosition,
        cause: LossCause,
    ) {
        let Some(origin) = self.log.get(id) else {
            return;
        };
        let skipped_count = position.seq.saturating_sub(origin.cursor().unwrap_or(0));
        if skipped_count == 0 {
            self.init_cursor(id, position);
            return;
        }
        if self.is_owed(origin, position) {
            self.losses
                .report(cx, origin.sender_name.clone(), skipped_count, cause);
        }
        self.log.skip_to(id, position, cause);
        self.record_cursor_advance(cx.now, id);
    }
}

/// Whether to keep a gap open, because only a member's hint has revealed the missing events, and
/// that member may still supply them.
fn awaits_holder(cx: &SerfContext, origin: &OriginLog, gap: &GapRepair) -> bool {
    let is_hint = origin.pending().next().is_none() && gap.lowest_eviction.is_none();
    if !is_hint || gap.has_holder_responded || gap.has_outlasted_partition(cx.gossip.timing()) {
        return false;
    }
    let members = cx.gossip.members();
    match origin.holder.as_deref() {
        Some("") => members.has_unreachable_member(),
        Some(holder) => members.is_unreachable(holder) || members.is_confirmed_serfling(holder),
        None => false,
    }
}

/// Whether this node knows an origin only from events that arrived before its first peer.
pub(super) fn has_only_strays(origin: &OriginLog, cutoff: &DeliveryCutoff) -> bool {
    let is_stray = match origin.pending().next_back() {
        Some((_, last_event)) => cutoff.precedes_first_peer(last_event.sent_at),
        None => !cutoff.is_final(),
    };
    is_stray && origin.cursor().is_none()
}

/// Classifies the sender of the events in a gap that has been open since `opened_at`.
fn sender_status(
    cx: &SerfContext,
    sender: &str,
    responder: Option<&str>,
    opened_at: Instant,
) -> SenderStatus {
    let members = cx.gossip.members();
    // Only a sender's first event has its name, so an unnamed sender may be any member.
    let is_unreachable = match sender {
        "" => members.has_lost_member_since(opened_at),
        _ => members.is_unreachable(sender),
    };
    if responder == Some(sender) || *sender == *cx.config.name {
        SenderStatus::Responded
    } else if is_unreachable {
        SenderStatus::Unreachable
    } else if cx.gossip.members().is_confirmed_serfling(sender) {
        SenderStatus::Alive
    } else {
        SenderStatus::Gone
    }
}
