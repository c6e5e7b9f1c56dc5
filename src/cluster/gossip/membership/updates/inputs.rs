//! Applies the inputs other than membership updates to the membership table: the snapshot, the
//! departed members of peers, acks, intents and time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::cluster::gossip::anti_entropy::merge::MEMBER_EVENTS_PER_ITERATION_MAX;
use crate::cluster::gossip::membership::list::SavedMember;
use crate::cluster::gossip::membership::record::{
    DownState, LOCAL_ID, MemberRecord, MemberState, Phase, Provenance,
};
use crate::cluster::gossip::membership::transition::{Input, Intent, RejoinStage, Timeouts};
use crate::cluster::gossip::{Gossip, GossipEvent};
use crate::model::{Member, MemberStatus, NodeInfo, NodeName};

/// How far one call to [`Gossip::reap`] got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReapOutcome {
    /// All timeouts have been checked.
    Complete,
    /// More members may have expired. Reap again in the next event loop iteration.
    BatchFull,
}

impl Gossip {
    /// Adds a member from the previous run, and starts reconnecting to it unless it had left. A
    /// member that was alive is not listed until it is found, or until [`reap`](Self::reap)
    /// declares it failed.
    pub fn restore_member(&mut self, SavedMember { info, down }: SavedMember) {
        self.add_record(info, down, Provenance::Saved);
    }

    /// Tries to join a member from another node's snapshot. The member is listed only if it turns
    /// out to exist.
    pub fn add_join_hint(&mut self, info: Arc<NodeInfo>) {
        self.add_record(info, None, Provenance::Hearsay);
    }

    /// Merges an entry of a peer's list of departed members. An unknown member is added only if
    /// `may_add` is set.
    pub fn merge_departed(&mut self, now: Instant, info: NodeInfo, down: DownState, may_add: bool) {
        self.cx.now = now;
        match self.members.nodes.find_record(&info.name) {
            Some((LOCAL_ID, _)) => {}
            Some((id, _)) => {
                let input = Input::ListedAsDown(down);
                self.members
                    .apply_input(self.cx.now, &mut self.cx.rng, id, input);
                self.reconnector.schedule_round(self.cx.now);
                self.publish_member_changes();
            }
            None => {
                let admission = &self.members.admission;
                if may_add
                    && self.members.nodes.has_archive_capacity()
                    && admission.check_ip(info.addr).is_ok()
                    && admission.check_node(&info).is_ok()
                {
                    self.add_record(Arc::new(info), Some(down), Provenance::Hearsay);
                }
            }
        }
    }

    /// Records that this node has merged a list of departed members with this hash, and has no use
    /// for another copy.
    pub fn record_departures_merged(&mut self, remote_hash: u32) {
        let local_hash = self.members.nodes.departures_hash();
        self.merged_departures.insert(local_hash, remote_hash);
    }

    /// Lists `member` as it is, without an exchange of messages. For tests and benchmarks.
    #[cfg(feature = "internal")]
    pub(crate) fn put_member(&mut self, member: Member) {
        use crate::cluster::gossip::membership::record::{Contact, Departure, Standing};
        use crate::model::MemberStatus::{Alive, Failed, Leaving, Left};
        let (phase, standing) = match member.status {
            Alive => (Phase::Alive, Standing::Joined),
            Leaving => (Phase::Alive, Standing::Leaving),
            Failed => (Phase::Departed(Departure::Failed), Standing::Joined),
            Left => (Phase::Departed(Departure::Left), Standing::Leaving),
        };
        let mut state = MemberState::new(self.cx.now, phase, 1);
        state.standing = standing;
        state.contact = Contact::Confirmed;
        let nodes = &mut self.members.nodes;
        let rng = &mut self.cx.rng;
        match nodes.find(&member.info.name) {
            Some(id) => nodes.update(rng, id, |record| {
                record.info = member.info;
                record.state = state;
            }),
            None => {
                nodes.insert(rng, MemberRecord::new(member.info, state));
            }
        }
        self.publish_member_changes();
    }

    /// Adds a member that is down or, without `down`, remembered, unless its name is known.
    fn add_record(&mut self, info: Arc<NodeInfo>, down: Option<DownState>, provenance: Provenance) {
        if self.members.nodes.find_record(&info.name).is_some() {
            return;
        }
        let state = match down {
            Some(down) => MemberState::down(self.cx.now, down, provenance),
            None => MemberState {
                provenance,
                ..MemberState::new(self.cx.now, Phase::Remembered, 0)
            },
        };
        self.members
            .nodes
            .insert(&mut self.cx.rng, MemberRecord::new(info, state));
        self.reconnector.schedule_round(self.cx.now);
        self.publish_member_changes();
    }

    /// Returns the name of the next member whose [saved
    /// form](crate::cluster::gossip::MemberList::to_saved) has changed. Drain this along with
    /// [`poll_event`](Self::poll_event).
    pub fn poll_unsaved_member(&mut self) -> Option<NodeName> {
        self.members.nodes.poll_unsaved_name()
    }

    /// Records that a member has responded to this node.
    pub(crate) fn mark_verified(&mut self, name: &str) {
        let Some((id, record)) = self.members.nodes.find_record(name) else {
            return;
        };
        let newly_verified = if record.is_verified() {
            None
        } else {
            Some(record.info.name.clone())
        };
        self.members
            .apply_input(self.cx.now, &mut self.cx.rng, id, Input::Ack);
        self.publish_member_changes();
        if let Some(name) = newly_verified {
            self.cx.emit(GossipEvent::Verified(name));
        }
    }

    /// Applies an intent about the node `name`. Returns whether the intent was new, and so should
    /// be rebroadcast.
    pub fn apply_intent(&mut self, now: Instant, name: &str, intent: Intent, ltime: u64) -> bool {
        self.cx.now = now;
        let capacity_min = self.cx.memory_budget.index_entries_max();
        let is_new =
            self.members
                .apply_intent(now, &mut self.cx.rng, name, (intent, ltime), capacity_min);
        if is_new && intent == Intent::Join {
            self.cx.join_sign_count += 1;
        }
        self.publish_member_changes();
        is_new
    }

    /// Applies the members' timeouts. Call this periodically.
    ///
    /// `reap_timeout` returns how long a failed or left member keeps its record. `rejoin` decides
    /// what becomes of the [restored](Self::restore_member) members that have not been found.
    pub fn reap(
        &mut self,
        now: Instant,
        rejoin: RejoinStage,
        reap_timeout: impl Fn(&Member) -> Duration,
    ) -> ReapOutcome {
        self.cx.now = now;
        let mut change_count = 0;
        while change_count < MEMBER_EVENTS_PER_ITERATION_MAX {
            let has_timeout = |(_, record): &(_, &MemberRecord)| !record.is_live();
            let next = self
                .members
                .nodes
                .records_from(self.reap_cursor)
                .find(has_timeout);
            let Some((id, record)) = next else {
                self.reap_cursor = LOCAL_ID;
                self.members.release_memory(now);
                return ReapOutcome::Complete;
            };

            self.reap_cursor = id + 1;
            let status = if record.state.is_reconnect_target() {
                MemberStatus::Failed
            } else {
                MemberStatus::Left
            };
            let timeouts = Timeouts {
                gossip: self.cx.timing.gossip_to_the_dead,
                reap: reap_timeout(&Member::new(Arc::clone(&record.info), status)),
                rejoin,
            };
            let input = Input::Tick(timeouts);
            let has_changed = self.members.apply_input(now, &mut self.cx.rng, id, input);
            if has_changed {
                change_count += 1;
            }
            self.publish_member_changes();
        }
        ReapOutcome::BatchFull
    }
}
