//! Push/pulls: two nodes exchange and merge their full state over a stream. This part decides when, and with which node.
//!
//! [`merging`](crate::gossip::anti_entropy::merge) goes through the states that come. Source: hashicorp/memberlist, `net.go` and `state.go`
//! (`pushPull`, `pushPullNode`).

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use log::debug;
use rand::seq::IndexedRandom;

use crate::gossip::action::{Action, Exchange, Purpose};
use crate::gossip::anti_entropy::flood::Flood;
use crate::gossip::anti_entropy::joiners::Joiners;
use crate::gossip::anti_entropy::merge::{Merges, PUSH_PULLS_MAX};
use crate::gossip::codec::extension::Extensions;
use crate::gossip::codec::message::NodeState;
use crate::gossip::codec::stream::{PushPull, encode_extended_push_pull};
use crate::gossip::context::Context;
use crate::gossip::diagnostics::refusals::Reason;
use crate::gossip::event::GossipEvent;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::Node;
use crate::gossip::timing::Timer;
use crate::model::{NodeName, StreamId};

/// States larger than this, in bytes, are read, answered and merged in separate turns.
const LARGE_STATE_BYTES: usize = 64 * 1024;
/// If one of so many nodes is new, states are compared early.
const MUCH_NEWS: usize = 8;
/// When much is new, states are compared after this time, or up to twice as long.
const COMPARED_AFTER: Duration = Duration::from_millis(500);
/// Time for each pair of known nodes to the next comparison: four seconds among a thousand. All nodes compare, each the whole
/// list, and if they share a machine, nodes that join wait meanwhile.
const COMPARED_PER_PAIR: Duration = Duration::from_micros(4);
/// Largest list of nodes in which this one is looked for, in bytes: that of some 10,000. It takes up to a millisecond or two.
const LISTED_BYTES_MAX: usize = 1024 * 1024;
/// Waiting requests are answered with the same encoded state up to this total, in bytes before compression.
pub(crate) const SHARED_BYTES_MAX: usize = 1024 * 1024;

/// A new node tries so often to ask members that answer its pings.
const UNASKED_MAX: u8 = 5;
/// How many nodes of a state are searched for its sender.
const SEARCHED_NODES: usize = 100;

/// A push/pull that another node has begun, and that is not answered yet.
struct Request {
    from: SocketAddr,
    state: PushPull,
}

/// Whether a member has told this node of the cluster on a stream that this node has opened.
///
/// Anybody can record a state, and send it to a new node later: that would take old events and queries for news. So when a new node
/// is contacted, it asks a member first, and those that contact it wait. [`proofs`](crate::gossip::join::proofs) says what counts then.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum FirstContact {
    #[default]
    None,
    /// A member is asked, until this time. It may be out of reach, though it reaches this node.
    Asking(Instant),
    Over,
}

/// The push/pulls of this node, and those of others with it.
#[derive(Default)]
pub(crate) struct PushPulls {
    pub(crate) merges: Merges,
    first_contact: FirstContact,
    /// Whether a member has told of the cluster when this node asked it.
    is_told: bool,
    /// How often a member that answers pings could not be asked.
    unasked: u8,
    /// How often this node has sent its state.
    states_sent: u64,
    requests: HashMap<StreamId, Request>,
    /// Those for which this node's state was not asked for yet. The latest is answered first: when there are too many, the others
    /// have given up before their turn.
    waiting: VecDeque<StreamId>,
    /// Whether a state was asked for in this turn. It can be large, so all that wait get the same one.
    asked: bool,
    armed: bool,
    /// The next node that answers a probe is the partner of a push/pull.
    due: bool,
    /// No node has answered lately, so this node may have missed events. Then the partner is the first node that is heard.
    cut_off: bool,
    /// Number of nodes that have joined or returned since the last one.
    news: usize,
    /// When a push/pull is due although the interval is not over, because much has changed.
    compare_at: Option<Instant>,
    flood: Flood,
    joiners: Joiners,
}

/// When this node begins one, and with which node.
impl PushPulls {
    /// Whether so many nodes join that all compare their states every few seconds.
    pub(crate) const fn is_catching_up(&self) -> bool {
        self.flood.goes_on()
    }

    /// When states are to be compared early, or others have waited long enough for an answer.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let asking = match self.first_contact {
            FirstContact::Asking(until) => Some(until),
            _ => None,
        };
        let times = [self.compare_at, asking, self.joiners.poll_timeout()];
        times.into_iter().flatten().min()
    }

    /// Makes a push/pull due after much news, tells those that have joined by this node of each other, and ends the first contact if it
    /// takes too long.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context, members: &Members) {
        let now = cx.now;
        self.due |= self.compare_at.take_if(|at| *at <= now).is_some();
        while let Some((name, at)) = self.joiners.next(now) {
            if members.at(&name, at).is_some() && members.living(&name).is_some() {
                cx.open(at, Purpose::Exchange(Exchange::Periodic(name)));
            } else {
                self.joiners.handle_compared(now, &name);
            }
        }
        if matches!(self.first_contact, FirstContact::Asking(until) if until <= now) {
            self.handle_first_contact();
        }
    }

    /// Handles that a node has joined or returned: schedules the periodic push/pulls, and an early one if much of the list of
    /// nodes is new. Where many start together or a split heals, gossip misses some of them.
    pub(crate) fn handle_news(&mut self, cx: &mut Context, members: &Members) {
        if !std::mem::replace(&mut self.armed, true) {
            let at = cx.now + cx.stagger(cx.timing.push_pull_interval);
            cx.timers.insert(at, Timer::PushPull);
        }
        self.news += 1;
        let nodes = members.nodes.len();
        let is_flood = self.flood.handle_news(cx.now, nodes);
        if is_flood || self.news * MUCH_NEWS >= nodes {
            self.plan_comparison(cx, members);
        }
    }

    /// Handles that the comparison with the node of this name has ended or failed.
    pub(crate) fn handle_compared(&mut self, cx: &mut Context, members: &Members, name: &NodeName) {
        self.joiners.handle_compared(cx.now, name);
        self.continue_flood(cx, members);
    }

    /// Plans the next comparison of a flood, as one has ended.
    fn continue_flood(&mut self, cx: &mut Context, members: &Members) {
        if self.flood.goes_on() {
            self.flood.handle_compared(self.news > 0);
            self.plan_comparison(cx, members);
        }
    }

    /// Handles that a push/pull has brought another node's state, which is merged now. `joins`: that one knew only itself.
    pub(crate) fn handle_merged(
        &mut self,
        cx: &mut Context,
        members: &Members,
        exchange: &Exchange,
        joins: bool,
    ) {
        if !matches!(exchange, Exchange::Answer(_)) {
            self.is_told = true;
            self.handle_first_contact();
        }
        match exchange {
            Exchange::Periodic(name) => self.handle_compared(cx, members, name),
            Exchange::Join(_) => {
                self.flood.handle_joined(members.nodes.len());
                self.news = 0;
            }
            // While many come, it counts for both, so this node's own one can wait.
            Exchange::Answer(_) if !joins && self.flood.goes_on() => {
                self.compare_at = None;
                self.continue_flood(cx, members);
                self.news = 0;
            }
            Exchange::First { .. } | Exchange::Peek(_) | Exchange::Answer(_) => {}
        }
    }

    /// Schedules an early push/pull.
    pub(crate) fn plan_comparison(&mut self, cx: &mut Context, members: &Members) {
        if self.compare_at.is_none() {
            let nodes = u32::try_from(members.nodes.len()).unwrap_or(u32::MAX);
            let soon = COMPARED_PER_PAIR.saturating_mul(nodes.saturating_mul(nodes));
            // On a busy machine, comparisons would keep joining nodes from being answered.
            let soon = cx.awareness.scale(soon.max(COMPARED_AFTER));
            let soon = soon.min(cx.timing.push_pull_interval);
            self.compare_at = Some(cx.now + soon + cx.stagger(soon));
        }
    }

    /// Has the periodic push/pull begin with the next node that answers a probe. Another node may have the address of one
    /// that does not, and would be told of this cluster.
    pub(crate) fn handle_due(&mut self, cx: &mut Context, members: &Members) {
        self.armed = !members.left && members.peers_active > 0;
        if self.armed {
            let interval = cx.timing.push_pull_interval(members.nodes.len());
            cx.timers.insert(cx.now + interval, Timer::PushPull);
            self.compare_soon();
        }
    }

    /// Has a push/pull begin with the next node that answers a probe.
    pub(crate) const fn compare_soon(&mut self) {
        self.due = true;
    }

    /// Handles that neither a member nor the nodes that were to ask it have answered.
    pub(crate) const fn handle_silence(&mut self) {
        (self.due, self.cut_off) = (true, true);
    }

    /// Handles that this node has stood still. A ping may be from long ago, so only the answer to a new probe begins a push/pull.
    pub(crate) const fn handle_pause(&mut self) {
        self.cut_off = false;
    }

    /// Handles another sign of life of a member than an answer to a probe.
    pub(crate) fn handle_sign(&mut self, cx: &mut Context, name: &str, at: SocketAddr) {
        if self.cut_off {
            self.handle_answer(cx, name.into(), at);
        }
    }

    /// Begins a push/pull with a node that has answered a probe, if one is due.
    pub(crate) fn handle_answer(&mut self, cx: &mut Context, name: NodeName, to: SocketAddr) {
        if std::mem::replace(&mut self.due, false) || self.needs_proof(cx) {
            (self.news, self.cut_off) = (0, false);
            debug!("memberlist: Initiating push/pull sync with: {name} {to}");
            cx.open(to, Purpose::Exchange(Exchange::Periodic(name)));
        }
    }
}

/// Those that others begin.
impl PushPulls {
    /// Whether there is something to answer or to merge now.
    pub(crate) fn has_work(&self) -> bool {
        !self.waiting.is_empty() && !self.is_asking() || self.merges.has_work()
    }

    /// Whether this new node asks a member about the cluster, and answers nobody until it knows.
    const fn is_asking(&self) -> bool {
        matches!(self.first_contact, FirstContact::Asking(_))
    }

    /// Whether the next member that tells of the cluster has to [prove](crate::gossip::join::proofs) that it speaks now.
    pub(crate) fn needs_proof(&self, cx: &Context) -> bool {
        !self.is_told && cx.envelope.keyring().is_some()
    }

    /// Handles that a member that answers pings could not be asked. Others may reach this node by streams, and it may reach nobody:
    /// after some tries it has to believe what they say.
    pub(crate) const fn handle_unasked(&mut self) {
        self.unasked = self.unasked.saturating_add(1);
        if self.unasked >= UNASKED_MAX {
            self.is_told = true;
        }
    }

    /// Handles that this node knows as much of the cluster as members tell it.
    pub(crate) const fn handle_first_contact(&mut self) {
        self.first_contact = FirstContact::Over;
    }

    /// Bytes held for states that wait for an answer, or are merged.
    pub(crate) fn held(&self) -> usize {
        let requests = self.requests.values().map(|request| request.state.held());
        requests.sum::<usize>() + self.merges.held()
    }

    /// Whether this node has sent its state to one node only, or to none.
    pub(crate) const fn is_known_to_one(&self) -> bool {
        self.states_sent <= 1
    }

    /// Begins a turn: another state may be asked for.
    pub(crate) const fn begin_turn(&mut self) {
        self.asked = false;
    }

    /// Asks for this node's state, for the latest push/pull that waits, unless there was another one in this turn.
    pub(crate) fn ask_next(&mut self, cx: &mut Context) {
        if !self.asked
            && !self.is_asking()
            && let Some(id) = self.waiting.pop_back()
        {
            self.asked = true;
            cx.emit(GossipEvent::LocalStateRequested(id));
        }
    }

    /// Handles a push/pull that another node has begun, while so many bytes wait to be written to streams.
    pub(crate) fn handle_request(
        &mut self,
        cx: &mut Context,
        members: &Members,
        (id, from): (StreamId, SocketAddr),
        state: PushPull,
        written: usize,
    ) {
        // Anyone may join or peek (send an empty push/pull). Other short requests must list this node, or they were meant for this
        // address's previous owner.
        let asks_anybody = state.is_join() || state.nodes_left() == 0;
        if !asks_anybody && state.node_bytes() <= LISTED_BYTES_MAX && !state.lists(&members.name) {
            let error = "it looks for another node, which had this address before";
            return cx.act(Action::Refuse(id, Reason::NotAllowed, error));
        }
        if written > cx.memory.unsent_stream_bytes() {
            let error = "too much is being sent";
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
        if state.is_join()
            && state.nodes_left() == 1
            && let Some(Ok(joiner)) = state.nodes().next()
            && let Some(at) = joiner.socket_addr()
        {
            self.joiners.add(cx.now, ((&*joiner.node).into(), at), from);
        }
        let large = state.held() > LARGE_STATE_BYTES;
        self.requests.insert(id, Request { from, state });
        self.waiting.push_back(id);
        if !large {
            self.ask_next(cx);
        }
    }

    /// Whether a node joins by the push/pull that it began on this stream.
    pub(crate) fn joins(&self, id: StreamId) -> Option<bool> {
        let request = self.requests.get(&id)?;
        Some(request.state.is_join())
    }

    /// Notes that this node's state was sent on a stream. Returns the state of the other node, if that one began the push/pull.
    pub(crate) fn take_answered(&mut self, id: StreamId) -> Option<(SocketAddr, PushPull)> {
        self.states_sent += 1;
        let request = self.requests.remove(&id)?;
        Some((request.from, request.state))
    }

    /// The state with which another node has begun a push/pull on this stream.
    pub(crate) fn request(&self, id: StreamId) -> Option<&PushPull> {
        self.requests.get(&id).map(|request| &request.state)
    }

    /// Takes the next waiting push/pull, if it can be answered with the same state as the last one.
    pub(crate) fn next_if(&mut self, is_alike: impl FnOnce(&PushPull) -> bool) -> Option<StreamId> {
        let next = *self.waiting.back()?;
        is_alike(self.request(next)?).then(|| self.waiting.pop_back())?
    }
}

/// A member to ask about the cluster: the one that has sent this state, if it can be told from the others.
fn member_to_ask(
    cx: &mut Context,
    members: &Members,
    state: &PushPull,
    from: SocketAddr,
) -> Option<(NodeName, SocketAddr)> {
    let mut others = Vec::new();
    for node in state.nodes().take(SEARCHED_NODES) {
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
    // This node comes first: that identifies the sender, and there may be no room for all nodes.
    let nodes = members.nodes.iter();
    let nodes = nodes.filter(|node| node.info.name != members.name && node.can_be_sent());
    let nodes = std::iter::once(members.nodes.local())
        .chain(nodes)
        .map(Node::claim);
    let mut state = Vec::new();
    encode_extended_push_pull(join, Extensions::EMPTY, nodes, user_state, &mut state);
    state
}
