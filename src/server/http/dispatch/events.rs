//! The endpoints that send a user event, and that open a stream of events.

use serde_json::json;

use super::cluster_error_response;
use crate::cluster::serf::Serf;
use crate::model::EventFilter;
use crate::server::Access;
use crate::server::http::request::{NameValuePairs, RequestHead};
use crate::server::http::response::{Response, bad_request};
use crate::server::http::streams::{EventStream, FILTERS_PER_STREAM_MAX};
use crate::server::http::view::{LossyStr, with_payload};
use crate::server::sessions::Sessions;
use crate::server::sessions::history::{HistoryCursor, StreamHistory};
use crate::util::lossless::Text;

/// Sends a user event to the cluster, or only checks it in a dry run, and returns a response that
/// echoes the event. `Err` holds the error response.
pub(super) fn fire_event(
    sessions: &mut Sessions,
    cluster: &mut Serf,
    name: &str,
    payload: &[u8],
    parameters: &NameValuePairs,
) -> Result<Response, Response> {
    let coalesce = parameters.flag("coalesce")?;
    let result = if parameters.flag("dry-run")? {
        cluster.check_event_size(name, payload)
    } else {
        sessions.send_event(cluster, name, payload, coalesce)
    };
    result.map_err(|error| cluster_error_response(&error))?;
    let event = json!({"Name": LossyStr(name), "Coalesce": coalesce});
    Ok(Response::json(&with_payload(event, payload)))
}

/// Builds the stream that a request asks for. `Err` holds the error response.
pub(super) fn parse_stream(
    history: &StreamHistory,
    head: &RequestHead,
    parameters: &NameValuePairs,
    access: Access,
) -> Result<EventStream, Response> {
    let replay = parameters.flag("replay")?;
    // An `EventSource` keeps its URL when it reconnects, so the header is the newer of
    // the two.
    let id_in_url = parameters.get("lastEventId").filter(|id| !id.is_empty());
    let id_in_header = head
        .headers
        .get("last-event-id")
        .filter(|id| !id.is_empty());
    let position = match id_in_header.or(id_in_url) {
        Some(last_event_id) => history.parse_position(last_event_id),
        None if replay => Some(history.oldest_position()),
        None => Some(history.newest_position()),
    };
    let is_once = parameters.flag("once")?;
    let end = is_once.then(|| history.newest_position());
    let cursor = HistoryCursor { position, end };
    let filters = access.restrict_filters(parse_event_filters(parameters)?)?;
    Ok(EventStream::new(filters, cursor, history))
}

/// Parses event filters from repeated parameters (`?event=member-join&event=user:deploy`) or a
/// comma-separated list, as in RPC.
fn parse_event_filters(parameters: &NameValuePairs) -> Result<Vec<EventFilter>, Response> {
    let filter_lists: Vec<&str> = parameters.get_all("event").collect();
    let filters = EventFilter::parse_list(Text::from_escaped(&filter_lists.join(",")));
    let filters = filters.map_err(|error| bad_request(error.to_string()))?;
    if filters.len() > FILTERS_PER_STREAM_MAX {
        return Err(bad_request(format!(
            "too many filters; the limit is {FILTERS_PER_STREAM_MAX} per stream"
        )));
    }
    Ok(filters)
}
