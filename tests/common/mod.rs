//! Helpers shared by the integration tests: Serf and serfling agents as child processes, a raw RPC
//! client, a mock server, and sandboxes built from namespaces and cgroups.
#![allow(
    dead_code,
    unreachable_pub,
    reason = "each test binary uses only some of the helpers"
)]

pub mod agent;
pub mod cgroup;
pub mod cli;
pub mod fifo;
pub mod mock_server;
pub mod mounts;
pub mod namespace;
pub mod ports;
pub mod prerequisites;
pub mod process;
pub mod raw;
pub(crate) mod server_thread;
pub mod sockets;
pub mod standalone;
pub mod terminal;
pub mod veth;

use std::ops::{Deref, DerefMut};
use std::process::Child;
use std::time::{Duration, Instant};

use serfling::client::{QueryReply, Records};
use serfling::{Event, Events};

/// Timeout for any wait in a test. It is generous because the machine may be under load.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Polls `condition` until it holds. Panics with `description` after `TEST_TIMEOUT`.
pub fn wait_for(description: &str, mut condition: impl FnMut() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        let elapsed = started_at.elapsed();
        assert!(elapsed < TEST_TIMEOUT, "timed out waiting: {description}");
        // Back off, because polling would otherwise take CPU time from the agents of concurrent
        // tests.
        std::thread::sleep(
            (elapsed / 20).clamp(Duration::from_millis(5), Duration::from_millis(50)),
        );
    }
}

/// Returns a client's next event, or `None` after `timeout`. Panics if the client has lost its
/// agent.
pub fn next_event(events: &mut Events, timeout: Duration) -> Option<Event> {
    match events.next().wait_timeout(timeout).ok()? {
        end @ (None | Some(Event::Disconnected(_))) => panic!("the stream has ended: {end:?}"),
        event => event,
    }
}

/// Returns the next log line or reply, or `None` at the end or after `timeout`. Panics on an error.
pub fn next_record<T>(records: &mut Records<T>, timeout: Duration) -> Option<T> {
    let record = records.next().wait_timeout(timeout).ok()??;
    Some(record.expect("failed to read a record"))
}

/// Reads a query's replies (acks, responses and outcomes) up to and including the final `Done`.
pub fn collect_query_replies(mut query: Records<QueryReply>) -> Vec<QueryReply> {
    let mut replies = Vec::new();
    while let Some(reply) = next_record(&mut query, TEST_TIMEOUT) {
        replies.push(reply);
    }
    assert_eq!(replies.last(), Some(&QueryReply::Done), "{replies:?}");
    replies
}

/// Creates a temporary directory, on tmpfs if available, because fsync can take many seconds on a
/// busy disk.
pub fn tempdir_in_memory() -> tempfile::TempDir {
    let dir = tempfile::tempdir_in("/dev/shm");
    dir.or_else(|_| tempfile::tempdir())
        .expect("failed to create a temporary directory")
}

/// Kills and reaps a child process on drop.
pub struct ChildGuard(pub Child);

impl Deref for ChildGuard {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for ChildGuard {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Kills a child's entire process group on drop. The child must be the leader of its own group.
pub struct ProcessGroupGuard(pub Child);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        let group = rustix::process::Pid::from_child(&self.0);
        let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        let _ = self.0.wait();
    }
}
