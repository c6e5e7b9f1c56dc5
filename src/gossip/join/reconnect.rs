//! Finds nodes that this one has no contact with: the seeds of the configuration, and members that are gone.
//!
//! | node | comes from | asked by | an answer means | silence means |
//! |---|---|---|---|---|
//! | seed | configuration | push/pull, unless a living member is there | the node that answers belongs to this cluster | ask again, without end |
//! | gone | failed members, the snapshot | ping by name | do a push/pull with it | ask less and less |
//! | caller | its ping, while this node is alone | ping by name | peek whether it knows this node | forget it |
//! | gone, and has left | members that left | not at all | | |
//!
//! What is asked by name can't join another node that has the address now. Now and then, a node that is gone is looked for
//! by a *peek* instead: a push/pull without any nodes. The answer names the node there, and joins no cluster. If
//! it is a known node, addresses have changed places, and it is joined. A stranger is left alone. An answer
//! says who *had* the address, so none counts that may have waited while this node stood still.
//!
//! All nodes of a cluster do the same, so the chance that this one asks falls with the number of living nodes: together
//! they ask each node that is gone about once a second, and each seed a little less often. After a success, and after the
//! start, this node is eager for some seconds: where one returns, others do.
//!
//! The list is bounded: of the nodes that are gone, those that never answered go first, as they may be invented.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use log::{debug, info};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::gossip::action::{Action, Exchange, PEEKS_MAX, Peek, Purpose, Wanted};
use crate::gossip::context::Context;
use crate::gossip::event::GossipEvent;
use crate::gossip::membership::state::Members;
use crate::model::NodeName;

/// Time between rounds: for nodes that are gone, the same while eager, and for seeds.
const GONE_INTERVAL: Duration = Duration::from_secs(1);
const EAGER_INTERVAL: Duration = Duration::from_millis(500);
const SEED_INTERVAL: Duration = Duration::from_secs(3);
/// Longest time between rounds for seeds, in a large cluster.
const SEED_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// How long this node is eager.
const EAGER_TIME: Duration = Duration::from_secs(5);
/// Most addresses at which a node that is gone is looked for.
const PLACES_MAX: usize = 8;
/// Most nodes that are gone asked in a round.
const ASKED_AT_ONCE: usize = 8;
/// Each time that a stranger answers for a seed, or at the address of a node that is gone, it is asked half as often, down
/// to a share of 2 to the power of this. A host name whose member is known is looked up anew as seldom.
const SEED_RESTS_MAX: u32 = 4;
const GONE_RESTS_MAX: u32 = 9;
/// After this time, and after each further one, a node that is gone is asked less often, down to a share.
const GONE_LONG: Duration = Duration::from_secs(3600);
const GONE_LONG_MAX: f64 = 4.0;
/// Number of nodes that are gone and never answered, and are kept in a small cluster. In a larger one it is twice the
/// number of verified nodes.
const GONE_UNVERIFIED_MIN: usize = 512;

/// An address or host name to join, without a node's name.
#[derive(Debug, Default)]
struct Seed {
    /// All addresses that it had when it was last tried.
    places: Vec<SocketAddr>,
    /// Whether it ever answered.
    answered: bool,
    /// Whether it has failed since it last answered.
    failed: bool,
    /// How often a stranger has answered in its place.
    rests: u32,
}

impl Seed {
    /// Whether a living member is known at each of its addresses.
    fn is_known(&self, members: &Members) -> bool {
        let mut places = self.places.iter();
        places.len() > 0 && places.all(|place| members.lives_at(*place))
    }
}

/// A member that failed or left, or a node of the snapshot that is no member yet.
#[derive(Debug)]
struct Gone {
    /// Its address, and others at which it may be now. The first is where it was last asked.
    places: Vec<SocketAddr>,
    since: Instant,
    /// When it is forgotten, if it is only known by its ping: anybody can name any address in one.
    until: Option<Instant>,
    /// It comes back by itself if it wants to.
    left: bool,
    /// Whether it ever answered, or is known from this node's own files.
    answered: bool,
    /// Whether it was a member without ever answering: it may be unable to receive anything.
    mute: bool,
    /// When it was last chosen to be asked.
    asked: Option<Instant>,
    /// Whether it was asked before. It has not answered, or it would be back.
    silent: bool,
    /// Identifies the acks of its pings, as long as they are awaited.
    sequence: Option<u32>,
    /// How often a stranger has answered in its place.
    rests: u32,
}

impl Gone {
    /// Whether it is only known by its ping.
    const fn is_caller(&self) -> bool {
        self.until.is_some()
    }

    /// Adds addresses at which it may be, unless there are enough.
    fn add_places(&mut self, more: &[SocketAddr]) {
        for place in more {
            if self.places.len() < PLACES_MAX && !self.places.contains(place) {
                self.places.push(*place);
            }
        }
    }
}

/// The nodes that this one looks for.
#[derive(Debug)]
pub(crate) struct Reconnect {
    /// By their text in the configuration.
    seeds: BTreeMap<NodeName, Seed>,
    gone: BTreeMap<NodeName, Gone>,
    /// Nodes that are gone and have unanswered pings, by sequence number.
    pinged: HashMap<u32, NodeName>,
    /// When to ask next.
    gone_due: Option<Instant>,
    seeds_due: Option<Instant>,
    eager_until: Instant,
    /// Earliest time of the next join of a node that has answered.
    join_from: Instant,
    /// What the joins under way are for.
    joins: Vec<Wanted>,
    /// The nodes that are being peeked at, and where. If nothing answers, that takes seconds, in which the network may heal: so pings
    /// go on, perhaps to other addresses. After a pause, the address is no longer known.
    peeks: HashMap<NodeName, Option<SocketAddr>>,
    /// Addresses that nodes have left which have returned since the last round. Others may be there now.
    vacated: Vec<SocketAddr>,
    /// Number of nodes that are gone and never answered.
    gone_unverified: usize,
    stopped: bool,
}

impl Reconnect {
    pub(crate) fn new(now: Instant, seeds: &[String], rng: &mut StdRng) -> Self {
        let seed = |text: &String| ((&**text).into(), Seed::default());
        Self {
            seeds: seeds.iter().map(seed).collect(),
            gone: BTreeMap::new(),
            pinged: HashMap::new(),
            gone_due: None,
            // Random, because nodes that start together would all ask at the same time.
            seeds_due: (!seeds.is_empty()).then(|| now + SEED_INTERVAL.mul_f64(rng.random())),
            eager_until: now + EAGER_TIME,
            join_from: now,
            joins: Vec::new(),
            peeks: HashMap::new(),
            vacated: Vec::new(),
            gone_unverified: 0,
            stopped: false,
        }
    }

    /// Stops looking for others, because this node leaves.
    pub(crate) fn stop(&mut self) {
        self.stopped = true;
        self.seeds = BTreeMap::new();
        self.gone = BTreeMap::new();
        self.pinged = HashMap::new();
        self.gone_unverified = 0;
        self.gone_due = None;
        self.seeds_due = None;
    }

    /// Asks those that are gone more often for some seconds, because one has come back.
    fn search_faster(&mut self, now: Instant) {
        self.eager_until = now + EAGER_TIME;
        let soon = now + EAGER_INTERVAL;
        self.gone_due = self.gone_due.map(|due| due.min(soon));
    }
}

/// The nodes that are gone.
impl Reconnect {
    /// The nodes that this one looks for.
    pub(crate) fn gone(&self) -> impl Iterator<Item = &NodeName> {
        let gone = self.gone.iter().filter(|(_, gone)| !gone.left);
        gone.map(|(name, _)| name)
    }

    /// Whether this node looks for one of this name.
    pub(crate) fn looks_for(&self, name: &str) -> bool {
        self.gone.get(name).is_some_and(|gone| !gone.left)
    }

    /// Whether a node of this name that has belonged to this cluster is looked for.
    pub(crate) fn misses(&self, name: &str) -> bool {
        let gone = self.gone.get(name);
        gone.is_some_and(|gone| !gone.left && !gone.is_caller())
    }

    /// Where this node looks for one of this name, if it does.
    pub(crate) fn sought_at(&self, name: &str) -> Option<SocketAddr> {
        let gone = self.gone.get(name).filter(|gone| !gone.left)?;
        gone.places.first().copied()
    }

    /// The address of a node that is gone and had not answered since others last said that it lives.
    pub(crate) fn mute_at(&self, name: &str) -> Option<SocketAddr> {
        let gone = self.gone.get(name)?;
        let is_mute = gone.mute && !gone.left;
        gone.places.first().copied().filter(|_| is_mute)
    }

    /// Looks for a node that is gone until it is back or [forgotten](Self::forget). One that has `left` is only
    /// remembered. `answered` tells whether it is real; without a value, the members are asked.
    pub(crate) fn add_gone(
        &mut self,
        cx: &mut Context,
        members: &Members,
        (name, addr): (NodeName, SocketAddr),
        left: bool,
        answered: Option<bool>,
    ) {
        if self.stopped {
            return;
        }
        if !left {
            self.gone_due.get_or_insert(cx.now);
        }
        let gone = Gone {
            places: vec![addr],
            since: cx.now,
            until: None,
            left,
            answered: answered.unwrap_or_else(|| members.has_answered(&name)),
            mute: answered.is_none() && members.is_mute(&name),
            asked: None,
            silent: false,
            sequence: None,
            rests: 0,
        };
        self.remove(&name);
        self.gone_unverified += usize::from(!gone.answered);
        self.gone.insert(name, gone);
        self.bound_unverified(cx, members);
    }

    /// Looks for a node that has pinged this one, though it is not known here: it may be from before this node restarted, or a stranger
    /// that was asked to. This lasts for a round only, or for a peek: it pings again if it is real.
    pub(crate) fn add_caller(
        &mut self,
        cx: &mut Context,
        members: &Members,
        caller: (NodeName, SocketAddr),
    ) {
        let name = caller.0.clone();
        self.add_gone(cx, members, caller, false, None);
        if let Some(gone) = self.gone.get_mut(&name) {
            gone.until = Some(cx.now + GONE_INTERVAL);
        }
    }

    /// Removes the oldest of the nodes that never answered, if there are too many.
    fn bound_unverified(&mut self, cx: &mut Context, members: &Members) {
        let verified = members.nodes.len() - members.nodes.unverified();
        let most = GONE_UNVERIFIED_MIN.max(2 * verified);
        if self.gone_unverified <= most {
            return;
        }
        let unverified = self.gone.iter().filter(|(_, gone)| !gone.answered);
        let mut oldest: Vec<_> = unverified
            .map(|(name, gone)| (gone.since, name.clone()))
            .collect();
        oldest.sort_unstable();
        // Many at once, so that a flood of invented nodes does not cost a look at all of them for each.
        oldest.truncate(most / 8);
        for (_, name) in oldest {
            self.remove(&name);
            cx.emit(GossipEvent::Forgotten(name));
        }
    }

    /// Stops looking for a node that was gone.
    pub(crate) fn forget(&mut self, name: &NodeName) {
        self.remove(name);
    }

    fn remove(&mut self, name: &NodeName) -> Option<Gone> {
        let gone = self.gone.remove(name)?;
        self.gone_unverified -= usize::from(!gone.answered);
        if let Some(sequence) = gone.sequence {
            self.pinged.remove(&sequence);
        }
        Some(gone)
    }

    /// Handles that a member is back at an address. If it has moved, others may have moved as well: they are looked for at
    /// its old address too.
    pub(crate) fn handle_returned(&mut self, now: Instant, name: &NodeName, at: SocketAddr) {
        if let Some(returned) = self.remove(name) {
            self.search_faster(now);
            for place in returned.places {
                let is_new = place != at && !self.vacated.contains(&place);
                if is_new && self.vacated.len() < PLACES_MAX {
                    self.vacated.push(place);
                }
            }
        }
    }
}

/// Asking.
impl Reconnect {
    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let due = [self.gone_due, self.seeds_due];
        due.into_iter().flatten().min()
    }

    /// Asks some of the nodes whose round is due.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context, members: &Members) {
        let now = cx.now;
        if self.gone_due.take_if(|due| *due <= now).is_some() {
            self.ask_gone(cx, members);
        }
        if self.seeds_due.take_if(|due| *due <= now).is_some() {
            self.ask_seeds(cx, members);
        }
    }

    /// Asks some of the nodes that are gone: on average, all living nodes together ask each one in every round.
    fn ask_gone(&mut self, cx: &mut Context, members: &Members) {
        let now = cx.now;
        let is_over = |gone: &Gone| gone.until.is_some_and(|until| until <= now);
        let callers = self.gone.iter();
        let callers =
            callers.filter(|(name, gone)| is_over(gone) && !self.peeks.contains_key(*name));
        let callers: Vec<NodeName> = callers.map(|(name, _)| name.clone()).collect();
        for name in callers {
            self.remove(&name);
        }
        let eager = now < self.eager_until;
        let living = members.peers_active as f64 + 1.0;
        let vacated = std::mem::take(&mut self.vacated);
        let mut any = false;
        let mut chosen = Vec::new();
        for (name, gone) in self.gone.iter_mut().filter(|(_, gone)| !gone.left) {
            any = true;
            gone.add_places(&vacated);
            let gone_for = now.saturating_duration_since(gone.since);
            let patience = 1.0 + gone_for.as_secs_f64() / GONE_LONG.as_secs_f64();
            // It is asked in one of so many rounds.
            let rounds = match gone.rests {
                0 if eager => 1.0,
                0 => living * patience.min(GONE_LONG_MAX),
                rests => living * rounds_at_rest(rests.min(GONE_RESTS_MAX)),
            };
            let is_chosen = cx.rng.random::<f64>() * rounds < 1.0;
            if is_chosen && !self.joins.contains(&Wanted::Gone(name.clone())) {
                // Those that were not asked for longest come first.
                chosen.push((gone.asked, cx.rng.random::<u32>(), name.clone()));
            }
        }
        let interval = if eager { EAGER_INTERVAL } else { GONE_INTERVAL };
        self.gone_due = any.then_some(now + interval);
        chosen.sort_unstable();
        for (_, _, name) in chosen.into_iter().take(ASKED_AT_ONCE) {
            self.ask_somewhere(cx, members, &name);
        }
    }

    /// Asks a node that is gone at one of the addresses where it may be, but not at those of other members.
    fn ask_somewhere(&mut self, cx: &mut Context, members: &Members, name: &NodeName) {
        let Some(gone) = self.gone.get_mut(name) else {
            return;
        };
        gone.asked = Some(cx.now);
        let is_free = |at: &usize| !members.lives_at(gone.places[*at]);
        let free: Vec<usize> = (0..gone.places.len()).filter(is_free).collect();
        if free.is_empty() {
            return;
        }
        let at = free[cx.rng.random_range(0..free.len())];
        if at > 0 {
            // A late ack from another address must not count for this one.
            gone.places.swap(0, at);
            if let Some(sequence) = gone.sequence.take() {
                self.pinged.remove(&sequence);
            }
        }
        let to = gone.places[0];
        let was_silent = std::mem::replace(&mut gone.silent, true);
        let rests = gone.rests > 0;
        // A quarter of the questions to a node that was silent before are peeks.
        let peeks = rests || was_silent && cx.rng.random::<f64>() < 0.25;
        let has_peeked = peeks && self.peek(cx, name, to);
        if !has_peeked
            && !rests
            && let Some(gone) = self.gone.get_mut(name)
        {
            gone.sequence.take_if(|old| !self.pinged.contains_key(old));
            // Random, so that only the pinged node can answer.
            let sequence = *gone.sequence.get_or_insert_with(|| cx.unguessable());
            self.pinged.insert(sequence, name.clone());
            // It may be dead or invented, so no broadcasts are piggybacked.
            cx.send_alone(to, &members.ping(sequence, name));
        }
    }

    /// Looks who has this address of a node that is gone, unless that is being done or there are too many peeks. Returns whether it does.
    fn peek(&mut self, cx: &mut Context, name: &NodeName, at: SocketAddr) -> bool {
        let has_room = self.joins.len() + self.peeks.len() < PEEKS_MAX;
        let peeks = has_room && !self.peeks.contains_key(name);
        if peeks {
            self.peeks.insert(name.clone(), Some(at));
            let peek = Peek::Gone(name.clone());
            cx.open(at, Purpose::Exchange(Exchange::Peek(peek)));
        }
        peeks
    }

    /// Asks some of the seeds: on average, all living nodes together ask each one every second.
    fn ask_seeds(&mut self, cx: &mut Context, members: &Members) {
        let living = members.peers_active as f64 + 1.0;
        // A large cluster wakes its nodes seldom, and never without a node to ask.
        let interval = Duration::from_secs_f64(living).clamp(SEED_INTERVAL, SEED_INTERVAL_MAX);
        let next = interval.mul_f64(cx.rng.random_range(0.5..1.5));
        self.seeds_due = Some(cx.now + next);
        let rounds = (living / interval.as_secs_f64()).max(1.0);
        let seeds: Vec<NodeName> = self.seeds.keys().cloned().collect();
        for text in seeds {
            // One that does not refuse may be asked again before the last attempt has ended: the network may have healed. Half of the
            // room stays for peeks.
            let is_of_seed = |wanted: &&Wanted| matches!(wanted, Wanted::Seed(_));
            if self.joins.iter().filter(is_of_seed).count() >= PEEKS_MAX / 2 {
                return;
            }
            let Some(seed) = self.seeds.get(&text) else {
                continue;
            };
            let is_known = seed.is_known(members);
            let rests = if is_known {
                SEED_RESTS_MAX
            } else {
                seed.rests.min(SEED_RESTS_MAX)
            };
            if is_known && !seed.answered {
                // It has found this node first.
                self.tell_of_seed(cx, members, &text, false, &[]);
            }
            if cx.rng.random::<f64>() * rounds * rounds_at_rest(rests) < 1.0 {
                let address = text.to_string();
                self.join(cx, Wanted::Seed(text), address);
            }
        }
    }

    fn join(&mut self, cx: &mut Context, wanted: Wanted, address: String) {
        debug!("memberlist: looking for a node at {address}");
        self.joins.push(wanted.clone());
        cx.act(Action::Join(wanted, address));
    }
}

/// Answers.
impl Reconnect {
    /// Handles an ack. Returns whether it belongs to a ping of a node that is gone.
    pub(crate) fn handle_ack(&mut self, cx: &mut Context, sequence: u32) -> bool {
        let Some(name) = self.pinged.get(&sequence).cloned() else {
            return false;
        };
        match self.sought_at(&name) {
            Some(at) if !self.misses(&name) => _ = self.peek(cx, &name, at),
            at => self.handle_sign(cx, &name, at),
        }
        true
    }

    /// Handles the end of a peek. `is_ours` tells whether the node there belongs to this cluster; it is `None` without an answer.
    pub(crate) fn handle_peek(&mut self, cx: &mut Context, name: &NodeName, is_ours: Option<bool>) {
        let at = self.peeks.remove(name).flatten();
        match is_ours {
            Some(true) => self.handle_sign(cx, name, at),
            Some(false) => {
                if let Some(gone) = self.gone.get_mut(name) {
                    gone.rests = gone.rests.saturating_add(1);
                }
            }
            None => {}
        }
    }

    /// Handles that this node has stood still, and that the joins of nodes that are gone were cancelled: they are asked anew, and what
    /// they have answered so far is void.
    pub(crate) fn handle_pause(&mut self, now: Instant) {
        self.pinged = HashMap::new();
        self.peeks.values_mut().for_each(|at| *at = None);
        self.joins
            .retain(|wanted| matches!(wanted, Wanted::Seed(_)));
        self.search_faster(now);
    }

    /// Joins a node that is gone and has answered at this address, unless another one was joined just now.
    fn handle_sign(&mut self, cx: &mut Context, name: &NodeName, at: Option<SocketAddr>) {
        let Some(gone) = self.gone.get_mut(name) else {
            return;
        };
        gone.rests = 0;
        self.search_faster(cx.now);
        let wanted = Wanted::Gone(name.clone());
        if let Some(to) = at
            && cx.now >= self.join_from
            && !self.joins.contains(&wanted)
        {
            info!("serf: {name} answers at {to}; comparing states with it");
            self.join_from = cx.now + EAGER_INTERVAL;
            self.join(cx, wanted, to.to_string());
        }
    }

    /// Handles the end of a join, in which these addresses were tried. Returns whether the push/pull may have made a difference: it
    /// does not with a seed that is a member at another address.
    pub(crate) fn handle_joined(
        &mut self,
        cx: &mut Context,
        members: &Members,
        wanted: &Wanted,
        tried: Vec<SocketAddr>,
        failures: &[String],
        answered: bool,
    ) -> bool {
        if let Some(at) = self.joins.iter().position(|open| open == wanted) {
            self.joins.swap_remove(at);
        }
        let rested = match wanted {
            Wanted::Seed(text) => {
                let leaves = self.has_left(&tried);
                if let Some(seed) = self.seeds.get_mut(text) {
                    seed.places = tried;
                }
                self.tell_of_seed(cx, members, text, answered, failures);
                self.seeds.get_mut(text).map_or(0, |seed| {
                    let is_stranger = answered && !leaves && !seed.is_known(members);
                    let rests = if is_stranger {
                        seed.rests.saturating_add(1)
                    } else {
                        0
                    };
                    std::mem::replace(&mut seed.rests, rests)
                })
            }
            // It has just answered as a known node.
            Wanted::Gone(_) => 0,
        };
        let is_news = answered && rested == 0;
        if is_news {
            self.search_faster(cx.now);
        }
        is_news
    }

    /// Whether a member that left was at one of these addresses. It answers until it has ended, and may soon be back.
    fn has_left(&self, tried: &[SocketAddr]) -> bool {
        let left = self.gone.values().filter(|gone| gone.left);
        let mut places = left.flat_map(|gone| &gone.places);
        places.any(|place| tried.contains(place))
    }

    /// Tells the delegate when a seed does not answer, and when the first one has. Without failures, the seed is a member already.
    fn tell_of_seed(
        &mut self,
        cx: &mut Context,
        members: &Members,
        text: &NodeName,
        joined: bool,
        failures: &[String],
    ) {
        let is_first = !self.seeds.values().any(|seed| seed.answered);
        let Some(seed) = self.seeds.get_mut(text) else {
            return;
        };
        if !joined && !failures.is_empty() {
            if !std::mem::replace(&mut seed.failed, true) {
                cx.emit(GossipEvent::SeedFailed {
                    seed: text.clone(),
                    reason: failures.join("; "),
                });
            }
        } else if members.peers_active > 0 && seed.places != [members.advertise] {
            // Otherwise it is this node itself.
            seed.failed = false;
            seed.answered = true;
            if is_first {
                cx.emit(GossipEvent::SeedAnswered(text.clone()));
            }
        }
    }
}

/// A node that was found to be a stranger so often is asked in one of so many rounds.
fn rounds_at_rest(rests: u32) -> f64 {
    libm::exp2(f64::from(rests))
}

#[cfg(test)]
mod tests;
