//! Builds sync requests and responses, and applies responses to the inbox.
//!
//! A *sync* fetches missed user events from a peer, by Scuttlebutt reconciliation (van Renesse et al., 2008). The
//! request lists the requester's *cursors*: the last event that it has delivered from each *origin* (one run of a
//! sender). The response contains the events after those cursors.
//!
//! If the requester has no cursor for an origin, the response starts shortly before the requester's *delivery
//! cutoff*, the time before which events are stale. The requester then discards the stale events itself. Send times
//! are encoded as ages relative to the responder's clock, so a delay in transit can make a stale event look new, but
//! can never hide a new event.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashSet};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use super::cutoff::{age_from_time, now_millis, time_from_age};
use super::gap::{EvictionReport, NACK_QUORUM};
use super::inbox::EventInbox;
use super::log::{Millis, OriginId, StoredEvent};
use super::wire::{AvailableRange, EventId, RESPONSE_EVENTS_MAX, SyncRequest, SyncResponse};
use crate::serf::context::SerfContext;
use crate::serf::lamport_history::LamportHistory;
use crate::serf::message::UserEventMessage;

/// Maximum size of the events in a response, in bytes. The last event may exceed the limit.
pub(super) const SYNC_RESPONSE_BYTES_MAX: usize = 256 * 1024;

/// Whether a sync response brought this node closer to its peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncProgress {
    /// The response contained new events that can be delivered.
    Advanced,
    /// The response was rejected or empty, or its events were duplicates or follow a gap.
    NoProgress,
}

/// Builds a request with all cursors. For origins without a cursor, the request asks for the events since `margin`
/// before the cutoff. `margin` must exceed the round-trip time of the sync, so that the response starts before the
/// cutoff despite the transit delay. That proves that no newer event was omitted.
pub(super) fn build_sync_request(
    cx: &mut SerfContext,
    inbox: &EventInbox,
    margin: Duration,
    bytes_max: usize,
) -> SyncRequest {
    let cursors = inbox
        .log
        .iter()
        .filter_map(|(id, origin)| Some((id, origin.cursor()?)));
    let margin_millis = u64::try_from(margin.as_millis()).unwrap_or(u64::MAX);
    let max_age_millis =
        age_from_time(now_millis(cx), inbox.cutoff.time()).saturating_add(margin_millis);
    SyncRequest {
        nonce: super::random_id(cx),
        max_age_millis: if inbox.cutoff.is_replaying() {
            u64::MAX
        } else {
            max_age_millis
        },
        bytes_max: bytes_max as u64,
        cursors: cursors.collect(),
    }
}

/// Whether any cursor in the request is ahead of this node's cursor.
pub(super) fn is_behind_requester(inbox: &EventInbox, request: &SyncRequest) -> bool {
    let mut cursors = request.cursors.iter();
    cursors.any(|(id, seq)| inbox.log.cursor(*id) < Some(*seq))
}

/// Builds the response to a request. The response has an [`AvailableRange`] for each origin for which this node has
/// newer events than the requester. The events themselves follow in Lamport order (a k-way merge), up to the size
/// limit.
///
/// `stall` is the last period during which this node was stalled or suspended.
pub(super) fn build_sync_response<'a>(
    cx: &SerfContext,
    inbox: &'a EventInbox,
    history: &LamportHistory,
    request: &SyncRequest,
    stall: Option<&RangeInclusive<Millis>>,
) -> SyncResponse<'a> {
    let now = now_millis(cx);
    let requester_cutoff = time_from_age(now, request.max_age_millis);
    // Events that waited in the socket buffer were sent at unknown times during the stall. If the requester's
    // cutoff falls within the stall, this node cannot tell which of them are stale.
    let are_send_times_reliable = stall.is_none_or(|stall| !stall.contains(&requester_cutoff));
    let mut response = SyncResponse {
        nonce: request.nonce,
        min_ltimes: history.recommended_min_ltimes(cx.now),
        ..SyncResponse::default()
    };
    let mut merge_heap = BinaryHeap::new();
    for (id, origin) in inbox.log.iter() {
        let requester_cursor = request.cursor(id);
        let Some(local_cursor) = origin.cursor().filter(|seq| Some(*seq) > requester_cursor) else {
            continue;
        };
        let first_retained_seq = origin.first_retained_seq();
        let first_seq = match requester_cursor {
            Some(cursor) => first_retained_seq.max(cursor + 1),
            None if are_send_times_reliable || inbox.local_origin == Some(id) => {
                origin.first_seq_since(requester_cutoff)
            }
            None => continue,
        };
        let (prev_seq, prev_sent_at) =
            (first_seq - 1, origin.sent_at_or_upper_bound(first_seq - 1));
        response.ranges.push(AvailableRange {
            origin: id,
            last_seq: local_cursor,
            first_retained_seq,
            prev_seq,
            prev_age_millis: age_from_time(now, prev_sent_at),
            sender_name: if requester_cursor.is_none() {
                &*origin.sender_name
            } else {
                ""
            }
            .into(),
        });
        // If this node has evicted the next event that the requester needs, the requester cannot deliver the later
        // events yet. Such events sort last, so that they do not displace deliverable events of other origins.
        let is_after_gap = requester_cursor
            .map_or(prev_seq > 0 && prev_sent_at >= requester_cutoff, |cursor| {
                prev_seq > cursor
            });
        if let Some(stored_event) = origin.retained(first_seq) {
            merge_heap.push(Reverse((is_after_gap, stored_event.ltime, id, first_seq)));
        }
    }
    let bytes_max =
        SYNC_RESPONSE_BYTES_MAX.min(cx.gossip.memory_budget().unsent_stream_bytes_max() / 4);
    let mut remaining_bytes = request.bytes_max.min(bytes_max as u64);
    while remaining_bytes > 0
        && response.events.len() < RESPONSE_EVENTS_MAX
        && let Some(Reverse((is_after_gap, _, id, seq))) = merge_heap.pop()
        && let Some(origin) = inbox.log.get(id)
        && let Some(stored_event) = origin.retained(seq)
    {
        response.events.push((
            age_from_time(now, stored_event.sent_at),
            &stored_event.message,
        ));
        remaining_bytes = remaining_bytes.saturating_sub(stored_event.message.len() as u64);
        if let Some(stored_event) = origin.retained(seq + 1) {
            merge_heap.push(Reverse((is_after_gap, stored_event.ltime, id, seq + 1)));
        }
    }
    response.is_truncated = merge_heap
        .iter()
        .any(|Reverse((is_after_gap, ..))| !is_after_gap);
    response
}

/// Applies `peer`'s response to a request that was sent at `requested_at`: initializes missing cursors, stores the
/// events as pending, and records which gaps the peer cannot repair.
pub(super) fn apply_sync_response(
    cx: &mut SerfContext,
    inbox: &mut EventInbox,
    history: &mut LamportHistory,
    peer: &str,
    requested_at: Instant,
    response: &SyncResponse<'_>,
) -> SyncProgress {
    let now = now_millis(cx);
    let mut evictions = BTreeMap::new();
    // Each available range falls into one of three cases:
    // - Contiguous: it starts at or before this node's cursor, so its events can be delivered.
    // - Evicted: the peer no longer has the events between this node's cursor and the range.
    // - Inconclusive: the peer omitted earlier events as stale, but the response took longer than the margin, so they
    //   do not look stale here. The next sync uses a larger margin.
    let (mut contiguous_origins, mut inconclusive_origins) = (HashSet::new(), HashSet::new());
    for range in &response.ranges {
        let (id, sent_at) = (range.origin, time_from_age(now, range.prev_age_millis));
        if !inbox.try_raise_high_watermark(
            cx,
            EventId {
                origin: id,
                seq: range.last_seq,
            },
        ) {
            continue;
        }
        let is_stale = sent_at < inbox.cutoff.time() && !inbox.cutoff.is_replaying();
        if range.prev_seq == 0 || is_stale {
            inbox.init_cursor(id, range.prev_seq, sent_at, &range.sender_name);
        } else if inbox.log.entry(id).sender_name.is_empty() {
            inbox.log.entry(id).sender_name = (*range.sender_name).into();
        }
        if inbox.log.cursor(id) >= Some(range.prev_seq) {
            contiguous_origins.insert(id);
        } else if range.first_retained_seq > range.prev_seq {
            let last_seq = range.prev_seq;
            evictions.insert(id, EvictionReport { last_seq, sent_at });
        } else {
            inconclusive_origins.insert(id);
        }
    }
    let mut progress = SyncProgress::NoProgress;
    for (age_millis, message) in &response.events {
        let event = UserEventMessage::decode(message).ok();
        let event = event.filter(|event| history.witness_event(event));
        let Some((id, ltime)) =
            event.and_then(|event| Some((EventId::decode(event.extensions)?, event.ltime)))
        else {
            cx.invalid_message_count += 1;
            continue;
        };
        let is_contiguous = contiguous_origins.contains(&id.origin);
        let is_in_range = inbox
            .log
            .get(id.origin)
            .is_some_and(|origin| id.seq <= origin.high_watermark);
        if is_in_range && (is_contiguous || evictions.contains_key(&id.origin)) {
            let sent_at = time_from_age(now, *age_millis);
            let message = (*message).into();
            let stored_event = StoredEvent {
                sent_at,
                ltime,
                message,
            };
            let is_stored =
                inbox
                    .log
                    .insert_pending(id.origin, id.seq, stored_event, is_contiguous);
            if is_stored && is_contiguous {
                progress = SyncProgress::Advanced;
            }
        }
    }
    for range in &response.ranges {
        inbox.update_origin_state(cx, range.origin);
    }
    // A response without a range for an origin counts as a negative acknowledgment (NACK) only if the gap was open
    // when the request was sent. Otherwise the peer may have responded before the missing event existed.
    let nacked_gaps = inbox.gaps.iter().filter(|(id, gap)| {
        let may_have_event = contiguous_origins.contains(id) || inconclusive_origins.contains(id);
        evictions.contains_key(id) || !may_have_event && gap.opened_at <= requested_at
    });
    for id in nacked_gaps.map(|(id, _)| *id).collect::<Vec<_>>() {
        record_nack(cx, inbox, id, peer, evictions.get(&id).copied());
    }
    progress
}

/// Records that `peer` lacks the next event of an origin. The gap is abandoned early if a quorum of peers lacks the
/// event, the quorum includes the sender if it is alive, and at least one peer has confirmed an eviction.
fn record_nack(
    cx: &SerfContext,
    inbox: &mut EventInbox,
    id: OriginId,
    peer: &str,
    eviction: Option<EvictionReport>,
) {
    let (Some(gap), Some(origin)) = (inbox.gaps.get_mut(&id), inbox.log.get(id)) else {
        return;
    };
    gap.record_nack(peer, eviction);
    let gossip = &cx.gossip;
    let peer_count = gossip
        .live_count()
        .saturating_sub(1 + gossip.serf_agent_count());
    let sender = &*origin.sender_name;
    let is_sender_alive = *sender != *cx.config.name && gossip.live_member(sender).is_some();
    if gap.lowest_eviction.is_some()
        && gap.nack_count() >= NACK_QUORUM.min(peer_count)
        && (gap.has_nack_from(sender) || !is_sender_alive)
    {
        // Wait at least one probe timeout from the start of the gap, because the event may still be in transit.
        gap.abandon_at = gap
            .abandon_at
            .min(gap.opened_at + gossip.timing().probe_timeout);
    }
}
