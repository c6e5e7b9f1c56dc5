//! Checks what others say: does the node of this name answer at this address?
//!
//! | question | yes | no |
//! |---|---|---|
//! | [alive](Question::IsAlive): others say so, or deny it | it is verified | suspect it |
//! | [returned](Question::HasReturned): it failed and never answered, and lives again | that is true | it has still failed |
//! | [stayed](Question::HasStayed): at the known address, though others tell another one | it has not moved | ask there |
//! | [moved](Question::HasMoved): it is at that other address | that is true | it has not |
//! | [member](Question::IsMember): an unknown node tells of a new one | it is a member | it is none |
//! | [knows more](Question::KnowsMore) than this node, such as its own incarnation | do a push/pull with it | |
//! | [rival](Question::IsRival): another node with this node's name | it exists | this node keeps the name |
//!
//! A node is asked by pings with its name, so another one that has the address now says nothing. Only a new node is asked by a
//! *peek*, a push/pull without any nodes: the answer has to list it, and this node. A member may answer through others, as to a probe: in a
//! star, the outer nodes never reach each other.
//!
//! What others say of a node may be newer than what is being checked: it refutes suspicions, and each refutation is a new claim. So the
//! newest one counts when the answer comes.
//!
//! The checks are bounded for each question, so that a flood of one kind of claims does not keep others from being checked. The next
//! one is due at [`Checks::poll_timeout`].

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::gossip::action::{Action, Exchange, PEEKS_MAX, Peek, Purpose};
use crate::gossip::codec::message::{Claim, Message, NodeState};
use crate::gossip::context::Context;
use crate::gossip::diagnostics::journal::Tcp;
use crate::gossip::event::GossipEvent;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::{LOCAL, NodeId};
use crate::model::NodeName;

/// Unanswered pings after which the answer is no. With 20 % packet loss, one of 200 live nodes answers none of them.
const PINGS_MAX: u32 = 5;
/// After so many, a member is pinged through others too.
const PINGS_ALONE: u32 = 2;
/// Pings within the probe timeout.
const PINGS_PER_TIMEOUT: u32 = 3;
/// Most checks with the same question. A quarter of them can be because nodes may be invented.
const CHECKS_MAX: usize = 256;
/// A new node that an unknown node reports is asked after this time. Usually a member tells of it earlier.
const INTRODUCTION_TIME: Duration = Duration::from_secs(1);

/// What this node wants to know of another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Question {
    /// Does it live, whatever others say?
    IsAlive,
    /// Does it live again? It has not answered since others last said so, and failed.
    HasReturned,
    /// Is it still at the known address, though others say that it is at another one?
    HasStayed,
    /// Is it at this address? It does not answer at the known one any more.
    HasMoved,
    /// Does this new node know this one? This node may have the address that one of another cluster had, whose members still send
    /// their news there.
    IsMember,
    /// What does it say itself?
    KnowsMore,
    /// Does it have this node's name?
    IsRival,
}

impl Question {
    /// Whether an answer through another member is as good as a direct one. It is not where a stream is needed.
    const fn takes_detour(self) -> bool {
        !matches!(self, Self::IsMember | Self::KnowsMore)
    }
}

/// What others say of a node. It counts if the answer confirms it.
#[derive(Debug)]
struct Hearsay {
    incarnation: u32,
    /// Where the node is.
    at: SocketAddr,
    /// The encoded alive message.
    alive: Vec<u8>,
}

impl Hearsay {
    fn new(claim: &Claim<'_>, at: SocketAddr) -> Self {
        Self {
            incarnation: claim.incarnation,
            at,
            alive: Message::Claim(claim.clone()).to_bytes(),
        }
    }
}

/// A question to a node.
#[derive(Debug)]
struct Check {
    question: Question,
    name: NodeName,
    /// Where it is asked.
    at: SocketAddr,
    hearsay: Option<Hearsay>,
    /// It is asked from then on.
    since: Instant,
    /// When it is asked next. Until then it has time to answer, whatever else is checked.
    next: Instant,
    /// Identifies the acks of its pings. It can't be guessed, so only the pinged node can answer, or a member that is asked to ping it.
    sequence: u32,
    /// How often it was asked without an answer.
    silences: u32,
}

/// The nodes whose answers this one waits for.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    /// In the order in which they began.
    checks: Vec<Check>,
    /// When to ask next.
    due: Option<Instant>,
    /// The new nodes that are being looked at.
    peeks: Vec<NodeName>,
    /// When this node last asked one that [knows more](Self::ask_source).
    compared: Option<Instant>,
    stopped: bool,
}

/// What is to be checked.
impl Checks {
    /// Asks a node from `since` on, unless that is being done, or the same is asked of too many. Returns whether it is asked.
    fn ask(
        &mut self,
        cx: &mut Context,
        question: Question,
        (name, at): (NodeName, SocketAddr),
        hearsay: Option<Hearsay>,
        since: Instant,
    ) -> bool {
        let mut checks = self.checks.iter_mut();
        if let Some(known) = checks.find(|known| known.question == question && known.name == name) {
            if let (Some(known), Some(newer)) = (&mut known.hearsay, hearsay)
                && newer.incarnation > known.incarnation
                && (newer.at == known.at || question == Question::HasStayed)
            {
                *known = newer;
            }
            return true;
        }
        if self.stopped || self.count(question) >= CHECKS_MAX {
            return false;
        }
        self.wake(since);
        self.checks.push(Check {
            question,
            name,
            at,
            hearsay,
            since,
            next: since,
            sequence: cx.unguessable(),
            silences: 0,
        });
        true
    }

    /// Number of checks with the same question.
    fn count(&self, question: Question) -> usize {
        let checks = self.checks.iter();
        checks.filter(|check| check.question == question).count()
    }

    fn wake(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// Asks a node from `since` on whether it lives, whatever others say.
    pub(crate) fn doubt(
        &mut self,
        cx: &mut Context,
        members: &Members,
        since: Instant,
        id: NodeId,
    ) {
        if let Some(node) = members.get(id).filter(|node| !node.is_gone()) {
            let node = (node.info.name.clone(), node.info.socket_addr());
            self.ask(cx, Question::IsAlive, node, None, since);
        }
    }

    /// Asks some more nodes that never answered whether they live.
    pub(crate) fn doubt_more(&mut self, cx: &mut Context, members: &Members, count: usize) {
        if count == 0 {
            return;
        }
        let unverified = members.nodes.pick(&mut cx.rng, count, |id, node| {
            id != LOCAL && !node.answered && node.state == NodeState::Alive
        });
        for id in unverified {
            if self.count(Question::IsAlive) < CHECKS_MAX / 4 {
                self.doubt(cx, members, cx.now, id);
            }
        }
    }

    /// Asks the node at this address from `since` on whether it has this node's name. The earliest of several rivals counts.
    pub(crate) fn challenge(
        &mut self,
        cx: &mut Context,
        members: &Members,
        since: Instant,
        rival: SocketAddr,
    ) {
        self.checks
            .retain(|check| check.question != Question::IsRival || check.since <= since);
        let node = (members.name.clone(), rival);
        self.ask(cx, Question::IsRival, node, None, since);
    }

    /// Does a push/pull with a node that knows more, such as its own incarnation, unless there was such a push/pull just
    /// now. The node has to answer a ping by name first.
    pub(crate) fn ask_source(&mut self, cx: &mut Context, members: &Members, id: NodeId) {
        let rest = cx.timing.probe_interval;
        let has_just = self.compared.is_some_and(|at| cx.now < at + rest);
        if let Some(node) = members.get(id).filter(|_| !has_just) {
            self.compared = Some(cx.now);
            let node = (node.info.name.clone(), node.info.socket_addr());
            self.ask(cx, Question::KnowsMore, node, None, cx.now);
        }
    }

    /// Checks an alive message with another address than the known one.
    pub(crate) fn check_move(&mut self, cx: &mut Context, members: &Members, claim: &Claim<'_>) {
        if let Some(other) = members.acceptable(claim)
            && let Some(node) = members.named(&claim.node)
            && *claim.node != *members.name
            && !members.left
        {
            let name = node.info.name.clone();
            let hearsay = Some(Hearsay::new(claim, other));
            let is_asked_there = |check: &Check| {
                check.question == Question::HasMoved && check.name == name && check.at == other
            };
            if self.checks.iter().any(is_asked_there) {
                self.ask(cx, Question::HasMoved, (name, other), hearsay, cx.now);
            } else {
                let known = (name, node.info.socket_addr());
                self.ask(cx, Question::HasStayed, known, hearsay, cx.now);
            }
        }
    }

    /// Whether a claim that a member lives again has to wait until that member answers. It failed, and had not answered since others
    /// last said that it lives, at the address `mute_at`: if it can only send, it would fail again and again.
    pub(crate) fn check_return(
        &mut self,
        cx: &mut Context,
        members: &Members,
        claim: &Claim<'_>,
        mute_at: SocketAddr,
    ) -> bool {
        if claim.state != NodeState::Alive || claim.socket_addr() != Some(mute_at) {
            return false;
        }
        let known = members.named(&claim.node);
        if known.is_some_and(|node| {
            node.state != NodeState::Dead || claim.incarnation <= node.incarnation
        }) {
            return false;
        }
        let node = ((&*claim.node).into(), mute_at);
        let hearsay = Some(Hearsay::new(claim, mute_at));
        // If too many return at once, they are believed, and asked by the usual probes.
        self.ask(cx, Question::HasReturned, node, hearsay, cx.now)
    }

    /// Whether an alive message in a packet counts. If both its sender and the node are unknown, the node has to know this one: this
    /// node may have an address to which another cluster still sends its news.
    pub(crate) fn is_introduced(
        &mut self,
        cx: &mut Context,
        members: &Members,
        from: SocketAddr,
        alive: &Claim<'_>,
        many_come: bool,
    ) -> bool {
        if members.named(&alive.node).is_some() {
            return true;
        }
        let Some(at) = members.acceptable(alive) else {
            // The members refuse it.
            return true;
        };
        if members.has_host(from.ip()) {
            return true;
        }
        if at == members.advertise {
            // That node had this one's address before, and its members still tell it of itself. This node would ask itself.
            return false;
        }
        if many_come {
            return false;
        }
        let node = ((&*alive.node).into(), at);
        let hearsay = Some(Hearsay::new(alive, at));
        let since = cx.now + INTRODUCTION_TIME;
        self.ask(cx, Question::IsMember, node, hearsay, since);
        false
    }

    /// Handles that this node has stood still: ends the checks whose answer would begin a push/pull.
    pub(crate) fn handle_pause(&mut self) {
        self.checks
            .retain(|check| check.question != Question::KnowsMore);
    }

    /// Ends all checks, because this node leaves.
    pub(crate) fn stop(&mut self) {
        self.stopped = true;
        self.checks = Vec::new();
        self.due = None;
    }
}

/// Asking, and answers.
impl Checks {
    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Asks the nodes that are due, or takes their silence as an answer, within the share of the turn.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context, members: &Members) {
        let now = cx.now;
        if self.due.take_if(|due| *due <= now).is_none() {
            return;
        }
        let (mut share, mut is_over) = (cx.share(), false);
        for mut check in std::mem::take(&mut self.checks) {
            if check.next > now || is_over {
                self.wake(check.next);
                self.checks.push(check);
                continue;
            }
            is_over = share.is_over();
            let is_look = check.question == Question::IsMember;
            if is_look && members.named(&check.name).is_some() {
                // A member has told of it meanwhile.
                continue;
            }
            if check.silences >= PINGS_MAX {
                self.handle_silence(cx, members, check);
                continue;
            }
            check.silences += 1;
            if is_look {
                self.peek(cx, &check);
            } else {
                // It may be dead or invented, so no broadcasts are piggybacked.
                cx.send_alone(check.at, &members.ping(check.sequence, &check.name));
            }
            if check.question.takes_detour() && check.silences == PINGS_ALONE + 1 {
                let name = check.name.clone();
                cx.act(Action::PingThroughOthers(name, check.at, check.sequence));
            }
            check.next = now + cx.timing.probe_timeout / PINGS_PER_TIMEOUT;
            self.wake(check.next);
            self.checks.push(check);
        }
    }

    /// Asks a new node which nodes it knows, unless that is being asked or there are too many peeks.
    fn peek(&mut self, cx: &mut Context, check: &Check) {
        if self.peeks.len() < PEEKS_MAX && !self.peeks.contains(&check.name) {
            self.peeks.push(check.name.clone());
            let peek = Peek::Newcomer(check.name.clone());
            cx.open(check.at, Purpose::Exchange(Exchange::Peek(peek)));
        }
    }

    /// Handles an ack. Returns whether it belongs to a check.
    pub(crate) fn handle_ack(&mut self, cx: &mut Context, sequence: u32) -> bool {
        let mut checks = self.checks.iter();
        let Some(at) = checks.position(|check| check.sequence == sequence) else {
            return false;
        };
        let check = self.checks.remove(at);
        handle_yes(cx, check);
        true
    }

    /// Handles a ping. Returns whether it is this node's own for a rival: then that address is another one of this machine.
    pub(crate) fn handle_ping(&mut self, cx: &mut Context, sequence: u32) -> bool {
        let is_it =
            |check: &Check| check.question == Question::IsRival && check.sequence == sequence;
        let Some(at) = self.checks.iter().position(is_it) else {
            return false;
        };
        self.checks.remove(at);
        cx.emit(GossipEvent::Unrivalled);
        true
    }

    /// Takes the silence of a node as a no.
    fn handle_silence(&mut self, cx: &mut Context, members: &Members, check: Check) {
        match check.question {
            Question::HasStayed => {
                if let Some(hearsay) = check.hearsay {
                    let node = (check.name, hearsay.at);
                    self.ask(cx, Question::HasMoved, node, Some(hearsay), cx.now);
                }
            }
            Question::IsAlive => {
                let node = members.named(&check.name);
                if let Some(node) = node.filter(|node| node.state == NodeState::Alive) {
                    cx.act(Action::Suspect {
                        name: node.info.name.clone(),
                        incarnation: node.incarnation,
                        tcp: Tcp::Untried,
                        doubts: 1,
                    });
                }
            }
            Question::IsRival => cx.emit(GossipEvent::Unrivalled),
            Question::HasReturned
            | Question::HasMoved
            | Question::IsMember
            | Question::KnowsMore => {}
        }
    }

    /// Handles the end of a peek at a new node. `knows_us` tells whether it knows this one; it is `None` without an answer.
    pub(crate) fn handle_peek(
        &mut self,
        cx: &mut Context,
        name: &NodeName,
        knows_us: Option<bool>,
    ) {
        self.peeks.retain(|peeked_at| peeked_at != name);
        let is_it = |check: &Check| check.question == Question::IsMember && check.name == *name;
        if let Some(knows_us) = knows_us
            && let Some(at) = self.checks.iter().position(is_it)
        {
            let check = self.checks.remove(at);
            if knows_us {
                handle_yes(cx, check);
            }
        }
    }
}

fn handle_yes(cx: &mut Context, check: Check) {
    let confirmed = check
        .hearsay
        .filter(|_| check.question != Question::HasStayed);
    if let Some(hearsay) = confirmed {
        cx.act(Action::Believe(hearsay.alive));
    }
    match check.question {
        Question::IsAlive | Question::HasReturned => cx.act(Action::Verify(check.name)),
        Question::HasStayed | Question::HasMoved | Question::IsMember => {}
        Question::KnowsMore => {
            cx.open(check.at, Purpose::Exchange(Exchange::Periodic(check.name)));
        }
        Question::IsRival => cx.emit(GossipEvent::Outranked(check.at)),
    }
}

#[cfg(test)]
mod tests;
