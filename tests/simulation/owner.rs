//! Runs the agent's `Program` in a simulated process and records the node's events.

use std::sync::OnceLock;
use std::time::Instant;

use serfling::agent::config::{Config, Pipes, Settings};
use serfling::agent::program::{Command, Program};
use serfling::node::{Node, NodeEvent};
use serfling::serf::Serf;

/// The agent's program, with a record of its events.
pub(crate) struct Owner {
    pub(crate) program: Program,
    /// The events since the last call of [`take_told`](Self::take_told).
    told: Vec<NodeEvent>,
}

impl Owner {
    pub(crate) fn new(now: Instant, config: Config, node: &mut Node<Serf>) -> Self {
        Self {
            program: Program::new(now, config, node),
            told: Vec::new(),
        }
    }

    /// The configuration of an agent without joins and handlers.
    pub(crate) fn config() -> Config {
        static CONFIG: OnceLock<Config> = OnceLock::new();
        let load = || {
            let loaded = Config::load(Settings::default(), &[], Pipes::Refuse);
            loaded.expect("the defaults are right").0
        };
        CONFIG.get_or_init(load).clone()
    }

    /// The events since the last call.
    pub(crate) fn take_told(&mut self) -> Vec<NodeEvent> {
        std::mem::take(&mut self.told)
    }

    /// Passes the node's events to the program. Returns its next command.
    pub(crate) fn react(&mut self, now: Instant, node: &mut Node<Serf>) -> Option<Command> {
        while let Some(event) = node.poll_event() {
            if !matches!(event, NodeEvent::Child(..)) {
                self.told.push(event.clone());
            }
            self.program.handle_event(now, event, node);
        }
        self.program.poll_command(now, node)
    }
}
