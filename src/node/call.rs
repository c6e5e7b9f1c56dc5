//! The future of a call to a node, and blocking on a future from a plain thread.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Wake, Waker, ready};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use flume::r#async::RecvFut;

use super::Error;
use super::shared::{Command, Exit, Reply, Shared};

/// A call to a [`Node`](crate::Node), whose result is a `Result<T, E>`.
///
/// Use `.await` in async code, with any runtime, and [`wait`](Self::wait) on a plain thread. Like any future, a call
/// does nothing until then. Calls start in the order in which they are first polled.
///
/// Dropping a call cancels whatever has not happened yet: a broadcast that waits for capacity is not sent, and a join
/// is aborted. A tag change, the removal of a member, a leave or a stop continues once it has been polled.
#[must_use = "a call does nothing unless you `.await` it or call `.wait()`"]
pub struct Call<T: 'static, E: 'static = Error> {
    shared: Arc<Shared>,
    /// The command, until the first poll submits it.
    command: Option<Command>,
    /// `None` once the call has completed.
    reply: Option<RecvFut<'static, Result<T, E>>>,
    /// Produces the result if the node stops without replying.
    on_exit: fn(Exit) -> Result<T, E>,
}

impl<T, E: From<Error>> Call<T, E> {
    /// Creates a call that fails if the node stops first.
    pub(super) fn new(shared: &Arc<Shared>, command: impl FnOnce(Reply<T, E>) -> Command) -> Self {
        let (reply, receiver) = flume::bounded(1);
        Self {
            shared: Arc::clone(shared),
            command: Some(command(reply)),
            reply: Some(receiver.into_recv_async()),
            on_exit: |exit| Ok(exit.fail()?),
        }
    }

    /// Creates a call that fails without involving the node.
    pub(super) fn failed(shared: &Arc<Shared>, error: E) -> Self {
        let (reply, receiver) = flume::bounded(1);
        let _ = reply.send(Err(error));
        Self {
            shared: Arc::clone(shared),
            command: None,
            reply: Some(receiver.into_recv_async()),
            on_exit: |exit| Ok(exit.fail()?),
        }
    }

    /// Sets how the result is derived if the node stops without replying.
    pub(super) fn on_exit(mut self, on_exit: fn(Exit) -> Result<T, E>) -> Self {
        self.on_exit = on_exit;
        self
    }

    /// Blocks the current thread until the call has completed.
    ///
    /// Another thread must be running the node, or this never returns. On the thread that owns a
    /// [`Driver`](crate::Driver), use [`Driver::block_on`](crate::Driver::block_on) or [`try_wait`](Self::try_wait).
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
    pub fn wait_timeout(self, timeout: Duration) -> Result<T, E> {
        block_on(self, timeout)?
    }

    /// Starts the call if it has not started, and returns its result if it has completed. This never blocks, and
    /// returns the result only once.
    pub fn try_wait(&mut self) -> Option<Result<T, E>> {
        poll_once(self)
    }
}

impl<T, E> Future for Call<T, E> {
    type Output = Result<T, E>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let call = self.get_mut();
        if let Some(command) = call.command.take() {
            call.shared.submit(command);
        }
        let Some(reply) = &mut call.reply else {
            return Poll::Pending;
        };
        let result = ready!(Pin::new(reply).poll(cx));
        call.reply = None;
        Poll::Ready(result.unwrap_or_else(|_| (call.on_exit)(call.shared.exit())))
    }
}

impl<T, E> Drop for Call<T, E> {
    fn drop(&mut self) {
        // Disconnect the reply first, because that is how the dispatcher recognizes the call.
        let is_in_progress = self.reply.take().is_some() && self.command.is_none();
        if is_in_progress {
            self.shared.has_dropped_calls.store(true, Ordering::SeqCst);
            self.shared.request_run();
        }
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
pub(super) fn park_until_ready<F: Future + Unpin>(mut future: F) -> F::Output {
    loop {
        if let Ok(output) = block_on(&mut future, Duration::MAX) {
            return output;
        }
    }
}

/// Polls `future` until it completes or `timeout` has elapsed, and parks the current thread between polls.
pub(super) fn block_on<F: Future + Unpin>(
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
