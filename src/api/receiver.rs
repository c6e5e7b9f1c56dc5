//! The methods that [`Events`](crate::Events), [`Requests`](crate::Requests),
//! [`MemberWatch`](crate::MemberWatch) and [`Responses`](crate::Responses) share. Each is a
//! `Stream`, and these methods make it usable without a trait import or an async runtime.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;

use super::Error;
use super::call::{block_on, park_until_ready, poll_once};

/// The stream that a backend supplies for a receiver.
pub(crate) type BoxStream<T> = Pin<Box<dyn Stream<Item = T> + Send + Sync>>;

/// Adds `next`, `try_next`, `iter` and `Debug` to a type that implements `Stream`.
macro_rules! impl_receiver {
    ($receiver:ident $(<$($parameter:ident),+>)?, $item:ty) => {
        impl $(<$($parameter),+>)? $receiver $(<$($parameter),+>)? {
            /// Returns a future for the next value, which is `None` at the end. Use `.await` in
            /// async code, and [`wait`](crate::Next::wait) or
            /// [`wait_timeout`](crate::Next::wait_timeout) on a plain thread.
            ///
            /// The future is cancel safe: dropping it, as `select!` does, loses no value.
            pub const fn next(&mut self) -> $crate::api::Next<'_, Self> {
                $crate::api::Next(self)
            }

            /// Returns the next value if one is available now. This never blocks.
            ///
            /// # Errors
            /// The error tells whether more values may follow.
            pub fn try_next(&mut self) -> Result<$item, $crate::api::TryNextError> {
                self.next().now()
            }

            /// Returns an iterator that blocks the current thread for each value, until the
            /// receiver ends.
            pub fn iter(&mut self) -> impl Iterator<Item = $item> {
                std::iter::from_fn(|| self.next().wait())
            }
        }

        impl $(<$($parameter),+>)? std::fmt::Debug for $receiver $(<$($parameter),+>)? {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($receiver))
                    .finish_non_exhaustive()
            }
        }
    };
}
pub(crate) use impl_receiver;

/// Why `try_next` has returned no value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TryNextError {
    /// No value is available now, but more may follow.
    #[error("no value is available yet")]
    Empty,
    /// All values have been read, and no more will follow.
    #[error("the receiver has ended")]
    Ended,
}

/// The future for the next value of [`Events`](crate::Events), [`Requests`](crate::Requests), a
/// [`MemberWatch`](crate::MemberWatch) or [`Responses`](crate::Responses).
#[must_use = "a future does nothing unless you `.await` it or call `.wait()`"]
pub struct Next<'a, S>(pub(crate) &'a mut S);

impl<S: Stream + Unpin> Next<'_, S> {
    /// Blocks the current thread until a value arrives or the receiver ends. Another thread must be
    /// running the node.
    pub fn wait(self) -> Option<S::Item> {
        park_until_ready(self)
    }

    /// Like [`wait`](Self::wait), but gives up after `timeout`.
    ///
    /// # Errors
    /// Returns [`Error::TimedOut`] if nothing has arrived in time. The receiver remains usable.
    pub fn wait_timeout(self, timeout: Duration) -> Result<Option<S::Item>, Error> {
        block_on(self, timeout)
    }

    pub(crate) fn now(mut self) -> Result<S::Item, TryNextError> {
        let next = poll_once(&mut self).ok_or(TryNextError::Empty)?;
        next.ok_or(TryNextError::Ended)
    }
}

impl<S: Stream + Unpin> Future for Next<'_, S> {
    type Output = Option<S::Item>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut *self.0).poll_next(cx)
    }
}

impl<S> fmt::Debug for Next<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Next").finish_non_exhaustive()
    }
}
