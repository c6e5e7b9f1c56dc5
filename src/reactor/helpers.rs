//! Helper threads for blocking operations, such as name resolution, file writes and the encryption of large streams.
//!
//! The threads are stateless: a job owns all the data it needs and hands that data back in its result. Each job runs on its own
//! short-lived thread. Concurrency is bounded, and excess jobs are queued.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::mpsc::channel;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use mio::Waker;

use crate::model::ResolveError;

/// A blocking job. If no thread can be spawned, the job is called on the event loop with the spawn error, and must not
/// wait for I/O.
type Job<T> = Box<dyn FnOnce(io::Result<()>) -> T + Send>;

/// Runs one kind of blocking job with bounded concurrency.
pub(crate) struct Helpers<T> {
    /// Name given to the spawned threads.
    name: &'static str,
    /// Wakes the event loop when a job completes.
    waker: Option<Arc<Waker>>,
    threads_max: usize,
    running: usize,
    waiting: VecDeque<Job<T>>,
    results: Arc<Results<T>>,
}

/// The results of completed jobs. A channel would add about 10 KB of code for each result type.
struct Results<T> {
    queue: Mutex<VecDeque<T>>,
    pushed: Condvar,
}

impl<T> Results<T> {
    fn push(&self, result: T) {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        queue.push_back(result);
        drop(queue);
        self.pushed.notify_one();
    }

    /// Removes the oldest result, waiting up to `timeout` for one.
    fn pop(&self, timeout: Duration) -> Option<T> {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        if !timeout.is_zero() {
            let waited = self
                .pushed
                .wait_timeout_while(queue, timeout, |queue| queue.is_empty());
            (queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        }
        queue.pop_front()
    }
}

impl<T: Send + 'static> Helpers<T> {
    pub(crate) fn new(name: &'static str, threads_max: usize, waker: Option<Arc<Waker>>) -> Self {
        Self {
            name,
            waker,
            threads_max,
            running: 0,
            waiting: VecDeque::new(),
            results: Arc::new(Results {
                queue: Mutex::default(),
                pushed: Condvar::new(),
            }),
        }
    }

    /// Starts a job, or queues it if the concurrency limit has been reached.
    pub(crate) fn start(&mut self, job: impl FnOnce(io::Result<()>) -> T + Send + 'static) {
        self.waiting.push_back(Box::new(job));
        self.start_waiting();
    }

    /// Whether any job's result has yet to be collected.
    pub(crate) const fn is_busy(&self) -> bool {
        self.running > 0
    }

    /// Returns the next result without blocking. After a wakeup, call this until it returns `None`.
    pub(crate) fn poll(&mut self) -> Option<T> {
        self.wait(None)
    }

    /// Returns the next result, blocking until `deadline` if one is given.
    pub(crate) fn wait(&mut self, deadline: Option<Instant>) -> Option<T> {
        // This runs on every iteration and there are usually no jobs, so avoid taking the lock.
        if !self.is_busy() {
            return None;
        }
        let timeout = deadline.map_or(Duration::ZERO, |at| {
            at.saturating_duration_since(Instant::now())
        });
        let result = self.results.pop(timeout)?;
        self.running -= 1;
        self.start_waiting();
        Some(result)
    }

    fn start_waiting(&mut self) {
        while self.running < self.threads_max
            && let Some(job) = self.waiting.pop_front()
        {
            self.running += 1;
            self.spawn(job);
        }
    }

    fn spawn(&self, job: Job<T>) {
        let (results, waker) = (Arc::clone(&self.results), self.waker.clone());
        let task = move |thread| {
            results.push(job(thread));
            // This fails only after the event loop has shut down, when nobody needs the result.
            let _ = waker.map(|waker| waker.wake());
        };
        run_on_thread(self.name, Box::new(task));
    }
}

/// Runs a job on a new thread. Not generic, because threads and channels take much code per type.
fn run_on_thread(name: &str, job: Job<()>) {
    // Send the job only after the thread has started, because a failed spawn drops its closure.
    let (sender, receiver) = channel::<Job<()>>();
    let thread = thread::Builder::new().name(name.to_owned());
    match thread.spawn(move || receiver.recv().map(|job| job(Ok(())))) {
        Ok(_) => drop(sender.send(job)),
        Err(error) => job(Err(error)),
    }
}

/// Resolves hostnames. Each result is tagged with its request ID.
pub(crate) type Resolver = Helpers<(u64, Result<Vec<IpAddr>, ResolveError>)>;

/// Maximum number of concurrent lookups.
const LOOKUPS_MAX: usize = 4;

impl Resolver {
    pub(crate) fn resolver(waker: Arc<Waker>) -> Self {
        Self::new("resolver", LOOKUPS_MAX, Some(waker))
    }

    /// Starts resolving a hostname.
    pub(crate) fn look_up(&mut self, request: u64, host: String) {
        self.start(move |thread| {
            let found = thread.and_then(|()| (&*host, 0).to_socket_addrs());
            let result = match found {
                Ok(found) => {
                    let mut addresses: Vec<IpAddr> = found.map(|address| address.ip()).collect();
                    addresses.dedup();
                    if addresses.is_empty() {
                        Err(ResolveError::NoSuchHost(host))
                    } else {
                        Ok(addresses)
                    }
                }
                Err(error) => Err(ResolveError::System {
                    host,
                    message: error.to_string(),
                }),
            };
            (request, result)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_run_on_threads_with_bounded_concurrency() {
        let mut helpers = Helpers::new("helper", 2, None);
        let (allow, allowed) = channel::<()>();
        let allowed = Arc::new(Mutex::new(allowed));
        for number in 0..3 {
            let allowed = Arc::clone(&allowed);
            helpers.start(move |thread| {
                allowed.lock().unwrap().recv().unwrap();
                let name = thread::current().name().map(str::to_owned);
                (number, name.unwrap(), thread.is_ok())
            });
        }
        assert_eq!((helpers.running, helpers.waiting.len()), (2, 1));
        assert!(helpers.poll().is_none());
        let deadline = Some(Instant::now() + Duration::from_secs(60));
        let mut numbers = Vec::new();
        for _ in 0..3 {
            allow.send(()).unwrap();
            let (number, name, had_thread) = helpers.wait(deadline).unwrap();
            assert_eq!((&*name, had_thread), ("helper", true));
            numbers.push(number);
        }
        numbers.sort_unstable();
        assert_eq!((numbers, helpers.is_busy()), (vec![0, 1, 2], false));
    }
}
