//! The results of commands, and how they are decoded from the agent's responses.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::decoder::{Message, decode};
use super::{ClientError, Result};
use crate::api::{Error, Members};
use crate::model::{
    AgentErrorKind, ClusterError, Coordinate, KeyReport, OutcomeStatus, QueryOutcome, Ran,
};
use crate::wire::rpc::{
    CoordinateResponse, JoinResponse, KeyResponse, LeaveResponseHeader, MemberResponse,
    MembersResponse, StatsResponse, TargetsResponse, Text, TextMap, VersionsResponse,
};

/// Maximum size of a response body, in bytes. Member lists are exempt, because they can be much
/// larger. The limit fits a key listing for several hundred thousand nodes.
const RESPONSE_BODY_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The agent's response to a key operation.
#[derive(Debug)]
pub struct KeyOperationResponse {
    /// The aggregated responses of all nodes.
    pub report: KeyReport,
    /// The agent's error message, if the operation failed on any node.
    pub error: Option<String>,
}

/// The agent's statistics, by section and key.
pub type AgentStats = BTreeMap<String, BTreeMap<String, String>>;

/// What a subscription must know about the agent.
#[derive(Clone, Copy)]
pub(super) struct AgentTraits {
    /// Whether the agent reports the events that it drops while the client does not read.
    pub(super) reports_drops: bool,
    /// How many connections the agent accepts. Serf does not report that.
    pub(super) clients_max: Option<usize>,
}

/// Decodes the body of a response other than a member list. A missing body, as with some errors,
/// decodes as the default value.
fn decode_body<'a, T: Deserialize<'a> + Default>(response: &'a Message) -> Result<T> {
    match &response.body[..] {
        [] => Ok(T::default()),
        body if body.len() <= RESPONSE_BODY_BYTES_MAX => decode(body),
        body => Err(ClientError::Protocol {
            reason: format!("a response of {} bytes", body.len()),
        }),
    }
}

pub(super) fn stats(response: &Message) -> Result<AgentStats> {
    response.check()?;
    let sections: StatsResponse<'_> = decode_body(response)?;
    let into_owned_pair =
        |(key, value): (Text<'_>, Text<'_>)| (key.into_owned(), value.into_owned());
    let sections = sections.into_iter().map(|(name, values)| {
        (
            name.into_owned(),
            values.into_iter().map(into_owned_pair).collect(),
        )
    });
    Ok(sections.collect())
}

pub(super) fn name(response: &Message) -> Result<String> {
    let section = stats(response)?.remove("agent");
    let name = section.and_then(|mut section| section.remove("name"));
    name.ok_or_else(|| ClientError::Protocol {
        reason: "statistics without the agent's name".into(),
    })
}

pub(super) fn agent_traits(response: &Message) -> Result<AgentTraits> {
    let sections = stats(response)?;
    let clients_max = sections.get("rpc").and_then(|rpc| rpc.get("clients_max"));
    Ok(AgentTraits {
        clients_max: clients_max.and_then(|count| count.parse().ok()),
        // Only serfling agents have this section.
        reports_drops: sections.contains_key("gossip"),
    })
}

pub(super) fn coordinate(response: &Message) -> Result<Option<Coordinate>> {
    response.check()?;
    let CoordinateResponse { coord, ok } = decode_body(response)?;
    Ok(ok.then(|| coord.into_owned()))
}

pub(super) fn join(response: &Message) -> Result<usize> {
    response.check()?;
    let JoinResponse { num } = decode_body(response)?;
    Ok(usize::try_from(num).unwrap_or_default())
}

pub(super) fn leave(response: &Message) -> Result<u64> {
    response.check()?;
    let LeaveResponseHeader {
        unconfirmed_events, ..
    } = decode_body(response)?;
    Ok(unconfirmed_events)
}

pub(super) fn targets(response: &Message) -> Result<Vec<String>> {
    response.check()?;
    let TargetsResponse { targets } = decode_body(response)?;
    Ok(targets.into_iter().map(Text::into_owned).collect())
}

pub(super) fn versions(response: &Message) -> Result<BTreeMap<String, String>> {
    response.check()?;
    let VersionsResponse { versions } = decode_body(response)?;
    let versions = versions.into_iter();
    Ok(versions
        .map(|(name, version)| (name.into_owned(), version.into_owned()))
        .collect())
}

/// Derives the outcome of a request from the agent's response, or from the reason why there is
/// none.
pub(super) fn outcome(result: Result<Message>) -> QueryOutcome {
    let outcome = result.and_then(|response| reported_outcome(&response));
    outcome.unwrap_or_else(|error| {
        use AgentErrorKind::{NotReady, TooManyQueries, UnsupportedCommand};
        // Unlike the agent's message, that of a node names the option.
        if let Some(ClusterError::RequestTooLarge(limit)) = error.cluster_error() {
            let reason = Error::MessageTooLarge { limit }.to_string();
            return QueryOutcome::new(OutcomeStatus::Invalid, reason);
        }
        let status = match (&error, error.agent_error_kind()) {
            (_, Some(UnsupportedCommand)) => {
                return QueryOutcome::new(
                    OutcomeStatus::Invalid,
                    "a Serf agent cannot send requests; use a query instead",
                );
            }
            (_, Some(NotReady | TooManyQueries)) | (ClientError::NotSent { .. }, _) => {
                OutcomeStatus::Rejected
            }
            (ClientError::Agent { .. } | ClientError::CommandTooLarge { .. }, _) => {
                OutcomeStatus::Invalid
            }
            (ClientError::TimedOut, _) => OutcomeStatus::TimedOut,
            _ => OutcomeStatus::Lost,
        };
        QueryOutcome::new(status, error.describe())
    })
}

/// Fails with the agent's error if the agent has not sent the request.
fn reported_outcome(response: &Message) -> Result<QueryOutcome> {
    let body: MemberResponse<'_> = decode_body(response)?;
    if body.status.is_empty() {
        response.check()?;
    }
    Ok(QueryOutcome {
        ran: Ran::from_name(&body.ran),
        output: body.payload.0.to_vec(),
        ..QueryOutcome::new(
            OutcomeStatus::from_name(&body.status),
            body.reason.into_owned(),
        )
    })
}

/// Decodes a member list. Fails if any member has an invalid address or status.
pub(super) fn members(response: &Message) -> Result<Members> {
    response.check()?;
    let MembersResponse { members } = decode(&response.body)?;
    let invalid_member_error = |name: &str| ClientError::Protocol {
        reason: format!("member '{name}' has no valid address or status"),
    };
    let members = members.into_iter().map(|member| {
        let name = member.name.clone();
        member
            .into_member()
            .ok_or_else(|| invalid_member_error(&name))
    });
    members.collect::<Result<_>>().map(Members::new)
}

/// Decodes the response to a key operation, keeping the per-node report even if the agent sent an
/// error.
pub(super) fn keys(response: &Message) -> Result<KeyOperationResponse> {
    fn with_owned_keys<T>(pairs: TextMap<'_, T>) -> impl Iterator<Item = (String, T)> {
        let pairs = pairs.into_iter();
        pairs.map(|(key, value)| (key.into_owned(), value))
    }
    let body: KeyResponse<'_> = decode_body(response)?;
    let keyrings = body.rings.unwrap_or_default();
    let report = KeyReport {
        messages: with_owned_keys(body.messages)
            .map(|(node, message)| (node, message.into_owned()))
            .collect(),
        keys: body.keys.map(|keys| with_owned_keys(keys).collect()),
        primary_keys: with_owned_keys(keyrings.primary).collect(),
        persisted_count: keyrings.persisted,
        unpersisted_nodes: keyrings
            .not_persisted
            .into_iter()
            .map(Text::into_owned)
            .collect(),
        node_count: body.num_nodes,
        error_count: body.num_err,
        response_count: body.num_resp,
        ..KeyReport::default()
    };
    let error = response.error.clone();
    Ok(KeyOperationResponse { report, error })
}
