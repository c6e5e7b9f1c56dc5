//! The content of a sync: what a node asks for, what it offers, and what it concludes from an offer.
//!
//! This is Scuttlebutt reconciliation (van Renesse et al., 2008): the request lists all cursors, and the response has the events
//! beyond them. For an origin without a cursor, the response starts shortly before the requester's horizon, and the requester decides
//! what is stale. A delay in transit can therefore make an event look newer, but can never hide an event.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use super::gap::{Evicted, WITNESSES};
use super::horizon::{age_of, millis, time_from_age};
use super::inbox::Inbox;
use super::log::{Entry, Millis, OriginId};
use super::wire::{EVENTS_MAX, EventId, Offer, Request, Response};
use crate::serf::context::Context;
use crate::serf::history::History;
use crate::serf::message::UserEventMessage;

/// Most bytes of events in a response. The last event may exceed the limit.
pub(super) const BATCH_BYTES_MAX: usize = 256 * 1024;

/// Builds a request. `margin` must cover the duration of the sync.
pub(super) fn request(
    cx: &mut Context,
    inbox: &Inbox,
    margin: Duration,
    bytes_max: usize,
) -> Request {
    let cursors = inbox
        .log
        .iter()
        .filter_map(|(id, origin)| Some((id, origin.cursor()?)));
    let margin = u64::try_from(margin.as_millis()).unwrap_or(u64::MAX);
    let max_age = age_of(millis(cx), inbox.horizon.time()).saturating_add(margin);
    Request {
        nonce: super::random_id(cx),
        max_age: if inbox.horizon.replays() {
            u64::MAX
        } else {
            max_age
        },
        bytes_max: bytes_max as u64,
        cursors: cursors.collect(),
    }
}

/// Whether the requester has passed events that this node has not.
pub(super) fn is_behind(inbox: &Inbox, request: &Request) -> bool {
    let mut cursors = request.cursors.iter();
    cursors.any(|(id, seq)| inbox.log.cursor(*id) < Some(*seq))
}

/// Answers a request. `stall` is the last period during which this node did not run.
pub(super) fn respond<'a>(
    cx: &Context,
    inbox: &'a Inbox,
    history: &History,
    request: &Request,
    stall: Option<&RangeInclusive<Millis>>,
) -> Response<'a> {
    let now = millis(cx);
    let oldest = time_from_age(now, request.max_age);
    // Events that waited in the socket buffer were sent at unknown times during the stall.
    let knows_times = stall.is_none_or(|stall| !stall.contains(&oldest));
    let mut response = Response {
        nonce: request.nonce,
        floors: history.floors(cx.now),
        ..Response::default()
    };
    let mut next = BinaryHeap::new();
    for (id, origin) in inbox.log.iter() {
        let theirs = request.cursor(id);
        let Some(last) = origin.cursor().filter(|last| Some(*last) > theirs) else {
            continue;
        };
        let first_retained = origin.first_retained();
        let first = match theirs {
            Some(cursor) => first_retained.max(cursor + 1),
            None if knows_times || inbox.own == Some(id) => origin.first_since(oldest),
            None => continue,
        };
        let (base, base_time) = (first - 1, origin.time_of(first - 1));
        response.offers.push(Offer {
            origin: id,
            last,
            first_retained,
            base,
            base_age: age_of(now, base_time),
            name: if theirs.is_none() { &*origin.name } else { "" }.into(),
        });
        // Events behind a hole cannot be delivered yet, so they must not displace those of other origins.
        let follows_hole = theirs.map_or(base > 0 && base_time >= oldest, |cursor| base > cursor);
        if let Some(entry) = origin.retained(first) {
            next.push(Reverse((follows_hole, entry.ltime, id, first)));
        }
    }
    let bytes_max = BATCH_BYTES_MAX.min(cx.gossip.memory().unsent_stream_bytes());
    let mut room = request.bytes_max.min(bytes_max as u64);
    while room > 0
        && response.events.len() < EVENTS_MAX
        && let Some(Reverse((follows_hole, _, id, seq))) = next.pop()
        && let Some(origin) = inbox.log.get(id)
        && let Some(entry) = origin.retained(seq)
    {
        response
            .events
            .push((age_of(now, entry.time), &entry.message));
        room = room.saturating_sub(entry.message.len() as u64);
        if let Some(entry) = origin.retained(seq + 1) {
            next.push(Reverse((follows_hole, entry.ltime, id, seq + 1)));
        }
    }
    response.is_truncated = next.iter().any(|Reverse((follows_hole, ..))| !follows_hole);
    response
}

/// Applies the response of `peer` to a request that was sent at `asked_at`. Returns whether it has brought deliverable events.
pub(super) fn apply(
    cx: &mut Context,
    inbox: &mut Inbox,
    history: &mut History,
    (peer, asked_at): (&str, Instant),
    response: &Response<'_>,
) -> bool {
    let now = millis(cx);
    let mut evicted = BTreeMap::new();
    // The origins whose events continue at the cursor, and those for which the response was too slow to tell.
    let (mut continued, mut undecided) = (BTreeSet::new(), BTreeSet::new());
    for offer in &response.offers {
        let (id, time) = (offer.origin, time_from_age(now, offer.base_age));
        if !inbox.note_head(
            cx,
            EventId {
                origin: id,
                seq: offer.last,
            },
        ) {
            continue;
        }
        let is_stale = time < inbox.horizon.time() && !inbox.horizon.replays();
        if offer.base == 0 || is_stale {
            inbox.open(id, offer.base, time, &offer.name);
        } else if inbox.log.entry(id).name.is_empty() {
            inbox.log.entry(id).name = (*offer.name).into();
        }
        if inbox.log.cursor(id) >= Some(offer.base) {
            continued.insert(id);
        } else if offer.first_retained > offer.base {
            let through = offer.base;
            evicted.insert(id, Evicted { through, time });
        } else {
            undecided.insert(id);
        }
    }
    let mut has_progress = false;
    for (age, message) in &response.events {
        let event = UserEventMessage::decode(message).ok();
        let event = event.filter(|event| history.witness_event(event));
        let Some((id, ltime)) =
            event.and_then(|event| Some((EventId::decode(event.extensions)?, event.ltime)))
        else {
            cx.invalid_messages += 1;
            continue;
        };
        let is_continued = continued.contains(&id.origin);
        let is_offered = inbox
            .log
            .get(id.origin)
            .is_some_and(|origin| id.seq <= origin.head);
        if is_offered && (is_continued || evicted.contains_key(&id.origin)) {
            let (time, message) = (time_from_age(now, *age), (*message).into());
            let entry = Entry {
                time,
                ltime,
                message,
            };
            has_progress |= inbox
                .log
                .insert_pending(id.origin, id.seq, entry, is_continued)
                && is_continued;
        }
    }
    for offer in &response.offers {
        inbox.update(cx, offer.origin);
    }
    let lacking = inbox.gaps.iter().filter(|(id, gap)| {
        let is_open = continued.contains(id) || undecided.contains(id);
        evicted.contains_key(id) || !is_open && gap.since <= asked_at
    });
    for id in lacking.map(|(id, _)| *id).collect::<Vec<_>>() {
        note_lacking(cx, inbox, id, peer, evicted.get(&id).copied());
    }
    has_progress
}

/// Records that `peer` lacks the next event of an origin. The gap is given up soon if enough members lack the event, among them the
/// sender, and one of them has confirmed its eviction.
fn note_lacking(
    cx: &Context,
    inbox: &mut Inbox,
    id: OriginId,
    peer: &str,
    evicted: Option<Evicted>,
) {
    let (Some(gap), Some(origin)) = (inbox.gaps.get_mut(&id), inbox.log.get(id)) else {
        return;
    };
    gap.note_lacking(peer, evicted);
    let gossip = &cx.gossip;
    let peers = gossip.present().saturating_sub(1 + gossip.serf_agents());
    let sender = &*origin.name;
    let can_ask_sender = *sender != *cx.config.name && gossip.living(sender).is_some();
    if gap.evicted.is_some()
        && gap.lacking() >= WITNESSES.min(peers)
        && (gap.is_lacking(sender) || !can_ask_sender)
    {
        // The event may still be in transit.
        gap.give_up_at = gap
            .give_up_at
            .min(gap.since + gossip.timing().probe_timeout);
    }
}
