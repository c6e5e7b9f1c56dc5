//! Dissemination: which broadcasts go into the next packet, and to which nodes.
//!
//! Broadcasts about nodes wait in one [queue](crate::gossip::dissemination::queue), and user messages in three. They are piggybacked on any
//! packet with room left. Broadcasts about nodes go first, but user messages are guaranteed a share of the room:
//! otherwise no event would get through while a large cluster is unstable. Source: hashicorp/memberlist, `state.go`
//! (`gossip`) and `net.go` (`getBroadcasts`).
//!
//! Each gossip round goes to a few random nodes; [`pace`](crate::gossip::dissemination::pace) says when. In a busy cluster, where each node has just gossiped,
//! a broadcast would wait for a tick at every hop. Unlike memberlist, this node therefore **announces** its own broadcasts: it sends
//! them at once to all nodes, and counts that as as many transmissions to those that have answered it. A cluster of n nodes sends
//! each broadcast n × limit times anyway, so these n − 1 packets are not extra traffic, unless broadcasts arrive faster than rounds:
//! then several would have shared a packet. Among many nodes, an announcement of events [says](Message::SENT_TO_ALL) if it goes
//! to all, and its receivers take their time. They don't with queries, whose answers have a time limit.
//!
//! Where many nodes start together, each would tell all others of each, a dozen times. Comparing states costs less and misses
//! nobody, so while that goes on, the news of joined nodes is sent **sparingly**: last, once, and several together.
//!
//! **Order.** memberlist keeps user messages in a list until it has time for them, and handles the *last* one first. So the newest of
//! a packet stands first, across all queues, and an announcement repeats after them what was announced just before: a busy node that
//! handles the later packet first still handles the messages in the order in which they were sent.
//!
//! **Newcomers.** A node that joins learns from a push/pull which events are old. One that arrives earlier would count as new, so
//! until it has had time to merge that state, it is sent only events that were queued after it had come. It never gets older queries,
//! as no state tells which ones are old.
//!
//! Each broadcast has few transmissions, so it matters which nodes get them. Those that have answered this node come first, as any machine can
//! invent the others, and none gets a second one while others wait for the first.

pub(crate) mod greetings;
pub(crate) mod hub;
mod newcomers;
pub(crate) mod pace;
pub(crate) mod queue;
mod repeats;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Instant;

use crate::gossip::action::Action;
use crate::gossip::codec::message::Message;
use crate::gossip::codec::packet::COMPOUND_ENTRY_BYTES;
use crate::gossip::codec::shared_message::SharedMessage;
use crate::gossip::context::Context;
use crate::gossip::dissemination::greetings::Greetings;
use crate::gossip::dissemination::hub::Dependents;
use crate::gossip::dissemination::newcomers::Newcomers;
use crate::gossip::dissemination::pace::{ANNOUNCED_TO_MAX, Pace, Round, Waiting};
use crate::gossip::dissemination::queue::{
    BroadcastOptions, BroadcastQueue, BroadcastToken, News, Queue,
};
use crate::gossip::dissemination::repeats::Repeats;
use crate::gossip::event::GossipEvent;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::{LOCAL, Node, NodeId, NodeTable};
use crate::gossip::timing::MANY;
use crate::model::NodeName;

/// Capacity of a queue of broadcasts in a small cluster. In a larger one it is twice the number of nodes.
pub const QUEUE_MIN: usize = 4096;
/// Most broadcasts in a queue while there is no other active node: as many as the event buffer holds.
const QUEUE_ALONE: usize = 512;
/// For each node that has answered this one, an announcement about nodes may go to this many that have not.
const ANNOUNCED_TO_OTHERS: usize = 8;

/// The queues of broadcasts, and the time of the next round.
#[derive(Debug)]
pub(crate) struct Dissemination {
    /// Indexed by [`Queue`].
    queues: [BroadcastQueue; 4],
    /// Number of the next broadcast.
    next_number: u64,
    repeats: Repeats,
    newcomers: Newcomers,
    /// Index of the user queue that comes first in the next packet.
    first: usize,
    pace: Pace,
    /// The packet that is read now went to all nodes, and so did the events that the delegate queues in answer to it.
    is_sent_to_all: bool,
    /// The nodes that got this node's latest broadcasts, the latest last: see `pick_recipients`.
    recipients: VecDeque<NodeId>,
    pub(crate) greetings: Greetings,
    pub(crate) dependents: Dependents,
    /// There was nobody to whom the latest news could be announced.
    is_unheard: bool,
    /// Buffer for encoding broadcasts, kept for reuse. They fit into a packet, so it stays small.
    encoded: Vec<u8>,
}

/// The queues.
impl Dissemination {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            queues: Default::default(),
            next_number: 1,
            repeats: Repeats::default(),
            newcomers: Newcomers::new(now),
            first: 0,
            pace: Pace::new(now),
            is_sent_to_all: false,
            recipients: VecDeque::new(),
            greetings: Greetings::default(),
            dependents: Dependents::default(),
            is_unheard: false,
            encoded: Vec::new(),
        }
    }

    /// Queues a broadcast that fits into a packet. `count_max` is the capacity of a queue.
    fn push(&mut self, queue: Queue, message: &[u8], options: BroadcastOptions, count_max: usize) {
        let number = self.next_number();
        self.queues[queue as usize].push(number, message.into(), options, count_max);
    }

    const fn next_number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number - 1
    }

    /// Handles that a node has come or returned. Returns the number of the first broadcast after that.
    pub(crate) fn handle_newcomer(&mut self, cx: &Context) -> u64 {
        let number = self.next_number();
        self.newcomers
            .update(cx.now, number, cx.timing.probe_interval);
        number
    }

    /// The first broadcast that a node may get, by queue.
    const fn first_for(&self, node: &Node) -> [u64; 4] {
        let has_settled = node.since < self.newcomers.settled;
        [0, 0, node.since, if has_settled { 0 } else { node.since }]
    }

    /// Takes the broadcasts for an announcement to `receivers` nodes, and events only from `first` on; `room` is the room of its
    /// packet in bytes. Also returns the room that is left.
    fn take_for_all(
        &mut self,
        room: usize,
        first: u64,
        limit: u32,
        receivers: usize,
    ) -> (News, usize) {
        let mut news = News::default();
        let receivers = u32::try_from(receivers).unwrap_or(u32::MAX);
        let mut left = room;
        // Broadcasts that need the announcement come before those that only share its packet.
        let queues = [
            Queue::Intents,
            Queue::Queries,
            Queue::Events,
            Queue::Membership,
        ];
        let (pressing, others): (Vec<_>, Vec<_>) = queues
            .into_iter()
            .partition(|queue| self.queues[*queue as usize].is_pressing(0));
        for queue in pressing.into_iter().chain(others) {
            let first = if queue == Queue::Events { first } else { 0 };
            let taken = &mut news.0[queue as usize];
            left -= self.queues[queue as usize].take(left, first, receivers, limit, taken);
        }
        (news, left)
    }

    /// Takes the broadcasts to piggyback on a packet to a node, from a number on that depends on the queue; `room` is in bytes. Unless
    /// it is `counted`, this is no transmission.
    fn take(
        &mut self,
        room: usize,
        first: [u64; 4],
        limit: u32,
        counted: bool,
    ) -> Vec<SharedMessage> {
        if self.len() == 0 {
            return Vec::new();
        }
        let (mut news, receivers) = (News::default(), u32::from(counted));
        let users_wait = Queue::USERS.iter().any(|queue| self.queued(*queue) > 0);
        // User messages are guaranteed a quarter of each packet.
        let reserved = if users_wait { room / 4 } else { 0 };
        let mut left = room;
        // The queues take turns at being first, so that a full one does not starve the others.
        let mut users = Queue::USERS;
        users.rotate_left(self.first);
        self.first = (self.first + 1) % users.len();
        for queue in [Queue::Membership].into_iter().chain(users) {
            let at = queue as usize;
            let reserved = if queue == Queue::Membership {
                reserved
            } else {
                0
            };
            let room = left - reserved;
            // A query that is too old for all there are would stay for ever.
            let first = if queue == Queue::Events { first[at] } else { 0 };
            left -= self.queues[at].take(room, first, receivers, limit, &mut news.0[at]);
        }
        news.messages(|queue| first[queue as usize])
    }

    /// The broadcasts that have ended since the last call: retransmitted often enough, replaced or dropped.
    fn take_finished(&mut self) -> impl Iterator<Item = BroadcastToken> + '_ {
        let queues = self.queues.iter_mut();
        queues.flat_map(|queue| queue.finished.drain(..))
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let times = [self.pace.poll_timeout(), self.repeats.poll_timeout()];
        times.into_iter().flatten().min()
    }

    /// Whether a broadcast of this node in one of these queues was not sent to any other yet.
    pub(crate) fn is_pressing(&self, queues: &[Queue]) -> bool {
        let mut queues = queues.iter().map(|queue| &self.queues[*queue as usize]);
        queues.any(|queue| queue.is_pressing(0))
    }

    /// Number of queued broadcasts, of all kinds.
    pub(crate) fn len(&self) -> usize {
        self.queues.iter().map(BroadcastQueue::len).sum()
    }

    /// Number of broadcasts in a queue.
    pub(crate) fn queued(&self, queue: Queue) -> usize {
        self.queues[queue as usize].len()
    }

    /// Whether this node is still telling others of a node's state.
    pub(crate) fn is_telling_of(&self, name: &NodeName) -> bool {
        self.queues[Queue::Membership as usize].has(name)
    }

    /// Broadcasts that were dropped because a queue was full.
    fn dropped(&self) -> u64 {
        self.queues.iter().map(|queue| queue.dropped).sum()
    }
}

/// Most broadcasts in a queue.
fn count_max(members: &Members) -> usize {
    if members.peers_active == 0 {
        QUEUE_ALONE
    } else {
        QUEUE_MIN.max(2 * members.nodes.len())
    }
}

/// The message that says that an announcement goes to all, if its packet has room left for it. Takes that room.
fn mark_for_all(room: &mut usize) -> Option<SharedMessage> {
    let mark = Message::SENT_TO_ALL.to_bytes();
    *room = room.checked_sub(mark.len() + COMPOUND_ENTRY_BYTES)?;
    Some(mark.as_slice().into())
}

/// Which node gets what.
impl Dissemination {
    /// How often this node sends a broadcast. Among few nodes, each transmission counts: memberlist misses some there, above
    /// all with the profile "local". Among many, the node that passed it on has it already, which is one transmission. And there is one
    /// for each member that hears of it from nobody else.
    fn transmissions(&self, cx: &Context, members: &Members) -> u32 {
        let limit = cx.timing.retransmit_limit(members.nodes.len());
        let limit = match members.peers_active {
            few @ ..=4 => limit.max(few as u32),
            others => limit - u32::from(others > 2 * limit as usize),
        };
        limit.max(self.dependents.iter(cx.now).count() as u32)
    }

    /// Broadcasts a user message that fits into a packet. `sparingly`: many nodes join, and all compare their states anyway.
    pub(crate) fn broadcast(
        &mut self,
        cx: &mut Context,
        members: &Members,
        queue: Queue,
        message: &[u8],
        options: BroadcastOptions,
        sparingly: bool,
    ) {
        let mut encoded = std::mem::take(&mut self.encoded);
        Message::User(message).encode(&mut encoded);
        self.queue(cx, members, queue, &encoded, options, sparingly);
        // There may be a key in it. The buffer is kept, so the zeros are written.
        encoded.fill(0);
        encoded.clear();
        self.encoded = encoded;
    }

    /// Queues an encoded broadcast.
    pub(crate) fn queue(
        &mut self,
        cx: &mut Context,
        members: &Members,
        queue: Queue,
        message: &[u8],
        mut options: BroadcastOptions,
        sparingly: bool,
    ) {
        if options.is_join && sparingly {
            // Each node tells it once.
            options.spared = self.transmissions(cx, members).saturating_sub(1);
        }
        if !options.urgent && matches!(queue, Queue::Queries | Queue::Events) {
            options.is_sent_to_all = self.is_sent_to_all;
            self.pace.handle_news(members.peers_active);
        }
        self.push(queue, message, options, count_max(members));
        self.note_finished(cx);
        self.plan(cx, members, sparingly);
    }

    /// Whether this node can broadcast another urgent message without dropping one that was never sent. Nobody has to wait for
    /// nodes that never answer.
    pub(crate) fn has_room(&self, members: &Members, queue: Queue) -> bool {
        members.peers_active == 0
            || self.is_unheard
            || !self.queues[queue as usize].is_full_of_news(count_max(members))
    }

    /// Emits an event for each broadcast that has ended.
    fn note_finished(&mut self, cx: &mut Context) {
        cx.counters.queue_drops = self.dropped();
        for token in self.take_finished() {
            cx.emit(GossipEvent::BroadcastDone(token));
        }
    }

    /// Handles that the sender of the packet that is read now [says](Message::SENT_TO_ALL) that it went to all nodes. That is ignored
    /// where no announcement says so, and where members hear news only from this node.
    pub(crate) fn handle_sent_to_all(&mut self, cx: &Context, members: &Members) {
        self.is_sent_to_all = (MANY..=ANNOUNCED_TO_MAX).contains(&members.peers_active)
            && self.dependents.iter(cx.now).next().is_none();
    }

    /// Handles a user message of the packet that is read now. Another node may have been quicker with it than its announcement.
    pub(crate) fn handle_user_message(&mut self, message: &[u8]) {
        if self.is_sent_to_all {
            self.queues[Queue::Events as usize].note_sent_to_all(message);
        }
    }

    /// Handles that new input begins: what is queued from now on is not from the packet before.
    pub(crate) const fn begin_input(&mut self) {
        self.is_sent_to_all = false;
    }

    /// The most pressing kind of broadcast in the queues, if there is any. `sparingly`: news of nodes can wait, also that of failures.
    fn waiting(&self, cx: &Context, sparingly: bool) -> Option<Waiting> {
        let [.., queries, events] = &self.queues;
        let count = self.len();
        if count == 0 {
            None
        } else if self.is_pressing(&Queue::ALL) {
            Some(Waiting::Own)
        } else if sparingly && queries.is_empty() && events.is_empty() {
            Some(Waiting::Sparing)
        } else if count == events.len() && events.has_only_repairs(cx.envelope.packet_room()) {
            Some(Waiting::Repairs)
        } else {
            Some(Waiting::Forwarded)
        }
    }

    /// Schedules a round if there are broadcasts and nodes to send them to. Call it after every change.
    pub(crate) fn plan(&mut self, cx: &mut Context, members: &Members, sparingly: bool) {
        if !self.pace.is_due(cx.now)
            && members.nodes.len() > 1
            && let Some(waiting) = self.waiting(cx, sparingly)
        {
            self.pace.plan(cx, waiting, members.peers_active);
        }
    }

    /// Begins the round that is due, if there is one.
    pub(crate) fn handle_timeout(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        sparingly: bool,
    ) {
        self.repeats.expire(cx.now);
        if !self.pace.is_due(cx.now) {
            return;
        }
        let Some(waiting) = self.waiting(cx, sparingly) else {
            return self.pace.skip_round();
        };
        match self.pace.begin_round(cx, waiting, members.peers_active) {
            Some(Round::Usual(rounds)) => self.gossip(cx, members, rounds as usize, sparingly),
            Some(Round::Announcement) => self.announce(cx, members, sparingly),
            None => {}
        }
    }

    /// Gossips: sends the queued broadcasts to a few random nodes, as in this many rounds of memberlist.
    fn gossip(&mut self, cx: &mut Context, members: &Members, rounds: usize, sparingly: bool) {
        let (now, dead_for) = (cx.now, cx.timing.gossip_to_the_dead);
        let may_hear = |nodes: &NodeTable, id: NodeId, node: &Node| {
            !node.is_gone() || nodes.gone_for(now, id) <= dead_for
        };
        let (targets, uncounted) = self.gossip_targets(cx, members, rounds, may_hear);
        let anybody = !targets.is_empty();
        for (at, id) in targets.into_iter().enumerate() {
            let room = cx.envelope.packet_room();
            let messages = self.news_for(cx, members, id, room, at >= uncounted);
            if messages.is_empty() {
                continue;
            }
            let ids = vec![id];
            cx.act(Action::Tell { ids, messages });
            self.note_recipient(cx, members, id);
        }
        self.end_round(cx, members, self.recipients.len());
        if anybody {
            self.plan(cx, members, sparingly);
        }
    }

    /// Announces: sends this node's new broadcasts at once to all nodes, those first that have answered it. Any machine can
    /// invent the others, so they don't count as transmissions, and get no more than a multiple of the packets. But events
    /// and queries go to all of them, for a [while](crate::gossip::dissemination::greetings): a node that started a minute ago has heard from few.
    fn announce(&mut self, cx: &mut Context, members: &mut Members, sparingly: bool) {
        let nodes = &members.nodes;
        let lives = |id: NodeId, node: &Node| id != LOCAL && !node.is_gone();
        let known = nodes.pick_known(&mut cx.rng, ANNOUNCED_TO_MAX, lives);
        let greets = self.is_pressing(&[Queue::Queries, Queue::Events]);
        if greets {
            self.greetings.begin(cx);
        }
        let unverified = |id: NodeId, node: &Node| {
            let may_hear = !greets || self.greetings.include(node);
            !node.answered && may_hear && lives(id, node)
        };
        let most = match greets {
            true => ANNOUNCED_TO_MAX,
            false => cx.timing.gossip_nodes + ANNOUNCED_TO_OTHERS * known.len(),
        };
        let most = most.min(ANNOUNCED_TO_MAX - known.len());
        let others = if known.len() < members.peers_active {
            nodes.pick(&mut cx.rng, most, unverified)
        } else {
            Vec::new()
        };
        let (told, counted) = (known.len() + others.len(), known.len().max(1));
        self.newcomers
            .update(cx.now, self.next_number, cx.timing.probe_interval);
        let receivers = known.iter().chain(&others);
        let receivers = receivers.filter_map(|id| members.get(*id));
        // Events that are too old for all of them wait.
        let first = receivers.map(|node| self.first_for(node)[Queue::Events as usize]);
        let first = first.min().unwrap_or(0);
        let [others_press, events_press] = [
            self.is_pressing(&[Queue::Membership, Queue::Intents, Queue::Queries]),
            self.queues[Queue::Events as usize].is_pressing(first),
        ];
        if told == 0 || !others_press && !events_press {
            // It stays news until somebody may hear it. Meanwhile, the others get it at memberlist's pace.
            self.is_unheard = told == 0;
            self.pace.note_unheard(cx);
            return self.gossip(cx, members, 1, sparingly);
        }
        self.is_unheard = false;
        let mut ids = known;
        let pings = if greets {
            self.greetings.greet(cx, members, others, &mut ids)
        } else {
            ids.extend(others);
            Vec::new()
        };
        let longest = pings.iter().map(|(_, ping)| ping.len());
        let longest = longest.max().map_or(0, |ping| ping + COMPOUND_ENTRY_BYTES);
        let room = cx.envelope.packet_room().saturating_sub(longest);
        let limit = self.transmissions(cx, members);
        let (mut news, mut left) = self.take_for_all(room, first, limit, counted);
        let is_for_all = events_press && told >= MANY.max(members.peers_active);
        let mark = is_for_all.then(|| mark_for_all(&mut left)).flatten();
        let end = cx.now + cx.timing.probe_interval;
        self.repeats.add_to(&mut news, left, end);
        for id in ids.iter().chain(pings.iter().map(|(id, _)| id)) {
            self.note_recipient(cx, members, *id);
        }
        self.pace.note_announced(cx.now, told, members.peers_active);
        self.end_round(cx, members, told);
        let oldest = news.oldest();
        let gets_all = |id: &NodeId| members.get(*id).is_none_or(|node| node.since <= oldest);
        let (ids, newcomers): (Vec<_>, Vec<_>) = ids.into_iter().partition(gets_all);
        let mut messages = news.messages(|_| 0);
        messages.extend(mark.clone());
        cx.act(Action::Tell { ids, messages });
        let newcomers = newcomers.into_iter().map(|id| (id, None));
        let pinged = pings.into_iter().map(|(id, ping)| (id, Some(ping)));
        for (id, ping) in newcomers.chain(pinged) {
            let Some(node) = members.get(id) else {
                continue;
            };
            let first = self.first_for(node);
            let mut messages = news.messages(|queue| first[queue as usize]);
            messages.extend(ping.as_deref().map(SharedMessage::from));
            if !messages.is_empty() {
                messages.extend(mark.clone());
                let ids = vec![id];
                cx.act(Action::Tell { ids, messages });
            }
        }
        self.plan(cx, members, sparingly);
    }

    /// Notes how many nodes have received the latest broadcasts.
    fn end_round(&mut self, cx: &mut Context, members: &Members, recipients: usize) {
        self.note_finished(cx);
        if recipients >= members.peers_active {
            self.pace.note_complete(cx);
        }
    }

    /// Picks this many other random nodes that match, but none of the latest recipients while there are others.
    ///
    /// Each broadcast has few transmissions. memberlist chooses their receivers at random, and may therefore miss a node of a
    /// small cluster: with five nodes, about one query of 200 does not reach all of them. Here, nodes that have not received
    /// any of the last transmissions come first, then those that have waited longest. If a broadcast has at least as many
    /// transmissions as there are other nodes, it therefore reaches all of them from each node that has it.
    fn pick_recipients(
        &self,
        cx: &mut Context,
        members: &Members,
        count: usize,
        pass: impl Fn(&NodeTable, NodeId, &Node) -> bool,
    ) -> Vec<NodeId> {
        let (nodes, latest) = (&members.nodes, &self.recipients);
        let pass = |id: NodeId, node: &Node| id != LOCAL && pass(nodes, id, node);
        let fresh = |id: NodeId, node: &Node| !latest.contains(&id) && pass(id, node);
        let dependents = self.dependents.iter(cx.now);
        let dependents =
            dependents.filter(|id| nodes.get(*id).is_some_and(|node| fresh(*id, node)));
        let mut picked: Vec<NodeId> = dependents.take(count).collect();
        let others = nodes.pick_known_first(&mut cx.rng, count - picked.len(), |id, node| {
            !picked.contains(&id) && fresh(id, node)
        });
        picked.extend(others);
        let matches = |id: &NodeId| nodes.get(*id).is_some_and(|node| pass(*id, node));
        let waited = latest.iter().copied().filter(matches);
        picked.extend(waited.take(count - picked.len()));
        picked
    }

    /// Notes a transmission. As many recipients are kept as a broadcast has transmissions.
    fn note_recipient(&mut self, cx: &Context, members: &Members, id: NodeId) {
        self.recipients.retain(|known| *known != id);
        self.recipients.push_back(id);
        while self.recipients.len() > self.transmissions(cx, members) as usize {
            self.recipients.pop_front();
        }
    }

    /// Picks the receivers of a gossip round. Also returns how many of them, at the start, don't count as transmissions.
    ///
    /// Any machine can invent nodes, and these receive nothing. So these are nodes that have answered this one, and a few others
    /// that don't count: live nodes get as many transmissions as if there were no invented ones.
    fn gossip_targets(
        &self,
        cx: &mut Context,
        members: &Members,
        rounds: usize,
        may_hear: impl Fn(&NodeTable, NodeId, &Node) -> bool,
    ) -> (Vec<NodeId>, usize) {
        let count = rounds * cx.timing.gossip_nodes;
        let known = self.pick_recipients(cx, members, count, |nodes, id, node| {
            node.answered && may_hear(nodes, id, node)
        });
        if known.is_empty() {
            return (self.pick_recipients(cx, members, count, may_hear), 0);
        }
        let nodes = &members.nodes;
        let unverified = |id: NodeId, node: &Node| !node.answered && may_hear(nodes, id, node);
        // Where many start together, this is most of the traffic.
        let others = if nodes.len() < MANY {
            cx.timing.gossip_nodes
        } else {
            rounds
        };
        let mut targets = nodes.pick(&mut cx.rng, others, unverified);
        let uncounted = targets.len();
        targets.extend(known);
        (targets, uncounted)
    }

    /// Broadcasts for a node. One that is not alive is told so first, so that it can refute that. A node
    /// that has failed or left hears nothing else, because another node may have its address by now, and would join the members
    /// that it hears of. All others get the broadcasts that fit.
    fn news_for(
        &mut self,
        cx: &Context,
        members: &Members,
        id: NodeId,
        room: usize,
        counted: bool,
    ) -> Vec<SharedMessage> {
        let Some(node) = members.get(id) else {
            return Vec::new();
        };
        let accusation = node.accusation(&members.name);
        let accusation = accusation.map(|claim| Message::Claim(claim).to_bytes());
        let mut messages = Vec::from_iter(accusation.as_deref().map(SharedMessage::from));
        if !node.is_gone() {
            let told = messages.iter();
            let told: usize = told.map(|told| told.len() + COMPOUND_ENTRY_BYTES).sum();
            let room = room.saturating_sub(told);
            self.newcomers
                .update(cx.now, self.next_number, cx.timing.probe_interval);
            let first = self.first_for(node);
            let limit = self.transmissions(cx, members);
            messages.extend(self.take(room, first, limit, counted));
        }
        messages
    }

    /// Sends a message to a member, with as much as fits of [what it may hear](Self::news_for). That counts as transmissions,
    /// unless it has most likely received it already or the packet may not arrive. Nor does it while an announcement waits: its
    /// broadcasts would be no news any more, and go to a few nodes only.
    pub(crate) fn send(
        &mut self,
        cx: &mut Context,
        members: &Members,
        (to, id): (SocketAddr, NodeId),
        message: &[u8],
        arrives: bool,
    ) {
        let room = cx.envelope.packet_room();
        let room = room.saturating_sub(message.len() + COMPOUND_ENTRY_BYTES);
        let counted = arrives && !self.recipients.contains(&id) && !self.is_pressing(&Queue::ALL);
        let mut messages: Vec<SharedMessage> = vec![message.into()];
        messages.extend(self.news_for(cx, members, id, room, counted));
        if messages.len() > 1 {
            if counted {
                self.note_recipient(cx, members, id);
            }
            self.note_finished(cx);
        }
        // Protocol version 0, because memberlist only knows the receiver's version when it gossips.
        cx.send_packet(to, &messages, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: usize = 1400;

    fn push(dissemination: &mut Dissemination, queue: Queue, byte: u8, bytes: usize) {
        let message = vec![byte; bytes];
        dissemination.push(queue, &message, BroadcastOptions::default(), 100);
    }

    #[test]
    fn user_messages_keep_a_share_of_each_packet_and_take_turns() {
        let mut dissemination = Dissemination::new(Instant::now());
        for byte in 0..50 {
            push(&mut dissemination, Queue::Membership, byte, 100);
        }
        let queues = [Queue::Intents, Queue::Queries, Queue::Events];
        for (byte, queue) in (100..).zip(queues) {
            push(&mut dissemination, queue, byte, 300);
        }
        // The guaranteed share has room for one of them at a time.
        let mut first = Vec::new();
        for _ in 0..3 {
            let messages = dissemination.take(ROOM, [0; 4], 1, true);
            let users = messages.iter().filter(|message| message.len() == 300);
            first.extend(users.map(|message| message[0]));
        }
        assert_eq!(first, [100, 101, 102]);
    }
}
