//! The one stream type through which applications receive events, member lists and query responses.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;

use super::Error;
use super::call::{block_on, park_until_ready, poll_once};

/// A sequence of values from a node: [`Events`](crate::Events), a [`MemberWatch`](crate::MemberWatch) or
/// [`Responses`](crate::Responses).
///
/// | From | Use |
/// |---|---|
/// | async code | `while let Some(value) = receiver.next().await`, or the `futures_core::Stream` implementation |
/// | a plain thread | `for value in receiver.iter()`, `receiver.next().wait()` or `receiver.next().wait_timeout(timeout)` |
/// | a loop that must not block | `receiver.try_next()` |
///
/// A receiver does not keep its node running. It ends when the node has stopped and all values have been read.
pub struct Receiver<T>(Pin<Box<dyn Stream<Item = T> + Send + Sync>>);

impl<T> Receiver<T> {
    pub(super) fn new(stream: impl Stream<Item = T> + Send + Sync + 'static) -> Self {
        Self(Box::pin(stream))
    }

    /// Returns a future for the next value, which is `None` at the end.
    ///
    /// The future is cancel safe: dropping it, as `select!` does, loses no value.
    pub const fn next(&mut self) -> Next<'_, T> {
        Next(self)
    }

    /// Returns the next value if one is available now. This never blocks.
    pub fn try_next(&mut self) -> Option<T> {
        poll_once(&mut self.next()).flatten()
    }

    /// Returns an iterator that blocks the current thread for each value, until the receiver ends.
    pub fn iter(&mut self) -> impl Iterator<Item = T> {
        std::iter::from_fn(|| self.next().wait())
    }
}

impl<T> Stream for Receiver<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.as_mut().poll_next(cx)
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receiver").finish_non_exhaustive()
    }
}

/// The future that [`Receiver::next`] returns.
#[must_use = "a future does nothing unless you `.await` it or call `.wait()`"]
pub struct Next<'a, T>(&'a mut Receiver<T>);

impl<T> Next<'_, T> {
    /// Blocks the current thread until a value arrives or the receiver ends. Another thread must be running the node.
    pub fn wait(self) -> Option<T> {
        park_until_ready(self)
    }

    /// Like [`wait`](Self::wait), but gives up after `timeout`.
    ///
    /// # Errors
    /// Returns [`Error::TimedOut`] if nothing has arrived in time. The receiver remains usable.
    pub fn wait_timeout(self, timeout: Duration) -> Result<Option<T>, Error> {
        block_on(self, timeout)
    }
}

impl<T> Future for Next<'_, T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        Pin::new(&mut *self.0).poll_next(cx)
    }
}

impl<T> fmt::Debug for Next<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Next").finish_non_exhaustive()
    }
}
