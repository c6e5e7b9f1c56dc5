//! Applies the states that push/pulls deliver.
//!
//! A state can list thousands of nodes, so each event loop iteration merges one time slice of it. Merging is idempotent. Source:
//! hashicorp/memberlist, `state.go` (`mergeState`). Differences from memberlist:
//!
//! - A node with an incompatible protocol version is ignored (see [`crate::gossip::membership::state`]), where memberlist rejects the
//!   whole state.
//! - New members are rebroadcast only if they come from a join. Other nodes that lack them find out from their own digests.
//! - A node that was alone does not rebroadcast the members of the cluster that it joins, because the cluster knows them. Among
//!   thousands of members, those rumors would fill its packets for minutes.

use std::collections::VecDeque;
use std::net::SocketAddr;

use crate::gossip::action::Exchange;
use crate::gossip::codec::message::{Claim, NodeState};
use crate::gossip::codec::stream::PushPull;
use crate::gossip::config::AdmissionError;
use crate::gossip::context::Context;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::Implementation;
use crate::util::work::TimeSlice;

/// Maximum number of incoming push/pulls in progress. memberlist's `maxPushPullRequests` is 128, which rejects many joins when
/// hundreds of nodes start with the same seed.
pub const PUSH_PULLS_MAX: usize = 400;
/// Maximum number of member events per event loop iteration, from merging or from reaping. A new member costs ten times as much as
/// a known one.
pub const NEWS_PER_TURN: usize = 32;
/// Lower bound for the size of a valid node in a state, in bytes. The field names alone take 34.
const NODE_BYTES_MIN: usize = 48;
/// Small states, such as those of joining nodes, are merged in the same iteration up to this total in bytes, and at most 16 at a time.
const MERGED_TOGETHER_BYTES: usize = 8 * 1024;

/// The current pass over the nodes of a state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// The merge delegate is asked about each node. If it rejects one, none is merged.
    Admit,
    /// The merge has not begun.
    Pending,
    /// The nodes are being merged. `was_alone`: this node knew only itself when the pass began.
    Merge { was_alone: bool },
}

/// A received state and the progress of its merge.
pub(crate) struct Merge {
    state: PushPull,
    exchange: Exchange,
    pass: Pass,
    /// The address that this node dialed, if it started the push/pull.
    dialed: Option<SocketAddr>,
    /// The current time slice.
    share: TimeSlice,
    /// The slice also ends when this many events are waiting for the delegate.
    events_limit: usize,
}

/// A node of a state that is ready to be applied.
pub(crate) struct Listed<'a> {
    pub(crate) claim: Claim<'a>,
    /// Whether this is the sender's own entry, and this node dialed the sender by name.
    pub(crate) is_authoritative: bool,
    /// Whether this node dialed the listed address, which verifies the member.
    pub(crate) has_answered: bool,
    /// The node's implementation, if the node is the sender of the state.
    pub(crate) implementation: Option<Implementation>,
}

/// The result of looking at one node of a state.
pub(crate) enum Step<'a> {
    /// Apply this node.
    Apply(Listed<'a>),
    /// Continue with the next node.
    Next,
    /// Stop for this iteration.
    Stop(Stop),
}

/// Why a time slice ends.
pub(crate) enum Stop {
    /// The slice is used up.
    Pause,
    /// The merge delegate rejected a node for this reason, so nothing is merged.
    Refused(AdmissionError),
    /// The pass is complete.
    End,
}

/// The queue of states to merge.
#[derive(Default)]
pub(crate) struct Merges {
    queue: VecDeque<Merge>,
    /// Whether the delegate is still busy with an earlier state.
    on_hold: bool,
}

impl Merges {
    /// Number of queued states.
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Size of the queued states in bytes.
    pub(crate) fn held(&self) -> usize {
        let merges = self.queue.iter();
        merges.map(|merge| merge.state.held()).sum()
    }

    /// Whether there is something to merge now.
    pub(crate) fn has_work(&self) -> bool {
        !self.queue.is_empty() && !self.on_hold
    }

    /// Whether the queue has no room for another state.
    pub(crate) fn is_full(&self) -> bool {
        self.queue.len() > PUSH_PULLS_MAX
    }

    /// Pauses or resumes merging.
    pub(crate) const fn hold(&mut self, hold: bool) {
        self.on_hold = hold;
    }

    /// Queues a state. `dialed` is the sender's address if this node started the push/pull.
    pub(crate) fn start(
        &mut self,
        cx: &Context,
        members: &Members,
        state: PushPull,
        exchange: Exchange,
        dialed: Option<SocketAddr>,
    ) {
        let is_join = state.is_join()
            || matches!(
                exchange,
                Exchange::Join(_) | Exchange::First { joins: true, .. }
            );
        let pass = if is_join && members.admission.merge_delegate.is_some() {
            Pass::Admit
        } else {
            Pass::Pending
        };
        self.queue.push_back(Merge {
            state,
            exchange,
            pass,
            dialed,
            share: cx.share(),
            events_limit: 0,
        });
    }

    /// Takes the next state and starts its time slice. `merged` accumulates the bytes taken in this iteration.
    pub(crate) fn take_next(
        &mut self,
        cx: &Context,
        members: &mut Members,
        merged: &mut usize,
    ) -> Option<Merge> {
        if *merged >= MERGED_TOGETHER_BYTES || !self.has_work() {
            return None;
        }
        let mut merge = self.queue.pop_front()?;
        *merged += merge.state.held().max(MERGED_TOGETHER_BYTES / 16);
        if merge.pass == Pass::Pending {
            let known = members.nodes.len();
            merge.pass = Pass::Merge {
                was_alone: known == 1,
            };
            // The node count in the header is untrusted, so the reservation follows the bytes received.
            let nodes = merge.state.node_bytes() / NODE_BYTES_MIN;
            let nodes = nodes.min(known + members.unverified_limits.count);
            members.nodes.expect(nodes);
        }
        merge.share = cx.share().every(4);
        merge.events_limit = cx.unpolled() + NEWS_PER_TURN;
        Some(merge)
    }

    /// Returns a partly merged state to the front of the queue.
    pub(crate) fn put_back(&mut self, merge: Merge) {
        self.queue.push_front(merge);
    }

    /// Ends a pass. Returns the exchange and its state, unless another pass follows.
    pub(crate) fn end(&mut self, mut merge: Merge) -> Option<(Exchange, PushPull)> {
        if merge.pass != Pass::Admit {
            return Some((merge.exchange, merge.state));
        }
        merge.state.rewind();
        merge.pass = Pass::Pending;
        self.put_back(merge);
        None
    }
}

impl Merge {
    /// Whether new members in this state are rebroadcast. `is_known_to_one`: this node has sent its state to at most one node.
    pub(crate) fn spreads_new_members(&self, is_known_to_one: bool) -> bool {
        match self.exchange {
            Exchange::Join(_) => !is_known_to_one || self.pass != Pass::Merge { was_alone: true },
            _ => self.state.is_join(),
        }
    }

    /// Looks at the next node.
    pub(crate) fn step(&mut self, cx: &mut Context, members: &Members) -> Step<'_> {
        if self.share.is_over() || cx.unpolled() >= self.events_limit {
            return Step::Stop(Stop::Pause);
        }
        let implementation = Implementation::of(self.state.extensions());
        let names_sender = implementation == Implementation::Serfling && self.state.is_at_start();
        let Some(node) = self.state.next_node() else {
            return Step::Stop(Stop::End);
        };
        // A malformed node does not invalidate the others.
        let Ok(claim) = node else {
            cx.counters.malformed += 1;
            return Step::Next;
        };
        if self.pass == Pass::Admit {
            let verdict = claim.is_active().then(|| members.check_joining(&claim));
            return match verdict {
                Some(Err(reason)) => Step::Stop(Stop::Refused(reason)),
                _ => Step::Next,
            };
        }
        let has_answered = claim.state == NodeState::Alive
            && self.dialed.is_some()
            && claim.socket_addr() == self.dialed;
        Step::Apply(Listed {
            is_authoritative: matches!(&self.exchange, Exchange::Periodic(name) if **name == *claim.node),
            has_answered,
            implementation: (names_sender || has_answered).then_some(implementation),
            claim,
        })
    }

    /// Abandons the merge, and returns the exchange that it belonged to.
    pub(crate) fn give_up(self) -> Exchange {
        self.exchange
    }
}
