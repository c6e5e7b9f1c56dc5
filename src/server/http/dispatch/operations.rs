//! The bodies of operations: the patch for the tags, and the response to each outcome.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::cluster_error_response;
use crate::model::{ClusterError, KeyReport, OperationOutcome, TagChange};
use crate::server::http::response::{Response, bad_request};
use crate::util::json::{Cause, Document, JsonError};
use crate::util::lossless::Text;

/// Number of base64 characters of each encryption key that the keyring endpoint reveals.
const KEY_PREFIX_CHARS: usize = 4;

/// Returns the response for a completed operation.
pub(in crate::server::http) fn operation_response(outcome: &OperationOutcome) -> Response {
    match outcome {
        OperationOutcome::Done(Ok(()))
        | OperationOutcome::Left {
            unconfirmed_count: 0,
        } => Response::empty("200 OK"),
        OperationOutcome::Left { unconfirmed_count } => {
            Response::json(&json!({"UnconfirmedEvents": unconfirmed_count}))
        }
        // Some nodes failed or did not respond, so the key counts would be incomplete. Report an
        // error instead, with the first node's message as an example.
        OperationOutcome::Keys {
            report,
            error:
                Some(
                    error @ (ClusterError::KeyFailures { .. }
                    | ClusterError::KeyResponsesMissing { .. }),
                ),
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
        OperationOutcome::Keys {
            report,
            error: None,
        } => Response::json(&keyring_summary(report)),
        OperationOutcome::Done(Err(error))
        | OperationOutcome::Keys {
            error: Some(error), ..
        } => cluster_error_response(error),
        OperationOutcome::Joined {
            joined_count: 0,
            failures: Some(failures),
        } => Response::error("502 Bad Gateway", &failures.to_string()),
        OperationOutcome::Joined { joined_count, .. } => {
            Response::json(&json!({ "Joined": joined_count }))
        }
    }
}

/// Reports how many nodes have each encryption key, and how many use it as their primary key. A key
/// is identified only by its prefix. Keys with the same prefix are numbered, as in `BwcH…` and
/// `BwcH… (2)`.
fn keyring_summary(report: &KeyReport) -> Value {
    let installed_keys = report.keys.as_deref().unwrap_or_default();
    let all_keys = installed_keys.iter().chain(&report.primary_keys);
    let mut sorted_keys: Vec<&str> = all_keys.map(|(key, _)| key.as_str()).collect();
    sorted_keys.sort();
    sorted_keys.dedup();
    let count_keys_before = |bound: &str| sorted_keys.partition_point(|key| *key < bound);
    let counts_by_label = |keys: &[(String, u64)]| {
        let mut counts = serde_json::Map::new();
        for (key, node_count) in keys {
            let prefix: String = key.chars().take(KEY_PREFIX_CHARS).collect();
            // Keys with the same prefix are adjacent when sorted, so the difference is this key's
            // position among them.
            let label = match count_keys_before(key) - count_keys_before(&prefix) {
                0 => format!("{prefix}…"),
                index => format!("{prefix}… ({})", index + 1),
            };
            counts.insert(label, (*node_count).into());
        }
        counts
    };
    json!([{
        "Keys": counts_by_label(installed_keys),
        "PrimaryKeys": counts_by_label(&report.primary_keys),
        "NumNodes": report.node_count,
    }])
}

/// Parses a JSON merge patch (RFC 7396) for the tags. The patch is an object of strings, in which
/// `null` removes a tag.
pub(super) fn parse_tag_patch(body: &[u8], tags_max: usize) -> Result<TagChange, Response> {
    let changes = read_tag_patch(body, tags_max).map_err(|error| match error.cause {
        Cause::TooManyNames(_) => {
            let message = format!("too many tags; the limit is {tags_max} per request");
            Response::error("413 Content Too Large", &message)
        }
        _ => bad_request(format!("request body: {error}")),
    })?;
    let mut set = Vec::new();
    let mut remove = Vec::new();
    for (tag, value) in changes {
        match value {
            Some(value) => set.push((Text::from(tag), Text::from(value))),
            None => remove.push(tag.into()),
        }
    }
    let set = set.into_iter().collect();
    Ok(TagChange { set, remove })
}

/// What is only doubtful in a file is an error here, because the client can correct it at once.
fn read_tag_patch(
    body: &[u8],
    tags_max: usize,
) -> Result<BTreeMap<String, Option<String>>, JsonError> {
    const EXPECTED: &str = r#"a JSON object of tags, such as {"role":"web","old":null}"#;
    let document = Document::decode(body);
    let map = document
        .parse(EXPECTED)?
        .read_string_map(EXPECTED, tags_max)?;
    match document.encoding_error().or(map.repetition) {
        Some(error) => Err(error),
        None => Ok(map.entries),
    }
}
