//! Thread-safe access to a running node.
//!
//! A [`Handle`] pushes jobs onto a bounded queue and wakes the event loop, which runs each job with access to the cluster. The
//! caller gets a [`Reply`] that it can await, block on or drop. If the queue is full, the call fails immediately.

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
use crate::util::log_ring::lock;

/// Maximum number of queued jobs.
pub(super) const JOBS_MAX: usize = 4096;

/// A closure that runs on the event loop thread with access to the cluster.
type Call<C> = Box<dyn FnOnce(&mut C, Instant) + Send>;

/// A queued call.
struct Job<C> {
    call: Call<C>,
    /// Whether the call sends an event, and so must wait until the cluster has room for it.
    sends_event: bool,
}

/// The reason a job was rejected or produced no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HandleError {
    /// The job queue is full.
    #[error("the node's queue is full: {JOBS_MAX} jobs are pending; try again later")]
    Full,
    /// The event loop has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The job did not complete within the timeout.
    #[error("the node did not respond in time")]
    TimedOut,
    /// The job panicked. The node keeps running, unless the binary was built with `panic = "abort"`.
    #[error("the job panicked")]
    Panicked,
}

/// Jobs waiting for the event loop.
struct Queue<C> {
    jobs: VecDeque<Job<C>>,
    closed: bool,
}

struct Shared<C> {
    queue: Mutex<Queue<C>>,
    stop: AtomicBool,
    /// Whether a wakeup is pending, in which case further wakeups are skipped.
    woken: AtomicBool,
    waker: Arc<Waker>,
}

impl<C> Shared<C> {
    fn wake(&self) {
        if !self.woken.swap(true, Ordering::AcqRel) {
            // This fails only after the event loop has shut down, when no wakeup is needed.
            let _ = self.waker.wake();
        }
    }
}

/// A thread-safe handle to a node. Clones refer to the same node.
///
/// Each call wakes the event loop, which runs the jobs in submission order during its next iteration.
pub struct Handle<C>(Arc<Shared<C>>);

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

/// The pending result of a job. Asynchronous code can `.await` it, and synchronous code can call [`wait`](Self::wait).
#[derive(Debug)]
pub struct Reply<T>(Arc<Mutex<Slot<T>>>);

/// State shared between the two halves of a one-shot channel.
#[derive(Debug)]
struct Slot<T> {
    result: Option<Result<T, HandleError>>,
    /// Wakes the task that awaits the result.
    waker: Option<task::Waker>,
}

/// The sending half of a [`Reply`]. Dropping it without a result signals that the event loop has stopped.
struct ReplySender<T>(Arc<Mutex<Slot<T>>>);

impl<T> ReplySender<T> {
    fn give(&self, result: Result<T, HandleError>) {
        let mut slot = lock(&self.0);
        slot.result.get_or_insert(result);
        let waker = slot.waker.take();
        drop(slot);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Drop for ReplySender<T> {
    fn drop(&mut self) {
        self.give(Err(HandleError::Stopped));
    }
}

impl<T> Future for Reply<T> {
    type Output = Result<T, HandleError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut slot = lock(&self.0);
        if let Some(result) = slot.result.take() {
            return Poll::Ready(result);
        }
        slot.waker = Some(context.waker().clone());
        Poll::Pending
    }
}

/// Wakes a thread that waits for a [`Reply`].
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl<T> Reply<T> {
    /// Blocks until the result is available. This deadlocks on the node's own thread, where you must use `.await` instead.
    ///
    /// # Errors
    /// Returns [`HandleError::Stopped`] if the event loop stopped before running the job, or [`HandleError::Panicked`] if the
    /// job panicked.
    pub fn wait(self) -> Result<T, HandleError> {
        self.wait_until(None)
    }

    /// Blocks until the result is available or `timeout` has elapsed.
    ///
    /// # Errors
    /// Fails like [`wait`](Self::wait), or with [`HandleError::TimedOut`]. A timeout does not cancel the job.
    pub fn wait_for(self, timeout: Duration) -> Result<T, HandleError> {
        self.wait_until(Instant::now().checked_add(timeout))
    }

    fn wait_until(mut self, deadline: Option<Instant>) -> Result<T, HandleError> {
        let waker = Arc::new(Unpark(thread::current())).into();
        loop {
            if let Poll::Ready(result) = Pin::new(&mut self).poll(&mut Context::from_waker(&waker))
            {
                return result;
            }
            match deadline.map(|at| at.saturating_duration_since(Instant::now())) {
                None => thread::park(),
                Some(Duration::ZERO) => return Err(HandleError::TimedOut),
                Some(left) => thread::park_timeout(left),
            }
        }
    }
}

impl<C> Handle<C> {
    pub(super) fn new(waker: Arc<Waker>) -> Self {
        Self(Arc::new(Shared {
            queue: Mutex::new(Queue {
                jobs: VecDeque::new(),
                closed: false,
            }),
            stop: AtomicBool::new(false),
            woken: AtomicBool::new(false),
            waker,
        }))
    }

    /// Stops the event loop. This is idempotent.
    pub fn stop(&self) {
        self.0.stop.store(true, Ordering::Release);
        self.0.wake();
    }

    /// Runs `job` on the event loop thread, passing it the cluster and the current time. A panic in `job` is caught and reported
    /// through the reply.
    ///
    /// # Errors
    /// Returns [`HandleError::Full`] or [`HandleError::Stopped`], in which case `job` is not run.
    pub fn call<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut C, Instant) -> T + Send + 'static,
    ) -> Result<Reply<T>, HandleError> {
        self.submit(false, job)
    }

    fn submit<T: Send + 'static>(
        &self,
        sends_event: bool,
        job: impl FnOnce(&mut C, Instant) -> T + Send + 'static,
    ) -> Result<Reply<T>, HandleError> {
        let slot = Arc::new(Mutex::new(Slot {
            result: None,
            waker: None,
        }));
        let answer = ReplySender(Arc::clone(&slot));
        let job = move |cluster: &mut C, now| {
            // After a panic, the cluster remains in whatever state the job left it.
            let result = catch_unwind(AssertUnwindSafe(|| job(cluster, now)));
            answer.give(result.map_err(|_| HandleError::Panicked));
        };
        let mut queue = lock(&self.0.queue);
        if queue.closed {
            return Err(HandleError::Stopped);
        }
        if queue.jobs.len() >= JOBS_MAX {
            return Err(HandleError::Full);
        }
        let call = Box::new(job);
        queue.jobs.push_back(Job { call, sends_event });
        drop(queue);
        self.0.wake();
        Ok(Reply(slot))
    }

    /// Whether a stop has been requested.
    pub(super) fn is_stopping(&self) -> bool {
        self.0.stop.load(Ordering::Acquire)
    }

    /// Clears the pending wakeup flag, so that the next job wakes the event loop again.
    pub(super) fn look(&self) {
        self.0.woken.store(false, Ordering::Release);
    }

    /// Rejects further jobs and drops the queued jobs.
    pub(super) fn close(&self) {
        let mut queue = lock(&self.0.queue);
        queue.closed = true;
        let dropped = std::mem::take(&mut queue.jobs);
        drop(queue);
        drop(dropped);
    }
}

impl<C: Cluster> Job<C> {
    fn can_run(&self, cluster: &C) -> bool {
        !self.sends_event || cluster.has_room_for_event()
    }
}

impl<C: Cluster> Handle<C> {
    /// Removes the next job, unless it has to wait for room in the cluster.
    pub(super) fn pop(&self, cluster: &C) -> Option<Call<C>> {
        let jobs = &mut lock(&self.0.queue).jobs;
        if jobs.front().is_some_and(|job| !job.can_run(cluster)) {
            return None;
        }
        crate::util::queue::pop_and_shrink(jobs).map(|job| job.call)
    }

    /// Whether a job can run now.
    pub(super) fn has_jobs(&self, cluster: &C) -> bool {
        let jobs = &lock(&self.0.queue).jobs;
        jobs.front().is_some_and(|job| job.can_run(cluster))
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
    /// While the cluster has [no room](Cluster::has_room_for_event), the event waits in the job queue, and later jobs wait
    /// behind it. Await the reply to slow down with the cluster.
    ///
    /// # Errors
    /// As for [`call`](Self::call). The reply has the cluster's result.
    pub fn user_event(
        &self,
        name: impl Into<String>,
        payload: impl Into<Vec<u8>>,
        coalesce: bool,
    ) -> Result<Reply<Result<(), ClusterError>>, HandleError> {
        let (name, payload) = (name.into(), payload.into());
        self.submit(true, move |cluster, now| {
            cluster.user_event(now, &name, &payload, coalesce)
        })
    }
}
