//! The member list: gossip's view of the nodes, combined with their join and leave intents.
//!
//! Gossip detects whether a node is alive. Intents, ordered by the members' Lamport clock, tell a node that leaves from
//! one that fails (`handleNode…` in `serf/serf.go`). Failed and left members are kept for a day, so that failed ones
//! can be reconnected and other nodes learn about the left ones; then they are reaped.
//!
//! Differences from Serf:
//! - An active member that missed a leave intent about itself, and so could not refute it, does not stay leaving
//!   forever.
//! - Pruning a member that is leaving takes effect after a delay, without blocking anything. One that runs is removed at
//!   once: operators remove it first, and switch it off afterwards.
//! - A pruned member leaves a tombstone, so that nodes that missed the prune can't bring it back. It becomes a member
//!   again only once it has sent a join intent or answered this node. One that ran when it was pruned answers anyway, so
//!   it has to start or join again, or to be gone first.
//!
//! Invariants: the local node is always a member; a node is either a member or has a [`Trace`], never both; each change
//! that clients can see raises the version.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::gossip::NEWS_PER_TURN;
use crate::model::{Member, MemberEvent, MemberEventKind, MemberStatus, NodeName, StatusSince};
use crate::util::queue;

use super::config::SerfConfig;
use super::events::LamportClock;
use super::message::Intent;

/// How long this node stays up after it has left, so that the broadcast can propagate (Serf's
/// `LeavePropagateDelay`).
pub(super) const LEAVE_PROPAGATE_DELAY: Duration = Duration::from_secs(1);
/// How long a member has to stay alive after a force-leave before it counts as active without refuting. This is longer
/// than a leave takes.
const LEAVE_MAX: Duration = Duration::from_secs(60);
/// Most traces in a small cluster. In a larger one there can be twice as many as members.
const TRACES_MIN: usize = 16 * 1024;
/// Serf's agents refute that they are to be removed. So soon after the removal, an intent that does not say that the node joins may
/// be that.
const REFUTES_WITHIN: Duration = Duration::from_secs(5);
/// How long an intent about a node that is no member is kept.
const INTENT_LIFETIME: Duration = Duration::from_secs(5 * 60);

/// What to do with an intent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IntentReaction {
    /// Nothing: it is known or outdated.
    Ignore,
    /// Rebroadcast it.
    PassOn,
    /// Broadcast a join intent, because this node was claimed to be leaving.
    Refute,
    /// Rebroadcast it: a command removes this node, though it runs.
    Removed,
}

/// The cause of a member event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The node itself, or a timeout.
    Itself,
    /// A force-leave.
    Forced,
    /// The member changed its address without an outage.
    Moved,
}

#[derive(Debug)]
struct MemberState {
    member: Member,
    /// Lamport time of the last intent that was applied.
    status_ltime: u64,
    /// When it was last found to be alive.
    alive_since: Instant,
    /// `None` while it is alive. Boxed because few members have it.
    departure: Option<Box<Departure>>,
}

/// That a member is leaving or gone.
#[derive(Debug)]
struct Departure {
    status: StatusSince,
    /// Since when it is to be pruned. If it was leaving then, it has time to go.
    pruned: Option<Instant>,
}

impl MemberState {
    fn pruned(&self) -> Option<Instant> {
        self.departure.as_ref()?.pruned
    }

    /// How long it has been leaving or gone.
    fn absent_for(&self, now: Instant) -> Duration {
        let since = self.departure.as_ref().map(|it| it.status.since);
        since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Marks it as alive from now on.
    fn set_alive(&mut self, now: Instant) {
        self.member.status = MemberStatus::Alive;
        self.alive_since = now;
        self.departure = None;
    }

    /// Marks it as leaving or gone from now on, as the node `from` claims.
    fn set_absent(&mut self, since: Instant, from: Option<NodeName>) {
        let status = StatusSince {
            since,
            from,
            why: None,
        };
        let pruned = self.pruned();
        self.departure = Some(Box::new(Departure { status, pruned }));
    }
}

/// What is remembered of a node that is no member.
///
/// Intents are broadcast separately and can overtake gossip's alive messages. The latest one for each node is kept, so that a
/// member that appears later gets the right status and Lamport time, and so that repeated intents are not rebroadcast
/// (`recentIntents` in `serf/serf.go`).
#[derive(Debug, Clone, Copy)]
struct Trace {
    last: Intent,
    /// The Lamport time of its removal, if it was pruned while it ran, and has not been gone since.
    pruned_alive: Option<u64>,
    ltime: u64,
    since: Instant,
}

impl Trace {
    const fn new(since: Instant, last: Intent, ltime: u64) -> Self {
        Self {
            last,
            pruned_alive: None,
            ltime,
            since,
        }
    }

    /// Whether the node may still refute that it was removed.
    fn may_refute(&self, now: Instant) -> bool {
        self.pruned_alive.is_some() && now < self.since + REFUTES_WITHIN
    }
}

/// The member list.
#[derive(Debug)]
pub struct MemberList {
    local: NodeName,
    /// The local node as configured.
    initial: Member,
    /// Whether the local node wants to leave. Otherwise it refutes leave intents about itself.
    pub leaves: bool,
    members: BTreeMap<NodeName, MemberState>,
    /// By the hash of the name, as any machine can invent long names.
    traces: HashMap<u64, Trace>,
    /// [`TRACES_MIN`], or less under a small memory budget.
    traces_min: usize,
    hasher: RandomState,
    /// The members' Lamport clock.
    pub clock: LamportClock,
    /// Number of failed members.
    pub failed: usize,
    /// Number of left members.
    pub left: usize,
    /// Rises with each change that clients can see.
    pub version: u64,
    events: VecDeque<(MemberEvent, Cause)>,
}

impl MemberList {
    /// Creates a list that contains only the local node.
    pub fn new(now: Instant, local: Member) -> Self {
        let mut member_list = Self {
            local: local.name.clone(),
            initial: local.clone(),
            leaves: false,
            members: BTreeMap::new(),
            traces: HashMap::new(),
            traces_min: TRACES_MIN,
            hasher: RandomState::new(),
            clock: LamportClock::default(),
            failed: 0,
            left: 0,
            version: 0,
            events: VecDeque::new(),
        };
        member_list.add(now, local, 0, false);
        member_list
    }

    /// The local node.
    pub fn local(&self) -> &Member {
        // The local node is always a member.
        self.get(&self.local).unwrap_or(&self.initial)
    }

    /// The local node's name.
    pub const fn local_name(&self) -> &NodeName {
        &self.local
    }

    /// The member of this name.
    pub fn get(&self, name: &str) -> Option<&Member> {
        self.members.get(name).map(|state| &state.member)
    }

    /// Whether a member of this name is alive at this address, and is not the local node.
    pub fn has_living_at(&self, name: &str, addr: IpAddr) -> bool {
        let addr = addr.to_canonical();
        let there = |member: &Member| member.status == MemberStatus::Alive && member.addr == addr;
        *name != *self.local && self.get(name).is_some_and(there)
    }

    /// Whether a member has this name and address, whatever its status is.
    pub fn has_at(&self, name: &str, addr: SocketAddr) -> bool {
        self.get(name)
            .is_some_and(|member| member.socket_addr() == addr)
    }

    /// Number of tombstones.
    pub fn tombstones(&self) -> usize {
        let traces = self.traces.values();
        traces.filter(|trace| trace.last == Intent::Prune).count()
    }

    /// Number of nodes that are no members, and of which something is remembered.
    pub fn traces(&self) -> usize {
        self.traces.len()
    }

    /// Those of the nodes that gossip looks for that have been no members since this node started.
    pub fn missing<'a>(
        &'a self,
        sought: impl Iterator<Item = &'a NodeName>,
    ) -> impl Iterator<Item = &'a NodeName> {
        sought.filter(|name| !self.members.contains_key(*name))
    }

    /// All members, sorted by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Member> {
        self.members.values().map(|state| &state.member)
    }

    /// The members with this status.
    pub fn with_status(&self, status: MemberStatus) -> impl Iterator<Item = &Member> {
        self.iter().filter(move |member| member.status == status)
    }

    /// All members with the Lamport times of their statuses.
    pub fn statuses(&self) -> impl Iterator<Item = (&Member, u64)> {
        let states = self.members.values();
        states.map(|state| (&state.member, state.status_ltime))
    }

    /// The Lamport time of a member's status.
    pub fn status_ltime(&self, name: &str) -> Option<u64> {
        Some(self.members.get(name)?.status_ltime)
    }

    /// Number of members of any status.
    pub fn count(&self) -> usize {
        self.members.len()
    }

    /// Number of members that are neither failed nor left.
    pub fn present(&self) -> usize {
        self.count() - self.failed - self.left
    }

    /// Whether there is another active member.
    pub fn has_company(&self) -> bool {
        self.company().is_some()
    }

    /// Another active member.
    pub fn company(&self) -> Option<&Member> {
        let mut alive = self.with_status(MemberStatus::Alive);
        alive.find(|member| *member.name != *self.local)
    }

    /// Returns the next member event and its cause.
    pub fn poll_event(&mut self) -> Option<(MemberEvent, Cause)> {
        queue::pop_and_shrink(&mut self.events)
    }

    fn key(&self, name: &str) -> u64 {
        self.hasher.hash_one(name)
    }

    fn is_pruned(&self, name: &str) -> bool {
        let trace = self.traces.get(&self.key(name));
        trace.is_some_and(|trace| trace.last == Intent::Prune)
    }

    /// Whether this node was pruned while it ran, and has not been gone since.
    pub fn was_pruned_alive(&self, name: &str) -> bool {
        let trace = self.traces.get(&self.key(name));
        trace.is_some_and(|trace| trace.pruned_alive.is_some())
    }

    /// Whether this node was pruned so recently that it may still refute that.
    pub fn may_refute(&self, now: Instant, name: &str) -> bool {
        let trace = self.traces.get(&self.key(name));
        trace.is_some_and(|trace| trace.may_refute(now))
    }

    /// Notes that a pruned node is gone: if it answers later, it is back.
    fn end_run(&mut self, name: &str) {
        let key = self.key(name);
        if let Some(trace) = self.traces.get_mut(&key) {
            trace.pruned_alive = None;
        }
    }

    /// Handles a node that is new or alive again. Returns whether it is a member: one with a tombstone is not.
    pub fn handle_alive(&mut self, now: Instant, node: Member) -> bool {
        if self.is_pruned(&node.name) {
            return false;
        }
        if let Some(state) = self.members.get_mut(&node.name) {
            let before = state.member.status;
            state.member = node;
            state.set_alive(now);
            let member = state.member.clone();
            self.emit(MemberEventKind::Join, member, Some(before), Cause::Itself);
            return true;
        }
        match self.traces.remove(&self.key(&node.name)) {
            Some(trace) if trace.last == Intent::Leave => {
                let leaving = node.with_status(MemberStatus::Leaving);
                self.add(now, leaving, trace.ltime, true);
            }
            trace => self.add(now, node, trace.map_or(0, |trace| trace.ltime), false),
        }
        true
    }

    /// Handles a change of a node's tags or address.
    ///
    /// A new address is reported as a departure from the old address followed by a join, because handlers add and remove addresses
    /// on those events and usually ignore updates. The member's status does not change.
    pub fn handle_update(&mut self, node: Member) {
        let Some(state) = self.members.get_mut(&node.name) else {
            return;
        };
        let status = state.member.status;
        let former = std::mem::replace(&mut state.member, node.with_status(status));
        let member = state.member.clone();
        if former.socket_addr() == member.socket_addr() {
            return self.emit(MemberEventKind::Update, member, Some(status), Cause::Itself);
        }
        let former = former.with_status(MemberStatus::Failed);
        self.emit(MemberEventKind::Failed, former, Some(status), Cause::Moved);
        let before = Some(MemberStatus::Failed);
        self.emit(MemberEventKind::Join, member, before, Cause::Moved);
    }

    /// Handles a node that has left or failed, as the node `from` claims.
    pub fn handle_gone(&mut self, now: Instant, name: &str, left: bool, from: Option<NodeName>) {
        let Some(state) = self.members.get_mut(name) else {
            return self.end_run(name);
        };
        let before = state.member.status;
        let (status, kind) = match (before, left) {
            (MemberStatus::Leaving, _) | (MemberStatus::Alive, true) => {
                (MemberStatus::Left, MemberEventKind::Leave)
            }
            (MemberStatus::Alive, false) => (MemberStatus::Failed, MemberEventKind::Failed),
            (MemberStatus::None | MemberStatus::Left | MemberStatus::Failed, _) => return,
        };
        state.member.status = status;
        state.set_absent(now, from);
        let member = state.member.clone();
        self.emit(kind, member, Some(before), Cause::Itself);
    }

    /// Since when a member has its status, and which node claimed it. The reason is not known here.
    pub fn status_since(&self, name: &str) -> Option<StatusSince> {
        let state = self.members.get(name)?;
        let departure = state.departure.as_ref();
        let alive = || StatusSince {
            since: state.alive_since,
            from: None,
            why: None,
        };
        Some(departure.map_or_else(alive, |departure| departure.status.clone()))
    }

    /// Removes a node that gossip has removed.
    pub fn forget(&mut self, name: &str) {
        if *name != *self.local {
            self.erase(name, Cause::Itself);
            self.end_run(name);
        }
    }

    /// Removes the tombstone of a node that has answered, unless it ran all the time. Returns whether there was one.
    pub fn remove_tombstone(&mut self, name: &str) -> bool {
        let is_back = self.is_pruned(name) && !self.was_pruned_alive(name);
        let key = self.key(name);
        if is_back && let Some(trace) = self.traces.get_mut(&key) {
            // Its time stays, as the same command may still come from other nodes.
            trace.last = Intent::Join;
        }
        is_back
    }

    /// Handles an intent of a node, or about it from a force-leave.
    pub fn handle_intent(
        &mut self,
        now: Instant,
        name: &str,
        ltime: u64,
        intent: Intent,
    ) -> IntentReaction {
        if !self.clock.believes(ltime) {
            return IntentReaction::Ignore;
        }
        self.clock.witness(ltime);
        let local = *name == *self.local;
        let Some(state) = self.members.get_mut(name) else {
            return self.note_intent(now, name, intent, ltime);
        };
        let refutes = local && intent == Intent::Leave && !self.leaves;
        // Of a leave and a join with the same time, the join wins: a node's own leave is always later than its join, so this one
        // belongs to another node. If the first to come won, nodes would disagree.
        let stays = matches!(intent, Intent::Join | Intent::Stay);
        let wins = refutes || stays && state.member.status == MemberStatus::Leaving;
        if ltime < state.status_ltime || ltime == state.status_ltime && !wins {
            return IntentReaction::Ignore;
        }
        if refutes {
            return IntentReaction::Refute;
        }
        // Stored even if the status does not change; otherwise two leave intents with different times would circulate
        // forever.
        state.status_ltime = ltime;
        if local && intent == Intent::Prune && !self.leaves {
            return IntentReaction::Removed;
        }
        match (intent, state.member.status) {
            // It is to be removed, and may only refute that.
            (Intent::Stay, MemberStatus::Leaving) if state.pruned().is_some() => {}
            (Intent::Join | Intent::Stay, MemberStatus::Leaving) => {
                state.set_alive(now);
                self.version += 1;
            }
            (Intent::Prune, MemberStatus::Alive) if !local => {}
            (Intent::Leave | Intent::Prune, MemberStatus::Alive) => {
                state.member.status = MemberStatus::Leaving;
                state.set_absent(now, None);
                self.version += 1;
            }
            (Intent::Leave | Intent::Prune, before @ MemberStatus::Failed) => {
                state.member.status = MemberStatus::Left;
                let member = state.member.clone();
                self.emit(MemberEventKind::Leave, member, Some(before), Cause::Forced);
            }
            _ => {}
        }
        if intent == Intent::Prune && !local {
            self.prune(now, name);
        }
        IntentReaction::PassOn
    }

    fn erase(&mut self, name: &str, cause: Cause) -> Option<MemberState> {
        let state = self.members.remove(name)?;
        let before = Some(state.member.status);
        self.emit(MemberEventKind::Reap, state.member.clone(), before, cause);
        Some(state)
    }

    /// Stores an intent about a node that is no member. If there is no room, it is not new: rebroadcasting an intent that
    /// can't be remembered would make it circulate forever.
    fn note_intent(
        &mut self,
        now: Instant,
        name: &str,
        intent: Intent,
        ltime: u64,
    ) -> IntentReaction {
        let key = self.key(name);
        let has_room = self.has_room();
        let known = self.traces.get(&key);
        let is_known = |known: &Trace| {
            if let (Intent::Join, Some(pruned)) = (intent, known.pruned_alive) {
                // What may have been a refutation can be later, and be heard first.
                return ltime < pruned;
            }
            // As for members, a join wins. A tombstone may have the time of a refutation, which is repeated.
            let wins = match intent {
                Intent::Join => known.last != Intent::Join,
                Intent::Stay => known.last == Intent::Leave,
                Intent::Leave | Intent::Prune => false,
            };
            ltime < known.ltime || ltime == known.ltime && !wins
        };
        if known.map_or(!has_room, is_known) {
            return IntentReaction::Ignore;
        }
        let trace = match (intent, known) {
            (Intent::Stay, Some(known)) if known.may_refute(now) => Trace { ltime, ..*known },
            // A tombstone stays one.
            (Intent::Leave | Intent::Prune, Some(known)) if known.last == Intent::Prune => Trace {
                ltime,
                since: now,
                pruned_alive: known.pruned_alive.map(|_| ltime),
                ..*known
            },
            (Intent::Join | Intent::Stay, _) => {
                let known = known.map_or(0, |known| known.ltime);
                Trace::new(now, Intent::Join, ltime.max(known))
            }
            _ => Trace::new(now, Intent::Leave, ltime),
        };
        self.traces.insert(key, trace);
        IntentReaction::PassOn
    }

    /// Lowers the limit of remembered intents and tombstones to `entries`.
    pub fn limit_traces(&mut self, entries: usize) {
        self.traces_min = entries.min(TRACES_MIN);
    }

    fn has_room(&self) -> bool {
        self.traces.len() < self.traces_min.max(2 * self.members.len())
    }

    fn add(&mut self, now: Instant, member: Member, status_ltime: u64, leaves: bool) {
        let mut state = MemberState {
            member: member.clone(),
            status_ltime,
            alive_since: now,
            departure: None,
        };
        if leaves {
            state.set_absent(now, None);
        }
        self.members.insert(member.name.clone(), state);
        self.emit(MemberEventKind::Join, member, None, Cause::Itself);
    }

    /// Emits an event about a member, which had the status `before`.
    fn emit(
        &mut self,
        kind: MemberEventKind,
        member: Member,
        before: Option<MemberStatus>,
        cause: Cause,
    ) {
        let after = (kind != MemberEventKind::Reap).then_some(member.status);
        for (status, count) in [
            (MemberStatus::Failed, &mut self.failed),
            (MemberStatus::Left, &mut self.left),
        ] {
            *count += usize::from(after == Some(status));
            *count -= usize::from(before == Some(status));
        }
        self.version += 1;
        let members = vec![member];
        self.events
            .push_back((MemberEvent { kind, members }, cause));
    }

    /// Removes members that have been gone for long, and expired traces. Call it regularly, and in the next turn if it returns that there
    /// are more.
    pub fn reap(&mut self, now: Instant, config: &SerfConfig) -> bool {
        let (failed, left) = (config.reconnect_timeout, config.tombstone_timeout);
        let leaving = config.broadcast_timeout + LEAVE_PROPAGATE_DELAY;
        let timeouts = config.reconnect_timeout_override.as_deref();
        let is_over = |state: &MemberState, usual| {
            let member = &state.member;
            let timeout = timeouts.map_or(usual, |own| own.reconnect_timeout(member, usual));
            state.absent_for(now) > timeout
        };
        let mut due = Vec::new();
        let is_away = |state: &MemberState| state.member.status != MemberStatus::Alive;
        let others = self.members.iter_mut();
        for (name, state) in others.filter(|(name, state)| is_away(state) && **name != self.local) {
            let pruned = state.pruned().is_some_and(|since| since + leaving <= now);
            let is_due = match state.member.status {
                MemberStatus::Failed => is_over(state, failed),
                MemberStatus::Left => pruned || is_over(state, left),
                MemberStatus::Leaving => {
                    // It is still alive long after its leave intent.
                    if state.pruned().is_none() && state.absent_for(now) >= LEAVE_MAX {
                        state.set_alive(now);
                        self.version += 1;
                    }
                    pruned
                }
                MemberStatus::Alive | MemberStatus::None => false,
            };
            if is_due {
                due.push((name.clone(), state.pruned().is_some()));
                if due.len() == NEWS_PER_TURN {
                    break;
                }
            }
        }
        let more = due.len() == NEWS_PER_TURN;
        for (name, pruned) in due {
            if pruned {
                self.remove_pruned(now, &name);
            } else {
                self.erase(&name, Cause::Itself);
            }
        }
        self.traces.retain(|_, trace| {
            let pruned = trace.last == Intent::Prune;
            let lifetime = if pruned { left } else { INTENT_LIFETIME };
            now.saturating_duration_since(trace.since) <= lifetime
        });
        if self.traces.len() < self.traces.capacity() / 4 {
            self.traces.shrink_to_fit();
        }
        more
    }

    /// Removes a member: now if it is gone, or after a delay if it is leaving.
    fn prune(&mut self, now: Instant, name: &str) {
        let Some(state) = self.members.get_mut(name) else {
            return;
        };
        if state.member.status != MemberStatus::Leaving {
            self.remove_pruned(now, name);
        } else if let Some(departure) = &mut state.departure {
            departure.pruned = Some(now);
        }
    }

    /// Removes a member for good: a tombstone keeps others from bringing it back.
    fn remove_pruned(&mut self, now: Instant, name: &str) {
        let Some(state) = self.erase(name, Cause::Forced) else {
            return;
        };
        if self.has_room() {
            let status = state.member.status;
            let is_alive = matches!(status, MemberStatus::Alive | MemberStatus::Leaving);
            let tombstone = Trace {
                pruned_alive: is_alive.then_some(state.status_ltime),
                ..Trace::new(now, Intent::Prune, state.status_ltime)
            };
            self.traces.insert(self.key(name), tombstone);
        }
    }
}

#[cfg(test)]
mod tests;
