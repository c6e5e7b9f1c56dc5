//! The future behind a [`Call`] to a node: it submits a command on its first poll, and cancels the
//! command when dropped.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use flume::r#async::RecvFut;

use super::command::{Command, Reply};
use super::shared::{Exit, Shared};
use crate::api::{Call, Error};

/// Creates a call that fails if the node stops first.
pub(super) fn call<T: Send + Sync + 'static>(
    shared: &Arc<Shared>,
    command: impl FnOnce(Reply<T>) -> Command,
) -> Call<T> {
    call_until_exit(shared, command, Exit::fail)
}

/// Creates a call whose result is derived by `on_exit` if the node stops without replying.
pub(super) fn call_until_exit<T: Send + Sync + 'static>(
    shared: &Arc<Shared>,
    command: impl FnOnce(Reply<T>) -> Command,
    on_exit: fn(Exit) -> Result<T, Error>,
) -> Call<T> {
    let (reply, receiver) = flume::bounded(1);
    let future = CommandFuture {
        shared: Arc::clone(shared),
        command: Some(command(reply)),
        reply: Some(receiver.into_recv_async()),
        on_exit,
    };
    Call::new(Error::TimedOut, future)
}

struct CommandFuture<T: 'static> {
    shared: Arc<Shared>,
    /// The command, until the first poll submits it.
    command: Option<Command>,
    /// `None` once the call has completed.
    reply: Option<RecvFut<'static, Result<T, Error>>>,
    /// Produces the result if the node stops without replying.
    on_exit: fn(Exit) -> Result<T, Error>,
}

impl<T> Future for CommandFuture<T> {
    type Output = Result<T, Error>;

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

impl<T> Drop for CommandFuture<T> {
    fn drop(&mut self) {
        let is_in_progress = self.reply.is_some() && self.command.is_none();
        // Disconnect the reply first, because that is how the dispatcher recognizes the call.
        self.reply = None;
        if is_in_progress {
            self.shared.has_dropped_calls.store(true, Ordering::SeqCst);
            self.shared.schedule_run();
        }
    }
}
