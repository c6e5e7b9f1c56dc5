//! Reconnects to departed members and to [seeds](super::seed), which heals partitions and rejoins the cluster after a restart.
//!
//! **Schedule.** Every target has its own [`Retry`]: exponential backoff with jitter, from `probe_interval` up to
//! `reconnect_interval`. The schedule sets the rate for the whole cluster. As in Serf (`serf.go`, `reconnect`), each of `n` live
//! nodes makes only one in `n` of the attempts.
//!
//! **Identity.** An address may have been reassigned to a node of another cluster, even one that has the same encryption key. A
//! departed member is therefore pinged by name, which only a node of that name acknowledges, and joined only after the ack. Members
//! may also have swapped addresses, so one attempt in four also pings an address that another member used before.
//!
//! **Limits.** A node sends at most [`ATTEMPTS_PER_ROUND`] attempts per round, and starts one join per round, because a single
//! push/pull reveals the rest of the cluster. The number of departed members that never acknowledged a ping is bounded, since they
//! may be spoofed.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use log::info;
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::retry::Retry;
use super::seed::Seed;
use crate::gossip::action::{Action, JoinEntry, Rejoin};
use crate::gossip::challenge::{Challenge, Goal, Schedule};
use crate::gossip::context::Context;
use crate::gossip::event::GossipEvent;
use crate::gossip::membership::state::Members;
use crate::model::NodeName;
use crate::util::sort;

/// Most departed members that a node pings in one round.
const ATTEMPTS_PER_ROUND: usize = 8;
/// A node's long-run budget of attempts per `reconnect_interval`. This is fewer packets than the single TCP connection attempt of a
/// Serf agent, with its retransmissions.
const ATTEMPTS_PER_INTERVAL: f64 = 4.0;
/// Fraction of the attempts that also try another member's former address.
const GUESS_PROBABILITY: f64 = 0.25;
/// Most former addresses of returned members that are kept for these attempts.
const VACATED_MAX: usize = 8;
/// Most unverified departed members in a small cluster. A larger cluster keeps twice the number of its verified members.
const UNVERIFIED_MIN: usize = 512;

/// A member that failed or left, or a node from the snapshot that has not rejoined yet.
#[derive(Debug)]
struct Departed {
    addr: SocketAddr,
    since: Instant,
    /// `None` if the member left. It then has to rejoin by itself, and only counts toward the limit on unverified members.
    retry: Option<Retry>,
    /// Whether the member ever acknowledged a ping from this node, or is listed in the snapshot.
    verified: bool,
    /// Whether the member failed without acknowledging a ping since it was last reported alive. It may be able to send only.
    unresponsive: bool,
}

/// The nodes that this node tries to reconnect to.
#[derive(Debug)]
pub(crate) struct Reconnect {
    seeds: Vec<Seed>,
    departed: BTreeMap<NodeName, Departed>,
    /// Number of entries in `departed` that are not verified.
    unverified: usize,
    /// Former addresses of members that returned at another address, oldest first.
    vacated: VecDeque<SocketAddr>,
    next_round: Option<Instant>,
    /// No round starts before this time.
    earliest_round: Instant,
    /// Whether the next round restarts all schedules.
    restart_pending: bool,
    /// Rate limit for [`handle_unknown_pinger`](Self::handle_unknown_pinger).
    ping_back_after: Instant,
    stopped: bool,
}

/// Targets.
impl Reconnect {
    pub(crate) fn new(cx: &mut Context, seeds: &[String]) -> Self {
        let seeds: Vec<Seed> = seeds.iter().map(|entry| Seed::new(cx, entry)).collect();
        Self {
            next_round: seeds.iter().map(|seed| seed.retry.due()).min(),
            seeds,
            departed: BTreeMap::new(),
            unverified: 0,
            vacated: VecDeque::new(),
            earliest_round: cx.now,
            restart_pending: false,
            ping_back_after: cx.now,
            stopped: false,
        }
    }

    /// Drops all targets and accepts no new ones, because this node is leaving.
    pub(crate) fn stop(&mut self) {
        self.stopped = true;
        self.seeds = Vec::new();
        self.departed = BTreeMap::new();
        self.unverified = 0;
        self.next_round = None;
    }

    /// The departed members that this node tries to reconnect to.
    pub(crate) fn targets(&self) -> impl Iterator<Item = &NodeName> {
        let departed = self.departed.iter();
        departed.filter_map(|(name, member)| member.retry.as_ref().map(|_| name))
    }

    fn target(&self, name: &str) -> Option<&Departed> {
        let member = self.departed.get(name)?;
        member.retry.as_ref().map(|_| member)
    }

    /// The last known address of a member that this node tries to reconnect to.
    pub(crate) fn target_addr(&self, name: &str) -> Option<SocketAddr> {
        self.target(name).map(|member| member.addr)
    }

    /// The address of a member that failed without acknowledging a ping since it was last reported alive.
    pub(crate) fn mute_at(&self, name: &str) -> Option<SocketAddr> {
        let member = self.target(name)?;
        member.unresponsive.then_some(member.addr)
    }

    /// Records a departed member until it returns or is [forgotten](Self::forget). A member that has `left` is not contacted, unless
    /// it is a seed. `verified` overrides what the membership table says about the member.
    pub(crate) fn handle_departed(
        &mut self,
        cx: &mut Context,
        members: &Members,
        (name, addr): (NodeName, SocketAddr),
        left: bool,
        verified: Option<bool>,
    ) {
        if self.stopped {
            return;
        }
        for seed in &mut self.seeds {
            if members.peers_active == 0 || seed.has_member(&name) {
                seed.retry = Retry::new(cx);
            }
        }
        let member = Departed {
            addr,
            since: cx.now,
            retry: (!left).then(|| Retry::new(cx)),
            verified: verified.unwrap_or_else(|| members.has_answered(&name)),
            unresponsive: verified.is_none() && members.is_mute(&name),
        };
        self.forget(&name);
        self.unverified += usize::from(!member.verified);
        self.departed.insert(name, member);
        self.evict_unverified(cx, members);
        self.schedule_round(cx.now);
    }

    /// Evicts the oldest unverified members if there are too many.
    fn evict_unverified(&mut self, cx: &mut Context, members: &Members) {
        let verified = members.nodes.len() - members.nodes.unverified();
        let limit = UNVERIFIED_MIN.max(2 * verified);
        if self.unverified <= limit {
            return;
        }
        let unverified = self.departed.iter().filter(|(_, member)| !member.verified);
        let mut oldest: Vec<_> = unverified
            .map(|(name, member)| (member.since, name.clone()))
            .collect();
        sort::by(&mut oldest, Ord::cmp);
        // Evicting in batches amortizes the scan under a flood of spoofed members.
        oldest.truncate(limit / 8);
        for (_, name) in oldest {
            self.forget(&name);
            cx.emit(GossipEvent::Forgotten(name));
        }
    }

    /// Stops reconnecting to a departed member. Returns its last known address.
    pub(crate) fn forget(&mut self, name: &str) -> Option<SocketAddr> {
        let member = self.departed.remove(name)?;
        self.unverified -= usize::from(!member.verified);
        Some(member.addr)
    }

    /// Handles a member that joined or returned at `addr`.
    pub(crate) fn handle_alive(&mut self, cx: &mut Context, name: &NodeName, addr: SocketAddr) {
        if let Some(former) = self.forget(name).filter(|former| *former != addr) {
            if self.vacated.len() == VACATED_MAX {
                self.vacated.pop_front();
            }
            self.vacated.push_back(former);
        }
        for seed in &mut self.seeds {
            seed.handle_alive(cx, name, addr);
        }
    }

    /// Restarts all schedules, because this node was suspended or its network changed.
    pub(crate) fn restart(&mut self, now: Instant) {
        if self.next_round.is_some() {
            self.restart_pending = true;
            self.schedule_round(now);
        }
    }

    /// Schedules a round for `at`, or as soon after it as the rate limit allows, unless one is scheduled earlier.
    fn schedule_round(&mut self, at: Instant) {
        let at = at.max(self.earliest_round);
        self.next_round = Some(self.next_round.map_or(at, |next| next.min(at)));
    }

    fn retries(&mut self) -> impl Iterator<Item = &mut Retry> {
        let departed = self.departed.values_mut();
        let departed = departed.filter_map(|member| member.retry.as_mut());
        departed.chain(self.seeds.iter_mut().map(|seed| &mut seed.retry))
    }
}

/// Attempts.
impl Reconnect {
    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.next_round
    }

    /// Runs a round: makes the attempts that are due.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context, members: &Members) {
        if std::mem::take(&mut self.restart_pending) {
            self.retries().for_each(|retry| *retry = Retry::new(cx));
        }
        let live = members.peers_active + 1;
        let ceiling = cx.timing.reconnect_interval;
        for seed in &mut self.seeds {
            if seed.retry.poll(cx, live, ceiling) {
                seed.retry.consume(cx, ceiling);
                seed.attempt(cx, members);
            }
        }
        self.ping_departed(cx, members, live);
        self.earliest_round = cx.now + round_interval(cx);
        self.next_round = None;
        if let Some(due) = self.retries().map(|retry| retry.due()).min() {
            self.schedule_round(due);
        }
    }

    fn ping_departed(&mut self, cx: &mut Context, members: &Members, live: usize) {
        let ceiling = self.departed_ceiling(cx, live);
        let mut ready = Vec::new();
        for (name, member) in &mut self.departed {
            if let Some(retry) = &mut member.retry
                && retry.poll(cx, live, ceiling)
            {
                ready.push((name, member.addr, retry));
            }
        }
        // The remaining targets stay ready. The choice is random so that nodes with the same snapshot spread their joins.
        let mut chosen = Vec::new();
        for (name, addr, retry) in ready.into_iter().sample(&mut cx.rng, ATTEMPTS_PER_ROUND) {
            retry.consume(cx, ceiling);
            chosen.push((name.clone(), addr));
        }
        for (name, addr) in chosen {
            let is_reassigned = members.lives_at(addr);
            if (is_reassigned || cx.rng.random_bool(GUESS_PROBABILITY))
                && let Some(guess) = self.guess_addr(cx, addr)
                && !members.lives_at(guess)
            {
                ping(cx, members, name.clone(), guess);
            }
            if !is_reassigned {
                ping(cx, members, name, addr);
            }
        }
    }

    /// The backoff ceiling for departed members. It exceeds `reconnect_interval` where a node's budget requires that. A node that is
    /// alone sends no probes and spends its whole budget, so that it reconnects sooner when its network comes back.
    fn departed_ceiling(&self, cx: &Context, live: usize) -> Duration {
        let load = self.targets().count() as f64 / (live as f64 * ATTEMPTS_PER_INTERVAL);
        let scale = if live == 1 { load } else { load.max(1.0) };
        cx.timing.reconnect_interval.mul_f64(scale)
    }

    /// Picks a random address other than `except` that a member used before.
    fn guess_addr(&self, cx: &mut Context, except: SocketAddr) -> Option<SocketAddr> {
        let departed = self.departed.values();
        let targets = departed.filter(|member| member.retry.is_some());
        let addrs = targets.map(|member| member.addr);
        let addrs = addrs.chain(self.vacated.iter().copied());
        let addrs: Vec<SocketAddr> = addrs.filter(|addr| *addr != except).collect();
        addrs.into_iter().choose(&mut cx.rng)
    }

    /// Handles a ping from a node that is not in the membership table. If this node is alone, the sender probably knows it from
    /// before a restart, so it is pinged back and joined like a departed member.
    pub(crate) fn handle_unknown_pinger(
        &mut self,
        cx: &mut Context,
        members: &Members,
        name: &str,
        addr: SocketAddr,
    ) {
        // Anyone can forge a ping, so it must not redirect the search for a known name.
        let is_new = !name.is_empty() && self.target(name).is_none();
        if members.peers_active == 0 && is_new && !self.stopped && self.ping_back_after <= cx.now {
            self.ping_back_after = cx.now + round_interval(cx);
            ping(cx, members, name.into(), addr);
        }
    }
}

/// Results.
impl Reconnect {
    /// Joins a node that has acknowledged a ping by name. The other pings are canceled, because one join reveals the whole cluster.
    pub(crate) fn handle_ack(cx: &mut Context, name: &str, addr: SocketAddr) {
        cx.challenges
            .cancel(|goal, _| matches!(goal, Goal::Reconnect));
        info!("serf: attempting reconnect to {name} {addr}");
        cx.act(Action::Join(Rejoin::Member, addr.to_string()));
    }

    /// Handles the result for one entry of a join that this node or its owner started. Returns whether the entry is a seed that
    /// led to a new contact.
    pub(crate) fn handle_joined(
        &mut self,
        cx: &mut Context,
        members: &Members,
        entry: &JoinEntry,
    ) -> bool {
        let Some(seed) = self.seeds.iter_mut().find(|seed| seed.is(&entry.text)) else {
            return false;
        };
        let is_new_contact = seed.handle_joined(cx, members, entry);
        for (name, addr) in seed.ping_targets(cx, members, entry) {
            ping(cx, members, name, addr);
        }
        is_new_contact
    }
}

/// Challenges the node of this name at an address.
fn ping(cx: &mut Context, members: &Members, name: NodeName, addr: SocketAddr) {
    let challenge = Challenge {
        goal: Goal::Reconnect,
        name: name.clone(),
        addr,
    };
    let until = cx.now + 2 * cx.timing.probe_interval;
    if let Some(nonce) = cx.challenge(challenge, Schedule::Once { until }) {
        // The receiver may belong to another cluster, so no broadcasts are piggybacked.
        cx.send_alone(addr, &members.ping(nonce, &name));
    }
}

/// Shortest time between two rounds.
const fn round_interval(cx: &Context) -> Duration {
    cx.timing.probe_timeout
}

#[cfg(test)]
mod tests;
