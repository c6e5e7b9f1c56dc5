//! The benchmark scenarios. Each sets up nodes, triggers an action, and observes its effect.

#[cfg(feature = "mdns")]
mod discovery;
mod dissemination;
mod joins;
mod shutdown;
mod single_node;

use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::client::{Client, ClientOptions, StreamEvent, Subscription};
use serfling::model::MemberEventKind;

use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::wait_for;

/// Timeout for any wait, after which the benchmark fails.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often to check whether a process has exited. This bounds the error in the measured time.
const EXIT_POLL_INTERVAL: Duration = Duration::from_micros(100);

/// An action and its effect, timed on nodes that all run the same implementation.
///
/// Each round of a benchmark calls `prepare`, `measure` and `clean_up`, in that order.
pub(crate) trait Scenario {
    /// Prepares a single measurement. The nodes are left idle between this call and `measure`.
    fn prepare(&mut self) {}

    /// Triggers the action and waits for its effect. Returns one duration per metric of the benchmark.
    fn measure(&mut self) -> Vec<Duration>;

    /// Finishes any work that the measurement started, so that it cannot affect the next round.
    fn clean_up(&mut self) {}
}

/// A scenario and how often to measure it.
pub(crate) struct Benchmark {
    /// The name that selects this benchmark on the command line.
    pub(crate) name: &'static str,
    /// The labels of the measured durations. Each is a row of the table.
    pub(crate) metric_labels: &'static [&'static str],
    /// Number of times that each scenario instance is measured.
    pub(crate) round_count: usize,
    /// Number of scenario instances per implementation. Noisier scenarios have more, to collect more samples.
    pub(crate) instance_count: usize,
    pub(crate) create_scenario: fn(AgentKind) -> Box<dyn Scenario>,
}

pub(crate) const BENCHMARKS: &[Benchmark] = &[
    Benchmark {
        name: "query-one",
        metric_labels: &["query to handler response, one node"],
        round_count: 15,
        instance_count: 1,
        create_scenario: |kind| Box::new(dissemination::QueryFanOutScenario::new(kind, 1)),
    },
    Benchmark {
        name: "query-three",
        metric_labels: &[
            "query to first handler response, three nodes",
            "query to second response",
            "query to last response",
        ],
        round_count: 15,
        instance_count: 2,
        create_scenario: |kind| Box::new(dissemination::QueryFanOutScenario::new(kind, 3)),
    },
    Benchmark {
        name: "event-handler",
        metric_labels: &["event to handler completion"],
        round_count: 15,
        instance_count: 1,
        create_scenario: |kind| Box::new(single_node::EventHandlerScenario::new(kind)),
    },
    Benchmark {
        name: "event-stream",
        metric_labels: &["event to another node's stream"],
        round_count: 15,
        instance_count: 3,
        create_scenario: |kind| Box::new(dissemination::UserEventScenario::new(kind)),
    },
    Benchmark {
        name: "tags",
        metric_labels: &["`tags` with a tags file, request to response"],
        round_count: 15,
        instance_count: 1,
        create_scenario: |kind| Box::new(single_node::TagsFileScenario::new(kind)),
    },
    Benchmark {
        name: "install-key",
        metric_labels: &["`install-key` with a keyring file, request to response"],
        round_count: 15,
        instance_count: 1,
        create_scenario: |kind| Box::new(single_node::InstallKeyScenario::new(kind)),
    },
    Benchmark {
        name: "sighup",
        metric_labels: &["SIGHUP with new tags to another node's stream"],
        round_count: 9,
        instance_count: 3,
        create_scenario: |kind| Box::new(dissemination::TagReloadScenario::new(kind)),
    },
    Benchmark {
        name: "retry-join",
        metric_labels: &["`-retry-join -retry-interval=1s`, start of the seed to its stream"],
        round_count: 9,
        instance_count: 1,
        create_scenario: |kind| Box::new(joins::LateSeedScenario::new(kind)),
    },
    Benchmark {
        name: "retry-max",
        metric_labels: &["`-retry-join -retry-interval=1s -retry-max=2`, start to exit"],
        round_count: 9,
        instance_count: 1,
        create_scenario: |kind| Box::new(shutdown::RetryExhaustionScenario::new(kind)),
    },
    #[cfg(feature = "mdns")]
    Benchmark {
        name: "discover",
        metric_labels: &["`-discover`, start to the other node's handler"],
        round_count: 9,
        instance_count: 1,
        create_scenario: |kind| Box::new(discovery::MdnsDiscoveryScenario::new(kind)),
    },
    Benchmark {
        name: "join",
        metric_labels: &[
            "`join`, request to response",
            "`join`, request to the other node's stream",
        ],
        round_count: 9,
        instance_count: 1,
        create_scenario: |kind| Box::new(joins::JoinScenario::new(kind)),
    },
    Benchmark {
        name: "leave",
        metric_labels: &[
            "`leave`, request to response",
            "`leave`, request to process exit",
        ],
        round_count: 9,
        instance_count: 2,
        create_scenario: |kind| Box::new(shutdown::LeaveScenario::new(kind)),
    },
    Benchmark {
        name: "sigint",
        metric_labels: &["SIGINT to process exit"],
        round_count: 9,
        instance_count: 2,
        create_scenario: |kind| Box::new(shutdown::SignalScenario::new(kind, Signal::INT)),
    },
    Benchmark {
        name: "sigterm",
        metric_labels: &["SIGTERM to process exit"],
        round_count: 9,
        instance_count: 1,
        create_scenario: |kind| Box::new(shutdown::SignalScenario::new(kind, Signal::TERM)),
    },
];

fn connect(agent: &Agent) -> Client {
    try_connect(agent.rpc_port).expect("failed to connect to the agent")
}

/// Connects an RPC client, or returns `None` if the agent is not listening yet.
fn try_connect(rpc_port: u16) -> Option<Client> {
    let mut options = ClientOptions::new(format!("127.0.0.1:{rpc_port}").parse().unwrap());
    options.request_timeout = WAIT_TIMEOUT;
    Client::connect(&options).ok()
}

/// Waits for the agent's process to exit.
fn wait_for_exit(agent: &mut Agent) -> ExitStatus {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(status) = agent.child.try_wait().unwrap() {
            return status;
        }
        assert!(Instant::now() < deadline, "the agent did not exit");
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
}

/// Starts `node_count` agents named `n1`, `n2` and so on, and waits until their membership has converged.
fn start_cluster(kind: AgentKind, node_count: usize, extra_args: &[&str]) -> Vec<Agent> {
    let seed_port = reserve_port();
    let join_flag = format!("-join=127.0.0.1:{seed_port}");
    let agents: Vec<Agent> = (1..=node_count)
        .map(|node_number| {
            let node_flag = format!("-node=n{node_number}");
            let mut args = vec![&*node_flag];
            args.extend(extra_args);
            let gossip_port = if node_number == 1 {
                seed_port
            } else {
                args.push(&join_flag);
                reserve_port()
            };
            Agent::start_on_ports(kind, &args, (reserve_port(), gossip_port))
        })
        .collect();
    for agent in &agents {
        let mut client = connect(agent);
        wait_for("membership converges", || {
            client.members().unwrap().len() == node_count
        });
    }
    agents
}

/// A client that has subscribed to events and sends nothing further, so that it never wakes the agent.
struct Subscriber {
    client: Client,
    subscription: Subscription<StreamEvent>,
}

impl Subscriber {
    fn new(mut client: Client, filter: &str) -> Self {
        let subscription = client.stream(filter).unwrap();
        Self {
            client,
            subscription,
        }
    }

    /// Waits for an event that satisfies `predicate`, skipping other events, and returns its arrival time.
    fn wait_for_event(&mut self, mut predicate: impl FnMut(&StreamEvent) -> bool) -> Instant {
        loop {
            let event = self
                .client
                .next(&self.subscription, Some(WAIT_TIMEOUT))
                .unwrap();
            if predicate(&event.expect("timed out waiting for an event")) {
                return Instant::now();
            }
        }
    }

    /// Waits for the `member-join` event of the node `name`, and returns its arrival time.
    fn wait_for_join(&mut self, name: &str) -> Instant {
        self.wait_for_event(|event| match event {
            StreamEvent::Member(event) => {
                event.kind == MemberEventKind::Join
                    && event.members.iter().any(|member| &*member.name == name)
            }
            _ => false,
        })
    }
}
