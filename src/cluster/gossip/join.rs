//! Joins a cluster: resolves the given addresses and hostnames, and runs a push/pull with each
//! address that responds.
//!
//! The caller passes in *targets*: addresses, hostnames, names of SRV records, or commands. A join
//! makes one *attempt* per IP address. Any other target starts as one attempt, whose result adds
//! further attempts. Attempts run concurrently, up to a limit, so a few unresponsive addresses do
//! not delay the others. memberlist tries them sequentially (`memberlist.go`, `Join` and
//! `resolveAddr`).
//!
//! Joins cannot starve each other. Joins requested by clients and this node's own joins use
//! separate pools of attempts and lookups, and the joins within a pool are served round-robin. A
//! join resolves one name at a time, because a lookup in the system resolver cannot be canceled. A
//! command needs no resolver, and so does not count as a lookup. The agent runs it, and enforces
//! its timeout.
//!
//! This module runs a join once. [`reconnect`] decides when to try again.

pub(crate) mod announcement;
pub(crate) mod knock;
pub(crate) mod nonce_challenge;
pub(crate) mod ping_request;
pub(crate) mod reconnect;
mod resolve;
pub(crate) mod retry;
pub(crate) mod seed;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::cluster::gossip::action::{
    GossipAction, JoinReport, JoinTargetReport, PushPullKind, ReconnectReason, StreamPurpose,
};
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::event::GossipEvent;
use crate::cluster::gossip::membership::state::Membership;
use crate::cluster::gossip::timing::GossipTimer;
use crate::model::agent_error::JOIN_FAILED_PREFIX;
use crate::model::{AddressSource, JoinTarget, NetworkCommand, StreamId};
use crate::util::log::{debug, warn};
use crate::util::timer_wheel::TimerKey;

/// Maximum number of concurrent attempts of one join.
const ATTEMPTS_PER_JOIN_MAX: usize = 16;
/// Number of concurrent attempts that the joins of a pool share equally. With more joins than
/// slots, each join still gets one attempt, up to `ATTEMPTS_PER_POOL_MAX`.
const SHARED_ATTEMPT_SLOTS: usize = 48;
/// Maximum number of concurrent attempts in a pool.
const ATTEMPTS_PER_POOL_MAX: usize = 192;
/// Maximum number of concurrent DNS lookups for client joins, including those of canceled joins.
const CLIENT_LOOKUPS_MAX: usize = 3;
/// The same limit for the joins that this node starts itself.
const NODE_LOOKUPS_MAX: usize = 16;
/// After this time, a DNS lookup is considered stuck: its attempt fails, and it no longer counts
/// toward its pool's limit. The resolver has timeouts of its own, and needs ten seconds per search
/// domain if two name servers are down.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Who requested a join, which selects its pool of attempts and lookups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinInitiator {
    /// A client of the agent, for example through the `join` command.
    Client,
    /// This node itself or the application that runs it, for example to retry a seed.
    Node,
}

impl JoinInitiator {
    /// Maximum number of concurrent DNS lookups in this initiator's pool.
    const fn lookups_max(self) -> usize {
        match self {
            Self::Client => CLIENT_LOOKUPS_MAX,
            Self::Node => NODE_LOOKUPS_MAX,
        }
    }
}

/// A join in progress: its remaining attempts, and the results so far.
struct ActiveJoin {
    initiator: JoinInitiator,
    /// Why the [reconnector](crate::cluster::gossip::join::reconnect) started the join; `None` if
    /// the delegate started it.
    reconnect_reason: Option<ReconnectReason>,
    /// The result for each target so far. Not collected for a client's join, which may have
    /// thousands of targets.
    targets: Vec<JoinTargetReport>,
    /// Attempts that have not started. Those that need a DNS lookup come last.
    pending_attempts: VecDeque<JoinAttempt>,
    /// Number of running attempts.
    running_count: usize,
    /// The ID of this join's latest attempt; initially, the next unused ID. The join with the
    /// lowest value is served next, which makes the scheduling round-robin.
    last_attempt_id: u64,
    /// Whether a lookup is running.
    is_resolving: bool,
    joined_count: usize,
    /// Errors, each with the index of its target.
    failures: Vec<(usize, String)>,
}

impl ActiveJoin {
    /// Records an address of the target at `target_index`, and returns whether to dial it. A
    /// reconnect skips addresses at which a member is alive, and those that its reason excludes.
    fn record_and_admit_addr(
        &mut self,
        members: &Membership,
        target_index: usize,
        addr: SocketAddr,
    ) -> bool {
        let Some(target) = self.targets.get_mut(target_index) else {
            return true;
        };
        target.resolved_addrs.push(addr);
        match &self.reconnect_reason {
            Some(_) if members.has_alive_member_at(addr) => false,
            Some(ReconnectReason::SeedRefresh { aliases }) => !aliases.contains(&addr),
            Some(ReconnectReason::Knock(addrs)) => addrs.contains(&addr),
            Some(ReconnectReason::Seed(dialed_addrs)) if !dialed_addrs.contains(addr) => {
                target.skipped_addrs.push(addr);
                false
            }
            _ => true,
        }
    }
}

/// What an attempt does next, or is waiting for.
enum JoinStep {
    /// Obtain the addresses of a hostname, of SRV records or from a command.
    Expand(AddressSource),
    /// Start a push/pull.
    Dial(SocketAddr),
    /// Nothing is left to do once the push/pull, if any, has ended.
    Finish,
}

impl JoinStep {
    /// The first steps for a source: one per IP address that is already known, or else one to
    /// obtain the addresses.
    fn for_source(source: AddressSource) -> Vec<Self> {
        let mut steps = Vec::new();
        if let AddressSource::Host(address) = &source {
            steps = Self::dial_all(address.literal_ips(), address.port);
        }
        if steps.is_empty() {
            steps.push(Self::Expand(source));
        }
        steps
    }

    fn dial_all(ips: Vec<IpAddr>, port: u16) -> Vec<Self> {
        let addrs = ips.into_iter().map(|ip| SocketAddr::new(ip, port));
        addrs.map(Self::Dial).collect()
    }

    const fn is_dns_lookup(&self) -> bool {
        matches!(
            self,
            Self::Expand(AddressSource::Host(_) | AddressSource::Srv(_))
        )
    }
}

/// An attempt to join one IP address, or to obtain the addresses of a target and join the first.
struct JoinAttempt {
    join_id: u64,
    /// Index of the attempt's target in the join.
    target_index: usize,
    /// The target as given by the caller.
    target: JoinTarget,
    step: JoinStep,
    dialed_addr: Option<SocketAddr>,
    /// The stream to `dialed_addr`, while the push/pull runs.
    stream: Option<StreamId>,
}

impl JoinAttempt {
    const fn new(join_id: u64, target_index: usize, target: JoinTarget, step: JoinStep) -> Self {
        Self {
            join_id,
            target_index,
            target,
            step,
            dialed_addr: None,
            stream: None,
        }
    }
}

/// Formats a failure to obtain the addresses of a target. The prefix is Serf's, because clients
/// match on it.
fn format_resolve_failure(target: &JoinTarget, error: &dyn Display) -> String {
    format!("Failed to resolve {target}: {error}")
}

/// The joins in progress, and the scheduler of their attempts.
///
/// An attempt waits in its join until the pool has capacity. It then resolves its hostname, if any,
/// and runs a push/pull. Once a join has no attempts left, [`GossipAction::FinishJoin`] reports its
/// result.
#[derive(Default)]
pub(crate) struct JoinTable {
    next_join_id: u64,
    next_attempt_id: u64,
    joins: BTreeMap<u64, ActiveJoin>,
    /// The attempts that have started, by attempt ID.
    running_attempts: BTreeMap<u64, JoinAttempt>,
    /// Attempts that are ready to dial or to finish.
    ready_attempts: VecDeque<u64>,
    /// The initiator and the timeout of each lookup that has not returned, by attempt ID. A lookup
    /// cannot be canceled, so it may outlive its attempt.
    lookups: BTreeMap<u64, (JoinInitiator, TimerKey)>,
}

impl JoinTable {
    /// Number of joins.
    pub(crate) fn len(&self) -> usize {
        self.joins.len()
    }

    /// Number of running attempts.
    pub(crate) fn running_count(&self) -> usize {
        self.running_attempts.len()
    }

    /// Whether an attempt for this target is running.
    pub(crate) fn is_attempting(&self, target: &JoinTarget) -> bool {
        self.running_attempts
            .values()
            .any(|attempt| attempt.target == *target)
    }

    /// Logs the error of an attempt, and adds it to the results of the attempt's join.
    fn record_failure(&mut self, attempt_id: u64, error: &dyn Display) {
        let Some(attempt) = self.running_attempts.get(&attempt_id) else {
            return;
        };
        let message = match attempt.dialed_addr {
            Some(to) => format!("{JOIN_FAILED_PREFIX} {}: {error}", to.ip()),
            None => format_resolve_failure(&attempt.target, error),
        };
        debug!("memberlist: {message}");
        if let Some(join) = self.joins.get_mut(&attempt.join_id) {
            if let Some(target) = join.targets.get_mut(attempt.target_index) {
                target.failures.push(message.clone());
            }
            join.failures.push((attempt.target_index, message));
        }
    }
}

/// Starting, scheduling and finishing joins.
impl JoinTable {
    /// Starts a join and returns its ID.
    pub(crate) fn start(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        initiator: JoinInitiator,
        reconnect_reason: Option<ReconnectReason>,
        join_targets: &[JoinTarget],
    ) -> u64 {
        let join_id = self.next_join_id;
        self.next_join_id += 1;

        let mut attempts = Vec::new();
        let mut failures = Vec::new();
        let targets_max = match initiator {
            JoinInitiator::Client => self.remaining_capacity(cx),
            JoinInitiator::Node => join_targets.len(),
        };
        if join_targets.len() > targets_max {
            let skipped_count = join_targets.len() - targets_max;
            let error = format!("Skipped {skipped_count} addresses: too many joins are pending");
            warn!("memberlist: {error}");
            failures.push((targets_max, error));
        }

        for (target_index, target) in join_targets.iter().enumerate().take(targets_max) {
            match target.source(members.default_port) {
                Ok(source) => {
                    for step in JoinStep::for_source(source) {
                        attempts.push(JoinAttempt::new(
                            join_id,
                            target_index,
                            target.clone(),
                            step,
                        ));
                    }
                }
                Err(error) => failures.push((target_index, format_resolve_failure(target, &error))),
            }
        }
        // A lookup may have to wait for a slot, and would hold up the attempts behind it.
        attempts.sort_by_key(|attempt| attempt.step.is_dns_lookup());

        let mut targets = Vec::new();
        if initiator == JoinInitiator::Node {
            targets.extend(join_targets.iter().cloned().map(JoinTargetReport::new));
            for (target_index, error) in &failures {
                targets[*target_index].failures.push(error.clone());
            }
        }

        let join = ActiveJoin {
            initiator,
            reconnect_reason,
            targets,
            pending_attempts: attempts.into(),
            running_count: 0,
            last_attempt_id: self.next_attempt_id,
            is_resolving: false,
            joined_count: 0,
            failures,
        };
        self.joins.insert(join_id, join);
        self.resume(cx, members);
        self.finish_if_done(cx, join_id);
        join_id
    }

    /// Number of further addresses that fit into the memory budget. The result is at least
    /// `ATTEMPTS_PER_JOIN_MAX`, so one client's large join cannot block all others.
    fn remaining_capacity(&self, cx: &GossipContext) -> usize {
        let joins = self.joins.values();
        let used_count: usize = joins
            .map(|join| join.pending_attempts.len() + join.failures.len())
            .sum();
        let remaining_count = cx
            .memory_budget
            .index_entries_max()
            .saturating_sub(used_count);
        remaining_count.max(ATTEMPTS_PER_JOIN_MAX)
    }

    /// Cancels a join and its attempts without reporting a result.
    pub(crate) fn cancel(&mut self, cx: &mut GossipContext, members: &Membership, join_id: u64) {
        let belongs_to_join = |_: &u64, attempt: &mut JoinAttempt| attempt.join_id == join_id;
        let attempts: Vec<_> = self
            .running_attempts
            .extract_if(.., belongs_to_join)
            .collect();
        for (_, attempt) in attempts {
            if let Some(stream) = attempt.stream {
                cx.queue_action(GossipAction::AbortStream(stream));
            }
        }
        self.joins.remove(&join_id);
        self.resume(cx, members);
    }

    /// Cancels the joins of departed members after a stall. Each of these joins was started because
    /// the member had acked a ping, but the address may have been reassigned during the stall.
    pub(crate) fn cancel_member_reconnects(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
    ) {
        let joins = self.joins.iter();
        let joins =
            joins.filter(|(_, join)| join.reconnect_reason == Some(ReconnectReason::Member));
        for join_id in Vec::from_iter(joins.map(|(join_id, _)| *join_id)) {
            self.cancel(cx, members, join_id);
        }
    }

    /// Whether ready attempts were deferred to the next event loop iteration.
    pub(crate) fn has_pending_work(&self) -> bool {
        !self.ready_attempts.is_empty()
    }

    /// Starts attempts while there is capacity, and advances the ready ones. Yields when the time
    /// slice ends, because each step scans all joins.
    pub(crate) fn resume(&mut self, cx: &mut GossipContext, members: &Membership) {
        let mut slice = cx.new_time_slice();
        loop {
            for initiator in [JoinInitiator::Client, JoinInitiator::Node] {
                self.start_attempts(cx, initiator);
            }
            let Some(attempt_id) = self.ready_attempts.pop_front() else {
                return;
            };
            self.advance_attempt(cx, members, attempt_id);
            if slice.tick().is_expired() {
                return;
            }
        }
    }

    /// Starts attempts while the initiator's pool has capacity, beginning with the join that has
    /// waited longest.
    fn start_attempts(&mut self, cx: &mut GossipContext, initiator: JoinInitiator) {
        let mut join_count = 0;
        let mut running_count = 0;
        for join in self.joins.values() {
            if join.initiator == initiator {
                join_count += 1;
                running_count += join.running_count;
            }
        }
        let attempts_per_join_max =
            (SHARED_ATTEMPT_SLOTS / join_count.max(1)).clamp(1, ATTEMPTS_PER_JOIN_MAX);

        while running_count < ATTEMPTS_PER_POOL_MAX {
            let lookups = self
                .lookups
                .values()
                .filter(|(lookup_initiator, _)| *lookup_initiator == initiator);
            let can_resolve = lookups.count() < initiator.lookups_max();
            let can_start = |join: &&mut ActiveJoin| {
                let Some(next_attempt) = join.pending_attempts.front() else {
                    return false;
                };
                let must_wait =
                    next_attempt.step.is_dns_lookup() && (!can_resolve || join.is_resolving);
                join.initiator == initiator
                    && join.running_count < attempts_per_join_max
                    && !must_wait
            };
            let joins = self.joins.values_mut().filter(can_start);
            let Some(join) = joins.min_by_key(|join| join.last_attempt_id) else {
                return;
            };
            let Some(attempt) = join.pending_attempts.pop_front() else {
                return;
            };

            let attempt_id = self.next_attempt_id;
            self.next_attempt_id += 1;
            running_count += 1;
            join.running_count += 1;
            join.last_attempt_id = attempt_id;
            if attempt.step.is_dns_lookup() {
                join.is_resolving = true;
                let timeout = GossipTimer::LookupTimeout(attempt_id);
                let timer = cx.timers.insert(cx.now + LOOKUP_TIMEOUT, timeout);
                self.lookups.insert(attempt_id, (initiator, timer));
            }

            let request_id = attempt_id;
            match &attempt.step {
                JoinStep::Expand(AddressSource::Host(address)) => {
                    let host = address.host.clone();
                    cx.queue_command(NetworkCommand::Resolve { request_id, host });
                }
                JoinStep::Expand(AddressSource::Srv(name)) => {
                    let name = name.clone();
                    cx.queue_command(NetworkCommand::ResolveSrv { request_id, name });
                }
                JoinStep::Expand(AddressSource::Command(command)) => {
                    let command = command.clone();
                    cx.emit(GossipEvent::SeedCommandRequested {
                        request_id,
                        command,
                    });
                }
                JoinStep::Dial(_) | JoinStep::Finish => self.ready_attempts.push_back(attempt_id),
            }
            self.running_attempts.insert(attempt_id, attempt);
        }
    }

    /// Dials the address of an attempt, or finishes the attempt if there is nothing left to dial.
    fn advance_attempt(&mut self, cx: &mut GossipContext, members: &Membership, attempt_id: u64) {
        let Some(attempt) = self.running_attempts.get_mut(&attempt_id) else {
            return;
        };
        let join = self.joins.get_mut(&attempt.join_id);
        attempt.stream = None;
        let JoinStep::Dial(to) = std::mem::replace(&mut attempt.step, JoinStep::Finish) else {
            let join_id = attempt.join_id;
            self.running_attempts.remove(&attempt_id);
            if let Some(join) = join {
                join.running_count -= 1;
            }
            self.finish_if_done(cx, join_id);
            return;
        };

        attempt.dialed_addr = Some(to);
        if let Some(join) = join
            && !join.record_and_admit_addr(members, attempt.target_index, to)
        {
            self.ready_attempts.push_back(attempt_id);
            return;
        }
        if let Err(error) = members.admission.check_ip(to.ip()) {
            self.record_failure(attempt_id, &error);
            self.ready_attempts.push_back(attempt_id);
            return;
        }

        debug!("memberlist: Initiating push/pull sync with:  {to}");
        let purpose = StreamPurpose::PushPull(PushPullKind::Join(attempt_id));
        attempt.stream = Some(cx.open_stream(to, purpose));
    }

    /// Records the stream for an attempt's push/pull, which starts after the peer has passed the
    /// nonce challenge.
    pub(crate) fn handle_nonce_challenge_passed(&mut self, attempt_id: u64, stream: StreamId) {
        if let Some(attempt) = self.running_attempts.get_mut(&attempt_id) {
            attempt.stream = Some(stream);
        }
    }

    /// Handles the success of an attempt's push/pull.
    pub(crate) fn handle_attempt_succeeded(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        attempt_id: u64,
        is_state_empty: bool,
    ) {
        if let Some(attempt) = self.running_attempts.get(&attempt_id)
            && let Some(join) = self.joins.get_mut(&attempt.join_id)
        {
            join.joined_count += 1;
            if let Some(target) = join.targets.get_mut(attempt.target_index) {
                target.joined_addrs.extend(attempt.dialed_addr);
                target.has_empty_state |= is_state_empty;
            }
        }
        self.ready_attempts.push_back(attempt_id);
        self.resume(cx, members);
    }

    /// Records that the peer of an attempt has another encryption key. The attempt fails next.
    pub(crate) fn record_key_mismatch(&mut self, attempt_id: u64) {
        if let Some(attempt) = self.running_attempts.get(&attempt_id)
            && let Some(join) = self.joins.get_mut(&attempt.join_id)
            && let Some(target) = join.targets.get_mut(attempt.target_index)
        {
            target.mismatched_addrs.extend(attempt.dialed_addr);
        }
    }

    /// Handles the failure of an attempt's push/pull.
    pub(crate) fn handle_attempt_failed(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        attempt_id: u64,
        error: &dyn Display,
    ) {
        self.record_failure(attempt_id, error);
        self.ready_attempts.push_back(attempt_id);
        self.resume(cx, members);
    }

    fn finish_if_done(&mut self, cx: &mut GossipContext, join_id: u64) {
        let is_done =
            |join: &ActiveJoin| join.running_count == 0 && join.pending_attempts.is_empty();
        if !self.joins.get(&join_id).is_some_and(is_done) {
            return;
        }
        let Some(mut join) = self.joins.remove(&join_id) else {
            return;
        };
        join.failures.sort_by_key(|(target_index, _)| *target_index);
        let failures = join.failures.into_iter().map(|(_, message)| message);
        cx.queue_action(GossipAction::FinishJoin(JoinReport {
            join_id,
            reconnect_reason: join.reconnect_reason,
            targets: join.targets,
            joined_count: join.joined_count,
            failures: failures.collect(),
        }));
    }
}
