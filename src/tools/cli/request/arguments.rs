//! Checks the arguments of `request`, and turns them into the request to send.

use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;

use crate::cluster::gossip::codec::packet::PACKET_BYTES_MAX;
use crate::model::{QueryParams, ReservedName};
use crate::tools::cli::blocking::Blocking;
use crate::tools::cli::commands::RequestArgs;
use crate::tools::cli::error::{CommandError, invalid_flag_value_error};
use crate::tools::cli::tag_filters::NEGATION;
use crate::tools::cli::{Result, fail};

pub(super) fn parse_request(
    arguments: &RequestArgs,
    filter_tags: Vec<(String, String)>,
) -> Result<QueryParams> {
    let mut request = QueryParams {
        request_outcomes: true,
        payload: arguments.payload.clone().map(read_payload).transpose()?,
        filter_nodes: arguments.node.clone(),
        filter_tags,
        relay_factor: arguments.relay_factor.unwrap_or_default(),
        // As in Serf, a timeout of zero selects the default.
        timeout: arguments.timeout.filter(|timeout| !timeout.is_zero()),
        ..QueryParams::new(arguments.name.clone())
    };
    let timeout = *request.timeout.get_or_insert(QueryParams::REQUEST_TIMEOUT);
    if timeout > QueryParams::TIMEOUT_MAX {
        return fail(CommandError::TimeoutTooLong);
    }
    if request.filter_nodes.iter().any(String::is_empty) {
        return fail(CommandError::EmptyNodeName);
    }
    for (tag, pattern) in &arguments.tag {
        if pattern.is_empty() {
            return fail(CommandError::EmptyFilter(
                tag.trim_end_matches(NEGATION).to_owned(),
            ));
        }
    }
    if arguments
        .wait_tag
        .iter()
        .any(|(tag, value)| tag.ends_with(NEGATION) || value.is_empty())
    {
        let reason = "expected KEY=VALUE, with the exact value that an updated member has";
        return Err(invalid_flag_value_error("wait-tag")(reason));
    }
    if let Some(tag) = &arguments.by
        && (tag.is_empty() || tag.contains('='))
    {
        let reason = "expected the name of a tag, as in -by=zone";
        return Err(invalid_flag_value_error("by")(reason));
    }
    if let Some(gate) = &arguments.wait_request {
        check_gate(gate, &arguments.name).map_err(invalid_flag_value_error("wait-request"))?;
    }
    Ok(request)
}

/// Validates the name of `-wait-request` now, so that a bad name fails before the first batch.
fn check_gate(gate: &str, rollout: &str) -> Result<(), &'static str> {
    if gate == rollout {
        Err("the gate needs another name than the rollout, whose handler would run again")
    } else if gate.is_empty() || ReservedName::parse(gate).is_some() {
        Err("expected the name of a request that the members handle")
    } else {
        Ok(())
    }
}

/// Returns the argument, or standard input if the argument is `-`.
fn read_payload(argument: OsString) -> Result<Vec<u8>> {
    if argument != "-" {
        return Ok(argument.into_vec());
    }
    // Every agent rejects a payload of this size, so the rest of a longer input is not needed.
    let mut input = Blocking(std::io::stdin()).take(PACKET_BYTES_MAX as u64);
    let mut payload = Vec::new();
    match input.read_to_end(&mut payload) {
        Ok(0) => fail(CommandError::EmptyPayload),
        Ok(_) => Ok(payload),
        Err(error) => fail(CommandError::PayloadUnreadable(error)),
    }
}
