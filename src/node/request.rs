//! Calling one member reliably.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::shared::{Caller, Command, Shared};
use super::{Call, Error, Response};
use crate::cluster::serf::QUERY_LIFETIME_MAX;
use crate::model::QueryRequest;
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
    /// [query](crate::QueryBuilder::timeout), 3.2 seconds on a small LAN, and the maximum is one hour.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.request.timeout = Some(timeout.min(QUERY_LIFETIME_MAX));
        self
    }

    /// Sends the request from a plain thread, and blocks until it has completed. See [`Call::wait`].
    ///
    /// # Errors
    /// See [`Node::request`](crate::Node::request).
    pub fn wait(self) -> Result<Response, Error> {
        self.into_future().wait()
    }
}

impl IntoFuture for RequestBuilder {
    type Output = Result<Response, Error>;
    type IntoFuture = Call<Response>;

    fn into_future(self) -> Call<Response> {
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
