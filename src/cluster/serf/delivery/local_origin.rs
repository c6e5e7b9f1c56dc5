//! The origin under which this node sends, and the *restamping* of its first events.
//!
//! A node generates a random origin ID for its first event. The node *retires* that origin, and
//! generates another ID, in two cases:
//!
//! - The floor has passed the origin's last event. Members that have forgotten the origin would
//!   need a sync before they could deliver its next event.
//! - A clone of this node turns out to use the same ID.
//!
//! A node that has not met its cluster yet accepts events too, but their Lamport times are
//! *provisional*, because the cluster would mistake the events for old ones. When the node first
//! learns the cluster's clock, it restamps the events: it assigns new Lamport times. Once another
//! node may have seen an event, the times are final, and only a [promotion](super::floor) can get
//! the events past a floor.
//!
//! While the times are provisional, a node omits its events from its join requests, because a Serf
//! agent would deliver each event under both times. A Serf agent that joins this node gets the
//! events in the response to the join, and skips them unless it joins with `-replay`.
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

    /// Retires origin `id` if it is this node's. Call this on learning of an event of `id` that
    /// this node has not seen, which suggests that a clone sends under this node's ID.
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
        // Retire an origin whose last event is below the floor, because the other members forget it
        // at about the same floor. They could deliver its next event only after a sync with this
        // node, whereas event 1 of a new origin needs no sync.
        if let Some(id) = self.local_origin.id
            && let Some(origin) = self.log.get(id)
            && origin.last_position().ltime < self.log.floor()
        {
            // Drop the old origin's events, or a member that joins with `-replay` would get them
            // after the events of the new origin.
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
