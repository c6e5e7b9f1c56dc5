//! The answers to a client's query: sent one by one, or collected until the end.

use std::io::Write as _;
use std::time::Duration;

use serde_json::json;

use super::history::push_event;
use super::request::Fields;
use super::response::{List, Response, bad, media};
use super::view::{Text, with_payload};
use crate::model::QueryRequest;
use crate::sessions::{Connections, SessionId};

/// Size of an answer besides node and payload, in bytes.
const ANSWER_BYTES: usize = 64;
/// Longest timeout of a query, and longest wait for a change.
const TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// The answers to a client's query.
#[derive(Debug, Default)]
pub(super) struct QueryReplies {
    /// Whether each is sent at once, as a server-sent event, and not all in one object at the end.
    as_they_come: bool,
    acks: List,
    responses: List,
    /// Number of acknowledgements and answers for which there was no room.
    dropped: u64,
}

impl QueryReplies {
    pub(super) fn new(as_they_come: bool) -> Self {
        Self {
            as_they_come,
            ..Self::default()
        }
    }

    /// Handles an answer, or an acknowledgement without a payload.
    pub(super) fn add(
        &mut self,
        connections: &mut Connections,
        id: SessionId,
        node: &str,
        payload: Option<&[u8]>,
    ) {
        // Unusual payloads take more as JSON, but no more than a few times.
        let bytes = ANSWER_BYTES + 2 * (node.len() + payload.unwrap_or_default().len());
        if !connections.has_room(id, self.bytes(), bytes) {
            self.dropped += 1;
            return;
        }
        let mut answer = json!({"Node": Text(node)});
        if let Some(payload) = payload {
            answer = with_payload(answer, payload);
        }
        if self.as_they_come {
            let kind = payload.map_or("ack", |_| "response");
            connections.append(id, |out| push_event(out, kind, &answer));
            return;
        }
        let before = self.bytes();
        match payload {
            None => self.acks.push(&answer),
            Some(_) => self.responses.push(&answer),
        }
        connections.count_gathered(before, self.bytes());
    }

    /// Size of what was collected.
    const fn bytes(&self) -> usize {
        self.acks.bytes() + self.responses.bytes()
    }

    /// Notes that what was collected is dropped.
    pub(super) const fn clear(&self, connections: &mut Connections) {
        connections.count_gathered(self.bytes(), 0);
    }

    /// Ends the query. Returns the answer, unless all was sent already.
    pub(super) fn finish(self, connections: &mut Connections, id: SessionId) -> Option<Response> {
        let dropped = self.dropped;
        if self.as_they_come {
            let done = json!({ "Dropped": dropped });
            connections.append(id, |out| push_event(out, "done", &done));
            return None;
        }
        self.clear(connections);
        let mut body = b"{\"Acks\":".to_vec();
        body.append(&mut self.acks.finish());
        body.extend_from_slice(b",\"Responses\":");
        body.append(&mut self.responses.finish());
        let _ = writeln!(body, ",\"Dropped\":{dropped}}}");
        Some(Response::new("200 OK", media::JSON, body))
    }
}

/// The query that a request describes.
pub(super) fn request(
    name: String,
    payload: Vec<u8>,
    parameters: &Fields,
) -> Result<QueryRequest, Response> {
    let relay_factor = parameters.get("relay-factor").map(|text| {
        let factor = text.parse::<u8>();
        factor.map_err(|_| bad("relay-factor must be between 0 and 255"))
    });
    Ok(QueryRequest {
        name,
        payload: Some(payload),
        filter_nodes: parameters.all("node").map(str::to_owned).collect(),
        filter_tags: tag_filters(parameters, |text| text.to_owned())?,
        request_ack: parameters.switch("ack")?.unwrap_or(true),
        relay_factor: relay_factor.transpose()?.unwrap_or_default(),
        timeout: parameters
            .get("timeout")
            .filter(|timeout| !timeout.is_empty())
            .map(|text| duration("timeout", text))
            .transpose()?,
    })
}

/// The filters by tag, with both parts of each in another type.
pub(super) fn tag_filters<'a, T>(
    parameters: &'a Fields,
    part: impl Fn(&'a str) -> T,
) -> Result<Vec<(T, T)>, Response> {
    let filters = parameters.all("tag").map(|text| {
        text.split_once('=')
            .map(|(tag, expression)| (part(tag), part(expression)))
    });
    let filters: Option<_> = filters.collect();
    filters.ok_or_else(|| bad("a tag filter must have the form tag=NAME=REGEXP"))
}

/// A duration such as `5s`, `500ms` or `2m`; a number without a unit means seconds.
pub(super) fn duration(name: &str, text: &str) -> Result<Duration, Response> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let millis = match unit {
        "ms" => Some(1),
        "s" | "" => Some(1000),
        "m" => Some(60_000),
        _ => None,
    };
    let number = number.parse::<u64>().ok();
    let total = number.zip(millis).and_then(|(n, unit)| n.checked_mul(unit));
    total
        .map(Duration::from_millis)
        .filter(|time| !time.is_zero() && *time <= TIMEOUT_MAX)
        .ok_or_else(|| {
            bad(format!(
                "{name} must be a duration of at most 10 minutes, such as 5s, 500ms or 2m"
            ))
        })
}
