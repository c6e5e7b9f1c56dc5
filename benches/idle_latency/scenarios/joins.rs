//! Scenarios in which a node joins another.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use serfling::client::Client;

use super::{Scenario, Subscriber, connect, try_connect};
use crate::common::agent::{Agent, AgentKind, reserve_port};

/// How long after a failed join attempt the seed starts. This leaves enough time before the next attempt that the
/// seed does not coalesce its own `member-join` event with the joining node's event, which would skew the timing.
const SEED_START_DELAY: Duration = Duration::from_millis(300);

/// A node uses `-retry-join` with a seed that is not running yet. Measures the time from starting the seed until the
/// seed reports the join.
pub(super) struct LateSeedScenario {
    kind: AgentKind,
    seed_port: u16,
    joiner: Option<Agent>,
}

impl LateSeedScenario {
    pub(super) fn new(kind: AgentKind) -> Self {
        Self {
            kind,
            seed_port: 0,
            joiner: None,
        }
    }
}

impl Scenario for LateSeedScenario {
    fn prepare(&mut self) {
        self.seed_port = reserve_port();
        let retry_join_flag = format!("-retry-join=127.0.0.1:{}", self.seed_port);
        let args = ["-node=late", &retry_join_flag, "-retry-interval=1s"];
        self.joiner = Some(Agent::start(self.kind, &args));
    }

    fn measure(&mut self) -> Vec<Duration> {
        // Accept and drop one join attempt. This synchronizes with the retry timer, because the next attempt follows
        // one interval later.
        let fake_seed = TcpListener::bind(("127.0.0.1", self.seed_port)).unwrap();
        let join_attempt = fake_seed.accept().unwrap();
        drop((join_attempt, fake_seed));
        std::thread::sleep(SEED_START_DELAY);
        let started_at = Instant::now();
        let rpc_and_gossip_ports = (reserve_port(), self.seed_port);
        let seed = Agent::spawn_on_ports(self.kind, &["-node=seed"], rpc_and_gossip_ports);
        let client = loop {
            match try_connect(seed.rpc_port) {
                Some(client) => break client,
                None => std::thread::sleep(Duration::from_millis(1)),
            }
        };
        // Member events are coalesced for a second before delivery, so this subscription is early enough to see the
        // join.
        let joined_at = Subscriber::new(client, "member-join").wait_for_join("late");
        self.joiner = None;
        vec![joined_at - started_at]
    }
}

/// A client asks one of two standalone nodes to join the other. Measures the time until the response, and until the
/// other node reports the join.
pub(super) struct JoinScenario {
    kind: AgentKind,
    /// The current round's nodes, from `prepare` until `clean_up`.
    fixture: Option<JoinFixture>,
}

/// Two standalone nodes and their clients. The clients come first, so that they are dropped before the agents.
struct JoinFixture {
    joiner_client: Client,
    target_subscriber: Subscriber,
    _joiner: Agent,
    target: Agent,
}

impl JoinScenario {
    pub(super) fn new(kind: AgentKind) -> Self {
        Self {
            kind,
            fixture: None,
        }
    }
}

impl Scenario for JoinScenario {
    fn prepare(&mut self) {
        let joiner = Agent::start(self.kind, &["-node=n1"]);
        let target = Agent::start(self.kind, &["-node=n2"]);
        self.fixture = Some(JoinFixture {
            target_subscriber: Subscriber::new(connect(&target), "member-join"),
            joiner_client: connect(&joiner),
            _joiner: joiner,
            target,
        });
    }

    fn measure(&mut self) -> Vec<Duration> {
        let fixture = self.fixture.as_mut().expect("`prepare` was called");
        let target_address = format!("127.0.0.1:{}", fixture.target.gossip_port);
        let started_at = Instant::now();
        let outcome = fixture
            .joiner_client
            .join(&[target_address], false)
            .unwrap();
        let response_time = started_at.elapsed();
        assert_eq!(outcome.joined_count, 1, "{outcome:?}");
        let joined_at = fixture.target_subscriber.wait_for_join("n1");
        vec![response_time, joined_at - started_at]
    }

    fn clean_up(&mut self) {
        self.fixture = None;
    }
}
