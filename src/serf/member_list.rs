//! The member list: the gossip layer's view of the nodes, combined with their join and leave intents.
//!
//! Gossip detects only whether a node is alive. To distinguish a graceful leave from a failure, nodes also broadcast
//! *intents*: announcements that a node is joining or leaving, ordered by the member Lamport clock (`handleNode…` in
//! Serf's `serf/serf.go`). A node *refutes* a false leave intent about itself with a later join intent.
//!
//! Failed and left members are kept for a day by default, so that failed members can be reconnected and leaves can
//! propagate. After that, they are *reaped* (removed). An operator can remove a member sooner by *pruning* it with
//! `force-leave -prune`.
//!
//! Differences from Serf:
//!
//! - A live member that missed a leave intent about itself, and so could not refute it, does not stay in the leaving
//!   state forever.
//! - Pruning a leaving member takes effect after a delay, without blocking. A live member is removed immediately,
//!   because operators remove a node first and shut it down afterwards.
//! - A pruned member leaves a tombstone, so that nodes that missed the prune cannot resurrect the member. A join
//!   intent from the node clears the tombstone. So does an ack to a ping, but only if the node has been down: a
//!   node that was pruned while running keeps acking pings, so its acks count only after it has failed or left.
//!
//! Invariants: the local node is always a member. A node is either a member or has a [`BufferedIntent`], never both.
//! Every change that is visible to clients increments the version.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::gossip::MEMBER_EVENTS_PER_ITERATION_MAX;
use crate::model::{Member, MemberEvent, MemberEventKind, MemberStatus, NodeName, StatusChange};
use crate::util::queue;

use super::config::SerfConfig;
use super::lamport::LamportClock;
use super::message::Intent;

/// How long this node stays up after it has left, so that the broadcast can propagate (Serf's
/// `LeavePropagateDelay`).
pub(super) const LEAVE_PROPAGATE_DELAY: Duration = Duration::from_secs(1);
/// Time after which a leaving member that is still alive reverts to the alive status without a refutation. A real
/// leave completes well within this time.
const LEAVING_DURATION_MAX: Duration = Duration::from_secs(60);
/// Default minimum capacity for buffered intents and tombstones. The capacity is the larger of the minimum and twice
/// the member count.
const INTENT_CAPACITY_MIN: usize = 16 * 1024;
/// Serf agents refute their own removal by broadcasting a join intent. For this long after a prune, a join intent
/// that is not flagged as a new join (`Intent::JoinOrRefute`) is assumed to be such a refutation, and does not
/// readmit the node.
const PRUNE_REFUTATION_WINDOW: Duration = Duration::from_secs(5);
/// How long an intent about a non-member is kept.
const BUFFERED_INTENT_TTL: Duration = Duration::from_secs(5 * 60);

/// What the caller must do after the member list has handled an intent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IntentOutcome {
    /// Ignore the intent, which is a duplicate or stale.
    Ignore,
    /// Rebroadcast the intent.
    Rebroadcast,
    /// Broadcast a join intent, to refute a false leave intent about the local node.
    Refute,
    /// Rebroadcast the intent and warn the operator: the local node was pruned although it is running.
    LocalPruned,
}

/// What the member list did with a node that the gossip layer reports as alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AliveOutcome {
    /// The node has joined or rejoined.
    Admitted,
    /// The node was pruned, and its tombstone keeps it out.
    Tombstoned,
}

/// How far one call to [`MemberList::reap`] got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReapOutcome {
    /// All expired members have been reaped.
    Complete,
    /// More members may have expired. Reap again in the next event loop iteration.
    BatchFull,
}

/// The cause of a member event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberEventCause {
    /// A change in the node's own state, or an expired timeout.
    Observed,
    /// A leave or prune intent for the member, such as an operator's `force-leave`.
    Forced,
    /// The member moved to a new address, which is reported as a failure followed by a join.
    AddressChange,
}

/// A member, with the bookkeeping that clients do not see.
#[derive(Debug)]
struct MemberEntry {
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
    status_change: StatusChange,
    /// When the member was pruned, if it was. A leaving member is removed only after a grace period from this time.
    pruned_at: Option<Instant>,
}

impl MemberEntry {
    fn pruned_at(&self) -> Option<Instant> {
        self.departure.as_ref()?.pruned_at
    }

    /// Time since the member started leaving, left or failed.
    fn time_since_departure(&self, now: Instant) -> Duration {
        let departed_at = self
            .departure
            .as_ref()
            .map(|departure| departure.status_change.at);
        departed_at.map_or(Duration::ZERO, |departed_at| {
            now.saturating_duration_since(departed_at)
        })
    }

    fn set_alive(&mut self, now: Instant) {
        self.member.status = MemberStatus::Alive;
        self.alive_since = now;
        self.departure = None;
    }

    /// Records that the member is leaving, has left or has failed.
    fn set_departure(&mut self, departed_at: Instant, reported_by: Option<NodeName>) {
        let status_change = StatusChange {
            at: departed_at,
            reported_by,
            reason: None,
        };
        let pruned_at = self.pruned_at();
        self.departure = Some(Box::new(Departure {
            status_change,
            pruned_at,
        }));
    }
}

/// The latest intent about a node that is not a member. An entry of kind `Intent::Prune` is a tombstone.
///
/// Intents are broadcast separately and can overtake alive messages. Buffering the latest intent per node gives a
/// member that appears later the right status and Lamport time, and keeps duplicate intents from being rebroadcast
/// (`recentIntents` in `serf/serf.go`).
#[derive(Debug, Clone, Copy)]
struct BufferedIntent {
    kind: Intent,
    /// The Lamport time of the prune, if the node was running then and has not failed or left since.
    pruned_alive_ltime: Option<u64>,
    ltime: u64,
    recorded_at: Instant,
}

impl BufferedIntent {
    const fn new(recorded_at: Instant, kind: Intent, ltime: u64) -> Self {
        Self {
            kind,
            pruned_alive_ltime: None,
            ltime,
            recorded_at,
        }
    }

    /// Whether the node was pruned while running, and so recently that its next join intent may be only a
    /// refutation.
    fn may_be_refuting_prune(&self, now: Instant) -> bool {
        self.pruned_alive_ltime.is_some() && now < self.recorded_at + PRUNE_REFUTATION_WINDOW
    }
}

/// All known members, plus buffered intents and tombstones for non-members.
///
/// The list is driven by the gossip layer's reports (`handle_alive`, `handle_update`, `handle_departure`), by intents
/// (`handle_intent`) and by periodic calls to `reap`. The resulting member events are returned by `poll_event`.
#[derive(Debug)]
pub struct MemberList {
    local_name: NodeName,
    /// The local node as it was at startup. Serves only as a fallback, so that `local` cannot panic.
    initial_local_member: Member,
    /// Whether the local node is leaving. If not, it refutes leave intents about itself.
    pub is_leaving: bool,
    members: BTreeMap<NodeName, MemberEntry>,
    /// The latest intent or tombstone of each non-member. Keyed by name hash, because spoofed names can be long.
    buffered_intents: HashMap<u64, BufferedIntent>,
    /// [`INTENT_CAPACITY_MIN`], or less under a small memory budget.
    intent_capacity_min: usize,
    hasher: RandomState,
    /// The Lamport clock that orders intents.
    pub clock: LamportClock,
    /// Number of failed members.
    pub failed_count: usize,
    /// Number of left members.
    pub left_count: usize,
    /// Incremented by every change that is visible to clients.
    pub version: u64,
    events: VecDeque<(MemberEvent, MemberEventCause)>,
}

impl MemberList {
    /// Creates a list that contains only the local node.
    pub fn new(now: Instant, local_member: Member) -> Self {
        let mut member_list = Self {
            local_name: local_member.name.clone(),
            initial_local_member: local_member.clone(),
            is_leaving: false,
            members: BTreeMap::new(),
            buffered_intents: HashMap::new(),
            intent_capacity_min: INTENT_CAPACITY_MIN,
            hasher: RandomState::new(),
            clock: LamportClock::default(),
            failed_count: 0,
            left_count: 0,
            version: 0,
            events: VecDeque::new(),
        };
        member_list.insert_member(now, local_member, 0);
        member_list
    }

    /// The local node's entry in the list.
    pub fn local(&self) -> &Member {
        // The local node is always a member.
        self.get(&self.local_name)
            .unwrap_or(&self.initial_local_member)
    }

    /// The local node's name, which never changes.
    pub const fn local_name(&self) -> &NodeName {
        &self.local_name
    }

    /// Looks up a member of any status by name.
    pub fn get(&self, name: &str) -> Option<&Member> {
        self.members.get(name).map(|entry| &entry.member)
    }

    /// Whether `name` is a remote member that is alive at this address.
    pub fn has_live_peer_at(&self, name: &str, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        let is_alive_at_ip =
            |member: &Member| member.status == MemberStatus::Alive && member.addr == ip;
        *name != *self.local_name && self.get(name).is_some_and(is_alive_at_ip)
    }

    /// Whether a member of any status has this name and address.
    pub fn has_member_at(&self, name: &str, addr: SocketAddr) -> bool {
        self.get(name)
            .is_some_and(|member| member.socket_addr() == addr)
    }

    /// Number of pruned nodes that still have a tombstone.
    pub fn tombstone_count(&self) -> usize {
        let intents = self.buffered_intents.values();
        intents
            .filter(|buffered| buffered.kind == Intent::Prune)
            .count()
    }

    /// Number of non-members with a buffered intent or a tombstone.
    pub fn buffered_intent_count(&self) -> usize {
        self.buffered_intents.len()
    }

    /// Filters `reconnect_targets` down to the nodes that are not in the member list. These are the nodes from the
    /// snapshot that have not rejoined.
    pub fn filter_non_members<'a>(
        &'a self,
        reconnect_targets: impl Iterator<Item = &'a NodeName>,
    ) -> impl Iterator<Item = &'a NodeName> {
        reconnect_targets.filter(|name| !self.members.contains_key(&***name))
    }

    /// All members, sorted by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Member> {
        self.members.values().map(|entry| &entry.member)
    }

    /// The members with this status.
    pub fn iter_with_status(&self, status: MemberStatus) -> impl Iterator<Item = &Member> {
        self.iter().filter(move |member| member.status == status)
    }

    /// All members, each with the Lamport time of the last intent that was applied to it.
    pub fn iter_with_status_ltimes(&self) -> impl Iterator<Item = (&Member, u64)> {
        let entries = self.members.values();
        entries.map(|entry| (&entry.member, entry.status_ltime))
    }

    /// The Lamport time of the last intent that was applied to a member.
    pub fn status_ltime(&self, name: &str) -> Option<u64> {
        Some(self.members.get(name)?.status_ltime)
    }

    /// Number of members of any status.
    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    /// Number of members that are neither failed nor left.
    pub fn active_count(&self) -> usize {
        self.member_count() - self.failed_count - self.left_count
    }

    /// Whether any remote member is alive.
    pub fn has_live_peer(&self) -> bool {
        self.any_live_peer().is_some()
    }

    /// Any remote member that is alive.
    pub fn any_live_peer(&self) -> Option<&Member> {
        let mut alive_members = self.iter_with_status(MemberStatus::Alive);
        alive_members.find(|member| *member.name != *self.local_name)
    }

    /// Returns the next member event and its cause.
    pub fn poll_event(&mut self) -> Option<(MemberEvent, MemberEventCause)> {
        queue::pop_and_shrink(&mut self.events)
    }

    fn name_hash(&self, name: &str) -> u64 {
        self.hasher.hash_one(name)
    }

    fn has_tombstone(&self, name: &str) -> bool {
        let buffered = self.buffered_intents.get(&self.name_hash(name));
        buffered.is_some_and(|buffered| buffered.kind == Intent::Prune)
    }

    /// Whether the named node was pruned while running, and has not failed or left since.
    pub fn was_pruned_alive(&self, name: &str) -> bool {
        let buffered = self.buffered_intents.get(&self.name_hash(name));
        buffered.is_some_and(|buffered| buffered.pruned_alive_ltime.is_some())
    }

    /// Whether the named node was pruned recently enough to still be refuting the prune.
    pub fn may_be_refuting_prune(&self, now: Instant, name: &str) -> bool {
        let buffered = self.buffered_intents.get(&self.name_hash(name));
        buffered.is_some_and(|buffered| buffered.may_be_refuting_prune(now))
    }

    /// Records that a pruned node has failed or left, so that a later ack readmits it.
    fn mark_pruned_node_departed(&mut self, name: &str) {
        let name_hash = self.name_hash(name);
        if let Some(buffered) = self.buffered_intents.get_mut(&name_hash) {
            buffered.pruned_alive_ltime = None;
        }
    }

    /// Handles a node that joined or rejoined, and applies any intent that arrived ahead of it.
    pub fn handle_alive(&mut self, now: Instant, node: Member) -> AliveOutcome {
        if self.has_tombstone(&node.name) {
            return AliveOutcome::Tombstoned;
        }
        if let Some(entry) = self.members.get_mut(&node.name) {
            let old_status = entry.member.status;
            entry.member = node;
            entry.set_alive(now);
            let member = entry.member.clone();
            self.record_member_event(
                MemberEventKind::Join,
                member,
                Some(old_status),
                MemberEventCause::Observed,
            );
            return AliveOutcome::Admitted;
        }
        match self.buffered_intents.remove(&self.name_hash(&node.name)) {
            Some(buffered) if buffered.kind == Intent::Leave => {
                let leaving_member = node.with_status(MemberStatus::Leaving);
                self.insert_member(now, leaving_member, buffered.ltime);
            }
            buffered => {
                self.insert_member(now, node, buffered.map_or(0, |buffered| buffered.ltime))
            }
        }
        AliveOutcome::Admitted
    }

    /// Handles a change of a node's tags or address.
    ///
    /// A new address is reported as a departure from the old address followed by a join, because handlers add and
    /// remove addresses on those events and usually ignore updates. The member's status does not change.
    pub fn handle_update(&mut self, node: Member) {
        let Some(entry) = self.members.get_mut(&node.name) else {
            return;
        };
        let status = entry.member.status;
        let old_member = std::mem::replace(&mut entry.member, node.with_status(status));
        let member = entry.member.clone();
        if old_member.socket_addr() == member.socket_addr() {
            return self.record_member_event(
                MemberEventKind::Update,
                member,
                Some(status),
                MemberEventCause::Observed,
            );
        }
        let old_member = old_member.with_status(MemberStatus::Failed);
        self.record_member_event(
            MemberEventKind::Failed,
            old_member,
            Some(status),
            MemberEventCause::AddressChange,
        );
        let old_status = Some(MemberStatus::Failed);
        self.record_member_event(
            MemberEventKind::Join,
            member,
            old_status,
            MemberEventCause::AddressChange,
        );
    }

    /// Handles a node that has left or failed. `reported_by` is the node that declared the departure, if known.
    pub fn handle_departure(
        &mut self,
        now: Instant,
        name: &str,
        has_left: bool,
        reported_by: Option<NodeName>,
    ) {
        let Some(entry) = self.members.get_mut(name) else {
            return self.mark_pruned_node_departed(name);
        };
        let old_status = entry.member.status;
        let (status, kind) = match (old_status, has_left) {
            (MemberStatus::Leaving, _) | (MemberStatus::Alive, true) => {
                (MemberStatus::Left, MemberEventKind::Leave)
            }
            (MemberStatus::Alive, false) => (MemberStatus::Failed, MemberEventKind::Failed),
            (MemberStatus::None | MemberStatus::Left | MemberStatus::Failed, _) => return,
        };
        entry.member.status = status;
        entry.set_departure(now, reported_by);
        let member = entry.member.clone();
        self.record_member_event(kind, member, Some(old_status), MemberEventCause::Observed);
    }

    /// When a member entered its current status, and which node reported the change. The `reason` field is left for
    /// the caller to fill in.
    pub fn last_status_change(&self, name: &str) -> Option<StatusChange> {
        let entry = self.members.get(name)?;
        let departure = entry.departure.as_ref();
        let alive_status = || StatusChange {
            at: entry.alive_since,
            reported_by: None,
            reason: None,
        };
        Some(departure.map_or_else(alive_status, |departure| departure.status_change.clone()))
    }

    /// Removes a node that the gossip layer has evicted.
    pub fn evict(&mut self, name: &str) {
        if *name != *self.local_name {
            self.remove_member(name, MemberEventCause::Observed);
            self.mark_pruned_node_departed(name);
        }
    }

    /// Clears the tombstone of a node that has acked a ping, unless the node has been running since the prune.
    /// Returns whether a tombstone was cleared.
    pub fn clear_tombstone_on_ack(&mut self, name: &str) -> bool {
        let should_clear = self.has_tombstone(name) && !self.was_pruned_alive(name);
        let name_hash = self.name_hash(name);
        if should_clear && let Some(buffered) = self.buffered_intents.get_mut(&name_hash) {
            // Keep the Lamport time, because copies of the prune may still arrive from other nodes.
            buffered.kind = Intent::Join;
        }
        should_clear
    }

    /// Applies a join or leave intent about the node `name`, unless the intent is stale. The sender is either that
    /// node, or another node that is forcing it to leave.
    pub fn handle_intent(
        &mut self,
        now: Instant,
        name: &str,
        ltime: u64,
        intent: Intent,
    ) -> IntentOutcome {
        if !self.clock.is_plausible(ltime) {
            return IntentOutcome::Ignore;
        }
        self.clock.witness(ltime);
        let is_local = *name == *self.local_name;
        let Some(entry) = self.members.get_mut(name) else {
            return self.buffer_intent(now, name, intent, ltime);
        };
        let must_refute = is_local && intent == Intent::Leave && !self.is_leaving;
        // On a tie, a join beats a leave. A node's own leave is always later than its join, so a tied leave comes
        // from another node. Breaking ties by arrival order would make nodes disagree.
        let is_join = matches!(intent, Intent::Join | Intent::JoinOrRefute);
        let wins_tie = must_refute || is_join && entry.member.status == MemberStatus::Leaving;
        if ltime < entry.status_ltime || ltime == entry.status_ltime && !wins_tie {
            return IntentOutcome::Ignore;
        }
        if must_refute {
            return IntentOutcome::Refute;
        }
        // Stored even if the status does not change; otherwise two leave intents with different times would circulate
        // forever.
        entry.status_ltime = ltime;
        if is_local && intent == Intent::Prune && !self.is_leaving {
            return IntentOutcome::LocalPruned;
        }
        match (intent, entry.member.status) {
            // A refutation does not cancel a pending prune; only a new join does.
            (Intent::JoinOrRefute, MemberStatus::Leaving) if entry.pruned_at().is_some() => {}
            (Intent::Join | Intent::JoinOrRefute, MemberStatus::Leaving) => {
                entry.set_alive(now);
                self.version += 1;
            }
            // A live member skips the leaving status, so that it is pruned immediately below.
            (Intent::Prune, MemberStatus::Alive) if !is_local => {}
            (Intent::Leave | Intent::Prune, MemberStatus::Alive) => {
                entry.member.status = MemberStatus::Leaving;
                entry.set_departure(now, None);
                self.version += 1;
            }
            (Intent::Leave | Intent::Prune, old_status @ MemberStatus::Failed) => {
                entry.member.status = MemberStatus::Left;
                let member = entry.member.clone();
                self.record_member_event(
                    MemberEventKind::Leave,
                    member,
                    Some(old_status),
                    MemberEventCause::Forced,
                );
            }
            _ => {}
        }
        if intent == Intent::Prune && !is_local {
            self.prune(now, name);
        }
        IntentOutcome::Rebroadcast
    }

    fn remove_member(&mut self, name: &str, cause: MemberEventCause) -> Option<MemberEntry> {
        let entry = self.members.remove(name)?;
        let old_status = Some(entry.member.status);
        self.record_member_event(
            MemberEventKind::Reap,
            entry.member.clone(),
            old_status,
            cause,
        );
        Some(entry)
    }

    /// Buffers an intent about a non-member. If the buffer is full, the intent is ignored, because rebroadcasting an
    /// intent without remembering it would make it circulate forever.
    fn buffer_intent(
        &mut self,
        now: Instant,
        name: &str,
        intent: Intent,
        ltime: u64,
    ) -> IntentOutcome {
        let name_hash = self.name_hash(name);
        let has_capacity = self.has_intent_capacity();
        let existing = self.buffered_intents.get(&name_hash);
        let is_stale = |existing: &BufferedIntent| {
            if let (Intent::Join, Some(prune_ltime)) = (intent, existing.pruned_alive_ltime) {
                // A new join only has to be as recent as the prune. The tombstone's `ltime` may be later, because a
                // refutation that arrived first has advanced it.
                return ltime < prune_ltime;
            }
            // As with members, a join wins a tie against a leave. A `JoinOrRefute` intent does not win a tie
            // against a tombstone. The tombstone may have taken its time from that same refutation, and a duplicate
            // of the refutation would then clear it.
            let wins_tie = match intent {
                Intent::Join => existing.kind != Intent::Join,
                Intent::JoinOrRefute => existing.kind == Intent::Leave,
                Intent::Leave | Intent::Prune => false,
            };
            ltime < existing.ltime || ltime == existing.ltime && !wins_tie
        };
        if existing.map_or(!has_capacity, is_stale) {
            return IntentOutcome::Ignore;
        }
        // A refutation of the prune advances the tombstone's time, but does not readmit the node.
        let buffered = match (intent, existing) {
            (Intent::JoinOrRefute, Some(existing)) if existing.may_be_refuting_prune(now) => {
                BufferedIntent { ltime, ..*existing }
            }
            // A later leave or prune renews a tombstone instead of replacing it.
            (Intent::Leave | Intent::Prune, Some(existing)) if existing.kind == Intent::Prune => {
                BufferedIntent {
                    ltime,
                    recorded_at: now,
                    pruned_alive_ltime: existing.pruned_alive_ltime.map(|_| ltime),
                    ..*existing
                }
            }
            (Intent::Join | Intent::JoinOrRefute, _) => {
                let existing_ltime = existing.map_or(0, |existing| existing.ltime);
                BufferedIntent::new(now, Intent::Join, ltime.max(existing_ltime))
            }
            _ => BufferedIntent::new(now, Intent::Leave, ltime),
        };
        self.buffered_intents.insert(name_hash, buffered);
        IntentOutcome::Rebroadcast
    }

    /// Lowers the minimum capacity for buffered intents and tombstones, to fit a small memory budget. Values above
    /// the default have no effect.
    pub fn set_intent_capacity_min(&mut self, capacity_min: usize) {
        self.intent_capacity_min = capacity_min.min(INTENT_CAPACITY_MIN);
    }

    fn has_intent_capacity(&self) -> bool {
        self.buffered_intents.len() < self.intent_capacity_min.max(2 * self.members.len())
    }

    fn insert_member(&mut self, now: Instant, member: Member, status_ltime: u64) {
        let mut entry = MemberEntry {
            member: member.clone(),
            status_ltime,
            alive_since: now,
            departure: None,
        };
        if member.status == MemberStatus::Leaving {
            entry.set_departure(now, None);
        }
        self.members.insert(member.name.clone(), entry);
        self.record_member_event(
            MemberEventKind::Join,
            member,
            None,
            MemberEventCause::Observed,
        );
    }

    /// Queues a member event, and updates the version and the failed and left counts. `old_status` is `None` for a
    /// new member.
    fn record_member_event(
        &mut self,
        kind: MemberEventKind,
        member: Member,
        old_status: Option<MemberStatus>,
        cause: MemberEventCause,
    ) {
        let new_status = (kind != MemberEventKind::Reap).then_some(member.status);
        for (status, count) in [
            (MemberStatus::Failed, &mut self.failed_count),
            (MemberStatus::Left, &mut self.left_count),
        ] {
            *count += usize::from(new_status == Some(status));
            *count -= usize::from(old_status == Some(status));
        }
        self.version += 1;
        let members = vec![member];
        self.events
            .push_back((MemberEvent { kind, members }, cause));
    }

    /// Reaps members whose timeout has elapsed, and removes expired intents and tombstones. Call this periodically.
    pub fn reap(&mut self, now: Instant, config: &SerfConfig) -> ReapOutcome {
        let (failed_member_timeout, left_member_timeout) =
            (config.reconnect_timeout, config.tombstone_timeout);
        let prune_delay = config.broadcast_timeout + LEAVE_PROPAGATE_DELAY;
        let timeout_override = config.reconnect_timeout_override.as_deref();
        let is_expired = |entry: &MemberEntry, default_timeout| {
            let member = &entry.member;
            let timeout = timeout_override.map_or(default_timeout, |policy| {
                policy.reconnect_timeout(member, default_timeout)
            });
            entry.time_since_departure(now) > timeout
        };
        let mut expired_members = Vec::new();
        let is_not_alive = |entry: &MemberEntry| entry.member.status != MemberStatus::Alive;
        let entries = self.members.iter_mut();
        for (name, entry) in
            entries.filter(|(name, entry)| is_not_alive(entry) && **name != self.local_name)
        {
            let is_prune_due = entry
                .pruned_at()
                .is_some_and(|pruned_at| pruned_at + prune_delay <= now);
            let should_reap = match entry.member.status {
                MemberStatus::Failed => is_expired(entry, failed_member_timeout),
                MemberStatus::Left => is_prune_due || is_expired(entry, left_member_timeout),
                MemberStatus::Leaving => {
                    // The member is still alive long after the leave intent, so it evidently missed the intent and
                    // is not leaving.
                    if entry.pruned_at().is_none()
                        && entry.time_since_departure(now) >= LEAVING_DURATION_MAX
                    {
                        entry.set_alive(now);
                        self.version += 1;
                    }
                    is_prune_due
                }
                MemberStatus::Alive | MemberStatus::None => false,
            };
            if should_reap {
                expired_members.push((name.clone(), entry.pruned_at().is_some()));
                if expired_members.len() == MEMBER_EVENTS_PER_ITERATION_MAX {
                    break;
                }
            }
        }
        let outcome = if expired_members.len() == MEMBER_EVENTS_PER_ITERATION_MAX {
            ReapOutcome::BatchFull
        } else {
            ReapOutcome::Complete
        };
        for (name, is_pruned) in expired_members {
            if is_pruned {
                self.remove_pruned(now, &name);
            } else {
                self.remove_member(&name, MemberEventCause::Observed);
            }
        }
        self.buffered_intents.retain(|_, buffered| {
            let is_tombstone = buffered.kind == Intent::Prune;
            let ttl = if is_tombstone {
                left_member_timeout
            } else {
                BUFFERED_INTENT_TTL
            };
            now.saturating_duration_since(buffered.recorded_at) <= ttl
        });
        // Release the memory that a burst of intents has left allocated.
        if self.buffered_intents.len() < self.buffered_intents.capacity() / 4 {
            self.buffered_intents.shrink_to_fit();
        }
        outcome
    }

    /// Prunes a member: after a delay if it is leaving, and otherwise immediately.
    fn prune(&mut self, now: Instant, name: &str) {
        let Some(entry) = self.members.get_mut(name) else {
            return;
        };
        if entry.member.status != MemberStatus::Leaving {
            self.remove_pruned(now, name);
        } else if let Some(departure) = &mut entry.departure {
            departure.pruned_at = Some(now);
        }
    }

    /// Removes a pruned member, and leaves a tombstone so that other nodes cannot resurrect it.
    fn remove_pruned(&mut self, now: Instant, name: &str) {
        let Some(entry) = self.remove_member(name, MemberEventCause::Forced) else {
            return;
        };
        if self.has_intent_capacity() {
            let status = entry.member.status;
            let is_alive = matches!(status, MemberStatus::Alive | MemberStatus::Leaving);
            let tombstone = BufferedIntent {
                pruned_alive_ltime: is_alive.then_some(entry.status_ltime),
                ..BufferedIntent::new(now, Intent::Prune, entry.status_ltime)
            };
            self.buffered_intents
                .insert(self.name_hash(name), tombstone);
        }
    }
}

#[cfg(test)]
mod tests;
