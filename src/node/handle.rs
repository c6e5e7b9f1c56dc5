//! Thread-safe access to a running node.
//!
//! A *call* is a closure that needs access to the cluster. A [`Handle`] pushes calls onto a bounded queue and wakes the
//! event loop, which runs them on its own thread. The caller gets a [`CallFuture`] that it can await, block on or drop.
//! If the queue is full, the call fails immediately.

use std::collections::VecDeque;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{self, Context, Poll, Wake};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use mio::Waker;

use crate::cluster::Cluster;
use crate::model::{ClusterError, Operation};
use crate::util::log_ring::lock_ignoring_poison;

/// Maximum number of queued calls.
pub(super) const QUEUED_CALLS_MAX: usize = 4096;

/// A closure that runs on the event loop thread with access to the cluster.
type CallFn<C> = Box<dyn FnOnce(&mut C, Instant) + Send>;

/// A closure that is waiting in the call queue.
struct QueuedCall<C> {
    callback: CallFn<C>,
    kind: CallKind,
}

/// Determines whether a call is subject to backpressure.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallKind {
    /// Runs as soon as it reaches the front of the queue.
    General,
    /// Sends a user event, and therefore stays queued while the cluster has no capacity for events.
    UserEvent,
}

/// The reason a call was rejected or produced no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HandleError {
    /// The call queue is full.
    #[error("the node's queue is full: {QUEUED_CALLS_MAX} calls are pending; try again later")]
    QueueFull,
    /// The event loop has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The call did not complete within the timeout.
    #[error("the node did not respond in time")]
    TimedOut,
    /// The call panicked. The node keeps running, unless the binary was built with `panic = "abort"`.
    #[error("the call panicked")]
    Panicked,
}

/// Calls waiting for the event loop.
struct CallQueue<C> {
    calls: VecDeque<QueuedCall<C>>,
    /// Set when the event loop has stopped, after which new calls are rejected.
    is_closed: bool,
}

/// The state shared by all clones of a [`Handle`] and the event loop.
struct HandleState<C> {
    queue: Mutex<CallQueue<C>>,
    is_stop_requested: AtomicBool,
    /// Whether a wakeup is pending, in which case further wakeups are skipped.
    is_wakeup_pending: AtomicBool,
    waker: Arc<Waker>,
}

impl<C> HandleState<C> {
    /// Wakes the event loop, unless a wakeup is already pending. A burst of calls thus costs one system call.
    fn wake(&self) {
        if !self.is_wakeup_pending.swap(true, Ordering::AcqRel) {
            // This fails only after the event loop has shut down, when no wakeup is needed.
            let _ = self.waker.wake();
        }
    }
}

/// A thread-safe handle to a node. Clones refer to the same node.
///
/// Submitting a call wakes the event loop, which runs the queued calls in order during its next iteration.
pub struct Handle<C>(Arc<HandleState<C>>);

impl<C> Clone for Handle<C> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<C> fmt::Debug for Handle<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle").finish_non_exhaustive()
    }
}

/// The pending result of a call. Asynchronous code can `.await` it, and synchronous code can call [`wait`](Self::wait).
#[derive(Debug)]
pub struct CallFuture<T>(Arc<Mutex<ResultSlot<T>>>);

/// The state shared by a [`CallFuture`] and its [`ResultSender`], which together form a one-shot channel.
#[derive(Debug)]
struct ResultSlot<T> {
    result: Option<Result<T, HandleError>>,
    /// Wakes the task that awaits the result.
    waker: Option<task::Waker>,
}

/// The sending half of a [`CallFuture`]. Dropping it without a result signals that the event loop has stopped.
struct ResultSender<T>(Arc<Mutex<ResultSlot<T>>>);

impl<T> ResultSender<T> {
    /// Stores the result and wakes the waiting task. A result that is already stored is kept.
    fn send(&self, result: Result<T, HandleError>) {
        let mut slot = lock_ignoring_poison(&self.0);
        slot.result.get_or_insert(result);
        let waker = slot.waker.take();
        drop(slot);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Drop for ResultSender<T> {
    fn drop(&mut self) {
        // This has no effect on a result that is already stored.
        self.send(Err(HandleError::Stopped));
    }
}

impl<T> Future for CallFuture<T> {
    type Output = Result<T, HandleError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut slot = lock_ignoring_poison(&self.0);
        if let Some(result) = slot.result.take() {
            return Poll::Ready(result);
        }
        slot.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Wakes a thread that waits for a [`CallFuture`].
struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl<T> CallFuture<T> {
    /// Blocks until the result is available. This deadlocks on the node's own thread, where you must use `.await`
    /// instead.
    ///
    /// # Errors
    /// Returns [`HandleError::Stopped`] if the event loop stopped before running the call, or [`HandleError::Panicked`]
    /// if the call panicked.
    pub fn wait(self) -> Result<T, HandleError> {
        self.wait_until(None)
    }

    /// Blocks until the result is available or `timeout` has elapsed.
    ///
    /// # Errors
    /// Fails like [`wait`](Self::wait), or with [`HandleError::TimedOut`]. A timeout does not cancel the call.
    pub fn wait_timeout(self, timeout: Duration) -> Result<T, HandleError> {
        self.wait_until(Instant::now().checked_add(timeout))
    }

    /// Polls the future until `deadline`, and parks the current thread between polls.
    fn wait_until(mut self, deadline: Option<Instant>) -> Result<T, HandleError> {
        let waker = Arc::new(ThreadWaker(thread::current())).into();
        loop {
            if let Poll::Ready(result) = Pin::new(&mut self).poll(&mut Context::from_waker(&waker))
            {
                return result;
            }
            match deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())) {
                None => thread::park(),
                Some(Duration::ZERO) => return Err(HandleError::TimedOut),
                Some(remaining) => thread::park_timeout(remaining),
            }
        }
    }
}

impl<C> Handle<C> {
    pub(super) fn new(waker: Arc<Waker>) -> Self {
        Self(Arc::new(HandleState {
            queue: Mutex::new(CallQueue {
                calls: VecDeque::new(),
                is_closed: false,
            }),
            is_stop_requested: AtomicBool::new(false),
            is_wakeup_pending: AtomicBool::new(false),
            waker,
        }))
    }

    /// Stops the event loop. This is idempotent.
    pub fn stop(&self) {
        self.0.is_stop_requested.store(true, Ordering::Release);
        self.0.wake();
    }

    /// Runs `callback` on the event loop thread, passing it the cluster and the current time. A panic in `callback` is
    /// caught and reported through the returned future.
    ///
    /// # Errors
    /// Returns [`HandleError::QueueFull`] or [`HandleError::Stopped`], in which case `callback` is not run.
    pub fn call<T: Send + 'static>(
        &self,
        callback: impl FnOnce(&mut C, Instant) -> T + Send + 'static,
    ) -> Result<CallFuture<T>, HandleError> {
        self.submit(CallKind::General, callback)
    }

    /// Queues a call and wakes the event loop.
    fn submit<T: Send + 'static>(
        &self,
        kind: CallKind,
        callback: impl FnOnce(&mut C, Instant) -> T + Send + 'static,
    ) -> Result<CallFuture<T>, HandleError> {
        let slot = Arc::new(Mutex::new(ResultSlot {
            result: None,
            waker: None,
        }));
        let result_sender = ResultSender(Arc::clone(&slot));
        let run_and_send_result = move |cluster: &mut C, now| {
            // After a panic, the cluster remains in whatever state the call left it.
            let result = catch_unwind(AssertUnwindSafe(|| callback(cluster, now)));
            result_sender.send(result.map_err(|_| HandleError::Panicked));
        };
        let mut queue = lock_ignoring_poison(&self.0.queue);
        if queue.is_closed {
            return Err(HandleError::Stopped);
        }
        if queue.calls.len() >= QUEUED_CALLS_MAX {
            return Err(HandleError::QueueFull);
        }
        queue.calls.push_back(QueuedCall {
            callback: Box::new(run_and_send_result),
            kind,
        });
        drop(queue);
        self.0.wake();
        Ok(CallFuture(slot))
    }

    /// Whether a stop has been requested.
    pub(super) fn is_stop_requested(&self) -> bool {
        self.0.is_stop_requested.load(Ordering::Acquire)
    }

    /// Clears the pending wakeup flag, so that the next call wakes the event loop again.
    pub(super) fn clear_wakeup(&self) {
        self.0.is_wakeup_pending.store(false, Ordering::Release);
    }

    /// Rejects further calls and drops the queued calls.
    pub(super) fn close(&self) {
        let mut queue = lock_ignoring_poison(&self.0.queue);
        queue.is_closed = true;
        // Drop the calls only after releasing the lock, because dropping a call wakes its caller.
        let calls = std::mem::take(&mut queue.calls);
        drop(queue);
        drop(calls);
    }
}

impl<C: Cluster> QueuedCall<C> {
    /// Whether the call can run now, rather than wait for the cluster to accept user events again.
    fn can_run(&self, cluster: &C) -> bool {
        self.kind == CallKind::General || cluster.has_event_capacity()
    }
}

impl<C: Cluster> Handle<C> {
    /// Removes the next call, unless it has to wait for capacity in the cluster.
    pub(super) fn pop_call(&self, cluster: &C) -> Option<CallFn<C>> {
        let calls = &mut lock_ignoring_poison(&self.0.queue).calls;
        if calls.front().is_some_and(|call| !call.can_run(cluster)) {
            return None;
        }
        crate::util::queue::pop_and_shrink(calls).map(|call| call.callback)
    }

    /// Whether the call at the front of the queue can run now. Later calls never overtake it.
    pub(super) fn has_runnable_call(&self, cluster: &C) -> bool {
        let calls = &lock_ignoring_poison(&self.0.queue).calls;
        calls.front().is_some_and(|call| call.can_run(cluster))
    }

    /// Leaves the cluster gracefully, then stops the event loop.
    ///
    /// # Errors
    /// Fails like [`call`](Self::call).
    pub fn leave(&self) -> Result<(), HandleError> {
        let leave = |cluster: &mut C, now| {
            cluster.start(now, Operation::Leave);
        };
        self.call(leave).map(drop)
    }

    /// Sends a user event to every node.
    ///
    /// While the cluster has [no capacity](Cluster::has_event_capacity), the event waits in the call queue, and later
    /// calls wait behind it. Await the returned future to apply this backpressure to the caller.
    ///
    /// # Errors
    /// Fails like [`call`](Self::call). Errors from the cluster are returned through the future.
    pub fn user_event(
        &self,
        name: impl Into<String>,
        payload: impl Into<Vec<u8>>,
        coalesce: bool,
    ) -> Result<CallFuture<Result<(), ClusterError>>, HandleError> {
        let (name, payload) = (name.into(), payload.into());
        self.submit(CallKind::UserEvent, move |cluster, now| {
            cluster.user_event(now, &name, &payload, coalesce)
        })
    }
}
