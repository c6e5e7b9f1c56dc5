//! Turns the items of a subscription into what the application reads: events, requests, log lines
//! and replies.
//!
//! Decoding happens here, on the reader's thread. Records of an unknown type are skipped, as the
//! protocol demands.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_core::Stream;

use super::buffer::Item;
use super::decoder::decode;
use super::handle::{Handle, Subscriber};
use super::link::ReturnAddress;
use super::pending::BODY_BYTES_MAX;
use super::{ClientError, Result};
use crate::api::{
    Answer, BoxStream, Error, Event, Events, LossCause, Lost, Query, QueryReply, ReplyPath,
    RequestSource, Responses, impl_receiver,
};
use crate::model::{
    MemberEvent, MemberEventKind, OutcomeStatus, QueryEvent, QueryId, QueryOutcome, Ran,
    RequestEvent, Ticket, UserEvent,
};
use crate::util::log::warn;
use crate::wire::rpc::{
    LogRecord, MemberEventRecord, QueryEventRecord, QueryRecord, ResumeFields, Text,
    UserEventRecord,
};

/// The [log lines](super::Client::monitor) of an agent, or the
/// [replies](super::Client::query_replies) to a query.
///
/// An [`Error`] means that records may be missing at that point. Dropping the receiver ends the
/// subscription.
pub struct Records<T, E = Error>(BoxStream<Result<T, E>>);

impl_receiver!(Records<T, E>, Result<T, E>);

impl<T, E> Stream for Records<T, E> {
    type Item = Result<T, E>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.as_mut().poll_next(cx)
    }
}

/// Records with the errors of the RPC protocol, which the CLI tells apart.
pub(crate) type RpcRecords<T> = Records<T, ClientError>;

impl<T: 'static> RpcRecords<T> {
    /// Converts the errors to those that the client's calls return.
    pub(super) fn into_public(self) -> Records<T> {
        Records(Box::pin(WithPublicErrors(self)))
    }
}

struct WithPublicErrors<T>(RpcRecords<T>);

impl<T> Stream for WithPublicErrors<T> {
    type Item = Result<T, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let record = ready!(Pin::new(&mut self.0).poll_next(cx));
        Poll::Ready(record.map(|record| record.map_err(Error::from)))
    }
}

/// A stream that converts each item of a subscription, and skips those that convert to `None`.
struct Converted<T> {
    subscriber: Subscriber,
    convert: fn(Item, &Arc<Handle>) -> Option<T>,
}

impl<T> Stream for Converted<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        while let Some(item) = ready!(self.subscriber.poll_item(cx)) {
            if let Some(value) = (self.convert)(item, &self.subscriber.handle) {
                return Poll::Ready(Some(value));
            }
        }
        Poll::Ready(None)
    }
}

fn convert<T: 'static>(
    subscriber: Subscriber,
    convert: fn(Item, &Arc<Handle>) -> Option<T>,
) -> BoxStream<T> {
    Box::pin(Converted {
        subscriber,
        convert,
    })
}

pub(super) fn events(subscriber: Subscriber) -> Events {
    Events(convert(subscriber, |item, handle| match item {
        // A handler of queries would run the request a second time, or after its sender was told
        // that it has not run.
        Item::Query(_, address) if address.is_observed() => None,
        item => Some(to_event(item, handle)?.0),
    }))
}

#[cfg(feature = "cli")]
pub(super) fn events_with_requests(subscriber: Subscriber) -> Events {
    Events(convert(subscriber, |item, handle| {
        Some(to_event(item, handle)?.0)
    }))
}

#[cfg(feature = "tools")]
pub(super) fn events_with_age(subscriber: Subscriber) -> RpcRecords<(Event, Option<Duration>)> {
    Records(convert(subscriber, |item, handle| {
        to_event(item, handle).map(Ok)
    }))
}

pub(super) fn log_lines(subscriber: Subscriber) -> RpcRecords<String> {
    Records(convert(subscriber, |item, _| {
        to_record(item, |record| {
            decode(record).map(|LogRecord { log }| Some(log.into_owned()))
        })
    }))
}

pub(super) fn replies(subscriber: Subscriber) -> RpcRecords<QueryReply> {
    Records(convert(subscriber, |item, _| to_record(item, decode_reply)))
}

pub(super) fn responses(name: String, replies: Records<QueryReply>) -> Responses {
    Responses::new(name, UntilError(Some(replies)))
}

/// Ends a query's replies at the first error, so that the query does not count as complete.
struct UntilError(Option<Records<QueryReply>>);

impl Stream for UntilError {
    type Item = QueryReply;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<QueryReply>> {
        let Some(replies) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let reply = ready!(Pin::new(replies).poll_next(cx));
        if let Some(Err(error)) = &reply {
            warn!("client: A query has ended early: {error}");
            self.0 = None;
        }
        Poll::Ready(reply.and_then(Result::ok))
    }
}

impl RequestSource for Subscriber {
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Option<Query>> {
        while let Some(item) = ready!(self.poll_item(cx)) {
            // Serf delivers requests as queries. A serfling agent tells them apart, and as on a
            // node, queries are not served.
            if let Item::Query(record, address) = item
                && address.is_valid()
                && let Ok(record) = decode(&record)
                && (address.is_request() || is_from_serf(&record))
            {
                return Poll::Ready(Some(to_query(record, address, &self.handle)));
            }
        }
        Poll::Ready(None)
    }

    fn stop(&self) {
        Self::stop(self);
    }
}

fn to_record<T>(item: Item, decode: fn(&[u8]) -> Result<Option<T>>) -> Option<Result<T>> {
    match item {
        Item::Record(record) => decode(&record).transpose(),
        Item::Lost(lost) => Some(Err(ClientError::Lagged { count: lost.count })),
        Item::Disconnected(error) => Some(Err(*error)),
        Item::Query(..) | Item::Reconnected => None,
    }
}

/// Returns an event and, if the agent has replayed it, its age.
fn to_event(item: Item, handle: &Arc<Handle>) -> Option<(Event, Option<Duration>)> {
    let event = match item {
        Item::Record(record) => match decode_event(&record) {
            Ok(event) => return event,
            Err(error) => {
                warn!("client: Skipping an event: {error}");
                Event::Lost(Lost::new(1, LossCause::Undelivered(None)))
            }
        },
        // A request must not start after its sender was told that it has ended.
        Item::Query(_, address) if address.is_request() && !address.is_valid() => return None,
        Item::Query(record, address) => {
            Event::Query(to_query(decode(&record).ok()?, address, handle))
        }
        Item::Lost(lost) => Event::Lost(lost),
        Item::Disconnected(error) => Event::Disconnected(*error),
        Item::Reconnected => Event::Reconnected,
    };
    Some((event, None))
}

/// Decodes a user event or a member event, which omits the members without a valid address.
fn decode_event(record: &[u8]) -> Result<Option<(Event, Option<Duration>)>> {
    let ResumeFields {
        age,
        event: event_type,
        ..
    } = decode(record)?;
    let event = if event_type == "user" {
        let record: UserEventRecord<'_> = decode(record)?;
        Event::User(UserEvent {
            ltime: record.ltime,
            name: record.name.into_owned(),
            payload: record.payload.0.to_vec(),
            coalesce: record.coalesce,
            sender: record.sender.map(|sender| sender.as_str().into()),
            is_local: false,
        })
    } else if let Some(kind) = MemberEventKind::ALL
        .into_iter()
        .find(|kind| event_type == kind.as_str())
    {
        let MemberEventRecord { members, .. } = decode(record)?;
        let members = members
            .into_iter()
            .filter_map(|member| member.into_member())
            .collect();
        Event::Member(MemberEvent { kind, members })
    } else {
        return Ok(None);
    };
    Ok(Some((event, age.map(Duration::from_nanos))))
}

/// Decodes a record of a query. An unrecognized outcome status becomes `OutcomeStatus::Unknown`.
fn decode_reply(record: &[u8]) -> Result<Option<QueryReply>> {
    let record: QueryRecord<'_> = decode(record)?;
    let from = record.from.into_owned();
    let payload = record.payload.0.to_vec();
    Ok(Some(match &*record.r#type {
        "done" => QueryReply::Done,
        "targets" => QueryReply::Targets {
            nodes: record.targets.into_iter().map(Text::into_owned).collect(),
        },
        // At a query's deadline, Serf can send spurious replies without a sender, because it reads
        // from channels that were closed just before its own timer fired.
        _ if from.is_empty() => return Ok(None),
        "ack" => QueryReply::Ack { from },
        "response" => QueryReply::Response { from, payload },
        "outcome" => {
            let wire_outcome = record.outcome.unwrap_or_default();
            let outcome = QueryOutcome {
                status: OutcomeStatus::from_name(&wire_outcome.status),
                ran: Ran::from_name(&wire_outcome.ran),
                exit_code: wire_outcome.exit_code,
                reason: wire_outcome.reason.into_owned(),
                output: payload,
                truncated: wire_outcome.truncated,
            };
            QueryReply::Outcome { from, outcome }
        }
        _ => return Ok(None),
    }))
}

/// Only serfling agents send the timeout.
const fn is_from_serf(record: &QueryEventRecord<'_>) -> bool {
    record.timeout.is_none()
}

/// Hands a query or a request to the application, which from then on owes the answer.
fn to_query(
    record: QueryEventRecord<'_>,
    mut address: ReturnAddress,
    handle: &Arc<Handle>,
) -> Query {
    address.mark_read();
    let can_fail = !is_from_serf(&record);
    let event = QueryEvent {
        // A client sees only the IDs of its connection: a counter for queries, and a ticket for
        // requests.
        id: QueryId {
            ltime: record.ltime,
            id: u32::try_from(record.id).unwrap_or_default(),
        },
        ltime: record.ltime,
        name: record.name.into_owned(),
        payload: record.payload.0.to_vec(),
        sender: record.sender.map(|sender| sender.as_str().into()),
        deadline: address.deadline,
        requests_outcome: address.is_request(),
        is_unprivileged: false,
    };
    let path = Arc::new(AgentReplyPath {
        address,
        can_fail,
        _handle: Arc::clone(handle),
    });
    if !path.address.is_request() {
        return Query::new(event, path);
    }
    let request = RequestEvent {
        ticket: Ticket(record.id),
        is_group_request: false,
        query: event,
    };
    let cancellation = Arc::clone(&path.address.cancellation);
    Query::from_request(request, path, &cancellation)
}

struct AgentReplyPath {
    address: ReturnAddress,
    /// Serf would turn a failure into an empty response, which the sender would take for a success.
    can_fail: bool,
    /// Keeps the connection open for the answer.
    _handle: Arc<Handle>,
}

impl ReplyPath for AgentReplyPath {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn local_name(&self) -> Option<&str> {
        None
    }

    fn check_response(&self, query: &QueryEvent, payload: &[u8]) -> Result<(), Error> {
        if !self.address.is_connected() {
            Err(ClientError::Closed.not_sent().into())
        } else if query.deadline <= Instant::now() {
            Err(Error::Expired)
        } else if payload.len() > BODY_BYTES_MAX {
            Err(Error::ResponseTooLarge {
                limit: BODY_BYTES_MAX,
            })
        } else {
            Ok(())
        }
    }

    fn send(&self, _: &Query, answer: Answer<'_>) {
        match answer {
            Answer::Response(payload) => self.address.respond(payload),
            Answer::Failure(outcome) if self.can_fail => {
                self.address.fail(&outcome.reason, outcome.ran)
            }
            Answer::Failure(_) | Answer::Declined => {}
        }
    }
}
