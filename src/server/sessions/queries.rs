//! Sends the clients' queries and requests, within each client's limit.

use std::time::Instant;

use super::{ResponseBodyKind, Sessions};
use crate::cluster::check_tag_filters;
use crate::cluster::serf::Serf;
use crate::model::{self, ClusterError};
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
        params: &model::QueryParams,
    ) -> Result<(), ClusterError> {
        if params.request_outcomes && !cluster.is_ready() {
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
            match check_tag_filters(params, &candidates) {
                Ok(()) => {}
                // Serf sends such a query, which then matches no node.
                Err(RegexError::Syntax(_)) if is_serf_client => {}
                Err(error) => return Err(ClusterError::InvalidFilter(error.to_string())),
            }
        }
        Ok(())
    }

    /// Sends a client's query to the cluster.
    pub(crate) fn send_query(
        &mut self,
        cluster: &mut Serf,
        command_id: CommandId,
        params: model::QueryParams,
    ) -> Result<(), ClusterError> {
        self.check_query(cluster, command_id, &params)?;

        let body_kind = ResponseBodyKind::None;
        if params.request_outcomes {
            let send = |now, params| send_for_outcomes(now, cluster, params);
            self.start_query(command_id, body_kind, params, send)
                .map_err(ClusterError::for_request)
        } else {
            let send = |now, params| cluster.query(now, params);
            self.start_query(command_id, body_kind, params, send)
        }
    }

    /// Sends a client's request to the member that its filter names.
    pub(crate) fn send_request(
        &mut self,
        cluster: &mut Serf,
        command_id: CommandId,
        params: model::QueryParams,
    ) -> Result<(), ClusterError> {
        let send = |now, params| cluster.request(now, params);
        self.start_query(command_id, ResponseBodyKind::Request, params, send)
            .map_err(ClusterError::for_request)
    }

    /// Registers the query that `send` starts. The per-client limit prevents one client from
    /// exhausting the node's query limit. Requests are limited per member instead, so that a slow
    /// member does not block the client's other calls.
    fn start_query(
        &mut self,
        command_id: CommandId,
        body_kind: ResponseBodyKind,
        params: model::QueryParams,
        send: impl FnOnce(Instant, model::QueryParams) -> Result<model::QueryId, ClusterError>,
    ) -> Result<(), ClusterError> {
        let is_request = params.request_outcomes || body_kind == ResponseBodyKind::Request;
        let kind = if is_request { "request" } else { "query" };
        debug!(
            target: TRAFFIC_TARGET,
            "agent: Requesting {kind} send: {}. Payload: {:?}",
            params.name,
            printable::LossyBytes(params.payload.as_deref().unwrap_or_default())
        );

        if params.has_reserved_name() {
            return Err(ClusterError::ReservedQueryName);
        }
        let queries_max = self.config.queries_max;
        if body_kind != ResponseBodyKind::Request
            && self.queries.query_count_for(command_id.connection) >= queries_max
        {
            if queries_max < Config::default().queries_max {
                return Err(ClusterError::QueriesOverBudget(queries_max));
            }
            return Err(ClusterError::TooManyQueries(queries_max));
        }

        let has_several_targets = params.filter_nodes.len() > 1;
        match send(self.connections.now(), params) {
            Ok(query_id) => {
                self.queries.register(command_id, body_kind, query_id);
                Ok(())
            }
            Err(mut error) => {
                // The CLI finds out by trial how many targets fit into one request.
                let is_trial =
                    has_several_targets && matches!(error, ClusterError::QueryTooLarge(_));
                if is_request {
                    error = error.for_request();
                }
                if !(is_request && is_trial) {
                    warn!("agent: failed to start user {kind}: {error}");
                }
                Err(error)
            }
        }
    }
}

/// Sends a request that asks for all outcomes, and logs it unless it is internal.
fn send_for_outcomes(
    now: Instant,
    cluster: &mut Serf,
    mut request: model::QueryParams,
) -> Result<model::QueryId, ClusterError> {
    let name = request.name.clone();
    let mut targets = cluster.query_targets(&request)?;
    if request.is_rollout_lock() {
        // A reserved request has no payload, but HTTP always supplies one, even if it is empty.
        request.payload.take_if(|payload| payload.is_empty());
        // A rollout can run only through a live member that runs serfling.
        let members = cluster.gossip().members();
        targets
            .retain(|name| members.live_member(name).is_some() && !members.may_be_serf_agent(name));
        request.filter_nodes = targets.iter().map(ToString::to_string).collect();
    }

    let id = cluster.query(now, request)?;
    if !name.starts_with(model::QueryParams::INTERNAL_PREFIX) {
        log!(
            per_message_level(),
            "agent: Sending request '{name}' to {}",
            targets.join(", ")
        );
    }
    Ok(id)
}
