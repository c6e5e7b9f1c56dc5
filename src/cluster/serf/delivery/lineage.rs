//! Recognizes, without measuring time, that a peer's floor belongs to another cluster, and so
//! cannot stand for any of this node's origins. The parent module defines the [terms](super#terms).
//!
//! The ages in [`floor`](super::floor) prove that a sender is young only if neither side has been
//! down for long, because a node cannot measure its downtime. Two saved facts outlast any restart:
//!
//! - A node is *young* as long as it has met no floor, no Serf agent, and no member that has met
//!   either. No floor of the node's cluster can then have passed the node's origins while the node
//!   was present.
//! - A cluster's *founder* is its first origin. A floor names the founder of its cluster, and a
//!   young member of the cluster has a cursor for the founder, however long the member was away.
//!
//! A young node that meets a floor with an unknown founder has therefore met another cluster, and
//! promotes all of its origins below that floor. The members of the other cluster then ask for the
//! events, and report them as lost unless a start time rules out a duplicate. A wrong conclusion
//! thus never delivers an event twice.
//!
//! Promoting by lineage causes a false report in one setup: if a Serf agent joins a new cluster and
//! is upgraded while a member is down, the upgraded agent reports that member's origins as lost
//! when the member returns. Lineage cannot replace the ages, because it does not say which members
//! have delivered an event as Serf agents.
//!
//! Invariant: a node that has stopped being young never becomes young again.

use super::log::{EventLog, OriginId};
use super::wire::SyncResponse;
use crate::cluster::serf::snapshot::{SavedLineage, SnapshotState};

/// Stands in for the founder of a cluster that came from Serf, or that had a floor before its
/// members recorded founders. Origin IDs are random, so no node has a cursor for this one.
const UNRECORDED_FOUNDER: OriginId = 1;

/// What this node knows of its cluster's beginning.
#[derive(Debug)]
pub(super) struct Lineage {
    founder: Option<OriginId>,
    is_young: bool,
}

impl Lineage {
    /// The lineage of a node that starts with `log`. `has_had_peer_before` says whether an earlier
    /// run has had a peer.
    pub(super) fn restore(
        recovered: Option<&SnapshotState>,
        log: &EventLog,
        has_had_peer_before: bool,
    ) -> Self {
        match recovered.and_then(|recovered| recovered.lineage) {
            Some(saved) => Self {
                founder: saved.founder,
                is_young: saved.is_young && log.floor() == 0,
            },
            None => Self {
                founder: (log.floor() > 0).then_some(UNRECORDED_FOUNDER),
                is_young: !has_had_peer_before,
            },
        }
    }

    pub(super) const fn to_saved(&self) -> SavedLineage {
        SavedLineage {
            founder: self.founder,
            is_young: self.is_young,
        }
    }

    pub(super) const fn founder(&self) -> Option<OriginId> {
        self.founder
    }

    pub(super) const fn is_young(&self) -> bool {
        self.is_young
    }

    /// Whether a floor with this founder is certain to stand for none of the origins in `log`.
    pub(super) fn is_unrelated_to(&self, founder: Option<OriginId>, log: &EventLog) -> bool {
        let is_unknown =
            founder.is_some_and(|id| self.founder != Some(id) && log.cursor(id).is_none());
        self.is_young && log.floor() == 0 && is_unknown
    }

    /// Records that this node has met a floor.
    pub(super) const fn end_youth(&mut self) {
        self.is_young = false;
    }

    /// Records that this node has met a Serf agent, whose clock may become a floor.
    pub(super) fn handle_serf_agent(&mut self) {
        self.is_young = false;
        self.founder.get_or_insert(UNRECORDED_FOUNDER);
    }

    /// Updates the lineage from a sync response. This node stops being young if the responder is
    /// not young or has a floor. This node adopts the responder's founder if it knows none, or if
    /// its cursors do not cover the past yet, which means that it is new to the responder's
    /// cluster.
    pub(super) fn handle_response(&mut self, response: &SyncResponse<'_>, covers_past: bool) {
        if !response.is_responder_young || response.floor.ltime > 0 {
            self.is_young = false;
        }
        if self.founder.is_none() || !covers_past {
            self.founder = response.floor.founder.or(self.founder);
        }
    }

    /// Chooses the oldest origin as the founder, unless a founder is known or `log` may have
    /// forgotten origins. Call this when the cursors cover the cluster's past.
    pub(super) fn choose_founder(&mut self, log: &EventLog) {
        if self.founder.is_none() && log.floor() == 0 {
            let origins = log.iter().filter(|(_, origin)| origin.cursor() > Some(0));
            let oldest = origins.min_by_key(|(_, origin)| origin.position(1).ltime);
            self.founder = oldest.map(|(id, _)| id);
        }
    }
}
