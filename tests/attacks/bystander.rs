//! A bystander is a well-behaved client that measures the agent's response latency during an
//! attack.
//!
//! On a busy machine, most of the wall-clock latency can be time spent waiting for a CPU. The
//! kernel reports that run queue time in `/proc/<pid>/schedstat`, and the bystander subtracts it to
//! isolate the delay that the agent itself causes.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::common::agent::Agent;
use crate::common::raw::map;

/// Pause between two requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(1);
/// Minimum number of requests, even if the attack finishes sooner.
const REQUESTS_MIN: u32 = 20;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The latencies that a bystander has observed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ObservedLatency {
    /// The worst response latency, excluding time during which the agent or the bystander was
    /// runnable but not scheduled.
    pub(crate) worst_adjusted: Duration,
    /// The worst wall-clock latency.
    pub(crate) worst_wall_clock: Duration,
    /// Whether every request got a response.
    pub(crate) all_served: bool,
}

impl ObservedLatency {
    /// Whether every request got a response within `limit`.
    pub(crate) fn is_within(&self, limit: Duration) -> bool {
        self.all_served && self.worst_adjusted <= limit
    }
}

/// A client with its own connection and thread that sends requests in a loop.
pub(crate) struct Bystander {
    stop_flag: Arc<AtomicBool>,
    thread: JoinHandle<ObservedLatency>,
}

impl Bystander {
    /// Starts a bystander that repeats a cheap RPC request, `get-coordinate`.
    pub(crate) fn start_rpc(agent: &Agent) -> Self {
        let mut client = agent.raw_client();
        Self::start(agent, move || {
            client.send("get-coordinate", Some(map([("Node", "n1".into())])));
            let header = client.try_read(RESPONSE_TIMEOUT);
            header.is_some() && client.try_read(RESPONSE_TIMEOUT).is_some()
        })
    }

    /// Starts a bystander that calls `send_request`, which makes one request and returns whether it
    /// got a response.
    pub(crate) fn start(
        agent: &Agent,
        send_request: impl FnMut() -> bool + Send + 'static,
    ) -> Self {
        let stop_flag = Arc::new(AtomicBool::new(false));
        let agent_schedstat_path = format!("/proc/{}/schedstat", agent.child.id());
        let thread = std::thread::spawn({
            let stop_flag = Arc::clone(&stop_flag);
            move || measure_latency(send_request, &agent_schedstat_path, &stop_flag)
        });
        Self { stop_flag, thread }
    }

    /// Stops the request loop and returns the latencies that it observed.
    pub(crate) fn finish(self) -> ObservedLatency {
        self.stop_flag.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// The bystander's request loop. It runs until `stop_flag` is set or a request gets no response.
fn measure_latency(
    mut send_request: impl FnMut() -> bool,
    agent_schedstat_path: &str,
    stop_flag: &AtomicBool,
) -> ObservedLatency {
    let mut latency = ObservedLatency {
        all_served: true,
        ..ObservedLatency::default()
    };
    // The total time that the agent and this thread have spent runnable but waiting for a CPU.
    let run_queue_time = || {
        read_schedstat(agent_schedstat_path).run_queue_time
            + read_schedstat("/proc/thread-self/schedstat").run_queue_time
    };
    let mut request_count = 0;
    while request_count < REQUESTS_MIN || !stop_flag.load(Ordering::Relaxed) {
        request_count += 1;
        let initial_run_queue_time = run_queue_time();
        let sent_at = Instant::now();
        let got_response = send_request();
        let wall_clock_latency = sent_at.elapsed();
        let adjusted_latency = wall_clock_latency
            .saturating_sub(run_queue_time().saturating_sub(initial_run_queue_time));
        latency.worst_adjusted = latency.worst_adjusted.max(adjusted_latency);
        latency.worst_wall_clock = latency.worst_wall_clock.max(wall_clock_latency);
        if !got_response {
            latency.all_served = false;
            break;
        }
        std::thread::sleep(REQUEST_INTERVAL);
    }
    latency
}

/// The scheduler's cumulative statistics for a process or thread.
pub(crate) struct SchedulerStats {
    pub(crate) cpu_time: Duration,
    /// Time spent runnable but waiting for a CPU.
    run_queue_time: Duration,
}

/// Reads a `schedstat` file from `/proc`. Both times are zero if the file cannot be read.
pub(crate) fn read_schedstat(path: &str) -> SchedulerStats {
    let line = fs::read_to_string(path).unwrap_or_default();
    let mut nanos = line
        .split_whitespace()
        .map_while(|field| field.parse().ok());
    let mut next_duration = || Duration::from_nanos(nanos.next().unwrap_or_default());
    SchedulerStats {
        cpu_time: next_duration(),
        run_queue_time: next_duration(),
    }
}
