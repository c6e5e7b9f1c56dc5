//! The coordinator of a run: opens the connections, starts the workers, decides when the run is over, and merges the results.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use super::BenchError;
use super::connection::{Connection, Role};
use super::messages::NAME;
use super::plan::{Plan, Workload};
use super::report::{Figures, Recorder, Report, Samples};
use super::schedule::Schedule;
use super::sequence::{SentEvents, SequenceTracker};
use super::worker::{Shared, Status, Update, Worker, nanos};
use crate::client::{Client, ClientError, Options, Result};
use crate::reactor::raise_descriptor_limit;

/// Time between calls of the observer.
const PROGRESS_PERIOD: Duration = Duration::from_millis(200);
/// The longest drain after an interrupt.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of a run, for a progress display.
#[derive(Debug, Clone, Copy)]
pub struct Progress<'a> {
    /// The number of open connections.
    pub connections: usize,
    /// The number of responses and deliveries so far.
    pub completed: u64,
    /// The interval that has just ended, if any.
    pub interval: Option<&'a Figures>,
}

/// Is called several times per second. Returning `false` interrupts the run.
pub type Observer<'a> = dyn FnMut(Progress<'_>) -> bool + 'a;

/// Runs a load test. If a connection fails after at least one request has succeeded, the report covers the time until then.
///
/// # Errors
/// [`BenchError`].
pub fn run(plan: &Plan, observer: &mut Observer<'_>) -> Result<Report, BenchError> {
    let shared = Shared {
        plan: plan.validated()?,
        run: RandomState::new().hash_one(()) as u32,
        interrupted: AtomicBool::new(false),
        stopped: AtomicBool::new(false),
    };
    // If this fails, connections beyond the limit fail with a clear error.
    let _ = raise_descriptor_limit();
    let setup_start = Instant::now();
    let mut coordinator = Coordinator {
        shared: &shared,
        observer,
        last_progress: setup_start,
        connections: 0,
        statuses: vec![None; shared.plan.threads],
        open_intervals: BTreeMap::new(),
        intervals: Vec::new(),
    };
    let workers = (0..shared.plan.threads).map(|index| coordinator.create_worker(index));
    let mut workers = workers.collect::<Result<Vec<_>, _>>()?;
    let setup = setup_start.elapsed();
    let failure = coordinator.run_workers(&mut workers);
    let mut report = coordinator.merge(workers, setup);
    if report.total.answered == 0 {
        let rejection = report.first_error.take().map(ClientError::Agent);
        let timeout = (report.totals.unanswered > 0).then_some(ClientError::Timeout);
        return match failure.or(rejection).or(timeout) {
            Some(error) => Err(error.into()),
            None => Ok(report),
        };
    }
    report.ended = failure.map(|error| error.to_string());
    Ok(report)
}

struct Coordinator<'a, 'o> {
    shared: &'a Shared,
    observer: &'a mut Observer<'o>,
    last_progress: Instant,
    connections: usize,
    /// The latest status of each worker.
    statuses: Vec<Option<Status>>,
    /// Intervals by index that are not reported yet, with the number of workers that have contributed.
    open_intervals: BTreeMap<usize, (Samples, usize)>,
    intervals: Vec<Figures>,
}

impl<'a> Coordinator<'a, '_> {
    /// Opens a worker's share of each kind of connection.
    fn create_worker(&mut self, index: usize) -> Result<Worker<'a>, BenchError> {
        let plan = &self.shared.plan;
        let share = |count: usize| count * index / plan.threads..count * (index + 1) / plan.threads;
        let listeners = plan.listening_agents();
        let mut connections = Vec::new();
        let clients = share(plan.clients);
        for client in clients.clone() {
            connections.push(if plan.has(Workload::Connect) {
                Connection::new(Role::client(client))
            } else if plan.has(Workload::Idle) {
                self.open(plan.sender(client), Role::Idle, None)?
            } else {
                self.open(plan.sender(client), Role::client(client), None)?
            });
        }
        for subscriber in share(plan.total_subscribers()) {
            let role = Role::Subscriber(vec![SequenceTracker::default(); plan.clients]);
            let agent = &listeners[subscriber % listeners.len()];
            connections.push(self.open(agent, role, Some(&format!("user:{NAME}")))?);
        }
        if plan.has(Workload::Query) {
            for agent in &listeners[share(listeners.len())] {
                let filter = format!("query:{NAME}");
                connections.push(self.open(agent, Role::Responder, Some(&filter))?);
            }
        }
        for _ in share(plan.monitors) {
            connections.push(self.open(&plan.agent, Role::Monitor, None)?);
        }
        for idle in share(plan.idle) {
            let filter = (idle < plan.idle_streams).then_some("user:serfling-bench-nothing");
            connections.push(self.open(&plan.agent, Role::Idle, filter)?);
        }
        let schedule = Schedule::new(plan, clients.start, clients.len());
        Worker::new(self.shared, index, schedule, connections)
    }

    /// Connects to an agent, and subscribes to the events that match the filter. After an interrupt it opens no socket.
    fn open(&mut self, agent: &Options, role: Role, filter: Option<&str>) -> Result<Connection> {
        if self.is_interrupted() {
            return Ok(Connection::new(Role::Idle));
        }
        let mut client = Client::connect(agent)?;
        if let Some(filter) = filter {
            client.stream(filter)?;
        }
        if matches!(role, Role::Monitor) {
            client.monitor("DEBUG")?;
        }
        let mut connection = Connection::new(role);
        connection.attach(client)?;
        self.connections += 1;
        self.show_progress(None);
        Ok(connection)
    }

    fn is_interrupted(&self) -> bool {
        self.shared.interrupted.load(Ordering::Relaxed)
    }

    fn show_progress(&mut self, interval: Option<&Figures>) {
        if interval.is_none() && self.last_progress.elapsed() < PROGRESS_PERIOD {
            return;
        }
        self.last_progress = Instant::now();
        let progress = Progress {
            connections: self.connections,
            completed: self.sum(|status| status.answered + status.delivered),
            interval,
        };
        if !(self.observer)(progress) {
            self.shared.interrupted.store(true, Ordering::Relaxed);
        }
    }

    fn sum(&self, value: fn(&Status) -> u64) -> u64 {
        self.statuses.iter().flatten().map(value).sum()
    }

    /// Runs each worker on its own thread until the run is over. Returns the first connection failure.
    fn run_workers(&mut self, workers: &mut [Worker<'_>]) -> Option<ClientError> {
        let (shared, start) = (self.shared, Instant::now());
        let (sender, updates) = mpsc::channel();
        std::thread::scope(|scope| {
            let spawn = |worker| {
                let sender = sender.clone();
                scope.spawn(move || {
                    let result = Worker::run(worker, start, &sender);
                    shared.stopped.store(true, Ordering::Relaxed);
                    result
                })
            };
            let threads: Vec<_> = workers.iter_mut().map(spawn).collect();
            drop(sender);
            self.supervise(start, &updates);
            let results = threads.into_iter().map(|thread| {
                let result = thread.join();
                result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            });
            results.filter_map(Result::err).next()
        })
    }

    /// Handles updates until all workers have returned.
    fn supervise(&mut self, start: Instant, updates: &Receiver<Update>) {
        let plan = &self.shared.plan;
        for update in updates {
            match update {
                Update::Status(worker, status) => self.statuses[worker] = Some(status),
                Update::Interval(index, samples) => {
                    if self.add_to_interval(index, &samples) == plan.threads {
                        let length = plan.interval.map_or(0, nanos);
                        self.close_interval(length * (index as u64 + 1));
                    }
                }
            }
            self.show_progress(None);
            if self.is_over(nanos(start.elapsed())) {
                self.shared.stopped.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Whether everything that can be expected has arrived, or the drain has timed out.
    fn is_over(&self, now: u64) -> bool {
        if self.statuses.iter().any(Option::is_none) {
            return false;
        }
        let (plan, mut statuses) = (&self.shared.plan, self.statuses.iter().flatten());
        let load_end = statuses.clone().map(|status| status.load_end).max();
        let timeout = match self.is_interrupted() {
            true => plan.timeout.min(INTERRUPT_TIMEOUT),
            false => plan.timeout,
        };
        let expected = self.sum(|status| status.accepted_events) * plan.total_subscribers() as u64;
        let is_complete = statuses.all(|status| status.is_drained)
            && self.sum(|status| status.delivered) >= expected;
        is_complete || now.saturating_sub(load_end.unwrap_or(0)) >= nanos(timeout)
    }

    /// Returns the number of workers that have contributed to the interval so far.
    fn add_to_interval(&mut self, index: usize, samples: &Samples) -> usize {
        let (merged, workers) = self.open_intervals.entry(index).or_default();
        merged.merge(samples);
        *workers += 1;
        *workers
    }

    /// Reports the oldest open interval, which ended at `until`.
    fn close_interval(&mut self, until: u64) {
        if let Some((index, (samples, _))) = self.open_intervals.pop_first() {
            let length = self.shared.plan.interval.map_or(0, nanos);
            let figures = samples.figures(length * index as u64, until);
            self.show_progress(Some(&figures));
            self.intervals.push(figures);
        }
    }

    fn merge(mut self, workers: Vec<Worker<'_>>, setup: Duration) -> Report {
        let plan = &self.shared.plan;
        let mut recorder = Recorder::new(plan);
        recorder.totals.lost = lost_events(plan, &workers);
        let load_end = workers.iter().map(Worker::load_end).max().unwrap_or(0);
        for worker in workers {
            if let Some(samples) = &worker.recorder.interval {
                self.add_to_interval(worker.interval_index, samples);
            }
            recorder.merge(worker.recorder);
        }
        let length = plan.interval.map_or(0, nanos);
        while let Some(&index) = self.open_intervals.keys().next() {
            let is_last = self.open_intervals.len() == 1;
            let regular_end = length * (index as u64 + 1);
            self.close_interval(match is_last {
                true => recorder.end.max(regular_end - length),
                false => regular_end,
            });
        }
        Report {
            intervals: self.intervals,
            ..recorder.into_report(plan.clone(), setup, load_end)
        }
    }
}

/// Compares the events that the agents accepted with those that each subscriber received.
fn lost_events(plan: &Plan, workers: &[Worker<'_>]) -> u64 {
    let connections = workers.iter().flat_map(|worker| &worker.connections);
    let roles = connections.map(|connection| &connection.role);
    let none = SentEvents::default();
    let mut sent = vec![&none; plan.clients];
    for role in roles.clone() {
        if let Role::Client(client) = role {
            sent[client.index] = &client.events;
        }
    }
    let lost = roles.map(|role| match role {
        Role::Subscriber(trackers) => {
            let pairs = trackers.iter().zip(&sent);
            pairs.map(|(tracker, sent)| tracker.lost(sent)).sum()
        }
        _ => 0,
    });
    lost.sum()
}
