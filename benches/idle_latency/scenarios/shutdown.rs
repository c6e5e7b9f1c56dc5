//! Scenarios in which a node exits.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::client::Client;

use super::{Scenario, connect, start_cluster, wait_for_exit};
use crate::common::agent::{Agent, AgentKind, free_port};

/// Measures the time from starting a node until it exits, having used up its attempts to join a nonexistent seed.
pub(super) struct RetryExhaustion {
    kind: AgentKind,
}

impl RetryExhaustion {
    pub(super) fn new(kind: AgentKind) -> Self {
        Self { kind }
    }
}

impl Scenario for RetryExhaustion {
    fn measure(&mut self) -> Vec<Duration> {
        let retry_join_flag = format!("-retry-join=127.0.0.1:{}", free_port());
        let args = [&*retry_join_flag, "-retry-interval=1s", "-retry-max=2"];
        let ports = (free_port(), free_port());
        let start = Instant::now();
        let mut agent = Agent::spawn_on_ports(self.kind, &args, ports);
        let status = wait_for_exit(&mut agent);
        let elapsed = start.elapsed();
        assert_eq!(status.code(), Some(1), "{}", agent.log());
        vec![elapsed]
    }
}

/// One of two nodes leaves at a client's request. Measures the time until the response, and until the process exits.
pub(super) struct LeaveScenario {
    kind: AgentKind,
    fixture: Option<(Vec<Agent>, Client)>,
}

impl LeaveScenario {
    pub(super) fn new(kind: AgentKind) -> Self {
        Self {
            kind,
            fixture: None,
        }
    }
}

impl Scenario for LeaveScenario {
    fn prepare(&mut self) {
        let agents = start_cluster(self.kind, 2, &[]);
        let client = connect(&agents[0]);
        self.fixture = Some((agents, client));
    }

    fn measure(&mut self) -> Vec<Duration> {
        let (mut agents, mut client) = self.fixture.take().expect("`prepare` was called");
        let start = Instant::now();
        client.leave().unwrap();
        let response_time = start.elapsed();
        wait_for_exit(&mut agents[0]);
        vec![response_time, start.elapsed()]
    }
}

/// Measures the time from sending a signal to one of two nodes until its process exits. On SIGINT, the node leaves
/// the cluster first.
pub(super) struct SignalShutdown {
    kind: AgentKind,
    signal: Signal,
    agents: Vec<Agent>,
}

impl SignalShutdown {
    pub(super) fn new(kind: AgentKind, signal: Signal) -> Self {
        let agents = Vec::new();
        Self {
            kind,
            signal,
            agents,
        }
    }
}

impl Scenario for SignalShutdown {
    fn prepare(&mut self) {
        self.agents = start_cluster(self.kind, 2, &[]);
    }

    fn measure(&mut self) -> Vec<Duration> {
        let start = Instant::now();
        self.agents[0].signal(self.signal);
        wait_for_exit(&mut self.agents[0]);
        vec![start.elapsed()]
    }
}
