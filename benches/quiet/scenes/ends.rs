//! Scenarios in which a node exits.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::client::Client;

use super::{Scene, cluster, connect, wait_exit};
use crate::common::agent::{Agent, Kind, free_port};

/// A node runs out of attempts to join a nonexistent seed.
pub(super) struct GivesUp {
    kind: Kind,
}

impl GivesUp {
    pub(super) fn new(kind: Kind) -> Self {
        Self { kind }
    }
}

impl Scene for GivesUp {
    fn measure(&mut self) -> Vec<Duration> {
        let join = format!("-retry-join=127.0.0.1:{}", free_port());
        let arguments = [&*join, "-retry-interval=1s", "-retry-max=2"];
        let ports = (free_port(), free_port());
        let begin = Instant::now();
        let mut agent = Agent::spawn_at(self.kind, &arguments, ports);
        let status = wait_exit(&mut agent);
        let took = begin.elapsed();
        assert_eq!(status.code(), Some(1), "{}", agent.log());
        vec![took]
    }
}

/// One of two nodes leaves at a client's request.
pub(super) struct Leave {
    kind: Kind,
    pair: Option<(Vec<Agent>, Client)>,
}

impl Leave {
    pub(super) fn new(kind: Kind) -> Self {
        Self { kind, pair: None }
    }
}

impl Scene for Leave {
    fn prepare(&mut self) {
        let agents = cluster(self.kind, 2, &[]);
        let client = connect(&agents[0]);
        self.pair = Some((agents, client));
    }

    fn measure(&mut self) -> Vec<Duration> {
        let (mut agents, mut client) = self.pair.take().expect("it is prepared");
        let begin = Instant::now();
        client.leave().unwrap();
        let answered = begin.elapsed();
        wait_exit(&mut agents[0]);
        vec![answered, begin.elapsed()]
    }
}

/// One of two nodes is stopped by a signal. On `INT`, it leaves the cluster first.
pub(super) struct Signalled {
    kind: Kind,
    signal: Signal,
    pair: Vec<Agent>,
}

impl Signalled {
    pub(super) fn new(kind: Kind, signal: Signal) -> Self {
        let pair = Vec::new();
        Self { kind, signal, pair }
    }
}

impl Scene for Signalled {
    fn prepare(&mut self) {
        self.pair = cluster(self.kind, 2, &[]);
    }

    fn measure(&mut self) -> Vec<Duration> {
        let begin = Instant::now();
        self.pair[0].signal(self.signal);
        wait_exit(&mut self.pair[0]);
        vec![begin.elapsed()]
    }
}
