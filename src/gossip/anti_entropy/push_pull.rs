//! Serves the push/pulls that other nodes start, and encodes this node's state.
//!
//! A request is answered with this node's state, and then [merged](super::merge). Encoding is proportional to the cluster size, so
//! there is at most one per event loop iteration, shared by all waiting requests. Source: hashicorp/memberlist, `net.go`
//! (`handleConn`, `sendLocalState`).

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use rand::seq::IndexedRandom;

use crate::gossip::action::{Action, Exchange, Purpose};
use crate::gossip::anti_entropy::merge::{Merges, PUSH_PULLS_MAX};
use crate::gossip::codec::extension::Extensions;
use crate::gossip::codec::message::NodeState;
use crate::gossip::codec::stream::{PushPull, encode_extended_push_pull};
use crate::gossip::context::Context;
use crate::gossip::diagnostics::rejections::Reason;
use crate::gossip::event::GossipEvent;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::Node;
use crate::model::{NodeName, StreamId};

/// States larger than this, in bytes, are read, answered and merged in separate event loop iterations.
const LARGE_STATE_BYTES: usize = 64 * 1024;
/// Iterations that must begin after a large state was encoded, before the next one is. One of them is then free for clients, so no
/// client waits for more than one encoding.
const LARGE_STATE_COOLDOWN: u8 = 3;
/// Largest node list that is searched for this node's name, in bytes: about 10,000 nodes, or two milliseconds.
const LISTED_BYTES_MAX: usize = 1024 * 1024;
/// Waiting requests are answered with the same encoded state up to this total, in bytes before compression.
pub(crate) const SHARED_BYTES_MAX: usize = 1024 * 1024;

/// Number of failed push/pulls after which a new node trusts unsolicited states.
const FAILED_PULLS_MAX: u8 = 5;
/// Length of the prefix of a state that is searched for the sender, in bytes: about 100 nodes.
const SEARCHED_BYTES: usize = 16 * 1024;

/// An incoming push/pull that has not been answered yet.
struct Request {
    from: SocketAddr,
    state: PushPull,
}

/// Whether this node has received a state that it requested itself.
///
/// An unsolicited state may be a replay, which would make a node that has just started accept old events and queries. Such a node
/// therefore pulls a member's state first, and requests wait meanwhile. See also [`proofs`](crate::gossip::join::proofs).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum FirstContact {
    #[default]
    None,
    /// A pull is in progress. It has a deadline, because TCP may work in one direction only.
    Asking(Instant),
    Over,
}

/// The incoming push/pulls, and the states that wait to be merged.
#[derive(Default)]
pub(crate) struct PushPulls {
    pub(crate) merges: Merges,
    first_contact: FirstContact,
    /// Whether this node has merged a state that it requested, or has given up on that.
    is_told: bool,
    /// Number of failed push/pulls with members that answer pings.
    unasked: u8,
    /// Number of times this node has sent its state.
    states_sent: u64,
    requests: HashMap<StreamId, Request>,
    /// The requests for which no state has been encoded yet. They are served last in, first out, because under overload the oldest
    /// have timed out already.
    waiting: VecDeque<StreamId>,
    /// Number of iterations that must begin before the next state is encoded for a request.
    cooldown: u8,
}

/// First contact.
impl PushPulls {
    /// When waiting requests are answered even though no member has sent its state.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        match self.first_contact {
            FirstContact::Asking(until) => Some(until),
            _ => None,
        }
    }

    /// Ends the initial pull if its deadline has passed.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_some_and(|until| until <= now) {
            self.handle_first_contact();
        }
    }

    /// Handles a state that has been merged completely.
    pub(crate) const fn handle_merged(&mut self, exchange: &Exchange) {
        if !matches!(exchange, Exchange::Incoming(_)) {
            self.is_told = true;
            self.handle_first_contact();
        }
    }
}

/// Requests.
impl PushPulls {
    /// Whether there is something to answer or to merge now.
    pub(crate) fn has_work(&self) -> bool {
        !self.waiting.is_empty() && !self.is_asking() || self.merges.has_work()
    }

    /// Whether requests have to wait for the first contact.
    const fn is_asking(&self) -> bool {
        matches!(self.first_contact, FirstContact::Asking(_))
    }

    /// Whether the partner of the next push/pull has to answer a [nonce challenge](crate::gossip::join::proofs) first.
    pub(crate) fn needs_proof(&self, cx: &Context) -> bool {
        !self.is_told && cx.envelope.keyring().is_some()
    }

    /// Handles a failed push/pull with a member that answers pings. A node without outgoing TCP eventually has to trust unsolicited
    /// states.
    pub(crate) const fn handle_failed_pull(&mut self) {
        self.unasked = self.unasked.saturating_add(1);
        if self.unasked >= FAILED_PULLS_MAX {
            self.is_told = true;
        }
    }

    /// Ends the first contact, whether or not it has succeeded.
    pub(crate) const fn handle_first_contact(&mut self) {
        self.first_contact = FirstContact::Over;
    }

    /// Bytes held for states that await a response or a merge.
    pub(crate) fn held(&self) -> usize {
        let requests = self.requests.values().map(|request| request.state.held());
        requests.sum::<usize>() + self.merges.held()
    }

    /// Whether this node has sent its state at most once.
    pub(crate) const fn is_known_to_one(&self) -> bool {
        self.states_sent <= 1
    }

    /// Begins an event loop iteration.
    pub(crate) const fn begin_turn(&mut self) {
        self.cooldown = self.cooldown.saturating_sub(1);
    }

    /// Records that this node has encoded a state of this size in bytes.
    pub(crate) const fn handle_encoded(&mut self, bytes: usize) {
        if bytes > LARGE_STATE_BYTES {
            self.cooldown = LARGE_STATE_COOLDOWN;
        }
    }

    /// Requests the delegate's state for the latest waiting push/pull, once the cooldown is over.
    pub(crate) fn ask_next(&mut self, cx: &mut Context) {
        if self.cooldown == 0
            && !self.is_asking()
            && let Some(id) = self.waiting.pop_back()
        {
            self.cooldown = 1;
            cx.emit(GossipEvent::LocalStateRequested(id));
        }
    }

    /// Handles an incoming push/pull. `written` is the number of bytes that wait to be written to streams.
    pub(crate) fn handle_request(
        &mut self,
        cx: &mut Context,
        members: &Members,
        (id, from): (StreamId, SocketAddr),
        state: PushPull,
        written: usize,
    ) {
        // Anyone may join, or pull with an empty request. Any other request must list this node, or it was meant for the previous
        // owner of this address.
        let is_for_any_node = state.is_join() || state.nodes_left() == 0;
        if !is_for_any_node && state.node_bytes() <= LISTED_BYTES_MAX && !state.lists(&members.name)
        {
            let error = "the request is meant for a node that previously used this address";
            return cx.act(Action::Refuse(id, Reason::NotAllowed, error));
        }
        if written > cx.memory.unsent_stream_bytes() {
            let error = "too much outbound data is queued";
            return cx.act(Action::Refuse(id, Reason::TooMany, error));
        }
        if self.waiting.len() + self.merges.len() >= PUSH_PULLS_MAX {
            let oldest = self.waiting.pop_front();
            let error = "too many pending push/pull requests";
            let refused = oldest.unwrap_or(id);
            self.requests.remove(&refused);
            cx.act(Action::Refuse(refused, Reason::TooMany, error));
            if oldest.is_none() {
                return;
            }
        }
        if self.first_contact == FirstContact::None
            && let Some((name, to)) = member_to_ask(cx, members, &state, from)
        {
            let joins = state.is_join();
            self.first_contact = FirstContact::Asking(cx.now + 2 * cx.timing.probe_timeout);
            cx.open(to, Purpose::Exchange(Exchange::First { joins, name }));
        }
        let large = state.held() > LARGE_STATE_BYTES;
        self.requests.insert(id, Request { from, state });
        self.waiting.push_back(id);
        if !large {
            self.ask_next(cx);
        }
    }

    /// Whether the request on this stream is a join; `None` if the stream has no request.
    pub(crate) fn joins(&self, id: StreamId) -> Option<bool> {
        let request = self.requests.get(&id)?;
        Some(request.state.is_join())
    }

    /// Records that this node's state was sent on a stream. Returns the request, if the other node started the push/pull.
    pub(crate) fn take_answered(&mut self, id: StreamId) -> Option<(SocketAddr, PushPull)> {
        self.states_sent += 1;
        let request = self.requests.remove(&id)?;
        Some((request.from, request.state))
    }

    /// The peer's state in the inbound push/pull on this stream.
    pub(crate) fn request(&self, id: StreamId) -> Option<&PushPull> {
        self.requests.get(&id).map(|request| &request.state)
    }

    /// Dequeues the next waiting request if `is_alike` accepts it.
    pub(crate) fn next_if(&mut self, is_alike: impl FnOnce(&PushPull) -> bool) -> Option<StreamId> {
        let next = *self.waiting.back()?;
        is_alike(self.request(next)?).then(|| self.waiting.pop_back())?
    }
}

/// Chooses the member for the first contact: the sender of this state if its address matches, otherwise a random one.
fn member_to_ask(
    cx: &mut Context,
    members: &Members,
    state: &PushPull,
    from: SocketAddr,
) -> Option<(NodeName, SocketAddr)> {
    let mut others = Vec::new();
    for node in state.nodes_within(SEARCHED_BYTES) {
        let claim = node.ok();
        let living = claim.filter(|claim| claim.state == NodeState::Alive);
        let place = living.and_then(|claim| Some(((*claim.node).into(), claim.socket_addr()?)));
        others.extend(place.filter(|(_, at)| *at != members.advertise));
    }
    let sender = others.iter().find(|(_, at)| at.ip() == from.ip());
    sender.or_else(|| others.choose(&mut cx.rng)).cloned()
}

/// Encodes this node's state: all known nodes that other agents accept, and the delegate's part.
pub(crate) fn encode_state(members: &Members, join: bool, user_state: &[u8]) -> Vec<u8> {
    // The local node comes first, which identifies the sender and survives truncation of the list.
    let nodes = members.nodes.iter();
    let nodes = nodes.filter(|node| node.info.name != members.name && node.can_be_sent());
    let nodes = std::iter::once(members.nodes.local())
        .chain(nodes)
        .map(Node::claim);
    let mut state = Vec::new();
    encode_extended_push_pull(join, Extensions::EMPTY, nodes, user_state, &mut state);
    state
}
