//! The records that subscriptions deliver: [`StreamEvent`] for event streams and [`QueryReply`] for queries.

use std::time::Duration;

use serde::Serialize;

use super::connection::AgentMessage;
use super::{ClientError, Result, decode};
use crate::api::QueryReply;
use crate::model::{MemberEvent, MemberEventKind, OutcomeStatus, QueryOutcome, Ran, UserEvent};
use crate::wire::rpc::{
    MemberEventRecord, MissingEventsRecord, QueryEventRecord, QueryRecord, Text, UserEventRecord,
};

/// An event received on a stream.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "event", rename_all = "lowercase")]
#[non_exhaustive]
pub enum StreamEvent {
    /// Members joined, left, failed or changed.
    Member(MemberEvent),
    /// A custom event that a node broadcast to the cluster.
    User(UserEvent),
    /// A query from the cluster. Respond with [`Client::respond`](super::Client::respond).
    #[non_exhaustive]
    Query {
        /// The ID to use when responding.
        id: u64,
        /// Lamport time of the query.
        ltime: u64,
        /// Name of the query.
        name: String,
        /// Payload of the query.
        payload: Vec<u8>,
        /// How long the sender was still waiting when the agent queued this record. Serf agents do not report this.
        #[serde(skip)]
        time_left: Option<Duration>,
    },
    /// The agent missed some user events and could not recover them, because no reachable member still had a copy.
    /// Serf agents do not report this.
    #[non_exhaustive]
    Lost {
        /// The node that sent the events; empty if it is unknown.
        sender: String,
        /// An upper bound on the number of lost events.
        count: u64,
    },
    /// The agent dropped records from this stream because the client read too slowly. This is delivered once the
    /// client has caught up. Serf agents do not report this.
    #[non_exhaustive]
    Dropped {
        /// The number of dropped records.
        count: u64,
    },
}

impl StreamEvent {
    /// Decodes a record of an event stream. Members without a valid address are omitted from member events.
    pub(super) fn decode(message: &AgentMessage) -> Result<Self> {
        /// The one field that all stream records share, which is decoded first to determine the type of the record.
        #[derive(serde::Deserialize)]
        struct RecordTag<'a> {
            #[serde(rename = "Event", borrow)]
            event_type: Text<'a>,
        }
        let body = &message.body;
        let RecordTag { event_type } = decode(body)?;
        Ok(match &*event_type {
            "user" => {
                let record: UserEventRecord<'_> = decode(body)?;
                Self::User(UserEvent {
                    ltime: record.ltime,
                    name: record.name.into_owned(),
                    payload: record.payload.0.to_vec(),
                    coalesce: record.coalesce,
                    sender: None,
                    is_local: false,
                })
            }
            "query" => {
                let record: QueryEventRecord<'_> = decode(body)?;
                Self::Query {
                    id: record.id,
                    ltime: record.ltime,
                    name: record.name.into_owned(),
                    payload: record.payload.0.to_vec(),
                    time_left: record.timeout.map(Duration::from_nanos),
                }
            }
            "events-lost" => {
                let MissingEventsRecord { count, sender, .. } = decode(body)?;
                let sender = sender.into_owned();
                Self::Lost { sender, count }
            }
            "events-dropped" => {
                let MissingEventsRecord { count, .. } = decode(body)?;
                Self::Dropped { count }
            }
            member_event_type => {
                let mut kinds = MemberEventKind::ALL.into_iter();
                let kind = kinds
                    .find(|kind| kind.as_str() == member_event_type)
                    .ok_or_else(|| {
                        ClientError::Protocol(format!("unknown event type '{member_event_type}'"))
                    })?;
                let MemberEventRecord { members, .. } = decode(body)?;
                let members = members.into_iter();
                let members = members.filter_map(|member| member.into_member()).collect();
                Self::Member(MemberEvent { kind, members })
            }
        })
    }
}

impl QueryReply {
    /// Decodes a record of a query. An unrecognized outcome status becomes `OutcomeStatus::Unknown`.
    pub(super) fn decode(message: &AgentMessage) -> Result<Self> {
        let record: QueryRecord<'_> = decode(&message.body)?;
        let from = record.from.into_owned();
        match &*record.r#type {
            "ack" => Ok(Self::Ack { from }),
            "response" => Ok(Self::Response {
                from,
                payload: record.payload.0.to_vec(),
            }),
            "targets" => Ok(Self::Targets {
                nodes: record.targets.into_iter().map(Text::into_owned).collect(),
            }),
            "outcome" => {
                let wire_outcome = record.outcome.unwrap_or_default();
                let outcome = QueryOutcome {
                    status: OutcomeStatus::from_name(&wire_outcome.status),
                    ran: Ran::from_name(&wire_outcome.ran),
                    exit_code: wire_outcome.exit_code,
                    reason: wire_outcome.reason.into_owned(),
                    output: record.payload.0.to_vec(),
                    truncated: wire_outcome.truncated,
                };
                Ok(Self::Outcome { from, outcome })
            }
            "done" => Ok(Self::Done),
            unknown_type => Err(ClientError::Protocol(format!(
                "unknown query record type '{unknown_type}'"
            ))),
        }
    }
}
