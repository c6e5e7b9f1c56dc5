//! Calling one member reliably.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::shared::{Caller, Command, Shared};
use super::{Call, Error, Response};
use crate::model::{ClusterError, OutcomeStatus, QueryOutcome, QueryRequest, Ran};
use crate::util::lossless::Text;

/// A request that [`Node::request`](crate::Node::request) is preparing. Send it with `.await` or [`wait`](Self::wait).
///
/// To poll it from a [`Driver`](crate::Driver)'s loop, convert it to a [`Call`] with `into_future`.
#[must_use = "a request is not sent unless you `.await` it or call `.wait()`"]
pub struct RequestBuilder {
    shared: Arc<Shared>,
    request: QueryRequest,
}

impl RequestBuilder {
    pub(super) fn new(shared: &Arc<Shared>, member: &str, name: &str, payload: &[u8]) -> Self {
        let request = QueryRequest {
            payload: Some(payload.to_vec()),
            filter_nodes: vec![member.into()],
            ..QueryRequest::new(Text::from(name).into_owned())
        };
        Self {
            shared: Arc::clone(shared),
            request,
        }
    }

    /// Sets how long to wait for the response, including any wait for capacity. The default is that of a
    /// [query](crate::QueryBuilder::timeout), 3.2 seconds on a small LAN. A timeout of more than 24 hours is
    /// [invalid](RequestErrorKind::Invalid).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.request.timeout = Some(timeout);
        self
    }

    /// Sends the request from a plain thread, and blocks until it has completed. See [`Call::wait`].
    ///
    /// # Errors
    /// See [`Node::request`](crate::Node::request).
    pub fn wait(self) -> Result<Response, RequestError> {
        self.into_future().wait()
    }
}

impl IntoFuture for RequestBuilder {
    type Output = Result<Response, RequestError>;
    type IntoFuture = Call<Response, RequestError>;

    fn into_future(self) -> Call<Response, RequestError> {
        if self.request.timeout > Some(QueryRequest::TIMEOUT_MAX) {
            return Call::failed(
                &self.shared,
                Error::from_cluster(ClusterError::TimeoutTooLong).into(),
            );
        }
        Call::new(&self.shared, |reply| {
            Command::Query(self.request, Caller::Request(reply))
        })
    }
}

impl fmt::Debug for RequestBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RequestBuilder")
            .field(&self.request)
            .finish()
    }
}

/// Why a member has not responded to a request or a query, and whether its handler has run.
///
/// ```no_run
/// # async fn example(node: serfling::Node) -> Result<(), serfling::Error> {
/// let response = match node.request("db-1", "charge", "order:7").await {
///     Err(error) if error.ran() == serfling::Ran::No => node.request("db-2", "charge", "order:7").await?,
///     result => result?,
/// };
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{}{reason}", .kind.describe(), if .reason.is_empty() { "" } else { ": " })]
pub struct RequestError {
    kind: RequestErrorKind,
    ran: Ran,
    reason: String,
}

/// The category of a [`RequestError`]. Whether a retry is safe depends on [`RequestError::ran`], not on the category.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RequestErrorKind {
    /// The member's handler has [failed](crate::Request::fail), or its response was too large.
    HandlerFailed,
    /// The member has no handler for the request, or has dropped a query without responding.
    NoHandler,
    /// The member has not started the handler, for example because it is overloaded or shutting down.
    Rejected,
    /// The member is unknown, has failed or has left.
    MemberDown,
    /// The member or its responder has restarted or dropped the request, or no longer has the response.
    ResponseLost,
    /// No result has arrived before the timeout.
    TimedOut,
    /// The request is too large, its name is reserved, or its timeout is too long. A retry fails in the same way.
    Invalid,
    /// This node has stopped.
    Stopped,
}

impl RequestErrorKind {
    const fn describe(self) -> &'static str {
        match self {
            Self::HandlerFailed => "the handler failed",
            Self::NoHandler => "the member has no handler for the request",
            Self::Rejected => "the member rejected the request",
            Self::MemberDown => "the member is down",
            Self::ResponseLost => "the response is lost",
            Self::TimedOut => "the request timed out",
            Self::Invalid => "the request is invalid",
            Self::Stopped => "the request was aborted",
        }
    }
}

impl RequestError {
    /// The category of the error.
    pub const fn kind(&self) -> RequestErrorKind {
        self.kind
    }

    /// Whether the member's handler has run. A retry is safe after [`Ran::No`], and otherwise only if the handler is
    /// idempotent.
    pub const fn ran(&self) -> Ran {
        self.ran
    }

    /// A human-readable explanation, such as the text that the handler passed to [`Query::fail`](crate::Query::fail). It
    /// may be empty.
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// The error of a request that has not left this node.
    pub(super) fn unsent(error: Error) -> Self {
        Self {
            ran: Ran::No,
            ..error.into()
        }
    }

    /// Translates the outcome that a member has in place of a response. A script can succeed without responding.
    pub(super) fn check(outcome: QueryOutcome) -> Result<Vec<u8>, Self> {
        let kind = match outcome.status {
            OutcomeStatus::Ok => return Ok(outcome.output),
            OutcomeStatus::Failed => RequestErrorKind::HandlerFailed,
            OutcomeStatus::NoHandler => RequestErrorKind::NoHandler,
            OutcomeStatus::Rejected => RequestErrorKind::Rejected,
            OutcomeStatus::Lost => RequestErrorKind::ResponseLost,
            OutcomeStatus::Down | OutcomeStatus::Left => RequestErrorKind::MemberDown,
            OutcomeStatus::TimedOut | OutcomeStatus::Unreachable | OutcomeStatus::Unknown => {
                RequestErrorKind::TimedOut
            }
        };
        Err(Self {
            kind,
            ran: outcome.ran,
            reason: outcome.reason,
        })
    }
}

impl From<Error> for RequestError {
    /// Describes an error of the local node as the failure of a request.
    fn from(error: Error) -> Self {
        let (kind, ran, reason) = match error {
            Error::Request(error) => return error,
            Error::TimedOut => (RequestErrorKind::TimedOut, Ran::Maybe, String::new()),
            Error::QueryTooLarge { .. } | Error::InvalidQuery(_) | Error::Other(_) => {
                (RequestErrorKind::Invalid, Ran::No, error.to_string())
            }
            Error::Busy | Error::ShuttingDown => {
                (RequestErrorKind::Rejected, Ran::No, error.to_string())
            }
            _ => (RequestErrorKind::Stopped, Ran::Maybe, error.to_string()),
        };
        Self { kind, ran, reason }
    }
}
