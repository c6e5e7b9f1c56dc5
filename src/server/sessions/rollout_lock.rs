//! Keeps a request to several members from interfering with a rollout of the same name, whichever interface it comes from.
//!
//! A running rollout answers a reserved request on its own agent; see `tools/cli/request/lock`. The agent therefore *holds* a
//! client's request while it sends the reserved request, the *check*, to all members. If a member has a responder for the
//! check, the held request ends as `rejected` on all of its targets. Otherwise it is sent with the rest of its timeout.
//!
//! The check is registered as the client's query, so it counts toward the client's limits, and is abandoned if the client
//! disconnects.
//!
//! Invariant: a request is held exactly until the `QueryDone` of its check.

use std::time::Instant;

use super::{ResponseBodyKind, Sessions};
use crate::cluster::Output;
use crate::cluster::serf::Serf;
use crate::model::{ClusterError, NodeName, OutcomeStatus, QueryId, QueryOutcome, QueryParams};
use crate::server::connections::CommandId;
use crate::util::log::{log, per_message_level};
use crate::util::lossless;

/// Memory that a held request uses for each name or filter besides its text, in bytes.
const STRING_OVERHEAD_BYTES: usize = 64;

pub(super) struct HeldRequest {
    request: QueryParams,
    targets: Vec<NodeName>,
    deadline: Instant,
    /// The agent through which a rollout of the same name runs, once the check has found one.
    rival: Option<String>,
}

impl HeldRequest {
    fn memory_bytes(&self) -> usize {
        let request = &self.request;
        let tag_lens = request
            .filter_tags
            .iter()
            .map(|(tag, pattern)| tag.len() + pattern.len());
        let node_lens = request.filter_nodes.iter().map(String::len);
        let target_lens = self.targets.iter().map(|name| name.len());
        let own_lens = [
            request.name.len(),
            request.payload.as_ref().map_or(0, Vec::len),
        ];
        let lens = tag_lens.chain(node_lens).chain(target_lens).chain(own_lens);
        size_of::<Self>() + lens.map(|len| len + STRING_OVERHEAD_BYTES).sum::<usize>()
    }
}

impl Sessions {
    /// Sends a request that asks for all outcomes, or holds it if a rollout could conflict with it.
    pub(super) fn send_unless_locked(
        &mut self,
        cluster: &mut Serf,
        command_id: CommandId,
        request: QueryParams,
    ) -> Result<(), ClusterError> {
        let client = (command_id, ResponseBodyKind::None);
        if request.name.starts_with(QueryParams::INTERNAL_PREFIX) {
            self.start_query(client, request, |now, request| {
                send_internal(now, cluster, request)
            })?;
            return Ok(());
        }
        let targets = cluster.check_request(&request)?;
        // A call to one member must not wait for all the others.
        if request.force || targets.len() == 1 {
            self.start_query(client, request, |now, request| {
                send_and_log(now, cluster, request, &targets)
            })?;
            return Ok(());
        }

        let timeout = request
            .timeout
            .unwrap_or_else(|| cluster.default_query_timeout());
        let check = request.to_lock_check(timeout);
        let held = HeldRequest {
            request,
            targets,
            deadline: self.now() + timeout,
            rival: None,
        };
        let bytes = held.memory_bytes();
        if !self
            .connections
            .has_outbox_capacity(command_id.connection, 0, bytes)
        {
            return Err(ClusterError::TooManyQueries(self.queries.issued_count()));
        }
        let check_id = self.start_query(client, check, |now, check| {
            send_internal(now, cluster, check)
        })?;
        self.connections.account_external_bytes(0, bytes);
        self.held_requests.insert(check_id, held);
        Ok(())
    }

    /// Consumes an output of a check, and returns the outputs that the client gets in its place. Returns `None` for any
    /// other output.
    pub(crate) fn advance_lock_check(
        &mut self,
        cluster: &mut Serf,
        output: &Output,
    ) -> Option<Vec<Output>> {
        let now = self.now();
        match output {
            Output::QueryTargets { query, .. }
            | Output::QueryAck { query, .. }
            | Output::QueryResponse { query, .. } => {
                self.held_requests.contains_key(query).then(Vec::new)
            }
            Output::QueryOutcome {
                query,
                node,
                outcome,
            } => {
                let held = self.held_requests.get_mut(query)?;
                // The check times out at a rollout that is suspended or blocked.
                if matches!(outcome.status, OutcomeStatus::Ok | OutcomeStatus::TimedOut) {
                    held.rival = Some(lossless::to_display(node).into_owned());
                    cluster.abandon_query(now, *query);
                }
                Some(Vec::new())
            }
            Output::QueryDone { query } if !self.held_requests.is_empty() => {
                let held = self.held_requests.remove(query)?;
                self.connections
                    .account_external_bytes(held.memory_bytes(), 0);
                Some(self.release_request(cluster, *query, held))
            }
            _ => None,
        }
    }

    /// Sends a request whose check has ended, or returns the outputs that reject it.
    fn release_request(
        &mut self,
        cluster: &mut Serf,
        check_id: QueryId,
        mut held: HeldRequest,
    ) -> Vec<Output> {
        let Some((command_id, body_kind)) = self.queries.command_id(check_id) else {
            return Vec::new();
        };
        if let Some(rival) = held.rival {
            let reason = format!("a rollout of this name is running through the agent {rival}");
            return reject_all(check_id, &held.targets, &reason);
        }
        held.request.timeout = Some(held.deadline - self.now());
        match send_and_log(self.now(), cluster, held.request, &held.targets) {
            Ok(id) => {
                self.queries.complete(check_id);
                self.queries.register(command_id, body_kind, id);
                Vec::new()
            }
            Err(error) => reject_all(check_id, &held.targets, &error.for_request().to_string()),
        }
    }
}

/// Sends an internal request. A check goes only to the live members that run serfling, because no rollout runs elsewhere.
fn send_internal(
    now: Instant,
    cluster: &mut Serf,
    mut request: QueryParams,
) -> Result<QueryId, ClusterError> {
    if request.is_rollout_lock() {
        let members = cluster.gossip().members();
        let mut names = cluster.query_targets(&request)?;
        names
            .retain(|name| members.live_member(name).is_some() && !members.may_be_serf_agent(name));
        request.filter_nodes = names.iter().map(ToString::to_string).collect();
    }
    cluster.query(now, request)
}

fn send_and_log(
    now: Instant,
    cluster: &mut Serf,
    request: QueryParams,
    targets: &[NodeName],
) -> Result<QueryId, ClusterError> {
    let name = request.name.clone();
    let id = cluster.query(now, request)?;
    log!(
        per_message_level(),
        "agent: Sending request '{name}' to {}",
        targets.join(", ")
    );
    Ok(id)
}

/// The outputs of a request that was not sent.
fn reject_all(query: QueryId, targets: &[NodeName], reason: &str) -> Vec<Output> {
    let nodes = targets.iter().map(ToString::to_string).collect();
    let mut outputs = vec![Output::QueryTargets { query, nodes }];
    outputs.extend(targets.iter().map(|node| Output::QueryOutcome {
        query,
        node: node.to_string(),
        outcome: Box::new(QueryOutcome::new(OutcomeStatus::Rejected, reason)),
    }));
    outputs.push(Output::QueryDone { query });
    outputs
}
