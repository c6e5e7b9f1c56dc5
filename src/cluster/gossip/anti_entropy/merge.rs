//! Merges the remote states that push/pulls deliver into the membership table.
//!
//! A *state* is the list of all nodes that a peer knows, followed by the data of its delegate (the
//! Serf layer). A state can list thousands of nodes, so each event loop iteration merges for one
//! time slice only. Merging is idempotent. Source: hashicorp/memberlist, `state.go` (`mergeState`).
//! Differences from memberlist:
//!
//! - A node with an incompatible protocol version is ignored (see
//!   [`crate::cluster::gossip::membership::state`]), where memberlist rejects the whole state.
//! - New members are rebroadcast only if they come from a join. Other nodes detect missing members
//!   by comparing digests.
//! - A node that was alone does not rebroadcast the members of the cluster that it joins, because
//!   the cluster already knows them. With thousands of members, those rumors would fill the node's
//!   packets for minutes.

use std::collections::VecDeque;
use std::net::SocketAddr;

use crate::cluster::gossip::action::PushPullKind;
use crate::cluster::gossip::codec::message::{MembershipUpdate, NodeState};
use crate::cluster::gossip::codec::stream::RemoteState;
use crate::cluster::gossip::config::MemberAdmissionError;
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::membership::record::Implementation;
use crate::cluster::gossip::membership::state::Membership;
use crate::cluster::gossip::membership::transition::UpdateTrust;
use crate::util::time_slice::TimeSlice;

/// Maximum number of inbound push/pulls in progress. memberlist's `maxPushPullRequests` is 128,
/// which rejects many joins when hundreds of nodes start with the same seed.
pub const INBOUND_PUSH_PULLS_MAX: usize = 400;
/// Maximum number of member events that merging or reaping emits per event loop iteration. Events
/// are limited separately from time, because processing a new member costs ten times as much as
/// processing a known one.
pub const MEMBER_EVENTS_PER_ITERATION_MAX: usize = 32;
/// Number of nodes that are merged between two readings of the clock.
const NODES_PER_CLOCK_READ: u32 = 4;
/// Maximum number of states that are merged in one event loop iteration.
const MERGE_BATCH_STATES_MAX: usize = 16;
/// Maximum total size of the states whose merge starts in one event loop iteration, in bytes. This
/// lets several small states, such as those of joining nodes, share an iteration. A tiny state is
/// counted as `MERGE_BATCH_BYTES_MAX / MERGE_BATCH_STATES_MAX` bytes, so the same check also limits
/// the number of states.
const MERGE_BATCH_BYTES_MAX: usize = 8 * 1024;

/// The current pass over the nodes of a state. A join takes two passes if a merge delegate is
/// configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MergePass {
    /// The merge delegate is consulted about each node. If any node is rejected, nothing is merged.
    Admission,
    /// The state is admitted or needs no admission, but its merge has not begun.
    Pending,
    /// The nodes are being merged. `was_alone` is true if this node knew no other node when the
    /// pass began.
    Merge { was_alone: bool },
}

/// A received state and the progress of its merge.
pub(crate) struct MembershipMerge {
    state: RemoteState,
    kind: PushPullKind,
    pass: MergePass,
    /// The address that this node dialed, if it started the push/pull and has not seen the
    /// responder's entry yet.
    dialed_addr: Option<SocketAddr>,
    /// The time that the merge may still use in this event loop iteration.
    slice: TimeSlice,
    /// Merging yields before the time slice expires if this many events are waiting for the
    /// delegate.
    yield_at_event_count: usize,
}

/// One entry of a received state, ready to be applied to the membership table.
pub(crate) struct RemoteNode<'a> {
    pub(crate) update: MembershipUpdate<'a>,
    /// Depends on whether the entry describes the state's sender. The member that this node chose
    /// for a periodic push/pull is even the authority on its own state.
    pub(crate) trust: UpdateTrust,
    /// Whether this node has requested the state in order to enter the peer's cluster.
    pub(crate) is_from_join: bool,
    /// The address that this node dialed, if the entry describes the node that has responded there.
    /// The response proves that this one member is not spoofed.
    pub(crate) responder_addr: Option<SocketAddr>,
    /// Whether the node runs Serf or serfling. A state reveals this only about its sender, so this
    /// is `None` for all other nodes.
    pub(crate) implementation: Option<Implementation>,
}

/// What the caller of [`MembershipMerge::step`] has to do next.
pub(crate) enum MergeStep<'a> {
    /// Apply this node to the membership table, then step again.
    Apply(RemoteNode<'a>),
    /// Step again: the node was malformed, or only needed the admission check.
    Continue,
    /// Stop stepping through this state.
    Stop(MergeStopReason),
}

/// Why a merge stops.
pub(crate) enum MergeStopReason {
    /// The time slice has expired, or too many events are pending.
    Yielded,
    /// The merge delegate rejected a node for this reason, so nothing is merged.
    Rejected(MemberAdmissionError),
    /// All nodes of the state have been examined.
    PassComplete,
}

/// The received states that wait to be merged, in FIFO order.
#[derive(Default)]
pub(crate) struct MergeQueue {
    queue: VecDeque<MembershipMerge>,
    /// Whether the delegate is still busy with an earlier state.
    is_paused: bool,
}

impl MergeQueue {
    /// Number of queued states.
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Size of the queued states in bytes.
    pub(crate) fn buffered_bytes(&self) -> usize {
        let merges = self.queue.iter();
        merges.map(|merge| merge.state.buffered_bytes()).sum()
    }

    /// Whether a state is queued and merging is not paused.
    pub(crate) fn has_pending_work(&self) -> bool {
        !self.queue.is_empty() && !self.is_paused
    }

    /// Whether the queue has no capacity for another state. Inbound push/pulls take at most
    /// [`INBOUND_PUSH_PULLS_MAX`] slots, so one more slot is left for a push/pull that this node
    /// has started.
    pub(crate) fn is_full(&self) -> bool {
        self.queue.len() > INBOUND_PUSH_PULLS_MAX
    }

    /// Pauses or resumes merging, so that the delegate can apply backpressure.
    pub(crate) const fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    /// Queues a state. `dialed_addr` is the sender's address if this node started the push/pull.
    pub(crate) fn enqueue(
        &mut self,
        cx: &GossipContext,
        members: &Membership,
        state: RemoteState,
        kind: PushPullKind,
        dialed_addr: Option<SocketAddr>,
    ) {
        let is_local_join = matches!(
            kind,
            PushPullKind::Join(_) | PushPullKind::FirstContact { is_join: true, .. }
        );
        let is_join = state.is_join() || is_local_join;
        let pass = if is_join && members.admission.merge_delegate.is_some() {
            MergePass::Admission
        } else {
            MergePass::Pending
        };
        self.queue.push_back(MembershipMerge {
            state,
            kind,
            pass,
            dialed_addr,
            slice: cx.new_time_slice(),
            yield_at_event_count: 0,
        });
    }

    /// Dequeues the next state and starts its time slice. `charged_bytes` is the running total for
    /// this event loop iteration. Returns `None` if that total has reached the batch limit, or if
    /// merging is paused or has nothing to do.
    pub(crate) fn pop_next(
        &mut self,
        cx: &GossipContext,
        members: &Membership,
        charged_bytes: &mut usize,
    ) -> Option<MembershipMerge> {
        if *charged_bytes >= MERGE_BATCH_BYTES_MAX || !self.has_pending_work() {
            return None;
        }

        let mut merge = self.queue.pop_front()?;
        let charge_min = MERGE_BATCH_BYTES_MAX / MERGE_BATCH_STATES_MAX;
        *charged_bytes += merge.state.buffered_bytes().max(charge_min);

        if merge.pass == MergePass::Pending {
            let was_alone = members.nodes.len() == 1;
            merge.pass = MergePass::Merge { was_alone };
        }
        merge.slice = cx
            .new_time_slice()
            .with_items_per_clock_read(NODES_PER_CLOCK_READ);
        merge.yield_at_event_count = cx.pending_event_count() + MEMBER_EVENTS_PER_ITERATION_MAX;
        Some(merge)
    }

    /// Returns a partly merged state to the front of the queue.
    pub(crate) fn requeue(&mut self, merge: MembershipMerge) {
        self.queue.push_front(merge);
    }

    /// Finishes a pass. After the admission pass, requeues the state for merging and returns
    /// `None`. After the merge pass, returns the kind of push/pull and the state.
    pub(crate) fn finish_pass(
        &mut self,
        mut merge: MembershipMerge,
    ) -> Option<(PushPullKind, RemoteState)> {
        if merge.pass != MergePass::Admission {
            return Some((merge.kind, merge.state));
        }
        merge.state.rewind();
        merge.pass = MergePass::Pending;
        self.requeue(merge);
        None
    }
}

impl MembershipMerge {
    /// Whether to rebroadcast the members that this state introduces.
    ///
    /// - The peer is joining this node: yes, because the other members do not know the peer yet.
    /// - This node was alone and has contacted only this peer: no, because the cluster knows its
    ///   own members.
    /// - This node is joining, and already knew or has contacted other nodes: yes, because those
    ///   nodes may not know the peer's members.
    /// - The push/pull is not a join: no, because other nodes detect missing members by comparing
    ///   digests.
    pub(crate) fn should_rebroadcast_new_members(&self, has_sent_state_at_most_once: bool) -> bool {
        match self.kind {
            PushPullKind::Join(_) => {
                let was_alone = self.pass == MergePass::Merge { was_alone: true };
                !(was_alone && has_sent_state_at_most_once)
            }
            _ => self.state.is_join(),
        }
    }

    /// Examines the next node of the state.
    pub(crate) fn step(&mut self, cx: &mut GossipContext, members: &Membership) -> MergeStep<'_> {
        if self.slice.tick().is_expired() || cx.pending_event_count() >= self.yield_at_event_count {
            return MergeStep::Stop(MergeStopReason::Yielded);
        }
        let implementation = Implementation::from_extensions(self.state.extensions());
        // A serfling node lists itself first in its state.
        let is_sender = implementation.is_serfling && self.state.is_at_start();
        let Some(decoded_node) = self.state.next_node() else {
            return MergeStep::Stop(MergeStopReason::PassComplete);
        };
        // A malformed node does not invalidate the others.
        let Ok(update) = decoded_node else {
            cx.stats.malformed += 1;
            return MergeStep::Continue;
        };

        if self.pass == MergePass::Admission {
            if update.is_live()
                && let Err(reason) = members.check_admission(&update)
            {
                return MergeStep::Stop(MergeStopReason::Rejected(reason));
            }
            return MergeStep::Continue;
        }
        // A state can list any number of nodes at the dialed address, but only one of them has
        // responded.
        let may_be_responder = match &self.kind {
            PushPullKind::AntiEntropy(name) | PushPullKind::FirstContact { name, .. } => {
                **name == *update.node
            }
            _ => is_sender || !implementation.is_serfling,
        };
        let is_responder = may_be_responder && update.state == NodeState::Alive;
        let responder_addr = self
            .dialed_addr
            .take_if(|addr| is_responder && update.socket_addr() == Some(*addr));

        let describes_peer = is_sender || responder_addr.is_some();
        let trust = match &self.kind {
            PushPullKind::AntiEntropy(name) if **name == *update.node => UpdateTrust::Authoritative,
            _ if describes_peer => UpdateTrust::Sender,
            _ => UpdateTrust::ThirdParty,
        };
        let is_from_join = matches!(
            self.kind,
            PushPullKind::Join(_) | PushPullKind::FirstContact { .. }
        );
        MergeStep::Apply(RemoteNode {
            trust,
            is_from_join,
            responder_addr,
            implementation: describes_peer.then_some(implementation),
            update,
        })
    }

    /// Abandons the merge, and returns the kind of push/pull that delivered the state.
    pub(crate) fn into_kind(self) -> PushPullKind {
        self.kind
    }
}
