//! Helpers for the integration tests: Serf and serfling agents as child processes, and a raw RPC client.
#![allow(
    dead_code,
    unreachable_pub,
    reason = "each test binary uses only some of the helpers"
)]

pub mod agent;
pub mod cgroup;
pub mod cli;
pub mod fifo;
pub mod impostor;
pub mod lone;
pub mod mounts;
pub mod namespace;
pub mod needs;
pub mod ports;
pub mod raw;
pub mod sockets;
pub mod terminal;
pub mod wire;

use std::ops::{Deref, DerefMut};
use std::process::Child;
use std::time::{Duration, Instant};

use serfling::client::{Client, QueryReply, Subscription};

/// Timeout for any wait in a test. It is generous because the machine may be under load.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Waits until `condition` holds.
pub fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        let elapsed = start.elapsed();
        assert!(elapsed < PATIENCE, "timed out waiting: {what}");
        // Back off, because polling would otherwise take CPU time from the agents of concurrent tests.
        std::thread::sleep(
            (elapsed / 20).clamp(Duration::from_millis(5), Duration::from_millis(50)),
        );
    }
}

/// Collects all replies until the query completes.
pub fn replies(client: &mut Client, query: &Subscription<QueryReply>) -> Vec<QueryReply> {
    let mut replies = Vec::new();
    while replies.last() != Some(&QueryReply::Done) {
        let reply = client.next(query, Some(PATIENCE)).expect("a reply");
        replies.push(reply.expect("the query is done in time"));
        // At the deadline, Serf may report acks and responses with an empty sender.
        replies.pop_if(|reply| reply.from() == Some(""));
    }
    replies
}

/// A temporary directory, on tmpfs if available, because fsync can take many seconds on a busy disk.
pub fn tempdir_in_memory() -> tempfile::TempDir {
    let folder = tempfile::tempdir_in("/dev/shm");
    folder.or_else(|_| tempfile::tempdir()).expect("a folder")
}

/// A child process that is killed on drop.
pub struct Killed(pub Child);

impl Deref for Killed {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Killed {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A child process whose entire process group is killed on drop. It must be started in its own group.
pub struct Group(pub Child);

impl Drop for Group {
    fn drop(&mut self) {
        let group = rustix::process::Pid::from_child(&self.0);
        let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        let _ = self.0.wait();
    }
}
