//! The endpoints that read the agent's state: member lists, metrics, and the local node.

use serde_json::{Value, json};

use crate::cluster::serf::Serf;
use crate::server::Access;
use crate::server::connections::CommandId;
use crate::server::http::failure_cause::ReportedCauses;
use crate::server::http::request::{NameValuePairs, RequestHead};
use crate::server::http::response::{Response, bad_request, media_type};
use crate::server::http::router::ListKind;
use crate::server::http::view::{JsonMetrics, LossyStr, MemberView};
use crate::server::http::{ActiveResponse, HttpServer, blocking, lists};
use crate::server::sessions::{STATS_SECTIONS, Sessions};
use crate::util::lossless;

impl HttpServer {
    /// Sends the first part of a list. `Err` holds the error response.
    pub(super) fn start_list(
        &mut self,
        sessions: &mut Sessions,
        cluster: &mut Serf,
        command_id: CommandId,
        list_kind: ListKind,
        head: &RequestHead,
        parameters: &NameValuePairs,
    ) -> Result<(), Response> {
        let id = command_id.connection;
        let uptime_secs = self.uptime_secs(sessions.now());
        let cache_key = lists::cache_key(&head.target, uptime_secs);
        let members_version = cluster.members_version();
        let index = blocking::list_index(
            sessions.history.run_id(),
            list_kind,
            members_version,
            uptime_secs,
        );
        let filter = lists::list_filter(list_kind, parameters, cluster, &sessions.connections)?;
        let list = lists::MemberListResponse::new(sessions.now(), list_kind, parameters, index);
        if let Some(http_connection) = self.http_connections.get_mut(&id) {
            http_connection.active_response = ActiveResponse::List(Box::new(list));
        }
        sessions.begin_list(cluster, command_id, &cache_key, filter);
        self.send_list(sessions, cluster, id);
        Ok(())
    }
}

/// Returns the metrics in the requested format, or an error response if the format is unknown.
pub(super) fn metrics_response(
    sessions: &mut Sessions,
    cluster: &Serf,
    format: &str,
) -> Result<Response, Response> {
    match format {
        "prometheus" => Ok(Response::new(
            "200 OK",
            media_type::CONTENT_TYPE_PROMETHEUS,
            sessions.render_prometheus_metrics(cluster),
        )),
        "json" => {
            let mut metrics = JsonMetrics::default();
            sessions.write_metrics(cluster, &mut metrics);
            Ok(Response::json(&metrics))
        }
        _ => Err(bad_request("format must be prometheus or json")),
    }
}

/// Describes the local node: its configuration, member entry, coordinate and statistics. A few
/// fields that Consul clients expect are added to the configuration.
pub(super) fn agent_self_response(
    sessions: &Sessions,
    cluster: &Serf,
    causes: &ReportedCauses,
    access: Access,
) -> Response {
    // The commands in the configuration may contain secrets.
    let mut config = serde_json::Map::new();
    if access == Access::Full
        && let Some(config_json) = &sessions.app_stats.config_json
    {
        config = serde_json::from_str(config_json).unwrap_or_default();
    }

    let mut stats = serde_json::Map::new();
    for (section_name, required_access) in STATS_SECTIONS {
        let mut section = serde_json::Map::new();
        if access >= required_access {
            sessions.visit_section(cluster, section_name, &mut |stat_name, value| {
                let value = lossless::to_display(&value.to_string()).into_owned();
                section.insert(
                    lossless::to_display(stat_name).into_owned(),
                    Value::String(value),
                );
            });
        }
        stats.insert(section_name.to_owned(), Value::Object(section));
    }

    let local_member = cluster.local_member();
    let coordinate = cluster.coordinate(&local_member.info.name);
    let member = MemberView::from(local_member).with_details(sessions.now(), cluster, causes);
    let datacenter = local_member.info.tags.get("dc").unwrap_or_default();
    config.insert(
        "NodeName".to_owned(),
        json!(LossyStr(&local_member.info.name)),
    );
    config.insert("Datacenter".to_owned(), json!(LossyStr(datacenter)));
    config.insert("Version".to_owned(), json!(env!("CARGO_PKG_VERSION")));
    // Consul's Go client requires every value at the top level to be an object.
    config.insert("ReadOnly".to_owned(), json!(access == Access::ReadOnly));
    Response::json(&json!({
        "Config": config,
        "Member": member,
        "Coord": coordinate,
        "Stats": stats,
    }))
}
