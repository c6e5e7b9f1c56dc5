//! The endpoints that send a query or a request, and pause the client until it has ended.

use serde_json::json;

use super::cluster_error_response;
use crate::cluster::serf::Serf;
use crate::model::{QueryKind, QueryParams};
use crate::server::connections::{CommandId, PauseReason};
use crate::server::http::failure_cause::CauseCollector;
use crate::server::http::queries::{self, QueryReplyCollector};
use crate::server::http::request::RequestHead;
use crate::server::http::response::{Response, bad_request, media_type, push_stream_head};
use crate::server::http::router::{Endpoint, Route};
use crate::server::http::view::LossyStr;
use crate::server::http::{ActiveResponse, HttpServer};
use crate::server::sessions::Sessions;

impl HttpServer {
    /// Like [`execute`](Self::execute), for a query or a request.
    pub(super) fn execute_query(
        &mut self,
        sessions: &mut Sessions,
        cluster: &mut Serf,
        command_id: CommandId,
        head: &RequestHead,
        route: Route,
        body: Vec<u8>,
    ) -> Result<Option<Response>, Response> {
        let parameters = &route.parameters;
        let budget = sessions.config.memory_budget;
        let now = sessions.now();
        let key = self.used_keys.check(now, budget, &head.headers)?;
        // Consul's `dc` parameter is normally ignored. If this node has a `dc` tag,
        // however, the client probably means the parameter as a filter, and ignoring it
        // would send the query to too many nodes.
        if let Some(dc) = parameters.get("dc")
            && cluster.local_member().info.tags.get("dc").is_some()
        {
            return Err(bad_request(format!("dc is not a filter; use tag=dc={dc}")));
        }
        let is_request = route.endpoint == Endpoint::Request;
        let query = queries::parse_query(route.path_argument, body, parameters, is_request)?;
        // Until the node is ready, its member list proves nothing.
        if is_request && cluster.is_ready() {
            queries::check_nodes_exist(&query, cluster)?;
        }
        if parameters.flag("dry-run")? {
            return dry_run_request(sessions, cluster, command_id, &query).map(Some);
        }
        let is_streaming = head
            .headers
            .get_all("accept")
            .any(|accept| accept.contains(media_type::CONTENT_TYPE_EVENT_STREAM));
        let timeout = query
            .timeout
            .unwrap_or_else(|| cluster.default_query_timeout());
        self.start_query(sessions, cluster, command_id, query, is_streaming)?;
        if let Some(key) = key {
            self.used_keys
                .insert_awaited(key, command_id.connection, now + timeout);
        }
        Ok(None)
    }

    /// Sends a query to the cluster, and pauses the client until the query completes. `Err` holds
    /// the error response.
    fn start_query(
        &mut self,
        sessions: &mut Sessions,
        cluster: &mut Serf,
        command_id: CommandId,
        params: QueryParams,
        is_streaming: bool,
    ) -> Result<(), Response> {
        let id = command_id.connection;
        let kind = QueryKind::of_client(&params);
        let reply_collector = QueryReplyCollector::new(is_streaming, kind.is_request());
        let pause_reason = if kind.is_request() {
            PauseReason::Request
        } else {
            PauseReason::Query
        };
        let send_result = sessions.send(cluster, command_id, kind, params);
        send_result.map_err(|error| cluster_error_response(&error))?;
        let connections = &mut sessions.connections;
        if is_streaming {
            connections.pause_with_heartbeats(id, pause_reason);
            connections.append(id, push_stream_head);
        } else {
            connections.pause(id, pause_reason);
        }
        if let Some(http_connection) = self.http_connections.get_mut(&id) {
            http_connection.active_response = ActiveResponse::Query(reply_collector);
        }
        Ok(())
    }

    /// Asks all members why `subject` has failed, and pauses the client until they have responded.
    /// `Err` holds the error response.
    pub(super) fn ask_for_cause(
        &mut self,
        sessions: &mut Sessions,
        cluster: &mut Serf,
        command_id: CommandId,
        subject: &str,
    ) -> Result<(), Response> {
        let Some(collector) = CauseCollector::new(cluster, subject) else {
            let message = format!("no failed member is named '{subject}'");
            return Err(Response::error("404 Not Found", &message));
        };

        let id = command_id.connection;
        let send_result = sessions.send(cluster, command_id, QueryKind::Query, collector.query());
        send_result.map_err(|error| cluster_error_response(&error))?;
        sessions.connections.pause(id, PauseReason::Query);
        if let Some(http_connection) = self.http_connections.get_mut(&id) {
            http_connection.active_response = ActiveResponse::FailureCause(Box::new(collector));
        }
        Ok(())
    }
}

/// Checks a request without sending it, and returns a response that lists its targets. `Err` holds
/// the error response that sending it would get.
fn dry_run_request(
    sessions: &Sessions,
    cluster: &Serf,
    command_id: CommandId,
    params: &QueryParams,
) -> Result<Response, Response> {
    let targets = sessions
        .check_query(cluster, command_id, QueryKind::GroupRequest, params)
        .and_then(|()| cluster.check_request(params))
        .map_err(|error| cluster_error_response(&error.for_request()))?;
    let names: Vec<_> = targets.iter().map(|name| LossyStr(name)).collect();
    Ok(Response::json(&json!({ "Nodes": names })))
}
