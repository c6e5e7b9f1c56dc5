//! The benchmark scenarios. Each sets up nodes, triggers an action, and observes its effect.

#[cfg(feature = "mdns")]
mod discovery;
mod ends;
mod joins;
mod single;
mod spread;

use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::client::{Client, Options, StreamEvent, Subscription};
use serfling::model::MemberEventKind;

use crate::common::agent::{Agent, Kind, free_port};
use crate::common::wait_for;

/// Timeout for any wait, after which the benchmark fails.
const PATIENCE: Duration = Duration::from_secs(60);

/// A scenario whose nodes all run the same implementation.
pub(crate) trait Scene {
    /// Prepares a single measurement. The nodes idle afterwards.
    fn prepare(&mut self) {}

    /// Gives a node a task and waits for the effect. Returns a time for each column of the row.
    fn measure(&mut self) -> Vec<Duration>;

    /// Waits for the rest of the work that a measurement has started.
    fn settle(&mut self) {}
}

/// A row of the table.
pub(crate) struct Row {
    /// The row's name on the command line.
    pub(crate) name: &'static str,
    /// The labels of the row's timings, one per column.
    pub(crate) figures: &'static [&'static str],
    pub(crate) rounds: usize,
    /// Number of scenario instances per implementation, each measured once per round. Noisier scenarios have more instances.
    pub(crate) copies: usize,
    pub(crate) begin: fn(Kind) -> Box<dyn Scene>,
}

/// All rows of the table.
pub(crate) const ROWS: &[Row] = &[
    Row {
        name: "query-one",
        figures: &["query to its handler's answer, one node"],
        rounds: 15,
        copies: 1,
        begin: |kind| Box::new(spread::Query::new(kind, 1)),
    },
    Row {
        name: "query-three",
        figures: &[
            "query to the first handler's answer, three nodes",
            "to the second",
            "to the last",
        ],
        rounds: 15,
        copies: 2,
        begin: |kind| Box::new(spread::Query::new(kind, 3)),
    },
    Row {
        name: "event-handler",
        figures: &["event to its handler's end"],
        rounds: 15,
        copies: 1,
        begin: |kind| Box::new(single::EventHandler::new(kind)),
    },
    Row {
        name: "event-stream",
        figures: &["event to another node's stream"],
        rounds: 15,
        copies: 3,
        begin: |kind| Box::new(spread::Event::new(kind)),
    },
    Row {
        name: "tags",
        figures: &["`tags` with a tags file, request to answer"],
        rounds: 15,
        copies: 1,
        begin: |kind| Box::new(single::TagsFile::new(kind)),
    },
    Row {
        name: "install-key",
        figures: &["`install-key` with a keyring file, request to answer"],
        rounds: 15,
        copies: 1,
        begin: |kind| Box::new(single::InstallKey::new(kind)),
    },
    Row {
        name: "sighup",
        figures: &["SIGHUP with new tags to another node's stream"],
        rounds: 9,
        copies: 3,
        begin: |kind| Box::new(spread::Reload::new(kind)),
    },
    Row {
        name: "retry-join",
        figures: &["`-retry-join -retry-interval=1s`, start of the seed to its stream"],
        rounds: 9,
        copies: 1,
        begin: |kind| Box::new(joins::LateSeed::new(kind)),
    },
    Row {
        name: "retry-max",
        figures: &["`-retry-join -retry-interval=1s -retry-max=2`, start to exit"],
        rounds: 9,
        copies: 1,
        begin: |kind| Box::new(ends::GivesUp::new(kind)),
    },
    #[cfg(feature = "mdns")]
    Row {
        name: "discover",
        figures: &["`-discover`, start to the other node's handler"],
        rounds: 9,
        copies: 1,
        begin: |kind| Box::new(discovery::Discovery::new(kind)),
    },
    Row {
        name: "join",
        figures: &["`join`, request to answer", "to the other node's stream"],
        rounds: 9,
        copies: 1,
        begin: |kind| Box::new(joins::Join::new(kind)),
    },
    Row {
        name: "leave",
        figures: &["`leave`, request to answer", "to the process's exit"],
        rounds: 9,
        copies: 2,
        begin: |kind| Box::new(ends::Leave::new(kind)),
    },
    Row {
        name: "sigint",
        figures: &["SIGINT to the process's exit"],
        rounds: 9,
        copies: 2,
        begin: |kind| Box::new(ends::Signalled::new(kind, Signal::INT)),
    },
    Row {
        name: "sigterm",
        figures: &["SIGTERM to the process's exit"],
        rounds: 9,
        copies: 1,
        begin: |kind| Box::new(ends::Signalled::new(kind, Signal::TERM)),
    },
];

/// Opens a connection.
fn connect(agent: &Agent) -> Client {
    try_connect(agent.rpc_port).expect("a connection")
}

fn try_connect(rpc_port: u16) -> Option<Client> {
    let mut options = Options::new(format!("127.0.0.1:{rpc_port}").parse().unwrap());
    options.request_timeout = PATIENCE;
    Client::connect(&options).ok()
}

/// Waits until an agent exits.
fn wait_exit(agent: &mut Agent) -> ExitStatus {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(status) = agent.child.try_wait().unwrap() {
            return status;
        }
        assert!(Instant::now() < deadline, "it does not end");
        std::thread::sleep(Duration::from_micros(100));
    }
}

/// Starts this many agents that know each other, named `n1`, `n2` and so on.
fn cluster(kind: Kind, count: usize, arguments: &[&str]) -> Vec<Agent> {
    let first = free_port();
    let join = format!("-join=127.0.0.1:{first}");
    let agents: Vec<Agent> = (1..=count)
        .map(|number| {
            let node = format!("-node=n{number}");
            let mut all = vec![&*node];
            all.extend(arguments);
            let gossip = if number == 1 {
                first
            } else {
                all.push(&join);
                free_port()
            };
            Agent::start_at(kind, &all, (free_port(), gossip))
        })
        .collect();
    for agent in &agents {
        let mut client = connect(agent);
        wait_for("they know each other", || {
            client.members().unwrap().len() == count
        });
    }
    agents
}

/// A silent connection with a subscription.
struct Listener {
    client: Client,
    stream: Subscription<StreamEvent>,
}

impl Listener {
    fn new(mut client: Client, filter: &str) -> Self {
        let stream = client.stream(filter).unwrap();
        Self { client, stream }
    }

    /// Waits for a matching record and skips others.
    fn wait(&mut self, mut wanted: impl FnMut(&StreamEvent) -> bool) -> Instant {
        loop {
            let record = self.client.next(&self.stream, Some(PATIENCE)).unwrap();
            if wanted(&record.expect("it comes in time")) {
                return Instant::now();
            }
        }
    }

    /// Waits for the join of a node.
    fn wait_join(&mut self, name: &str) -> Instant {
        self.wait(|event| match event {
            StreamEvent::Member(event) => {
                event.kind == MemberEventKind::Join
                    && event.members.iter().any(|member| &*member.name == name)
            }
            _ => false,
        })
    }
}
