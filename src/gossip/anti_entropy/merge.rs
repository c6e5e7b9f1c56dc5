//! Goes through the states of other nodes: merges them, or only looks at the nodes in them.
//!
//! A state can contain thousands of nodes, and each can be long, so a part of it is done in each turn: as much as its share of the
//! turn allows. Merging is idempotent. memberlist refuses a whole state if the protocol version of one node is not compatible with all
//! others; here, such a node is not believed to exist (see [`crate::gossip::membership::state`]).
//!
//! A node that knew only itself does not rebroadcast what its first push/pull contains, whether it joined or was
//! contacted by a node that knew it already. This holds as long as it has sent its state to one node only: every node
//! that it could send to gets the same claims from there. memberlist does rebroadcast; in a cluster of thousands a new
//! node then has no room for anything else for many minutes. Source: hashicorp/memberlist, `net.go` and `state.go`
//! (`pushPull`, `pushPullNode`, `mergeState`).

use std::collections::{HashSet, VecDeque};
use std::net::{IpAddr, SocketAddr};

use crate::gossip::action::{Exchange, Peek};
use crate::gossip::codec::message::{Claim, NodeState};
use crate::gossip::codec::stream::PushPull;
use crate::gossip::context::Context;
use crate::gossip::join::strangers::HOSTS_MAX;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::Implementation;
use crate::util::work::Share;

/// Most incoming push/pulls that are answered and merged at once. memberlist's `maxPushPullRequests` is 128; when hundreds
/// of nodes start together and join the same one, this refuses many of them.
pub const PUSH_PULLS_MAX: usize = 400;
/// Most events about members in a turn, from one part of a state or because they have been gone for long. A new node costs ten times what a
/// known one does.
pub const NEWS_PER_TURN: usize = 32;
/// A valid node in a state has more bytes than this: the names of its fields alone have 34.
const NODE_BYTES_MIN: usize = 48;
/// Small states are merged together up to this size, in bytes, and at most 16 of them: those of nodes that join.
const MERGED_TOGETHER_BYTES: usize = 8 * 1024;

/// What becomes of the nodes of a state.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Task {
    /// They tell whether their node belongs to this cluster: it is known here, or this node is known there.
    Peek {
        is_ours: bool,
        /// A certain node is asked, and has not named itself yet. Another one may have its address, even one of this cluster.
        lacks_asked: bool,
        /// The hosts of its members.
        hosts: HashSet<IpAddr>,
    },
    /// The embedder is asked about each of them. If one is refused, none is merged.
    Ask,
    /// They are merged. The value tells whether this node knew only itself before, and the other one is not the one that joins. It
    /// is `None` until then.
    Merge(Option<bool>),
}

/// The state of another node.
pub(crate) struct Merge {
    state: PushPull,
    exchange: Exchange,
    task: Task,
    /// The node that answered, if this one began the push/pull.
    answerer: Option<SocketAddr>,
    /// The share of the turn that this part has, and the number of events when it has to end.
    ends_with: (Share, usize),
}

/// What follows for a node of a state.
pub(crate) enum Step<'a> {
    /// It is merged. `own`: this is what it says of itself. `answered`: it has just answered this node.
    Merge {
        claim: Claim<'a>,
        own: bool,
        answered: bool,
        /// The node's implementation, if the node is the sender of the state.
        sender: Option<Implementation>,
    },
    /// Nothing.
    Next,
    /// No other node follows in this turn.
    Stop(Stop),
}

/// Why a part of a state ends.
pub(crate) enum Stop {
    /// It took long enough.
    Pause,
    /// One of its nodes may not be a member, for this reason, so nothing is merged.
    Refused(String),
    /// That was the last node.
    End,
}

/// What a state was good for.
pub(crate) enum Merged {
    /// Whether it belongs to this cluster, and the hosts of its members.
    Peeked(Exchange, bool, HashSet<IpAddr>),
    /// All nodes are merged.
    Whole(Exchange, PushPull),
}

/// The states that wait, the next one first.
#[derive(Default)]
pub(crate) struct Merges {
    queue: VecDeque<Merge>,
    /// The delegate is busy with earlier states.
    on_hold: bool,
}

impl Merges {
    /// Number of states.
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Their size in bytes.
    pub(crate) fn held(&self) -> usize {
        let merges = self.queue.iter();
        merges.map(|merge| merge.state.held()).sum()
    }

    /// Whether there is something to merge now.
    pub(crate) fn has_work(&self) -> bool {
        !self.queue.is_empty() && !self.on_hold
    }

    /// Whether there are too many for another one.
    pub(crate) fn is_full(&self) -> bool {
        self.queue.len() > PUSH_PULLS_MAX
    }

    /// Pauses while the delegate is busy with earlier states.
    pub(crate) const fn hold(&mut self, hold: bool) {
        self.on_hold = hold;
    }

    /// Begins to go through a state, for this exchange.
    pub(crate) fn start(
        &mut self,
        cx: &Context,
        members: &Members,
        state: PushPull,
        exchange: Exchange,
        answerer: Option<SocketAddr>,
    ) {
        let joins = state.is_join()
            || matches!(
                exchange,
                Exchange::Join(_) | Exchange::First { joins: true, .. }
            );
        let task = match exchange {
            Exchange::Peek(ref peek) => Task::Peek {
                is_ours: false,
                lacks_asked: matches!(peek, Peek::Newcomer(_)),
                hosts: HashSet::new(),
            },
            _ if joins && members.admission.merge_delegate.is_some() => Task::Ask,
            _ => Task::Merge(None),
        };
        self.queue.push_back(Merge {
            state,
            exchange,
            task,
            answerer,
            ends_with: (cx.share(), 0),
        });
    }

    /// Takes the next state, of which a part is merged in this turn, unless `held` bytes of others were merged already.
    pub(crate) fn take_next(
        &mut self,
        cx: &Context,
        members: &mut Members,
        held: &mut usize,
    ) -> Option<Merge> {
        if *held >= MERGED_TOGETHER_BYTES || !self.has_work() {
            return None;
        }
        let mut merge = self.queue.pop_front()?;
        *held += merge.state.held().max(MERGED_TOGETHER_BYTES / 16);
        if let Task::Merge(newcomer @ None) = &mut merge.task {
            let this_joins = matches!(merge.exchange, Exchange::Join(_));
            let is_alone = members.nodes.len() == 1;
            *newcomer = Some(is_alone && (this_joins || !merge.state.is_join()));
            // As far as they can be valid: the count is another node's word.
            let nodes = merge.state.node_bytes() / NODE_BYTES_MIN;
            let known = members.nodes.len();
            let nodes = nodes.min(known + members.unverified_limits.count);
            members.nodes.expect(nodes);
        }
        let share = cx.share().every(4);
        merge.ends_with = (share, cx.unpolled() + NEWS_PER_TURN);
        Some(merge)
    }

    /// Puts back a state that is not merged completely.
    pub(crate) fn put_back(&mut self, merge: Merge) {
        self.queue.push_front(merge);
    }

    /// Ends the task of a state after its last node. Returns its result, unless another task follows.
    pub(crate) fn end(&mut self, mut merge: Merge) -> Option<Merged> {
        match merge.task {
            Task::Peek {
                is_ours,
                lacks_asked,
                hosts,
            } => Some(Merged::Peeked(
                merge.exchange,
                is_ours && !lacks_asked,
                hosts,
            )),
            Task::Merge(_) => Some(Merged::Whole(merge.exchange, merge.state)),
            Task::Ask => {
                merge.state.rewind();
                merge.task = Task::Merge(None);
                self.put_back(merge);
                None
            }
        }
    }
}

impl Merge {
    /// Whether this node knew only itself, and all others get the same claims from where it got them.
    pub(crate) fn is_of_newcomer(&self) -> bool {
        self.task == Task::Merge(Some(true))
    }

    /// Looks at the next node. `is_known` tells whether this cluster has a node of that name.
    pub(crate) fn step(
        &mut self,
        cx: &mut Context,
        members: &Members,
        is_known: impl Fn(&str) -> bool,
    ) -> Step<'_> {
        let (share, events) = &mut self.ends_with;
        if share.is_over() || cx.unpolled() >= *events {
            return Step::Stop(Stop::Pause);
        }
        let implementation = Implementation::of(self.state.extensions());
        let names_sender = implementation == Implementation::Serfling && self.state.is_at_start();
        let Some(node) = self.state.next_node() else {
            return Step::Stop(Stop::End);
        };
        // The others still count.
        let Ok(claim) = node else {
            cx.counters.malformed += 1;
            return Step::Next;
        };
        let at = claim.socket_addr();
        match &mut self.task {
            Task::Peek {
                is_ours,
                lacks_asked,
                hosts,
            } => {
                if let Exchange::Peek(Peek::Newcomer(name)) = &self.exchange {
                    *lacks_asked &= **name != *claim.node || at != self.answerer;
                }
                let is_me = *claim.node == *members.name && at == Some(members.advertise);
                let is_its_own = at == self.answerer && is_known(&claim.node);
                *is_ours |= claim.is_active() && (is_me || is_its_own);
                let counts = claim.is_active() && hosts.len() < HOSTS_MAX;
                hosts.extend(at.filter(|_| counts).map(|at| at.ip()));
                Step::Next
            }
            Task::Ask if !claim.is_active() => Step::Next,
            Task::Ask => match members.check_joining(&claim) {
                Ok(()) => Step::Next,
                Err(error) => Step::Stop(Stop::Refused(error)),
            },
            Task::Merge(_) => {
                let answered = claim.state == NodeState::Alive
                    && self.answerer.is_some()
                    && at == self.answerer;
                Step::Merge {
                    // The node's own claim about itself, on a stream that this node opened.
                    own: matches!(&self.exchange, Exchange::Periodic(name) if **name == *claim.node),
                    answered,
                    sender: (names_sender || answered).then_some(implementation),
                    claim,
                }
            }
        }
    }

    /// Ends without a result. Returns what it was for.
    pub(crate) fn give_up(self) -> Exchange {
        self.exchange
    }
}
