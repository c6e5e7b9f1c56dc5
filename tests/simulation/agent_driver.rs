//! Runs the agent's `AgentCore` in a simulated process and records the node's events.

use std::sync::OnceLock;
use std::time::Instant;

use serfling::agent::agent_core::{AgentCommand, AgentCore};
use serfling::agent::config::{Config, PipePolicy, RawSettings};
use serfling::node::{Node, NodeEvent};
use serfling::serf::Serf;

/// Feeds a node's events to the agent's `AgentCore`, as the real event loop does, and keeps a copy of them.
pub(crate) struct AgentDriver {
    /// The agent's logic above the cluster protocol, such as event handlers and join retries.
    pub(crate) agent: AgentCore,
    /// The events recorded since the last call to `take_events`. Child process events are not recorded.
    recorded_events: Vec<NodeEvent>,
}

impl AgentDriver {
    pub(crate) fn new(now: Instant, config: Config, node: &mut Node<Serf>) -> Self {
        Self {
            agent: AgentCore::new(now, config, node),
            recorded_events: Vec::new(),
        }
    }

    /// Returns the default agent configuration, which has no join addresses and no event handlers.
    pub(crate) fn default_config() -> Config {
        // Load the configuration only once, because a simulation may start thousands of processes.
        static DEFAULT_CONFIG: OnceLock<Config> = OnceLock::new();
        let load_defaults = || {
            let loaded = Config::load(RawSettings::default(), &[], PipePolicy::Reject);
            let (config, _) = loaded.expect("the default configuration is valid");
            config
        };
        DEFAULT_CONFIG.get_or_init(load_defaults).clone()
    }

    /// Takes the events recorded since the last call.
    pub(crate) fn take_events(&mut self) -> Vec<NodeEvent> {
        std::mem::take(&mut self.recorded_events)
    }

    /// Passes the node's pending events to the `AgentCore`, then returns its next command.
    pub(crate) fn poll_command(
        &mut self,
        now: Instant,
        node: &mut Node<Serf>,
    ) -> Option<AgentCommand> {
        while let Some(event) = node.poll_event() {
            if !matches!(event, NodeEvent::Child(..)) {
                self.recorded_events.push(event.clone());
            }
            self.agent.handle_event(now, event, node);
        }
        self.agent.poll_command(now, node)
    }
}
