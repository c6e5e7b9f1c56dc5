//! Queries over HTTP: parses the request, and either streams the replies as server-sent events or collects them into one
//! JSON response. Replies that exceed the client's memory budget are dropped, and counted in `Dropped`.

use std::io::Write as _;
use std::time::Duration;

use serde_json::{Value, json};

use super::history::push_event;
use super::request::Fields;
use super::response::{List, Response, bad, media};
use super::view::{Text, with_payload};
use crate::cluster::Output;
use crate::model::QueryRequest;
use crate::sessions::{Connections, SessionId};

/// The approximate size of a reply without its variable fields, in bytes.
const REPLY_BYTES: usize = 64;
/// The maximum timeout of a query or a blocking request.
const TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// The replies to one client's query.
#[derive(Debug, Default)]
pub(super) struct QueryReplies {
    /// Whether replies are sent immediately as server-sent events, instead of being collected.
    streaming: bool,
    acks: List,
    responses: List,
    /// `None` unless the client requested outcomes.
    outcomes: Option<List>,
    /// The number of replies that exceeded the memory budget.
    dropped: u64,
}

impl QueryReplies {
    pub(super) fn new(streaming: bool, with_outcomes: bool) -> Self {
        Self {
            streaming,
            outcomes: with_outcomes.then(List::default),
            ..Self::default()
        }
    }

    /// Streams or collects an output of the query, other than its end.
    pub(super) fn add(&mut self, connections: &mut Connections, id: SessionId, output: &Output) {
        let collected = self.bytes();
        let (kind, list, bytes, reply): (_, _, _, Value) = match output {
            Output::QueryAck { from, .. } => {
                let ack = json!({"Node": Text(from)});
                ("ack", Some(&mut self.acks), from.len(), ack)
            }
            Output::QueryResponse { from, payload, .. } => {
                let response = with_payload(json!({"Node": Text(from)}), payload);
                let bytes = from.len() + payload.len();
                ("response", Some(&mut self.responses), bytes, response)
            }
            Output::QueryTargets { nodes, .. } if self.streaming => {
                let names: Vec<_> = nodes.iter().map(|node| Text(node)).collect();
                let bytes = nodes.iter().map(String::len).sum();
                ("targets", None, bytes, json!({"Nodes": names}))
            }
            Output::QueryOutcome { node, outcome, .. } if self.outcomes.is_some() => {
                let bytes = node.len() + outcome.reason.len() + outcome.output.len();
                let row = json!(outcome.row(Text(node)));
                ("outcome", self.outcomes.as_mut(), bytes, row)
            }
            _ => return,
        };
        // Escaping can expand unusual bytes further, but only by a small factor.
        if !connections.has_room(id, collected, REPLY_BYTES + 2 * bytes) {
            self.dropped += 1;
        } else if self.streaming {
            connections.append(id, |out| push_event(out, kind, &reply));
        } else if let Some(list) = list {
            list.push(&reply);
            connections.count_gathered(collected, self.bytes());
        }
    }

    /// The size of the collected replies, in bytes.
    fn bytes(&self) -> usize {
        self.acks.bytes() + self.responses.bytes() + self.outcomes.as_ref().map_or(0, List::bytes)
    }

    /// Returns the memory of the collected replies to the budget.
    pub(super) fn clear(&self, connections: &mut Connections) {
        connections.count_gathered(self.bytes(), 0);
    }

    /// Ends the query. Returns the response, unless the replies were streamed.
    pub(super) fn finish(self, connections: &mut Connections, id: SessionId) -> Option<Response> {
        let dropped = self.dropped;
        if self.streaming {
            let done = json!({ "Dropped": dropped });
            connections.append(id, |out| push_event(out, "done", &done));
            return None;
        }
        self.clear(connections);
        let mut body = b"{\"Acks\":".to_vec();
        body.append(&mut self.acks.finish());
        body.extend_from_slice(b",\"Responses\":");
        body.append(&mut self.responses.finish());
        if let Some(outcomes) = self.outcomes {
            body.extend_from_slice(b",\"Outcomes\":");
            body.append(&mut outcomes.finish());
        }
        let _ = writeln!(body, ",\"Dropped\":{dropped}}}");
        Some(Response::new("200 OK", media::JSON, body))
    }
}

/// Builds a query from an HTTP request.
pub(super) fn request(
    name: String,
    payload: Vec<u8>,
    parameters: &Fields,
) -> Result<QueryRequest, Response> {
    let relay_factor = parameters.get("relay-factor").map(|text| {
        let factor = text.parse::<u8>();
        factor.map_err(|_| bad("relay-factor must be between 0 and 255"))
    });
    let filter_tags = tag_filters(parameters, str::to_owned)?;
    // Typically an unset shell variable. Query filters are not anchored, so it would select every node.
    if let Some((tag, _)) = filter_tags.iter().find(|(_, regex)| regex.is_empty()) {
        return Err(bad(format!(
            "the filter for tag '{tag}' is empty and would match every node; use ^$ to match nodes without the tag"
        )));
    }
    Ok(QueryRequest {
        name,
        payload: Some(payload),
        filter_nodes: parameters.all("node").map(str::to_owned).collect(),
        filter_tags,
        request_ack: parameters.switch("ack")?.unwrap_or(true),
        request_outcomes: parameters.is_on("outcomes")?,
        relay_factor: relay_factor.transpose()?.unwrap_or_default(),
        timeout: parameters
            .get("timeout")
            .filter(|timeout| !timeout.is_empty())
            .map(|text| duration("timeout", text))
            .transpose()?,
    })
}

/// Parses the tag filters, converting each tag name and pattern with `part`.
pub(super) fn tag_filters<'a, T>(
    parameters: &'a Fields,
    part: impl Fn(&'a str) -> T,
) -> Result<Vec<(T, T)>, Response> {
    let filters = parameters.all("tag").map(|text| {
        text.split_once('=')
            .filter(|(tag, _)| !tag.is_empty())
            .map(|(tag, expression)| (part(tag), part(expression)))
    });
    let filters: Option<_> = filters.collect();
    filters.ok_or_else(|| bad("a tag filter must have the form tag=NAME=REGEXP"))
}

/// Parses a duration such as `5s`, `500ms` or `2m`. A bare number is in seconds.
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
