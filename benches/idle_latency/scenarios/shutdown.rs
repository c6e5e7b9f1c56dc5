//! Scenarios that time how long an agent takes to exit: after failing to join, on a `leave` request, and on a signal.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::client::Client;

use super::{Scenario, connect, start_cluster, wait_for_exit};
use crate::common::agent::{Agent, AgentKind, reserve_port};

/// Measures the time from starting a node until it exits, having used up its attempts to join a nonexistent seed.
pub(super) struct RetryExhaustionScenario {
    kind: AgentKind,
}

impl RetryExhaustionScenario {
    pub(super) fn new(kind: AgentKind) -> Self {
        Self { kind }
    }
}

impl Scenario for RetryExhaustionScenario {
    fn measure(&mut self) -> Vec<Duration> {
        let retry_join_flag = format!("-retry-join=127.0.0.1:{}", reserve_port());
        let args = [&*retry_join_flag, "-retry-interval=1s", "-retry-max=2"];
        let rpc_and_gossip_ports = (reserve_port(), reserve_port());
        let started_at = Instant::now();
        let mut agent = Agent::spawn_on_ports(self.kind, &args, rpc_and_gossip_ports);
        let exit_status = wait_for_exit(&mut agent);
        let time_to_exit = started_at.elapsed();
        assert_eq!(exit_status.code(), Some(1), "{}", agent.log());
        vec![time_to_exit]
    }
}

/// One of two nodes leaves at a client's request. Measures the time until the response, and until the process exits.
pub(super) struct LeaveScenario {
    kind: AgentKind,
    /// The current round's two agents, and a client of the first agent, which is the one that leaves.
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
        let started_at = Instant::now();
        client.leave().unwrap();
        let response_time = started_at.elapsed();
        wait_for_exit(&mut agents[0]);
        vec![response_time, started_at.elapsed()]
    }
}

/// Measures the time from sending a signal to one of two nodes until its process exits. On SIGINT, the node leaves
/// the cluster first.
pub(super) struct SignalScenario {
    kind: AgentKind,
    signal: Signal,
    /// The current round's two agents. The first receives the signal.
    agents: Vec<Agent>,
}

impl SignalScenario {
    pub(super) fn new(kind: AgentKind, signal: Signal) -> Self {
        let agents = Vec::new();
        Self {
            kind,
            signal,
            agents,
        }
    }
}

impl Scenario for SignalScenario {
    fn prepare(&mut self) {
        self.agents = start_cluster(self.kind, 2, &[]);
    }

    fn measure(&mut self) -> Vec<Duration> {
        let started_at = Instant::now();
        self.agents[0].signal(self.signal);
        wait_for_exit(&mut self.agents[0]);
        vec![started_at.elapsed()]
    }
}
