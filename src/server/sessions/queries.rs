//! Sends the clients' queries and requests, within each client's limit.

use std::time::Instant;

use super::{ResponseBodyKind, Sessions};
use crate::cluster::check_tag_filters;
use crate::cluster::serf::{Serf, check_name};
use crate::model::{ClusterError, NodeName, QueryId, QueryKind, QueryParams, ReservedName};
use crate::server::Config;
use crate::server::connections::{CommandId, Service};
use crate::util::go_regex::RegexError;
use crate::util::log::{debug, log, per_message_level, warn};
use crate::util::log_ring::TRAFFIC_TARGET;
use crate::util::printable;

impl Sessions {
    /// Checks what the cluster leaves to its caller: its readiness, and the tag filters.
    pub(crate) fn check_query(
        &self,
        cluster: &Serf,
        command_id: CommandId,
        kind: QueryKind,
        params: &QueryParams,
    ) -> Result<(), ClusterError> {
        if kind.needs_ready_node() && !cluster.is_ready() {
            return Err(ClusterError::NotReady);
        }
        if !params.filter_tags.is_empty() {
            let connection = self.connections.get(command_id.connection);
            let is_serf_client = connection.is_some_and(|connection| {
                connection.service == Service::Rpc && !connection.rpc.supports_extensions
            });
            let candidates = cluster
                .gossip()
                .members()
                .named_or_all(&params.filter_nodes);
            match check_tag_filters(kind, params, &candidates) {
                Ok(()) => {}
                // Serf sends such a query, which then matches no node.
                Err(RegexError::Syntax(_)) if is_serf_client => {}
                Err(error) => return Err(ClusterError::InvalidFilter(error.to_string())),
            }
        }
        Ok(())
    }

    /// Sends a client's query or request, whose replies are routed to `command_id`. The request of
    /// an unprivileged client is marked, because only its target knows what it would run.
    pub(crate) fn send(
        &mut self,
        cluster: &mut Serf,
        command_id: CommandId,
        kind: QueryKind,
        mut params: QueryParams,
    ) -> Result<(), ClusterError> {
        self.check_query(cluster, command_id, kind, &params)?;
        params.is_unprivileged = kind.is_request() && !self.is_privileged(command_id.connection);
        let noun = if kind.is_request() {
            "request"
        } else {
            "query"
        };
        debug!(
            target: TRAFFIC_TARGET,
            "agent: Requesting {noun} send: {}. Payload: {:?}",
            params.name,
            printable::LossyBytes(params.payload.as_deref().unwrap_or_default())
        );

        let for_kind = |error: ClusterError| {
            if kind.is_request() {
                error.for_request()
            } else {
                error
            }
        };
        // A name that can never work must not get an error that invites a retry.
        check_name(kind, &params).map_err(for_kind)?;

        // Requests to one member are limited per member instead, so that a slow member does not
        // block the client's other calls.
        let body_kind = if kind == QueryKind::Request {
            ResponseBodyKind::Request
        } else {
            self.check_query_count(command_id)?;
            ResponseBodyKind::None
        };

        let has_several_targets = params.filter_nodes.len() > 1;
        let result = match kind {
            QueryKind::GroupRequest => send_group_request(self.now(), cluster, params),
            _ => cluster.send(self.now(), kind, params),
        };
        let error = match result {
            Ok(query_id) => {
                self.queries.register(command_id, body_kind, query_id);
                return Ok(());
            }
            Err(error) => for_kind(error),
        };

        // The CLI finds out by trial how many targets fit into one request.
        let is_trial = has_several_targets && matches!(error, ClusterError::RequestTooLarge(_));
        if !is_trial {
            warn!("agent: failed to start user {noun}: {error}");
        }
        Err(error)
    }

    /// Keeps one client from exhausting the node's limit on open queries.
    fn check_query_count(&self, command_id: CommandId) -> Result<(), ClusterError> {
        let queries_max = self.config.queries_max;
        if self.queries.query_count_for(command_id.connection) < queries_max {
            Ok(())
        } else if queries_max < Config::default().queries_max {
            Err(ClusterError::QueriesOverBudget(queries_max))
        } else {
            Err(ClusterError::TooManyQueries(queries_max))
        }
    }
}

/// Sends a group request, and logs it unless it is internal.
fn send_group_request(
    now: Instant,
    cluster: &mut Serf,
    mut request: QueryParams,
) -> Result<QueryId, ClusterError> {
    let name = request.name.clone();
    let reserved_name = ReservedName::parse(&name);
    let targets = cluster.query_targets(&request)?;
    if let Some(ReservedName::RolloutLock(_)) = reserved_name {
        let holders = possible_lock_holders(cluster, &targets);
        // An empty filter would select all members.
        if !holders.is_empty() {
            request.filter_nodes = holders;
        }
    }

    let id = cluster.send(now, QueryKind::GroupRequest, request)?;
    if reserved_name.is_none() {
        log!(
            per_message_level(),
            "agent: Sending request '{name}' to {}",
            targets.join(", ")
        );
    }
    Ok(id)
}

/// A rollout can run only through a live member that runs serfling.
fn possible_lock_holders(cluster: &Serf, targets: &[NodeName]) -> Vec<String> {
    let members = cluster.gossip().members();
    let mut names = Vec::new();
    for name in targets {
        if members.live_member(name).is_some() && !members.may_be_serf_agent(name) {
            names.push(name.to_string());
        }
    }
    names
}
