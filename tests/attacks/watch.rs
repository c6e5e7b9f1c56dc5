//! Measures a client's response latency, and how much of it is caused by the OS scheduler.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::case::wait_max;
use crate::common::agent::Agent;
use crate::common::raw::map;

/// Time between two requests.
const PAUSE: Duration = Duration::from_millis(1);
/// Minimum number of requests.
const ASKS_MIN: u32 = 20;
/// Response timeout.
const GIVES_UP: Duration = Duration::from_secs(20);

/// The observations of a bystander.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Waits {
    /// The worst response latency, excluding time during which the agent or the bystander was runnable but not scheduled.
    pub(crate) longest: Duration,
    /// The worst wall-clock latency.
    pub(crate) by_the_clock: Duration,
    /// Whether every request got a response.
    pub(crate) served: bool,
}

impl Waits {
    /// Whether every request got a response within the latency limit.
    pub(crate) fn is_short(&self) -> bool {
        self.served && self.longest <= wait_max()
    }
}

/// A client with its own connection and thread that sends requests in a loop.
pub(crate) struct Bystander {
    stop: Arc<AtomicBool>,
    asking: JoinHandle<Waits>,
}

impl Bystander {
    /// Starts an RPC bystander.
    pub(crate) fn of(agent: &Agent) -> Self {
        let mut client = agent.client();
        Self::asking(agent, move || {
            client.send("get-coordinate", Some(map([("Node", "n1".into())])));
            let answer = client.try_read(GIVES_UP);
            answer.is_some() && client.try_read(GIVES_UP).is_some()
        })
    }

    /// Starts a bystander that calls `asks`, which makes one request and returns whether it got a response.
    pub(crate) fn asking(agent: &Agent, asks: impl FnMut() -> bool + Send + 'static) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let agent_clock = format!("/proc/{}/schedstat", agent.child.id());
        let asking = std::thread::spawn({
            let stop = Arc::clone(&stop);
            move || ask(asks, &agent_clock, &stop)
        });
        Self { stop, asking }
    }

    pub(crate) fn end(self) -> Waits {
        self.stop.store(true, Ordering::Relaxed);
        self.asking.join().unwrap()
    }
}

fn ask(mut asks: impl FnMut() -> bool, agent_clock: &str, stop: &AtomicBool) -> Waits {
    let mut waits = Waits {
        served: true,
        ..Waits::default()
    };
    // Run queue time of the agent and of this thread.
    let kept_waiting = || times(agent_clock)[1] + times("/proc/thread-self/schedstat")[1];
    let mut count = 0;
    while count < ASKS_MIN || !stop.load(Ordering::Relaxed) {
        count += 1;
        let before = kept_waiting();
        let asked = Instant::now();
        let is_answered = asks();
        let wait = asked.elapsed();
        let own = wait.saturating_sub(kept_waiting().saturating_sub(before));
        waits.longest = waits.longest.max(own);
        waits.by_the_clock = waits.by_the_clock.max(wait);
        if !is_answered {
            waits.served = false;
            break;
        }
        std::thread::sleep(PAUSE);
    }
    waits
}

/// The CPU time and run queue time of a process or thread, from its `schedstat` file.
pub(crate) fn times(path: &str) -> [Duration; 2] {
    let text = fs::read_to_string(path).unwrap_or_default();
    let mut nanos = text.split_whitespace().map_while(|text| text.parse().ok());
    [(); 2].map(|()| Duration::from_nanos(nanos.next().unwrap_or_default()))
}
