//! Waits after each batch until the updated nodes accept requests, and have passed their gates.
//!
//! The member list alone is not enough, because failure detection takes several seconds, in which a
//! bad update would reach several more batches. The most recently updated nodes must therefore also
//! accept a ping. It is sent as a request, because an agent that is shutting down still
//! acknowledges queries. Its response identifies the node's run, which shows a restart.
//!
//! The earlier nodes are checked only when the [`Roster`] has been refreshed, so the cost of a
//! batch does not grow with the rollout. The exit status rests on the last check, which pings all.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::agent_link::AgentLink;
use super::exchange::{Exchange, News};
use super::roster::Roster;
use super::waiting::WaitIndicator;
use crate::client::QueryReply;
use crate::model::{
    Member, MemberStatus, OutcomeStatus, QueryOutcome, QueryParams, Ran, ReservedName,
};
use crate::tools::cli::Result;

/// How many of the most recently updated nodes are pinged, unless the batch is larger.
const PINGED_NODES_MIN: usize = 16;
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Repeated pings are also acknowledged through this many relays, because a Serf agent never
/// repeats an ack.
const RETRY_RELAY_FACTOR_MIN: u8 = 2;

/// Identifies one run of a node. It is empty for all runs of Serf and of earlier builds.
pub(super) type Run = Vec<u8>;

/// Pings the nodes once. Returns each node's run, or the outcome with which it has not accepted.
pub(super) fn ping(
    link: &mut AgentLink,
    nodes: Vec<String>,
    relay_factor: u8,
) -> Result<HashMap<String, Result<Run, QueryOutcome>>> {
    let ping = QueryParams {
        relay_factor,
        ..QueryParams::new(ReservedName::Ping.to_string())
    };
    let mut exchange = Exchange::new(Instant::now() + PING_TIMEOUT);
    exchange.push(&ping, nodes);
    let mut results = HashMap::new();
    while let Some(news) = exchange.next(link)? {
        if let News::Reply(QueryReply::Outcome { from, outcome }) | News::NotSent(from, outcome) =
            news
        {
            let result = match outcome.status {
                // An earlier build looks for a responder, and finds none.
                OutcomeStatus::Ok | OutcomeStatus::NoHandler => Ok(outcome.output),
                _ => Err(outcome),
            };
            results.insert(from, result);
        }
    }
    Ok(results)
}

/// A node whose handler has succeeded.
struct UpdatedNode {
    name: String,
    batch_index: usize,
    /// With `-wait-restart`, the run before the update, until a later one has accepted a ping.
    outdated_run: Option<Run>,
    /// Whether the node has accepted its latest ping.
    is_accepting: bool,
}

/// The updated nodes, in the order of their batches.
pub(super) struct Watchlist<'a> {
    nodes: Vec<UpdatedNode>,
    /// The values of `-wait-tag`.
    required_tags: &'a [(String, String)],
    /// Whether the nodes of earlier batches may leave or be pruned. A node of the current batch
    /// must return in any case, because the update may be why it has left.
    allows_left: bool,
    pinged_count: usize,
    /// Whether a check pings every node, instead of the latest `pinged_count`.
    pub(super) pings_all: bool,
    relay_factor: u8,
    /// The generation of the roster with which all nodes were last found to be done.
    checked_generation: u64,
}

impl<'a> Watchlist<'a> {
    pub(super) fn new(
        required_tags: &'a [(String, String)],
        allows_left: bool,
        batch_len: usize,
        relay_factor: u8,
    ) -> Self {
        Self {
            nodes: Vec::new(),
            required_tags,
            allows_left,
            pinged_count: batch_len.max(PINGED_NODES_MIN),
            pings_all: false,
            relay_factor,
            checked_generation: 0,
        }
    }

    pub(super) fn push(&mut self, name: String, batch_index: usize, outdated_run: Option<Run>) {
        self.nodes.push(UpdatedNode {
            name,
            batch_index,
            outdated_run,
            is_accepting: true,
        });
    }

    /// The first value of `-wait-tag` that the member lacks, if any.
    pub(super) fn missing_tag(&self, member: &Member) -> Option<&(String, String)> {
        let mut tags = self.required_tags.iter();
        tags.find(|(tag, value)| member.tag(tag) != Some(value))
    }

    /// Waits until all updated nodes are done, after the batch with this index. Removes those that
    /// are not done at `deadline`, and returns their new outcomes.
    pub(super) fn remove_lost_nodes(
        &mut self,
        link: &mut AgentLink,
        roster: &mut Roster,
        batch_index: usize,
        deadline: Instant,
    ) -> Result<Vec<(String, QueryOutcome)>> {
        let mut indicator = WaitIndicator::new();
        let mut relay_factor = self.relay_factor;
        let node_count = self.nodes.len();
        let pinged_count = if self.pings_all {
            node_count
        } else {
            self.pinged_count
        };
        let mut pinged = Vec::from_iter(node_count.saturating_sub(pinged_count)..node_count);
        let mut doubtful = pinged.clone();
        let mut generation = self.checked_generation;
        loop {
            self.ping_nodes(link, &mut pinged, relay_factor)?;
            let is_overdue = Instant::now() >= deadline;
            if is_overdue {
                roster.expire();
            }
            roster.refresh(&link.client)?;
            if generation != roster.generation() {
                generation = roster.generation();
                doubtful = Vec::from_iter(0..node_count);
            }
            doubtful.retain(|index| {
                self.obstacle(&self.nodes[*index], roster, batch_index)
                    .is_some()
            });
            if doubtful.is_empty() {
                self.checked_generation = generation;
                return Ok(Vec::new());
            }
            if is_overdue {
                return Ok(self.remove_unfinished(roster, batch_index));
            }
            relay_factor = relay_factor.max(RETRY_RELAY_FACTOR_MIN);
            indicator.show(
                "Updated",
                doubtful.iter().map(|index| &self.nodes[*index].name),
            );
            link.wait()?;
        }
    }

    fn remove_unfinished(
        &mut self,
        roster: &Roster,
        batch_index: usize,
    ) -> Vec<(String, QueryOutcome)> {
        let mut lost = Vec::new();
        for node in std::mem::take(&mut self.nodes) {
            match self.obstacle(&node, roster, batch_index) {
                Some((status, fate)) => {
                    let reason = format!("the handler succeeded, but then the member {fate}");
                    lost.push((
                        node.name,
                        QueryOutcome::new(status, reason).with_ran(Ran::Yes),
                    ));
                }
                None => self.nodes.push(node),
            }
        }
        lost
    }

    /// Pings the nodes with these indices, and keeps the indices of those that need another ping.
    fn ping_nodes(
        &mut self,
        link: &mut AgentLink,
        indices: &mut Vec<usize>,
        relay_factor: u8,
    ) -> Result {
        let names = indices.iter().map(|index| self.nodes[*index].name.clone());
        let mut results = ping(link, names.collect(), relay_factor)?;
        indices.retain(|index| {
            let node = &mut self.nodes[*index];
            let run = results.remove(&node.name).and_then(Result::ok);
            node.is_accepting = run.is_some();
            if run.is_some() && run != node.outdated_run {
                node.outdated_run = None;
            }
            !node.is_accepting || node.outdated_run.is_some()
        });
        Ok(())
    }

    /// Why a node is not done: the status of its row, and the end of a sentence about it.
    fn obstacle(
        &self,
        node: &UpdatedNode,
        roster: &Roster,
        batch_index: usize,
    ) -> Option<(OutcomeStatus, String)> {
        let down = |fate: &str| Some((OutcomeStatus::Down, fate.to_owned()));
        let missed_gate = |fate: &str| Some((OutcomeStatus::TimedOut, fate.to_owned()));
        let may_retire = self.allows_left && node.batch_index < batch_index;
        let member = roster.get(&node.name);
        match member.map(Member::status) {
            Some(MemberStatus::Alive) => {}
            Some(MemberStatus::Failed) => return down("failed"),
            Some(MemberStatus::Left) | None if may_retire => return None,
            _ => return down("left the cluster"),
        }
        if !node.is_accepting {
            return down("stopped accepting requests");
        }
        match node.outdated_run.as_deref() {
            Some([]) => {
                missed_gate("could not show a restart, because it runs Serf or an earlier build")
            }
            Some(_) => missed_gate("did not restart"),
            None => {
                let (tag, value) = self.missing_tag(member?)?;
                missed_gate(&format!("did not get the tag {tag}={value}"))
            }
        }
    }
}
