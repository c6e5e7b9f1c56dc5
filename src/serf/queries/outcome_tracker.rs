//! Determines an outcome (success, failure, timeout and so on) for every node that a query targets.
//!
//! This is the client half of an at-most-once RPC (Birrell and Nelson, "Implementing Remote Procedure Calls", 1984).
//! The query is broadcast as usual. In periodic *rounds*, the tracker then retransmits the query to each node that
//! has not acknowledged it, and polls each node that has, until the node reports an outcome or the deadline passes.
//! The receiver discards duplicates and repeats its cached reply; see [`incoming`](super::incoming).
//!
//! A target's member status matters only until the target acknowledges the query. From then on its handler is running,
//! and a deployment may well make the node unreachable for a while.
//!
//! A poll is a `_serf_ping` with the query's ID. It carries neither the name nor the payload of the query, so it
//! cannot run the handler again on a node that has restarted and lost its record of the query. Deployments often
//! cause such restarts. That node replies that the outcome is *lost*.
//!
//! Invariant: every target gets exactly one [`Output::QueryOutcome`], unless the tracker is dropped before the query
//! completes.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use super::QueryProgress;
use crate::cluster::Output;
use crate::model::{MemberStatus, NodeName, OutcomeStatus, QueryId, QueryOutcome, QueryRequest};
use crate::serf::context::{SerfContext, SerfTimer};
use crate::serf::message::{FLAG_ACK, FLAG_NO_BROADCAST, QueryMessage, QueryResponseMessage};
use crate::util::timer_wheel::TimerKey;

/// The maximum number of queries whose outcomes are tracked concurrently.
pub(super) const TRACKED_QUERIES_MAX: usize = 256;
/// The maximum number of nodes contacted per round. Larger sets are served round-robin.
const TARGETS_PER_ROUND_MAX: usize = 64;
/// The interval between rounds is the query's age divided by this, and at least one gossip interval. Each round thus
/// multiplies the age, and with it the next interval, by 9/8, which is exponential backoff without a round counter.
const BACKOFF_DIVISOR: u32 = 8;
/// The maximum interval between rounds, in gossip intervals.
const BACKOFF_GOSSIP_INTERVALS_MAX: u32 = 10;

/// The progress of the query on one target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TargetState {
    /// No reply has arrived.
    NoReply,
    /// A serfling node has acknowledged the query and will report an outcome.
    AckedBySerfling,
    /// A Serf agent has acknowledged the query. It never repeats a reply, so polling it is pointless.
    AckedBySerfAgent,
    /// The outcome has been emitted.
    Completed,
}

/// Tracks the outcomes of one query that this node sent, and retransmits the query until every target has one.
#[derive(Debug)]
pub(super) struct OutcomeTracker {
    query_id: QueryId,
    /// The encoded query, for retransmission.
    encoded_query: Vec<u8>,
    started_at: Instant,
    targets: BTreeMap<NodeName, TargetState>,
    /// The number of targets that have no outcome yet.
    pending_target_count: usize,
    /// The order in which targets are contacted. Completed targets are removed lazily.
    round_robin_queue: VecDeque<NodeName>,
    /// Fires when the next round is due.
    pub(super) round_timer: TimerKey,
}

impl OutcomeTracker {
    /// The memory that a tracker for this query uses, in bytes.
    pub(super) fn memory_bytes(encoded_query: &[u8], targets: &[NodeName]) -> usize {
        const TARGET_OVERHEAD_BYTES: usize = 128;
        // Each name is in the map and in the queue.
        let target_bytes = |name: &NodeName| TARGET_OVERHEAD_BYTES + 2 * name.len();
        encoded_query.len() + targets.iter().map(target_bytes).sum::<usize>()
    }

    /// Starts tracking a query. Emits the list of targets, followed by the outcomes of the targets that are already
    /// down.
    pub(super) fn start(
        cx: &mut SerfContext,
        query_id: QueryId,
        encoded_query: &[u8],
        targets: Vec<NodeName>,
    ) -> Self {
        let nodes = targets.iter().map(ToString::to_string).collect();
        cx.outputs.push(Output::QueryTargets {
            query: query_id,
            nodes,
        });
        let mut tracker = Self {
            query_id,
            encoded_query: encoded_query.to_vec(),
            started_at: cx.now,
            targets: BTreeMap::new(),
            pending_target_count: 0,
            round_robin_queue: VecDeque::new(),
            round_timer: schedule_round(cx, query_id, Duration::ZERO),
        };
        for name in targets {
            tracker.add_target(name.clone());
            let (status, reason) = match cx.gossip.members().get(&name).map(|member| member.status)
            {
                None => (OutcomeStatus::Down, "not a member of the cluster"),
                Some(MemberStatus::Failed) => (OutcomeStatus::Down, "the member failed"),
                Some(MemberStatus::Left) => {
                    (OutcomeStatus::Left, "the member has left the cluster")
                }
                Some(_) => continue,
            };
            tracker.complete_target(cx, &name, QueryOutcome::new(status, reason));
        }
        tracker
    }

    /// The query is complete once every target has an outcome.
    pub(super) const fn progress(&self) -> QueryProgress {
        QueryProgress::complete_if(self.pending_target_count == 0)
    }

    fn add_target(&mut self, name: NodeName) {
        self.targets.insert(name.clone(), TargetState::NoReply);
        self.round_robin_queue.push_back(name);
        self.pending_target_count += 1;
    }

    /// Handles an ack, a response or an outcome. Each new sender becomes a target, so the caller must limit the
    /// number of distinct senders.
    pub(super) fn handle_reply(&mut self, cx: &mut SerfContext, reply: &QueryResponseMessage<'_>) {
        let name = &*reply.from;
        let outcome = reply.outcome();
        // Any node that has taken over a target's address sends this reply, so it adds no target.
        if outcome
            .as_ref()
            .is_some_and(|outcome| outcome.status == OutcomeStatus::Lost)
        {
            let reason = "the agent has restarted or evicted the query; the handler may have run";
            return self.complete_target(cx, name, QueryOutcome::new(OutcomeStatus::Lost, reason));
        }
        // Track a responder that was not a target, because this node's member list can be stale. That node runs the
        // handler regardless, so its outcome matters.
        if !self.targets.contains_key(name) {
            self.add_target(name.into());
        }
        // serfling nodes include the extension field in every reply to a query that requests outcomes.
        let is_serf_agent = !reply.extensions.is_present();
        if let Some(outcome) = outcome {
            self.complete_target(cx, name, outcome);
        } else if is_serf_agent && reply.flags & FLAG_ACK == 0 {
            // A Serf agent responds only after a handler has succeeded.
            self.complete_target(cx, name, QueryOutcome::ok().with_output(reply.payload));
        } else if let Some(state @ TargetState::NoReply) = self.targets.get_mut(name) {
            *state = if is_serf_agent {
                TargetState::AckedBySerfAgent
            } else {
                TargetState::AckedBySerfling
            };
        }
    }

    /// Contacts the next pending targets, completes those that went down without a reply, and schedules the next round.
    pub(super) fn run_round(&mut self, cx: &mut SerfContext) {
        let age = cx.now.saturating_duration_since(self.started_at);
        self.round_timer = schedule_round(cx, self.query_id, age);
        let Some((retransmission, poll)) = self.encode_retransmission_and_poll(age) else {
            return;
        };
        // A large query travels over TCP, and may simply still be in transit.
        let is_in_transit = cx.gossip.is_oversized(&retransmission)
            && age < cx.gossip.timing().gossip_interval * BACKOFF_GOSSIP_INTERVALS_MAX;
        let mut round_quota = self.pending_target_count.min(TARGETS_PER_ROUND_MAX);
        while round_quota > 0
            && let Some(name) = self.round_robin_queue.pop_front()
        {
            let message = match self.targets.get(&name) {
                Some(TargetState::NoReply) => (!is_in_transit).then_some(&retransmission),
                Some(TargetState::AckedBySerfling) => Some(&poll),
                Some(TargetState::AckedBySerfAgent) => None,
                Some(TargetState::Completed) | None => continue,
            };
            round_quota -= 1;
            let member = cx.gossip.members().get(&name);
            if self.targets.get(&name) == Some(&TargetState::NoReply)
                && let Some(reason) = member
                    .as_ref()
                    .and_then(|member| down_reason(member.status))
            {
                let reason = format!("{reason} during the query; the handler may have run");
                self.complete_target(cx, &name, QueryOutcome::new(OutcomeStatus::Down, reason));
                continue;
            }
            if let (Some(member), Some(message)) = (member, message)
                && *name != *cx.config.name
            {
                let addr = member.socket_addr();
                cx.gossip.send_user_message(cx.now, addr, &name, message);
            }
            self.round_robin_queue.push_back(name);
        }
    }

    /// Encodes the retransmission and the poll, with the remaining timeout. Returns `None` after the deadline.
    fn encode_retransmission_and_poll(&self, age: Duration) -> Option<(Vec<u8>, Vec<u8>)> {
        let mut query = QueryMessage::decode(&self.encoded_query).ok()?;
        let age_nanos = u64::try_from(age.as_nanos()).ok()?;
        query.timeout = query
            .timeout
            .checked_sub(age_nanos)
            .filter(|remaining_nanos| *remaining_nanos > 0)?;
        query.flags |= FLAG_NO_BROADCAST;
        query.extensions = QueryMessage::RETRANSMISSION_EXTENSIONS;
        let mut retransmission = Vec::new();
        query.encode(&mut retransmission);
        let mut poll = Vec::new();
        QueryMessage {
            filters: Vec::new(),
            flags: FLAG_NO_BROADCAST,
            name: format!(
                "{}{}",
                QueryRequest::INTERNAL_PREFIX,
                QueryRequest::PING_NAME
            )
            .into(),
            payload: b"",
            extensions: QueryMessage::OUTCOME_POLL_EXTENSIONS,
            ..query
        }
        .encode(&mut poll);
        Some((retransmission, poll))
    }

    /// Emits the outcomes of all pending targets, because the deadline has passed.
    pub(super) fn expire(self, cx: &mut SerfContext) {
        for (name, state) in self.targets {
            let (status, reason) = match state {
                TargetState::Completed => continue,
                TargetState::NoReply => (OutcomeStatus::Unreachable, "no reply before the timeout"),
                TargetState::AckedBySerfling => (
                    OutcomeStatus::TimedOut,
                    "acknowledged, but no result before the timeout",
                ),
                TargetState::AckedBySerfAgent => (
                    OutcomeStatus::Unknown,
                    "acknowledged by a Serf agent, which reports only successes with output",
                ),
            };
            let member = cx.gossip.members().get(&name);
            let reason = match member.and_then(|member| down_reason(member.status)) {
                Some(down) => format!("{reason}; {down} during the query"),
                None => reason.to_owned(),
            };
            emit_outcome(cx, self.query_id, &name, QueryOutcome::new(status, reason));
        }
    }

    /// Emits the outcome of a target, unless it already has one.
    fn complete_target(&mut self, cx: &mut SerfContext, name: &str, outcome: QueryOutcome) {
        if let Some(state) = self.targets.get_mut(name)
            && *state != TargetState::Completed
        {
            *state = TargetState::Completed;
            self.pending_target_count -= 1;
            emit_outcome(cx, self.query_id, name, outcome);
        }
    }
}

pub(super) fn emit_outcome(
    cx: &mut SerfContext,
    query_id: QueryId,
    node: &str,
    outcome: QueryOutcome,
) {
    cx.outputs.push(Output::QueryOutcome {
        query: query_id,
        node: node.to_owned(),
        outcome: Box::new(outcome),
    });
}

/// Sets the timer for the next round, after an interval that grows with the query's `age`.
fn schedule_round(cx: &mut SerfContext, query_id: QueryId, age: Duration) -> TimerKey {
    let interval_min = cx.gossip.timing().gossip_interval;
    let interval_max = interval_min.saturating_mul(BACKOFF_GOSSIP_INTERVALS_MAX);
    let interval = (age / BACKOFF_DIVISOR).clamp(interval_min, interval_max);
    cx.timers
        .insert(cx.now + interval, SerfTimer::OutcomeRound(query_id))
}

/// Why a member with this status cannot reply, or `None` if it can.
const fn down_reason(status: MemberStatus) -> Option<&'static str> {
    match status {
        MemberStatus::Failed => Some("the member failed"),
        MemberStatus::Left => Some("the member left"),
        MemberStatus::Alive | MemberStatus::Leaving => None,
    }
}
