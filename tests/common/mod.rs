//! Helpers of the integration tests: agents of either kind as child processes, and a raw RPC client.
#![allow(
    dead_code,
    unreachable_pub,
    reason = "each test program uses a part of it"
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

/// Time limit for anything in a test: far longer than it takes, as the machine may be busy with other things.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Waits until `condition` holds.
pub fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !condition() {
        assert!(Instant::now() < deadline, "gave up waiting: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// All replies to a query, up to its end.
pub fn replies(client: &mut Client, query: &Subscription<QueryReply>) -> Vec<QueryReply> {
    let mut replies = Vec::new();
    while replies.last() != Some(&QueryReply::Done) {
        let reply = client.next(query, Some(PATIENCE)).expect("a reply");
        replies.push(reply.expect("the query is done in time"));
        // At the deadline Serf may report acks and answers from nobody.
        replies.pop_if(|reply| reply.from() == Some(""));
    }
    replies
}

/// A folder in memory if the system has such: a busy disk may take many seconds to sync a file.
pub fn folder_in_memory() -> tempfile::TempDir {
    let folder = tempfile::tempdir_in("/dev/shm");
    folder.or_else(|_| tempfile::tempdir()).expect("a folder")
}

/// A process that ends with its test.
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

/// A process that ends together with its background processes. It is started in a process group of its own.
pub struct Group(pub Child);

impl Drop for Group {
    fn drop(&mut self) {
        let group = rustix::process::Pid::from_child(&self.0);
        let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        let _ = self.0.wait();
    }
}
