//! Decoded subscription records.

use serde::Serialize;

use super::connection::Message;
use super::{ClientError, Result, decode};
use crate::model::{MemberEvent, MemberEventKind, OutcomeStatus, QueryOutcome, UserEvent};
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
    /// A user event.
    User(UserEvent),
    /// A query, which can be responded to with [`Client::respond`](super::Client::respond).
    Query {
        /// The ID to use when responding.
        id: u64,
        /// Lamport time of the query.
        ltime: u64,
        /// Name of the query.
        name: String,
        /// Payload of the query.
        payload: Vec<u8>,
    },
    /// The agent has skipped user events, because no member that it could reach still had them. Serf agents do not report this.
    Lost {
        /// The node that sent the events; empty if it is unknown.
        sender: String,
        /// An upper bound of the number of events.
        count: u64,
    },
    /// The agent has dropped records of this stream, because the client read too slowly. The report follows once the client has
    /// caught up. Serf agents do not report this.
    Dropped {
        /// The number of records.
        count: u64,
    },
}

impl StreamEvent {
    pub(super) fn decode(message: &Message) -> Result<Self> {
        /// The field that all stream records have in common.
        #[derive(serde::Deserialize)]
        struct Kind<'a> {
            #[serde(rename = "Event", borrow)]
            event: Text<'a>,
        }
        let bytes = &message.body;
        let Kind { event } = decode(bytes)?;
        Ok(match &*event {
            "user" => {
                let record: UserEventRecord<'_> = decode(bytes)?;
                Self::User(UserEvent {
                    ltime: record.ltime,
                    name: record.name.into_owned(),
                    payload: record.payload.0.to_vec(),
                    coalesce: record.coalesce,
                })
            }
            "query" => {
                let record: QueryEventRecord<'_> = decode(bytes)?;
                Self::Query {
                    id: record.id,
                    ltime: record.ltime,
                    name: record.name.into_owned(),
                    payload: record.payload.0.to_vec(),
                }
            }
            "events-lost" => {
                let MissingEventsRecord { count, sender, .. } = decode(bytes)?;
                let sender = sender.into_owned();
                Self::Lost { sender, count }
            }
            "events-dropped" => {
                let MissingEventsRecord { count, .. } = decode(bytes)?;
                Self::Dropped { count }
            }
            name => {
                let mut kinds = MemberEventKind::ALL.into_iter();
                let kind = kinds
                    .find(|kind| kind.as_str() == name)
                    .ok_or_else(|| ClientError::Protocol(format!("unknown event type '{name}'")))?;
                let MemberEventRecord { members, .. } = decode(bytes)?;
                let members = members.into_iter();
                let members = members.filter_map(|member| member.into_member()).collect();
                Self::Member(MemberEvent { kind, members })
            }
        })
    }
}

/// A reply to a query that this client sent.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum QueryReply {
    /// A node has acknowledged the query.
    Ack {
        /// The node's name.
        from: String,
    },
    /// A node has responded.
    Response {
        /// The node's name.
        from: String,
        /// The response payload.
        payload: Vec<u8>,
    },
    /// The nodes that the query targets. This is the first reply if the query
    /// [requests outcomes](crate::model::QueryRequest::request_outcomes).
    Targets {
        /// The names of the nodes, sorted.
        nodes: Vec<String>,
    },
    /// The outcome on one node. Unless the query requests outcomes, only failures are reported, on a best-effort basis.
    Outcome {
        /// The node's name.
        from: String,
        /// The outcome.
        outcome: QueryOutcome,
    },
    /// The query has completed.
    Done,
}

impl QueryReply {
    /// Returns the name of the node that sent the reply.
    pub fn from(&self) -> Option<&str> {
        match self {
            Self::Ack { from } | Self::Response { from, .. } | Self::Outcome { from, .. } => {
                Some(from)
            }
            Self::Targets { .. } | Self::Done => None,
        }
    }

    pub(super) fn decode(message: &Message) -> Result<Self> {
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
                let info = record.outcome.unwrap_or_default();
                let mut statuses = OutcomeStatus::ALL.iter().copied();
                let status = statuses.find(|status| status.as_str() == &*info.status);
                let outcome = QueryOutcome {
                    status: status.unwrap_or(OutcomeStatus::Unknown),
                    exit_code: info.exit_code,
                    reason: info.reason.into_owned(),
                    output: record.payload.0.to_vec(),
                    truncated: info.truncated,
                };
                Ok(Self::Outcome { from, outcome })
            }
            "done" => Ok(Self::Done),
            other => Err(ClientError::Protocol(format!(
                "unknown query record type '{other}'"
            ))),
        }
    }
}
