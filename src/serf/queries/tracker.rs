//! Determines an outcome for every node that a query targets.
//!
//! This is the client half of an at-most-once RPC (Birrell and Nelson, "Implementing Remote Procedure Calls", 1984). The
//! query is broadcast as usual. The tracker then retransmits it to each node that has not acknowledged it, and polls each
//! node that has, until the node reports an outcome, is declared failed, or the deadline passes. The receiver discards
//! duplicates and repeats its cached reply; see [`incoming`](super::incoming).
//!
//! A poll is a `_serf_ping` with the query's ID. It carries neither the name nor the payload of the query, so it cannot
//! run the handler again on a node that has restarted and forgotten the query, which deployments often cause.
//!
//! Invariant: every target gets exactly one [`Output::QueryOutcome`], unless the tracker is dropped unfinished.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use super::{INTERNAL_PREFIX, PING};
use crate::cluster::{Output, QueryFilter};
use crate::model::{
    ClusterError, MemberStatus, NodeName, OutcomeStatus, QueryId, QueryOutcome, QueryRequest,
};
use crate::serf::context::{Context, Timer};
use crate::serf::member_list::MemberList;
use crate::serf::message::{FLAG_ACK, FLAG_NO_BROADCAST, QueryMessage, QueryResponseMessage};
use crate::util::timer_wheel::TimerKey;

/// The maximum number of queries whose outcomes are tracked concurrently.
pub(super) const TRACKED_QUERIES_MAX: usize = 256;
/// The maximum number of nodes contacted per round. Larger sets are served round-robin.
const ROUND_NODES_MAX: usize = 64;
/// Exponential backoff: the interval between rounds is the query's age divided by this, and at least one gossip interval.
const BACKOFF_DIVISOR: u32 = 8;
/// The maximum interval between rounds, in gossip intervals.
const BACKOFF_GOSSIP_INTERVALS_MAX: u32 = 10;

/// What is known about a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// No reply has arrived.
    Silent,
    /// A serfling agent has acknowledged the query and will report an outcome.
    Running,
    /// A Serf agent has acknowledged the query. It never repeats a reply, so polling it is pointless.
    RunningOnSerf,
    /// The outcome has been emitted.
    Finished,
}

/// Returns the nodes that `request` targets, sorted by name.
///
/// Failed members are included, because a rollout that skips them is incomplete. Nodes that have left or are unknown are
/// included only if the request lists them by name.
pub(super) fn select_targets(
    request: &QueryRequest,
    members: &MemberList,
) -> Result<Vec<NodeName>, ClusterError> {
    let mut filter = QueryFilter::new(request)?;
    let by_name = !request.filter_nodes.is_empty();
    let mut targets = Vec::new();
    for member in members.iter() {
        if (by_name || member.status != MemberStatus::Left) && filter.matches(member)? {
            targets.push(member.name.clone());
        }
    }
    let unknown = request.filter_nodes.iter();
    let unknown = unknown.filter(|name| members.get(name).is_none());
    targets.extend(unknown.map(|name| NodeName::from(&**name)));
    targets.sort_unstable();
    targets.dedup();
    if targets.is_empty() {
        return Err(ClusterError::NoMatchingMember);
    }
    Ok(targets)
}

/// The outcomes of one query that this node sent.
#[derive(Debug)]
pub(super) struct OutcomeTracker {
    query: QueryId,
    /// The encoded query, for retransmission.
    message: Vec<u8>,
    started: Instant,
    targets: BTreeMap<NodeName, Progress>,
    /// The number of targets that are not finished.
    pending: usize,
    /// The order in which targets are contacted. Finished targets are removed lazily.
    rotation: VecDeque<NodeName>,
    /// The timer of the next round.
    pub(super) timer: TimerKey,
}

impl OutcomeTracker {
    /// Emits the targets, followed by the outcomes of those that are already down.
    pub(super) fn start(
        cx: &mut Context,
        members: &MemberList,
        query: QueryId,
        message: &[u8],
        targets: Vec<NodeName>,
    ) -> Self {
        let nodes = targets.iter().map(ToString::to_string).collect();
        cx.outputs.push(Output::QueryTargets { query, nodes });
        let mut tracker = Self {
            query,
            message: message.to_vec(),
            started: cx.now,
            targets: BTreeMap::new(),
            pending: 0,
            rotation: VecDeque::new(),
            timer: schedule_round(cx, query, Duration::ZERO),
        };
        for name in targets {
            tracker.add_target(name.clone());
            let reason = match members.get(&name) {
                Some(member) => down_reason(member.status),
                None => Some("not a member of the cluster"),
            };
            if let Some(reason) = reason {
                tracker.finish(cx, &name, QueryOutcome::new(OutcomeStatus::Down, reason));
            }
        }
        tracker
    }

    /// Whether every target has an outcome.
    pub(super) const fn is_complete(&self) -> bool {
        self.pending == 0
    }

    fn add_target(&mut self, name: NodeName) {
        self.targets.insert(name.clone(), Progress::Silent);
        self.rotation.push_back(name);
        self.pending += 1;
    }

    /// Handles an ack, a response or an outcome. The caller bounds the number of distinct senders.
    pub(super) fn handle_reply(&mut self, cx: &mut Context, reply: &QueryResponseMessage<'_>) {
        let name = &*reply.from;
        // This node's member list can be stale. The sender runs the handler regardless, so its outcome matters.
        if !self.targets.contains_key(name) {
            self.add_target(name.into());
        }
        let is_serf = !reply.extensions.is_present();
        if let Some(outcome) = reply.outcome() {
            self.finish(cx, name, outcome);
        } else if is_serf && reply.flags & FLAG_ACK == 0 {
            // A Serf agent responds only after a handler has succeeded.
            self.finish(cx, name, QueryOutcome::ok().with_output(reply.payload));
        } else if let Some(progress @ Progress::Silent) = self.targets.get_mut(name) {
            *progress = if is_serf {
                Progress::RunningOnSerf
            } else {
                Progress::Running
            };
        }
    }

    /// Contacts the next unfinished targets, finishes those that have gone down, and schedules the next round.
    pub(super) fn run_round(&mut self, cx: &mut Context, members: &MemberList) {
        let age = cx.now.saturating_duration_since(self.started);
        self.timer = schedule_round(cx, self.query, age);
        let Some((retransmission, poll)) = self.encode_retries(age) else {
            return;
        };
        let mut budget = self.pending.min(ROUND_NODES_MAX);
        while budget > 0
            && let Some(name) = self.rotation.pop_front()
        {
            let message = match self.targets.get(&name) {
                Some(Progress::Silent) => Some(&retransmission),
                Some(Progress::Running) => Some(&poll),
                Some(Progress::RunningOnSerf) => None,
                Some(Progress::Finished) | None => continue,
            };
            budget -= 1;
            let member = members.get(&name);
            if let Some(reason) = member.and_then(|member| down_reason(member.status)) {
                let reason = format!("{reason} during the query; the handler may have run");
                self.finish(cx, &name, QueryOutcome::new(OutcomeStatus::Down, reason));
                continue;
            }
            if let (Some(member), Some(message)) = (member, message)
                && name != *members.local_name()
            {
                let address = member.socket_addr();
                cx.gossip.send_user(cx.now, address, &name, message);
            }
            self.rotation.push_back(name);
        }
    }

    /// Encodes the retransmission and the poll, with the remaining timeout. Returns `None` after the deadline.
    fn encode_retries(&self, age: Duration) -> Option<(Vec<u8>, Vec<u8>)> {
        let mut query = QueryMessage::decode(&self.message).ok()?;
        let age = u64::try_from(age.as_nanos()).ok()?;
        query.timeout = query.timeout.checked_sub(age).filter(|left| *left > 0)?;
        query.flags |= FLAG_NO_BROADCAST;
        query.extensions = QueryMessage::RETRANSMISSION;
        let mut retransmission = Vec::new();
        query.encode(&mut retransmission);
        let mut poll = Vec::new();
        QueryMessage {
            filters: Vec::new(),
            flags: FLAG_NO_BROADCAST,
            name: format!("{INTERNAL_PREFIX}{PING}").into(),
            payload: b"",
            extensions: QueryMessage::OUTCOME_POLL,
            ..query
        }
        .encode(&mut poll);
        Some((retransmission, poll))
    }

    /// Emits the outcomes of all unfinished targets, because the deadline has passed.
    pub(super) fn expire(self, cx: &mut Context) {
        for (name, progress) in self.targets {
            let (status, reason) = match progress {
                Progress::Finished => continue,
                Progress::Silent => (OutcomeStatus::Unreachable, "no reply before the timeout"),
                Progress::Running => (
                    OutcomeStatus::TimedOut,
                    "acknowledged, but no result before the timeout",
                ),
                Progress::RunningOnSerf => (
                    OutcomeStatus::Unknown,
                    "acknowledged by a Serf agent, which reports only successes with output",
                ),
            };
            emit(cx, self.query, &name, QueryOutcome::new(status, reason));
        }
    }

    /// Emits the outcome of a target, unless it already has one.
    fn finish(&mut self, cx: &mut Context, name: &str, outcome: QueryOutcome) {
        if let Some(progress) = self.targets.get_mut(name)
            && *progress != Progress::Finished
        {
            *progress = Progress::Finished;
            self.pending -= 1;
            emit(cx, self.query, name, outcome);
        }
    }
}

/// Emits the outcome of `query` on `node`.
pub(super) fn emit(cx: &mut Context, query: QueryId, node: &str, outcome: QueryOutcome) {
    cx.outputs.push(Output::QueryOutcome {
        query,
        node: node.to_owned(),
        outcome: Box::new(outcome),
    });
}

fn schedule_round(cx: &mut Context, query: QueryId, age: Duration) -> TimerKey {
    let shortest = cx.gossip.timing().gossip_interval;
    let longest = shortest.saturating_mul(BACKOFF_GOSSIP_INTERVALS_MAX);
    let interval = (age / BACKOFF_DIVISOR).clamp(shortest, longest);
    cx.timers
        .insert(cx.now + interval, Timer::QueryRound(query))
}

/// Why a member with this status cannot reply; `None` if it can.
const fn down_reason(status: MemberStatus) -> Option<&'static str> {
    match status {
        MemberStatus::Failed => Some("the member failed"),
        MemberStatus::Left => Some("the member left"),
        MemberStatus::None | MemberStatus::Alive | MemberStatus::Leaving => None,
    }
}
