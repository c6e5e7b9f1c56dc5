//! Request handlers for the HTTP endpoints.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::queries::{self, QueryReplies};
use super::request::Fields;
use super::response::{Response, bad, media, push_stream_head};
use super::router::Endpoint;
use super::streams::{FILTERS_MAX, Stream};
use super::view::{Member, MetricsObject, Text, page, with_payload};
use super::{ActiveResponse, HttpServer, Request, SSE_HEARTBEAT, lists, waits};
use crate::cluster::Cluster;
use crate::model::{
    ClusterError, EventFilter, KeyOperation, Operation, Outcome, QueryRequest, Tags,
};
use crate::sessions::{Pause, RequestId, SECTIONS, SessionId, Sessions};
use crate::util::lossless;
use crate::util::sort;

/// Length of the encryption key prefix that is shown, in base64 characters.
const KEY_CHARS_SHOWN: usize = 4;

impl HttpServer {
    /// Executes a request. Returns the response if it is available immediately. Operations and queries respond on completion,
    /// and lists and streams are sent incrementally.
    pub(super) fn carry_out<C: Cluster>(
        &mut self,
        sessions: &mut Sessions,
        cluster: &mut C,
        id: SessionId,
        request: Request,
        body: Vec<u8>,
    ) -> Result<Option<Response>, Response> {
        let Request { head, route, .. } = request;
        let (argument, parameters) = (route.argument, &route.parameters);
        let session = id;
        let asker = RequestId { session, seq: 0 };
        let operation = match route.endpoint {
            Endpoint::Join => {
                let replay = parameters.is_on("replay")?;
                let addresses = vec![argument];
                Operation::Join { addresses, replay }
            }
            Endpoint::Leave => Operation::Leave,
            Endpoint::Keyring => Operation::Key(KeyOperation::List),
            Endpoint::ForceLeave => {
                let (node, prune) = (argument, parameters.is_on("prune")?);
                Operation::ForceLeave { node, prune }
            }
            Endpoint::Tags => Operation::SetTags(changed_tags(&cluster.local().tags, &body)?),
            Endpoint::Query => {
                // Consul's `dc` is ignored, but in a cluster with a tag of that name it reads like a filter.
                if let (Some(dc), Some(_)) = (parameters.get("dc"), cluster.local().tags.get("dc"))
                {
                    return Err(bad(format!("dc is not a filter; use tag=dc={dc}")));
                }
                let request = queries::request(argument, body, parameters)?;
                // Whether the client wants each response streamed as a server-sent event.
                let as_they_come = head
                    .headers
                    .all("accept")
                    .any(|accept| accept.contains(media::EVENTS));
                self.ask(sessions, cluster, asker, request, as_they_come)?;
                return Ok(None);
            }
            Endpoint::Stream if head.method == "HEAD" => {
                return Ok(Some(Response::new("200 OK", media::EVENTS, Vec::new())));
            }
            Endpoint::Stream => {
                let replay = parameters.is_on("replay")?;
                let next = match head.headers.get("last-event-id") {
                    Some(last) => self.events.after(last),
                    None if replay => self.events.oldest(),
                    None => self.events.next(),
                };
                let filters = filters(parameters)?;
                let once = parameters.is_on("once")?;
                self.open_stream(sessions, id, Stream::new(filters, next, once));
                return Ok(None);
            }
            Endpoint::List(listing) => {
                let seconds = self.seconds_at(sessions.now());
                let asked = lists::asked(&head.target, seconds);
                let version = cluster.members_version();
                let index = waits::index(self.config.run, listing, version, seconds);
                let filter = lists::filter(listing, parameters)?;
                let parts = lists::Parts::new(sessions.now(), listing, parameters, index);
                if let Some(conversation) = self.conversations.get_mut(&id) {
                    conversation.doing = ActiveResponse::List(Box::new(parts));
                }
                sessions.begin_list(cluster, asker, &asked, filter);
                self.send_list(sessions, cluster, id);
                return Ok(None);
            }
            Endpoint::ToPage => {
                let response = Response::empty("302 Found");
                let location = format!("{}ui/", folder(&head.headers));
                return Ok(Some(response.with_header("Location", &location)));
            }
            Endpoint::Page => return Ok(Some(page())),
            Endpoint::This => return Ok(Some(this(sessions, cluster))),
            Endpoint::History => {
                let at = self.seconds_at(sessions.now());
                let past = self.history.past(at, sessions, cluster);
                return Ok(Some(Response::json(&past)));
            }
            Endpoint::Metrics => return Ok(Some(prometheus(sessions, cluster))),
            Endpoint::AgentMetrics => return metrics(sessions, cluster, parameters).map(Some),
            Endpoint::FireEvent => {
                return fire_event(sessions, cluster, &argument, &body, parameters).map(Some);
            }
        };
        sessions.start(cluster, asker, operation);
        Ok(None)
    }

    fn ask<C: Cluster>(
        &mut self,
        sessions: &mut Sessions,
        cluster: &mut C,
        asker: RequestId,
        request: QueryRequest,
        as_they_come: bool,
    ) -> Result<(), Response> {
        let id = asker.session;
        let replies = QueryReplies::new(as_they_come, request.request_outcomes);
        let asked = sessions.ask(cluster, asker, request);
        asked.map_err(|error| failed(&error))?;
        let connections = &mut sessions.connections;
        if as_they_come {
            connections.pause(id, Pause::Query, SSE_HEARTBEAT);
            connections.append(id, push_stream_head);
        } else {
            connections.pause(id, Pause::Query, b"");
        }
        if let Some(conversation) = self.conversations.get_mut(&id) {
            conversation.doing = ActiveResponse::Query(replies);
        }
        Ok(())
    }
}

/// Returns the response for a completed operation.
pub(super) fn response_to(outcome: &Outcome) -> Response {
    match outcome {
        Outcome::Done(Ok(())) | Outcome::Left => Response::empty("200 OK"),
        Outcome::LeftUnconfirmed { events } => {
            Response::json(&json!({"UnconfirmedEvents": events}))
        }
        // The counts would be incomplete. One node's message is enough to explain the failure.
        Outcome::Keys {
            report,
            error:
                Some(error @ (ClusterError::KeyFailures { .. } | ClusterError::KeyUnanswered { .. })),
        } => {
            let detail = report
                .messages
                .first()
                .map(|(node, message)| format!("; {node}: {message}"));
            Response::error(
                "502 Bad Gateway",
                &format!("{error}{}", detail.unwrap_or_default()),
            )
        }
        Outcome::Keys {
            report,
            error: None,
        } => {
            // Report how many nodes have each key and use it as their primary key. Only a prefix of each key is exposed, which
            // is enough to tell the keys apart.
            let beginnings = |keys: &[(String, u64)]| -> BTreeMap<String, u64> {
                let shown = |key: &str| key.chars().take(KEY_CHARS_SHOWN).chain(['…']).collect();
                sort::collect(keys.iter().map(|(key, nodes)| (shown(key), *nodes)))
            };
            Response::json(&json!([{
                "Keys": beginnings(report.keys.as_deref().unwrap_or_default()),
                "PrimaryKeys": beginnings(&report.primary_keys),
                "NumNodes": report.nodes,
            }]))
        }
        Outcome::Done(Err(error))
        | Outcome::Keys {
            error: Some(error), ..
        } => failed(error),
        Outcome::Joined {
            count: 0,
            failures: Some(failures),
        } => Response::error("502 Bad Gateway", &failures.to_string()),
        Outcome::Joined { count, .. } => Response::json(&json!({ "Joined": count })),
    }
}

/// Maps a cluster error to an HTTP error response.
fn failed(error: &ClusterError) -> Response {
    let status = match error {
        ClusterError::EventTooLarge(_)
        | ClusterError::EncodedEventTooLarge(_)
        | ClusterError::QueryTooLarge(_)
        | ClusterError::TagsTooLarge(_) => "413 Content Too Large",
        ClusterError::TooManyEvents
        | ClusterError::JoinInProgress
        | ClusterError::QueryRateExceeded
        | ClusterError::TooManyQueries(_) => "429 Too Many Requests",
        ClusterError::LeaveInProgress | ClusterError::Leaving => "409 Conflict",
        ClusterError::NoMatchingMember => "404 Not Found",
        ClusterError::RemovalTimedOut
        | ClusterError::UpdateTimedOut
        | ClusterError::NotEnded(_) => "504 Gateway Timeout",
        ClusterError::TagsNotWritten(_) => "500 Internal Server Error",
        ClusterError::NotSupported | ClusterError::OutcomesNotSupported => "501 Not Implemented",
        _ => "400 Bad Request",
    };
    Response::error(status, &error.to_string())
}

fn prometheus<C: Cluster>(sessions: &mut Sessions, cluster: &C) -> Response {
    Response::new("200 OK", media::METRICS, sessions.metrics(cluster))
}

/// Returns the metrics in the requested format.
fn metrics<C: Cluster>(
    sessions: &mut Sessions,
    cluster: &C,
    parameters: &Fields,
) -> Result<Response, Response> {
    match parameters.get("format") {
        Some("prometheus") => Ok(prometheus(sessions, cluster)),
        None | Some("json") => {
            let mut metrics = MetricsObject::default();
            sessions.write_metrics(cluster, &mut metrics);
            Ok(metrics.respond())
        }
        Some(_) => Err(bad("format must be prometheus or json")),
    }
}

/// Describes the local node: its configuration, member entry, coordinate and statistics. A few fields that Consul clients expect
/// are added to the configuration.
fn this<C: Cluster>(sessions: &Sessions, cluster: &C) -> Response {
    let text = sessions.owner.configuration.as_deref();
    let config = text.and_then(|text| serde_json::from_str(text).ok());
    let mut config: serde_json::Map<String, Value> = config.unwrap_or_default();
    let mut stats = serde_json::Map::new();
    for name in SECTIONS {
        let mut section = serde_json::Map::new();
        sessions.show_section(cluster, name, &mut |key, value| {
            let value = lossless::shown(&value.to_string()).into_owned();
            section.insert(lossless::shown(key).into_owned(), Value::String(value));
        });
        stats.insert(name.to_owned(), Value::Object(section));
    }
    let local = cluster.local();
    let coordinate = cluster.coordinate(&local.name);
    let since = cluster.status_since(&local.name);
    let member = Member::from(local).with_status_since(sessions.now(), since);
    let datacenter = local.tags.get("dc").unwrap_or_default();
    config.insert("NodeName".to_owned(), json!(Text(&local.name)));
    config.insert("Datacenter".to_owned(), json!(Text(datacenter)));
    config.insert("Version".to_owned(), json!(env!("CARGO_PKG_VERSION")));
    Response::json(&json!({
        "Config": config,
        "Member": member,
        "Coord": coordinate,
        "Stats": stats,
    }))
}

fn fire_event<C: Cluster>(
    sessions: &mut Sessions,
    cluster: &mut C,
    name: &str,
    payload: &[u8],
    parameters: &Fields,
) -> Result<Response, Response> {
    let coalesce = parameters.is_on("coalesce")?;
    sessions
        .send_event(cluster, name, payload, coalesce)
        .map_err(|error| failed(&error))?;
    let fired = json!({"Name": Text(name), "Coalesce": coalesce});
    Ok(Response::json(&with_payload(fired, payload)))
}

/// Applies a JSON merge patch (RFC 7396) to the tags. The patch is an object of strings, in which `null` removes a tag.
fn changed_tags(tags: &Tags, body: &[u8]) -> Result<Tags, Response> {
    let changes: BTreeMap<String, Option<String>> =
        serde_json::from_slice(body).map_err(|error| {
            bad(format!(
                "the body must be a JSON object of tags, such as {{\"role\":\"web\",\"old\":null}}: {error}"
            ))
        })?;
    let changes: Vec<_> = changes
        .iter()
        .map(|(tag, value)| {
            let value = value.as_deref().map(lossless::from_text);
            (lossless::from_text(tag), value)
        })
        .collect();
    let removed = changes.iter().filter(|(_, value)| value.is_none());
    let set = changes
        .iter()
        .filter_map(|(tag, value)| Some((&**tag, value.as_deref()?)));
    Ok(tags.changed(removed.map(|(tag, _)| &**tag), set))
}

/// Parses event filters from repeated parameters (`?event=member-join&event=user:deploy`) or a comma-separated list, as in RPC.
fn filters(parameters: &Fields) -> Result<Vec<EventFilter>, Response> {
    let lists: Vec<&str> = parameters.all("event").collect();
    let filters = EventFilter::parse_list(&lists.join(","));
    let filters = filters.map_err(|error| bad(error.to_string()))?;
    if filters.len() > FILTERS_MAX {
        return Err(bad(format!(
            "too many filters; the limit is {FILTERS_MAX} per stream"
        )));
    }
    Ok(filters)
}

/// Returns the path prefix under which a reverse proxy serves this server, with a trailing slash, or an empty string if the
/// proxy does not report one. Without the prefix, a browser that requested `/serf` would resolve a relative redirect outside of
/// that path.
fn folder(headers: &Fields) -> String {
    let prefix = headers.get("x-forwarded-prefix").unwrap_or_default();
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "/-._~".contains(char);
    // A prefix that starts with two slashes would redirect to another host.
    if prefix.starts_with('/') && !prefix.starts_with("//") && prefix.chars().all(is_plain) {
        return format!("{}/", prefix.trim_end_matches('/'));
    }
    String::new()
}
