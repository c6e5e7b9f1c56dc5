//! Reconnects to departed members and to [seeds](super::seed), which heals partitions and rejoins the cluster after a
//! restart.
//!
//! **Schedule.** Every *target*, a seed or a departed member, has its own [`RetrySchedule`]: exponential backoff with
//! jitter, from `probe_interval` up to `reconnect_interval`. The schedule describes the attempts of all nodes
//! together. As in Serf (`serf.go`, `reconnect`), each of `n` live nodes makes only one in `n` of the attempts.
//!
//! **Identity.** An address may have been reassigned to a node of another cluster, even one that has the same
//! encryption key. A departed member is therefore pinged by name, which only a node of that name acks, and
//! joined only after the ack. Members may also have swapped addresses, so one attempt in four also pings an address
//! that another member used before.
//!
//! **Limits.** A node sends at most [`ATTEMPTS_PER_ROUND_MAX`] attempts per round, and starts one join per round,
//! because a single push/pull reveals the rest of the cluster. The number of departed members that never acked
//! a ping is bounded, since they may be spoofed.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use log::info;
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::retry::RetrySchedule;
use super::seed::{Seed, SeedJoinOutcome};
use crate::gossip::action::{GossipAction, JoinTargetReport, ReconnectReason};
use crate::gossip::challenge::{Challenge, ChallengePurpose, PingSchedule};
use crate::gossip::context::GossipContext;
use crate::gossip::event::GossipEvent;
use crate::gossip::membership::state::Membership;
use crate::model::NodeName;

/// Maximum number of departed members that a node pings in one round.
const ATTEMPTS_PER_ROUND_MAX: usize = 8;
/// Maximum average number of attempts that a node makes per `reconnect_interval`. A Serf agent makes one TCP
/// connection attempt per interval, which takes more packets than this once the SYN retransmissions are counted.
const ATTEMPTS_PER_INTERVAL_MAX: f64 = 4.0;
/// Fraction of the attempts that also try another member's former address.
const ALTERNATE_ADDR_PROBABILITY: f64 = 0.25;
/// Maximum number of former addresses of rejoined members that are kept for these attempts.
const VACATED_ADDRS_MAX: usize = 8;
/// Lower bound of the capacity for unverified departed members, which never acked a ping. The capacity is the larger
/// of this value and twice the number of verified members.
const UNVERIFIED_CAPACITY_MIN: usize = 512;

/// When that capacity is exceeded, `capacity / EVICTION_BATCH_DIVISOR` members are evicted together.
const EVICTION_BATCH_DIVISOR: usize = 8;

/// Why a node is not a live member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DepartureKind {
    /// The member has failed.
    Failed,
    /// The member has left gracefully.
    Left,
    /// The node is listed in the snapshot, and has not rejoined since this node started. It counts as verified.
    MissingPeer,
}

/// A member that failed or left, or a node from the snapshot that has not rejoined yet.
#[derive(Debug)]
struct DepartedMember {
    addr: SocketAddr,
    departed_at: Instant,
    /// The retry schedule; `None` if the member left gracefully. Such a member has to rejoin by itself, and is
    /// tracked only for the limit on unverified members.
    retry: Option<RetrySchedule>,
    /// Whether the member ever acked a ping from this node, or is listed in the snapshot.
    is_verified: bool,
    /// Whether the member failed without acking a ping since it was last reported alive. Such a member may be
    /// able to send but not to receive.
    is_unresponsive: bool,
}

/// Tracks the seeds and departed members that this node tries to reconnect to, and schedules the attempts.
#[derive(Debug)]
pub(crate) struct Reconnector {
    seeds: Vec<Seed>,
    departed: BTreeMap<NodeName, DepartedMember>,
    /// Number of entries in `departed` that are not verified.
    unverified_count: usize,
    /// Former addresses of members that rejoined at another address, oldest first.
    vacated_addrs: VecDeque<SocketAddr>,
    next_round_at: Option<Instant>,
    /// No round starts before this time.
    earliest_round_at: Instant,
    /// Whether the next round restarts all schedules.
    is_restart_pending: bool,
    /// The earliest time at which [`handle_ping_from_non_member`](Self::handle_ping_from_non_member) may ping another
    /// sender.
    next_ping_back_at: Instant,
    is_stopped: bool,
}

/// Adding and removing targets.
impl Reconnector {
    pub(crate) fn new(cx: &mut GossipContext, seeds: &[String]) -> Self {
        let seeds: Vec<Seed> = seeds.iter().map(|address| Seed::new(cx, address)).collect();
        Self {
            next_round_at: seeds.iter().map(|seed| seed.retry.deadline()).min(),
            seeds,
            departed: BTreeMap::new(),
            unverified_count: 0,
            vacated_addrs: VecDeque::new(),
            earliest_round_at: cx.now,
            is_restart_pending: false,
            next_ping_back_at: cx.now,
            is_stopped: false,
        }
    }

    /// Whether no seed leads to another node than this one. This is true without seeds.
    pub(crate) fn are_seeds_local(&self) -> bool {
        self.seeds.iter().all(|seed| seed.is_local)
    }

    /// Drops all targets and accepts no new ones, because this node is leaving.
    pub(crate) fn stop(&mut self) {
        self.is_stopped = true;
        self.seeds = Vec::new();
        self.departed = BTreeMap::new();
        self.unverified_count = 0;
        self.next_round_at = None;
    }

    /// The departed members that this node tries to reconnect to.
    pub(crate) fn targets(&self) -> impl Iterator<Item = &NodeName> {
        let departed = self.departed.iter();
        departed.filter_map(|(name, member)| member.retry.as_ref().map(|_| name))
    }

    /// The departed member of this name, unless it left gracefully.
    fn target(&self, name: &str) -> Option<&DepartedMember> {
        let member = self.departed.get(name)?;
        member.retry.as_ref().map(|_| member)
    }

    /// The last known address of a member that this node tries to reconnect to.
    pub(crate) fn target_addr(&self, name: &str) -> Option<SocketAddr> {
        self.target(name).map(|member| member.addr)
    }

    /// The address of a member that failed without acking a ping since it was last reported alive.
    pub(crate) fn unresponsive_addr(&self, name: &str) -> Option<SocketAddr> {
        let member = self.target(name)?;
        member.is_unresponsive.then_some(member.addr)
    }

    /// Tracks a departed member until it rejoins or is [removed](Self::remove). A member that left gracefully is not
    /// contacted, unless it is a seed.
    pub(crate) fn handle_departed(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        (name, addr): (NodeName, SocketAddr),
        departure: DepartureKind,
    ) {
        if self.is_stopped {
            return;
        }
        // Retry a seed promptly if this node is now alone, or if the member was found at that seed.
        for seed in &mut self.seeds {
            if members.live_peer_count == 0 || seed.has_member(&name) {
                seed.retry = RetrySchedule::new(cx);
            }
        }
        let is_missing_peer = departure == DepartureKind::MissingPeer;
        let member = DepartedMember {
            addr,
            departed_at: cx.now,
            retry: (departure != DepartureKind::Left).then(|| RetrySchedule::new(cx)),
            is_verified: is_missing_peer || members.is_verified(&name),
            is_unresponsive: !is_missing_peer && members.is_alive_unconfirmed(&name),
        };
        self.remove(&name);
        self.unverified_count += usize::from(!member.is_verified);
        self.departed.insert(name, member);
        self.evict_unverified(cx, members);
        self.schedule_round(cx.now);
    }

    /// Evicts the oldest unverified members if there are too many.
    fn evict_unverified(&mut self, cx: &mut GossipContext, members: &Membership) {
        let verified_count = members.nodes.len() - members.nodes.unverified_count();
        let capacity = UNVERIFIED_CAPACITY_MIN.max(2 * verified_count);
        if self.unverified_count <= capacity {
            return;
        }
        let candidates = self
            .departed
            .iter()
            .filter(|(_, member)| !member.is_verified);
        let mut oldest: Vec<_> = candidates
            .map(|(name, member)| (member.departed_at, name.clone()))
            .collect();
        oldest.sort();
        // Evicting in batches amortizes the scan under a flood of spoofed members.
        oldest.truncate(capacity / EVICTION_BATCH_DIVISOR);
        for (_, name) in oldest {
            self.remove(&name);
            cx.emit(GossipEvent::UnverifiedEvicted(name));
        }
    }

    /// Stops reconnecting to a departed member. Returns its last known address.
    pub(crate) fn remove(&mut self, name: &str) -> Option<SocketAddr> {
        let member = self.departed.remove(name)?;
        self.unverified_count -= usize::from(!member.is_verified);
        Some(member.addr)
    }

    /// Handles a member that joined or rejoined at `addr`.
    pub(crate) fn handle_alive(
        &mut self,
        cx: &mut GossipContext,
        name: &NodeName,
        addr: SocketAddr,
    ) {
        if let Some(former_addr) = self.remove(name).filter(|former_addr| *former_addr != addr) {
            if self.vacated_addrs.len() == VACATED_ADDRS_MAX {
                self.vacated_addrs.pop_front();
            }
            self.vacated_addrs.push_back(former_addr);
        }
        for seed in &mut self.seeds {
            seed.handle_alive(cx, name, addr);
        }
    }

    /// Restarts all schedules, because this node was suspended or its network changed.
    pub(crate) fn restart_schedules(&mut self, now: Instant) {
        if self.next_round_at.is_some() {
            self.is_restart_pending = true;
            self.schedule_round(now);
        }
    }

    /// Schedules a round for `deadline`, or as soon after it as the rate limit allows, unless an earlier round is
    /// scheduled.
    fn schedule_round(&mut self, deadline: Instant) {
        let deadline = deadline.max(self.earliest_round_at);
        self.next_round_at = Some(
            self.next_round_at
                .map_or(deadline, |round_at| round_at.min(deadline)),
        );
    }

    fn retries_mut(&mut self) -> impl Iterator<Item = &mut RetrySchedule> {
        let departed = self.departed.iter_mut();
        let departed = departed.filter_map(|(_, member)| member.retry.as_mut());
        departed.chain(self.seeds.iter_mut().map(|seed| &mut seed.retry))
    }
}

/// Running reconnect rounds.
impl Reconnector {
    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.next_round_at
    }

    /// Runs a round: makes the attempts that are due.
    pub(crate) fn handle_timeout(&mut self, cx: &mut GossipContext, members: &Membership) {
        if std::mem::take(&mut self.is_restart_pending) {
            self.retries_mut()
                .for_each(|retry| *retry = RetrySchedule::new(cx));
        }
        let live_count = members.live_peer_count + 1;
        let backoff_max = cx.timing.reconnect_interval;
        for seed in &mut self.seeds {
            if seed.retry.poll_attempt_ready(cx, live_count, backoff_max) {
                seed.retry.record_attempt(cx, backoff_max);
                seed.start_attempt(cx, members);
            }
        }
        self.ping_departed(cx, members, live_count);
        self.earliest_round_at = cx.now + round_interval(cx);
        self.next_round_at = None;
        if let Some(deadline) = self.retries_mut().map(|retry| retry.deadline()).min() {
            self.schedule_round(deadline);
        }
    }

    /// Pings a random sample of the departed members whose attempt is due.
    fn ping_departed(&mut self, cx: &mut GossipContext, members: &Membership, live_count: usize) {
        let backoff_max = self.departed_backoff_max(cx, live_count);
        let mut ready_targets = Vec::new();
        for (name, member) in self.departed.iter_mut() {
            if let Some(retry) = &mut member.retry
                && retry.poll_attempt_ready(cx, live_count, backoff_max)
            {
                ready_targets.push((name, member.addr, retry));
            }
        }
        // Targets that are not sampled stay ready for the next round. Sampling keeps nodes that restart from the
        // same snapshot from all joining the same member.
        let mut chosen_targets = Vec::new();
        for (name, addr, retry) in ready_targets
            .into_iter()
            .sample(&mut cx.rng, ATTEMPTS_PER_ROUND_MAX)
        {
            retry.record_attempt(cx, backoff_max);
            chosen_targets.push((name.clone(), addr));
        }
        for (name, addr) in chosen_targets {
            // If an alive member has the address now, the departed member can only be elsewhere.
            let is_reassigned = members.has_alive_member_at(addr);
            if (is_reassigned || cx.rng.random_bool(ALTERNATE_ADDR_PROBABILITY))
                && let Some(alternate_addr) = self.pick_alternate_addr(cx, addr)
                && !members.has_alive_member_at(alternate_addr)
            {
                ping_by_name(cx, members, name.clone(), alternate_addr);
            }
            if !is_reassigned {
                ping_by_name(cx, members, name, addr);
            }
        }
    }

    /// The longest delay between attempts for a departed member.
    ///
    /// This is `reconnect_interval`, stretched if there are so many targets that a node would exceed
    /// [`ATTEMPTS_PER_INTERVAL_MAX`]. A node that is alone sends no probes, so it always uses the full rate: with few
    /// targets, its delay is shorter than `reconnect_interval`, and it reconnects sooner when its network comes back.
    fn departed_backoff_max(&self, cx: &GossipContext, live_count: usize) -> Duration {
        let load = self.targets().count() as f64 / (live_count as f64 * ATTEMPTS_PER_INTERVAL_MAX);
        let scale = if live_count == 1 { load } else { load.max(1.0) };
        cx.timing.reconnect_interval.mul_f64(scale)
    }

    /// Picks a random address other than `excluded_addr` that a member used before.
    fn pick_alternate_addr(
        &self,
        cx: &mut GossipContext,
        excluded_addr: SocketAddr,
    ) -> Option<SocketAddr> {
        let departed = self.departed.values();
        let targets = departed.filter(|member| member.retry.is_some());
        let addrs = targets.map(|member| member.addr);
        let addrs = addrs.chain(self.vacated_addrs.iter().copied());
        let addrs: Vec<SocketAddr> = addrs.filter(|addr| *addr != excluded_addr).collect();
        addrs.into_iter().choose(&mut cx.rng)
    }

    /// Handles a ping from a node that is not in the membership table. If this node is alone, the sender probably
    /// knows this node from before a restart, so the sender is pinged back and joined like a departed member.
    pub(crate) fn handle_ping_from_non_member(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        name: &str,
        addr: SocketAddr,
    ) {
        // Anyone can spoof a ping, so a ping in the name of a reconnect target must not redirect attempts to another
        // address.
        let is_unknown_sender = !name.is_empty() && self.target(name).is_none();
        if members.live_peer_count == 0
            && is_unknown_sender
            && !self.is_stopped
            && self.next_ping_back_at <= cx.now
        {
            self.next_ping_back_at = cx.now + round_interval(cx);
            ping_by_name(cx, members, name.into(), addr);
        }
    }
}

/// Handling acks and join results.
impl Reconnector {
    /// Joins a node that has acked a ping by name. The other pings are canceled, because one join reveals the
    /// whole cluster.
    pub(crate) fn handle_ack(cx: &mut GossipContext, name: &str, addr: SocketAddr) {
        cx.challenges
            .cancel_matching(|purpose, _| matches!(purpose, ChallengePurpose::Reconnect));
        info!("serf: attempting reconnect to {name} {addr}");
        cx.queue_action(GossipAction::Join(
            ReconnectReason::Member,
            addr.to_string(),
        ));
    }

    /// Handles the result for one target of a join that the reconnector or the application started. Only a target
    /// that is a seed can lead to a new contact.
    pub(crate) fn handle_join_completed(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        report: &JoinTargetReport,
    ) -> SeedJoinOutcome {
        let Some(seed) = self
            .seeds
            .iter_mut()
            .find(|seed| seed.is_configured_as(&report.address))
        else {
            return SeedJoinOutcome::NoNewContact;
        };
        let outcome = seed.handle_join_completed(cx, members, report);
        for (name, addr) in seed.pick_ping_targets(cx, members, report) {
            ping_by_name(cx, members, name, addr);
        }
        outcome
    }
}

/// Sends a ping that only a node of this name acks. An ack leads to [`Reconnector::handle_ack`].
fn ping_by_name(cx: &mut GossipContext, members: &Membership, name: NodeName, addr: SocketAddr) {
    let challenge = Challenge {
        purpose: ChallengePurpose::Reconnect,
        name: name.clone(),
        addr,
    };
    let expiry = cx.now + 2 * cx.timing.probe_interval;
    if let Some(nonce) = cx.register_challenge(challenge, PingSchedule::Once { expiry }) {
        // The receiver may belong to another cluster, so no broadcasts are piggybacked.
        cx.send_without_rumors(addr, &members.encode_ping(nonce, &name));
    }
}

/// Shortest time between two rounds.
const fn round_interval(cx: &GossipContext) -> Duration {
    cx.timing.probe_timeout
}

#[cfg(test)]
mod tests;
