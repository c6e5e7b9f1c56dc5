//! Subscribing to the requests with one name.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;

use super::call::Start;
use super::receiver::impl_receiver;
use super::{Call, Error, Query, Request};
use crate::util::lossless::Text;

/// The reason with which a backend rejects a request that the application will never read.
pub(crate) const UNREAD_REASON: &str = "the application did not read the request";

/// A subscription that [`Node::serve`](crate::Node::serve) is preparing. Start it with `.await` or
/// [`wait`](Self::wait).
#[must_use = "no request arrives unless you `.await` this or call `.wait()`"]
pub struct ServeBuilder {
    name: String,
    prefetch: Option<usize>,
    start: Start<(String, Option<usize>), Requests>,
}

impl ServeBuilder {
    /// `start` gets the name once it is checked, and the prefetch limit if the application has set
    /// one.
    pub(crate) fn new(
        name: &str,
        start: impl FnOnce(String, Option<usize>) -> Call<Requests> + Send + Sync + 'static,
    ) -> Self {
        Self {
            name: Text::from_application(name).into_owned(),
            prefetch: None,
            start: Box::new(|(name, prefetch)| start(name, prefetch)),
        }
    }

    /// Sets how many unanswered requests the receiver may hold, read or not: from 1 to 4,096, and
    /// 16 by default.
    ///
    /// Raise it to handle more requests concurrently. Lower it if handling that many takes more
    /// than half of the callers' timeout, because under overload they would then expire before
    /// their turn.
    ///
    /// Expired requests do not count, so this does not limit the handlers that are still running
    /// after their timeout.
    pub fn prefetch(mut self, request_count: usize) -> Self {
        self.prefetch = Some(request_count.max(1));
        self
    }

    /// Starts the subscription from a plain thread. See [`Call::wait`].
    ///
    /// # Errors
    /// Returns [`Error::InvalidInput`] if the name is empty or contains a comma.
    pub fn wait(self) -> Result<Requests, Error> {
        self.into_future().wait()
    }
}

impl IntoFuture for ServeBuilder {
    type Output = Result<Requests, Error>;
    type IntoFuture = Call<Requests>;

    fn into_future(self) -> Call<Requests> {
        let name = self.name;
        // An RPC client subscribes with a comma-separated list of filters, in which an empty name
        // is a wildcard. A node rejects the same names, so that a service can move between the two.
        if name.is_empty() || name.contains(',') {
            return Call::invalid(format!(
                "cannot serve {name:?}: use a non-empty name without commas"
            ));
        }
        (self.start)((name, self.prefetch))
    }
}

impl fmt::Debug for ServeBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServeBuilder")
            .field("name", &self.name)
            .field("prefetch", &self.prefetch)
            .finish_non_exhaustive()
    }
}

/// A backend's end of [`Requests`]. Dropping it unsubscribes, and rejects the unread requests.
pub(crate) trait RequestSource: Send + Sync {
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Option<Query>>;

    /// Unsubscribes, so that the source ends after the requests that have been assigned to it.
    fn stop(&self);
}

/// The requests with one name. [`Node::serve`](crate::Node::serve) and `Client::serve` return this
/// receiver.
///
/// Requests that expire before they are read are skipped. Dropping the receiver ends the
/// subscription: requests that were read can still be answered, and the senders of the unread ones
/// learn that they did not run. To retire a worker without failing any request, use
/// [`stop`](Self::stop).
///
/// A node's receiver does not keep the node running, and ends when the node has stopped.
pub struct Requests(pub(crate) Box<dyn RequestSource>);

impl_receiver!(Requests, Request);

impl Requests {
    /// Takes no new requests, which go to the other workers instead. The receiver hands out the
    /// requests that it already holds, and then ends. This never blocks, and can be repeated.
    ///
    /// ```no_run
    /// # async fn example(mut requests: serfling::Requests) {
    /// requests.stop();
    /// while let Some(request) = requests.next().await {
    ///     _ = request.respond("done");
    /// }
    /// # }
    /// ```
    pub fn stop(&self) {
        self.0.stop();
    }
}

impl Stream for Requests {
    type Item = Request;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Request>> {
        Poll::Ready(ready!(self.0.poll_request(cx)).map(Request))
    }
}
