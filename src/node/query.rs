//! Sending queries and collecting their responses, and responding to the queries of other members.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use flume::r#async::RecvStream;
use futures_core::Stream;

use super::open_queries::MemberResult;
use super::receiver::impl_receiver;
use super::shared::{Caller, Command, Shared};
use super::{Call, Error, RequestError};
use crate::cluster::check_tag_filters;
use crate::cluster::serf::QUERY_LIFETIME_MAX;
use crate::cluster::serf::message::QueryResponseMessage;
use crate::model::{ClusterError, OutcomeStatus, QueryEvent, QueryOutcome, QueryRequest};
use crate::util::lossless::Text;

/// A query that [`Node::query`](crate::Node::query) is preparing. Send it with `.await` or [`wait`](Self::wait).
///
/// Without filters, the query goes to all members, including this node. A member must match all filters. The query
/// waits while the node is at its [rate limit](crate::Config::broadcast_rate), and its timeout starts when it is sent.
///
/// ```no_run
/// # async fn example(node: serfling::Node) -> Result<(), serfling::Error> {
/// let mut responses = node.query("load").tag("role", "web").await?;
/// while let Some(response) = responses.next().await {
///     println!("{}: {}", response.sender(), String::from_utf8_lossy(response.payload()));
/// }
/// # Ok(()) }
/// ```
#[must_use = "a query is not sent unless you `.await` it or call `.wait()`"]
pub struct QueryBuilder {
    shared: Arc<Shared>,
    request: QueryRequest,
}

impl QueryBuilder {
    pub(super) fn new(shared: &Arc<Shared>, name: &str) -> Self {
        Self {
            shared: Arc::clone(shared),
            request: QueryRequest::new(Text::from(name).into_owned()),
        }
    }

    /// Sets the payload, which is empty by default.
    pub fn payload(mut self, payload: impl AsRef<[u8]>) -> Self {
        self.request.payload = Some(payload.as_ref().to_vec());
        self
    }

    /// Limits the query to the member with this name, as [`Member::name`](crate::Member::name) returns it. Call it again
    /// to add more members.
    ///
    /// Such a query is not broadcast, but reaches each member as a reliable [request](crate::Node::request), which
    /// the member must [serve](crate::Node::serve).
    pub fn member(mut self, name: impl AsRef<str>) -> Self {
        self.request.filter_nodes.push(name.as_ref().into());
        self
    }

    /// Limits the query to the members whose tag `name` is exactly `value`. A missing tag counts as empty.
    pub fn tag(self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        self.tag_matches(name, format!("^{}$", regex::escape(value.as_ref())))
    }

    /// Limits the query to the members whose tag `name` contains a match of a regular expression, in
    /// [Go's syntax](https://pkg.go.dev/regexp/syntax).
    pub fn tag_matches(mut self, name: impl AsRef<str>, pattern: impl AsRef<str>) -> Self {
        let filter = [name.as_ref(), pattern.as_ref()].map(|text| Text::from(text).into_owned());
        self.request.filter_tags.push(filter.into());
        self
    }

    /// Sets how long members have to respond. The default depends on the [`Profile`](crate::Profile), and is 3.2
    /// seconds for up to nine members on a LAN. A longer timeout than 24 hours is reduced to that.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.request.timeout = Some(timeout.min(QUERY_LIFETIME_MAX));
        self
    }

    /// Sends the query from a plain thread, and returns as soon as it has been sent. See [`Call::wait`].
    ///
    /// # Errors
    /// Returns [`Error::InvalidQuery`] or [`Error::QueryTooLarge`].
    pub fn wait(self) -> Result<Responses, Error> {
        self.into_future().wait()
    }
}

impl IntoFuture for QueryBuilder {
    type Output = Result<Responses, Error>;
    type IntoFuture = Call<Responses>;

    fn into_future(self) -> Call<Responses> {
        // As in Serf, the core sends an invalid filter, which then matches no member.
        match check_tag_filters(&self.request, &[]) {
            Ok(()) => Call::new(&self.shared, |reply| {
                Command::Query(self.request, Caller::Query(reply))
            }),
            Err(error) => {
                let error = ClusterError::InvalidFilter(error.to_string());
                Call::failed(&self.shared, Error::from_cluster(error))
            }
        }
    }
}

impl fmt::Debug for QueryBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("QueryBuilder").field(&self.request).finish()
    }
}

/// The responses to a query, at most one per member.
///
/// The receiver ends when each matching member that was alive when the query was sent has responded or reported an error,
/// or else at the query's [timeout](QueryBuilder::timeout). [`missing`](Self::missing) then lists the members without a
/// response. Dropping the receiver discards any further responses.
pub struct Responses {
    results: RecvStream<'static, MemberResult>,
    missing: BTreeMap<String, RequestError>,
}

impl_receiver!(Responses, Response);

impl Responses {
    pub(super) fn new(results: flume::Receiver<MemberResult>) -> Self {
        Self {
            results: results.into_stream(),
            missing: BTreeMap::new(),
        }
    }

    /// The members that have not responded, sorted by name, each with the error that a
    /// [request](crate::Node::request) would return. The list is complete once the receiver has ended, unless the node
    /// has stopped first.
    ///
    /// A query that names no [member](QueryBuilder::member) is best effort, so a timeout can also mean that a
    /// packet was lost.
    pub fn missing(&self) -> impl Iterator<Item = (&str, &RequestError)> {
        self.missing
            .iter()
            .map(|(member, error)| (member.as_str(), error))
    }
}

impl Stream for Responses {
    type Item = Response;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Response>> {
        loop {
            match ready!(Pin::new(&mut self.results).poll_next(cx)).transpose() {
                Ok(response) => return Poll::Ready(response),
                Err((member, error)) => self.missing.insert(member, error),
            };
        }
    }
}

/// One member's response to a query or a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    pub(super) sender: String,
    pub(super) payload: Vec<u8>,
}

impl Response {
    /// The name of the member that responded.
    pub fn sender(&self) -> &str {
        &self.sender
    }

    /// The data that the member passed to [`Query::respond`] or [`Request::respond`](crate::Request::respond).
    pub fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// Returns the payload without copying it.
    pub fn into_payload(self) -> Vec<u8> {
        self.payload
    }
}

/// A query from a member, which may be the local node. It can be moved to another thread or task, and
/// answered later.
///
/// If it is dropped without a response, the sender gets [`NoHandler`](crate::RequestErrorKind::NoHandler).
pub struct Query {
    pub(super) event: QueryEvent,
    shared: Arc<Shared>,
    has_responded: AtomicBool,
    /// The size of the last response that was too large, or 0.
    oversized_len: AtomicUsize,
}

impl Query {
    pub(super) fn new(event: QueryEvent, shared: &Arc<Shared>) -> Self {
        Self {
            event,
            shared: Arc::clone(shared),
            has_responded: AtomicBool::new(false),
            oversized_len: AtomicUsize::new(0),
        }
    }

    /// The name of the query.
    pub fn name(&self) -> &str {
        &self.event.name
    }

    /// The data that the sender attached.
    pub fn payload(&self) -> &[u8] {
        &self.event.payload
    }

    /// The name of the member that sent the query. Old Serf agents do not send their name.
    pub fn sender(&self) -> Option<&str> {
        self.event.sender.as_deref()
    }

    /// Whether the local node sent the query.
    pub fn is_local(&self) -> bool {
        self.event.sender.as_ref() == Some(&self.shared.name)
    }

    /// How long the sender still waits for the response, or zero if the query has expired. Use it to skip work that would
    /// finish too late, or as the timeout of a further request. On a test network, this is virtual time.
    pub fn time_left(&self) -> Duration {
        self.event
            .deadline
            .saturating_duration_since(self.shared.now())
    }

    /// Sends this node's response. This never blocks, and needs no `.await`.
    ///
    /// # Errors
    /// Returns [`Error::QueryExpired`], [`Error::AlreadyResponded`] or [`Error::ResponseTooLarge`]. An expired query is
    /// normal, because the sender chooses the timeout. If no smaller response follows a large one, the sender gets
    /// [`HandlerFailed`](crate::RequestErrorKind::HandlerFailed).
    ///
    /// Of one sender's unanswered broadcast queries, the node keeps the latest 2,048, or fewer on a small host. A response to
    /// an older one is lost, and the sender sees a timeout.
    pub fn respond(&self, payload: impl AsRef<[u8]>) -> Result<(), Error> {
        let published = self.shared.published();
        if let Some(exit) = published.exit.clone() {
            return exit.fail();
        }
        // The node runs when the deadline passes, so its clock is recent enough, and also right on a test network.
        if published.now >= self.event.deadline {
            return Err(Error::QueryExpired);
        }
        drop(published);
        self.check_response_size(payload.as_ref())?;
        self.mark_responded()?;
        self.shared.submit(Command::Respond(
            self.event.id,
            self.event.ticket,
            payload.as_ref().to_vec(),
        ));
        Ok(())
    }

    /// Reports a failure instead of responding. The sender gets [`HandlerFailed`](crate::RequestErrorKind::HandlerFailed) with the first 128 bytes of
    /// `reason`.
    pub fn fail(self, reason: impl Into<String>) {
        if self.mark_responded().is_ok() {
            self.shared.submit(Command::Fail(
                self.event.id,
                self.event.ticket,
                QueryOutcome::failed(reason),
            ));
        }
    }

    pub(super) fn check_response_size(&self, payload: &[u8]) -> Result<(), Error> {
        let response = QueryResponseMessage::new(&self.shared.name, self.event.id, 0, payload);
        let limit = self.shared.response_bytes_max;
        if response.encoded_len() > limit {
            self.oversized_len.store(payload.len(), Ordering::Relaxed);
            return Err(Error::ResponseTooLarge { limit });
        }
        Ok(())
    }

    pub(super) fn mark_responded(&self) -> Result<(), Error> {
        let has_responded = self.has_responded.swap(true, Ordering::Relaxed);
        (!has_responded)
            .then_some(())
            .ok_or(Error::AlreadyResponded)
    }
}

impl Drop for Query {
    fn drop(&mut self) {
        if *self.has_responded.get_mut() {
            return;
        }
        let outcome = match *self.oversized_len.get_mut() {
            0 if self.event.ticket.is_none() => {
                return self.shared.submit(Command::Decline(self.event.clone()));
            }
            0 => {
                let reason = "the application dropped the request; the handler may have run";
                QueryOutcome::new(OutcomeStatus::Lost, reason)
            }
            len => QueryOutcome::response_too_large(len, self.shared.response_bytes_max),
        };
        self.shared
            .submit(Command::Fail(self.event.id, self.event.ticket, outcome));
    }
}

impl fmt::Debug for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Query")
            .field("name", &self.name())
            .field("payload", &self.payload())
            .field("sender", &self.sender())
            .finish_non_exhaustive()
    }
}
