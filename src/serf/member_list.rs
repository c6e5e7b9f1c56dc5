//! The member list: the gossip layer's view of the nodes, combined with their join and leave intents.
//!
//! Gossip detects whether a node is alive. Intents, ordered by the member Lamport clock, distinguish a graceful leave from a
//! failure (`handleNode…` in `serf/serf.go`). Failed and left members are kept for a day by default, so that failed members can
//! be reconnected and leaves can propagate. After that, they are reaped.
//!
//! Differences from Serf:
//!
//! - A live member that missed a leave intent about itself, and so could not refute it, does not stay in the leaving state
//!   forever.
//! - Pruning a leaving member takes effect after a delay, without blocking. A live member is removed immediately, because
//!   operators remove a node first and shut it down afterwards.
//! - A pruned member leaves a tombstone, so that nodes that missed the prune cannot resurrect the member. The node is readmitted
//!   only after it sends a join intent or acks a ping. A node that was pruned while running acks pings anyway, so it must first
//!   restart, rejoin, fail or leave.
//!
//! Invariants: the local node is always a member; a node is either a member or has a [`BufferedIntent`], never both; every change that is
//! visible to clients increments the version.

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
/// Time after which a leaving member that is still alive reverts to the alive status without a refutation. Longer than a leave
/// takes.
const LEAVE_MAX: Duration = Duration::from_secs(60);
/// Maximum number of traces in a small cluster. A larger cluster allows twice the number of members.
const TRACES_MIN: usize = 16 * 1024;
/// Serf agents refute their own removal. For this long after a prune, an intent without the joining flag may be such a
/// refutation.
const REFUTES_WITHIN: Duration = Duration::from_secs(5);
/// How long an intent about a non-member is kept.
const INTENT_LIFETIME: Duration = Duration::from_secs(5 * 60);

/// How to react to an intent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IntentReaction {
    /// Ignore the intent, which is a duplicate or stale.
    Ignore,
    /// Rebroadcast the intent.
    PassOn,
    /// Broadcast a join intent, because this node was claimed to be leaving.
    Refute,
    /// Rebroadcast the intent, which prunes the local node although it is running.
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
    /// When the member last became alive.
    alive_since: Instant,
    /// `None` while the member is alive. Boxed because it is rarely set.
    departure: Option<Box<Departure>>,
}

/// Details of a member that is leaving, has left or has failed.
#[derive(Debug)]
struct Departure {
    status: StatusSince,
    /// When the member was pruned. A leaving member gets a grace period before removal.
    pruned: Option<Instant>,
}

impl MemberState {
    fn pruned(&self) -> Option<Instant> {
        self.departure.as_ref()?.pruned
    }

    /// Time since the member started leaving, left or failed.
    fn absent_for(&self, now: Instant) -> Duration {
        let since = self.departure.as_ref().map(|it| it.status.since);
        since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Marks the member as alive.
    fn set_alive(&mut self, now: Instant) {
        self.member.status = MemberStatus::Alive;
        self.alive_since = now;
        self.departure = None;
    }

    /// Records that the member is leaving, has left or has failed, as reported by the node `from`.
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

/// The latest intent or the tombstone of a non-member.
///
/// Intents are broadcast separately and can overtake alive messages. Buffering the latest intent per node gives a member that
/// appears later the right status and Lamport time, and keeps duplicate intents from being rebroadcast (`recentIntents` in
/// `serf/serf.go`).
#[derive(Debug, Clone, Copy)]
struct BufferedIntent {
    last: Intent,
    /// The Lamport time of the prune, if the node was running then and has not failed or left since.
    pruned_alive: Option<u64>,
    ltime: u64,
    since: Instant,
}

impl BufferedIntent {
    const fn new(since: Instant, last: Intent, ltime: u64) -> Self {
        Self {
            last,
            pruned_alive: None,
            ltime,
            since,
        }
    }

    /// Whether an intent from the node may still be a refutation of the prune.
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
    /// Whether the local node is leaving. If not, it refutes leave intents about itself.
    pub leaves: bool,
    members: BTreeMap<NodeName, MemberState>,
    /// Keyed by name hash, because spoofed names can be long.
    traces: HashMap<u64, BufferedIntent>,
    /// [`TRACES_MIN`], or less under a small memory budget.
    traces_min: usize,
    hasher: RandomState,
    /// The member Lamport clock.
    pub clock: LamportClock,
    /// Number of failed members.
    pub failed: usize,
    /// Number of left members.
    pub left: usize,
    /// Incremented by every change that is visible to clients.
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

    /// Whether `name` is a remote member that is alive at this address.
    pub fn has_living_at(&self, name: &str, addr: IpAddr) -> bool {
        let addr = addr.to_canonical();
        let there = |member: &Member| member.status == MemberStatus::Alive && member.addr == addr;
        *name != *self.local && self.get(name).is_some_and(there)
    }

    /// Whether a member of any status has this name and address.
    pub fn has_at(&self, name: &str, addr: SocketAddr) -> bool {
        self.get(name)
            .is_some_and(|member| member.socket_addr() == addr)
    }

    /// Number of tombstones.
    pub fn tombstones(&self) -> usize {
        let traces = self.traces.values();
        traces.filter(|trace| trace.last == Intent::Prune).count()
    }

    /// Number of non-members with a buffered intent or a tombstone.
    pub fn traces(&self) -> usize {
        self.traces.len()
    }

    /// Filters the reconnect targets in `sought` down to the nodes that have not been members since this node started.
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

    /// Whether any remote member is alive.
    pub fn has_company(&self) -> bool {
        self.company().is_some()
    }

    /// Any remote member that is alive.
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

    /// Whether the named node was pruned while running, and has not failed or left since.
    pub fn was_pruned_alive(&self, name: &str) -> bool {
        let trace = self.traces.get(&self.key(name));
        trace.is_some_and(|trace| trace.pruned_alive.is_some())
    }

    /// Whether the named node was pruned recently enough to still be refuting the prune.
    pub fn may_refute(&self, now: Instant, name: &str) -> bool {
        let trace = self.traces.get(&self.key(name));
        trace.is_some_and(|trace| trace.may_refute(now))
    }

    /// Records that a pruned node has failed or left, so that a later ack readmits it.
    fn end_run(&mut self, name: &str) {
        let key = self.key(name);
        if let Some(trace) = self.traces.get_mut(&key) {
            trace.pruned_alive = None;
        }
    }

    /// Handles a node that joined or returned. Returns `false` if a tombstone keeps the node out.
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

    /// Handles a node that has left or failed, as reported by the node `from`.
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

    /// When a member entered its status, and which node reported that. The caller fills in the cause.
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

    /// Removes a node that the gossip layer has evicted.
    pub fn forget(&mut self, name: &str) {
        if *name != *self.local {
            self.erase(name, Cause::Itself);
            self.end_run(name);
        }
    }

    /// Clears the tombstone of a node that has acked a ping, unless the node has been running since the prune. Returns whether a
    /// tombstone was cleared.
    pub fn remove_tombstone(&mut self, name: &str) -> bool {
        let is_back = self.is_pruned(name) && !self.was_pruned_alive(name);
        let key = self.key(name);
        if is_back && let Some(trace) = self.traces.get_mut(&key) {
            // Keep the Lamport time, because copies of the prune may still arrive from other nodes.
            trace.last = Intent::Join;
        }
        is_back
    }

    /// Handles an intent that a node sent, or that a force-leave sent on its behalf.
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
        // On a tie, a join beats a leave. A node's own leave is always later than its join, so a tied leave comes from another
        // node. Breaking ties by arrival order would make nodes disagree.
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
            // The member is being pruned, and this intent may be only a refutation.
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

    /// Buffers an intent about a non-member. If the buffer is full, the intent is ignored, because rebroadcasting an intent
    /// without remembering it would make it circulate forever.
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
        let is_known = |known: &BufferedIntent| {
            if let (Intent::Join, Some(pruned)) = (intent, known.pruned_alive) {
                // Compare with the prune itself, because a possible refutation may have a later time and arrive first.
                return ltime < pruned;
            }
            // As for members, a join wins a tie. A tombstone may carry the time of a refutation, whose duplicates must not win.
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
            (Intent::Stay, Some(known)) if known.may_refute(now) => {
                BufferedIntent { ltime, ..*known }
            }
            // A tombstone remains a tombstone.
            (Intent::Leave | Intent::Prune, Some(known)) if known.last == Intent::Prune => {
                BufferedIntent {
                    ltime,
                    since: now,
                    pruned_alive: known.pruned_alive.map(|_| ltime),
                    ..*known
                }
            }
            (Intent::Join | Intent::Stay, _) => {
                let known = known.map_or(0, |known| known.ltime);
                BufferedIntent::new(now, Intent::Join, ltime.max(known))
            }
            _ => BufferedIntent::new(now, Intent::Leave, ltime),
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

    /// Emits a member event and updates the counts. `before` is the member's previous status.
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

    /// Reaps members whose timeout has elapsed, and removes expired traces. Call this periodically. Returns `true` if more
    /// members may be due, in which case call it again in the next event loop iteration.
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
                    // The member is still alive long after its leave intent.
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

    /// Prunes a member: after a delay if it is leaving, and otherwise immediately.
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

    /// Removes a pruned member, and leaves a tombstone so that other nodes cannot resurrect it.
    fn remove_pruned(&mut self, now: Instant, name: &str) {
        let Some(state) = self.erase(name, Cause::Forced) else {
            return;
        };
        if self.has_room() {
            let status = state.member.status;
            let is_alive = matches!(status, MemberStatus::Alive | MemberStatus::Leaving);
            let tombstone = BufferedIntent {
                pruned_alive: is_alive.then_some(state.status_ltime),
                ..BufferedIntent::new(now, Intent::Prune, state.status_ltime)
            };
            self.traces.insert(self.key(name), tombstone);
        }
    }
}

#[cfg(test)]
mod tests;
