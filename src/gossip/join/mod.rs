//! Joins: resolves the given entries, and performs a push/pull with each address that responds.
//!
//! A join makes one attempt per IP address, and a host name can resolve to several. Attempts run concurrently, up to a limit, so a few
//! unresponsive addresses do not delay the rest. memberlist tries them sequentially (`memberlist.go`, `Join` and `resolveAddr`).
//!
//! Joins cannot starve each other. Joins requested by clients and this node's own joins use separate pools of attempts and lookups, and
//! the joins within a pool are served round-robin. A join resolves one name at a time, because a lookup in the system resolver cannot
//! be canceled.
//!
//! This module runs a join once. [`reconnect`] decides when to try again.

pub(crate) mod greeting;
pub(crate) mod proofs;
pub(crate) mod reconnect;
mod retry;
mod seed;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use log::debug;

use crate::gossip::action::{Action, Exchange, JoinEntry, JoinResult, Purpose, Rejoin};
use crate::gossip::context::Context;
use crate::gossip::membership::state::Members;
use crate::gossip::timing::Timer;
use crate::model::agent_error::JOIN_FAILED;
use crate::model::{JoinAddress, NetworkCommand, ResolveError, StreamId};
use crate::util::sort;
use crate::util::timer_wheel::TimerKey;

/// Most concurrent attempts of one join.
const PER_JOIN_MAX: usize = 16;
/// Concurrent attempts that are divided among the joins of a pool. Every join gets at least one.
const SHARED: usize = 48;
/// Most concurrent attempts in a pool.
const RUNNING_MAX: usize = 192;
/// Maximum number of concurrent lookups, including abandoned lookups, for the client pool and the node's own pool.
const LOOKUPS_MAX: [usize; 2] = [3, 16];
/// A lookup that has not returned after this time no longer counts towards the limit.
const LOOKUP_LOST_AFTER: Duration = Duration::from_secs(60);

/// On whose behalf a join runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinFor {
    /// A client.
    Client,
    /// This node or its owner.
    Node,
}

struct Join {
    pool: usize,
    /// Why [`Reconnect`](crate::gossip::join::reconnect::Reconnect) started the join, if it did.
    rejoin: Option<Rejoin>,
    /// The result for each entry so far. Not collected for a client's join, which may have thousands of entries.
    entries: Vec<JoinEntry>,
    /// Attempts that have not started. IP addresses come before host names.
    rest: VecDeque<Attempt>,
    /// Number of running attempts.
    running: usize,
    /// The round-robin position: the number of the latest attempt, or of the next attempt of any join if there was none yet.
    latest: u64,
    /// Whether a lookup is running.
    is_resolving: bool,
    count: usize,
    /// Errors, each with the index of its entry.
    failures: Vec<(usize, String)>,
}

impl Join {
    /// Records an address of the entry at `index`, and returns whether to dial it.
    fn admit(&mut self, members: &Members, index: usize, addr: SocketAddr) -> bool {
        let Some(entry) = self.entries.get_mut(index) else {
            return true;
        };
        entry.resolved.push(addr);
        match &self.rejoin {
            Some(_) if members.lives_at(addr) => false,
            Some(Rejoin::Seed { only: Some(only) }) if !only.contains(&addr) => {
                entry.withheld.push(addr);
                false
            }
            _ => true,
        }
    }
}

struct Attempt {
    join: u64,
    /// Index of the attempt's entry in the join.
    place: usize,
    /// The entry as given by the caller.
    text: String,
    address: JoinAddress,
    dialed: Option<SocketAddr>,
    /// The stream to the address that is being tried.
    stream: Option<StreamId>,
    /// The IP address to dial. `None` before the lookup, and again after dialing.
    ip: Option<IpAddr>,
    /// The timeout of the lookup, while it runs.
    timer: Option<TimerKey>,
}

impl Attempt {
    const fn new(
        join: u64,
        place: usize,
        text: String,
        address: JoinAddress,
        ip: Option<IpAddr>,
    ) -> Self {
        Self {
            join,
            place,
            text,
            address,
            dialed: None,
            stream: None,
            ip,
            timer: None,
        }
    }

    /// Creates an attempt for another IP address of the same host.
    fn for_address(&self, ip: IpAddr) -> Self {
        Self::new(
            self.join,
            self.place,
            self.text.clone(),
            self.address.clone(),
            Some(ip),
        )
    }
}

/// The joins in progress.
#[derive(Default)]
pub(crate) struct Joins {
    next_join: u64,
    next_attempt: u64,
    joins: BTreeMap<u64, Join>,
    running: HashMap<u64, Attempt>,
    /// Attempts that are ready to dial or to finish.
    ready: VecDeque<u64>,
    /// Lookups that have not returned, with their pools.
    lookups: HashMap<u64, usize>,
}

impl Joins {
    /// Number of joins.
    pub(crate) fn len(&self) -> usize {
        self.joins.len()
    }

    /// Number of running attempts.
    pub(crate) fn running(&self) -> usize {
        self.running.len()
    }

    /// Whether an attempt for this address or host name is running.
    pub(crate) fn is_trying(&self, entry: &str) -> bool {
        self.running.values().any(|attempt| attempt.text == entry)
    }

    fn note_failure(&mut self, attempt: u64, error: &dyn Display) {
        let Some(attempt) = self.running.get(&attempt) else {
            return;
        };
        let text = match attempt.dialed {
            Some(to) => format!("{JOIN_FAILED} {}: {error}", to.ip()),
            None => format!("Failed to resolve {}: {error}", attempt.text),
        };
        debug!("memberlist: {text}");
        if let Some(join) = self.joins.get_mut(&attempt.join) {
            if let Some(entry) = join.entries.get_mut(attempt.place) {
                entry.failures.push(text.clone());
            }
            join.failures.push((attempt.place, text));
        }
    }
}

impl Joins {
    /// Starts a join and returns its ID.
    pub(crate) fn start(
        &mut self,
        cx: &mut Context,
        members: &Members,
        whose: JoinFor,
        rejoin: Option<Rejoin>,
        addresses: &[String],
    ) -> u64 {
        let number = self.next_join;
        self.next_join += 1;
        let mut rest = Vec::new();
        let mut failures = Vec::new();
        let room = match whose {
            JoinFor::Client => self.room(cx),
            JoinFor::Node => addresses.len(),
        };
        if addresses.len() > room {
            let skipped = addresses.len() - room;
            let error = format!("Skipped {skipped} addresses: too many joins are pending");
            log::warn!("memberlist: {error}");
            failures.push((room, error));
        }
        for (place, text) in addresses.iter().enumerate().take(room) {
            match JoinAddress::parse(text, members.default_port) {
                Ok(address) => {
                    let ips = address.ips();
                    let attempt = Attempt::new(number, place, text.clone(), address, None);
                    rest.extend(ips.iter().map(|ip| attempt.for_address(*ip)));
                    rest.extend(ips.is_empty().then_some(attempt));
                }
                Err(error) => failures.push((place, error.to_string())),
            }
        }
        sort::by_key(&mut rest, |attempt| attempt.ip.is_none());
        let mut entries = Vec::new();
        if whose == JoinFor::Node {
            entries.extend(addresses.iter().map(|text| JoinEntry {
                text: text.clone(),
                ..JoinEntry::default()
            }));
            for (entry, error) in &failures {
                entries[*entry].failures.push(error.clone());
            }
        }
        let join = Join {
            pool: usize::from(whose == JoinFor::Node),
            rejoin,
            entries,
            rest: rest.into(),
            running: 0,
            latest: self.next_attempt,
            is_resolving: false,
            count: 0,
            failures,
        };
        self.joins.insert(number, join);
        self.go_on(cx, members);
        self.end_if_done(cx, number);
        number
    }

    /// How many addresses of a new client join fit into the memory budget. A few always do, so no client can lock out the others.
    fn room(&self, cx: &Context) -> usize {
        let joins = self.joins.values();
        let held: usize = joins.map(|it| it.rest.len() + it.failures.len()).sum();
        let room = cx.memory.remembered_entries().saturating_sub(held);
        room.max(PER_JOIN_MAX)
    }

    /// Cancels a join and its attempts without reporting a result.
    pub(crate) fn cancel(&mut self, cx: &mut Context, members: &Members, join: u64) {
        let belongs_to_join = |_: &u64, attempt: &mut Attempt| attempt.join == join;
        let attempts: Vec<_> = self.running.extract_if(belongs_to_join).collect();
        for (number, attempt) in attempts {
            if let Some(timer) = attempt.timer {
                cx.timers.cancel(timer);
                let lost = cx.now + LOOKUP_LOST_AFTER;
                cx.timers.insert(lost, Timer::Resolve(number));
            }
            if let Some(stream) = attempt.stream {
                cx.act(Action::Abandon(stream));
            }
        }
        self.joins.remove(&join);
        self.go_on(cx, members);
    }

    /// Cancels the joins that follow a ping by name, because the address may have been reassigned since the ack.
    pub(crate) fn cancel_member_rejoins(&mut self, cx: &mut Context, members: &Members) {
        let joins = self.joins.iter();
        let joins = joins.filter(|(_, join)| join.rejoin == Some(Rejoin::Member));
        for join in Vec::from_iter(joins.map(|(number, _)| *number)) {
            self.cancel(cx, members, join);
        }
    }

    /// Whether ready attempts were deferred to the next event loop iteration.
    pub(crate) fn has_work(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Starts attempts while there is capacity, and advances the ready ones. Yields when the time slice ends, because each step scans
    /// all joins.
    pub(crate) fn go_on(&mut self, cx: &mut Context, members: &Members) {
        let mut share = cx.share();
        loop {
            (0..LOOKUPS_MAX.len()).for_each(|pool| self.start_attempts(cx, pool));
            let Some(attempt) = self.ready.pop_front() else {
                return;
            };
            self.dial(cx, members, attempt);
            if share.is_over() {
                return;
            }
        }
    }

    /// Starts attempts while the pool has capacity, beginning with the join that has waited longest.
    fn start_attempts(&mut self, cx: &mut Context, pool: usize) {
        let joins = self.joins.values().filter(|join| join.pool == pool);
        let (count, mut running) = joins.fold((0, 0), |(count, running), join| {
            (count + 1, running + join.running)
        });
        let share = (SHARED / count.max(1)).clamp(1, PER_JOIN_MAX);
        while running < RUNNING_MAX {
            let lookups = self.lookups.values().filter(|of| **of == pool);
            let may_look_up = lookups.count() < LOOKUPS_MAX[pool];
            let can_start = |join: &&mut Join| {
                let next = join.rest.front();
                // An IP address needs no lookup.
                let is_ready =
                    |next: &Attempt| next.ip.is_some() || may_look_up && !join.is_resolving;
                join.pool == pool && join.running < share && next.is_some_and(is_ready)
            };
            let joins = self.joins.values_mut().filter(can_start);
            let Some(join) = joins.min_by_key(|join| join.latest) else {
                return;
            };
            let Some(mut attempt) = join.rest.pop_front() else {
                return;
            };
            let is_resolving = attempt.ip.is_none();
            let request = self.next_attempt;
            self.next_attempt += 1;
            running += 1;
            join.running += 1;
            join.latest = request;
            join.is_resolving |= is_resolving;
            if is_resolving {
                self.lookups.insert(request, pool);
                let until = cx.now + cx.timing.stream_timeout;
                attempt.timer = Some(cx.timers.insert(until, Timer::Resolve(request)));
                let host = attempt.address.host.clone();
                cx.command(NetworkCommand::Resolve { request, host });
            } else {
                self.ready.push_back(request);
            }
            self.running.insert(request, attempt);
        }
    }

    /// Handles the result of a lookup. `None` means that the lookup timed out; its result may still arrive.
    pub(crate) fn handle_resolved(
        &mut self,
        cx: &mut Context,
        members: &Members,
        number: u64,
        result: Option<Result<Vec<IpAddr>, ResolveError>>,
    ) {
        let attempt = self.running.get_mut(&number);
        let attempt = attempt.and_then(|attempt| Some((attempt.timer.take()?, attempt)));
        if result.is_some() || attempt.is_none() {
            self.lookups.remove(&number);
        } else {
            let lost = cx.now + LOOKUP_LOST_AFTER;
            cx.timers.insert(lost, Timer::Resolve(number));
        }
        if let Some((timer, attempt)) = attempt {
            cx.timers.cancel(timer);
            let join = attempt.join;
            let mut others = Vec::new();
            match result.unwrap_or(Err(ResolveError::TimedOut)) {
                Ok(addresses) => {
                    let mut addresses = addresses.into_iter();
                    attempt.ip = addresses.next();
                    others.extend(addresses.map(|ip| attempt.for_address(ip)));
                }
                Err(error) => self.note_failure(number, &error),
            }
            if let Some(join) = self.joins.get_mut(&join) {
                join.is_resolving = false;
                for other in others.into_iter().rev() {
                    join.rest.push_front(other);
                }
            }
            self.ready.push_back(number);
        }
        self.go_on(cx, members);
    }

    /// Dials the address of an attempt, or finishes the attempt if there is nothing left to dial.
    fn dial(&mut self, cx: &mut Context, members: &Members, number: u64) {
        let Some(attempt) = self.running.get_mut(&number) else {
            return;
        };
        let join = self.joins.get_mut(&attempt.join);
        attempt.stream = None;
        let Some(ip) = attempt.ip.take() else {
            let ended = attempt.join;
            self.running.remove(&number);
            if let Some(join) = join {
                join.running -= 1;
            }
            return self.end_if_done(cx, ended);
        };
        let to = SocketAddr::new(ip, attempt.address.port);
        attempt.dialed = Some(to);
        if join.is_some_and(|join| !join.admit(members, attempt.place, to)) {
            return self.ready.push_back(number);
        }
        if let Err(error) = members.admission.check_ip(to.ip()) {
            self.note_failure(number, &error);
            return self.ready.push_back(number);
        }
        debug!("memberlist: Initiating push/pull sync with:  {to}");
        attempt.stream = Some(cx.open(to, Purpose::Exchange(Exchange::Join(number))));
    }

    /// Records the stream for an attempt's push/pull, which starts after the peer has answered the nonce challenge.
    pub(crate) fn handle_proved(&mut self, number: u64, stream: StreamId) {
        if let Some(attempt) = self.running.get_mut(&number) {
            attempt.stream = Some(stream);
        }
    }

    /// Handles the success of an attempt's push/pull.
    pub(crate) fn handle_dialled(&mut self, cx: &mut Context, members: &Members, number: u64) {
        if let Some(attempt) = self.running.get(&number)
            && let Some(join) = self.joins.get_mut(&attempt.join)
        {
            join.count += 1;
            if let Some(entry) = join.entries.get_mut(attempt.place) {
                entry.joined.extend(attempt.dialed);
            }
        }
        self.ready.push_back(number);
        self.go_on(cx, members);
    }

    /// Handles the failure of an attempt's push/pull.
    pub(crate) fn handle_dial_failed(
        &mut self,
        cx: &mut Context,
        members: &Members,
        number: u64,
        error: &dyn Display,
    ) {
        self.note_failure(number, error);
        self.ready.push_back(number);
        self.go_on(cx, members);
    }

    fn end_if_done(&mut self, cx: &mut Context, number: u64) {
        let is_done = |join: &Join| join.running == 0 && join.rest.is_empty();
        if !self.joins.get(&number).is_some_and(is_done) {
            return;
        }
        let Some(mut join) = self.joins.remove(&number) else {
            return;
        };
        sort::by_key(&mut join.failures, |(place, _)| *place);
        let failures = join.failures.into_iter().map(|(_, text)| text);
        cx.act(Action::EndJoin(JoinResult {
            join: number,
            rejoin: join.rejoin,
            entries: join.entries,
            count: join.count,
            failures: failures.collect(),
        }));
    }
}
