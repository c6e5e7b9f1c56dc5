//! The origin under which this node sends, and the *restamping* of its first events.
//!
//! A node draws an origin ID for its first event. It *retires* that origin, and draws another, if
//! the floor has passed its last event, or if a clone turns out to use the same ID.
//!
//! A node that has not met its cluster yet accepts events too, but their Lamport times are
//! *provisional*: the cluster would take them for old. The node assigns new times when it first
//! learns the cluster's clock. Once another node may have seen an event, the times are final, and
//! only a [promotion](super::floor) can get the events past a floor.
//!
//! While the times are provisional, a node omits its events from its join requests, because a Serf
//! agent would run them under both times. A Serf agent that joins this node gets them in the
//! response to that join, and skips them unless it joins with `-replay`. A retirement spares the
//! members that have forgotten the old origin a sync before its next event.
//!
//! Invariant: the ledger of own events learns of every retirement, so that it can convert sequence
//! numbers.

use super::cutoff::now_millis;
use super::inbox::EventInbox;
use super::log::OriginId;
use super::wire::EventId;
use crate::cluster::serf::context::SerfContext;
use crate::cluster::serf::message::UserEventMessage;
use crate::cluster::serf::message_clocks::MessageClocks;
use crate::util::log::warn;

/// This node's current origin.
#[derive(Debug)]
pub(super) struct LocalOrigin {
    /// `None` until the next event.
    id: Option<OriginId>,
    /// Whether this node may still change the Lamport times of its events, because no other node
    /// has seen any.
    are_ltimes_provisional: bool,
}

impl LocalOrigin {
    pub(super) const fn new() -> Self {
        Self {
            id: None,
            are_ltimes_provisional: true,
        }
    }

    pub(super) const fn id(&self) -> Option<OriginId> {
        self.id
    }

    pub(super) fn is(&self, id: OriginId) -> bool {
        self.id == Some(id)
    }

    /// Whether this node has sent events whose Lamport times may still change.
    pub(super) const fn has_provisional_events(&self) -> bool {
        self.are_ltimes_provisional && self.id.is_some()
    }

    /// Makes the Lamport times of this node's events final.
    pub(super) const fn freeze(&mut self) {
        self.are_ltimes_provisional = false;
    }

    /// Handles evidence that origin `id` has an event which this node has not seen.
    pub(super) fn retire_if_cloned(&mut self, cx: &mut SerfContext, id: OriginId) {
        if self.is(id) {
            warn!(
                "serf: Another node sends events under this node's origin ID, so this machine was cloned or restored; drawing a new ID"
            );
            self.retire(cx);
        }
    }

    const fn retire(&mut self, cx: &mut SerfContext) {
        self.id = None;
        cx.gossip.own_events_mut().retire_origin();
    }
}

impl EventInbox {
    /// Returns the ID of this node's next event. Generates an origin ID if the node has none, or if
    /// its last event is below the floor. Returns `None` if forged events have used up the log's
    /// reserve for local origins.
    pub(super) fn allocate_event_id(&mut self, cx: &mut SerfContext) -> Option<EventId> {
        // The other members forget an origin at about the same floor. They would hold its next
        // event until they have synced with this node, whereas event 1 needs no sync.
        if let Some(id) = self.local_origin.id
            && let Some(origin) = self.log.get(id)
            && origin.last_position().ltime < self.log.floor()
        {
            // A member that joins with replay would get these events after the new ones.
            self.log.forget(&[id]);
            self.local_origin.retire(cx);
        }
        let origin = self.local_origin.id.unwrap_or_else(|| cx.random_id());
        if self.local_origin.id.is_none() {
            self.add_origin(cx, origin, Some(origin));
            if self.log.past.may_start_young_origin() {
                self.log
                    .get_mut(origin)?
                    .age
                    .record_start_time(now_millis(cx));
            }
        }
        let seq = self.log.get(origin)?.cursor().unwrap_or(0) + 1;
        self.local_origin.id = Some(origin);
        Some(EventId { origin, seq })
    }

    /// Handles the event clock of a peer, which `clocks` has adopted. If that is the first peer,
    /// and it is ahead of this node's first event, all events of this node get new Lamport times.
    pub(super) fn finalize_ltimes(&mut self, clocks: &mut MessageClocks, peer_ltime: u64) {
        if !self.local_origin.are_ltimes_provisional {
            return;
        }
        self.local_origin.freeze();
        let Some(id) = self.local_origin.id else {
            return;
        };
        let log = &mut self.log;
        let is_peer_ahead = log
            .get(id)
            .is_some_and(|origin| origin.position(1).ltime < peer_ltime);
        if !is_peer_ahead {
            return;
        }
        log.restamp(id, clocks.next_event_ltime(), |stored_event| {
            // Decoding cannot fail, because this node has encoded the event.
            if let Ok(mut event) = UserEventMessage::decode(&stored_event.message) {
                event.ltime = clocks.next_event_ltime();
                clocks.record_identified_event(&event);
                let mut message = Vec::new();
                event.encode(&mut message);
                stored_event.ltime = event.ltime;
                stored_event.message = message.into();
            }
        });
    }
}
