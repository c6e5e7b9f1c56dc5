//! Applies the states from push/pulls to the membership table, one node at a time.
//! [`merge`](crate::cluster::gossip::anti_entropy::merge) queues the states, and limits the work
//! per event loop iteration.

use std::borrow::Cow;
use std::net::SocketAddr;

use super::RebroadcastPolicy;
use crate::cluster::gossip::action::PushPullKind;
use crate::cluster::gossip::anti_entropy::merge::{
    MembershipMerge, MergeStep, MergeStopReason, RemoteNode,
};
use crate::cluster::gossip::codec::message::{MembershipUpdate, NodeState};
use crate::cluster::gossip::codec::stream::{EMPTY_USER_STATE, RemoteState};
use crate::cluster::gossip::membership::record::Phase;
use crate::cluster::gossip::{Gossip, GossipEvent};

impl Gossip {
    /// Merges one time slice of a state, or a few small states.
    pub(crate) fn merge_pending_states(&mut self) {
        let mut charged_bytes = 0;
        loop {
            let merges = &mut self.push_pull_server.merges;
            let Some(merge) = merges.pop_next(&self.cx, &self.members, &mut charged_bytes) else {
                return;
            };
            self.merge_slice(merge);
        }
    }

    /// Merges nodes of one state until the pass is complete or the merge yields to the event loop.
    fn merge_slice(&mut self, mut merge: MembershipMerge) {
        let has_sent_state_at_most_once = self.push_pull_server.has_sent_state_at_most_once();
        let rebroadcast = if merge.should_rebroadcast_new_members(has_sent_state_at_most_once) {
            RebroadcastPolicy::All
        } else {
            RebroadcastPolicy::ExceptNewMembers
        };
        let stop_reason = loop {
            match merge.step(&mut self.cx, &self.members) {
                MergeStep::Continue => {}
                MergeStep::Apply(remote_node) => self.merge_node(remote_node, rebroadcast),
                MergeStep::Stop(stop_reason) => break stop_reason,
            }
        };

        match stop_reason {
            MergeStopReason::Yielded => self.push_pull_server.merges.requeue(merge),
            MergeStopReason::Rejected(error) => {
                self.handle_push_pull_failure(merge.into_kind(), &error.to_string());
            }
            MergeStopReason::PassComplete => {
                if let Some((kind, state)) = self.push_pull_server.merges.finish_pass(merge) {
                    self.finish_merge(kind, state);
                }
            }
        }
    }

    /// Concludes a merged push/pull, and completes the join attempt, if any.
    fn finish_merge(&mut self, kind: PushPullKind, state: RemoteState) {
        self.cx.stats.push_pulls += 1;
        // A node is often among its own seeds. Such a join succeeds, as in Serf, but is no evidence
        // about the cluster.
        let is_own_state = state.sender().is_some_and(|sender| {
            *sender.node == *self.members.name
                && sender.socket_addr() == Some(self.members.advertise_addr)
        });
        let is_state_empty = state.encoded_nodes_len() == 0;
        if !is_own_state {
            self.report_peer_state(&kind, state);
        }

        if let PushPullKind::Join(attempt_id) = kind {
            self.joins.handle_attempt_succeeded(
                &mut self.cx,
                &self.members,
                attempt_id,
                is_state_empty,
            );
        }
    }

    /// Records the contact with a peer, and passes its user state to the delegate.
    fn report_peer_state(&mut self, kind: &PushPullKind, state: RemoteState) {
        self.push_pull_server.record_merge(kind);
        let is_join = state.is_join() || matches!(kind, PushPullKind::Join(_));
        if is_join {
            self.cx.join_sign_count += 1;
        }

        let user_state = state.into_user_state();
        let may_be_replay = self.push_pull_server.needs_nonce_challenge(&self.cx);
        if !user_state.is_empty() && user_state != EMPTY_USER_STATE {
            self.cx.emit(GossipEvent::RemoteState {
                state: user_state,
                is_join,
                may_be_replay,
                is_first_contact: matches!(kind, PushPullKind::FirstContact { .. }),
            });
        }
    }

    /// Applies one node of a received state to the membership table.
    fn merge_node(&mut self, remote_node: RemoteNode<'_>, rebroadcast: RebroadcastPolicy) {
        let local_name = self.members.name.clone();
        let mut update = remote_node.update;
        let trust = remote_node.trust;

        // Unlike in memberlist, a node that joins also learns the members that are suspect at that
        // moment.
        let known = self.members.nodes.find_record(&update.node);
        if remote_node.is_from_join
            && update.state == NodeState::Suspect
            && known.is_none_or(|(_, record)| record.state.phase == Phase::Remembered)
        {
            let alive = MembershipUpdate {
                state: NodeState::Alive,
                ..update.clone()
            };
            self.handle_update(&alive, trust, RebroadcastPolicy::ExceptNewMembers);
        }

        match update.state {
            NodeState::Alive => {}
            NodeState::Left => update.from = update.node.clone(),
            // A node that others declare dead is only suspected here, so that it can refute.
            NodeState::Dead | NodeState::Suspect => {
                update.state = NodeState::Suspect;
                update.from = Cow::Borrowed(&*local_name);
            }
        }

        // The response counts as an ack both before the update, which may be waiting for one, and
        // after the update, which may have added the member.
        if let Some(addr) = remote_node.responder_addr {
            self.mark_verified_at(&update.node, addr);
        }
        self.handle_update(&update, trust, rebroadcast);
        if let Some(addr) = remote_node.responder_addr {
            self.mark_verified_at(&update.node, addr);
        }

        if let Some(implementation) = remote_node.implementation {
            self.members
                .set_implementation(&update.node, implementation);
        }
    }

    /// Records that a node has responded at `addr`, which says nothing about a member of that name
    /// elsewhere.
    fn mark_verified_at(&mut self, name: &str, addr: SocketAddr) {
        let known = self.members.nodes.find_record(name);
        if known.is_some_and(|(_, record)| record.info.socket_addr() == addr) {
            self.mark_verified(name);
        }
    }
}
