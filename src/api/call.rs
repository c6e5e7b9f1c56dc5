//! The future of a call, and blocking on a future from a plain thread.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use super::Error;

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send + Sync>>;

/// Starts a builder's call on its backend, once the application has set the arguments.
pub(super) type Start<Arguments, T, E = Error> =
    Box<dyn FnOnce(Arguments) -> Call<T, E> + Send + Sync>;

/// A call to a [`Node`](crate::Node) or to an RPC client, whose result is a `Result<T, E>`.
///
/// Use `.await` in async code, with any runtime, and [`wait`](Self::wait) on a plain thread:
///
/// ```no_run
/// # async fn in_a_task(node: serfling::Node) -> serfling::Result<()> {
/// node.broadcast("deploy", "v2").await?;
/// # Ok(()) }
/// # fn on_a_thread(node: serfling::Node) -> serfling::Result<()> {
/// node.broadcast("deploy", "v2").wait()?;
/// # Ok(()) }
/// ```
///
/// Like any future, a call does nothing until then. Calls start in the order in which they are
/// first polled. Each method lists the errors of its call.
///
/// # Cancellation
/// Dropping a call that has started discards its result, and cancels what still waits:
///
/// - A broadcast, a query or a key change is lost if it was still waiting for its turn.
/// - A request or a join may or may not have reached the other member.
/// - A tag change, the removal of a member, a leave or a stop continues on a node.
/// - Through an RPC client, any call is lost if it has not left the client, and has to wait.
#[must_use = "a call does nothing unless you `.await` it or call `.wait()`"]
pub struct Call<T, E = Error> {
    /// `None` once the call has completed.
    future: Option<BoxFuture<Result<T, E>>>,
    /// What [`wait_timeout`](Self::wait_timeout) returns when it gives up.
    timeout_error: E,
}

impl<T, E> Call<T, E> {
    pub(crate) fn new(
        timeout_error: E,
        future: impl Future<Output = Result<T, E>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            future: Some(Box::pin(future)),
            timeout_error,
        }
    }

    /// Blocks the current thread until the call has completed.
    ///
    /// Another thread must be running the node, or this never returns. On the thread that owns a
    /// [`Driver`](crate::Driver), use [`Driver::block_on`](crate::Driver::block_on), or keep the
    /// call and check it with [`try_wait`](Self::try_wait) after each turn.
    ///
    /// # Errors
    /// Returns the call's error.
    pub fn wait(self) -> Result<T, E> {
        park_until_ready(self)
    }

    /// Like [`wait`](Self::wait), but gives up after `timeout` and drops the call.
    ///
    /// # Errors
    /// Returns the call's error, or the equivalent of [`Error::TimedOut`].
    pub fn wait_timeout(mut self, timeout: Duration) -> Result<T, E> {
        match block_on(&mut self, timeout) {
            Ok(result) => result,
            Err(_) => Err(self.timeout_error),
        }
    }

    /// Starts the call if it has not started, and returns its result if it has completed. This
    /// never blocks, and returns the result only once: waiting for the call after that panics.
    ///
    /// After `None`, keep the call and try again later, because dropping it may cancel it. To send
    /// an event without waiting, use [`Node::try_broadcast`](crate::Node::try_broadcast) instead.
    #[must_use = "`None` means that the call is in progress, and dropping the call may cancel it"]
    pub fn try_wait(&mut self) -> Option<Result<T, E>> {
        match self.future {
            Some(_) => poll_once(self),
            None => None,
        }
    }
}

impl<T> Call<T> {
    /// Creates a call that fails with [`Error::InvalidInput`].
    pub(crate) fn invalid(reason: String) -> Self {
        Self::new(Error::TimedOut, async {
            Err(Error::InvalidInput { reason })
        })
    }
}

impl<T, E> Unpin for Call<T, E> {}

impl<T, E> Future for Call<T, E> {
    type Output = Result<T, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        #[expect(
            clippy::expect_used,
            reason = "waiting for a second result would hang forever"
        )]
        let future = self
            .future
            .as_mut()
            .expect("the call has already returned its result");
        let result = ready!(future.as_mut().poll(cx));
        self.future = None;
        Poll::Ready(result)
    }
}

impl<T, E> fmt::Debug for Call<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").finish_non_exhaustive()
    }
}

/// Wakes a thread that is parked in [`block_on`].
struct Unparker(Thread);

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Polls `future` until it completes, and parks the current thread between polls.
pub(crate) fn park_until_ready<F: Future + Unpin>(mut future: F) -> F::Output {
    loop {
        if let Ok(output) = block_on(&mut future, Duration::MAX) {
            return output;
        }
    }
}

/// Polls `future` until it completes or `timeout` has elapsed, and parks the current thread between
/// polls.
pub(crate) fn block_on<F: Future + Unpin>(
    mut future: F,
    timeout: Duration,
) -> Result<F::Output, Error> {
    let deadline = Instant::now().checked_add(timeout);
    let waker = Arc::new(Unparker(thread::current())).into();
    loop {
        if let Poll::Ready(output) = Pin::new(&mut future).poll(&mut Context::from_waker(&waker)) {
            return Ok(output);
        }
        match deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())) {
            None => thread::park(),
            Some(Duration::ZERO) => return Err(Error::TimedOut),
            Some(remaining) => thread::park_timeout(remaining),
        }
    }
}

/// Returns the output of `future` if it is ready now.
pub(super) fn poll_once<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    match Pin::new(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}
